//! Binding of ports, and the accept loop.
//!
//! Invariants: a bind error names the address, and the number of open connections never exceeds the configured maximum.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use super::socket::Stream;

use super::connection::{self, Endpoints, ListenerConfig, stopped};
use super::offload::offload_large;
use super::socket::try_write;
use crate::config::Listen;
use crate::log_throttle::LogThrottle;

/// Delay before retrying after `accept` fails, usually because the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// TCP keep-alive: idle time before the first probe, and the interval between probes.
const TCP_KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The response to a connection over the limit. It makes a load balancer try another pod.
const TOO_MANY_CONNECTIONS_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: 1\r\n\
content-length: 142\r\nconnection: close\r\n\r\n{\"error\":{\"message\":\"This pod has reached its connection \
limit. Try again.\",\"type\":\"server_error\",\"param\":null,\"code\":\"too_many_connections\"}}";

/// A source of incoming connections: a TCP port or a simulated one.
pub trait Listener: Send + 'static {
    /// A caller's connection.
    type Stream: Stream;

    /// Returns the next connection and its remote address.
    ///
    /// # Cancel safety
    /// Dropping the future loses no connection.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        let (io, from) = Self::accept(self).await?;
        // Disable Nagle's algorithm so that small responses are not delayed. A failure only costs latency, so ignore
        // it.
        let _ = io.set_nodelay(true);
        // A response may take ten minutes, and NAT gateways drop connections that are idle for four.
        let alive = TcpKeepalive::new().with_time(TCP_KEEPALIVE_AFTER).with_interval(TCP_KEEPALIVE_INTERVAL);
        let _ = SockRef::from(&io).set_tcp_keepalive(&alive);
        Ok((io, from))
    }
}

/// Binds a port.
///
/// # Errors
/// If the port is in use or the address is not local.
pub(in crate::server) async fn bind(listen: Listen) -> io::Result<TcpListener> {
    match listen {
        Listen::At(at) => bind_at(at).await,
        Listen::Everywhere(port) => match bind_at((Ipv6Addr::UNSPECIFIED, port).into()).await {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                // Fall back to IPv4 on a machine without IPv6.
                bind_at((Ipv4Addr::UNSPECIFIED, port).into()).await
            }
            bound => bound,
        },
    }
}

/// Binds an address with the largest listen backlog that the system allows.
///
/// tokio's default backlog is 128. When it is full, the system drops new connections and callers retry a second later.
///
/// # Errors
/// If the port is in use or the address is not local.
pub async fn bind_at(at: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(at).await?;
    SockRef::from(&listener).listen(i32::MAX)?;
    Ok(listener)
}

/// Formats the address for error messages.
pub(in crate::server) fn name(listen: Listen) -> String {
    match listen {
        Listen::At(at) => at.to_string(),
        Listen::Everywhere(port) => format!("[::]:{port}"),
    }
}

/// Accepts connections until `stop` becomes true, then waits for requests in flight to finish.
pub(in crate::server) async fn serve(
    mut listener: impl Listener,
    endpoints: impl Into<Endpoints>,
    config: ListenerConfig,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let endpoints = offload_large(&config.threads, endpoints.into());
    let config = Arc::new(config);
    let mut connections = JoinSet::new();
    let mut throttle = LogThrottle::default();

    loop {
        tokio::select! {
            biased;
            () = stopped(&mut stop) => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((io, _)) if connections.len() >= config.bounds.connections => {
                    if let Some(times) = throttle.record("full", Instant::now()) {
                        let event = "connections_full";
                        let bound = config.bounds.connections;
                        tracing::warn!(
                            event,
                            bound,
                            times,
                            "rejecting new connections: max_connections reached (logged at most once a minute)"
                        );
                    }
                    config.telemetry.turned_away("connections");
                    reject(io, config.tls.is_some());
                }
                Ok((io, from)) => {
                    connection::serve(&mut connections, io, from, endpoints.clone(), config.clone(), stop.clone());
                }
                Err(error) if is_client_abort(&error) => {}
                Err(error) => {
                    if let Some(times) = throttle.record("accept", Instant::now()) {
                        let event = "accept_failed";
                        tracing::error!(
                            event,
                            %error,
                            times,
                            "a connection could not be accepted. If there are too many open files, raise the hard \
                             limit (ulimit -Hn) or lower proxy.max_connections (logged at most once a minute)"
                        );
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    drop(listener);
    while connections.join_next().await.is_some() {}
    Ok(())
}

/// Rejects a connection without blocking. On a TLS port it is just closed, because a response would need a handshake.
fn reject(mut io: impl Stream, has_tls: bool) {
    if !has_tls {
        try_write(&mut io, TOO_MANY_CONNECTIONS_RESPONSE);
    }
}

/// Returns whether an `accept` error only means that the caller disconnected first.
fn is_client_abort(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}
