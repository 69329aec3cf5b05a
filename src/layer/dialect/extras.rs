//! The size of all that a request has beside its conversation: tools, schemas, and the fields that are unknown.
//!
//! Invariant: only a listed option is free, so an outdated list costs a larger reservation (docs/decisions/0120).

use std::hash::{DefaultHasher, Hash, Hasher};

use super::fields::Fields;
use super::prompt::Prompt;
use super::tools::Tools;

/// The least upper bound of a prompt, which leaves room for a chat template. Hosted providers' templates have added up
/// to 56 tokens to plain messages, and up to 718 with tools, a schema or citations.
const PLAIN_FLOOR: u16 = 256;
const STRUCTURED_FLOOR: u16 = 1_024;

/// The tokens assumed for the definition of one of Anthropic's hosted or unknown tools. Its browser tools have 6,610.
const TOKENS_OF_HOSTED_TOOL: u64 = 8_192;

/// The fields that the model is known to read as JSON, with their punctuation and keys.
const DEFINITIONS: [&str; 17] = [
    "additionalModelRequestFields",
    "function_call",
    "functions",
    "generationConfig",
    "generation_config",
    "instructions",
    "outputConfig",
    "output_config",
    "output_format",
    "prediction",
    "response_format",
    "suffix",
    "text",
    "toolConfig",
    "tool_choice",
    "tool_config",
    "tools",
];

/// The fields that are known to refer to content which the upstream stores.
const STORED: [&str; 7] = [
    "cachedContent",
    "cached_content",
    "continuation_token",
    "conversation",
    "previous_interaction_id",
    "previous_response_id",
    "thread",
];

/// The fields that are known to let the upstream run tools, apart from those that list tools.
const HOSTED: [&str; 4] = ["agent", "data_sources", "mcp_servers", "web_search_options"];

/// The size of a request's tools, schemas and unknown fields.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extras {
    prompt: Prompt,
    pub(super) tools: Tools,
    /// Whether it has tools or a schema.
    is_structured: bool,
}

impl Extras {
    /// Sizes every field but those in `content`, which the dialect has sized.
    pub(super) fn of(fields: &Fields<'_>, content: &[&str]) -> Self {
        let tools = Tools::of(fields);
        let mut prompt = Prompt { searches: tools.hosted > 0, ..Prompt::default() };
        let mut is_structured = !tools.is_empty();

        for (name, value) in fields.values() {
            let json = value.get();
            if json == "null" || content.contains(&name) || is_option(name) {
                continue;
            }

            prompt.text += json.len() as u64;
            is_structured = is_structured || name == "functions" || has_schema(name, json);
            if !DEFINITIONS.contains(&name) {
                prompt.guessed_text += json.len() as u64;
                prompt.fingerprint ^= hash(name);
                prompt.unseen += u32::from(STORED.contains(&name));
                prompt.searches |= HOSTED.contains(&name);
            }
        }
        Self { prompt, tools, is_structured }
    }

    /// Adds the definitions of hosted tools, for an API that can lead to Anthropic's.
    pub(super) fn with_tool_definitions(self) -> Self {
        let guessed_tools = self.tools.hosted.saturating_mul(TOKENS_OF_HOSTED_TOOL);
        Self { prompt: Prompt { guessed_tools, ..self.prompt }, ..self }
    }

    /// Returns the whole prompt of an API that has no chat template.
    pub(super) fn beside_input(self, input: Prompt) -> Prompt {
        input.plus(self.prompt)
    }

    /// Returns the whole prompt of an API that has a chat template.
    pub(super) fn beside_conversation(self, conversation: Prompt) -> Prompt {
        let floor = if self.is_structured || conversation.has_citations { STRUCTURED_FLOOR } else { PLAIN_FLOOR };
        Prompt { floor, ..self.beside_input(conversation) }
    }
}

/// Returns whether a field is known to add nothing to the prompt.
#[rustfmt::skip]
fn is_option(name: &str) -> bool {
    matches!(
        name,
        "anthropic_beta" | "anthropic_version" | "background" | "best_of" | "cache_control" | "dimensions" | "echo"
            | "encoding_format" | "fallbacks" | "frequency_penalty" | "include" | "inferenceConfig" | "labels"
            | "litellm_metadata" | "logit_bias" | "logprobs" | "max_completion_tokens" | "max_output_tokens"
            | "max_tokens" | "metadata" | "model" | "models" | "n" | "parallel_tool_calls" | "presence_penalty"
            | "prompt_cache_key" | "prompt_cache_retention" | "reasoning_effort" | "requestMetadata" | "safetySettings"
            | "safety_identifier" | "safety_settings" | "seed" | "serviceTier" | "service_tier" | "speed" | "stop"
            | "stop_sequences" | "store" | "stream" | "stream_options" | "temperature" | "thinking" | "top_k"
            | "top_logprobs" | "top_p" | "truncation" | "user" | "verbosity"
    )
}

/// Returns whether a field may hold a schema, which every API calls `schema` or `Schema`, alone or in a longer name.
fn has_schema(name: &str, json: &str) -> bool {
    name.contains("chema") || (json.starts_with('{') && json.contains("chema"))
}

fn hash(name: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    hasher.finish() as u32
}
