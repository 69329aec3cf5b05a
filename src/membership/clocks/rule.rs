//! When a replica follows a step of its machine's clock, and when its peers show that its time is wrong.
//!
//! A replica's *time* decides its windows. It equals the machine's *clock* until that steps, and then runs on with the
//! machine's uptime (docs/decisions/0104-clock-steps.md). All values are in milliseconds.

use crate::quota::EPSILON;

const TOLERANCE_MS: i64 = EPSILON.as_millis() as i64;

/// How long a step must last unopposed before a replica is the first to follow it.
const PROBATION_MS: i64 = 60_000;

/// How long a further step or a peer's opposition may be a passing one. Peers report their steps within a few seconds.
const SETTLING_MS: i64 = 15_000;

/// The largest step back that is followed. A replica opens no window until it has caught up, and would make new peers
/// wait as long. After a larger step it keeps its time, so that replicas on the new time drop its frames, and
/// asks for a restart.
const MAX_STEP_BACK_MS: i64 = 61_000;

/// Simultaneous readings of a machine's two clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) clock: i64,
    pub(crate) uptime: i64,
}

/// Derives a replica's time from readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Timekeeper {
    /// The time minus the uptime.
    pub(crate) base: i64,
    /// The clock minus the time.
    pub(crate) step: i64,
    /// The uptime at which the step's probation ends.
    probation_end: i64,
    /// How much further steps have added to the probation.
    extension: i64,
    /// The uptime since which a peer opposes the step.
    opposed_since: Option<i64>,
}

impl Timekeeper {
    pub(crate) const fn starting(reading: Reading) -> Self {
        Self { base: reading.clock - reading.uptime, step: 0, probation_end: 0, extension: 0, opposed_since: None }
    }

    /// Takes a reading, and the peers' view of the step at the previous one. Returns the time.
    pub(crate) fn advance(&mut self, reading: Reading, support: Option<Support>) -> i64 {
        // The step is the clock minus the time. If it has changed, `support` judged another step and is ignored.
        let step = reading.clock - reading.uptime - self.base;
        if !agree(step, self.step) {
            self.handle_step(step, reading.uptime);
        } else if let Some(support) = support {
            self.handle_support(support, reading.uptime);
        }
        self.step = step;

        // Adopt the clock as the time: at once within the tolerance, and otherwise after the step's probation.
        if agree(step, 0) || (can_follow(step) && self.has_step_lasted(reading.uptime)) {
            *self = Self::starting(reading);
        }
        self.base + reading.uptime
    }

    /// Returns whether a step has passed its probation. After `advance`, that is one which cannot be followed.
    pub(crate) const fn has_step_lasted(&self, uptime: i64) -> bool {
        self.step != 0 && self.opposed_since.is_none() && self.probation_end <= uptime
    }

    /// Starts a probation, unless the step only adjusts the pending one by an amount that could be taken back. Such
    /// steps at most double the probation, so a clock that is corrected again and again is still followed.
    fn handle_step(&mut self, step: i64, uptime: i64) {
        let is_adjustment = step.signum() == self.step.signum() && (step - self.step).abs() <= MAX_STEP_BACK_MS;
        if !is_adjustment {
            self.start_probation(uptime);
            self.opposed_since = None;
            return;
        }

        // Extend the probation so that at least `SETTLING_MS` of it remains, as far as the cap on extensions allows.
        let end = self.probation_end.max(uptime);
        let added = (uptime + SETTLING_MS - end).clamp(0, PROBATION_MS - self.extension);
        self.probation_end = end + added;
        self.extension += added;
    }

    /// Applies the peers' view of the pending step. Opposition blocks the step, and restarts its probation if it has
    /// lasted. A peer that already uses the new time ends the probation, if the step can be followed.
    fn handle_support(&mut self, support: Support, uptime: i64) {
        if support == Support::Opposed {
            self.opposed_since.get_or_insert(uptime);
            return;
        }

        // Clocks that step together oppose each other until their reports arrive.
        if self.opposed_since.take().is_some_and(|since| uptime - since >= SETTLING_MS) {
            self.start_probation(uptime);
        }

        // One pod that started during a glitch must not restart the others.
        if support != Support::Unopposed && can_follow(self.step) {
            self.probation_end = uptime;
        }
    }

    const fn start_probation(&mut self, uptime: i64) {
        self.probation_end = uptime + PROBATION_MS;
        self.extension = 0;
    }
}

pub(crate) const fn agree(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= TOLERANCE_MS as u64
}

pub(super) const fn can_follow(step: i64) -> bool {
    step >= -MAX_STEP_BACK_MS
}

/// What is known of a peer that was heard recently.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerClock {
    /// Its time minus ours.
    pub(super) skew: i64,
    /// Its clock minus its time.
    pub(super) step: i64,
}

/// How the peers' clocks bear on a step of ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Support {
    /// A peer's clock disagrees with ours.
    Opposed,
    /// All clocks that are heard have made the same step, or none is heard.
    Unopposed,
    /// No clock disagrees, and a peer already uses the new time.
    Begun,
    /// Most peers already use the new time.
    Majority,
}

/// Judges a step of our clock. `peers` also counts the members that are not heard.
pub(super) fn support(step: i64, heard: &[PeerClock], peers: usize) -> Support {
    // After a small step, an offset can be within the tolerance of both the old and the new time. The nearer counts.
    let is_new = |offset: i64| agree(offset, step) && offset.abs_diff(step) < offset.unsigned_abs();
    // `skew` is the offset of a peer's time, and `skew + step` that of its clock. A peer opposes if neither is new.
    let using = heard.iter().filter(|peer| is_new(peer.skew)).count();
    if using * 2 > peers {
        Support::Majority
    } else if heard.iter().any(|peer| !is_new(peer.skew) && !is_new(peer.skew.saturating_add(peer.step))) {
        Support::Opposed
    } else if using > 0 {
        Support::Begun
    } else {
        Support::Unopposed
    }
}

/// Returns how far our time is ahead of those of a strict majority of all replicas, or behind them if negative. It is
/// zero for a replica with the median time, so a fleet always has one that is not off.
pub(super) fn offset_from_majority(heard: &[PeerClock], peers: usize) -> i64 {
    let mut skews = Vec::from_iter(heard.iter().map(|peer| peer.skew));
    // This replica and the members that are not heard count as having our time.
    skews.resize(peers + 1, 0);
    skews.sort_unstable();
    // These are the lower and the upper median. A time between them is not outvoted.
    0.clamp(skews[peers / 2], skews[peers.div_ceil(2)]).saturating_neg()
}
