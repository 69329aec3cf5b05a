//! Fair shares: which class of callers gets what is left of a window here (docs/algorithm.md section 15).
//!
//! A class spends from wallets of its own. What moves between them is decided by [`Stakes`]. A limit without classes has one
//! wallet for each window, and nothing here does anything.

use crate::ledger::Ledger;
use crate::ledger::limits::KeyState;
use crate::ledger::message::{ClassShare, Message, ReplicaId, Shares, Target};
use crate::ledger::peers::index::Actor;
use crate::ledger::queue::Ask;
use crate::ledger::windows::class_shares::{Said, Stakes, Turn, Use};
use crate::quota::{ClassId, ClassNo, KeyNo, LimitId, LimitNo, Quota, Timestamp, Unit, Window};

/// A request for more than so many typical ones makes its class not short: it may never fit, and would keep all that is free
/// from the others.
const TYPICAL: u64 = 4;

/// What a class is seen to do with a limit, for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassStatus {
    /// Its name.
    pub name: String,
    /// Its weight.
    pub weight: u32,
    /// Requests of it that wait here.
    pub waiting: usize,
    /// Requests of it that were refused here.
    pub refused: u64,
    /// Each quota in force, in key order: its unit, and what the class has of it.
    pub quotas: Vec<(Unit, ClassPart)>,
}

/// What a class has of the running window, over all replicas and in units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClassPart {
    /// What it finds in a window whenever it comes, if it comes at the start.
    pub stake: u64,
    /// What of that is lent to others, in percent, because the class did not use it in its time.
    pub lent_percent: u64,
    /// What it has used.
    pub used: u64,
}

impl KeyState {
    /// Returns what can be spent in the window with this number by a class that asks for nothing more. Negative is debt.
    pub(in crate::ledger) fn balance_of(&self, class: ClassNo, number: u64, now: Timestamp) -> i64 {
        if self.has_guarantees(number) {
            return self.balance(number).min(self.open_to(class, number, now) as i64);
        }
        if self.ring.has_classes() { self.ring.of(class).balance(number) } else { self.balance(number) }
    }

    /// Returns what is kept for each class in the window with this number, if there are classes.
    pub(in crate::ledger) fn stakes(&self, number: u64) -> Option<&Stakes> {
        self.shared.as_ref()?.stakes(number)
    }

    pub(in crate::ledger) fn stakes_mut(&mut self, number: u64) -> Option<&mut Stakes> {
        self.shared.as_mut()?.stakes_mut(number)
    }

    /// Returns what each class has used here of the window with this number.
    pub(in crate::ledger) fn used_by_class(&self, number: u64) -> Vec<i64> {
        let Some(account) = self.open.get(&number) else { return Vec::new() };
        let mut used: Vec<i64> = self.ring.classes().map(|class| self.ring.used_by(class, number)).collect();
        used[0] = account.usage(&self.ring).used() as i64 - used.iter().sum::<i64>();
        used
    }

    /// Records what each class has asked for in the window with this number.
    fn record_demand(&mut self, number: u64) {
        let used = self.used_by_class(number);
        let Some(shared) = &mut self.shared else { return };
        let Some(stakes) = shared.stakes(number) else { return };
        let asked: Vec<u64> = self.ring.classes().map(|class| stakes.asked(class, &used)).collect();
        let instalment = stakes.instalment();
        shared.asked.note(&asked, instalment);
    }

    /// Returns what a class may spend of what is left here in the window with this number, its own part included.
    pub(in crate::ledger) fn open_to(&self, class: ClassNo, number: u64, now: Timestamp) -> u64 {
        let left = self.balance(number).max(0) as u64;
        let Some(stakes) = self.stakes(number) else { return left };
        let used = self.used_by_class(number);
        let open = stakes.open_to(class, left, &used, now);
        if !stakes.has_guarantees() {
            return open;
        }
        let has_rights = self.open.get(&number).is_some_and(|account| account.mode.has_rights());
        let rights = if has_rights { self.owned(number).max(0) as u64 } else { left };
        stakes.within_floors(class, open, (left, rights), &used)
    }

    /// Returns what a class can expect of an amount that becomes free: its part beside those that are short.
    pub(in crate::ledger) fn part_of_free(&self, class: ClassNo, amount: u64, now: Timestamp) -> u64 {
        let stakes = self.stakes(self.window_at(now).number());
        stakes.map_or(amount, |stakes| stakes.part_of_free(class, amount, now))
    }

