//! Background work for per-caller accounts: peer messages, timeouts, and joining or leaving a fleet.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::task::Waker;
use std::time::Duration;

use super::registry::{News, Part, Seen, Table, lock};
use crate::ledger::{Fleet, Say, Work};
use crate::limiter::shared::Inner;
use crate::quota::{CallerId, Timestamp};

/// The number of callers per handoff batch: 25 datagrams. The target's socket buffer holds about 150 datagrams.
const ROOM: usize = 1_000;

/// The maximum number of callers to prefetch quota for per tick: 50 datagrams.
const AHEAD: usize = 2_000;

/// How long the cached view of the fleet's members and their reachability stays valid.
const FRESH: Duration = Duration::from_millis(100);

impl Inner {
    /// Returns the highest time read from the clock so far, so that a backward clock step cannot reopen a finished
    /// window.
    #[inline]
    pub(super) fn now_for_callers(&self) -> Timestamp {
        let now = self.clock.now().unix_ms();
        let latest = &self.callers.latest;
        let seen = latest.load(Ordering::Relaxed);
        if now > seen {
            latest.fetch_max(now, Ordering::Relaxed);
        }
        Timestamp::from_unix_ms(now.max(seen))
    }

    /// Returns a cached view of the fleet's members and their reachability, valid for windows that start by `start`.
    pub(super) fn fleet(&self, start: Timestamp, now: Timestamp) -> Arc<Fleet> {
        let seen = self.callers.fleet.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(seen) = seen.as_ref().filter(|seen| start <= seen.up_to && now.since(seen.at) < FRESH) {
            return Arc::clone(&seen.fleet);
        }
        drop(seen);
        // Hold the write lock while querying the ledger, so that a view from before joining cannot overwrite a newer
        // one.
        let mut seen = self.callers.fleet.write().unwrap_or_else(PoisonError::into_inner);
        let fleet = Arc::new(self.lock().ledger.fleet(start, now));
        *seen = Some(Seen { fleet: Arc::clone(&fleet), at: now, up_to: start });
        fleet
    }

    /// Runs `act` on the shard that holds `caller`, then sends the resulting messages and wakes the waiters.
    pub(super) fn on<R>(
        &self,
        table: &Table,
        caller: CallerId,
        act: impl FnOnce(&mut Part, &Fleet, Timestamp) -> R,
    ) -> R {
        let now = self.now_for_callers();
        let fleet = self.fleet(table.grid.window_at(now).start(), now);
        let mut part = table.part(caller);
        let result = act(&mut part, &fleet, now);
        let news = part.news();
        drop(part);
        self.publish(news);
        result
    }

    /// Runs `act` on every shard of every table.
    pub(super) fn on_all(&self, mut act: impl FnMut(&mut Part, &Fleet, Timestamp)) {
        let now = self.now_for_callers();
        let tables = self.callers.all();
        let Some(start) = tables.iter().map(|table| table.grid.window_at(now).start()).max() else { return };
        let fleet = self.fleet(start, now);
        let mut news = News::default();
        for part in tables.iter().flat_map(|table| table.parts.iter()) {
            let mut part = lock(part);
            act(&mut part, &fleet, now);
            news.add(part.news());
        }
        self.publish(news);
    }

    fn publish(&self, news: News) {
        if news.unplaced > 0 {
            self.callers.unplaced.fetch_add(news.unplaced, Ordering::Relaxed);
        }
        if !news.totals.is_empty() || !news.unhurried.is_empty() || news.due.is_some() {
            // Report unmatched refunds immediately, because the caller's next request may arrive before the next tick.
            let is_urgent = news.totals.iter().any(|(_, totals)| matches!(totals.say, Say::Unplaced { .. }));
            let mut core = self.lock();
            core.ledger.send_totals_soon(news.unhurried);
            let is_sooner = core.ledger.send_totals(news.totals, news.due);
            core.parked |= is_sooner || is_urgent;
            let wake = core.take_served();
            drop(core);
            wake.into_iter().for_each(Waker::wake);
        }
        news.wake.into_iter().for_each(Waker::wake);
    }

    /// Sends the next batch of per-caller quota to the handoff target, and records whether it has received everything.
    fn hand_callers_over(&self) {
        // Drop the cached view, because the handoff target may have changed.
        *self.callers.fleet.write().unwrap_or_else(PoisonError::into_inner) = None;
        let mut room = ROOM;
        let mut all = true;
        self.on_all(|part, fleet, now| all &= part.accounts.hand_over(fleet, &mut room, now));
        let now = self.now_for_callers();
        self.lock().ledger.note_handed_over(all, now);
    }

    /// Prefetches the next window's quota for sticky callers (those that only use this replica), up to the per-tick
    /// limit.
    fn ask_ahead(&self) {
        let now = self.now_for_callers();
        let mut room = AHEAD;
        let mut news = News::default();
        for table in self.callers.all() {
            let next = table.grid.next(table.grid.window_at(now));
            if now < next.opens() {
                continue;
            }
            for part in &table.parts {
                let regulars = lock(part).accounts.take_regulars(next, &mut room, now);
                if !regulars.is_empty() {
                    let fleet = self.fleet(next.start(), now);
                    let mut part = lock(part);
                    part.accounts.ask_ahead(&regulars, next, &fleet);
                    news.add(part.news());
                }
            }
        }
        self.publish(news);
    }

    /// Processes per-caller updates from peers, and any timeouts, handoffs and prefetches that are due.
    pub(in crate::limiter) fn work_for_callers(&self, work: Work) {
        let Work { heard, is_due, hands_over, asks_ahead, is_stale } = work;
        if is_stale {
            *self.callers.fleet.write().unwrap_or_else(PoisonError::into_inner) = None;
        }
        if is_due {
            self.on_all(|part, fleet, now| part.accounts.handle_timeout(fleet, now));
        }
        if hands_over {
            self.hand_callers_over();
        }
        if asks_ahead {
            self.ask_ahead();
        }
        if heard.is_empty() {
            return;
        }
        let now = self.now_for_callers();
        let mut news = News::default();
        for (from, totals) in heard {
            let Some(table) = self.callers.table(totals.key, false) else { continue };
            let fleet = self.fleet(totals.window.start(), now);
            let mut part = table.part(totals.caller);
            part.accounts.handle(from, &totals, &fleet, now);
            let readers = part.readers.range((totals.caller, 0)..=(totals.caller, u64::MAX));
            news.wake.extend(readers.map(|(_, waker)| waker.clone()));
            news.add(part.news());
        }
        self.publish(news);
    }

    /// Switches to cluster operation. Requests may wait for peers, and quota owned in standalone operation is
    /// forfeited.
    pub(in crate::limiter) fn begin_to_ask(&self) {
        *self.callers.fleet.write().unwrap_or_else(PoisonError::into_inner) = None;
        self.callers.is_driven.store(true, Ordering::Relaxed);
        self.on_all(|part, _, _| part.accounts.forfeit());
    }

    /// Stops all waiting, because no cluster loop is left to deliver replies.
    pub(in crate::limiter) fn end_asking(&self) {
        self.callers.is_driven.store(false, Ordering::Relaxed);
        self.on_all(|part, _, _| part.accounts.end_waiting());
    }
}
