//! Parser for the usage objects of OpenAI (chat and responses), Anthropic, Bedrock and Gemini.
//!
//! One parser serves all of them, because no field name has two meanings. Invariant: if one number is implausible, the
//! whole object is distrusted.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::fields::{Fields, from_bytes};
use super::json;

/// Maximum token count that a response may report: 128 choices of a million tokens, plus over ten times the largest
/// context window. A larger number is an error, and would use up the window for all callers.
const MAX_TOKENS: u64 = 1 << 28;

/// The tokens that a request used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Tokens of the prompt, including cached ones.
    pub prompt: u64,
    /// Prompt tokens that were read from the cache.
    pub cached: u64,
    /// Tokens of the output, including reasoning.
    pub completion: u64,
    /// All tokens, which are at least the sum of prompt and output.
    pub total: u64,
}

/// The prompt tokens that were read from the cache, and those that were written to it.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct CacheUse {
    pub(in crate::layer) read: u64,
    pub(in crate::layer) written: u64,
}

/// The usage numbers reported so far. A stream reports them across several events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    input: Option<u64>,
    /// Tokens written to the cache. Anthropic and Bedrock exclude these and `cache_read` from `input`.
    cache_written: Option<u64>,
    cache_read: Option<u64>,
    /// Tokens that were read from the cache. OpenAI and Gemini include them in `input`.
    cached: Option<u64>,
    output: Option<u64>,
    total: Option<u64>,
    /// Tokens that Anthropic spent on compacting the conversation. No other number includes them.
    compaction: Option<Compaction>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Compaction {
    prompt: u64,
    cached: u64,
    output: u64,
}

impl Tally {
    /// Merges a later report into this one. Its numbers replace the earlier ones, but a prompt of zero replaces none.
    pub fn then(self, later: Self) -> Self {
        if later.prompt() == Some(0) && self.prompt().is_some() {
            return Self { output: later.output.or(self.output), total: later.total.or(self.total), ..self };
        }

        Self {
            input: later.input.or(self.input),
            cache_written: later.cache_written.or(self.cache_written),
            cache_read: later.cache_read.or(self.cache_read),
            cached: later.cached.or(self.cached),
            output: later.output.or(self.output),
            total: later.total.or(self.total),
            compaction: later.compaction.or(self.compaction),
        }
    }

    /// Drops the output and total counts, for a report that covers only the first token.
    pub(super) fn without_output(self) -> Self {
        Self { output: None, total: None, ..self }
    }

    /// Drops each count of zero for which text was sent or received. Gateways fill in zeros for counts that they lack.
    #[doc(hidden)]
    #[must_use]
    pub fn without_missing(self, has_prompt: bool, has_output: bool) -> Self {
        let mut kept = self;
        if has_prompt && self.prompt() == Some(0) {
            kept.input = None;
        }
        if has_output && self.output() == Some(0) {
            kept.output = None;
        }

        // The total supplies a missing count only if it exceeds the other one.
        let lacks_count = (has_prompt && kept.input.is_none()) || (has_output && kept.output.is_none());
        let known = kept.prompt().unwrap_or(0) + kept.output().unwrap_or(0);
        Self { total: kept.total.filter(|total| !lacks_count || *total > known), ..kept }
    }

    /// Returns the tally of these counts.
    pub(in crate::layer) fn of_counts(prompt: Option<u64>, cached: u64, output: Option<u64>) -> Self {
        Self { input: prompt, cached: Some(cached), output, ..Self::default() }
    }

    /// Returns the tally with an output of zero if none is reported.
    pub(super) fn without_generation(self) -> Self {
        Self { output: Some(self.output.unwrap_or(0)), ..self }
    }

    /// Returns whether the tally has no count above zero.
    pub(in crate::layer) fn is_zero(self) -> bool {
        let counts = [self.prompt(), self.output, self.total, self.cache_read, self.cache_written];
        counts.into_iter().flatten().all(|count| count == 0)
    }

    /// Returns the prompt's tokens, including cached ones.
    pub fn prompt(self) -> Option<u64> {
        let compacted = self.compaction.unwrap_or_default().prompt;
        self.input.map(|input| input + self.cache_written.unwrap_or(0) + self.cache_read.unwrap_or(0) + compacted)
    }

