//! Recognition of requests for resources that upstreams store, such as responses, files and videos. These requests
//! carry an id instead of a model (docs/decisions/0030).
//!
//! Invariant: a caller can only access a resource by its id. List endpoints, which would show other callers' resources,
//! are forwarded only with the caller's own provider credential.

use std::collections::BTreeMap;
use std::sync::Mutex;

use axum::http::Method;

use crate::poison::IgnorePoison;

/// Maximum number of resource ids whose deployment is cached.
const MAX_CACHED: usize = 10_000;

/// Paths of resources that models generate. Retrieving, cancelling and deleting them is free. Any other operation
/// generates something new.
const GENERATED: [&str; 2] = ["/responses", "/videos"];

/// Paths of resources that callers create. Requests for them never count against a model's limit.
const CALLER_CREATED: [&str; 5] = ["/containers", "/conversations", "/files", "/uploads", "/vector_stores"];

/// Batch endpoints, enabled only by `proxy.uncharged`. Providers count batches against separate limits, and a batch can
/// use any model in the account.
const BATCHES: [&str; 2] = ["/batches", "/messages/batches"];

/// Other endpoints whose usage no response reports: evals and fine-tuning, which run later, and realtime sessions,
/// which give the caller a key that bypasses this proxy. Azure has two paths for realtime.
const UNMETERED: [&str; 4] = ["/evals", "/fine_tuning", "/realtime", "/realtimeapi"];

/// Stored chat completions, which can only be retrieved, labelled and deleted.
const CHATS: &str = "/chat/completions";

/// The stored resource that a request refers to.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::server) enum StoredResource {
    /// The existing resource with this id.
    Existing(String),
    /// A resource that the request creates.
    New,
    /// All resources of one kind.
    List,
}

/// Cache from resource id to the deployment that has it. Only an optimisation: on a miss, all accounts are queried.
#[derive(Debug, Default)]
pub(in crate::server) struct ResourceLocations(Mutex<BTreeMap<String, String>>);

impl ResourceLocations {
    pub(in crate::server) fn of(&self, id: &str) -> Option<String> {
        self.0.lock().ignore_poison().get(id).cloned()
    }

    pub(in crate::server) fn insert(&self, id: &str, deployment: &str) {
        let mut known = self.0.lock().ignore_poison();
        // Any entry will do, because a miss only costs a search.
        if known.len() >= MAX_CACHED {
            known.pop_first();
        }
        known.insert(id.to_owned(), deployment.to_owned());
    }
}

impl StoredResource {
    /// Returns the stored resource that a request refers to, if callers may access it. `below` is the path without its
    /// prefix.
    pub(in crate::server) fn of(method: &Method, below: &str, with_uncharged: bool) -> Option<Self> {
        if !matches!(*method, Method::GET | Method::POST | Method::DELETE) {
            return None;
        }

        let by_callers = || CALLER_CREATED.iter().chain(BATCHES.iter().filter(move |_| with_uncharged));
        if by_callers().any(|kind| *kind == below) {
            return Self::of_collection(method);
        }

        let under = |kind: &&str| below.strip_prefix(*kind)?.strip_prefix('/');
        // `named` starts with the id. A request that generates something new is excluded, because it is metered.
        let (named, makes_new) = match GENERATED.iter().find_map(under) {
            Some(named) => (named, method == Method::POST && !named.ends_with("/cancel")),
            None => (by_callers().chain([&CHATS]).find_map(under)?, false),
        };

        // With a missing or blank id, the upstream would return the list of all resources.
        let id = named.split('/').next().filter(|id| id.starts_with(|first: char| first.is_ascii_alphanumeric()))?;
        (!makes_new).then(|| Self::Existing(id.to_owned()))
    }

    /// Like [`StoredResource::of`], for a path in one of Google's collections.
    pub(in crate::server) fn of_google(method: &Method, below: &str) -> Option<Self> {
        // `named` is what follows the collection's name. A path without it refers to the collection itself.
        let Some((_, named)) = below.get(1..)?.split_once('/') else { return Self::of_collection(method) };
        let id = match *method {
            Method::GET | Method::DELETE | Method::PATCH => named,
            Method::POST => named.strip_suffix("/cancel").or_else(|| named.strip_suffix(":cancel"))?,
            _ => return None,
        };
        // A blank id could list all objects, and a further segment could be another operation.
        let is_id = id.starts_with(|first: char| first.is_ascii_alphanumeric()) && !id.contains('/');
        is_id.then(|| Self::Existing(id.to_owned()))
    }

    fn of_collection(method: &Method) -> Option<Self> {
        match *method {
            Method::POST => Some(Self::New),
            Method::GET => Some(Self::List),
            _ => None,
        }
    }
}

/// Returns whether creating a resource at this path (without its prefix) runs a model: a batch, or one of Google's caches.
pub(in crate::server) fn runs_a_model(below: &str) -> bool {
    BATCHES.contains(&below) || below == "/cachedContents"
}

/// Returns whether a path (without its prefix) belongs to a batch API.
pub(in crate::server) fn is_batch(below: &str) -> bool {
    is_within(&BATCHES, below)
}

/// Returns whether a path (without its prefix) starts work that cannot be metered.
pub(in crate::server) fn is_uncharged(below: &str) -> bool {
    is_batch(below) || is_within(&UNMETERED, below)
}

fn is_within(kinds: &[&str], below: &str) -> bool {
    kinds.iter().filter_map(|kind| below.strip_prefix(kind)).any(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the name of the objects that a `GET` of this path (without its prefix) would list, such as `vector stores`.
pub(in crate::server) fn listed_objects(below: &str) -> Option<String> {
    if below == CHATS {
        return Some("stored chat completions".into());
    }
    let kind = GENERATED.iter().chain(&CALLER_CREATED).chain(&BATCHES).find(|kind| **kind == below)?;
    Some(kind.rsplit('/').next()?.replace('_', " "))
}
