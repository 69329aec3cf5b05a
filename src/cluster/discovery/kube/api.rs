//! Minimal Kubernetes API client that lists and watches pods.
//!
//! It makes a consistent list, watches from that list's resource version, and handles bookmarks and expired versions.
//!
//! Invariants: every response has a size limit, every wait has a timeout, and the service account token is only sent to
//! the API server.

use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client as HyperClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;

use super::pods::{Event, Pod};

/// Timeout for connecting, for response headers, and for reading the body of a list.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Duration after which the API server is asked to end a watch. This bounds how stale a pod's view can be. It must be
/// short, because a replica stops taking new shares if neither discovery nor a peer has confirmed its membership for
/// half of `absent_for`, which is 30 s or more.
pub(super) const WATCH_DURATION: Duration = Duration::from_secs(20);

/// Maximum size of a list response: 4,096 pods of 16 kB each.
const MAX_LIST: usize = 64 << 20;

/// Maximum length of one watch event line, well above the 1.5 MB size limit of a Kubernetes object.
const MAX_LINE: usize = 4 << 20;

/// How to reach the Kubernetes API server, and which pods belong to the fleet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubeConfig {
    /// The API server's URL, such as `https://10.96.0.1:443`.
    pub api: String,
    /// The namespace of the pods.
    pub namespace: String,
    /// The label selector of the pods: `app.kubernetes.io/name=quotum`.
    pub selector: String,
    /// Path of the service account token. The file is read again for every request.
    pub token_file: Option<PathBuf>,
    /// Path of the API server's CA certificate.
    pub ca_file: Option<PathBuf>,
}

/// Why a request to the API server failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    /// The API server rejected the request, for example with 403.
    #[error("the API server refuses to {what} pods: {status}")]
    Refused { what: &'static str, status: StatusCode },
    /// The resource version is too old to watch from, so the pods must be listed again.
    #[error("the resource version of the pod watch has expired")]
    Expired,
    /// The API server is unreachable or failing, or its response is invalid.
    #[error("the request to the API server failed: {0}")]
    Unavailable(String),
}

/// Identifies quotum in the API server's audit log.
const USER_AGENT: &str = concat!("quotum/", env!("CARGO_PKG_VERSION"));

fn unavailable(error: impl fmt::Display) -> ApiError {
    ApiError::Unavailable(error.to_string())
}

/// HTTP client for one API server.
pub(super) struct Api {
    config: KubeConfig,
    client: HyperClient<HttpsConnector<HttpConnector>, Empty<Bytes>>,
}

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Api").field("config", &self.config).finish_non_exhaustive()
    }
}

#[derive(Deserialize)]
#[serde(default)]
#[derive(Default)]
struct List {
    metadata: super::pods::Metadata,
    items: Vec<Pod>,
}

#[derive(Deserialize)]
struct Line {
    r#type: String,
    object: Box<serde_json::value::RawValue>,
}

impl Line {
    fn pod(&self) -> Result<Pod, ApiError> {
        serde_json::from_str(self.object.get()).map_err(unavailable)
    }
}

fn add_certificates(roots: &mut RootCertStore, path: &Path) -> Result<(), Box<dyn Error>> {
    for certificate in CertificateDer::pem_slice_iter(&std::fs::read(path)?) {
        roots.add(certificate?)?;
    }
    Ok(())
}

impl Api {
    /// Creates a client.
    ///
    /// # Errors
    /// If the CA file cannot be read or parsed.
    pub(super) fn new(config: KubeConfig) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = &config.ca_file {
            add_certificates(&mut roots, path).map_err(|error| format!("{}: {error}", path.display()))?;
        }

