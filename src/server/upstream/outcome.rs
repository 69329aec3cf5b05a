//! Metrics and logs for the outcomes of upstream requests.
//!
//! Invariants: every upstream request is counted once, unless its caller disconnects before any output. A failing deployment is
//! logged at most once a minute.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::Response;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use super::error::Failure;
use crate::poison::IgnorePoison;
use crate::telemetry::{FailingUpstream, Telemetry, UpstreamOutcome as Outcome};

/// Number of consecutive failures after which a deployment counts as failing. Any upstream has one or two occasionally.
const FAILURE_THRESHOLD: u32 = 5;

/// Number of consecutive failures that start no cooldown by default.
pub(in crate::server) const MAX_CONSECUTIVE_FAILURES: u32 = 2;

/// Minimum interval between two log messages that a deployment is failing.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

impl Outcome {
    /// Returns whether this outcome is an upstream fault, or `None` if it reveals nothing about the upstream's health.
    const fn is_bad(self) -> Option<bool> {
        match self {
            Self::Ok => Some(false),
            Self::ClientError | Self::Throttled => None,
            _ => Some(true),
        }
    }

    /// Returns the number of consecutive failures after which this outcome marks the deployment as failing.
    const fn in_a_row(self) -> u32 {
        match self {
            // A request's content cannot cause these, so one is enough.
            Self::Unreachable | Self::Denied => 1,
            _ => FAILURE_THRESHOLD,
        }
    }
}

impl From<&Failure> for Outcome {
    fn from(failure: &Failure) -> Self {
        match failure {
            Failure::Unreachable(_) => Self::Unreachable,
            // Not a fault: upstreams occasionally close connections gracefully, and refuse streams when they have too
            // many.
            Failure::Unprocessed => Self::Throttled,
            Failure::Slow => Self::Timeout,
            Failure::Broken(_) => Self::Cut,
        }
    }
}

/// Tracks one deployment's consecutive failures.
#[derive(Debug, Default)]
struct FailureStreak {
    in_a_row: u32,
    /// When the deployment was marked as failing.
    failing: Option<Instant>,
    /// When the deployment was last logged as failing.
    last_logged: Option<Instant>,
}

/// A change in a deployment's health that should be logged.
#[derive(Debug, PartialEq, Eq)]
enum HealthChange {
    /// It is failing, after this many consecutive failures.
    Failing(u32),
    /// It has recovered, after failing for this long.
    Recovered(Duration),
}

impl FailureStreak {
    fn record(&mut self, is_bad: bool, enough: u32, now: Instant) -> Option<HealthChange> {
        if !is_bad {
            self.in_a_row = 0;
            return self.failing.take().map(|since| HealthChange::Recovered(now.duration_since(since)));
        }

        self.in_a_row = self.in_a_row.saturating_add(1);
        let was_just_logged = self.last_logged.is_some_and(|logged| now.duration_since(logged) < LOG_INTERVAL);
        if self.in_a_row < enough || self.failing.is_some() || was_just_logged {
            return None;
        }

        self.failing = Some(now);
        self.last_logged = Some(now);
        Some(HealthChange::Failing(self.in_a_row))
    }
}

/// Records the outcomes of upstream requests for each deployment.
#[derive(Debug)]
pub(in crate::server) struct Outcomes {
    telemetry: Arc<Telemetry>,
    records: Mutex<BTreeMap<String, Record>>,
}

/// The outcome state of one deployment.
#[derive(Debug, Default)]
struct Record {
    /// The cached success counter, because looking it up by its labels is slow.
    successes: Option<Counter>,
    streak: FailureStreak,
    /// The requests that the upstream has rejected as invalid since the last success.
    rejections: FailureStreak,
    /// The requests that were abandoned without output since the last success.
    abandoned: u32,
}

impl Outcomes {
    pub(in crate::server) fn new(telemetry: Arc<Telemetry>) -> Arc<Self> {
        Arc::new(Self { telemetry, records: Mutex::default() })
    }

    /// Counts a request if it failed. A successful one is counted when its body ends.
    pub(in crate::server) fn record_start<B>(&self, deployment: &str, sent: &Result<Response<B>, Failure>) {
        let outcome = sent.as_ref().map_or_else(Outcome::from, |response| Outcome::of(response.status().as_u16()));
        if outcome == Outcome::Ok {
            return;
        }

        let why = match sent {
            Err(Failure::Unreachable(why) | Failure::Broken(why)) => Some(why.as_str()),
            Err(Failure::Slow) => Some("timeout: no response in time"),
            _ => None,
        };

        let status = sent.as_ref().ok().map(|response| response.status().as_u16());
        self.record(deployment, outcome, status, why);
    }

    /// Records a request that its client left while the upstream gave nobody any output. Clients stop requests all the
    /// time, so only a series counts.
    pub(in crate::server) fn record_abandoned(&self, deployment: &str) {
        let mut records = self.records.lock().ignore_poison();
        let abandoned = &mut records.entry(deployment.to_owned()).or_default().abandoned;
        *abandoned = abandoned.saturating_add(1);

        if *abandoned > MAX_CONSECUTIVE_FAILURES {
            drop(records);
            self.record(deployment, Outcome::Timeout, None, Some("no output before the clients gave up"));
        }
    }

