//! Predicates on a fleet state: invariant violations, and the situations that a search must reach.
//!
//! H1 to H6 and J1 to J3 are the scenarios of docs/internals/algorithm.md section 7.

use stateright::Property;

use super::fleet::{Bounds, Fleet, State};
use super::replica::{LIMIT, LIVES, Removed, STARTS, TransitionCache, View, bits};

/// Something that can be true of a fleet state: an invariant violation, or a situation that a search must reach. Labels
/// such as H1 and J1 name the cases in docs/internals/algorithm.md section 7.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fact {
    /// The quota owned by all replicas, dead or alive, exceeds the limit in a window.
    OverLimit,
    /// Two replicas hold shares of the same window, and one did not count the other as a member.
    HolderNotCounted,
    /// Even after faults stop and all messages arrive, a live replica gets no share of the next window.
    Stuck,
    /// Even after faults stop and all messages arrive, part of the next window's limit has no owner.
    Withheld,
    /// Even after faults stop and all messages arrive, a replica cannot obtain the next window's whole limit through
    /// transfers.
    Refused,
    /// Of the two overlapping windows in the model, a process has taken a share of the later one but not yet of the
    /// earlier one.
    LaterWindowFirst,
    /// A process has started at the address of a dead one and has joined the fleet.
    Restarted,
    /// The documented exception for `first_window: admit`: a new replica may spend a dead replica's share again,
    /// because no reachable peer knew the dead one.
    Excepted,
    /// Two replicas are leaving, and each has acknowledged a different new replica (case H1).
    TwoLeaversTwoJoiners,
    /// Two replicas are dead. Each of two new replicas has an old acknowledgement from one and knows of the other's
    /// death (case H2).
    OldAckAndGone,
    /// Two new replicas have discovered each other's addresses, and neither has received a message (case H3).
    SilentAtColdStart,
    /// A process died with a share of the current window, and its replacement has joined as the only replica (case H4).
    RestartedAlone,
    /// A new replica has joined too late for a share of a window in which others have shares (case H5).
    NewcomerWithoutEntitlement,
    /// The time from which a dead or leaving replica gets no share is exactly a window's start (case H6).
    GoneAtStart,
    /// A replica with a share died, and then so did the only replica that knew it. A new replica still waits for the
    /// latter (case J1).
    OnlyWitnessDied,
    /// A new replica gave up waiting for a dead one, and gets no share of the window in which the dead one had a share
    /// (case J2).
    GaveUpOnHolder,
    /// A replica with a share died before a new replica learned of it, and another process at its address replied
    /// instead (case J3).
    AnsweredForTheDead,
    /// A new replica has a share although discovery does not list it yet, because it joined through an existing member
    /// (its sponsor).
    Sponsored,
    /// A new replica that discovery does not list yet has a share, and every replica that started before it has ended.
    OutlivedSponsors,
}

/// A condition on a state that a search can be required to reach.
type Condition = fn(&Fleet, &State) -> bool;

macro_rules! reachable {
    ($($fact:ident),* $(,)?) => {
        /// The situations that a search can be required to reach, each with its name and its test.
        const REACHABLE: &[(Fact, &str, Condition)] =
            &[$((Fact::$fact, stringify!($fact), |_, state| state.facts.has(Fact::$fact))),*];
    };
}

reachable!(
    LaterWindowFirst,
    Restarted,
    Excepted,
    TwoLeaversTwoJoiners,
    OldAckAndGone,
    SilentAtColdStart,
    RestartedAlone,
    NewcomerWithoutEntitlement,
    GoneAtStart,
    OnlyWitnessDied,
    GaveUpOnHolder,
    AnsweredForTheDead,
    Sponsored,
    OutlivedSponsors,
);

impl Fact {
    /// Returns the property name under which the model checker stores an example of this situation.
    pub fn name(self) -> &'static str {
        let known = REACHABLE.iter().find(|(fact, ..)| *fact == self);
        known.expect("only non-violations can be required to be reached").1
    }
}

const STUCK: &str = "every replica takes its share after recovery";
const WITHHELD: &str = "the whole limit is allocated after recovery";
const REFUSED: &str = "every replica can collect the whole limit after recovery";

