//! Both kinds of error, from what the client sent and what the stub counted.
//!
//! A rejection is needless if the request could be added to everything that was admitted, earlier or later, without
//! breaking the rule. So a gateway that uses its whole limit has none, whichever requests it prefers. If the provider
//! holds `max_tokens` until a response ends, the holds of all these requests must fit too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quotum::layer::parts::Counting;
use quotum::stub::Record;
use serde::Serialize;

use super::counting::{counted, held};
use super::options::{self, Options};
use super::rule::{Rule, STEPS, max};
use crate::load::arrivals::Tokens;
use crate::load::figures::{ms, per_interval, quantile, rounded};
use crate::load::{Kind, Outcome};

/// A request that takes longer to reach the stub counts as delayed.
const DELAY_MS: u64 = 1_000;

/// Separates a request's id from the number of its repetition.
pub(super) const RETRY: &str = "retry";

/// The requests of one workload, with their responses.
pub(super) struct Run {
    pub(super) name: &'static str,
    pub(super) start_ms: u64,
    pub(super) windows: u32,
    pub(super) outcomes: Vec<Outcome>,
    /// The result of the `retry-after` check, such as `true` or `too short`.
    pub(super) retry_after: Option<&'static str>,
}

impl Run {
    /// Returns how late the requests were sent, as the 99th percentile in milliseconds.
    pub(super) fn lag_ms(&self) -> f64 {
        let lag =
            |outcome: &Outcome| outcome.sent_unix_ms.saturating_sub(self.start_ms) as f64 - ms(outcome.arrival.at);
        let mut lags: Vec<f64> = self.outcomes.iter().map(lag).collect();
        lags.sort_by(f64::total_cmp);
        quantile(&lags, 99).unwrap_or(0.0)
    }
}

/// The result of one workload. Its fields are those of `--json`.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) workload: &'static str,
    pub(super) requests: usize,
    pub(super) rejected: usize,
    pub(super) failed: usize,
    /// The highest usage, divided by what the rule allows.
    pub(super) peak: f64,
    /// The usage in each window of the clock, divided by the limit.
    windows: Vec<f64>,
    pub(super) needlessly_rejected: usize,
    pub(super) needlessly_delayed: usize,
    /// The tokens of needless rejections, as a fraction of all that could have been served.
    pub(super) wasted: f64,
    pub(super) retry_after: Option<&'static str>,
    pub(super) is_exceeded: bool,
    pub(super) is_too_strict: bool,
    #[serde(skip)]
    pub(super) steps: Range<usize>,
}

/// One request's part of the limit, if it arrives at the first of `steps`.
struct Demand {
    size: f64,
    /// The part that the provider reserves beyond `size` while the request is in flight.
    hold: f64,
    /// The steps in which it is in flight.
    steps: Range<usize>,
}

/// The usage and the holds at each step, to which requests are added on trial.
struct Schedule {
    usage: Vec<f64>,
    held: Vec<f64>,
}

impl Schedule {
    fn fits(&self, demand: &Demand, rule: &Rule, scale: f64) -> bool {
        let held = |step: usize| self.held[step] + if step < demand.steps.end { demand.hold } else { 0.0 };
        rule.room(&self.usage, held, demand.steps.start, scale) >= demand.size
    }

    fn add(&mut self, demand: &Demand) {
        self.usage[demand.steps.start] += demand.size;
        for held in &mut self.held[demand.steps.clone()] {
            *held += demand.hold;
        }
    }

    fn remove(&mut self, demand: &Demand) {
        self.add(&Demand { size: -demand.size, hold: -demand.hold, steps: demand.steps.clone() });
    }
}

/// The needless rejections of one workload.
struct Needless {
    count: usize,
    /// Their tokens, as a fraction of all that could have been served.
    wasted: f64,
}

/// A rule under which the gateway does not pass.
struct Candidate {
    rule: Rule,
    findings: Vec<Finding>,
    /// The number of workloads that exceed the rule.
    exceeded: usize,
    /// How badly the rule explains the rejections. Lower is better.
    misfit: f64,
}

pub(super) struct Judge<'a> {
    options: &'a Options,
    runs: &'a [Run],
    /// The start of the clock's window in which the first request arrived.
    origin_ms: u64,
    pub(super) usage: Vec<f64>,
    counting: Counting,
    /// The part of the limit that the provider reserves for requests in flight at each step, beyond their usage.
    held: Vec<f64>,
    /// When each request first reached the stub.
    arrivals: BTreeMap<&'a str, u64>,
}

