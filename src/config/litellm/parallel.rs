//! Limits on requests in flight in a LiteLLM file. `pod::terms` chooses each entry's value, and this module adds file
//! locations and warnings.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::limits::no_limit;
use super::{Entry, Reader};
use crate::config::model::deployment::{Deployment, PodSlots};
use crate::config::yaml::setting::FieldsById;
use crate::config::yaml::tree::locate;
use crate::pod::settings;
use crate::pod::terms::{self, PARALLEL_ADVICE, ParallelLimit, ParallelSetting};

pub(super) const FIELD: &str = "max_parallel_requests";
pub(super) const ROUTER_FIELD: &str = "default_max_parallel_requests";

/// Maximum number of models that the warning names for one setting.
const MAX_NAMED: usize = 5;

/// The file's settings for requests in flight.
#[derive(Debug, Default)]
pub(in crate::config) struct Parallel {
    /// Whether `QUOTUM_PARALLEL` makes LiteLLM's own settings fleet-wide.
    is_fleet: bool,
    /// The settings that each pod counts for itself, each with the models that it applies to.
    per_pod: BTreeMap<ParallelSetting, BTreeSet<String>>,
    pub(in crate::config) fields: FieldsById,
}

impl<'a> Reader<'a> {
    /// Reads `QUOTUM_PARALLEL`, which the file's `environment_variables` can set too.
    pub(super) fn read_parallel_variable(&mut self) {
        let written = self.file.map("environment_variables").any(settings::PARALLEL);
        match (settings::parallel(&|name| (self.env)(name).filter(|value| !value.is_empty())), written) {
            (Ok(is_fleet), _) => self.read.parallel.is_fleet = is_fleet,
            (Err(error), Some(written)) => {
                self.problem(written.referenced, format!("environment_variables.{}", error.variable), error.problem);
            }
            // The process's own variable is validated for every kind of file.
            (Err(_), None) => {}
        }
    }

    /// Sets an entry's limit on requests in flight. `deployment` has the value from `model_info.quotum`, if there is one.
    pub(super) fn set_slots(&mut self, entry: &Entry<'a>, deployment: &mut Deployment) {
        let router = self.file.map("router_settings");
        // LiteLLM does not take this parameter from `default_litellm_params` or a credential.
        let source = |setting: ParallelSetting| match setting {
            ParallelSetting::Params => (entry.params.any(FIELD), entry.field(&format!(".{}", setting.field()))),
            ParallelSetting::RouterDefault => (router.any(ROUTER_FIELD), setting.field().to_owned()),
        };

        let is_fleet = self.read.parallel.is_fleet;
        let mut value_of = |setting| match source(setting) {
            (None, _) => Value::Null,
            (Some(written), field) => self.resolved(written, &field),
        };
        let params = value_of(ParallelSetting::Params);
        let default = value_of(ParallelSetting::RouterDefault);

        let located = |setting| {
            let (written, field) = source(setting);
            (written.map_or(entry.root.at, |written| written.referenced), field)
        };
        let limit = ParallelLimit::choose(deployment.max_parallel_requests, &params, &default, is_fleet);
        let limit = limit.unwrap_or_else(|(setting, problem)| {
            let (at, field) = located(setting);
            self.problem(at, field, problem.message);
            ParallelLimit::Unset
        });

        match limit {
            ParallelLimit::Unset => {}
            ParallelLimit::Zero(setting) => {
                self.ignored.insert(format!("{} (as in LiteLLM, 0 means no limit)", setting.field()));
            }
            ParallelLimit::PerProcess(setting) => {
                let written = if setting == ParallelSetting::Params { &params } else { &default };
                match terms::max_parallel_requests(written) {
                    Ok(limit) => {
                        deployment.pod_slots = Some(PodSlots { name: deployment.id.clone(), limit });
                        self.read.parallel.per_pod.entry(setting).or_default().insert(deployment.model.clone());
                    }
                    Err(problem) => _ = self.ignored.insert(format!("{} ({})", setting.field(), problem.message)),
                }
            }
            ParallelLimit::Fleet(_, setting) => {
                let (at, field) = setting.map(located).unwrap_or_else(|| {
                    let at = entry.model_info.any("quotum").map_or(entry.root.at, |terms| locate(terms, &[FIELD]));
                    (at, entry.field(&format!(".model_info.quotum.{FIELD}")))
                });
                let place = self.place(at);
                self.read.parallel.fields.insert(deployment.id.clone(), (place, field));
            }
        }

        deployment.max_parallel_requests = limit.enforced();
    }

    /// Returns the warning about LiteLLM's settings that each pod counts for itself.
    pub(super) fn parallel_warning(&self) -> Option<String> {
        let describe = |(setting, models): (&ParallelSetting, &BTreeSet<String>)| {
            let named: Vec<&str> = models.iter().take(MAX_NAMED).map(String::as_str).collect();
            let more = models.len() - named.len();
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            format!("{} ({}{more})", setting.field(), named.join(", "))
        };

        let settings: Vec<String> = self.read.parallel.per_pod.iter().map(describe).collect();
        let verb = if settings.len() == 1 { "is" } else { "are" };
        let unless = if self.is_offline { " unless the pod has QUOTUM_PARALLEL=fleet" } else { "" };
        (!settings.is_empty()).then(|| {
            format!(
                "{}: {} {verb} counted on each pod separately{unless}. {PARALLEL_ADVICE}",
                self.name,
                settings.join(" and ")
            )
        })
    }

    /// Returns the models of the deployments that have neither a quota nor a limit on requests in flight.
    pub(super) fn unlimited_models(&self) -> Vec<String> {
        let all = self.read.deployments.iter();
        let with_slots = all.clone().filter(|one| one.max_parallel_requests.is_some());
        let with_slots: BTreeSet<&str> = with_slots.map(Deployment::limit_name).collect();
        let unlimited = all.filter(|one| one.quotas == [no_limit()] && !with_slots.contains(one.limit_name()));
        let mut models: Vec<String> = unlimited.map(|one| one.model.clone()).collect();
        models.dedup();
        models
    }
}
