//! Who counts in which window: announce, then look.
//!
//! Knows the replicas, from when each counts and is gone, and whom this one still waits
//! for. Must not know amounts, wallets or sockets. The invariant it keeps (A2 of
//! docs/algorithm.md section 1): of two replicas that both have a share in a window, each counts the
//! other. The argument, in one paragraph: a replica registers first and reads the list
//! afterwards, so of two that do, at least one sees the other; the one that sees joins
//! only with the other's answer, and that answer names the first window the other has not
//! frozen yet.
//!
//! Every instant here is a *nominal window start* over all keys, except where a proof of
//! death turns the local clock into one.

mod absence;
mod canonical;
mod death;
mod fleet;
mod handoff;
mod join;
mod place;
mod report;
mod send;
mod settings;
mod sponsor;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::message::{Contact, Member, ReplicaId, RosterMessage, Slot};
use crate::quota::{EPSILON, MAX_LEAD, StableHash, Timestamp};

pub use self::absence::Absence;
pub(crate) use self::fleet::Fleet;
pub(crate) use self::fleet::Seats;
pub(in crate::ledger) use self::fleet::{Basis, WindowKey};
pub(crate) use self::handoff::{Holders, Leaving, Shared};
pub use self::place::Place;
pub use self::report::{Blocked, ForgetError, Gone, Proof, RosterNote};
pub use self::settings::{Directory, FirstWindow, MAX_MEMBERS, OnSilence, RosterSettings};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    slot: Slot,
    /// The hash of its id, which goes on in every window's order.
    hash: StableHash,
    /// From which nominal start on I count it.
    counts: Timestamp,
    /// From which nominal start on it takes no share.
    gone: Option<Timestamp>,
    /// From which nominal start on it counts me.
    ack: Option<Timestamp>,
    /// Whether it described its own slot to me, rather than somebody else.
    spoke: bool,
    /// Whether it has echoed a frame I sent after my first look at the directory: it is
    /// the process that runs there now.
    alive_after_look: bool,
    /// Whether its answer named a window too far ahead to be true.
    ahead: bool,
    /// Whether it was noted that it has this replica's node name.
    namesake: bool,
    /// Whether it has said itself that it has joined.
    joined: bool,
    /// Whether it has said itself that it is gone.
    aware: bool,
    /// Whether its own floor matters to mine: it may have started after my look.
    floor: Timestamp,
    /// The last revision of its message that I have read.
    seen: u64,
    /// The last revision of my message that it has read.
    seen_of_mine: u64,
    /// Up to which revision it knows all news of others, as its digest says.
    knows: u64,
    /// The revision in which it was news: it was learnt, described itself or was proven gone.
    news: u64,
    /// When anything new of it came by any path.
    heard: Timestamp,
    /// Since when the headless name has lacked it.
    absent_since: Option<Timestamp>,
    /// Since when it has been waited for: `patience` counts from here.
    asked: Timestamp,
    /// When I sent the latest frame that it has echoed. It was alive then.
    echo: Timestamp,
    /// Its first window start, if it acknowledged me as a running member before I joined.
    sponsor: Option<Timestamp>,
    /// Whether a member reported its end before I joined.
    reported_gone: bool,
    /// Whether it is a listed sponsor on which my lease depends.
    grants_lease: bool,
}

/// Someone listed at an address where nobody has answered yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Placeholder {
    /// Since when it has been waited for: `patience` counts from here.
    asked: Timestamp,
    absent_since: Option<Timestamp>,
    /// From which nominal start on nobody there takes a share: it was forgotten, or the
    /// name lacks it and nobody has answered.
    gone: Option<Timestamp>,
}

impl Placeholder {
    fn counts_in(&self, start: Timestamp) -> bool {
        self.gone.is_none_or(|gone| gone > start)
    }
}

