//! Accounts: one replica's rights, use and peers' rows in one window of one quota.
//!
//! What this replica received from a peer is the highest total that the peer ever said it gave. So each
//! unit that a donor has debited is credited once, and the rights of all replicas together never exceed
//! the sum of the shares (docs/algorithm.md section 9).

use crdts::{CmRDT, CvRDT, Dot};

use super::peer_rows::{Gifts, PeerRow, Question};
use crate::ledger::collections::vec_map::{Few, Keyed};
use crate::ledger::message::Row;
use crate::ledger::peers::index::Actor;
use crate::quota::{Key, Mode, Quota, Timestamp, Window};
use crate::wallet::Wallets;

/// What this replica has used of a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) reserved: u64,
    pub(crate) refunded: u64,
    /// The rights that are still spendable. Negative is debt.
    pub(crate) owned: i64,
}

impl Usage {
    pub(crate) const fn used(self) -> u64 {
        self.reserved.saturating_sub(self.refunded)
    }
}

/// What a row of a peer brought.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Merged {
    /// Rights that were credited here.
    pub(crate) credit: u64,
    /// Rights that nobody can have given. They are not credited.
    pub(crate) refused: u64,
    /// Whether it said anything new.
    pub(crate) news: bool,
    /// Whether its replica has reserved or refunded more.
    pub(crate) is_busy: bool,
}

/// One window of one quota on one replica.
#[derive(Debug)]
pub(crate) struct Account {
    /// The quota in the version that was in force when the window was opened.
    pub(crate) key: Key,
    /// The mode of that time.
    pub(crate) mode: Mode,
    pub(crate) window: Window,
    /// How many instalments are done. This replica has taken its part of each, or has none.
    pub(crate) dealt: u32,
    /// Shares + received - given + carried. It is negative only where debt of a bucket was moved on to the
    /// next slice.
    rights: i64,
    /// What the wallet holds besides the rights: in `elastic` the allowance, in `sum` the ceiling less the
    /// known use of peers, which may be negative.
    beside: i64,
    /// What all replicas together may use in `sum`, where there are no rights. `None` in other modes.
    ceiling: Option<u64>,
    /// What came here from earlier slices of a bucket, less what was taken back for their debts.
    pub(crate) carried: i64,
    /// What was used of a bucket before it was emptied, when the replica joined a fleet.
    written_off: i64,
    /// Rights that are written down for the next process, and in no wallet.
    pub(crate) kept: u64,
    /// The place at which they are written.
    pub(crate) place: Option<u32>,
    gifts: Gifts,
    /// The most rights that one replica can have here, by the largest amount that a replica has enforced in
    /// this window.
    most: u64,
    /// The running sum of `reserved - refunded` over peers.
    used_by_peers: i64,
    /// The rows of all peers that have said something of this window.
    pub(crate) peers: Few<PeerRow>,
    /// The peers that asked for rights or were asked.
    pub(crate) questions: Few<Question>,
    /// The last published row's version and counters.
    pub(crate) version: u64,
    pub(crate) published: Usage,
    given_changed: bool,
    /// How many more times the row is sent although nothing has changed, in case it was lost.
    pub(crate) repeat: u8,
    /// The number of the latest change of this replica's row.
    pub(crate) changed: u64,
    /// What was reserved at the last tick, from which the demand is measured.
    pub(crate) reserved_at_tick: u64,
    /// Whether this window was used, here or elsewhere.
    pub(crate) touched: bool,
    /// Whether it was opened after its end, for requests of the next window that must fit in here, too.
    pub(crate) is_late: bool,
    /// Whether a request was rejected here, or waited for refunds, because the fleet had filled this window.
    pub(crate) was_full: bool,
}

impl Account {
    /// Opens a window's account and wallet, without rights.
    pub(crate) fn open(key: Key, mode: Mode, window: Window, ring: &Wallets) -> Self {
        ring.open(window.number());
        Self {
            key,
            mode,
            window,
            dealt: 0,
            rights: 0,
            beside: 0,
            ceiling: None,
            carried: 0,
            written_off: 0,
            kept: 0,
            place: None,
            gifts: Gifts::default(),
            most: most(key.quota),
            used_by_peers: 0,
            peers: Few::default(),
            questions: Few::default(),
            version: 0,
            published: Usage::default(),
            given_changed: false,
            repeat: 0,
            changed: 0,
            reserved_at_tick: 0,
            touched: false,
            is_late: false,
            was_full: false,
        }
    }

    /// Closes the wallet and returns what was used.
    pub(crate) fn close(self, ring: &Wallets) -> Usage {
        let usage = self.usage(ring);
        ring.close(self.window.number());
        usage
    }

