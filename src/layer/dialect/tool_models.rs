//! The models in the settings of a request's hosted tools.

use bytes::Bytes;

use super::bulk::Bulk;
use super::json::{self, Text};
use super::request;

/// Settings that are nested more deeply count as naming a forbidden model.
const MAX_DEPTH: usize = 64;

/// The fields that describe the caller's own functions, in tools without a `type`.
const SCHEMAS: [&str; 6] =
    ["function", "input_schema", "input_examples", "inputschema", "functiondeclarations", "function_declarations"];

/// Returns the first model in a tool's settings that `allows` rejects. Names of fields are compared in any case, as
/// servers written in Go do.
pub(crate) fn forbidden_tool_model(body: &Bytes, bulk: &Bulk, allows: &dyn Fn(&str) -> bool) -> Option<String> {
    let fields = request::resolved(body, bulk).ok()?;
    fields.values().find_map(|(name, value)| match &*name.to_ascii_lowercase() {
        name @ ("tools" | "plugins") => search(name, value.get(), 0, allows),
        // An item of the Responses API's input can add tools.
        "input" => {
            let tools = json::elements(value.get())?.flat_map(json::members).filter(|(name, _)| name == "tools");
            tools.into_iter().find_map(|(name, value)| search(&name, value, 0, allows))
        }
        _ => None,
    })
}

/// Returns the first rejected model in a JSON value. `field` is the name of the field that has it, in lower case.
fn search(field: &str, value: &str, depth: usize, allows: &dyn Fn(&str) -> bool) -> Option<String> {
    if depth > MAX_DEPTH {
        return Some("(nested too deeply)".into());
    }
    if let Some(mut elements) = json::elements(value) {
        return elements.find_map(|element| search(field, element, depth + 1, allows));
    }
    if let Some(text) = Text::of(value) {
        let is_model = ["model", "models", "model_id", "modelid", "model_name"].iter().any(|end| field.ends_with(end));
        return is_model.then(|| text.prefix(257).into_owned()).filter(|model| !allows(model));
    }

    // The caller's own tools are not hosted, so their settings are not searched.
    let mut kinds = json::members(value).filter(|(name, _)| name.eq_ignore_ascii_case("type")).peekable();
    if field == "tools"
        && kinds.peek().is_some()
        && kinds.all(|(_, kind)| matches!(kind, "\"function\"" | "\"custom\""))
    {
        return None;
    }

    let members = json::members(value).map(|(name, value)| (name.to_ascii_lowercase(), value));
    members
        .filter(|(name, _)| !SCHEMAS.contains(&&**name))
        .find_map(|(name, value)| search(&name, value, depth + 1, allows))
}
