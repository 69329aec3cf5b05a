//! Accessors for the mappings, lists and scalars of a LiteLLM file.

use serde_saphyr::{Location, Spanned};

use crate::config::yaml::tree::Tree;
pub(super) use crate::config::yaml::tree::json_of;

/// A view of a YAML mapping. It is empty if the value is not a mapping.
#[derive(Clone, Copy, Debug)]
pub(super) struct Map<'a> {
    pub(super) at: Location,
    pub(super) entries: &'a [(String, Spanned<Tree>)],
}

impl<'a> Map<'a> {
    pub(super) fn of(tree: &'a Spanned<Tree>) -> Self {
        let entries = if let Tree::Map(entries) = &tree.value { entries.as_slice() } else { &[] };
        Self { at: tree.referenced, entries }
    }

    pub(super) fn entries(self) -> impl Iterator<Item = (&'a str, &'a Spanned<Tree>)> {
        self.entries.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// Returns a field's value, of any type.
    pub(super) fn any(self, name: &str) -> Option<&'a Spanned<Tree>> {
        self.entries().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Returns a field's value, unless it is `null` or a boolean.
    pub(super) fn get(self, name: &str) -> Option<&'a Spanned<Tree>> {
        self.any(name).filter(|value| !value.value.is_bool_or_null())
    }

    pub(super) fn map(self, name: &str) -> Map<'a> {
        self.get(name).map_or(Map { at: self.at, entries: &[] }, Map::of)
    }

    pub(super) fn list(self, name: &str) -> &'a [Spanned<Tree>] {
        match self.get(name).map(|value| &value.value) {
            Some(Tree::List(list)) => list,
            _ => &[],
        }
    }
}

/// Returns a string or number as text, because keys and numbers may be written with or without quotes.
pub(super) fn text_of(tree: &Tree) -> Option<String> {
    match tree {
        Tree::Text(text) => Some(text.clone()),
        Tree::Number(number) => Some(number.to_string()),
        Tree::Map(_) | Tree::List(_) | Tree::Flag(_) | Tree::Nothing => None,
    }
}

/// Returns the name of an ignored setting for the warning, with a hint if there is one.
pub(super) fn describe_ignored(section: &str, name: &str) -> String {
    match name {
        "stream_timeout" => {
            format!("{section}.{name} (use timeout, which applies to both streaming and non-streaming responses)")
        }
        "fallbacks" | "default_fallbacks" => format!("{section}.{name} (move it to router_settings)"),
        "max_parallel_requests" if section == "general_settings" => {
            format!("{section}.{name} (for a limit per API key, set it in proxy.callers_file)")
        }
        "max_parallel_requests" if section == "litellm_params" => format!(
            "{section}.{name} (LiteLLM reads it only from the entry itself; use \
             router_settings.default_max_parallel_requests)"
        ),
        "max_parallel_requests" => format!("{section}.{name} (move it to model_info.quotum)"),
        "store_model_in_db" => format!("{section}.{name} (models in LiteLLM's database are not served)"),
        "enable_tag_filtering" => format!("{section}.{name} (every request is treated as untagged)"),
        "num_ctx" | "num_predict" | "num_gpu" | "num_thread" | "repeat_penalty" | "keep_alive" => {
            format!("{section}.{name} (only Ollama's native API accepts it; set it in the model)")
        }
        _ => format!("{section}.{name}"),
    }
}
