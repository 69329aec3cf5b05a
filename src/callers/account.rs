//! One caller's limit in one window, as one replica has it.
//!
//! Knows what may be spent here and what was given and had. Must not know who waits. The invariant it
//! keeps: balance + till = dealt + had - given - used - withheld, and a gift is debited before anybody can be told of it.

use std::sync::Arc;
use std::time::Duration;

use super::report::Usage;
use crate::ledger::{Holders, ReplicaId, Say};
use crate::quota::{Timestamp, Window};
use crate::wallet::Till;

/// A replica that is given more than it asked for takes a part of the rest: this one divided by how
/// many ask. With all of it for each, 3 to 4 % of the requests that fit were refused.
const PART: u64 = 4;

/// After so long a question is taken for lost: nobody may be there to repeat it.
const PATIENCE: Duration = Duration::from_millis(100);

/// A question is never repeated sooner. One that is asked again makes its receiver ask again, and where replicas differ over who
/// is the home, as some join and others leave, such questions can go round in a circle.
const REPEATED_AFTER: Duration = Duration::from_millis(5);

/// The most usage that an account records. It is far above any limit, and the balance cannot overflow below it.
const MAX_USED: u64 = 1 << 62;

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum No {
    /// Too little is left of the limit.
    Exhausted,
    /// The replica that holds the rest has not answered.
    Unanswered,
    /// There is no room for another caller, here or at its home.
    TooMany,
}

/// See the [file's docs](self).
#[derive(Debug)]
pub(super) struct Account {
    /// The largest limit that was named for the caller in this window.
    pub(super) limit: u64,
    /// The largest share that was ever dealt here. More of it may come later, and is the difference.
    dealt: u64,
    /// What may be spent here; below zero, what was used beyond that. What is in the till is not in it.
    balance: i64,
    /// What kept handles take from without a lock. It is emptied before the balance is given away, because its part is not in it.
    till: Option<Arc<Till>>,
    /// What was put into the till; zero while it is closed.
    pub(super) filled: u64,
    /// Reserved here and not refunded, but for what the till has served since it was filled.
    pub(super) used: u64,
    /// How many requests the balance has served, up to 255.
    requests: u8,
    /// The largest limit that a request has named here; zero before the first.
    pub(super) named: u64,
    /// The limit for which this replica asked before the window began; zero if it did not.
    pub(super) expected: u64,
    /// Others ask, too: what is refunded here goes home.
    pub(super) is_shared: bool,
    /// Several replicas asked in the window before.
    was_shared: bool,
    /// What the home had left when it last said so.
    pub(super) left: u64,
    /// Somebody has given back what it had: the other share is no longer where it was dealt.
    pub(super) is_collected: bool,
    /// Requests that lack so much or more are refused until then, and why: the home has said so.
    refused: Option<(u64, No, Timestamp)>,
    pub(super) others: Vec<Other>,
    /// The part of `used` that requests in flight have reserved.
    pub(super) in_flight: u64,
    /// Boxed, because an account that exchanges no messages needs none.
    pub(super) reports: Option<Box<Reports>>,
}

/// The state of an account's exchange of figures with the caller's home.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The figures that this replica sent last.
    pub(super) sent: Option<Usage>,
    /// The figures of all other replicas, as the home sent them last.
    pub(super) received: Option<Usage>,
    /// From then on `received` is out of date.
    pub(super) expires: Timestamp,
    /// When the oldest query without a reply was sent.
    pub(super) queried_at: Option<Timestamp>,
    /// `received` came with rights, so the request that waited for them needs no query.
    pub(super) came_with_rights: bool,
}

/// Another replica, as far as this caller and window go.
#[derive(Debug)]
pub(super) struct Other {
    pub(super) id: ReplicaId,
    given: u64,
    had: u64,
    /// What its requests wait for.
    pub(super) need: u64,
    want: u64,
    /// What was charged there beyond all rights, as it last said.
    pub(super) owed: u64,
    /// It has asked in this window.
    asks: bool,
    /// It may have rights that it does not need.
    pub(super) holds: bool,
    /// When it was asked for rights, unless it has answered since.
    pub(super) asked_at: Option<Timestamp>,
    /// What was to be given back from outside, and was not charged where it was told.
    pub(super) unplaced: Unplaced,
    /// This caller was handed over, by it or to it.
    pub(super) is_handed_over: bool,
    /// Its latest report.
    pub(super) usage: Option<Usage>,
    /// It has sent a message about rights.
    pub(super) is_heard: bool,
    /// It has sent a report or a summary, which earlier releases never do.
    pub(super) sends_usage: bool,
    /// The usage in the last summary that it was sent, and when that summary expires.
    pub(super) summary: (u64, Timestamp),
}

