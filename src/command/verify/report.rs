//! The verdict as a table, as JSON and as a chart.

use serde_json::{Value, json};

use super::judge::{Finding, Judge, Run};
use super::options::Options;
use super::rule::{Rule, STEPS, max};
use crate::load::Kind;
use crate::load::figures::ms;
use quotum::pod::commands::table::format_table;

pub(super) struct Report<'a> {
    options: &'a Options,
    rule: Rule,
    pub(super) findings: Vec<Finding>,
    levels: Vec<f64>,
    /// Why the figures allow no verdict.
    doubt: Option<String>,
}

pub(super) struct Verdict {
    pub(super) exit_code: u8,
    /// Its name in JSON.
    pub(super) name: &'static str,
    message: String,
}

impl<'a> Report<'a> {
    pub(super) fn new(options: &'a Options, runs: &[Run], judge: &Judge<'_>) -> Self {
        let (rule, findings) = judge.verdict();
        let levels = (0..judge.usage.len()).map(|step| rule.level(&judge.usage, step)).collect();

        let lag = max(runs.iter().map(Run::lag_ms));
        let busy = (lag > ms(options.window / 50).max(250.0))
            .then(|| format!("this machine is too busy. Requests were sent {lag:.0} ms late."));

        let failures = runs
            .iter()
            .zip(&findings)
            .filter(|(_, finding)| finding.failed * 100 > finding.requests * usize::from(options.tolerance));
        let failure = failures.flat_map(|(run, _)| &run.outcomes).find_map(|outcome| match &outcome.kind {
            Kind::Failed(why) => Some(format!("too many requests failed, the first with {why}")),
            _ => None,
        });

        // Failures can hide an excess, but cannot cause one.
        let is_exceeded = findings.iter().any(|finding| finding.is_exceeded);
        let doubt = if is_exceeded { busy } else { busy.or(failure) };
        Self { options, rule, findings, levels, doubt }
    }

    pub(super) fn verdict(&self) -> Verdict {
        let peak = max(self.findings.iter().map(|finding| finding.peak));
        let verdict = |exit_code, name, message| Verdict { exit_code, name, message };

        if let Some(doubt) = &self.doubt {
            verdict(2, "none", format!("NO VERDICT: {doubt}"))
        } else if self.findings.iter().any(|finding| finding.is_exceeded) {
            verdict(1, "exceeded", format!("FAIL: the upstream received up to {peak:.2} times the limit."))
        } else if self.findings.iter().any(|finding| finding.is_too_strict) {
            verdict(1, "too_strict", "FAIL: the limit holds, but traffic that fits is rejected or delayed.".into())
        } else if self.findings.iter().all(|finding| finding.rejected == 0) {
            let percent = peak * 100.0;
            verdict(0, "pass", format!("PASS: nothing was rejected, and usage reached {percent:.0}% of the limit."))
        } else {
            verdict(0, "pass", "PASS: the limit holds, and traffic that fits is served.".into())
        }
    }

    fn title(&self) -> String {
        let Options { limit, window, provider, .. } = self.options;
        let counted = if provider == "none" { String::new() } else { format!(" as {provider} counts them") };
        format!("{limit} tokens per {window:?}{counted}, judged as a {}", self.rule.name())
    }

    pub(super) fn json(&self) -> Value {
        let Verdict { name: verdict, message, .. } = self.verdict();
        let Options { limit, window, .. } = self.options;
        json!({"version": 1, "verdict": verdict, "message": message, "limit_tokens": limit, "rule": self.rule.name(),
               "window_seconds": window.as_secs(), "provider": self.options.provider, "workloads": self.findings})
    }

    pub(super) fn table(&self) -> String {
        let names = ["WORKLOAD", "SENT", "FAILED", "PEAK", "REJECTED*", "DELAYED*", "WASTED", "RETRY-AFTER", "RESULT"];
        let percent = |share: f64| format!("{:.0}%", share * 100.0);

        let rows = self.findings.iter().map(|finding| {
            let result = if self.doubt.is_some() {
                "-"
            } else if finding.is_exceeded {
                "exceeded"
            } else if finding.is_too_strict {
                "too strict"
            } else {
                "ok"
            };

            [
                finding.workload.into(),
                finding.requests.to_string(),
                finding.failed.to_string(),
                percent(finding.peak),
                finding.needlessly_rejected.to_string(),
                finding.needlessly_delayed.to_string(),
                percent(finding.wasted),
                finding.retry_after.unwrap_or("-").into(),
                result.into(),
            ]
        });

        let table = format_table(&Vec::from_iter([names.map(String::from)].into_iter().chain(rows)), 1..7);
        format!("\n{}\n\n{table}\n* although they fit\n\n{}", self.title(), self.verdict().message)
    }

    /// Returns an SVG chart. It has no text from the user or the gateway.
    pub(super) fn chart(&self) -> String {
        let first = self.findings.first().map_or(0, |finding| finding.steps.start);
        let top = (max(self.levels.iter().copied()) * 1.1).max(1.25);
        let x = |step: usize| 60 + 760 * (step - first) / (self.levels.len() - first);
        let y = |level: f64| (280.0 - 220.0 * level / top).round();
        let text = |x, y, anchor, text: &str| format!("<text x='{x}' y='{y}' text-anchor='{anchor}'>{text}</text>\n");

        let mut marks = text(60, 24.0, "start", &format!("Usage at the upstream: {}", self.title()));
        for level in (0..=(top * 2.0) as usize).step_by(1 + top as usize / 5).map(|half| half as f64 / 2.0) {
            marks += &format!("<path d='M60 {}H820' stroke='#ddd'/>", y(level));
            marks += &text(52, y(level) + 4.0, "end", &format!("{}%", level * 100.0));
        }

        for step in (first..=self.levels.len()).step_by(STEPS * self.levels.len().div_ceil(14 * STEPS)) {
            let elapsed = self.options.window * ((step - first) / STEPS) as u32;
            marks += &text(x(step), 300.0, "middle", &format!("{}s", elapsed.as_secs_f64()));
        }

        marks.extend(self.findings.iter().map(|finding| text(x(finding.steps.start), 52.0, "start", finding.workload)));
        marks += &text(826, y(1.0) + 4.0, "start", "limit");

        let points: String =
            (first..self.levels.len()).map(|step| format!(" {},{}", x(step), y(self.levels[step]))).collect();
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 870 315' font-family='sans-serif' font-size='13'>\n\
             <rect width='870' height='315' fill='white'/>\n{marks}\
             <polygon points='60,280{points} 820,280' fill='#0969da' fill-opacity='0.25' stroke='#0969da'/>\n\
             <path d='M60 {}H820' stroke='#cf222e' stroke-width='2' stroke-dasharray='6 4'/>\n</svg>\n",
            y(1.0)
        )
    }
}
