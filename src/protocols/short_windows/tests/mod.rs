//! A test fleet whose messages can be lost, duplicated and reordered, with an oracle that checks total usage.

mod figures;
mod light;
mod model;
mod outside;
mod prefetch;
mod raises;
mod schedules;
mod spread;
mod takeover;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::{Accounts, Admission, Charge, RejectReason, Request, Ticket};
use crate::membership::roster::{Leaving, Seats, Snapshot};
use crate::message::ReplicaId;
use crate::message::caller_update::CallerUpdate;
use crate::quota::{CallerId, Key, LimitId, Quota, Timestamp, WindowLength};
use crate::wallet::CallerWallet;

/// One-second windows, so that a test spans many of them.
const WINDOW: u64 = 1_000;
const BEGIN: u64 = 1_000_000;
const NEVER: Timestamp = Timestamp::NEVER;
const WAIT: Duration = Duration::from_millis(250);

/// One replica, dead or alive.
struct Replica {
    id: ReplicaId,
    accounts: Accounts,
    /// How far its clock is ahead, in ms.
    ahead: i64,
    /// It takes shares of windows that start from `first` on and before `end`.
    first: Timestamp,
    end: Timestamp,
    lives: bool,
    /// Set once it leaves. `seats` records the leaving replicas whose shares of callers' limits it has taken over.
    leaving: Option<Arc<Leaving>>,
    seats: Arc<Seats>,
}

/// A reservation that may still be settled.
#[derive(Clone, Copy, Debug)]
struct Held {
    replica: usize,
    caller: CallerId,
    start: Timestamp,
    amount: u64,
}

struct World {
    at: u64,
    limit: u64,
    replicas: Vec<Replica>,
    /// Messages in flight.
    messages: Vec<(usize, ReplicaId, CallerUpdate)>,
    /// Pairs of replicas that are partitioned from each other.
    partitions: Vec<(usize, usize)>,
    /// The views of replicas that disagree with the others about the members.
    views: BTreeMap<usize, Snapshot>,
    queued: BTreeMap<(usize, Ticket), (CallerId, u64)>,
    /// The lock-free counters of the caller handles that the test keeps, by replica and caller.
    wallets: BTreeMap<(usize, CallerId), Arc<CallerWallet>>,
    held: Vec<Held>,
    /// The oracle: reserved and not refunded, by window and caller, over all replicas including dead ones. Negative if
    /// external refunds exceeded the charges.
    used: BTreeMap<(Timestamp, CallerId), i64>,
    decided: Vec<Result<(), RejectReason>>,
    /// Whether replicas prefetch the whole limit of light callers too.
    prefetches_all: bool,
}

