//! The upstream that a request's provider credential is meant for (docs/decisions/0084).
//!
//! Invariants: if two origins could be meant, neither gets the credential. A key that plainly belongs to one provider
//! never reaches an upstream that is known to be another's.

use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};

use super::{Proxy, native};
use crate::config::{ApiFamily, key_issuer, origin};
use crate::layer::Family;
use crate::layer::parts::refusal::{ErrorFormat, Refusal};
use crate::pod::operator::KEY_HEADER;
use crate::server::auth::credentials::invalid_key;
use crate::server::routing::backend::Backend;
use crate::server::routing::models::Models;
use crate::server::routing::weighted::Routes;
use crate::server::upstream::passthrough;

/// Returns the API family that a request's path and headers show.
fn family_of(request: &Parts) -> ApiFamily {
    let path = request.uri.path();
    let headers = &request.headers;
    // Gemini's error format also covers Vertex AI, whose paths name a project or a publisher.
    match native::error_format(path) {
        Some(ErrorFormat::Bedrock) => ApiFamily::Bedrock,
        Some(_) if path.contains("/projects/") || path.contains("/publishers/") => ApiFamily::Vertex,
        Some(_) => ApiFamily::Gemini,
        None if headers.contains_key("x-goog-api-key") => ApiFamily::Gemini,
        None if Family::of_caller(headers) == Family::Anthropic || path.contains("/v1/messages") => {
            ApiFamily::Anthropic
        }
        None if path.contains("/openai/") || headers.contains_key("api-key") => ApiFamily::Azure,
        None => ApiFamily::OpenAi,
    }
}

/// Returns whether a client of this family may mean a deployment. Others with the same URL can show its family.
fn may_be_meant(backend: &Backend, family: ApiFamily, models: &Models) -> bool {
    let same = models.all().filter(|other| other.configured.upstream == backend.configured.upstream);
    // `has_family` is `None` if the family is unknown. A deployment is ruled out only by a known mismatch.
    let of_others = || same.filter_map(|other| other.configured.has_family(family)).max();
    backend.configured.has_family(family).or_else(of_others) != Some(false)
}

/// Returns whether a request's client may mean a deployment.
fn is_candidate(request: &Parts, backend: &Backend, models: &Models) -> bool {
    let family = family_of(request);
    let deployment = &backend.configured;
    let is_only_origin =
        || models.all().all(|other| origin(&other.configured.upstream) == origin(&deployment.upstream));

    may_be_meant(backend, family, models)
        || match family {
            // Most providers also accept OpenAI's own clients.
            ApiFamily::OpenAi => is_only_origin() || (deployment.is_azure() && has_azure_token(&request.headers)),
            // Groq's paths are those of Azure's v1 API.
            ApiFamily::Azure => deployment.has_openai_path() && !request.headers.contains_key("api-key"),
            // A path without a project or a publisher looks like Gemini's, even if it is meant for Vertex AI.
            ApiFamily::Gemini => is_only_origin() && may_be_meant(backend, ApiFamily::Vertex, models),
            _ => false,
        }
}

/// Returns whether the bearer token has the form of a JWT, or of one of Azure's two kinds of key.
fn has_azure_token(headers: &HeaderMap) -> bool {
    let token = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.rsplit(' ').next());
    // `eyJ` is the Base64 of `{"`, with which a JWT starts. Azure's keys have 32 or 84 characters.
    token.is_some_and(|token| {
        token.starts_with("eyJ") || (matches!(token.len(), 32 | 84) && token.chars().all(char::is_alphanumeric))
    })
}

/// Rejects a model that only a pattern of another API's provider matches, because that would get its credential.
pub(super) fn check_pattern(
    request: &Parts,
    model: &str,
    routes: &Routes<Backend>,
    models: &Models,
) -> Result<(), Refusal> {
    let mut patterns = routes
        .all()
        .filter(|backend| backend.configured.access.is_passthrough && backend.configured.access.wildcard.is_some());
    if patterns.all(|backend| is_candidate(request, backend, models)) {
        return Ok(());
    }

    let message = format!(
        "The model `{model}` is not listed, and the pattern that matches it belongs to a provider with another API."
    );
    Err(Refusal::invalid(StatusCode::NOT_FOUND, message, Some("model"), Some("model_not_found")))
}

/// Rejects a request that would bring one provider's key to another at any of these deployments.
pub(super) fn check_keys<'a>(
    request: &Parts,
    backends: impl Iterator<Item = &'a Backend>,
    models: &Models,
) -> Result<(), Refusal> {
    for deployment in backends.map(|backend| &backend.configured) {
        let headers =
            deployment.access.is_passthrough.then(|| passthrough::passed(&request.headers)).into_iter().flatten();
        // A key may follow a scheme such as `Bearer`, be quoted, or be one of a list.
        let words = headers.flat_map(|(_, value)| value.as_bytes().split(|byte| b" \t,\"'".contains(byte)));
        // A query is forwarded to every deployment.
        let query = form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
        let in_query = query.filter(|(name, _)| name.to_ascii_lowercase().ends_with("key") || name == "access_token");

        for issuer in words.filter_map(key_issuer).chain(in_query.filter_map(|(_, key)| key_issuer(key.as_bytes()))) {
            let Some(provider) = models.providers.other_than(issuer, &deployment.upstream) else { continue };
            let message = format!(
                "This request has a key of {issuer}, but the upstream of deployment `{}` is {provider}'s, so nothing was \
                 sent. The proxy's operator can add a deployment at {issuer} for this model. For a request without a \
                 model, set the base URL to .../v1/deployments/MODEL. If the upstream is a relay that takes such keys, \
                 give it `auth: {{ passthrough: any_key }}`.",
                deployment.id
            );
            return Err(Refusal::invalid(StatusCode::BAD_REQUEST, message, None, Some("foreign_api_key")));
        }
    }
    Ok(())
}

/// Returns the deployments with `auth: passthrough` that a request without a model may mean.
pub(super) fn by_family<'a>(request: &Parts, models: &'a Models) -> Vec<&'a Backend> {
    let passing = models.all().filter(|backend| backend.configured.access.is_passthrough);
    let mut meant: Vec<_> = passing.filter(|backend| is_candidate(request, backend, models)).collect();

    // Vertex AI has an origin for each location.
    let location = request.uri.path().split('/').skip_while(|segment| *segment != "locations").nth(1);
    let is_there = |backend: &&Backend| location.is_some_and(|location| backend.configured.is_at_location(location));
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
            // The usual headers are passed to the provider, so they must not be the ones that carry the quotum key.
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
