//! One limit of each kind, behind one interface.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use quotum::ledger::Zone;
use quotum::{Budget, Budgets, Builder, CallerSlots, Callers, Claim, Limiter, Policy, Quota, Unit, Usd};

use super::teams::Teams;
use crate::Micros;
use crate::fleet::DEPLOYMENT;
use crate::fleet::waker::Woken;
use crate::life::EditKind;
use crate::provider_bucket;
use crate::scenario::Plan;

const DAY: Micros = 86_400_000_000;

/// The window of the limit that a deployment has before an edit adds another.
pub(super) const GENEROUS_WINDOW: Micros = 20_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Limit {
    Fixed,
    Sliding,
    Bucket,
    RequestBucket,
    Day,
    Slots,
    CallerRate,
    CallerDay,
    Budget,
    CallerSlots,
    /// A caller's rate limit behind the proxy's admission, which may wait for longer than the limiter.
    TeamRate,
    DailyBucket,
}

/// A request under one limit.
#[derive(Clone, Copy, Debug)]
pub(in crate::fleet) struct Call {
    pub(super) replica: usize,
    pub(super) limit: Limit,
    /// 0 under a deployment's limit.
    pub(super) caller: u8,
    pub(super) cost: u64,
    pub(super) at: Micros,
    /// How many other requests of the caller have been open beside it under this limit.
    pub(super) beside: u64,
    /// What the client has got so far, if it takes all that is left.
    pub(super) taken: Option<u64>,
    /// Whether it repeats a request that was rejected.
    pub(super) is_repeat: bool,
    /// The usage of its response, as a percentage of `cost`.
    pub(super) used_percent: u64,
}

impl Call {
    pub(super) const fn used(self) -> u64 {
        self.cost * self.used_percent / 100
    }
}

impl Limit {
    pub(super) const OF_CALLERS: [Self; 4] = [Self::CallerRate, Self::CallerDay, Self::Budget, Self::CallerSlots];