    /// Credits this replica's part of the next instalment, and what the mode allows beyond it.
    pub(crate) fn deal(&mut self, share: u64, ring: &Wallets) {
        self.dealt += 1;
        if self.ceiling.is_some() {
            return; // There are no rights, but the instalment counts as done.
        }
        let allowance = self.mode.allowance(share);
        self.rights += share as i64;
        self.beside += allowance as i64;
        ring.credit(self.window.number(), share + allowance);
    }

    /// Returns this replica's rights, spent or not.
    pub(crate) const fn rights(&self) -> i64 {
        self.rights
    }

    /// Returns the rights that are still spendable, which is all that can be given away. The allowance is
    /// not among them. Negative is debt. In `sum` it is zero, because nobody has rights or owes any.
    pub(crate) fn owned(&self, ring: &Wallets) -> i64 {
        if self.ceiling.is_some() { 0 } else { self.unspent(ring) }
    }

    /// Returns the rights less what was spent of them.
    fn unspent(&self, ring: &Wallets) -> i64 {
        self.in_wallet(ring) + self.kept as i64
    }

    /// Returns the spendable rights that are in the wallet, and not written down.
    pub(crate) fn in_wallet(&self, ring: &Wallets) -> i64 {
        ring.balance(self.window.number()) - self.beside
    }

    /// Says whether its rights are written down for the next process. Those of a bucket are not, because they
    /// live for seconds only, and in `sum` there are none.
    pub(crate) fn is_kept(&self) -> bool {
        self.mode.has_rights() && self.key.quota.lifetime() == 1
    }

    /// Returns up to which instant instalments are done.
    pub(crate) fn dealt_until(&self) -> Timestamp {
        match self.dealt {
            0 => self.window.start(),
            dealt => self.key.quota.slices().instalment_of(self.window, dealt - 1).end(),
        }
    }

    /// Goes on with what an earlier process left.
    pub(crate) fn go_on_with(&mut self, left: u64, place: usize) {
        let left = left.min(self.room());
        self.rights += left as i64;
        (self.kept, self.place) = (left, Some(place as u32));
    }

    /// Takes rights out of the wallet, to write them down. Returns whether they were there.
    pub(crate) fn withdraw(&self, amount: u64, ring: &Wallets) -> bool {
        ring.take_above(self.window.number(), amount, self.beside.max(0) as u64).is_ok()
    }

    /// Puts rights into the wallet that are no longer written down.
    pub(crate) fn refill(&self, amount: u64, ring: &Wallets) {
        ring.credit(self.window.number(), amount);
    }

    /// Gives up what is written down.
    pub(crate) fn drop_kept(&mut self) {
        self.rights -= std::mem::take(&mut self.kept) as i64;
    }

    /// Makes the wallet of an account in `sum` hold `ceiling` less what all replicas are known to use. Returns
    /// what was put back. The balance depends on what is known, and not on the order in which it came.
    pub(crate) fn follow(&mut self, ceiling: u64, ring: &Wallets) -> u64 {
        self.ceiling = Some(ceiling);
        // A peer may claim more than a wallet can hold. Beyond the largest limit it makes no difference.
        let known = self.used_by_peers.clamp(0, Quota::MAX_AMOUNT as i64);
        let beside = ceiling as i64 - known;
        let change = beside - self.beside;
        self.beside = beside;
        if change < 0 {
            ring.charge(self.window.number(), change.unsigned_abs());
            return 0;
        }
        ring.credit(self.window.number(), change as u64);
        change as u64
    }

    /// Returns what was used of rights that were dealt here, now or in earlier slices of a bucket. Rights from
    /// peers are used first, because they cannot be carried on: only the donor knows how long they live.
    pub(crate) fn own_use(&self, ring: &Wallets) -> i64 {
        let got = if self.mode.has_rights() { self.received() } else { 0 };
        let used = self.usage(ring).used() as i64;
        (used + self.given() as i64 - got as i64 - self.written_off).max(0)
    }

    /// Takes up to `amount` of the rights out, for the running slice. Returns how much it took.
    pub(crate) fn carry_out(&mut self, amount: u64, ring: &Wallets) -> u64 {
        let amount = amount.min(self.owned(ring).max(0) as u64);
        if amount == 0 || ring.take_above(self.window.number(), amount, self.beside.max(0) as u64).is_err() {
            return 0;
        }
        self.rights -= amount as i64;
        amount
    }

