//! Provider profiles: how each provider counts tokens and reports its limits.

pub(super) mod accounting;
pub(super) mod burndown;
pub(super) mod inferred;
pub(super) mod limit_headers;
pub(crate) mod model_ids;
pub(super) mod profile;
#[cfg(feature = "pod")]
pub mod retry_after;
