//! The upstream that a request's provider credential is meant for (docs/decisions/0084).
//!
//! Invariant: if two origins could be meant, neither gets the credential.

use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri};

use super::{Proxy, native};
use crate::config::ApiFamily;
use crate::layer::Family;
use crate::layer::parts::refusal::{ErrorFormat, Refusal};
use crate::pod::operator::KEY_HEADER;
use crate::server::auth::credentials::invalid_key;
use crate::server::routing::backend::Backend;
use crate::server::routing::models::Models;
use crate::server::upstream::passthrough;

/// Returns the API family that a request's path and headers show.
pub(super) fn family_of(request: &Parts) -> ApiFamily {
    let (path, headers) = (request.uri.path(), &request.headers);
    match native::error_format(path) {
        Some(ErrorFormat::Bedrock) => ApiFamily::Bedrock,
        Some(_) if path.contains("/projects/") || path.contains("/publishers/") => ApiFamily::Vertex,
        Some(_) => ApiFamily::Gemini,
        None if Family::of_caller(headers) == Family::Anthropic || path.contains("/v1/messages") => {
            ApiFamily::Anthropic
        }
        None if path.contains("/openai/") || headers.contains_key("api-key") => ApiFamily::Azure,
        None => ApiFamily::OpenAi,
    }
}

/// Returns whether a client of this family may mean a deployment. Others with the same URL can show its family.
pub(super) fn may_be_meant(backend: &Backend, family: ApiFamily, models: &Models) -> bool {
    let same = models.all().filter(|other| other.configured.upstream == backend.configured.upstream);
    backend.configured.has_family(family).or_else(|| same.filter_map(|it| it.configured.has_family(family)).max())
        != Some(false)
}

/// Returns the deployments with `auth: passthrough` that a request without a model may mean.
pub(super) fn by_family<'a>(request: &Parts, models: &'a Models) -> Vec<&'a Backend> {
    let mut family = family_of(request);
    // OpenAI's own clients can call Azure too.
    if family == ApiFamily::OpenAi && models.all().all(|it| it.configured.has_family(family) == Some(false)) {
        family = ApiFamily::Azure;
    }
    let passing = models.all().filter(|it| it.configured.access.is_passthrough);
    let mut meant: Vec<_> = passing.filter(|it| may_be_meant(it, family, models)).collect();
    // Vertex AI has an origin for each location.
    let location = request.uri.path().split('/').skip_while(|segment| *segment != "locations").nth(1);
    let is_there = |it: &&Backend| location.is_some_and(|location| it.configured.is_at_location(location));
    if meant.iter().any(is_there) {
        meant.retain(is_there);
    }
    meant
}

impl Proxy {
    /// Returns the upstream of `backends` to which the request's provider credential is passed, if any.
    pub(super) fn credential_recipient<'a>(
        &self,
        headers: &HeaderMap,
        backends: impl Iterator<Item = &'a Backend>,
    ) -> Result<Option<&'a Uri>, Refusal> {
        match passthrough::recipient(backends.map(|backend| &*backend.configured)) {
            Some(_) if self.requires_key && !headers.contains_key(KEY_HEADER) => Err(invalid_key(
                "This model has `auth: passthrough`. Send the provider's key as usual, and your quotum API key in \
                 `x-quotum-key`.",
            )),
            recipient => Ok(recipient),
        }
    }
}

pub(super) fn several_accounts() -> Refusal {
    let message = "This proxy uses several provider accounts, and files and other stored resources belong to one \
                   account. Choose the model that will use this resource: set your client's base URL to \
                   .../v1/deployments/MODEL for this request.";
    Refusal::invalid(StatusCode::BAD_REQUEST, message, None, Some("several_accounts"))
}
