//! A model of a provider that enforces its limits, and reports them in headers.

use http::HeaderMap;
use quotum::layer::parts::{Counted, Profile};

use super::traffic::Turn;
use crate::fleet::responses::Reply;
use crate::fleet::simulation::STEP_MS;
use crate::scorecard::provider::{WINDOW_MS, counted, held};

/// Anthropic's input limits are five times its output limits.
pub(super) const INPUT_PER_OUTPUT: u64 = 5;

/// In each pair, the first is for the limit on input or on all tokens, and the second for Anthropic's output limit.
pub(super) struct Upstream {
    profile: &'static Profile,
    /// Whether the limits are token buckets. Otherwise they reset every minute, which forgives an excess.
    refills: bool,
    holds_cached: bool,
    limits: [f64; 2],
    left: [f64; 2],
}

impl Upstream {
    pub(super) fn new(profile: &'static Profile, limit: u64, refills: bool, holds_cached: bool) -> Self {
        let limits = [limit, limit / INPUT_PER_OUTPUT].map(|it| it as f64);
        Self { profile, refills, holds_cached, limits, left: limits }
    }

    pub(super) fn limits_output(&self) -> bool {
        self.profile.name == "anthropic"
    }

    fn counted(&self, turn: &Turn) -> f64 {
        counted(self.profile, &turn.request, Reply::Stream { uncached: turn.uncached as u64 }) as f64
    }

    /// Returns the tokens that count while they are generated.
    fn generated(&self, turn: &Turn) -> f64 {
        let counting = self.profile.counting;
        if counting.counted == Counted::Used { turn.request.output.floor() * counting.output as f64 } else { 0.0 }
    }

    fn on_arrival(&self, turn: &Turn) -> f64 {
        match held(self.profile, &turn.request) {
            0 => self.counted(turn) - self.generated(turn),
            held if self.holds_cached => held as f64,
            held => held as f64 - (turn.request.prompt - turn.uncached),
        }
    }

    /// Returns the fraction of each limit that a request finally uses.
    pub(super) fn cost(&self, turn: &Turn) -> [f64; 2] {
        let output = if self.limits_output() { self.generated(turn) } else { 0.0 };
        [(self.counted(turn) - output) / self.limits[0], output / self.limits[1]]
    }

    /// Advances by one step, in which these responses are generated.
    pub(super) fn step<'a>(&mut self, now: u64, running: impl Iterator<Item = &'a Turn>) {
        for (left, limit) in self.left.iter_mut().zip(self.limits) {
            if self.refills {
                *left = limit.min(*left + limit * STEP_MS as f64 / WINDOW_MS as f64);
            } else if now.is_multiple_of(WINDOW_MS) {
                *left = limit;
            }
        }
        let per_ms: f64 = running.map(|turn| self.generated(turn) / turn.response_ms as f64).sum();
        self.left[usize::from(self.limits_output())] -= per_ms * STEP_MS as f64;
    }

    /// Another client of the account takes all that is left.
    pub(super) fn drain(&mut self) {
        self.left[0] = 0.0;
    }

    /// The error is a 429, with its `retry-after` in milliseconds if it has one.
    pub(super) fn admit(&mut self, turn: &Turn, now: u64) -> Result<(), Option<u64>> {
        let needed = self.on_arrival(turn);
        let missing = ((needed - self.left[0]) / self.limits[0]).max((1.0 - self.left[1]) / self.limits[1]);
        if missing <= 0.0 {
            self.left[0] -= needed;
            return Ok(());
        }
        let ms = if self.refills { (missing * WINDOW_MS as f64) as u64 + 1 } else { WINDOW_MS - now % WINDOW_MS };
        Err((!matches!(self.profile.name, "bedrock" | "vertex")).then_some(ms.next_multiple_of(1_000)))
    }

    /// Releases what was held for a response that has ended.
    pub(super) fn finish(&mut self, turn: &Turn, sent: u64, now: u64) {
        if self.refills || sent / WINDOW_MS == now / WINDOW_MS {
            self.left[0] += self.on_arrival(turn) + self.generated(turn) - self.counted(turn);
        }
    }

    pub(super) fn headers(&self) -> HeaderMap {
        let used = 1.0 - self.left[0] / self.limits[0];
        let lines = match self.profile.name {
            "anthropic" => vec![
                ("anthropic-ratelimit-input-tokens-limit", self.limits[0]),
                ("anthropic-ratelimit-input-tokens-remaining", self.left[0]),
                ("anthropic-ratelimit-output-tokens-limit", self.limits[1]),
                ("anthropic-ratelimit-output-tokens-remaining", self.left[1]),
            ],
            "openai" | "azure" | "groq" => {
                [("x-ratelimit-limit-tokens", self.limits[0]), ("x-ratelimit-remaining-tokens", self.left[0])]
                    .into_iter()
                    .chain(self.refills.then_some(("x-ratelimit-reset-tokens", 60.0 * used)))
                    .collect()
            }
            "azure-ptu" => vec![("azure-openai-deployment-utilization", 100.0 * used)],
            _ => Vec::new(),
        };
        lines.into_iter().map(|(name, value)| (name.parse().unwrap(), (value as u64).into())).collect()
    }
}
