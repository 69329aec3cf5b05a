//! The limits of one caller or deployment, as operators read and adjust them.
//!
//! Invariant: an adjustment changes exactly one limit, and never takes its usage below zero.

use std::time::Duration;

use super::request::{Adjustment, Change, Problem};
use crate::layer::parts::CallerLabels;
use crate::pod::duration;
use crate::quota::WindowLength;
use crate::telemetry::{self, AccountUsage, Adjusted, LimitUsage, Telemetry, window_name};
use crate::{Caller, Claim, Quota, Standing, Usd};

/// How long to wait for the fleet-wide usage of windows that pods do not replicate.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// How long to wait for a caller's limit. It is longer, because a late reply makes the caller look unknown.
const LIMIT_TIMEOUT: Duration = Duration::from_millis(800);

/// After an adjustment, usage is read up to this many times, [`CONFIRM_INTERVAL`] apart, until it shows the change.
const CONFIRM_ATTEMPTS: u32 = 40;
const CONFIRM_INTERVAL: Duration = Duration::from_millis(25);

/// A caller's handle, and whether it counts millionths of a dollar.
#[derive(Debug)]
pub struct Counter {
    /// The handle with the limits.
    pub caller: Caller,
    /// Whether its amounts are millionths of a dollar.
    pub is_usd: bool,
    /// Whether its limits reject nothing.
    pub is_observed: bool,
}

/// One caller, descriptor or deployment's budget.
#[derive(Debug)]
pub struct Account {
    /// Its names, without `limits`.
    shown: AccountUsage,
    limits: Vec<Limit>,
    /// The name under which the pod counts the caller's rejections.
    counted_as: Option<CallerLabels>,
    /// Whether the limits come with requests, so that this pod's amounts may be outdated or missing.
    learns_limits: bool,
}

/// One limit of an account.
#[derive(Debug)]
struct Limit {
    /// A handle that is restricted to `quota`.
    caller: Caller,
    quota: Quota,
    is_usd: bool,
    is_observed: bool,
    window: String,
}

/// Returns the usage in a window, including what exceeds the limit.
fn used(standing: &Standing) -> u64 {
    if standing.remaining() == 0 { standing.used.saturating_add(standing.debt) } else { standing.used }
}

/// Returns a sort key: the highest fraction used of any window longer than a minute, then of any window. A debt counts
/// as a long window that is more than full.
pub(crate) fn fullness<'a>(callers: impl IntoIterator<Item = &'a Caller>) -> (u64, u64) {
    // The bits of non-negative floats sort like their values.
    let fraction = |amount: u64, standing: &Standing| (amount as f64 / standing.limit.max(1) as f64).to_bits();

    let mut long = 0;
    let mut any = 0;

    for caller in callers {
        for standing in caller.standings() {
            any = fraction(used(&standing), &standing).max(any);
            if standing.window_end.since(standing.window_start) > WindowLength::MINUTE.duration() {
                long = fraction(used(&standing), &standing).max(long);
            }
        }

        for debt in caller.fleet_debts() {
            long = fraction(debt.amount().saturating_add(debt.standing.limit), &debt.standing).max(long);
        }
    }

    (long, any)
}

impl Account {
    /// Returns the account that has the names of `shown`, and the limits of all counters.
    pub fn new(shown: AccountUsage, counters: impl IntoIterator<Item = Counter>) -> Self {
        let mut limits: Vec<Limit> = Vec::new();
        for Counter { caller, is_usd, is_observed } in counters {
            for (quota, caller) in caller.quotas().filter_map(|quota| Some((quota, caller.only(quota)?))) {
                let mut limit = Limit { caller, quota, is_usd, is_observed, window: window_name(quota) };

                // Two days or months can differ only in their time zones.
                let is_same = |other: &&Limit| other.unit() == limit.unit() && window_name(other.quota) == limit.window;
                let earlier = limits.iter().filter(is_same).count();
                if earlier > 0 {
                    limit.window = format!("{}-{}", limit.window, earlier + 1);
                }

                limits.push(limit);
            }
        }

        Self { shown, limits, counted_as: None, learns_limits: false }
    }

    /// Sets the name under which the pod counts the caller's rejections.
    #[must_use]
    pub fn counted_as(self, caller: CallerLabels) -> Self {
        Self { counted_as: Some(caller), ..self }
    }

    /// Makes the account take the amounts of its short windows from the requests that any pod has had in them. If the
    /// caller is not known, its counters must have amounts of 1.
    #[must_use]
    pub fn with_limits_of_requests(self) -> Self {
        Self { learns_limits: true, ..self }
    }