    /// Returns the output's tokens, if the report has a count of its own for them.
    #[doc(hidden)]
    pub fn output(self) -> Option<u64> {
        self.output.map(|output| output + self.compaction.unwrap_or_default().output)
    }

    /// Returns the prompt tokens that were read from the cache.
    #[doc(hidden)]
    pub fn cached(self) -> u64 {
        self.cache_use().read.min(self.prompt().unwrap_or(0))
    }

    /// Returns the prompt tokens that were read from the cache, and those that were written to it.
    pub(in crate::layer) fn cache_use(self) -> CacheUse {
        let read = self.cache_read.or(self.cached).unwrap_or(0) + self.compaction.unwrap_or_default().cached;
        CacheUse { read, written: self.cache_written.unwrap_or(0) }
    }

    /// Returns the usage if enough numbers are known. A missing prompt or output count is derived from the total. If
    /// only the total is known, both are set to it.
    pub fn usage(self) -> Option<Usage> {
        let (prompt, completion) = match (self.prompt(), self.output(), self.total) {
            (Some(prompt), Some(completion), _) => (prompt, completion),
            (Some(prompt), None, Some(total)) => (prompt, total.saturating_sub(prompt)),
            (None, Some(completion), Some(total)) => (total.saturating_sub(completion), completion),
            (None, None, Some(total)) => return Some(Usage { prompt: total, cached: 0, completion: total, total }),
            (_, _, None) => return None,
        };

        // Some providers count reasoning only in the total.
        let completion = completion.max(self.total.unwrap_or(0).saturating_sub(prompt));
        let cached = self.cache_use().read.min(prompt);
        Some(Usage { prompt, cached, completion, total: prompt + completion })
    }
}

/// The usage report of a response or an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Report {
    /// No usage was reported.
    #[default]
    None,
    /// The report is implausible: a number is negative, unparsable, far too large or duplicated.
    Lie,
    /// A valid report.
    Told(Tally),
}

impl Report {
    /// Reads a usage object.
    pub(in crate::layer) fn of(usage: Option<&RawValue>) -> Self {
        let Some(usage) = usage.filter(|usage| usage.get() != "null") else { return Self::None };
        serde_json::from_str(usage.get()).map_or(Self::Lie, |fields| Self::of_fields(&fields))
    }

    /// Returns the report of counts that are in no usage object.
    pub(in crate::layer) fn of_counts(input: u64, output: u64) -> Self {
        let tally = Tally { input: Some(input), output: Some(output), ..Tally::default() };
        if input.max(output) > MAX_TOKENS { Self::Lie } else { Self::Told(tally) }
    }

    fn of_fields(usage: &Fields<'_>) -> Self {
        match tally(usage) {
            Ok(tally) if tally == Tally::default() => Self::None,
            Ok(tally) => Self::Told(tally),
            Err(Lie) => Self::Lie,
        }
    }

    /// Reads the usage object in the `usage` field of an object.
    pub(super) fn in_response(response: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct ResponseBody<U> {
            usage: Option<U>,
        }

        match from_bytes::<ResponseBody<Fields<'_>>>(response) {
            Ok(response) => response.usage.as_ref().map_or(Self::None, Self::of_fields),
            // The response is valid JSON, but its usage is malformed.
            Err(_) if from_bytes::<ResponseBody<IgnoredAny>>(response).is_ok() => Self::Lie,
            Err(_) => Self::None,
        }
    }

    /// Applies `change` to the tally, if there is one.
    pub(super) fn map(self, change: impl FnOnce(Tally) -> Tally) -> Self {
        match self {
            Self::Told(tally) => Self::Told(change(tally)),
            Self::None | Self::Lie => self,
        }
    }

    /// Returns whether this is a valid report.
    #[cfg(test)]
    pub(super) fn has_usage(self) -> bool {
        matches!(self, Self::Told(_))
    }
}

impl From<Usage> for Report {
    fn from(usage: Usage) -> Self {
        let Usage { prompt, cached, completion, total } = usage;
        Self::Told(Tally {
            input: Some(prompt),
            cached: Some(cached),
            output: Some(completion),
            total: Some(total),
            ..Tally::default()
        })
    }
}

