//! The traffic and the limits of one comparison.

use std::time::Duration;

use quotum::layer::Tokenizer;
use quotum::layer::parts::{Overruns, Profile, paired_bucket};
use quotum::{Policy, Quota};

use super::traffic::{Turn, Work};
use super::upstream::{INPUT_PER_OUTPUT, Upstream};
use crate::fleet::keys::Key;
use crate::fleet::requests::Rng;
use crate::fleet::responses::Reply;
use crate::fleet::simulation::Simulation;

pub(super) const PODS: usize = 3;

/// What a gateway does about a rejection, apart from returning it.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Routing {
    Nothing,
    /// It tries another account, which has the rest of the configured amount and no limiter.
    Spare,
    /// The same, and as in LiteLLM, a pod avoids an account for 5 s after its 429.
    SpareAndCooldown,
}

#[derive(Clone, Copy)]
pub(super) struct Setup {
    pub(super) work: Work,
    pub(super) provider: &'static Profile,
    /// Tokens a minute, or input tokens at Anthropic.
    pub(super) limit: u64,
    /// What the clients would use of the tightest limit if nothing delayed them, in percent.
    pub(super) load: u64,
    pub(super) is_streamed: bool,
    /// Whether the deployment has `kind: bucket`.
    pub(super) is_bucket: bool,
    /// Whether the provider enforces a token bucket.
    pub(super) refills: bool,
    /// Whether a provider that holds `max_tokens` holds cached tokens too. Bedrock's user guide says that it does not.
    pub(super) holds_cached: bool,
    /// For how long another client takes the provider's whole limit, when the measurement begins.
    pub(super) drain_ms: u64,
    /// The tokens a minute of the one team that sends everything, which are then the tightest limit.
    pub(super) team: Option<(u64, Overruns)>,
    /// Whether the provider's cache stops working when the measurement begins.
    pub(super) loses_cache: bool,
    /// Whether a client sends a turn again after its retries have failed. Otherwise it goes on with the next one.
    pub(super) repeats: bool,
    pub(super) retries: u32,
    /// The provider's real limit, in percent of the configured one.
    pub(super) account: u64,
    pub(super) routing: Routing,
    /// Whether pods react to every 429 as to that of a small request.
    pub(super) ignores_holds: bool,
}

impl Setup {
    pub(super) fn new(work: Work, provider: &str, limit: u64) -> Self {
        let provider = Profile::named(provider).expect("a known provider");
        let refills = provider.refills;
        Self {
            work,
            provider,
            limit,
            load: 80,
            is_streamed: true,
            is_bucket: false,
            refills,
            holds_cached: provider.name == "groq",
            drain_ms: 0,
            team: None,
            loses_cache: false,
            repeats: matches!(work, Work::Agents | Work::Unattended),
            retries: work.retries(),
            account: 100,
            routing: Routing::Nothing,
            ignores_holds: false,
        }
    }

    pub(super) fn of_team(work: Work, limit: u64, overruns: Overruns) -> Self {
        Self { team: Some((limit, overruns)), ..Self::new(work, "anthropic", 100_000_000) }
    }

    /// Returns the fraction of each limit that a request uses.
    pub(super) fn cost(&self, turn: &Turn) -> [f64; 2] {
        self.team.map_or_else(
            || self.upstream().cost(turn),
            |(limit, _)| [(turn.uncached + turn.request.output) / limit as f64, 0.0],
        )
    }

    pub(super) fn name(&self) -> String {
        let is_of_output = self.mean(|turn| self.cost(turn)[1]) == self.mean_cost();
        let limit = match is_of_output {
            true => format!("{}k output", self.limit / INPUT_PER_OUTPUT / 1_000),
            false => format!("{}k", self.limit / 1_000),
        };
        let streamed = if self.is_streamed { "" } else { ", not streamed" };
        if let Some((limit, overruns)) = self.team {
            let cache = if self.loses_cache { " whose cache fails" } else { "" };
            let overruns = format!("{overruns:?}").to_lowercase();
            return format!("{}{cache}{streamed}, team {}k, `{overruns}`", self.work.name(), limit / 1_000);
        }
        let kind = if self.is_bucket { ", `kind: bucket`" } else { "" };
        let held = if self.holds_cached { ", cached tokens held" } else { "" };
        format!("{}{streamed}, `{}` {limit}{kind}{held}", self.work.name(), self.provider.name)
    }

    /// Agents omit `max_tokens` at OpenAI and Azure.
    pub(super) fn turn(&self, rng: &mut Rng) -> Turn {
        self.work.turn((!matches!(self.provider.name, "openai" | "azure")).then_some(32_000), rng)
    }

    /// Only Claude's streams report their prompt before they end.
    pub(super) fn reply(&self, turn: &Turn) -> Reply {
        let uncached = turn.uncached as u64;
        match self.is_streamed && matches!(self.provider.name, "anthropic" | "bedrock") {
            true => Reply::Stream { uncached },
            false => Reply::Cached { uncached },
        }
    }

    pub(super) fn mean(&self, measure: impl Fn(&Turn) -> f64) -> f64 {
        let mut rng = Rng(0);
        (0..20_000).map(|_| measure(&self.turn(&mut rng))).sum::<f64>() / 20_000.0
    }

    /// Returns the fraction of the tightest limit that a request uses on average.
    pub(super) fn mean_cost(&self) -> f64 {
        self.mean(|turn| self.cost(turn)[0]).max(self.mean(|turn| self.cost(turn)[1]))
    }

    pub(super) fn upstream(&self) -> Upstream {
        self.account_with(100)
    }

    /// Returns an account that has this percentage of the configured limit.
    pub(super) fn account_with(&self, percent: u64) -> Upstream {
        Upstream::new(self.provider, self.limit * percent / 100, self.refills, self.holds_cached)
    }

    /// Returns the cost that a tenth of the turns exceed, in the limit that counts prompts.
    pub(super) fn large_cost(&self) -> f64 {
        let mut rng = Rng(0);
        let mut costs: Vec<f64> = (0..20_000).map(|_| self.cost(&self.turn(&mut rng))[0]).collect();
        *costs.select_nth_unstable_by(18_000, f64::total_cmp).1
    }

    /// Starts pods with the provider's limits, and otherwise with the proxy's defaults.
    pub(super) fn pods(&self) -> Simulation {
        let with_kind = |quota: Quota| {
            if self.is_bucket { quota.bucket(quota.amount()) } else { self.provider.with_default_kind(quota) }
        };
        let mut first = with_kind(Quota::tokens(self.limit).per_minute());
        let mut second = paired_bucket(first).filter(|_| self.provider.pairs_buckets());
        if self.upstream().limits_output() {
            first = with_kind(Quota::input_tokens(self.limit).per_minute());
            second = Some(with_kind(Quota::output_tokens(self.limit / INPUT_PER_OUTPUT).per_minute()));
        }
        let mut pods = Simulation::with(
            PODS,
            first,
            Tokenizer::Bytes,
            |_| 0.0,
            |fleet| {
                fleet.second_quota = second;
                if self.routing != Routing::Nothing {
                    fleet.policy.wait = Duration::from_millis(20);
                }
                fleet.policy.edge = Policy::default().edge;
            },
        );
        pods.profile = self.provider;
        if self.routing != Routing::Nothing {
            pods.burst_wait = Duration::ZERO;
        }
        pods.key = Some(match self.team {
            Some((limit, overruns)) => Key::new(&pods.fleet, Quota::tokens(limit).per_minute()).with(overruns),
            None => Key::unlimited(&pods.fleet),
        });
        pods
    }
}