    pub(super) fn of_deployments(plan: &Plan) -> &'static [Self] {
        const ALL: [Limit; 7] = {
            use Limit::{Bucket, DailyBucket, Day, Fixed, RequestBucket, Sliding, Slots};
            [Fixed, Sliding, Bucket, RequestBucket, Day, Slots, DailyBucket]
        };
        match plan.preset {
            None => &[Self::Fixed, Self::Sliding, Self::Bucket, Self::Day, Self::Slots],
            Some(_) if plan.outages().is_some() => &ALL,
            Some(_) => &ALL[..6],
        }
    }

    pub(super) const fn is_bucket(self) -> bool {
        matches!(self, Self::Bucket | Self::RequestBucket | Self::DailyBucket)
    }

    /// Returns whether it is a deployment's limit of over a minute.
    pub(super) const fn is_long(self) -> bool {
        matches!(self, Self::Day | Self::DailyBucket)
    }

    /// Returns how the run's edit changes this limit.
    pub(super) fn edit(self, plan: &Plan) -> Option<EditKind> {
        let edit = plan.outages()?.edit.filter(|edit| edit.limits >> self as u64 & 1 == 1)?;
        match self {
            Self::CallerRate => Some(EditKind::NewDeployment),
            _ => (self.deployment() != DEPLOYMENT).then_some(edit.kind),
        }
    }

    pub(super) fn has_generous_quota(self, plan: &Plan) -> bool {
        matches!(self.edit(plan), Some(EditKind::Added | EditKind::Replaced))
    }

    /// Returns the amount after a number of edits, or `None` if the limit has not been added yet.
    pub(super) fn amount_of_version(self, plan: &Plan, version: usize) -> Option<u64> {
        let amount = self.amount(plan);
        match (self.edit(plan), version) {
            (Some(EditKind::Added | EditKind::Replaced | EditKind::NewDeployment), 0) => None,
            (Some(EditKind::Raised), 0) => Some(amount / 2),
            (Some(EditKind::Lowered), 0) => Some(amount * 2),
            (Some(EditKind::Reverted), 1) => Some(amount * 10),
            _ => Some(amount),
        }
    }

    /// Returns a deployment's quotas after a number of edits. It is not configured if there are none.
    fn quotas(self, plan: &Plan, version: usize) -> Vec<Quota> {
        let quota = self.quota(plan);
        let generous = Quota::new(quota.unit(), 1_000 * quota.amount(), Duration::from_micros(GENEROUS_WINDOW))
            .expect("a valid quota");
        let has_generous = match self.edit(plan) {
            Some(EditKind::Added) => true,
            Some(EditKind::Replaced) => version == 0,
            _ => false,
        };

        let own = self.amount_of_version(plan, version).map(|amount| self.quota_of(plan, amount));
        has_generous.then_some(generous).into_iter().chain(own).collect()
    }

    pub(super) const fn is_rate(self) -> bool {
        self.is_bucket() || matches!(self, Self::Fixed | Self::Sliding | Self::CallerRate)
    }

    pub(super) const fn has_slots(self) -> bool {
        matches!(self, Self::Slots | Self::CallerSlots)
    }

    pub(super) fn amount(self, plan: &Plan) -> u64 {
        match self {
            Self::Slots => 100,
            Self::CallerSlots => 2,
            Self::CallerRate => 60,
            Self::RequestBucket => 500,
            _ => plan.quotas[0].amount(),
        }
    }

    /// Returns the cost of a request in light traffic.
    pub(super) const fn cost(self) -> u64 {
        if self.has_slots() || matches!(self, Self::CallerRate | Self::RequestBucket) { 1 } else { 50 }
    }

    pub(super) fn window(self, plan: &Plan) -> Micros {
        match self {
            Self::Day | Self::DailyBucket | Self::CallerDay => plan.life.as_ref().map_or(DAY, |life| life.day),
            Self::Budget => 30 * DAY,
            _ => plan.window(),
        }
    }

    pub(super) fn quota(self, plan: &Plan) -> Quota {
        self.quota_of(plan, self.amount(plan))
    }

    fn quota_of(self, plan: &Plan, amount: u64) -> Quota {
        let units = if self == Self::RequestBucket { Quota::requests(amount) } else { Quota::tokens(amount) };
        let quota = match self.window(plan) {
            DAY if !self.is_bucket() => units.per_day(Zone::UTC),
            window => units.per(Duration::from_micros(window)),
        };
        match self {
            Self::Sliding => quota.sliding(),
            Self::Bucket | Self::RequestBucket => provider_bucket::enforced(quota),
            Self::DailyBucket => quota.bucket(amount),
            Self::Day if !plan.outages().is_some_and(|outages| outages.is_gradual) => quota.at_once(),
            _ => quota,
        }
    }

    const fn deployment(self) -> &'static str {
        match self {
            Self::Sliding => "sliding",
            Self::Bucket => "bucket",
            Self::RequestBucket => "requests",
            Self::Day => "day",
            Self::DailyBucket => "daily bucket",
            _ => DEPLOYMENT,
        }
    }
}

/// Adds the deployments' limits other than the plan's fixed window.
pub(in crate::fleet) fn add_deployments(builder: Builder, plan: &Plan, policy: &Policy, version: usize) -> Builder {
    let mut builder = builder.max_parallel_requests(DEPLOYMENT, Limit::Slots.amount(plan) as u32);
    for limit in Limit::of_deployments(plan).iter().filter(|it| it.deployment() != DEPLOYMENT) {
        let quotas = limit.quotas(plan, version);
        if quotas.is_empty() {
            continue;
        }
        builder = builder.deployment_with(limit.deployment(), quotas, policy.clone());
        if !plan.classes.is_empty() {
            builder = builder.classes(limit.deployment(), plan.classes.iter().copied());
        }
    }
    builder
}

/// Ends an admitted request with the amount that it has used.
type Finish = Box<dyn FnOnce(u64)>;
type Decision = Pin<Box<dyn Future<Output = Result<Finish, String>>>>;

/// One process's limits, and its requests by their number.
pub(in crate::fleet) struct LifeLoad {
    limiter: Limiter,
    /// `None` until the edit adds it.
    rates: Option<Callers>,
    days: Callers,
    budgets: Budgets,
    slots: CallerSlots,
    pub(super) teams: Option<Rc<Teams>>,
    pub(super) waiting: BTreeMap<u64, (Call, Decision)>,
    pub(super) running: BTreeMap<u64, (Call, Finish)>,
    pub(super) woken: Woken,
}

impl LifeLoad {
    /// Returns what this pod holds of a deployment's limit. It is zero for a caller's.
    pub(super) fn spendable(&self, limit: Limit) -> u64 {
        let handle = self.limiter.get(limit.deployment()).ok().filter(|_| !Limit::OF_CALLERS.contains(&limit));
        handle.and_then(|it| it.standings().iter().map(|it| it.spendable).min()).unwrap_or(0)
    }

