//! The ledger: all accounts and the roster of one replica, as a pure state machine.
//!
//! It is told the time and the messages and asks for nothing: no clock, no randomness of its own, no log,
//! no lock, no socket. What it shares with the hot path are the wallets. Whatever is lost, repeated,
//! reordered or delayed, the rights of all replicas to one quota and window never exceed the quota
//! (docs/algorithm.md section 9).
//!
//! # How it is made
//!
//! [`Ledger`] consists of smaller machines, a field each: limits, roster, peers, what waits, what is sent,
//! what is kept for the next process. None of them sees another. Where one needs to know something of
//! another, a method of the ledger asks the second and tells the first, so the order of steps stands in
//! the files that begin with `use super::Ledger`.
//!
//! # Using it
//!
//! There are four kinds of method.
//!
//! 1. *Look*: takes `&self` and changes nothing, as [`Ledger::standings`] and [`Ledger::status`].
//! 2. *Handle*: something came from outside. [`Ledger::handle_contact`] takes the header of every opened
//!    frame and [`Ledger::handle_message`] what was in it, [`Ledger::handle_listing`] an answer of the
//!    directory. [`Ledger::handle_tick`] is called at every gossip interval, [`Ledger::handle_timeout`]
//!    when a deadline has passed.
//! 3. *Act*: the limiter or an operator wants something, as with `admit`, `look_again`, [`Ledger::leave`]
//!    and [`Ledger::forget`].
//! 4. *Poll*: what the caller must do next. After any of the above, call [`Ledger::poll_transmit`] and
//!    [`Ledger::poll_note`] until they return `None`. Then [`Ledger::poll_timeout`] says when to come back.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod collections;
mod limits;
mod long_windows;
mod message;
mod note;
mod ops;
mod peers;
mod persist;
mod queue;
mod random;
mod roster;
mod time;
mod tuning;
mod windows;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use self::limits::provider::{Learned, Mark, Told};
pub use self::message::caller_update::{Say, Totals};
pub use self::message::{
    ClassShare, Contact, Counted, Member, Message, ReplicaId, RequestKind, RightsRequest, RosterMessage, Row, Seat,
    Shares, Slot, Target, Transmit,
};
use self::note::Notes;
pub use self::note::{Ignored, Note};
pub(crate) use self::ops::callers::Work;
pub use self::ops::fair_share::{ClassPart, ClassStatus};
pub use self::ops::status::{LimitStatus, Mismatch, Overshoot, PeerStatus, Status};
pub use self::ops::tick::Tick;
pub use self::persist::Keep;
pub use self::persist::format::{Boot, PART, Rights, Saved};
pub(crate) use self::queue::estimate::InBurst;
pub use self::queue::estimate::Outlook;
#[cfg(test)]
pub(crate) use self::roster::Seats;
pub use self::roster::{
    Absence, Blocked, Directory, FirstWindow, ForgetError, Gone, MAX_MEMBERS, OnSilence, Place, Proof, Roster,
    RosterNote, RosterSettings,
};
pub(crate) use self::roster::{Fleet, Holders, Leaving, Shared};
pub use crate::quota::{
    CallerId, Claim, Class, ClassId, DEFAULT_CLASS, Day, Denied, EPSILON, Grid, Key, LimitId, MAX_CLASSES, MAX_LEAD,
    Margin, Mode, Obstacle, Portion, PortionError, Quota, QuotaAmount, QuotaError, Standing, Timestamp, Unit, Window,
    WindowId, WindowKind, WindowLength, Zone, ZoneError,
};

use self::limits::Limits;
pub use self::limits::{Counters, MAX_QUOTAS, Switch};
use self::long_windows::LongWindows;
use self::peers::caller_mailbox::Post;
use self::peers::config::Configured;
pub use self::peers::config::{Configuration, MAX_TOLD};
use self::peers::index::{Actor, Actors};
use self::peers::liveness::Peers;
use self::peers::outbox::Sending;
use self::persist::Kept;
use self::queue::Waiting;
pub(crate) use self::queue::{Admission, Ask, Ticket, WaitPolicy};
use self::random::SplitMix64;
use self::time::Time;
pub(crate) use self::tuning::FETCH;
use crate::quota::LimitNo;
use crate::wallet::Counter;

