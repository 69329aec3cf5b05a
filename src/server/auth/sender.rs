//! The identity under which a request's failures are counted.

use std::sync::atomic::{AtomicU64, Ordering};

/// The caller that sent a request.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Sender {
    /// A keyed hash of its credential, of the user that its gateway names or, in an open proxy, of its address.
    pub(in crate::server) id: u64,
    /// Whether the proxy has no other caller. Its rate limit responses then apply to the whole fleet.
    pub(in crate::server) is_only_caller: bool,
}

/// Tracks whether all requests to an open proxy have come from one address.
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