    /// Returns what this pod holds of a deployment's window that is about to begin.
    pub(super) fn held_ahead(&self, limit: Limit) -> u64 {
        self.limiter.with_ledger(|ledger, now| {
            let windows = ledger.open_windows(limit.deployment(), Unit::Tokens).into_iter();
            windows.filter(|(start, ..)| *start > now).map(|(.., rights)| rights).min().unwrap_or(0)
        })
    }

    pub(in crate::fleet) fn new(limiter: &Limiter, plan: &Plan, is_edited: bool) -> Self {
        let budget = Budget::of(Usd::from_micros(Limit::Budget.amount(plan)));
        let budget = budget.per(Duration::from_micros(Limit::Budget.window(plan)));
        Self {
            limiter: limiter.clone(),
            rates: (is_edited || Limit::CallerRate.edit(plan).is_none()).then(|| caller_rates(limiter, plan)),
            days: limiter.callers("daily", [Limit::CallerDay.quota(plan)]).expect("a valid limit"),
            budgets: limiter.budgets("budget", [budget]).expect("a valid budget"),
            slots: limiter.caller_slots("slots", Limit::CallerSlots.amount(plan) as u32).expect("a valid limit"),
            teams: plan
                .life
                .as_ref()
                .filter(|it| it.has_sickness)
                .map(|_| Rc::new(Teams::new(limiter, plan, Limit::TeamRate.quota(plan)))),
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            woken: Woken::default(),
        }
    }

    pub(super) fn apply_edit(&mut self, limiter: &Limiter, plan: &Plan) {
        self.limiter = limiter.clone();
        self.rates.get_or_insert_with(|| caller_rates(limiter, plan));
    }

    pub(super) fn has(&self, limit: Limit) -> bool {
        match limit {
            Limit::CallerRate => self.rates.is_some(),
            _ => self.limiter.get(limit.deployment()).is_ok(),
        }
    }

    pub(in crate::fleet) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty()
    }

    pub(super) fn acquire(&self, Call { limit, caller, cost, at, taken, .. }: Call) -> Decision {
        let claim = Claim::tokens(cost);
        match limit {
            Limit::Fixed | Limit::Sliding | Limit::Bucket | Limit::RequestBucket | Limit::Day | Limit::DailyBucket => {
                let claim = if limit == Limit::RequestBucket { claim.with(Unit::Requests, cost) } else { claim };
                let handle = self.limiter.handle(limit.deployment()).expect("a configured deployment");
                let class = if taken.is_some() || at % 2 == 0 { "chat" } else { "batch" };
                let handle = handle.class(class).unwrap_or(handle);
                let permit = async move { handle.acquire(claim).await.map(quotum::Permit::into_owned) };
                decision(permit, quotum::Permit::settle)
            }
            Limit::CallerRate | Limit::CallerDay => {
                let callers = self.rates.as_ref().filter(|_| limit == Limit::CallerRate).unwrap_or(&self.days);
                let caller = callers.caller([[caller]]);
                decision(async move { caller.acquire(claim).await }, quotum::CallerPermit::settle)
            }
            Limit::TeamRate => {
                let teams = self.teams.clone().expect("the plan has a sick pod");
                decision(teams.admit(caller, cost), |mut charge, _| charge.settle())
            }
            Limit::Budget => {
                let account = self.budgets.caller([[caller]]);
                let cost = Usd::from_micros(cost);
                decision(async move { account.acquire(cost).await }, |permit, used| {
                    permit.settle(Usd::from_micros(used))
                })
            }
            Limit::Slots => {
                decision(self.limiter.slots(DEPLOYMENT).expect("configured slots").acquire(), |slot, _| drop(slot))
            }
            Limit::CallerSlots => decision(self.slots.caller([[caller]]).acquire(), |slot, _| drop(slot)),
        }
    }
}

fn caller_rates(limiter: &Limiter, plan: &Plan) -> Callers {
    limiter.callers("rate", [Limit::CallerRate.quota(plan)]).expect("a valid limit")
}

fn decision<P: 'static, E: fmt::Display>(
    permit: impl Future<Output = Result<P, E>> + 'static,
    finish: impl FnOnce(P, u64) + 'static,
) -> Decision {
    Box::pin(async move {
        let permit = permit.await.map_err(|denied| denied.to_string())?;
        Ok(Box::new(move |used| finish(permit, used)) as Finish)
    })
}

impl fmt::Debug for LifeLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LifeLoad").field("running", &self.running.len()).finish_non_exhaustive()
    }
}