/// All accounts and the roster of one replica. See the [module's docs](self).
#[derive(Debug)]
pub struct Ledger {
    /// Whether it was given its place in a fleet, which happens once in its life.
    joined: bool,
    /// Whether it has peers, or looks for them.
    attached: bool,
    time: Time,
    random: SplitMix64,
    roster: Roster,
    /// What is wrong with the directory, since its last answer.
    trouble: Option<Blocked>,
    limits: Limits,
    actors: Actors,
    peers: Peers,
    configured: Configured,
    /// What outlives the process, if anything does.
    kept: Option<Kept>,
    waiting: Waiting,
    sending: Sending,
    post: Post,
    long: LongWindows,
    notes: Notes,
}

/// A limiter joins a fleet once. Nothing has changed. To join again, the program must build another
/// limiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this limiter has joined before, and what it gave then is known by its id of then; build another one to join again"
)]
pub struct JoinedBefore(());

impl Ledger {
    /// Returns the ledger of a replica that is alone and owns all rights. `node` is the name it shows until
    /// [`Ledger::attach`] gives it another.
    ///
    /// All its randomness comes from `seed`: which peer is asked, and how refused callers are spread.
    pub fn new(me: ReplicaId, node: &str, seed: u64, now: Timestamp) -> Self {
        Self {
            joined: false,
            attached: false,
            time: Time::starting(now),
            random: SplitMix64(seed),
            roster: Roster::alone(me, node, now),
            trouble: None,
            limits: Limits::none(),
            actors: Actors::alone(me),
            peers: Peers::default(),
            configured: Configured::default(),
            kept: None,
            waiting: Waiting::none(),
            sending: Sending::nothing(),
            post: Post::default(),
            long: LongWindows::default(),
            notes: Notes::default(),
        }
    }

    // Handle.

    /// Takes what the header of an authenticated frame says about its sender.
    pub fn handle_contact(&mut self, contact: Contact, now: Timestamp) {
        let now = self.time.advance(now);
        if contact.from == self.roster.me() {
            return;
        }
        self.roster.handle_contact(&contact, now);
        if self.roster.knows(contact.from) {
            // It may be asked for rights before it has ever sent a row.
            let _ = self.actor(contact.from);
        }
        self.peers.handle_contact(contact, self.time);
        self.tell_unaware(contact.from, now);
    }

    /// Takes a message. `from` is the authenticated sender of the frame. Rows and roster messages may be those
    /// of another replica, which it passes on.
    pub fn handle_message(&mut self, from: ReplicaId, message: Message, now: Timestamp) {
        let now = self.time.advance(now);
        if from == self.roster.me() {
            return;
        }
        match message {
            Message::Row(row) => self.handle_row(from, &row, now),
            Message::Request(request) => self.handle_request(from, &request, None, now),
            Message::RequestFor(class, request) => self.handle_request(from, &request, Some(class), now),
            Message::Shares(shares) => self.hear_shares(from, &shares, now),
            Message::Roster(message) => self.handle_roster(&message, now),
            Message::Digest(digest) => self.roster.handle_digest(from, digest),
            Message::Totals(totals) => self.hear_totals(from, totals, now),
            Message::Seat(seat) => self.hear_seat(from, seat),
            Message::Heir(of) => self.hear_heir(from, &of),
            Message::Pause(..) => {}
        }
    }

    /// Takes all addresses that the directory lists. A response without this replica's own address may be older than
    /// its registration, and is only used to find a running member to join through.
    pub fn handle_listing(&mut self, addresses: &[SocketAddr], now: Timestamp) {
        self.take_listing(addresses, true, now);
    }

    /// As [`Ledger::handle_listing`], for a response from a fallback, such as DNS while the Kubernetes API is unreachable.
    /// Peers that still reach the API may count this replica as absent, so the response does not postpone self-fencing.
    pub fn handle_fallback_listing(&mut self, addresses: &[SocketAddr], now: Timestamp) {
        self.take_listing(addresses, false, now);
    }

    fn take_listing(&mut self, addresses: &[SocketAddr], confirms: bool, now: Timestamp) {
        let now = self.time.advance(now);
        let own = self.roster.slot().addr;
        self.trouble = (self.attached && !addresses.contains(&own)).then(|| Blocked::unlisted(own, addresses));
        self.roster.take_listing(addresses, confirms, now);
        self.roster_moved(now);
        self.greet(self.roster.strangers(addresses));
    }

