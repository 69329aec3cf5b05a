//! Usage of budgets and per-caller limits: the JSON schema of `/budgets`, and the related metrics.
//!
//! Invariant: only deployments and whole limits get metric series. Individual callers never do.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize, Serializer};

use crate::ledger::LongLimit;
use crate::quota::WindowLength;

/// The response of `/budgets`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BudgetReport {
    /// Deployments' budgets.
    pub deployments: Vec<AccountUsage>,
    /// Callers, or descriptors of Envoy's service.
    pub callers: Vec<AccountUsage>,
    /// Number of further callers that the list leaves out.
    pub callers_omitted: usize,
    /// Whether callers are left out because the client is not authorized to see their names.
    pub callers_hidden: bool,
    /// How to find a caller that this pod does not list or know, if its limits come with its requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// The change that a `POST` made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adjusted: Option<Adjusted>,
}

/// The usage of one caller, or of one deployment's budget.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AccountUsage {
    /// The name to show, such as `user=alice`. For a deployment, its `budget_id` or else its id.
    pub name: String,
    /// A caller's labels.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub each: Vec<String>,
    /// The value of each label. For `key`, the start of the hash.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub value: Vec<String>,
    /// The rule that sets a caller's limits, such as `callers[2]`, if the callers file has patterns or expiring rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// When that rule expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule_expires_at_unix_ms: Option<u64>,
    /// The deployments that share a budget.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deployments: Vec<String>,
    /// Whether the configuration names the caller, or the fleet has usage or this pod a recent request of it. If not,
    /// its name may be misspelt.
    #[serde(skip_serializing_if = "Clone::clone")]
    pub is_known: bool,
    /// The requests that the caller's limits have rejected on this pod in the last 10 to 20 minutes.
    #[serde(skip_serializing_if = "is_none")]
    pub rejected: u64,
    /// The requests that the caller's observed limits would have rejected on this pod since it started.
    #[serde(skip_serializing_if = "is_none")]
    pub would_reject: u64,
    /// The usage of each limit.
    pub limits: Vec<LimitUsage>,
}

impl Default for AccountUsage {
    fn default() -> Self {
        Self {
            name: String::new(),
            each: Vec::new(),
            value: Vec::new(),
            rule: None,
            rule_expires_at_unix_ms: None,
            deployments: Vec::new(),
            is_known: true,
            rejected: 0,
            would_reject: 0,
            limits: Vec::new(),
        }
    }
}

/// Fleet-wide usage of one limit in its current window. Amounts are in `unit`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LimitUsage {
    /// A description, such as `$200.00 per month (UTC)`.
    pub quota: String,
    /// The unit, such as `usd` or `tokens`.
    pub unit: String,
    /// A name such as `month` or `1h`, unique among the account's limits with this unit.
    pub window: String,
    /// The amount allowed in the window.
    #[serde(serialize_with = "amount")]
    pub limit: f64,
    /// The amount used or reserved. It can exceed `limit`.
    #[serde(serialize_with = "amount")]
    pub used: f64,
    /// The part of `used` that requests in flight have reserved, including those of pods that crashed. Only windows of
    /// more than a minute have one.
    #[serde(serialize_with = "amount", skip_serializing_if = "is_zero")]
    pub reserved: f64,
    /// The part of `used` that may be unused: other pods hold it and have not reported since. Only windows of up to a
    /// minute have one.
    #[serde(serialize_with = "amount", skip_serializing_if = "is_zero")]
    pub unreported: f64,
    /// The amount left.
    #[serde(serialize_with = "amount")]
    pub remaining: f64,
    /// The part of `remaining` that unreachable pods hold. Only windows of more than a minute have one.
    #[serde(serialize_with = "amount", skip_serializing_if = "is_zero")]
    pub unreachable: f64,
    /// What the caller has used above the limit, and later windows must repay. It is not part of `used`.
    #[serde(serialize_with = "amount", skip_serializing_if = "is_zero")]
    pub debt: f64,
    /// When the debt is expected to leave the caller its whole limit again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debt_ends_at_unix_ms: Option<u64>,
    /// The time until then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debt_ends_in_ms: Option<u64>,
    /// The start of the window.
    pub window_start_unix_ms: u64,
    /// The end of the window.
    pub resets_at_unix_ms: u64,
    /// The time until the window ends.
    pub resets_in_ms: u64,
    /// Whether the limit is in `observe` mode, in which it rejects nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub observed: bool,
}

