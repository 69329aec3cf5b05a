//! The accounts of one template's callers, or of a part of them.
//!
//! Knows who waits, whom to ask and when an account may be forgotten. Must not know wakers, locks or
//! how a message travels. The invariant it keeps: an account is forgotten only when nothing opens its
//! window any more, so no share is dealt and no gift counted twice.

mod figures;
mod handoff;
mod outside;
mod prefetch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::figures::Figures;
use super::account::{Account, No};
use super::queue::{Parked, Queue, Ticket};
use super::report;
use super::shares::Shares;
use super::table::{Book, Name};
use crate::ledger::{Fleet, Holders, ReplicaId, Say, Shared, Totals};
use crate::quota::{CallerId, EPSILON, Key, Timestamp, Window, WindowId};
use crate::wallet::Till;

/// How long a refusal by the home holds for requests that need as much.
const REFUSED_FOR: Duration = Duration::from_secs(1);

/// See the [file's docs](self).
#[derive(Debug)]
pub(crate) struct Accounts {
    /// The template, with the limit of a caller that has none of its own.
    key: Key,
    /// The most callers of one window.
    most: usize,
    /// The latest instant seen. A clock that steps back opens nothing again.
    now: Timestamp,
    /// The window of that instant.
    running: Window,
    accounts: Book,
    /// Those with requests that wait, or with debt.
    waiting: BTreeMap<Name, Queue>,
    /// The start of the latest window that was asked for ahead.
    asked_ahead: Timestamp,
    shares: Shares,
    outbox: Vec<(ReplicaId, Totals)>,
    /// What may wait for the next datagram to its receiver.
    unhurried: Vec<(ReplicaId, Totals)>,
    decided: Vec<(Ticket, Result<(), No>)>,
    tickets: u64,
    /// What was to be given back from outside, and was not charged as far as is known.
    unplaced: u64,
    /// Whether usage reports are exchanged.
    reports_usage: bool,
}

/// What a reservation becomes when it is settled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Charge {
    pub(crate) caller: CallerId,
    /// The window in which it was reserved.
    pub(crate) start: Timestamp,
    pub(crate) reserved: u64,
    pub(crate) used: u64,
}

/// What a request asks of one caller's limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) caller: CallerId,
    pub(crate) limit: u64,
    pub(crate) amount: u64,
    /// How long it may wait.
    pub(crate) wait: Duration,
}

/// What is left of a caller's limit, by the messages about rights alone.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Left {
    pub(crate) here: u64,
    /// What others had when they last said so.
    pub(crate) elsewhere: u64,
    /// What was used beyond that.
    pub(crate) owed: u64,
}

/// What became of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It is charged in the window that starts then.
    Admitted(Timestamp),
    Parked(Ticket),
    Denied(No),
}

impl Accounts {
    /// `part` stands for all callers that can be in it.
    pub(crate) fn new(key: Key, most: usize, part: CallerId) -> Self {
        Self {
            key,
            most,
            now: Timestamp::ZERO,
            running: key.quota.grid().window_at(Timestamp::ZERO),
            accounts: Book::default(),
            waiting: BTreeMap::new(),
            asked_ahead: Timestamp::ZERO,
            shares: Shares::of(key, part),
            outbox: Vec::new(),
            unhurried: Vec::new(),
            decided: Vec::new(),
            tickets: 0,
            unplaced: 0,
            reports_usage: false,
        }
    }

    // Look.

    /// Returns what is known to be left of a caller's limit, if it has an account.
    pub(crate) fn left(&self, caller: CallerId, now: Timestamp) -> Option<Left> {
        let start = self.window_at(self.now.max(now)).start();
        let name = Name { start, caller };
        let account = self.accounts.get(name)?;
        let owed = account.owed().saturating_add(account.owed_by_others(None));
        Some(Left { here: account.spendable(start), elsewhere: account.elsewhere(), owed })
    }

    // Act.

    /// Has room for so many callers from now on.
    pub(crate) const fn set_most(&mut self, most: usize) {
        self.most = most;
    }

