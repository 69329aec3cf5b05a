//! Definitions of per-caller limits, and handles for individual callers.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::refusal::CallersError;
use super::registry::{DEFAULT_CALLERS, MAX_LIMITS, Table};
use crate::ledger::LongQuota;
use crate::limiter::shared::{Inner, Limiter};
use crate::quota::{CallerId, Key, LimitId, Quota, Timestamp, Window};
use crate::wallet::CallerWallet;

/// A per-caller limit, such as "20,000 tokens per minute for each API key". Create one with [`Limiter::callers`].
#[derive(Clone)]
pub struct Callers(pub(super) Arc<CallerLimit>);

/// A handle for reserving quota for one caller. It is cheap to clone. Reuse it for frequent callers, because a reused
/// handle has a lock-free fast path.
pub struct Caller {
    pub(super) id: CallerId,
    pub(super) of: Arc<CallerLimit>,
    /// A copy of the limit with a caller wallet for each quota. It is created when the handle is cloned or used again.
    with_wallets: OnceLock<Arc<CallerLimit>>,
    is_used: AtomicBool,
}

impl Caller {
    /// Counts a final rejection for the silent peers that caused it, if any did.
    #[cfg(feature = "tower")]
    pub(crate) fn attribute(&self, denied: &crate::quota::Denied, claim: crate::quota::Claim) {
        self.of.inner.attribute(denied, claim.amount(denied.by().unit()));
    }

    #[inline]
    pub(super) const fn new(id: CallerId, of: Arc<CallerLimit>) -> Self {
        Self { id, of, with_wallets: OnceLock::new(), is_used: AtomicBool::new(false) }
    }

    /// Returns the limit to reserve from. It has caller wallets from the handle's second request on.
    #[inline]
    pub(super) fn for_request(&self) -> &Arc<CallerLimit> {
        // Wallets must be allocated, which would be wasted on a handle that serves only one request.
        if self.is_used.load(Ordering::Relaxed) {
            return self.ensure_wallets();
        }
        self.is_used.store(true, Ordering::Relaxed);
        &self.of
    }

    #[inline]
    fn ensure_wallets(&self) -> &Arc<CallerLimit> {
        self.with_wallets.get_or_init(|| {
            self.of.with(|limited| CallerQuota {
                wallet: limited.table().map(|_| Arc::new(CallerWallet::new())),
                ..limited
            })
        })
    }
}

impl Clone for Caller {
    fn clone(&self) -> Self {
        // All clones must share the same wallets, because an account fills only one.
        let kept = self.ensure_wallets();
        Self {
            id: self.id,
            of: Arc::clone(kept),
            with_wallets: Arc::clone(kept).into(),
            is_used: AtomicBool::new(true),
        }
    }
}

/// The definition of a per-caller limit, shared by its callers.
pub(super) struct CallerLimit {
    pub(super) inner: Arc<Inner>,
    pub(super) name: Arc<str>,
    pub(super) limits: Box<[CallerQuota]>,
}

impl CallerLimit {
    fn with(&self, change: impl Fn(CallerQuota) -> CallerQuota) -> Arc<Self> {
        let limits = self.limits.iter().cloned().map(change).collect();
        Arc::new(Self { inner: Arc::clone(&self.inner), name: Arc::clone(&self.name), limits })
    }
}

/// One quota of a per-caller limit.
#[derive(Clone)]
pub(super) struct CallerQuota {
    pub(super) accounts: Accounts,
    pub(super) quota: Quota,
    /// The amount allowed in each of the windows in which the quota is counted.
    pub(super) amount: u64,
    /// The lock-free wallet of one caller's reused handle.
    pub(super) wallet: Option<Arc<CallerWallet>>,
}

/// Where a quota's accounts are kept, which depends on the length of its windows.
#[derive(Clone)]
pub(super) enum Accounts {
    Short(Arc<Table>),
    Long(LongQuota),
}

impl CallerQuota {
    /// Returns the table of a quota whose windows last a minute or less.
    pub(super) const fn table(&self) -> Option<&Arc<Table>> {
        match &self.accounts {
            Accounts::Short(table) => Some(table),
            Accounts::Long(_) => None,
        }
    }

    /// Returns the window in which usage at this time is counted.
    pub(super) fn window_at(&self, at: Timestamp) -> Window {
        match &self.accounts {
            Accounts::Short(table) => table.grid.window_at(at),
            Accounts::Long(quota) => quota.slice().window_at(at),
        }
    }
}