/// Amounts that pass between two replicas, each way in all, so that no message counts twice.
#[derive(Debug, Default)]
pub(super) struct Unplaced {
    told: u64,
    heard: u64,
}

impl Unplaced {
    /// Adds an amount to what the other is told; returns all of it.
    pub(super) const fn tell(&mut self, amount: u64) -> u64 {
        self.told = self.told.saturating_add(amount);
        self.told
    }

    /// Takes what the other has told in all; returns what of it is new.
    pub(super) const fn hear(&mut self, total: u64) -> u64 {
        let new = total.saturating_sub(self.heard);
        self.heard += new;
        new
    }
}

impl Other {
    /// Returns the most that it can have used, if it was `dealt` so much.
    pub(super) const fn may_have_used(&self, dealt: u64) -> u64 {
        self.given.saturating_add(dealt).saturating_sub(self.had)
    }

    /// Says whether it is taken to have a share, and no rights have passed between the two.
    pub(super) const fn has_its_share(&self) -> bool {
        self.holds && self.given == 0 && self.had == 0
    }

    /// Notes that it is asked, unless it was asked lately; `again`: unless it was asked just now.
    pub(super) fn ask(&mut self, again: bool, now: Timestamp) -> bool {
        let pause = if again { REPEATED_AFTER } else { PATIENCE };
        let is_due = self.asked_at.is_none_or(|at| now.since(at) >= pause);
        if is_due {
            self.asked_at = Some(now);
        }
        is_due
    }
}

impl Account {
    pub(super) const fn new(was_shared: bool) -> Self {
        Self {
            limit: 0,
            dealt: 0,
            balance: 0,
            till: None,
            filled: 0,
            used: 0,
            requests: 0,
            named: 0,
            expected: 0,
            is_shared: false,
            was_shared,
            left: 0,
            is_collected: false,
            refused: None,
            others: Vec::new(),
            in_flight: 0,
            reports: None,
        }
    }

    /// Takes this replica's share, if it is more than it has had.
    pub(super) fn deal(&mut self, share: u64) {
        if share > self.dealt {
            self.balance += (share - self.dealt) as i64;
            self.dealt = share;
        }
    }

    /// Takes the limit that a request names. If it was lowered since this replica asked ahead, the difference is withheld.
    #[inline]
    pub(super) fn name_limit(&mut self, limit: u64) {
        if limit > self.named {
            let withheld = if self.named == 0 { 0 } else { self.expected.saturating_sub(self.named) };
            self.balance += withheld as i64 - self.expected.saturating_sub(limit) as i64;
            self.named = limit;
        }
    }

    /// Gives up what was owned alone, for ever: in a fleet this window is dealt anew.
    pub(super) fn forfeit(&mut self) {
        (self.dealt, self.balance) = (u64::MAX, self.balance.min(0));
    }

    /// Says whether this caller was handed over by that replica, or to it.
    pub(super) fn is_handed_over(&self, id: ReplicaId) -> bool {
        self.others.iter().any(|other| other.id == id && other.is_handed_over)
    }

    /// Returns what can be spent or given.
    pub(super) const fn free(&self) -> u64 {
        if self.balance > 0 { self.balance as u64 } else { 0 }
    }

    /// Returns what is left elsewhere, as far as is known: what the home said, or the other share.
    pub(super) fn elsewhere(&self) -> u64 {
        let other_share = if self.dealt > 0 && !self.is_collected { self.limit.saturating_sub(self.dealt) } else { 0 };
        self.left.max(other_share)
    }

    /// Returns what is left here and elsewhere, as far as is known.
    pub(super) fn known(&self) -> u64 {
        self.free().saturating_add(self.elsewhere())
    }

    /// Returns what was used beyond what this replica had.
    pub(super) const fn owed(&self) -> u64 {
        if self.balance < 0 { self.balance.unsigned_abs() } else { 0 }
    }

    /// Returns what others have said that they owe, but for one of them.
    pub(super) fn owed_by_others(&self, but: Option<usize>) -> u64 {
        let others = self.others.iter().enumerate().filter(|(place, _)| Some(*place) != but);
        others.fold(0, |all, (_, other)| all.saturating_add(other.owed))
    }

    /// Returns how much is missing here for a request.
    pub(super) const fn lacks(&self, amount: u64) -> u64 {
        amount.saturating_sub(self.free()).saturating_add(self.owed())
    }

    /// Takes the home's word for what it will refuse until then.
    pub(super) const fn refuse_until(&mut self, least: u64, why: No, until: Timestamp) {
        self.refused = Some((least, why, until));
    }

