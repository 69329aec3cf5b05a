//! An exhaustive model check of the rule, with three pods.
//!
//! Every message that was ever sent can be delivered at any time, to any pod and any number of times, or never. The
//! check runs the real [`Own`] and [`Rows`]. Joining and leaving are reduced to the conditions that `members/` waits
//! for, and `membership.rs` checks that code.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::protocols::long_windows::rule::{Own, Place, Row, Rows};

const PODS: usize = 3;
/// The pod that joins or goes.
const LAST: usize = PODS - 1;

/// How often each event may still happen.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Events {
    spends: u8,
    proposals: u8,
    refunds: u8,
    loans: u8,
    overuses: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    None,
    Join,
    /// The last pod leaves or crashes. Either way, the others get a copy of its final row.
    Go,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    AcceptsEverything,
    ConfirmsAfterOneReply,
    NewcomerDoesNotWait,
    NewcomerDoesNotPull,
    ProposesBeforeAllHaveRemoved,
    ForgetsFinalRow,
}

#[derive(Clone, Debug, Default, Hash)]
struct Pod {
    rows: Rows,
    own: Own,
    /// The id of the open proposal, and the pods that have yet to accept it.
    proposal: Option<(u8, u8)>,
    objections: BTreeSet<Row>,
    counts_last: bool,
    /// It has pending usage from before it counted the newcomer.
    is_unsettled: bool,
    /// What its requests have reserved.
    reserved: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Message {
    Row(Row),
    Proposal { id: u8, row: Row, included: BTreeSet<Row> },
    Accept { id: u8, from: usize },
    Object { id: u8, row: Row },
    Loan { to: usize, row: Row },
}

#[derive(Clone, Debug, Hash)]
struct State {
    pods: [Pod; PODS],
    network: BTreeSet<Message>,
    last_has_share: bool,
    events: Events,
}

struct Model {
    limit: u64,
    change: Change,
    bug: Bug,
}

impl Model {
    fn place(&self, state: &State, pod: usize) -> Place {
        let members = LAST as u64 + u64::from(state.pods[pod].counts_last);
        // The last pod ranks first, so that a change of members moves the remainder.
        let before = (pod as u64 + u64::from(state.pods[pod].counts_last)) % members;
        Place { writer: pod as u64, rank: (pod != LAST || state.last_has_share).then_some((members, before)), parts: 1 }
    }

    fn available(&self, state: &State, pod: usize) -> u64 {
        let Pod { rows, own, .. } = &state.pods[pod];
        own.available(rows, self.place(state, pod), self.limit)
    }

    /// The invariant: the limit holds even if every pod now spends all that it may.
    fn is_safe(&self, state: &State) -> bool {
        let loans = state.network.iter().filter(|message| matches!(message, Message::Loan { .. })).count() as u64;
        (0..PODS).map(|pod| state.pods[pod].reserved + self.available(state, pod)).sum::<u64>() + loans <= self.limit
    }

    /// Returns the number of reachable states, or a state that breaks the invariant.
    fn check(&self, events: Events) -> Result<usize, Box<State>> {
        let mut pods: [Pod; PODS] = Default::default();
        (0..PODS).for_each(|pod| pods[pod].counts_last = pod == LAST || self.change != Change::Join);
        let mut stack =
            vec![State { pods, network: BTreeSet::new(), last_has_share: self.change != Change::Join, events }];
        let mut seen = BTreeSet::new();
        while let Some(state) = stack.pop() {
            if !self.is_safe(&state) {
                return Err(Box::new(state));
            }
            self.successors(&state, &mut |mut next| {
                next.drop_dead_replies();
                let mut hasher = DefaultHasher::new();
                next.hash(&mut hasher);
                if seen.insert(hasher.finish()) {
                    stack.push(next);
                }
            });
        }
        Ok(seen.len())
    }

