//! Delivery of loans between two pods. A loan is repeated until it is acknowledged, and credited at most once.

use std::collections::{BTreeMap, BTreeSet};

use super::key::AccountKey;
use super::message::Loan;

/// A loan that the borrower has not acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lent {
    pub(super) ask: u64,
    pub(super) key: AccountKey,
    pub(super) amount: u64,
}

/// The loans in transit to and from one peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Loans {
    /// By number.
    pub(super) lent: BTreeMap<u64, Lent>,
    /// The loans from the peer that were credited: all below `oldest`, and those in the set.
    oldest: u64,
    credited: BTreeSet<u64>,
    /// Loans in reply to requests with a lower id are not credited. The peer has counted as dead since, so the other
    /// pods may have stopped looking for the row that such a loan was charged to.
    pub(super) first_ask: u64,
    /// The highest id among the peer's requests.
    latest_ask: u64,
    /// The highest id among the peer's pulls. A loan that it has not asked for refers to this one.
    pub(super) latest_pull: u64,
}

impl Loans {
    /// Creates the state for a new peer, which has been sent no request before `first_ask`.
    pub(super) fn after(first_ask: u64) -> Self {
        Self { first_ask, ..Self::default() }
    }

    /// Records a request from the peer. Returns whether it is newer than all that have arrived.
    pub(super) fn record_ask(&mut self, ask: u64) -> bool {
        let is_newest = ask > self.latest_ask;
        self.latest_ask = self.latest_ask.max(ask);
        is_newest
    }

    /// Returns an unacknowledged loan as it is sent.
    pub(super) fn message(&self, number: u64) -> Option<Loan> {
        Some(Loan { number, oldest: *self.lent.keys().next()?, amount: self.lent.get(&number)?.amount })
    }

    /// Returns how much of a loan from the peer is new.
    pub(super) fn receive(&mut self, ask: u64, loan: Loan) -> u64 {
        // The peer has had all loans below `oldest` acknowledged, so that bound replaces their entries in the set.
        self.oldest = self.oldest.max(loan.oldest);
        self.credited = self.credited.split_off(&self.oldest);
        let is_new = ask >= self.first_ask && loan.number >= self.oldest && self.credited.insert(loan.number);
        if is_new { loan.amount } else { 0 }
    }
}
