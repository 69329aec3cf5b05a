//! `auth: passthrough`: the provider's credential comes with each request, from a gateway in front of the proxy.
//!
//! Invariants: the credential goes only to the origin of the requested model, and a quotum key goes nowhere.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};

use crate::config::{Deployment, origin};
use crate::pod::operator::KEY_HEADER;

/// The headers that carry a provider's credential, or select one of its organizations or projects.
pub(super) const CREDENTIALS: [&str; 10] = [
    "authorization",
    "x-api-key",
    "api-key",
    "ocp-apim-subscription-key",
    "x-goog-api-key",
    "openai-organization",
    "openai-project",
    "x-goog-user-project",
    "anthropic-workspace-id",
    "x-amzn-bedrock-projectidentifier",
];

/// Returns the upstream that a request's credential is meant for, unless these deployments leave that open.
pub(in crate::server) fn recipient<'a>(deployments: impl Iterator<Item = &'a Deployment>) -> Option<&'a Uri> {
    let passing = deployments.filter(|deployment| deployment.access.is_passthrough);
    let mut upstreams = passing.map(|deployment| &deployment.upstream);

    let first = upstreams.next()?;
    upstreams.all(|other| origin(other) == origin(first)).then_some(first)
}

/// Returns the values that identify the provider account of a request.
pub(in crate::server) fn account(headers: &HeaderMap) -> [Option<&HeaderValue>; CREDENTIALS.len()] {
    CREDENTIALS.map(|name| headers.get(name))
}

/// Copies a request's credential, if it is meant for this deployment.
pub(super) fn copy(deployment: &Deployment, recipient: Option<&Uri>, from: &HeaderMap, to: &mut HeaderMap) {
    if !deployment.access.is_passthrough || recipient.map(origin) != Some(origin(&deployment.upstream)) {
        return;
    }

    for (name, value) in passed(from) {
        let mut value = value.clone();
        value.set_sensitive(true);
        to.insert(HeaderName::from_static(name), value);
    }
}

/// Returns the headers of a request that are passed on as its credential.
pub(in crate::server) fn passed(headers: &HeaderMap) -> impl Iterator<Item = (&'static str, &HeaderValue)> {
    let own_key = headers.get(KEY_HEADER).map(|key| key.as_bytes());
    let present = CREDENTIALS.into_iter().filter_map(|name| Some((name, headers.get(name)?)));
    present.filter(move |(_, value)| value.as_bytes().rsplit(|byte| *byte == b' ').next() != own_key)
}
