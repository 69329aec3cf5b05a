//! `GET /v1/limits`, with which a caller reads its own limits and what is left of them.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Response, header};
use serde_json::json;

use super::model_list::json_response;
use super::unsupported::unknown_model;
use super::{Head, Proxy};
use crate::layer::Family;
use crate::layer::parts::refusal::Refusal;
use crate::pod::budgets::account::Account;
use crate::server::auth::model_access::ModelAccess;

pub(super) async fn show(State(proxy): State<Arc<Proxy>>, request: Request) -> Response<Body> {
    let (mut head, _) = Head::split(request);
    let family = Family::of_caller(&head.parts.headers);
    limits(&proxy, &mut head).await.unwrap_or_else(|refusal| refusal.response(family))
}

/// Returns the usage of the caller's accounts. The query parameter `model` selects those that apply to that model.
async fn limits(proxy: &Proxy, head: &mut Head) -> Result<Response<Body>, Refusal> {
    proxy.authenticate(head).await?;

    let models = proxy.models();
    let mut model = None;
    let query = head.parts.uri.query().unwrap_or_default();
    if let Some((_, name)) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "model") {
        ModelAccess::new(&models, head.identity()).check(&name)?;
        let backend = models.get(&name).and_then(|routes| routes.all().next()).ok_or_else(|| unknown_model(&name))?;
        model = Some(backend.configured.charged_model(&name).into_owned());
        if let Some(caller) = &mut head.caller {
            caller.set_model(&name, &models);
        }
    }

    let accounts = head.caller.as_ref().map(|caller| caller.accounts(&head.parts.headers, model.as_deref()));
    let accounts = accounts.unwrap_or_default();
    // Fetch the fleet's usage, because this pod's copy may be outdated.
    Account::refresh(&accounts).await;

    let mut response = json_response(json!({"callers": Vec::from_iter(accounts.iter().map(Account::usage))}));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
