//! The rules for what an attempt is charged, as one pure function. docs/charging.md states them for users, and
//! `charges.txt` lists their results.
//!
//! Invariant: tokens that may have been used are refunded only if the upstream reports that they were not.

use std::time::Duration;

use self::CallerRule::{Bound, MissingPrompt, PromptBound, Same, Stopped};
use self::Used::{Assumed, Reported};
use super::caller_slow_start::Seen;
use super::observation::{Ending, Head, Observation};
use super::settlement::{Outcome, TokenCounts};
use crate::layer::dialect::Usage;
use crate::layer::estimate::demand::Demand;
use crate::layer::estimate::meter::{Metering, Reserve, Unreported};
use crate::layer::price::quote::Quote;
use crate::layer::price::spend::Dollars;
use crate::layer::provider::accounting::Counting;
use crate::layer::tuning::{
    LONGEST_OUTPUT, RECEIVED_BYTES_PER_TOKEN, TEMPLATE_TOKENS, TOKENS_PER_BYTE, UNSEEN_TOKENS_PER_SECOND,
};
use crate::{Claim, Unit};

/// What an attempt reserved, and the settings that apply to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reservation<'a> {
    /// The reservation without slow start's surcharge.
    pub(super) claim: Claim,
    /// The deployment's estimate of the prompt, for which `claim` may have the upper bound.
    pub(super) likely_prompt: u64,
    /// Whether the request has any input.
    pub(super) has_prompt: bool,
    /// The least that any of the callers' limits has reserved for the prompt.
    pub(super) callers_prompt: Option<u64>,
    /// Whether the callers' histories take the prompt for a cache hit if it is never reported.
    pub(super) may_assume_hit: bool,
    /// Maximum output tokens across all choices, if the request sets `max_tokens`.
    pub(super) max_output: Option<u64>,
    pub(super) choices: u64,
    pub(super) metering: &'a Metering,
    pub(super) callers_metering: Metering,
    pub(super) counting: Counting,
    /// Whether the upstream stops generating when its connection closes before the response starts.
    pub(super) is_cancellable: bool,
    /// Whether the request asks for a stream, which the upstream stops generating when it is closed.
    pub(super) is_stream: bool,
    /// The request's upper bound in its caller's limits.
    pub(super) demand: Demand,
    /// `None` if no price is known.
    pub(super) quote: Option<&'a Quote>,
    /// The time since the request was sent.
    pub(super) elapsed: Duration,
}

/// What an attempt is charged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Amounts {
    pub(super) outcome: Outcome,
    /// The reported usage, if the amounts are based on it.
    pub(super) usage: Option<Usage>,
    pub(super) tokens: TokenCounts,
    pub(super) deployment: Claim,
    pub(super) caller: Claim,
    pub(super) shown: Seen,
    /// Zero if no price is known.
    pub(super) dollars: Dollars,
}

/// The tokens that the upstream is taken to have used.
#[derive(Clone, Copy)]
enum Used {
    Reported(Usage),
    Assumed(Claim),
}

/// What the caller is charged.
#[derive(Clone, Copy)]
enum CallerRule {
    /// The tokens that the upstream used.
    Same,
    /// The same, but at least the upper bound of the prompt.
    PromptBound,
    /// The upper bound of the prompt, and this reported output.
    MissingPrompt(u64),
    /// The request's upper bound. Without `max_tokens`, it includes at least this output.
    Bound(u64),
    /// An estimate of what the upstream generated until it was stopped.
    Stopped { prompt: u64, output: u64 },
}

