//! Class shares: how much of a replica's quota in a window is set aside for each class of callers
//! (docs/internals/algorithm.md section 15).
//!
//! This module decides only which class may spend quota, never how much exists. An error here is unfair, but cannot
//! exceed the limit. Each class's local usage is passed to every call as `used`, because requests change it without a
//! lock.
//!
//! Each class has two entries: one at an even index for its ordinary (*light*) callers, and the next for its heavy
//! hitters. In this module, `stake` names such an entry.

mod backlog;
mod floors;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::quota::{ClassNo, Timestamp, Window};

/// Fixed-point scale: fractions are stored in millionths.
const ONE_MILLION: u64 = 1_000_000;

/// A class without any demand in this fraction of a window lends the rest of its share. Otherwise it would keep some of
/// every window until the end, and a request for nearly the whole limit would not fit. This applies only
/// while less than half of the window is used, because such a request cannot fit later.
const LENDS_ALL_FROM: u64 = ONE_MILLION / 10 * 9;

/// The number of consecutive ticks in which a change in the classes' usage is sent to peers, in case a message is lost.
const SENDS: u8 = 2;

/// How long a class counts as short of quota after one of its requests was queued or rejected.
const SHORT_FOR: Duration = Duration::from_millis(500);

/// How one window's quota is divided among classes of callers. If a long window's quota is released gradually, this
/// covers only the current step.
#[derive(Debug)]
pub(crate) struct ClassShares {
    release_step: Window,
    /// The whole fleet's quota for the current window, or for the current step if quota is released in steps over time.
    amount: u64,
    /// This replica's share of the quota being divided among classes, plus shares received from leaving replicas, minus
    /// what it handed off when leaving.
    share: i64,
    /// Whether the latest change of `amount` has lowered it, and `share` with it.
    was_lowered: bool,
    /// Whether all replicas spend from one common balance instead of owning shares, as in `sum` mode. Peers' usage then
    /// counts against the local class shares too.
    is_common: bool,
    classes: Vec<ClassState>,
    reports: BTreeMap<ReplicaIndex, PeerReport>,
    /// For each peer, the running totals of what this replica's quota transfers to it in this window mean for each
    /// class of callers.
    handed: BTreeMap<ReplicaIndex, ClassTransfer>,
    /// The class usage last sent to peers, and how many more times it is resent in case it was lost.
    last_sent: Vec<ClassUsage>,
    repeat: u8,
    /// For each peer, how many more times it is told which class of callers a quota transfer was for, in case the
    /// message was lost. Empty if no class has a guaranteed minimum.
    unconfirmed: BTreeMap<ReplicaIndex, u8>,
    /// For a token bucket: whether the part of each class's guaranteed minimum that it left unused in earlier time
    /// slices has been carried over to this slice.
    is_refilled: bool,
}

/// Sort key for classes that compete for free quota. The smallest is served first.
pub(crate) type SortKey = (bool, u64, bool);

/// The part of a limit that remains after the guarantees that exceed their classes' shares by weight.
#[derive(Clone, Copy)]
struct WeightedSplit {
    /// That part, in millionths of the limit.
    rest: u64,
    /// The total weight of the classes that split it.
    weights: u64,
}

