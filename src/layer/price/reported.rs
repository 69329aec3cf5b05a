//! What a response reports about its price: the models that ran, and the provider's own figure.

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::details::Details;
use super::tools::{self, IMAGE, Tool};
use crate::Usd;
use crate::layer::dialect::{Report, Usage};

/// A reported cost above this many dollars is an error, which must not use up a budget.
const MAX_COST: f64 = 10_000.0;

/// The facts that a response has reported so far.
#[derive(Debug, Default)]
pub(super) struct Reported {
    pub(super) details: Details,
    pub(super) model: String,
    /// Whether the upstream passed the request on to one of its fallbacks, which `model` names.
    pub(super) has_fallen_back: bool,
    /// The billed steps that the top-level usage leaves out.
    pub(super) steps: Vec<Step>,
    /// The entries of `tool_usage` that have tokens.
    pub(super) tool_uses: Vec<ToolUse>,
    /// The tools as the response repeats them, which may add the models that the provider chose.
    pub(super) tools: Vec<Tool>,
    pub(super) cost: Option<Usd>,
}

/// An advisor's turn, an attempt that was declined after some output, or a step of an unknown type.
#[derive(Debug)]
pub(super) struct Step {
    /// `None` for the deployment's own model.
    pub(super) model: Option<String>,
    pub(super) usage: Usage,
    pub(super) details: Details,
}

/// The tokens that a hosted tool has used.
#[derive(Debug)]
pub(super) struct ToolUse {
    pub(super) family: String,
    /// Empty if the entry names none.
    pub(super) model: String,
    pub(super) usage: Usage,
    pub(super) details: Details,
}

/// A response or an event of a stream.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Document<'a> {
    model: Value,
    #[serde(alias = "serviceTier")]
    service_tier: Value,
    usage: Value,
    tool_usage: Value,
    #[serde(borrow)]
    tools: Option<&'a RawValue>,
    #[serde(rename = "usageMetadata")]
    gemini_usage: Value,
    /// Events of the Responses, Interactions and Messages APIs wrap the response in these.
    #[serde(borrow, alias = "interaction")]
    response: Option<&'a RawValue>,
    #[serde(borrow)]
    message: Option<&'a RawValue>,
}

impl Reported {
    /// Reads a response, or one event of a stream. Its values replace the earlier ones.
    pub(super) fn read(&mut self, json: &[u8]) {
        // Gemini can send the events of a stream as one array.
        let events = json.trim_ascii_start().starts_with(b"[").then(|| serde_json::from_slice::<Vec<&RawValue>>(json));
        let json = events.and_then(|events| events.ok()?.pop()).map_or(json, |last| last.get().as_bytes());
        let Ok(outer) = serde_json::from_slice::<Document<'_>>(json) else { return };
        let inner = outer.response.or(outer.message).and_then(|inner| serde_json::from_str(inner.get()).ok());

        for document in [Some(outer), inner].into_iter().flatten() {
            let Document { model, service_tier, usage, tool_usage, tools, gemini_usage, .. } = document;
            if let Some(name) = model.as_str().filter(|name| (1..=256).contains(&name.len())) {
                name.clone_into(&mut self.model);
            }
            self.details.read_response(&service_tier, &usage);
            self.details.read_gemini_usage(&gemini_usage);
            self.cost = cost(&usage).or(self.cost);
            if let Some(steps) = usage["iterations"].as_array() {
                self.read_steps(steps);
            }

            if let Some(entries) = tool_usage.as_object() {
                let uses = Vec::from_iter(entries.iter().filter_map(|(name, entry)| tool_use(name, entry)));
                if let Some(tools) = tools.filter(|_| !uses.is_empty()) {
                    self.tools = tools::of_list(tools.get());
                }
                self.tool_uses = uses;
            }
        }
    }

    /// Reads `usage.iterations`: the steps that are billed beside the top-level usage, and the fallback that answered.
    fn read_steps(&mut self, steps: &[Value]) {
        let fallback = steps.iter().rfind(|step| step["type"] == "fallback_message").map(model);
        let first = steps.iter().find(|step| step["type"] == "message").map(model);

        let billed = steps.iter().filter_map(|step| {
            let usage = tokens(step)?;
            let name = model(step);
            // If a fallback has answered, the attempts of all other models were declined. Those with output are billed.
            let was_declined = usage.completion > 0 && fallback.as_ref().is_some_and(|last| *last != name);
            let model = match step["type"].as_str().unwrap_or_default() {
                "message" if was_declined && first.as_ref() == Some(&name) => None,
                "message" | "fallback_message" if was_declined => Some(name),
                // The response's usage includes these already.
                "message" | "fallback_message" | "compaction" => return None,
                _ => Some(name),
            };

            let mut details = Details { is_us_only: self.details.is_us_only, ..Details::default() };
            details.read_response(&Value::Null, step);
            Some(Step { model, usage, details })
        });
        self.steps = billed.collect();

        if let Some(model) = fallback {
            self.model = model;
            self.has_fallen_back = true;
        }
    }
}

/// Returns the model of a step or of an entry of `tool_usage`. It is empty if there is none.
fn model(entry: &Value) -> String {
    entry["model"].as_str().filter(|name| name.len() <= 256).unwrap_or_default().to_owned()
}

/// Returns the tokens of a step or of an entry of `tool_usage`, unless it has none or they are implausible.
fn tokens(entry: &Value) -> Option<Usage> {
    let json = serde_json::value::to_raw_value(entry).ok()?;
    let (Report::Told(zeros), Report::Told(tally)) = (Report::of_counts(0, 0), Report::of(Some(&json))) else {
        return None;
    };
    zeros.then(tally).usage().filter(|usage| usage.total > 0)
}

/// Reads an entry of `tool_usage`.
fn tool_use(name: &str, entry: &Value) -> Option<ToolUse> {
    let usage = tokens(entry)?;
    let family = tools::family(name).to_owned();

    // Without a breakdown, all output of an image tool is images.
    let mut details = Details { image_output: if family == IMAGE { u64::MAX } else { 0 }, ..Details::default() };
    details.read_response(&Value::Null, entry);
    Some(ToolUse { family, model: model(entry), usage, details })
}

/// Reads the cost that OpenRouter or Perplexity reports. Zero is ignored, because some gateways write it for unknown.
fn cost(usage: &Value) -> Option<Usd> {
    let mut dollars = usage["cost"].as_f64().or_else(|| usage["cost"]["total_cost"].as_f64())?;
    if usage["is_byok"] == true {
        // With the customer's own key, `cost` is only OpenRouter's fee.
        dollars += usage["cost_details"]["upstream_inference_cost"].as_f64()?;
    }

    // Rounding first keeps a floating-point error from adding a millionth of a dollar.
    let micros = ((dollars * 1e12).round() as u64).div_ceil(1_000_000);
    (micros > 0 && dollars <= MAX_COST).then(|| Usd::from_micros(micros))
}
