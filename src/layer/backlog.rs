//! Spreading of rejected requests over the windows or slices that their limit needs to serve them (docs/decisions/0083).
//!
//! Invariants: a delay is never shortened, and never raised above a minute. Each caller has its own backlog, so a flood
//! of one does not lengthen another's delays.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Mutex;
use std::time::Duration;

use crate::poison::IgnorePoison;
use crate::quota::MAX_OBEYED_DELAY;
use crate::{Denied, Timestamp};

/// Bounds the memory. The rejections of further callers are not spread.
const MAX_CALLERS: usize = 10_000;

/// How far the system's coarse clock can be behind: one tick of a kernel that runs at 100 Hz.
const CLOCK_LAG: Duration = Duration::from_millis(10);

/// The turns that this pod has given to rejected requests, by hash of the caller and the quota.
#[derive(Debug, Default)]
pub(super) struct Backlogs(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    turns: BTreeMap<u64, Turn>,
    swept: Timestamp,
}

/// The latest slice to which a caller's requests have been sent back.
#[derive(Clone, Copy, Debug)]
struct Turn {
    start: Timestamp,
    /// When its first request is due. The backlog is forgotten then, whether or not the clients return.
    due: Timestamp,
    promised: u64,
}

/// A rejected request's expected usage, and what this pod expects to have for such requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) usage: u64,
    /// In the rest of the current slice.
    pub(super) now: u64,
    pub(super) per_slice: u64,
}

impl Backlogs {
    /// Postpones a rejection's retry to the first slice that the caller's earlier rejections have not filled.
    pub(super) fn spread(&self, caller: impl Hash, denied: &mut Denied, room: Room, now: Timestamp) {
        let Denied::Exhausted { standing, retry_after } = denied else { return };
        // A window that has ended rejects only during the boundary guard, and says nothing about the new one.
        if *retry_after >= MAX_OBEYED_DELAY || standing.window_end <= now {
            return;
        }
        // By a lagging clock, a retry that is on time seems early. It must not be postponed like a new request.
        if *retry_after <= CLOCK_LAG {
            return;
        }

        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one((caller, standing.quota));
        let length = standing.window_end.since(standing.window_start).max(Duration::from_millis(1));
        let slices_in = |time: Duration| (time.as_millis() / length.as_millis()) as u32;
        // `first` and `last` are the starts of the slices that contain the earliest and the latest possible retry.
        let earliest = now.plus(*retry_after);
        let latest = now.plus(MAX_OBEYED_DELAY);
        let first = standing.window_start.plus(length * slices_in(earliest.since(standing.window_start)));
        let last = first.plus(length * slices_in(latest.since(first)));

        let table = &mut *self.0.lock().ignore_poison();
        // Turns that are past are removed once a minute, and also after the clock has stepped back.
        if now < table.swept || now.since(table.swept) > MAX_OBEYED_DELAY {
            table.turns.retain(|_, turn| (now..=latest).contains(&turn.due));
            table.swept = now;
        }

        let known = table.turns.get(&key).filter(|turn| now < turn.due && (first..=last).contains(&turn.start));
        let mut turn = known.copied().unwrap_or(Turn { start: first, due: earliest, promised: 0 });

        // A bucket carries what it has now, and its refunds, into later slices.
        let is_carried =
            turn.start == first && standing.quota.lifetime() > 1 && room.now > room.per_slice.max(room.usage);
        let has_current_room = turn.start == standing.window_start || is_carried;
        // This is the number of slices that the earlier rejections fill, from the turn's slice on.
        let filled = if has_current_room {
            u64::from(turn.promised > 0 && turn.promised.saturating_add(room.usage) > room.now)
        } else {
            turn.promised / room.per_slice.max(1)
        };
        if filled > 0 && turn.start < last {
            let start = turn.start.plus(length.saturating_mul(filled.try_into().unwrap_or(u32::MAX))).min(last);
            let promised = if has_current_room { 0 } else { turn.promised % room.per_slice.max(1) };
            turn = Turn { start, due: start, promised };
        }

        if turn.start > first {
            // A slice's requests arrive within its first 10%, and not at its very start, where it may not be spendable.
            let place = (turn.promised.saturating_add(room.usage) as f64 / room.per_slice.max(1) as f64).fract();
            *retry_after = turn.start.plus(length.mul_f64(0.02 + 0.08 * place)).min(latest).since(now);
        }

        if table.turns.len() < MAX_CALLERS || table.turns.contains_key(&key) {
            table.turns.insert(key, Turn { promised: turn.promised.saturating_add(room.usage), ..turn });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Limiter, Quota};

    #[test]
    fn a_rejection_during_the_boundary_guard_is_not_postponed() {
        let callers = Limiter::builder().build().unwrap().callers("key", [Quota::requests(1).per_minute()]).unwrap();
        let (standing, backlogs) = (callers.caller(["a"]).standings()[0], Backlogs::default());
        let spread = |now, retry_after| {
            let mut denied = Denied::Exhausted { standing: Box::new(standing), retry_after };
            backlogs.spread("a", &mut denied, Room { usage: 1, now: 0, per_slice: 1 }, now);
            denied.retry_after()
        };
        let ms = Duration::from_millis;
        spread(standing.window_end.minus(ms(1_000)), ms(3_000));
        assert_eq!(spread(standing.window_end.plus(ms(30)), ms(20)), Some(ms(20)));
    }

    #[test]
    fn a_retry_that_the_clock_sees_just_before_its_turn_is_not_postponed() {
        let ms = Duration::from_millis;
        let quota = Quota::requests(1).per(ms(2_000));
        let callers = Limiter::builder().build().unwrap().callers("key", [quota]).unwrap();
        let (standing, backlogs) = (callers.caller(["a"]).standings()[0], Backlogs::default());
        let spread = |left| {
            let mut denied = Denied::Exhausted { standing: Box::new(standing), retry_after: left };
            backlogs.spread("a", &mut denied, Room { usage: 1, now: 0, per_slice: 1 }, standing.window_end.minus(left));
            denied.retry_after()
        };
        assert_eq!(spread(ms(1_000)), Some(ms(1_000)));
        assert_eq!(spread(ms(3)), Some(ms(3)));
        assert!(spread(ms(500)) > Some(ms(2_500)), "another request is postponed");
    }
}
