//! All-or-nothing reservation of one attempt in its budgets, and its settlement (docs/decisions/0064).
//!
//! Invariant: a request with `max_tokens` reserves at least what it can cost, except for content stored at the upstream.

use std::sync::Arc;

use super::blocked::{Blocked, Owner};
use super::details::Details;
use super::rates::{Part, Price};
use crate::layer::dialect::{Call, Report, Usage};
use crate::layer::estimate::meter::{Meter, Reserve};
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::response::settlement::Cost;
use crate::layer::tuning::{FIRST_OUTPUT, FIRST_OUTPUT_DIVISOR, SMALL_REQUEST_DIVISOR};
use crate::limiter::InFlight;
use crate::{BudgetAccount, BudgetDenied, BudgetPermit, BudgetReason, BudgetStanding, Quota, Usd};

/// The endpoints whose cost follows from their tokens.
const PRICED_BY_TOKENS: [&str; 6] =
    ["/chat/completions", "/completions", "/embeddings", "/responses", "/responses/compact", "/messages"];

/// Returns a model's price if it determines the cost of this request to the endpoint `path`.
///
/// # Errors
/// Otherwise, the reason for which a budget rejects the request.
pub fn price_for(price: Option<Arc<Price>>, call: &Call, path: &str) -> Result<Arc<Price>, Blocked> {
    let price = price.filter(|price| price.has(Part::Output) || call.cap == Some(0)).ok_or(Blocked::UnpricedModel)?;
    if price.is_free() || PRICED_BY_TOKENS.contains(&path) { Ok(price) } else { Err(Blocked::UnpricedEndpoint) }
}

/// An account that a request's cost is charged to.
#[derive(Clone, Debug)]
pub struct BudgetPayer {
    /// The account of all budgets of one owner.
    pub account: BudgetAccount,
    /// Whose budgets they are.
    pub owner: Owner,
    /// Whether they are in `observe` mode, in which they are charged but reject nothing.
    pub is_observed: bool,
}

/// A request's price at one deployment, and its reservations. Dropping it refunds them.
#[derive(Debug)]
pub struct Spend {
    pub(in crate::layer) quote: Quote,
    held: Vec<Held>,
}

/// The dollars that an attempt is charged.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct Dollars {
    /// The charge to the deployment's budgets.
    pub(in crate::layer) total: Usd,
    /// A caller's budget is charged what it reserved, lowered to `caller_max` and then raised to `caller_min`.
    pub(in crate::layer) caller_min: Usd,
    pub(in crate::layer) caller_max: Usd,
}

/// The price and the size of a request at one deployment.
#[derive(Debug)]
pub(in crate::layer) struct Quote {
    price: Arc<Price>,
    /// The options that the request asks for.
    asked: Details,
    /// The options and the kinds of tokens that the response has reported so far.
    reported: Details,
    has_read: bool,
    /// The upper bound of the prompt's tokens.
    pub(in crate::layer) prompt: u64,
    /// Output tokens per choice: `max_tokens`, or else the deployment's `default_max_tokens`.
    cap: u64,
    choices: u64,
    pub(in crate::layer) is_capped: bool,
    /// Whether the deployment has `reserve: bound`.
    is_strict: bool,
}

#[derive(Debug)]
enum Held {
    /// The guard follows the permit, so that the request is in flight until its refund has been made.
    Reserved { permit: BudgetPermit, _in_flight: Option<InFlight>, is_callers: bool },
    /// An observed budget that would have rejected the request.
    Exceeded(BudgetPayer, BudgetDenied),
}

impl Held {
    fn is_callers(&self) -> bool {
        match self {
            Self::Reserved { is_callers, .. } => *is_callers,
            Self::Exceeded(payer, ..) => matches!(payer.owner, Owner::Caller(_)),
        }
    }

    /// Returns the amount that was reserved, or that an exceeded budget rejected.
    fn amount(&self) -> Usd {
        match self {
            Self::Reserved { permit, .. } => permit.reserved(),
            Self::Exceeded(_, denied) => denied.requested(),
        }
    }

    /// Charges the account, and returns the amount if the account is a caller's.
    fn settle(self, Dollars { total, caller_min, caller_max }: Dollars) -> Option<Usd> {
        let is_callers = self.is_callers();
        let cost = if is_callers { self.amount().min(caller_max).max(caller_min) } else { total };
        match self {
            Self::Reserved { permit, _in_flight, .. } => permit.settle(cost),
            Self::Exceeded(payer, _) => payer.account.charge(cost),
        }
        is_callers.then_some(cost)
    }
}

impl Spend {
    /// Describes a request without reserving anything.
    pub fn new(price: Arc<Price>, asked: Details, meter: &Meter, (call, prompts): (&Call, &Prompts)) -> Self {
        let default_cap = meter.terms().default_max_tokens.min(price.max_output.unwrap_or(u64::MAX));
        let quote = Quote {
            price,
            asked,
            reported: asked,
            has_read: false,
            prompt: meter.prompt_bound(prompts),
            cap: call.cap.unwrap_or(default_cap),
            choices: call.choices,
            is_capped: call.cap.is_some(),
            is_strict: meter.terms().reserve == Reserve::Bound,
        };
        Self { quote, held: Vec::new() }
    }

