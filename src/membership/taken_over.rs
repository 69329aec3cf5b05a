//! The record of what this replica has taken over, for the log, the status and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::roster::{Blocked, BlockedKind};
use crate::quota::{Timestamp, Unit};

/// A takeover after this long without one starts a new series, whose amount is logged from zero.
const SERIES_GAP: Duration = Duration::from_secs(3_600);

/// The least time between two log lines about the same limit and cause.
const LOG_EVERY: Duration = Duration::from_secs(60);

const IF_CUT_OFF: &str =
    "a pod that is only cut off can spend the same quota. If it is still serving, allow UDP between the pods";

/// Why quota had no holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    LostPod,
    Restart,
    Reload,
}

impl Cause {
    /// Returns the value of the metric's label.
    #[cfg(feature = "telemetry")]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::LostPod => "lost_pod",
            Self::Restart => "restart",
            Self::Reload => "reload",
        }
    }
}

/// One limit's takeovers with one cause.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject {
    /// A deployment's limit, or `None` for all callers' limits together.
    pub(crate) limit: Option<Arc<str>>,
    pub(crate) unit: Unit,
    pub(crate) cause: Cause,
}

impl Subject {
    fn limit_name(&self) -> &str {
        self.limit.as_deref().unwrap_or("callers' rate limits")
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Amounts {
    /// The amount since this process started.
    pub(crate) total: u64,
    /// The amount of the latest series of takeovers.
    in_series: u64,
    latest: Timestamp,
    logged: Option<Timestamp>,
    /// The names of the pods that were skipped at the latest takeover.
    lost_pods: Vec<String>,
}

#[derive(Debug, Default)]
pub(crate) struct TakenOver(BTreeMap<Subject, Amounts>);

impl TakenOver {
    #[cfg(feature = "pod")]
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Subject, &Amounts)> {
        self.0.iter()
    }

    /// Describes all takeovers from these pods, which are still skipped, as one problem.
    #[cfg(feature = "pod")]
    pub(crate) fn of_lost_pods(&self, lost_pods: &[String]) -> Option<Blocked> {
        use super::listing::some_of;

        let is_affected = |amounts: &Amounts| amounts.lost_pods.iter().any(|pod| lost_pods.contains(pod));
        let affected = self.0.iter().filter(|(_, amounts)| is_affected(amounts));
        let limits = Vec::from_iter(affected.map(|(subject, _)| subject.limit_name()));
        let who = (*limits.first()?).to_owned();

        let pods = some_of(lost_pods.iter().map(String::as_str));
        let why = format!("this pod has taken over quota of {}, because no pod can reach {pods}", some_of(limits));
        Some(Blocked { kind: BlockedKind::Takeover, who, why, resolve: IF_CUT_OFF.to_owned() })
    }

    /// Records a takeover while these pods are skipped. Returns its description, unless a similar one has just been logged.
    pub(super) fn record(
        &mut self,
        subject: Subject,
        amount: u64,
        lost_pods: Vec<String>,
        now: Timestamp,
    ) -> Option<Blocked> {
        let amounts = self.0.entry(subject.clone()).or_default();
        if now.since(amounts.latest) >= SERIES_GAP {
            amounts.in_series = 0;
        }
        amounts.total = amounts.total.saturating_add(amount);
        amounts.in_series = amounts.in_series.saturating_add(amount);
        amounts.latest = now;
        amounts.lost_pods = lost_pods;

        if amounts.logged.is_some_and(|at| now.since(at) < LOG_EVERY) {
            return None;
        }
        amounts.logged = Some(now);
        Some(describe(&subject, amounts))
    }
}

fn describe(subject: &Subject, amounts: &Amounts) -> Blocked {
    let limit = subject.limit_name();
    let unit = subject.unit.name().replace('_', " ");
    let (cause, resolve) = match subject.cause {
        Cause::LostPod => (format!("no pod can reach {}", amounts.lost_pods.join(", ")), IF_CUT_OFF),
        Cause::Restart => (
            "pods have started or stopped, and none of them held that quota".to_owned(),
            "no action is needed. Usage that no pod or state file has recorded can be spent again",
        ),
        Cause::Reload => ("a reload has changed the limit".to_owned(), "no action is needed"),
    };

    Blocked {
        kind: BlockedKind::Takeover,
        who: limit.to_owned(),
        why: format!("this pod has taken over {} {unit} of {limit}, because {cause}", amounts.in_series),
        resolve: resolve.to_owned(),
    }
}
