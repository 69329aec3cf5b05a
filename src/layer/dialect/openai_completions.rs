//! Dialect for OpenAI's legacy Completions API, whose prompt may be text or token ids, single or batched.
//!
//! Invariant: each prompt counts as `max(n, best_of)` choices.

use bytes::Bytes;

use super::extras::Extras;
use super::json::{Text, Token, Tokens, elements};
use super::openai_chat::{choices_bytes, chunk};
use super::plain::Saving;
use super::prompt::Prompt;
use super::{BadRequest, Bulk, Call, Dialect, Estimate, Event, ReadUsage, output_size, request};
use crate::layer::tokenizer::Tokenizer;

/// The tokens that mark the beginning and the end of a text.
const TOKENS_PER_TEXT: u64 = 2;

/// `POST /v1/completions`.
#[derive(Clone, Copy, Debug)]
pub struct OpenAiCompletions;

impl Estimate for OpenAiCompletions {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let fields = request::resolved(&body, bulk)?;
        let model = request::model(&fields)?;
        let stream = request::flag(fields.get("stream"), "stream")?;
        let output = output_size::parse(&fields, 0)?;

        // The prompt is optional. Without one, the model starts a new document.
        let texts = Texts::of(fields.get("prompt").map_or("\"\"", |prompt| prompt.get()), "prompt", Prompt::of_input)?;
        let prompt = Extras::of(&fields, &["prompt"]).beside_input(texts.prompt);
        let prompt = prompt.all_new().noting_delivery(&fields).noting_litellm_fields(&fields, self.path());

        let rewritten = if stream { request::ask_for_usage(&fields)? } else { None };
        let hide_usage = rewritten.is_some();
        let choices = output.choices.saturating_mul(texts.count);
        let body = rewritten.unwrap_or_else(|| body.clone());
        Ok((Call { prompt: prompt.bound(&model), model, cap: output.cap, choices, body, hide_usage }, prompt))
    }

    fn prompt(&self, call: &Call, tokenizer: Tokenizer) -> u64 {
        self.outline_prompt(call, &Bulk::default(), tokenizer)
    }

    fn outline_prompt(&self, call: &Call, bulk: &Bulk, tokenizer: Tokenizer) -> u64 {
        let Ok(fields) = request::resolved(&call.body, bulk) else { return call.prompt };
        let mut saving = Saving::new(tokenizer);
        saving.texts(fields.get("prompt"));
        saving.of(call.prompt)
    }
}

impl ReadUsage for OpenAiCompletions {
    fn event(&self, event: &[u8]) -> Event {
        chunk(event)
    }

    fn text_bytes(&self, answer: &[u8]) -> u64 {
        choices_bytes(answer)
    }
}

impl Dialect for OpenAiCompletions {
    fn path(&self) -> &str {
        "/completions"
    }
}

/// One or more inputs, given as strings or as token ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Texts {
    pub(super) prompt: Prompt,
    pub(super) count: u64,
}

/// Sizes one input that is a string.
type SizeString = fn(Text<'_>) -> Option<Prompt>;

impl Texts {
    pub(super) fn of(value: &str, param: &'static str, size: SizeString) -> Result<Self, BadRequest> {
        let texts = Self::read(&mut Tokens::new(value), size).or_else(|| Self::unfamiliar(value, size));
        let texts = texts.ok_or_else(|| {
            let message = format!(
                "'{param}' must be a valid Unicode string, an array of token ids, or a non-empty array of either"
            );
            BadRequest::new(param, message)
        })?;

        Ok(Self {
            prompt: texts.prompt.plus(Prompt::text(texts.count * TOKENS_PER_TEXT)).with_inputs(texts.count),
            ..texts
        })
    }

    /// Sizes an object or a mixed array, which some servers accept. Each element but a token id may be an input.
    fn unfamiliar(value: &str, size: SizeString) -> Option<Self> {
        let Some(elements) = elements(value) else {
            return value.starts_with('{').then(|| Some(Self { prompt: Prompt::parse(value)?, count: 1 }))?;
        };

        let mut all = Self { prompt: Prompt::default(), count: 0 };
        for element in elements {
            all.prompt = all.prompt.plus(Text::of(element).map_or_else(|| Prompt::parse(element), size)?);
            all.count += u64::from(element.starts_with(['"', '[', '{']));
        }
        (all.count > 0).then_some(all)
    }

    /// Sizes a string, an array of token ids, or a non-empty array of either. Returns `None` for any other value.
    fn read(tokens: &mut Tokens<'_>, size: SizeString) -> Option<Self> {
        let first = match tokens.next()? {
            Token::Text(text) => return Some(Self { prompt: size(text)?, count: 1 }),
            Token::Array => tokens.clone().next()?,
            _ => return None,
        };
        if matches!(first, Token::Word(_)) {
            return Some(Self { prompt: Prompt { tokens: token_ids(tokens)?, ..Prompt::default() }, count: 1 });
        }

        let mut all = Self { prompt: Prompt::default(), count: 0 };
        loop {
            match (first, tokens.next()?) {
                (Token::Text(_), Token::Text(text)) => all.prompt = all.prompt.plus(size(text)?),
                (Token::Array, Token::Array) => all.prompt.tokens += token_ids(tokens)?,
                (_, Token::End) if all.count > 0 => return Some(all),
                _ => return None,
            }
            all.count += 1;
        }
    }
}

/// Counts the token ids up to the end of an array. Returns `None` if it holds anything else.
fn token_ids(tokens: &mut Tokens<'_>) -> Option<u64> {
    let mut count = 0;
    loop {
        match tokens.next()? {
            Token::Word(id) if id.parse::<u32>().is_ok() => count += 1,
            Token::End => return Some(count),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(body: &str) -> Result<Call, BadRequest> {
        super::super::call(&OpenAiCompletions, body)
    }

    #[test]
    fn strings_count_bytes_and_token_ids_count_once() {
        for (prompt, tokens, count) in [
            (r#""héllo""#, 6 + 2, 1),
            (r#"["ab","cde"]"#, 5 + 4, 2),
            ("[1,2,70000]", 3 + 2, 1),
            ("[[1,2],[3]]", 3 + 4, 2),
            (r#"["abc",1]"#, 3 + 20 + 2, 1),
        ] {
            let texts = Texts::of(prompt, "prompt", Prompt::of_input).unwrap();
            assert_eq!((texts.prompt.bound("m"), texts.count), (tokens, count), "{prompt}");
        }
        for wrong in ["5", "[]", "[-1]"] {
            assert_eq!(Texts::of(wrong, "prompt", Prompt::of_input).unwrap_err().param, Some("prompt"), "{wrong}");
        }
    }

    #[test]
    fn choices_are_multiplied_by_prompts() {
        let asked = call(r#"{"model":"m","prompt":["a","b"],"n":2,"best_of":3,"max_tokens":10}"#).unwrap();
        assert_eq!((asked.cap, asked.choices), (Some(10), 6));
        assert_eq!(call(r#"{"model":"m","max_tokens":0,"echo":true}"#).unwrap().cap, Some(0));
    }

    #[test]
    fn a_stream_asks_for_usage() {
        let asked = call(r#"{"model":"m","prompt":"a","stream":true}"#).unwrap();
        assert!(asked.hide_usage && asked.body.ends_with(br#""stream_options":{"include_usage":true}}"#));
    }

    #[test]
    fn text_of_a_chunk_counts() {
        let event = OpenAiCompletions.event(br#"{"choices":[{"text":"abc","index":0}]}"#);
        assert_eq!(event, Event { text_bytes: 3, ..Event::default() });
    }
}