    pub(in crate::server) fn record(&self, deployment: &str, outcome: Outcome, status: Option<u16>, why: Option<&str>) {
        if outcome != Outcome::Ok {
            self.telemetry.answered(deployment, outcome.name());
        }

        if outcome == Outcome::ClientError {
            self.record_rejection(deployment, status);
        }
        let Some(is_bad) = outcome.is_bad() else { return };

        let mut records = self.records.lock().ignore_poison();
        let Record { successes, streak, rejections, abandoned } = match records.get_mut(deployment) {
            Some(record) => record,
            None => records.entry(deployment.to_owned()).or_default(),
        };

        if !is_bad {
            *abandoned = 0;
            successes.get_or_insert_with(|| self.telemetry.response_counter(deployment, outcome.name())).inc();
            if rejections.in_a_row > 0 {
                rejections.record(false, FAILURE_THRESHOLD, Instant::now());
                self.telemetry.rejecting().remove(deployment);
            }
            if streak.in_a_row == 0 {
                return;
            }
        }

        let change = streak.record(is_bad, outcome.in_a_row(), Instant::now());
        let in_a_row = streak.in_a_row;
        drop(records);

        if is_bad {
            self.telemetry.failing().insert(FailingUpstream {
                deployment: deployment.to_owned(),
                outcome: outcome.name().to_owned(),
                status,
                why: why.map(str::to_owned),
                in_a_row,
                last_unix_ms: unix_ms(),
            });
        } else {
            self.telemetry.failing().remove(deployment);
        }

        if let Some(change) = change {
            change.log(deployment, outcome, status, why);
        }
    }

    /// Counts a request that the upstream rejected as invalid. One is the client's fault, but a series without any success
    /// suggests a wrong URL or model name. It is only reported, because one client can cause it too.
    fn record_rejection(&self, deployment: &str, status: Option<u16>) {
        let mut records = self.records.lock().ignore_poison();
        let rejections = &mut records.entry(deployment.to_owned()).or_default().rejections;
        let change = rejections.record(true, FAILURE_THRESHOLD, Instant::now());
        if rejections.in_a_row < FAILURE_THRESHOLD {
            return;
        }

        let rejecting = FailingUpstream {
            deployment: deployment.to_owned(),
            outcome: Outcome::ClientError.name().to_owned(),
            status,
            why: None,
            in_a_row: rejections.in_a_row,
            last_unix_ms: unix_ms(),
        };
        // The entry is added under the lock, so that it cannot outlive a success that is recorded at the same time.
        self.telemetry.rejecting().insert(rejecting.clone());
        drop(records);

        if change.is_some() {
            let problem = rejecting.describe_rejections();
            let advice = rejecting.rejection_advice();
            tracing::warn!(event = "upstream_rejecting", deployment, status, "the upstream of {problem}. {advice}");
        }
    }
}

impl HealthChange {
    fn log(self, deployment: &str, outcome: Outcome, status: Option<u16>, why: Option<&str>) {
        match self {
            Self::Failing(in_a_row) => {
                let outcome = outcome.name();
                let reason = why.map(|why| format!(": {why}")).unwrap_or_default();
                tracing::warn!(
                    event = "upstream_failing",
                    deployment,
                    outcome,
                    status,
                    why,
                    in_a_row,
                    "the upstream of {deployment} is failing (consecutive failures: {in_a_row}); last outcome: \
                     {outcome}{reason}"
                );
            }
            Self::Recovered(after) => {
                let seconds = after.as_secs();
                tracing::info!(
                    event = "upstream_works",
                    deployment,
                    seconds,
                    "the upstream of {deployment} has recovered after {seconds} s"
                );
            }
        }
    }
}

fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_status_has_an_outcome() {
        let names = [200, 204, 301, 400, 401, 403, 404, 408, 429, 500, 503, 529, 599]
            .map(|status| format!("{status} {}", Outcome::of(status).name()));
        let expected = [
            "200 ok",
            "204 ok",
            "301 unusable",
            "400 client_error",
            "401 denied",
            "403 denied",
            "404 client_error",
            "408 client_error",
            "429 throttled",
            "500 server_error",
            "503 server_error",
            "529 throttled",
            "599 server_error",
        ];
        assert_eq!(names, expected);
    }

    #[test]
    fn failing_is_logged_after_five_failures_at_most_once_a_minute() {
        let (mut streak, start) = (FailureStreak::default(), Instant::now());
        let mut said = Vec::new();
        // Four failures and a success, then five failures and a success every second for two minutes.
        let outcomes =
            [true, true, true, true, false].into_iter().chain([true, true, true, true, true, false].repeat(120));
        for (i, is_bad) in outcomes.enumerate() {
            let ms = i as u64 * 1_000 / 6;
            said.extend(
                streak
                    .record(is_bad, FAILURE_THRESHOLD, start + Duration::from_millis(ms))
                    .map(|change| (ms / 1_000, change)),
            );
        }
        let said: Vec<_> =
            said.iter().map(|(second, change)| (*second, matches!(change, HealthChange::Failing(5)))).collect();
        assert_eq!(said, [(1, true), (1, false), (61, true), (61, false)]);
    }
}