    /// Reserves from what is here: the usual case. The till of a kept handle serves its next requests without this lock.
    #[inline]
    pub(crate) fn take(
        &mut self,
        (caller, limit): (CallerId, u64),
        amount: u64,
        till: Option<&Arc<Till>>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        self.pass(now);
        let start = self.running.start();
        let name = Name { start, caller };
        let account = self.accounts.get_mut(name)?;
        account.name_limit(limit);
        let fits = account.take(amount) || account.take_from_till(start, amount);
        if let Some(till) = till {
            account.adopt(start, till);
        }
        if !self.waiting.contains_key(&name) {
            account.fill_till(self.running);
        }
        fits.then_some(start)
    }

    /// Reserves, or parks the request and asks.
    pub(crate) fn admit(&mut self, request: Request, fleet: &Fleet, now: Timestamp) -> Admission {
        let Request { caller, limit, amount, wait } = request;
        let now = self.advance(now);
        let name = Name { start: self.window_at(now).start(), caller };
        if !self.open(name, limit, fleet) {
            return Admission::Denied(No::TooMany);
        }
        let Some(account) = self.accounts.get_mut(name) else { return Admission::Denied(No::TooMany) };
        account.empty_till(name.start);
        account.name_limit(limit);
        if account.take(amount) {
            self.fill_till(name);
            return Admission::Admitted(name.start);
        }
        if let Some(why) = account.is_refused(amount, now) {
            self.fill_till(name);
            return Admission::Denied(why);
        }
        self.tickets += 1;
        let ticket = Ticket { start: name.start, number: self.tickets };
        let queue = self.waiting.entry(name).or_insert_with(|| Queue::new(now));
        queue.parked.push(Parked { ticket, amount, until: now.plus(wait) });
        self.serve(name, None, false, fleet);
        self.fill_till(name);
        let place = self.decided.iter().position(|(decided, _)| *decided == ticket);
        match place.map(|place| self.decided.swap_remove(place).1) {
            Some(Ok(())) => Admission::Admitted(ticket.start),
            Some(Err(no)) => Admission::Denied(no),
            None if wait.is_zero() => {
                // It does not wait, and what was asked for comes for the next one.
                self.cancel(caller, ticket);
                Admission::Denied(No::Unanswered)
            }
            None => Admission::Parked(ticket),
        }
    }

    /// Forgets a parked request.
    pub(crate) fn cancel(&mut self, caller: CallerId, ticket: Ticket) {
        let name = Name { start: ticket.start, caller };
        if let Some(queue) = self.waiting.get_mut(&name) {
            queue.parked.retain(|parked| parked.ticket != ticket);
            if queue.parked.is_empty() && self.accounts.get(name).is_none_or(|account| account.owed() == 0) {
                self.waiting.remove(&name);
            }
        }
    }

    /// Replaces what was reserved in a window by what was used. Once the window is forgotten nothing changes.
    pub(crate) fn settle(&mut self, charge: Charge, fleet: &Fleet, now: Timestamp) {
        let Charge { caller, start, reserved, used } = charge;
        self.advance(now);
        let name = Name { start, caller };
        let Some(account) = self.accounts.get_mut(name) else { return };
        account.empty_till(start);
        account.settle(reserved, used);
        let waits = self.waiting.contains_key(&name) || account.others.iter().any(|other| other.need > 0);
        if waits || account.owed() > 0 {
            self.serve(name, None, false, fleet);
        } else if account.is_shared {
            // The home had enough for two more such requests, and has not asked back since.
            let may_wait = account.left / 2 >= reserved && !account.is_collected;
            let told = self.outbox.len();
            self.hand_back(name, reserved.saturating_sub(used), fleet);
            if may_wait {
                self.unhurried.extend(self.outbox.drain(told..));
            }
        }
        self.fill_till(name);
    }

    /// Gives up what was owned alone: in a fleet these windows are dealt anew, and not to this replica.
    pub(crate) fn forfeit(&mut self) {
        for (start, account) in self.accounts.all_mut() {
            account.empty_till(start);
            account.forfeit();
        }
    }

    // Handle.

