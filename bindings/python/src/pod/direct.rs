//! Reservations of Python's `Limiter`, which passes token amounts directly. The LiteLLM callback passes requests to be
//! estimated instead.
//!
//! The owner (the worker that runs the pod's limiter) reserves for other workers with the same code as for itself. A
//! reservation that is not settled, because its worker died or forgot it, stays charged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quotum::layer::admission::choose::STEP_WAIT;
use quotum::layer::parts::{Charge, Ending, Observation, Settle};
use quotum::layer::{Report, Usage};
use quotum::{Builder, Claim, Handle, Limiter, Policy, Unit, UsageEstimate};

use super::account::{Account, AccountPermit, Accounts};
use super::message::{Cost, Deployment, End, Limits, Outcome, Refusal, Reply, Target, Template};
use crate::draining::unless_draining;
use crate::quota::{Quota, Standing};

/// Reported token counts above this are treated as invalid, as in the library's usage parser.
const MAX_TOKENS: u64 = 1 << 28;

impl Limits {
    /// Builds a limiter with these limits.
    pub(crate) fn build(&self, builder: Builder) -> Result<Limiter, String> {
        let limiter = self.add_to(builder)?.build().map_err(|error| error.to_string())?;
        self.register(&limiter)?;
        Ok(limiter)
    }

    pub(super) fn add_to(&self, builder: Builder) -> Result<Builder, String> {
        self.deployments.iter().try_fold(builder, |builder, (id, deployment)| {
            let Deployment {
                quotas,
                max_parallel_requests,
                mode,
                wait,
                edge,
                classes,
                guarantees,
                takes_over,
                provider: _,
            } = deployment;
            let policy = Policy { mode: mode.parse()?, wait: *wait, edge: *edge, limit_id: None };
            if let Some(budget) = quotas.iter().find_map(Quota::budget) {
                return Err(format!(
                    "deployment {id:?} cannot have the budget of {budget}, because dollars are only for per-caller \
                     limits. Pass it to Limiter.callers()"
                ));
            }

            let quotas = quotas.iter().filter_map(|quota| quota.of_deployment(*takes_over));
            let mut builder = builder.deployment_with(id, quotas, policy);
            if let Some(limit) = max_parallel_requests {
                builder = builder.max_parallel_requests(id, *limit);
            }
            for (class, percent) in guarantees {
                builder = builder.guarantee(id, class, *percent);
            }
            if !classes.is_empty() {
                builder = builder.classes(id, classes.iter().map(|(class, weight)| (class, *weight)));
            }
            Ok(builder)
        })
    }

    /// Registers the per-caller limits with the limiter. Their windows must be known before the pod joins its fleet.
    pub(super) fn register(&self, limiter: &Limiter) -> Result<(), String> {
        for template in &self.templates {
            template.find(limiter)?;
        }
        Ok(())
    }

    /// Adds a per-caller limit, unless an existing one differs only in its amounts. Returns whether it was added.
    pub(crate) fn add_template(&mut self, template: &Template) -> bool {
        let shape = Quota::shape;
        let is_same = |known: &Template| {
            known.each == template.each && known.quotas.iter().map(shape).eq(template.quotas.iter().map(shape))
        };

        let is_new = !self.templates.iter().any(is_same);
        if is_new {
            self.templates.push(template.clone());
        }
        is_new
    }

    /// Returns the longest `wait` of any deployment, which is how long a reservation may wait for quota.
    pub(crate) fn longest_wait(&self) -> Duration {
        self.deployments.values().map(|deployment| deployment.wait).max().unwrap_or_default()
    }
}

impl Template {
    /// Registers this limit with the limiter, and returns its handles. A limit that has only slots has none.
    pub(crate) fn find(&self, limiter: &Limiter) -> Result<Accounts, String> {
        if let Some(limit) = self.max_parallel_requests {
            limiter.caller_slots(&self.each, limit).map_err(|error| error.to_string())?;
        }
        if self.quotas.is_empty() && self.max_parallel_requests.is_some() {
            return Ok(Accounts::default());
        }
        Accounts::new(limiter, &self.each, &self.quotas, self.at_most)
    }
}

/// The limit to reserve from, as a handle into a limiter that runs in this process.
#[derive(Debug)]
pub(crate) enum Source {
    Deployment(String, Handle),
    Caller(Arc<Account>),
}

impl Target {
    pub(super) fn find(self, limiter: &Limiter) -> Result<Source, String> {
        match self {
            Self::Deployment(id, class) => {
                let handle = limiter.handle(&id).map_err(|error| error.to_string())?;
                Ok(Source::Deployment(id, class_handle(handle, class.as_deref())))
            }
            Self::Caller(template, values) => Ok(Source::Caller(Arc::new(template.find(limiter)?.caller(&values)))),
        }
    }
}

/// Returns the handle that reserves as the priority class `class`, or `handle` itself if there is no such class.
pub(crate) fn class_handle(handle: Handle, class: Option<&str>) -> Handle {
    class.and_then(|class| handle.class(class)).unwrap_or(handle)
}

impl Source {
    pub(crate) fn try_acquire(&self, cost: Cost) -> Result<Held, Box<Refusal>> {
        match self {
            Self::Deployment(id, handle) => Held::of_deployment(id, handle.try_acquire(cost.claim())),
            Self::Caller(account) => account.try_acquire(cost).map(Held::Caller),
        }
    }

