//! The network interface of the gossip loop: a UDP socket and DNS lookups.
//!
//! Invariants: callers see IPv4 addresses as IPv4, never as IPv4-mapped IPv6, whatever the socket's family. The port is
//! bound exclusively, which proves that any earlier process on it is dead.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::UdpSocket;

/// Returns a better error for a lookup that failed with error number 0, which would be shown as "Success". glibc
/// reports that if it cannot open its files.
pub(crate) fn unexplained_lookup(error: &io::Error) -> Option<io::Error> {
    let why = "the resolver could not run, usually because of too many open files. Raise the limit on file descriptors";
    (error.raw_os_error() == Some(0)).then(|| io::Error::other(why))
}

/// A network: the machine's own ([`UdpNet`]) or a simulated one.
pub trait Net: Send + Sync + 'static {
    /// A bound socket.
    type Socket: Datagrams;

    /// Binds a socket exclusively to this address. Port 0 picks a free port.
    fn bind(&self, addr: SocketAddr) -> impl Future<Output = io::Result<Self::Socket>> + Send;

    /// Resolves a host name to all of its addresses.
    fn lookup(&self, host: &str) -> impl Future<Output = io::Result<Vec<IpAddr>>> + Send;

    /// Returns the address from which this machine reaches `peer`. Nothing is sent.
    fn local_ip_towards(&self, peer: SocketAddr) -> impl Future<Output = io::Result<IpAddr>> + Send;
}

/// A socket that carries datagrams.
pub trait Datagrams: Send + Sync + 'static {
    /// Returns the bound address.
    ///
    /// # Errors
    /// If the operating system cannot report it.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Sends a datagram. Delivery is not guaranteed.
    ///
    /// # Cancel safety
    /// If cancelled, nothing was sent.
    fn send_to(&self, datagram: &[u8], to: SocketAddr) -> impl Future<Output = io::Result<()>> + Send;

    /// Waits for a datagram, and returns its length and source address.
    ///
    /// # Cancel safety
    /// If cancelled, no datagram was consumed.
    fn recv_from(&self, buffer: &mut [u8]) -> impl Future<Output = io::Result<(usize, SocketAddr)>> + Send;

    /// Receives a datagram without waiting.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if there is none.
    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;
}

/// The machine's network: tokio's UDP and the system's resolver.
#[derive(Clone, Copy, Debug, Default)]
pub struct UdpNet;

impl Net for UdpNet {
    type Socket = UdpDatagrams;

    /// Binds without address reuse, so a second process fails with [`io::ErrorKind::AddrInUse`]. `[::]` also accepts
    /// IPv4, and falls back to `0.0.0.0` if the machine has no IPv6.
    async fn bind(&self, addr: SocketAddr) -> io::Result<UdpDatagrams> {
        let socket = match UdpSocket::bind(addr).await {
            Err(error) if addr.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != io::ErrorKind::AddrInUse => {
                UdpSocket::bind((Ipv4Addr::UNSPECIFIED, addr.port())).await?
            }
            bound => bound?,
        };
        let ipv6 = socket.local_addr()?.is_ipv6();
        Ok(UdpDatagrams { socket, ipv6 })
    }

    async fn lookup(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        // `lookup_host` requires a port, which we ignore.
        let found =
            tokio::net::lookup_host((host, 0)).await.map_err(|error| unexplained_lookup(&error).unwrap_or(error))?;
        Ok(found.map(|addr| addr.ip().to_canonical()).collect())
    }

    async fn local_ip_towards(&self, peer: SocketAddr) -> io::Result<IpAddr> {
        let any: IpAddr = match peer.ip().to_canonical() {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let probe = UdpSocket::bind((any, 0)).await?;
        probe.connect(canonical(peer)).await?;
        Ok(probe.local_addr()?.ip().to_canonical())
    }
}

/// A socket of [`UdpNet`].
#[derive(Debug)]
pub struct UdpDatagrams {
    socket: UdpSocket,
    ipv6: bool,
}

impl UdpDatagrams {
    /// Wraps a socket that is already bound, for callers that need to know the port in advance.
    ///
    /// # Errors
    /// If the socket cannot be made non-blocking, or its address cannot be read.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn from_std(socket: std::net::UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let ipv6 = socket.local_addr()?.is_ipv6();
        Ok(Self { socket: UdpSocket::from_std(socket)?, ipv6 })
    }

    /// Converts an IPv4 destination to an IPv4-mapped address if the socket is IPv6, which cannot send to it otherwise.
    fn reachable(&self, to: SocketAddr) -> SocketAddr {
        match (self.ipv6, to) {
            (true, SocketAddr::V4(v4)) => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
            (_, to) => to,
        }
    }
}

impl Datagrams for UdpDatagrams {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.socket.send_to(datagram, self.reachable(to)).await.map(drop)
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, from) = self.socket.recv_from(buffer).await?;
        Ok((length, canonical(from)))
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, from) = self.socket.try_recv_from(buffer)?;
        Ok((length, canonical(from)))
    }
}

/// Converts an IPv4-mapped IPv6 address back to IPv4.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dual_stack_socket_speaks_ipv4_in_both_directions() {
        let dual = UdpNet.bind((Ipv6Addr::UNSPECIFIED, 0).into()).await.unwrap();
        let plain = UdpNet.bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let (port, home) = (dual.local_addr().unwrap().port(), plain.local_addr().unwrap());
        let mut buffer = [0; 8];
        plain.send_to(b"ping", (Ipv4Addr::LOCALHOST, port).into()).await.unwrap();
        assert_eq!(dual.recv_from(&mut buffer).await.unwrap(), (4, home));
        dual.send_to(b"pong", home).await.unwrap();
        let from = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        assert_eq!(plain.recv_from(&mut buffer).await.unwrap(), (4, from));
        let empty = plain.try_recv_from(&mut buffer).unwrap_err();
        assert_eq!(empty.kind(), io::ErrorKind::WouldBlock);
    }

    #[tokio::test]
    async fn port_is_bound_exclusively() {
        let first = UdpNet.bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let again = UdpNet.bind(first.local_addr().unwrap()).await.unwrap_err();
        assert_eq!(again.kind(), io::ErrorKind::AddrInUse);
        // A port that is in use must not trigger the fallback from IPv6 to IPv4.
        let dual = UdpNet.bind((Ipv6Addr::UNSPECIFIED, 0).into()).await.unwrap();
        let port = dual.local_addr().unwrap().port();
        let again = UdpNet.bind((Ipv6Addr::UNSPECIFIED, port).into()).await.unwrap_err();
        assert_eq!(again.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn the_local_address_towards_loopback_is_loopback() {
        let ip = UdpNet.local_ip_towards((Ipv4Addr::LOCALHOST, 9).into()).await.unwrap();
        assert_eq!(ip, IpAddr::from(Ipv4Addr::LOCALHOST));
    }
}