    /// Returns by what classes are ordered: what all replicas used of the running window, by weight.
    fn turn(&self, class: ClassNo, now: Timestamp) -> Turn {
        let number = self.window_at(now).number();
        let stakes = self.stakes(number);
        stakes.map_or_else(Turn::default, |stakes| stakes.turn(class, &self.used_by_class(number)))
    }
}

impl Ledger {
    /// Sees to it that the wallet of a class holds `wanted` and a little more, if the class may have it.
    pub(in crate::ledger) fn fund(&mut self, key: KeyNo, number: u64, class: ClassNo, wanted: u64, now: Timestamp) {
        if !self.limits.keys[key].ring.has_classes() {
            return;
        }
        self.begin_stakes(key, number);
        let state = &self.limits.keys[key];
        state.ring.pay_debts(number);
        if state.has_guarantees(number) {
            // The rule is checked when the request takes from the wallet.
            self.spread(key, number, wanted);
            self.limits.keys[key].ring.gather(number, class, wanted, |_| 0);
            return;
        }
        let others = state.ring.classes().filter(|other| *other != class);
        let theirs: i64 = others.map(|other| state.ring.of(other).balance(number).max(0)).sum();
        self.spread(key, number, wanted.saturating_add(theirs as u64));
        let state = &self.limits.keys[key];
        let open = state.open_to(class, number, now);
        if open >= wanted {
            // So that the next requests are hits, and the other classes have enough for some as well.
            let more = (open - wanted) / (2 * state.ring.classes().count() as u64);
            self.gather(key, number, class, wanted + more);
        }
    }

    /// Does for all classes what is due at every tick: lends what they did not use in their time, fills their wallets up to what
    /// is kept for them, and leaves what is free to the neediest class that is short.
    pub(in crate::ledger) fn share_out(&mut self, key: KeyNo, now: Timestamp) {
        if !self.limits.keys[key].ring.has_classes() {
            return;
        }
        let open = self.limits.keys[key].open.values().filter(|account| account.window.end() > now);
        let numbers: Vec<u64> = open.map(|account| account.window.number()).collect();
        for number in numbers {
            self.begin_stakes(key, number);
            let state = &mut self.limits.keys[key];
            state.ring.pay_debts(number);
            let used = state.used_by_class(number);
            let Some(stakes) = state.shared.as_mut().and_then(|shared| shared.stakes_mut(number)) else { continue };
            stakes.age(&used, now);
            let neediest = stakes.neediest(&used, now);
            let kept: Vec<(ClassNo, u64)> =
                state.ring.classes().map(|class| (class, stakes.kept(class, &used))).collect();
            state.record_demand(number);
            for (class, kept) in kept {
                self.gather(key, number, class, if neediest == Some(class) { u64::MAX } else { kept });
            }
            let window = self.limits.keys[key].open[&number].window;
            self.mark_wallets(key, window);
        }
    }

    /// Replaces the ticks that a limiter without peers does not get. Call it before windows open or close.
    pub(in crate::ledger) fn share_out_alone(&mut self, key: KeyNo, now: Timestamp) {
        let state = &mut self.limits.keys[key];
        if self.attached || !state.ring.has_classes() {
            return;
        }
        // The demand of a window that has ended since the last call decides what the next one keeps for each class.
        let numbers: Vec<u64> = state.open.values().map(|account| account.window.number()).collect();
        numbers.into_iter().for_each(|number| state.record_demand(number));
        self.share_out(key, now);
    }

    /// Notes that a class asked for something here that it did not get at once.
    pub(in crate::ledger) fn note_asked(&mut self, limit: LimitNo, ask: &Ask, is_refused: bool, now: Timestamp) {
        if self.limits[limit].classes.len() == 0 {
            return;
        }
        for key in self.limits[limit].keys.clone() {
            let state = &mut self.limits.keys[key];
            let amount = state.claimed(&ask.claim);
            let is_short = amount <= state.typical.saturating_mul(TYPICAL);
            let number = state.window_at(now).number();
            let stakes = state.stakes_mut(number);
            if let Some(stakes) = stakes {
                stakes.note_asked(ask.class, if is_refused { amount } else { 0 }, is_short, now);
            }
        }
    }

    /// Returns by what the waiting classes of a limit are ordered: by the quota of which they used most for their weight.
    pub(in crate::ledger) fn turn_of(&self, limit: LimitNo, class: ClassNo, now: Timestamp) -> Turn {
        self.limits.in_force(limit, now).map(|key| self.limits.keys[key].turn(class, now)).max().unwrap_or_default()
    }

