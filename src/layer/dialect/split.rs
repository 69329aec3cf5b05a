//! Construction of a large request body's outline, in which each long value is replaced by a short marker (see
//! `bulk.rs`).

use bytes::Bytes;

use super::bulk::{Bulk, MAX_INLINE, Values};
use super::fields::Fields;
use super::{BadRequest, form, json, request};

/// The longest value that stays in an outline.
const MAX_VALUE: usize = 128;

/// Fields that are read from the outline. They stay inline up to [`MAX_INLINE`] bytes, and are rejected if longer.
const READ: [&str; 3] = ["model", "stream_options", "fallbacks"];

/// Maximum nesting depth of a large body. To skip a value, `serde_json` allocates one byte per level.
const MAX_DEPTH: usize = 1 << 20;

/// Splits a body into its outline and its long values. `boundary` is set for a multipart form. Otherwise the body must
/// be JSON.
///
/// # Errors
/// If a large body is not a JSON object, or is nested too deeply.
pub fn outline(body: &Bytes, boundary: Option<&str>) -> Result<(Bytes, Bulk), BadRequest> {
    if body.len() <= MAX_INLINE {
        return Ok((body.clone(), Bulk::default()));
    }

    match boundary {
        Some(boundary) => Ok(outline_of_form(body, boundary)),
        None => outline_of_json(body),
    }
}

fn outline_of_form(body: &Bytes, boundary: &str) -> (Bytes, Bulk) {
    let mut values = Values::new(body);
    let mut outline = Vec::new();
    let mut at = 0;
    for content in form::contents(body, boundary).filter(|content| content.len() > MAX_VALUE) {
        outline.extend_from_slice(&body[at..content.start]);
        at = content.end;
        outline.extend_from_slice(values.take(&body[content]).as_bytes());
    }

    outline.extend_from_slice(&body[at..]);
    values.with_outline(outline.into())
}

fn outline_of_json(body: &Bytes) -> Result<(Bytes, Bulk), BadRequest> {
    let mut values = Values::new(body);
    let text = str::from_utf8(body).map_err(|error| request::not_utf8(&body[..error.valid_up_to()]))?;
    if text.len() > MAX_DEPTH && json::is_deeper(text, MAX_DEPTH) {
        return Err(BadRequest::new(None, "The body of your request is too deeply nested."));
    }
    let fields = Fields::parse(text).map_err(|error| request::not_json(&error))?;

    let marked: Vec<_> = fields
        .iter()
        .map(|(name, json)| {
            let max = if READ.contains(&name) { MAX_INLINE } else { MAX_VALUE };
            (name, json, (json.len() > max).then(|| values.take(json.as_bytes())))
        })
        .collect();
    let outline = Fields::object(marked.iter().map(|(name, json, marker)| (*name, marker.as_deref().unwrap_or(json))));
    Ok(values.with_outline(outline))
}