    /// Takes what another replica says of a caller.
    pub(crate) fn handle(&mut self, from: ReplicaId, totals: &Totals, fleet: &Fleet, now: Timestamp) {
        let now = self.advance(now);
        let start = totals.window.start();
        let window = self.window_at(start);
        if window.start() != start || now < window.opens() || now >= window.end().plus(EPSILON) {
            return;
        }
        let name = Name { start, caller: totals.caller };
        if let Some(report) = report::decode(totals) {
            if self.reports_usage && self.open(name, totals.key.quota.amount(), fleet) {
                self.hear_usage(from, name, report, fleet);
            }
            return;
        }
        match totals.say {
            Say::HandedOver { callers, seats } => return self.hear_handed_over(from, name, (callers, seats), fleet),
            Say::Received { callers } => return self.hear_received(start, callers),
            _ => {}
        }
        if !self.open(name, totals.key.quota.amount(), fleet) {
            if let Say::Ask { .. } = totals.say {
                self.outbox.push((from, Totals { given: 0, had: 0, owed: 0, say: Say::Full, ..*totals }));
            }
            return;
        }
        let Some(account) = self.accounts.get_mut(name) else { return };
        account.empty_till(start);
        let place = account.place_of(from);
        account.others[place].is_heard |= !matches!(totals.say, Say::Recall | Say::Unplaced { .. } | Say::Full);
        let unknown = account.hear(place, totals.given, totals.had);
        account.others[place].owed = totals.owed;
        let (mut denied, mut again) = (None, false);
        match totals.say {
            Say::Ask { need, want } => {
                // Two that take one another for the home, as one of them leaves, would ask without end.
                let basis = fleet.basis(&self.key, start);
                again = account.others[place].need > 0 && fleet.home(name.caller, basis) != from;
                account.wait_for(place, need.saturating_sub(unknown), want.saturating_sub(unknown));
                if unknown >= need {
                    // A gift was lost, or is on its way: it is told again, and not given again.
                    let say = Say::Give { left: account.known(), denied: 0, alone: !account.is_crowded() };
                    self.tell(name, place, say, fleet);
                }
            }
            Say::Recall => {
                (account.is_shared, account.is_collected) = (true, true);
                let waits = self.waiting.get(&name).is_some_and(|queue| !queue.parked.is_empty());
                let gift = match self.shares.holders {
                    _ if waits => 0,
                    Holders::Two => u64::MAX,
                    Holders::All => account.free().div_ceil(2),
                };
                account.give(place, gift);
                let left = if waits { 0 } else { account.free() };
                self.tell(name, place, Say::Return { left }, fleet);
            }
            Say::Give { left, denied: least, alone } => {
                account.others[place].asked_at = None;
                (account.left, account.is_shared) = (left, !alone);
                if let Some(reports) = &mut account.reports {
                    reports.came_with_rights = true;
                }
                denied = (least > 0).then_some((least, No::Exhausted));
            }
            Say::Full => {
                account.others[place].asked_at = None;
                denied = Some((1, No::TooMany));
            }
            Say::Unplaced { total, asked } => self.hear_unplaced(name, place, (total, asked), fleet),
            Say::HandOver => account.others[place].is_handed_over = true,
            Say::HandedOver { .. } | Say::Received { .. } => {}
            Say::Return { left } => {
                let other = &mut account.others[place];
                // A refund that comes by itself says nothing of the other share.
                account.is_collected |= other.asked_at.is_some();
                (other.asked_at, other.holds) = (None, left > 0 || unknown > 0);
            }
        }
        if let Some((least, why)) = denied
            && let Some(account) = self.accounts.get_mut(name)
        {
            account.refuse_until(least, why, now.plus(REFUSED_FOR));
        }
        self.serve(name, denied, again, fleet);
        self.fill_till(name);
    }

    /// Refuses requests that have waited long enough, and repeats questions.
    pub(crate) fn handle_timeout(&mut self, fleet: &Fleet, now: Timestamp) {
        let now = self.advance(now);
        let names: Vec<Name> = self.waiting.keys().copied().collect();
        for name in names {
            let Some(queue) = self.waiting.get_mut(&name) else { continue };
            let decided = &mut self.decided;
            queue.parked.retain(|parked| {
                let waits = now < parked.until;
                if !waits {
                    decided.push((parked.ticket, Err(No::Unanswered)));
                }
                waits
            });
            if queue.parked.is_empty() && self.accounts.get(name).is_none_or(|account| account.owed() == 0) {
                self.waiting.remove(&name);
            } else if now >= queue.again {
                queue.pause *= 2;
                queue.again = now.plus(queue.pause);
                self.serve(name, None, true, fleet);
            }
        }
    }

