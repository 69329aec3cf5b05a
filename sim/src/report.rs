//! The output of a sweep: statistics as JSON or a table, and failure reports.
//!
//! Invariant: every failure report ends with the command that reproduces it.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use quotum::Mode;
use quotum::ledger::WindowKind;

use crate::fault::{Fault, Scheduled};
use crate::fleet::Outcome;
use crate::oracle::Violation;
use crate::requirements::{is_too_rare, margin_of_error, mean};
use crate::scenario::{Plan, Promise, Scenario};
use crate::trace::Line;

/// Statistics of one scenario over all its seeds.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) seeds: u64,
    pub(crate) windows: u64,
    pub(crate) overshoot_max: i64,
    pub(crate) uncovered_max: i64,
    pub(crate) violations: u64,
    efficiencies: Vec<f64>,
    components: Vec<f64>,
    wrongful: Vec<f64>,
    /// For each seed, the fraction of admissions that was judged, and that of final rejections.
    judged_admissions: Vec<f64>,
    judged_rejections: Vec<f64>,
    pub(crate) measured_over_bound: f64,
    pub(crate) simulated_seconds: f64,
    pub(crate) wall_seconds: f64,
    pub(crate) reached: BTreeMap<&'static str, u64>,
    pub(crate) hash: u64,
    /// How many seeds ran in each mode and each kind of window, and how many changed limits.
    modes: BTreeMap<&'static str, u64>,
    kinds: BTreeMap<&'static str, u64>,
    changes: u64,
    /// The largest overshoot in the modes that allow overshoot.
    allowed_max: i64,
    over_limit_max: f64,
    over_limit_sum: f64,
    over_limit_count: u64,
    /// The number of admitted requests, and a histogram of their waits in milliseconds.
    pub(crate) admitted: u64,
    pub(crate) waits: BTreeMap<u64, u64>,
    /// The seeds with a violation.
    pub(crate) failed: Vec<u64>,
    /// How many seeds missed a goal without failing, because of a list of known failures.
    pub(crate) missed_goals: u64,
}

impl Summary {
    /// Returns an empty summary whose hash of all events continues from `hash`, for resuming an interrupted sweep.
    pub(crate) fn after(hash: u64) -> Self {
        Self { hash, ..Self::default() }
    }

    /// Adds the outcome of one seed.
    pub(crate) fn add(&mut self, plan: &Plan, outcome: &Outcome, runs: u64) {
        let figures = &outcome.figures;
        self.seeds += 1;
        self.windows += figures.windows;

        if plan.mode == Mode::Strict {
            self.overshoot_max = self.overshoot_max.max(figures.overshoot_max);
        } else {
            self.allowed_max = self.allowed_max.max(figures.overshoot_max);
            self.over_limit_max = self.over_limit_max.max(figures.over_limit_max);
            self.over_limit_sum += figures.over_limit_sum;
            self.over_limit_count += figures.over_limit_count;
        }

        *self.modes.entry(plan.mode.name()).or_default() += 1;
        *self.kinds.entry(kind_of(plan)).or_default() += 1;
        let changes = |fault: &Scheduled| matches!(fault.fault, Fault::Limits { .. } | Fault::Change { .. });
        self.changes += u64::from(plan.faults.iter().any(changes));

        self.uncovered_max = self.uncovered_max.max(figures.uncovered_max);
        self.violations += u64::from(outcome.violation.is_some());
        self.efficiencies.extend(outcome.efficiency);
        self.components.extend(outcome.efficiency_of_components);
        if figures.measured_offered > 0 {
            self.wrongful.push(figures.measured_wrongful as f64 / figures.measured_offered as f64);
        }
        self.measured_over_bound = self.measured_over_bound.max(figures.measured_over_bound);
        if figures.judged_admissions > 0 {
            self.judged_admissions.push(figures.judged_admissions as f64 / figures.admitted as f64);
        }
        if figures.final_rejections > 0 {
            self.judged_rejections.push(figures.judged_rejections as f64 / figures.final_rejections as f64);
        }

        self.admitted += figures.admitted;
        for wait in &outcome.waits {
            *self.waits.entry(wait / 1_000).or_default() += 1;
        }

        self.simulated_seconds += plan.end as f64 / 1e6 * runs as f64;
        for what in &outcome.reached {
            *self.reached.entry(what).or_default() += 1;
        }
        self.hash = crate::rng::mix(self.hash ^ outcome.hash);
    }

