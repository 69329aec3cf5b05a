//! The admission slow path: admits, queues or rejects the requests that the fast path could not admit.
//!
//! While requests are queued for a limit, its wallets have the queued bit set. The bit stops new requests from
//! overtaking the queue, and makes every refund notify the ledger.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::ledger::Ledger;
use crate::ledger::queue::{Admission, Ask, Ticket, WaitPolicy};
use crate::quota::{Claim, ClassNo, Denied, KeyNo, LimitNo, Mode, Timestamp, Unit, Window};
use crate::wallet::Edge;

/// Returns how much must be available to admit a claim. An empty claim needs one unit, so that it waits while the
/// wallet is in debt.
pub(in crate::ledger) fn wanted(claim: &Claim, unit: Unit) -> u64 {
    claim.amount(unit).max(1)
}

/// The quota and window that have too little left for a request.
#[derive(Debug, Clone, Copy)]
pub(in crate::ledger) struct Short {
    pub(in crate::ledger) key: KeyNo,
    window: Window,
}

impl Short {
    /// If the window has already ended, returns how much longer the boundary guard still charges requests to it.
    /// Nothing else blocks the request then.
    pub(in crate::ledger) fn rest(&self, edge: Edge, now: Timestamp) -> Option<Duration> {
        let until = self.window.end().plus(Duration::from_millis(edge.early_ms));
        (self.window.end() <= now).then(|| until.since(now))
    }
}

/// The kind of wait for a request that does not fit yet.
#[derive(Debug, Clone, Copy)]
enum Wait {
    /// Wait up to `burst_wait`, for several rounds of refunds.
    Burst,
    /// Wait up to the request's `wait`, for refunds or the next window.
    Refunds,
    /// Wait this long, until the boundary guard stops charging the window that has just ended.
    Boundary(Duration),
    /// Wait this long for peers to transfer rights.
    Peers(Duration),
}

impl Ledger {
    /// Decides a request that the fast path could not admit.
    pub(crate) fn admit(&mut self, limit: LimitNo, ask: Ask, now: Timestamp) -> Admission {
        let now = self.time.advance(now);
        self.limits.switch(limit, now);
        self.open_for(limit, &ask, now);
        match self.decide(limit, ask, now) {
            Admission::Denied(denied) => self.refuse(limit, &ask.outside_burst(), denied, now),
            admission => admission,
        }
    }

    /// Removes a queued request that its caller has cancelled, and serves those behind it if they fit.
    pub(crate) fn cancel(&mut self, limit: LimitNo, ticket: Ticket, now: Timestamp) {
        let now = self.time.advance(now);
        self.waiting.cancel(limit, ticket);
        self.serve(limit, now);
    }

    /// Serves a limit's queue and requests rights for its debts. Call it after a refund, or after a charge that
    /// overdrew a wallet.
    pub(crate) fn look_again(&mut self, limit: LimitNo, now: Timestamp) {
        let now = self.time.advance(now);
        for key in self.limits[limit].slots.clone() {
            self.spread_all(key, now);
            self.limits.notice_debts_of(key);
        }
        self.serve(limit, now);
        let slots = &self.limits[limit].slots;
        let indebted: Vec<KeyNo> = slots.iter().copied().filter(|key| self.limits.is_indebted(*key)).collect();
        if !indebted.is_empty() {
            let peers = self.reachable(now);
            indebted.into_iter().for_each(|key| self.ask_for_debts(key, &peers, now));
        }
    }

    /// Counts usage above a reservation that was settled after its window closed. No rights can cover it any more.
    pub(crate) fn note_late_excess(&mut self, key: KeyNo, at: Timestamp, amount: u64) {
        let window = self.limits.keys[key].window_at(at);
        self.note_uncovered(key, window, amount);
    }

    /// Admits queued requests in order while the wallets cover them. A request that does not fit blocks only its own
    /// class.
    pub(in crate::ledger) fn serve(&mut self, limit: LimitNo, now: Timestamp) {
        self.limits.switch(limit, now);
        while let Some(place) = self.first_that_fits(limit, now) {
            let Some(parked) = self.waiting.remove(limit, place) else { break };
            let admission = self.admitted(limit, parked.ask.class, now);
            self.waiting.decide(parked.ticket, admission);
        }
        if !self.waiting.is_empty(limit) || self.waiting.close(limit) {
            self.mark_parked(limit);
        }
    }