    /// Refuses all that wait: nobody brings answers any more.
    pub(crate) fn end_waiting(&mut self) {
        let parked = std::mem::take(&mut self.waiting).into_values().flat_map(|queue| queue.parked);
        self.decided.extend(parked.map(|parked| (parked.ticket, Err(No::Unanswered))));
    }

    // Poll.

    /// Returns when [`Accounts::handle_timeout`] has something to do.
    pub(crate) fn poll_timeout(&self) -> Option<Timestamp> {
        let queues = self.waiting.values();
        queues.map(|queue| queue.parked.iter().map(|parked| parked.until).fold(queue.again, Timestamp::min)).min()
    }

    /// Returns what is to be sent.
    pub(crate) fn take_totals(&mut self) -> Vec<(ReplicaId, Totals)> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns what is to be sent within a tick.
    pub(crate) fn take_unhurried(&mut self) -> Vec<(ReplicaId, Totals)> {
        std::mem::take(&mut self.unhurried)
    }

    /// Returns how much could not be given back since this was asked last.
    pub(crate) fn take_unplaced(&mut self) -> u64 {
        std::mem::take(&mut self.unplaced)
    }

    /// Returns the parked requests that were decided.
    pub(crate) fn take_decided(&mut self) -> Vec<(Ticket, Result<(), No>)> {
        std::mem::take(&mut self.decided)
    }

    // Behind the door.

    fn window_at(&self, at: Timestamp) -> Window {
        let is_running = (self.running.start()..self.running.end()).contains(&at);
        if is_running { self.running } else { self.key.quota.grid().window_at(at) }
    }

    fn start_before(&self, start: Timestamp) -> Timestamp {
        self.window_at(start.minus(Duration::from_millis(1))).start()
    }

    /// Lets the time pass until `now`.
    #[inline]
    fn pass(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
        if self.now >= self.running.end() {
            self.running = self.window_at(self.now);
        }
    }

    /// Goes on to `now`, and forgets accounts whose window nobody opens any more: clocks differ by at most epsilon
    /// from true time.
    fn advance(&mut self, now: Timestamp) -> Timestamp {
        self.pass(now);
        while let Some(start) = self.accounts.first() {
            if self.now < self.window_at(start).end().plus(EPSILON) {
                break;
            }
            self.accounts.forget(start);
            while let Some(first) = self.waiting.first_entry().filter(|first| first.key().start <= start) {
                let parked = first.remove().parked.into_iter();
                self.decided.extend(parked.map(|parked| (parked.ticket, Err(No::Unanswered))));
            }
        }
        self.now
    }

    /// Lets a till serve what nobody waits for. A window that is to come or over needs none of that.
    fn fill_till(&mut self, name: Name) {
        if name.start == self.running.start()
            && !self.waiting.contains_key(&name)
            && let Some(account) = self.accounts.get_mut(name)
        {
            account.fill_till(self.running);
        }
    }

    /// Opens an account, unless there is no room, and deals this replica's share.
    fn open(&mut self, name: Name, limit: u64, fleet: &Fleet) -> bool {
        if self.accounts.get(name).is_none() {
            self.accounts.open(name, self.start_before(name.start), self.most);
        }
        let Some(account) = self.accounts.get_mut(name) else { return false };
        account.limit = account.limit.max(limit);
        account.deal(self.shares.share(account, (name.caller, name.start), fleet));
        true
    }

