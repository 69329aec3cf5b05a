//! Max-min fair sharing of a bounded resource, such as body memory, between tenants.
//!
//! A single tenant can use all of it except a small headroom. When the budget is full, a new request evicts the newest
//! requests of a tenant that holds more than the new request's tenant would. Usage is compared by API key first and
//! then by user within a gateway, so a gateway cannot enlarge its share by naming more users.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

use crate::layer::parts::OffloadPermits;
use crate::poison::IgnorePoison;

/// The heaviest tenant must leave `1 / HEADROOM` of the capacity free, so that small requests from other tenants need
/// no eviction.
const HEADROOM: usize = 64;

/// The owner of a request: hashes of its API key or IP address, and of the user named by a gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::server) struct Tenant {
    pub(in crate::server) credential: u64,
    pub(in crate::server) user: u64,
}

/// Error returned when the tenant's share of the budget is exhausted.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::server) struct Full;

/// A resource with a fixed capacity that is shared fairly between tenants.
#[derive(Debug)]
pub(in crate::server) struct BodyMemory {
    capacity: usize,
    state: Mutex<State>,
    next_id: AtomicU64,
    /// Notified when a lease is dropped.
    released: Notify,
}

/// A lease's tenant and sequence number. Newer leases have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    tenant: Tenant,
    number: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The sum of `leases`. It never exceeds the capacity.
    promised: usize,
    /// The amount actually in use. It includes evicted leases until they are dropped, and excludes leases that are
    /// waiting for that. It never exceeds the capacity.
    used: usize,
    /// The leases that were not evicted.
    leases: BTreeMap<Key, Entry>,
    /// The sum of `leases` for each credential. `tenants` has the same for each tenant.
    credentials: BTreeMap<u64, usize>,
    tenants: BTreeMap<Tenant, usize>,
    turns: BTreeMap<Tenant, OffloadPermits>,
}

#[derive(Debug)]
struct Entry {
    amount: usize,
    evicted: Arc<Notify>,
}

/// One request's part of a budget. Dropping it returns the part.
#[derive(Debug)]
pub(in crate::server) struct Lease {
    budget: Arc<BodyMemory>,
    key: Key,
    used: usize,
    evicted: Arc<Notify>,
}

impl BodyMemory {
    pub(in crate::server) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, state: Mutex::default(), next_id: AtomicU64::new(0), released: Notify::new() })
    }

    /// Returns an empty lease. `evicted` is notified if the request must be aborted to free capacity for another
    /// tenant.
    pub(in crate::server) fn lease(self: &Arc<Self>, tenant: Tenant, evicted: Arc<Notify>) -> Lease {
        let key = Key { tenant, number: self.next_id.fetch_add(1, Ordering::Relaxed) };
        Lease { budget: Arc::clone(self), key, used: 0, evicted }
    }

    /// Returns the limit on concurrent blocking tasks that a tenant's requests share, or `None` if it has no lease.
    pub(in crate::server) fn turns(&self, tenant: Tenant) -> Option<OffloadPermits> {
        let mut state = self.state();
        state.tenants.contains_key(&tenant).then(|| state.turns.entry(tenant).or_default().clone())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }
}

