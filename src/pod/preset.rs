//! Reports about the settings that differ from a pod's preset.

use std::collections::BTreeSet;

use super::Environment;
use super::settings::{FIRST_WINDOW, LOST_PODS, ON_SILENCE, OVERRUNS, PRESET_VARIABLE, RESERVE, name_of};
use crate::Preset;
use crate::cluster::ClusterConfig;
use crate::layer::Reserve;
use crate::layer::parts::Overruns;
use crate::ledger::{FirstWindow, LostPods, OnSilence};

/// The most deployments that one exception names.
const MAX_NAMED: usize = 5;

/// The values in effect of the settings that a preset covers. `None` is not compared with the preset.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Choices {
    pub lost_pods: Option<LostPods>,
    pub first_window: Option<FirstWindow>,
    pub on_silence: Option<OnSilence>,
    pub overruns: Option<Overruns>,
    /// Each deployment's id and value.
    pub reserves: Vec<(String, Reserve)>,
}

/// A setting that applies to a whole pod, and whose value is not the preset's.
struct Difference {
    setting: &'static str,
    value: String,
    of_preset: String,
}

impl Difference {
    fn of<T: PartialEq>(setting: &'static str, value: Option<T>, of_preset: T, names: &[(&str, T)]) -> Option<Self> {
        let value = value.filter(|value| *value != of_preset)?;
        Some(Self { setting, value: name_of(&value, names), of_preset: name_of(&of_preset, names) })
    }
}

impl Choices {
    /// Returns the choices of gossip.
    pub fn of_gossip(config: &ClusterConfig, lost_pods: Option<LostPods>) -> Self {
        Self {
            lost_pods,
            first_window: Some(config.first_window),
            on_silence: Some(config.on_silence),
            ..Self::default()
        }
    }

    fn differences(&self, preset: Preset) -> impl Iterator<Item = Difference> {
        let values = preset.values();
        let all = [
            Difference::of("lost_pods", self.lost_pods, preset.lost_pods(values.first_window), &LOST_PODS),
            Difference::of("first_window", self.first_window, values.first_window, &FIRST_WINDOW),
            Difference::of("on_silence", self.on_silence, values.on_silence, &ON_SILENCE),
            Difference::of("overruns", self.overruns, preset.into(), &OVERRUNS),
        ];
        all.into_iter().flatten()
    }

    /// Returns the settings that differ from the preset, such as `lost_pods: keep` or `reserve: bound (east, west)`.
    pub(crate) fn exceptions(&self, preset: Preset) -> Vec<String> {
        let mut all: Vec<_> =
            self.differences(preset).map(|Difference { setting, value, .. }| format!("{setting}: {value}")).collect();

        for (name, reserve) in RESERVE {
            if reserve == Reserve::default_for(preset) {
                continue;
            }
            let deployments = self.reserves.iter().filter(|(_, chosen)| *chosen == reserve);
            let ids: BTreeSet<_> = deployments.map(|(id, _)| &**id).collect();
            let named = Vec::from_iter(ids.iter().copied().take(MAX_NAMED)).join(", ");
            match ids.len() {
                0 => {}
                1..=MAX_NAMED => all.push(format!("reserve: {name} ({named})")),
                count => all.push(format!("reserve: {name} ({named} and {} more)", count - MAX_NAMED)),
            }
        }
        all
    }

    /// Returns a warning for each variable that contradicts the preset, because manifests set variables that a
    /// config's author does not see.
    pub(crate) fn warnings(&self, preset: Preset, env: Environment<'_>) -> Vec<String> {
        let name = preset.name();

        // A variable is the ordinary way to change a default, so only one that weakens `never_exceed` gets a warning.
        let differences = match preset {
            Preset::WholeLimit => Vec::new(),
            Preset::NeverExceed => self.differences(preset).collect(),
        };
        let overriding = differences.into_iter().filter_map(|Difference { setting, value, of_preset }| {
            let variable = format!("QUOTUM_{}", setting.to_ascii_uppercase());
            (env(&variable)? == value).then(|| {
                format!(
                    "{variable}={value} overrides `{setting}: {of_preset}` of the preset {name}. Unset the variable, \
                     unless you want this exception."
                )
            })
        });

        let other = env(PRESET_VARIABLE).filter(|other| other != name);
        let other =
            other.map(|_| format!("{PRESET_VARIABLE} has no effect, because the program sets the preset {name}."));
        overriding.chain(other).collect()
    }

    /// Logs a warning for each variable of this process that contradicts the preset.
    pub fn log_warnings(&self, preset: Preset) {
        for warning in self.warnings(preset, &super::environment) {
            tracing::warn!(event = "config_remark", "{warning}");
        }
    }
}

/// Formats a preset with its exceptions, for `status` and `check-config`.
pub fn describe(preset: &str, exceptions: &[String]) -> String {
    match exceptions {
        [] => format!("preset: {preset}"),
        _ => format!("preset: {preset}, except {}", exceptions.join(", ")),
    }
}
