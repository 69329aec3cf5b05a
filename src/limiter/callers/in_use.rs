//! The callers that may have usage, for lists of the fullest accounts.

use std::collections::BTreeSet;

use super::registry::lock;
use super::template::caller_id;
use crate::limiter::shared::Limiter;
use crate::quota::{CallerId, LimitId};

/// The hashes of one limit's callers that have an account on this replica, and of all debtors.
pub(crate) struct CallersInUse {
    name: String,
    ids: BTreeSet<CallerId>,
}

impl Limiter {
    /// Collects the callers of the limit `name` from its long windows and its current short ones, and all debtors.
    pub(crate) fn callers_in_use(&self, name: &str) -> CallersInUse {
        let inner = &self.inner;
        let limit = LimitId::of(name);

        let long = Vec::from_iter(inner.lock().ledger.usage().callers_of(limit.bits()));
        let long = long.into_iter().map(|[high, low]| CallerId::from_bits(u128::from(high) << 64 | u128::from(low)));
        let debtors = inner.read_debts(|debts| Vec::from_iter(debts.callers()));
        let mut ids: BTreeSet<CallerId> = long.chain(debtors).collect();

        for table in inner.callers.all().iter().filter(|table| table.key.limit == limit) {
            let start = table.grid.window_at(inner.now_for_callers()).start();
            ids.extend(table.shards.iter().flat_map(|shard| lock(shard).accounts.callers_in(start)));
        }

        CallersInUse { name: name.to_owned(), ids }
    }
}

impl CallersInUse {
    /// Removes the caller with these label values, and returns whether it was among them.
    pub(crate) fn remove(&mut self, values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> bool {
        self.ids.remove(&caller_id(&self.name, values))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}