    /// Fetches the amounts of [`Self::with_limits_of_requests`]. It must precede [`Self::refresh`], which would
    /// otherwise raise a caller's current limit to an outdated one.
    pub(super) async fn learn_limits(accounts: &mut [Self]) {
        let learning = accounts.iter_mut().filter(|account| account.learns_limits);
        let limits: Vec<&mut Limit> = learning.flat_map(|account| &mut account.limits).collect();
        let callers: Vec<&Caller> = limits.iter().map(|limit| &limit.caller).collect();
        Caller::query_limits(&callers, LIMIT_TIMEOUT).await;

        for limit in limits {
            let Some(quota) = limit.caller.quota_of_requests() else { continue };
            let Some(caller) = limit.caller.only_with_amount(quota) else { continue };
            limit.caller = caller;
            limit.quota = quota;
        }
    }

    /// Drops the limits of an unknown caller for which no pod has reported an amount.
    pub(super) fn drop_unlearned_limits(&mut self) -> Result<(), Problem> {
        if !self.learns_limits || self.shown.is_known {
            return Ok(());
        }

        let is_learned = |limit: &Limit| limit.quota.amount() > 1 || limit.used() > 0;
        if self.limits.iter().any(|limit| !is_learned(limit) && limit.debt() > 0) {
            return Err(Problem::unavailable("the caller has a debt, but no pod has reported its limit yet"));
        }

        self.limits.retain(is_learned);
        self.shown.is_known = !self.limits.is_empty();
        Ok(())
    }

    pub(super) fn has_limits(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Returns the name that operators see.
    pub fn name(&self) -> &str {
        &self.shown.name
    }

    /// Returns the ids of the deployments that share this budget.
    pub fn deployments(&self) -> &[String] {
        &self.shown.deployments
    }

    /// Returns a sort key that is highest for the account that is closest to a limit.
    pub fn fullness(&self) -> (u64, u64) {
        fullness(self.limits.iter().map(|limit| &limit.caller))
    }

    /// Fetches the fleet-wide usage of these accounts, where this pod's copy is stale.
    pub(crate) async fn refresh(accounts: &[Self]) {
        let limits = accounts.iter().flat_map(|account| &account.limits);
        let callers: Vec<&Caller> = limits.map(|limit| &limit.caller).collect();
        Caller::refresh_all(&callers, REFRESH_TIMEOUT).await;
    }

    pub(crate) fn usage(&self) -> AccountUsage {
        let is_known = self.shown.is_known || self.fullness() > (0, 0);
        AccountUsage { is_known, limits: self.limits.iter().filter_map(Limit::usage).collect(), ..self.shown.clone() }
    }

    /// Like [`Self::usage`], with the requests that the caller's limits have rejected on this pod, or would have.
    pub(super) fn usage_with_rejections(&self, telemetry: &Telemetry) -> AccountUsage {
        let mut usage = self.usage();
        if let Some(CallerLabels { each, who }) = &self.counted_as {
            usage.rejected = telemetry.callers().recent(each, who).refused;
            usage.would_reject = telemetry.dry_run().of_caller(each, who);
        }
        usage
    }

    /// Changes the usage of the limit that `adjustment` selects.
    pub(super) async fn adjust(&self, adjustment: &Adjustment) -> Result<Adjusted, Problem> {
        let limit = self.select(adjustment)?;
        let is_reset = adjustment.change.is_reset();

        // The debt goes first, or it would take the refund.
        let debt = if is_reset { limit.debt() } else { 0 };
        let repaid = limit.caller.fleet_debts().find(|_| is_reset).map_or(0, |debt| debt.taken_per_window());
        let debt_left = if is_reset { limit.reset_debt().await } else { 0 };

        // A pod that holds a whole window does not report that a repayment has spent it.
        let before = limit.used().max(repaid);
        let after = match adjustment.change {
            Change::Add(amount) => before.saturating_add(limit.units(amount)?),
            Change::Subtract(amount) => before.saturating_sub(limit.units(amount)?),
            Change::Set(amount) => limit.units(amount)?,
        };

        let claim = Claim::NOTHING.with(limit.quota.unit(), after.abs_diff(before));
        if after > before {
            limit.caller.charge(claim);
        } else if after < before {
            limit.caller.give_back(claim);
        }

        let change = limit.amount(after.abs_diff(before));
        Ok(Adjusted {
            unit: limit.unit().to_owned(),
            window: limit.window.clone(),
            before: limit.amount(before),
            change: if after < before { -change } else { change },
            debt_cleared: limit.amount(debt.saturating_sub(debt_left)),
            confirmed: limit.confirm(before, after).await && debt_left == 0,
        })
    }

    /// Returns the only limit with the given unit and window. A window is matched by name, or else by its length.
    /// Among several, a reset selects the only one that has a debt.
    fn select(&self, Adjustment { unit, window, change }: &Adjustment) -> Result<&Limit, Problem> {
        let of_unit = || self.limits.iter().filter(|limit| unit.as_ref().is_none_or(|unit| limit.unit() == unit));
        let has_window = |limit: &&Limit| window.as_ref().is_none_or(|window| limit.window == *window);
        let mut found: Vec<&Limit> = of_unit().filter(has_window).collect();
        if found.is_empty() {
            let length = window.as_deref().and_then(|window| duration(window).ok());
            found.extend(of_unit().filter(|limit| Some(limit.quota.window().duration()) == length));
        }

        let in_debt: Vec<&Limit> = found.iter().copied().filter(|limit| limit.debt() > 0).collect();
        if change.is_reset() && in_debt.len() == 1 {
            found = in_debt;
        }

        let choices = |limits: &mut dyn Iterator<Item = &Limit>| {
            let choice =
                |limit: &Limit| format!("unit {} and window {} ({})", limit.unit(), limit.window, limit.describe());
            limits.map(choice).collect::<Vec<_>>().join("; ")
        };

        match found[..] {
            [limit] => Ok(limit),
            [] => Err(Problem::unknown(format!(
                "{} has no such limit. Choose one of: {}.",
                self.name(),
                choices(&mut self.limits.iter())
            ))),
            _ => Err(Problem::invalid(format!(
                "{} has several limits. Choose one of: {}.",
                self.name(),
                choices(&mut found.iter().copied())
            ))),
        }
    }
}

impl Limit {
    fn unit(&self) -> &'static str {
        if self.is_usd { "usd" } else { self.quota.unit().name() }
    }

