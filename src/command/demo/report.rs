//! The demo's results, as a table or as JSON.
//!
//! Invariant: whether the limit was exceeded is decided from the stub upstream's records, never from what the pods
//! report about themselves.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use anyhow::{Context, Result};
use quotum::telemetry::PodStatus;
use serde_json::{Value, json};

use super::options::{Mode, Options};
use crate::load::figures::{ms, per_interval, quantile, rounded};
use crate::load::{Kind, Outcome};

/// The measurements of one run.
#[derive(Debug)]
pub(super) struct Run {
    mode: Mode,
    /// The start of each window, and the tokens that the stub counted in it.
    windows: Vec<(u64, u64)>,
    /// Tokens offered in each window.
    offered: Vec<u64>,
    limit: u64,
    admitted: usize,
    rejected: usize,
    failures: Vec<String>,
    added_ms: Vec<f64>,
    rejection_ms: Vec<f64>,
    /// How long each admitted request was queued for quota.
    wait_ms: Vec<f64>,
    decision_ns: (u64, u64),
}

impl Run {
    /// Computes a run's measurements from the client's outcomes, the stub's records and the pods' statuses.
    pub(super) fn count(
        options: &Options,
        mode: Mode,
        first: u64,
        outcomes: &[Outcome],
        ledger: &[Value],
        statuses: &[PodStatus],
    ) -> Result<Self> {
        let window_ms = u64::try_from(options.window.as_millis())?;
        let is_measured = |unix_ms| (first..first + window_ms * u64::from(options.windows)).contains(&unix_ms);
        let (mut used, mut service_us) = (Vec::new(), BTreeMap::new());
        for record in ledger {
            service_us.insert(record["id"].as_str().unwrap_or_default(), number(record, "service_us")?);
            let tokens = number(record, "prompt_tokens")? + number(record, "completion_tokens")?;
            used.push((number(record, "arrived_unix_ms")?, tokens));
        }
        let admitted = used.iter().filter(|(at, _)| is_measured(*at)).count();
        let offered = outcomes.iter().map(|it| (it.sent_unix_ms, it.arrival.prompt + it.arrival.output)).collect();
        let [used, offered] = [used, offered].map(|it| per_interval(it, first, window_ms, options.windows as usize));
        let windows = (first..).step_by(window_ms as usize).zip(used).collect();
        let mut run = Self {
            mode,
            windows,
            offered,
            limit: options.limit,
            admitted,
            rejected: 0,
            failures: Vec::new(),
            added_ms: Vec::new(),
            rejection_ms: Vec::new(),
            wait_ms: Vec::new(),
            decision_ns: (0, 0),
        };
        for outcome in outcomes {
            match (&outcome.kind, is_measured(outcome.sent_unix_ms)) {
                (Kind::Failed(why), _) => run.failures.push(why.clone()),
                (Kind::Admitted, true) => {
                    let service = service_us
                        .get(outcome.id.as_str())
                        .context("the stub upstream has no record of an admitted request")?;
                    run.wait_ms.push(ms(outcome.queued));
                    run.added_ms.push(ms(outcome.took.saturating_sub(Duration::from_micros(*service))));
                }
                (Kind::Rejected, true) => {
                    run.rejected += 1;
                    run.rejection_ms.push(ms(outcome.took.saturating_sub(outcome.queued)));
                }
                (_, false) => {}
            }
        }
        for decisions in statuses.iter().filter_map(|status| status.decision_ns) {
            // The slowest pod is shown.
            run.decision_ns = (run.decision_ns.0.max(decisions.p50), run.decision_ns.1.max(decisions.p99));
        }
        run.added_ms.sort_by(f64::total_cmp);
        run.rejection_ms.sort_by(f64::total_cmp);
        run.wait_ms.sort_by(f64::total_cmp);
        Ok(run)
    }

    pub(super) fn admitted_max(&self) -> u64 {
        self.windows.iter().map(|(_, tokens)| *tokens).max().unwrap_or(0)
    }

    fn overshoot(&self) -> u64 {
        self.admitted_max().saturating_sub(self.limit)
    }

    fn utilization(&self) -> f64 {
        let shares = self
            .windows
            .iter()
            .zip(&self.offered)
            .map(|((_, admitted), offered)| *admitted as f64 / (*offered).min(self.limit).max(1) as f64);
        shares.sum::<f64>() / self.windows.len().max(1) as f64
    }