/// Returns whether the named invariant is a liveness property.
pub fn is_liveness(name: &str) -> bool {
    [STUCK, WITHHELD, REFUSED].contains(&name)
}

/// The set of `Fact`s that are true in one state, as a bitmask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Facts(u32);

impl Facts {
    fn add(&mut self, fact: Fact, holds: bool) {
        self.0 |= u32::from(holds) << fact as u32;
    }

    fn has(self, fact: Fact) -> bool {
        self.0 & (1 << fact as u32) != 0
    }
}

/// Returns the properties that the checker evaluates in every state.
pub fn properties(bounds: &Bounds) -> Vec<Property<Fleet>> {
    let mut properties = vec![
        Property::always("rights never exceed the limit", |_, state: &State| !state.facts.has(Fact::OverLimit)),
        Property::always("holders count each other", |_, state: &State| !state.facts.has(Fact::HolderNotCounted)),
        Property::always(STUCK, |_, state: &State| !state.facts.has(Fact::Stuck)),
        Property::always(WITHHELD, |_, state: &State| !state.facts.has(Fact::Withheld)),
        Property::always(REFUSED, |_, state: &State| !state.facts.has(Fact::Refused)),
    ];
    for (fact, name, condition) in REACHABLE {
        if bounds.reaches.contains(fact) {
            properties.push(Property::sometimes(name, *condition));
        }
    }
    properties
}

/// Computes which invariant violations and notable situations hold in a state.
pub fn of(fleet: &Fleet, state: &State, book: &mut TransitionCache) -> Facts {
    let mut facts = Facts::default();
    // For each window, a bitmask of the replicas that have a share or could take one at this instant.
    let mut held = [0_u8; 2];
    for window in 0..2 {
        held[usize::from(window)] = of_window(fleet, state, book, window, &mut facts);
    }
    for life in bits(state.alive()) {
        of_process(state, book, life, held, &mut facts);
    }
    of_pairs(state, book, &mut facts);
    if fleet.rule.removed == Removed::Nothing || fleet.rule.removed.only_blocks() {
        let calm = fleet.recovery(state, book);
        facts.add(Fact::Stuck, calm.stuck);
        facts.add(Fact::Withheld, calm.withheld);
        facts.add(Fact::Refused, calm.refused);
    }
    facts
}

/// Checks that a window's limit is not exceeded, and that replicas with shares count each other as members. Returns the
/// bitmask of those replicas.
fn of_window(fleet: &Fleet, state: &State, book: &mut TransitionCache, window: u8, facts: &mut Facts) -> u8 {
    let mut held = [None; LIVES];
    (0..state.started).for_each(|life| held[usize::from(life)] = fleet.held(state, book, life, window));
    let holders =
        (0..state.started).filter(|life| held[usize::from(*life)].is_some()).fold(0, |mask, life| mask | 1 << life);
    let excepted = bits(holders).fold(0, |mask, life| mask | state.processes[usize::from(life)].excepted);
    // The exception covers a dead process's share, including units that it transferred, but not units that it received.
    let spent_again: i64 =
        bits(excepted).filter_map(|life| held[usize::from(life)]).map(|it| i64::from(it.share)).sum();
    let total: i64 = (0..state.started).map(|life| fleet.rights(state, book, life, window)).sum();
    facts.add(Fact::OverLimit, total > LIMIT as i64 + spent_again);
    for a in bits(holders) {
        for b in bits(holders & !(1 << a)) {
            let (of_a, of_b) = (&state.processes[usize::from(a)], &state.processes[usize::from(b)]);
            let is_excepted = of_a.excepted & (1 << b) != 0 || of_b.excepted & (1 << a) != 0;
            let frozen = held[usize::from(a)].expect("a holder");
            let counts = frozen.counted & (1 << b) != 0 || frozen.counted_slots & (1 << of_b.slot) != 0;
            facts.add(Fact::Excepted, is_excepted);
            facts.add(Fact::HolderNotCounted, !is_excepted && !counts);
        }
    }
    holders
}

