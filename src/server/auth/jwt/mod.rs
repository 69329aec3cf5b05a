//! Authentication of callers with JWTs (docs/jwt.md, docs/decisions/0069).
//!
//! Invariants: keys come only from the configured source of the issuer that a JWT names, only accepted JWTs are cached,
//! and no part of a JWT appears in a log or an error.

mod cache;
mod claims;
mod fetch;
pub(in crate::server) mod fuzz;
mod json;
mod key_set;
mod key_store;
mod provider;
mod rejection;
#[cfg(test)]
mod tests;
mod token;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::runtime::Handle;

use self::cache::Cache;
use self::fetch::Network;
use self::key_set::KeySet;
use self::key_store::KeyStore;
pub(in crate::server) use self::rejection::Rejection;
use self::token::Token;
use crate::config;
use crate::config::model::callers::{KeyEntry, KeyHash};
use crate::config::model::issuers::Issuer;
use crate::poison::IgnorePoison;
use crate::telemetry::Telemetry;

/// The longest time for which an accepted JWT is not verified again.
const MAX_CACHED: Duration = Duration::from_secs(300);

/// The caller of an accepted JWT: a hash of its issuer and `sub`, which takes the place of an API key's, and its labels.
pub(in crate::server) type JwtCaller = (KeyHash, Arc<KeyEntry>);

/// Verifies JWTs, and keeps the signing keys of their issuers up to date in the background.
pub(in crate::server) struct Verifier {
    network: Arc<Network>,
    telemetry: Arc<Telemetry>,
    /// The runtime for background fetches. A reload runs on a thread that may have none.
    runtime: Option<Handle>,
    table: RwLock<Arc<IssuerTable>>,
}

/// The issuers of one version of the callers file, and the JWTs that were accepted under it.
#[derive(Default)]
struct IssuerTable {
    issuers: BTreeMap<String, KnownIssuer>,
    cache: Cache<Accepted>,
}

struct KnownIssuer {
    /// The entries with this issuer's name, which have the same source of keys.
    entries: Vec<Issuer>,
    store: Arc<KeyStore>,
}

#[derive(Clone)]
struct Accepted {
    caller: JwtCaller,
    store: Arc<KeyStore>,
    /// The issuer's keys at the time of verification.
    keys: Arc<KeySet>,
}

impl Verifier {
    /// Creates a verifier without issuers. It fetches keys with the CAs and forward proxies of the upstreams.
    pub(in crate::server) fn new(config: &config::Proxy, telemetry: Arc<Telemetry>) -> Self {
        let network = Arc::new(Network::new(config));
        Self { network, telemetry, runtime: Handle::try_current().ok(), table: RwLock::default() }
    }

    /// Replaces the issuers and empties the cache. An issuer keeps its fetched keys if their source is unchanged.
    pub(in crate::server) fn set_issuers(&self, entries: &[Issuer]) {
        if !entries.is_empty() {
            provider::install();
        }

        let mut table = self.table.write().ignore_poison();
        let without_entries = |issuer: &Issuer| {
            let known = table.issuers.get(&issuer.name).filter(|known| known.entries[0].keys == issuer.keys);
            let store = known.map_or_else(|| Arc::new(self.start(issuer)), |known| Arc::clone(&known.store));
            KnownIssuer { entries: Vec::new(), store }
        };

        let mut issuers = BTreeMap::new();
        for issuer in entries {
            let known = issuers.entry(issuer.name.clone()).or_insert_with(|| without_entries(issuer));
            known.entries.push(issuer.clone());
        }

        self.telemetry.issuers().set(issuers.values().map(|known| known.store.status()).collect());
        *table = Arc::new(IssuerTable { issuers, cache: Cache::default() });
    }

    /// Starts fetching an issuer's keys.
    fn start(&self, issuer: &Issuer) -> KeyStore {
        let network = Arc::clone(&self.network);
        let shared_issuer = Arc::new(issuer.clone());
        let fetch = move || {
            let network = Arc::clone(&network);
            let issuer = Arc::clone(&shared_issuer);
            async move { network.fetch(&issuer.name, &issuer.keys).await }
        };

        let runtime = self.runtime.clone().or_else(|| Handle::try_current().ok());
        KeyStore::start(&issuer.name, key_store::interval(&issuer.keys), fetch, runtime.as_ref())
    }

    /// Returns whether a credential that is not an API key must be passed to [`Verifier::verify`]: there are issuers, and
    /// it has the form of a JWT.
    pub(in crate::server) fn is_jwt(&self, credential: &[u8]) -> bool {
        let has_issuers = !self.table.read().ignore_poison().issuers.is_empty();
        has_issuers && token::is_jwt(credential)
    }

    /// Returns the caller of a JWT. If its signing key is not known yet, this waits for a fetch.
    ///
    /// # Errors
    /// The check that failed. It is counted in the metrics.
    pub(in crate::server) async fn verify(&self, jwt: &[u8]) -> Result<JwtCaller, Rejection> {
        let table = Arc::clone(&self.table.read().ignore_poison());
        let hash = *blake3::hash(jwt).as_bytes();
        if let Some(accepted) = table.cache.get(&hash).filter(|accepted| accepted.store.is_current(&accepted.keys)) {
            return Ok(accepted.caller);
        }

        // Boxed, so that this future does not enlarge the future of every request.
        let verified = Box::pin(table.verify(jwt)).await;
        let (accepted, lifetime) = verified.inspect_err(|why| self.telemetry.issuers().rejected(why.reason()))?;

        let caller = accepted.caller.clone();
        table.cache.insert(hash, accepted, lifetime.min(MAX_CACHED));
        Ok(caller)
    }
}

impl IssuerTable {
    /// Runs all checks, and returns the result with the time until the JWT expires.
    async fn verify(&self, jwt: &[u8]) -> Result<(Accepted, Duration), Rejection> {
        let token = Token::parse(jwt)?;
        let name = token.issuer().ok_or(Rejection::Issuer)?;
        let Some(KnownIssuer { entries, store }) = self.issuers.get(name) else {
            let is_close = self.issuers.keys().any(|known| known.trim_end_matches('/') == name.trim_end_matches('/'));
            return Err(if is_close { Rejection::IssuerSlash } else { Rejection::Issuer });
        };

        let algorithm = token.algorithm()?;
        // A stale JWT must not use up the fetch that a new key needs.
        if token.has_expired() {
            return Err(Rejection::Expired);
        }

        let keys = store.keys(token.key_id()).await?;
        let claims = token.verify(&keys.select(token.key_id(), algorithm)?, algorithm)?;

        let for_audience = entries.iter().filter(|entry| token.is_for(entry));
        let callers = for_audience.map(|entry| claims::caller(entry, claims, self.issuers.len() > 1));
        let caller = callers.reduce(Result::or).ok_or(Rejection::Audience)??;

        Ok((Accepted { caller, store: Arc::clone(store), keys }, token.lifetime()))
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}