    /// Serves the requests that fit, and asks for what the others need; `again`, if it was asked for before. Those that lack
    /// as much as was `denied`, or more, are refused.
    fn serve(&mut self, name: Name, denied: Option<(u64, No)>, again: bool, fleet: &Fleet) {
        let now = self.now;
        let Some(account) = self.accounts.get_mut(name) else { return };
        let mut queue = self.waiting.remove(&name).unwrap_or_else(|| Queue::new(now));
        account.deal(self.shares.share(account, (name.caller, name.start), fleet));
        let decided = &mut self.decided;
        queue.parked.retain(|parked| {
            let fits = account.take(parked.amount);
            if fits {
                decided.push((parked.ticket, Ok(())));
            }
            !fits
        });
        let mut say = Vec::new();
        for place in 0..account.others.len() {
            say.extend(account.serve(place, !queue.parked.is_empty(), self.shares.holders).map(|gift| (place, gift)));
        }
        let mut refused = denied.is_some_and(|denied| queue.refuse(account, denied, decided, &mut say));
        let parked = queue.parked.iter().map(|parked| parked.amount);
        let is_hopeless =
            denied.is_some() && queue.parked.is_empty() && account.others.iter().all(|other| other.need == 0);
        let mut waits = false;
        if let Some((need, want)) = account.short(parked).filter(|_| !is_hopeless) {
            let at_basis = Name { start: fleet.basis(&self.key, name.start), ..name };
            waits = seek(account, at_basis, (need, want), (again, now), (fleet, self.shares.holders), &mut say);
            if !waits {
                refused |= queue.refuse(account, (1, No::Exhausted), decided, &mut say);
            }
        }
        let gives_back = refused && account.is_shared && queue.parked.is_empty();
        for (place, say) in say {
            self.tell(name, place, say, fleet);
        }
        if waits && (!queue.parked.is_empty() || self.accounts.get(name).is_some_and(|account| account.owed() > 0)) {
            self.waiting.insert(name, queue);
        }
        if gives_back {
            self.hand_back(name, u64::MAX, fleet);
        }
    }

    /// Gives the caller's home what is not used here, at most so much.
    fn hand_back(&mut self, name: Name, most: u64, fleet: &Fleet) {
        let home = fleet.home(name.caller, fleet.basis(&self.key, name.start));
        let Some(account) = self.accounts.get_mut(name) else { return };
        if home == fleet.me() || account.free() == 0 || most == 0 {
            return;
        }
        let place = account.place_of(home);
        account.give(place, most);
        let left = account.free();
        self.tell(name, place, Say::Return { left }, fleet);
    }

    fn tell(&mut self, name: Name, place: usize, say: Say, fleet: &Fleet) {
        self.attach_usage(name, place, say, fleet);
        let Some(account) = self.accounts.get(name) else { return };
        let key = Key { quota: self.key.quota.with_amount(account.limit), ..self.key };
        let (given, had) = account.totals(place);
        let elsewhere = if let Say::Give { .. } = say { account.owed_by_others(Some(place)) } else { 0 };
        let owed = account.owed().saturating_add(elsewhere);
        let window = WindowId::starting(name.start);
        self.outbox
            .push((account.others[place].id, Totals { key, window, caller: name.caller, given, had, owed, say }));
    }
}

/// Asks the caller's home for what is missing; or, where this is the home, asks back what others may not need.
/// Returns whether there is an answer to wait for. `name` has the basis of the window in place of its start.
fn seek(
    account: &mut Account,
    name: Name,
    (need, want): (u64, u64),
    (again, now): (bool, Timestamp),
    (fleet, holders): (&Fleet, Holders),
    say: &mut Vec<(usize, Say)>,
) -> bool {
    let home = fleet.home(name.caller, name.start);
    if home != fleet.me() {
        let place = account.place_of(home);
        if account.others[place].ask(again, now) {
            say.push((place, Say::Ask { need, want }));
        }
        return true;
    }
    let limit = Shared { caller: name.caller, start: name.start, amount: account.limit, holders };
    fleet.holders(limit).into_iter().for_each(|holder| account.expect_share_at(holder));
    // What was given to a replica that has left is with its heir.
    let left: Vec<usize> = (0..account.others.len()).filter(|place| account.others[*place].holds).collect();
    for place in left {
        if let Some(heir) = fleet.heir_of(account.others[place].id) {
            account.others[place].holds = false;
            if heir != fleet.me() {
                let place = account.place_of(heir);
                account.others[place].holds = true;
            }
        }
    }
    // Shares first: what was given for requests is mostly spent, and to ask for it, too, takes a third more questions.
    let shares_first = !again && account.others.iter().any(|other| other.has_its_share() && fleet.answers(other.id));
    let mut waits = false;
    for (place, other) in account.others.iter_mut().enumerate() {
        if other.holds && fleet.answers(other.id) && (other.has_its_share() || !shares_first) {
            waits = true;
            if other.ask(again, now) {
                say.push((place, Say::Recall));
            }
        }
    }
    waits
}
