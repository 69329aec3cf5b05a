//! The state directory that a pod needs before it enforces a budget.
//!
//! No later window returns money that was spent twice, so a budget's usage must outlive a restart of all pods.

use std::path::Path;

use super::Environment;
use crate::platform;

/// Why a pod would forget the usage of its budgets when all pods restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unstored {
    /// There is no state directory.
    NoDirectory,
    /// The state directory is a volume in memory, which ends with its Kubernetes pod.
    InMemory,
}

impl Unstored {
    /// Returns why a pod with this state directory would forget usage, if it would.
    pub fn of(state_dir: Option<&Path>, env: Environment<'_>) -> Option<Self> {
        let Some(state_dir) = state_dir else { return Some(Self::NoDirectory) };

        // Elsewhere a directory in memory outlives the process, and tests and trials use one.
        let is_on_kubernetes = env("KUBERNETES_SERVICE_HOST").is_some();
        (is_on_kubernetes && platform::is_in_memory(state_dir)).then_some(Self::InMemory)
    }

    /// Returns the problem and its fix. `setting` is the name under which the user sets the state directory.
    pub fn explain(self, setting: &str) -> String {
        let fix = match self {
            Self::NoDirectory => format!(
                "there is no state directory. Set {setting} or QUOTUM_STATE_DIR to a directory that outlives the pod"
            ),
            Self::InMemory => format!(
                "the state directory is in memory. Put {setting} (QUOTUM_STATE_DIR) on a persistent volume, which the \
                 chart does with persistence.enabled=true"
            ),
        };
        format!("a dollar limit would count from zero after a restart of all pods, because {fix}")
    }
}
