//! How many tokens a prompt has less if its plain text is counted by a tokenizer and not by bytes.
//!
//! Knows the texts that reach the model as they were written: contents, roles and names of messages, texts of their
//! parts, prompts. Must not know what else counts. The invariant it keeps: only texts that `prompt.rs` and its callers
//! count with all bytes are counted again, so the result is still an upper bound; a text that is not understood keeps
//! its bytes.
//!
//! Tools, schemas, arguments and results of tools reach the model in a form that no provider documents, so they keep
//! their bytes. Images, audio and files keep their own bounds.

use super::fields::Json;
use super::json::{Text, elements, pick};
use crate::layer::tokenizer::{MAX_COUNTED, PIECE, Tokenizer};

/// The tokens that were saved so far, and the bytes that may still be counted.
#[derive(Debug)]
pub(super) struct Saving {
    tokenizer: Tokenizer,
    left: usize,
    saved: u64,
}

/// The roles whose contents reach the model as they are. Results of tools do not.
const SPEAKERS: [&str; 4] = ["system", "developer", "user", "assistant"];

/// The types of parts that are plain text.
const TEXTS: [&str; 3] = ["text", "input_text", "output_text"];

impl Saving {
    pub(super) fn new(tokenizer: Tokenizer) -> Self {
        Self { tokenizer, left: MAX_COUNTED, saved: 0 }
    }

    /// Returns the bound of a prompt, less the tokens that were saved in it.
    pub(super) fn of(&self, prompt: u64) -> u64 {
        prompt.saturating_sub(self.saved)
    }

    fn text(&mut self, text: Text<'_>) {
        // No more is decoded than can be counted. The rest keeps its bytes.
        let text = text.prefix(self.left + PIECE);
        self.saved += (text.len() as u64).saturating_sub(self.tokenizer.bound(&text, &mut self.left));
    }

    /// Counts one text or several. A prompt that is written as tokens saves nothing.
    pub(super) fn texts(&mut self, value: Option<Json<'_>>) {
        let Some(json) = value.map(Json::get) else { return };
        let many = elements(json).into_iter().flatten().map_while(Text::of);
        Text::of(json).into_iter().chain(many).for_each(|text| self.text(text));
    }

    /// Counts the contents of messages.
    pub(super) fn messages(&mut self, value: Option<Json<'_>>) {
        for message in value.and_then(|value| elements(value.get())).into_iter().flatten() {
            let Some([Some(role), name, Some(content)]) = pick(message, ["role", "name", "content"]) else { continue };
            let Some(role) = Text::of(role).filter(|role| SPEAKERS.contains(&&*role.word())) else { continue };
            let plain = [Some(role), name.and_then(Text::of), Text::of(content)];
            let parts = elements(content).into_iter().flatten().filter_map(|part| {
                let [kind, text] = pick(part, ["type", "text"])?;
                TEXTS.contains(&&*Text::of(kind?)?.word()).then(|| Text::of(text?))?
            });
            plain.into_iter().flatten().chain(parts).for_each(|text| self.text(text));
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

    /// Returns how much less a body is by tokens than by bytes.
    fn saved(dialect: &dyn Dialect, body: &str) -> u64 {
        let (call, bound) = bounds(dialect, body);
        call.prompt - bound
    }

    #[test]
    fn the_conversation_of_the_cookbook_is_bounded() {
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
    fn texts_save_wherever_an_api_takes_them() {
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
            // Roles are words, too.
            let saved = saved(dialect, &body);
            assert!((one * times..one * times + 20).contains(&saved), "{saved} of {one} x {times}: {body}");
        }
    }

    #[test]
    fn what_is_written_out_anew_or_is_no_text_keeps_its_bound() {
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