    fn json(&self) -> Value {
        let windows = self.windows.iter();
        let windows: Vec<Value> =
            windows.map(|(start, tokens)| json!({"start_unix_ms": start, "admitted_tokens": tokens})).collect();
        json!({
            "mode": self.mode.name(),
            "windows": windows,
            "admitted_tokens_max": self.admitted_max(),
            "overshoot_tokens": self.overshoot(),
            "utilization": rounded(self.utilization()),
            "admitted_requests": self.admitted,
            "refused_requests": self.rejected,
            "failed_requests": self.failures.len(),
            "added_latency_ms": {"p50": quantile(&self.added_ms, 50), "p99": quantile(&self.added_ms, 99)},
            "refusal_latency_ms": {"p50": quantile(&self.rejection_ms, 50), "p99": quantile(&self.rejection_ms, 99)},
            "wait_ms": {"p50": quantile(&self.wait_ms, 50), "p99": quantile(&self.wait_ms, 99)},
            "decision_ns": {"p50": self.decision_ns.0, "p99": self.decision_ns.1},
        })
    }
}

/// Both runs.
#[derive(Debug)]
pub(super) struct Report {
    replicas: u32,
    limit: u64,
    window: Duration,
    runs: Vec<Run>,
}

impl Report {
    pub(super) fn new(options: &Options, runs: Vec<Run>) -> Self {
        Self { replicas: options.replicas, limit: options.limit, window: options.window, runs }
    }

    /// Returns 0 if the shared limit was enforced and no request failed, 1 if it was exceeded, and 2 if requests
    /// failed.
    pub(super) fn exit_code(&self) -> u8 {
        let strict = self.runs.iter().find(|run| run.mode == Mode::Strict);
        match strict {
            Some(run) if run.overshoot() > 0 => 1,
            Some(run) if run.failures.is_empty() => 0,
            _ => 2,
        }
    }

    /// Returns the tokens offered in a window, on average.
    fn offered(&self) -> u64 {
        let windows: Vec<u64> = self.runs.iter().flat_map(|run| run.offered.iter().copied()).collect();
        windows.iter().sum::<u64>() / (windows.len() as u64).max(1)
    }

    /// Returns the report as JSON, for `--json`.
    pub(super) fn json(&self) -> Value {
        json!({
            "replicas": self.replicas,
            "limit_tokens": self.limit,
            "window_seconds": self.window.as_secs_f64(),
            "offered_tokens": self.offered(),
            "runs": self.runs.iter().map(Run::json).collect::<Vec<_>>(),
        })
    }

    /// Returns the report as a human-readable table.
    pub(super) fn table(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "\n{} pods, a limit of {} tokens per {:?}, and a load of {} tokens per window\n",
            self.replicas,
            self.limit,
            self.window,
            self.offered()
        );
        let row = |text: &mut String, name: &str, cell: &dyn Fn(&Run) -> String| {
            let cells: String = self.runs.iter().map(|run| format!("{:>22}", cell(run))).collect();
            let _ = writeln!(text, "{name:<34}{cells}");
        };
        row(&mut text, "", &|run| run.mode.label().to_owned());
        let count = self.runs.iter().map(|run| run.windows.len()).max().unwrap_or(0);
        for i in 0..count {
            row(&mut text, &format!("tokens used in window {}", i + 1), &|run| {
                run.windows.get(i).map_or_else(String::new, |(_, tokens)| {
                    format!("{tokens} ({:.1}%)", *tokens as f64 * 100.0 / self.limit as f64)
                })
            });
        }
        row(&mut text, "tokens over limit (worst window)", &|run| run.overshoot().to_string());
        row(&mut text, "utilization", &|run| format!("{:.1}%", run.utilization() * 100.0));
        row(&mut text, "requests admitted / rejected", &|run| format!("{} / {}", run.admitted, run.rejected));
        row(&mut text, "requests failed", &|run| run.failures.len().to_string());
        row(&mut text, "added latency p50 / p99", &|run| p50_and_p99(&run.added_ms));
        row(&mut text, "  of which queued p50 / p99", &|run| p50_and_p99(&run.wait_ms));
        row(&mut text, "rejection latency p50 / p99", &|run| p50_and_p99(&run.rejection_ms));
        row(&mut text, "limiter decision p50 / p99", &|run| {
            format!("{} / {} ns", run.decision_ns.0, run.decision_ns.1)
        });
        for run in &self.runs {
            for why in run.failures.iter().take(3) {
                let _ = writeln!(text, "{}: a request failed: {why}", run.mode.label());
            }
        }
        text
    }
}

/// Formats the p50 and p99 of sorted millisecond values as a table cell.
fn p50_and_p99(sorted: &[f64]) -> String {
    match (quantile(sorted, 50), quantile(sorted, 99)) {
        (Some(p50), Some(p99)) => format!("{p50:.2} / {p99:.2} ms"),
        _ => "-".to_owned(),
    }
}

/// Returns a numeric field of one of the stub's records.
fn number(record: &Value, name: &str) -> Result<u64> {
    record[name].as_u64().with_context(|| format!("a record of the stub upstream has no field {name}"))
}
