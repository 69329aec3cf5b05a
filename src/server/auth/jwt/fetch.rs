//! One fetch of an issuer's signing keys.
//!
//! Invariants: redirects are not followed, and an issuer's `token_file` is sent only to the origin that the callers file
//! names. Errors are shown on the admin port, so they quote no response body except for the issuer's name.

use std::path::Path;
use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, Uri, header};
use rustls::pki_types::CertificateDer;
use serde_json::Value;

use super::key_set::KeySet;
use crate::config::model::forward::ForwardProxies;
use crate::config::model::issuers::{Endpoint, KeySource, key_url};
use crate::config::model::secret_files::{self, FileError};
use crate::config::origin;
use crate::config::{self, Timeouts};
use crate::server::upstream::client::{Client, Connector, Resolver};
use crate::server::upstream::identity::endpoint;
use crate::server::upstream::tls::Trust;

/// The time limit for the discovery document and the key set together.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The most characters of a wrong issuer name that an error quotes.
const MAX_QUOTED: usize = 200;

/// The settings of upstream connections that also apply to issuers.
pub(super) struct Network {
    authorities: Vec<CertificateDer<'static>>,
    proxies: ForwardProxies,
}

impl Network {
    pub(super) fn new(config: &config::Proxy) -> Self {
        let authorities = [&config.upstream_ca[..], &config.network.authorities].concat();
        Self { authorities, proxies: config.network.proxies() }
    }

    /// Returns the current keys of the issuer with this name.
    pub(super) async fn fetch(&self, issuer: &str, source: &KeySource) -> Result<KeySet, String> {
        let (document, origin) = match source {
            KeySource::File(path) => {
                let file = path.clone();
                let bytes = blocking(move || secret_files::read(&file)).await?;
                (json(&bytes), path.display().to_string())
            }
            KeySource::Uri(at) | KeySource::Discovery(at) => {
                let session = self.session(at).await?;
                let exchange = async {
                    let is_discovery = matches!(source, KeySource::Discovery(_));
                    let uri = if is_discovery { session.discover(issuer).await? } else { at.uri.clone() };
                    Ok((session.get(&uri).await?, shown(&uri)))
                };
                let late = |_| Err(format!("{}: no complete response in {TIMEOUT:?}", shown(&at.uri)));
                tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(late)?
            }
        };

        KeySet::parse(&document).ok_or_else(|| format!("{origin} is not a JSON Web Key Set: it has no list of `keys`"))
    }

    /// Reads the endpoint's files and builds a client. Fetches are rare, so nothing is kept between them, and a rotated
    /// CA or token needs no reload.
    async fn session<'a>(&self, at: &'a Endpoint) -> Result<Session<'a>, String> {
        let ca_file = at.ca_file.clone();
        let token_file = at.token_file.clone();
        let mut authorities = self.authorities.clone();

        let (trust, authorization) = blocking(move || {
            if let Some(path) = ca_file {
                authorities.extend(secret_files::authorities(&path, &secret_files::read(&path)?)?);
            }
            Ok((Trust::with(&authorities), token_file.as_deref().map(bearer).transpose()?))
        })
        .await?;

        let trust = trust.map_err(|error| format!("TLS: {error}"))?;
        let timeouts = Timeouts::default();
        let resolver = Resolver::new(Default::default());
        let client = Client::new(Connector::new(timeouts, None, &trust, self.proxies.clone(), resolver), timeouts);
        Ok(Session { client, configured: &at.uri, authorization })
    }
}

/// The requests of one fetch.
struct Session<'a> {
    client: Client,
    /// The URL from the callers file.
    configured: &'a Uri,
    authorization: Option<HeaderValue>,
}

impl Session<'_> {
    /// Returns the URL of the key set.
    async fn discover(&self, issuer: &str) -> Result<Uri, String> {
        let document = self.get(self.configured).await?;
        let at = shown(self.configured);

        let (Some(named), Some(url)) = (document["issuer"].as_str(), document["jwks_uri"].as_str()) else {
            return Err(format!("{at} is not a discovery document: it lacks `issuer` or `jwks_uri`"));
        };

        if named != issuer {
            let named: String = named.chars().take(MAX_QUOTED).flat_map(char::escape_default).collect();
            return Err(format!("{at} names the issuer `{named}`, but `issuer` in the callers file must be the same"));
        }

        let uri = key_url(url).map_err(|problem| format!("the jwks_uri in {at} {problem}"))?;
        // A remote issuer must not direct requests to the plain HTTP ports of this pod.
        if uri.scheme_str() == Some("http") && self.configured.scheme_str() == Some("https") {
            return Err(format!("the jwks_uri in {at} is an http URL, but the issuer uses https"));
        }

        Ok(uri)
    }

    async fn get(&self, uri: &Uri) -> Result<Value, String> {
        let mut request = endpoint::get(uri.clone());
        let authorization = match &self.authorization {
            Some(value) if origin(uri) == origin(self.configured) => Some(value.clone()),
            _ => None,
        };
        let advice = match (&self.authorization, &authorization) {
            (None, _) => "If it needs a bearer token, set token_file",
            (Some(_), None) => "token_file is sent only to a host that the callers file names. Set jwks_uri",
            (Some(_), Some(_)) => "It did not accept the token in token_file",
        };

        let headers = request.headers_mut();
        if let Some(authorization) = authorization {
            headers.append(header::AUTHORIZATION, authorization);
        }
        // Kubernetes serves its keys only under the first type, and some firewalls reject requests without a user agent.
        headers.insert(header::ACCEPT, HeaderValue::from_static("application/jwk-set+json, application/json, */*"));
        headers.insert(header::USER_AGENT, HeaderValue::from_static("quotum"));

        let reply = endpoint::send(&self.client, request).await;
        let reply = reply.map_err(|why| why.replace("tls.ca in the deployment", "the issuer's ca_file"))?;

        let returned = format!("{} returned {}", shown(uri), reply.status.as_u16());
        match reply.status {
            status if status.is_success() => Ok(json(&reply.body)),
            status if status.is_redirection() => {
                Err(format!("{returned}. Redirects are not followed, so set jwks_uri to the final URL of the keys"))
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(format!("{returned}. {advice}")),
            _ => Err(returned),
        }
    }
}

async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, FileError> + Send + 'static,
) -> Result<T, String> {
    let result = tokio::task::spawn_blocking(read).await.map_err(|error| error.to_string())?;
    result.map_err(|error| error.to_string())
}

/// Returns the `authorization` header for the token in a file.
fn bearer(path: &Path) -> Result<HeaderValue, FileError> {
    let text = secret_files::text(path, secret_files::read(path)?)?;
    let token = text.trim();
    let mut value = match HeaderValue::from_str(&format!("Bearer {token}")) {
        Ok(value) if !token.is_empty() => value,
        _ => return Err(FileError::unusable(path, "does not hold a token on one line")),
    };

    value.set_sensitive(true);
    Ok(value)
}

/// Parses a document, which is null if it is not JSON.
fn json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes)).unwrap_or_default()
}

/// Returns a URL without its query, which may hold a secret.
fn shown(uri: &Uri) -> String {
    let url = uri.to_string();
    url.split('?').next().unwrap_or_default().to_owned()
}
