//! The metrics of takeovers.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::scraped::{counters, labels};
use crate::membership::taken_over::Subject;

/// What a pod has taken over since it started.
#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    pub(crate) totals: Vec<(Subject, u64)>,
    /// How often it has met a peer again after each had taken over from the other.
    pub(crate) mutual: u64,
}

impl Takeovers {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Units that this pod has issued again because no pod held them. Callers' limits have no deployment";
        let taken_over = counters(registry, "taken_over", help);
        for (subject, total) in &self.totals {
            let deployment = subject.limit.as_deref().unwrap_or_default();
            let labels =
                labels(&[("deployment", deployment), ("unit", subject.unit.name()), ("cause", subject.cause.name())]);
            taken_over.get_or_create(&labels).inc_by(*total);
        }

        let mutual: Counter = Counter::default();
        mutual.inc_by(self.mutual);
        let help = "Times that this pod has met a peer again after each had used the whole of the rate limits";
        registry.register("mutual_takeovers", help, mutual);
    }
}