impl World {
    fn new(replicas: usize, limit: u64) -> Self {
        let (at, mail, cut, held, decided) = (BEGIN, Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let (parked, wallets, used) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut world = Self {
            at,
            limit,
            replicas: Vec::new(),
            messages: mail,
            partitions: cut,
            views: BTreeMap::new(),
            queued: parked,
            wallets,
            held,
            used,
            decided,
            prefetches_all: false,
        };
        (0..replicas).for_each(|_| world.join(Timestamp::ZERO, 0));
        world
    }

    fn join(&mut self, first: Timestamp, ahead: i64) {
        let id = ReplicaId::from_bits(self.replicas.len() as u128 + 1);
        let quota = Quota::tokens(self.limit).per(Duration::from_millis(WINDOW));
        let accounts = Accounts::new(Key { limit: LimitId::of("test"), quota }, 100, CallerId::from_bits(0));
        let (leaving, seats) = (None, Arc::default());
        self.replicas.push(Replica { id, accounts, ahead, first, end: NEVER, lives: true, leaving, seats });
    }

    fn now(&self, replica: usize) -> Timestamp {
        Timestamp::from_unix_ms(self.at.saturating_add_signed(self.replicas[replica].ahead))
    }

    /// Returns one replica's view of the membership. Each peer is a member for all windows in which it may take a
    /// share, and one before.
    fn fleet(&self, me: usize) -> Snapshot {
        if let Some(view) = self.views.get(&me) {
            return view.clone();
        }

        let Replica { id, first, end, .. } = self.replicas[me];
        let heirs = self
            .replicas
            .iter()
            .flat_map(|heir| heir.seats.values().flat_map(|seats| seats.values()).map(|seat| (seat.replica, heir.id)));
        let heirs = heirs.collect();
        let others = self.replicas.iter().enumerate().filter(|(other, _)| *other != me);
        let others = others.map(|(other, replica)| {
            let is_cut = self.partitions.contains(&(me.min(other), me.max(other)));
            (replica.id, replica.first.minus(Duration::from_millis(WINDOW)), replica.end, replica.lives && !is_cut)
        });
        let answers: BTreeMap<ReplicaId, bool> = others.clone().map(|(id, .., answers)| (id, answers)).collect();
        let mut fleet = Snapshot::for_test((id, first, end), others);
        fleet.set_contacts(|id| answers.get(&id) == Some(&true), &heirs);
        fleet.inherit(Arc::clone(&self.replicas[me].seats), self.replicas[me].leaving.clone());
        fleet
    }

    /// Runs `act` on a replica, and collects the resulting messages and decisions.
    fn on<R>(&mut self, replica: usize, act: impl FnOnce(&mut Accounts, &Snapshot, Timestamp) -> R) -> R {
        let (fleet, now) = (self.fleet(replica), self.now(replica));
        let accounts = &mut self.replicas[replica].accounts;
        let result = act(accounts, &fleet, now);
        let sent = [accounts.take_deferred(), accounts.take_totals()].concat();
        let decided = accounts.take_decided();
        self.messages.extend(sent.into_iter().map(|(to, totals)| (replica, to, totals)));
        for (ticket, decision) in decided {
            let (caller, amount) = self.queued.remove(&(replica, ticket)).expect("the request was queued");
            if decision.is_ok() {
                self.hold(Held { replica, caller, start: ticket.start, amount });
            }
            self.decided.push(decision);
        }
        result
    }

    fn hold(&mut self, held: Held) {
        let used = self.used.entry((held.start, held.caller)).or_default();
        *used += held.amount as i64;
        assert!(*used <= self.limit as i64, "{used} of {} reserved in {:?}", self.limit, held.start);
        self.held.push(held);
    }

    fn request(&mut self, replica: usize, caller: u128, amount: u64, wait: Duration) -> Admission {
        let (caller, limit) = (CallerId::from_bits(caller), self.limit);
        if let Some(start) = self.try_fast_path(replica, caller, amount) {
            self.hold(Held { replica, caller, start, amount });
            return Admission::Admitted(start);
        }
        let request = Request { caller, limit, amount, wait };
        let admission = self.on(replica, |accounts, fleet, now| accounts.admit(request, fleet, now));
        match admission {
            Admission::Admitted(start) => self.hold(Held { replica, caller, start, amount }),
            Admission::Queued(ticket) => {
                self.queued.insert((replica, ticket), (caller, amount));
            }
            Admission::Denied(_) => {}
        }
        admission
    }

    /// Tries to reserve without contacting a peer. Even amounts go through a kept handle's lock-free wallet. Odd
    /// amounts act like a new handle and use the account directly.
    fn try_fast_path(&mut self, replica: usize, caller: CallerId, amount: u64) -> Option<Timestamp> {
        let now = self.now(replica);
        let wallet = amount
            .is_multiple_of(2)
            .then(|| &*self.wallets.entry((replica, caller)).or_insert_with(|| Arc::new(CallerWallet::new())));
        if let Some(start) = wallet.and_then(|wallet| wallet.take_now(now, amount)) {
            return Some(start);
        }
        self.replicas[replica].accounts.take(caller, self.limit, amount, wallet, now)
    }

    /// Settles a reservation, on the replica that made it, with a usage of at most the reserved amount.
    fn settle(&mut self, index: usize, used: u64) {
        let Held { replica, caller, start, amount } = self.held.swap_remove(index);
        if !self.replicas[replica].lives {
            return;
        }
        let used = used.min(amount);
        *self.used.get_mut(&(start, caller)).unwrap() -= (amount - used) as i64;
        let wallet = self.wallets.get(&(replica, caller));
        if wallet.is_some_and(|wallet| wallet.put(start, amount - used)) {
            return;
        }
        let charge = Charge { caller, start, reserved: amount, used };
        self.on(replica, |accounts, fleet, now| accounts.settle(charge, fleet, now));
    }

    /// Applies a refund as an external system such as Envoy would: at any replica, whether or not it was charged.
    fn give_back(&mut self, replica: usize, caller: u128, amount: u64) {
        let (caller, limit) = (CallerId::from_bits(caller), self.limit);
        let start = self.now(replica).unix_ms() / WINDOW * WINDOW;
        *self.used.entry((Timestamp::from_unix_ms(start), caller)).or_default() -= amount as i64;
        self.on(replica, |accounts, fleet, now| accounts.give_back(caller, limit, amount, fleet, now));
    }

    fn deliver(&mut self, index: usize) {
        let (from, to, totals) = self.messages.remove(index);
        let from_id = self.replicas[from].id;
        let Some(to) = self.replicas.iter().position(|replica| replica.id == to && replica.lives) else { return };
        if !self.partitions.contains(&(from.min(to), from.max(to))) {
            self.on(to, |accounts, fleet, now| accounts.handle(from_id, &totals, fleet, now));
        }
    }

    /// Delivers everything, in order.
    fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            if self.messages.is_empty() {
                return;
            }
            self.deliver(0);
        }
        panic!("the replicas never stopped sending messages");
    }

    fn wait(&mut self, ms: u64) {
        self.at += ms;
        for replica in 0..self.replicas.len() {
            if self.replicas[replica].lives {
                self.on(replica, |accounts, fleet, now| accounts.handle_timeout(fleet, now));
                self.hand_over(replica, 3);
                self.prefetch(replica);
            }
        }
    }

    fn prefetch(&mut self, replica: usize) {
        let prefetches_all = self.prefetches_all;
        self.on(replica, |accounts, fleet, now| {
            let next = WindowLength::SECOND.window_at(now.plus(Duration::from_millis(WINDOW)));
            let mut regulars = accounts.take_sticky_callers(next, &mut 100, now);
            regulars.iter_mut().for_each(|sticky| sticky.is_light &= !prefetches_all);
            accounts.prefetch(&regulars, next, fleet);
        });
    }

    /// Starts a replica's departure, with `heir` as its successor. It takes no share of later windows, except one that
    /// starts within a quarter of a window by its own clock, because it may have taken that share already.
    fn leave(&mut self, replica: usize, heir: usize) {
        let last = self.now(replica).plus(Duration::from_millis(WINDOW / 4)).unix_ms() / WINDOW * WINDOW;
        self.replicas[replica].end = self.replicas[replica].end.min(Timestamp::from_unix_ms(last + WINDOW));
        let may_inherit = self.replicas[heir].lives && self.replicas[heir].leaving.is_none() && heir != replica;
        if self.replicas[replica].leaving.is_some() || !may_inherit {
            return;
        }
        let (id, heir_id) = (self.replicas[replica].id, self.replicas[heir].id);
        let leaving = self.fleet(replica).leave_to(heir_id, Timestamp::ZERO);
        let seats = leaving.assignments.iter().map(|it| (it.seat.number, Arc::clone(&it.seat))).collect();
        Arc::make_mut(&mut self.replicas[heir].seats).insert(id, seats);
        self.replicas[replica].leaving = Some(Arc::new(leaving));
    }

    /// Sends up to `room` callers to a leaving replica's successor. Returns whether that has received all callers.
    fn hand_over(&mut self, replica: usize, mut room: usize) -> bool {
        self.on(replica, |accounts, fleet, now| accounts.hand_over(fleet, &mut room, now))
    }

    /// Stops a replica, whether or not it has left gracefully.
    fn end(&mut self, replica: usize) {
        self.leave(replica, replica);
        self.replicas[replica].lives = false;
        self.queued.retain(|(at, _), _| *at != replica);
    }

    /// Makes a replica leave gracefully, handing off to the most recently started one.
    fn replace(&mut self, replica: usize) {
        let heir = (0..self.replicas.len()).rfind(|other| self.replicas[*other].lives && *other != replica);
        self.leave(replica, heir.expect("another replica is alive"));
        while !self.hand_over(replica, usize::MAX) {
            self.deliver_all();
            self.at += 1;
        }
        self.end(replica);
    }

    /// Returns the replicas in a caller's rendezvous order, primary first.
    fn order(&self, caller: u128) -> Vec<usize> {
        let caller = CallerId::from_bits(caller);
        let mut left: Vec<usize> = (0..self.replicas.len()).collect();
        let mut order = Vec::new();
        while !left.is_empty() {
            let others = left[1..].iter().map(|other| (self.replicas[*other].id, Timestamp::ZERO, NEVER, true));
            let home = Snapshot::for_test((self.replicas[left[0]].id, Timestamp::ZERO, NEVER), others)
                .primary(caller, Timestamp::ZERO);
            let index = left.iter().position(|replica| self.replicas[*replica].id == home).unwrap();
            order.push(left.remove(index));
        }
        order
    }
}

