//! A request's wait for its caller's slots, and the deadline that it keeps afterwards (docs/decisions/0102).

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::choose::STEP_WAIT;
use crate::layer::response::payer::CallerLabels;
use crate::{AcquireSlot, Slot, SlotDenied, Slots};

/// A request's wait for its caller's slots. It outlasts a reload, and does not count against any deployment's `wait`.
#[derive(Debug, Default)]
pub(crate) struct SlotWait {
    place: Option<Box<AcquireSlot>>,
    /// The start of the wait for the present limit.
    since: Option<Instant>,
    /// The start of the first wait.
    arrived: Option<Instant>,
    /// The kinds of caller whose slots were all taken. The round trip that every request makes in a fleet is no queue.
    queued_for: Vec<Arc<str>>,
    pub(crate) waited: Duration,
}

impl SlotWait {
    /// Acquires a slot of a caller of this `kind`. If this is cancelled, the next call continues the wait.
    pub(super) async fn acquire(
        &mut self,
        slots: &Slots,
        kind: &Arc<str>,
        waits_for_peers: bool,
    ) -> Result<Slot, SlotDenied> {
        let left = slots.wait().saturating_sub(self.since.map_or(Duration::ZERO, |since| since.elapsed()));
        // A request keeps its place in the queue across a reload, unless that has changed the limit.
        let kept = self.place.take().filter(|place| slots.is_unchanged_for(place));
        // Without a configured `wait`, a request may still wait for the fleet to recover from a silent peer.
        // `.wait(Duration::ZERO)` would turn that off.
        let new =
            || if slots.wait().is_zero() && waits_for_peers { slots.acquire() } else { slots.acquire().wait(left) };
        let place = self.place.insert(kept.unwrap_or_else(|| Box::new(new())));

        let decision = poll_fn(|cx| {
            let decision = Pin::new(&mut **place).poll(cx);
            // With no `wait` left, the request only waits for a reply from peers, which does not count as waiting.
            if decision.is_pending() && !left.is_zero() {
                let since = *self.since.get_or_insert_with(Instant::now);
                self.arrived.get_or_insert(since);
            }

            // A wait of up to `STEP_WAIT` may be only a round trip to peers, so it counts only if there is a queue.
            if let Some(since) = self.since
                && !self.queued_for.contains(kind)
                && (since.elapsed() > STEP_WAIT || slots.has_queue())
            {
                self.queued_for.push(Arc::clone(kind));
            }
            decision
        })
        .await;

        self.end();
        decision
    }

    /// Leaves the queue of the present limit, and adds the time in it to `waited`.
    pub(super) fn end(&mut self) {
        self.place = None;
        self.waited += self.since.take().map_or(Duration::ZERO, |since| since.elapsed());
    }

    /// Returns the end of the longest `wait` among the limits that the request has queued for.
    pub(super) fn deadline(&self, limits: &[(Slots, CallerLabels)]) -> Option<Instant> {
        let queued = limits.iter().filter(|(_, caller)| self.queued_for.contains(&caller.each));
        self.arrived?.checked_add(queued.map(|(slots, _)| slots.wait()).max()?)
    }

    /// Counts all the time since the arrival, because a reload has interrupted a later wait for the caller's limits.
    #[cfg(feature = "server")]
    pub(crate) fn extend_to_now(&mut self) {
        self.waited = self.arrived.map_or(self.waited, |arrived| arrived.elapsed());
    }
}