    /// Returns the absence timers that are running here, for [`Ledger::handle_absences`] of every peer.
    pub fn absences(&self, now: Timestamp) -> Vec<Absence> {
        self.roster.absences(self.time.now.max(now))
    }

    /// Takes a peer's absence timers, so that a new replica continues them instead of starting its own.
    pub fn handle_absences(&mut self, absences: &[Absence], now: Timestamp) {
        let now = self.time.advance(now);
        absences.iter().for_each(|absence| self.roster.handle_absence(absence));
        self.roster_moved(now);
    }

    /// Notes why the directory could not be read, and what resolves that. It is shown until the next answer,
    /// and changes nothing else.
    pub fn handle_no_listing(&mut self, why: String, resolve: String, now: Timestamp) {
        self.time.advance(now);
        self.trouble = Some(Blocked { who: self.roster.slot().addr.to_string(), why, resolve });
    }

    /// Takes the addresses from which frames came that could not be opened since the last call, and why not.
    /// It explains why a replica at such an address does not answer, and keeps a newcomer from giving up on it.
    pub fn handle_rejected(&mut self, rejected: BTreeMap<SocketAddr, &'static str>, now: Timestamp) {
        let now = self.time.advance(now);
        rejected.keys().for_each(|address| self.roster.handle_rejected(*address, now));
        self.peers.handle_rejected(rejected, now);
    }

    /// Takes proofs of the platform that replicas are gone (docs/algorithm.md section 3 a).
    pub fn handle_gone(&mut self, gone: &[Gone], now: Timestamp) {
        let now = self.time.advance(now);
        gone.iter().for_each(|gone| self.roster.handle_gone(gone, now));
        self.roster_moved(now);
    }

