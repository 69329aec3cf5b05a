//! Detection of generated text in a complete response of any API.
//!
//! A dialect's `text_bytes` cannot do this. It is an upper bound, which includes the role and the ids of an empty answer.

use serde_json::Value;

/// The fields of a response that hold its output.
pub const OUTPUT_FIELDS: [&str; 7] = ["choices", "candidates", "content", "output", "outputs", "steps", "text"];

/// The fields of a choice that hold its output. Its other fields are ratings and reasons.
const CHOICE_FIELDS: [&str; 3] = ["message", "content", "text"];

/// The fields inside the output that no model generates. Any other text counts as generated.
const LABELS: [&str; 6] = ["role", "type", "id", "status", "phase", "provider_specific_fields"];

/// Returns whether a response, or an event that wraps one, has any generated text. Invalid JSON counts as text.
pub fn has_generated_text(json: &[u8]) -> bool {
    serde_json::from_slice(json).ok().is_none_or(|response| in_response(&response))
}

fn in_response(response: &Value) -> bool {
    // Gemini returns a stream as an array, unless the request asks for events.
    if let Some(parts) = response.as_array() {
        return parts.iter().any(in_response);
    }
    if let Some(inner) = ["response", "interaction"].iter().find_map(|name| response.get(name)) {
        return in_response(inner);
    }

    let in_choice = |choice: &Value| CHOICE_FIELDS.iter().any(|name| has_text(&choice[name]));
    OUTPUT_FIELDS.into_iter().any(|name| match (name, &response[name]) {
        ("choices" | "candidates", Value::Array(choices)) => choices.iter().any(in_choice),
        // The Responses API repeats the request's format here.
        ("text", Value::Object(_)) => false,
        (_, output) => has_text(output),
    })
}

fn has_text(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => items.iter().any(has_text),
        Value::Object(fields) => fields.iter().any(|(name, field)| !LABELS.contains(&&**name) && has_text(field)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_text_counts() {
        for shape in [
            r#"{"model":"m","choices":[{"finish_reason":"stop","message":{"role":"assistant","content":"TEXT"}}]}"#,
            r#"{"choices":[{"message":{"role":"assistant","content":null,"new_kind":{"parts":["TEXT"]}}}]}"#,
            r#"{"choices":[{"text":"TEXT","content_filter_results":{"hate":{"severity":"safe"}}}]}"#,
            r#"{"role":"assistant","content":[{"type":"text","text":"TEXT"}],"stop_reason":"end_turn"}"#,
            r#"{"instructions":"Be brief.","text":{"verbosity":"low"},"output":[
                {"id":"1","type":"message","status":"completed","content":[{"type":"output_text","text":"TEXT"}]}]}"#,
            r#"{"type":"response.completed","response":{"output":[{"type":"function_call","arguments":"TEXT"}]}}"#,
            r#"[{"candidates":[{"content":{"role":"model","parts":[{"text":"TEXT"}]},"finishReason":"STOP"}]}]"#,
            r#"{"output":{"message":{"role":"assistant","content":[{"text":"TEXT"}]}},"stopReason":"end_turn"}"#,
            r#"{"text":"TEXT"}"#,
        ] {
            assert!(has_generated_text(shape.as_bytes()), "{shape}");
            assert!(!has_generated_text(shape.replace("TEXT", "").as_bytes()), "{shape}");
        }
        assert!(!has_generated_text(br#"{"results":[{"index":0,"document":{"text":"ranked"}}]}"#));
    }
}
