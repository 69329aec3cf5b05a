//! The hosted tools that run a model of their own.

use std::collections::BTreeSet;

use memchr::memmem;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::layer::dialect::tools::{Found, Source};

/// The family of the tool `image_generation`, whose usage is reported as `image_gen`.
pub(super) const IMAGE: &str = "image";

/// The output tokens that are assumed for an image. A square one of high quality has 4,160 to about 7,000.
pub(super) const IMAGE_TOKENS: u64 = 8_192;

/// The most tools that are kept of one request, and the most images that are counted in one stream.
const MAX_KEPT: usize = 32;

/// The most bytes of a tool's type or model.
const MAX_NAME: usize = 256;

/// A hosted tool that a request offers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Tool {
    pub(super) family: String,
    /// Empty if the provider chooses the model.
    pub(super) model: String,
}

/// Returns the first word of a tool's type, or of its entry in `tool_usage`. The two names differ in the rest.
pub(super) fn family(name: &str) -> &str {
    name.split('_').next().unwrap_or(name)
}

/// The tools of a request that make images or name a model.
#[derive(Debug, Default)]
pub(super) struct OfferedTools {
    pub(super) tools: Vec<Tool>,
    /// The family of the latest tool.
    family: String,
    /// Whether the last of `tools` is the latest tool, and has no model yet.
    awaits_model: bool,
}

impl OfferedTools {
    pub(super) fn add(&mut self, found: &Found<'_>) {
        let model = match found {
            Found::Tool(_, tool_type) => {
                family(tool_type).clone_into(&mut self.family);
                self.awaits_model = false;
                (self.family == IMAGE).then(String::new)
            }
            Found::Model(model) => (model.source == Source::Tool).then(|| model.name.clone()),
        };
        let Some(model) = model else { return };

        if self.awaits_model {
            self.tools.pop();
        }
        self.awaits_model = model.is_empty() && self.tools.len() < MAX_KEPT;
        if self.tools.len() < MAX_KEPT {
            self.tools.push(Tool { family: self.family.clone(), model });
        }
    }
}

/// Returns the tools in a response's `tools` that make images or name a model.
pub(super) fn of_list(json: &str) -> Vec<Tool> {
    #[derive(Deserialize)]
    struct Entry {
        #[serde(rename = "type")]
        kind: String,
        model: Option<String>,
    }

    let read = |entry: &RawValue| {
        let Entry { kind, model } = serde_json::from_str(entry.get()).ok()?;
        let model = model.filter(|model| model.len() <= MAX_NAME).unwrap_or_default();
        let may_run_model = family(&kind) == IMAGE || !model.is_empty();
        (may_run_model && kind.len() <= MAX_NAME).then(|| Tool { family: family(&kind).to_owned(), model })
    };

    let entries: Vec<&RawValue> = serde_json::from_str(json).unwrap_or_default();
    entries.into_iter().filter_map(read).take(MAX_KEPT).collect()
}

/// The images that a stream has begun, by their position in its output.
#[derive(Debug, Default)]
pub(super) struct StreamedImages(BTreeSet<u64>);

impl StreamedImages {
    pub(super) fn read(&mut self, json: &[u8]) {
        if self.0.len() >= MAX_KEPT || memmem::find(json, b"image_generation_call").is_none() {
            return;
        }

        let event: Value = serde_json::from_slice(json).unwrap_or_default();
        let is_progress = event["type"].as_str().is_some_and(|kind| kind.starts_with("response.image_generation_call"));
        if is_progress || event["item"]["type"] == "image_generation_call" {
            self.0.insert(event["output_index"].as_u64().unwrap_or(0));
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len() as u64
    }
}
