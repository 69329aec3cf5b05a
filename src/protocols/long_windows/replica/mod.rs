//! One pod's state machine for all accounts.
//!
//! Call `set_view` when the roster changes and at every tick, `handle_message` for each message, `handle_tick` at every
//! gossip interval, and `handle_timeout` at the time from `poll_timeout`. Pass the wall clock's readings as they are.
//! After any of these and after any request, drain `poll_transmit` and `poll_decision`.

mod admit;
mod backup;
mod borrow;
mod fleet;
mod inherit;
mod log;
mod losses;
mod replicate;
pub(super) mod reserved;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::key::{AccountKey, PodId, Record};
use super::marks::Losses;
use super::members::{Members, State};
use super::message::{Balance, Message};
use super::open::{Open, Rejection, Ticket};
use super::pull;
use super::rule::{Own, Row, Rows};
use super::share::{Share, StoredShare};
use super::stream::Stream;
use super::table::Table;
use crate::membership::view::wait_for_peers;
use crate::quota::{SteadyClock, Timestamp};

/// How long a request waits for nearby peers. It exceeds the 0.6 s after which a silent one counts as unreachable.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// How long to wait for a reply before the first retry, in addition to two round trips.
const RETRY: Duration = Duration::from_millis(10);

/// The number of accounts that one tick checks for expiry, and that it resumes after a fault.
const ACCOUNTS_PER_TICK: usize = 2_048;

/// A request to reserve from an account.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) key: AccountKey,
    pub(crate) limit: u64,
    pub(crate) cost: u64,
    pub(crate) may_wait: bool,
}

/// The immediate result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Admitted,
    /// [`LongWindowState::poll_decision`] returns the result later.
    Queued(Ticket),
    Denied(Rejection),
}

/// An account's usage, as far as this pod knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Figures {
    /// The fleet's reservations minus its refunds.
    pub(crate) used: u64,
    /// The amount that this pod can spend without a peer.
    pub(crate) available: u64,
    /// The shares of unreachable members.
    pub(crate) unreachable: u64,
    /// The part of `used` that requests in flight have reserved. Peers' requests are included only after a rejection.
    pub(crate) in_flight: u64,
}

/// Which peers are sent this pod's changes before the next tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    #[default]
    Nobody,
    Backup,
    Everybody,
}

/// Requests that are admitted and wait until their rows are on a second pod and in the log.
#[derive(Clone, Copy, Debug)]
struct Barrier {
    ticket: Ticket,
    position: u64,
    batch: u64,
    since: Timestamp,
}

/// One pod's copy of all accounts, and its part in the protocol.
#[derive(Clone, Debug)]
pub(crate) struct LongWindowState {
    clock: SteadyClock,
    /// The steady time of `clock`, by which timeouts run.
    now: Timestamp,
    /// The latest expiry time of a deleted account. What expires by then stays expired, even if the clock steps back.
    swept_at: Timestamp,
    /// When this pod first needed the protocol. Until then it sends nothing.
    awake_since: Option<Timestamp>,
    members: Members,
    /// A hash of the node name, once this pod is part of a fleet.
    node: Option<u64>,
    /// The previous process's share, while this pod may resume it, and the levels of that process's rows.
    claim: Option<StoredShare>,
    levels: BTreeMap<AccountKey, u64>,
    stored_share: Vec<u8>,
    losses: Losses,
    transfers: BTreeMap<PodId, Transfer>,
    table: Table,
    max_callers: BTreeMap<u64, usize>,
    open: BTreeMap<AccountKey, Open>,
    /// The amount reserved by each peer's requests in flight, as of its latest update.
    reserved: BTreeMap<AccountKey, BTreeMap<PodId, u64>>,
    /// The accounts that need a new entry in the stream.
    changed: BTreeSet<AccountKey>,
    /// The accounts with usage to propose or credit to return, which wait until the fleet is healthy.
    parked: BTreeSet<AccountKey>,
    /// The accounts with pending usage that was checked against a larger share.
    unsettled: BTreeSet<AccountKey>,
    /// The accounts with an open proposal, by its position in the stream.
    proposals: BTreeMap<u64, AccountKey>,
    timers: BTreeSet<(Timestamp, AccountKey)>,
    stream: Stream,
    urgency: Urgency,
    barriers: VecDeque<Barrier>,
    /// When the changes that barriers wait for were last sent to all peers.
    resent_at: Timestamp,
    /// The latest id given to a ticket, a request or a loan.
    last_id: u64,
    outbox: VecDeque<(PodId, Message)>,
    decisions: VecDeque<(Ticket, Result<(), Rejection>)>,
    /// The sum of the refunds without a permit that exceeded the usage.
    unplaced: u64,
}

