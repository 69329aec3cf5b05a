//! One incarnation of a replica: a real limiter, its clock and its driver.
//!
//! Invariant: a process's state is lost when it dies, but what clients and the upstream observed is kept.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use quotum::ledger::ReplicaId;
use quotum::{Clock, Denied, Handle, Limiter, Permit, Timestamp};

use super::caller_load::CallerLoad;
use super::events::LoopState;
use super::pods::Pod;
use crate::Micros;
use crate::workload::Request;

pub(super) use crate::catalogue::EPOCH_MS;

/// The record of one process, which is kept after the process dies.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) slot: usize,
    pub(super) id: ReplicaId,
    pub(super) addr: SocketAddr,
    pub(super) born: Micros,
    pub(super) died: Option<Micros>,
    pub(super) leaving: Option<Micros>,
    /// The newest wire version that it supports, which identifies its release.
    pub(super) wire: u8,
    /// The number of datagrams with a newer wire version that it received but that were addressed to another process.
    pub(super) misdirected: u64,
    pub(super) offset_ms: i64,
    pub(super) drift_ppm: i64,
    pub(super) paused: bool,
    /// The time at which it started or last resumed from a pause.
    pub(super) resumed_at: Micros,
    /// How far a planted bug sets the clock back, until discovery first lists this replica.
    pub(super) behind_ms: i64,
    pub(super) process: Option<Process>,
    /// The rights that it owned when it died, as (quota index, window number, rights).
    pub(super) left_behind: Vec<(usize, u64, u64)>,
    /// Whether it left gracefully, so that its peers can know that it is gone.
    pub(super) left_gracefully: bool,
    /// Whether a new process starts in its slot when it has gone.
    pub(super) respawns: bool,
    /// The highest reading of its clock so far.
    pub(super) latest_ms: u64,
    /// Requests since the fleet recovered: those rejected although the fleet had enough quota, and all those offered.
    pub(super) calm_wrongful: u64,
    pub(super) calm_offered: u64,
}

/// The state that is lost when the process dies.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) limiter: Limiter,
    /// Whether the clients' deployment is configured in this process.
    pub(super) has_deployment: bool,
    /// A second limiter with the same id, created by some planted bugs.
    pub(super) twin: Option<Limiter>,
    pub(super) handle: Handle,
    pub(super) clock: SharedClock,
    pub(super) queued: BTreeMap<u64, Waiting>,
    pub(super) flights: BTreeMap<u64, Flight>,
    pub(super) woken: Woken,
    pub(super) caller_load: CallerLoad,
    pub(super) drive: Drive,
}

/// What runs a process's gossip protocol: delivers its datagrams and fires its timers.
#[derive(Debug)]
pub(super) enum Drive {
    /// The simulator, one event at a time.
    Simulated(Box<LoopState>),
    /// The production cluster loop.
    Pod(Pod),
}

impl Process {
    /// Returns whether its ledger has an id. Until then no request is served.
    pub(super) fn is_running(&self) -> bool {
        match &self.drive {
            Drive::Simulated(_) => true,
            Drive::Pod(pod) => pod.is_running(),
        }
    }
}

/// An admitted request.
#[derive(Debug)]
pub(super) struct Flight {
    pub(super) permit: Permit<'static>,
    pub(super) request: Request,
    pub(super) arrived_ms: u64,
    pub(super) ends: Micros,
}

type Reserving = Pin<Box<dyn Future<Output = Result<Permit<'static>, Denied>>>>;

/// A request that may wait.
pub(super) struct Waiting {
    pub(super) request: Request,
    pub(super) since: Micros,
    future: Reserving,
    waker: Waker,
}

impl Waiting {
    /// Creates the `acquire` future without polling it.
    pub(super) fn new(
        handle: &Handle,
        claim: quotum::Claim,
        request: Request,
        since: Micros,
        wake: Arc<TicketWaker>,
    ) -> Self {
        let handle = handle.clone();
        // Every second request uses `wait_in_burst`, with a deliberately unrealistic usage estimate.
        let wait = handle.policy().wait * u32::from(request.number.is_multiple_of(2));
        let outlook = move || quotum::UsageEstimate { claim, likely: quotum::Claim::tokens(1), back: claim };
        let future =
            Box::pin(async move { handle.acquire(claim).wait_in_burst(wait, &outlook).await.map(Permit::into_owned) });
        Self { request, since, future, waker: Waker::from(wake) }
    }

    /// Polls the `acquire` future.
    pub(super) fn poll(&mut self) -> Poll<Result<Permit<'static>, Denied>> {
        self.future.as_mut().poll(&mut Context::from_waker(&self.waker))
    }
}

impl fmt::Debug for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waiting").field("request", &self.request).finish_non_exhaustive()
    }
}

/// The tickets of woken requests, in the order in which they were woken.
#[derive(Clone, Debug, Default)]
pub(super) struct Woken(Arc<Mutex<Vec<u64>>>);

impl Woken {
    pub(super) fn take(&self) -> Vec<u64> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn waker(&self, ticket: u64) -> Arc<TicketWaker> {
        Arc::new(TicketWaker { ticket, woken: self.clone() })
    }
}

/// Wakes one request.
#[derive(Debug)]
pub(super) struct TicketWaker {
    ticket: u64,
    woken: Woken,
}

impl Wake for TicketWaker {
    fn wake(self: Arc<Self>) {
        self.woken.0.lock().unwrap_or_else(PoisonError::into_inner).push(self.ticket);
    }
}

/// A manually set clock.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedClock(Arc<AtomicU64>);

impl SharedClock {
    pub(super) fn set(&self, ms: u64) {
        self.0.store(ms, Ordering::Relaxed);
    }
}

impl Clock for SharedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

impl Replica {
    /// Returns this replica's clock reading in Unix milliseconds, `at` after the start of the run. The run starts
    /// `phase` after `EPOCH_MS`.
    pub(super) fn local_ms(&self, at: Micros, phase: Micros) -> u64 {
        let drifted = (at + phase) as i64 + (at as i64 / 1_000_000) * self.drift_ppm;
        (EPOCH_MS as i64 + drifted / 1_000 + self.offset_ms - self.behind_ms) as u64
    }

    pub(super) fn is_alive(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the replica is running and not leaving, so that clients send requests to it.
    pub(super) fn serves(&self) -> bool {
        self.process.as_ref().is_some_and(Process::is_running) && self.leaving.is_none()
    }
}