impl Lease {
    /// Grows the lease to `amount`, capped at the capacity. Waits until any evicted requests have released their
    /// leases.
    pub(in crate::server) async fn grow_to(&mut self, amount: usize) -> Result<(), Full> {
        let budget = &*self.budget;
        let amount = amount.min(budget.capacity);
        if amount <= self.used {
            return Ok(());
        }

        // First claim the amount, which may evict other leases. Then wait until those have released their part.
        let mut is_promised = false;
        loop {
            let released = {
                let mut state = budget.state();
                // The lease has been evicted.
                if (is_promised || self.used > 0) && !state.leases.contains_key(&self.key) {
                    return Err(Full);
                }
                if !is_promised {
                    is_promised = true;
                    state.promise(self.key, Entry { amount, evicted: self.evicted.clone() }, budget.capacity)?;
                }

                if amount - self.used <= budget.capacity - state.used {
                    state.used += amount - self.used;
                    self.used = amount;
                    return Ok(());
                }
                // Created under the lock, so that no release is missed before the wait begins.
                budget.released.notified()
            };
            released.await;
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut state = self.budget.state();
        state.remove(self.key);
        state.used -= self.used;
        if !state.tenants.contains_key(&self.key.tenant) {
            state.turns.remove(&self.key.tenant);
        }

        drop(state);
        self.budget.released.notify_waiters();
    }
}

impl State {
    /// Replaces a lease's entry with a larger one, evicting other leases if needed. On error, nothing is changed.
    fn promise(&mut self, key: Key, entry: Entry, capacity: usize) -> Result<(), Full> {
        let tenant = key.tenant;
        let amount = entry.amount;
        // Entries are removed tentatively, and are put back if the new one does not fit.
        let mut removed: Vec<(Key, Entry)> = self.remove(key).map(|before| (key, before)).into_iter().collect();

        // Only the heaviest tenant must leave the headroom free.
        let mut fits = self.promised.saturating_add(amount) <= capacity - capacity / HEADROOM
            || !self.tenants.contains_key(&tenant)
            || self.victim(tenant, amount).is_some();
        while fits && amount > capacity - self.promised {
            let victim = self.victim(tenant, amount).and_then(|victim| Some((victim, self.remove(victim)?)));
            fits = victim.is_some();
            removed.extend(victim);
        }

        if !fits {
            for (key, entry) in removed {
                self.insert(key, entry);
            }
            return Err(Full);
        }

        for (_, victim) in removed.iter().filter(|(other, _)| *other != key) {
            victim.evicted.notify_one();
        }
        self.insert(key, entry);
        Ok(())
    }

    /// Picks the lease to evict: the newest one of the heaviest tenant, if that holds more than `tenant` would with
    /// `amount` added.
    fn victim(&self, tenant: Tenant, amount: usize) -> Option<Key> {
        let heaviest_user = |credential| {
            let users = Tenant { credential, user: 0 }..=Tenant { credential, user: u64::MAX };
            self.tenants.range(users).max_by_key(|(_, held)| **held)
        };
        let exceeds = |held: usize, own: Option<&usize>| held > amount.saturating_add(own.copied().unwrap_or(0));

        let (credential, held) = self.credentials.iter().max_by_key(|(_, held)| **held)?;
        // If no other credential holds enough, a user may still evict a heavier user of its own gateway.
        let (victim, _) = if exceeds(*held, self.credentials.get(&tenant.credential)) {
            heaviest_user(*credential)?
        } else {
            heaviest_user(tenant.credential).filter(|(_, held)| exceeds(**held, self.tenants.get(&tenant)))?
        };

        let leases = Key { tenant: *victim, number: 0 }..=Key { tenant: *victim, number: u64::MAX };
        self.leases.range(leases).next_back().map(|(key, _)| *key)
    }

    fn insert(&mut self, key: Key, entry: Entry) {
        self.promised += entry.amount;
        *self.credentials.entry(key.tenant.credential).or_default() += entry.amount;
        *self.tenants.entry(key.tenant).or_default() += entry.amount;
        self.leases.insert(key, entry);
    }

