//! Simulated provider rate limits, following each provider's documentation.
//!
//! Invariant: a request is rejected if its charge exceeds the remaining quota. Tests measure quotum by these
//! rejections, so this module must not depend on the rest of the crate.

use axum::http::{HeaderMap, HeaderName, HeaderValue};

const MINUTE_MS: u64 = 60_000;

/// A provider's tokens-per-minute limit, and the load from other clients.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limit {
    /// The provider's name, as in the `provider` setting.
    pub provider: &'static str,
    /// Tokens per minute.
    pub tokens: u64,
    /// The fraction of the limit that another client uses, at a constant rate.
    pub stranger: f64,
    /// A scheduled reduction: from this time (Unix milliseconds) on, the limit is multiplied by this fraction.
    pub lowered: Option<(u64, f64)>,
}

/// Counters since the last call to [`Limits::count_from`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Counts {
    /// Requests received.
    pub asked: u64,
    /// Requests rejected with 429.
    pub refused: u64,
    /// Tokens charged for admitted requests.
    pub used: f64,
    /// Tokens that were available in that time, after subtracting the other client's usage.
    pub room: f64,
}

/// The amount that a provider charges when a request arrives, from its prompt and `max_tokens`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Start {
    Prompt,
    PromptAndMaxTokens,
    Larger,
}

#[derive(Clone, Copy, Debug)]
struct Rule {
    refills: bool,
    start: Start,
    /// If set, the charge is corrected to the actual usage when the response ends, with this weight per output token.
    end: Option<f64>,
    header_style: &'static str,
}

/// Returns a provider's counting rule. This deliberately duplicates quotum's provider profiles (docs/upstreams.md),
/// because it is used to test them.
fn rule(provider: &str) -> Rule {
    let rule = |refills, start, end, header_style| Rule { refills, start, end, header_style };
    match provider {
        "openai" => rule(true, Start::Larger, None, "x-ratelimit"),
        "azure" => rule(false, Start::PromptAndMaxTokens, None, "azure"),
        // Azure as its response headers suggest, rather than as it is documented.
        "azure-bucket" => rule(true, Start::PromptAndMaxTokens, None, "azure"),
        "azure-ptu" => rule(true, Start::PromptAndMaxTokens, Some(4.0), "utilization"),
        "anthropic" => rule(true, Start::Prompt, Some(1.0), "anthropic"),
        "bedrock" => rule(false, Start::PromptAndMaxTokens, Some(5.0), ""),
        "groq" => rule(true, Start::PromptAndMaxTokens, Some(1.0), "x-ratelimit"),
        _ => rule(false, Start::PromptAndMaxTokens, Some(1.0), ""),
    }
}

/// The state of a simulated limit.
#[derive(Debug)]
pub(super) struct Limits {
    limit: Limit,
    rule: Rule,
    at_ms: u64,
    /// The remaining tokens. Corrections at the end of a response can make this negative.
    left: f64,
    counted_from: u64,
    counts: Counts,
}

/// The amount charged for a request on arrival.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charge {
    prompt: f64,
    counted: f64,
}

impl Limits {
    pub(super) fn new(limit: Limit, now_ms: u64) -> Self {
        let rule = rule(limit.provider);
        let left = limit.tokens as f64;
        Self { limit, rule, at_ms: now_ms, left, counted_from: 0, counts: Counts::default() }
    }

    fn tokens(&self, at_ms: u64) -> f64 {
        let part = self.limit.lowered.filter(|(from, _)| at_ms >= *from).map_or(1.0, |(_, part)| part);
        self.limit.tokens as f64 * part
    }

    /// Resets the counters.
    pub(super) fn count_from(&mut self, now_ms: u64) {
        self.advance_to(now_ms);
        self.counted_from = now_ms;
        self.counts = Counts::default();
    }

    pub(super) fn counts(&mut self, now_ms: u64) -> Counts {
        self.advance_to(now_ms);
        self.counts
    }

