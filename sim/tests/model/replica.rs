//! The model of one replica: the production membership code (`Roster`), two windows, and the protocol rules that tests
//! can remove.
//!
//! Every transition is a pure function of (replica, instant, event), so [`TransitionCache`] memoizes it. The production
//! code runs once per transition, however many fleet states contain it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quotum::ledger::{
    Contact, Directory, Endpoint, FirstWindow, Key, LimitId, MAX_LEAD, Member, OnSilence, Quota, ReplicaId, Roster,
    RosterMessage, RosterSettings, Timestamp, Window, WindowLength,
};

/// The limit of each window.
pub const LIMIT: u64 = 4;

/// Maximum number of processes in a search.
pub const LIVES: usize = 4;

/// Maximum number of transfers in a search.
pub const MAX_TRANSFERS: usize = 3;

const HOUR: u64 = 3_600_000;
const MINUTE: u64 = 60_000;

/// The start times of the three modelled windows: an hour, a minute inside that hour, and the [`NEXT`] minute. The
/// first two overlap, so a replica can take its shares of them in either order.
pub const STARTS: [u64; 3] = [1_000 * HOUR, 1_000 * HOUR + 2 * MINUTE, 1_000 * HOUR + 3 * MINUTE];

/// Index of the window that is checked after the fleet has recovered. It starts late enough for every replica that
/// joins during recovery to get a share.
pub const NEXT: u8 = 2;

/// The points in time that a search can visit. With clocks 2 s fast or slow, they hit the boundary case of every time
/// comparison in the protocol. A floor is the earliest time from which a new replica gets a share. A window is open
/// once its shares can be taken, 2 s before it starts.
///
/// 0. A floor computed now excludes neither window.
/// 1. A fast clock has just opened the first window. A slow clock's floor is 1 ms after that window's start.
/// 2. The first window is open everywhere. A slow clock's floor is exactly the start of the second window, which no
///    clock has opened.
/// 3. Both windows are open everywhere, and every floor is after both starts.
/// 4. [`CALM`].
/// 5. The next window is open everywhere.
pub const INSTANTS: [u64; 6] = [
    STARTS[0] - 20_000,
    STARTS[0] - 4_000,
    STARTS[1] - 4_001,
    STARTS[1] + 3_000,
    STARTS[1] + 30_000,
    STARTS[2] + 3_000,
];

/// Index into [`INSTANTS`] of the time at which the fleet recovers. By then, even the slowest clock has passed the
/// waiting time of every replica that started earlier.
pub const CALM: u8 = 4;

/// The protocol rule that a search removes, to show that the rule is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Removed {
    /// The unmodified protocol.
    #[default]
    Nothing,
    /// A new replica does not wait for its peers' acknowledgements. Any message from a peer counts as one.
    Acks,
    /// A new replica does not skip the windows that an already dead replica may have spent. It acts as if it had
    /// started long ago.
    Floor,
    /// A new replica ignores peers' deaths when it picks its first window. It treats a dead peer as having acknowledged
    /// it, and learns of the death later.
    GoneInFirst,
    /// An acknowledgement omits the first window in which its sender counts the new replica as a member.
    Counts,
    /// A new replica that gives up waiting does not postpone its first window, so it can share one with a peer that
    /// died meanwhile (case J2). With `first_window: admit` it even takes the current window (H3, J1).
    LateFloor,
    /// A restarted process's reply omits how late its predecessor at that address may have taken shares (case J3).
    FloorOfReply,
    /// A new replica takes a share of a window that starts before all its peers count it as a member (case H5).
    Entitlement,
    /// A confirmed death takes effect 1 ms too early, so peers can reassign the dead replica's share of a window that
    /// starts just then (case H6).
    TickOfProof,
    /// A leaving replica announces its departure 1 ms too early, so peers do not count it in the last window of which
    /// it took a share.
    TickOfGoodbye,
    /// A leaving replica keeps taking shares after it has announced its departure.
    LeavingStops,
    /// Discovery omits a replica that registered before the lookup, which breaks assumption D of
    /// docs/internals/algorithm.md.
    Listing,
    /// A transfer is credited each time its message arrives, instead of once.
    MergeOfTransfers,
    /// A replica sends a transfer without subtracting it from its own quota.
    Debit,
    /// Membership messages are not retransmitted, so a new replica whose request to join was lost never retries.
    Retransmission,
    /// A confirmed death is not propagated to peers.
    DeathPropagation,
    /// A leaving replica does not announce that it leaves.
    Goodbye,
    /// Confirming a death has no effect.
    Forgetting,
    /// Datagrams do not acknowledge (echo) one another, so a replica cannot tell a current reply from a dead process's
    /// old one.
    Echo,
    /// A new replica that discovery does not list yet keeps taking shares after the member that admitted it (its
    /// sponsor) has died.
    Lease,
}