    /// Reserves the claim of the next queued request and returns its index in the queue. `None` if no class's first
    /// request fits.
    fn first_that_fits(&mut self, limit: LimitNo, now: Timestamp) -> Option<usize> {
        let mut firsts = self.waiting.firsts(limit);
        if firsts.len() > 1 {
            firsts.sort_by_cached_key(|(_, ask)| self.turn_of(limit, ask.class, now));
        }
        firsts.into_iter().find_map(|(place, ask)| {
            self.open_for(limit, &ask, now);
            self.take_all(limit, &ask, now).then_some(place)
        })
    }

    /// Rejects queued requests that have timed out.
    pub(in crate::ledger) fn expire(&mut self, limit: LimitNo, now: Timestamp) {
        while let Some(place) = self.waiting.first_due(limit, self.time.clock) {
            self.refuse_at(limit, place, now);
            // A smaller request behind it may fit now, even if that one has timed out too.
            self.serve(limit, now);
        }
    }

    /// Rejects every queued request.
    pub(in crate::ledger) fn expire_all(&mut self, limit: LimitNo, now: Timestamp) {
        while !self.waiting.is_empty(limit) {
            self.refuse_at(limit, 0, now);
        }
        self.serve(limit, now);
    }

    /// Returns when a limit's queue must next be checked.
    pub(in crate::ledger) fn next_deadline(&self, limit: LimitNo) -> Option<Timestamp> {
        let deadline = self.waiting.next_deadline(limit)?;
        // Queued requests may fit before the deadline: when a new window starts, or when the boundary guard stops
        // charging the previous window.
        let (now, edge) = (self.time.now, Duration::from_millis(self.waiting.edge(limit).early_ms));
        let keys = self.limits[limit].keys.iter().map(|key| &self.limits.keys[*key]);
        let changes = keys.flat_map(|state| [state.next_change(now), state.window_at(now).start().plus(edge)]);
        Some(deadline.min(changes.filter(|at| *at > now).min().unwrap_or(Timestamp::NEVER)))
    }

    /// Updates the queued bit on every open wallet of a limit.
    pub(in crate::ledger) fn mark_parked(&mut self, limit: LimitNo) {
        for key in &self.limits[limit].keys {
            self.limits.keys[*key].open.values().for_each(|account| self.mark_wallets(*key, account.window));
        }
    }

    /// Updates the queued bit on a window's wallets. It is set for each class with queued requests, and for all
    /// classes if the fast path must not be used.
    pub(in crate::ledger) fn mark_wallets(&self, key: KeyNo, window: Window) {
        let state = &self.limits.keys[key];
        // The wallet of an ended window stays closed, because the fast path would use it if the clock stepped back.
        let is_shut = self.roster.is_leaving()
            || state.is_shut_to_hits(window, self.time.now)
            || state.ring.is_in_debt(window.number())
            || self.limits[state.limit].classes.has_guarantees();
        for class in state.ring.classes() {
            let parked = is_shut || !self.waiting.is_empty_of(state.limit, class);
            state.ring.of(class).set_parked(window.number(), parked);
        }
    }

    fn decide(&mut self, limit: LimitNo, ask: Ask, now: Timestamp) -> Admission {
        for key in self.limits.in_force(limit, now) {
            let state = &self.limits.keys[key];
            let window = state.window_at(now);
            let quota = state.version_at(window.start()).quota;
            let requested = ask.claim.amount(quota.unit());
            if requested > state.mode_in(window).largest(quota.largest_claim()) {
                let standing = Box::new(self.standing_of(key, now));
                return Admission::Denied(Denied::TooLarge { standing, requested });
            }
        }
        self.note_size(limit, &ask.claim);
        let leaving = self.roster.is_leaving();
        // An empty claim may skip the queue: it takes nothing from queued requests and adds no debt.
        let is_free = ask.claim == Claim::NOTHING;
        if !leaving && (is_free || self.waiting.is_empty_of(limit, ask.class) && self.take_all(limit, &ask, now)) {
            return self.admitted(limit, ask.class, now);
        }
        let short = self.short_of(limit, &ask, now);
        let ask = match self.choose_wait(limit, &ask, short, now) {
            None => return Admission::Denied(self.refusal(limit, short, &ask, now)),
            Some(Wait::Burst) => {
                self.limits[limit].crowded.entry(ask.class).or_default().came(now);
                self.mark_full(limit, &ask, now);
                ask
            }
            Some(Wait::Refunds) => {
                self.mark_full(limit, &ask, now);
                ask.outside_burst()
            }
            Some(Wait::Boundary(wait) | Wait::Peers(wait)) => Ask { wait, ..ask.outside_burst() },
        };
        self.park(limit, ask, now)
    }

