//! Dialect for OpenAI's Embeddings API. It has a prompt but no output, so no output tokens are reserved.

use bytes::Bytes;

use super::extras::Extras;
use super::openai_completions::Texts;
use super::plain::Saving;
use super::prompt::Prompt;
use super::{BadRequest, Bulk, Call, Dialect, Estimate, Event, ReadUsage, Report, Tally, request};
use crate::layer::tokenizer::Tokenizer;

/// `POST /v1/embeddings`.
#[derive(Clone, Copy, Debug)]
pub struct OpenAiEmbeddings;

impl Estimate for OpenAiEmbeddings {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let fields = request::resolved(&body, bulk)?;
        let model = request::model(&fields)?;

        let input =
            fields.get("input").map(|input| Texts::of(input.get(), "input", Prompt::of_embedded)).transpose()?;
        // vLLM also takes `messages`, and llama.cpp `content`.
        let others = ["messages", "content"].into_iter().filter_map(|name| Prompt::parse(fields.get(name)?.get()));
        let prompt = input.map(|texts| texts.prompt).into_iter().chain(others).reduce(Prompt::plus);
        let prompt = prompt.ok_or_else(|| BadRequest::new("input", "'input' is required"))?;
        let prompt = Extras::of(&fields, &["input", "messages", "content"]).beside_input(prompt);
        let prompt = prompt.all_new().noting_litellm_fields(&fields, self.path());

        let call = Call {
            prompt: prompt.bound(&model),
            model,
            cap: Some(0),
            choices: 1,
            body: body.clone(),
            hide_usage: false,
        };
        Ok((call, prompt))
    }

    fn prompt(&self, call: &Call, tokenizer: Tokenizer) -> u64 {
        self.outline_prompt(call, &Bulk::default(), tokenizer)
    }

    fn outline_prompt(&self, call: &Call, bulk: &Bulk, tokenizer: Tokenizer) -> u64 {
        let Ok(fields) = request::resolved(&call.body, bulk) else { return call.prompt };
        let mut saving = Saving::new(tokenizer);
        saving.texts(fields.get("input"));
        saving.of(call.prompt)
    }
}

impl ReadUsage for OpenAiEmbeddings {
    fn report(&self, answer: &[u8]) -> Report {
        Report::in_response(answer).map(Tally::without_generation)
    }

    fn event(&self, _: &[u8]) -> Event {
        Event::default()
    }

    fn text_bytes(&self, _: &[u8]) -> u64 {
        0
    }
}

impl Dialect for OpenAiEmbeddings {
    fn path(&self) -> &str {
        "/embeddings"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_prompt_is_reserved() {
        let call = super::super::call(&OpenAiEmbeddings, r#"{"model":"m","input":["ab","c"]}"#).unwrap();
        assert_eq!((call.prompt, call.cap), (3 + 4, Some(0)));
        for wrong in [r#"{"model":"m"}"#, r#"{"model":"m","input":[]}"#, r#"{"model":"m","input":5}"#] {
            assert_eq!(super::super::call(&OpenAiEmbeddings, wrong).unwrap_err().param, Some("input"));
        }
    }

    #[test]
    fn prompt_tokens_alone_are_complete_usage() {
        for usage in [r#"{"prompt_tokens":5,"total_tokens":5}"#, r#"{"prompt_tokens":5}"#, r#"{"total_tokens":5}"#] {
            let Report::Told(tally) = OpenAiEmbeddings.report(format!(r#"{{"usage":{usage}}}"#).as_bytes()) else {
                panic!("{usage}")
            };
            let usage = tally.usage().unwrap();
            assert_eq!((usage.prompt, usage.completion, usage.total), (5, 0, 5));
        }
    }
}