/// A class's weight and recent demand, from which its share of a window is computed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClassDemand {
    pub(crate) weight: u32,
    /// The class's peak demand (usage plus rejected amounts) per window over the last few minutes. Zero means that no
    /// recent demand is known, so no quota is set aside for the class in advance.
    pub(crate) asked: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct ClassState {
    term: ClassDemand,
    /// Whether the class has requested quota, so that its weight counts when quota is divided among classes. This stays
    /// set even if all its usage is refunded, because the other classes' shares must not grow again.
    is_active: bool,
    /// The class's fraction of the limit (`part`), and how much of that part is lent to other classes (`lent`). Both
    /// are in millionths.
    part: u64,
    lent: u64,
    /// The fraction of the limit that is guaranteed to this class of callers, in millionths.
    guaranteed: u64,
    /// The part of this class's guaranteed minimum that it left unused in earlier periods, carried over to this one.
    /// Those periods are the previous steps of a gradually released window, or a token bucket's earlier time slices.
    carried: i64,
    /// How much the class had already used of the window on this replica when the current step began, if the window's
    /// quota is released in steps. It is subtracted to get the usage within the step.
    before: i64,
    /// The total of quota that was set aside for this class and released to other classes, because this class did not
    /// need it. It is stored as a negative number.
    forgiven: i64,
    /// The class's usage on peers, and its demand there (used plus rejected).
    used_by_peers: u64,
    asked_of_peers: u64,
    /// When a peer last reported that this class was short of quota.
    short_at_peers: Option<Timestamp>,
    /// Quota transferred to peers for this class, minus quota received for it. A transfer counts against the class's
    /// share on the sending replica, not on the receiving one.
    moved: i64,
    /// The total amount, such as tokens, claimed by this class's requests that this replica rejected.
    rejected: u64,
    /// The expected usage of the class's requests that are queued here and may wait for a later window.
    queued: u64,
    /// The number of peers that have such requests.
    queues_at_peers: u32,
    /// Until when the class counts as having a backlog.
    backlog_until: Timestamp,
    /// In a bucket with a backlog, a moving sum of the class's fleet-wide usage in earlier slices.
    used_earlier: u64,
    /// The class's usage on this replica when it was last checked. An increase shows that the class has had a request
    /// since, and so is not idle.
    seen: i64,
    asked_at: Timestamp,
    short_at: Option<Timestamp>,
}

/// A peer's latest report of each caller class's usage and demand there.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerReport {
    pub(crate) version: u64,
    pub(crate) at: Timestamp,
    pub(crate) uses: BTreeMap<ClassNo, ClassUsage>,
    /// The running totals of what the peer's quota transfers to this replica in this window mean for each class of
    /// callers.
    pub(crate) handed: ClassTransfer,
    /// The part of the peer's amount that exceeds this replica's, in millionths.
    pub(crate) excess: u64,
}

impl PeerReport {
    pub(crate) fn set_amounts(&mut self, own: u64, peers: u64) {
        let excess = u128::from(peers.saturating_sub(own)) * u128::from(ONE_MILLION) / u128::from(peers.max(1));
        self.excess = excess as u64;
    }

    /// Converts a share of the peer's amount to one of this replica's. The rest of a larger amount is a surplus,
    /// so it must not be set aside for classes.
    fn without_excess(&self, share: i64) -> i64 {
        (i128::from(share) * i128::from(ONE_MILLION - self.excess) / i128::from(ONE_MILLION)) as i64
    }
}

/// One caller class's usage and demand on one replica, as reported to peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassUsage {
    /// The class's usage on the reporting replica in the current window. If the window's quota is released in steps
    /// over time, this covers only the current step.
    pub(crate) used: u64,
    /// The class's demand on the reporting replica: what it used, had rejected and has queued.
    pub(crate) asked: u64,
    /// How much quota the class can currently spend on the reporting replica.
    pub(crate) can: u64,
    pub(crate) is_short: bool,
    pub(crate) has_queue: bool,
}

/// The bookkeeping for caller classes that accompanies a quota transfer. A leaving replica passes on some of the amount
/// that it divides among classes (`share`), and how much of that each class has already taken (`taken`).
///
/// When a peer requests quota for one class, `share` does not change. Instead, the class counts as having taken less at
/// the receiver, so that it can spend the quota, and more at the sender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassTransfer {
    pub(crate) share: u64,
    pub(crate) taken: BTreeMap<ClassNo, i64>,
}

impl ClassState {
    /// Returns the class's part of an amount, without what it has lent.
    fn unlent_of(&self, amount: i128) -> i128 {
        let whole = i128::from(ONE_MILLION);
        amount * i128::from(self.part) * i128::from(ONE_MILLION - self.lent) / whole / whole
    }
}

impl ClassShares {
    /// Starts dividing quota among classes of callers for the period `release_step`: a window, or one step of a window
    /// whose quota is released gradually. `amount` is the fleet's quota for that period, and `share` is this replica's
    /// part of it. `terms` has each class's weight and demand, and `used` has each class's usage on this replica so
    /// far.
    pub(crate) fn begin(release_step: Window, amount: u64, share: u64, terms: &[ClassDemand], used: &[i64]) -> Self {
        // `amount` is stored as at least 1, because fractions of the limit are computed by dividing by it.
        let classes = terms.iter().zip(used);
        let classes =
            classes.map(|(term, before)| ClassState { term: *term, before: *before, ..ClassState::default() });
        Self {
            release_step,
            amount: amount.max(1),
            share: share as i64,
            was_lowered: false,
            is_common: false,
            classes: classes.collect(),
            reports: BTreeMap::new(),
            handed: BTreeMap::new(),
            last_sent: Vec::new(),
            repeat: 0,
            unconfirmed: BTreeMap::new(),
            is_refilled: false,
        }
    }

