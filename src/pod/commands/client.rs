//! Requests to the admin port of a running pod. They follow no redirect and use no forward proxy.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

use crate::pod::{environment, operator, settings, terminal};

/// Timeout for a request. A healthy pod responds within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE: usize = 256 << 20;

pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
}

/// Returns the admin address of a pod with the same environment as this process, as under `kubectl exec`.
pub fn default_address() -> String {
    local_address(settings::admin(&environment).ok().flatten()).to_string()
}

/// Returns the address at which this machine reaches an admin port. Loopback is preferred, because it authorizes operators.
fn local_address(listen: Option<SocketAddr>) -> SocketAddr {
    match listen.filter(|listen| listen.port() != 0) {
        Some(listen) if !listen.ip().is_unspecified() => listen,
        listen => (Ipv4Addr::LOCALHOST, listen.map_or(9090, |listen| listen.port())).into(),
    }
}

/// Sends a request to a pod's admin port and returns the response body. A status other than 2xx is an error.
pub async fn request(admin: &str, method: Method, path: &str, body: String) -> anyhow::Result<Bytes> {
    let Response { status, body } = send(admin, method, path, body).await?;
    if !status.is_success() {
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        let fallback = "no reason given. Check that --admin is the admin port of `quotum serve` in this release";
        anyhow::bail!("{status}: {}", terminal::line(response["error"]["message"].as_str().unwrap_or(fallback)));
    }
    Ok(body)
}

/// Like [`request`], but returns a response with any status. Timeouts and connection errors come with advice.
pub(super) async fn send(admin: &str, method: Method, path: &str, body: String) -> anyhow::Result<Response> {
    let admin = base_url(admin);
    let url = format!("{admin}{path}");
    let Ok(result) = tokio::time::timeout(RESPONSE_TIMEOUT, fetch(method, &url, body)).await else {
        anyhow::bail!(
            "{admin} did not respond within {RESPONSE_TIMEOUT:?}. The pod may be stopped, overloaded or \
             unreachable from here. Check its state from another pod with --admin, and restart it if it does not \
             recover."
        );
    };
    result.map_err(|error| with_advice(&admin, error))
}

async fn fetch(method: Method, url: &str, body: String) -> anyhow::Result<Response> {
    let mut request = Request::new(Full::new(Bytes::from(body)));
    *request.method_mut() = method;
    *request.uri_mut() = url.parse().with_context(|| format!("{url} is not a URL"))?;
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(credential) = authorization()? {
        request.headers_mut().insert(header::AUTHORIZATION, credential);
    }

    // A query may contain an API key that was typed instead of its hash.
    let url = url.split('?').next().unwrap_or(url);
    let client = Client::builder(TokioExecutor::new()).build_http();
    let response = client.request(request).await.with_context(|| format!("the request to {url} failed"))?;

    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!("cannot read the response from {url}: {error}"))?;
    Ok(Response { status, body: body.to_bytes() })
}

/// Returns the header with the operator's credential, if the environment has one.
fn authorization() -> anyhow::Result<Option<HeaderValue>> {
    let credential = match (environment("QUOTUM_ADMIN_KEY"), environment(operator::CREDENTIALS_FILE)) {
        (None, Some(path)) => operator::credentials(path.as_ref())?.into_iter().next(),
        (credential, _) => credential,
    };
    let header = credential.map(|credential| format!("Bearer {}", credential.trim()).parse());
    header.transpose().context("the admin credential has a control character")
}

/// Returns the base URL of a pod's admin endpoints. A bare `host:port` gets `http://`.
pub(super) fn base_url(admin: &str) -> String {
    let scheme = if admin.contains("://") { "" } else { "http://" };
    format!("{scheme}{}", admin.trim_end_matches('/'))
}

/// Replaces a connection error with a message that includes advice. Other errors are returned unchanged.
fn with_advice(admin: &str, error: anyhow::Error) -> anyhow::Error {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<hyper_util::client::legacy::Error>());
    if !causes.any(hyper_util::client::legacy::Error::is_connect) {
        return error;
    }

    let why = error.root_cause();
    anyhow::anyhow!(
        "cannot connect to a pod at {admin} ({why}). Start a pod, or set --admin to the admin port of a running \
         one."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_address_follows_the_listen_address() {
        for (listen, expected) in [
            ("", "127.0.0.1:9090"),
            ("127.0.0.1:0", "127.0.0.1:9090"),
            ("[::]:9191", "127.0.0.1:9191"),
            ("0.0.0.0:9191", "127.0.0.1:9191"),
            ("[::1]:9191", "[::1]:9191"),
        ] {
            assert_eq!(local_address(listen.parse().ok()).to_string(), expected);
        }
    }

    #[test]
    fn admin_address_defaults_to_http() {
        assert_eq!(base_url("127.0.0.1:9090"), "http://127.0.0.1:9090");
        assert_eq!(base_url("http://pod:9090/"), "http://pod:9090");
        assert_eq!(base_url("https://pod"), "https://pod");
    }
}
