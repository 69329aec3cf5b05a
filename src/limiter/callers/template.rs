//! A template, and the handles of its callers.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::refusal::CallersError;
use super::registry::{MAX_LIMITS, Table};
use crate::limiter::shared::{Inner, Limiter};
use crate::quota::{CallerId, Key, LimitId, Quota};
use crate::wallet::Till;

/// A template: a quota for each value of some labels, as "20,000 tokens a minute for each api key".
/// See [`Limiter::callers`].
#[derive(Clone)]
pub struct Callers(pub(super) Arc<Template>);

/// Reserves for one caller. Cheap to clone; keep it where the caller's requests come often.
pub struct Caller {
    pub(super) id: CallerId,
    pub(super) of: Arc<Template>,
    /// The template with a till for each limit, once the handle is cloned or used a second time.
    kept: OnceLock<Arc<Template>>,
    is_used: AtomicBool,
}

impl Caller {
    #[inline]
    pub(super) const fn new(id: CallerId, of: Arc<Template>) -> Self {
        Self { id, of, kept: OnceLock::new(), is_used: AtomicBool::new(false) }
    }

    /// Returns the template by which a request reserves: with tills, unless it is the handle's first.
    #[inline]
    pub(super) fn for_request(&self) -> &Arc<Template> {
        if self.is_used.load(Ordering::Relaxed) {
            return self.keep();
        }
        self.is_used.store(true, Ordering::Relaxed);
        &self.of
    }

    #[inline]
    fn keep(&self) -> &Arc<Template> {
        self.kept.get_or_init(|| self.of.with(|limited| Limited { till: Some(Arc::new(Till::new())), ..limited }))
    }
}

impl Clone for Caller {
    fn clone(&self) -> Self {
        let kept = self.keep();
        Self { id: self.id, of: Arc::clone(kept), kept: Arc::clone(kept).into(), is_used: AtomicBool::new(true) }
    }
}

/// What the callers of one template share.
pub(super) struct Template {
    pub(super) inner: Arc<Inner>,
    pub(super) name: Arc<str>,
    pub(super) limits: Box<[Limited]>,
}

impl Template {
    fn with(&self, change: impl Fn(Limited) -> Limited) -> Arc<Self> {
        let limits = self.limits.iter().cloned().map(change).collect();
        Arc::new(Self { inner: Arc::clone(&self.inner), name: Arc::clone(&self.name), limits })
    }
}

/// One quota of a template, and where its accounts are.
#[derive(Clone)]
pub(super) struct Limited {
    pub(super) table: Arc<Table>,
    pub(super) quota: Quota,
    /// What each window of the table lets through.
    pub(super) amount: u64,
    /// What serves one caller's kept handle without a lock.
    pub(super) till: Option<Arc<Till>>,
}

impl Limiter {
    /// Returns the template with this name: each of its callers has these quotas, over all replicas.
    ///
    /// Replicas know a template by its name, and each quota by its unit and window. Another amount
    /// holds at once if it is higher, and else from the next window on (docs/algorithm.md section 14 has one
    /// exception); so a caller with limits of its own is one of the same template, asked for again with these. Call it
    /// before the limiter joins a cluster: else callers may be refused until the next window begins. A window longer
    /// than a minute counts from zero if no running replica has a share of it.
    ///
    /// Windows of every kind can be kept, but no long one vests, and a bucket lets half of its burst through at once.
    ///
    /// ```
    /// use quotum::{Claim, Limiter, Quota};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let limiter = Limiter::builder().build()?;
    /// let keys = limiter.callers("api key", [Quota::tokens(20_000).per_minute(), Quota::requests(30).per_minute()])?;
    /// let alice = keys.caller(["sk-alice"]); // hashed once: keep it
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
    /// Says which of the quotas cannot be kept for callers.
    pub fn callers(&self, name: &str, quotas: impl IntoIterator<Item = Quota>) -> Result<Callers, CallersError> {
        let mut quotas: Vec<Quota> = quotas.into_iter().collect();
        quotas.sort_unstable_by_key(|quota| (quota.unit(), quota.window()));
        Callers::check(name, &quotas)?;
        let limit = LimitId::of(name);
        let limits = quotas.iter().filter_map(|quota| {
            let slice = quota.for_callers()?;
            let table = self.inner.callers.table(Key { limit, quota: slice }, true)?;
            Some(Limited { table, quota: *quota, amount: slice.amount(), till: None })
        });
        let limits: Box<[Limited]> = limits.collect();
        self.with_ledger(|ledger, _| limits.iter().for_each(|limited| ledger.count_window(limited.table.key, name)));
        Ok(Callers(Arc::new(Template { inner: Arc::clone(&self.inner), name: name.into(), limits })))
    }
}

