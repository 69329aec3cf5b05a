//! Presets, and the one table of their values.
//!
//! Invariant: the values of a released preset never change.

use std::time::Duration;

use super::policy::Policy;
use crate::ledger::{FirstWindow, LostPods, OnSilence};
use crate::membership::roster::allows_takeover;

/// A set of defaults that decides between using a whole limit and never exceeding it. See
/// [`Builder::preset`](crate::Builder::preset).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Preset {
    /// Requests reserve their expected usage, callers repay overruns, and the pods take over quota that a restart,
    /// an edit or a lost pod has left without a holder. Wrong estimates, a partition or a crash can exceed a limit.
    WholeLimit,
    /// Requests reserve their upper bound, and quota that may have been spent stays unused. Requests must set
    /// `max_tokens`, and a pod without peers needs a state directory.
    NeverExceed,
}

/// The defaults that a preset selects.
#[cfg_attr(not(feature = "pod"), allow(dead_code))]
pub(crate) struct Values {
    pub(crate) lost_pods: LostPods,
    pub(crate) first_window: FirstWindow,
    pub(crate) on_silence: OnSilence,
    pub(crate) reserves_bound: bool,
    pub(crate) repays_overruns: bool,
    pub(crate) wait: Duration,
    pub(crate) burst_wait: Duration,
}

impl Preset {
    /// Returns its name in config files and in `QUOTUM_PRESET`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::WholeLimit => "whole_limit",
            Self::NeverExceed => "never_exceed",
        }
    }

    /// Returns the policy that deployments have by default with this preset, as a base for your own.
    pub fn policy(self) -> Policy {
        Policy { wait: self.values().wait, ..Policy::default() }
    }

    /// Returns whether a pod with this preset and these settings takes over quota that has no holder. Without
    /// `lost_pods`, the preset's own value applies.
    #[doc(hidden)]
    pub fn takes_over(self, lost_pods: Option<LostPods>, first_window: FirstWindow) -> bool {
        allows_takeover(self == Self::WholeLimit, lost_pods.unwrap_or(self.values().lost_pods), first_window)
    }

    pub(crate) const fn values(self) -> Values {
        let wait = Duration::from_secs(5);
        let burst_wait = Duration::from_secs(50);

        match self {
            Self::WholeLimit => Values {
                lost_pods: LostPods::Failover,
                first_window: FirstWindow::Admit,
                on_silence: OnSilence::FairShare,
                reserves_bound: false,
                repays_overruns: true,
                wait,
                burst_wait,
            },
            Self::NeverExceed => Values {
                lost_pods: LostPods::Keep,
                first_window: FirstWindow::Wait,
                on_silence: OnSilence::Closed,
                reserves_bound: true,
                repays_overruns: false,
                wait,
                burst_wait,
            },
        }
    }
}
