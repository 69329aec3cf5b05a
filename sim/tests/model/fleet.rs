//! The model of a fleet: processes, faults, the network and discovery, as a `stateright` model.
//!
//! It contains no membership logic. Replica transitions come from [`TransitionCache`], which runs the production code.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

use quotum::ledger::FirstWindow;
use stateright::{Model, Property};

use super::calm::{self, Outcome};
use super::facts::{self, Fact, Facts};
use super::replica::{Event, Frozen, LIVES, MAX_TRANSFERS, Removed, Rule, TransitionCache, bits};

/// Limits on the processes, faults and messages that a model-checking search explores.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Number of processes that run from the start. Each has its own address in discovery and has not looked up its
    /// peers yet.
    pub cold: u8,
    /// How many of the processes that run from the start (`cold`) have already joined, with all messages between them
    /// delivered.
    pub warm: u8,
    /// Whether the network keeps only the newest message of each sender, alive or dead, which makes the search smaller.
    pub newest: bool,
    /// Links, as (sender, receiver), that lose every message until time first advances. If there are any, time advances
    /// only once no deliverable message or lookup can change a replica.
    pub cut: &'static [(u8, u8)],
    /// Whether messages can reach a process before its first discovery lookup.
    pub early_messages: bool,
    /// Whether messages that were superseded before a process started can still reach it.
    pub old_messages: bool,
    /// Whether a new replica may repeat its discovery lookup before it joins.
    pub repeats_lookup: bool,
    /// Maximum number of processes that ever start.
    pub lives: u8,
    /// Maximum number of processes that run at the same time.
    pub alive: u8,
    pub crashes: u8,
    pub leaves: u8,
    /// Maximum number of deaths that operators confirm.
    pub proofs: u8,
    /// Whether a newcomer may give up waiting for dead peers.
    pub gives_up: bool,
    pub transfers: u8,
    /// Whether a process may start at the address of a dead one, and an operator may forget an address.
    pub reuses: bool,
    /// Situations that the search must reach at least once, or the test fails.
    pub reaches: &'static [Fact],
    /// The points in time that the search visits, in order, as indices into `INSTANTS`.
    pub instants: &'static [u8],
}

/// One process, alive or dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Process {
    /// Index of this process's state in the `TransitionCache`, or 0 once it is dead.
    pub replica: u32,
    pub slot: u8,
    pub alive: bool,
    /// The process's share of each of the two modelled windows when it died.
    pub remains: [Option<Frozen>; 2],
    /// Bitmask of the live processes that knew this one when it died.
    pub known_at_death: u8,
    /// Bitmask of the processes that were alive at this one's first discovery lookup.
    pub alive_at_look: u8,
    /// Bitmask of the dead processes whose shares this one may spend again, a documented exception with
    /// `first_window: admit`.
    pub excepted: u8,
}

/// A transfer of one unit of quota. Messages carry running totals, so the receiver credits it at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Transfer {
    from: u8,
    to: u8,
    window: u8,
    credited: u8,
}

/// One state of the fleet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The current time, as an index into [`Bounds::instants`].
    pub time: u8,
    pub started: u8,
    /// How many processes had started when the DNS cache was last filled. Lookups list only those. It is zero without a
    /// cache.
    pub cached: u8,
    pub crashes: u8,
    pub leaves: u8,
    pub proofs: u8,
    pub processes: [Process; LIVES],
    /// The messages in flight that can still have an effect, by index. Each has a bitmask of the processes to which it
    /// was resent after their discovery lookup, which proves to them that its sender was alive then.
    pub network: Vec<(u32, u8)>,
    pub transfers: Vec<Transfer>,
    /// The invariant violations and notable situations that hold in this state, derived from the other fields.
    pub facts: Facts,
}

/// One transition of the fleet model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Time,
    /// The discovery cache expires.
    Refresh,
    Start {
        slot: u8,
    },
    Crash {
        life: u8,
    },
    /// `event` happens at process number `life`. `touched` is a bitmask of the windows whose shares it takes just
    /// before.
    Happens {
        life: u8,
        touched: u8,
        event: Event,
    },
    Give {
        from: u8,
        to: u8,
        window: u8,
    },
    Credit {
        gift: u8,
    },
}