    fn remove(&mut self, key: Key) -> Option<Entry> {
        let entry = self.leases.remove(&key)?;
        self.promised -= entry.amount;
        subtract(&mut self.credentials, key.tenant.credential, entry.amount);
        subtract(&mut self.tenants, key.tenant, entry.amount);
        Some(entry)
    }
}

fn subtract<K: Ord>(sums: &mut BTreeMap<K, usize>, key: K, amount: usize) {
    let Some(sum) = sums.get_mut(&key) else { return };
    *sum -= amount;
    if *sum == 0 {
        sums.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use proptest::prelude::*;

    use super::*;

    fn poll<T>(future: impl Future<Output = T>) -> Poll<T> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    fn lease(budget: &Arc<BodyMemory>, credential: u64, user: u64) -> Lease {
        budget.lease(Tenant { credential, user }, Arc::default())
    }

    /// Takes leases of 10 until one is rejected or has to wait.
    fn fill(budget: &Arc<BodyMemory>, tenant: impl Fn(u64) -> (u64, u64)) -> Vec<Lease> {
        let leases = (0..).map(tenant).map(|(credential, user)| lease(budget, credential, user));
        leases.map_while(|mut lease| (poll(lease.grow_to(10)) == Poll::Ready(Ok(()))).then_some(lease)).collect()
    }

    /// Drops the evicted leases and returns their number.
    fn end_evicted(leases: &mut Vec<Lease>) -> usize {
        let before = leases.len();
        leases.retain(|lease| poll(lease.evicted.notified()).is_pending());
        before - leases.len()
    }

    #[test]
    fn one_tenant_gets_all_but_the_headroom() {
        let budget = BodyMemory::new(640);
        let mut heavy = fill(&budget, |_| (1, 0));
        assert_eq!(heavy.len(), 63);
        assert_eq!(poll(lease(&budget, 2, 0).grow_to(10)), Poll::Ready(Ok(())));
        assert_eq!(end_evicted(&mut heavy), 0);
        drop(heavy);
        assert_eq!(poll(lease(&budget, 1, 0).grow_to(640)), Poll::Ready(Ok(())));
    }

    #[test]
    fn large_request_evicts_newest_leases_of_heaviest_tenant() {
        let budget = BodyMemory::new(640);
        let mut heavy = fill(&budget, |_| (1, 0));
        assert_eq!(poll(lease(&budget, 2, 0).grow_to(400)), Poll::Ready(Err(Full)), "exceeds its fair half");
        assert_eq!(end_evicted(&mut heavy), 0);
        let mut light = lease(&budget, 2, 0);
        let mut growing = pin!(light.grow_to(100));
        assert!(poll(growing.as_mut()).is_pending());
        assert_eq!(end_evicted(&mut heavy), 9);
        assert_eq!(heavy.last().unwrap().key.number, 53);
        assert!(fill(&budget, |_| (1, 0)).is_empty(), "the freed capacity is promised to the waiting lease");
        assert_eq!(poll(growing), Poll::Ready(Ok(())));
    }

    #[test]
    fn gateway_users_split_the_gateways_share() {
        let budget = BodyMemory::new(640);
        let mut of_one_user = fill(&budget, |_| (1, 7));
        assert!(poll(lease(&budget, 1, 8).grow_to(100)).is_pending());
        assert_eq!(end_evicted(&mut of_one_user), 9);
        drop(of_one_user);
        let mut key = lease(&budget, 2, 0);
        assert_eq!(poll(key.grow_to(300)), Poll::Ready(Ok(())));
        assert_eq!(fill(&budget, |user| (1, user)).len(), 34);
        assert!(poll(key.evicted.notified()).is_pending());
    }

    proptest! {
        #[test]
        fn usage_stays_within_capacity_and_is_fully_released(
            steps in prop::collection::vec((0..8_usize, 0..3_u64, 0..2_u64, 0..700_usize, any::<bool>()), 0..60),
        ) {
            let budget = BodyMemory::new(640);
            let mut leases: Vec<Lease> = (0..8).map(|_| lease(&budget, 0, 0)).collect();
            for (at, credential, user, amount, is_new) in steps {
                if is_new {
                    leases[at] = lease(&budget, credential, user);
                }
                let _ = poll(leases[at].grow_to(amount));
                prop_assert!(leases.iter().map(|lease| lease.used).sum::<usize>() <= 640);
            }
            drop(leases);
            let state = budget.state();
            prop_assert_eq!((state.used, state.promised, state.credentials.len(), state.tenants.len()), (0, 0, 0, 0));
        }
    }
}