#[test]
fn caller_on_one_pod_gets_its_whole_limit_after_two_waits() {
    let mut world = World::new(5, 100);
    let last = world.order(7)[4];
    let mut waits = 0;
    for _ in 0..10 {
        if matches!(world.request(last, 7, 10, WAIT), Admission::Queued(_)) {
            waits += 1;
            world.deliver_all();
        }
    }
    assert_eq!((world.held.len(), waits), (10, 2), "one wait for the primary's half, and one for the other half");
    assert!(matches!(world.request(last, 7, 1, WAIT), Admission::Queued(_)));
    world.deliver_all();
    assert_eq!(world.decided.pop(), Some(Err(RejectReason::Exhausted)));
    // The primary's rejection is cached, so the next request is rejected without a message.
    assert_eq!(world.request(last, 7, 1, WAIT), Admission::Denied(RejectReason::Exhausted));
    world.wait(WINDOW);
    assert!(matches!(world.request(last, 7, 60, WAIT), Admission::Queued(_)));
    world.deliver_all();
    assert_eq!(world.decided.pop(), Some(Ok(())), "a request larger than either half is admitted");
}

#[test]
fn request_is_served_while_replicas_take_each_other_for_the_primary_in_a_circle() {
    for size in 2..=4 {
        let mut world = World::new(size + 2, 100);
        let circle = world.order(7).split_off(2);
        let next_window = Timestamp::from_unix_ms(BEGIN + WINDOW);
        for (me, next) in circle.iter().zip(circle.iter().cycle().skip(1)) {
            // Each counts only the next one as a member of the running window.
            let others = world.replicas.iter().enumerate().filter(|(other, _)| other != me);
            let others = others.map(|(other, replica)| {
                (replica.id, if other == *next { Timestamp::ZERO } else { next_window }, NEVER, true)
            });
            world.views.insert(*me, Snapshot::for_test((world.replicas[*me].id, next_window, NEVER), others));
        }

        assert!(matches!(world.request(circle[0], 7, 60, WAIT), Admission::Queued(_)));
        for _ in 0..WAIT.as_millis() {
            world.deliver_all();
            world.wait(1);
        }
        assert_eq!(world.decided, [Ok(())], "a circle of {size}");
    }
}

