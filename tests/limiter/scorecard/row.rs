//! One row of the scorecard: a workload, the fleet that gets it, and the score of a run.

use std::time::Duration;

use quotum::layer::parts::{Overruns, Profile, paired_bucket};
use quotum::layer::{Reserve, Tokenizer};
use quotum::{Policy, Quota};

use super::provider::{Level, WINDOW_MS, counted, held};
use super::workloads::{MEASURED, Traffic, Workload};
use crate::fleet::keys::Key;
use crate::fleet::requests::{Request, Rng};
use crate::fleet::responses::Reply;
use crate::fleet::simulation::{Decision, Latency, MINUTE, Simulation};

#[derive(Clone, Copy)]
pub(super) struct Row {
    pub(super) workload: Workload,
    pub(super) limit: u64,
    pub(super) pods: usize,
    pub(super) provider: &'static Profile,
    pub(super) tokenizer: Tokenizer,
    pub(super) is_sliding: bool,
    /// Whether the limit counts only output tokens.
    pub(super) is_of_output: bool,
    /// Whether its traffic looks like that of the previous row until responses end.
    pub(super) is_twin: bool,
    /// Whether the limit is that of the key which sends all requests. The deployment then has plenty.
    pub(super) is_of_key: bool,
    pub(super) overruns: Overruns,
    /// If false, requests wait only for quota from peers, as in a tower layer without `burst_wait`.
    pub(super) waits: bool,
    /// The deployment's `wait`, if it is set. The ideal limiter then queues as long.
    pub(super) wait: Option<Duration>,
    pub(super) latency: Latency,
}

/// The result of one run, as the provider and the clients see it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Score {
    /// The highest usage, as a multiple of the limit.
    pub(super) fullest: f64,
    /// The same after the first two minutes.
    pub(super) later: f64,
    /// The fraction of an ideal limiter's tokens that was not served. Usage above the limit does not make up for it.
    pub(super) wasted: f64,
    /// The 95th percentile of the admitted requests' waits, in seconds.
    pub(super) wait: f64,
}

impl Row {
    pub(super) fn of(workload: Workload) -> Self {
        let latency = |request: &Request| 500.0 + (20.0 * request.output).min(14_000.0 + 6.0 * request.output);
        Self {
            workload,
            limit: workload.limit,
            pods: 3,
            provider: Profile::none(),
            tokenizer: Tokenizer::Bytes,
            is_sliding: false,
            is_of_output: false,
            is_twin: false,
            is_of_key: false,
            overruns: Overruns::Prevent,
            waits: true,
            wait: None,
            latency,
        }
    }

