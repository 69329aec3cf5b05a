//! LLM traffic as a proxy sees it: request sizes, response times, and how clients react to a rejection.
//!
//! Invariant: requests depend only on the seed, so a fleet and the single pod that it is compared with have the same
//! clients.

use quotum::layer::parts::{Counted, Profile};
use quotum::layer::{Reserve, Tokenizer};

use crate::Micros;
use crate::rng::Rng;

/// Windows of warm-up, and the windows after them in which served traffic is measured.
pub(crate) const WARM_UP_WINDOWS: u64 = 2;
pub(crate) const MEASURED_WINDOWS: u64 = 10;

/// The invariant that clients with checked retry times report.
pub(crate) const RETRY_INVARIANT: &str = "retry-after is true";

/// A deployment's metering and its clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    pub(crate) provider: &'static str,
    pub(crate) reserve: Reserve,
    pub(crate) tokenizer: Tokenizer,
    pub(crate) sizes: Sizes,
    pub(crate) max_tokens: Option<u64>,
    /// The duration of a response of median length.
    pub(crate) response_time: Micros,
    pub(crate) clients: Clients,
    /// The delay of a retry. `None` means that clients obey `retry-after`.
    pub(crate) retry_delay: Option<Micros>,
}

/// The distribution of prompt and output tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sizes {
    Equal {
        prompt: u64,
        output: u64,
    },
    /// Uniform between half of these and all of them.
    UpTo {
        prompt: u64,
        output: u64,
    },
    /// Log-normal, with the medians (1,020 and 129) and 99th percentiles (4,142 and 601) of the conversations in the
    /// Azure LLM Inference Dataset 2023 (Microsoft, CC BY 4.0).
    Conversations,
}

/// When requests are sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Clients {
    /// Each worker retries a request until it is served, and sends its next one when the response has ended.
    Workers { count: u64 },
    /// One such worker, whose `retry-after` values are checked.
    Single,
    /// Batches of this many requests at once, each at an idle limit. Their `retry-after` values are checked.
    Parallel { count: u64 },
    /// Requests arrive independently, and each is retried at most `retries` times.
    Poisson { per_second: f64, retries: u64 },
}

/// The real token counts of one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tokens {
    pub(crate) prompt: u64,
    pub(crate) output: u64,
}

impl Traffic {
    pub(crate) fn profile(&self) -> &'static Profile {
        Profile::named(self.provider).expect("the plan names a known provider")
    }

    pub(crate) fn draw(&self, rng: &mut Rng) -> Tokens {
        let (prompt, output) = match self.sizes {
            Sizes::Equal { prompt, output } => (prompt, output),
            Sizes::UpTo { prompt, output } => (rng.between(prompt / 2, prompt), rng.between(output / 2, output)),
            Sizes::Conversations => (rng.lognormal(1_020.0, 0.602) as u64, rng.lognormal(129.0, 0.661) as u64),
        };
        Tokens { prompt: prompt.max(1), output: output.clamp(1, self.max_tokens.unwrap_or(u64::MAX)) }
    }

    /// Returns the duration of a response. A fifth of the median duration passes before the first token.
    pub(crate) fn duration(&self, tokens: Tokens) -> Micros {
        let median = match self.sizes {
            Sizes::Equal { output, .. } => output,
            Sizes::UpTo { output, .. } => output * 3 / 4,
            Sizes::Conversations => 129,
        };
        self.response_time * (median + 4 * tokens.output) / (5 * median.max(1))
    }

    /// Returns the tokens that the provider counts against its limit for a finished request.
    pub(crate) fn counted(&self, Tokens { prompt, output }: Tokens) -> u64 {
        let counting = self.profile().counting;
        let max_tokens = self.max_tokens.unwrap_or(0);
        match counting.counted {
            Counted::Used | Counted::Held => prompt + output * counting.output,
            Counted::Asked => prompt + max_tokens,
            Counted::Larger => prompt.max(max_tokens),
        }
    }
}