        #[allow(deprecated)] // ring has no post-quantum key exchange, but builds with only a C compiler.
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = tls.map_err(|error| error.to_string())?.with_root_certificates(roots).with_no_client_auth();

        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_connect_timeout(Some(REQUEST_TIMEOUT));
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(connector);
        let client = HyperClient::builder(TokioExecutor::new()).build(connector);
        Ok(Self { config, client })
    }

    /// Returns the action that an operator should take for this error.
    pub(super) fn remedy(&self, error: &ApiError) -> String {
        let KubeConfig { api, namespace, .. } = &self.config;
        match error {
            ApiError::Refused { .. } => format!(
                "allow this pod's service account to list and watch pods in the namespace {namespace}. See \
                 deploy/base/rbac.yaml for the Role and RoleBinding"
            ),
            ApiError::Expired | ApiError::Unavailable(_) => {
                format!(
                    "see whether the API server is up and this pod can reach {api}. The request is retried every 5 s"
                )
            }
        }
    }

    /// Returns the API server's socket address, or `None` if its URL has a host name.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.config.api.rsplit('/').next()?.parse().ok()
    }

    /// Sends a GET request for the fleet's pods. `query` is empty or starts with `&`.
    async fn get(&self, what: &'static str, query: &str) -> Result<http::Response<Incoming>, ApiError> {
        let KubeConfig { api, namespace, selector, token_file, .. } = &self.config;
        let selector = utf8_percent_encode(selector, NON_ALPHANUMERIC);
        let url = format!("{api}/api/v1/namespaces/{namespace}/pods?labelSelector={selector}{query}");

        let mut request =
            Request::get(url).header(header::ACCEPT, "application/json").header(header::USER_AGENT, USER_AGENT);
        if let Some(path) = token_file {
            request = request.header(header::AUTHORIZATION, bearer(path).await?);
        }
        let request = request.body(Empty::new()).map_err(unavailable)?;

        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.client.request(request)).await;
        let response = response.map_err(|_| unavailable("no response within 5 s"))?.map_err(|error| {
            match std::error::Error::source(&error) {
                Some(source) => unavailable(format!("{error}: {source}")),
                None => unavailable(error),
            }
        })?;

        match response.status() {
            status if status.is_success() => Ok(response),
            StatusCode::GONE => Err(ApiError::Expired),
            status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => Err(unavailable(status)),
            status => Err(ApiError::Refused { what, status }),
        }
    }

    /// Lists all pods and returns them with the list's resource version. The request names no version, so the API
    /// server does a consistent read instead of serving from its cache.
    pub(super) async fn list(&self) -> Result<(Vec<Pod>, String), ApiError> {
        let response = self.get("list", "").await?;
        let body = tokio::time::timeout(REQUEST_TIMEOUT, Limited::new(response.into_body(), MAX_LIST).collect()).await;
        let body = body.map_err(|_| unavailable("timed out reading the pod list"))?.map_err(unavailable)?.to_bytes();
        read_list(&body)
    }

    /// Starts a watch from this resource version.
    pub(super) async fn watch(&self, version: &str) -> Result<Watch, ApiError> {
        let version = utf8_percent_encode(version, NON_ALPHANUMERIC);
        let seconds = WATCH_DURATION.as_secs();
        let query = format!("&watch=1&allowWatchBookmarks=true&timeoutSeconds={seconds}&resourceVersion={version}");
        let response = self.get("watch", &query).await?;
        Ok(Watch {
            body: response.into_body(),
            buffer: Vec::new(),
            deadline: tokio::time::Instant::now() + WATCH_DURATION + REQUEST_TIMEOUT,
        })
    }
}

/// An open watch stream.
#[derive(Debug)]
pub(super) struct Watch {
    body: Incoming,
    /// Received bytes that do not form a complete line yet.
    buffer: Vec<u8>,
    /// The time by which the server must have ended the watch.
    deadline: tokio::time::Instant,
}

/// One item of a watch stream.
#[derive(Debug)]
pub(super) enum WatchItem {
    /// A pod changed. Includes the resource version from which to resume.
    Event(Event, String),
    /// Nothing changed up to this resource version.
    Bookmark(String),
    /// The server ended the watch normally.
    End,
}

impl Watch {
    /// Waits for the next item.
    ///
    /// # Cancel safety
    /// If cancelled, no item is lost.
    pub(super) async fn next(&mut self) -> Result<WatchItem, ApiError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return read(&line);
            }

            if self.buffer.len() > MAX_LINE {
                return Err(unavailable("a watch event is too long"));
            }
            let frame = tokio::time::timeout_at(self.deadline, self.body.frame()).await;
            match frame.map_err(|_| unavailable("the watch did not end within its timeout"))? {
                Some(frame) => {
                    self.buffer.extend_from_slice(&frame.map_err(unavailable)?.into_data().unwrap_or_default())
                }
                None => return Ok(WatchItem::End),
            }
        }
    }
}

/// Parses a list response into its pods and its resource version.
pub(super) fn read_list(body: &[u8]) -> Result<(Vec<Pod>, String), ApiError> {
    let list: List = serde_json::from_slice(body).map_err(unavailable)?;
    Ok((list.items, list.metadata.resource_version))
}

/// Parses one line of a watch stream.
pub(super) fn read(line: &[u8]) -> Result<WatchItem, ApiError> {
    let line: Line = serde_json::from_slice(line).map_err(unavailable)?;
    match line.r#type.as_str() {
        "ADDED" | "MODIFIED" => {
            line.pod().map(|pod| WatchItem::Event(Event::Applied(pod.clone()), pod.metadata.resource_version))
        }
        "DELETED" => line.pod().map(|pod| WatchItem::Event(Event::Deleted(pod.clone()), pod.metadata.resource_version)),
        "BOOKMARK" => Ok(WatchItem::Bookmark(line.pod()?.metadata.resource_version)),
        _ => {
            // An `ERROR` event has a `Status` object instead of a pod. Its code is an HTTP status, and 410 is Gone.
            let status: serde_json::Value = serde_json::from_str(line.object.get()).map_err(unavailable)?;
            match status["code"].as_u64() {
                Some(410) => Err(ApiError::Expired),
                _ => Err(unavailable(status["message"].as_str().unwrap_or("an error without a message"))),
            }
        }
    }
}

async fn bearer(path: &Path) -> Result<http::HeaderValue, ApiError> {
    let read = path.to_owned();
    let token = tokio::task::spawn_blocking(move || std::fs::read_to_string(read)).await.map_err(unavailable)?;
    let token = token.map_err(|error| unavailable(format!("{}: {error}", path.display())))?;

    let mut value = http::HeaderValue::try_from(format!("Bearer {}", token.trim())).map_err(unavailable)?;
    value.set_sensitive(true);
    Ok(value)
}