    /// Returns the largest overshoot in mode `strict`.
    pub(crate) fn strict_over(&self) -> i64 {
        self.overshoot_max.max(0)
    }

    pub(crate) fn efficiency_mean(&self) -> Option<f64> {
        mean(&self.efficiencies)
    }

    /// Returns the minimum and maximum efficiency over the seeds.
    pub(crate) fn efficiency_range(&self) -> Option<(f64, f64)> {
        let least = self.efficiencies.iter().copied().reduce(f64::min)?;
        Some((least, self.efficiencies.iter().copied().reduce(f64::max)?))
    }

    pub(crate) fn wrongful_mean(&self) -> Option<f64> {
        mean(&self.wrongful)
    }

    /// Returns a message for each of the scenario's statistical requirements that the seeds did not meet.
    pub(crate) fn shortfalls(&self, scenario: &Scenario) -> Vec<String> {
        let requires = &scenario.requires;
        let mut shortfalls = Vec::new();

        let efficiencies = [
            ("mean efficiency", &self.efficiencies, requires.efficiency),
            ("mean efficiency of components", &self.components, requires.efficiency_of_components),
            (
                "the fraction of judged admissions",
                &self.judged_admissions,
                requires.judged.map_or(0.0, |it| it.admissions),
            ),
            (
                "the fraction of judged rejections",
                &self.judged_rejections,
                requires.judged.map_or(0.0, |it| it.rejections),
            ),
        ];
        for (what, values, least) in efficiencies {
            if let Some((mean, margin)) = mean(values).zip(margin_of_error(values))
                && mean + margin < least
            {
                shortfalls.push(format!("{what} is {mean:.4} ± {margin:.4}, but at least {least} is required"));
            }
            if least > 0.0 && is_too_rare(values.len() as u64, self.seeds, MEASURED_SEEDS) {
                shortfalls.push(format!("{what} was measured in only {} of {} seeds", values.len(), self.seeds));
            }
        }

        if let Some(most) = requires.wrongful
            && let Some((mean, margin)) = mean(&self.wrongful).zip(margin_of_error(&self.wrongful))
            && mean - margin > most
        {
            shortfalls.push(format!(
                "the rate of unnecessary rejections is {mean:.4} ± {margin:.4}, but at most {most} is allowed"
            ));
        }

        for (what, required) in requires.sometimes {
            let occurrences = self.reached.get(what).copied().unwrap_or(0);
            if is_too_rare(occurrences, self.seeds, *required) {
                let percent = required * 100.0;
                shortfalls.push(format!("{occurrences} of {} seeds reached {what:?}, but {percent}% must", self.seeds));
            }
        }
        shortfalls
    }

