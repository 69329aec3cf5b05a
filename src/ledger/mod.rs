//! The ledger: one replica's record of quota, usage and fleet membership, as a sans-I/O state machine.
//!
//! Time and messages are passed in. The ledger has no clock, source of entropy, log, lock or socket. It shares only the
//! wallets (atomic counters of spendable quota) with the lock-free admission fast path.
//!
//! Invariant: the rights (owned parts of a quota) of all replicas in one window never add up to more than the quota,
//! even if messages are lost, duplicated, reordered or delayed (docs/algorithm.md section 9).
//!
//! # Structure
//!
//! [`Ledger`] has one field for each of its smaller state machines: limits, roster, peers, request queues, outgoing
//! messages and persisted state. They do not refer to each other. Only the methods of `Ledger`, here and in `ops/`,
//! pass values between them.
//!
//! # Usage
//!
//! There are four kinds of method.
//!
//! - *Queries* take `&self` and change nothing, such as [`Ledger::standings`] and [`Ledger::status`].
//! - *Event handlers* process input. Call [`Ledger::handle_contact`] with the header of every authenticated frame,
//!   [`Ledger::handle_message`] with its messages, and [`Ledger::handle_listing`] with each discovery result. Call
//!   [`Ledger::handle_tick`] at every gossip interval, and [`Ledger::handle_timeout`] when a deadline has passed.
//! - *Commands* come from the limiter or an operator, such as `admit`, `recheck`, [`Ledger::leave`] and
//!   [`Ledger::forget`].
//! - *Polls* return output. After any of the above, call [`Ledger::poll_transmit`] and [`Ledger::poll_note`] until they
//!   return `None`. Then [`Ledger::poll_timeout`] returns the next deadline.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod long_windows;
mod memory_log;
mod short_windows;
mod slots;
pub(crate) mod status;
mod tick;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

#[doc(hidden)]
pub use self::memory_log::MemoryLog;
pub(crate) use self::short_windows::CallerWork;
pub use self::status::{LimitStatus, Mismatch, Overshoot, PeerStatus, Status};
pub use self::tick::Tick;
use crate::membership::note::Notes;
pub use crate::membership::note::{Ignored, Note};
pub(crate) use crate::membership::roster::Snapshot;
pub use crate::membership::roster::{
    Absence, Blocked, Directory, FirstWindow, ForgetError, Gone, MAX_MEMBERS, OnSilence, Place, Proof, Roster,
    RosterNote, RosterSettings,
};
pub use crate::message::caller_update::{CallerOp, CallerUpdate};
pub use crate::message::{
    ClassShare, Contact, Counted, Endpoint as Slot, Member, Message, ReplicaId, RequestKind, RightsRequest,
    RosterMessage, Row, Seat, Shares, Target, Transmit,
};
pub use crate::protocols::deployments::limits::provider::{Learned, ProviderLimit, UsageSnapshot};
pub use crate::protocols::deployments::ops::fair_share::{ClassPart, ClassStatus};
pub use crate::protocols::deployments::persist::StateStore;
pub use crate::protocols::deployments::persist::format::{Boot, PART, Rights, Saved};
pub(crate) use crate::protocols::deployments::queue::estimate::BurstWait;
pub use crate::protocols::deployments::queue::estimate::UsageEstimate;
pub use crate::quota::{
    CallerId, Claim, Class, ClassId, DEFAULT_CLASS, Day, Denied, EPSILON, Grid, Key, LimitId, MAX_CLASSES, MAX_LEAD,
    Margin, Mode, Obstacle, Portion, PortionError, Quota, QuotaAmount, QuotaError, Standing, Timestamp, Unit, Window,
    WindowId, WindowKind, WindowLength, Zone, ZoneError,
};

use crate::protocols::deployments::limits::Limits;
pub use crate::protocols::deployments::limits::{Counters, MAX_QUOTAS, Switch};
use crate::protocols::deployments::peers::config::PeerConfigs;
pub use crate::protocols::deployments::peers::config::{Configuration, MAX_TOLD};
pub(crate) use crate::protocols::long_windows::quota::LongQuota;
#[doc(hidden)]
pub use crate::protocols::long_windows::quota::{LongLimit, LongWindows};
use crate::protocols::short_windows::mailbox::CallerMailbox;