/// The balances that this pod is fetching from one peer.
#[derive(Clone, Debug)]
struct Transfer {
    pull: pull::Pull,
    share: Option<Share>,
    balances: BTreeMap<AccountKey, Balance>,
}

impl LongWindowState {
    pub(crate) fn new(me: PodId, now: Timestamp) -> Self {
        Self {
            clock: SteadyClock::default(),
            now,
            swept_at: Timestamp::ZERO,
            awake_since: None,
            members: Members::new(me),
            node: None,
            claim: None,
            levels: BTreeMap::new(),
            stored_share: Vec::new(),
            losses: Losses::default(),
            transfers: BTreeMap::new(),
            table: Table::default(),
            max_callers: BTreeMap::new(),
            open: BTreeMap::new(),
            reserved: BTreeMap::new(),
            changed: BTreeSet::new(),
            parked: BTreeSet::new(),
            unsettled: BTreeSet::new(),
            proposals: BTreeMap::new(),
            timers: BTreeSet::new(),
            stream: Stream::default(),
            urgency: Urgency::Nobody,
            barriers: VecDeque::new(),
            resent_at: Timestamp::ZERO,
            last_id: 0,
            outbox: VecDeque::new(),
            decisions: VecDeque::new(),
            unplaced: 0,
        }
    }

    /// Handles a peer's message. It is ignored unless the latest view lists the peer.
    pub(crate) fn handle_message(&mut self, from: PodId, message: Message, now: Timestamp) {
        self.advance(now);
        // A dead member's rows must not arrive after the others have pulled from this pod to find its last ones.
        if self.members.peers.get(&from).is_none_or(|peer| peer.state == State::Dead) {
            return;
        }

        match message {
            Message::Status(status) => self.receive_status(from, status),
            Message::Updates { span, updates } => self.receive_updates(from, span, updates),
            Message::Ack { span, is_backup, objections } => self.receive_ack(from, span, is_backup, objections),
            Message::Ask { id, key, limit, want } => self.lend(from, id, key, limit, want),
            Message::Reply(reply) => self.receive_reply(from, reply),
            Message::Received { number } => {
                if let Some(peer) = self.members.peers.get_mut(&from) {
                    peer.loans.lent.remove(&number);
                }
            }
            Message::Pull { id, range, hash } => {
                // A loan that the peer has not asked for must name one of its requests, so remember the latest.
                if let Some(peer) = self.members.peers.get_mut(&from) {
                    peer.loans.latest_pull = id.max(peer.loans.latest_pull);
                }
                self.outbox.push_back((from, pull::reply(&self.table, id, range, hash)));
            }
            Message::Inherit { id, range } => self.send_balances(from, id, range),
            Message::Balances { id, next, share, balances } => self.receive_balances(from, id, next, share, &balances),
            Message::Page { id, next, records } => self.receive_page(from, id, next, &records),
        }
    }

    /// Sends this pod's changes to all peers, repeats what has had no reply, and deletes expired accounts.
    pub(crate) fn handle_tick(&mut self, now: Timestamp) {
        self.advance(now);
        self.sweep(ACCOUNTS_PER_TICK);
        self.resume_parked();
        self.resend_updates();
        self.resend_loans();
        self.resend_to_members();

        // Without peers, no entry of the stream awaits an acknowledgement.
        let acked = self.members.peers.values().map(|peer| peer.cursor.acked).min().unwrap_or(u64::MAX);
        self.stream.trim(acked, |position| self.proposals.contains_key(&position));
        self.handle_timeout(now);
    }

    /// Retries or rejects the requests that are waiting.
    pub(crate) fn handle_timeout(&mut self, now: Timestamp) {
        self.advance(now);
        while let Some((_, key)) = self.timers.first().copied().filter(|(at, _)| *at <= self.now) {
            self.timers.pop_first();
            self.open.entry(key).and_modify(|open| open.timer = None);
            self.service(key);
        }
        self.retry_barriers();
    }