#[test]
fn unused_rights_move_to_other_replicas() {
    let mut world = World::new(4, 100);
    let order = world.order(7);
    for (replica, amount) in [(order[3], 10), (order[2], 60), (order[3], 10), (order[0], 10), (order[1], 10)] {
        world.request(replica, 7, amount, WAIT);
        world.deliver_all();
    }
    assert_eq!(world.held.len(), 5, "{:?}", world.decided);
}

#[test]
fn refunds_can_be_spent_on_other_replicas() {
    let mut world = World::new(4, 100);
    let order = world.order(7);
    for replica in [order[3], order[2]] {
        world.request(replica, 7, 50, WAIT);
        world.deliver_all();
    }
    assert_eq!(world.held.len(), 2);
    world.settle(0, 5);
    world.settle(0, 5);
    world.deliver_all();
    world.request(order[1], 7, 90, WAIT);
    world.deliver_all();
    assert_eq!(world.decided.pop(), Some(Ok(())));
}

#[test]
fn lost_transfer_is_resent_not_repeated() {
    let mut world = World::new(3, 100);
    let order = world.order(7);
    world.request(order[2], 7, 40, WAIT);
    world.deliver(0); // the rights request
    assert_eq!(world.messages.len(), 1);
    world.messages.clear(); // the transfer
    world.wait(20);
    world.deliver_all();
    assert_eq!(world.decided, [Ok(())]);
    // No rights were lost, so the rest of the limit can be spent.
    world.request(order[2], 7, 60, WAIT);
    world.deliver_all();
    assert_eq!(world.decided, [Ok(()), Ok(())]);
}

