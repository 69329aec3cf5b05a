//! Accounts of long windows under names that stay valid in another process.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::long;
use super::template::{Accounts, Caller};
use crate::limiter::shared::Limiter;
use crate::protocols::long_windows::{AccountKey, Period, Request};
use crate::quota::{LimitId, Quota, Timestamp};

/// One caller's account in one window, as a `background-*.json` file stores it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct StoredAccount {
    caller: [u64; 2],
    limit_id: u64,
    unit: u8,
    start_unix_ms: u64,
    end_unix_ms: u64,
    amount: u64,
}

/// A right that one process passes on, and that can be redeemed once in the whole fleet.
///
/// It is an account with a limit of 2, of which issuing and redeeming each take 1. So it is copied, logged and restored
/// with the usage: no state has the changes that followed its redemption and lacks the redemption.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Voucher(StoredAccount);

impl StoredAccount {
    /// Returns the account of a caller's first quota. `None` for windows of up to a minute, which no restart keeps.
    pub(crate) fn of(caller: &Caller, at: Timestamp) -> Option<Self> {
        let limited = caller.of.limits.first()?;
        let Accounts::Long(quota) = &limited.accounts else { return None };
        Some(Self::new(long::account(quota, caller.id, at), limited.amount))
    }

    fn new(AccountKey { caller, period: Period { limit, unit, start, end } }: AccountKey, amount: u64) -> Self {
        Self { caller, limit_id: limit, unit, start_unix_ms: start.unix_ms(), end_unix_ms: end.unix_ms(), amount }
    }

    fn key(&self) -> AccountKey {
        let start = Timestamp::from_unix_ms(self.start_unix_ms);
        let end = Timestamp::from_unix_ms(self.end_unix_ms);
        AccountKey { caller: self.caller, period: Period { limit: self.limit_id, unit: self.unit, start, end } }
    }

    /// Replaces a charge, unless the window has ended.
    pub(crate) fn correct(&self, limiter: &Limiter, charged: u64, actual: u64) {
        let key = self.key();
        // The amount was read from a file, so it may exceed what a quota allows.
        let limit = self.amount.min(Quota::MAX_AMOUNT);

        limiter.inner.with_core(|core, now| {
            let usage = core.ledger.usage_mut();
            if now >= key.period.end {
                return;
            }
            if actual < charged {
                usage.give_back(key, limit, charged - actual, now);
            } else {
                usage.charge(key, limit, actual - charged, now);
            }
        });
    }
}

impl Voucher {
    /// Issues a voucher whose `id` is unique in the fleet.
    pub(crate) fn issue(limiter: &Limiter, id: u128, valid_for: Duration) -> Self {
        let start = limiter.now();
        // All vouchers use one made-up limit, with the id as the caller. Charging 1 of its 2 units issues the voucher.
        let period = Period { limit: LimitId::of("\0voucher").bits(), unit: 0, start, end: start.plus(valid_for) };
        let account = StoredAccount::new(AccountKey { caller: [id as u64, (id >> 64) as u64], period }, 2);
        account.correct(limiter, 0, 1);
        Self(account)
    }

    /// Returns whether this process got the right, or `None` while the fleet cannot decide that. The voucher stays
    /// valid after `None`, and if the future is dropped.
    pub(crate) async fn redeem(&self, limiter: &Limiter) -> Option<bool> {
        let key = self.0.key();
        // Issuing took the first of the account's two units, and redeeming takes the second.
        let limit = 2;
        if limiter.now() >= key.period.end {
            return Some(false);
        }

        // Only a pod that has a share in a healthy fleet is sure to have pulled the voucher's rows.
        let used = limiter.inner.with_core(|core, now| {
            let usage = core.ledger.usage_mut();
            (usage.is_active() && usage.is_healthy()).then(|| usage.figures(&key, limit, now).used)
        });
        // Only a voucher that is issued and not yet redeemed has a usage of 1.
        if used? != 1 {
            return Some(false);
        }

        // This pod's share may be too small for the last unit, so it may have to borrow from a peer.
        let request = Request { key, limit, cost: 1, may_wait: true };
        if let Some(loan) = limiter.inner.reserve_long(request).ok()? {
            loan.await.ok()?;
        }

        // The redemption must survive a crash of this pod, or another could redeem the voucher again.
        let mut redemption = Redemption { limiter, request, is_backed_up: false };
        if let Some(backup) = limiter.inner.await_backup() {
            backup.await.ok()?;
        }
        redemption.is_backed_up = true;
        Some(true)
    }
}

/// The reservation of a voucher's second unit. It is refunded when dropped, unless it has been backed up.
struct Redemption<'a> {
    limiter: &'a Limiter,
    request: Request,
    is_backed_up: bool,
}

impl Drop for Redemption<'_> {
    fn drop(&mut self) {
        if !self.is_backed_up {
            let Request { key, limit, cost, .. } = self.request;
            self.limiter.inner.with_core(|core, now| core.ledger.usage_mut().settle(key, limit, cost, 0, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::Clock;

    struct Stopped;

    impl Clock for Stopped {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(60_000_000)
        }
    }

    #[test]
    fn voucher_stays_valid_until_a_redemption_is_backed_up() {
        let limiter = Limiter::builder().clock(Stopped).build().unwrap();
        let voucher = Voucher::issue(&limiter, 1, Duration::from_secs(60));
        // A pod without peers gets its share in this step.
        limiter.with_ledger(|ledger, now| ledger.close_all_old(now));

        // Nothing writes this log, so a redemption waits for it.
        limiter.with_ledger(|ledger, _| {
            ledger.drive();
            ledger.usage_mut().enable_log();
        });
        for _ in 0..2 {
            assert_eq!(voucher.redeem(&limiter).now_or_never(), None, "it waits for the backup, and is dropped");
        }

        // Without a background loop, nothing waits.
        limiter.with_ledger(|ledger, now| ledger.detach(now));
        assert_eq!(voucher.redeem(&limiter).now_or_never(), Some(Some(true)));
        assert_eq!(voucher.redeem(&limiter).now_or_never(), Some(Some(false)));
    }
}
