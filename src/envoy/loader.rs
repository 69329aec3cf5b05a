//! Updates of the rate limit rules from files or xDS, and reporting of what was not applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use crate::CallersError;
use crate::config::model::rules::Rules;
use crate::config::model::rules::merge::{Document, Kind, Loaded, Report};
use crate::poison::IgnorePoison;
use crate::telemetry::{ReloadState, Telemetry};

/// Maximum number of problems that the status lists for one file or snapshot.
const MAX_LINES: usize = 100;

/// Where rules come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Provider {
    Files,
    Xds,
}

/// The active rules and their unresolved problems.
pub(crate) struct Loader {
    telemetry: Arc<Telemetry>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    loaded: Loaded,
    /// The ids of the reports that have been logged and still apply.
    logged: BTreeSet<String>,
    /// The status entry of each file that has problems.
    shown: BTreeMap<String, ReloadState>,
}

impl Loader {
    pub(super) fn new(telemetry: Arc<Telemetry>) -> Self {
        Self { telemetry, state: Mutex::default() }
    }

    /// Merges the documents with the active rules and passes the result to `apply`. Returns whether the documents were
    /// entirely valid.
    ///
    /// # Errors
    /// If `apply` fails, in which case nothing changes.
    pub(super) fn update(
        &self,
        provider: Provider,
        documents: Vec<Document>,
        merges: bool,
        apply: impl FnOnce(Rules) -> Result<(), CallersError>,
    ) -> Result<bool, CallersError> {
        let mut state = self.state.lock().ignore_poison();
        let (loaded, reports) = state.loaded.merge(documents, merges);
        apply(loaded.rules.clone())?;
        state.loaded = loaded;

        for report in reports.iter().filter(|report| !state.logged.contains(&report.id)) {
            log(provider, report);
        }
        state.logged = reports.iter().map(|report| report.id.clone()).collect();

        let mut files: BTreeMap<&str, Vec<&Report>> = BTreeMap::new();
        for report in reports.iter().filter(|report| report.kind != Kind::Warning) {
            let file = if provider == Provider::Xds { "xds" } else { &report.origin };
            files.entry(file).or_default().push(report);
        }

        // Dropping a file's entry removes its problems from the status.
        state.shown.retain(|file, _| files.contains_key(file.as_str()));
        for (file, reports) in &files {
            let mut lines: Vec<String> = reports.iter().take(MAX_LINES).map(|report| report.summary()).collect();
            if reports.len() > MAX_LINES {
                lines.push(format!("{file}: {} more problems are in the log", reports.len() - MAX_LINES));
            }

            let rules = reports.iter().filter(|report| report.kind == Kind::Rule).count();
            let shown = state.shown.entry((*file).to_owned()).or_insert_with(|| self.telemetry.reload_states().add());
            shown.reject_rules(file, lines.join("\n"), rules);
        }

        Ok(files.is_empty())
    }
}

fn log(provider: Provider, report: &Report) {
    let why = report.details();
    match (report.kind, provider) {
        (Kind::Warning, _) => tracing::warn!(event = "config_remark", "{why}"),
        (Kind::Rule, _) => tracing::error!(event = "rule_skipped", why, "a rate limit rule is invalid"),
        (Kind::Document, Provider::Xds) => tracing::error!(event = "rules_refused", why, "an xDS resource is invalid"),
        (Kind::Document, Provider::Files) => {
            let what = "rules of the rate limit service";
            tracing::error!(event = "file_refused", what, error = why, "a rule file cannot be used");
        }
    }
}
