//! What an upstream lets through now, as its answers say.
//!
//! Knows how much of a provider's limit others use, and how long that is believed. Must not know shares: it only says what is left
//! of an amount, and never more than that.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::quota::{Quota, Timestamp, Unit};

/// Providers count by the minute.
pub(in crate::ledger) const MINUTE: Duration = Duration::from_secs(60);

/// What no answer repeats is forgotten after this time.
pub(in crate::ledger) const BELIEVED: Duration = Duration::from_secs(600);

/// Over so much of the end of that time it is taken back evenly. An upstream that tells no figures then refuses a request or two, and at
/// 250 requests a minute these are to be less than one in a thousand.
const TAKEN_BACK: Duration = Duration::from_secs(120);

/// What others use is taken to be a twentieth more, because it is never quite even.
const SPARE: u64 = 20;

/// Near a minute's edges the upstream may count another one than this replica. These milliseconds of it are surely the same.
const SURE: std::ops::Range<u64> = 3_000..57_000;

/// Of what is left of a minute so much is dealt at its start, in hundredths, and more with time. The rest follows when answers say
/// that it is there.
const AT_START: u128 = 80;

/// In a minute without an answer that says what is left, a twelfth of the limit is let through to find out.
const PROBES: u128 = 12;

/// A refusal without figures lowers what is left by a fiftieth of the limit at least. The first one lowers it by a tenth at most: it may
/// have other reasons than the use of this minute.
const STEPS: [u64; 2] = [50, 10];

/// A twentieth of a quota is always used, so that somebody finds out when the upstream lets more through again.
const LEAST: u128 = 20;

/// The level of a limit that refills, in thousandths, below which this fleet uses less than all. It then stays where as much comes
/// back as all use.
const CALM: u64 = 300;

/// What an upstream says in an answer of one of its limits. Amounts are for a minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Told {
    /// What is counted.
    pub unit: Unit,
    /// What it lets through.
    pub limit: u64,
    /// What of that is left.
    pub left: u64,
    /// Whether it refills all the time. Otherwise it is whole again at each minute.
    pub refills: bool,
}

/// What all replicas had used of the running minute when a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub(in crate::ledger) at: Timestamp,
    /// By unit; `None` where no quota counts by the minute.
    pub(in crate::ledger) used: [Option<u64>; 4],
}

impl Mark {
    /// Returns when the request was sent.
    pub const fn sent_at(&self) -> Timestamp {
        self.at
    }

    /// Returns what was used of a unit, if a quota counts it by the minute.
    pub const fn used_of(&self, unit: Unit) -> Option<u64> {
        self.used[unit as usize]
    }
}

/// What is known of an upstream's limit of one unit. Amounts are for a minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Learned {
    /// What it lets through.
    pub limit: u64,
    /// What of that others use, who are not of this fleet.
    pub others: u64,
    /// What this fleet had used of the minute by then, and what was left; `None` if that is not known.
    pub seen: Option<(u64, u64)>,
    /// When an answer said so.
    pub at: Timestamp,
}

impl Learned {
    /// Returns what this fleet can use of an amount of a quota in a window of `start`, which is never more than that.
    pub(in crate::ledger) fn left_of(&self, quota: Quota, amount: u64, start: Timestamp, now: Timestamp) -> u64 {
        let configured = u128::from(quota.by_the_minute()).max(1);
        let others = self.others.saturating_add(self.others / SPARE);
        let mut ours = u128::from(self.limit.saturating_sub(others));
        if let Some((used, left)) = self.seen {
            let is_of_it = minute_of(self.at) == minute_of(start);
            // More with time, so that there are requests whose answers say what is left.
            let passed = u128::from(start.unix_ms()) % MINUTE.as_millis();
            let dealt = AT_START * MINUTE.as_millis() + (100 - AT_START) * passed;
            ours = if is_of_it {
                u128::from(used) + self.room(left, start)
            } else {
                ours * dealt / (100 * MINUTE.as_millis())
            };
        }
        let ours = ours.max(configured / LEAST);
        let taken = configured.saturating_sub(ours) * u128::from(self.weight(now)) / 1_000;
        let left = u128::from(amount) * (configured - taken) / configured;
        (left as u64).max(amount.min(1))
    }

