//! Liveness check: a recovery phase in which no more faults occur, all deaths are confirmed, and every message of a
//! live replica is delivered.
//!
//! The outcome depends only on the live replicas' states, because messages from dead ones need never arrive.
//!
//! Liveness is checked per state, not per path. "Eventually" means within a recovery of at most [`MOST_ROUNDS`] rounds,
//! run from every state that a search reaches. A counterexample is therefore a finite schedule, and cycles cannot hide
//! one.

use super::replica::{CALM, Event, LIMIT, LIVES, NEXT, Removed, Rule, TransitionCache, bits};

/// Maximum number of rounds of message exchange after faults stop. A fleet that has not converged by then counts as
/// stuck.
pub const MOST_ROUNDS: u8 = 6;

/// One variant of the fault-free phase in which the fleet must recover. Every state is checked with each variant in
/// [`CALMS`].
#[derive(Clone, Copy, Debug)]
struct Recovery {
    /// Whether replicas that are waiting to join repeat their discovery lookup, which then omits the dead.
    looks_again: bool,
    /// Whether the operator reports a death to the newest replica that knows the dead one, or to the oldest.
    reports_to_newest: bool,
    /// Whether all replicas compute their shares of both modelled windows before the first message arrives.
    touches: bool,
}

const CALMS: [Recovery; 2] = [
    Recovery { looks_again: false, reports_to_newest: false, touches: false },
    Recovery { looks_again: true, reports_to_newest: true, touches: true },
];

/// The result of letting a fleet recover without further faults. Each flag is a liveness failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Number of rounds of message exchange that changed some replica's state.
    pub rounds: u8,
    /// Whether some replica that is not leaving still gets no share of the next window.
    pub stuck: bool,
    /// Whether part of the limit has no owner: the next window's shares do not add up to the limit, or the members that
    /// a replica counts differ from the live replicas.
    pub withheld: bool,
    /// Whether some replica could not obtain the next window's whole limit through transfers from its peers.
    pub refused: bool,
}

impl Outcome {
    fn or(self, other: Self) -> Self {
        Self {
            rounds: self.rounds.max(other.rounds),
            stuck: self.stuck || other.stuck,
            withheld: self.withheld || other.withheld,
            refused: self.refused || other.refused,
        }
    }
}

/// Returns the worst outcome over all recovery variants.
pub fn outcome(rule: &Rule, book: &mut TransitionCache, living: &[u32]) -> Outcome {
    CALMS.iter().fold(Outcome::default(), |worst, calm| worst.or(calm.outcome(rule, book, living).0))
}

/// Returns a description of the first recovery variant that fails, and the replicas' states after it.
pub fn example(rule: &Rule, book: &mut TransitionCache, living: &[u32]) -> Option<(String, Vec<u32>)> {
    let mut ends = CALMS.iter().map(|calm| (format!("{calm:?}"), calm.outcome(rule, book, living)));
    ends.find_map(|(calm, (outcome, living))| {
        (outcome.stuck || outcome.withheld || outcome.refused).then(|| (format!("{calm}: {outcome:?}"), living))
    })
}

impl Recovery {
    fn outcome(self, rule: &Rule, book: &mut TransitionCache, living: &[u32]) -> (Outcome, Vec<u32>) {
        let mut fleet = Living::new(book, living);
        let rounds = self.settle(rule, book, &mut fleet);
        let outcome = fleet.in_next_window(rule, book);
        let outcome =
            Outcome { rounds: rounds.unwrap_or(MOST_ROUNDS), stuck: outcome.stuck | rounds.is_none(), ..outcome };
        (outcome, fleet.replicas)
    }

    /// Repeats rounds of lookups, death confirmations and message exchange until one changes nothing. Returns the
    /// number of earlier rounds, or `None` if the fleet does not converge.
    fn settle(self, rule: &Rule, book: &mut TransitionCache, fleet: &mut Living) -> Option<u8> {
        if self.touches {
            (0..2).for_each(|window| fleet.broadcast(rule, book, Event::Freeze { window }));
        }
        for round in 0..=MOST_ROUNDS {
            let before = (fleet.replicas.clone(), fleet.received);
            self.lookup(rule, book, fleet);
            self.confirm_deaths(rule, book, fleet);
            fleet.exchange(rule, book);
            if before == (fleet.replicas.clone(), fleet.received) {
                return Some(round);
            }
        }
        None
    }

    /// Performs discovery lookups, which list only the live replicas.
    fn lookup(self, rule: &Rule, book: &mut TransitionCache, fleet: &mut Living) {
        for index in 0..fleet.replicas.len() {
            let view = book.view(fleet.replicas[index]);
            if !view.looked || self.looks_again && view.first.is_none() {
                fleet.step(rule, book, index, Event::Lookup { listed: fleet.slots });
            }
        }
    }