impl Removed {
    /// Returns whether removing this rule breaks only liveness, not safety.
    pub fn only_blocks(self) -> bool {
        matches!(self, Self::Retransmission | Self::DeathPropagation | Self::Goodbye | Self::Forgetting | Self::Echo)
    }
}

/// The protocol settings and clocks of one search.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    pub first_window: FirstWindow,
    pub removed: Removed,
    /// How far the clock at each pod address is ahead of true time, in ms. The protocol tolerates at most 2 s either
    /// way.
    pub clocks: [i64; LIVES],
    /// Whether discovery is cached, so that a response may omit a running process. Newcomers never give up in such a
    /// search.
    pub cached: bool,
}

/// An event at one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// A discovery lookup returns this bitmask of addresses.
    Lookup { listed: u8 },
    /// The membership message with index `letter` arrives. `echoed` is set if it acknowledges a datagram that this
    /// replica sent after its discovery lookup.
    Deliver { letter: u32, echoed: bool },
    /// An operator declares a replica dead.
    Forget { life: u8 },
    /// An operator declares dead whichever replica ran at address number `slot`.
    ForgetSlot { slot: u8 },
    /// A new replica gives up waiting for acknowledgements. `silent` is the bitmask of unreachable processes, used by
    /// [`Removed::LateFloor`].
    GiveUp { silent: u8 },
    /// The replica uses a window for the first time, which fixes the members that it counts there and its own share.
    Freeze { window: u8 },
    /// The process is asked to stop.
    Leave,
}

/// A replica's share of a window, with bitmasks of the members that it counted: known processes, and discovered
/// addresses that had not replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Frozen {
    pub share: u8,
    pub counted: u8,
    pub counted_slots: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Replica {
    life: u8,
    slot: u8,
    roster: Roster,
    frozen: [Option<Frozen>; 2],
}

/// The parts of a replica's state that the fleet model reads. Sets are bitmasks.
#[derive(Clone, Copy, Debug)]
pub struct View {
    pub life: u8,
    pub slot: u8,
    pub looked: bool,
    pub first: Option<Timestamp>,
    pub floor: Timestamp,
    pub leaving: bool,
    /// Bitmask of the processes that this replica knows of.
    pub knows: u8,
    /// Bitmask of the processes that this replica knows have left or died.
    pub gone: u8,
    /// Bitmask of the windows that start exactly when a departure or death known to this replica takes effect.
    pub gone_at_start: u8,
    /// Bitmask of the processes whose acknowledgement this replica needs in order to join, or gave up waiting for.
    pub waits_for: u8,
    /// Bitmask of the discovered addresses from which this replica has had no reply.
    pub unresolved: u8,
    pub frozen: [Option<Frozen>; 2],
    /// Index of this replica's current membership message in the `TransitionCache`.
    pub message: u32,
}

/// The part of a message that the fleet model reads.
#[derive(Clone, Copy, Debug)]
pub struct Envelope {
    pub from: u8,
}