#[test]
fn second_holder_serves_its_half_when_the_primary_is_unreachable() {
    let mut world = World::new(3, 100);
    let order = world.order(7);
    world.end(order[0]);
    world.replicas[order[0]].end = NEVER; // not confirmed dead
    for amount in [50, 1] {
        world.request(order[2], 7, amount, WAIT);
        world.deliver_all();
    }
    assert_eq!(world.decided, [Ok(()), Err(RejectReason::Exhausted)]);
}

#[test]
fn leaving_replica_hands_off_unused_rights() {
    for leaver in 0..3 {
        let mut world = World::new(3, 100);
        let order = world.order(7);
        world.request(order[leaver], 7, 60, WAIT);
        world.deliver_all();
        world.settle(0, 10);
        world.deliver_all();
        world.replace(order[leaver]);
        world.deliver_all();
        world.request(order[(leaver + 1) % 3], 7, 90, WAIT);
        world.deliver_all();
        assert_eq!((world.held.len(), world.decided.last()), (1, Some(&Ok(()))), "{leaver}");
    }
}

/// Every replica is replaced twice within one window.
#[test]
fn new_callers_have_their_limit_after_all_replicas_were_replaced() {
    let mut world = World::new(3, 100);
    for caller in 0..20 {
        world.request(caller % 3, caller as u128, 30, WAIT);
        world.deliver_all();
    }
    for _ in 0..2 {
        for replica in 0..world.replicas.len() {
            if world.replicas[replica].lives {
                world.join(Timestamp::from_unix_ms(BEGIN + 4 * WINDOW), 0);
                world.replace(replica);
            }
        }
    }
    assert!(world.at < BEGIN + WINDOW && world.replicas.len() == 9, "{}", world.at - BEGIN);
    for caller in 0..90 {
        let left = if caller < 20 { 70 } else { 100 };
        for (amount, decision) in [(left, Ok(())), (1, Err(RejectReason::Exhausted))] {
            let asked = 6 + caller % 3;
            match world.request(asked, caller as u128, amount, WAIT) {
                Admission::Admitted(_) => assert_eq!(decision, Ok(()), "{caller}"),
                Admission::Denied(no) => assert_eq!(decision, Err(no), "{caller}"),
                Admission::Queued(_) => {
                    world.deliver_all();
                    assert_eq!(world.decided.pop(), Some(decision), "{caller}");
                }
            }
        }
    }
}

