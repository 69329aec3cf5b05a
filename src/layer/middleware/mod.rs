//! The tower layer, and the types through which its host configures it.

pub(super) mod boxed;
pub(super) mod deployment;
pub(super) mod exchange;
pub(super) mod price;
mod progress;
pub(super) mod provider;
mod request;
pub(super) mod route;
pub(super) mod service;