use crate::membership::liveness::Peers;
use crate::membership::support::PeerSupport;
use crate::membership::time::Time;
use crate::protocols::deployments::peers::index::{ReplicaIndex, ReplicaIndices};
use crate::protocols::deployments::peers::outbox::SendQueue;
use crate::protocols::deployments::persist::Checkpoint;
use crate::protocols::deployments::queue::WaitQueues;
pub(crate) use crate::protocols::deployments::queue::{Admission, AdmissionRequest, Ticket, WaitPolicy};
use crate::protocols::deployments::random::SplitMix64;
pub(crate) use crate::protocols::deployments::tuning::MAX_TRANSFER_WAIT;
// Aliases that keep the type names of earlier releases working.
#[doc(hidden)]
pub use crate::message::caller_update::{CallerOp as Say, CallerUpdate as Totals};
#[doc(hidden)]
pub use crate::protocols::deployments::limits::provider::{ProviderLimit as Told, UsageSnapshot as Mark};
#[doc(hidden)]
pub use crate::protocols::deployments::persist::StateStore as Keep;
#[doc(hidden)]
pub use crate::protocols::deployments::queue::estimate::UsageEstimate as Outlook;
use crate::protocols::long_windows::LongWindowState;
use crate::protocols::slots::Semaphores;
use crate::quota::LimitNo;
use crate::wallet::Counter;

/// One replica's record of quota, usage and fleet membership. See the [module's docs](self).
#[derive(Debug)]
pub struct Ledger {
    /// Whether [`Ledger::attach`] has been called. It may be called only once.
    pub(crate) was_attached: bool,
    /// Whether this replica has peers or is discovering them.
    pub(crate) attached: bool,
    pub(crate) time: Time,
    pub(crate) random: SplitMix64,
    pub(crate) roster: Roster,
    /// The problem with the latest discovery lookup, if there was one.
    pub(crate) discovery_problem: Option<Blocked>,
    pub(crate) limits: Limits,
    pub(crate) actors: ReplicaIndices,
    pub(crate) peers: Peers,
    pub(crate) configured: PeerConfigs,
    /// State that is persisted for a restarted process, if a state store is configured.
    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) queues: WaitQueues,
    pub(crate) outbox: SendQueue,
    pub(crate) mailbox: CallerMailbox,
    /// The usage of per-caller windows that are longer than a minute.
    pub(crate) usage: LongWindowState,
    /// The limits on requests in flight.
    pub(crate) slots: Semaphores,
    /// When `slots` last got the view of the fleet. `None` while neither this replica nor a peer has such a limit.
    pub(crate) slots_viewed_at: Option<Timestamp>,
    pub(crate) support: PeerSupport,
    /// The quotas with such windows that have been defined here, with the names of their limits.
    pub(crate) long_quotas: BTreeMap<LongQuota, Arc<str>>,
    /// Whether this replica has checked if the fleet started without any usage, which it logs.
    pub(crate) has_checked_usage: bool,
    /// The listed addresses that had never replied when all pods last agreed on their shares of the long windows.
    pub(crate) silent_addresses: Vec<std::net::SocketAddr>,
    /// Whether the state store has been given up, so that the limiter must close its usage log too.
    pub(crate) is_state_closed: bool,
    pub(crate) notes: Notes,
}

/// The error for an attempt to join a fleet twice with one limiter. The attempt has no effect. To join again, build
/// another limiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this limiter has already joined a fleet and cannot join twice. To join again, build another one")]
pub struct JoinedBefore(());

impl Ledger {
    /// Creates the ledger of a standalone replica, which owns the whole of every limit. `node` is its name until
    /// [`Ledger::attach`] sets another.
    ///
    /// `seed` determines all random choices: which peer to ask for quota, and the jitter of retry times.
    pub fn new(me: ReplicaId, node: &str, seed: u64, now: Timestamp) -> Self {
        Self {
            was_attached: false,
            attached: false,
            time: Time::starting(now),
            random: SplitMix64(seed),
            roster: Roster::alone(me, node, now),
            discovery_problem: None,
            limits: Limits::none(),
            actors: ReplicaIndices::alone(me),
            peers: Peers::default(),
            configured: PeerConfigs::default(),
            checkpoint: None,
            queues: WaitQueues::none(),
            outbox: SendQueue::new(),
            mailbox: CallerMailbox::default(),
            usage: LongWindowState::new(me.bits(), now),
            slots: Semaphores::new(me.bits()),
            slots_viewed_at: None,
            support: PeerSupport::default(),
            long_quotas: BTreeMap::new(),
            has_checked_usage: false,
            silent_addresses: Vec::new(),
            is_state_closed: false,
            notes: Notes::default(),
        }
    }

    // Event handlers.