/// Transition cache. Interns replica states and messages as indices, and memoizes the transitions between states.
#[derive(Debug, Default)]
pub struct TransitionCache {
    replicas: Vec<(Arc<Replica>, View)>,
    numbers: HashMap<Arc<Replica>, u32>,
    messages: Vec<(Arc<RosterMessage>, Envelope)>,
    message_numbers: HashMap<Arc<RosterMessage>, u32>,
    steps: HashMap<(u32, u8, Event), u32>,
    starts: HashMap<(u8, u8, u8), u32>,
    holds: HashMap<(u32, u8), [Option<Frozen>; 2]>,
}

impl TransitionCache {
    pub fn view(&self, replica: u32) -> &View {
        &self.replicas[replica as usize].1
    }

    pub fn envelope(&self, letter: u32) -> Envelope {
        self.messages[letter as usize].1
    }

    /// Returns the numbers of distinct replica states, messages and transitions seen.
    pub fn sizes(&self) -> (usize, usize, usize) {
        (self.replicas.len(), self.messages.len(), self.steps.len())
    }

    pub fn describe(&self, replica: u32) -> String {
        format!("{:#?}", self.replicas[replica as usize].0)
    }

    /// Returns the state index of process number `life`, just after it has started at address number `slot`.
    pub fn start(&mut self, rule: &Rule, life: u8, slot: u8, instant: u8) -> u32 {
        if let Some(known) = self.starts.get(&(life, slot, instant)) {
            return *known;
        }
        let now = rule.clock(slot, instant);
        let settings = RosterSettings {
            directory: Directory::Name,
            absent_for: Duration::from_secs(1 << 40),
            on_silence: OnSilence::FairShare,
            // Allow giving up on unreachable peers immediately, so that the search decides when it happens. With cached
            // discovery, never allow it.
            patience: Duration::from_secs(if rule.cached { 1 << 40 } else { 0 }),
            first_window: rule.first_window,
        };
        let roster = Roster::new(id(life, now), place(slot), settings, now);
        let number = self.number(Replica { life, slot, roster, frozen: [None; 2] });
        self.starts.insert((life, slot, instant), number);
        number
    }

    /// Returns a replica's state after an event. The index is unchanged if the event has no effect.
    pub fn step(&mut self, rule: &Rule, replica: u32, instant: u8, event: Event) -> u32 {
        if let Some(known) = self.steps.get(&(replica, instant, event)) {
            return *known;
        }
        let mut next = Replica::clone(&self.replicas[replica as usize].0);
        let letter = match event {
            Event::Deliver { letter, .. } => Some(Arc::clone(&self.messages[letter as usize].0)),
            _ => None,
        };
        next.handle(rule, rule.clock(next.slot, instant), event, letter.as_deref());
        let number = self.number(next);
        self.steps.insert((replica, instant, event), number);
        number
    }

    /// Returns a replica's share of each window, or the share that it would take at this instant.
    pub fn holds(&mut self, rule: &Rule, replica: u32, instant: u8) -> [Option<Frozen>; 2] {
        if let Some(known) = self.holds.get(&(replica, instant)) {
            return *known;
        }
        let mut touched = Replica::clone(&self.replicas[replica as usize].0);
        let now = rule.clock(touched.slot, instant);
        (0..2).for_each(|window| touched.freeze(rule, window, now));
        self.holds.insert((replica, instant), touched.frozen);
        touched.frozen
    }

    /// Returns the share of `window` that a replica would take at the last modelled instant, when every clock has
    /// reached that window.
    pub fn takes(&self, rule: &Rule, replica: u32, window: u8) -> Option<Frozen> {
        let mut replica = Replica::clone(&self.replicas[replica as usize].0);
        let now = rule.clock(replica.slot, INSTANTS.len() as u8 - 1);
        replica.take(rule, window, now)
    }