impl Limiter {
    /// Defines a per-caller limit. Each caller gets its own copy of `quotas`, enforced across all replicas.
    ///
    /// Replicas identify the limit by `name`, and each quota by its unit and window. You can call this again with
    /// different amounts, for example to give one caller a custom limit. A higher amount applies immediately. A lower
    /// one applies immediately in a window longer than a minute, and otherwise from the next window
    /// (docs/internals/algorithm.md section 14 has one exception).
    ///
    /// Call this before the limiter joins a cluster. Otherwise callers may be rejected until the next short window
    /// starts.
    ///
    /// The usage of a window longer than a minute is copied to all replicas, and stored if there is a
    /// [state directory](crate::Builder::state_dir). So it survives as long as one replica or its directory does.
    ///
    /// All window kinds are supported. However, long windows are not released gradually, and a bucket admits only half
    /// of its burst at a time.
    ///
    /// ```
    /// use quotum::{Claim, Limiter, Quota};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let limiter = Limiter::builder().build()?;
    /// let keys = limiter.callers("api key", [Quota::tokens(20_000).per_minute(), Quota::requests(30).per_minute()])?;
    /// let alice = keys.caller(["sk-alice"]); // reuse the handle to avoid hashing again
    ///
    /// let mut permit = alice.try_acquire(Claim::tokens(1_200))?;
    /// permit.start();
    /// permit.settle(870);
    /// assert_eq!(alice.standings()[0].remaining(), 19_130);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an error if the quotas are not valid for a per-caller limit.
    pub fn callers(&self, name: &str, quotas: impl IntoIterator<Item = Quota>) -> Result<Callers, CallersError> {
        let mut quotas: Vec<Quota> = quotas.into_iter().collect();
        // Long quotas whose windows coincide are numbered in this order, which must be the same on all replicas.
        quotas.sort_unstable_by_key(|quota| (quota.unit(), quota.window(), quota.kind()));
        Callers::check(name, &quotas)?;

        let limit = LimitId::of(name);
        // A slice is the fixed window in which a quota is counted. `check` has verified that each quota has one.
        let slices: Vec<Quota> = quotas.iter().filter_map(|quota| quota.for_callers()).collect();
        let limits = quotas.iter().zip(&slices).enumerate().filter_map(|(index, (quota, slice))| {
            let accounts = match LongQuota::new(limit, *slice, &slices[..index]) {
                Some(long) => Accounts::Long(long),
                None => Accounts::Short(self.inner.callers.table(Key { limit, quota: *slice }, true)?),
            };
            Some(CallerQuota { accounts, quota: *quota, amount: slice.amount(), wallet: None })
        });
        let limits: Box<[CallerQuota]> = limits.collect();

        self.with_ledger(|ledger, now| {
            for limited in &limits {
                match &limited.accounts {
                    Accounts::Short(table) => ledger.register_caller_windows(table.key),
                    Accounts::Long(long) => ledger.define_long_quota(*long, name, DEFAULT_CALLERS, now),
                }
            }
        });

        Ok(Callers(Arc::new(CallerLimit { inner: Arc::clone(&self.inner), name: name.into(), limits })))
    }
}

impl Callers {
    /// Returns the name that the limit or the budgets were defined with.
    #[cfg(feature = "tower")]
    pub(crate) fn name(&self) -> &str {
        crate::quota::split_name(&self.0.name).0
    }

    /// Returns this limit with only the quotas that `keep` accepts, or `None` if there are none. They keep their
    /// accounts, which a new definition would not guarantee for quotas whose windows coincide.
    #[cfg(feature = "server")]
    pub(crate) fn subset(&self, keep: impl Fn(Quota) -> bool) -> Option<Self> {
        let limits: Box<[_]> = self.0.limits.iter().filter(|limited| keep(limited.quota)).cloned().collect();
        if limits.is_empty() {
            return None;
        }

        let inner = Arc::clone(&self.0.inner);
        let name = Arc::clone(&self.0.name);
        Some(Self(Arc::new(CallerLimit { inner, name, limits })))
    }

    /// Validates the quotas of a per-caller limit.
    pub(crate) fn check(name: &str, quotas: &[Quota]) -> Result<(), CallersError> {
        let template = name.to_owned();
        if !(1..=MAX_LIMITS).contains(&quotas.len()) {
            return Err(CallersError::Quotas(template));
        }

        // Each quota is counted in fixed windows, its slices. Two with the same unit and slices would share one
        // account.
        let mut tables = BTreeSet::new();
        for &quota in quotas {
            let Some(slice) = quota.for_callers() else { return Err(CallersError::Window { template, quota }) };
            if !tables.insert((slice.unit(), slice.grid(), slice.window())) {
                return Err(CallersError::Repeated { template, quota });
            }
        }
        Ok(())
    }

