//! The `/models` endpoints, which the proxy answers from its configuration.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{RawPathParams, Request, State};
use axum::http::{HeaderValue, Response, header};
use serde_json::{Value, json};

use super::unsupported::unknown_model;
use super::{Head, Proxy, native};
use crate::layer::parts::Operation;
use crate::layer::{Dialect, Family};
use crate::server::auth::model_access::ModelAccess;

/// Lists the models that the caller may use, in the format of its client's API.
pub(super) async fn all(State(proxy): State<Arc<Proxy>>, request: Request) -> Response<Body> {
    // Google's SDKs may leave the version out of a custom base URL.
    if request.headers().contains_key("x-goog-api-client") {
        return of_gemini(State(proxy), request).await;
    }

    let (mut head, _) = Head::split(request);
    let family = Family::of_caller(&head.parts.headers);
    if let Err(refusal) = proxy.authenticate(&mut head).await {
        return refusal.response(family);
    }

    let models = proxy.models();
    let names = ModelAccess::new(&models, head.identity()).listed_names();
    let listed: Vec<_> = names.iter().map(|name| listed(name, family)).collect();
    json_response(match family {
        Family::OpenAi => json!({"object": "list", "data": listed}),
        Family::Anthropic => {
            json!({"data": listed, "has_more": false, "first_id": names.first(), "last_id": names.last()})
        }
    })
}

/// Describes one model. Access is checked first, so a caller cannot find out which forbidden models exist.
pub(super) async fn one(State(proxy): State<Arc<Proxy>>, params: RawPathParams, request: Request) -> Response<Body> {
    let name = params.iter().find(|(param, _)| *param == "model").map_or("", |(_, name)| name);
    let (mut head, _) = Head::split(request);
    let family = Family::of_caller(&head.parts.headers);
    if let Err(refusal) = proxy.authenticate(&mut head).await {
        return refusal.response(family);
    }

    let models = proxy.models();
    if let Err(refusal) = ModelAccess::new(&models, head.identity()).check(name) {
        return refusal.response(family);
    }
    if models.get(name).is_some() { json_response(listed(name, family)) } else { unknown_model(name).response(family) }
}

/// Lists the models that Gemini's API reaches, in its format.
pub(super) async fn of_gemini(State(proxy): State<Arc<Proxy>>, request: Request) -> Response<Body> {
    let (mut head, _) = Head::split(native::with_key_in_header(request));
    let operation = Operation::GenerateContent;
    if let Err(refusal) = proxy.authenticate(&mut head).await {
        return refusal.response(operation.error_format());
    }

    let models = proxy.models();
    let mut names = ModelAccess::new(&models, head.identity()).listed_names();
    names.retain(|name| {
        let Some(routes) = models.get(name) else { return false };
        routes.all().any(|backend| backend.configured.serves(operation.path()))
    });

    let listed = |name| json!({"name": format!("models/{name}"), "supportedGenerationMethods": [operation.name()]});
    json_response(json!({"models": names.into_iter().map(listed).collect::<Vec<_>>()}))
}

fn listed(model: &str, family: Family) -> Value {
    match family {
        Family::OpenAi => json!({"id": model, "object": "model", "created": 0, "owned_by": "quotum"}),
        Family::Anthropic => {
            json!({"type": "model", "id": model, "display_name": model, "created_at": "1970-01-01T00:00:00Z"})
        }
    }
}

pub(super) fn json_response(value: Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
