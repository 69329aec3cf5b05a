//! The state of JWT issuers and the count of rejected JWTs, for the status and the metrics.
//!
//! Invariant: nothing here comes from a JWT, so callers cannot create series.

use std::sync::{Arc, Mutex, MutexGuard};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use super::scraped::{Labels, gauges, labels};
use crate::poison::IgnorePoison;

/// The signing keys that a pod has of one issuer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct IssuerStatus {
    /// The issuer's name in the callers file.
    pub issuer: String,
    /// The number of usable signing keys.
    pub keys: usize,
    /// When the keys were last fetched.
    pub fetched_unix_ms: Option<u64>,
    /// Why the latest fetch failed, if it did.
    pub failing: Option<String>,
}

impl IssuerStatus {
    /// Describes the failure of the latest fetch and its effect, if it failed.
    pub fn problem(&self) -> Option<String> {
        let effect = if self.keys == 0 { "its JWTs are rejected" } else { "earlier keys are in use" };
        Some(format!("no signing keys from issuer {} ({effect}): {}", self.issuer, self.failing.as_ref()?))
    }
}

/// The status of one issuer, which the task that fetches its keys updates. Clones share it.
#[derive(Clone, Debug)]
pub struct IssuerState(Arc<Mutex<IssuerStatus>>);

impl IssuerState {
    /// Creates the state of an issuer whose keys have not been fetched yet.
    pub fn new(issuer: &str) -> Self {
        Self(Arc::new(Mutex::new(IssuerStatus { issuer: issuer.to_owned(), ..IssuerStatus::default() })))
    }

    /// Locks the status.
    pub fn lock(&self) -> MutexGuard<'_, IssuerStatus> {
        self.0.lock().ignore_poison()
    }
}

/// All issuers of a pod.
#[derive(Debug, Default)]
pub struct Issuers {
    states: Mutex<Vec<IssuerState>>,
    rejected: Family<Labels, Counter>,
}

impl Issuers {
    /// Replaces the issuers that are reported.
    pub fn set(&self, states: Vec<IssuerState>) {
        *self.states.lock().ignore_poison() = states;
    }

    /// Returns the status of each issuer.
    pub fn list(&self) -> Vec<IssuerStatus> {
        self.states.lock().ignore_poison().iter().map(|state| state.lock().clone()).collect()
    }

    /// Counts a rejected JWT. docs/callers-file.md lists the reasons.
    pub fn rejected(&self, reason: &'static str) {
        self.rejected.get_or_create(&labels(&[("reason", reason)])).inc();
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("jwt_rejected", "Requests whose JWT was rejected, by reason", self.rejected.clone());
        let failing = gauges(registry, "issuer_failing", "1 while the latest fetch of an issuer's signing keys failed");
        let keys = gauges(registry, "issuer_keys", "Usable signing keys of an issuer");

        for status in self.list() {
            let labels = labels(&[("issuer", &status.issuer)]);
            failing.get_or_create(&labels).set(status.failing.is_some().into());
            keys.get_or_create(&labels).set(status.keys.try_into().unwrap_or(i64::MAX));
        }
    }
}
