//! Listening: where, how many, and until when.
//!
//! Knows addresses and how many connections there are. Must not know what is spoken on them. The invariants it keeps:
//! an address that cannot be used is an error that names it, and there are never more connections than the bound.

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

use super::connection::{self, Door, Endpoints, stopped};
use super::socket::say_at_once;
use crate::cluster::log_throttle::Complaints;
use crate::config::Listen;

/// How long to wait when the operating system has no connection to give, mostly because
/// the process may open no more files.
const ACCEPT_AGAIN: Duration = Duration::from_millis(200);

/// After how long without a packet TCP asks whether a caller is still there, and how often it asks again.
const ALIVE_AFTER: Duration = Duration::from_secs(60);
const ALIVE_EVERY: Duration = Duration::from_secs(15);

/// The answer to a connection that is one too many. A load balancer then goes to another pod.
const FULL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: 1\r\n\
content-length: 146\r\nconnection: close\r\n\r\n{\"error\":{\"message\":\"This pod serves as many connections as it \
may; try again.\",\"type\":\"server_error\",\"param\":null,\"code\":\"too_many_connections\"}}";

/// Where connections come from: a port of this machine, or of a simulated one.
pub trait Listener: Send + 'static {
    /// A caller's connection.
    type Stream: Stream;

    /// Returns the next connection and who made it.
    ///
    /// # Cancel safety
    /// Dropping the future loses no connection.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        let (io, from) = Self::accept(self).await?;
        // Small answers should not wait for acknowledgements. An error is ignored, because they are only slower then.
        let _ = io.set_nodelay(true);
        // A caller may wait ten minutes for an answer, and network gateways forget connections that are silent for
        // four.
        let alive = TcpKeepalive::new().with_time(ALIVE_AFTER).with_interval(ALIVE_EVERY);
        let _ = SockRef::from(&io).set_tcp_keepalive(&alive);
        Ok((io, from))
    }
}

/// Binds a port.
///
/// # Errors
/// If it is in use, or the address is not this machine's.
pub(in crate::server) async fn bind(listen: Listen) -> io::Result<TcpListener> {
    match listen {
        Listen::At(at) => bind_at(at).await,
        Listen::Everywhere(port) => match bind_at((Ipv6Addr::UNSPECIFIED, port).into()).await {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                // A machine without IPv6.
                bind_at((Ipv4Addr::UNSPECIFIED, port).into()).await
            }
            bound => bound,
        },
    }
}

/// Binds an address, with as long a queue of new connections as the system allows.
///
/// tokio's queue holds 128. The system drops a connection that finds it full, and the caller tries again a second later.
///
/// # Errors
/// If the port is in use, or the address is not this machine's.
pub async fn bind_at(at: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(at).await?;
    SockRef::from(&listener).listen(i32::MAX)?;
    Ok(listener)
}

/// Returns the address as an error names it.
pub(in crate::server) fn name(listen: Listen) -> String {
    match listen {
        Listen::At(at) => at.to_string(),
        Listen::Everywhere(port) => format!("[::]:{port}"),
    }
}

/// Serves until `stop` turns true, then lets the requests in flight end.
pub(in crate::server) async fn serve(
    mut listener: impl Listener,
    endpoints: impl Into<Endpoints>,
    door: Door,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let endpoints = door.threads.spared(endpoints.into());
    let door = Arc::new(door);
    let mut connections = JoinSet::new();
    let mut complaints = Complaints::default();
    loop {
        tokio::select! {
            biased;
            () = stopped(&mut stop) => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((io, _)) if connections.len() >= door.bounds.connections => {
                    if let Some(times) = complaints.note("full", Instant::now()) {
                        let event = "connections_full";
                        let bound = door.bounds.connections;
                        tracing::warn!(
                            event,
                            bound,
                            times,
                            "connections are refused: there are max_connections of them; counted, and said once a minute"
                        );
                    }
                    door.telemetry.turned_away("connections");
                    refuse(io, door.tls.is_some());
                }
                Ok((io, from)) => {
                    connection::serve(&mut connections, io, from, endpoints.clone(), door.clone(), stop.clone());
                }
                Err(error) if is_callers(&error) => {}
                Err(error) => {
                    if let Some(times) = complaints.note("accept", Instant::now()) {
                        let event = "accept_failed";
                        tracing::error!(event, %error, times, "a connection could not be accepted; said once a minute");
                    }
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
    Ok(())
}

/// Refuses a connection without waiting. With TLS it is closed without a word, because a word would need a handshake
/// first.
fn refuse(mut io: impl Stream, has_tls: bool) {
    if !has_tls {
        say_at_once(&mut io, FULL);
    }
}

/// Returns whether the caller gave up before its connection was accepted.
fn is_callers(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}