    fn successors(&self, state: &State, visit: &mut impl FnMut(State)) {
        let mut step = |change: &dyn Fn(&mut State)| {
            let mut next = state.clone();
            change(&mut next);
            visit(next);
        };
        let events = state.events;
        for pod in (0..PODS).filter(|pod| *pod != LAST || state.last_has_share || self.change == Change::Join) {
            let (place, available) = (self.place(state, pod), self.available(state, pod));
            let (me, writer) = (&state.pods[pod], place.writer);
            if events.spends > 0 && available > 0 {
                step(&|next| {
                    let Pod { rows, own, reserved, .. } = &mut next.pods[pod];
                    assert!(own.spend(rows, place, self.limit, available));
                    *reserved += available;
                    next.events.spends -= 1;
                });
            }
            if events.refunds > 0 && me.reserved > 0 {
                step(&|next| {
                    let Pod { rows, own, reserved, .. } = &mut next.pods[pod];
                    own.refund(rows, writer, std::mem::take(reserved));
                    next.network.insert(Message::Row(rows.get(writer)));
                    next.events.refunds -= 1;
                });
            }
            if events.overuses > 0 && me.reserved > 0 {
                step(&|next| {
                    let Pod { rows, own, .. } = &mut next.pods[pod];
                    own.charge(rows, writer, 2);
                    next.events.overuses -= 1;
                });
            }
            for to in (0..PODS).filter(|to| *to != pod && events.loans > 0 && available > 0) {
                step(&|next| {
                    let Pod { rows, own, .. } = &mut next.pods[pod];
                    assert!(own.spend(rows, place, self.limit, 1));
                    next.network.insert(Message::Loan { to, row: rows.get(writer) });
                    next.events.loans -= 1;
                });
            }
            let agree = state.pods[..LAST].iter().all(|other| other.counts_last == me.counts_last);
            let may_propose = agree || self.change == Change::Join || self.bug == Bug::ProposesBeforeAllHaveRemoved;
            if events.proposals > 0 && may_propose && me.proposal.is_none() && me.own.pending(&me.rows, writer) > 0 {
                step(&|next| next.propose(pod, true));
                if me.own.has_proposed() && !me.is_unsettled {
                    step(&|next| next.propose(pod, false));
                }
            }
            for message in &state.network {
                step(&|next| self.deliver(next, pod, message));
            }
            if pod != LAST && self.change == Change::Join && !me.counts_last {
                step(&|next| {
                    let me = &mut next.pods[pod];
                    (me.counts_last, me.proposal, me.is_unsettled) = (true, None, me.own.pending(&me.rows, writer) > 0);
                });
            }
            if self.change == Change::Go && !state.last_has_share && me.counts_last {
                step(&|next| {
                    let row = next.pods[LAST].rows.get(LAST as u64);
                    let me = &mut next.pods[pod];
                    if self.bug != Bug::ForgetsFinalRow {
                        me.rows.merge(Row { unproposed: 0, ..row });
                    }
                    (me.counts_last, me.proposal) = (false, None);
                });
            }
        }
        if self.change == Change::Go && state.last_has_share {
            step(&|next| next.last_has_share = false);
        }
        let is_ready = |pod: &Pod| pod.counts_last && (!pod.is_unsettled || self.bug == Bug::NewcomerDoesNotWait);
        if self.change == Change::Join && !state.last_has_share && state.pods.iter().all(is_ready) {
            step(&|next| {
                for pod in (0..LAST).filter(|_| self.bug != Bug::NewcomerDoesNotPull) {
                    next.pods[LAST].rows.merge(Row { unproposed: 0, ..state.pods[pod].rows.get(pod as u64) });
                }
                next.last_has_share = true;
            });
        }
    }