    /// Returns what this fleet can use more of a minute of which so much was left.
    fn room(&self, left: u64, now: Timestamp) -> u128 {
        let [left, others, minute] = [u128::from(left), u128::from(self.others), MINUTE.as_millis()];
        let rest = others * (minute - u128::from(self.at.unix_ms()) % minute) / minute;
        // With time a little of what others are expected to use, so that requests find out whether they do: who has no rights
        // hears nothing.
        let passed = now.since(self.at).as_millis();
        let still = left.saturating_sub(others * passed / minute + u128::from(self.limit) / 50);
        let probes = u128::from(self.limit) * passed / (PROBES * minute);
        left.saturating_sub(rest).max(probes.min(still / 3))
    }

    /// Returns how much of it is still believed, in thousandths.
    fn weight(&self, now: Timestamp) -> u64 {
        let left = BELIEVED.saturating_sub(now.since(self.at)).min(TAKEN_BACK);
        (left.as_millis() * 1_000 / TAKEN_BACK.as_millis()) as u64
    }
}

/// What is known of the upstream of one limit.
#[derive(Debug, Default)]
pub(crate) struct Upstream(BTreeMap<Unit, Known>);

#[derive(Clone, Copy, Debug)]
struct Known {
    now: Learned,
    /// What others used of the minute before, as it was known at its end, and the number of the minute after it.
    before: (u64, u64),
    /// Whether this replica was told so itself.
    own: bool,
}

impl Upstream {
    /// Takes what an answer says to a request that was sent at `mark`.
    pub(in crate::ledger) fn learn(&mut self, mark: Mark, told: Told) {
        let [limit, left] = [told.limit, told.left].map(|amount| amount.min(Quota::MAX_AMOUNT));
        let told = Told { limit, left, ..told };
        let passed = mark.at.unix_ms() % MINUTE.as_millis() as u64;
        let known = self.0.get(&told.unit).map(|known| known.now);
        let (others, seen) = match mark.used[told.unit as usize] {
            _ if told.refills => (used_below_calm(told), None),
            None => (known.map_or(0, |known| known.others), None),
            Some(_) if !SURE.contains(&passed) => return,
            Some(used) => {
                let used = used.min(Quota::MAX_AMOUNT);
                (self.used_by_others(mark, told, used), Some((used, told.left)))
            }
        };
        self.note(told.unit, Learned { limit: told.limit, others, seen, at: mark.at }, true);
    }

    /// Returns what others use of a limit that is whole again at each minute.
    fn used_by_others(&self, mark: Mark, told: Told, used: u64) -> u64 {
        let passed = mark.at.unix_ms() % MINUTE.as_millis() as u64;
        let seen = told.limit.saturating_sub(told.left).saturating_sub(used);
        let whole = (u128::from(seen) * MINUTE.as_millis() / u128::from(passed)).min(u128::from(told.limit));
        let minute = minute_of(mark.at);
        let before = self.0.get(&told.unit).map_or(0, |known| match known.before {
            (before, of) if of == minute => u128::from(before),
            _ => u128::from(known.now.others),
        });
        // The more of the minute has passed, the better is known what others use of it.
        let weight = u128::from((2 * passed).min(60_000));
        ((whole * weight + before * (60_000 - weight)) / 60_000) as u64
    }