    /// Returns the JSON object that `--json` prints for a scenario.
    pub(crate) fn json(&self, scenario: &Scenario) -> String {
        let number = |value: Option<f64>| value.map_or("null".to_owned(), |value| format!("{value:.6}"));
        let least = self.efficiencies.iter().copied().reduce(f64::min);

        let mut text = format!("{{\"scenario\":\"{}\",\"layer\":\"{}\"", scenario.name, scenario.layer().name());
        let _ = write!(text, ",\"mode\":\"{}\"", self.mode());
        let _ = write!(
            text,
            ",\"seeds\":{},\"windows\":{},\"overshoot_tokens_max\":{},\"uncovered_tokens_max\":{},\"violations\":{}",
            self.seeds,
            self.windows,
            self.overshoot_max.max(0),
            self.uncovered_max.max(0),
            self.violations
        );
        let _ = write!(
            text,
            ",\"efficiency_mean\":{},\"efficiency_min\":{},\"efficiency_components_mean\":{},\"wrongful_refusals\":{}",
            number(mean(&self.efficiencies)),
            number(least),
            number(mean(&self.components)),
            number(mean(&self.wrongful))
        );
        let _ = write!(
            text,
            ",\"measured_over_bound_max\":{:.6},\"simulated_seconds\":{:.0},\"wall_seconds\":{:.2}",
            self.measured_over_bound, self.simulated_seconds, self.wall_seconds
        );
        let _ = write!(text, ",\"missed_goals\":{}", self.missed_goals);
        let _ = write!(text, ",\"judged_admissions\":{}", number(mean(&self.judged_admissions)));
        let _ = write!(text, ",\"judged_rejections\":{}", number(mean(&self.judged_rejections)));

        let counts = |counts: &BTreeMap<&str, u64>| {
            let each: Vec<String> = counts.iter().map(|(name, count)| format!("\"{name}\":{count}")).collect();
            format!("{{{}}}", each.join(","))
        };
        let _ = write!(
            text,
            ",\"modes\":{},\"kinds\":{},\"limit_changes\":{},\"allowed_over_max\":{},\"over_limit_max\":{:.6},\"over_limit_mean\":{:.6}}}",
            counts(&self.modes),
            counts(&self.kinds),
            self.changes,
            self.allowed_max.max(0),
            self.over_limit_max,
            self.over_limit_mean()
        );
        text
    }

    /// Returns the mode that most seeds ran in. Whichever that is, the JSON field `overshoot_tokens_max` covers only
    /// the `strict` seeds.
    fn mode(&self) -> &'static str {
        self.modes.iter().max_by_key(|(_, count)| **count).map_or("strict", |(name, _)| name)
    }

    fn over_limit_mean(&self) -> f64 {
        self.over_limit_sum / self.over_limit_count.max(1) as f64
    }

    /// Returns a line for each allowance and check of budgets and slots, with the number of seeds in which it applied,
    /// and one with the fractions of requests that were judged.
    pub(crate) fn case_lines(&self) -> impl Iterator<Item = String> + '_ {
        let cases = self.reached.iter().filter(|(what, _)| what.starts_with("budget:") || what.starts_with("slots:"));
        let judged = mean(&self.judged_admissions).map(|admissions| {
            let rejections = mean(&self.judged_rejections).unwrap_or(0.0);
            format!(
                "{:>27} {:.1}% of admissions, {:.1}% of final rejections",
                "judged",
                admissions * 100.0,
                rejections * 100.0
            )
        });
        cases.map(|(what, seeds)| format!("{seeds:>27} seeds  {what}")).chain(judged)
    }

    /// Returns a human-readable summary line.
    pub(crate) fn line(&self, scenario: &Scenario) -> String {
        let number = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.4}"));
        format!(
            "{:<20} {:>6} seeds {:>8} windows  overshoot {:>6}  permitted overshoot {:>6} (max {:.3} x limit, \
             mean {:.4})  over by usage {:>7}  violations {:>3}  efficiency {:>6} (min {:>6})  per partition \
             {:>6}  unnecessary rejections {:>6}  overshoot/bound {:.3}  {:.0} s simulated in {:.1} s",
            scenario.name,
            self.seeds,
            self.windows,
            self.overshoot_max.max(0),
            self.allowed_max.max(0),
            self.over_limit_max,
            self.over_limit_mean(),
            self.uncovered_max.max(0),
            self.violations,
            number(mean(&self.efficiencies)),
            number(self.efficiencies.iter().copied().reduce(f64::min)),
            number(mean(&self.components)),
            number(mean(&self.wrongful)),
            self.measured_over_bound,
            self.simulated_seconds,
            self.wall_seconds
        )
    }
}