    /// Returns why the home need not be asked for this request, if it has said so.
    pub(super) fn is_refused(&self, amount: u64, now: Timestamp) -> Option<No> {
        let (_, why, _) = self.refused.filter(|(least, _, until)| now < *until && self.lacks(amount) >= *least)?;
        Some(why)
    }

    /// Takes everything out of the till, so that the balance is whole.
    pub(super) fn empty_till(&mut self, start: Timestamp) {
        let filled = std::mem::take(&mut self.filled);
        if let Some(till) = self.till.as_ref().filter(|_| filled > 0) {
            let left = till.empty(start);
            self.balance = self.balance.saturating_add_unsigned(left);
            self.used = self.used.saturating_add(filled).saturating_sub(left);
        }
    }

    /// Puts what can be spent into the till, if there is one and no other replica waits for the balance.
    pub(super) fn fill_till(&mut self, window: Window) {
        if let Some(till) = self.till.as_ref().filter(|_| self.filled == 0 && self.balance > 0)
            && self.others.iter().all(|other| other.need == 0)
        {
            self.filled = std::mem::take(&mut self.balance).unsigned_abs();
            till.fill(window, self.filled, self.is_shared);
        }
    }

    /// Serves a kept handle by its till from now on, unless other handles have another one.
    pub(super) fn adopt(&mut self, start: Timestamp, till: &Arc<Till>) {
        if self.till.as_ref().is_none_or(|own| Arc::strong_count(own) == 1) {
            self.empty_till(start);
            self.till = Some(Arc::clone(till));
        }
    }

    /// Reserves from the till, if it fits.
    pub(super) fn take_from_till(&self, start: Timestamp, amount: u64) -> bool {
        self.filled > 0 && self.till.as_ref().is_some_and(|till| till.take(start, amount))
    }

    /// Returns what can be spent here, the till's part with it.
    pub(super) fn spendable(&self, start: Timestamp) -> u64 {
        let till = self.till.as_ref().filter(|_| self.filled > 0).map_or(0, |till| till.peek(start));
        self.free().saturating_add(till)
    }

    /// Reserves, if it fits.
    pub(super) const fn take(&mut self, amount: u64) -> bool {
        let fits = self.balance >= 0 && self.free() >= amount;
        if fits {
            self.balance -= amount as i64;
            self.used += amount;
            self.requests = self.requests.saturating_add(1);
        }
        fits
    }

    /// Replaces a reservation by the actual usage. Usage stays between zero and [`MAX_USED`], and the balance moves by
    /// exactly as much, so no sequence of charges and refunds creates rights.
    pub(super) fn settle(&mut self, reserved: u64, used: u64) {
        let total = self.used.saturating_add(used).saturating_sub(reserved).min(MAX_USED);
        self.balance = self.balance.saturating_add_unsigned(self.used).saturating_sub_unsigned(total);
        self.used = total;
    }

    /// Returns the place of another replica among [`Account::others`].
    pub(super) fn place_of(&mut self, id: ReplicaId) -> usize {
        self.others.iter().position(|other| other.id == id).unwrap_or_else(|| {
            self.others.push(Other {
                id,
                given: 0,
                had: 0,
                need: 0,
                want: 0,
                owed: 0,
                asks: false,
                holds: false,
                asked_at: None,
                unplaced: Unplaced::default(),
                is_handed_over: false,
                usage: None,
                is_heard: false,
                sends_usage: false,
                summary: (0, Timestamp::ZERO),
            });
            self.others.len() - 1
        })
    }

    /// Notes that a replica has a share, unless something was heard of it.
    pub(super) fn expect_share_at(&mut self, holder: ReplicaId) {
        if !self.others.iter().any(|other| other.id == holder) {
            let place = self.place_of(holder);
            self.others[place].holds = true;
        }
    }

    /// Takes the totals that another replica tells. Returns how much of what it was given it does not know of.
    pub(super) fn hear(&mut self, place: usize, given: u64, had: u64) -> u64 {
        let other = &mut self.others[place];
        let new = given.saturating_sub(other.had);
        other.had += new;
        self.balance = self.balance.saturating_add_unsigned(new);
        other.given.saturating_sub(had)
    }

    /// Notes what another replica's requests wait for.
    pub(super) fn wait_for(&mut self, place: usize, need: u64, want: u64) {
        let other = &mut self.others[place];
        (other.need, other.want, other.asks) = (need, want.max(need), true);
    }