impl Callers {
    /// Says what is wrong with the quotas of a template.
    pub(crate) fn check(name: &str, quotas: &[Quota]) -> Result<(), CallersError> {
        let template = name.to_owned();
        if !(1..=MAX_LIMITS).contains(&quotas.len()) {
            return Err(CallersError::Quotas(template));
        }
        let mut tables = BTreeSet::new();
        for &quota in quotas {
            let Some(slice) = quota.for_callers() else { return Err(CallersError::Window { template, quota }) };
            if !tables.insert((slice.unit(), slice.grid())) {
                return Err(CallersError::Repeated { template, quota });
            }
        }
        Ok(())
    }

    /// Returns the same template with another amount, not zero, in its quotas of fixed windows.
    #[cfg(feature = "server")]
    pub(crate) fn of_amount(&self, amount: u64) -> Self {
        Self(self.0.with(|limited| Limited { quota: limited.quota.with_amount(amount), amount, ..limited }))
    }

    /// Has room for so many callers in each window, instead of [`DEFAULT_CALLERS`](crate::DEFAULT_CALLERS): about 200 bytes for
    /// each, and as many again for two seconds of each window.
    #[must_use]
    pub fn at_most(self, callers: usize) -> Self {
        self.0.limits.iter().for_each(|limited| limited.table.set_most(callers));
        self
    }

    /// Returns the handle of the caller with these values, in the order of the template's labels. Short values
    /// need no allocation.
    #[inline]
    pub fn caller<V: AsRef<[u8]>>(&self, values: impl IntoIterator<Item = V>) -> Caller {
        let id = name_of(&self.0.name, values);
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

/// Hashes a caller's values, each with its length: "ab" and "c" are not "a" and "bc".
fn name_of<V: AsRef<[u8]>>(template: &str, values: impl IntoIterator<Item = V>) -> CallerId {
    let mut text = Text { short: [0; SHORT], length: 0, long: None };
    text.add(template.as_bytes());
    values.into_iter().for_each(|value| text.add(value.as_ref()));
    let hash = text.hash();
    let (bits, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
    CallerId::from_bits(u128::from_be_bytes(*bits))
}

/// Text of so many bytes is put together before it is hashed: a decision by name takes 60 ns less.
const SHORT: usize = 256;

struct Text {
    short: [u8; SHORT],
    length: usize,
    /// What has hashed the text, once it is longer.
    long: Option<Box<blake3::Hasher>>,
}

impl Text {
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
    fn a_name_is_the_same_however_its_text_is_hashed() {
        for length in [0, 1, 200, 223, 224, 225, 231, 232, 233, 1_000, 5_000] {
            let values = ["x".repeat(length), "y".to_owned()];
            let mut hasher = blake3::Hasher::new();
            for part in ["key", &values[0], &values[1]] {
                hasher.update(&(part.len() as u64).to_le_bytes()).update(part.as_bytes());
            }
            let mut bits = [0; 16];
            hasher.finalize_xof().fill(&mut bits);
            assert_eq!(name_of("key", &values).bits(), u128::from_be_bytes(bits), "{length}");
        }
    }
}