    /// Notes a refusal without figures: what was used of the minute by then can be used again. All refusals of a minute count as one,
    /// because a limit that is used up refuses until its minute ends.
    pub(in crate::ledger) fn refused(&mut self, quota: Quota, mark: Mark) {
        let known = self.0.get(&quota.unit()).map(|known| known.now);
        let passed = mark.at.unix_ms() % MINUTE.as_millis() as u64;
        let is_near_its_edge = !SURE.contains(&passed);
        if is_near_its_edge || known.is_some_and(|known| minute_of(known.at) == minute_of(mark.at)) {
            return;
        }
        let limit = known.map_or_else(|| quota.by_the_minute(), |known| known.limit);
        let before =
            known.map_or(0, |known| u128::from(known.others) * u128::from(known.weight(mark.at)) / 1_000) as u64;
        let [least, most] = STEPS.map(|part| before.saturating_add(limit / part).min(limit));
        let used = mark.used[quota.unit() as usize].unwrap_or(limit);
        // A second one in the next minute has the same reason.
        let is_second = known.is_some_and(|known| minute_of(known.at) + 1 == minute_of(mark.at));
        let [least, most] = if is_second { [most, before.saturating_add(limit / 3).min(limit)] } else { [least, most] };
        let others = limit.saturating_sub(used).clamp(least, most);
        self.note(quota.unit(), Learned { limit, others, seen: None, at: mark.at }, true);
    }

    /// Takes what is newer than what is known. `own`: this replica was told so itself.
    pub(in crate::ledger) fn note(&mut self, unit: Unit, learned: Learned, own: bool) {
        let minute = minute_of(learned.at);
        let known = self.0.get(&unit).copied();
        if known.is_some_and(|known| known.now.at >= learned.at) {
            return;
        }
        let before = match known {
            Some(known) if known.before.1 == minute => known.before,
            Some(known) => (known.now.others, minute),
            None => (learned.others, minute),
        };
        self.0.insert(unit, Known { now: learned, before, own });
    }

    /// Returns what is believed of each unit, and whether this replica was told so itself.
    pub(in crate::ledger) fn known(&self, now: Timestamp) -> impl Iterator<Item = (Unit, Learned, bool)> {
        let all = self.0.iter().map(|(unit, known)| (*unit, known.now, known.own));
        all.filter(move |(_, learned, _)| now.since(learned.at) < BELIEVED)
    }

    /// Returns what is known of the limit behind a quota that counts by the minute or less.
    pub(in crate::ledger) fn behind(&self, quota: Quota) -> Option<Learned> {
        let known = self.0.get(&quota.unit())?;
        (quota.window().duration() <= MINUTE).then_some(known.now)
    }
}

/// Returns by how much this fleet uses less of a limit that refills: by as much as its level is below [`CALM`].
fn used_below_calm(told: Told) -> u64 {
    let level = u128::from(told.left) * 1_000 / u128::from(told.limit.max(1));
    let missing = u128::from(CALM).saturating_sub(level);
    (u128::from(told.limit) * missing / u128::from(CALM)) as u64
}

