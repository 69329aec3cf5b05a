//! Counts of recent events that `/status` lists as problems, each under two names.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::poison::IgnorePoison;

/// How long an entry stays listed after its last event.
const RETENTION: Duration = Duration::from_secs(3_600);

/// The most entries that are listed, because callers choose some of the names. The oldest makes room.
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

/// A caller whose requests waited or were rejected only because its other requests reserved their bounds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct HeldCaller {
    /// The kind of caller, such as `team`.
    pub each: String,
    /// The caller's display name.
    pub who: String,
    /// The number of such requests.
    pub requests: u64,
}

/// An upstream's host whose last addresses are in use, because DNS fails.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FailingLookup {
    /// The name that was looked up.
    pub host: String,
    /// The resolver's error.
    pub why: String,
}

/// The recent events under each pair of names.
#[derive(Debug, Default)]
pub(crate) struct Notices(Mutex<BTreeMap<[String; 2], Events>>);

/// The number of events and the time of the last one.
#[derive(Debug)]
struct Events {
    count: u64,
    last: Instant,
}

#[cfg_attr(
    not(feature = "server"),
    allow(dead_code, reason = "only a pod serves its status, and only the proxy reloads")
)]
impl Notices {
    pub(crate) fn record(&self, names: [&str; 2]) {
        let mut all = self.0.lock().ignore_poison();
        let now = Instant::now();
        let events = all.entry(names.map(str::to_owned)).or_insert(Events { count: 0, last: now });
        events.count += 1;
        events.last = now;

        if all.len() > MAX_LISTED {
            let oldest = all.iter().min_by_key(|(_, events)| events.last).map(|(names, _)| names.clone());
            if let Some(oldest) = oldest {
                all.remove(&oldest);
            }
        }
    }

    /// Removes the entries with this first name.
    pub(crate) fn remove(&self, name: &str) {
        self.0.lock().ignore_poison().retain(|[first, _], _| first != name);
    }

    pub(crate) fn clear(&self) {
        self.0.lock().ignore_poison().clear();
    }

    pub(crate) fn list<T>(&self, entry: impl Fn([String; 2], u64) -> T) -> Vec<T> {
        let mut all = self.0.lock().ignore_poison();
        all.retain(|_, events| events.last.elapsed() < RETENTION);
        all.iter().map(|(names, events)| entry(names.clone(), events.count)).collect()
    }
}