    fn deliver(&self, state: &mut State, pod: usize, message: &Message) {
        let (place, writer) = (self.place(state, pod), pod as u64);
        let me = &mut state.pods[pod];
        let merge = |me: &mut Pod, row: Row| {
            let is_member = row.writer != LAST as u64 || me.counts_last;
            if row.writer != writer {
                me.rows.merge(Row { unproposed: if is_member { row.unproposed } else { 0 }, ..row });
            }
        };
        match message {
            Message::Row(row) => merge(me, *row),
            Message::Loan { to, row } if *to == pod => {
                merge(me, *row);
                me.own.credit += 1;
                state.network.remove(message);
            }
            Message::Proposal { id, row, included } if row.writer != writer => {
                included.iter().chain([row]).for_each(|row| merge(me, *row));
                let mine = included.iter().find(|row| row.writer == writer).copied();
                if self.bug == Bug::AcceptsEverything || me.own.accepts(&me.rows, place, mine) {
                    state.network.insert(Message::Accept { id: *id, from: pod });
                } else {
                    me.proposal = me.proposal.filter(|_| me.rows.get(writer).unproposed == 0);
                    me.own.propose(&mut me.rows, writer);
                    state.network.insert(Message::Object { id: *id, row: me.rows.get(writer) });
                }
            }
            Message::Accept { id, from } if me.proposal.is_some_and(|(open, _)| open == *id) => {
                me.proposal = me.proposal.map(|(id, awaited)| (id, awaited & !(1 << from)));
                if me.proposal.is_some_and(|(_, awaited)| awaited == 0) || self.bug == Bug::ConfirmsAfterOneReply {
                    me.own.confirm(me.rows.get(writer));
                    (me.proposal, me.is_unsettled) = (None, false);
                    me.objections.clear();
                }
            }
            Message::Object { id, row } if me.proposal.is_some_and(|(open, _)| open == *id) => {
                merge(me, *row);
                me.objections.retain(|old| old.writer != row.writer);
                me.objections.insert(*row);
                me.proposal = None;
            }
            _ => {}
        }
    }
}

impl State {
    /// Proposes all pending usage, or without `raises` only what has been proposed before.
    fn propose(&mut self, pod: usize, raises: bool) {
        self.events.proposals -= 1;
        let (id, me) = (self.events.proposals, &mut self.pods[pod]);
        if raises {
            me.own.propose(&mut me.rows, pod as u64);
        }
        let members = if me.counts_last { 0b111 } else { 0b011 };
        me.proposal = Some((id, members & !(1 << pod)));
        self.network.insert(Message::Proposal { id, row: me.rows.get(pod as u64), included: me.objections.clone() });
    }

    /// Removes the replies that can have no effect any more, so that equivalent states are equal.
    fn drop_dead_replies(&mut self) {
        let awaited = |id: u8| self.pods.iter().find_map(|pod| pod.proposal.filter(|(open, _)| *open == id));
        let is_live = |message: &Message| match message {
            Message::Accept { id, from } => awaited(*id).is_some_and(|(_, pods)| pods & (1 << from) != 0),
            Message::Object { id, .. } => awaited(*id).is_some(),
            _ => true,
        };
        self.network = self.network.iter().filter(|message| is_live(message)).cloned().collect();
    }
}

fn holds(limit: u64, change: Change, events: Events) {
    let states = Model { limit, change, bug: Bug::None }.check(events).unwrap();
    println!("limit {limit}, {change:?}, {events:?}: {states} states");
}

const fn events(spends: u8, proposals: u8) -> Events {
    Events { spends, proposals, refunds: 0, loans: 0, overuses: 0 }
}

#[test]
fn rule_holds_in_short_runs() {
    holds(10, Change::None, events(2, 2));
    holds(10, Change::None, Events { refunds: 1, loans: 1, ..events(1, 1) });
    holds(10, Change::Join, events(1, 2));
    holds(10, Change::Go, events(2, 1));
}

#[test]
#[ignore = "millions of states: run it with .ci/run model"]
fn rule_holds_in_long_runs() {
    for limit in [4, 27] {
        holds(limit, Change::None, events(3, 3));
        holds(limit, Change::None, Events { refunds: 1, ..events(3, 2) });
        holds(limit, Change::None, Events { overuses: 1, ..events(2, 3) });
        holds(limit, Change::None, Events { refunds: 1, loans: 1, ..events(2, 2) });
        holds(limit, Change::Join, Events { refunds: 1, ..events(2, 2) });
        holds(limit, Change::Join, events(2, 3));
        holds(limit, Change::Go, Events { refunds: 1, ..events(2, 2) });
        holds(limit, Change::Go, events(3, 3));
    }
}

#[test]
fn planted_bugs_break_the_rule() {
    for (bug, change, events) in [
        (Bug::AcceptsEverything, Change::None, events(2, 1)),
        (Bug::ConfirmsAfterOneReply, Change::None, events(1, 1)),
        (Bug::NewcomerDoesNotWait, Change::Join, events(2, 0)),
        (Bug::NewcomerDoesNotPull, Change::Join, events(1, 1)),
        (Bug::ProposesBeforeAllHaveRemoved, Change::Go, events(2, 1)),
        (Bug::ForgetsFinalRow, Change::Go, events(1, 0)),
    ] {
        assert!(Model { limit: 27, change, bug }.check(events).is_err(), "{bug:?} was not found");
    }
}
