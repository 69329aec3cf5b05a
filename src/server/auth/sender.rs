//! The identity under which a request's failures are counted.

use std::sync::atomic::{AtomicU64, Ordering};

/// The caller that sent a request.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Sender {
    /// A keyed hash of the API key, of the user named by a gateway or, if the proxy requires no key, of the IP address.
    pub(in crate::server) id: u64,
    /// Whether this is the proxy's only caller. If so, an upstream's 429 to this caller pauses the whole fleet.
    pub(in crate::server) is_only_caller: bool,
    /// A keyed hash of the provider credential, if the request passes one on.
    pub(in crate::server) account: u64,
}

/// Tracks whether all requests to a proxy without authentication have come from one IP address.
#[derive(Debug, Default)]
pub(in crate::server) struct Addresses(AtomicU64);

impl Addresses {
    const NONE: u64 = 0;
    const SEVERAL: u64 = u64::MAX;

    /// Records an address's hash, and returns whether no other one was ever seen.
    pub(in crate::server) fn is_only(&self, hash: u64) -> bool {
        let hash = hash.clamp(Self::NONE + 1, Self::SEVERAL - 1);
        let change = |seen| match seen {
            Self::NONE => Some(hash),
            _ => (seen != hash && seen != Self::SEVERAL).then_some(Self::SEVERAL),
        };

        let (Ok(before) | Err(before)) = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, change);
        before == Self::NONE || before == hash
    }
}
