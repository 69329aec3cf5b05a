//! Byte streams to upstreams: DNS, TCP, forward proxies and TLS.

use std::io;
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::uri::Scheme;
use axum::http::{HeaderValue, Request, StatusCode, Uri, header};
use http_body_util::Empty;
use hyper::client::conn::http1::Builder;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::ServiceExt;

use super::resolver::Resolver;
use crate::config::model::forward::{Egress, ForwardProxies, ProxyServer};
use crate::config::{Timeouts, UpstreamTls};
use crate::server::upstream::error::{self, Explained};
use crate::server::upstream::tls::{TlsClient, Trust};

/// TCP keep-alive. A response may take ten minutes, and NAT gateways forget connections that are silent for four.
const TCP_KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const TCP_KEEPALIVE_PROBES: u32 = 4;

/// A byte stream.
pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// An open byte stream, and the HTTP version and request form to use on it.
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
    /// The reason to report if the proxy responds with 407.
    pub(super) if_unauthorized: String,
}

impl Transport {
    /// Returns a transport that is connected directly to the upstream.
    pub(super) fn direct(io: impl Io, is_http2: bool) -> Self {
        Self { io: Box::new(io), is_http2, forward_proxy: None }
    }
}

/// Opens transports. It uses TLS for `https`, and there HTTP/2 if the upstream offers it.
pub(in crate::server) struct Connector {
    tcp: HttpConnector<Resolver>,
    timeout: Duration,
    proxies: ForwardProxies,
    upstream_tls: TlsClient,
    proxy_tls: TlsClient,
}

impl Connector {
    pub(in crate::server) fn new(
        timeouts: Timeouts,
        tls: Option<&UpstreamTls>,
        trust: &Trust,
        proxies: ForwardProxies,
        resolver: Resolver,
    ) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(resolver.within(timeouts.connect));
        tcp.set_connect_timeout(Some(timeouts.connect));
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(TCP_KEEPALIVE_AFTER));
        tcp.set_keepalive_interval(Some(TCP_KEEPALIVE_INTERVAL));
        tcp.set_keepalive_retries(Some(TCP_KEEPALIVE_PROBES));
        tcp.enforce_http(false);

        let [upstream_tls, proxy_tls] = trust.clients(tls);
        Self { tcp, timeout: timeouts.connect, proxies, upstream_tls, proxy_tls }
    }

    /// Connects to the origin of `uri`, through a forward proxy if one applies. The host name is resolved again for
    /// every connection.
    pub(super) async fn connect(&self, uri: &Uri, needs_http1: bool) -> Result<Transport, BoxError> {
        let proxy = match self.proxies.egress(uri) {
            Egress::Proxy(proxy) => proxy,
            Egress::Blocked(problem) => return Err(Explained(format!("forward proxy: {problem}")).into()),
            Egress::Direct(_) => {
                let tcp = self.tcp.clone().oneshot(uri.clone()).await?.into_inner();
                return if is_https(uri) {
                    self.secure(uri, tcp, needs_http1).await
                } else {
                    Ok(Transport::direct(tcp, false))
                };
            }
        };

        let open = async {
            let io = self.connect_to(proxy).await?;
            if is_https(uri) { tunnel(io, proxy, uri).await } else { Ok(io) }
        };
        // Shorter than the pool's limit of twice the timeout, so that the reason names the proxy.
        let opened = tokio::time::timeout(self.timeout.saturating_mul(3) / 2, open).await;
        let opened = opened.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));
        let io = opened.map_err(|error| Explained(format!("forward proxy {proxy}: {}", error::of(&*error))))?;

        if is_https(uri) {
            return self.secure(uri, io, needs_http1).await;
        }

        let if_unauthorized = format!("forward proxy {proxy}: {}", unauthorized(proxy));
        let forward_proxy = Some(ForwardProxy { authorization: proxy.authorization.clone(), if_unauthorized });
        Ok(Transport { io, is_http2: false, forward_proxy })
    }

    async fn connect_to(&self, proxy: &ProxyServer) -> Result<Box<dyn Io>, BoxError> {
        let tcp = self.tcp.clone().oneshot(proxy.uri.clone()).await?.into_inner();
        if !is_https(&proxy.uri) {
            return Ok(Box::new(tcp));
        }

        let tls = self.proxy_tls.connect(proxy.uri.host().unwrap_or_default(), tcp, self.timeout).await?;
        Ok(Box::new(tls))
    }

    async fn secure(&self, uri: &Uri, io: impl Io, needs_http1: bool) -> Result<Transport, BoxError> {
        let client = if needs_http1 { &self.upstream_tls.without_http2() } else { &self.upstream_tls };
        let tls = client.connect(uri.host().unwrap_or_default(), io, self.timeout).await?;

        let (_, session) = tls.get_ref();
        let is_http2 = session.alpn_protocol() == Some(b"h2");
        Ok(Transport::direct(tls, is_http2))
    }
}

fn is_https(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTPS)
}

/// Opens a tunnel with CONNECT. hyper-util's `Tunnel` hides the status, so a 403 would look like an outage.
async fn tunnel(io: Box<dyn Io>, proxy: &ProxyServer, to: &Uri) -> Result<Box<dyn Io>, BoxError> {
    let target = format!("{}:{}", to.host().unwrap_or_default(), to.port_u16().unwrap_or(443));
    let mut request = Request::connect(&target).header(header::HOST, &target).body(Empty::<Bytes>::new())?;
    if let Some(authorization) = &proxy.authorization {
        request.headers_mut().append(header::PROXY_AUTHORIZATION, authorization.clone());
    }

    let (mut sender, connection) = Builder::new().title_case_headers(true).handshake(TokioIo::new(io)).await?;

    let upgrade = async {
        let response = sender.send_request(request).await?;
        let problem = match response.status() {
            status if status.is_success() => return Ok(hyper::upgrade::on(response).await?),
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => unauthorized(proxy),
            status @ StatusCode::FORBIDDEN => {
                format!("{status} for CONNECT {target}. Allow this host in the proxy, or add it to NO_PROXY.")
            }
            status => format!("{status} for CONNECT {target}"),
        };
        Err(BoxError::from(Explained(problem)))
    };

    let drive = async { connection.with_upgrades().await.map_err(BoxError::from) };
    let (upgraded, ()) = tokio::try_join!(biased; upgrade, drive)?;

    Ok(Box::new(TokioIo::new(upgraded)))
}

fn unauthorized(proxy: &ProxyServer) -> String {
    let action = if proxy.authorization.is_some() { "Check the" } else { "Add a" };
    format!("407 Proxy Authentication Required. {action} user and password in {}.", proxy.variable)
}
