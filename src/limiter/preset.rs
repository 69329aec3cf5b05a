//! Presets, and the one table of their values.
//!
//! Invariant: the values of a released preset never change.

use super::policy::Policy;
use crate::ledger::{FirstWindow, LostPods, OnSilence};

/// A set of defaults that decides between using a whole limit and never exceeding it. See
/// [`Builder::preset`](crate::Builder::preset).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Preset {
    /// Requests reserve their expected usage, callers repay overruns, and the pods take over quota that a restart,
    /// an edit or a lost pod has left without a holder. Wrong estimates, a partition or a crash can exceed a limit.
    #[default]
    WholeLimit,
    /// Requests reserve their upper bound, and quota that may have been spent stays unused. Requests must set
    /// `max_tokens`, and a pod without peers needs a state directory.
    NeverExceed,
}

/// The defaults that a preset selects.
#[cfg_attr(not(feature = "pod"), allow(dead_code))]
pub(crate) struct Values {
    pub(crate) first_window: FirstWindow,
    pub(crate) on_silence: OnSilence,
    pub(crate) reserves_bound: bool,
    pub(crate) repays_overruns: bool,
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
        Policy::default()
    }

    /// Returns the `lost_pods` of a pod with this preset that does not set one.
    #[doc(hidden)]
    pub fn lost_pods(self, first_window: FirstWindow) -> LostPods {
        LostPods::default_for(self == Self::WholeLimit, first_window)
    }

    #[cfg_attr(not(any(feature = "cluster", feature = "tower")), allow(dead_code))]
    pub(crate) const fn values(self) -> Values {
        match self {
            Self::WholeLimit => Values {
                first_window: FirstWindow::Admit,
                on_silence: OnSilence::FairShare,
                reserves_bound: false,
                repays_overruns: true,
            },
            Self::NeverExceed => Values {
                first_window: FirstWindow::Wait,
                on_silence: OnSilence::Closed,
                reserves_bound: true,
                repays_overruns: false,
            },
        }
    }
}