/// The roster of one replica: a state machine of its own, as pure as the ledger around it.
///
/// A [`Ledger`](super::Ledger) drives one; nobody else has to. It is public so that it can
/// be checked by itself, as sim/tests/model.rs does with every reachable state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Roster {
    me: ReplicaId,
    slot: Slot,
    settings: RosterSettings,
    started: Timestamp,
    members: BTreeMap<ReplicaId, Entry>,
    placeholders: BTreeMap<SocketAddr, Placeholder>,
    /// When the first answer that counts was read.
    looked: Option<Timestamp>,
    /// Addresses of the last answer that counted.
    listed: BTreeSet<SocketAddr>,
    /// Until I join: the addresses of responses that did not list me, and when each first appeared.
    stale: BTreeMap<SocketAddr, Timestamp>,
    floor: Timestamp,
    /// From which nominal start on I take shares.
    first: Option<Timestamp>,
    /// Before this one I have said that I take none.
    promised: Timestamp,
    /// Latest nominal start frozen here while entitled.
    max_start: Option<Timestamp>,
    /// Whether I have announced my end. I may still admit requests until I leave.
    retired: bool,
    leaving: bool,
    gone_me: Option<Timestamp>,
    /// The replicas that this one gave up waiting for and that still have not answered.
    silent_ids: Vec<ReplicaId>,
    silent_addresses: Vec<SocketAddr>,
    /// Before this nominal start I take the smallest share, since I gave up.
    ranked_from: Timestamp,
    /// The last instant of which the directory or a peer has confirmed that I existed.
    confirmed: Timestamp,
    /// The revision with which I asked whether I still count, after nobody had confirmed it for
    /// so long that I may have been proven gone.
    asked: Option<u64>,
    watermark: Timestamp,
    /// How far this replica's clock is off its peers' median, in ms, if that is too much.
    clock_off: Option<i64>,
    /// Answers that name a window too far ahead to be true, and whose they were.
    future_answers: u64,
    revision: u64,
    /// The last revision in which something of this replica itself was news.
    own_news: u64,
    /// The members that others must learn of, by the revision in which each was news.
    news: BTreeMap<u64, ReplicaId>,
    /// The latest end that anybody here has had.
    latest_gone: Timestamp,
    /// The latest end of anybody who was forgotten: who counted in windows before that is not known any more.
    forgotten: Timestamp,
    message: Option<Arc<RosterMessage>>,
    /// The hash of what is known, if nothing has changed since.
    digest: Option<u64>,
    /// Members that were gone before this are left out of it.
    lately: Timestamp,
    notes: Vec<RosterNote>,
}

impl Roster {
    /// Returns the roster of a replica that has registered and not looked yet.
    pub fn new(me: ReplicaId, slot: Slot, settings: RosterSettings, now: Timestamp) -> Self {
        Self {
            me,
            slot,
            settings,
            started: now,
            members: BTreeMap::new(),
            placeholders: BTreeMap::new(),
            looked: (settings.directory == Directory::Alone).then_some(now),
            listed: BTreeSet::new(),
            stale: BTreeMap::new(),
            floor: safe_floor(now),
            first: None,
            promised: Timestamp::ZERO,
            max_start: None,
            retired: false,
            leaving: false,
            gone_me: None,
            silent_ids: Vec::new(),
            silent_addresses: Vec::new(),
            ranked_from: Timestamp::ZERO,
            confirmed: now,
            asked: None,
            watermark: Timestamp::ZERO,
            clock_off: None,
            future_answers: 0,
            revision: 1,
            own_news: 1,
            news: BTreeMap::new(),
            latest_gone: Timestamp::ZERO,
            forgotten: Timestamp::ZERO,
            message: None,
            digest: None,
            lately: Timestamp::ZERO,
            notes: Vec::new(),
        }
    }

    /// Returns the roster of a replica that belongs to no fleet: it owns every window.
    pub(crate) fn alone(me: ReplicaId, node: &str, now: Timestamp) -> Self {
        let slot = Slot { node: node.into(), addr: SocketAddr::from(([0, 0, 0, 0], 0)), exclusive: false };
        Self { first: Some(Timestamp::ZERO), ..Self::new(me, slot, RosterSettings::default(), now) }
    }

    // Look.

    /// Returns this replica's id.
    pub const fn me(&self) -> ReplicaId {
        self.me
    }