/// Returns the report of one failure: the violation, the faults that cause it, each replica's events around that time,
/// and the command that reproduces it.
pub(crate) fn failure(
    scenario: &Scenario,
    plan: &Plan,
    shrunk: &Plan,
    violation: &Violation,
    lines: &[Line],
) -> String {
    let mut text = String::new();
    let _ = writeln!(text, "VIOLATED: {} at {:.6} s", violation.invariant, violation.at as f64 / 1e6);
    let _ = writeln!(text, "  {}", violation.text);
    if let Promise::Bounded { broken, .. } = plan.promise {
        let _ = writeln!(text, "  condition broken in this scenario: {broken}");
    }

    let quotas: Vec<String> = plan.quotas.iter().map(ToString::to_string).collect();
    let _ = writeln!(text, "  {} replicas, {}, {}, seed {}", plan.slots, quotas.join(" and "), plan.mode, plan.seed);

    let _ = writeln!(text, "FAULTS: {} of {} are enough to reproduce it", shrunk.faults.len(), plan.faults.len());
    for scheduled in &shrunk.faults {
        let at = scheduled.at as f64 / 1e6;
        let until = scheduled.until as f64 / 1e6;
        let _ = writeln!(text, "  {at:>10.6} .. {until:>10.6}  {:?}", scheduled.fault);
    }

    let near: Vec<&Line> = lines
        .iter()
        .filter(|line| line.at + CONTEXT >= violation.at && line.at <= violation.at + CONTEXT / 10)
        .collect();
    let mut replicas: Vec<Option<usize>> = near.iter().map(|line| line.replica).collect();
    replicas.sort_unstable();
    replicas.dedup();

    for replica in replicas {
        let name = replica.map_or("ENVIRONMENT".to_owned(), |replica| format!("REPLICA {replica}"));
        let _ = writeln!(text, "{name}");
        let own: Vec<&&Line> = near.iter().filter(|line| line.replica == replica).collect();
        for line in own.iter().skip(own.len().saturating_sub(MAX_LINES)) {
            let _ = writeln!(text, "  {:>10.6}  {}", line.at as f64 / 1e6, line.text);
        }
    }

    let _ = writeln!(text, "{}", replay_command(scenario, plan.seed));
    text
}

/// Returns the plan's first window kind that is not fixed, or `fixed` if there is none.
fn kind_of(plan: &Plan) -> &'static str {
    let mut kinds = plan.quotas.iter().map(|quota| match quota.kind() {
        WindowKind::Fixed => "fixed",
        WindowKind::Sliding { .. } => "sliding",
        WindowKind::Bucket { .. } => "bucket",
        _ => "day",
    });
    kinds.find(|kind| *kind != "fixed").unwrap_or("fixed")
}

/// Returns the command that repeats a seed.
pub(crate) fn replay_command(scenario: &Scenario, seed: u64) -> String {
    format!("cargo sim replay --scenario {} --seed {seed}", scenario.name)
}

/// The fraction of its seeds in which a scenario with a required efficiency must measure it. Some scenarios give half
/// of their seeds faults instead.
const MEASURED_SEEDS: f64 = 0.4;

/// How much simulated time before a violation the failure report shows events for.
const CONTEXT: crate::Micros = 1_500_000;
const MAX_LINES: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    fn shortfalls(name: &str, summary: &Summary) -> Vec<String> {
        summary.shortfalls(crate::catalogue::scenario(name).expect("it exists"))
    }

    #[test]
    fn coverage_is_required_only_of_enough_seeds() {
        let missed = |seeds| shortfalls("fair-share", &Summary { seeds, ..Summary::default() });
        assert_eq!(missed(9), [""; 0]);
        assert_eq!(missed(10), ["0 of 10 seeds reached \"gave up\", but 50% must"]);
    }

    #[test]
    fn low_mean_fails_once_chance_cannot_explain_it() {
        let missed = |pairs: usize| {
            let efficiencies = [0.9, 1.0].repeat(pairs);
            shortfalls("tight", &Summary { seeds: 2 * pairs as u64, efficiencies, ..Summary::default() }).len()
        };
        assert_eq!([5, 50].map(missed), [0, 1]);
    }

    #[test]
    fn efficiency_that_is_never_measured_fails() {
        assert_eq!(shortfalls("tight", &Summary { seeds: 20, ..Summary::default() }).len(), 1);
    }
}