struct Lie;

/// Parses a token count. Inlined, so that each of about twenty names is compared as a constant.
#[inline(always)]
fn number(fields: &Fields<'_>, name: &str) -> Result<Option<u64>, Lie> {
    match fields.get(name).map(|value| value.get().parse::<u64>()) {
        None => Ok(None),
        Some(Ok(number)) if number <= MAX_TOKENS => Ok(Some(number)),
        Some(_) => Err(Lie),
    }
}

/// Sums the named fields that are present.
fn sum(fields: &Fields<'_>, names: &[&str]) -> Result<Option<u64>, Lie> {
    let mut sum = None;
    for name in names {
        if let Some(number) = number(fields, name)? {
            sum = Some(sum.unwrap_or(0) + number);
        }
    }
    Ok(sum)
}

/// Sums the compaction steps in `iterations`, which the top-level numbers exclude. Message steps are already included
/// there, and advisor steps belong to another model.
fn compaction(fields: &Fields<'_>) -> Result<Option<Compaction>, Lie> {
    let steps = fields.get("iterations").and_then(|steps| json::elements(steps.get()));
    let mut sum: Option<Compaction> = None;
    for step in steps.into_iter().flatten().filter_map(|step| Fields::parse(step).ok()) {
        let step = &step;
        if step.get("type").is_none_or(|kind| kind.get() != r#""compaction""#) {
            continue;
        }

        let cached = number(step, "cache_read_input_tokens")?.unwrap_or(0);
        let written = number(step, "cache_creation_input_tokens")?.unwrap_or(0);
        let prompt = number(step, "input_tokens")?.unwrap_or(0) + written + cached;
        let output = number(step, "output_tokens")?.unwrap_or(0);

        let sum = sum.get_or_insert_default();
        sum.prompt += prompt;
        sum.cached += cached;
        sum.output += output;
    }

    if sum.is_some_and(|sum| sum.prompt.max(sum.output) > MAX_TOKENS) { Err(Lie) } else { Ok(sum) }
}

