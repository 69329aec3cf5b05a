//! What an upstream keeps for callers: responses, files, videos, asked for by their id.
//!
//! Knows which requests are about such a thing and name no model (docs/decisions/0030), and where things were found. The
//! invariant it keeps: only what a caller can name is shown, never a list of what all callers have made.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use axum::http::Method;

/// The most things whose deployment is remembered.
const MAX_KNOWN: usize = 10_000;

/// What models make, with the path below the base. Looking at it, cancelling and deleting it cost nothing, and whatever else
/// is asked of it makes something new.
const BY_MODELS: [&str; 2] = ["/responses", "/videos"];

/// What callers make themselves. No request about it counts against a model's limit.
const BY_CALLERS: [&str; 5] = ["/containers", "/conversations", "/files", "/uploads", "/vector_stores"];

/// Batches, which callers make where the operator lets them: providers count them against limits of their own, and they run
/// any model of the account.
const BATCHES: [&str; 2] = ["/batches", "/messages/batches"];

/// What else has work done that no answer tells of: tests and training, which run later, and realtime sessions, for which
/// a caller gets a key that leads past this proxy. Azure has two names for those.
const UNTOLD: [&str; 4] = ["/evals", "/fine_tuning", "/realtime", "/realtimeapi"];

/// Chats that were stored: made by models, and all that can be done with one is to look at it, label and delete it.
const CHATS: &str = "/chat/completions";

/// What a request asks for that is about no model.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::server) enum Kept {
    /// What has this id.
    One(String),
    /// Something new, which is given an id.
    New,
}

/// Where things were found: that saves asking everybody again, and is no more than that.
#[derive(Debug, Default)]
pub(in crate::server) struct Holders(Mutex<BTreeMap<String, String>>);

impl Holders {
    pub(in crate::server) fn of(&self, id: &str) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(id).cloned()
    }

    pub(in crate::server) fn note(&self, id: &str, deployment: &str) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_KNOWN {
            known.pop_first();
        }
        known.insert(id.to_owned(), deployment.to_owned());
    }
}

impl Kept {
    /// Returns what a request below the base is about, if upstreams keep that and callers may reach it.
    pub(in crate::server) fn of(method: &Method, below: &str, with_uncharged: bool) -> Option<Self> {
        if !matches!(*method, Method::GET | Method::POST | Method::DELETE) {
            return None;
        }
        let by_callers = || BY_CALLERS.iter().chain(BATCHES.iter().filter(move |_| with_uncharged));
        if by_callers().any(|kind| *kind == below) {
            return (method == Method::POST).then_some(Self::New);
        }
        let under = |kind: &&str| below.strip_prefix(*kind)?.strip_prefix('/');
        let (named, makes_new) = match BY_MODELS.iter().find_map(under) {
            Some(named) => (named, method == Method::POST && !named.ends_with("/cancel")),
            None => (by_callers().chain([&CHATS]).find_map(under)?, false),
        };
        // Without one, or with blanks in its place, it would be the list.
        let id = named.split('/').next().filter(|id| id.starts_with(|first: char| first.is_ascii_alphanumeric()))?;
        (!makes_new).then(|| Self::One(id.to_owned()))
    }
}

/// Returns whether a path below the base is about work that cannot be charged.
pub(in crate::server) fn is_uncharged(below: &str) -> bool {
    let mut rests = BATCHES.iter().chain(&UNTOLD).filter_map(|kind| below.strip_prefix(kind));
    rests.any(|rest| rest.is_empty() || rest.starts_with('/'))
}