    /// Adds what earlier slices left.
    pub(crate) fn carry_in(&mut self, amount: u64, ring: &Wallets) {
        self.carried += amount as i64;
        self.rights += amount as i64;
        ring.credit(self.window.number(), amount);
    }

    /// Takes out what an earlier slice has used in the end, whether or not it is there.
    pub(crate) fn carry_debt(&mut self, amount: u64, ring: &Wallets) {
        self.carried -= amount as i64;
        self.rights -= amount as i64;
        ring.charge(self.window.number(), amount);
    }

    /// Covers debt with what a later slice gave for it.
    pub(crate) fn cover(&mut self, amount: u64, ring: &Wallets) {
        self.rights += amount as i64;
        ring.credit(self.window.number(), amount);
    }

    /// Returns what this replica has used by now.
    pub(crate) fn usage(&self, ring: &Wallets) -> Usage {
        let number = self.window.number();
        // Refunds are read first; see `WalletRing::refund`. The counters never fall below what was published,
        // because peers merge them by maximum.
        let refunded = ring.refunded(number);
        let unspent = self.unspent(ring);
        let reserved = (i128::from(self.rights) - i128::from(unspent) + i128::from(refunded)).max(0);
        Usage {
            reserved: (reserved as u64).max(self.published.reserved),
            refunded: refunded.max(self.published.refunded),
            owned: if self.ceiling.is_some() { 0 } else { unspent },
        }
    }

    /// Returns what all replicas have reserved and not refunded, as known here.
    pub(crate) fn used(&self, ring: &Wallets) -> u64 {
        let own = self.usage(ring).used();
        (i128::from(own) + i128::from(self.used_by_peers)).max(0) as u64
    }

    /// Says whether there is news to publish, and counts the row as published. Peers ask for the rights that it
    /// names, so it names none if this replica `gives` none.
    pub(crate) fn publish(&mut self, ring: &Wallets, gives: bool) -> bool {
        let mut usage = self.usage(ring);
        usage.owned = if gives { usage.owned } else { usage.owned.min(0) };
        let news = usage != self.published || self.given_changed || self.version == 0;
        if news {
            self.published = usage;
            self.given_changed = false;
            self.version += 1;
        }
        news
    }

    /// Debits `amount` and gives it to `to`. Returns what was given: `amount` or nothing. The debit comes first,
    /// so a crash in between loses rights and never doubles them.
    pub(crate) fn give(&mut self, to: Actor, amount: u64, ring: &Wallets) -> u64 {
        let floor = self.beside.max(0) as u64;
        if amount == 0 || ring.take_above(self.window.number(), amount, floor).is_err() {
            return 0;
        }
        self.rights -= amount as i64;
        let total = self.given_to(to) + amount;
        self.gifts.apply(Dot::new((Actor::ME, to), total));
        self.given_changed = true;
        amount
    }

    /// Gives up everything that is spendable. Nobody has it until the window ends. In `sum` there is nothing to
    /// give up, because what peers use is charged as it becomes known.
    pub(crate) fn forfeit(&mut self, ring: &Wallets) {
        if self.ceiling.is_some() {
            return;
        }
        let balance = ring.take_all(self.window.number()) as i64;
        let owned = (balance - self.beside).max(0);
        self.rights -= owned;
        self.beside -= balance - owned;
        self.carried = 0;
        self.written_off += self.own_use(ring);
    }

    /// Returns what all replicas owe in this window, as they said last.
    pub(crate) fn debts(&self, ring: &Wallets) -> u64 {
        let all = self.peers.values().map(|peer| peer.spendable).chain([self.owned(ring)]);
        all.fold(0, |sum: u64, owned| sum.saturating_add(owned.min(0).unsigned_abs()))
    }

    /// Returns what was spent beyond the rights, in two parts: within the allowance and beyond it.
    pub(crate) fn overspent(&self, ring: &Wallets) -> (u64, u64) {
        let debt = self.owned(ring).min(0).unsigned_abs();
        let allowed = debt.min(self.beside.max(0) as u64);
        (allowed, debt - allowed)
    }

    /// Returns what all replicas are known to have used over the limit, in two parts: within the mode's bound and
    /// beyond it. Of each it is this replica's part, in proportion to what it used.
    pub(crate) fn overshot(&self, limit: u64, bound: u64, ring: &Wallets) -> (u64, u64) {
        let own = u128::from(self.usage(ring).used());
        let all = u128::from(self.used(ring));
        let over = all.saturating_sub(u128::from(limit));
        let allowed = over.min(u128::from(bound));
        [allowed, over - allowed].map(|amount| (amount * own).checked_div(all).unwrap_or(0) as u64).into()
    }

