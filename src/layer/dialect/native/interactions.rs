//! Requests and responses of Gemini's Interactions API.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::parts::{content, nested_count};
use crate::layer::dialect::extras::Extras;
use crate::layer::dialect::fields::Fields;
use crate::layer::dialect::request::{self, MAX_CAP, Output};
use crate::layer::dialect::text::TextBytes;
use crate::layer::dialect::{BadRequest, Event, Prompt, Report};

const CONTENT: [&str; 2] = ["input", "system_instruction"];

/// Returns the name of the request's model or agent, which selects its deployments.
pub(super) fn model(fields: &Fields<'_>) -> Result<String, BadRequest> {
    let name = match (fields.get("agent"), fields.get("model")) {
        (Some(_), Some(_)) => return Err(BadRequest::new("agent", "set either 'agent' or 'model'")),
        (Some(_), None) => request::name(fields, "agent")?,
        (None, _) => request::model(fields)?,
    };
    Ok(name.strip_prefix("models/").unwrap_or(&name).to_owned())
}

pub(super) fn request(fields: &Fields<'_>) -> Result<(Prompt, Output), BadRequest> {
    let prompt = Extras::of(fields, &CONTENT).beside_conversation(content(fields, &CONTENT)?);

    let cap = nested_count(fields, &["generation_config"], &["max_output_tokens"], MAX_CAP)?;
    Ok((prompt, Output { cap, choices: 1 }))
}

/// Reads an interaction. Its usage counts once it has stopped running.
pub(super) fn response(json: &[u8]) -> Event {
    #[derive(Deserialize)]
    struct Interaction<'a> {
        status: Option<String>,
        #[serde(alias = "outputs")]
        steps: Option<TextBytes>,
        #[serde(default, borrow)]
        usage: Option<&'a RawValue>,
    }

    let Ok(Interaction { status, steps, usage }) = serde_json::from_slice(json) else { return Event::unread(json) };
    let is_running = matches!(status.as_deref(), Some("queued" | "in_progress"));
    let usage = if is_running { None } else { usage };
    Event { report: Report::of(usage), text_bytes: steps.map_or(0, |text| text.0), ..Event::default() }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamEvent<'a> {
    event_type: String,
    delta: Delta,
    #[serde(borrow)]
    interaction: Option<&'a RawValue>,
    /// The usage so far, after a step or a change of the status.
    #[serde(borrow)]
    usage: Option<&'a RawValue>,
}

#[derive(Default, Deserialize)]
struct Delta {
    text: Option<TextBytes>,
    arguments: Option<TextBytes>,
    content: Option<TextBytes>,
}

pub(super) fn event(json: &[u8]) -> Event {
    if json == b"[DONE]" {
        return Event { last: true, ..Event::default() };
    }
    let Ok(StreamEvent { event_type, delta, interaction, usage }) = serde_json::from_slice(json) else {
        return Event::unread(json);
    };

    Event {
        report: interaction
            .map_or_else(|| Report::of(usage), |interaction| response(interaction.get().as_bytes()).report),
        text_bytes: [delta.text, delta.arguments, delta.content].into_iter().flatten().map(|text| text.0).sum(),
        only_usage: false,
        // The API's first revision names this event without the final `d`.
        last: event_type.starts_with("interaction.complete"),
        failed: event_type == "error",
    }
}