    /// Returns the limit, and the settings that differ from those of [`Row::of`].
    pub(super) fn setup(&self) -> String {
        let parts = [
            Some(format!("{}k{}", self.limit / 1_000, if self.is_of_output { " output" } else { "" })),
            (self.pods != 3).then(|| format!("{} pod{}", self.pods, if self.pods == 1 { "" } else { "s" })),
            (self.provider != Profile::none()).then(|| format!("`{}`", self.provider.name)),
            (self.tokenizer != Tokenizer::Bytes).then(|| "tokenizer".to_owned()),
            self.is_of_key.then(|| "a key's".to_owned()),
            (self.overruns == Overruns::Repay).then(|| "`repay`".to_owned()),
            self.is_sliding.then(|| "sliding".to_owned()),
            self.wait.map(|wait| format!("`wait: {wait:?}`")),
            (!self.waits).then(|| "no waiting".to_owned()),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    fn quota(&self) -> Quota {
        let quota =
            if self.is_of_output { Quota::output_tokens(self.limit) } else { Quota::tokens(self.limit) }.per_minute();
        match self {
            Self { is_sliding: true, .. } => quota.sliding(),
            Self { is_of_key: true, .. } => quota,
            _ => self.provider.with_default_kind(quota),
        }
    }

    fn cost(&self, request: &Request, reply: Reply) -> f64 {
        let tokens =
            if self.is_of_output { reply.usage(request).completion } else { counted(self.provider, request, reply) };
        tokens as f64 / self.limit as f64
    }

    pub(super) fn run(&self, reserve: Reserve, seed: u64) -> Score {
        let (decisions, start) = self.decisions(reserve, seed);
        self.score(decisions, start)
    }

    /// Runs the workload. Returns every decision, and the time at which the measurement begins.
    pub(super) fn decisions(&self, reserve: Reserve, seed: u64) -> (Vec<Decision>, u64) {
        let cost = |request: &Request, reply| self.cost(request, reply);
        let mut traffic = Traffic { rng: Rng(seed), cost: &cost, reply: Reply::Whole, arrivals: Vec::new() };
        (self.workload.traffic)(&mut traffic);
        let Traffic { mut rng, mut arrivals, .. } = traffic;
        arrivals.sort_by(|a, b| a.0.total_cmp(&b.0));

        let quota = if self.is_of_key { Quota::tokens(1_000 * self.limit).per_minute() } else { self.quota() };
        let mut simulation = Simulation::with(self.pods, quota, self.tokenizer, self.latency, |fleet| {
            fleet.second_quota = paired_bucket(self.quota()).filter(|_| self.provider.pairs_buckets());
            fleet.policy.edge = Policy::default().edge;
            fleet.policy.wait = self.wait.unwrap_or(fleet.policy.wait);
            if !self.waits {
                fleet.policy.wait = Duration::from_millis(20);
            }
        });
        simulation.key = self.is_of_key.then(|| Key::new(&simulation.fleet, self.quota()).with(self.overruns));
        (simulation.reserve, simulation.profile) = (reserve, self.provider);
        simulation.burst_wait = self.wait.unwrap_or(simulation.burst_wait);
        if !self.waits {
            simulation.burst_wait = Duration::ZERO;
        }
        // The fleet is idle for a minute first, so that a bucket is full.
        simulation.fleet.run_until(MINUTE + WINDOW_MS);
        let start = MINUTE + WINDOW_MS + (-arrivals[0].0 / 60.0).ceil() as u64 * WINDOW_MS;
        for (seconds, request, reply) in arrivals {
            simulation.run_until(start.saturating_add_signed((seconds * 1_000.0) as i64));
            simulation.send_for(rng.between(0.0, self.pods as f64) as usize, request, reply);
        }
        simulation.decide_all();
        (simulation.decisions, start)
    }

    /// Scores decisions, which are in the order in which they were made. The measurement begins at `start`.
    pub(super) fn score(&self, mut decisions: Vec<Decision>, start: u64) -> Score {
        let measured = start..start + MEASURED.end as u64 * 1_000;
        let [mut real, mut capped, mut ideal] = [(); 3].map(|()| Level::new(self.quota()));
        let (mut fullest, mut later, mut served, mut servable, mut waits) = (0.0_f64, 0.0_f64, 0.0, 0.0, Vec::new());
        for decision in &decisions {
            let Some(at) = decision.admitted else { continue };
            let cost = self.cost(&decision.request, decision.reply);
            let (level, within) = (real.advance(at) + cost, cost.min(1.0 - capped.advance(at)));
            real.add(cost);
            capped.add(within);
            if measured.contains(&at) {
                fullest = fullest.max(level);
                later = later.max(if at >= start + 2 * WINDOW_MS { level } else { 0.0 });
                served += within;
                waits.push(at - decision.arrived);
            }
        }
        decisions.sort_by_key(|decision| decision.arrived);
        let mut turn = 0;
        for decision in &decisions {
            let cost = self.cost(&decision.request, decision.reply);
            let deadline = decision.arrived + self.wait.unwrap_or_default().as_millis() as u64;
            turn = decision.arrived.max(turn);
            let needed = cost.max(held(self.provider, &decision.request) as f64 / self.limit as f64);
            while turn < deadline && ideal.advance(turn) + needed > 1.0 {
                turn += 10;
            }
            if ideal.advance(turn) + needed <= 1.0 {
                ideal.add(cost);
                ideal.hold(needed - cost, (self.latency)(&decision.request) as u64);
                servable += if measured.contains(&turn) { cost } else { 0.0 };
            }
        }
        waits.sort_unstable();
        let wait = waits.get(waits.len() * 95 / 100).map_or(0.0, |ms| *ms as f64 / 1_000.0);
        Score { fullest, later, wasted: (1.0 - served / servable).max(0.0), wait }
    }
}