fn minute_of(at: Timestamp) -> u64 {
    at.unix_ms() / MINUTE.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: u64 = 100_000;

    fn quota() -> Quota {
        Quota::tokens(LIMIT).per_minute()
    }

    /// So many seconds after a minute has begun.
    fn at(second: u64) -> Timestamp {
        Timestamp::from_unix_ms(1_000 * 60_000 + second * 1_000)
    }

    fn mark(second: u64, used: u64) -> Mark {
        Mark { at: at(second), used: [Some(used), None, None, None] }
    }

    fn told(left: u64) -> Told {
        Told { unit: Unit::Tokens, limit: LIMIT, left, refills: false }
    }

    fn left(upstream: &Upstream, start: Timestamp) -> u64 {
        upstream.behind(quota()).map_or(LIMIT, |known| known.left_of(quota(), LIMIT, start, start))
    }

    #[test]
    fn what_others_use_is_not_dealt_in_the_next_minute() {
        let mut upstream = Upstream::default();
        // Half of the minute has passed: others have used 15,000, and use 30,000 in a whole one.
        upstream.learn(mark(30, 20_000), told(65_000));
        assert_eq!(left(&upstream, at(30)), 20_000 + 65_000 - 15_000, "what the fleet can use of this one");
        assert_eq!(left(&upstream, at(60)), (LIMIT - 31_500) * 80 / 100);
        upstream.learn(mark(59, 70_000), told(0));
        assert_eq!(
            left(&upstream, at(60)),
            (LIMIT - 31_500) * 80 / 100,
            "the upstream may count another minute by now"
        );
        upstream.learn(mark(90, 20_000), Told { limit: 80_000, ..told(45_000) });
        assert_eq!(left(&upstream, at(120)), (80_000 - 31_500) * 80 / 100, "it lets less through");
    }

    #[test]
    fn of_a_limit_that_refills_less_is_used_as_its_level_falls() {
        let mut upstream = Upstream::default();
        let refills = |left| Told { refills: true, ..told(left) };
        upstream.learn(mark(1, 0), refills(30_000));
        assert_eq!(left(&upstream, at(2)), LIMIT);
        upstream.learn(mark(2, 0), refills(15_000));
        assert_eq!(left(&upstream, at(3)), LIMIT - 52_500);
        upstream.learn(mark(1, 0), refills(30_000));
        assert_eq!(left(&upstream, at(3)), LIMIT - 52_500, "an answer to an earlier request comes late");
    }

    #[test]
    fn refusals_without_figures_lower_it_once_a_minute_by_a_bounded_step() {
        let mut upstream = Upstream::default();
        upstream.refused(quota(), mark(10, 95_000));
        upstream.refused(quota(), mark(20, 95_000));
        assert_eq!(left(&upstream, at(60)), LIMIT - 5_250);
        upstream.refused(quota(), mark(70, 94_000));
        assert_eq!(left(&upstream, at(120)), LIMIT - 15_750, "again in the next minute, so at least a tenth more");
        let mut at_once = Upstream::default();
        at_once.refused(quota(), mark(1, 10));
        assert_eq!(left(&at_once, at(60)), LIMIT, "the upstream may count the minute before");
        at_once.refused(quota(), mark(5, 10));
        assert_eq!(left(&at_once, at(60)), LIMIT - 10_500, "at most a tenth");
    }

    #[test]
    fn what_nobody_repeats_is_taken_back_and_forgotten() {
        let mut upstream = Upstream::default();
        upstream.learn(mark(30, 20_000), Told { refills: true, ..told(0) });
        let left = |seconds: u64| left(&upstream, at(30 + seconds));
        assert_eq!([left(480), left(540), left(600)], [LIMIT / 20, LIMIT * 525 / 1_000, LIMIT]);
        assert_eq!(upstream.known(at(629)).count(), 1);
        assert_eq!(upstream.known(at(630)).count(), 0);
    }

    #[test]
    fn a_peers_word_counts_until_somebody_has_a_later_one() {
        let mut upstream = Upstream::default();
        let learned = |others, second| Learned { limit: LIMIT, others, seen: None, at: at(second) };
        upstream.note(Unit::Tokens, learned(40_000, 5), false);
        upstream.note(Unit::Tokens, learned(10_000, 4), false);
        assert_eq!(upstream.known(at(6)).next(), Some((Unit::Tokens, learned(40_000, 5), false)));
        upstream.note(Unit::Tokens, learned(20_000, 6), true);
        assert_eq!(upstream.known(at(6)).next(), Some((Unit::Tokens, learned(20_000, 6), true)));
        assert_eq!(
            upstream.behind(Quota::tokens(9).per(Duration::from_secs(3_600))),
            None,
            "nothing is known of an hour"
        );
    }

    proptest! {
        #[test]
        fn whatever_is_said_no_more_is_dealt_and_always_a_little(
            words in proptest::collection::vec((0_u64..700, any::<u64>(), any::<u64>(), any::<u64>(), any::<bool>()), 1..9),
            amount in 1..=Quota::MAX_AMOUNT,
        ) {
            let mut upstream = Upstream::default();
            for (second, used, limit, left, refills) in words {
                upstream.learn(mark(second, used), Told { unit: Unit::Tokens, limit, left, refills });
                upstream.refused(quota(), mark(second + 60, used));
                let quota = Quota::tokens(amount).per_minute();
                if let Some(known) = upstream.behind(quota) {
                    for start in [second, second + 1, second + 60, second + 900] {
                        let left = known.left_of(quota, amount, at(start), at(start));
                        prop_assert!((1..=amount).contains(&left), "{left} of {amount}");
                    }
                }
            }
        }
    }
}
