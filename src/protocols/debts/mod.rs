//! What callers have used above their limits, and must repay from later windows (docs/decisions/0101).
//!
//! The replica that served a request keeps its debt and repays it. It reports the debt to its peers, which forget a
//! report unless it is repeated.
//!
//! Invariants: a report changes no quota. A reset applies once at each replica, however often it arrives.

#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "only the layer has debts, and the server resets them"))]

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use crate::message::ReplicaId;
use crate::message::debt::{DebtKey, DebtMessage, Owed};
use crate::quota::{CallerId, EPSILON, Quota, Timestamp};

/// The shortest time between two rounds of messages.
const ROUND: Duration = Duration::from_millis(50);
/// A round ends after this many messages or accounts. The next one continues from there.
const ROUND_MESSAGES: usize = 32;
const ROUND_ACCOUNTS: usize = 1_024;

/// How often a reset or an unchanged report is repeated.
const REPEAT: Duration = Duration::from_secs(1);
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// How long a reset is repeated, for replicas that are unreachable.
const RESET_LIFETIME: Duration = Duration::from_secs(600);

/// Once this many accounts exist, peers cannot create more.
const MAX_ACCOUNTS: usize = 10_000;

/// The debts that one replica knows of.
#[derive(Debug, Default)]
pub(crate) struct Debts {
    accounts: BTreeMap<DebtKey, Account>,
    next_round: Timestamp,
    /// The account at which the next round starts, unless that is the first.
    cursor: Option<DebtKey>,
}

#[derive(Debug, Default)]
struct Account {
    /// The debts at this replica, oldest first.
    own: Vec<Debt>,
    reports: Vec<Report>,
    /// Until then, the caller has no slow start at this replica.
    suspended_until: Timestamp,
    reset: Option<Reset>,
    sent: Owed,
    repeat_at: Timestamp,
    /// The end of a debt is reported until then, in case a message is lost.
    report_until: Timestamp,
}

#[derive(Debug)]
struct Report {
    from: ReplicaId,
    owed: Owed,
    expires: Timestamp,
}

#[derive(Clone, Copy, Debug)]
struct Reset {
    at: Timestamp,
    is_own: bool,
}

/// One debt at this replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Debt {
    /// The limit under which it arose. No window repays more than that, so a raise is usable at once.
    pub(crate) quota: Quota,
    /// The limit that the caller's latest request at this replica had. The windows that repay the debt have its amount.
    pub(crate) in_force: Quota,
    pub(crate) amount: u64,
    pub(crate) since: Timestamp,
    /// When it is forgotten. That is never for a known overrun under slow start.
    pub(crate) until: Timestamp,
    /// What has been repaid from the window that ends at `window_end`.
    paid: u64,
    window_end: Timestamp,
}

impl Debt {
    pub(crate) fn is_lasting(&self) -> bool {
        self.until == Timestamp::NEVER
    }

    /// Returns the quota as it is counted: per slice for a sliding window or a bucket, and otherwise per window.
    pub(crate) fn slice(&self) -> Quota {
        self.quota.for_callers().unwrap_or(self.quota)
    }

    fn paid(&self, now: Timestamp) -> u64 {
        if now < self.window_end { self.paid } else { 0 }
    }

    /// Returns what the current window must still repay.
    pub(crate) fn due(&self, now: Timestamp) -> u64 {
        if now < self.until { self.amount.min(self.slice().amount().saturating_sub(self.paid(now))) } else { 0 }
    }

    fn owed(&self) -> Owed {
        if self.is_lasting() {
            Owed { lasting: self.amount, per_window: self.amount.min(self.slice().amount()), ..Owed::default() }
        } else {
            Owed { expiring: self.amount, until: self.until, ..Owed::default() }
        }
    }
}

impl Account {
    fn owed_here(&self, now: Timestamp) -> Owed {
        self.own.iter().filter(|debt| now < debt.until).map(Debt::owed).fold(Owed::default(), Owed::plus)
    }

    /// Drops the debts that had begun by the time of the reset, allowing for clock error, and lets slow start resume.
    fn apply(&mut self, reset: Reset) {
        self.own.retain(|debt| debt.since > reset.at.plus(EPSILON));
        self.suspended_until = Timestamp::ZERO;
        // This makes the next round send its messages without waiting for the repeat interval.
        self.repeat_at = Timestamp::ZERO;
        self.reset = Some(reset);
    }

    /// Drops what has expired, and adds the messages that are due. Returns whether the account is still needed.
    fn poll(&mut self, key: DebtKey, now: Timestamp, out: &mut Vec<DebtMessage>) -> bool {
        self.own.retain(|debt| now < debt.until);
        self.reports.retain(|report| now < report.expires);
        self.reset.take_if(|reset| now.since(reset.at) >= RESET_LIFETIME);

        let owed = self.owed_here(now);
        // Reports continue for their lifetime after the debt has ended, so that a lost one does not hide the end.
        if owed.total() > 0 {
            self.report_until = now.plus(REPORT_LIFETIME);
        }

        if owed != self.sent || now >= self.repeat_at {
            self.sent = owed;
            self.repeat_at = now.plus(REPEAT);
            // Only the replica at which a reset was made repeats it.
            if let Some(reset) = self.reset
                && reset.is_own
            {
                out.push(DebtMessage::Reset(key, reset.at));
            }
            if now < self.report_until {
                out.push(DebtMessage::Report(key, owed));
            }
        }

        now < self.report_until.max(self.suspended_until) || self.reset.is_some() || !self.reports.is_empty()
    }
}

impl Debts {
    pub(crate) fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    pub(crate) fn callers(&self) -> impl Iterator<Item = CallerId> {
        self.accounts.keys().map(|key| key.caller)
    }

