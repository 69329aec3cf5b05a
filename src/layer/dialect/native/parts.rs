//! The parts of a request that Gemini's and Bedrock's APIs have in common.

use crate::layer::dialect::anthropic_messages::TOKENS_PER_MESSAGE;
use crate::layer::dialect::fields::Fields;
use crate::layer::dialect::{BadRequest, Prompt, json};

/// Returns the size of these fields. Each is one message, or a list of messages.
pub(super) fn content(fields: &Fields<'_>, names: &[&'static str]) -> Result<Prompt, BadRequest> {
    let mut sum = Prompt::default();
    for name in names {
        let Some(json) = fields.get(name).map(|value| value.get()) else { continue };
        let one = || Some(Prompt::parse(json)?.plus(Prompt::text(TOKENS_PER_MESSAGE)).all_new());
        let size = Prompt::of_messages(json, TOKENS_PER_MESSAGE).map(|(size, _)| size).or_else(one);
        let invalid = || BadRequest::new(*name, format!("'{name}' is nested too deeply, or is not valid Unicode"));
        let size = size.ok_or_else(invalid)?;

        // Requests usually repeat their system prompt, so it is not new to the provider's cache.
        sum = sum.plus(if name.starts_with("system") { Prompt { new: Default::default(), ..size } } else { size });
    }
    Ok(sum)
}

/// Returns the largest number that one of `objects` has under one of `names`. As in protobuf's JSON, it may be quoted,
/// and 0 means unset.
pub(super) fn nested_count(
    fields: &Fields<'_>,
    objects: &[&str],
    names: &[&'static str],
    max: u64,
) -> Result<Option<u64>, BadRequest> {
    let objects = objects.iter().filter_map(|name| fields.get(name));
    let mut largest = None;
    for (name, json) in objects.flat_map(|object| json::members(object.get())) {
        let Some(name) = names.iter().find(|known| **known == name && json != "null") else { continue };
        let number = json.trim_matches('"').trim_end_matches(".0").parse().ok().filter(|number| *number <= max);
        let invalid = || BadRequest::new(*name, format!("'{name}' must be an integer between 1 and {max}"));
        largest = largest.max(Some(number.ok_or_else(invalid)?));
    }
    Ok(largest.filter(|number| *number > 0))
}