    /// Refuses parked requests whose time is up, and asks peers again for the others.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        let now = self.time.advance(now);
        for limit in self.waiting.limits() {
            self.serve(limit, now);
            self.expire(limit, now);
            if self.waiting.is_review_due(limit, now) {
                self.review(limit, now);
            }
            if self.waiting.asks_again(limit, now) {
                self.ask_for_parked(limit, now);
            }
        }
    }

    // Act.

    /// Gives the ledger its place in a fleet. From now on it has the shares that the roster gives it, and loses
    /// what it owned alone and has not spent.
    ///
    /// # Errors
    /// If it was done before. Nothing has changed. Peers know what this ledger gave them by its id, and would
    /// count the same rights again under another one.
    pub fn attach(
        &mut self,
        me: ReplicaId,
        slot: Slot,
        settings: RosterSettings,
        interval: Duration,
        now: Timestamp,
    ) -> Result<(), JoinedBefore> {
        let now = self.time.advance(now);
        if std::mem::replace(&mut self.joined, true) {
            return Err(JoinedBefore(()));
        }
        self.roster = Roster::new(me, slot, settings, now);
        if let Some(kept) = &self.kept {
            self.roster.go_on_after(kept.frozen());
        }
        self.trouble = None;
        self.attached = settings.directory != Directory::Alone;
        self.waiting.is_driven = true;
        self.time.interval = interval;
        self.actors.rename_me(me);
        self.long.reset();
        for key in self.limits.active.clone() {
            self.write_off(key);
            let state = &mut self.limits.keys[key];
            for account in state.open.values_mut() {
                // The window keeps its share as taken. A second one would put the fleet over, because rights
                // of the first may have been spent.
                account.forfeit(&state.ring);
            }
            if let Some(carry) = &mut state.carry {
                carry.forfeit();
            }
        }
        self.roster_moved(now);
        Ok(())
    }

    /// Lets requests wait in a ledger that is alone. From now on the caller keeps to [`Ledger::poll_timeout`], as a
    /// cluster does.
    pub fn drive(&mut self) {
        self.waiting.is_driven = true;
    }

    /// Refuses the requests that wait, and lets later ones wait no more.
    pub fn detach(&mut self, now: Timestamp) {
        let now = self.time.advance(now);
        self.attached = false;
        self.waiting.is_driven = false;
        for limit in self.waiting.limits() {
            self.expire_all(limit, now);
        }
        if self.roster.is_leaving() {
            self.write_all_down();
        }
    }

    /// Makes these the quotas of a limit; see [`Limits::configure`].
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

    /// Makes these the classes of callers that share a limit; see [`Limits::configure_classes`].
    pub(crate) fn configure_classes(&mut self, limit: LimitNo, classes: &[Class], now: Timestamp) {
        let now = self.time.advance(now);
        self.limits.configure_classes(limit, classes, now);
    }

    /// Drops all other limits from the configuration; see [`Limits::configure_only`].
    pub(crate) fn configure_only(&mut self, limits: &[LimitNo]) {
        self.limits.configure_only(limits);
        self.configured.set_own(self.limits.configured_keys(..));
    }

    /// Says whether the passing of time has changed counters since this was asked last.
    pub(crate) fn take_switched(&mut self) -> bool {
        self.limits.take_switched()
    }

    /// Announces that this replica will end, so that peers stop counting it even if it is killed before it leaves. It
    /// keeps admitting requests, from the rights it has and from those of its peers.
    ///
    /// Does nothing if no reachable peer stays, because nobody would take a share of the next window.
    pub fn retire(&mut self, now: Timestamp) {
        let now = self.time.advance(now);
        if self.roster.peers().any(|(id, _)| self.is_reachable(id, now)) {
            self.fix_end(now);
            self.announce(now);
        }
    }

    /// Leaves the fleet for good: admits nothing more, says goodbye and hands its rights over at every tick.
    pub fn leave(&mut self, now: Timestamp) {
        let now = self.time.advance(now);
        self.fix_end(now);
        self.roster.leave();
        for limit in self.limits.numbers() {
            self.expire_all(limit, now);
            self.mark_parked(limit);
        }
        self.hand_over(now);
        self.hand_callers_over(now);
        self.publish_rows();
        self.announce(now);
    }

    /// Takes an operator's word that a replica is dead. `target`: its id, or the address at which it is listed
    /// and has never answered.
    ///
    /// # Errors
    /// Says why nothing was changed.
    pub fn forget(&mut self, target: &str, now: Timestamp) -> Result<String, ForgetError> {
        let now = self.time.advance(now);
        let forgotten = self.roster.forget(target, now)?;
        self.roster_moved(now);
        Ok(forgotten)
    }

    /// Returns the limits as they are.
    pub(crate) const fn limits(&self) -> &Limits {
        &self.limits
    }

    // Poll.

    /// Returns the next message to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.sending.next()
    }

    /// Says whether there is something to send.
    pub fn has_transmits(&self) -> bool {
        !self.sending.is_empty()
    }

    /// Returns the next thing worth a log line.
    pub fn poll_note(&mut self) -> Option<Note> {
        self.notes.next()
    }

    /// Returns when [`Ledger::handle_timeout`] has something to do before the next tick.
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        self.waiting.limits().into_iter().filter_map(|limit| self.next_deadline(limit)).chain(self.post.due()).min()
    }

    /// Returns the next parked request that was decided.
    pub(crate) fn poll_served(&mut self) -> Option<(Ticket, Admission)> {
        self.waiting.next_decision()
    }

    /// Does what a changed roster makes possible: joins the fleet, and takes shares that are due since then.
    fn roster_moved(&mut self, now: Timestamp) {
        let joined = self.roster.first().is_some();
        let running = match joined {
            true => now,
            false => self.post.running(now).chain(self.limits.first_start(now)).min().unwrap_or(now),
        };
        self.roster.handle_answers(running, now);
        if !joined && self.roster.first().is_some() {
            for key in self.limits.active.clone() {
                self.freeze_open(key, now);
            }
            for limit in self.waiting.limits() {
                self.serve(limit, now);
            }
        }
        for note in self.roster.take_notes() {
            self.notes.add(Note::Roster(note));
        }
    }

    /// Returns a replica's number, a new one if it has none yet.
    fn actor(&mut self, id: ReplicaId) -> Option<Actor> {
        let actor = self.actors.number(id);
        self.notes.ignored.too_many_replicas += u64::from(actor.is_none());
        actor
    }

    /// Returns whether rights can be exchanged with a peer: the two hear each other, and the peer either is not gone or
    /// has announced its end itself and still runs.
    fn is_reachable(&self, id: ReplicaId, now: Timestamp) -> bool {
        self.peers.is_heard(id, now, self.time) && !self.roster.is_unaware(id)
    }
}