    /// Follows a correction of this replica's rights. The classes divide new rights like a share, and keep no part of
    /// removed ones set aside.
    pub(crate) fn correct_share(&mut self, change: i64) {
        // A lowered amount has shrunk the share already.
        if change > 0 || !self.was_lowered {
            self.share = (self.share + change).max(0);
        }
    }

    /// Follows a change of the window's amount. A larger share arrives separately, with its rights.
    pub(crate) fn resize(&mut self, from: u64, to: u64) {
        let shrunk = |amount: i64| (i128::from(amount) * i128::from(to.min(from)) / i128::from(from)) as i64;
        self.amount = ((u128::from(self.amount) * u128::from(to) / u128::from(from)) as u64).max(1);
        self.share = shrunk(self.share);
        self.was_lowered = to < from;
        for class in &mut self.classes {
            class.carried = shrunk(class.carried);
        }
    }

    /// Switches to one common balance for all replicas, as in `sum` mode, where each may spend whatever no other has
    /// used.
    pub(crate) fn in_common(self) -> Self {
        Self { is_common: true, ..self }
    }

    /// Returns whether the per-class usage report `uses` must be sent to peers, because it has changed or an earlier
    /// copy may have been lost. Records it as sent.
    pub(crate) fn is_due(&mut self, uses: Vec<ClassUsage>) -> bool {
        let is_new = self.last_sent != uses;
        self.repeat = if is_new { SENDS } else { self.repeat.saturating_sub(1) };
        self.last_sent = uses;
        self.repeat > 0
    }

    /// Returns the period that these class shares apply to: a window, or one step of a gradually released one.
    pub(crate) const fn release_step(&self) -> Window {
        self.release_step
    }

    /// Records a local request of a class, and the amount that was rejected. If `is_short` is set, the class lacks
    /// quota and gets priority for whatever is free.
    pub(crate) fn record_demand(&mut self, class: ClassNo, rejected: u64, is_short: bool, now: Timestamp) {
        if let Some(stake) = self.classes.get_mut(usize::from(class.0)) {
            stake.rejected = stake.rejected.saturating_add(rejected);
            stake.asked_at = now;
            if is_short {
                stake.short_at = Some(now);
            }
        }
    }

    /// Makes a class's weight count from its first request on. Until then, the other classes hold back its part too.
    pub(crate) fn activate(&mut self, class: ClassNo, used: &[i64], now: Timestamp) {
        let light = usize::from(ClassNo::from_index(class.index()).0);
        if let Some(stake) = self.classes.get_mut(light)
            && !stake.is_active
        {
            stake.is_active = true;
            self.age(used, now);
        }
    }

    /// Applies a peer's report, which replaces its previous one. An outdated report is ignored.
    pub(crate) fn receive(&mut self, peer: ReplicaIndex, report: PeerReport) {
        let known = self.reports.entry(peer).or_default();
        if report.version <= known.version {
            return;
        }

        // Only a report that is addressed to this replica has the transfer totals. A broadcast must not erase them.
        let handed = if report.handed == ClassTransfer::default() { known.handed.clone() } else { report.handed };
        let before = std::mem::replace(known, PeerReport { handed: handed.clone(), ..report });

        // Update the totals over all peers by the difference from this peer's previous report. Admission under the lock
        // (the slow path) reads these totals, and should not have to add up hundreds of reports.
        self.share += known.without_excess(handed.share as i64 - before.handed.share as i64);
        for (index, stake) in self.classes.iter_mut().enumerate() {
            let class = number(index);
            let taken = |handed: &ClassTransfer| handed.taken.get(&class).copied().unwrap_or(0);
            let latest = known.uses.get(&class).copied().unwrap_or_default();
            let earlier = before.uses.get(&class).copied().unwrap_or_default();

            stake.moved += taken(&handed) - taken(&before.handed);
            stake.used_by_peers = stake.used_by_peers.saturating_sub(earlier.used).saturating_add(latest.used);
            stake.asked_of_peers = stake.asked_of_peers.saturating_sub(earlier.asked).saturating_add(latest.asked);
            stake.queues_at_peers =
                (stake.queues_at_peers + u32::from(latest.has_queue)).saturating_sub(earlier.has_queue.into());
            if latest.is_short {
                stake.short_at_peers = Some(known.at);
            }
        }
    }

