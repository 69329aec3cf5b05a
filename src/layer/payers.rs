//! What requests take of their callers' limits.
//!
//! Knows that callers with equal limits are metered together, because one of them alone asks too seldom to learn
//! from. Must not know who a caller is. The invariant it keeps: a request holds something of all its caller's
//! limits, or of none.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use super::dialect::Call;
use super::experience::Used;
use super::metering::Meter;
use super::observer::Observer;
use super::prompts::Prompts;
use super::sizes::Sizes;
use crate::{Caller, CallerDenied, CallerPermit, Claim, Quota};

/// For so many different sets of quotas there is a meter. One more takes the place of another, which learns anew.
const MAX_METERS: usize = 1_024;

/// The meters of callers, one for each set of quotas.
#[derive(Debug, Default)]
pub struct Meters(Mutex<BTreeMap<Vec<Quota>, Arc<Meter>>>);

impl Meters {
    /// Returns how requests are metered whose callers have these quotas.
    pub fn of(&self, quotas: Vec<Quota>) -> Arc<Meter> {
        let mut meters = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if meters.len() >= MAX_METERS && !meters.contains_key(&quotas) {
            meters.pop_first();
        }
        let meter = meters.entry(quotas).or_insert_with_key(|quotas| {
            let slices = quotas.iter().filter_map(|quota| quota.for_callers()).collect();
            Arc::new(Meter::of_callers(slices))
        });
        Arc::clone(meter)
    }
}

/// Somebody with limits, and how requests are metered for them.
#[derive(Clone, Debug)]
pub struct Payer {
    /// Who it is.
    pub caller: Caller,
    /// How much a request reserves.
    pub meter: Arc<Meter>,
    /// What it is, such as `key`, and the name that operators are shown.
    pub shown: Shown,
}

/// A caller as operators are shown it.
#[derive(Clone, Debug)]
pub struct Shown {
    /// What it is: `key`, `team x model`.
    pub each: Arc<str>,
    /// Its name. Of a key that is no part of the key.
    pub who: Arc<str>,
}

/// What a request holds of one payer's limits.
#[derive(Debug)]
pub struct Paid {
    permit: CallerPermit,
    meter: Arc<Meter>,
    shown: Shown,
}

/// Reserves in the limits of all payers of a request. Dropped before it is sent, what is held gives itself back.
///
/// # Errors
/// Which limit refused, and what was asked of it. Nothing is charged.
pub async fn reserve(
    payers: &[Payer],
    (call, prompts): (&Call, &Prompts),
    observer: &dyn Observer,
) -> Result<Vec<Paid>, (CallerDenied, Claim)> {
    let mut paid = Vec::with_capacity(payers.len());
    if prompts.are_only_counted() {
        return Ok(paid);
    }
    for Payer { caller, meter, shown } in payers {
        let claim = meter.claim(call, prompts);
        let permit = caller.acquire(claim).await.map_err(|denied| {
            observer.refused_to(&shown.each, &shown.who);
            (denied, claim)
        })?;
        paid.push(Paid { permit, meter: Arc::clone(meter), shown: shown.clone() });
    }
    Ok(paid)
}

impl Paid {
    /// Returns what was reserved.
    pub fn claim(&self) -> Claim {
        self.permit.claim()
    }

    /// Returns whether none of the windows that it was charged to has ended.
    #[cfg(feature = "server")]
    pub(crate) fn is_current(&self) -> bool {
        self.permit.is_current()
    }

    /// Leaves charged all that was reserved.
    pub(super) fn keep(mut self, observer: &dyn Observer) {
        observer.used_by(&self.shown.each, &self.shown.who, self.permit.claim());
        self.permit.start();
    }

    /// Replaces what was reserved by what was used.
    pub(super) fn settle(self, actual: Claim, observer: &dyn Observer) {
        observer.used_by(&self.shown.each, &self.shown.who, actual);
        self.permit.settle_claim(actual);
    }

    /// Learns from an answer.
    pub(super) fn learn(&self, used: Used, sizes: &Sizes) {
        self.meter.learn(used, sizes);
    }
}
