//! Counts of the requests that limits in `observe` mode would have rejected.
//!
//! Invariant: only the configuration decides how many series there are. Individual callers never get one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Mutex;

use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use super::scraped::{counters, labels};
use crate::layer::parts::Owner;
use crate::poison::IgnorePoison;
use crate::{Mode, Status};

/// The `limit` of a deployment's limits on tokens and requests, which are counted together.
const RATE: &str = "rate";

/// Maximum number of callers tracked for each limit. A new caller replaces the one with the lowest count.
const MAX_TRACKED: usize = 100;

/// Number of callers that the status lists for each limit.
const MAX_LISTED: usize = 10;

/// Names are truncated to this many characters, because a gateway's clients control them.
const MAX_NAME_CHARS: usize = 200;

/// The requests that one limit would have rejected on this pod since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct WouldRefuse {
    /// The deployment's id, `limit_id` or `budget_id`. Empty for a per-caller limit.
    pub deployment: String,
    /// The kind of caller, such as `team`, or Envoy's domain. Empty for a deployment's limit.
    pub each: String,
    /// The limit, such as `tokens per day`. docs/metrics.md lists the values.
    pub limit: String,
    /// The number of requests.
    pub count: u64,
    /// The callers with the most such requests, highest first. Shown only to an operator.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub callers: Vec<WouldRefuseCaller>,
}

/// One caller's part of a [`WouldRefuse`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct WouldRefuseCaller {
    /// The caller's name.
    pub who: String,
    /// The number of its requests.
    pub count: u64,
}

/// The total of a limit, and the counts of its callers.
#[derive(Clone, Debug, Default)]
struct Counts {
    total: u64,
    callers: BTreeMap<String, u64>,
}

/// The counts of all observed limits, by deployment, kind of caller and limit.
#[derive(Debug, Default)]
pub struct DryRun(Mutex<BTreeMap<[String; 3], Counts>>);

impl DryRun {
    /// The name of the limit `max_parallel_requests`.
    pub const SLOTS: &str = super::slots::REASON;

    /// The name of a dollar limit, when it cannot price a request.
    #[cfg(feature = "server")]
    pub(crate) const NO_PRICE: &str = "usd, no price";

    /// Returns the name of a limit, such as `tokens per day`. It has no amount, because each key can have its own.
    pub(crate) fn name(unit: &str, quota: crate::Quota) -> String {
        format!("{unit} per {}", super::budgets::window_name(quota))
    }

    /// Returns the name of a limit on tokens or requests, or for `None` that on requests in flight.
    pub(crate) fn of(quota: Option<crate::Quota>) -> String {
        quota.map_or_else(|| Self::SLOTS.to_owned(), |quota| Self::name(quota.unit().name(), quota))
    }

    /// Counts a request that a deployment's budget or slots would have rejected.
    pub fn count_deployment(&self, deployment: &str, limit: &str) {
        self.update([deployment, "", limit], |_| {});
    }

    /// Counts a request that a per-caller limit would have rejected.
    pub fn count_caller(&self, each: &str, who: &str, limit: &str) {
        let name: String = who.chars().take(MAX_NAME_CHARS).collect();
        self.update(["", each, limit], |callers| {
            if callers.len() >= MAX_TRACKED && !callers.contains_key(&name) {
                let lowest = callers.iter().min_by_key(|(_, count)| **count).map(|(name, _)| name.clone());
                if let Some(lowest) = lowest {
                    callers.remove(&lowest);
                }
            }
            *callers.entry(name).or_default() += 1;
        });
    }

    /// Returns the number of one caller's requests that its limits would have rejected.
    pub fn of_caller(&self, each: &str, who: &str) -> u64 {
        let name: String = who.chars().take(MAX_NAME_CHARS).collect();
        let all = self.0.lock().ignore_poison();
        let of_kind = all.iter().filter(|([_, kind, _], _)| kind == each);
        of_kind.filter_map(|(_, counts)| counts.callers.get(&name)).sum()
    }

    /// Counts requests that a per-caller limit would have rejected, and whose callers have no names.
    pub fn count_unnamed(&self, each: &str, limit: &str, requests: u64) {
        let limit = ["", each, limit].map(str::to_owned);
        self.0.lock().ignore_poison().entry(limit).or_default().total += requests;
    }

    /// Counts a request that a limit of this caller or deployment would have rejected.
    pub(crate) fn count(&self, owner: &Owner, limit: &str) {
        match owner {
            Owner::Caller(caller) => self.count_caller(&caller.each, &caller.who, limit),
            Owner::Deployment(id) => self.count_deployment(id, limit),
        }
    }

    fn update(&self, limit: [&str; 3], update_callers: impl FnOnce(&mut BTreeMap<String, u64>)) {
        let limit = limit.map(str::to_owned);
        let mut all = self.0.lock().ignore_poison();
        let Counts { total, callers } = all.entry(limit).or_default();
        *total += 1;
        update_callers(callers);
    }

    /// Returns all counts. Those of deployments' rate limits come from the limiter's `status`, even if they are 0.
    pub fn list(&self, status: &Status) -> Vec<WouldRefuse> {
        let rates = status.limits.iter().filter(|limit| limit.mode == Mode::Observe || limit.observed > 0);
        let rates = rates.filter(|limit| !limit.quotas.is_empty()).map(|limit| WouldRefuse {
            deployment: limit.name.clone(),
            limit: RATE.to_owned(),
            count: limit.observed,
            ..WouldRefuse::default()
        });

        let all = self.0.lock().ignore_poison().clone();
        let others = all.into_iter().map(|([deployment, each, limit], Counts { total, callers })| {
            let mut callers: Vec<_> =
                callers.into_iter().map(|(who, count)| WouldRefuseCaller { who, count }).collect();
            callers.sort_by_key(|caller| Reverse(caller.count));
            callers.truncate(MAX_LISTED);
            WouldRefuse { deployment, each, limit, count: total, callers }
        });

        rates.chain(others).collect()
    }

    pub(super) fn register(&self, registry: &mut Registry, status: &Status) {
        let counter = counters(registry, "would_refuse", "Requests that a limit in observe mode would have rejected");
        for WouldRefuse { deployment, each, limit, count, .. } in &self.list(status) {
            let set = labels(&[("deployment", deployment), ("each", each), ("limit", limit)]);
            counter.get_or_create(&set).inc_by(*count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_callers_keeps_the_total_and_the_most_affected() {
        let dry_run = DryRun::default();
        for number in 0..1_000 {
            dry_run.count_caller("user", "alice", DryRun::SLOTS);
            dry_run.count_caller("user", &number.to_string().repeat(300), DryRun::SLOTS);
        }
        let [users] = &dry_run.list(&crate::Limiter::builder().build().unwrap().status())[..] else { panic!() };
        assert_eq!((users.count, users.callers.len()), (2_000, MAX_LISTED));
        assert_eq!(users.callers[0], WouldRefuseCaller { who: "alice".into(), count: 1_000 });
        assert_eq!(users.callers[1].who.len(), MAX_NAME_CHARS);
        assert!(dry_run.0.lock().unwrap().values().all(|counts| counts.callers.len() == MAX_TRACKED));
    }
}
