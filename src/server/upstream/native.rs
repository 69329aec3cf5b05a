//! The URL and the body with which a request of Google's or Bedrock's own APIs leaves the proxy.
//!
//! Invariant: the model name is escaped, so a caller cannot use it to reach another path.

use axum::body::Bytes;
use percent_encoding::utf8_percent_encode;

use super::vertex::NAME;
use crate::config::{Deployment, GEMINI_ON_VERTEX};
use crate::layer::parts::model_ids::profile_model;
use crate::layer::parts::{Bulk, NativeApi, Operation, field, with_model_in_batch, with_unset, without};

/// Moves the model from the body back into the URL, if it belongs there. Returns the whole path, and the body.
pub(super) fn adapted(
    deployment: &Deployment,
    operation: Operation,
    client_path: &str,
    body: &Bytes,
    bulk: &Bulk,
) -> Option<(String, Bytes)> {
    let base = deployment.native_base(operation.api(), client_path);
    let name = operation.name();

    match operation {
        Operation::CreateInteraction => {
            let path = google_path(deployment, client_path, "/interactions");
            return Some((path, with_renamed_agent(body).unwrap_or_else(|| body.clone())));
        }
        Operation::CountClaudeTokens => return Some((format!("{base}/models/{name}"), body.clone())),
        _ => {}
    }

    let model: String = serde_json::from_str(&field(body, "model")?).ok()?;
    let body = without(body, "model")?;

    if operation.api() != NativeApi::Bedrock {
        let model = ["models/", "google/"].iter().find_map(|prefix| model.strip_prefix(prefix)).unwrap_or(&model);
        let batch =
            if operation == Operation::BatchEmbedContents { with_model_in_batch(&body, bulk, model) } else { None };
        let path = format!("{base}/models/{}:{name}", utf8_percent_encode(model, NAME));
        return Some((path, batch.unwrap_or(body)));
    }

    // This field selects who is billed.
    let body = match without(&body, "projectIdentifier") {
        Some(stripped) if !deployment.access.is_passthrough => stripped,
        _ => body,
    };

    // Bedrock counts tokens only for a model's own id.
    let model = match profile_model(&model) {
        Some(own_id) if operation == Operation::CountBedrockTokens => own_id,
        _ => &model,
    };
    let model = if matches!(model, "." | "..") { "_" } else { model };
    Some((format!("{base}/model/{}/{name}", utf8_percent_encode(model, NAME)), body))
}

/// Returns the whole path of one of Google's endpoints that belong to no model, such as `/interactions`.
pub(super) fn google_path(deployment: &Deployment, client_path: &str, endpoint: &str) -> String {
    let base = deployment.native_base(NativeApi::Gemini, client_path);
    let base = base.trim_end_matches(GEMINI_ON_VERTEX);

    let is_upload = endpoint == "/files" && client_path.contains("/upload/");
    match base.rsplit_once('/') {
        Some((root, version)) if is_upload => format!("{root}/upload/{version}{endpoint}"),
        _ => format!("{base}{endpoint}"),
    }
}

/// Moves the upstream's name for an agent from `model`, where routing wrote it, to `agent`.
fn with_renamed_agent(body: &Bytes) -> Option<Bytes> {
    let name = field(body, "agent").and(field(body, "model"))?;
    let rest = without(&without(body, "model")?, "agent")?;
    Some(with_unset(&rest, [("agent", &*name)].into_iter()))
}