/// The model for one search: protocol settings, bounds and caches.
#[derive(Debug)]
pub struct Fleet {
    pub rule: Rule,
    pub bounds: Bounds,
    book: Mutex<TransitionCache>,
    /// Cached recovery outcomes, by the states of the live replicas.
    recoveries: Mutex<HashMap<Vec<u32>, Outcome>>,
}

impl Fleet {
    pub fn new(rule: Rule, bounds: Bounds) -> Self {
        Self { rule, bounds, book: Mutex::default(), recoveries: Mutex::default() }
    }

    pub fn book(&self) -> MutexGuard<'_, TransitionCache> {
        self.book.lock().expect("no step panicked")
    }

    fn initial(&self) -> State {
        let mut state = State {
            time: 0,
            started: 0,
            cached: if self.rule.cached { self.bounds.warm } else { 0 },
            crashes: 0,
            leaves: 0,
            proofs: 0,
            processes: [Process::default(); LIVES],
            network: Vec::new(),
            transfers: Vec::new(),
            facts: Facts::default(),
        };
        let mut book = self.book();
        for slot in 0..self.bounds.cold {
            if slot == self.bounds.warm {
                self.warm_up(&mut state, &mut book);
            }
            self.start(&mut state, &mut book, slot);
        }
        if self.bounds.warm == self.bounds.cold {
            self.warm_up(&mut state, &mut book);
        }
        state
    }

    /// Lets all running processes join the fleet: each does a discovery lookup, and every message is delivered.
    fn warm_up(&self, state: &mut State, book: &mut TransitionCache) {
        let listed = state.slots(state.alive());
        for life in bits(state.alive()) {
            self.happens(state, book, life, 0, Event::Lookup { listed }, 0);
        }
        let mut events = Vec::new();
        while bits(state.alive()).any(|life| {
            events.clear();
            self.events(state, book, life, &mut events);
            events.retain(|event| matches!(event, Event::Deliver { .. }));
            events.iter().any(|event| self.happens(state, book, life, 0, *event, 0))
        }) {}
        for life in bits(state.alive()) {
            assert!(book.view(state.processes[usize::from(life)].replica).first.is_some(), "all replicas have joined");
        }
        state.network.clear();
        bits(state.alive()).for_each(|life| state.publish(book, life));
    }

    fn instant(&self, state: &State) -> u8 {
        self.bounds.instants[usize::from(state.time)]
    }

    fn start(&self, state: &mut State, book: &mut TransitionCache, slot: u8) {
        let life = state.started;
        let replica = book.start(&self.rule, life, slot, self.instant(state));
        state.processes[usize::from(life)] = Process { replica, slot, alive: true, ..Process::default() };
        state.started += 1;
        state.publish(book, life);
    }

    fn happens(
        &self,
        state: &mut State,
        book: &mut TransitionCache,
        life: u8,
        touched: u8,
        event: Event,
        instant: u8,
    ) -> bool {
        let index = usize::from(life);
        let mut before = state.processes[index].replica;
        if touched != 0 {
            // Skip a redundant branch. Taking a share just before the event differs from taking it later only if the
            // event changes the share or the known peers, or is a leave.
            let after = book.step(&self.rule, before, instant, event);
            let learns = book.view(before).knows != book.view(after).knows;
            let moves = book.holds(&self.rule, before, instant) != book.holds(&self.rule, after, instant);
            if before == after || !(learns || moves || event == Event::Leave) {
                return false;
            }
        }
        for window in bits(touched) {
            before = book.step(&self.rule, before, instant, Event::Freeze { window });
        }
        let after = book.step(&self.rule, before, instant, event);
        if before == after {
            return false;
        }
        let (old, new) = (*book.view(before), *book.view(after));
        state.processes[index].replica = after;
        let admits = self.rule.first_window == FirstWindow::Admit;
        if new.looked && !old.looked {
            state.processes[index].alive_at_look = if admits { state.alive() } else { 0 };
            // Every live process may now resend its current message, which counts as a reply sent after this lookup.
            for other in bits(state.alive()) {
                let letter = book.view(state.processes[usize::from(other)].replica).message;
                state.post(letter, 1 << life);
            }
        }
        let admitting = self.rule.admitting_floor(state.processes[index].slot, instant);
        if admits && new.first.is_some() && old.first.is_none() && new.floor == admitting {
            state.processes[index].excepted = state.excepted_for(life);
        }
        if new.first.is_some() {
            state.processes[index].alive_at_look = 0;
        }
        if new.message != old.message {
            if self.bounds.newest {
                state.network.retain(|(letter, _)| *letter != old.message);
            }
            state.publish(book, life);
        }
        match event {
            Event::Leave => state.leaves += 1,
            Event::Forget { .. } | Event::ForgetSlot { .. } => state.proofs += 1,
            _ => {}
        }
        true
    }

    /// Collects the events that can happen to one replica in this state, except faults.
    fn events(&self, state: &State, book: &TransitionCache, life: u8, events: &mut Vec<Event>) {
        let process = &state.processes[usize::from(life)];
        let view = book.view(process.replica);
        let looks = !view.looked || view.first.is_none() && self.bounds.repeats_lookup;
        if looks && self.rule.cached && state.cached < state.started {
            events.push(Event::Lookup { listed: state.slots((1 << state.cached) - 1) });
        } else if looks {
            let running = state.slots(state.alive());
            let dead = state.slots(state.ended()) & !running;
            // Discovery may still list any of the dead processes' addresses, so try every subset of them.
            let mut some = dead;
            loop {
                events.push(Event::Lookup { listed: running | some });
                if self.rule.removed == Removed::Listing {
                    events.push(Event::Lookup { listed: 1 << process.slot | some });
                }
                if some == 0 {
                    break;
                }
                some = (some - 1) & dead;
            }
        }
        if view.first.is_none() {
            let silent = view.waits_for | state.lives_at(view.unresolved);
            if self.bounds.gives_up && view.looked && silent != 0 && silent & state.alive() == 0 {
                events.push(Event::GiveUp { silent });
            }
        }
        let reads = view.looked || self.bounds.early_messages;
        for (letter, echoed) in state.network.iter().filter(|_| reads) {
            let from = book.envelope(*letter).from;
            let is_cut = state.time == 0 && self.bounds.cut.contains(&(from, life));
            if from != life && !is_cut {
                // A replica that discovery does not list yet takes shares only while a member keeps replying to it.
                // Count a message as such a reply only if its sender is still alive.
                let renews = self.rule.cached && !view.looked && state.processes[usize::from(from)].alive;
                events.push(Event::Deliver { letter: *letter, echoed: renews || echoed & (1 << life) != 0 });
            }
        }
        if state.proofs < self.bounds.proofs {
            for dead in bits(view.knows & !view.gone & state.ended()) {
                events.push(Event::Forget { life: dead });
            }
            for slot in bits(view.unresolved & !state.slots(state.alive())).filter(|_| self.bounds.reuses) {
                events.push(Event::ForgetSlot { slot });
            }
        }
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let mut book = self.book();
        match action {
            Action::Time => next.time += 1,
            Action::Refresh => next.cached = next.started,
            Action::Start { slot } => self.start(&mut next, &mut book, slot),
            Action::Crash { life } => {
                let process = next.processes[usize::from(life)];
                // The exit of a leaving replica does not count as a crash.
                next.crashes += u8::from(!book.view(process.replica).leaving);
                // Assume the worst case: the dead replica took a share of every window that it could, without any peer
                // knowing.
                let remains = book.holds(&self.rule, process.replica, self.instant(state));
                next.processes[usize::from(life)] =
                    Process { replica: 0, alive: false, remains, alive_at_look: 0, ..process };
                if self.rule.first_window == FirstWindow::Admit {
                    let knew = bits(next.alive()).filter(|other| {
                        book.view(next.processes[usize::from(*other)].replica).knows & (1 << life) != 0
                    });
                    next.processes[usize::from(life)].known_at_death = knew.fold(0, |mask, other| mask | 1 << other);
                }
            }
            Action::Happens { life, touched, event } => {
                if !self.happens(&mut next, &mut book, life, touched, event, self.instant(state)) {
                    return None;
                }
            }
            Action::Give { from, to, window } => {
                let process = &mut next.processes[usize::from(from)];
                process.replica = book.step(&self.rule, process.replica, self.instant(state), Event::Freeze { window });
                next.transfers.push(Transfer { from, to, window, credited: 0 });
                next.transfers.sort_unstable();
            }
            Action::Credit { gift } => {
                next.transfers[usize::from(gift)].credited += 1;
                next.transfers.sort_unstable();
            }
        }
        self.prune(&mut next, &mut book);
        next.facts = facts::of(self, &next, &mut book);
        Some(next)
    }

    /// Drops in-flight messages that would change no replica, to shrink the state space. They cannot have an effect
    /// later either, because their contents are merged by union, minimum or first write.
    fn prune(&self, state: &mut State, book: &mut TransitionCache) {
        if state.started < self.bounds.lives && self.bounds.old_messages {
            return;
        }
        let instant = self.instant(state);
        let alive: Vec<u8> = bits(state.alive()).collect();
        let processes = state.processes;
        state.network.retain_mut(|(letter, echoed)| {
            let from = book.envelope(*letter).from;
            *echoed &= alive.iter().fold(0, |mask, life| mask | 1 << life);
            let is_said = processes[usize::from(from)].alive
                && book.view(processes[usize::from(from)].replica).message == *letter;
            is_said
                || alive.iter().any(|life| {
                    let echoed = *echoed & (1 << life) != 0;
                    let replica = processes[usize::from(*life)].replica;
                    *life != from
                        && book.step(&self.rule, replica, instant, Event::Deliver { letter: *letter, echoed })
                            != replica
                })
        });
    }

    /// Returns a process's share of a window, or the share that it would take at this instant.
    pub fn held(&self, state: &State, book: &mut TransitionCache, life: u8, window: u8) -> Option<Frozen> {
        let process = &state.processes[usize::from(life)];
        let held =
            if process.alive { book.holds(&self.rule, process.replica, self.instant(state)) } else { process.remains };
        held[usize::from(window)]
    }

    pub fn rights(&self, state: &State, book: &mut TransitionCache, life: u8, window: u8) -> i64 {
        let mut rights = self.held(state, book, life, window).map_or(0, |frozen| i64::from(frozen.share));
        for gift in state.transfers.iter().filter(|gift| gift.window == window) {
            if gift.from == life && self.rule.removed != Removed::Debit {
                rights -= 1;
            }
            if gift.to == life {
                rights += i64::from(gift.credited);
            }
        }
        rights
    }

    /// Returns whether and how the fleet recovers if faults stop in this state. The result is cached.
    pub fn recovery(&self, state: &State, book: &mut TransitionCache) -> Outcome {
        let living = state.living();
        let mut calms = self.recoveries.lock().expect("no step panicked");
        *calms.entry(living.clone()).or_insert_with(|| calm::outcome(&self.rule, book, &living))
    }

    /// Returns the number of distinct fleets checked for recovery, and the most rounds that one needed.
    pub fn recoveries(&self) -> (usize, u8) {
        let calms = self.recoveries.lock().expect("no step panicked");
        (calms.len(), calms.values().map(|outcome| outcome.rounds).max().unwrap_or_default())
    }

    /// Returns whether only a fault, a confirmed death or the passing of time can still change a replica.
    fn is_settled(&self, state: &State, book: &mut TransitionCache) -> bool {
        let mut events = Vec::new();
        bits(state.alive()).all(|life| {
            events.clear();
            self.events(state, book, life, &mut events);
            events.retain(|event| !matches!(event, Event::Forget { .. } | Event::ForgetSlot { .. }));
            let replica = state.processes[usize::from(life)].replica;
            events.iter().all(|event| book.step(&self.rule, replica, self.instant(state), *event) == replica)
        })
    }
}

