//! The identity of an authenticated caller.
//!
//! Invariant: request headers supply a label only if the caller's key belongs to a gateway.

use std::borrow::Cow;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue};

use crate::config::model::callers::{AllowedModels, CLASS, KEY, KeyEntry, KeyHash, USER, shown_value};

/// A caller that the callers file accepts.
#[derive(Clone, Debug)]
pub(in crate::server) struct Identity {
    /// The hash of its API key, or of the issuer and subject of its JWT.
    pub(in crate::server) hash: KeyHash,
    /// For a JWT, only the labels are set.
    pub(in crate::server) entry: Arc<KeyEntry>,
    /// The lists of models of the rules that apply to its request.
    pub(in crate::server) models: Vec<Arc<AllowedModels>>,
}

impl Identity {
    /// Returns the value of a label such as `user` or `team` for a request with these headers.
    pub(in crate::server) fn label<'a>(&'a self, name: &str, headers: &'a HeaderMap) -> Option<&'a [u8]> {
        self.entry.label(name, headers)
    }

    /// Returns the start of the key's hash, which is how operators see a key.
    pub(in crate::server) fn key_prefix(&self) -> Cow<'_, str> {
        shown_value(KEY, &self.hash)
    }

    /// Returns the key's `name` in the callers file.
    pub(in crate::server) fn key_name(&self) -> Option<&str> {
        self.entry.name.as_deref()
    }

    pub(in crate::server) fn is_gateway(&self) -> bool {
        !self.entry.headers.is_empty()
    }

    /// Returns the key's entry, if it is a gateway's.
    pub(in crate::server) fn gateway(&self) -> Option<&KeyEntry> {
        self.is_gateway().then_some(&self.entry)
    }

    /// Returns the user that a gateway's request names.
    pub(in crate::server) fn gateway_user<'a>(&self, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        headers.get(self.entry.headers.get(USER)?)
    }

    /// Returns the class whose share of a limit the request uses.
    pub(in crate::server) fn class<'a>(&'a self, headers: &'a HeaderMap) -> Option<&'a str> {
        let named = self.entry.headers.get(CLASS).and_then(|header| headers.get(header)?.to_str().ok());
        named.or_else(|| self.entry.labels.get(CLASS).map(String::as_str))
    }

    /// Distinguishes the caller within its class: the user that a gateway's request names, or else the key's hash.
    pub(in crate::server) fn id<'a>(&'a self, headers: &'a HeaderMap) -> &'a [u8] {
        self.gateway_user(headers).map_or(&self.hash[..], HeaderValue::as_bytes)
    }
}