#[test]
fn quota_fetched_after_the_handoff_does_not_leave_with_the_replica() {
    for (replicas, is_listed, caller) in [1, 2, 3].into_iter().flat_map(|it| (0..8).map(move |n| (it, n < 4, n))) {
        let mut world = World::new(replicas, 100);
        if is_listed {
            world.request(0, caller, 1, WAIT);
            world.deliver_all();
        }
        world.join(Timestamp::from_unix_ms(BEGIN + 4 * WINDOW), 0);
        world.leave(0, replicas);
        while !world.hand_over(0, usize::MAX) {
            world.deliver_all();
        }
        world.request(0, caller, 1, WAIT);
        world.deliver_all();
        world.end(0);
        let used = |world: &World| world.held.iter().map(|held| held.amount).sum::<u64>();
        world.request(replicas, caller, 100 - used(&world), WAIT);
        world.deliver_all();
        assert_eq!(used(&world), 100, "caller {caller} with {replicas} replicas");
    }
}

#[test]
fn refund_after_a_rejection_does_not_leave_with_the_replica() {
    // An even amount is refunded through the lock-free wallet.
    for (replicas, reserved) in [1, 2, 3].into_iter().flat_map(|it| [(it, 99), (it, 100)]) {
        let mut world = World::new(replicas, reserved).reporting();
        world.request(0, 7, reserved, WAIT);
        world.deliver_all();
        world.join(Timestamp::from_unix_ms(BEGIN + 4 * WINDOW), 0);
        world.leave(0, replicas);
        while !world.hand_over(0, usize::MAX) {
            world.deliver_all();
        }

        world.request(0, 7, 2, WAIT);
        world.deliver_all();
        world.settle(0, 10);
        world.deliver_all();
        world.end(0);

        world.request(replicas, 7, reserved - 10, WAIT);
        world.deliver_all();
        assert_eq!(world.held.len(), 1, "{reserved} reserved with {replicas} replicas");
    }
}

#[test]
fn incomplete_handoff_allocates_no_shares() {
    let mut world = World::new(1, 100);
    for caller in 0..10 {
        world.request(0, caller, 1, WAIT);
    }
    world.join(Timestamp::from_unix_ms(BEGIN + 4 * WINDOW), 0);
    world.leave(0, 1);
    world.hand_over(0, usize::MAX);
    let lost = world.messages.remove(3);
    world.deliver_all();
    assert!(!world.hand_over(0, 0), "the handoff is incomplete");
    world.end(0);
    let asks = |world: &mut World, caller| {
        world.request(1, caller, 1, WAIT);
        world.deliver_all();
        world.held.last().is_some_and(|held| held.replica == 1 && held.caller == CallerId::from_bits(caller))
    };
    assert!(asks(&mut world, 0), "rights that have arrived can be spent");
    assert!(!asks(&mut world, 99), "an unknown caller could be the one whose message was lost");
    world.replicas[0].lives = true;
    world.messages.push(lost);
    world.deliver_all();
    world.at += 50;
    while !world.hand_over(0, usize::MAX) {
        world.deliver_all();
        world.at += 20;
    }
    world.wait(300);
    assert!(asks(&mut world, 98));
}

#[test]
fn request_times_out_without_a_reply() {
    let mut world = World::new(2, 100);
    let order = world.order(7);
    world.request(order[1], 7, 60, WAIT);
    for _ in 0..25 {
        world.messages.clear();
        assert_eq!(world.decided, []);
        world.wait(10);
    }
    assert_eq!(world.decided, [Err(RejectReason::Unanswered)]);
    assert!(world.replicas[order[1]].accounts.poll_timeout().is_none());
}