/// Returns what an attempt is charged, or `None` if everything is refunded.
pub(super) fn amounts(reserved: &Reservation<'_>, seen: &Observation, ending: Ending) -> Option<Amounts> {
    // This describes the response, whereas `reserved.is_stream` describes the request.
    let is_stream = seen.head == Head::Stream;
    let stops_upstream = is_stream || (reserved.is_cancellable && seen.head == Head::Pending);
    // The client has left, and this upstream then stops generating even if the response is no stream.
    let is_cancelled = reserved.is_cancellable && ending == Ending::Abandoned && !seen.head.is_failure();
    // A maximum of 0 marks an API without output, such as embeddings.
    let seen = &seen.without_missing_counts(reserved.has_prompt, reserved.max_output != Some(0));

    let ending = match ending {
        // The upstream stops generating, so this costs the same as a response that broke off.
        Ending::Abandoned if stops_upstream => Ending::Failed,
        // An error costs the same whether or not its body is read.
        Ending::Abandoned | Ending::Unreadable if seen.head.is_failure() => Ending::Failed,
        ending => ending,
    };

    let default_output = reserved.metering.default_max_tokens.saturating_mul(reserved.choices);
    let max_output = reserved.max_output.unwrap_or(default_output);
    // `received` bounds the output so far, at a token per byte. A background response may still generate its maximum.
    let received =
        if seen.is_in_background() { max_output } else { seen.text_bytes.min(reserved.max_output.unwrap_or(u64::MAX)) };
    let prompt = seen.tally.prompt().unwrap_or(reserved.claim.amount(Unit::InputTokens));
    let prompt_and_received = Assumed(Claim::prompt_and_output(prompt, received));
    let as_tokens = |bytes: u64| (bytes as f64 * TOKENS_PER_BYTE) as u64;

    // A stream's counts may still grow after its opening report, or if it lacks its last event.
    let final_prompt = seen.tally.prompt().filter(|_| !is_stream || seen.is_usage_final);
    let final_output = seen.tally.output().filter(|_| !seen.is_in_background() && (!is_stream || seen.has_last_event));

    // The text received is only a lower bound, because it excludes reasoning and text in socket buffers. So without
    // final usage, a caller is charged its upper bound, unless the upstream has been stopped.
    let (outcome, used, rule) = match (ending, seen.tally.usage()) {
        (Ending::Unsent, _) => return None,
        (Ending::Rejected, _) => (Outcome::Failed, Assumed(Claim::tokens(0)), Same),
        (Ending::Complete, Some(usage)) => (Outcome::Reported, Reported(usage), Same),
        // If only one of the prompt and the output is reported, only the other is assumed.
        (Ending::Complete, None) => {
            let is_counted = reserved.metering.unreported == Unreported::Counted;
            let (used, rule) = match final_output {
                Some(output) => (Assumed(Claim::prompt_and_output(prompt, output)), MissingPrompt(output)),
                None if is_counted => (prompt_and_received, Same),
                None => {
                    let output = as_tokens(seen.text_bytes).min(max_output);
                    (reserved.with_reserved_output(final_prompt, output), Bound(as_tokens(received)))
                }
            };
            (Outcome::Unreported, used, if is_counted { Same } else { rule })
        }
        (Ending::Unreadable, _) => (Outcome::Unreported, Assumed(reserved.at_least(0)), Bound(0)),
        // A stream's usage without any output may be its opening report of the prompt, which is not final.
        (Ending::Failed, Some(usage)) if seen.is_usage_final && (usage.completion > 0 || !is_stream) => {
            (Outcome::Reported, Reported(usage), Same)
        }
        (Ending::Failed, Some(usage)) => (Outcome::Cut, Reported(usage), Bound(usage.completion)),
        (Ending::Failed, None) => (Outcome::Cut, prompt_and_received, Bound(received)),
        // The upstream does not stop, and may generate the maximum output.
        (Ending::Abandoned, _) => {
            let output = max_output.min(LONGEST_OUTPUT.saturating_mul(reserved.choices));
            (Outcome::Cut, Assumed(reserved.at_least(output)), Bound(0))
        }
    };

    let rule = match seen.head {
        // The deployment's estimate of the prompt may be too low, and a caller can provoke any number of failures.
        Head::ServerError if seen.tally.prompt().is_none() => PromptBound,
        // A response with an error status has no output, so the caller is not charged its bound.
        Head::ServerError | Head::Declined => Same,
        _ => rule,
    };

    // Cached tokens are also discounted in an assumed usage, if its prompt is the reported one.
    let discounted = |metering: &Metering| match used {
        Reported(usage) => metering.discounted(usage),
        Assumed(claim) if seen.tally.prompt() == Some(claim.amount(Unit::InputTokens)) => {
            let completion = claim.amount(Unit::OutputTokens);
            let total = claim.amount(Unit::Tokens);
            let cached = seen.tally.cache_use().read.min(prompt).min(total);
            metering.discounted(Usage { prompt, cached, completion, total })
        }
        Assumed(claim) => claim,
    };
    let claim = discounted(reserved.metering);
    let usage = if let Reported(usage) = used { Some(usage) } else { None };

    let tokens = reserved.token_counts(seen, used);
    // A stopped response is one whose generation has ended early. An estimate can then replace the caller's bound.
    let is_stopped = is_cancelled
        || match seen.head {
            // A stream that ends before its headers, or without its last event, has been stopped too.
            Head::Pending => outcome == Outcome::Cut && reserved.is_stream,
            Head::Stream => outcome == Outcome::Cut || !seen.has_last_event,
            _ => false,
        };
    // Without a report, `tokens.input` may be the prompt's upper bound, which the estimate then replaces.
    let input = if seen.tally.prompt().is_some() { tokens.input } else { tokens.input.min(reserved.likely_prompt) };
    let stopped = if is_stopped && matches!(rule, Bound(_)) { reserved.stopped(seen, input) } else { None };
    let (claim, tokens) = match stopped {
        Some(Stopped { output, .. }) if outcome == Outcome::Cut && usage.is_none() => {
            // A caller that pays an estimate must not cost the other callers of the deployment `max_tokens`.
            let output = if ending == Ending::Abandoned { output.min(tokens.output) } else { tokens.output };
            // A short prompt is largely the chat template, which the estimate from its size misses.
            let input = input.max(tokens.input.min(TEMPLATE_TOKENS));
            let prompt = claim.amount(Unit::InputTokens).min(input);
            (Claim::prompt_and_output(prompt, output), TokenCounts { input, output, ..tokens })
        }
        _ => (claim, tokens),
    };

    // A background response has no real count of bytes. With `is_strict`, the caller pays its bound even if stopped.
    let text = if seen.is_in_background() { 0 } else { as_tokens(seen.text_bytes) };
    let callers_rule = if reserved.demand.is_strict { rule } else { stopped.unwrap_or(rule) };
    let amounts = Amounts {
        shown: Seen {
            prompt: reserved.discounted_prompt(seen),
            output: usage.map_or(0, |usage| usage.completion).max(text),
            abandoned_output: if ending == Ending::Abandoned && stopped.is_none() { tokens.output } else { 0 },
            was_read: outcome != Outcome::Failed && !seen.head.is_failure() && !seen.has_error,
            is_reported: outcome == Outcome::Reported,
            is_assumed_hit: matches!(callers_rule, Stopped { prompt, .. } if reserved.assumed_hit(prompt).is_some()),
        },
        outcome: if seen.head.is_failure() { Outcome::Failed } else { outcome },
        usage,
        tokens,
        deployment: reserved.counting.settled(reserved.claim, claim),
        caller: reserved.caller_claim(seen, discounted(&reserved.callers_metering), callers_rule),
        dollars: Dollars::default(),
    };

    // An error status, or an error event before any output, costs no dollars.
    let is_declined = matches!(seen.head, Head::Declined | Head::ServerError)
        || (seen.has_error && !seen.has_output && outcome != Outcome::Reported);
    match reserved.quote {
        Some(quote) if !is_declined => {
            let dollars = dollars(reserved, quote, seen, &amounts, stopped.unwrap_or(rule));
            Some(Amounts { dollars, ..amounts })
        }
        _ => Some(amounts),
    }
}

