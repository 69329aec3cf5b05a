//! Background work for per-caller accounts: peer messages, timeouts, and joining or leaving a fleet.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::registry::{CachedFleet, Effects, Shard, Table, lock};
use crate::ledger::{CallerOp, CallerWork, Snapshot};
use crate::limiter::shared::{Inner, unlock_and_wake};
use crate::poison::IgnorePoison;
use crate::quota::{CallerId, Timestamp};

/// The number of callers per handoff batch: 25 datagrams. The target's socket buffer holds about 150 datagrams.
const HANDOFF_BATCH: usize = 1_000;

/// The maximum number of callers to prefetch quota for per tick: 50 datagrams.
const PREFETCH_BATCH: usize = 2_000;

/// How long the cached view of the fleet's members and their reachability stays valid.
const FLEET_VIEW_TTL: Duration = Duration::from_millis(100);

impl Inner {
    /// Returns the highest time read from the clock so far, so that a backward clock step cannot reopen a finished
    /// window.
    #[inline]
    pub(super) fn now_for_callers(&self) -> Timestamp {
        let now = self.clock.now().unix_ms();
        let latest = &self.callers.latest;
        let seen = latest.load(Ordering::Relaxed);
        // Write only when the time has advanced, so that most requests only read this shared value.
        if now > seen {
            latest.fetch_max(now, Ordering::Relaxed);
        }
        Timestamp::from_unix_ms(now.max(seen))
    }

    /// Returns a cached view of the fleet's members and their reachability, valid for windows that start by `start`.
    /// Taking a new one locks the ledger, and fixes the members of those windows.
    pub(super) fn snapshot(&self, start: Timestamp, now: Timestamp) -> Arc<Snapshot> {
        let cached = self.callers.fleet.read().ignore_poison();
        if let Some(view) = cached.as_ref()
            && start <= view.up_to
            && now.since(view.at) < FLEET_VIEW_TTL
        {
            return Arc::clone(&view.fleet);
        }
        drop(cached);

        // Hold the write lock while querying the ledger, so that a view from before joining cannot overwrite a newer
        // one.
        let mut cached = self.callers.fleet.write().ignore_poison();
        let fleet = Arc::new(self.lock().ledger.snapshot(start, now));
        *cached = Some(CachedFleet { fleet: Arc::clone(&fleet), at: now, up_to: start });
        fleet
    }

    /// Runs `act` on the shard that holds `caller`, then sends the resulting messages and wakes the waiters.
    pub(super) fn with_shard<R>(
        &self,
        table: &Table,
        caller: CallerId,
        act: impl FnOnce(&mut Shard, &Snapshot, Timestamp) -> R,
    ) -> R {
        let now = self.now_for_callers();
        let fleet = self.snapshot(table.grid.window_at(now).start(), now);

        let mut shard = table.shard(caller);
        let result = act(&mut shard, &fleet, now);
        let effects = shard.effects();
        drop(shard);

        self.publish(effects);
        result
    }

    /// Runs `act` on every shard of every table.
    pub(super) fn with_all_shards(&self, mut act: impl FnMut(&mut Shard, &Snapshot, Timestamp)) {
        let now = self.now_for_callers();
        let tables = self.callers.all();
        // A view that is valid for the latest of the current windows is valid for all of them.
        let Some(start) = tables.iter().map(|table| table.grid.window_at(now).start()).max() else { return };
        let fleet = self.snapshot(start, now);

        let mut effects = Effects::default();
        for shard in tables.iter().flat_map(|table| table.shards.iter()) {
            let mut shard = lock(shard);
            act(&mut shard, &fleet, now);
            effects.add(shard.effects());
        }
        self.publish(effects);
    }

    /// Sends the shards' messages and wakes their waiters. Call it after releasing the shards' locks.
    fn publish(&self, effects: Effects) {
        if effects.unplaced > 0 {
            self.callers.unplaced.fetch_add(effects.unplaced, Ordering::Relaxed);
        }

        for (unit, amount) in effects.taken_over {
            self.lock().ledger.record_callers_takeover(unit, amount, self.clock.now());
        }

        if !effects.totals.is_empty() || !effects.deferred.is_empty() || effects.due.is_some() {
            // Report unmatched refunds immediately, because the caller's next request may arrive before the next tick.
            let is_urgent = effects.totals.iter().any(|(_, totals)| matches!(totals.say, CallerOp::Unplaced { .. }));
            let mut core = self.lock();
            core.ledger.queue_caller_updates(effects.deferred);
            let is_sooner = core.ledger.send_caller_updates(effects.totals, effects.due);
            // Setting `parked` wakes the cluster loop, which must learn of an earlier deadline.
            core.parked |= is_sooner || is_urgent;
            unlock_and_wake(core);
        }

        for waker in effects.wake {
            waker.wake();
        }
    }

