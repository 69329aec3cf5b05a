//! The outcomes of upstream requests, and the list of failing upstreams in `/status`.
//!
//! Invariant: an upstream whose latest request succeeded is not listed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;

use serde::{Deserialize, Serialize};

use crate::poison::IgnorePoison;

/// An upstream whose most recent requests failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailingUpstream {
    /// The deployment's id.
    pub deployment: String,
    /// The outcome of the latest request, as in the `outcome` label of `quotum_upstream_responses_total`.
    pub outcome: String,
    /// The HTTP status of the response, if there was one.
    pub status: Option<u16>,
    /// Why there was no response: `connection refused`, `DNS: ...`, `TLS: ...`, `certificate: ...`, `timeout: ...`.
    pub why: Option<String>,
    /// Number of consecutive failures.
    pub in_a_row: u32,
    /// Time of the latest failure.
    pub last_unix_ms: u64,
}

#[cfg(feature = "commands")]
impl FailingUpstream {
    /// Describes an upstream that has rejected its most recent requests as invalid.
    pub(crate) fn describe_rejections(&self) -> String {
        let Self { deployment, in_a_row, status, .. } = self;
        let status = status.unwrap_or_default();
        format!("{deployment} has rejected the last {in_a_row} requests, most recently with status {status}")
    }

    /// Returns what to check if an upstream rejects every request as invalid.
    pub(crate) const fn rejection_advice(&self) -> &'static str {
        match self.status {
            Some(404 | 405) => {
                "Check that `upstream` ends in the API's base path, such as /v1, and that the provider has this model."
            }
            _ => "The clients get the upstream's error, which says whether their requests or the deployment are wrong.",
        }
    }
}

impl fmt::Display for FailingUpstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { deployment, outcome, in_a_row, .. } = self;
        write!(f, "{deployment} is failing ({in_a_row} in a row), last outcome {outcome}")?;
        match (&self.why, self.status) {
            (Some(why), _) => write!(f, ": {why}"),
            (None, Some(status)) => write!(f, ": status {status}"),
            (None, None) => Ok(()),
        }
    }
}

/// The upstreams that are currently failing, by deployment id.
#[derive(Debug, Default)]
pub struct FailingUpstreams(Mutex<BTreeMap<String, FailingUpstream>>);

impl FailingUpstreams {
    /// Records a failure, replacing the deployment's previous entry.
    pub fn insert(&self, failing: FailingUpstream) {
        self.0.lock().ignore_poison().insert(failing.deployment.clone(), failing);
    }

    /// Removes a deployment whose upstream has recovered.
    pub fn remove(&self, deployment: &str) {
        self.0.lock().ignore_poison().remove(deployment);
    }

    /// Returns all failing upstreams.
    pub fn list(&self) -> Vec<FailingUpstream> {
        self.0.lock().ignore_poison().values().cloned().collect()
    }
}

/// The outcome of an upstream request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UpstreamOutcome {
    /// A successful response, streamed to its end or until the caller disconnected.
    Ok,
    /// The request was invalid: any 4xx that is not listed below.
    ClientError,
    /// The deployment's API key was rejected: 401 or 403.
    Denied,
    /// The upstream is overloaded: 429, 529, or a request that it did not process, such as a refused HTTP/2 stream.
    Throttled,
    /// Every 5xx except 529.
    ServerError,
    /// A redirect or a protocol upgrade.
    Unusable,
    /// The response did not start in time.
    Timeout,
    /// The connection failed, or the response stalled for too long.
    Cut,
    /// No connection could be made.
    Unreachable,
}

impl UpstreamOutcome {
    /// Classifies a response status.
    pub fn of(status: u16) -> Self {
        match status {
            401 | 403 => Self::Denied,
            429 | 529 => Self::Throttled,
            200..=299 => Self::Ok,
            400..=499 => Self::ClientError,
            500..=599 => Self::ServerError,
            _ => Self::Unusable,
        }
    }

    /// Returns the value of the label `outcome`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::ClientError => "client_error",
            Self::Denied => "denied",
            Self::Throttled => "throttled",
            Self::ServerError => "server_error",
            Self::Unusable => "unusable",
            Self::Timeout => "timeout",
            Self::Cut => "cut",
            Self::Unreachable => "unreachable",
        }
    }
}