    /// Chooses how a request that does not fit yet should wait. `None` means that it is rejected immediately.
    fn choose_wait(&self, limit: LimitNo, ask: &Ask, short: Option<Short>, now: Timestamp) -> Option<Wait> {
        if self.roster.is_leaving() {
            return None;
        }
        // In `observe` mode, a limit must not delay requests for seconds.
        let may_hold = self.limits[limit].mode != Mode::Observe;
        if may_hold && self.joins_burst(limit, ask, now) {
            return Some(Wait::Burst);
        }
        let classes = self.limits[limit].classes.configured().count();
        if !self.waiting.has_room(limit, ask.class, classes) || ask.wait.is_zero() {
            return None;
        }
        if may_hold && self.is_worth_waiting(limit, ask, now) {
            return Some(Wait::Refunds);
        }
        if let Some(rest) = short.and_then(|short| short.rest(ask.edge, now))
            && matches!(ask.outside_burst().policy, WaitPolicy::Only | WaitPolicy::Last)
        {
            return Some(Wait::Boundary(ask.wait.max(rest)));
        }
        let is_hopeless = short.is_some_and(|short| self.is_hopeless(short.key, ask, now));
        (self.attached && !is_hopeless).then(|| Wait::Peers(self.fetch_within(ask, now)))
    }

    fn admitted(&self, limit: LimitNo, class: ClassNo, now: Timestamp) -> Admission {
        Admission::Admitted(now, self.limits.counters_of(limit, class))
    }

    fn park(&mut self, limit: LimitNo, ask: Ask, now: Timestamp) -> Admission {
        self.note_asked(limit, &ask, false, now);
        let ticket = self.waiting.park(limit, ask, self.time.clock);
        if self.waiting.is_first_of(limit, ask.class, ticket) {
            // The order avoids a lost wake-up: enqueue, set the bit, then retry. The retry sees refunds made before
            // the bit was set, and later refunds notify the ledger.
            self.mark_parked(limit);
            self.serve(limit, now);
            if let Some(admission) = self.waiting.decision_of(ticket) {
                return admission;
            }
        }
        self.ask_for_parked(limit, now);
        Admission::Parked(ticket)
    }

    /// Rejects the queued request at this index.
    pub(in crate::ledger) fn refuse_at(&mut self, limit: LimitNo, place: usize, now: Timestamp) {
        let Some(parked) = self.waiting.remove(limit, place) else { return };
        let short = self.short_of(limit, &parked.ask, now);
        let denied = self.refusal(limit, short, &parked.ask, now);
        let admission = self.refuse(limit, &parked.ask, denied, now);
        self.waiting.decide(parked.ticket, admission);
    }

    /// Rejects a request. In [`Mode::Observe`], admits and charges it instead.
    fn refuse(&mut self, limit: LimitNo, ask: &Ask, denied: Denied, now: Timestamp) -> Admission {
        if self.limits[limit].mode == Mode::Observe {
            self.limits[limit].observed += 1;
            self.charge_all(limit, ask, now);
            return self.admitted(limit, ask.class, now);
        }
        self.note_refusal(limit, ask, &denied, now);
        Admission::Denied(denied)
    }

    /// Opens the windows that a request is charged to.
    fn open_for(&mut self, limit: LimitNo, ask: &Ask, now: Timestamp) {
        for position in 0..self.limits[limit].keys.len() {
            let key = self.limits[limit].keys[position];
            self.share_out_alone(key, now);
            for window in self.limits.keys[key].windows(now, ask.edge) {
                let Some(account) = self.open(key, window, now) else { continue };
                account.touched |= window.start() <= now;
                if window.start() <= now && self.limits.keys[key].used_from < window.start() {
                    self.limits.keys[key].used_from = now;
                }
            }
            self.freeze_open(key, now);
            self.carry_over(key, now);
            // A window that has just opened keeps nothing for its classes yet.
            self.share_out_alone(key, now);
            let wanted = wanted(&ask.claim, self.limits.keys[key].key.quota.unit());
            for window in self.limits.keys[key].windows(now, ask.edge) {
                self.spread(key, window.number(), wanted);
                self.fund(key, window.number(), ask.class, wanted, now);
            }
        }
    }