/// An operator's change to the usage of one limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Adjusted {
    /// The limit's [`LimitUsage::unit`].
    pub unit: String,
    /// The limit's [`LimitUsage::window`].
    pub window: String,
    /// The usage before the change.
    #[serde(serialize_with = "amount")]
    pub before: f64,
    /// The amount that was added to it, which is negative for a refund.
    #[serde(serialize_with = "amount")]
    pub change: f64,
    /// The debt that was cleared, because the usage was set to zero.
    #[serde(serialize_with = "amount", skip_serializing_if = "is_zero")]
    pub debt_cleared: f64,
    /// Whether this pod's figures show the change.
    pub confirmed: bool,
}

/// Writes a whole number without a fraction, so that typed clients can read tokens and requests as integers.
#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn amount<S: Serializer>(amount: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    if amount.fract() == 0.0 { serializer.serialize_i64(*amount as i64) } else { serializer.serialize_f64(*amount) }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(amount: &f64) -> bool {
    *amount == 0.0
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_none(count: &u64) -> bool {
    *count == 0
}

/// How many callers one long limit tracks in its current window.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CallerFill {
    /// The kind of caller, such as `user`.
    pub each: String,
    /// The limit's unit.
    pub unit: String,
    /// The nominal length of the limit's window, such as `30d` for a month.
    pub window: String,
    /// The number of callers divided by the maximum.
    pub ratio: f64,
}

impl From<&LongLimit> for CallerFill {
    fn from(limit: &LongLimit) -> Self {
        Self {
            each: limit.name.to_string(),
            unit: limit.unit.to_owned(),
            window: length_name(limit.window),
            ratio: limit.callers as f64 / limit.max_callers.max(1) as f64,
        }
    }
}

fn family(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> Family<Vec<(&'static str, String)>, Gauge<f64, AtomicU64>> {
    let family = Family::default();
    registry.register(name, help, family.clone());
    family
}

/// Registers the metrics of deployments' budgets, and the fill of `node.max_callers`.
pub(super) fn register(registry: &mut Registry, budgets: &[AccountUsage], fills: &[CallerFill]) {
    let limit = family(registry, "budget_limit_dollars", "A deployment's budget for the current window");
    let help = "Dollars of a deployment's budget spent or reserved in the current window by all pods";
    let used = family(registry, "budget_used_dollars", help);
    for budget in budgets {
        for usage in &budget.limits {
            let set = vec![("budget", budget.name.clone()), ("window", usage.window.clone())];
            limit.get_or_create(&set).set(usage.limit);
            used.get_or_create(&set).set(usage.used);
        }
    }

    let help = "Callers that a limit longer than a minute tracks in the current window, divided by node.max_callers";
    let filled = family(registry, "callers_fill_ratio", help);
    for CallerFill { each, unit, window, ratio } in fills {
        let set = vec![("each", each.clone()), ("unit", unit.clone()), ("window", window.clone())];
        let gauge = filled.get_or_create(&set);
        // If several limits have the same labels, report the fullest.
        gauge.set(gauge.get().max(*ratio));
    }
}

/// Returns a short name for a quota's window: `month`, `1h` or `sliding-1h`.
pub(crate) fn window_name(quota: crate::Quota) -> String {
    let kind = quota.kind();
    if kind.zone().is_some() {
        return kind.name().to_owned();
    }

    let prefix = if kind == crate::quota::WindowKind::Fixed { String::new() } else { format!("{}-", kind.name()) };
    prefix + &length_name(quota.window())
}

/// Returns a length in the largest unit that divides it, such as `90s` or `30d`.
pub(crate) fn length_name(window: WindowLength) -> String {
    let ms = window.ms().get();
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (length, unit) = units.into_iter().find(|(length, _)| ms.is_multiple_of(*length)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / length)
}