#[test]
fn duplicated_messages_add_no_rights() {
    let mut world = World::new(3, 100);
    let order = world.order(7);
    world.request(order[2], 7, 30, WAIT);
    world.request(order[1], 7, 10, WAIT);
    let mut said = Vec::new();
    while let Some(message) = world.messages.first().copied() {
        said.push(message);
        world.deliver(0);
    }
    let free = |world: &mut World| -> u64 {
        let left = |replica: &mut Replica| replica.accounts.left(CallerId::from_bits(7), Timestamp::ZERO);
        world.replicas.iter_mut().filter_map(left).map(|left| left.here).sum()
    };
    assert_eq!(free(&mut world), 60);
    world.messages.extend(said);
    world.deliver_all();
    assert_eq!(free(&mut world), 60);
}

#[test]
fn raised_limit_applies_immediately_and_adds_only_the_difference() {
    let mut world = World::new(1, 100);
    world.request(0, 7, 100, WAIT);
    world.limit = 130;
    assert_eq!(world.request(0, 7, 31, WAIT), Admission::Denied(RejectReason::Exhausted));
    assert!(matches!(world.request(0, 7, 30, WAIT), Admission::Admitted(_)));
    // A lower limit neither revokes nor allocates rights.
    world.limit = 20;
    assert_eq!(world.request(0, 7, 1, WAIT), Admission::Denied(RejectReason::Exhausted));
}

#[test]
fn expired_window_is_not_reopened() {
    let mut world = World::new(2, 100);
    let order = world.order(7);
    world.request(order[1], 7, 60, WAIT);
    world.deliver(0);
    let late = std::mem::take(&mut world.messages);
    assert!(!late.is_empty());
    world.wait(WINDOW + 2_000);
    world.messages.clear();
    world.messages.extend(late);
    world.deliver_all();
    assert!(world.held.is_empty());
    // The clock steps back into the expired window.
    world.at -= WINDOW + 2_000;
    let Admission::Admitted(start) = world.request(order[0], 7, 1, WAIT) else {
        panic!("expected the request to be admitted")
    };
    assert!(start.unix_ms() > world.at);
}

#[test]
fn flood_of_new_callers_does_not_displace_existing_ones() {
    let mut world = World::new(1, 100);
    for known in 0..50 {
        assert!(matches!(world.request(0, known, 1, WAIT), Admission::Admitted(_)));
    }
    world.wait(WINDOW);
    let flood =
        (1_000..2_000).filter(|value| world.request(0, *value, 1, WAIT) == Admission::Denied(RejectReason::TooMany));
    assert_eq!(flood.count(), 950, "50 of the 100 slots are reserved for known callers");
    for known in 0..50 {
        assert!(matches!(world.request(0, known, 1, WAIT), Admission::Admitted(_)));
    }
}

#[test]
fn standalone_rights_are_forfeited_on_joining() {
    let mut world = World::new(1, 100);
    world.request(0, 7, 10, WAIT);
    world.replicas[0].accounts.forfeit();
    assert_eq!(world.request(0, 7, 1, WAIT), Admission::Denied(RejectReason::Exhausted));
    world.wait(WINDOW);
    assert!(matches!(world.request(0, 7, 100, WAIT), Admission::Admitted(_)));
}

#[test]
fn overuse_is_covered_by_rights_of_peers() {
    let mut world = World::new(3, 100);
    let order = world.order(7);
    world.request(order[2], 7, 10, WAIT);
    world.request(order[1], 7, 10, WAIT);
    world.deliver_all();
    let Held { caller, start, .. } = world.held[0];
    let charge = Charge { caller, start, reserved: 10, used: 70 };
    world.on(order[2], |accounts, fleet, now| accounts.settle(charge, fleet, now));
    world.deliver_all();
    for (amount, fits) in [(21, Err(RejectReason::Exhausted)), (20, Ok(()))] {
        world.request(order[0], 7, amount, WAIT);
        world.deliver_all();
        let decision = world.decided.pop();
        assert!(decision == Some(fits) || (decision.is_none() && fits.is_ok()), "{amount}: {decision:?}");
    }
}