    /// Returns what `from` ever gave to each replica, as known here.
    pub(crate) fn given_by(&self, from: Actor) -> impl Iterator<Item = (Actor, u64)> + '_ {
        self.gifts.of(from).iter().map(|gift| (gift.to, gift.total))
    }

    /// Returns what this replica ever gave to others.
    pub(crate) fn given(&self) -> u64 {
        self.gifts.of(Actor::ME).iter().map(|gift| gift.total).sum()
    }

    /// Returns what this replica was given.
    pub(crate) fn received(&self) -> u64 {
        self.gifts.to(Actor::ME).map(|gift| gift.total).sum()
    }

    pub(crate) fn given_to(&self, to: Actor) -> u64 {
        self.gifts.total(Actor::ME, to)
    }

    /// Returns the questions between this replica and a peer.
    pub(crate) fn question(&mut self, peer: Actor) -> &mut Question {
        self.questions.get_or_insert_with(&peer, || Question::with(peer))
    }

    /// Merges a row of `from`. `given` is its list of gifts, with numbers for the replicas.
    pub(crate) fn merge(&mut self, from: Actor, row: &Row, given: &[(Actor, u64)], ring: &Wallets) -> Merged {
        let said = PeerRow::of(from, row);
        let mut news = !self.peers.contains_key(&from);
        let peer = self.peers.get_or_insert_with(&from, || PeerRow { reserved: 0, refunded: 0, ..said });
        let before = *peer;
        peer.merge(said);
        news |= *peer != before;
        let is_busy = (peer.reserved, peer.refunded) != (before.reserved, before.refunded);
        // What the sum cannot hold is cut off, far above any quota, because a peer that lies may claim any number.
        self.used_by_peers = self.used_by_peers.saturating_add(grown(peer.reserved, before.reserved));
        self.used_by_peers = self.used_by_peers.saturating_sub(grown(peer.refunded, before.refunded));
        self.touched |= row.reserved > 0;
        self.most = self.most.max(most(row.key.quota));
        let mut credit = 0_u64;
        for (to, total) in given {
            let known = self.gifts.total(from, *to);
            if *total > known {
                self.gifts.apply(Dot::new((from, *to), *total));
                news = true;
                credit = credit.saturating_add(if *to == Actor::ME { total - known } else { 0 });
            }
        }
        if let Some(ceiling) = self.ceiling {
            // In `sum` there are no rights to receive.
            return Merged { credit: self.follow(ceiling, ring), refused: 0, news, is_busy };
        }
        let given = credit;
        if credit > 0 {
            credit = credit.min(self.room());
            self.rights += credit as i64;
            ring.credit(self.window.number(), credit);
        }
        Merged { credit, refused: given - credit, news, is_busy }
    }

    /// Returns how many more rights can be received. All replicas together never have more than the largest amount
    /// that one of them enforces, so a peer that gives more gives what it does not have.
    fn room(&self) -> u64 {
        self.most.saturating_sub(self.rights.max(0) as u64)
    }
}

/// Returns how much a counter has grown. Counters are merged by maximum, so they never fall.
fn grown(now: u64, before: u64) -> i64 {
    (now - before).min(i64::MAX as u64) as i64
}

/// Returns the most that can be spendable at one instant.
fn most(quota: Quota) -> u64 {
    let slices = quota.slices();
    slices.amount.saturating_mul(slices.lifetime)
}

impl Keyed for Account {
    type Key = u64;

    fn key(&self) -> u64 {
        self.window.number()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::{LimitId, Portion, WindowLength};

    /// A hit may come between the look at what is owned and the debit.
    #[test]
    fn a_gift_that_an_allowance_would_pay_for_is_not_made() {
        let ring = Wallets::new(Timestamp::ZERO);
        let key = Key { limit: LimitId::of("a"), quota: Quota::tokens(1_000).per_minute() };
        let window = WindowLength::MINUTE.window_at(Timestamp::from_unix_ms(60_000));
        let mode = Mode::Elastic { beta: Portion::percent(10) };
        let mut account = Account::open(key, mode, window, &ring);
        account.deal(500, &ring);
        assert_eq!((account.owned(&ring), ring.balance(window.number())), (500, 550));
        assert_eq!(account.give(Actor(1), 501, &ring), 0);
        assert_eq!(account.give(Actor(1), 500, &ring), 500);
        assert_eq!(account.give(Actor(1), 1, &ring), 0);
        assert_eq!((account.owned(&ring), ring.balance(window.number()), account.rights()), (0, 50, 0));
    }
}