impl<'a> Judge<'a> {
    pub(super) fn new(options: &'a Options, runs: &'a [Run], records: &'a [Record], time: Range<u64>) -> Self {
        let origin_ms = time.start - time.start % options.window_ms();
        // Reversed, so that the map keeps the first arrival of a request that the gateway sent more than once.
        let arrivals = records.iter().rev().map(|record| (&*record.id, record.arrived_unix_ms)).collect();
        let counting = options.counting();
        let mut judge = Self { options, runs, origin_ms, usage: Vec::new(), counting, held: Vec::new(), arrivals };

        let outcomes = runs.iter().flat_map(|run| &run.outcomes);
        let sent: BTreeMap<_, _> = outcomes.map(|outcome| (&*outcome.id, outcome.arrival)).collect();
        let planned =
            |record: &Record| record.id.split(RETRY).next().and_then(|id| sent.get(id)).copied().unwrap_or_default();
        let tokens = |record: &Record| Tokens {
            prompt: record.prompt_tokens,
            output: record.completion_tokens.unwrap_or(0),
            max_tokens: planned(record).max_tokens,
        };

        let steps = (time.end.saturating_sub(origin_ms) / options.window_ms() + 1) as usize * STEPS;
        let counts = records.iter().map(|record| (record.arrived_unix_ms, counted(counting, tokens(record))));
        judge.usage = judge.per_step(counts, steps);

        judge.held = vec![0.0; steps];
        for record in records {
            let ended = record.arrived_unix_ms + planned(record).service.as_millis() as u64;
            for step in judge.step(record.arrived_unix_ms)..=judge.step(ended) {
                judge.held[step] += held(counting, tokens(record)) as f64 / options.limit as f64;
            }
        }

        judge
    }

    fn per_step(&self, tokens: impl Iterator<Item = (u64, u64)>, steps: usize) -> Vec<f64> {
        let sums = per_interval(tokens, self.origin_ms, self.options.window_ms() / STEPS as u64, steps);
        sums.into_iter().map(|sum| sum as f64 / self.options.limit as f64).collect()
    }

    fn step(&self, unix_ms: u64) -> usize {
        let step = unix_ms.saturating_sub(self.origin_ms) * STEPS as u64 / self.options.window_ms();
        (step as usize).min(self.usage.len() - 1)
    }

    /// Returns a rule under which the gateway passes, or else one that it never exceeds. If it exceeds all, returns the
    /// kind of window that the fewest workloads exceed.
    pub(super) fn verdict(&self) -> (Rule, Vec<Finding>) {
        let mut candidates = Vec::new();
        for (rank, rule) in self.rules().into_iter().enumerate() {
            let findings: Vec<Finding> = (0..self.runs.len()).map(|run| self.finding(&rule, run)).collect();
            let exceeded = findings.iter().filter(|finding| finding.is_exceeded).count();
            if exceeded == 0 && !findings.iter().any(|finding| finding.is_too_strict) {
                return (rule, findings);
            }

            // A gateway with the wrong amount still follows its rule, at the amount of its peak.
            let unexplained =
                |(run, finding): (&Run, &Finding)| self.needless(&rule, run, &finding.steps, finding.peak).wasted;
            let misfit = self.runs.iter().zip(&findings).map(unexplained).sum::<f64>() / self.runs.len() as f64;
            // Another rule must be clearly better than the first, because one of so many is a little better by chance.
            let handicap = if rank == 0 { 0.0 } else { 0.1 };
            candidates.push(Candidate { rule, findings, exceeded, misfit: misfit + handicap });
        }

        candidates.sort_by(|one, other| {
            (one.exceeded > 0).cmp(&(other.exceeded > 0)).then(one.misfit.total_cmp(&other.misfit))
        });
        // Keep only the best candidate of each kind of window.
        let mut kinds = BTreeSet::new();
        candidates.retain(|candidate| kinds.insert(candidate.rule.name()));

        match candidates.into_iter().min_by_key(|candidate| candidate.exceeded) {
            Some(Candidate { rule, findings, .. }) => (rule, findings),
            None => (Rule::Sliding, Vec::new()),
        }
    }

    /// Returns the rules that `--kind` allows, in order of preference. Fixed windows are tried at several offsets.
    fn rules(&self) -> Vec<Rule> {
        use options::Kind::{Auto, Bucket, Fixed, Sliding};

        let Options { kind, burst, limit, .. } = self.options;
        let steps = self.usage.len();
        let rejected = self.runs.iter().flat_map(|run| &run.outcomes).filter(|outcome| outcome.kind == Kind::Rejected);
        let requests = self.arrivals.values().copied().chain(rejected.map(|outcome| outcome.sent_unix_ms));

        let mut rules = vec![
            (Fixed, Rule::periodic(0, steps)),
            (Sliding, Rule::Sliding),
            (Bucket, Rule::Bucket(burst.unwrap_or(*limit) as f64 / *limit as f64)),
            (Fixed, Rule::started_by_requests(requests.map(|at| self.step(at)).collect())),
        ];
        // In a single window of load, a boundary in the middle would excuse twice the limit.
        if self.runs.iter().any(|run| run.windows > 1) {
            rules.extend((1..STEPS).map(|offset| (Fixed, Rule::periodic(offset, steps))));
        }

        rules.into_iter().filter(|(own, _)| *kind == Auto || kind == own).map(|(_, rule)| rule).collect()
    }

