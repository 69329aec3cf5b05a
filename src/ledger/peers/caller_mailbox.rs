//! What is said of callers' limits, on its way between the limiter and the peers.
//!
//! The ledger passes it on unread. It is here because it travels in the datagrams of the ledger's own messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::ledger::message::caller_update::Totals;
use crate::ledger::message::{ReplicaId, Seat};
use crate::ledger::roster::{Leaving, Seats};
use crate::quota::{EPSILON, Grid, Timestamp, WindowLength};

/// The first wire version that has a place for [`Totals`].
const TOLD_FROM: u8 = 3;

/// The most messages that wait to be read. The limiter reads them as soon as the frame is handled.
const MAX_HEARD: usize = 1 << 16;

/// The most replicas whose seats are kept: a fleet of 300 that is replaced 13 times in a day.
const MAX_LEAVERS: usize = 4_096;

/// The most distinct window lengths and time zones. Peers can add to them.
const MAX_GRIDS: usize = 4_096;

/// A local day on which clocks are set back, by at most two hours.
const LONGEST_DAY: Duration = Duration::from_secs(26 * 3_600);

/// See the [file's docs](self).
#[derive(Debug, Default)]
pub(in crate::ledger) struct Post {
    /// Which replicas read [`Totals`]. Nothing is known yet of one that is missing.
    reads: BTreeMap<ReplicaId, bool>,
    /// Whether this replica was told to speak as an earlier release.
    is_mute: bool,
    heard: Vec<(ReplicaId, Totals)>,
    /// What goes with the next message to each replica, or with the next tick.
    unhurried: BTreeMap<ReplicaId, Vec<Totals>>,
    /// When requests of callers are due.
    due: Option<Timestamp>,
    /// Whether a tick has passed that the limiter was not told of.
    has_ticked: bool,
    /// The windows of all templates.
    windows: Vec<Grid>,
    /// What was handed over to this replica.
    seats: Arc<Seats>,
    /// Who answers for replicas that have left, as the heirs say.
    heirs: BTreeMap<ReplicaId, ReplicaId>,
    /// Who has said whose heir it is.
    have_told: BTreeSet<ReplicaId>,
    /// What this replica hands over and to whom, once it leaves.
    leaving: Option<Arc<Leaving>>,
    /// Whether all of it was received.
    has_handed_over: bool,
}

impl Post {
    /// Takes the newest wire version that this replica and each other one reads.
    pub(in crate::ledger) fn set_versions(&mut self, own: u8, others: &BTreeMap<ReplicaId, u8>) {
        self.is_mute = own < TOLD_FROM;
        let announced = others.iter().map(|(id, version)| (*id, *version >= TOLD_FROM));
        // Who has said something of callers reads it, too, whether or not that was announced yet.
        let known = std::mem::take(&mut self.reads).into_iter().filter(|(_, reads)| *reads);
        self.reads = known.chain(announced).collect();
    }

    /// Says whether this replica takes part in the limits of callers.
    pub(in crate::ledger) const fn takes_part(&self) -> bool {
        !self.is_mute
    }

    /// Says whether a peer reads [`Totals`]; `None` if that is not known yet.
    pub(in crate::ledger) fn is_read_by(&self, id: ReplicaId) -> Option<bool> {
        self.reads.get(&id).copied()
    }

    /// Counts the windows of a template from now on.
    pub(in crate::ledger) fn count_window(&mut self, window: Grid) {
        if !self.windows.contains(&window) && self.windows.len() < MAX_GRIDS {
            self.windows.push(window);
        }
    }

    /// Says whether callers have limits here.
    pub(in crate::ledger) const fn has_templates(&self) -> bool {
        !self.windows.is_empty()
    }

    /// Returns when the running windows of templates began.
    pub(in crate::ledger) fn running(&self, now: Timestamp) -> impl Iterator<Item = Timestamp> {
        self.windows.iter().map(move |window| window.window_at(now).start())
    }

    /// Returns the longest window of any template.
    pub(in crate::ledger) fn longest(&self) -> Duration {
        let lengths = self.windows.iter().map(|grid| match grid {
            Grid::Even(length) => length.duration(),
            Grid::Days(_) => LONGEST_DAY,
        });
        lengths.max().unwrap_or_default()
    }

    /// Takes a seat that a leaving replica hands over. Returns whether it is new.
    pub(in crate::ledger) fn hear_seat(&mut self, from: ReplicaId, seat: Arc<Seat>) -> bool {
        let is_new = seat.number < Seat::MOST
            && self.seats.get(&from).is_none_or(|seats| !seats.contains_key(&seat.number))
            && (self.seats.contains_key(&from) || self.seats.len() < MAX_LEAVERS);
        if is_new {
            Arc::make_mut(&mut self.seats).entry(from).or_default().insert(seat.number, seat);
        }
        is_new
    }