    /// Returns what a class can take on a peer according to its latest report, or `None` if that is unknown.
    pub(crate) fn can_take_at(&self, peer: ReplicaIndex, class: ClassNo, used: &[i64]) -> Option<u64> {
        // A peer that knows of no demand from the class reports an amount that leaves out the class's weight.
        let entries = [ClassNo::from_index(class.index()), class.heavy()];
        if !entries.into_iter().any(|entry| self.has_demand(entry, used)) {
            return None;
        }

        let uses = &self.reports.get(&peer)?.uses;
        // Heavy hitters without demand are not reported, so fall back to the other callers of their class.
        uses.get(&class).or_else(|| uses.get(&ClassNo::from_index(class.index()))).map(|usage| usage.can)
    }

    /// Updates each class's share of the limit as time passes. A class that falls behind an even pace of using its
    /// share lends the difference to the others. All shares shrink when a class that had no demand starts sending
    /// requests.
    pub(crate) fn age(&mut self, used: &[i64], now: Timestamp) {
        // Sum the weights of the classes that have demand. Both entries of a class have its weight, so count only one.
        let mut weights = 0;
        for index in (0..self.classes.len()).step_by(2) {
            let asks = |index: usize| self.has_demand(number(index), used);
            if self.classes[index].is_active || asks(index) || asks(index + 1) {
                self.classes[index].is_active = true;
                weights += u64::from(self.classes[index].term.weight);
            }
        }
        let split = self.split_by_weight(weights);

        let length_ms = self.release_step.length().as_millis().max(1);
        // The fraction of the period that has passed, in millionths.
        let passed = (now.since(self.release_step.start()).as_millis() * u128::from(ONE_MILLION) / length_ms) as u64;
        let total = (0..self.classes.len()).map(|index| self.used(number(index), used)).fold(0, u64::saturating_add);
        // Late in a mostly unused period, idle classes lend everything, so that a request for nearly the whole limit
        // fits.
        let lends_all = passed >= LENDS_ALL_FROM && total < self.amount.div_ceil(2);
        self.detect_backlogs(used, now);

        for index in 0..self.classes.len() {
            // Each class has two entries: one for its heaviest callers (heavy hitters) and one for its other callers.
            // The heavy entry is sized from the usage and demand of the whole class. The other entry is sized from its
            // own, and has priority within the class's share.
            let all = if number(index).is_heavy() { index - 1..=index } else { index..=index };
            let used_by_all: u128 = all.clone().map(|index| u128::from(self.used(number(index), used))).sum();
            let asked_so_far: u128 = all.clone().map(|index| u128::from(self.asked(number(index), used))).sum();
            let is_idle = lends_all && asked_so_far == 0;
            // For an idle class, the period counts as over, which lends its whole share.
            let passed = if is_idle { ONE_MILLION } else { passed };
            let asked = all.map(|index| self.classes[index].term.asked).sum();
            // Beside another class's backlog, a demand for the whole amount gives this class its full share by weight.
            let holds_weight = self.holds_weight(number(index), used, now);
            let part = self.part_for(if holds_weight { self.amount } else { asked }, index, split);

            let stake = &mut self.classes[index];
            stake.part = part;
            let whole = u128::from(stake.part) * u128::from(self.amount) / u128::from(ONE_MILLION);
            // `in_time` is the fraction of the period by which an even pace would have reached the class's usage.
            let in_time = (used_by_all * u128::from(ONE_MILLION)).checked_div(whole).unwrap_or(0);
            let behind = u128::from(passed).saturating_sub(in_time).min(u128::from(ONE_MILLION)) as u64;
            // Other classes may have spent what was lent, so it is never taken back.
            stake.lent = stake.lent.max(behind);

            // Requests on the fast path are not recorded here, so only a rise in usage shows that the class is not
            // idle.
            let used_here = used.get(index).copied().unwrap_or(0);
            if used_here > stake.seen {
                stake.asked_at = now;
            }
            stake.seen = used_here;

            let unlent = stake.unlent_of(self.amount.into()) as u128;
            // Without the class's earlier demand, as in a replica that has just joined, its demand so far stands in.
            let kept = if asked == 0 { unlent.max(asked_so_far * 5 / 4) } else { unlent };
            let left = u64::try_from(kept.saturating_sub(used_by_all)).unwrap_or(u64::MAX);
            self.release_unneeded(number(index), left, used, now);
        }
    }

