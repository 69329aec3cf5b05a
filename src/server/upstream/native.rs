//! The URL and the body with which a request of Gemini's or Bedrock's own API leaves the proxy.
//!
//! Invariant: the model name is escaped, so a caller cannot use it to reach another path.

use axum::body::Bytes;
use percent_encoding::utf8_percent_encode;

use super::vertex::NAME;
use crate::config::Deployment;
use crate::layer::parts::{NativeApi, Operation, field, without};

/// Moves the model from the body back into the URL. Returns the whole path, and the body.
pub(super) fn adapted(deployment: &Deployment, operation: Operation, body: &Bytes) -> Option<(String, Bytes)> {
    let model: String = serde_json::from_str(&field(body, "model")?).ok()?;
    let (base, name, body) = (deployment.native_base(operation.api()), operation.name(), without(body, "model")?);
    if operation.api() == NativeApi::Gemini {
        let model = ["models/", "google/"].iter().find_map(|prefix| model.strip_prefix(prefix)).unwrap_or(&model);
        return Some((format!("{base}/models/{}:{name}", utf8_percent_encode(model, NAME)), body));
    }
    // This field selects who is billed.
    let body = without(&body, "projectIdentifier").filter(|_| !deployment.access.is_passthrough).unwrap_or(body);
    let model = if matches!(&*model, "." | "..") { "_" } else { &model };
    Some((format!("{base}/model/{}/{name}", utf8_percent_encode(model, NAME)), body))
}