    fn number(&mut self, mut replica: Replica) -> u32 {
        replica.roster = replica.roster.canonical();
        if let Some(known) = self.numbers.get(&replica) {
            return *known;
        }
        let mut message = RosterMessage::clone(&replica.roster.clone().message());
        // Revision numbers pace retransmission. Clear them, so that otherwise equal messages count as one. Keep only
        // whether the sender's own is ahead of the message's, which means that it is no sponsor.
        let (from, revision) = (message.from, std::mem::take(&mut message.revision));
        for member in &mut message.members {
            member.seen = u64::from(member.id == from && member.seen > revision);
        }
        let floor = message.floor;
        let message = Arc::new(message);
        let next = self.messages.len() as u32;
        let letter = *self.message_numbers.entry(Arc::clone(&message)).or_insert(next);
        if letter == next {
            self.messages.push((message, Envelope { from: replica.life }));
        }
        let number = u32::try_from(self.replicas.len()).expect("fewer than 2^32");
        let view = replica.view(letter, floor);
        let replica = Arc::new(replica);
        self.replicas.push((Arc::clone(&replica), view));
        self.numbers.insert(replica, number);
        number
    }
}

impl Rule {
    /// Returns the time from which `first_window: admit` lets a new replica take shares: the start of the current
    /// window. The normal rule never gives this value, so it shows that `admit` applied.
    pub fn admitting_floor(&self, slot: u8, instant: u8) -> Timestamp {
        running(self.clock(slot, instant))
    }

    fn clock(&self, slot: u8, instant: u8) -> Timestamp {
        Timestamp::from_unix_ms(INSTANTS[usize::from(instant)].wrapping_add_signed(self.clocks[usize::from(slot)]))
    }
}

impl Replica {
    fn handle(&mut self, rule: &Rule, now: Timestamp, event: Event, letter: Option<&RosterMessage>) {
        match event {
            Event::Lookup { listed } => {
                let addresses: Vec<SocketAddr> = bits(listed).map(address).collect();
                let read = if rule.removed == Removed::Floor { Timestamp::ZERO } else { now };
                self.roster.handle_listing(&addresses, read);
            }
            Event::Deliver { echoed, .. } => {
                let message = letter.expect("a delivery has a message");
                self.receive(rule, message, echoed, now);
            }
            Event::Forget { .. } | Event::ForgetSlot { .. } if rule.removed == Removed::Forgetting => {}
            Event::Forget { life } => {
                let id = self.roster.everybody().map(|(id, ..)| id).find(|id| life_of(*id) == life);
                let id = id.expect("only known replicas are forgotten").to_string();
                let now = if rule.removed == Removed::TickOfProof { before(now) } else { now };
                self.roster.forget(&id, now).expect("it is on the roster");
            }
            Event::ForgetSlot { slot } => {
                let now = if rule.removed == Removed::TickOfProof { before(now) } else { now };
                self.roster.forget(&address(slot).to_string(), now).expect("the address is unresolved");
            }
            Event::GiveUp { silent } => {
                if rule.removed == Removed::LateFloor {
                    for life in bits(silent & !(1 << self.life)) {
                        self.forge_ack(rule, life, now);
                    }
                }
                self.roster.handle_time(running(now), WindowLength::HOUR.duration(), now);
            }
            Event::Freeze { window } => self.freeze(rule, window, now),
            Event::Leave => {
                self.roster.retire(now);
                self.roster.leave();
            }
        }
        // Try to join after every event, as production does, unless that would mean giving up on a peer. Giving up is a
        // separate event.
        let may_join = || self.roster.blocked().iter().all(|blocked| blocked.who == self.me());
        if rule.cached || self.roster.first().is_none() && may_join() {
            self.roster.handle_time(running(now), WindowLength::HOUR.duration(), now);
        }
    }

