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

/// The length of the longest bar in the chart, in columns.
const BAR_WIDTH: u64 = 48;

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
    /// The percentiles of the time that a limiter's decision took.
    decision_p50_ns: u64,
    decision_p99_ns: u64,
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

        let mut used = Vec::new();
        let mut service_us = BTreeMap::new();
        for record in ledger {
            service_us.insert(record["id"].as_str().unwrap_or_default(), number(record, "service_us")?);
            let tokens = number(record, "prompt_tokens")? + number(record, "completion_tokens")?;
            used.push((number(record, "arrived_unix_ms")?, tokens));
        }

        let admitted = used.iter().filter(|(at, _)| is_measured(*at)).count();
        let offered =
            outcomes.iter().map(|outcome| (outcome.sent_unix_ms, outcome.arrival.prompt + outcome.arrival.output));
        let used = per_interval(used, first, window_ms, options.windows as usize);
        let offered = per_interval(offered, first, window_ms, options.windows as usize);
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
            decision_p50_ns: 0,
            decision_p99_ns: 0,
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
            run.decision_p50_ns = run.decision_p50_ns.max(decisions.p50);
            run.decision_p99_ns = run.decision_p99_ns.max(decisions.p99);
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

    /// Returns the mean ratio of a window's usage to what it could have used: the offered load, up to the limit.
    fn utilization(&self) -> f64 {
        let shares = self.windows.iter().zip(&self.offered).map(|((_, admitted), offered)| {
            let possible = (*offered).min(self.limit).max(1);
            *admitted as f64 / possible as f64
        });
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
            "decision_ns": {"p50": self.decision_p50_ns, "p99": self.decision_p99_ns},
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

    /// Returns the report as a table, followed by its result. Timings are left out unless the build `is_optimised`.
    pub(super) fn text(&self, is_optimised: bool) -> String {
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

        let note = if is_optimised {
            row(&mut text, "added latency p50 / p99", &|run| p50_and_p99(&run.added_ms));
            row(&mut text, "  of which queued p50 / p99", &|run| p50_and_p99(&run.wait_ms));
            row(&mut text, "rejection latency p50 / p99", &|run| p50_and_p99(&run.rejection_ms));
            row(&mut text, "limiter decision p50 / p99", &|run| {
                format!("{} / {} ns", run.decision_p50_ns, run.decision_p99_ns)
            });
            "The added latency includes that queueing. For the overhead, run: quotum help choosing"
        } else {
            "This build is not optimised, so it shows no timings. For those, run: cargo run --release -- demo"
        };

        for run in &self.runs {
            for why in run.failures.iter().take(3) {
                let _ = writeln!(text, "{}: a request failed: {why}", run.mode.label());
            }
        }

        let verdict = match self.exit_code() {
            0 => "With quotum, the pods together stayed within the limit.",
            1 => "The limit was exceeded with quotum.",
            _ => "The limit held with quotum, but requests failed.",
        };
        format!(
            "{text}\nUnder overload, requests queue for quota and the excess is rejected.\n{note}\n\n{}\n{verdict}",
            self.chart()
        )
    }

    /// Draws each run's busiest window as a bar, which a line crosses at the limit.
    fn chart(&self) -> String {
        let longest = self.runs.iter().map(Run::admitted_max).fold(self.limit, u64::max);
        let columns = |tokens: u64| (tokens * BAR_WIDTH).div_ceil(longest) as usize;
        let limit = columns(self.limit);

        let bars = self.runs.iter().map(|run| {
            let within = "#".repeat(columns(run.admitted_max().min(self.limit)));
            let above = "#".repeat(columns(run.overshoot()));
            let percent = run.admitted_max() as f64 * 100.0 / self.limit as f64;
            format!("{:<16}{within:<limit$}|{above} {percent:.1}%\n", run.mode.label())
        });

        format!("{:<16}{:limit$}| the limit\n{}", "busiest window", "", String::from_iter(bars))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn report(with_quotum: u64) -> Report {
        let run = |mode, tokens| Run {
            mode,
            windows: vec![(0, 1), (1_000, tokens)],
            offered: vec![5_000; 2],
            limit: 1_000,
            admitted: 1,
            rejected: 1,
            failures: Vec::new(),
            added_ms: vec![200.0],
            rejection_ms: vec![1.0],
            wait_ms: vec![199.0],
            decision_p50_ns: 10,
            decision_p99_ns: 20,
        };
        let runs = vec![run(Mode::Isolated, 3_000), run(Mode::Strict, with_quotum)];
        Report { replicas: 3, limit: 1_000, window: Duration::from_secs(1), runs }
    }

    #[test]
    fn report_ends_with_two_bars_against_the_limit() {
        let end = "
busiest window                  | the limit
per-pod limits  ################|################################ 300.0%
with quotum     ########        | 50.0%

With quotum, the pods together stayed within the limit.";
        assert!(report(500).text(true).ends_with(end), "{}", report(500).text(true));
        assert!(report(1_001).text(true).ends_with("#|# 100.1%\n\nThe limit was exceeded with quotum."));
    }

    #[test]
    fn only_an_optimised_build_shows_timings() {
        for is_optimised in [false, true] {
            let text = report(1_000).text(is_optimised);
            assert_eq!([text.contains(" ms"), text.contains(" ns"), !text.contains("--release")], [is_optimised; 3]);
        }
    }
}
