//! Charging of one call's descriptors: all are reserved concurrently, then charged or released together.

use crate::config::model::envoy::Charge;
use crate::{Caller, CallerDenied, CallerPermit, Claim, Denied, Unit};

/// The hits of one descriptor, from the start of a call until its verdict.
///
/// Dropping it charges the hits, whether or not they fit. That includes a call that Envoy cancels after its timeout:
/// Envoy may let that request through, and a call that reports usage is not repeated.
pub(super) struct Reservation<'a> {
    caller: &'a Caller,
    limit: u32,
    hits: u64,
    permit: Option<CallerPermit>,
    denied: Option<Denied>,
    fits: bool,
}

impl<'a> Reservation<'a> {
    pub(super) const fn new(caller: &'a Caller, limit: u32, hits: u64) -> Self {
        Self { caller, limit, hits, permit: None, denied: None, fits: false }
    }

    /// Refunds hits right away. A refund always fits, and no verdict reverses it.
    pub(super) fn refund(caller: &'a Caller, limit: u32, hits: u64) -> Self {
        caller.give_back(claim(hits));
        Self { caller, limit, hits: 0, permit: None, denied: None, fits: true }
    }

    /// Reserves the hits, waiting for other pods if they hold the quota.
    pub(super) async fn acquire(&mut self) {
        // Only a refund fits before it is acquired. Nothing else fits a limit of 0, not even zero hits.
        if self.fits || self.limit == 0 {
            return;
        }

        match reserve(self.caller, self.hits).await {
            Ok(permit) => self.permit = permit,
            Err(denied) => self.denied = Some(denied),
        }
        self.fits = self.denied.is_none();
    }

    pub(super) const fn fits(&self) -> bool {
        self.fits
    }

    /// Returns what is left of the limit. Hits that did not fit are not charged yet.
    pub(super) fn remaining(&self) -> u64 {
        self.caller.standings().first().map_or(0, |standing| standing.remaining().min(self.limit.into()))
    }

    /// Charges or releases the hits of a call that is rejected.
    pub(super) fn reject(mut self, charge: Charge) {
        // Count the rejection for any silent peers that caused it.
        if let Some(denied) = &self.denied {
            self.caller.attribute(denied, claim(self.hits));
        }

        let is_charged = match charge {
            Charge::Always => true,
            Charge::Exceeded => !self.fits,
            Charge::Reserve => false,
        };
        if !is_charged {
            // A permit that was not started refunds itself, in the window that it was taken from.
            self.permit = None;
            self.hits = 0;
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        match &mut self.permit {
            Some(permit) => permit.start(),
            None if self.hits > 0 && self.limit > 0 => self.caller.charge(claim(self.hits)),
            None => {}
        }
    }
}

/// Returns whether hits would fit into a limit now, without charging them.
pub(super) async fn would_fit(caller: &Caller, limit: u32, hits: u64) -> bool {
    // The permit is dropped at once, which refunds it.
    limit > 0 && reserve(caller, hits).await.is_ok()
}

/// Reserves hits. Zero hits need no permit.
async fn reserve(caller: &Caller, hits: u64) -> Result<Option<CallerPermit>, Denied> {
    if hits == 0 {
        return check_within_limit(caller).await.map(|()| None);
    }
    caller.acquire_once(claim(hits)).await.map(Some).map_err(|rejected| rejected.denied)
}

/// Checks that usage is at most the limit. Envoy makes this zero-hit check before a request whose real cost it
/// reports afterwards.
async fn check_within_limit(caller: &Caller) -> Result<(), Denied> {
    // Reserve one hit and refund it. If that fails without any debt, exactly nothing is left, which still passes.
    match caller.acquire_once(claim(1)).await {
        Ok(_refunded) => Ok(()),
        Err(CallerDenied { denied: Denied::Exhausted { standing, .. }, .. }) if standing.debt == 0 => Ok(()),
        Err(rejected) => Err(rejected.denied),
    }
}

fn claim(hits: u64) -> Claim {
    Claim::tokens(0).with(Unit::Requests, hits)
}
