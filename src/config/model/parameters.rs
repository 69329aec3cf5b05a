//! The default parameters of an entry in a LiteLLM file, in the form that each endpoint and model accepts.
//!
//! Invariant: a parameter that the caller sets is never changed.

use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;
use serde_json::{Map, Value};

use crate::layer::parts::{Operation, field, with_unset, without};
use crate::poison::IgnorePoison;

/// The names of `max_tokens` in the various APIs.
const CAPS: [&str; 3] = ["max_tokens", "max_completion_tokens", "max_output_tokens"];

/// The only parameters that endpoints for counting tokens accept.
const COUNTED: [&str; 3] = ["tools", "tool_choice", "thinking"];

/// The parameters that can have a default, each with the endpoints that accept it.
const DEFAULTABLE_PARAMETERS: [(&str, &[&str]); 33] = [
    ("temperature", &["chat", "completions", "responses", "messages"]),
    ("top_p", &["chat", "completions", "responses", "messages"]),
    ("user", &["chat", "completions", "responses", "embeddings"]),
    ("max_tokens", &["chat", "completions", "messages"]),
    ("max_completion_tokens", &["chat"]),
    ("max_output_tokens", &["responses"]),
    ("stop", &["chat", "completions"]),
    ("seed", &["chat", "completions"]),
    ("presence_penalty", &["chat", "completions"]),
    ("frequency_penalty", &["chat", "completions"]),
    ("repetition_penalty", &["chat", "completions"]),
    ("logit_bias", &["chat", "completions"]),
    ("logprobs", &["chat", "completions"]),
    ("top_logprobs", &["chat", "responses"]),
    ("top_k", &["chat", "completions", "messages"]),
    ("min_p", &["chat", "completions"]),
    ("response_format", &["chat"]),
    ("reasoning_effort", &["chat"]),
    ("reasoning", &["chat", "responses"]),
    ("verbosity", &["chat"]),
    ("modalities", &["chat"]),
    ("prediction", &["chat"]),
    ("web_search_options", &["chat"]),
    ("chat_template_kwargs", &["chat"]),
    ("thinking", &["chat", "messages"]),
    ("service_tier", &["chat", "responses", "messages"]),
    ("parallel_tool_calls", &["chat", "responses"]),
    ("tools", &["chat", "responses", "messages"]),
    ("tool_choice", &["chat", "responses", "messages"]),
    ("store", &["chat", "responses"]),
    ("safety_identifier", &["chat", "responses"]),
    ("dimensions", &["embeddings"]),
    ("encoding_format", &["embeddings"]),
];

/// Returns whether a parameter can have a default.
pub(in crate::config) fn is_parameter(name: &str) -> bool {
    DEFAULTABLE_PARAMETERS.iter().any(|(known, _)| *known == name)
}

/// Returns whether this is one of OpenAI's reasoning models, whose chat endpoint needs `max_completion_tokens`.
pub(in crate::config) fn rejects_max_tokens(model: &str) -> bool {
    let name = model.trim_matches('"').rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let is_new_gpt = name.split_once("gpt-").is_some_and(|(_, rest)| matches!(rest.as_bytes(), [b'5'..=b'9', ..]));
    is_new_gpt || matches!(name.as_bytes(), [b'o', b'1'..=b'9', ..])
}

/// Returns the body of a request to `path` with one default added.
pub(in crate::config) fn with_default(body: Bytes, path: &str, name: &str, json: &str) -> Bytes {
    let set = |name: &str, json: &str| with_unset(&body, [(name, json)].into_iter());

    // An unknown parameter is specific to this upstream, so it is sent to every endpoint.
    let Some(&(name, endpoints)) = DEFAULTABLE_PARAMETERS.iter().find(|(known, _)| *known == name) else {
        return set(name, json);
    };

    let endpoint = match path {
        "/chat/completions" => "chat",
        "/completions" => "completions",
        "/responses" => "responses",
        "/messages" => "messages",
        "/embeddings" if endpoints.contains(&"embeddings") => "embeddings",
        "/messages/count_tokens" if COUNTED.contains(&name) => "messages",
        "/responses/input_tokens" if COUNTED.contains(&name) => "responses",
        _ => match Operation::of(path) {
            Some(Operation::GenerateContent | Operation::StreamGenerateContent) => "gemini",
            Some(Operation::Converse | Operation::ConverseStream) => "converse",
            Some(Operation::CreateInteraction) => "interactions",
            Some(operation) if operation.has_anthropic_bodies() && field(&body, "anthropic_version").is_some() => {
                "messages"
            }
            _ => return body,
        },
    };

    let value = || serde_json::from_str::<Value>(json).unwrap_or_default();
    let is_cap = CAPS.contains(&name);
    // Tools in the format of chat completions have a `function` object, and are sent to no other endpoint.
    let has_chat_tools =
        || COUNTED.contains(&name) && (value()["function"].is_object() || value()[0]["function"].is_object());

    if let Some([outer, inner]) = native_field(name, endpoint) {
        // Google also accepts names in snake case.
        let outer = if field(&body, "generation_config").is_some() { "generation_config" } else { outer };
        let written: Map<_, _> =
            field(&body, outer).and_then(|object| serde_json::from_str(&object).ok()).unwrap_or_default();
        let is_set = written.keys().any(|name| name.replace('_', "").eq_ignore_ascii_case(&inner.replace('_', "")));
        let value = if name == "stop" && value().is_string() { vec![value()].into() } else { value() };
        return if is_set { body } else { with_nested(body, outer, inner, value) };
    }

    if is_cap {
        // The caller's own maximum stays in force, under whichever name it is set.
        if CAPS.iter().any(|cap| field(&body, cap).is_some()) {
            return body;
        }
        let needs_new_name =
            || name == "max_completion_tokens" || field(&body, "model").is_some_and(|model| rejects_max_tokens(&model));
        let cap = match endpoint {
            "responses" => "max_output_tokens",
            "chat" if needs_new_name() => "max_completion_tokens",
            _ => "max_tokens",
        };
        return set(cap, json);
    }

    match (name, endpoint) {
        ("reasoning_effort", "responses") if value().is_object() => set("reasoning", json),
        ("reasoning_effort", "responses") => with_nested(body, "reasoning", "effort", value()),
        ("verbosity", "responses") => with_nested(body, "text", "verbosity", value()),
        ("response_format", "responses") => {
            let mut format = value()["json_schema"].as_object().cloned().unwrap_or_default();
            format.insert("type".into(), value()["type"].clone());
            with_nested(body, "text", "format", format.into())
        }
        ("stop", "messages") if value().is_string() => set("stop_sequences", &format!("[{json}]")),
        ("stop", "messages") => set("stop_sequences", json),
        _ => {
            if endpoints.contains(&endpoint) && (endpoint == "chat" || !has_chat_tools()) {
                return set(name, json);
            }
            warn_once(name, endpoint, path);
            body
        }
    }
}

