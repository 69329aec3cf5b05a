//! LiteLLM's own fields in a request body, which no upstream should receive.
//!
//! They are detected among the fields that a dialect has already parsed, so other requests need no further pass.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use bytes::Bytes;

use super::fields::Fields;
use super::{Prompt, request};

static NAMES: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let lines = include_str!("litellm_fields.txt").lines().filter(|line| !line.starts_with('#'));
    lines.flat_map(str::split_whitespace).collect()
});

/// The single name under which all of LiteLLM's price fields are reported.
const PRICES: &str = "*_cost_*";

/// Returns the field's name if, at this path, the field is specific to LiteLLM.
fn own_name(name: &str, fields: &Fields<'_>, path: &str) -> Option<&'static str> {
    if name == "metadata" {
        // `metadata` is a real field in the other APIs, and in chat completions with `store: true`.
        let is_stored = fields.get("store").is_some_and(|store| store.get() == "true");
        let is_own = !is_stored && matches!(path, "/chat/completions" | "/completions" | "/embeddings");
        return is_own.then_some("metadata");
    }

    NAMES.get(name).copied().or_else(|| (name.contains("cost_per_") || name.contains("_token_cost")).then_some(PRICES))
}

impl Prompt {
    /// Records whether the request has any of LiteLLM's fields.
    pub(super) fn noting_litellm_fields(self, fields: &Fields<'_>, path: &str) -> Self {
        Self { has_litellm_fields: fields.iter().any(|(name, _)| own_name(name, fields, path).is_some()), ..self }
    }

    /// Removes LiteLLM's fields from the body that this prompt was parsed from. Returns the non-null ones with their
    /// JSON.
    pub fn take_litellm_fields(&self, body: &mut Bytes, path: &str) -> Vec<(&'static str, Bytes)> {
        if !self.has_litellm_fields {
            return Vec::new();
        }

        let whole = body.clone();
        let Ok(fields) = request::fields(&whole) else { return Vec::new() };
        *body = fields.retaining(|name| own_name(name, &fields, path).is_none());

        let set = fields.iter().filter(|(_, json)| *json != "null");
        set.filter_map(|(name, json)| Some((own_name(name, &fields, path)?, whole.slice_ref(json.as_bytes()))))
            .collect()
    }
}
