//! Asking for rights and giving them: pull escrow (docs/algorithm.md section 8).
//!
//! Rights are given as an answer to a request, or when a replica leaves, and only out of a positive wallet.
//! They are taken out of it before the gift is told, so a gift that is lost on the way is never doubled.

use std::cell::LazyCell;
use std::time::Duration;

use crate::ledger::Ledger;
use crate::ledger::message::{Message, ReplicaId, RequestKind, RightsRequest, Target};
use crate::ledger::peers::index::Actor;
use crate::ledger::queue::Ask;
use crate::ledger::tuning::{FETCH, LONGEST_PAUSE_MS};
use crate::quota::{ClassId, ClassNo, Key, KeyNo, LimitNo, Shape, Timestamp, Window};

/// The most peers that are asked at once for rights to one quota.
const MAX_DONORS: usize = 16;

/// For how long a wallet should last. If it holds less, rights are fetched before a request needs them.
const PREFETCH_HORIZON_S: u64 = 1;

/// To how many peers a leaving replica hands its rights over at each tick.
const HEIRS: usize = 4;

/// What peers are asked for.
#[derive(Clone, Copy)]
struct Wanted {
    need: u64,
    want: u64,
    kind: RequestKind,
    /// For which callers.
    class: ClassNo,
    waiting_ms: u32,
}

/// A peer that hears this replica and is heard by it.
pub(in crate::ledger) type Reachable = (Actor, ReplicaId);

/// A peer with rights to give.
#[derive(Clone, Copy)]
struct Donor {
    actor: Actor,
    id: ReplicaId,
    /// The rights it has, as it said last.
    hint: u64,
    /// The units it is asked for itself per second.
    demand: u64,
}

impl Ledger {
    /// Asks for what the parked requests of a limit lack.
    pub(in crate::ledger) fn ask_for_parked(&mut self, limit: LimitNo, now: Timestamp) {
        let firsts = self.waiting.firsts(limit);
        if firsts.is_empty() {
            return;
        }
        // A peer has one open request per window. The class that began to wait last goes first, so that a long queue
        // of another class does not occupy all peers.
        let waited = firsts.last().and_then(|(_, ask)| self.waiting.waited_ms(limit, ask.class, self.time.clock));
        let waited = u64::from(waited.unwrap_or(0));
        for (_, Ask { class, .. }) in firsts.into_iter().rev() {
            for position in 0..self.limits[limit].keys.len() {
                let key = self.limits[limit].keys[position];
                for window in self.limits.keys[key].windows(now, self.waiting.edge(limit)) {
                    self.ask_for_class(key, window, class, now);
                }
            }
        }
        let keys = &self.limits[limit].keys;
        let rtt = keys.iter().map(|key| self.slowest_asked(*key, now)).max().unwrap_or_default();
        // What is kept for other classes, and what answers give back, comes in its time: peers are asked ever more seldom for it.
        let pause_ms = match keys.iter().any(|key| self.limits.keys[*key].ring.has_classes()) {
            true => waited / 8,
            false if Duration::from_millis(waited) > FETCH => (waited / 8).min(LONGEST_PAUSE_MS),
            false => 0,
        };
        self.waiting.ask_again_at(limit, now.plus(rtt.max(Duration::from_millis(pause_ms.max(2)))));
    }

    fn ask_for_class(&mut self, key: KeyNo, window: Window, class: ClassNo, now: Timestamp) {
        let state = &self.limits.keys[key];
        let wanted = self.waiting.amount(state.limit, class, state.key.quota.unit());
        let has = match state.ring.has_classes() {
            true => state.open_to(class, window.number(), now).min(i64::MAX as u64) as i64,
            false => state.balance(window.number()),
        };
        let missing = i128::from(wanted) - i128::from(has);
        if missing > 0 {
            let need = missing as u64;
            let want = need.saturating_add(4 * state.typical);
            let waiting_ms = self.waiting.waited_ms(state.limit, class, self.time.clock).unwrap_or(0);
            let wanted = Wanted { need, want, kind: RequestKind::Parked, class, waiting_ms };
            self.ask(key, window, wanted, &self.reachable(now), now);
        }
    }