    /// Simulates an operator who confirms deaths with `quotum forget`. Each death is reported once, to a replica that
    /// knows the dead one and is not leaving, because a leaving one might not pass it on. An unused address is reported
    /// to every replica that waits for it, because peers do not pass those on.
    fn confirm_deaths(self, rule: &Rule, book: &mut TransitionCache, fleet: &mut Living) {
        let views: Vec<_> = fleet.replicas.iter().map(|replica| *book.view(*replica)).collect();
        let stay = || views.iter().filter(|view| !view.leaving);
        let known_gone = stay().fold(fleet.proven, |mask, view| mask | view.gone);
        let dead = stay().fold(0, |mask, view| mask | view.knows) & !fleet.lives & !known_gone;
        for life in bits(dead) {
            let knows = |index: &usize| !views[*index].leaving && views[*index].knows & (1 << life) != 0;
            let mut places = 0..views.len();
            let told = if self.reports_to_newest { places.rfind(knows) } else { places.find(knows) };
            fleet.step(rule, book, told.expect("a live replica knows the dead one"), Event::Forget { life });
        }
        fleet.proven |= dead;
        for (index, view) in views.iter().enumerate() {
            for slot in bits(view.unresolved & !fleet.slots) {
                // Check again: an earlier iteration may have let this replica join, after which it may no longer wait
                // for the address.
                if book.view(fleet.replicas[index]).unresolved & (1 << slot) != 0 {
                    fleet.step(rule, book, index, Event::ForgetSlot { slot });
                }
            }
        }
    }
}

/// The live replicas during one recovery.
struct Living {
    replicas: Vec<u32>,
    lives: u8,
    slots: u8,
    /// Each replica's membership message at the start of the recovery. Without retransmission, these are never sent
    /// again.
    initial_messages: Vec<u32>,
    /// For each replica, a bitmask of the peers from which it has received a datagram sent after their discovery
    /// lookup. Its own datagrams acknowledge (echo) those.
    received: [u8; LIVES],
    /// Bitmask of the processes whose death an operator has confirmed.
    proven: u8,
}

impl Living {
    fn new(book: &TransitionCache, living: &[u32]) -> Self {
        let views = || living.iter().map(|replica| book.view(*replica));
        Self {
            replicas: living.to_vec(),
            lives: views().fold(0, |mask, view| mask | 1 << view.life),
            slots: views().fold(0, |mask, view| mask | 1 << view.slot),
            initial_messages: views().map(|view| view.message).collect(),
            received: [0; LIVES],
            proven: 0,
        }
    }

    fn step(&mut self, rule: &Rule, book: &mut TransitionCache, index: usize, event: Event) {
        self.replicas[index] = book.step(rule, self.replicas[index], CALM, event);
    }

    fn broadcast(&mut self, rule: &Rule, book: &mut TransitionCache, event: Event) {
        (0..self.replicas.len()).for_each(|index| self.step(rule, book, index, event));
    }

    /// Delivers each replica's membership message to the peers that it considers alive, and to the discovered addresses
    /// that have not replied. This models the production code's retransmission.
    fn exchange(&mut self, rule: &Rule, book: &mut TransitionCache) {
        let views: Vec<_> = self.replicas.iter().map(|replica| *book.view(*replica)).collect();
        let heard = self.received;
        for (index, from) in views.iter().enumerate() {
            if rule.removed == Removed::Retransmission && from.message == self.initial_messages[index] {
                continue;
            }
            for (other, to) in views.iter().enumerate().filter(|(other, _)| *other != index) {
                let writes = from.knows & !from.gone & (1 << to.life) != 0 || from.unresolved & (1 << to.slot) != 0;
                // With cached discovery, a replica that has joined also contacts every listed address at which it knows
                // no live replica.
                if writes || rule.cached && from.first.is_some() && from.knows & (1 << to.life) == 0 {
                    let echoed = heard[index] & (1 << to.life) != 0;
                    self.step(rule, book, other, Event::Deliver { letter: from.message, echoed });
                    self.received[other] |= u8::from(from.looked) << from.life;
                }
            }
        }
    }

    /// Checks the shares of the first window after recovery: every replica must get one, they must add up to the limit,
    /// and any replica must be able to collect them all.
    fn in_next_window(&self, rule: &Rule, book: &TransitionCache) -> Outcome {
        let views: Vec<_> = self.replicas.iter().map(|replica| book.view(*replica)).collect();
        let members: Vec<usize> = (0..views.len()).filter(|index| !views[*index].leaving).collect();
        let lives = members.iter().fold(0, |mask, index| mask | 1 << views[*index].life);
        let mut outcome = Outcome::default();
        let mut shares = [0_u64; LIVES];
        for index in &members {
            let Some(taken) = book.takes(rule, self.replicas[*index], NEXT) else {
                outcome.stuck = true;
                continue;
            };
            shares[*index] = u64::from(taken.share);
            outcome.withheld |= taken.counted | 1 << views[*index].life != lives || taken.counted_slots != 0;
        }
        outcome.withheld |= !members.is_empty() && !outcome.stuck && shares.iter().sum::<u64>() != LIMIT;
        // Check that each replica could collect the whole limit. A peer transfers its share only if each considers the
        // other alive.
        let takes_for_alive = |a: usize, b: usize| views[a].knows & !views[a].gone & (1 << views[b].life) != 0;
        for asks in &members {
            let gives =
                |gives: &&usize| *gives == asks || takes_for_alive(*asks, **gives) && takes_for_alive(**gives, *asks);
            outcome.refused |= members.iter().filter(gives).map(|index| shares[*index]).sum::<u64>() != LIMIT;
        }
        outcome
    }
}
