//! The limits of providers, as they document them.
//!
//! Knows what each provider counts of a request, when, and what its answers say. Must not know quotum. The invariant it keeps: a
//! request is refused if it counts more than is left, because these refusals are what quotum is measured by.

use axum::http::{HeaderMap, HeaderName, HeaderValue};

const MINUTE_MS: u64 = 60_000;

/// A provider's limit of tokens a minute, and who else uses it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limit {
    /// The provider, as a configuration names it.
    pub provider: &'static str,
    /// Tokens a minute.
    pub tokens: u64,
    /// The part of it that a stranger uses, evenly.
    pub stranger: f64,
    /// From this time on, in Unix milliseconds, it is this part of it.
    pub lowered: Option<(u64, f64)>,
}

/// What was asked for and let through since [`Limits::count_from`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Counts {
    /// Requests.
    pub asked: u64,
    /// Requests answered with 429.
    pub refused: u64,
    /// Tokens that were counted for requests.
    pub used: f64,
    /// What the stranger left of the limit in that time.
    pub room: f64,
}

/// What a provider counts as a request comes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Start {
    Prompt,
    PromptAndCap,
    Larger,
}

#[derive(Clone, Copy, Debug)]
struct Rule {
    refills: bool,
    start: Start,
    /// Whether it counts what was used once an answer has ended. A token of output counts so many.
    end: Option<f64>,
    says: &'static str,
}

/// Returns a provider's rule: the table of docs/configuration.md, written down once more, because the one is tested by the other.
fn rule(provider: &str) -> Rule {
    let rule = |refills, start, end, says| Rule { refills, start, end, says };
    match provider {
        "openai" => rule(true, Start::Larger, None, "x-ratelimit"),
        "azure" => rule(false, Start::PromptAndCap, None, "azure"),
        // Azure as its response headers suggest, rather than as it is documented.
        "azure-bucket" => rule(true, Start::PromptAndCap, None, "azure"),
        "azure-ptu" => rule(true, Start::PromptAndCap, Some(4.0), "utilization"),
        "anthropic" => rule(true, Start::Prompt, Some(1.0), "anthropic"),
        "bedrock" => rule(false, Start::PromptAndCap, Some(5.0), ""),
        "groq" => rule(true, Start::PromptAndCap, Some(1.0), "x-ratelimit"),
        _ => rule(false, Start::PromptAndCap, Some(1.0), ""),
    }
}

/// A limit in use.
#[derive(Debug)]
pub(super) struct Limits {
    limit: Limit,
    rule: Rule,
    at_ms: u64,
    /// What is left now. Answers that end may take it below zero.
    left: f64,
    counted_from: u64,
    counts: Counts,
}

/// What a request was counted.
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

    /// Counts from this time on.
    pub(super) fn count_from(&mut self, now_ms: u64) {
        self.pass(now_ms);
        (self.counted_from, self.counts) = (now_ms, Counts::default());
    }

    pub(super) fn counts(&mut self, now_ms: u64) -> Counts {
        self.pass(now_ms);
        self.counts
    }

    /// Lets time pass: the limit refills, and the stranger uses its part.
    fn pass(&mut self, now_ms: u64) {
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

    /// Counts a request, or refuses it.
    pub(super) fn ask(&mut self, now_ms: u64, prompt: u64, cap: u64) -> Result<Charge, f64> {
        self.pass(now_ms);
        let (prompt, cap) = (prompt as f64, cap as f64);
        let counted = match self.rule.start {
            Start::Prompt => prompt,
            Start::PromptAndCap => prompt + cap,
            Start::Larger => prompt.max(cap),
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

    /// Counts what an answer used, where the provider does.
    pub(super) fn end(&mut self, now_ms: u64, charge: Charge, output: u64) {
        self.pass(now_ms);
        let Some(weight) = self.rule.end else { return };
        let more = charge.prompt + output as f64 * weight - charge.counted;
        self.left = (self.left - more).min(self.tokens(now_ms));
        self.counts.used += more;
    }

    /// Writes what the provider says of its limit.
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        let tokens = self.tokens(self.at_ms);
        let left = self.left.max(0.0);
        let mut set = |name: &'static str, value: String| {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(HeaderName::from_static(name), value);
            }
        };
        if self.rule.says == "azure" {
            let rest = (MINUTE_MS - self.at_ms % MINUTE_MS) as f64 / MINUTE_MS as f64;
            let minutes = if self.rule.refills { 1.0 - left / tokens } else { rest };
            set("x-ratelimit-reset-tokens", format!("{:.0}", minutes * 60.0));
        }
        match self.rule.says {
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

    /// Returns what a refusal says.
    pub(super) fn refusal(&self, requested: f64) -> String {
        let tokens = self.tokens(self.at_ms);
        match self.rule.says {
            "x-ratelimit" | "azure" => format!(
                "Rate limit reached on tokens per min (TPM): Limit {tokens:.0}, Used {:.0}, Requested {requested:.0}.",
                tokens - self.left.max(0.0)
            ),
            _ => "Too many requests".into(),
        }
    }
}