    /// Returns when [`LongWindowState::handle_timeout`] must next be called.
    pub(crate) fn poll_timeout(&self) -> Option<Timestamp> {
        let first_timer = self.timers.first().map(|(at, _)| *at);
        let earliest = first_timer.into_iter().chain(self.barrier_deadline()).min()?;
        Some(self.clock.wall_at(earliest))
    }

    pub(crate) fn has_transmits(&self) -> bool {
        !self.outbox.is_empty() || self.urgency != Urgency::Nobody
    }

    /// Returns the next message to send. Changes are packed only now, so that concurrent requests share a message.
    pub(crate) fn poll_transmit(&mut self) -> Option<(PodId, Message)> {
        self.flush();
        self.outbox.pop_front()
    }

    /// Returns the next waiting request that has been admitted or rejected. An admitted reservation counts as in flight,
    /// until [`LongWindowState::track`] ends that.
    pub(crate) fn poll_decision(&mut self) -> Option<(Ticket, Result<(), Rejection>)> {
        self.decisions.pop_front()
    }

    /// Returns whether this pod keeps nothing but rows.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        let has_no_loans = self.members.peers.values().all(|peer| peer.loans.lent.is_empty());
        let is_proposed = |record: &Record| self.table.row(&record.key, record.writer).unproposed == 0;
        let sets = [&self.changed, &self.parked, &self.unsettled];
        (self.open.is_empty() && self.timers.is_empty() && sets.iter().all(|set| set.is_empty()))
            && (has_no_loans && self.records_after(None, usize::MAX).iter().all(is_proposed))
    }

    fn advance(&mut self, now: Timestamp) {
        self.now = self.clock.advance(now);
    }

    /// Returns the time by which windows expire. A pod whose clock may be wrong lets no more of them expire.
    fn expiry_time(&self) -> Timestamp {
        if self.members.view.is_suspended { self.swept_at } else { self.swept_at.max(self.clock.wall) }
    }

    pub(crate) fn is_expired(&self, key: &AccountKey) -> bool {
        key.period.expires() <= self.expiry_time()
    }

    const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn max_wait(&self) -> Duration {
        wait_for_peers(MAX_WAIT, self.members.view.round_trip)
    }

    fn retry_delay(&self) -> Duration {
        RETRY + 2 * self.members.view.round_trip
    }

    /// Returns the hash of the caller of each of a limit's accounts.
    #[cfg(feature = "server")]
    pub(crate) fn callers_of(&self, limit: u64) -> impl Iterator<Item = [u64; 2]> {
        self.table.keys().filter(move |key| key.period.limit == limit).map(|key| key.caller)
    }

    /// Runs `read` on an account's rows and this pod's state for it.
    fn read<R>(&self, key: &AccountKey, read: impl FnOnce(&Rows, &Own) -> R) -> R {
        let own = self.open.get(key).map(|open| open.own).unwrap_or_default();
        read(self.table.get(key).unwrap_or(&Rows::default()), &own)
    }

    /// Runs `change` on this pod's row and state. Call [`LongWindowState::service`] afterwards.
    fn write<R>(&mut self, key: AccountKey, change: impl FnOnce(&mut Rows, &mut Own, u64) -> R) -> R {
        let view = self.members.view_version();
        let writer = self.members.begin_write();
        let own = &mut self.open.entry(key).or_default().own;
        let result = self.table.edit(key, writer, true, |rows| change(rows, own, writer));

        if !self.members.peers.is_empty() {
            self.changed.insert(key); // A pod that joins later pulls the row.
        }
        // `begin_write` has changed this pod's writer id.
        if view != self.members.view_version() {
            self.members.is_healthy = false; // Until the peers have replied to the new status.
            self.send_statuses(false);
        }
        result
    }

    /// Merges a row from a log or from a peer's table.
    fn merge_record(&mut self, Record { key, writer, charged, refunded }: Record) {
        // The same row may have arrived from its writer, with the part that is unproposed.
        let known = self.table.row(&key, writer);
        if charged > known.charged || refunded > known.refunded {
            self.merge(key, Row { writer, charged, refunded, unproposed: 0 }, false);
        }
    }

    /// Merges a copy of a row. `is_urgent` says whether a request of this pod depends on it.
    fn merge(&mut self, key: AccountKey, row: Row, is_urgent: bool) {
        if self.is_expired(&key) {
            // Dropping the row counts as a deletion: the window must stay expired even if the clock steps back.
            self.swept_at = self.swept_at.max(key.period.expires());
            return;
        }

        if self.table.journal.is_some() && self.claim.as_ref().is_some_and(|claim| claim.writer == row.writer) {
            // The row belongs to the share in the log. What the previous process charged after its last write is
            // pending, so record the row's level (its confirmed charges) before the merge raises it.
            self.levels.entry(key).or_insert(self.table.row(&key, row.writer).charged);
        }

        // The usual case is another pod's row. Until this pod has a share, a row under its own id counts as one too.
        if row.writer != self.members.writer() || !self.members.is_active() {
            self.freeze_confirmed(key);
            self.table.edit(key, row.writer, is_urgent, |rows| rows.merge(row));
            return self.note_mark(key);
        }

        // An earlier owner of this pod's writer id has written more than this pod knew when it took the id over.
        let known = self.table.row(&key, row.writer);
        if row.charged > known.charged || row.refunded > known.refunded {
            self.write(key, |rows, own, writer| {
                own.charge(rows, writer, row.charged.saturating_sub(known.charged));
                own.refund(rows, writer, row.refunded.saturating_sub(known.refunded));
            });
            self.service(key);
        }
    }

    /// Does whatever is due for an account after a change: serves its waiters, returns spare credit, schedules a
    /// proposal and sets its timer. Drops this pod's state for it if nothing is left.
    fn service(&mut self, key: AccountKey) {
        if !self.open.contains_key(&key) {
            return;
        }

        self.undo_excess_refunds(key);
        self.serve_waiters(key);
        self.return_credit(key);
        if self.members.is_alone() {
            // There is nobody to object.
            self.propose(key);
            self.confirm(key);
        }

        let now = self.now;
        let writer = self.members.writer();
        let pending = self.read(&key, |rows, own| own.pending(rows, writer));
        // Refunds may have cancelled all pending usage, and then an open proposal has nothing left to confirm.
        if pending == 0 {
            self.confirm(key);
        }

        // Whether there is pending usage, and no pause for a borrower keeps it from being proposed.
        let has_more = pending > 0 && self.may_propose_more(&key);
        let Some(open) = self.open.get_mut(&key) else { return };
        // A pod without a share needs no confirmation, because its peers count all of its usage.
        let needs_proposal =
            (has_more || open.own.has_proposed()) && open.proposal.is_none() && !self.members.view.is_retired;
        // A frozen bound on the confirmed usage keeps this state open until the fleet is healthy again.
        let is_frozen = open.own.frozen.is_some() && !self.members.view.is_retired;
        // `publish` proposes the changed accounts. Parked ones come back here when the fleet is healthy.
        if self.members.is_healthy {
            if needs_proposal {
                self.changed.insert(key);
            }
        } else if needs_proposal || open.own.credit > 0 || is_frozen {
            self.parked.insert(key);
        }

        let deadline = open.next_deadline(now);
        // A timer is only ever made earlier. One that fires too early merely runs this function again.
        if let Some(at) = deadline
            && open.timer.is_none_or(|timer| at < timer)
        {
            if let Some(old) = open.timer.replace(at) {
                self.timers.remove(&(old, key));
            }
            self.timers.insert((at, key));
        }

        let holds_nothing = pending == 0 && open.own.credit == 0 && open.in_flight == 0 && open.own.frozen.is_none();
        if deadline.is_none() && holds_nothing {
            self.close(key);
        }
    }

    /// Drops this pod's state for an account, including its open proposal and its timer. The rows stay.
    fn close(&mut self, key: AccountKey) {
        self.confirm(key);
        if let Some(timer) = self.open.remove(&key).and_then(|open| open.timer) {
            self.timers.remove(&(timer, key));
        }
        self.parked.remove(&key);
    }

    /// Deletes the expired accounts among the next `max`.
    fn sweep(&mut self, max: usize) {
        for key in self.table.sweep(max, self.expiry_time()) {
            // The window must stay expired even if the clock steps back.
            self.swept_at = self.swept_at.max(key.period.expires());
            self.reject_waiters(key);
            self.close(key);
            self.changed.remove(&key);
            self.reserved.remove(&key);
            for peer in self.members.peers.values_mut() {
                if let Some(status) = peer.status {
                    peer.unproposed.remove(&(key, status.writer));
                }
            }
        }
    }
}
