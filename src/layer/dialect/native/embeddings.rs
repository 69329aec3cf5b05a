//! Embeddings at Gemini, Vertex AI and Bedrock.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::parts::content;
use crate::layer::dialect::extras::Extras;
use crate::layer::dialect::fields::Fields;
use crate::layer::dialect::image::{Detail, Images};
use crate::layer::dialect::request::{self, Output};
use crate::layer::dialect::{BadRequest, Bulk, Prompt, Report, Tally, json};

/// The fields that hold the input at Google, and for Bedrock's Titan, Cohere and Nova models.
const INPUTS: [&str; 8] =
    ["content", "title", "requests", "instances", "inputText", "texts", "inputs", "singleEmbeddingParams"];

/// The fields that hold one image or a list of images, in base64.
const IMAGES: [&str; 2] = ["inputImage", "images"];

/// Returns whether the body of an `InvokeModel` request is that of an embedding model.
pub(super) fn is_request(fields: &Fields<'_>) -> bool {
    // Requests to generate text can have some of the same fields, such as Titan's `inputText`.
    let has = |name: &&str| fields.get(name).is_some();
    INPUTS.iter().chain(&IMAGES).any(has) && !["textGenerationConfig", "prompt", "messages"].iter().any(has)
}

pub(super) fn request(fields: &Fields<'_>) -> Result<(Prompt, Output), BadRequest> {
    let count = |names: &[&str]| -> usize {
        let values = names.iter().filter_map(|name| fields.get(name));
        values.map(|value| json::elements(value.get()).map_or(1, Iterator::count)).sum()
    };
    let images = count(&IMAGES);

    let image = Prompt { images: Images::one(Detail::Auto), ..Prompt::default() };
    let prompt = std::iter::repeat_n(image, images).fold(content(fields, &INPUTS)?, Prompt::plus);
    let prompt = Extras::of(fields, &[&INPUTS[..], &IMAGES].concat()).beside_input(prompt);
    let inputs = (count(&INPUTS) + images) as u64;
    Ok((prompt.all_new().with_inputs(inputs), Output { cap: Some(0), choices: 1 }))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response<'a> {
    #[serde(borrow)]
    usage_metadata: Option<&'a RawValue>,
    input_text_token_count: Option<u64>,
    predictions: Vec<Prediction>,
}

#[derive(Deserialize)]
struct Prediction {
    embeddings: Embedding,
}

#[derive(Deserialize)]
struct Embedding {
    statistics: Statistics,
}

#[derive(Deserialize)]
struct Statistics {
    #[serde(alias = "tokenCount")]
    token_count: f64,
}

pub(super) fn report(json: &[u8]) -> Report {
    let response: Response<'_> = serde_json::from_slice(json).unwrap_or_default();
    let counts = response.predictions.iter().map(|prediction| prediction.embeddings.statistics.token_count as u64);
    match counts.chain(response.input_text_token_count).reduce(u64::saturating_add) {
        Some(input) => Report::of_counts(input, 0),
        None => Report::of(response.usage_metadata).map(Tally::without_generation),
    }
}

/// Sets the model in each request of `batchEmbedContents`, because Google requires it to be that of the URL. Returns
/// `None` if nothing changes.
pub(crate) fn with_model_in_batch(body: &Bytes, bulk: &Bulk, model: &str) -> Option<Bytes> {
    let fields = request::resolved(body, bulk).ok()?;
    let name = Value::from(format!("models/{model}")).to_string();
    let requests = || json::elements(fields.get("requests")?.get());
    let differs = |request| matches!(json::pick(request, ["model"]), Some([Some(other)]) if other != name);
    if !requests()?.any(differs) {
        return None;
    }

    let mut list = String::new();
    for request in requests()? {
        list.push(if list.is_empty() { '[' } else { ',' });
        if differs(request) {
            let renamed = Fields::parse(request).ok()?.with("model", &name);
            list.push_str(str::from_utf8(&renamed).ok()?);
        } else {
            list.push_str(request);
        }
    }
    Some(fields.with("requests", &(list + "]")))
}