impl State {
    pub fn alive(&self) -> u8 {
        self.mask(|process| process.alive)
    }

    /// Returns the live replicas' indices in the transition cache.
    pub fn living(&self) -> Vec<u32> {
        bits(self.alive()).map(|life| self.processes[usize::from(life)].replica).collect()
    }

    pub fn ended(&self) -> u8 {
        self.mask(|process| !process.alive)
    }

    fn mask(&self, is_meant: impl Fn(&Process) -> bool) -> u8 {
        (0..self.started)
            .filter(|life| is_meant(&self.processes[usize::from(*life)]))
            .fold(0, |mask, life| mask | 1 << life)
    }

    pub fn slots(&self, lives: u8) -> u8 {
        bits(lives).fold(0, |mask, life| mask | 1 << self.processes[usize::from(life)].slot)
    }

    pub fn lives_at(&self, slots: u8) -> u8 {
        self.mask(|process| slots & (1 << process.slot) != 0)
    }

    fn publish(&mut self, book: &TransitionCache, life: u8) {
        let looked = bits(self.alive()).filter(|life| book.view(self.processes[usize::from(*life)].replica).looked);
        let looked = looked.fold(0, |mask, life| mask | 1 << life);
        self.post(book.view(self.processes[usize::from(life)].replica).message, looked);
    }

