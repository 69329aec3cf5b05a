//! Tightening of a prompt's byte-based upper bound by tokenizing its plain text.
//!
//! Plain text reaches the model verbatim: message contents, roles and names, text parts, and prompts. Invariant: only
//! text that `prompt.rs` and its callers counted in full is recounted, so the result is still an upper bound.
//! Unrecognized text keeps its byte count.
//!
//! Tools, schemas, tool arguments and tool results reach the model in an undocumented format, so they keep their byte
//! counts. Images, audio and files keep their own bounds.

use super::fields::Json;
use super::json::{Text, elements, pick};
use crate::layer::tokenizer::cache::{Count, cached};
use crate::layer::tokenizer::{CHUNK_BYTES, MAX_COUNTED, NON_ASCII_WEIGHT, Tokenizer};

/// Tracks by how many tokens the byte-based bound can be lowered, and the remaining tokenizing budget.
#[derive(Debug)]
pub(super) struct Saving {
    tokenizer: Tokenizer,
    left: usize,
    saved: u64,
}

/// Roles whose content reaches the model verbatim, unlike tool results.
const VERBATIM_ROLES: [&str; 4] = ["system", "developer", "user", "assistant"];

/// Content part types that are plain text.
const TEXTS: [&str; 3] = ["text", "input_text", "output_text"];

impl Saving {
    pub(super) fn new(tokenizer: Tokenizer) -> Self {
        Self { tokenizer, left: MAX_COUNTED, saved: 0 }
    }

    /// Returns a prompt's byte-based bound minus the tokens saved by tokenizing.
    pub(super) fn of(&self, prompt: u64) -> u64 {
        prompt.saturating_sub(self.saved)
    }

    /// Tokenizes a JSON value, if it is a string.
    fn text(&mut self, json: &str) {
        if !json.starts_with('"') || self.tokenizer == Tokenizer::Bytes {
            return;
        }

        // Any budget that covers the whole text gives the same count.
        let budget = self.left.min(json.len().saturating_mul(NON_ASCII_WEIGHT));
        let Count { saved, cost } = cached((self.tokenizer as u8, budget, json), || {
            // Decode only as much as the budget allows. The rest keeps its byte count.
            let text = Text::of(json).map(|text| text.prefix(budget + CHUNK_BYTES)).unwrap_or_default();
            let mut left = budget;
            let saved = text.len() as u64 - self.tokenizer.bound(&text, &mut left);
            Count { saved: saved as u32, cost: (budget - left) as u32 }
        });

        self.saved += u64::from(saved);
        self.left = self.left.saturating_sub(cost as usize);
    }

    /// Tokenizes a string or an array of strings. A prompt given as token ids saves nothing.
    pub(super) fn texts(&mut self, value: Option<Json<'_>>) {
        let Some(json) = value.map(Json::get) else { return };
        self.text(json);
        for text in elements(json).into_iter().flatten().take_while(|element| element.starts_with('"')) {
            self.text(text);
        }
    }

    /// Tokenizes the contents of messages.
    pub(super) fn messages(&mut self, value: Option<Json<'_>>) {
        for message in value.and_then(|value| elements(value.get())).into_iter().flatten() {
            let Some([Some(role), name, Some(content)]) = pick(message, ["role", "name", "content"]) else { continue };
            if !Text::of(role).is_some_and(|role| VERBATIM_ROLES.contains(&&*role.word())) {
                continue;
            }

            let plain = [Some(role), name, Some(content)];
            let parts = elements(content).into_iter().flatten().filter_map(|part| {
                let [kind, text] = pick(part, ["type", "text"])?;
                TEXTS.contains(&&*Text::of(kind?)?.word()).then_some(text?)
            });
            for text in plain.into_iter().flatten().chain(parts) {
                self.text(text);
            }
        }
    }
}

#[cfg(all(test, feature = "tokenizer"))]
mod tests {
    use super::super::{AnthropicMessages, Call, Dialect, OpenAiChat, OpenAiCompletions, OpenAiEmbeddings};
    use super::super::{OpenAiResponses, Other};
    use super::*;

    const PROSE: &str = "It is a truth universally acknowledged, that a single man in possession of a good fortune, \
                         must be in want of a wife.";

    fn bounds(dialect: &dyn Dialect, body: &str) -> (Call, u64) {
        let call = super::super::call(dialect, body).unwrap();
        let bound = dialect.prompt(&call, Tokenizer::Cl100k);
        assert_eq!(dialect.prompt(&call, Tokenizer::Bytes), call.prompt, "{body}");
        (call, bound)
    }

    /// Returns by how much tokenizing lowers a body's byte-based bound.
    fn saved(dialect: &dyn Dialect, body: &str) -> u64 {
        let (call, bound) = bounds(dialect, body);
        call.prompt - bound
    }

    proptest::proptest! {
        #[test]
        fn the_cache_changes_no_count(texts in proptest::collection::vec("[ab é\n\"\\\\]{0,30}", 1..6), budget in 0..200_usize) {
            for (tokenizer, budget) in [(Tokenizer::Cl100k, MAX_COUNTED), (Tokenizer::Cl100k, budget), (Tokenizer::O200k, budget)] {
                let (mut saving, mut left, mut saved) = (Saving { tokenizer, left: budget, saved: 0 }, budget, 0);
                for text in texts.iter().chain(&texts) {
                    saving.text(&serde_json::to_string(text).unwrap());
                    saved += text.len() as u64 - tokenizer.bound(text, &mut left);
                }
                assert_eq!((saving.saved, saving.left), (saved, left));
            }
        }
    }