    /// Reserves in the budgets of all payers.
    ///
    /// # Errors
    /// The budget that rejected the request. Nothing is charged.
    pub async fn reserve(mut self: Box<Self>, payers: [&[BudgetPayer]; 2]) -> Result<Box<Self>, Box<Blocked>> {
        for payer in payers.into_iter().flatten() {
            let is_callers = matches!(payer.owner, Owner::Caller(_));
            let held = match self.quote.acquire(&payer.account).await {
                Ok(permit) => Held::Reserved { _in_flight: permit.0.in_flight(), permit, is_callers },
                Err(denied) if payer.is_observed => Held::Exceeded(payer.clone(), denied),
                Err(denied) => return Err(Blocked::Denied(payer.owner.clone(), denied).into()),
            };
            self.held.push(held);
        }
        Ok(self)
    }

    /// Returns the observed budgets that would have rejected the request.
    pub fn exceeded(&self) -> impl Iterator<Item = (&Owner, Quota)> {
        self.held.iter().filter_map(|held| match held {
            Held::Exceeded(payer, denied) => Some((&payer.owner, denied.inner.denied.by())),
            Held::Reserved { .. } => None,
        })
    }

    /// Returns whether none of the windows that the reservations were charged to has ended.
    pub(in crate::layer) fn is_current(&self) -> bool {
        self.held.iter().all(|held| !matches!(held, Held::Reserved { permit, .. } if !permit.0.is_current()))
    }

    /// Replaces all reservations.
    pub(in crate::layer) fn settle(self, dollars: Dollars) -> Cost {
        Cost { total: dollars.total, caller: self.held.into_iter().filter_map(|held| held.settle(dollars)).max() }
    }
}

impl Quote {
    /// Reserves the upper bound. Without `max_tokens`, that is the model's longest output, which would exceed small
    /// budgets. Such a request reserves at most 5% of the budget, but at least `default_max_tokens`. If that does not
    /// fit, it reserves nearly all that is left, so that no other request runs beside it.
    async fn acquire(&self, account: &BudgetAccount) -> Result<BudgetPermit, BudgetDenied> {
        let bound = |cap: u64| self.price.upper_bound(self.prompt, cap.saturating_mul(self.choices), &self.asked);
        let most = bound(if self.is_capped { self.cap } else { self.price.max_output.unwrap_or(self.cap) });
        if self.is_capped || self.is_strict {
            return account.acquire(most).await;
        }
        let smallest = account.0.quotas().filter_map(Quota::for_callers).map(|slice| slice.amount()).min();
        let part = |divisor: u64| Usd::from_micros(smallest.unwrap_or(0) / divisor);
        let wanted = part(SMALL_REQUEST_DIVISOR).max(bound(self.cap)).min(most);
        let least = part(FIRST_OUTPUT_DIVISOR).min(bound(FIRST_OUTPUT)).max(bound(1)).min(wanted);
        // Too little stays behind for a similar request. Collecting the very last units from peers would be slow.
        let rest = |left: Usd| Usd::from_micros((left.micros() + 1).saturating_sub(least.micros())).max(least);
        let (mut tried, mut was_unavailable) = (wanted, false);
        loop {
            let denied = match account.acquire(tried).await {
                Err(denied) if tried > least && !was_unavailable => denied,
                decided => return decided,
            };
            // Other pods may hold the rest back, so make one more attempt with half.
            was_unavailable = denied.reason() == BudgetReason::Unavailable;
            let left = account.standings().iter().chain([&denied.standing()]).map(BudgetStanding::remaining).min();
            let below = if was_unavailable { tried.micros() / 2 } else { tried.micros() - 1 };
            tried = rest(left.unwrap_or_default()).min(Usd::from_micros(below)).max(least);
        }
    }

    /// Reads a response or an event. Of a stream, only the first event and those with usage are parsed.
    pub(in crate::layer) fn read(&mut self, json: &[u8], report: Report) {
        if report == Report::Lie {
            // One implausible report invalidates the earlier ones too.
            self.reported = self.asked;
        } else if !std::mem::replace(&mut self.has_read, true) || report != Report::None {
            self.reported.read_response(json);
        }
    }

    /// Returns the prompt tokens that were priced as read from the cache, and as written to it.
    pub(in crate::layer) fn cache_use(&self) -> (u64, u64) {
        (self.reported.cached, self.reported.written)
    }

    /// Returns the cost of the reported usage.
    pub(in crate::layer) fn cost_of(&self, usage: Usage) -> Usd {
        self.price.cost_of(usage, &self.reported)
    }

    /// Returns the cost of tokens that were not reported.
    pub(in crate::layer) fn cost(&self, prompt: u64, output: u64) -> Usd {
        self.price.cost(prompt, output, &self.reported)
    }

    /// Returns the maximum output tokens across all choices.
    pub(in crate::layer) fn max_output(&self) -> u64 {
        self.cap.saturating_mul(self.choices)
    }
}