    fn receive(&mut self, rule: &Rule, message: &RosterMessage, echoed: bool, now: Timestamp) {
        let me = self.id();
        let mut message = message.clone();
        match rule.removed {
            Removed::Acks if !message.members.iter().any(|member| member.id == me) => {
                let place = message.members.partition_point(|member| member.id < me);
                message.members.insert(place, member(me, self.slot));
            }
            Removed::Counts => message.members.iter_mut().for_each(|member| member.counts = Timestamp::ZERO),
            Removed::FloorOfReply => message.floor = Timestamp::ZERO,
            Removed::DeathPropagation => message.members.iter_mut().for_each(|member| {
                member.gone = member.gone.filter(|_| member.id == message.from);
            }),
            Removed::Goodbye => message.members.iter_mut().for_each(|member| {
                member.gone = member.gone.filter(|_| member.id != message.from);
            }),
            Removed::TickOfGoodbye => message.members.iter_mut().for_each(|member| {
                member.gone = member.gone.map(|gone| if member.id == message.from { before(gone) } else { gone });
            }),
            Removed::GoneInFirst if self.roster.first().is_none() => {
                let gone: Vec<ReplicaId> =
                    message.members.iter().filter(|member| member.gone.is_some()).map(|member| member.id).collect();
                message.members.iter_mut().for_each(|member| member.gone = None);
                self.handle_frame(rule, &message, echoed, now);
                for id in gone.into_iter().filter(|id| *id != me) {
                    self.forge_ack(rule, life_of(id), now);
                }
                return;
            }
            _ => {}
        }
        self.handle_frame(rule, &message, echoed, now);
    }

    /// Handles a gossip datagram in production's order: the header, the message, and the header again in case its
    /// sender was unknown before.
    fn handle_frame(&mut self, rule: &Rule, message: &RosterMessage, echoed: bool, now: Timestamp) {
        // If the datagram acknowledges (echoes) one of this replica's, use the latest possible send time, so that it
        // counts as a reply after the discovery lookup.
        let echoed = echoed && rule.removed != Removed::Echo;
        let contact = Contact { from: message.from, sent_at: now, echo: echoed.then_some(now) };
        self.roster.handle_contact(&contact, now);
        self.roster.handle_message(message, now);
        self.roster.handle_contact(&contact, now);
    }

    /// Delivers a fake acknowledgement in which process number `life` counts this replica as a member of every window.
    fn forge_ack(&mut self, rule: &Rule, life: u8, now: Timestamp) {
        let known = self.roster.everybody().find(|(id, ..)| life_of(*id) == life);
        let Some((from, slot)) = known.map(|(id, slot, _)| (id, slot.clone())) else { return };
        let me = self.id();
        let mut members = vec![Member { slot, ..member(from, 0) }, member(me, self.slot)];
        members.sort_by_key(|member| member.id);
        let message = RosterMessage { from, revision: 0, floor: Timestamp::ZERO, watermark: Timestamp::ZERO, members };
        self.handle_frame(rule, &message, true, now);
    }

    fn freeze(&mut self, rule: &Rule, window: u8, now: Timestamp) {
        if self.frozen[usize::from(window)].is_none() {
            self.frozen[usize::from(window)] = self.take(rule, window, now);
        }
    }

    fn take(&mut self, rule: &Rule, window: u8, now: Timestamp) -> Option<Frozen> {
        let (key, span) = key_and_window(window);
        if now < span.opens() || now >= span.end() {
            return None;
        }
        if rule.removed == Removed::Lease && !self.roster.has_looked() {
            let peers: Vec<ReplicaId> = self.roster.everybody().map(|(id, ..)| id).collect();
            for from in peers {
                self.roster.handle_contact(&Contact { from, sent_at: now, echo: Some(now) }, now);
            }
        }
        let start = span.start();
        let said = self.roster.clone().message();
        let counts = |member: &&Member| member.counts <= start && member.gone.is_none_or(|gone| gone > start);
        let others = said.members.iter().filter(|member| member.id != self.id());
        let others = others.filter(counts);
        let counted = others.clone().fold(0_u8, |counted, member| counted | 1 << life_of(member.id));
        // A counted replica and its silent address are one member.
        let counted_slots = others.fold(self.unresolved(), |slots, it| slots & !(1 << (it.slot.addr.port() - 7_000)));
        let least = 1 + u64::from(counted.count_ones() + counted_slots.count_ones());
        let share = match self.roster.freeze(&key, span, now) {
            Some(place) => {
                assert!(place.replicas >= least, "every known or unreachable replica is a member");
                place.share(LIMIT)
            }
            None if self.takes_unentitled(rule) => LIMIT / least,
            None => return None,
        };
        Some(Frozen { share: share as u8, counted, counted_slots })
    }