    /// Reserves all amounts of a request, or none if one does not fit.
    fn take_all(&self, limit: LimitNo, ask: &Ask, now: Timestamp) -> bool {
        let is_open = |(key, number, amount): (KeyNo, u64, u64)| {
            let state = &self.limits.keys[key];
            !state.has_guarantees(number) || state.open_to(ask.class, number, now) >= amount
        };
        if self.limits[limit].classes.has_guarantees() && !self.charges(limit, ask, now).all(is_open) {
            return false;
        }
        for (done, (key, number, amount)) in self.charges(limit, ask, now).enumerate() {
            if self.limits.keys[key].ring.take(ask.class, number, amount).is_err() {
                for (key, number, amount) in self.charges(limit, ask, now).take(done) {
                    self.limits.keys[key].ring.of(ask.class).refund(number, amount);
                }
                return false;
            }
        }
        true
    }

    /// Charges all amounts of a request, whether or not the wallets cover them.
    fn charge_all(&self, limit: LimitNo, ask: &Ask, now: Timestamp) {
        for (key, number, amount) in self.charges(limit, ask, now) {
            self.limits.keys[key].ring.of(ask.class).charge(number, amount);
        }
    }

    /// Returns the quota, window number and amount of each charge that a request causes.
    fn charges(&self, limit: LimitNo, ask: &Ask, now: Timestamp) -> impl Iterator<Item = (KeyNo, u64, u64)> + '_ {
        let ask = *ask;
        self.limits[limit].keys.iter().flat_map(move |key| {
            let state = &self.limits.keys[*key];
            let amount = ask.claim.amount(state.key.quota.unit());
            state.windows(now, ask.edge).map(move |window| (*key, window.number(), amount))
        })
    }

    /// Finds the quota that blocks a request: the first one with too little left in a window that has not ended.
    /// Otherwise, returns the ended window that the boundary guard keeps charging the longest.
    fn short_of(&self, limit: LimitNo, ask: &Ask, now: Timestamp) -> Option<Short> {
        let mut ended: Option<Short> = None;
        for key in &self.limits[limit].keys {
            let state = &self.limits.keys[*key];
            let amount = ask.claim.amount(state.key.quota.unit()) as i64;
            for window in state.windows(now, ask.edge) {
                if state.balance_of(ask.class, window.number(), now) >= amount {
                    continue;
                }
                let short = Short { key: *key, window };
                if window.end() > now {
                    return Some(short);
                }
                if ended.is_none_or(|other| other.window.end() < window.end()) {
                    ended = Some(short);
                }
            }
        }
        ended
    }

    fn note_refusal(&mut self, limit: LimitNo, ask: &Ask, denied: &Denied, now: Timestamp) {
        if matches!(ask.policy, WaitPolicy::Only) {
            self.count_refusal(limit, ask.class, denied);
        }
        if matches!(denied, Denied::TooLarge { .. }) {
            return; // It can never fit, so it must not count as demand that peers hold rights for.
        }
        self.mark_full(limit, ask, now);
        if ask.policy.is_last() {
            self.limits[limit].crowded.entry(ask.class).or_default().refused(ask.burst().is_some(), now);
        }
        for key in &self.limits[limit].keys {
            let state = &self.limits.keys[*key];
            state.ring.of(ask.class).refused.fetch_add(state.claimed(&ask.claim), Ordering::Relaxed);
        }
        self.note_asked(limit, ask, true, now);
    }

    /// Counts a final rejection.
    pub(crate) fn count_refusal(&mut self, limit: LimitNo, class: ClassNo, denied: &Denied) {
        self.limits[limit].classes.count_refusal(class);
        *self.limits[limit].refused.entry(denied.reason()).or_default() += 1;
    }

    /// Updates each quota's moving average of the request size, sampled from slow-path requests.
    fn note_size(&mut self, limit: LimitNo, claim: &Claim) {
        for position in 0..self.limits[limit].keys.len() {
            let key = self.limits[limit].keys[position];
            let state = &mut self.limits.keys[key];
            let amount = state.claimed(claim);
            if amount > 0 {
                let before = if state.typical == 0 { amount } else { state.typical };
                state.typical = ((before * 15 + amount) / 16).max(1);
            }
        }
    }
}
