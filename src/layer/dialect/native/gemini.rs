//! Requests and responses of `generateContent`. Google accepts each field in camel case or in snake case.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::parts::{content, nested_count};
use crate::layer::dialect::extras::Extras;
use crate::layer::dialect::fields::Fields;
use crate::layer::dialect::request::{MAX_CAP, MAX_CHOICES, Output};
use crate::layer::dialect::text::TextBytes;
use crate::layer::dialect::{BadRequest, Event, Prompt, Report};

const CONTENT: [&str; 3] = ["contents", "systemInstruction", "system_instruction"];
const CONFIG: [&str; 2] = ["generationConfig", "generation_config"];

pub(super) fn request(fields: &Fields<'_>) -> Result<(Prompt, Output), BadRequest> {
    let prompt = Extras::of(fields, &CONTENT).beside_conversation(content(fields, &CONTENT)?);

    let cap = nested_count(fields, &CONFIG, &["maxOutputTokens", "max_output_tokens"], MAX_CAP)?;
    let choices = nested_count(fields, &CONFIG, &["candidateCount", "candidate_count"], MAX_CHOICES)?;
    Ok((prompt, Output { cap, choices: choices.unwrap_or(1) }))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response<'a> {
    candidates: Vec<Candidate>,
    #[serde(borrow)]
    usage_metadata: Option<&'a RawValue>,
    error: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Candidate {
    content: Option<Content>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Content {
    parts: Vec<Part>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Part {
    text: Option<TextBytes>,
    function_call: Option<TextBytes>,
    executable_code: Option<TextBytes>,
}

/// Reads one event. Each has the running usage, and only the end of the stream shows which is the last.
pub(super) fn event(json: &[u8]) -> Event {
    let Ok(response) = serde_json::from_slice::<Response<'_>>(json) else { return Event::unread(json) };

    let contents = response.candidates.iter().flat_map(|candidate| &candidate.content);
    let parts = contents.flat_map(|content| &content.parts);
    let texts = parts.flat_map(|part| [part.text, part.function_call, part.executable_code]).flatten();
    let text_bytes = texts.map(|TextBytes(bytes)| bytes).sum();

    // Early events may have a total that leaves out their text.
    let report = Report::of(response.usage_metadata).map(|tally| match tally.usage() {
        Some(usage) if usage.completion == 0 && text_bytes > 0 => tally.without_output(),
        _ => tally,
    });
    Event { report, text_bytes, failed: response.error.is_some(), ..Event::default() }
}

/// Reads a whole response. Without `alt=sse`, that of `streamGenerateContent` is an array of events.
pub(super) fn response(json: &[u8]) -> Event {
    let Ok(events) = serde_json::from_slice::<Vec<&RawValue>>(json) else { return event(json) };
    events.iter().map(|json| event(json.get().as_bytes())).fold(Event::default(), |sum, next| Event {
        text_bytes: sum.text_bytes + next.text_bytes,
        report: if next.report == Report::None { sum.report } else { next.report },
        ..next
    })
}
