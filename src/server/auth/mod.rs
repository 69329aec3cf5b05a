//! Authentication of callers, and the limits that apply to each.

pub(super) mod callers;
pub(super) mod credentials;
pub(super) mod identity;
pub(super) mod jwt;
pub(super) mod model_access;
pub(super) mod sender;
mod url_models;