    /// Releases to all classes what is set aside for one beyond what is `left` of its share in the whole fleet. Quota that
    /// peers transferred for it is released only after a short pause of the class. After 1/6 of the window it keeps none of
    /// that quota, unless a backlog would take it: the peers no longer hold it for the class.
    fn release_unneeded(&mut self, class: ClassNo, left: u64, used: &[i64], now: Timestamp) {
        let index = usize::from(class.0);
        // Guarantees are never lent.
        if self.classes[index].guaranteed > 0 {
            return;
        }

        // The heavy hitters' entry is sized for the whole class, so it gets only what its other callers do not hold.
        let held_by_light = if class.is_heavy() { self.reserved(ClassNo::from_index(class.index()), used) } else { 0 };
        let surplus = self.reserved(class, used).saturating_sub(left.saturating_sub(held_by_light)) as i64;

        // `taken` is negative if peers sent more for the class than it has used here.
        let received = -self.taken(class, used);
        let idle = now.since(self.classes[index].asked_at);
        let released = if received <= 0 {
            surplus
        } else if idle >= self.release_step.length() / 6 && !self.is_beside_backlog(class, now) {
            received
        } else if idle >= SHORT_FOR {
            surplus.min(received)
        } else {
            0
        };

        // This raises `taken`, so that less is set aside for the class.
        self.classes[index].forgiven -= released;
    }

    /// Returns the fraction of the limit, in millionths, to set aside for entry `index` of `classes`: 125% of the
    /// demand `asked`, capped at the class's share by weight.
    ///
    /// Each class has two entries. The one for its heaviest callers is sized for the whole class, so it gets at least
    /// the class's guarantee.
    fn part_for(&self, asked: u64, index: usize, split: WeightedSplit) -> u64 {
        let ClassState { term, guaranteed, .. } = self.classes[index];
        let by_weight = (u64::from(term.weight) * split.rest).checked_div(split.weights).unwrap_or(0).max(guaranteed);
        let asked = u128::from(asked) * 5 / 4 * u128::from(ONE_MILLION) / u128::from(self.amount);
        let least = if number(index).is_heavy() { guaranteed } else { 0 };
        by_weight.min(asked.min(u128::from(ONE_MILLION)) as u64).max(least)
    }

    /// Returns how much of this replica's quota is still set aside for a class.
    pub(crate) fn reserved(&self, class: ClassNo, used: &[i64]) -> u64 {
        let Some(stake) = self.classes.get(usize::from(class.0)) else { return 0 };

        let left = stake.unlent_of(self.share.into());
        // A guarantee is never lent. It applies to the heavy hitters' entry, which covers the whole class.
        let is_floored = class.is_heavy() && stake.guaranteed > 0;
        let left = if is_floored { left.max(stake.guaranteed_of(self.share).into()) } else { left };

        // The heavy hitters' entry is sized for the whole class, so subtract what its other callers have taken or hold.
        let light = ClassNo::from_index(class.index());
        let before = if class.is_heavy() { self.taken(light, used) + self.reserved(light, used) as i64 } else { 0 };
        (left - i128::from(self.taken(class, used)) - i128::from(before)).clamp(0, i128::from(u64::MAX)) as u64
    }

    /// Returns how much a class may spend of the quota that is `left` on this replica, including what is set aside for
    /// it.
    pub(crate) fn open_to(&self, class: ClassNo, left: u64, used: &[i64], now: Timestamp) -> u64 {
        // Free quota goes to the neediest class, so this one gets only what is set aside for it.
        if self.comes_after_another(class, used, now) {
            return self.reserved(class, used).min(left);
        }
        // Ordinary callers need not leave anything for the heaviest callers (heavy hitters) of their own class.
        let others = (0..self.classes.len()).map(number).filter(|other| *other != class && *other != class.heavy());
        left.saturating_sub(others.map(|other| self.reserved(other, used)).fold(0, u64::saturating_add))
    }

