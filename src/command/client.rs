//! A minimal HTTP client for the commands. It follows no redirect and uses no forward proxy.

use std::time::Duration;

use anyhow::{Context, Result};
use axum::body::Bytes;
use axum::http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client as HyperClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::{ClientConfig, RootCertStore};
use serde::de::DeserializeOwned;

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE: usize = 256 << 20;

/// The client; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Client(HyperClient<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl Default for Client {
    fn default() -> Self {
        Self::new()
    }
}

impl Client {
    /// Returns a client for plain HTTP.
    pub(crate) fn new() -> Self {
        Self::with_tls(None)
    }

    /// Returns a client that also speaks HTTPS, and trusts the public and the system's certificate authorities.
    pub(crate) fn with_system_roots() -> Result<Self> {
        Ok(Self::with_tls(Some(quotum::server::client_tls()?)))
    }

    #[allow(deprecated)] // rustls prefers a named provider, and ring is the only one in this build.
    fn with_tls(tls: Option<ClientConfig>) -> Self {
        let mut connector = HttpConnector::new();
        connector.enforce_http(tls.is_none());
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(Duration::from_secs(5)));

        let tls = tls.unwrap_or_else(|| {
            ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth()
        });

        // Some servers close an idle connection after 2 s, and a request sent at that moment would fail.
        let client = HyperClient::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(Duration::from_secs(1))
            .build((connector, tls).into());
        Self(client)
    }

    /// Sends a request and returns as soon as the response headers arrive.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response<Incoming>> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = url.parse().with_context(|| format!("{url} is not a URL"))?;
        *request.headers_mut() = headers;
        request.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));

        // A query may contain an API key that was typed instead of its hash.
        let url = url.split('?').next().unwrap_or(url);
        self.0.request(request).await.with_context(|| format!("the request to {url} failed"))
    }

    /// Sends a request and reads the complete response body.
    pub(crate) async fn fetch(&self, method: Method, url: &str, body: Bytes) -> Result<(StatusCode, Bytes)> {
        let response = self.send(method, url, HeaderMap::new(), body).await?;
        let status = response.status();

        let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!("cannot read the response from {url}: {error}"))?;
        Ok((status, body.to_bytes()))
    }

    /// Sends a GET request and returns the body. A status other than 2xx is an error.
    pub(crate) async fn get(&self, url: &str) -> Result<Bytes> {
        let (status, body) = self.fetch(Method::GET, url, Bytes::new()).await?;
        anyhow::ensure!(status.is_success(), "{url} returned {status}");
        Ok(body)
    }

    /// Sends a GET request and parses the body as JSON.
    pub(crate) async fn json<T: DeserializeOwned>(&self, url: &str) -> Result<T> {
        serde_json::from_slice(&self.get(url).await?).with_context(|| format!("{url} did not return the expected JSON"))
    }
}