    fn finding(&self, rule: &Rule, number: usize) -> Finding {
        let run = &self.runs[number];
        let requests = run.outcomes.len();
        let tolerance = f64::from(self.options.tolerance) / 100.0;
        let end = self.runs.get(number + 1).map_or(self.usage.len(), |next| self.step(next.start_ms));
        let steps = self.step(run.start_ms)..end;

        let peak_of = |usage: &[f64]| {
            let used_steps = steps.clone().filter(|step| usage[*step] > 0.0);
            max(used_steps.map(|step| rule.level(usage, step)))
        };
        let peak = peak_of(&self.usage);
        let Needless { count: needlessly_rejected, wasted } = self.needless(rule, run, &steps, 1.0);

        let counts =
            run.outcomes.iter().map(|outcome| (outcome.sent_unix_ms, counted(self.counting, outcome.arrival.tokens())));
        let offered = self.per_step(counts, end);
        let needlessly_delayed = self.delayed(rule, run);
        // Under overload a gateway cannot know what will fit until responses end, so it may queue.
        let is_slow = needlessly_delayed as f64 > tolerance * requests as f64 && peak_of(&offered) <= 1.0;

        let windows = self.usage[steps.clone()].chunks(STEPS).take(run.windows as usize);
        Finding {
            workload: run.name,
            requests,
            rejected: run.outcomes.iter().filter(|outcome| outcome.kind == Kind::Rejected).count(),
            failed: run.outcomes.iter().filter(|outcome| matches!(outcome.kind, Kind::Failed(_))).count(),
            peak: rounded(peak),
            windows: windows.map(|usage| rounded(usage.iter().sum())).collect(),
            needlessly_rejected,
            needlessly_delayed,
            wasted: rounded(wasted),
            retry_after: run.retry_after,
            is_exceeded: rounded(peak) > 1.0 + tolerance,
            is_too_strict: wasted > tolerance || is_slow,
            steps,
        }
    }

    fn demand(&self, outcome: &Outcome, arrived_ms: u64) -> Demand {
        let tokens = outcome.arrival.tokens();
        let limit = self.options.limit as f64;
        let ended_ms = arrived_ms + outcome.arrival.service.as_millis() as u64;

        Demand {
            size: counted(self.counting, tokens) as f64 / limit,
            hold: held(self.counting, tokens) as f64 / limit,
            steps: self.step(arrived_ms)..self.step(ended_ms) + 1,
        }
    }

    fn schedule(&self) -> Schedule {
        Schedule { usage: self.usage.clone(), held: self.held.clone() }
    }

    /// Returns the needless rejections under `scale` times the limit.
    fn needless(&self, rule: &Rule, run: &Run, steps: &Range<usize>, scale: f64) -> Needless {
        let mut schedule = self.schedule();
        let mut count = 0;
        let mut wasted = 0.0;

        for outcome in run.outcomes.iter().filter(|outcome| outcome.kind == Kind::Rejected) {
            let demand = self.demand(outcome, outcome.sent_unix_ms);
            if schedule.fits(&demand, rule, scale) {
                schedule.add(&demand);
                count += 1;
                wasted += demand.size;
            }
        }

        let servable = schedule.usage[steps.clone()].iter().sum::<f64>();
        Needless { count, wasted: wasted / servable.max(f64::MIN_POSITIVE) }
    }

    /// Counts the delayed requests that would have fitted when they were sent.
    fn delayed(&self, rule: &Rule, run: &Run) -> usize {
        let mut schedule = self.schedule();
        let mut count = 0;

        for outcome in &run.outcomes {
            let Some(arrived) = self.arrivals.get(&*outcome.id).filter(|at| **at > outcome.sent_unix_ms + DELAY_MS)
            else {
                continue;
            };

            let on_time = self.demand(outcome, outcome.sent_unix_ms);
            let late = self.demand(outcome, *arrived);
            schedule.remove(&late);
            let fits = schedule.fits(&on_time, rule, 1.0);
            schedule.add(if fits { &on_time } else { &late });
            count += usize::from(fits);
        }

        count
    }
}