/// Returns what the provider is taken to bill for an attempt that it did not decline.
fn dollars(
    reserved: &Reservation<'_>,
    quote: &Quote,
    seen: &Observation,
    amounts: &Amounts,
    rule: CallerRule,
) -> Dollars {
    let Amounts { outcome, usage, tokens, .. } = *amounts;
    let for_all = |total| Dollars { total, caller_min: total, caller_max: total };
    let of_tokens = || match usage {
        Some(usage) => quote.cost_of(usage),
        None => quote.cost(tokens.input, tokens.output),
    };
    let prompt_bound = seen.tally.prompt().unwrap_or(quote.prompt);

    if outcome == Outcome::Reported {
        return for_all(of_tokens());
    }
    // A background response is charged its bound, until a poll reports its usage.
    if seen.is_in_background() {
        return for_all(quote.cost_at_all_models(prompt_bound, quote.longest_output()));
    }
    match rule {
        // The response does not show the work of the other models, so all of them are charged their bound.
        Bound(_) if quote.has_other_models() => {
            for_all(quote.cost_at_all_models(prompt_bound, quote.max_output().max(tokens.output)))
        }
        Stopped { prompt, output } if reserved.is_stream || seen.head == Head::Stream => {
            for_all(quote.cost(prompt, output))
        }
        // Without a stream, only the caller pays the estimate. The total follows the tokens that were charged.
        Stopped { prompt, output } => Dollars { total: of_tokens(), ..for_all(quote.cost(prompt, output)) },
        Bound(output) => {
            let most = quote.max_output();
            // Without `max_tokens` there is no true bound, so the caller's minimum covers only the output so far.
            let least = if quote.is_capped { most } else { output };
            let caller_min = quote.cost(prompt_bound, least);
            let caller_max = quote.cost(prompt_bound, most);
            Dollars { total: of_tokens(), caller_min, caller_max }
        }
        MissingPrompt(output) => {
            // The rest of the report is valid, and may have a cost of its own or the work of other models.
            let with = |prompt: u64| {
                quote.cost_of(Usage { prompt, cached: 0, completion: output, total: prompt.saturating_add(output) })
            };
            Dollars { total: with(tokens.input), ..for_all(with(prompt_bound)) }
        }
        Same | PromptBound => for_all(of_tokens()),
    }
}

