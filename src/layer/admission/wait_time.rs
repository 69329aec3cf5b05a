//! How long a request may wait, and how long it has waited.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::deployment::Deployment;
use crate::layer::poll_queue::PollQueue;
use crate::protocols::deployments::tuning::MAX_BURST_AGE;

/// The longest waits that a request's deployments allow. The default is not to wait.
#[derive(Clone, Copy, Debug, Default)]
pub struct MaxWaits {
    /// For pauses, slots and later windows.
    pub(super) wait: Duration,
    /// For a burst's refunds, and for everything together.
    pub(super) burst_wait: Duration,
    /// The longest `wait`, including that of deployments which wait only for peers.
    pub(super) for_peers: Duration,
    /// Whether a caller's longer `wait` replaces these.
    is_default: bool,
}

impl MaxWaits {
    /// Returns the longest waits of these deployments. Those that do not wait for refunds count only for peers.
    pub fn of<'a>(deployments: impl IntoIterator<Item = &'a Deployment>) -> Self {
        deployments.into_iter().fold(Self::default(), |longest, deployment| {
            let own = Self::at(deployment);
            Self {
                wait: longest.wait.max(own.wait),
                burst_wait: longest.burst_wait.max(own.burst_wait),
                for_peers: longest.for_peers.max(deployment.handle.policy().wait),
                is_default: longest.is_default || own.is_default,
            }
        })
    }

    /// Returns the waits of one deployment. `burst_wait` also bounds the total, so it is at least `wait`.
    pub(super) fn at(deployment: &Deployment) -> Self {
        let wait = deployment.handle.policy().wait;
        Self {
            wait,
            burst_wait: deployment.burst_wait.max(wait),
            for_peers: wait,
            is_default: deployment.has_default_wait,
        }
    }

    /// Returns whether a queue for refunds moves so slowly that a new request is lasting overload, and no longer part
    /// of a burst (docs/decisions/0037).
    pub(super) fn is_overloaded(self, queue: PollQueue<'_>) -> bool {
        queue.age() > self.wait.max(MAX_BURST_AGE)
    }
}

/// The time that one request has waited.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    earlier: Duration,
    started: OnceLock<Instant>,
    /// Fixed while the request has places in queues, so that it is never younger than one of them.
    arrived: OnceLock<Instant>,
    /// The reading when the request last waited for a burst's refunds, in milliseconds.
    burst_ms: AtomicU64,
    /// The end of its caller's `wait`, if the request has queued for that caller's slots.
    caller_deadline: Option<Instant>,
}

impl Stopwatch {
    pub(super) fn set_caller_deadline(&mut self, deadline: Option<Instant>) {
        self.caller_deadline = deadline;
    }

    /// Returns what is left of the caller's `wait`.
    pub(super) fn caller_wait_left(&self) -> Duration {
        self.caller_deadline.map_or(Duration::ZERO, |deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Extends a total wait to the caller's deadline, unless the deployment has a written `wait`.
    pub(super) fn extended(&self, total: Duration, max: MaxWaits) -> Duration {
        let left = self.caller_wait_left();
        if max.is_default && !left.is_zero() { total.max(self.waited() + left) } else { total }
    }

    pub(super) fn add(&mut self, waited: Duration) {
        self.earlier += waited;
    }

    /// Adds an earlier wait that counts only against `burst_wait`.
    pub(super) fn add_burst(&mut self, waited: Duration) {
        self.add(waited);
        *self.burst_ms.get_mut() += waited.as_millis() as u64;
    }

    pub(super) fn start(&self) {
        self.started.get_or_init(Instant::now);
    }

    /// Returns the time since the start, if it was running.
    pub(super) fn stop(&mut self) -> Option<Duration> {
        self.arrived.take();
        let waited = self.started.take()?.elapsed();
        self.earlier += waited;
        Some(waited)
    }

    pub(super) fn waited(&self) -> Duration {
        self.earlier + self.started.get().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Returns when the request would have arrived if it had only waited since. Queues are ordered by this.
    pub(super) fn arrival(&self) -> Instant {
        *self.arrived.get_or_init(|| Instant::now().checked_sub(self.waited()).unwrap_or_else(Instant::now))
    }

    /// Returns [`Self::arrival`], or `None` for a request that has not waited.
    pub(super) fn arrival_if_waited(&self) -> Option<Instant> {
        (self.arrived.get().is_some() || !self.waited().is_zero()).then(|| self.arrival())
    }

    /// Counts the time so far against `burst_wait` only. Otherwise the briefest lack of a slot would reject every
    /// request of a burst that has waited for longer than `wait`.
    pub(super) fn count_as_burst(&self) {
        self.burst_ms.store(self.waited().as_millis() as u64, Ordering::Relaxed);
    }

    pub(super) fn time_in_burst(&self) -> Duration {
        Duration::from_millis(self.burst_ms.load(Ordering::Relaxed))
    }

    /// Returns how long the request may wait in total for anything but a burst's refunds.
    pub(super) fn ordinary_wait(&self, max: MaxWaits) -> Duration {
        // The time in a burst does not count against `wait`, but the total never exceeds `burst_wait`.
        self.extended(max.wait.saturating_add(self.time_in_burst()).min(max.burst_wait), max)
    }

    /// Returns how much longer the request may wait for refunds, or for anything else.
    pub(super) fn left(&self, max: MaxWaits, is_for_refunds: bool) -> Duration {
        let total = if is_for_refunds { self.extended(max.burst_wait, max) } else { self.ordinary_wait(max) };
        total.saturating_sub(self.waited())
    }
}
