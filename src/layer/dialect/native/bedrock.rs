//! Requests and responses of Bedrock's `Converse` and `ConverseStream`.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::parts::{content, nested_count};
use crate::layer::dialect::anthropic_messages::TOKENS_OF_TOOLS;
use crate::layer::dialect::extras::Extras;
use crate::layer::dialect::fields::Fields;
use crate::layer::dialect::request::{MAX_CAP, Output};
use crate::layer::dialect::text::TextBytes;
use crate::layer::dialect::{BadRequest, Event, Prompt, Report};

const CONTENT: [&str; 3] = ["messages", "system", "promptVariables"];

/// The field whose members Bedrock adds to the model's own request.
const ADDITIONAL: &str = "additionalModelRequestFields";

pub(super) fn request(fields: &Fields<'_>) -> Result<(Prompt, Output), BadRequest> {
    let template = Prompt::text(fields.get("toolConfig").map_or(0, |_| TOKENS_OF_TOOLS));
    let conversation = content(fields, &CONTENT)?.plus(template);
    let prompt = Extras::of(fields, &CONTENT).with_tool_definitions().beside_conversation(conversation);

    let cap = nested_count(fields, &["inferenceConfig", ADDITIONAL], &["maxTokens", "max_tokens"], MAX_CAP)?;
    Ok((prompt, Output { cap, choices: 1 }))
}

/// Reads a response, or one event. A stream reports its usage once, in its last event.
pub(super) fn event(json: &[u8]) -> Event {
    #[derive(Deserialize)]
    struct Payload<'a> {
        output: Option<TextBytes>,
        start: Option<TextBytes>,
        delta: Option<TextBytes>,
        #[serde(default, borrow)]
        usage: Option<&'a RawValue>,
        error: Option<IgnoredAny>,
    }

    let Ok(Payload { output, start, delta, usage, error }) = serde_json::from_slice(json) else {
        return Event::unread(json);
    };
    let text_bytes = [output, start, delta].into_iter().flatten().map(|text| text.0).sum();
    Event { report: Report::of(usage), text_bytes, only_usage: false, last: usage.is_some(), failed: error.is_some() }
}
