//! Recognition of an operator's requests to the admin port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Once;

use axum::extract::{ConnectInfo, Request};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};

use super::file::{self, FileError};

/// The variable that names the file of operators' credentials.
pub const CREDENTIALS_FILE: &str = "QUOTUM_ADMIN_CREDENTIALS_FILE";

/// The variable that names the file of keys that can only read metrics.
pub(crate) const METRICS_CREDENTIALS_FILE: &str = "QUOTUM_METRICS_CREDENTIALS_FILE";

/// The starts of the names of headers that proxies and service meshes add.
const FORWARDING: [&str; 10] = [
    "forwarded",
    "via",
    "x-forwarded",
    "x-original-",
    "x-real-ip",
    "x-client-ip",
    "true-client-ip",
    "cf-connecting-ip",
    "x-envoy-",
    "l5d-",
];

/// Returns whether a request comes from this machine, and shows no sign of a relay or of another site's page.
pub(super) fn is_local(request: &Request) -> bool {
    let from = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|from| from.ip().to_canonical());
    // Istio's sidecar connects from 127.0.0.6.
    if !from.is_some_and(|ip| ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST) {
        return false;
    }

    let is_forwarding = |name: &str| FORWARDING.iter().any(|start| name.starts_with(start));
    if request.headers().keys().any(|name| is_forwarding(name.as_str())) {
        return false;
    }

    // A browser on this machine also connects from loopback. Another site's page shows in `Origin`, or after DNS
    // rebinding in `Host`.
    let all = |name| request.headers().get_all(name).iter().map(|value| value.to_str().unwrap_or_default());
    let hosts = || all(header::HOST).chain(request.uri().authority().map(Authority::as_str));
    let is_own = |origin: &str| hosts().any(|host| origin.strip_prefix("http://") == Some(host));
    hosts().all(is_local_host) && all(header::ORIGIN).all(is_own)
}

/// Accepts loopback on any port, and a name with neither a dot nor a port, as hand-written clients send.
fn is_local_host(text: &str) -> bool {
    if text.contains('@') {
        return false;
    }
    let Ok(authority) = text.parse::<Authority>() else { return false };

    let host = authority.host().trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        || !text.contains(['.', ':'])
}

/// Reads a file with one credential per line.
///
/// # Errors
/// If it cannot be read, or has none.
pub fn credentials(path: &Path) -> Result<Vec<String>, FileError> {
    let text = file::text(path, file::read(path)?)?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let all: Vec<String> = lines.map(str::to_owned).collect();
    if all.is_empty() { Err(FileError::unusable(path, "has no credential. Write one per line")) } else { Ok(all) }
}

/// Logs once why a scraper got no metrics of teams. `file` has the keys for metrics.
pub(super) fn log_withheld_metrics(file: Option<&Path>) {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| {
        let fix = match file.map(credentials) {
            None => format!("Set {METRICS_CREDENTIALS_FILE} to a file with a key, and have the scraper send that key"),
            Some(Err(error)) => format!("Its file of keys is unusable: {error}"),
            Some(Ok(_)) => format!("Have it send a key from {METRICS_CREDENTIALS_FILE} as a bearer token"),
        };
        tracing::warn!(event = "config_remark", "A scraper got no metrics of teams. {fix}.");
    });
}

/// Returns whether the headers have a credential that the file lists now. Hashes are compared in constant time.
pub(super) fn has_credential(path: &Path, headers: &HeaderMap) -> bool {
    presented(headers)
        .map(blake3::hash)
        .any(|hash| credentials(path).unwrap_or_default().iter().any(|listed| blake3::hash(listed.as_bytes()) == hash))
}

/// The header for a quotum key in a request whose other credentials are a provider's.
pub(crate) const KEY_HEADER: &str = "x-quotum-key";

/// Returns the API keys in a request's headers.
pub(crate) fn presented(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let bearer = headers.get(header::AUTHORIZATION).and_then(|value| {
        let (scheme, credential) = value.as_bytes().split_at_checked(7)?;
        scheme.eq_ignore_ascii_case(b"bearer ").then(|| credential.trim_ascii())
    });
    let names = ["x-api-key", "api-key", "x-goog-api-key", "x-amz-security-token"];
    let keys = names.into_iter().filter_map(|name| headers.get(name).map(|value| value.as_bytes()));

    // If a request has a quotum key, its other credentials are a provider's.
    let own = headers.get(KEY_HEADER).map(|value| value.as_bytes());
    let others = own.is_none().then(|| bearer.into_iter().chain(keys));
    own.into_iter().chain(others.into_iter().flatten())
}
