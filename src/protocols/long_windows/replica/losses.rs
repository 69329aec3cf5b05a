//! Marks for usage that a damaged log has lost, and that a peer may still have (docs/internals/algorithm.md section 17).
//!
//! A mark is an account, so it is replicated and logged like usage. While it is open, the windows that began before it
//! admit nothing. Any pod that knows their usage settles it, by charging it a large amount.

use std::time::Duration;

use super::{LongWindowState, Urgency};
use crate::protocols::long_windows::key::{AccountKey, Period, Record};
use crate::protocols::long_windows::marks::LogState;
use crate::protocols::long_windows::members::NO_WRITER;
use crate::quota::{EPSILON, Timestamp};

/// A mark outlasts every window.
const MARK_LASTS: Duration = Duration::from_secs(367 * 86_400);

/// The unit of a mark's account, which no quota has.
const MARK_UNIT: u8 = u8::MAX - 1;

/// The usage from which a mark is settled.
const SETTLED: u64 = 1 << 32;

impl LongWindowState {
    /// Records what the log was like. Call it after restoring the rows and enabling the log.
    pub(crate) fn trust_log(&mut self, state: LogState, now: Timestamp) {
        if state == LogState::Damaged {
            self.advance(now);
            self.merge_record(Record { key: mark_at(now), writer: NO_WRITER, charged: 1, refunded: 0 });
        }

        self.losses.has_whole_log = state != LogState::Damaged && self.accounts() > 0;
        if state != LogState::Accepted {
            self.losses.own.clone_from(&self.losses.open);
        }
    }

    /// Returns whether an open mark leaves the usage of a window unknown.
    pub(crate) fn is_usage_lost(&self, period: &Period) -> bool {
        self.losses.open.last().is_some_and(|until| period.start <= *until)
    }

    /// Updates the open marks after a row of this account has changed.
    pub(super) fn note_mark(&mut self, key: AccountKey) {
        let time = key.period.start;
        if key.period.unit != MARK_UNIT || key != mark_at(time) {
            return;
        }

        if (1..SETTLED.into()).contains(&self.used(&key)) {
            self.losses.open.insert(time);
        } else {
            self.losses.open.remove(&time);
        }
    }

    /// Settles the open marks whose usage this pod knows. If it has new peers, it sends them the other marks, because
    /// a pod that has a share does not pull.
    pub(super) fn review_marks(&mut self, has_view_changed: bool) {
        for time in self.losses.open.clone() {
            let was_running = self.awake_since.is_some_and(|since| since.plus(EPSILON * 2) < time);
            let is_known = !self.losses.own.contains(&time) && (self.losses.has_whole_log || was_running);

            // A pod with a share has pulled from its peers, and they from it.
            if is_known && self.is_active() {
                self.charge_mark(time, SETTLED);
            } else if has_view_changed && !self.members.peers.is_empty() {
                self.charge_mark(time, 1);
            }
        }
    }

    fn charge_mark(&mut self, time: Timestamp, amount: u64) {
        let key = mark_at(time);
        self.write(key, |rows, own, writer| own.charge(rows, writer, amount));
        self.note_mark(key);
        self.hurry(Urgency::Everybody);
        self.service(key);
    }
}

fn mark_at(time: Timestamp) -> AccountKey {
    AccountKey { caller: [0, 0], period: Period { limit: 0, unit: MARK_UNIT, start: time, end: time.plus(MARK_LASTS) } }
}
