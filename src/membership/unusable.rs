//! The description of a part of a long window that no pod can spend, or of an amount that has to wait.

use std::sync::Arc;

use super::closed::hours_and_minutes;
use super::listing::some_of;
use super::roster::{Blocked, BlockedKind};
use crate::quota::{Quota, Timestamp};

#[derive(Clone, Debug)]
pub(crate) struct Unusable {
    pub(crate) limit: Arc<str>,
    /// The quota that is in force.
    pub(crate) quota: Quota,
    pub(crate) kind: Kind,
    pub(crate) amount: u64,
    /// The end of the window.
    pub(crate) until: Timestamp,
    pub(crate) cause: Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// The amount has been released and is not known to be used, but no reachable pod has it.
    Missing,
    /// The amount is configured, but not in force.
    Pending,
}

/// Why a window is not taken over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Keep,
    Unreachable {
        /// The pod's name or address.
        pod: String,
        takes_over: bool,
    },
    UnknownUsage,
    /// A takeover leaves the window alone, because a pod has run in it without storing its usage.
    Unrecorded,
    /// A takeover leaves the window alone, because the record of its usage is lost.
    UsageLost,
    SumMode,
}

const SET_FAILOVER: &str = "for later windows, set gossip.lost_pods (QUOTUM_LOST_PODS) to failover on all pods. They \
                            then take over what has no holder, but can exceed a limit in a partition";

impl Unusable {
    pub(crate) fn describe(&self, now: Timestamp) -> Blocked {
        self.describe_with(&[], now)
    }

    /// Describes this finding and others of the same kind and cause as one problem.
    pub(crate) fn describe_with(&self, others: &[Self], now: Timestamp) -> Blocked {
        let Self { limit, quota, amount, .. } = self;
        let until = others.iter().map(|other| other.until).fold(self.until, Timestamp::max);
        let left = hours_and_minutes(until.since(now));
        let unit = quota.unit().name().replace('_', " ");
        let limits = some_of(std::iter::once(self).chain(others).map(|found| &*found.limit));

        let unheld = format!("cannot be used for up to {left}, because no reachable pod holds them");
        let what = match (self.kind, others) {
            (Kind::Missing, []) => format!("{amount} {unit} of {limit} {unheld}"),
            (Kind::Missing, _) => format!("Parts of {limits} {unheld}"),
            (Kind::Pending, []) => {
                format!("The change of {limit} from {} to {amount} {unit} waits for up to {left}", quota.amount())
            }
            (Kind::Pending, _) => format!("The changes of {limits} wait for up to {left}"),
        };

        let (why, resolve) = self.cause.describe(self.kind);
        Blocked { kind: BlockedKind::UnusableQuota, who: limit.to_string(), why: format!("{what}. {why}"), resolve }
    }
}

impl Reason {
    /// Returns the cause of the problem, and the action that resolves it.
    fn describe(&self, kind: Kind) -> (String, String) {
        let (why, resolve) = match self {
            Self::Keep if kind == Kind::Pending => {
                ("With lost_pods: keep, a running window keeps its amount".into(), SET_FAILOVER)
            }
            Self::Keep => (
                "Their pod has died or restarted, or the pods started after their release. With lost_pods: keep, they \
                 are not issued again"
                    .into(),
                SET_FAILOVER,
            ),
            Self::Unreachable { pod, takes_over: false } => {
                let why = format!("The pod {pod} is unreachable, and its part will not return if it is dead");
                return (why, format!("restore the link to it. To prevent such a loss {SET_FAILOVER}"));
            }
            Self::Unreachable { pod, takes_over: true } => (
                format!("The pod {pod} is unreachable, and only a majority of the pods can take over its part"),
                "restore the link to it. If it is dead, the takeover follows when that is confirmed, as by quotum forget",
            ),
            Self::UnknownUsage => (
                "The window began before the fleet started or was upgraded, so its earlier usage is unknown".into(),
                "later windows need no action. After a restart with state, this figure includes the earlier usage and any \
                 raise. Next time, reload the config, or restart pods one at a time",
            ),
            Self::Unrecorded => (
                "A pod with other settings has run in this window, so its earlier usage is unknown, and the pods take \
                 nothing over"
                    .into(),
                "later windows need no action once all pods take over. To count from zero now, stop all pods, \
                 delete quotum.state from any state directory, and start them again",
            ),
            Self::UsageLost => (
                "The window's earlier usage is unknown, so the pods take nothing over. A pod's quotum.state was \
                 damaged, or a pod has ended without passing its usage on, as one with lost_pods: keep does"
                    .into(),
                "later windows need no action. To count from zero now, stop all pods, delete quotum.state from every \
                 state directory, and start them again",
            ),
            Self::SumMode => ("In sum mode, a window keeps its amount".into(), "use the mode strict or elastic"),
        };
        (why, resolve.to_owned())
    }
}