    /// Takes what a peer says of the classes that share a window.
    pub(in crate::ledger) fn hear_shares(&mut self, from: ReplicaId, shares: &Shares, now: Timestamp) {
        let Some((key, window)) = self.limits.find(&shares.key, shares.window) else { return };
        let Some(actor) = self.actor(from) else { return };
        self.begin_stakes(key, window.number());
        let classes = &self.limits[self.limits.keys[key].limit].classes;
        let known = shares.classes.iter().filter_map(|share| Some((classes.number_of(share.class)?, *share)));
        let known: Vec<(ClassNo, ClassShare)> = known.collect();
        let Some(stakes) = self.limits.keys[key].stakes_mut(window.number()) else { return };
        let mut said = Said { version: shares.version, at: now, ..Said::default() };
        for (class, share) in known {
            // Nobody has more than a limit can be, whatever a peer says. So no sum of all peers is too large.
            let [used, asked, can] = [share.used, share.asked, share.can].map(|said| said.min(Quota::MAX_AMOUNT));
            said.uses.insert(class, Use { used, asked, can, is_short: share.is_short });
            if shares.share.is_some() {
                let most = Quota::MAX_AMOUNT as i64;
                said.handed.taken.insert(class, share.taken.clamp(-most, most));
            }
        }
        said.handed.share = shares.share.unwrap_or(0).min(Quota::MAX_AMOUNT);
        stakes.hear(actor, said);
    }

    /// Tells one peer how the classes share a window, or all peers, if that has changed. Returns whether it was told.
    pub(in crate::ledger) fn tell_shares(
        &mut self,
        key: KeyNo,
        window: Window,
        to: Option<(Actor, ReplicaId)>,
    ) -> bool {
        let now = self.time.now;
        let state = &self.limits.keys[key];
        let Some(account) = state.open.get(&window.number()) else { return false };
        let Some(stakes) = state.stakes(window.number()) else { return false };
        let used = state.used_by_class(window.number());
        let uses = state.ring.classes().map(|class| {
            let can = state.open_to(class, window.number(), now);
            stakes.own_use(class, can, &used, now)
        });
        let uses: Vec<Use> = uses.collect();
        let handed = to.map(|(actor, _)| stakes.handed_to(actor));
        let classes = &self.limits[state.limit].classes;
        // What a guarantee has carried over is stored with the heavy callers, also if there are none.
        let is_handed = |place: usize| {
            let taken = handed.as_ref().and_then(|handed| handed.taken.get(&ClassNo(place as u8)));
            stakes.has_guarantees() && taken.is_some_and(|taken| *taken != 0)
        };
        let said = uses.iter().enumerate().filter(|(place, own)| place % 2 == 0 || own.asked > 0 || is_handed(*place));
        let shares = said.filter_map(|(place, own)| {
            let class = ClassNo(place as u8);
            let taken = handed.as_ref().and_then(|handed| handed.taken.get(&class)).copied().unwrap_or(0);
            let Use { used, asked, can, is_short } = *own;
            Some(ClassShare { class: classes.id_of(class)?, used, asked, can, is_short, taken })
        });
        let shares = Shares {
            key: account.key,
            window: window.id(),
            version: self.sending.next_seq(),
            classes: shares.collect(),
            share: handed.map(|handed| handed.share),
        };
        let stakes = self.limits.keys[key].stakes_mut(window.number());
        let is_due = to.is_some() || stakes.is_some_and(|stakes| stakes.is_due(uses));
        if is_due {
            self.sending.send(to.map_or(Target::Everyone, |(_, id)| Target::Replica(id)), Message::Shares(shares));
        }
        is_due
    }

    /// Returns the number of the class that a peer names, or that of callers without one.
    pub(in crate::ledger) fn class_of(&self, key: KeyNo, class: Option<ClassId>) -> ClassNo {
        let classes = &self.limits[self.limits.keys[key].limit].classes;
        class.and_then(|class| classes.number_of(class)).unwrap_or(ClassNo::DEFAULT)
    }

