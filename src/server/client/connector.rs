//! Byte streams to upstreams: DNS, TCP and TLS.

use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use axum::http::uri::Scheme;
use axum::http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tower::ServiceExt;

use crate::config::Timeouts;

/// TCP keep-alive. A response may take ten minutes, and NAT gateways forget connections that are silent for four.
const TCP_KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const TCP_KEEPALIVE_PROBES: u32 = 4;

/// A byte stream.
pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// An open byte stream, and how to speak HTTP on it.
pub(super) struct Transport {
    pub(super) io: Box<dyn Io>,
    pub(super) is_http2: bool,
    /// Set if the stream ends at a forward proxy, which needs the absolute URI in each request. HTTP/1 only.
    pub(super) forward_proxy: Option<ForwardProxy>,
}

/// A proxy that forwards plain HTTP requests.
pub(super) struct ForwardProxy {
    /// The value of `proxy-authorization`.
    pub(super) authorization: Option<HeaderValue>,
}

impl Transport {
    /// Returns a transport that ends at the upstream.
    pub(super) fn direct(io: impl Io, is_http2: bool) -> Self {
        Self { io: Box::new(io), is_http2, forward_proxy: None }
    }
}

/// Opens transports. It uses TLS for `https`, and there HTTP/2 if the upstream offers it.
pub(in crate::server) struct Connector {
    tcp: HttpConnector,
    tls: TlsConnector,
}

impl Connector {
    pub(in crate::server) fn new(timeouts: Timeouts, mut tls: ClientConfig) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(timeouts.connect));
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(TCP_KEEPALIVE_AFTER));
        tcp.set_keepalive_interval(Some(TCP_KEEPALIVE_INTERVAL));
        tcp.set_keepalive_retries(Some(TCP_KEEPALIVE_PROBES));
        tcp.enforce_http(false);
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Self { tcp, tls: Arc::new(tls).into() }
    }

    /// Connects to the origin of `uri`. The host name is resolved again for every connection.
    pub(super) async fn connect(&self, uri: &Uri) -> Result<Transport, BoxError> {
        let tcp = self.tcp.clone().oneshot(uri.clone()).await?.into_inner();
        if uri.scheme() != Some(&Scheme::HTTPS) {
            return Ok(Transport::direct(tcp, false));
        }
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let tls = self.tls.connect(ServerName::try_from(host.to_owned())?, tcp).await?;
        let is_http2 = tls.get_ref().1.alpn_protocol() == Some(b"h2");
        Ok(Transport::direct(tls, is_http2))
    }
}
