//! A settled charge in one window of a budget or a caller's limit, which a later report of the usage can correct.

use crate::{Caller, CallerPermit, Claim, Quota, Timestamp, Unit};

#[derive(Debug)]
pub(in crate::layer) struct ChargedWindow {
    pub(super) account: Account,
    /// `None` for dollars.
    pub(super) unit: Option<Unit>,
    /// The most that a refund may start from. A charge above the reservation can be owed to later windows instead.
    pub(super) max_charged: u64,
}

#[derive(Debug)]
pub(super) enum Account {
    /// A handle with one quota, and the start of the window.
    Caller(Caller, Timestamp),
    /// An account that an earlier process has charged.
    #[cfg(feature = "server")]
    Stored(crate::Limiter, crate::limiter::StoredAccount),
}

impl ChargedWindow {
    /// Returns the windows of a permit, or without one the caller's current windows. They count dollars.
    pub(in crate::layer) fn all(caller: &Caller, permit: Option<&CallerPermit>) -> impl Iterator<Item = (Quota, Self)> {
        let starts: Vec<_> = match permit {
            Some(permit) => permit.charged().collect(),
            None => caller.standings().iter().map(|standing| (standing.quota, standing.window_start)).collect(),
        };
        starts.into_iter().filter_map(|(quota, start)| {
            let account = Account::Caller(caller.only(quota)?, start);
            Some((quota, Self { account, unit: None, max_charged: u64::MAX }))
        })
    }

    /// Like [`Self::all`], for token limits.
    pub(super) fn of_tokens(caller: &Caller, permit: Option<&CallerPermit>) -> Vec<Self> {
        let windows = Self::all(caller, permit).filter(|(quota, _)| quota.unit() != Unit::Requests);
        let in_tokens = |(quota, window): (Quota, Self)| {
            // In a sliding window or a bucket, a charge above the reservation may be a debt, and is not refunded here.
            let max_charged = match permit {
                Some(permit) if !quota.lookback().is_zero() => permit.claim().amount(quota.unit()),
                _ => u64::MAX,
            };
            Self { unit: Some(quota.unit()), max_charged, ..window }
        };
        windows.map(in_tokens).collect()
    }

    /// Changes a charge, unless its window has ended. The charge may have exceeded the limit, so unlike the rest of a
    /// reservation, a refund must not become this pod's to spend.
    pub(super) fn correct(&self, charged: u64, actual: u64) {
        // A refund starts from at most `max_charged`. That cap must not turn a refund into a further charge.
        let charged = charged.min(self.max_charged.max(actual));
        if charged == actual {
            return;
        }

        match &self.account {
            Account::Caller(caller, start) => {
                let difference = Claim::NOTHING.with(self.unit.unwrap_or(Unit::Tokens), charged.abs_diff(actual));
                // The correction applies to the current window, so that must still be the one that was charged.
                if caller.standings().iter().all(|standing| standing.window_start == *start) {
                    if actual < charged { caller.give_back(difference) } else { caller.charge(difference) }
                }
            }
            #[cfg(feature = "server")]
            Account::Stored(limiter, account) => account.correct(limiter, charged, actual),
        }
    }
}
