//! Exhaustive check of confirming a death by absence from discovery, on the production roster
//! (docs/internals/algorithm.md section 3 e).
//!
//! A *suspect* is alive throughout. In each round discovery may or may not list it, and it may or may not reach its
//! peers. This covers every reason for absence, including a pod past its `deletionTimestamp`. A *veteran* observes it
//! from the start. A *newcomer* starts in any round and receives the veteran's timers immediately, late or never. A
//! *predecessor* had the suspect's address under another name, and its old frames are replayed.
//!
//! Safety: the suspect takes no share of a window in which an observer has stopped counting it. Liveness: a newcomer
//! that receives a current timer continues it.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use quotum::ledger::{
    Absence, Contact, Directory, Endpoint, Key, LimitId, Quota, ReplicaId, Roster, RosterSettings, Timestamp,
    WindowLength,
};

const ROUNDS: u64 = 6;
const ROUND: Duration = Duration::from_secs(60);
const ABSENT_FOR: Duration = Duration::from_secs(3 * 60);

const SUSPECT: usize = 0;
const VETERAN: usize = 1;
const NEWCOMER: usize = 2;

/// What happens in one step to the absence timers (how long a pod has been missing) that the long-running observer
/// sends to the new pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timers {
    Lost,
    Delivered,
    /// The timers are delayed in the network.
    Delayed,
    /// Previously delayed timers arrive.
    Late,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    listed: bool,
    connected: bool,
    starts_newcomer: bool,
    timers: Timers,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    rosters: Vec<Roster>,
    delayed: Vec<Absence>,
}

struct Search {
    /// How far each replica's clock is ahead, in ms.
    clocks: [i64; 3],
    /// A planted bug: the new pod treats an outdated absence timer from its peer as current.
    ignores_age: bool,
}

#[derive(Debug, Default)]
struct Found {
    states: usize,
    /// Number of states in which the new pod took over a peer's absence timer, so that its timer began before the pod
    /// itself did.
    inherited: usize,
    unsound: usize,
    restarted: usize,
}

fn address(replica: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, replica as u8 + 1], 7_946))
}

fn roster(replica: usize, node: &str, now: Timestamp) -> Roster {
    let slot = Endpoint { node: node.into(), addr: address(replica), exclusive: true };
    let settings = RosterSettings { directory: Directory::Name, absent_for: ABSENT_FOR, ..RosterSettings::default() };
    Roster::new(ReplicaId::new(now, replica as u128 + 1), slot, settings, now)
}

/// Delivers `from`'s membership message to `to`. `echo` is the send time of the last datagram that `from` received from
/// `to`.
fn deliver(from: &Roster, to: &mut Roster, echo: Timestamp, now: Timestamp) {
    to.handle_message(&from.clone().message(), now);
    to.handle_contact(&Contact { from: from.me(), sent_at: now, echo: Some(echo) }, now);
    to.handle_time(now, ROUND, now);
}

fn end_of(suspect: ReplicaId, observer: &Roster) -> Option<Timestamp> {
    observer.everybody().find(|(id, ..)| *id == suspect)?.2
}

impl Search {
    fn now(&self, replica: usize, round: u64) -> Timestamp {
        Timestamp::from_unix_ms((1_000_000 + round) * 60_000 + 10_000u64.wrapping_add_signed(self.clocks[replica]))
    }

    /// Returns the start state, in which the suspect (the pod that may be declared dead) and the veteran (its observer)
    /// have joined, and the last roster of the dead pod that had the suspect's address.
    fn initial(&self) -> (State, Roster) {
        let before = self.now(VETERAN, 0).minus(ROUND);
        let predecessor = roster(SUSPECT, "predecessor", before);
        let mut veteran = roster(VETERAN, "veteran", before);
        deliver(&predecessor, &mut veteran, before, before);
        let rosters = vec![roster(SUSPECT, "suspect", self.now(SUSPECT, 0)), veteran];
        let mut state = State { rosters, delayed: Vec::new() };
        let healthy = Round { listed: true, connected: true, starts_newcomer: false, timers: Timers::Lost };
        (0..2).for_each(|round| self.play(&mut state, &predecessor, round, healthy));
        assert!(state.rosters.iter().all(|roster| roster.first().is_some()), "both have joined");
        (state, predecessor)
    }