    fn takes_unentitled(&self, rule: &Rule) -> bool {
        match rule.removed {
            Removed::Entitlement => self.roster.has_looked() && !self.roster.is_leaving(),
            Removed::LeavingStops => self.roster.first().is_some() && self.roster.is_leaving(),
            _ => false,
        }
    }

    fn view(&self, letter: u32, floor: Timestamp) -> View {
        let mask = |lives: &mut dyn Iterator<Item = ReplicaId>| lives.fold(0, |mask, id| mask | 1 << life_of(id));
        let waits: Vec<String> = self.roster.blocked().into_iter().map(|blocked| blocked.who).collect();
        let everybody = || self.roster.everybody();
        View {
            life: self.life,
            slot: self.slot,
            looked: self.roster.has_looked(),
            first: self.roster.first(),
            floor,
            leaving: self.roster.is_leaving(),
            knows: mask(&mut everybody().map(|(id, ..)| id)),
            gone: mask(&mut everybody().filter(|(.., gone)| gone.is_some()).map(|(id, ..)| id)),
            gone_at_start: (0..2_u8).fold(0, |mask, window| {
                let start = Timestamp::from_unix_ms(STARTS[usize::from(window)]);
                mask | u8::from(everybody().any(|(.., gone)| gone == Some(start))) << window
            }),
            waits_for: mask(&mut everybody().map(|(id, ..)| id).filter(|id| waits.contains(&id.to_string()))),
            unresolved: self.unresolved(),
            frozen: self.frozen,
            message: letter,
        }
    }

    fn unresolved(&self) -> u8 {
        self.roster.unresolved().fold(0, |mask, address| mask | 1 << (address.port() - 7_000))
    }

    fn id(&self) -> ReplicaId {
        self.roster.me()
    }

    fn me(&self) -> String {
        self.id().to_string()
    }
}

/// Returns the indices of the set bits of a mask.
pub fn bits(mask: u8) -> impl Iterator<Item = u8> {
    (0..8).filter(move |bit| mask & (1 << bit) != 0)
}

/// Returns an id that sorts by start time, then by process index.
fn id(life: u8, started: Timestamp) -> ReplicaId {
    let started = started.plus(Duration::from_millis(u64::from(life)));
    ReplicaId::new(started, 1 + u128::from(life))
}

fn life_of(id: ReplicaId) -> u8 {
    (id.bits() & 0xff) as u8 - 1
}

fn address(slot: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 7_000 + u16::from(slot)))
}

fn place(slot: u8) -> Endpoint {
    Endpoint { node: format!("pod-{slot}").into(), addr: address(slot), exclusive: true }
}

fn member(id: ReplicaId, slot: u8) -> Member {
    Member { id, slot: place(slot), counts: Timestamp::ZERO, gone: None, seen: 0 }
}

fn before(at: Timestamp) -> Timestamp {
    at.minus(Duration::from_millis(1))
}

fn key_and_window(window: u8) -> (Key, Window) {
    let length = if window == 0 { WindowLength::HOUR } else { WindowLength::MINUTE };
    let quota: Quota = Quota::tokens(LIMIT).per(length.duration());
    let start = Timestamp::from_unix_ms(STARTS[usize::from(window)]);
    (Key { limit: LimitId::of("gpt"), quota }, length.window_at(start))
}

/// Returns the start of the current hour or the current minute, whichever is earlier: the oldest window in progress.
fn running(now: Timestamp) -> Timestamp {
    WindowLength::HOUR.window_at(now).start().min(WindowLength::MINUTE.window_at(now).start())
}

const _: () = assert!(MAX_LEAD.as_millis() == 2_000, "the instants above are chosen for it");