    /// Sends the next batch of per-caller quota to the handoff target, and records whether it has received everything.
    fn hand_callers_over(&self) {
        // Drop the cached view, because the handoff target may have changed.
        *self.callers.fleet.write().ignore_poison() = None;

        let mut budget = HANDOFF_BATCH;
        let mut is_complete = true;
        self.with_all_shards(|shard, fleet, now| is_complete &= shard.accounts.hand_over(fleet, &mut budget, now));

        let now = self.now_for_callers();
        self.lock().ledger.record_handoff(is_complete, now);
    }

    /// Prefetches the next window's quota for sticky callers (those that only use this replica), up to the per-tick
    /// limit.
    fn prefetch(&self) {
        let now = self.now_for_callers();
        let mut budget = PREFETCH_BATCH;
        let mut effects = Effects::default();

        for table in self.callers.all() {
            let next = table.grid.next(table.grid.window_at(now));
            // A window opens one lead time before its start. Until then its members are not fixed.
            if now < next.opens() {
                continue;
            }

            for shard in &table.shards {
                let sticky_callers = lock(shard).accounts.take_sticky_callers(next, &mut budget, now);
                if !sticky_callers.is_empty() {
                    // Taking a view can lock the ledger, so the shard is not locked meanwhile.
                    let fleet = self.snapshot(next.start(), now);
                    let mut shard = lock(shard);
                    shard.accounts.prefetch(&sticky_callers, next, &fleet);
                    effects.add(shard.effects());
                }
            }
        }

        self.publish(effects);
    }

    /// Processes per-caller updates from peers, and any timeouts, handoffs and prefetches that are due.
    pub(in crate::limiter) fn work_for_callers(&self, work: CallerWork) {
        let CallerWork { received, debts, is_due, hands_off, prefetches } = work;
        self.exchange_debts(debts);

        if is_due {
            self.with_all_shards(|shard, fleet, now| shard.accounts.handle_timeout(fleet, now));
        }
        if hands_off {
            self.hand_callers_over();
        }
        if prefetches {
            self.prefetch();
        }
        if received.is_empty() {
            return;
        }

        // A view that holds a sender to be unreachable is outdated. With it, a takeover would issue the rights again that
        // this replica gives to that sender.
        let is_outdated = |view: &CachedFleet| received.iter().any(|(from, _)| !view.fleet.is_reachable(*from));
        if self.callers.fleet.read().ignore_poison().as_ref().is_some_and(is_outdated) {
            *self.callers.fleet.write().ignore_poison() = None;
        }

        let now = self.now_for_callers();
        let mut effects = Effects::default();
        for (from, totals) in received {
            // This replica can be a caller's primary without having the limit configured, so a peer may create the
            // table.
            let Some(table) = self.callers.table(totals.key, false) else { continue };
            let fleet = self.snapshot(totals.window.start(), now);
            let mut shard = table.shard(totals.caller);
            shard.accounts.handle(from, &totals, &fleet, now);

            // The message may be the reply to a usage query. Each woken task checks that itself.
            let readers = shard.usage_waiters.range((totals.caller, 0)..=(totals.caller, u64::MAX));
            effects.wake.extend(readers.map(|(_, waker)| waker.clone()));
            effects.add(shard.effects());
        }

        self.publish(effects);
    }

    /// Switches to cluster operation. Requests may wait for peers, and quota owned in standalone operation is
    /// forfeited.
    pub(in crate::limiter) fn enable_waiting(&self) {
        // The cached view is still that of a standalone replica, which would take the whole of every limit.
        *self.callers.fleet.write().ignore_poison() = None;
        self.callers.is_driven.store(true, Ordering::Relaxed);
        self.with_all_shards(|shard, _, _| shard.accounts.forfeit());
    }

    /// Stops all waiting, because no cluster loop is left to deliver replies.
    pub(in crate::limiter) fn disable_waiting(&self) {
        self.callers.is_driven.store(false, Ordering::Relaxed);
        self.with_all_shards(|shard, _, _| shard.accounts.end_waiting());
    }
}