/// Logs that a parameter is not sent, once for each parameter and endpoint.
fn warn_once(name: &'static str, endpoint: &'static str, path: &str) {
    static LOGGED: Mutex<BTreeSet<[&str; 2]>> = Mutex::new(BTreeSet::new());
    if LOGGED.lock().ignore_poison().insert([name, endpoint]) {
        tracing::warn!(parameter = name, path, "an entry's parameter is not sent, because this endpoint lacks it");
    }
}

/// Returns the object and the field that hold a parameter in Gemini's API or in Bedrock's Converse.
fn native_field(name: &'static str, endpoint: &str) -> Option<[&'static str; 2]> {
    let (outer, cap) = match endpoint {
        "gemini" => ("generationConfig", "maxOutputTokens"),
        "interactions" => ("generation_config", "max_output_tokens"),
        "converse" => ("inferenceConfig", "maxTokens"),
        _ => return None,
    };
    if CAPS.contains(&name) {
        return Some([outer, cap]);
    }

    match (name, endpoint) {
        ("temperature", _) | ("seed", "gemini") | ("seed" | "top_p", "interactions") => Some([outer, name]),
        ("stop", "interactions") => Some([outer, "stop_sequences"]),
        ("top_p", _) => Some([outer, "topP"]),
        ("top_k", "gemini") => Some([outer, "topK"]),
        ("stop", _) => Some([outer, "stopSequences"]),
        ("thinking", "converse") => Some(["additionalModelRequestFields", name]),
        _ => None,
    }
}

/// Sets a field of a nested object, unless it is set.
fn with_nested(body: Bytes, outer: &str, inner: &str, value: Value) -> Bytes {
    let written = field(&body, outer).unwrap_or_else(|| "{}".into());
    // The caller's text is kept, because the order of a schema's fields matters to the model.
    if serde_json::from_str::<Map<String, Value>>(&written).is_err() {
        return body;
    }

    let object = with_unset(&written.into(), [(inner, &*value.to_string())].into_iter());
    with_unset(&without(&body, outer).unwrap_or(body), [(outer, &*String::from_utf8_lossy(&object))].into_iter())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_default_takes_the_form_of_its_endpoint_and_model() {
        let chat = "/chat/completions";
        for (path, name, body, expected) in [
            (chat, "max_tokens", r#"{"model":"gpt-4o"}"#, json!({"model": "gpt-4o", "max_tokens": 9})),
            (chat, "max_tokens", r#"{"model":"gpt-5.4"}"#, json!({"model": "gpt-5.4", "max_completion_tokens": 9})),
            (chat, "max_tokens", r#"{"max_completion_tokens":1}"#, json!({"max_completion_tokens": 1})),
            ("/responses", "max_tokens", "{}", json!({"max_output_tokens": 9})),
            ("/messages/count_tokens", "max_tokens", "{}", json!({})),
            ("/responses", "reasoning_effort", r#"{"reasoning":{"a":1}}"#, json!({"reasoning": {"a": 1, "effort": 9}})),
            ("/responses", "reasoning_effort", r#"{"reasoning":{"effort":1}}"#, json!({"reasoning": {"effort": 1}})),
            ("/responses", "verbosity", "{}", json!({"text": {"verbosity": 9}})),
            ("/responses", "seed", "{}", json!({})),
        ] {
            assert_eq!(serde_json::from_slice::<Value>(&with_default(body.into(), path, name, "9")).unwrap(), expected);
        }
    }
}