    /// Returns the same limit with a different amount. The amount must not be zero, and the quotas must have fixed
    /// windows.
    #[cfg(feature = "server")]
    pub(crate) fn of_amount(&self, amount: u64) -> Self {
        Self(self.0.with(|limited| CallerQuota { quota: limited.quota.with_amount(amount), amount, ..limited }))
    }

    /// Bounds the memory for callers: at least this many are tracked per window, and often several times as many. The
    /// default is [`DEFAULT_CALLERS`]. Each takes about 200 bytes, and twice that for two seconds of each window.
    #[must_use]
    pub fn at_most(self, callers: usize) -> Self {
        for limited in &self.0.limits {
            match &limited.accounts {
                Accounts::Short(table) => table.set_max_callers(callers),
                Accounts::Long(long) => {
                    self.0.inner.lock().ledger.usage_mut().set_max_callers(long.limit.bits(), callers)
                }
            }
        }
        self
    }

    /// Returns the handle of the caller that these label values identify. Always pass them in the same order. Short
    /// values need no allocation.
    #[inline]
    pub fn caller<V: AsRef<[u8]>>(&self, values: impl IntoIterator<Item = V>) -> Caller {
        let id = caller_id(&self.0.name, values);
        Caller::new(id, Arc::clone(&self.0))
    }
}

impl fmt::Debug for Callers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Callers").field("name", &self.0.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").field("of", &self.of.name).finish_non_exhaustive()
    }
}

/// Hashes a caller's values into its id. Each value is length-prefixed, so `["ab", "c"]` differs from `["a", "bc"]`.
pub(in crate::limiter) fn caller_id<V: AsRef<[u8]>>(template: &str, values: impl IntoIterator<Item = V>) -> CallerId {
    let mut text = IdHasher { short: [0; SHORT], length: 0, long: None };
    text.add(template.as_bytes());
    for value in values {
        text.add(value.as_ref());
    }

    // The id is the first 128 bits of the hash. `usage.log` stores it, so it must not change between releases.
    let hash = text.hash();
    let (bits, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    CallerId::from_bits(u128::from_be_bytes(*bits))
}

/// Input up to this many bytes is buffered and hashed in one call, which saves 60 ns per caller lookup.
const SHORT: usize = 256;

struct IdHasher {
    short: [u8; SHORT],
    length: usize,
    /// The incremental hasher, used once the input outgrows `short`.
    long: Option<Box<blake3::Hasher>>,
}

impl IdHasher {
    /// Appends a value after its length: to the buffer while it fits, and from then on to the incremental hasher.
    #[inline]
    fn add(&mut self, part: &[u8]) {
        let length = (part.len() as u64).to_le_bytes();
        let end = self.length + length.len() + part.len();
        if let (None, Some(free)) = (&self.long, self.short.get_mut(self.length..end)) {
            free[..length.len()].copy_from_slice(&length);
            free[length.len()..].copy_from_slice(part);
            self.length = end;
        } else {
            self.long().update(&length).update(part);
        }
    }

    #[cold]
    fn long(&mut self) -> &mut blake3::Hasher {
        self.long.get_or_insert_with(|| {
            let mut hasher = Box::new(blake3::Hasher::new());
            hasher.update(&self.short[..self.length]);
            hasher
        })
    }

    #[inline]
    fn hash(&self) -> blake3::Hash {
        self.long.as_ref().map_or_else(|| blake3::hash(&self.short[..self.length]), |long| long.finalize())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_and_incremental_hashing_give_the_same_id() {
        for length in [0, 1, 200, 223, 224, 225, 231, 232, 233, 1_000, 5_000] {
            let values = ["x".repeat(length), "y".to_owned()];
            let mut hasher = blake3::Hasher::new();
            for part in ["key", &values[0], &values[1]] {
                hasher.update(&(part.len() as u64).to_le_bytes()).update(part.as_bytes());
            }
            let mut bits = [0; 16];
            hasher.finalize_xof().fill(&mut bits);
            assert_eq!(caller_id("key", &values).bits(), u128::from_be_bytes(bits), "{length}");
        }
    }
}
