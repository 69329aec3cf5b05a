//! The metrics of takeovers.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::scraped::{counters, labels};
use crate::ledger::Status;
use crate::membership::taken_over::{Cause, Subject};
use crate::quota::Unit;

/// What a pod has taken over since it started.
#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    pub(crate) totals: Vec<(Subject, u64)>,
    /// How often it has met a peer again after each had taken over from the other.
    pub(crate) mutual: u64,
}

impl Takeovers {
    pub(super) fn register(&self, registry: &mut Registry, status: &Status) {
        let help = "Units that this pod has taken over because no pod held them. `cause` is `lost_pod`, `restart` or \
             `reload`. `deployment` is empty for callers' limits. A bucket's unspent tokens count again in each slice";
        let taken_over = counters(registry, "taken_over", help);
        let add = |deployment: &str, unit: Unit, cause: Cause, amount: u64| {
            let labels = labels(&[("deployment", deployment), ("unit", unit.name()), ("cause", cause.name())]);
            taken_over.get_or_create(&labels).inc_by(amount);
        };

        // Prometheus's `increase` misses the first takeover unless the series starts at zero.
        for limit in &status.limits {
            for (standing, ..) in &limit.quotas {
                for cause in [Cause::LostPod, Cause::Restart, Cause::Reload] {
                    add(&limit.name, standing.quota.unit(), cause, 0);
                }
            }
        }

        for (subject, total) in &self.totals {
            add(subject.limit.as_deref().unwrap_or_default(), subject.unit, subject.cause, *total);
        }

        let mutual: Counter = Counter::default();
        mutual.inc_by(self.mutual);
        let help = "Times that this pod has met a peer again after each had used the whole of the rate limits";
        registry.register("mutual_takeovers", help, mutual);
    }
}