    /// Returns a caller's debts at this replica.
    pub(crate) fn own(&self, caller: CallerId) -> impl Iterator<Item = Debt> {
        self.accounts.range(DebtKey::all_of(caller)).flat_map(|(_, account)| account.own.iter().copied())
    }

    /// Returns what is owed at each replica that has a debt in this limit.
    pub(crate) fn parts(&self, key: DebtKey, now: Timestamp) -> Vec<Owed> {
        let Some(account) = self.accounts.get(&key) else { return Vec::new() };
        let reported = account.reports.iter().filter(|report| now < report.expires).map(|report| report.owed);
        reported.chain([account.owed_here(now)]).filter(|owed| owed.total() > 0).collect()
    }

    pub(crate) fn suspended_until(&self, caller: CallerId) -> Timestamp {
        self.accounts
            .range(DebtKey::all_of(caller))
            .map(|(_, account)| account.suspended_until)
            .max()
            .unwrap_or_default()
    }

    /// Records a debt that is forgotten at `until`. Returns whether it is the first with this quota and end.
    pub(crate) fn owe(
        &mut self,
        caller: CallerId,
        quota: Quota,
        amount: u64,
        until: Timestamp,
        now: Timestamp,
    ) -> bool {
        let own = &mut self.accounts.entry(DebtKey::new(caller, quota)).or_default().own;
        if let Some(debt) = own.iter_mut().find(|debt| (debt.quota, debt.until) == (quota, until)) {
            debt.amount = debt.amount.saturating_add(amount);
            return false;
        }

        // With `window_end` at `now`, no window has repaid anything yet.
        own.push(Debt { quota, in_force: quota, amount, since: now, until, paid: 0, window_end: now });
        true
    }

    /// Repays at most `max` of the oldest debt that is due, from the window that contains `at`. Returns the amount.
    pub(crate) fn repay(&mut self, caller: CallerId, quota: Quota, max: u64, at: Timestamp) -> u64 {
        let Some(Account { own, .. }) = self.accounts.get_mut(&DebtKey::new(caller, quota)) else { return 0 };
        let Some(debt) = own.iter_mut().find(|debt| debt.quota == quota && debt.due(at) > 0) else { return 0 };

        let paid = debt.due(at).min(max);
        debt.amount -= paid;
        // Count what this window has repaid, because it repays at most the debt's limit. A new window starts at 0.
        debt.paid = debt.paid(at) + paid;
        debt.window_end = debt.slice().window_at(at).end();

        own.retain(|debt| debt.amount > 0);
        paid
    }

    /// Records the limit that now applies to the debts at this replica.
    pub(crate) fn set_in_force(&mut self, key: DebtKey, quota: Quota) {
        for debt in self.accounts.get_mut(&key).into_iter().flat_map(|account| &mut account.own) {
            debt.in_force = quota;
        }
    }

    /// Suspends slow start, unless the debt has just been reset.
    pub(crate) fn suspend(&mut self, key: DebtKey, until: Timestamp) {
        if let Some(account) = self.accounts.get_mut(&key).filter(|account| !account.own.is_empty()) {
            account.suspended_until = until;
        }
    }

    /// Drops the debts at this replica.
    pub(crate) fn discard(&mut self, key: DebtKey) {
        self.accounts.entry(key).and_modify(|account| account.own.clear());
    }

    /// Forgives the debts at all replicas. A peer's part is shown until that peer reports its end.
    pub(crate) fn reset(&mut self, key: DebtKey, now: Timestamp) {
        let account = self.accounts.entry(key).or_default();
        // Peers apply a reset only if it is later than the last one, so its time must grow even if clocks differ.
        let at = account.reset.map_or(now, |last| now.max(last.at.plus(Duration::from_millis(1))));
        account.apply(Reset { at, is_own: true });
    }

    /// Stores a peer's report in place of its previous one, or applies its reset.
    pub(crate) fn handle(&mut self, from: ReplicaId, message: DebtMessage, now: Timestamp) {
        let (DebtMessage::Report(key, _) | DebtMessage::Reset(key, _)) = message;
        if self.accounts.len() >= MAX_ACCOUNTS && !self.accounts.contains_key(&key) {
            return;
        }

        let account = self.accounts.entry(key).or_default();
        match message {
            DebtMessage::Report(_, owed) => {
                account.reports.retain(|report| report.from != from);
                account.reports.push(Report { from, owed, expires: now.plus(REPORT_LIFETIME) });
            }
            DebtMessage::Reset(_, at) => {
                // A reset applies once. It is remembered only for `RESET_LIFETIME`, so an older one may have been
                // applied.
                if now.since(at) < RESET_LIFETIME && account.reset.is_none_or(|last| last.at < at) {
                    account.apply(Reset { at, is_own: false });
                }
            }
        }
    }

    /// Runs a round if one is due, and returns its messages for all peers.
    pub(crate) fn poll(&mut self, now: Timestamp) -> Vec<DebtMessage> {
        if now < self.next_round {
            return Vec::new();
        }

        self.next_round = now.plus(ROUND);

        let mut messages = Vec::new();
        let mut unused = Vec::new();
        let first = self.cursor.take().map_or(Bound::Unbounded, Bound::Included);
        for (visited, (key, account)) in self.accounts.range_mut((first, Bound::Unbounded)).enumerate() {
            if visited >= ROUND_ACCOUNTS || messages.len() >= ROUND_MESSAGES {
                self.cursor = Some(*key);
                break;
            }
            if !account.poll(*key, now, &mut messages) {
                unused.push(*key);
            }
        }

        for key in unused {
            self.accounts.remove(&key);
        }
        messages
    }
}
