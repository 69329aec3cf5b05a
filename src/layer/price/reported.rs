//! What a response reports about its price: the models that ran, and the provider's own figure.

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::details::Details;
use crate::Usd;

/// A reported cost above this many dollars is an error, which must not use up a budget.
const MAX_COST: f64 = 10_000.0;

/// The same for the tokens of a step.
const MAX_TOKENS: u64 = 1 << 28;

/// The facts that a response has reported so far.
#[derive(Debug, Default)]
pub(super) struct Reported {
    pub(super) details: Details,
    pub(super) model: String,
    /// Whether the upstream passed the request on to one of its fallbacks, which `model` names.
    pub(super) has_fallen_back: bool,
    /// The billed steps that the top-level usage leaves out.
    pub(super) steps: Vec<Step>,
    pub(super) cost: Option<Usd>,
}

/// An advisor's turn, or an attempt that was declined after some output.
#[derive(Debug)]
pub(super) struct Step {
    /// `None` for the deployment's own model.
    pub(super) model: Option<String>,
    pub(super) prompt: u64,
    pub(super) output: u64,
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

        for Document { model, service_tier, usage, gemini_usage, .. } in [Some(outer), inner].into_iter().flatten() {
            if let Some(name) = model.as_str().filter(|name| (1..=256).contains(&name.len())) {
                name.clone_into(&mut self.model);
            }
            self.details.read_response(&service_tier, &usage);
            self.details.read_gemini_usage(&gemini_usage);
            self.cost = cost(&usage).or(self.cost);
            if let Some(steps) = usage["iterations"].as_array() {
                self.read_steps(steps);
            }
        }
    }

    /// Reads `usage.iterations`: the steps that are billed beside the top-level usage, and the fallback that answered.
    fn read_steps(&mut self, steps: &[Value]) {
        let model = |step: &Value| step["model"].as_str().unwrap_or_default().to_owned();
        let fallback = steps.iter().rfind(|step| step["type"] == "fallback_message").map(model);
        let first = steps.iter().find(|step| step["type"] == "message").map(model);

        let billed = steps.iter().filter_map(|step| {
            let count = |name: &str| step[name].as_u64().filter(|tokens| *tokens <= MAX_TOKENS).unwrap_or(0);
            let name = model(step);
            let output = count("output_tokens");
            // If a fallback has answered, the attempts of all other models were declined. Those with output are billed.
            let was_declined = output > 0 && fallback.as_ref().is_some_and(|last| *last != name);
            let model = match step["type"].as_str()? {
                "message" if was_declined && first.as_ref() == Some(&name) => None,
                "message" | "fallback_message" if was_declined => Some(name),
                "advisor_message" => Some(name),
                _ => return None,
            };

            let mut details = Details { is_us_only: self.details.is_us_only, ..Details::default() };
            details.read_response(&Value::Null, step);
            let prompt = ["input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"].map(count);
            Some(Step { model, prompt: prompt.iter().sum(), output, details })
        });
        self.steps = billed.collect();

        if let Some(model) = fallback {
            self.model = model;
            self.has_fallen_back = true;
        }
    }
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
