//! The models besides `model` that a request lets the upstream run.

use bytes::Bytes;

use super::bulk::Bulk;
use super::json::{self, Text};
use super::request;

/// The most names that are read from one request.
pub(crate) const MAX_OTHER_MODELS: usize = 32;

/// Returns the models of Anthropic's advisor tool and `fallbacks`, and of OpenRouter's `models`. A name is empty if the
/// upstream chooses the model, or if it cannot be read.
pub(crate) fn other_models(body: &Bytes, bulk: &Bulk) -> Vec<String> {
    let Ok(fields) = request::fields(body) else { return Vec::new() };

    // Resolving a value validates it again, which the long messages do not need.
    let value = |name| fields.get(name).map(|json| bulk.resolve(json.get()).unwrap_or(json.get()));
    let list = |name| value(name).and_then(json::elements).into_iter().flatten();
    let is_advisor = |tool: &&str| match json::pick(tool, ["type"]) {
        Some([kind]) => kind.and_then(Text::of).is_some_and(|kind| kind.prefix(7) == "advisor"),
        // The upstream may read either of two `type` fields.
        None => tool.starts_with('{'),
    };
    let name = |entry: &str| {
        let model = json::pick(entry, ["model"]).and_then(|[model]| model).unwrap_or(entry);
        Text::of(model).map(|name| name.prefix(256).into_owned()).unwrap_or_default()
    };

    let mut entries = list("tools").filter(is_advisor).chain(list("fallbacks")).chain(list("models"));
    let mut names: Vec<String> = entries.by_ref().take(MAX_OTHER_MODELS).map(name).collect();
    // An empty name stands for the entries that were not read, or for the upstream's own choice of a fallback.
    if entries.next().is_some() || value("fallbacks").is_some_and(|choice| choice.starts_with('"')) {
        names.push(String::new());
    }
    names
}
