//! HTTP requests to token endpoints.
//!
//! Errors are shown on the admin port, and a response may echo a secret. An error therefore has only the host, the
//! status and the provider's error code.

use std::time::Duration;

use axum::body::Bytes;
use axum::http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::bearer;
use super::credential::Fetched;
use crate::server::upstream::client::Client;
use crate::server::upstream::error::Failure;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE: usize = 1 << 20;
const MAX_CODE: usize = 64;

/// The bytes that are escaped in a form.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(in crate::server) struct Reply {
    host: String,
    pub(in crate::server) status: StatusCode,
    pub(in crate::server) body: Bytes,
}

impl Reply {
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Describes a response that has no credential.
    pub(super) fn error(&self, code: Option<&str>) -> String {
        let is_code = |code: &&str| {
            code.len() <= MAX_CODE && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.:".contains(&byte))
        };

        let Self { host, status, .. } = self;
        match code.filter(is_code) {
            Some(code) => format!("{host} returned {} {code}", status.as_u16()),
            None => format!("{host} returned {} without a credential", status.as_u16()),
        }
    }
}

pub(in crate::server) fn get(uri: Uri) -> Request<Bytes> {
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = uri;
    request
}

pub(super) fn form(uri: Uri, fields: &[(&str, &str)]) -> Request<Bytes> {
    let fields = fields.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, ESCAPED)));

    let mut request = get(uri);
    *request.method_mut() = Method::POST;
    *request.body_mut() = fields.collect::<Vec<_>>().join("&").into();
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
    request
}

pub(in crate::server) async fn send(client: &Client, request: Request<Bytes>) -> Result<Reply, String> {
    let host = request.uri().host().unwrap_or_default().to_owned();
    let exchange = async {
        let response = client.send(request).await.map_err(|failure| match failure {
            Failure::Unreachable(why) | Failure::Broken(why) => why,
            _ => "no response".to_owned(),
        })?;

        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
        Ok((status, body.map_err(|_| "the response is incomplete or too large".to_owned())?.to_bytes()))
    };

    let result = tokio::time::timeout(TIMEOUT, exchange).await;
    match result.unwrap_or_else(|_| Err(format!("no response in {TIMEOUT:?}"))) {
        Ok((status, body)) => Ok(Reply { host, status, body }),
        Err(why) => Err(format!("{host}: {why}")),
    }
}

/// Sends a request whose response is an OAuth access token (RFC 6749, 5.1 and 5.2).
pub(super) async fn access_token(client: &Client, request: Request<Bytes>) -> Result<Fetched, String> {
    let reply = send(client, request).await?;
    let json = reply.json();

    let has_token = reply.status.is_success() && json["access_token"].is_string();
    if has_token && let Some(fetched) = bearer::parse(&reply.body, Duration::ZERO) {
        return Ok(fetched);
    }

    // Entra ID adds an AADSTS error number, which operators can look up in its documentation.
    let number = json["error_codes"][0].as_u64().map(|number| format!(":AADSTS{number}")).unwrap_or_default();
    let code = json["error"].as_str().map(|code| format!("{code}{number}"));
    Err(reply.error(code.as_deref()))
}