/// Returns the most tokens that a model is taken to generate in this time without showing them.
pub(super) fn unseen_output(time: Duration, choices: u64) -> u64 {
    ((time.as_secs_f64() * UNSEEN_TOKENS_PER_SECOND as f64) as u64).saturating_mul(choices)
}

pub(super) fn with_min_tokens(used: Claim, min: u64) -> Claim {
    used.with(Unit::Tokens, used.amount(Unit::Tokens).max(min))
}

impl Reservation<'_> {
    /// Returns the whole reservation, or its prompt plus `output` if that is more.
    fn at_least(&self, output: u64) -> Claim {
        let min = Claim::prompt_and_output(self.claim.amount(Unit::InputTokens), output).with(Unit::Requests, 0);
        self.counting.unweighted(self.claim).zip_with(min, u64::max)
    }

    /// Like [`Self::at_least`], but a reported prompt replaces the reserved one.
    fn with_reserved_output(&self, prompt: Option<u64>, output: u64) -> Used {
        let claim = self.at_least(output);
        let Some(prompt) = prompt else { return Assumed(claim) };

        let beside_prompt = claim.amount(Unit::Tokens).saturating_sub(claim.amount(Unit::InputTokens));
        Assumed(claim.with(Unit::InputTokens, prompt).with(Unit::Tokens, beside_prompt.saturating_add(prompt)))
    }

    /// Returns the rule for a response that has been stopped, or `None` if it costs its bound. `assumed_prompt` is the
    /// prompt that the deployment is charged.
    fn stopped(&self, seen: &Observation, assumed_prompt: u64) -> Option<CallerRule> {
        if self.metering.reserve == Reserve::Bound
            || seen.is_in_background()
            || self.quote.is_some_and(Quote::has_other_models)
        {
            return None;
        }

        let likely = self.quote.map_or(self.demand.likely_prompt(), |quote| quote.likely_prompt);
        let bound = self.quote.map_or(self.demand.prompt, |quote| quote.prompt);
        // An unreported prompt costs the caller at least what the deployment is charged, within its bound.
        let prompt = seen.tally.prompt().unwrap_or(likely.max(assumed_prompt).min(bound));

        let reported = seen.tally.usage().map_or(0, |usage| usage.completion);
        let received = seen.text_bytes.div_ceil(RECEIVED_BYTES_PER_TOKEN).max(reported);
        let shows_text = self.is_stream || seen.head == Head::Stream;
        // Reasoning, and all output of a response that is no stream, never arrive here. They are charged by time.
        let hides_tokens = !shows_text || self.quote.map_or(self.demand.may_reason, Quote::may_reason);
        let unseen = if hides_tokens { unseen_output(self.elapsed, self.choices) } else { 0 };
        let longest = self.quote.map(Quote::longest_output).or(self.max_output);
        let output =
            received.saturating_add(unseen).min(longest.unwrap_or(LONGEST_OUTPUT.saturating_mul(self.choices)));
        Some(Stopped { prompt, output })
    }

    /// Returns the reported prompt, without the cached tokens that do not count in callers' limits.
    fn discounted_prompt(&self, seen: &Observation) -> Option<u64> {
        let prompt = seen.tally.prompt()?;
        let cached = seen.tally.cache_use().read;
        Some(prompt - self.callers_metering.cache_discount(cached.min(prompt)))
    }

    /// Returns the callers' reservation for an unreported prompt of this size, if it is taken for a cache hit.
    fn assumed_hit(&self, prompt: u64) -> Option<u64> {
        self.callers_prompt.filter(|reserved| self.may_assume_hit && *reserved < prompt)
    }

    /// Returns the charge to the caller's token limits by this rule. `used` is what the upstream is taken to have used.
    fn caller_claim(&self, seen: &Observation, used: Claim, rule: CallerRule) -> Claim {
        let Demand { prompt, parts, is_capped, .. } = self.demand;
        let used = match rule {
            Same => used,
            Stopped { prompt, output } => {
                // Files cost at most their reservation, or a stopped scan would take a whole limit.
                let files = if parts.files() > 0 { self.callers_prompt.unwrap_or(u64::MAX) } else { u64::MAX };
                let prompt =
                    self.assumed_hit(prompt).unwrap_or(prompt.min(parts.without_files().saturating_add(files)));
                Claim::prompt_and_output(self.discounted_prompt(seen).unwrap_or(prompt), output)
            }
            PromptBound => used.zip_with(Claim::prompt_and_output(prompt, 0), u64::max),
            MissingPrompt(output) => Claim::prompt_and_output(prompt, output),
            Bound(output) => {
                let output = self.demand.output().max(if is_capped { 0 } else { output });
                // The reservation may have shrunk to the discounted prompt, and the charge must not exceed it.
                let reported = if self.demand.is_strict { seen.tally.prompt() } else { self.discounted_prompt(seen) };
                return Claim::prompt_and_output(reported.unwrap_or(prompt), output);
            }
        };
        with_min_tokens(used, self.min_caller_tokens())
    }

    /// Some providers count `max_tokens` regardless of actual usage. The caller is charged the same, up to its bound.
    pub(super) fn min_caller_tokens(&self) -> u64 {
        let on_arrival = self.counting.settled(self.claim, Claim::tokens(0)).amount(Unit::Tokens);
        let Demand { parts, prompt, is_strict, .. } = self.demand;
        // A guess from a file's size is no usage.
        let prompt = if parts.files() > 0 && !is_strict { parts.without_files().min(prompt) } else { prompt };
        on_arrival.min(prompt.saturating_add(self.demand.output()))
    }

    /// Returns the tokens by kind, without discounts or weights. The cache's reads and writes are part of the input.
    fn token_counts(&self, seen: &Observation, used: Used) -> TokenCounts {
        let [input, output] = match used {
            Reported(usage) => [usage.prompt, usage.total.saturating_sub(usage.prompt)],
            Assumed(claim) => [Unit::InputTokens, Unit::OutputTokens].map(|unit| claim.amount(unit)),
        };

        // A price is computed from more fields of the usage than the limits need.
        let reported = seen.tally.cache_use();
        let priced = self.quote.map(Quote::cache_use).unwrap_or_default();
        let cached_input = reported.read.max(priced.read).min(input);
        let cache_write = reported.written.max(priced.written).min(input - cached_input);
        TokenCounts { input, cached_input, cache_write, output }
    }
}