    /// Returns the class with the lowest usage relative to its weight, among those that are short of quota.
    pub(crate) fn neediest(&self, used: &[i64], now: Timestamp) -> Option<ClassNo> {
        let short = (0..self.classes.len()).map(number).filter(|class| self.is_short(*class, now));
        short.min_by_key(|class| self.sort_key(*class, used))
    }

    /// Returns how much of a freed `amount` a class can expect, when it is split by weight with the classes that are
    /// short of quota.
    pub(crate) fn part_of_free(&self, class: ClassNo, amount: u64, now: Timestamp) -> u64 {
        let rivals = (0..self.classes.len()).map(number).filter(|other| *other == class || self.is_short(*other, now));
        let weight =
            |class: ClassNo| self.classes.get(usize::from(class.0)).map_or(0, |stake| u64::from(stake.term.weight));
        let by_weight = match rivals.map(weight).sum() {
            0 => amount,
            all => (u128::from(amount) * u128::from(weight(class)) / u128::from(all)) as u64,
        };

        // A class can expect at least its guaranteed fraction, however low its weight.
        let stake = self.classes.get(usize::from(class.0));
        by_weight.max(stake.map_or(0, |stake| stake.guaranteed_of(amount as i64) as u64))
    }

    /// Returns a class's sort key: its fleet-wide usage divided by its weight. Classes with weight 0 come last, and a
    /// class's heaviest callers (heavy hitters) come after its other callers.
    pub(crate) fn sort_key(&self, class: ClassNo, used: &[i64]) -> SortKey {
        let weight = self.classes.get(usize::from(class.0)).map_or(0, |stake| u64::from(stake.term.weight));
        // In a bucket with a backlog, earlier slices count too. Otherwise each slice would begin with a tie.
        let earlier = |class: ClassNo| self.classes.get(usize::from(class.0)).map_or(0, |stake| stake.used_earlier);
        let all = [ClassNo::from_index(class.index()), class.heavy()];
        let all = all.map(|class| u128::from(self.used(class, used)) + u128::from(earlier(class)));

        let used = all.into_iter().sum::<u128>() * u128::from(ONE_MILLION) / u128::from(self.amount);
        (weight == 0, (used as u64).checked_div(weight).unwrap_or(0), class.is_heavy())
    }

    /// Returns a class's usage and demand on this replica, for reporting to peers. `can` is the amount that the class
    /// may reserve here now.
    pub(crate) fn own_use(&self, class: ClassNo, can: u64, used: &[i64], now: Timestamp) -> ClassUsage {
        let stake = self.classes.get(usize::from(class.0)).copied().unwrap_or_default();
        let used = used_here(&stake, class, used);
        let asked = used.saturating_add(stake.rejected).saturating_add(stake.queued);
        ClassUsage { used, asked, can, is_short: is_recent(stake.short_at, now), has_queue: stake.queued > 0 }
    }

    /// Returns the known fleet-wide demand of a class.
    pub(crate) fn asked(&self, class: ClassNo, used: &[i64]) -> u64 {
        let here = self.own_use(class, 0, used, Timestamp::ZERO).asked;
        here.saturating_add(self.classes.get(usize::from(class.0)).map_or(0, |stake| stake.asked_of_peers))
    }

    /// Returns whether the fleet has had demand for an entry, in this window or a recent one.
    fn has_demand(&self, class: ClassNo, used: &[i64]) -> bool {
        let had_demand = self.classes.get(usize::from(class.0)).is_some_and(|stake| stake.term.asked > 0);
        had_demand || self.asked(class, used) > 0
    }

    /// Returns the known fleet-wide usage of a class.
    pub(crate) fn used(&self, class: ClassNo, used: &[i64]) -> u64 {
        let Some(stake) = self.classes.get(usize::from(class.0)) else { return 0 };
        used_here(stake, class, used) + stake.used_by_peers
    }

