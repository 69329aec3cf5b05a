//! The path of a request to an Azure resource whose configured URL names neither a deployment nor an API.
//!
//! Invariant: the deployment in the path is the configured one, and is escaped.

use percent_encoding::utf8_percent_encode;

use super::vertex::NAME;
use crate::config::{ApiFamily, Deployment};

/// Azure endpoints that belong to the account rather than to one deployment.
pub(super) const ACCOUNT_LEVEL_PATHS: [&str; 8] =
    ["/responses", "/batches", "/containers", "/conversations", "/files", "/uploads", "/vector_stores", "/videos"];

pub(super) fn is_account_level(path: &str) -> bool {
    let mut rests = ACCOUNT_LEVEL_PATHS.iter().filter_map(|kept| path.strip_prefix(kept));
    rests.any(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the whole path of an endpoint, in the API that the client chose. Returns `None` for any other upstream.
pub(super) fn resource_path(to: &Deployment, client_path: &str, endpoint: &str, model: Option<&str>) -> Option<String> {
    let base = to.upstream.path().trim_end_matches('/');
    let base = if base == "/openai" { "" } else { base };
    if base.split('/').any(|segment| matches!(segment, "openai" | "v1" | "models" | "anthropic")) {
        return None;
    }

    let prefix = client_path.trim_end_matches('/').strip_suffix(endpoint.trim_end_matches('/'))?;
    // The client's base URL may name a model.
    let prefix = match prefix.strip_prefix("/v1/deployments/") {
        Some(from_model) => from_model.trim_start_matches(|char| char != '/'),
        None => prefix,
    };

    let may_be_azure = || to.access.is_passthrough && to.has_family(ApiFamily::Azure).is_none();
    let api = if let Some((_, after_openai)) = prefix.split_once("/openai")
        && (to.is_azure() || may_be_azure())
    {
        if after_openai == "/v1" {
            "/openai/v1".to_owned()
        } else if let Some(model) = model
            && !is_account_level(endpoint)
            && !matches!(model, "." | "..")
        {
            format!("/openai/deployments/{}", utf8_percent_encode(model, NAME))
        } else {
            "/openai".to_owned()
        }
    } else if to.upstream.path() != "/" || !to.has_azure_host() {
        return None;
    } else if endpoint.starts_with("/messages") {
        "/anthropic/v1".to_owned()
    } else {
        "/openai/v1".to_owned()
    };

    Some(format!("{base}{api}{endpoint}"))
}
