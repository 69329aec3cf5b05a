//! A credential for an upstream, and how it is put on a request.

use std::time::Duration;

use axum::http::{HeaderValue, Request, header};
use jiff::Timestamp;

use crate::config::AwsKeys;
use crate::config::model::identity::SecretSource;
use crate::server::upstream::sigv4;

#[derive(Debug)]
pub(super) enum Credential {
    /// The value of the `authorization` header.
    Bearer(HeaderValue),
    Aws(AwsKeys),
}

impl Credential {
    /// Returns `None` if the text cannot be a token.
    pub(super) fn bearer(token: &str) -> Option<Self> {
        if token.is_empty() || token.contains(char::is_whitespace) {
            return None;
        }

        let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
        value.set_sensitive(true);
        Some(Self::Bearer(value))
    }

    pub(super) fn authorize<B>(&self, request: &mut Request<B>, body_digest: &[u8]) -> Option<()> {
        match self {
            Self::Bearer(value) => {
                request.headers_mut().insert(header::AUTHORIZATION, value.clone());
                Some(())
            }
            Self::Aws(keys) => sigv4::sign(request, body_digest, keys, Timestamp::now()),
        }
    }
}

/// A credential that was just fetched.
#[derive(Debug)]
pub(super) struct Fetched {
    pub(super) credential: Credential,
    /// The remaining lifetime, if the source reports one.
    pub(super) lifetime: Option<Duration>,
}

/// Returns the time until a moment, or zero if it has passed.
pub(super) fn time_until(expiry: Timestamp) -> Duration {
    expiry.duration_since(Timestamp::now()).try_into().unwrap_or_default()
}

/// Returns a file's text without a byte order mark and surrounding whitespace.
pub(super) fn trimmed(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').trim().to_owned()
}

/// Returns the current value of a token that is exchanged for a credential.
pub(super) async fn read_secret(source: &SecretSource) -> Result<String, String> {
    match source {
        SecretSource::Value(secret) => Ok(secret.reveal().to_owned()),
        SecretSource::File(path) => match tokio::fs::read(path).await.map(|bytes| trimmed(&bytes)) {
            Ok(token) if token.is_empty() => Err(format!("{} is empty", path.display())),
            token => token.map_err(|error| format!("{}: {error}", path.display())),
        },
    }
}