    /// Reserves, waiting if necessary. A `wait` that is longer than a transfer from peers can take makes the request
    /// queue for quota, and a shutdown of the process ends that wait.
    pub(crate) async fn acquire(&self, cost: Cost) -> Result<Held, Box<Refusal>> {
        match self {
            Self::Deployment(id, handle) if handle.policy().wait > STEP_WAIT => {
                // Nothing is known about refunds, so each queued request counts with its whole amount.
                let claim = cost.claim();
                let estimate =
                    || UsageEstimate { claim, likely: claim, back: Claim::tokens(0).with(Unit::Requests, 0) };
                let decision =
                    unless_draining(handle.acquire(claim).wait_in_burst(handle.policy().wait, &estimate)).await?;
                Held::of_deployment(id, decision.inspect_err(|denied| handle.count_refusal(denied)))
            }
            Self::Deployment(id, handle) => Held::of_deployment(id, handle.acquire(cost.claim()).await),
            Self::Caller(account) => account.acquire(cost).await.map(Held::Caller),
        }
    }

    pub(crate) fn standings(&self) -> Vec<Standing> {
        match self {
            Self::Deployment(_, handle) => handle.standings().into_iter().map(Standing::from).collect(),
            Self::Caller(account) => account.standings(),
        }
    }
}

/// A reservation in this process. Dropping it refunds it before `start`, and leaves it charged afterwards.
#[derive(Debug)]
pub(crate) enum Held {
    Deployment(quotum::Permit<'static>),
    Caller(AccountPermit),
    /// The reservation for a request of LiteLLM, or of a client from `Limiter.wrap`.
    Request(Box<Charge>),
}

impl Held {
    fn of_deployment(id: &str, decision: Result<quotum::Permit<'_>, quotum::Denied>) -> Result<Self, Box<Refusal>> {
        decision.map(|permit| Self::Deployment(permit.into_owned())).map_err(|denied| Refusal::of(id, &denied).into())
    }

    pub(crate) fn start(&mut self) {
        match self {
            Self::Deployment(permit) => permit.start(),
            Self::Caller(permit) => permit.start(),
            Self::Request(charge) => charge.start(),
        }
    }

    /// Moves a request's reservation to the current windows. Returns whether any window had ended.
    pub(crate) fn move_to_current_windows(&mut self) -> bool {
        match self {
            Self::Request(charge) => charge.move_to_current_windows(),
            // A program that holds a permit does not report when it sends.
            Self::Deployment(_) | Self::Caller(_) => false,
        }
    }

    pub(crate) fn waited(&self) -> Duration {
        match self {
            Self::Deployment(permit) => permit.waited(),
            Self::Caller(_) | Self::Request(_) => Duration::ZERO,
        }
    }

    /// Closes the reservation. With `End::Keep`, or an ending that does not fit its kind, it stays charged in full.
    pub(crate) fn end(self, end: End) {
        match (self, end) {
            (Self::Deployment(permit), End::Settle(actual)) => permit.settle_claim(actual.claim()),
            (Self::Caller(permit), End::Settle(actual)) => permit.settle(actual),
            (Self::Deployment(permit), End::Refund) => permit.refund(),
            (Self::Caller(permit), End::Refund) => permit.refund(),
            (Self::Request(charge), End::Read(receipt)) => receipt.apply(*charge),
            (Self::Request(charge), End::Outcome(outcome)) => settle(*charge, outcome),
            (Self::Request(mut charge), End::Refund) => charge.finish(Ending::Unsent),
            // `held` is dropped here, which would refund it unless it is first marked as sent.
            (mut held, _) => held.start(),
        }
    }
}

/// Settles a LiteLLM request by its outcome. Counts that are implausibly large are not used.
fn settle(mut charge: Charge, outcome: Outcome) {
    if outcome != Outcome::Unsent {
        charge.start();
    }

    match outcome {
        Outcome::Used { prompt, cached, completion, total } => {
            let report = if [prompt, cached, completion, total].iter().all(|count| *count <= MAX_TOKENS) {
                let total = total.max(prompt + completion);
                Report::from(Usage { prompt, cached: cached.min(prompt), completion, total })
            } else {
                Report::Lie
            };
            charge.observation().received_checked(report);
            charge.settle();
        }
        Outcome::Unreported => charge.settle(),
        Outcome::Incomplete { prompt, cached, output, text_bytes } => {
            let [prompt, output] = [prompt, output].map(|count| count.filter(|count| *count <= MAX_TOKENS));
            *charge.observation() = Observation::of_checked_counts(prompt, cached, output, text_bytes);
            charge.settle();
        }
        Outcome::Rejected => charge.finish(Ending::Rejected),
        Outcome::Failed => charge.finish(Ending::Failed),
        Outcome::Unsent => charge.finish(Ending::Unsent),
        Outcome::Abandoned => drop(charge),
    }
}

pub(super) fn standings(limiter: &Limiter, target: Target) -> Reply {
    target.find(limiter).map_or_else(Reply::Wrong, |source| Reply::Standings(source.standings()))
}

/// Replies with what is left of each target. An unknown target has no units.
pub(super) fn remaining(limiter: &Limiter, targets: Vec<Target>) -> Reply {
    let of_target = |target: Target| {
        let standings = target.find(limiter).map(|source| source.standings()).unwrap_or_default();
        let mut least = BTreeMap::new();
        for standing in standings {
            let left = least.entry(standing.unit().to_owned()).or_insert(u64::MAX);
            *left = standing.remaining_count().min(*left);
        }
        least
    };
    Reply::Remaining(targets.into_iter().map(of_target).collect())
}