    /// Handles the header of an authenticated frame.
    pub fn handle_contact(&mut self, contact: Contact, now: Timestamp) {
        let now = self.time.advance(now);
        if contact.from == self.roster.me() {
            return;
        }
        self.roster.handle_contact(&contact, now);
        if self.roster.knows(contact.from) {
            // Assign the peer its compact index now. Only peers with an index are asked for quota, and we may need to
            // ask this one before it has reported any usage.
            let _ = self.actor(contact.from);
        }
        self.peers.handle_contact(contact, self.time);
        self.notify_declared_dead(contact.from, now);
    }

    /// Handles a message. `from` is the authenticated sender of the frame. It need not be the author, because peers
    /// relay each other's usage reports (rows) and roster messages.
    pub fn handle_message(&mut self, from: ReplicaId, message: Message, now: Timestamp) {
        let now = self.time.advance(now);
        if from == self.roster.me() {
            return;
        }
        if let Some(bytes) = message.to_usage() {
            return self.receive_usage(from, &bytes, now);
        }
        if let Some(bytes) = message.to_slots() {
            return self.receive_slots(from, &bytes, now);
        }
        match message {
            Message::Row(row) => self.handle_row(from, &row, now),
            Message::Request(request) => self.handle_request(from, &request, None, now),
            Message::RequestFor(class, request) => self.handle_request(from, &request, Some(class), now),
            Message::Shares(shares) => self.receive_class_report(from, &shares, now),
            Message::Roster(message) => self.handle_roster(&message, now),
            Message::Digest(digest) => self.roster.handle_digest(from, digest),
            Message::Totals(update) if LongQuota::is_long(update.key.quota) => self.decline_long_window(from, &update),
            Message::Totals(update) => self.mailbox.receive(from, update),
            Message::Seat(seat) => self.receive_assignment(from, seat),
            Message::Heir(of) => self.receive_takeovers(from, &of),
            Message::Pause(..) => {}
        }
    }

    /// Handles a discovery result that lists all addresses. A result without this replica's own address may predate its
    /// registration, so it is used only to find a running member to join through.
    pub fn handle_listing(&mut self, addresses: &[SocketAddr], now: Timestamp) {
        self.apply_listing(addresses, true, now);
    }

    /// Like [`Ledger::handle_listing`], for a result from a fallback source, such as DNS while the Kubernetes API is
    /// unreachable. Peers that still reach the API may find this replica missing and declare it dead. So the result
    /// does not reset the timer after which this replica stops taking shares as a precaution (self-fencing).
    pub fn handle_fallback_listing(&mut self, addresses: &[SocketAddr], now: Timestamp) {
        self.apply_listing(addresses, false, now);
    }

    pub(crate) fn apply_listing(&mut self, addresses: &[SocketAddr], confirms: bool, now: Timestamp) {
        let now = self.time.advance(now);
        let own = self.roster.endpoint().addr;
        self.discovery_problem =
            (self.attached && !addresses.contains(&own)).then(|| Blocked::unlisted(own, addresses));
        self.roster.apply_listing(addresses, confirms, now);
        self.on_roster_change(now);
        self.greet(self.roster.unknown_listed(addresses));
    }

    /// Returns the replicas that are missing from discovery and have sent nothing, and since when. A replica that stays
    /// absent for long enough is declared dead. Peers pass the result to [`Ledger::handle_absences`].
    pub fn absences(&self, now: Timestamp) -> Vec<Absence> {
        self.roster.absences(self.time.now.max(now))
    }

    /// Merges a peer's timers of how long replicas have been missing from discovery, so that a new replica continues
    /// them instead of starting from zero.
    pub fn handle_absences(&mut self, absences: &[Absence], now: Timestamp) {
        let now = self.time.advance(now);
        absences.iter().for_each(|absence| self.roster.handle_absence(absence));
        self.on_roster_change(now);
    }

    /// Records why a discovery lookup failed and how to fix it. The status shows this until the next result. It has no
    /// other effect.
    pub fn handle_no_listing(&mut self, why: String, resolve: String, now: Timestamp) {
        self.time.advance(now);
        self.discovery_problem = Some(Blocked { who: self.roster.endpoint().addr.to_string(), why, resolve });
    }

    /// Records the addresses whose frames could not be decrypted or decoded since the last call, with the reasons. The
    /// status uses them to explain why a peer is unreachable. They also keep a joining replica from giving up its wait
    /// for that peer, which is evidently running.
    pub fn handle_rejected(&mut self, rejected: BTreeMap<SocketAddr, &'static str>, now: Timestamp) {
        let now = self.time.advance(now);
        rejected.keys().for_each(|address| self.roster.handle_rejected(*address, now));
        self.peers.handle_rejected(rejected, now);
    }

