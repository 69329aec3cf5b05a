//! The operations whose successful responses had no readable usage, for `/status`.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long an operation stays listed after its last such response.
const RETENTION: Duration = Duration::from_secs(3_600);

/// The most operations that are listed, because callers choose the paths. The oldest makes room.
const MAX_LISTED: usize = 64;

/// An operation of a limited deployment whose usage is estimated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UnmeteredOperation {
    /// The deployment's id.
    pub deployment: String,
    /// The path below the API's base URL, or `:OPERATION` in a native API.
    pub path: String,
    /// The number of responses without usage.
    pub responses: u64,
}

/// The number of such responses and the time of the last one, by deployment and path.
#[derive(Debug, Default)]
pub(crate) struct Unmetered(Mutex<BTreeMap<(String, String), (u64, Instant)>>);

impl Unmetered {
    pub(super) fn record(&self, deployment: &str, path: &str) {
        let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        let entry = all.entry((deployment.to_owned(), path.to_owned())).or_insert((0, now));
        *entry = (entry.0 + 1, now);
        if all.len() > MAX_LISTED {
            let oldest = all.iter().min_by_key(|(_, (_, last))| *last).map(|(key, _)| key.clone());
            oldest.and_then(|key| all.remove(&key));
        }
    }

    #[cfg_attr(not(feature = "pod"), allow(dead_code, reason = "only a pod serves its status"))]
    pub(crate) fn list(&self) -> Vec<UnmeteredOperation> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (_, last)| last.elapsed() < RETENTION);
        let listed = |((deployment, path), (responses, _))| UnmeteredOperation { deployment, path, responses };
        all.clone().into_iter().map(listed).collect()
    }
}