    fn post(&mut self, letter: u32, echoed: u8) {
        match self.network.binary_search_by_key(&letter, |(letter, _)| *letter) {
            Ok(index) => self.network[index].1 |= echoed,
            Err(index) => self.network.insert(index, (letter, echoed)),
        }
    }

    /// Returns the dead processes whose shares a new replica may spend again with `first_window: admit`: those that no
    /// replica it could still reach had known.
    fn excepted_for(&self, life: u8) -> u8 {
        let at_look = self.processes[usize::from(life)].alive_at_look;
        self.mask(|process| !process.alive)
            & (0..self.started).fold(0, |mask, dead| {
                let process = &self.processes[usize::from(dead)];
                let is_unheard = bits(process.known_at_death | 1 << dead).all(|witness| {
                    let slot = self.processes[usize::from(witness)].slot;
                    let replaced =
                        (witness + 1..self.started).any(|later| self.processes[usize::from(later)].slot == slot);
                    !self.processes[usize::from(witness)].alive && (at_look & (1 << witness) == 0 || replaced)
                });
                mask | u8::from(is_unheard) << dead
            })
    }
}

impl Model for Fleet {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.initial()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let mut book = self.book();
        let bounds = &self.bounds;
        let may_pass = bounds.cut.is_empty() || self.is_settled(state, &mut book);
        if usize::from(state.time) + 1 < bounds.instants.len() && may_pass {
            actions.push(Action::Time);
        }
        if self.rule.cached && state.cached < state.started {
            actions.push(Action::Refresh);
        }
        let alive = state.alive();
        if state.started < bounds.lives && alive.count_ones() < u32::from(bounds.alive) {
            let taken = state.slots((1 << state.started) - 1);
            let fresh = (0..).find(|slot| taken & (1 << slot) == 0).expect("a slot is free");
            let vacated = if bounds.reuses { taken & !state.slots(alive) } else { 0 };
            for slot in bits(vacated | 1 << fresh) {
                actions.push(Action::Start { slot });
            }
        }
        let mut events = Vec::new();
        for life in bits(alive) {
            let view = book.view(state.processes[usize::from(life)].replica);
            if view.leaving || state.crashes < bounds.crashes {
                actions.push(Action::Crash { life });
            }
            if !view.leaving && state.leaves < bounds.leaves {
                events.push(Event::Leave);
            }
            let frozen = view.frozen;
            let holds = book.holds(&self.rule, state.processes[usize::from(life)].replica, self.instant(state));
            let may_touch = (0..2).filter(|window| frozen[*window].is_none() && holds[*window].is_some());
            let may_touch = may_touch.fold(0_u8, |mask, window| mask | 1 << window);
            self.events(state, &book, life, &mut events);
            for event in events.drain(..) {
                let touched = (0..4_u8).filter(|touched| touched & !may_touch == 0);
                actions.extend(touched.map(|touched| Action::Happens { life, touched, event }));
            }
            self.transfer_actions(state, &mut book, life, actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        self.step(state, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        facts::properties(&self.bounds)
    }
}

impl Fleet {
    fn transfer_actions(&self, state: &State, book: &mut TransitionCache, life: u8, actions: &mut Vec<Action>) {
        for (index, gift) in state.transfers.iter().enumerate() {
            let most = if self.rule.removed == Removed::MergeOfTransfers { 2 } else { 1 };
            if gift.to == life && gift.credited < most {
                actions.push(Action::Credit { gift: index as u8 });
            }
        }
        if state.transfers.len() >= usize::from(self.bounds.transfers).min(MAX_TRANSFERS) {
            return;
        }
        let knows = book.view(state.processes[usize::from(life)].replica).knows;
        for window in 0..2 {
            if self.rights(state, book, life, window) > 0 {
                actions.extend(bits(knows).map(|to| Action::Give { from: life, to, window }));
            }
        }
    }
}
