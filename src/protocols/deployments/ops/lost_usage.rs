//! The making and settling of the marks for lost usage (`history/marks.rs`).

use std::collections::BTreeSet;

use crate::membership::Fleet;
use crate::message::history::WindowKey;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::history::marks::{Loss, Losses, OPEN, SETTLED, time_of};
use crate::protocols::deployments::history::{is_long, is_long_fixed};
use crate::quota::{EPSILON, KeyNo, Timestamp, Window};

impl Deployments {
    /// Takes the marks from the state file that has just been opened. `is_whole` says whether it has all usage.
    pub(super) fn restore_marks(&mut self, is_whole: bool) {
        let stored = self.checkpoint.iter().flat_map(|checkpoint| checkpoint.usage().map(|(window, _)| window));
        let (marks, totals): (BTreeSet<_>, BTreeSet<_>) = stored.partition(|window| window.limit == 0);

        self.losses.has_whole_file = is_whole && !totals.is_empty();
        self.losses.own = marks;
        self.losses.open = self.open_marks().collect();
    }

    /// Notes that a peer which has ended may not have stored its usage from before this replica's start.
    pub(super) fn mark_lost_usage(&mut self, fleet: &Fleet, now: Timestamp) {
        let mark = Loss::Summary.mark_at(fleet.roster.me().started());
        self.history.record_total(mark, OPEN, now);
        self.losses.own.insert(mark);
    }

    /// Settles the marks whose usage this replica knows, and stores all marks. Call it once in each tick.
    pub(super) fn review_marks(&mut self, fleet: &Fleet, now: Timestamp) {
        let Losses { own, has_whole_file, .. } = &self.losses;
        let was_running = |mark: &WindowKey| fleet.roster.me().started().plus(EPSILON * 2) < time_of(*mark);
        let is_known = |mark: &WindowKey| !own.contains(mark) && (*has_whole_file || was_running(mark));
        for mark in Vec::from_iter(self.open_marks().filter(is_known)) {
            self.history.record_total(mark, SETTLED, now);
            self.summaries.own = None;
        }

        // A peer's settlement counts only with its rows, which may be on a later page.
        let open = BTreeSet::from_iter(self.open_marks());
        if self.history.is_reading() && !open.is_superset(&self.losses.open) {
            return self.losses.open.extend(open);
        }
        self.losses.open = open;

        let marks = self.marks();
        let Some(checkpoint) = &mut self.checkpoint else { return };
        for mark in marks {
            let is_open = self.history.totals(mark).eq([OPEN]);
            // A settled mark is stored only to replace an open one.
            if is_open || checkpoint.usage().any(|(stored, _)| stored == mark) {
                checkpoint.store_usage(mark, if is_open { OPEN } else { SETTLED }, now);
            }
        }
    }

    /// Returns whether an open mark leaves the usage of a window or slice unknown.
    pub(super) fn is_usage_lost(&self, key: KeyNo, window: Window) -> bool {
        let state = &self.limits.keys[key];
        if self.losses.open.is_empty() || !is_long(state.key.quota) {
            return false;
        }

        let is_covered = is_long_fixed(state.key.quota) && window.start() >= self.history.coverage.since;
        let oldest_total = self.history.totals(WindowKey::of(&state.key, window)).map(|total| total.newest).min();
        let is_spared =
            |mark: &WindowKey| mark.unit == Loss::Records as u64 && oldest_total.is_some_and(|it| it < time_of(*mark));
        !is_covered && self.losses.open.iter().any(|mark| window.start() <= time_of(*mark) && !is_spared(mark))
    }

    fn marks(&self) -> Vec<WindowKey> {
        Loss::ALL.into_iter().flat_map(|loss| self.history.windows_of_unit(loss.mark_at(Timestamp::ZERO))).collect()
    }

    fn open_marks(&self) -> impl Iterator<Item = WindowKey> {
        self.marks().into_iter().filter(|mark| self.history.totals(*mark).eq([OPEN]))
    }
}
