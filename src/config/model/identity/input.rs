//! Inputs that the credential exchanges of all clouds share.

use std::net::IpAddr;
use std::path::PathBuf;

use axum::http::Uri;

use crate::config::model::scalar::Secret;
use crate::pod::Environment;

/// A token that is exchanged for credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SecretSource {
    /// A file that is read again for each exchange, because Kubernetes rotates it.
    File(PathBuf),
    Value(Secret),
}

/// Returns the first of these variables that is set and not blank.
pub(in crate::config) fn variable(env: Environment<'_>, names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| Some(env(name)?.trim().to_owned()).filter(|value| !value.is_empty()))
}

/// Parses the URL of a token endpoint. `name` is the setting that holds it.
pub(in crate::config) fn endpoint(text: &str, name: &str) -> Result<Uri, String> {
    let is_usable = |uri: &Uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.authority().is_some_and(|authority| !authority.as_str().contains('@'))
    };
    let problem = || format!("{name} is not a usable URL. Write it like https://HOST, without a user or password");
    text.parse().ok().filter(is_usable).ok_or_else(problem)
}

pub(super) fn ip_of(uri: &Uri) -> Option<IpAddr> {
    uri.host()?.trim_matches(['[', ']']).parse().ok()
}

/// Returns whether a secret that is sent to this URL is encrypted or stays on this machine.
pub(in crate::config) fn is_https_or_loopback(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
        || uri.host().is_some_and(|host| host.eq_ignore_ascii_case("localhost"))
        || ip_of(uri).is_some_and(|ip| ip.is_loopback())
}