    /// Returns a class's share of the window in units, and the percentage of it that is lent to other classes.
    pub(crate) fn stake(&self, class: ClassNo) -> (u64, u64) {
        // The heavy hitters' entry is sized for the whole class. Its guaranteed part is never lent.
        let stake = self.classes.get(usize::from(class.heavy().0)).copied().unwrap_or_default();
        let lendable =
            ONE_MILLION.saturating_sub((stake.guaranteed * ONE_MILLION).checked_div(stake.part).unwrap_or(0));
        let lent = stake.lent.min(lendable);
        let share = (u128::from(self.amount) * u128::from(stake.part) / u128::from(ONE_MILLION)) as u64;
        (share, lent * 100 / ONE_MILLION)
    }

    /// Records a transfer of quota that a peer requested for a class.
    pub(crate) fn give(&mut self, peer: ReplicaIndex, class: ClassNo, amount: u64) {
        *self.handed.entry(peer).or_default().taken.entry(class).or_default() -= amount as i64;
        if let Some(stake) = self.classes.get_mut(usize::from(class.0)) {
            stake.moved += amount as i64;
        }
        if amount > 0 {
            self.record_transfer(peer);
        }
    }

    /// Records that this leaving replica transferred `part` of its remaining quota (`whole`) to a peer. The same
    /// proportion of its share, and of what each class has taken of it, moves to the peer too.
    pub(crate) fn hand_over(&mut self, peer: ReplicaIndex, part: u64, whole: u64, used: &[i64]) {
        let part_of = |amount: i64| (i128::from(amount) * i128::from(part) / i128::from(whole.max(1))) as i64;
        let share = part_of(self.share.max(0)) as u64;
        let taken: Vec<i64> = (0..self.classes.len()).map(|index| part_of(self.taken(number(index), used))).collect();

        let handed = self.handed.entry(peer).or_default();
        handed.share += share;
        self.share -= share as i64;
        for (index, taken) in taken.into_iter().enumerate() {
            *handed.taken.entry(number(index)).or_default() += taken;
            self.classes[index].moved -= taken;
        }

        self.record_transfer(peer);
    }

    /// Returns the per-class running totals of this replica's quota transfers to `peer`. The peer uses them to
    /// attribute the received quota to classes.
    pub(crate) fn handed_to(&self, peer: ReplicaIndex) -> ClassTransfer {
        self.handed.get(&peer).cloned().unwrap_or_default()
    }

    /// Returns how much of its local share a class has taken: its local usage, plus quota sent to peers for it, minus
    /// quota received for it.
    fn taken(&self, class: ClassNo, used: &[i64]) -> i64 {
        let Some(stake) = self.classes.get(usize::from(class.0)) else { return 0 };
        if self.is_common {
            // All replicas spend from one balance, so the class's usage in the whole fleet counts.
            return (self.used(class, used).min(i64::MAX as u64) as i64).saturating_sub(stake.carried);
        }

        let used_in_step = used.get(usize::from(class.0)).map_or(0, |used| used - stake.before);
        // `forgiven` is negative: quota that was released to other classes counts as taken.
        // `carried` is the unused guarantee from earlier periods, which the class may take in addition.
        used_in_step + stake.moved - stake.forgiven - stake.carried
    }

    fn is_short(&self, class: ClassNo, now: Timestamp) -> bool {
        let stake = self.classes.get(usize::from(class.0));
        stake.is_some_and(|stake| is_recent(stake.short_at, now) || is_recent(stake.short_at_peers, now))
    }

    /// Returns whether another class is short of quota and has used less relative to its weight.
    fn comes_after_another(&self, class: ClassNo, used: &[i64], now: Timestamp) -> bool {
        self.neediest(used, now)
            .is_some_and(|first| first != class && self.sort_key(first, used) < self.sort_key(class, used))
    }
}

/// Returns the class number for an index into `classes`.
const fn number(index: usize) -> ClassNo {
    ClassNo(index as u8)
}

/// Returns a class's usage on this replica since the current release step began.
fn used_here(stake: &ClassState, class: ClassNo, used: &[i64]) -> u64 {
    used.get(usize::from(class.0)).map_or(0, |used| (used - stake.before).max(0) as u64)
}

fn is_recent(at: Option<Timestamp>, now: Timestamp) -> bool {
    at.is_some_and(|at| now.since(at) < SHORT_FOR)
}

#[cfg(test)]
mod tests;