    /// Returns what each class of a limit does.
    pub fn classes(&self, limit: &str, now: Timestamp) -> Vec<ClassStatus> {
        let now = self.time.now.max(now);
        let Some(number) = self.limits.number_of(LimitId::of(limit)) else { return Vec::new() };
        let classes = &self.limits[number].classes;
        let status = classes.configured().map(|(class, name, weight)| ClassStatus {
            name: name.to_string(),
            weight,
            waiting: [class, class.heavy()].map(|class| self.waiting.count_of(number, class)).iter().sum(),
            refused: classes.refused(class),
            quotas: self
                .limits
                .in_force(number, now)
                .map(|key| (self.limits.keys[key].key.quota.unit(), self.part_of(key, class, now)))
                .collect(),
        });
        status.collect()
    }

    fn part_of(&self, key: KeyNo, class: ClassNo, now: Timestamp) -> ClassPart {
        let state = &self.limits.keys[key];
        let number = state.window_at(now).number();
        let stakes = state.stakes(number);
        stakes.map_or_else(ClassPart::default, |stakes| {
            let (stake, lent_percent) = stakes.stake(class);
            let here = state.used_by_class(number);
            let used = [class, class.heavy()].map(|class| stakes.used(class, &here)).iter().sum();
            ClassPart { stake, lent_percent, used }
        })
    }

    /// Begins the stakes of a window's latest instalment, if the limit has classes.
    pub(in crate::ledger) fn begin_stakes(&mut self, key: KeyNo, number: u64) {
        let state = &self.limits.keys[key];
        let classes = &self.limits[state.limit].classes;
        let Some(account) = state.open.get(&number).filter(|_| classes.len() > 0) else { return };
        let slices = account.key.quota.slices();
        let latest = account.dealt.saturating_sub(1);
        let instalment = slices.instalment_of(account.window, latest);
        let Some(shared) = state.shared.as_ref() else { return };
        if shared.stakes(number).is_some_and(|stakes| stakes.instalment() == instalment) {
            return;
        }
        if self.limits[state.limit].keys.first() == Some(&key) {
            // One quota is enough to tell who asks for far more than the others.
            if let Some(before) = number.checked_sub(1).and_then(|before| Some((before, shared.stakes(before)?))) {
                let used = state.used_by_class(before.0);
                for (class, ..) in classes.configured() {
                    let both = [class, class.heavy()];
                    let served = both.map(|class| before.1.used(class, &used)).into_iter().fold(0, u64::saturating_add);
                    let asked = both.map(|class| before.1.asked(class, &used)).into_iter().fold(0, u64::saturating_add);
                    classes.crowd(class).inspect(|crowd| crowd.judge(served, asked));
                }
            }
        }
        let terms = shared.asked.terms(classes.weights());
        let amount = slices.instalment(latest);
        let now = self.time.now;
        let amount = self.let_through(key, account.key.quota, amount, instalment.start(), now);
        let common = self.ceiling(key, account.window, self.time.now);
        let share = match (account.dealt, common) {
            (_, Some(ceiling)) => ceiling,
            // It has joined in this window, and has only what peers give it.
            (0, None) => 0,
            // Of a window that an earlier process began, this one knows what was left.
            _ => shared.share(number).unwrap_or(account.rights().max(0) as u64),
        };
        let used = state.used_by_class(number);
        let stakes = Stakes::begin(instalment, amount, share, &terms, &used);
        let mut stakes = if common.is_some() { stakes.in_common() } else { stakes };
        stakes.set_guarantees(&classes.guarantees());
        let state = &mut self.limits.keys[key];
        if let Some(shared) = &mut state.shared {
            shared.set_stakes(number, stakes, &used);
        }
        state.refill_floors(state.window_at(now).number());
    }

    /// Moves rights to a class, as far as the other classes have more than is kept for them.
    fn gather(&self, key: KeyNo, number: u64, class: ClassNo, wanted: u64) {
        self.gather_from(key, number, class, wanted, class);
    }

    /// Moves rights to where they can be given away from, on behalf of a class: of the others what is kept for them stays.
    pub(in crate::ledger) fn release(&self, key: KeyNo, number: u64, class: ClassNo, amount: u64) {
        if self.limits.keys[key].ring.has_classes() {
            self.gather_from(key, number, ClassNo::DEFAULT, amount, class);
        }
    }

    fn gather_from(&self, key: KeyNo, number: u64, to: ClassNo, wanted: u64, on_behalf_of: ClassNo) {
        let state = &self.limits.keys[key];
        let stakes = state.stakes(number);
        let used = state.used_by_class(number);
        state.ring.gather(number, to, wanted, |other| {
            stakes.filter(|_| other != on_behalf_of).map_or(0, |stakes| stakes.kept(other, &used))
        });
    }
}