    /// Asks for what was charged to a quota beyond this replica's rights.
    pub(in crate::ledger) fn ask_for_debts(&mut self, key: KeyNo, peers: &[Reachable], now: Timestamp) {
        let indebted: Vec<u64> =
            self.limits.indebted.range((key, 0)..=(key, u64::MAX)).map(|(_, number)| *number).collect();
        for number in indebted {
            let state = &self.limits.keys[key];
            let owned = state.owned(number);
            let window = state.open.get(&number).map(|account| account.window);
            let Some(window) = window.filter(|_| owned < 0) else {
                self.limits.indebted.remove(&(key, number));
                continue;
            };
            let need = owned.unsigned_abs();
            // What `elastic` allows is no debt to the other classes: they keep their rights.
            let is_allowed = state.ring.has_classes() && state.balance(number) >= 0;
            let kind = if is_allowed { RequestKind::Prefetch } else { RequestKind::Debt };
            let wanted = Wanted { need, want: need, kind, class: ClassNo::DEFAULT, waiting_ms: 0 };
            self.ask(key, window, wanted, peers, now);
        }
    }

    /// Fetches rights to a quota before a request misses them. It does not if rights are scarce, because
    /// small amounts in many wallets help nobody (docs/algorithm.md section 8). Returns how often the rows of
    /// all peers were looked at.
    pub(in crate::ledger) fn prefetch(&mut self, key: KeyNo, peers: &[Reachable], now: Timestamp) -> usize {
        let state = &self.limits.keys[key];
        let is_out = self.roster.is_leaving() || self.roster.is_declared_gone();
        if !self.attached || is_out || !state.own || !state.ring.is_in_force(now) {
            return 0;
        }
        let window = state.window_at(now);
        let owned = state.owned(window.number());
        let low = (state.demand * PREFETCH_HORIZON_S).max(3 * state.typical).min(state.slices.most());
        if state.demand == 0 || owned >= low as i64 || !state.open.contains_key(&window.number()) {
            return 0;
        }
        let mut random = self.random;
        let (mut rights, mut best) = (0_u64, None::<(u64, Donor)>);
        for donor in self.donors(key, window, None, peers) {
            rights = rights.saturating_add(donor.hint);
            let spare = donor.hint.saturating_sub(2 * donor.demand * PREFETCH_HORIZON_S);
            // Half of it is random, so that not all replicas ask the same rich one.
            let spare = spare / 2 + random.below(spare / 2 + 1);
            if best.is_none_or(|(most, _)| spare > most) {
                best = Some((spare, donor));
            }
        }
        if self.is_scarce(key, window, rights, peers.len()) {
            return 3;
        }
        self.random = random;
        let wish = (2 * low).saturating_sub(owned.max(0) as u64);
        if let Some((spare, donor)) = best {
            let want = wish.min(spare / 2);
            if want > wish / 4 && want > 0 {
                let class = ClassNo::DEFAULT;
                let wanted = Wanted { need: 1, want, kind: RequestKind::Prefetch, class, waiting_ms: 0 };
                self.send_request(key, window, donor.actor, donor.id, wanted, now);
            }
        }
        3
    }

    /// Answers a rights request with rights, or with a row that shows why there are none.
    /// `class`: the callers that it is for, if it names them.
    pub(in crate::ledger) fn handle_request(
        &mut self,
        from: ReplicaId,
        request: &RightsRequest,
        class: Option<ClassId>,
        now: Timestamp,
    ) {
        let Some((key, window)) = self.limits.find_or_hold(&request.key, request.window, now) else {
            self.notes.ignored.unknown_key += 1;
            return;
        };
        let Some(actor) = self.actor(from) else { return };
        if !self.is_reachable(from, now) {
            // Rights that are given to a replica that does not hear us are lost until the window ends.
            self.notes.ignored.stale_request += 1;
            return;
        }
        let Some(account) = self.open(key, window, now) else {
            self.notes.ignored.closed_window += 1;
            return;
        };
        let question = account.question(actor);
        if request.seq <= question.answered {
            self.notes.ignored.stale_request += 1;
            return;
        }
        question.answered = request.seq;
        let class = self.class_of(key, class);
        self.begin_stakes(key, window.number());
        let amount = self.generosity(key, window, class, from, request, now);
        self.spread(key, window.number(), amount);
        self.release(key, window.number(), class, amount);
        let state = &mut self.limits.keys[key];
        let account = state.open.get_mut(&window.number()).expect("opened above");
        let given = account.give(actor, amount, &state.ring);
        if let Some(stakes) = state.stakes_mut(window.number()) {
            stakes.give(actor, class, given);
        }
        if given > 0 {
            let limit = state.limit;
            self.limits[limit].peers_busy = now;
        }
        self.answer(key, window, actor, from);
    }