    /// Advances to `now_ms`, refilling the limit and subtracting the other client's usage.
    fn advance_to(&mut self, now_ms: u64) {
        while self.at_ms < now_ms {
            let minute_ends = (self.at_ms / MINUTE_MS + 1) * MINUTE_MS;
            let until = now_ms.min(minute_ends);
            let tokens = self.tokens(self.at_ms);
            let passed = (until - self.at_ms) as f64 / MINUTE_MS as f64;
            let wanted = self.limit.stranger * self.limit.tokens as f64 * passed;

            if self.rule.refills {
                self.left = (self.left + tokens * passed).min(tokens);
            }

            let taken = wanted.min(self.left.max(0.0));
            self.left = (self.left - taken).min(tokens);

            if self.at_ms >= self.counted_from {
                self.counts.room += tokens * passed - wanted;
            }

            if until == minute_ends && !self.rule.refills {
                self.left = self.tokens(until);
            }
            self.at_ms = until;
        }
    }

    /// Charges a request. If it does not fit, returns the requested amount as the error.
    pub(super) fn charge(&mut self, now_ms: u64, prompt: u64, max_tokens: u64) -> Result<Charge, f64> {
        self.advance_to(now_ms);

        let prompt = prompt as f64;
        let max_tokens = max_tokens as f64;
        let counted = match self.rule.start {
            Start::Prompt => prompt,
            Start::PromptAndMaxTokens => prompt + max_tokens,
            Start::Larger => prompt.max(max_tokens),
        };

        self.counts.asked += 1;
        if counted > self.left {
            self.counts.refused += 1;
            return Err(counted);
        }

        self.left -= counted;
        self.counts.used += counted;
        Ok(Charge { prompt, counted })
    }

    /// Corrects a charge to the actual usage, if the provider does that.
    pub(super) fn end(&mut self, now_ms: u64, charge: Charge, output: u64) {
        self.advance_to(now_ms);
        let Some(weight) = self.rule.end else { return };

        let more = charge.prompt + output as f64 * weight - charge.counted;
        self.left = (self.left - more).min(self.tokens(now_ms));
        self.counts.used += more;
    }

    /// Writes the provider's rate limit headers.
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        let tokens = self.tokens(self.at_ms);
        let left = self.left.max(0.0);
        let mut set = |name: &'static str, value: String| {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(HeaderName::from_static(name), value);
            }
        };

        if self.rule.header_style == "azure" {
            let rest = (MINUTE_MS - self.at_ms % MINUTE_MS) as f64 / MINUTE_MS as f64;
            let minutes = if self.rule.refills { 1.0 - left / tokens } else { rest };
            set("x-ratelimit-reset-tokens", format!("{:.0}", minutes * 60.0));
        }

        match self.rule.header_style {
            "x-ratelimit" | "azure" => {
                set("x-ratelimit-limit-tokens", format!("{tokens:.0}"));
                set("x-ratelimit-remaining-tokens", format!("{left:.0}"));
            }
            "anthropic" => {
                set("anthropic-ratelimit-tokens-limit", format!("{tokens:.0}"));
                set("anthropic-ratelimit-tokens-remaining", format!("{left:.0}"));
            }
            "utilization" => {
                set("azure-openai-deployment-utilization", format!("{:.1}%", 100.0 - left / tokens * 100.0));
            }
            _ => {}
        }
    }

    /// Returns the error message of a 429 response.
    pub(super) fn rejection_message(&self, requested: f64) -> String {
        let tokens = self.tokens(self.at_ms);
        match self.rule.header_style {
            "x-ratelimit" | "azure" => format!(
                "Rate limit reached on tokens per min (TPM): Limit {tokens:.0}, Used {:.0}, Requested {requested:.0}.",
                tokens - self.left.max(0.0)
            ),
            _ => "Too many requests".into(),
        }
    }
}