    /// Gives a replica that waits what it needs, if that is here; returns what it is told.
    pub(super) fn serve(&mut self, place: usize, waits_here: bool, holders: Holders) -> Option<Say> {
        let free = self.free();
        let need = self.others[place].need;
        let want = self.others[place].want;
        if need == 0 || need > free {
            return None;
        }
        let others = self.others.iter().enumerate().filter(|(at, other)| other.asks && *at != place).count() as u64;
        let askers = others + u64::from(waits_here || self.used > 0) + u64::from(self.was_shared);
        let gift = match askers {
            0 if holders == Holders::Two => free,
            // Either of the two may crash.
            0 => need + (free - need).div_ceil(2),
            _ => {
                let wanted = want.min(free);
                let more = (free - wanted) / (PART * (askers + 1));
                // Less than another request like these would only lie about there.
                wanted + if more >= want { more } else { 0 }
            }
        };
        self.give(place, gift);
        Some(Say::Give { left: self.known(), denied: 0, alone: askers == 0 })
    }

    /// Refuses a replica that waits, if it is short by `least` or more; returns what it is told.
    pub(super) fn refuse(&mut self, place: usize, least: u64, waits_here: bool) -> Option<Say> {
        let left = self.free();
        let alone = !self.was_shared && !self.is_crowded() && !waits_here;
        let other = &mut self.others[place];
        let denied = std::mem::take(&mut other.need);
        if denied == 0 || denied.saturating_sub(left) < least {
            other.need = denied;
            return None;
        }
        // It keeps what it is refunded.
        other.holds |= alone;
        Some(Say::Give { left, denied, alone })
    }

    /// Gives at most so much of what is free.
    pub(super) fn give(&mut self, place: usize, most: u64) {
        let gift = self.free().min(most);
        self.balance -= gift as i64;
        if let Some((least, ..)) = &mut self.refused {
            // Its home has this now, and refuses only what needs more than before.
            *least = least.saturating_add(gift);
        }
        if let Some(elsewhere) = self.reports.as_mut().and_then(|reports| reports.received.as_mut()) {
            elsewhere.left = elsewhere.left.saturating_add(gift);
        }
        let other = &mut self.others[place];
        other.given = other.given.saturating_add(gift);
        (other.need, other.holds) = (0, other.holds || gift > 0);
    }

    /// Returns the totals that another replica is told: given and had.
    pub(super) fn totals(&self, place: usize) -> (u64, u64) {
        (self.others[place].given, self.others[place].had)
    }

    /// Returns whether more than one replica asked in this window.
    pub(super) fn is_crowded(&self) -> bool {
        self.others.iter().filter(|other| other.asks).count() + usize::from(self.used > 0 || self.filled > 0) > 1
    }

    /// Says whether the caller comes to this replica alone, again and again, and has needed rights of others. One request says
    /// too little: that is how a flood of invented values looks, and a caller whose requests are spread.
    pub(super) fn is_regular(&self) -> bool {
        let least = if self.expected > 0 || self.till.is_some() { 1 } else { 2 };
        let is_alone = !self.is_shared && !self.was_shared && self.others.iter().all(|other| !other.asks);
        self.requests >= least && is_alone && self.others.iter().any(|other| other.had > 0)
    }

    /// Returns the least that helps any of those who wait, and what all of them want, beyond what is
    /// here; `None` if nobody waits.
    pub(super) fn short(&self, parked: impl Iterator<Item = u64> + Clone) -> Option<(u64, u64)> {
        let waiting = self.others.iter().filter(|other| other.need > 0);
        let least = parked.clone().chain(waiting.clone().map(|other| other.need)).min();
        let all = parked.chain(waiting.map(|other| other.want)).fold(0, u64::saturating_add);
        let owed = self.owed();
        let free = self.free();
        match least {
            // What was used already is covered by whatever can be had.
            _ if owed > 0 => Some((1, owed.saturating_add(all))),
            Some(least) => Some((least.saturating_sub(free).max(1), all.saturating_sub(free).max(1))),
            None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn no_sequence_of_charges_and_refunds_creates_rights(steps: Vec<(u64, u64, u8)>) {
            let mut account = Account::new(false);
            account.deal(30);
            for (reserved, used, shift) in steps {
                account.settle(reserved >> (shift % 4 * 21), used >> (shift / 64 * 21));
                proptest::prop_assert_eq!(i128::from(account.balance) + i128::from(account.used), 30);
            }
        }
    }

    #[test]
    fn questions_that_go_round_in_a_circle_are_slow() {
        let mut account = Account::new(false);
        let place = account.place_of(ReplicaId::from_bits(1));
        let mut ask = |again, ms: u64| account.others[place].ask(again, Timestamp::from_unix_ms(1_000 + ms));
        assert_eq!(
            [(false, 0), (false, 1), (true, 1), (true, 5), (true, 6)].map(|(again, ms)| ask(again, ms)),
            [true, false, false, true, false]
        );
        assert_eq!([ask(false, 104), ask(false, 105)], [false, true]);
    }
}