    /// Gives all rights away, to the peers with the most demand.
    pub(in crate::ledger) fn hand_over(&mut self, now: Timestamp) {
        for key in self.limits.active.clone() {
            let windows: Vec<Window> = self.limits.keys[key].open.values().map(|account| account.window).collect();
            for window in windows.into_iter().filter(|window| window.end() > now) {
                if !self.limits.may_give(key, window, now) {
                    continue;
                }
                let owned = self.limits.keys[key].owned(window.number());
                if owned <= 0 {
                    continue;
                }
                self.spread(key, window.number(), owned as u64);
                if self.limits[self.limits.keys[key].limit].classes.has_guarantees() {
                    // A window that was opened only to be handed over has no stakes yet.
                    self.begin_stakes(key, window.number());
                }
                let mut heirs: Vec<(u64, ReplicaId)> = Vec::new();
                let peers: Vec<ReplicaId> = self.roster.peers().map(|(id, _)| id).collect();
                for id in peers {
                    if self.is_reachable(id, now)
                        && let Some(actor) = self.actor(id)
                    {
                        let demand = self.limits.keys[key].open[&window.number()]
                            .peers
                            .get(&actor)
                            .map_or(0, |row| u64::from(row.demand));
                        heirs.push((demand, id));
                    }
                }
                heirs.sort_unstable_by_key(|(demand, id)| (std::cmp::Reverse(*demand), *id));
                heirs.truncate(HEIRS);
                let weights: u64 = heirs.iter().map(|(demand, _)| demand + 1).sum();
                let mut left = owned as u64;
                for (place, (demand, id)) in heirs.iter().enumerate() {
                    let last = place + 1 == heirs.len();
                    let part = (u128::from(owned as u64) * u128::from(demand + 1) / u128::from(weights)) as u64;
                    let part = if last { left } else { part.min(left) };
                    let actor = self.actor(*id).expect("interned above");
                    let used = self.limits.keys[key].used_by_class(window.number());
                    let state = &mut self.limits.keys[key];
                    let account = state.open.get_mut(&window.number()).expect("listed above");
                    let given = account.give(actor, part, &state.ring);
                    if let Some(stakes) = state.stakes_mut(window.number()) {
                        stakes.hand_over(actor, given, left, &used);
                    }
                    left -= given;
                    self.answer(key, window, actor, *id);
                }
            }
        }
    }

    /// Says whether this replica has left: all rights are handed over, or no peer is there to take them.
    pub fn has_left(&self, now: Timestamp) -> bool {
        if !self.roster.is_leaving() {
            return false;
        }
        if !self.roster.peers().any(|(id, _)| self.is_reachable(id, now)) {
            return true;
        }
        let handed_over = self.limits.active.iter().all(|key| {
            let state = &self.limits.keys[*key];
            state.open.values().all(|account| {
                let is_over = account.window.end() <= now || !self.limits.may_give(*key, account.window, now);
                account.repeat == 0 && (is_over || account.owned(&state.ring) <= 0)
            })
        });
        handed_over
            && !self.awaits_last_share(now)
            && self.post.has_handed_over()
            && self.roster.everybody_knows(|id| self.is_reachable(id, now))
    }

    /// Returns the peers that hear this replica and are heard by it, in the order of their rows.
    pub(in crate::ledger) fn reachable(&self, now: Timestamp) -> Vec<Reachable> {
        let peers = self.roster.everybody().filter(|(id, ..)| self.is_reachable(*id, now));
        let mut peers: Vec<_> = peers.filter_map(|(id, ..)| Some((self.actors.known(id)?, id))).collect();
        peers.sort_unstable();
        peers
    }

    /// Returns what these peers can give together, as they said last: to all callers, or to those of one class.
    pub(in crate::ledger) fn reachable_rights(
        &self,
        key: KeyNo,
        window: Window,
        class: Option<ClassNo>,
        peers: &[Reachable],
    ) -> u64 {
        self.donors(key, window, class, peers).fold(0, |sum: u64, donor| sum.saturating_add(donor.hint))
    }