/// Reads a usage object by the field names of all APIs.
fn tally(fields: &Fields<'_>) -> Result<Tally, Lie> {
    // Cached tokens are part of the input. If this field cannot be read, no token counts as cached.
    let cached = ["prompt_tokens_details", "input_tokens_details"].iter().find_map(|details| {
        let details: Fields<'_> = serde_json::from_str(fields.get(details)?.get()).ok()?;
        serde_json::from_str::<u64>(details.get("cached_tokens")?.get()).ok()
    });

    // `prompt_tokens` includes cached tokens and compaction. Some responses repeat those in separate fields, which must
    // not be added again. A count of zero includes nothing.
    let prompt_tokens = number(fields, "prompt_tokens")?;
    let inclusive = prompt_tokens.filter(|tokens| *tokens > 0);
    let exclusive = number(fields, "input_tokens")?.or(number(fields, "inputTokens")?);
    let gemini =
        sum(fields, &["promptTokenCount", "toolUsePromptTokenCount", "total_input_tokens", "total_tool_use_tokens"])?;
    let beside = |names: &[&str]| if inclusive.is_none() { sum(fields, names) } else { Ok(None) };

    let tally = Tally {
        input: inclusive.or(exclusive).or(gemini).or(prompt_tokens),
        cache_written: beside(&["cache_creation_input_tokens", "cacheWriteInputTokens"])?,
        cache_read: beside(&["cache_read_input_tokens", "cacheReadInputTokens"])?,
        cached: cached.or(sum(fields, &["cachedContentTokenCount", "total_cached_tokens"])?),
        output: number(fields, "completion_tokens")?
            .max(number(fields, "output_tokens")?)
            .or(number(fields, "outputTokens")?)
            .or(sum(
                fields,
                &["candidatesTokenCount", "thoughtsTokenCount", "total_output_tokens", "total_thought_tokens"],
            )?),
        total: number(fields, "total_tokens")?
            .or(number(fields, "totalTokens")?)
            .or(number(fields, "totalTokenCount")?),
        compaction: if inclusive.is_none() { compaction(fields)? } else { None },
    };

    // Some gateways leave cached tokens out of the prompt, so that a wholly cached one has a count of zero.
    let is_wholly_cached = tally.prompt() == Some(0) && tally.cached.is_some_and(|cached| cached <= MAX_TOKENS);
    Ok(if is_wholly_cached { Tally { input: tally.cached, ..tally } } else { tally })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(text: &str) -> Option<Usage> {
        match Report::in_response(format!(r#"{{"usage":{text}}}"#).as_bytes()) {
            Report::Told(tally) => tally.usage(),
            Report::None | Report::Lie => None,
        }
    }

    fn of(prompt: u64, completion: u64, total: u64) -> Option<Usage> {
        Some(Usage { prompt, cached: 0, completion, total })
    }

    fn cached(usage: Option<Usage>, cached: u64) -> Option<Usage> {
        usage.map(|usage| Usage { cached, ..usage })
    }

    #[test]
    fn every_shape_is_read() {
        for (shape, text, expected) in [
            ("chat", r#"{"prompt_tokens":3,"completion_tokens":4,"total_tokens":7}"#, of(3, 4, 7)),
            ("responses", r#"{"input_tokens":3,"output_tokens":4,"total_tokens":7}"#, of(3, 4, 7)),
            (
                "anthropic",
                r#"{"input_tokens":3,"cache_creation_input_tokens":10,"cache_read_input_tokens":100,"output_tokens":4}"#,
                cached(of(113, 4, 117), 100),
            ),
            (
                "bedrock",
                r#"{"inputTokens":3,"outputTokens":4,"totalTokens":117,"cacheReadInputTokens":100,"cacheWriteInputTokens":10}"#,
                cached(of(113, 4, 117), 100),
            ),
            (
                "gemini",
                r#"{"promptTokenCount":3,"candidatesTokenCount":4,"thoughtsTokenCount":5,"totalTokenCount":12}"#,
                of(3, 9, 12),
            ),
            (
                "chat, cached",
                r#"{"prompt_tokens":30,"completion_tokens":4,"prompt_tokens_details":{"cached_tokens":20}}"#,
                cached(of(30, 4, 34), 20),
            ),
            (
                "responses, cached",
                r#"{"input_tokens":30,"output_tokens":4,"input_tokens_details":{"cached_tokens":99}}"#,
                cached(of(30, 4, 34), 30),
            ),
            (
                "an invalid cached count is ignored",
                r#"{"prompt_tokens":30,"completion_tokens":4,"prompt_tokens_details":{"cached_tokens":-20}}"#,
                of(30, 4, 34),
            ),
            (
                "compacted first",
                r#"{"input_tokens":23000,"output_tokens":1000,"iterations":[
                    {"type":"compaction","input_tokens":180000,"cache_read_input_tokens":50,"output_tokens":3500},
                    {"type":"message","input_tokens":23000,"output_tokens":1000},
                    {"type":"advisor_message","input_tokens":9,"output_tokens":9}]}"#,
                cached(of(203_050, 4_500, 207_550), 50),
            ),
            // LiteLLM reports cached tokens separately although `prompt_tokens` includes them.
            ("repeated", r#"{"prompt_tokens":30,"completion_tokens":4,"cache_read_input_tokens":20}"#, of(30, 4, 34)),
            (
                "repeated steps",
                r#"{"prompt_tokens":30,"completion_tokens":4,"iterations":[{"type":"compaction","input_tokens":20}]}"#,
                of(30, 4, 34),
            ),
            ("no cache", r#"{"input_tokens":3,"cache_read_input_tokens":null,"output_tokens":4}"#, of(3, 4, 7)),
        ] {
            assert_eq!(usage(text), expected, "{shape}");
        }
    }

    #[test]
    fn missing_count_is_never_underestimated() {
        assert_eq!(usage(r#"{"prompt_tokens":3,"total_tokens":7}"#), of(3, 4, 7));
        assert_eq!(usage(r#"{"completion_tokens":3,"total_tokens":7}"#), of(4, 3, 7));
        assert_eq!(usage(r#"{"total_tokens":7}"#), of(7, 7, 7));
        assert_eq!(usage(r#"{"prompt_tokens":7}"#), None);
        assert_eq!(usage(r#"{"prompt_tokens":3,"completion_tokens":4,"total_tokens":1}"#), of(3, 4, 7));
    }

    #[test]
    fn zero_is_missing_only_if_there_was_text_for_it() {
        let checked = |text: &str, has_output| match Report::in_response(format!(r#"{{"usage":{text}}}"#).as_bytes()) {
            Report::Told(tally) => tally.without_missing(true, has_output).usage(),
            other => panic!("{other:?}"),
        };
        for (text, with_output, without) in [
            (r#"{"prompt_tokens":0,"completion_tokens":0,"total_tokens":0}"#, None, None),
            (r#"{"prompt_tokens":0,"completion_tokens":4,"total_tokens":4}"#, None, None),
            (r#"{"prompt_tokens":3,"completion_tokens":0,"total_tokens":3}"#, None, of(3, 0, 3)),
            (r#"{"promptTokenCount":3,"totalTokenCount":3}"#, None, of(3, 0, 3)),
            (r#"{"prompt_tokens":0,"completion_tokens":0,"total_tokens":7}"#, of(7, 7, 7), of(7, 0, 7)),
        ] {
            assert_eq!((checked(text, true), checked(text, false)), (with_output, without), "{text}");
        }

        let wholly_cached = cached(of(3, 4, 7), 3);
        for (text, expected) in [
            (r#"{"prompt_tokens":3,"completion_tokens":4,"total_tokens":0}"#, of(3, 4, 7)),
            (r#"{"prompt_tokens":0,"completion_tokens":4,"total_tokens":7}"#, of(3, 4, 7)),
            (r#"{"prompt_tokens":3,"completion_tokens":0,"total_tokens":7}"#, of(3, 4, 7)),
            (r#"{"prompt_tokens":0,"completion_tokens":0,"input_tokens":3,"output_tokens":4}"#, of(3, 4, 7)),
            (r#"{"input_tokens":0,"cache_read_input_tokens":3,"output_tokens":4}"#, wholly_cached),
            (r#"{"prompt_tokens":0,"cache_read_input_tokens":3,"completion_tokens":4}"#, wholly_cached),
            (r#"{"input_tokens":0,"input_tokens_details":{"cached_tokens":3},"output_tokens":4}"#, wholly_cached),
        ] {
            assert_eq!(checked(text, true), expected, "{text}");
        }
    }

    #[test]
    fn implausible_usage_differs_from_missing_usage() {
        let report = |text: &str| Report::in_response(format!(r#"{{"usage":{text}}}"#).as_bytes());
        for lie in [
            "[]",
            "5",
            r#"{"prompt_tokens":-3,"total_tokens":1}"#,
            r#"{"total_tokens":99999999999999}"#,
            r#"{"total_tokens":1.5}"#,
            r#"{"total_tokens":"7"}"#,
            r#"{"input_tokens":3,"output_tokens":4,"cache_read_input_tokens":-1}"#,
            r#"{"total_tokens":1,"total_tokens":2}"#,
            r#"{"input_tokens":3,"output_tokens":4,"iterations":[{"type":"compaction","input_tokens":-1}]}"#,
        ] {
            assert_eq!(report(lie), Report::Lie, "{lie}");
        }
        for silence in ["null", "{}", r#"{"type":"duration","seconds":3.5}"#] {
            assert_eq!(report(silence), Report::None, "{silence}");
        }
        assert_eq!(Report::in_response(b"<html>"), Report::None);
    }

    #[test]
    fn latest_value_of_each_count_wins() {
        let tally = |text: &str| match Report::in_response(format!(r#"{{"usage":{text}}}"#).as_bytes()) {
            Report::Told(tally) => tally,
            other => panic!("{other:?}"),
        };
        let start = tally(r#"{"input_tokens":3,"cache_read_input_tokens":100,"output_tokens":1}"#).without_output();
        assert_eq!((start.usage(), start.prompt()), (None, Some(103)));
        let end = start.then(tally(r#"{"output_tokens":40}"#));
        assert_eq!(end.usage(), cached(of(103, 40, 143), 100));
        let filled = start.then(tally(r#"{"input_tokens":0,"cache_read_input_tokens":0,"output_tokens":40}"#));
        assert_eq!(filled.usage(), end.usage());
    }
}
