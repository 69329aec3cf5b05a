//! The API keys that callers may authenticate with.
//!
//! Invariants: only hashes of the keys are stored, and comparison time reveals nothing about a valid key.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::RwLock;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::config::Secret;
use crate::layer::parts::refusal::Refusal;
use crate::pod::operator::presented;
use crate::poison::IgnorePoison;

/// The set of accepted API keys.
pub(crate) struct Credentials {
    /// Two keyed hashes (SipHash) of each API key, 128 bits in total. The hash keys are secret, so a caller cannot
    /// construct a match or a near match.
    hashes: RwLock<Vec<[u64; 2]>>,
    keys: [RandomState; 2],
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    pub(crate) fn new(secrets: &[Secret]) -> Self {
        let keys = [RandomState::new(), RandomState::new()];
        let credentials = Self { hashes: RwLock::default(), keys };
        credentials.replace(secrets);
        credentials
    }

    /// Replaces the accepted API keys.
    pub(crate) fn replace(&self, secrets: &[Secret]) {
        let hashes = secrets.iter().map(|secret| hash(&self.keys, secret.reveal().as_bytes())).collect();
        *self.hashes.write().ignore_poison() = hashes;
    }

    /// Returns whether no API key is configured.
    pub(crate) fn is_empty(&self) -> bool {
        self.hashes.read().ignore_poison().is_empty()
    }

    /// Returns whether the request carries an accepted API key.
    pub(crate) fn accept(&self, headers: &HeaderMap) -> bool {
        presented(headers).any(|presented| self.contains(presented))
    }

    /// Returns the number of API keys.
    pub(crate) fn count(&self) -> usize {
        self.hashes.read().ignore_poison().len()
    }

    /// Returns a keyed hash of the API key with which a request was authenticated.
    pub(crate) fn caller(&self, headers: &HeaderMap) -> Option<u64> {
        // If the request has only one key, it must be the accepted one, so skip the second lookup.
        let has_one = presented(headers).nth(1).is_none();
        let accepted = presented(headers).find(|presented| has_one || self.contains(presented))?;
        Some(self.keys[0].hash_one(accepted))
    }

    /// Returns a keyed hash of any other caller identifier, such as an IP address. The hash differs between processes.
    pub(crate) fn hash(&self, value: &impl std::hash::Hash) -> u64 {
        self.keys[1].hash_one(value)
    }

    fn contains(&self, presented: &[u8]) -> bool {
        let presented = hash(&self.keys, presented);

        // Constant time: every hash is compared in full, even after a match.
        let hashes = self.hashes.read().ignore_poison();
        let found = hashes.iter().fold(0u64, |found, known| {
            let difference = (known[0] ^ presented[0]) | (known[1] ^ presented[1]);
            found | u64::from(std::hint::black_box(difference) == 0)
        });
        found != 0
    }
}

/// Returns the 401 for a missing, unknown or expired API key.
pub(in crate::server) fn invalid_key(message: impl Into<String>) -> Refusal {
    let mut refusal = Refusal::invalid(StatusCode::UNAUTHORIZED, message, None, Some("invalid_api_key"));
    refusal.headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    refusal
}

fn hash(keys: &[RandomState; 2], bytes: &[u8]) -> [u64; 2] {
    [keys[0].hash_one(bytes), keys[1].hash_one(bytes)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_read_from_bearer_and_api_key_headers() {
        let credentials = Credentials::new(&[Secret::new("one"), Secret::new("two")]);
        let with = |name: &'static str, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            credentials.accept(&headers)
        };
        assert!(with("authorization", "Bearer one"));
        assert!(with("authorization", "bearer two"));
        assert!(with("x-api-key", "two"));
        assert!(with("api-key", "two"));
        assert!(!with("authorization", "Bearer on"));
        assert!(!with("authorization", "Basic one"));
        assert!(!with("authorization", "one"));
        assert!(!credentials.accept(&HeaderMap::new()));
    }
}