    fn play(&self, state: &mut State, predecessor: &Roster, number: u64, round: Round) {
        let now = |replica| self.now(replica, number);
        if round.starts_newcomer {
            state.rosters.push(roster(NEWCOMER, "newcomer", now(NEWCOMER)));
        }
        let replicas = 0..state.rosters.len();
        // Replay the last datagram of the dead pod that had the suspect's address. It acknowledges only the observer's
        // (veteran's) first datagram, so it must not make the suspect look replaced.
        let last_echo = state.rosters[VETERAN].me().started();
        deliver(predecessor, &mut state.rosters[VETERAN], last_echo, now(VETERAN));
        for _ in 0..2 {
            for (from, to) in replicas.clone().flat_map(|from| replicas.clone().map(move |to| (from, to))) {
                if from != to && (round.connected || (from != SUSPECT && to != SUSPECT)) {
                    deliver(&state.rosters[from].clone(), &mut state.rosters[to], now(to), now(to));
                }
            }
            self.lookup(state, number, round);
        }
        let current = state.rosters[VETERAN].absences(now(VETERAN));
        let mut arriving = match round.timers {
            Timers::Lost => Vec::new(),
            Timers::Delivered => current,
            Timers::Delayed => {
                state.delayed = current;
                Vec::new()
            }
            Timers::Late => std::mem::take(&mut state.delayed),
        };
        for absence in &mut arriving {
            // Absence timers are republished twice a second, so a current one soon extends to the new pod's present
            // despite clock skew. Model that by extending it directly.
            if round.timers == Timers::Delivered || self.ignores_age {
                absence.until = absence.until.max(now(NEWCOMER));
            }
            state.rosters.iter_mut().skip(NEWCOMER).for_each(|newcomer| newcomer.handle_absence(absence));
        }
        self.lookup(state, number, round);
    }

    fn lookup(&self, state: &mut State, number: u64, round: Round) {
        let listed = (0..state.rosters.len()).filter(|replica| *replica != SUSPECT || round.listed);
        let listed: Vec<SocketAddr> = listed.map(address).collect();
        for (replica, roster) in state.rosters.iter_mut().enumerate() {
            roster.handle_listing(&listed, self.now(replica, number));
            roster.handle_time(self.now(replica, number), ROUND, self.now(replica, number));
        }
    }

    /// Returns whether a live pod was wrongly declared dead: it would take a share of the next window, although an
    /// observer no longer counts it there.
    fn is_unsound(&self, state: &State, round: u64) -> bool {
        let key = Key { limit: LimitId::of("gpt"), quota: Quota::tokens(4).per_minute() };
        let now = self.now(SUSPECT, round);
        let window = WindowLength::MINUTE.window_at(now.plus(ROUND));
        let mut suspect = state.rosters[SUSPECT].clone();
        let mut ends = state.rosters[VETERAN..].iter().filter_map(|observer| end_of(suspect.me(), observer));
        ends.any(|end| end <= window.start()) && suspect.freeze(&key, window, now).is_some()
    }

    fn run(&self) -> Found {
        let (initial, predecessor) = self.initial();
        let suspect = initial.rosters[SUSPECT].me();
        let mut found = Found::default();
        let mut states = HashSet::from([initial]);
        for number in 2..2 + ROUNDS {
            let mut next = HashSet::new();
            for state in &states {
                for round in rounds(state) {
                    let mut state = state.clone();
                    self.play(&mut state, &predecessor, number, round);
                    found.unsound += usize::from(self.is_unsound(&state, number));
                    if let Some(newcomer) = state.rosters.get(NEWCOMER) {
                        let now = self.now(NEWCOMER, number);
                        let since = |roster: &Roster| {
                            roster.absences(now).iter().find(|timer| timer.replica == suspect).map(|timer| timer.since)
                        };
                        let (own, veterans) = (since(newcomer), since(&state.rosters[VETERAN]));
                        found.inherited += usize::from(own.is_some_and(|own| own < newcomer.me().started()));
                        let lags = own.zip(veterans).is_some_and(|(own, veterans)| own.since(veterans) >= ROUND / 2);
                        found.restarted += usize::from(round.timers == Timers::Delivered && lags);
                    }
                    next.insert(state);
                }
            }
            found.states += next.len();
            states = next;
        }
        found
    }
}

/// Returns every combination of events for the next step: whether the suspect is listed and reachable, whether the
/// newcomer starts, and how the veteran's timers are delivered.
fn rounds(state: &State) -> Vec<Round> {
    let has_newcomer = state.rosters.len() > NEWCOMER;
    let mut rounds = Vec::new();
    for (listed, connected) in [(true, true), (true, false), (false, true), (false, false)] {
        for starts_newcomer in [false, true].into_iter().filter(|starts| !(*starts && has_newcomer)) {
            let timers = [Timers::Lost, Timers::Delivered, Timers::Delayed, Timers::Late];
            rounds.extend(timers.map(|timers| Round { listed, connected, starts_newcomer, timers }));
        }
    }
    rounds
}

#[test]
fn live_replica_is_fenced_before_any_timer_declares_it_dead() {
    for clocks in [[-2_000, -2_000, 2_000], [2_000, 2_000, -2_000]] {
        let found = Search { clocks, ignores_age: false }.run();
        println!("absence: {found:?}");
        assert_eq!((found.unsound, found.restarted), (0, 0), "{found:?}");
        assert!(found.inherited > 0, "{found:?}");
    }
}

#[test]
fn stale_inherited_timer_declares_live_replica_dead() {
    assert!(Search { clocks: [0; 3], ignores_age: true }.run().unsound > 0);
}
