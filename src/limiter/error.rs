//! Errors from building or reconfiguring a limiter.

use std::time::Duration;

use crate::ledger::{Mode, Quota};

/// The error returned when a limiter cannot be built or reconfigured.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// Two deployments have the same id.
    #[error("deployment {0:?} is configured twice. Give each deployment a unique id")]
    DuplicateDeployment(String),
    /// A deployment has no quota.
    #[error("deployment {0:?} has no quota. Add at least one")]
    NoQuota(String),
    /// A deployment lists the same quota twice.
    #[error("deployment {deployment:?} lists the quota of {} twice. Remove one of them", quota.readable())]
    DuplicateQuota {
        /// The deployment's id.
        deployment: String,
        /// The duplicated quota.
        quota: Quota,
    },
    /// Two deployments share a limit but have different quotas.
    #[error(
        "deployments {first:?} and {second:?} share limit {limit:?} but have different quotas. Give both the \
         same quotas"
    )]
    SharedLimit {
        /// The name of the shared limit.
        limit: String,
        /// The id of the first deployment.
        first: String,
        /// The id of the second deployment.
        second: String,
    },
    /// Two deployments share a limit but have different modes.
    #[error(
        "deployments {first:?} and {second:?} share limit {limit:?} but have different modes, {} and {}. Give \
         both the same mode",
        modes.0, modes.1
    )]
    SharedMode {
        /// The name of the shared limit.
        limit: String,
        /// The id of the first deployment.
        first: String,
        /// The id of the second deployment.
        second: String,
        /// The modes of the first and second deployment.
        modes: (Mode, Mode),
    },
    /// A deployment has a bucket in `sum` mode. A bucket carries unused rights from slice to slice, and `sum` has no
    /// rights.
    #[error(
        "deployment {deployment:?} has a bucket ({}), which the mode sum does not support. Use the mode strict or \
         elastic, or another kind of window",
        quota.readable()
    )]
    SumOfBucket {
        /// The deployment's id.
        deployment: String,
        /// The bucket quota.
        quota: Quota,
    },
    /// The number of quotas exceeds the limiter's capacity.
    #[error(
        "{needed} quotas exceed the maximum of {most}. Configure fewer, or wait until the windows of recently \
         removed quotas have ended"
    )]
    TooManyQuotas {
        /// The number of configured quotas, plus removed ones whose windows are still open.
        needed: usize,
        /// The maximum number of quotas.
        most: usize,
    },
    /// A deployment's boundary guard ([`Policy::edge`](crate::Policy::edge)) is too long for one of its windows.
    #[error(
        "deployment {deployment:?} has an edge of {edge:?}, which is too long. Use at most {most:?} (25% of its \
         shortest window, up to 2 s)"
    )]
    Edge {
        /// The deployment's id.
        deployment: String,
        /// The configured `edge`.
        edge: Duration,
        /// The maximum `edge` for the window.
        most: Duration,
    },
    /// A deployment's classes or guarantees are invalid.
    #[error("invalid classes for deployment {deployment:?}: {why}")]
    Classes {
        /// The deployment's id.
        deployment: String,
        /// A description of the problem.
        why: String,
    },
    /// The [state directory](crate::Builder::state_dir) cannot be used.
    #[error("the state directory {folder} cannot be used: {why}")]
    State {
        /// The directory.
        folder: String,
        /// A description of the problem.
        why: String,
    },
    /// The operating system's random number generator failed.
    #[error("cannot generate a replica id because the operating system's random number generator failed")]
    NoEntropy,
    /// A deployment has a quota per calendar week, month or year, which only per-caller limits and budgets support.
    #[error(
        "deployment {deployment:?} cannot use the quota of {}, because a calendar {} is only for per-caller limits and \
         budgets in dollars. Use a day or a fixed window",
        quota.readable(), quota.kind().name()
    )]
    #[non_exhaustive]
    Calendar {
        /// The deployment's id.
        deployment: String,
        /// The unsupported quota.
        quota: Quota,
    },
    /// A deployment's limit on requests in flight is invalid.
    #[error("invalid limit for deployment {deployment:?}: {why}")]
    #[non_exhaustive]
    Slots {
        /// The deployment's id.
        deployment: String,
        /// A description of the problem.
        why: String,
    },
}
