//! What moves callers' accounts besides their own requests: peers, the time, joining and leaving a fleet.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::task::Waker;
use std::time::Duration;

use super::registry::{News, Part, Seen, Table, lock};
use crate::ledger::{Fleet, Say, Work};
use crate::limiter::shared::Inner;
use crate::quota::{CallerId, Timestamp};

/// How many callers are handed over at a time: 25 datagrams. An heir's socket has room for about 150.
const ROOM: usize = 1_000;

/// For how many callers a tick asks ahead: 50 datagrams.
const AHEAD: usize = 2_000;

/// After so long it is looked again who counts and who answers.
const FRESH: Duration = Duration::from_millis(100);

impl Inner {
    /// Returns the latest instant that the clock ever showed: a window that is over is not opened again.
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

    /// Returns who counts and who answers, for windows that start up to `start`.
    pub(super) fn fleet(&self, start: Timestamp, now: Timestamp) -> Arc<Fleet> {
        let seen = self.callers.fleet.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(seen) = seen.as_ref().filter(|seen| start <= seen.up_to && now.since(seen.at) < FRESH) {
            return Arc::clone(&seen.fleet);
        }
        drop(seen);
        // Held while the ledger is asked, so that no list from before it joined replaces a later one.
        let mut seen = self.callers.fleet.write().unwrap_or_else(PoisonError::into_inner);
        let fleet = Arc::new(self.lock().ledger.fleet(start, now));
        *seen = Some(Seen { fleet: Arc::clone(&fleet), at: now, up_to: start });
        fleet
    }

    /// Runs `act` on the accounts among which a caller's is, and does what they want done.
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

    /// Runs `act` on the accounts of all callers.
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
            // The next request may come before the next tick.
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

    /// Hands over what callers have here, a part at a time, until the heir has received all of it.
    fn hand_callers_over(&self) {
        // Whom it hands over to may be new.
        *self.callers.fleet.write().unwrap_or_else(PoisonError::into_inner) = None;
        let mut room = ROOM;
        let mut all = true;
        self.on_all(|part, fleet, now| all &= part.accounts.hand_over(fleet, &mut room, now));
        let now = self.now_for_callers();
        self.lock().ledger.note_handed_over(all, now);
    }

    /// Asks for the next window of callers that come to this replica alone, for as many as a tick has room.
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

    /// Takes what peers said of callers, and does what is due.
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

    /// Begins to wait for peers: what was owned alone is given up.
    pub(in crate::limiter) fn begin_to_ask(&self) {
        *self.callers.fleet.write().unwrap_or_else(PoisonError::into_inner) = None;
        self.callers.is_driven.store(true, Ordering::Relaxed);
        self.on_all(|part, _, _| part.accounts.forfeit());
    }

    /// Ends waiting: nobody brings answers any more.
    pub(in crate::limiter) fn end_asking(&self) {
        self.callers.is_driven.store(false, Ordering::Relaxed);
        self.on_all(|part, _, _| part.accounts.end_waiting());
    }
}