    /// Handles the platform's confirmation that replicas are dead (docs/algorithm.md section 3 a).
    pub fn handle_gone(&mut self, gone: &[Gone], now: Timestamp) {
        let now = self.time.advance(now);
        gone.iter().for_each(|gone| self.roster.handle_gone(gone, now));
        self.on_roster_change(now);
    }

    /// Rejects queued requests that have timed out, and asks peers for quota again for the others.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        self.usage.handle_timeout(now);
        self.expire_slots(now);
        let now = self.time.advance(now);
        for limit in self.queues.limits() {
            self.serve(limit, now);
            self.expire(limit, now);
            if self.queues.is_review_due(limit, now) {
                self.review_burst(limit, now);
            }
            if self.queues.is_retry_due(limit, now) {
                self.request_for_queue(limit, now);
            }
        }
    }

    // Commands.

    /// Attaches the ledger to a fleet. It loses the unspent quota that it owned as a standalone replica, and gets a
    /// share of each window as a member instead.
    ///
    /// # Errors
    /// Fails without any effect if the ledger was attached before. Peers track its transfers by its id, and would count
    /// the same quota twice under a new id.
    pub fn attach(
        &mut self,
        me: ReplicaId,
        slot: Slot,
        settings: RosterSettings,
        interval: Duration,
        now: Timestamp,
    ) -> Result<(), JoinedBefore> {
        let now = self.time.advance(now);
        if std::mem::replace(&mut self.was_attached, true) {
            return Err(JoinedBefore(()));
        }
        self.roster = Roster::new(me, slot, settings, now);
        if let Some(checkpoint) = &self.checkpoint {
            self.roster.resume_after(checkpoint.frozen());
        }
        self.discovery_problem = None;
        self.attached = settings.directory != Directory::Alone;
        self.queues.is_driven = true;
        self.time.interval = interval;
        self.actors.rename_me(me);
        self.attach_usage();
        self.slots.attach(me.bits());
        for key in self.limits.active.clone() {
            self.discard_persisted(key);
            self.limits.keys[key].forfeit_rights();
        }
        self.on_roster_change(now);
        self.update_views(now);
        Ok(())
    }

    /// Enables request queuing in a ledger that is not part of a fleet. The caller must then call
    /// [`Ledger::handle_timeout`] at the times that [`Ledger::poll_timeout`] returns, or queued requests would never
    /// time out.
    pub fn drive(&mut self) {
        self.queues.is_driven = true;
    }

    /// Returns whether a background loop calls [`Ledger::handle_timeout`], so that requests may wait.
    pub(crate) const fn is_driven(&self) -> bool {
        self.queues.is_driven
    }

    /// Rejects all queued requests and disables queuing.
    pub fn detach(&mut self, now: Timestamp) {
        let now = self.time.advance(now);
        self.attached = false;
        self.queues.is_driven = false;
        self.usage.end_waiting();
        self.slots.end_waiting();
        self.update_views(now);
        for limit in self.queues.limits() {
            self.expire_all(limit, now);
        }
        if self.roster.is_leaving() {
            self.persist_all();
        }
    }

    /// Sets the quotas of a limit. See [`Limits::configure`].
    pub(crate) fn configure(
        &mut self,
        name: &Arc<str>,
        quotas: &[Quota],
        mode: Mode,
        now: Timestamp,
    ) -> (LimitNo, Arc<[Counter]>) {
        let now = self.time.advance(now);
        self.limits.configure(name, quotas, mode, now)
    }

    /// Sets the caller classes that share a limit. See [`Limits::configure_classes`].
    pub(crate) fn configure_classes(&mut self, limit: LimitNo, classes: &[Class], now: Timestamp) {
        let now = self.time.advance(now);
        self.limits.configure_classes(limit, classes, now);
    }

    /// Removes every limit that is not in `limits` from the configuration, and updates the configuration that is
    /// advertised to peers. See [`Limits::configure_only`].
    pub(crate) fn configure_only(&mut self, limits: &[LimitNo]) {
        self.limits.configure_only(limits);
        self.configured.set_own(self.limits.configured_keys(..));
    }

    /// Returns whether a scheduled quota change has replaced any limit's fast-path counters since the last call, which
    /// makes cached copies of them stale.
    pub(crate) fn take_switched(&mut self) -> bool {
        self.limits.take_switched()
    }

    /// Announces that this replica will stop, so that peers stop assigning it a share even if it is killed before it
    /// leaves. It keeps admitting requests, using its remaining quota and transfers from peers.
    ///
    /// Does nothing unless a reachable peer remains, because no replica would have a share of the next window.
    pub fn retire(&mut self, now: Timestamp) {
        let now = self.time.advance(now);
        if self.roster.peers().any(|(id, _)| self.is_reachable(id, now)) {
            self.schedule_departure(now);
            self.announce(now);
            self.update_views(now);
        }
    }

    /// Leaves the fleet permanently: stops admitting requests, announces the departure, and transfers its remaining
    /// quota to peers at every tick.
    pub fn leave(&mut self, now: Timestamp) {
        let now = self.time.advance(now);
        self.schedule_departure(now);
        self.roster.leave();
        for limit in self.limits.numbers() {
            self.expire_all(limit, now);
            self.update_queued_bits(limit);
        }
        self.hand_off_rights(now);
        self.hand_off_callers(now);
        self.publish_rows();
        self.announce(now);
        self.update_views(now);
    }

    /// Marks a replica as dead on an operator's instruction. `target` is its id, or a discovered address that has never
    /// replied.
    ///
    /// # Errors
    /// Returns the reason if nothing was changed.
    pub fn forget(&mut self, target: &str, now: Timestamp) -> Result<String, ForgetError> {
        let now = self.time.advance(now);
        let forgotten = self.roster.forget(target, now)?;
        self.on_roster_change(now);
        Ok(forgotten)
    }

    /// Returns the state of all limits.
    pub(crate) const fn limits(&self) -> &Limits {
        &self.limits
    }

    // Polls.

    /// Returns the next message to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.outbox.next().or_else(|| self.poll_slots_transmit()).or_else(|| self.poll_usage_transmit())
    }

    /// Returns whether any messages are waiting to be sent.
    pub fn has_transmits(&self) -> bool {
        !self.outbox.is_empty() || self.usage.has_transmits() || self.slots.has_transmits()
    }

    /// Returns the next event to log.
    pub fn poll_note(&mut self) -> Option<Note> {
        self.notes.next()
    }

    /// Returns when [`Ledger::handle_timeout`] must be called next, apart from regular ticks.
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        let queues = self.queues.limits().into_iter().filter_map(|limit| self.next_deadline(limit));
        queues.chain(self.mailbox.due()).chain(self.usage.poll_timeout()).chain(self.slots.poll_timeout()).min()
    }

    /// Returns the next queued request that has been admitted or rejected, or needs a fresh usage estimate.
    pub(crate) fn poll_served(&mut self) -> Option<(Ticket, Admission)> {
        self.queues.next_decision()
    }

    /// Reacts to a roster change: completes the join if possible, then allocates the shares that are due and serves the
    /// queues.
    pub(crate) fn on_roster_change(&mut self, now: Timestamp) {
        let joined = self.roster.first().is_some();
        let earliest_start = match joined {
            true => now,
            false => self.mailbox.current_starts(now).chain(self.limits.first_start(now)).min().unwrap_or(now),
        };
        self.roster.try_join(earliest_start, now);
        if !joined && self.roster.first().is_some() {
            for key in self.limits.active.clone() {
                self.allocate_due_shares(key, now);
            }
            for limit in self.queues.limits() {
                self.serve(limit, now);
            }
        }
        for note in self.roster.take_notes() {
            self.notes.add(Note::Roster(note));
        }
    }

    /// Passes the members and their reachability to the protocols that keep their own view of the fleet.
    pub(crate) fn update_views(&mut self, now: Timestamp) {
        self.update_usage_view(now);
        self.update_slots_view(now);
    }

    /// Returns the 16-bit index that stands for a replica's id in this ledger, assigning one if needed. `None` if all
    /// indices are in use.
    pub(crate) fn actor(&mut self, id: ReplicaId) -> Option<ReplicaIndex> {
        let actor = self.actors.number(id);
        self.notes.ignored.too_many_replicas += u64::from(actor.is_none());
        actor
    }

    /// Returns whether quota can be exchanged with a peer. Messages must get through in both directions. A peer that
    /// others declared dead does not qualify, but one that announced its own departure and is still running does.
    pub(crate) fn is_reachable(&self, id: ReplicaId, now: Timestamp) -> bool {
        self.peers.is_reachable(id, now, self.time) && !self.roster.is_unaware(id)
    }
}
