//! One simulated replica, which is one run of a pod's process: a real limiter, its clock, and what runs its gossip.
//!
//! Invariant: a process's state is lost when it dies, but what clients and the upstream observed is kept.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use quotum::ledger::ReplicaId;
use quotum::{Denied, Handle, Limiter, Permit};

use super::budgets::BudgetLoad;
use super::caller_load::CallerLoad;
use super::clock::SharedClock;
use super::events::LoopState;
use super::in_flight::SlotLoad;
use super::life::LifeLoad;
use super::pods::Pod;
use super::waker::{TicketWaker, Woken};
use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::workload::Request;

/// The record of one process, which is kept after the process dies.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) slot: usize,
    pub(super) id: ReplicaId,
    pub(super) addr: SocketAddr,
    pub(super) born: Micros,
    pub(super) died: Option<Micros>,
    pub(super) leaving: Option<Micros>,
    /// Its version of the limits, an index into `World::versions`.
    pub(super) version: usize,
    pub(super) offset_ms: i64,
    pub(super) drift_ppm: i64,
    pub(super) paused: bool,
    /// The time at which the process started, or last resumed from a `Pause` fault.
    pub(super) resumed_at: Micros,
    /// How far a planted bug sets the clock back, until discovery first lists this replica.
    pub(super) behind_ms: i64,
    pub(super) process: Option<Process>,
    /// The quota that the process owned when it died. It still counts towards the fleet's total.
    pub(super) left_behind: Vec<WindowRights>,
    /// Whether the process left gracefully, so that its peers can know that it is gone.
    pub(super) left_gracefully: bool,
    /// Whether a new process starts at the same address when this one ends.
    pub(super) respawns: bool,
    /// The highest reading of the process's clock so far, in Unix ms. A fault can set the clock back.
    pub(super) latest_ms: u64,
    /// Requests to this replica since the fleet recovered from its faults: those rejected although the fleet had enough
    /// quota, and all those offered.
    pub(super) calm_wrongful: u64,
    pub(super) calm_offered: u64,
}

/// The quota that a replica owns in one window, spent or not.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowRights {
    /// An index into the plan's quotas.
    pub(super) quota: usize,
    pub(super) window: u64,
    pub(super) amount: u64,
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
    pub(super) budget_load: BudgetLoad,
    pub(super) slot_load: SlotLoad,
    pub(super) life_load: Option<LifeLoad>,
    pub(super) drive: Drive,
}

/// The driver of a process's gossip protocol, which delivers its datagrams and fires its timers.
#[derive(Debug)]
pub(super) enum Drive {
    /// The simulator calls the protocol logic directly, one event at a time.
    Simulated(Box<LoopState>),
    /// A complete pod runs the production gossip loop.
    Pod(Pod),
}

impl Process {
    /// Returns whether the process has finished starting and has its replica id. Until then it serves no requests.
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

/// A request that is not yet admitted or rejected, with its pending `acquire` future.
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

        // Every second request may also wait for refunds in a burst. Its estimate, that it will use only 1 token, is
        // deliberately unrealistic: the limit must hold anyway.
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
