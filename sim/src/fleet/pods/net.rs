//! Simulated UDP sockets and DNS lookups for complete pods. The simulator resolves the lookups and forwards the
//! datagrams, with the same loss and delay as in all other runs.
//!
//! Invariant: a socket never sends a datagram above `MAX_DATAGRAM` bytes, and each address has at most one socket.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use quotum::cluster::frame::MAX_DATAGRAM;
use quotum::cluster::{Datagrams, Net};
use tokio::sync::oneshot;

use crate::fleet::directory::PORT;

/// The datagrams and DNS lookups in transit between the pods and the simulator. Only one of them runs at a time.
#[derive(Clone, Debug, Default)]
pub(super) struct Wire(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    sent: Vec<Sent>,
    /// The task that waits in [`Wire::next_sent`].
    carrier: Option<Waker>,
    sockets: BTreeMap<SocketAddr, ReceiveQueue>,
    lookups: Vec<PendingLookup>,
    /// Addresses whose sends are blocked, with the tasks waiting to send.
    stuck: BTreeMap<SocketAddr, Vec<Waker>>,
    /// The length of an oversized datagram that a pod tried to send. The simulator reports it as a violation.
    oversized: Option<usize>,
}

/// A datagram that a pod has sent.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) bytes: Vec<u8>,
}

/// A socket's receive queue.
#[derive(Debug, Default)]
struct ReceiveQueue {
    datagrams: VecDeque<(SocketAddr, Vec<u8>)>,
    waiting: Option<Waker>,
}

/// A pending DNS lookup of the headless Service.
#[derive(Debug)]
pub(super) struct PendingLookup {
    pub(super) replica: usize,
    pub(super) reply: oneshot::Sender<Vec<IpAddr>>,
}

impl Wire {
    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the datagrams sent since the last call, in order.
    pub(super) fn take_sent(&self) -> Vec<Sent> {
        std::mem::take(&mut self.lock().sent)
    }

    /// Like [`Wire::take_sent`], but waits for at least one datagram.
    pub(super) async fn next_sent(&self) -> Vec<Sent> {
        poll_fn(|cx| {
            self.lock().carrier = Some(cx.waker().clone());
            let sent = self.take_sent();
            if sent.is_empty() { Poll::Pending } else { Poll::Ready(sent) }
        })
        .await
    }

    pub(super) fn take_lookups(&self) -> Vec<PendingLookup> {
        std::mem::take(&mut self.lock().lookups)
    }

    pub(super) fn take_oversized(&self) -> Option<usize> {
        self.lock().oversized.take()
    }

    /// Delivers a datagram. Drops it if no socket is bound to the address or the receive queue is full.
    pub(super) fn deliver(&self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        let mut shared = self.lock();
        let Some(arrived) = shared.sockets.get_mut(&to).filter(|arrived| arrived.datagrams.len() < BUFFER) else {
            return;
        };

        arrived.datagrams.push_back((from, bytes));
        let waiting = arrived.waiting.take();
        drop(shared);

        if let Some(waker) = waiting {
            waker.wake();
        }
    }

    /// Blocks or unblocks sends on a socket.
    pub(super) fn set_stuck(&self, addr: SocketAddr, stuck: bool) {
        if stuck {
            self.lock().stuck.entry(addr).or_default();
        } else {
            let waiting = self.lock().stuck.remove(&addr);
            for waker in waiting.unwrap_or_default() {
                waker.wake();
            }
        }
    }
}

/// One pod's access to the simulated UDP network and DNS.
#[derive(Debug)]
pub(super) struct PodNet {
    pub(super) wire: Wire,
    pub(super) ip: IpAddr,
    pub(super) replica: usize,
}

impl Net for PodNet {
    type Socket = PodSocket;

    async fn bind(&self, addr: SocketAddr) -> io::Result<PodSocket> {
        let port = if addr.port() == 0 { PORT } else { addr.port() };
        let addr = SocketAddr::new(self.ip, port);

        let mut shared = self.wire.lock();
        if shared.sockets.contains_key(&addr) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        shared.sockets.insert(addr, ReceiveQueue::default());
        drop(shared);
        Ok(PodSocket { wire: self.wire.clone(), addr })
    }

    async fn lookup(&self, _host: &str) -> io::Result<Vec<IpAddr>> {
        let (answer, answered) = oneshot::channel();
        self.wire.lock().lookups.push(PendingLookup { replica: self.replica, reply: answer });
        answered.await.map_err(|_| io::ErrorKind::TimedOut.into())
    }

    async fn local_ip_towards(&self, _peer: SocketAddr) -> io::Result<IpAddr> {
        Ok(self.ip)
    }
}

/// A bound socket.
#[derive(Debug)]
pub(super) struct PodSocket {
    wire: Wire,
    addr: SocketAddr,
}

impl PodSocket {
    fn take(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        let mut shared = self.wire.lock();
        let (from, bytes) = shared.sockets.get_mut(&self.addr)?.datagrams.pop_front()?;
        // Truncate a datagram that does not fit the buffer, as the kernel does.
        let length = bytes.len().min(buffer.len());
        buffer[..length].copy_from_slice(&bytes[..length]);
        Some((length, from))
    }

    fn poll_free(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.wire.lock().stuck.get_mut(&self.addr) {
            Some(waiting) => {
                waiting.push(cx.waker().clone());
                Poll::Pending
            }
            None => Poll::Ready(()),
        }
    }
}

impl Datagrams for PodSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        poll_fn(|cx| self.poll_free(cx)).await;

        let mut shared = self.wire.lock();
        if datagram.len() > MAX_DATAGRAM {
            shared.oversized = Some(datagram.len());
            return Err(io::ErrorKind::InvalidInput.into());
        }

        shared.sent.push(Sent { from: self.addr, to, bytes: datagram.to_vec() });
        if let Some(carrier) = shared.carrier.take() {
            carrier.wake();
        }
        Ok(())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        poll_fn(|cx| {
            if let Some(taken) = self.take(buffer) {
                return Poll::Ready(Ok(taken));
            }
            if let Some(arrived) = self.wire.lock().sockets.get_mut(&self.addr) {
                arrived.waiting = Some(cx.waker().clone());
            }
            Poll::Pending
        })
        .await
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.take(buffer).ok_or_else(|| io::ErrorKind::WouldBlock.into())
    }
}

impl Drop for PodSocket {
    fn drop(&mut self) {
        self.wire.lock().sockets.remove(&self.addr);
    }
}

/// The capacity of a receive queue in datagrams: about 200 kB, the kernel's default.
const BUFFER: usize = 192;