    fn describe(&self) -> String {
        if self.is_usd { self.quota.readable_in_dollars() } else { self.quota.readable() }
    }

    /// Converts counted units to the amount that operators see.
    fn amount(&self, units: u64) -> f64 {
        if self.is_usd { Usd::from_micros(units).dollars() } else { units as f64 }
    }

    /// Converts an operator's amount, which is not negative, to counted units.
    fn units(&self, amount: f64) -> Result<u64, Problem> {
        let max = self.amount(Quota::MAX_AMOUNT);
        if amount > max {
            return Err(Problem::invalid(format!("The amount is too large. The maximum is {max}.")));
        }

        let units = if self.is_usd {
            Usd::from_dollars(amount).map(Usd::micros)
        } else {
            (amount.fract() == 0.0).then_some(amount as u64)
        };
        units.ok_or_else(|| Problem::invalid(format!("{amount} is not a whole number of {}.", self.unit())))
    }

    fn used(&self) -> u64 {
        self.caller.standings().first().map_or(0, used)
    }

    fn debt(&self) -> u64 {
        self.caller.fleet_debts().next().map_or(0, |debt| debt.amount())
    }

    /// Forgives the debt, and waits until all pods report its end. Returns what they still report.
    async fn reset_debt(&self) -> u64 {
        self.caller.reset_debts();
        // This is long enough for a lost message to be repeated.
        for _ in 0..2 * CONFIRM_ATTEMPTS {
            if self.debt() == 0 {
                break;
            }
            tokio::time::sleep(CONFIRM_INTERVAL).await;
            Caller::refresh_all(&[&self.caller], CONFIRM_INTERVAL).await;
        }

        self.debt()
    }

    fn usage(&self) -> Option<LimitUsage> {
        let debt = self.caller.fleet_debts().next();
        let debt_end = debt.as_ref().map(|debt| debt.end());
        let (standing, unreported) = self.caller.standing_with_unreported()?;
        let reserved = self.caller.reserved().next().unwrap_or_default();
        let is_long = standing.quota.window() > crate::ledger::WindowLength::MINUTE;

        Some(LimitUsage {
            quota: self.describe(),
            unit: self.unit().to_owned(),
            window: self.window.clone(),
            limit: self.amount(standing.limit),
            used: self.amount(used(&standing)),
            reserved: self.amount(reserved.in_flight.saturating_add(reserved.lost).min(used(&standing))),
            unreported: self.amount(unreported),
            remaining: self.amount(standing.remaining()),
            unreachable: self.amount(if is_long { standing.margin_unreachable } else { 0 }),
            debt: self.amount(debt.map_or(0, |debt| debt.amount())),
            debt_ends_at_unix_ms: debt_end.map(|end| end.unix_ms()),
            debt_ends_in_ms: debt_end.map(|end| telemetry::ms(end.since(self.caller.now()))),
            window_start_unix_ms: standing.window_start.unix_ms(),
            resets_at_unix_ms: standing.window_end.unix_ms(),
            resets_in_ms: telemetry::ms(standing.resets_in),
            observed: self.is_observed,
        })
    }

    /// Waits until the usage has moved from `before` towards `after`, because another pod may apply the change.
    async fn confirm(&self, before: u64, after: u64) -> bool {
        for _ in 0..CONFIRM_ATTEMPTS {
            if after == before || self.used().cmp(&before) == after.cmp(&before) {
                return true;
            }
            tokio::time::sleep(CONFIRM_INTERVAL).await;
            Caller::refresh_all(&[&self.caller], CONFIRM_INTERVAL).await;
        }
        false
    }
}