    /// Returns those of the peers that can give something. A peer that has said nothing of this window yet is
    /// taken to have an even share, because it opens the window when it is asked.
    fn donors<'a>(
        &'a self,
        key: KeyNo,
        window: Window,
        class: Option<ClassNo>,
        peers: &'a [Reachable],
    ) -> impl Iterator<Item = Donor> + use<'a> {
        let account = self.limits.keys[key].open.get(&window.number());
        let stakes = self.limits.keys[key].stakes(window.number());
        // Computed when it is needed, which is seldom: mostly all peers have said something.
        let even = LazyCell::new(move || {
            let replicas = self.roster.peers().count() as u64 + 1;
            self.limits.keys[key].version_at(window.start()).quota.largest_claim() / replicas
        });
        let own = self.limits.keys[key].key;
        let others = &self.limits[self.limits.keys[key].limit].mismatches;
        // In the mode `sum` there are no rights to ask for.
        let escrow = self.limits.keys[key].mode_in(window).has_rights();
        // Rows and peers are both in the order of actors. A search for each peer would take most of a tick.
        let mut rows = account.map(|account| account.peers.values()).unwrap_or_default().peekable();
        peers.iter().filter(move |_| escrow).filter_map(move |(actor, id)| {
            while rows.next_if(|row| row.peer < *actor).is_some() {}
            let row = rows.next_if(|row| row.peer == *actor);
            let hint =
                row.map_or_else(|| if self.roster.is_gone(*id) { 0 } else { *even }, |row| row.spendable.max(0) as u64);
            let can = stakes.and_then(|stakes| stakes.can_take_at(*actor, class?));
            let hint = can.map_or(hint, |can| can.min(hint));
            let demand = row.map_or(0, |row| u64::from(row.demand));
            // A peer that enforces other windows has none of these rights. Another amount makes no difference.
            let other = others.get(&(*id, own.quota.unit())).and_then(|other| other.quota);
            let is_same = other.is_none_or(|quota| Shape::of(&Key { quota, ..own }) == Shape::of(&own));
            (hint > 0 && is_same).then_some(Donor { actor: *actor, id: *id, hint, demand })
        })
    }

    /// Says whether there are fewer rights than four typical requests for each replica that could use them.
    fn is_scarce(&self, key: KeyNo, window: Window, rights: u64, peers: usize) -> bool {
        let state = &self.limits.keys[key];
        let own = state.owned(window.number()).max(0) as u64;
        let mut sum = state.typical;
        let mut count = u64::from(state.typical > 0);
        let rows = state.open.get(&window.number()).map(|account| account.peers.values()).unwrap_or_default();
        for typical in rows.map(|row| u64::from(row.typical)) {
            (sum, count) = (sum.saturating_add(typical), count + u64::from(typical > 0));
        }
        let typical = sum / count.max(1);
        own.saturating_add(rights) < typical.saturating_mul(4 * (peers as u64 + 1))
    }

    /// Asks one random peer of those that have plenty. If there are not two of them, asks the richest peers
    /// for as much as each has.
    fn ask(&mut self, key: KeyNo, window: Window, wanted: Wanted, peers: &[Reachable], now: Timestamp) {
        let mut donors: Vec<(u64, Actor, ReplicaId)> = self
            .donors(key, window, Some(wanted.class).filter(|_| wanted.kind != RequestKind::Debt), peers)
            .filter(|donor| !self.is_being_asked(key, window, donor.actor, donor.id, now))
            .map(|donor| (donor.hint, donor.actor, donor.id))
            .collect();
        let plenty: Vec<_> =
            donors.iter().filter(|(hint, ..)| *hint >= wanted.need.saturating_mul(2)).copied().collect();
        if plenty.len() >= 2 {
            let (_, actor, id) = plenty[self.random.below(plenty.len() as u64) as usize];
            self.send_request(key, window, actor, id, wanted, now);
            return;
        }
        donors.sort_unstable_by_key(|(hint, actor, _)| (std::cmp::Reverse(*hint), *actor));
        let mut rest = wanted.need;
        for (hint, actor, id) in donors.into_iter().take(MAX_DONORS) {
            let need = rest.min(hint);
            let want = wanted.want - (wanted.need - need);
            self.send_request(key, window, actor, id, Wanted { need, want, ..wanted }, now);
            rest -= need;
            if rest == 0 {
                break;
            }
        }
    }

    fn send_request(
        &mut self,
        key: KeyNo,
        window: Window,
        actor: Actor,
        id: ReplicaId,
        wanted: Wanted,
        now: Timestamp,
    ) {
        let state = &mut self.limits.keys[key];
        let Some(account) = state.open.get_mut(&window.number()) else { return };
        account.question(actor).asked(now.unix_ms());
        let request = RightsRequest {
            key: account.key,
            window: window.id(),
            seq: self.sending.next_seq(),
            need: wanted.need,
            want: wanted.want.max(wanted.need),
            kind: wanted.kind,
            waiting_ms: wanted.waiting_ms,
        };
        let message = match self.limits[self.limits.keys[key].limit].classes.id_of(wanted.class) {
            Some(class) => Message::RequestFor(class, request),
            None => Message::Request(request),
        };
        self.sending.send(Target::Replica(id), message);
    }

    /// Says whether a peer was asked for rights to this window less than two round trips ago.
    fn is_being_asked(&self, key: KeyNo, window: Window, actor: Actor, id: ReplicaId, now: Timestamp) -> bool {
        let account = self.limits.keys[key].open.get(&window.number());
        let question = account.and_then(|account| account.questions.get(&actor));
        question.is_some_and(|question| question.open_for_ms(self.patience_ms(id), now.unix_ms()) > 0)
    }

    /// Returns for how long a peer's answer is waited for.
    fn patience_ms(&self, id: ReplicaId) -> u64 {
        let rtt_ms = self.peers.get(id).map_or(5, |peer| peer.rtt_ms);
        (2 * rtt_ms).clamp(2, 100)
    }

    /// Returns how long it is until all peers that were asked for rights to a quota should have answered.
    fn slowest_asked(&self, key: KeyNo, now: Timestamp) -> Duration {
        let window = self.limits.keys[key].window_at(now);
        let account = self.limits.keys[key].open.get(&window.number());
        let questions = account.into_iter().flat_map(|account| account.questions.values());
        let slowest = questions
            .map(|question| question.open_for_ms(self.patience_ms(self.actors.id_of(question.peer)), now.unix_ms()));
        Duration::from_millis(slowest.max().unwrap_or(0))
    }

    /// Returns how much of a peer's request is granted.
    fn generosity(
        &self,
        key: KeyNo,
        window: Window,
        class: ClassNo,
        from: ReplicaId,
        request: &RightsRequest,
        now: Timestamp,
    ) -> u64 {
        let state = &self.limits.keys[key];
        let owned = state.owned(window.number());
        if owned <= 0 || !self.limits.may_give(key, window, now) {
            return 0;
        }
        let owned = owned as u64;
        if request.kind == RequestKind::Debt {
            // The upstream has served it already, so it comes before any reservation here.
            return request.need.min(owned);
        }
        let owned =
            if state.ring.has_classes() { owned.min(state.open_to(class, window.number(), now)) } else { owned };
        if let Some(own) = self.waiting.waited_ms(state.limit, class, self.time.clock) {
            let older = (request.waiting_ms, std::cmp::Reverse(from)) > (own, std::cmp::Reverse(self.roster.me()));
            if request.kind != RequestKind::Parked || !older || self.keeps_for_burst(state.limit, class, own) {
                return 0;
            }
        }
        if request.kind == RequestKind::Prefetch {
            return request.want.min(owned / 2);
        }
        let peers = self.reachable(now);
        if self.is_scarce(key, window, self.reachable_rights(key, window, None, &peers), peers.len()) {
            return request.need.min(owned);
        }
        let row = self.actors.known(from).and_then(|actor| state.open[&window.number()].peers.get(&actor));
        let theirs = row.map_or(0, |row| u64::from(row.demand));
        let both = u128::from(theirs) + u128::from(state.demand);
        let by_demand = (u128::from(owned) * u128::from(theirs)).checked_div(both).unwrap_or(0) as u64;
        let fair = by_demand.max(owned / 2);
        owned.min(request.need.max(fair.min(request.want)))
    }
}