    /// Drops the seats whose last windows are over.
    pub(in crate::ledger) fn drop_seats(&mut self, now: Timestamp) {
        let windows = &self.windows;
        let lasts = |seat: &Arc<Seat>| {
            let last = Timestamp::from_unix_ms(seat.end.unix_ms().saturating_sub(1));
            windows
                .iter()
                .chain([&Grid::Even(WindowLength::MINUTE)])
                .any(|window| now < window.window_at(last).end().plus(EPSILON))
        };
        if self.seats.values().any(|seats| !seats.values().any(lasts)) {
            Arc::make_mut(&mut self.seats).retain(|_, seats| seats.values().any(lasts));
        }
    }

    /// Returns the seats that were handed over to this replica.
    pub(in crate::ledger) const fn seats(&self) -> &Arc<Seats> {
        &self.seats
    }

    /// Notes who answers for a replica that has left.
    pub(in crate::ledger) fn note_heir(&mut self, of: ReplicaId, heir: ReplicaId) {
        self.heirs.insert(of, heir);
    }

    /// Returns who answers for replicas that have left.
    pub(in crate::ledger) const fn heirs(&self) -> &BTreeMap<ReplicaId, ReplicaId> {
        &self.heirs
    }

    /// Forgets replicas that are forgotten.
    pub(in crate::ledger) fn keep(&mut self, is_known: impl Fn(ReplicaId) -> bool) {
        self.heirs.retain(|of, _| is_known(*of));
        self.reads.retain(|id, _| is_known(*id));
        self.have_told.retain(|id| is_known(*id));
    }

    /// Notes that a replica has said whose heir it is.
    pub(in crate::ledger) fn note_told(&mut self, from: ReplicaId) {
        self.reads.insert(from, true);
        self.have_told.insert(from);
    }

    /// Says whether a replica has said whose heir it is.
    pub(in crate::ledger) fn has_told(&self, id: ReplicaId) -> bool {
        self.have_told.contains(&id)
    }

    /// Returns what this replica hands over, if that is fixed.
    pub(in crate::ledger) const fn leaving(&self) -> Option<&Arc<Leaving>> {
        self.leaving.as_ref()
    }

    /// Fixes what is handed over and to whom, for good.
    pub(in crate::ledger) fn leave(&mut self, leaving: Leaving) {
        self.leaving.get_or_insert_with(|| Arc::new(leaving));
    }

    /// Says whether there is nothing to hand over, or all of it was received.
    pub(in crate::ledger) const fn has_handed_over(&self) -> bool {
        self.has_handed_over || !self.has_templates()
    }

    /// Notes whether all of it was received.
    pub(in crate::ledger) const fn note_handed_over(&mut self, all: bool) {
        self.has_handed_over = all;
    }

    /// Keeps what a peer says until it is read.
    pub(in crate::ledger) fn hear(&mut self, from: ReplicaId, totals: Totals) {
        if self.heard.len() < MAX_HEARD {
            self.heard.push((from, totals));
        }
    }

    /// Returns what peers have said since this was called last.
    pub(in crate::ledger) fn take_heard(&mut self) -> Vec<(ReplicaId, Totals)> {
        std::mem::take(&mut self.heard)
    }

    /// Returns when requests of callers are due.
    pub(in crate::ledger) const fn due(&self) -> Option<Timestamp> {
        self.due
    }

    /// Says whether they are due now, once.
    pub(in crate::ledger) fn take_due(&mut self, now: Timestamp) -> bool {
        self.due.take_if(|due| now >= *due).is_some()
    }

    /// Keeps a message for the next one to the same replica.
    pub(in crate::ledger) fn delay(&mut self, to: ReplicaId, totals: Totals) {
        self.unhurried.entry(to).or_default().push(totals);
    }

    /// Returns the messages that were kept for a replica.
    pub(in crate::ledger) fn take_delayed(&mut self, to: ReplicaId) -> Vec<Totals> {
        self.unhurried.remove(&to).unwrap_or_default()
    }

    /// Notes that a tick has passed, and returns all messages that were kept.
    pub(in crate::ledger) fn tick(&mut self) -> Vec<(ReplicaId, Totals)> {
        self.has_ticked = self.has_templates();
        let delayed = std::mem::take(&mut self.unhurried).into_iter();
        delayed.flat_map(|(to, all)| all.into_iter().map(move |totals| (to, totals))).collect()
    }

    /// Says whether a tick has passed, once.
    pub(in crate::ledger) fn take_tick(&mut self) -> bool {
        std::mem::take(&mut self.has_ticked)
    }

    /// Comes back by `due`. Returns whether that is sooner than before.
    pub(in crate::ledger) fn come_back(&mut self, due: Option<Timestamp>) -> bool {
        let known = self.due;
        self.due = known.into_iter().chain(due).min();
        self.due != known
    }
}