    #[test]
    fn cookbook_conversation_is_bounded() {
        // OpenAI's API counted 129 tokens in it ("How to count tokens with tiktoken", section 6).
        let body = r#"{"model":"gpt-4","messages":[
            {"role":"system","content":"You are a helpful, pattern-following assistant that translates corporate jargon into plain English."},
            {"role":"system","name":"example_user","content":"New synergies will help drive top-line growth."},
            {"role":"system","name":"example_assistant","content":"Things working well together will increase revenue."},
            {"role":"system","name":"example_user","content":"Let's circle back when we have more bandwidth to touch base on opportunities for increased leverage."},
            {"role":"system","name":"example_assistant","content":"Let's talk later when we're less busy about how to do better."},
            {"role":"user","content":"This late pivot means we don't have time to boil the ocean for the client deliverable."}]}"#;
        let (call, bound) = bounds(&OpenAiChat, body);
        assert!((129..200).contains(&bound) && call.prompt > 580, "{bound} of {}", call.prompt);
    }

    #[test]
    fn plain_text_is_tokenized_in_every_api() {
        let text = serde_json::to_string(PROSE).unwrap();
        let one = saved(&OpenAiCompletions, &format!(r#"{{"model":"m","prompt":{text}}}"#));
        assert!(one > PROSE.len() as u64 / 2, "{one}");
        for (dialect, body, times) in [
            (&OpenAiCompletions as &dyn Dialect, format!(r#"{{"model":"m","prompt":[{text},{text}]}}"#), 2),
            (&OpenAiEmbeddings, format!(r#"{{"model":"m","input":{text}}}"#), 1),
            (&OpenAiChat, format!(r#"{{"model":"m","messages":[{{"role":"user","content":{text}}}]}}"#), 1),
            (
                &OpenAiChat,
                format!(
                    r#"{{"model":"m","messages":[{{"role":"system","content":{text}}},
                    {{"role":"user","content":[{{"type":"text","text":{text}}},{{"text":{text},"type":"text"}}]}}]}}"#
                ),
                3,
            ),
            (&OpenAiResponses, format!(r#"{{"model":"m","instructions":{text},"input":{text}}}"#), 2),
            (
                &OpenAiResponses,
                format!(
                    r#"{{"model":"m","input":[{{"type":"message","role":"user","content":[{{"type":"input_text","text":{text}}}]}}]}}"#
                ),
                1,
            ),
        ] {
            // Role names are tokenized too, which saves a little more.
            let saved = saved(dialect, &body);
            assert!((one * times..one * times + 20).contains(&saved), "{saved} of {one} x {times}: {body}");
        }
    }

    #[test]
    fn reformatted_and_non_text_content_keeps_its_bound() {
        let text = serde_json::to_string(PROSE).unwrap();
        let message = |message: String| format!(r#"{{"model":"m","messages":[{message}]}}"#);
        for body in [
            message(format!(r#"{{"role":"tool","tool_call_id":"1","content":{text}}}"#)),
            message(format!(r#"{{"role":"function","name":"f","content":{text}}}"#)),
            message(format!(r#"{{"content":{text}}}"#)),
            message(format!(r#"{{"role":"user","content":[{{"type":"input_audio","text":{text}}}]}}"#)),
            message(format!(r#"{{"role":"user","content":[{{"type":"image_url","image_url":{{"url":{text}}}}}]}}"#)),
            message(format!(r#"{{"role":"user","content":[{{"type":"file","file":{{"file_data":{text}}}}}]}}"#)),
            message(format!(r#"{{"role":"user","content":{{"type":"text","text":{text}}}}}"#)),
            message(format!(r#"{{"role":"user","content":{text},"content":{text}}}"#)),
            message(format!(
                r#"{{"role":"assistant","tool_calls":[{{"type":"function","function":{{"name":"f","arguments":{text}}}}}]}}"#
            )),
            format!(
                r#"{{"model":"m","messages":[{{}}],"tools":[{{"content":{text}}}],"response_format":{{"text":{text}}}}}"#
            ),
        ] {
            assert!(saved(&OpenAiChat, &body) < 5, "{body}");
        }
        for body in [
            format!(r#"{{"model":"m","input":[{{"type":"function_call_output","call_id":"1","output":{text}}}]}}"#),
            format!(
                r#"{{"model":"m","input":[{{"type":"reasoning","summary":[{{"type":"summary_text","text":{text}}}]}}]}}"#
            ),
        ] {
            assert_eq!(saved(&OpenAiResponses, &body), 0, "{body}");
        }
        for body in [r#"{"model":"m","prompt":[1,2,3]}"#, r#"{"model":"m","prompt":[[1,2],[3]]}"#, r#"{"model":"m"}"#] {
            assert_eq!(saved(&OpenAiCompletions, body), 0, "{body}");
        }
    }

    #[test]
    fn other_apis_are_bounded_by_bytes() {
        let body = format!(r#"{{"model":"m","max_tokens":1,"messages":[{{"role":"user","content":"{PROSE}"}}]}}"#);
        assert_eq!(saved(&AnthropicMessages, &body), 0);
        assert_eq!(saved(&Other::new("/new", "application/json"), &body), 0);
    }
}