    /// Returns a number that grows when a replica is learnt, describes itself or is proven gone.
    pub(in crate::ledger) const fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) const fn slot(&self) -> &Slot {
        &self.slot
    }

    pub(crate) const fn directory(&self) -> Directory {
        self.settings.directory
    }

    /// Returns from which nominal start on this replica takes shares, once it has joined.
    pub const fn first(&self) -> Option<Timestamp> {
        self.first
    }

    /// Returns whether [`Roster::leave`] was called.
    pub const fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Returns whether the fleet was told that this replica is dead, which it is not.
    pub const fn is_declared_gone(&self) -> bool {
        self.gone_me.is_some() && !self.retired
    }

    /// Returns from which window start on this replica takes no share, once its end is known.
    pub(in crate::ledger) const fn end(&self) -> Option<Timestamp> {
        self.gone_me
    }

    /// Returns whether the directory has given an answer that counts.
    pub const fn has_looked(&self) -> bool {
        self.looked.is_some()
    }

    /// Returns the replicas other than this one that are not known to be gone.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (ReplicaId, &Slot)> {
        self.members.iter().filter(|(_, entry)| entry.gone.is_none()).map(|(id, entry)| (*id, &entry.slot))
    }

    /// Returns every other replica ever heard of and still remembered, with its end.
    pub fn everybody(&self) -> impl Iterator<Item = (ReplicaId, &Slot, Option<Timestamp>)> {
        self.members.iter().map(|(id, entry)| (*id, &entry.slot, entry.gone))
    }

    /// Returns where a replica listens, gone or not.
    pub(crate) fn address_of(&self, id: ReplicaId) -> Option<SocketAddr> {
        self.members.get(&id).map(|entry| entry.slot.addr)
    }

    /// Returns whether this replica's clock is so far off its peers' that it takes no share.
    pub(crate) const fn is_clock_off(&self) -> bool {
        self.clock_off.is_some()
    }

    pub(crate) fn knows(&self, id: ReplicaId) -> bool {
        id == self.me || self.members.contains_key(&id)
    }

    pub(crate) fn is_gone(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(|entry| entry.gone.is_some())
    }

    /// Returns listed addresses at which nobody has answered yet.
    pub fn unresolved(&self) -> impl Iterator<Item = SocketAddr> {
        self.placeholders.iter().filter(|(_, placeholder)| placeholder.gone.is_none()).map(|(address, _)| *address)
    }

    /// Returns how many listed addresses, at which nobody has answered, count in a window
    /// that starts then.
    pub(crate) fn silent_in(&self, start: Timestamp) -> u64 {
        self.placeholders.values().filter(|placeholder| placeholder.counts_in(start)).count() as u64
    }

    // Handle.

    /// Notes that a frame of `contact.from` was opened.
    pub fn handle_contact(&mut self, contact: &Contact, now: Timestamp) {
        // What I sent later it may never have heard.
        contact.echo.into_iter().for_each(|echo| self.confirm(echo, now));
        let looked = self.looked;
        let Some(entry) = self.members.get_mut(&contact.from) else { return };
        entry.heard = entry.heard.max(now);
        entry.echo = entry.echo.max(contact.echo.map_or(Timestamp::ZERO, |echo| echo.min(now)));
        if !entry.alive_after_look && looked.is_some_and(|looked| contact.echo.is_some_and(|echo| echo >= looked)) {
            entry.alive_after_look = true;
            self.resolve_placeholder(contact.from);
        }
    }

    /// Notes that something new of `id` came by any path.
    pub(crate) fn handle_news_of(&mut self, id: ReplicaId, now: Timestamp) {
        if let Some(entry) = self.members.get_mut(&id) {
            entry.heard = entry.heard.max(now);
        }
    }

    /// Takes how far this replica's clock is off the median of its fresh peers, in ms;
    /// `None` if too few are fresh to tell. Beyond epsilon it takes no share: the proofs of
    /// death of everybody else rest on clocks within it. Once off, it is right again when it is
    /// well within, or one that is off by just so much would come and go with every measurement.
    pub fn handle_clock(&mut self, off_ms: Option<i64>) {
        let most = if self.clock_off.is_some() { EPSILON - EPSILON / 10 } else { EPSILON };
        let off = off_ms.filter(|off| off.unsigned_abs() > most.as_millis() as u64);
        if off.is_some() != self.clock_off.is_some() {
            self.notes.push(off.map_or(RosterNote::ClockRight, |off_ms| RosterNote::ClockOff { off_ms }));
        }
        self.clock_off = off;
    }

    /// Returns how many answers were ignored because they named windows too far ahead.
    pub const fn future_answers(&self) -> u64 {
        self.future_answers
    }

    /// Takes a roster message, direct or relayed. Returns whether its sender is owed mine.
    pub fn handle_message(&mut self, message: &RosterMessage, now: Timestamp) -> bool {
        if message.from == self.me {
            return false;
        }
        let Some(own) = message.members.iter().find(|member| member.id == message.from) else {
            return false; // A replica that does not list itself has not said who it is.
        };
        self.watermark = self.watermark.max(message.watermark);
        let known = self.revision;
        if !self.learn(message.from, &own.slot, Some(message.floor), now) {
            return false;
        }
        for member in &message.members {
            self.merge_member(member, now);
        }
        let me = self.me;
        let revision = self.revision;
        let mine = message.members.iter().find(|member| member.id == me);
        let Some(entry) = self.members.get_mut(&message.from) else { return false };
        entry.floor = entry.floor.max(message.floor);
        entry.joined |= own.counts > Timestamp::ZERO;
        entry.aware |= own.gone.is_some();
        // It has joined, and takes no share of what starts earlier: to count it there would leave
        // that part to nobody (docs/decisions/0014).
        entry.counts = entry.counts.max(own.counts);
        if let Some(mine) = mine {
            // Before I join, what is said of me never changes, so an old message says the same.
            // A holder answers with this replica's own floor, which others may have raised.
            let credible = mine.counts <= latest_answer(now).max(self.floor);
            entry.ahead = entry.ack.is_none() && !credible;
            if credible {
                entry.ack.get_or_insert(mine.counts);
            }
            self.future_answers += u64::from(entry.ahead);
        }
        // An answer that was not believed counts as unread, so that it is repeated; but not
        // at once, or the two would talk without end.
        let news = message.revision > entry.seen && !entry.ahead;
        if news {
            entry.seen = message.revision;
            self.message = None;
        }
        let mut owed = news;
        if let Some(mine) = mine {
            entry.seen_of_mine = entry.seen_of_mine.max(mine.seen.min(revision));
            let knows = entry.seen_of_mine >= self.own_news && entry.knows >= revision;
            owed |= mine.seen < revision && !knows;
        } else {
            owed = true;
        }
        // It says so with every message, and is to be told of once.
        let namesake = own.slot.node == self.slot.node && own.slot.addr != self.slot.addr && entry.gone.is_none();
        if namesake && !std::mem::replace(&mut entry.namesake, true) {
            let node = Arc::clone(&own.slot.node);
            self.notes.push(RosterNote::DuplicateNode { node, replica: message.from });
        }
        self.note_sponsor(message, own);
        if let Some(mine) = mine.filter(|_| own.counts > Timestamp::ZERO) {
            self.hear_whether_i_count(mine, now);
        }
        if self.revision != known {
            self.prove_by_slot(now);
            self.resolve_placeholder(message.from);
        }
        self.settle_silence();
        owed
    }

    /// Does what is due at every tick: as [`Roster::handle_answers`], and forgets who is gone for longer than the `longest` window
    /// and an hour.
    pub fn handle_time(&mut self, running: Timestamp, longest: Duration, now: Timestamp) {
        self.handle_answers(running, now);
        self.forget_gone(longest, now);
    }

    /// Joins if nothing is missing, or gives up if the time has come. `running` is the
    /// earliest start of the windows that run now, over all keys.
    pub(in crate::ledger) fn handle_answers(&mut self, running: Timestamp, now: Timestamp) {
        self.ask_whether_i_count(now);
        self.digest_from(now);
        self.join(running, now);
        self.review_lease(now);
    }

    // Act.

    /// Announces this replica's end without leaving yet. Irrevocable.
    ///
    /// The end is the first window that it has not frozen, unless every replica that started after it begins later than
    /// that. It then keeps taking shares until the first of them does, or the windows in between would go to nobody.
    pub fn retire(&mut self, now: Timestamp) {
        let successors = self.members.range(self.me..).filter(|(_, entry)| entry.gone.is_none());
        let succeeded = successors.map(|(_, entry)| entry.counts).min().filter(|_| self.first.is_some());
        self.end_at(self.unfrozen().max(succeeded.unwrap_or_default().min(safe_floor(now))));
    }

    /// Leaves: no share from the next unfrozen window on, or from the end that [`Roster::retire`] announced. Once,
    /// irrevocable.
    pub fn leave(&mut self) {
        self.end_at(self.unfrozen());
        self.leaving = true;
    }

    fn end_at(&mut self, gone: Timestamp) {
        if !std::mem::replace(&mut self.retired, true) {
            self.gone_me = Some(self.gone_me.map_or(gone, |known| known.min(gone)));
            self.changed();
        }
    }

    // Poll.

    pub(crate) fn take_notes(&mut self) -> Vec<RosterNote> {
        std::mem::take(&mut self.notes)
    }

    // Behind the door.

    fn is_full(&self) -> bool {
        self.members.len() + 1 >= MAX_MEMBERS
    }

    /// `learn(j)`: on any mention, from then on j counts. Returns whether it is known.
    ///
    /// `floor` is the floor of a replica that speaks for itself. It joins no earlier than
    /// every answer it gets, and its floor never falls below what it has said; so a holder
    /// need not count it in windows before that floor, which would be a share for nobody.
    fn learn(&mut self, id: ReplicaId, slot: &Slot, floor: Option<Timestamp>, now: Timestamp) -> bool {
        let itself = floor.is_some();
        if id == self.me {
            return false;
        }
        if let Some(entry) = self.members.get_mut(&id) {
            if itself && !entry.spoke {
                entry.spoke = true;
                entry.slot = slot.clone();
                self.is_news(id);
            }
            return true;
        }
        // A mention of somebody long dead must not bring it back: its `gone` has been
        // forgotten. A replica that speaks for itself is alive.
        if !itself && id.started() < self.watermark {
            return false;
        }
        if self.is_full() {
            self.note_once(RosterNote::Full);
            return false;
        }
        let holder = self.first.is_some();
        let counts = self.unfrozen().max(floor.filter(|_| holder).unwrap_or(Timestamp::ZERO));
        self.members.insert(
            id,
            Entry {
                slot: slot.clone(),
                hash: hash_of(id),
                counts,
                gone: None,
                ack: None,
                spoke: itself,
                alive_after_look: false,
                ahead: false,
                namesake: false,
                joined: false,
                aware: false,
                floor: Timestamp::ZERO,
                seen: 0,
                seen_of_mine: 0,
                knows: 0,
                news: 0,
                heard: now,
                absent_since: None,
                asked: now,
                echo: Timestamp::ZERO,
                sponsor: None,
                reported_gone: false,
                grants_lease: false,
            },
        );
        self.is_news(id);
        true
    }

    fn merge_member(&mut self, member: &Member, now: Timestamp) {
        if member.id == self.me {
            member.gone.into_iter().for_each(|gone| self.believe_gone(gone));
            return;
        }
        // A replica that speaks for itself was learnt before its mentions, with its floor.
        if !self.learn(member.id, &member.slot, None, now) {
            return;
        }
        if let Some(gone) = member.gone {
            self.declare_gone(member.id, gone, Proof::Told);
        }
    }

    fn note_once(&mut self, note: RosterNote) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }
}

/// The first nominal start that nobody who is dead by `now` can have frozen: a dead
/// replica's clock was at most epsilon ahead and froze at most the longest lead ahead of
/// it, and mine is at most epsilon behind.
fn safe_floor(now: Timestamp) -> Timestamp {
    now.plus(MAX_LEAD + EPSILON * 2).next()
}

/// The latest window start an honest peer can name: its clock is at most twice epsilon
/// ahead of mine, and it froze at most the longest lead ahead of that.
fn latest_answer(now: Timestamp) -> Timestamp {
    now.plus(MAX_LEAD + EPSILON * 2).next()
}

fn hash_of(id: ReplicaId) -> StableHash {
    let mut hash = StableHash::new();
    hash.write_u64(id.bits() as u64);
    hash.write_u64((id.bits() >> 64) as u64);
    hash
}
