//! The record of what this replica has taken over, for the log, the status and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::roster::{Blocked, BlockedKind};
use crate::quota::{Timestamp, Unit};

/// How long the status lists a takeover.
const LISTED_FOR: Duration = Duration::from_secs(3_600);

/// The least time between two log lines about the same limit and cause.
const LOG_EVERY: Duration = Duration::from_secs(60);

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

#[derive(Clone, Debug, Default)]
pub(crate) struct Amounts {
    /// The amount since this process started.
    pub(crate) total: u64,
    /// The amount since the status began to list the subject.
    listed: u64,
    latest: Timestamp,
    logged: Option<Timestamp>,
    /// The names of the pods that were skipped at the latest takeover.
    lost_pods: String,
}

#[derive(Debug, Default)]
pub(crate) struct TakenOver(BTreeMap<Subject, Amounts>);

impl TakenOver {
    #[cfg(feature = "pod")]
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Subject, &Amounts)> {
        self.0.iter()
    }

    /// Describes the takeovers of the last hour.
    #[cfg(feature = "pod")]
    pub(crate) fn recent(&self, now: Timestamp) -> Vec<Blocked> {
        let recent = self.0.iter().filter(|(_, amounts)| now.since(amounts.latest) < LISTED_FOR);
        recent.map(|(subject, amounts)| describe(subject, amounts)).collect()
    }

    /// Records a takeover while these pods are skipped. Returns its description, unless a similar one has just been logged.
    pub(super) fn record(
        &mut self,
        subject: Subject,
        amount: u64,
        lost_pods: String,
        now: Timestamp,
    ) -> Option<Blocked> {
        let amounts = self.0.entry(subject.clone()).or_default();
        // The status has stopped listing the earlier takeovers, so the amount that it shows starts again from zero.
        if now.since(amounts.latest) >= LISTED_FOR {
            amounts.listed = 0;
        }
        amounts.total = amounts.total.saturating_add(amount);
        amounts.listed = amounts.listed.saturating_add(amount);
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
    let limit = subject.limit.as_deref().unwrap_or("callers' rate limits");
    let unit = subject.unit.name().replace('_', " ");
    let (cause, resolve) = match subject.cause {
        Cause::LostPod => (
            format!("no pod can reach {}", amounts.lost_pods),
            "a pod that is only cut off can spend the same quota. If it is still serving, allow UDP between the pods",
        ),
        Cause::Restart => (
            "pods have started or stopped, and none of them held that quota".to_owned(),
            "no action is needed. Usage that no pod or state file has recorded can be spent again",
        ),
        Cause::Reload => ("a reload has changed the limit".to_owned(), "no action is needed"),
    };

    Blocked {
        kind: BlockedKind::Takeover,
        who: limit.to_owned(),
        why: format!("this pod has taken over {} {unit} of {limit}, because {cause}", amounts.listed),
        resolve: resolve.to_owned(),
    }
}