fn of_process(state: &State, book: &TransitionCache, life: u8, held: [u8; 2], facts: &mut Facts) {
    let process = &state.processes[usize::from(life)];
    let view = book.view(process.replica);
    let dead = |other: &u8| !state.processes[usize::from(*other)].alive;
    let held_by_dead = |other: u8| state.processes[usize::from(other)].remains;
    // Whether this replica joined too late for a share of the window.
    let barred = |window: usize| view.first.is_some_and(|first| first.unix_ms() > STARTS[window]);
    let joined = view.first.is_some();
    let before = || (0..life).filter(dead).filter(|other| state.processes[usize::from(*other)].slot == process.slot);
    facts.add(Fact::LaterWindowFirst, view.frozen[1].is_some() && view.frozen[0].is_none());
    facts.add(Fact::Restarted, joined && before().next().is_some());
    facts.add(Fact::GoneAtStart, view.gone_at_start != 0);
    for (window, held) in held.into_iter().enumerate() {
        let holds = |other: u8| held_by_dead(other)[window].is_some();
        let is_sponsored = !view.looked && held & (1 << life) != 0;
        facts.add(Fact::Sponsored, is_sponsored);
        facts.add(Fact::OutlivedSponsors, is_sponsored && (0..life).all(|other| dead(&other)));
        let alone = state.alive() == 1 << life;
        facts.add(Fact::RestartedAlone, alone && barred(window) && before().any(holds));
        facts.add(Fact::NewcomerWithoutEntitlement, barred(window) && view.knows & held & state.alive() != 0);
        let silent = view.waits_for | state.lives_at(view.unresolved);
        facts.add(Fact::GaveUpOnHolder, barred(window) && bits(silent & state.ended()).any(holds));
        let unheard = bits(state.ended() & !view.knows).filter(|other| holds(*other));
        let answered =
            |slot: u8| bits(view.knows & state.alive()).any(|other| state.processes[usize::from(other)].slot == slot);
        let replaced = unheard.into_iter().any(|other| answered(state.processes[usize::from(other)].slot));
        facts.add(Fact::AnsweredForTheDead, replaced && barred(window));
        let witnessed = bits(state.ended() & !view.knows).filter(|other| holds(*other)).any(|other| {
            let witnesses = state.processes[usize::from(other)].known_at_death;
            witnesses != 0 && witnesses & state.alive() == 0 && witnesses & process.alive_at_look != 0
        });
        facts.add(Fact::OnlyWitnessDied, witnessed && !joined);
    }
}

fn of_pairs(state: &State, book: &TransitionCache, facts: &mut Facts) {
    let view = |life: u8| book.view(state.processes[usize::from(life)].replica);
    let joining = |life: &u8| view(*life).first.is_none() && view(*life).looked;
    let answered = |view: &View| view.knows & !view.waits_for & !view.gone;
    let pairs = |lives: u8| bits(lives).flat_map(move |a| bits(lives & !(1 << a)).map(move |b| (a, b)));
    let joiners = bits(state.alive()).filter(joining).fold(0, |mask, life| mask | 1 << life);
    for (c, d) in pairs(joiners) {
        let (of_c, of_d) = (view(c), view(d));
        let list_each_other = of_c.unresolved & state.slots(1 << d) != 0 && of_d.unresolved & state.slots(1 << c) != 0;
        facts.add(Fact::SilentAtColdStart, list_each_other && of_c.knows | of_d.knows == 0);
        let leaving = bits(state.alive()).filter(|life| view(*life).leaving).fold(0, |mask, life| mask | 1 << life);
        let crossed = pairs(leaving).any(|(a, b)| {
            answered(of_c) & (1 << a) != 0
                && answered(of_d) & (1 << b) != 0
                && (answered(of_c) & (1 << b) == 0 && answered(of_d) & (1 << a) == 0)
        });
        facts.add(Fact::TwoLeaversTwoJoiners, crossed);
        let old = pairs(state.ended()).any(|(a, b)| {
            answered(of_c) & (1 << a) != 0
                && of_c.gone & (1 << b) != 0
                && answered(of_d) & (1 << b) != 0
                && of_d.gone & (1 << a) != 0
        });
        facts.add(Fact::OldAckAndGone, old);
    }
}
