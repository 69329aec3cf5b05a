//! The limits on requests in flight that a limiter has, and their status.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::error::{MAX_PARALLEL_REQUESTS, SlotDenied};
use crate::ledger::{LimitId, Mode, SlotScope, Timestamp};
use crate::limiter::builder::ValidDeployment;
use crate::limiter::shared::{CallerSlotLimit, Core, Handle, Inner, Limiter, SlotRecord};
use crate::protocols::slots::{Key, Limit};

/// The state of a limit on requests in flight. For a per-caller limit, the counts are sums over all callers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlotStatus {
    /// The deployment's `limit_id` or id, or the name of the per-caller limit.
    pub name: Arc<str>,
    /// Whether each caller has its own slots.
    pub is_per_caller: bool,
    /// The number of slots. If callers have different numbers, this is the largest.
    pub limit: u32,
    /// The requests that have a slot on this replica.
    pub in_flight: u64,
    /// The requests that wait for a slot on this replica.
    pub waiting: u64,
    /// The requests that have a slot on any replica, as of the last gossip interval.
    pub fleet_in_flight: u64,
    /// The requests that wait for a slot on any replica.
    pub fleet_waiting: u64,
    /// The requests on this replica that may be over the limit, because it was lowered, because it is only observed, or
    /// because unreachable replicas may be using their shares.
    pub uncovered: u64,
    /// The slots that this replica cannot use because peers are unreachable.
    pub unreachable: u64,
    /// The requests that this replica has rejected since it started.
    pub rejected: u64,
}

impl Limiter {
    /// Returns the state of every limit on requests in flight: those of deployments, and then the per-caller ones.
    pub fn slot_limits(&self) -> Vec<SlotStatus> {
        let core = self.inner.lock();
        let limits = core.slot_limits.iter().filter_map(|((is_per_caller, name), record)| {
            let in_use = record.limits.iter().filter(|(_, users)| users.strong_count() > 0);
            let largest = in_use.map(|(limit, _)| *limit).max();
            let limit = record.configured.or(largest)?;

            let key = |caller| Key { limit: LimitId::of(name).bits(), caller };
            // The caller 0 is the key of a deployment's slots, and callers have all other values.
            let keys = if *is_per_caller { key(1)..=key(u64::MAX) } else { key(0)..=key(0) };
            let figures = core.ledger.slots(record.scope).figures(keys);

            Some(SlotStatus {
                name: Arc::clone(name),
                is_per_caller: *is_per_caller,
                limit,
                in_flight: figures.running,
                waiting: figures.waiting,
                fleet_in_flight: figures.fleet_running,
                fleet_waiting: figures.fleet_waiting,
                uncovered: figures.uncovered,
                unreachable: figures.unreachable,
                rejected: record.rejected,
            })
        });
        limits.collect()
    }
}

/// The limit that a slot belongs to.
#[derive(Clone)]
pub(super) enum Source {
    Deployment(Handle),
    Caller { of: Arc<CallerSlotLimit>, caller: u64, is_enforced: bool, wait: Option<Duration> },
}

impl Source {
    pub(super) fn inner(&self) -> &Inner {
        match self {
            Self::Deployment(handle) => &handle.deployment.inner,
            Self::Caller { of, .. } => &of.inner,
        }
    }

    pub(super) fn name(&self) -> &Arc<str> {
        match self {
            Self::Deployment(handle) => handle.deployment.slots.as_ref().map_or(&handle.deployment.name, |it| &it.name),
            Self::Caller { of, .. } => &of.name,
        }
    }

    pub(super) fn scope(&self) -> SlotScope {
        match self {
            Self::Deployment(handle) => handle.deployment.slots.as_ref().map_or(SlotScope::Fleet, |limit| limit.scope),
            Self::Caller { .. } => SlotScope::Fleet,
        }
    }

    /// Returns the same source with the deployment's current configuration, which may have another `limit_id`.
    pub(super) fn current(&self) -> Self {
        match self {
            Self::Deployment(handle) => Self::Deployment(handle.current().clone()),
            Self::Caller { .. } => self.clone(),
        }
    }

    pub(super) fn key(&self) -> Key {
        let caller = match self {
            Self::Deployment(_) => 0,
            Self::Caller { caller, .. } => *caller,
        };
        Key { limit: LimitId::of(self.name()).bits(), caller }
    }

    pub(super) fn limit(&self) -> Limit {
        match self {
            Self::Deployment(handle) => {
                limit_of(handle.deployment.slots.as_ref().map(|limit| limit.slots), handle.deployment.policy.mode)
            }
            Self::Caller { of, is_enforced, .. } => Limit { slots: of.limit, is_enforced: *is_enforced },
        }
    }

    /// Counts a final rejection, also for the silent peers that caused it.
    pub(super) fn count_denied(&self, denied: &SlotDenied) {
        self.count_rejection();
        self.inner().attribute_slot(denied);
    }

    pub(super) fn count_rejection(&self) {
        let key = (matches!(self, Self::Caller { .. }), Arc::clone(self.name()));
        self.inner().lock().slot_limits.entry(key).and_modify(|record| record.rejected += 1);
    }
}

fn limit_of(slots: Option<u32>, mode: Mode) -> Limit {
    Limit { slots: slots.unwrap_or(MAX_PARALLEL_REQUESTS), is_enforced: slots.is_some() && mode != Mode::Observe }
}

impl Core {
    /// Installs the limits of all deployments.
    pub(in crate::limiter) fn configure_slots(
        &mut self,
        deployments: &BTreeMap<String, ValidDeployment>,
        now: Timestamp,
    ) {
        for scope in [SlotScope::Fleet, SlotScope::Pod] {
            let key = |name: &str| Key { limit: LimitId::of(name).bits(), caller: 0 };
            let limits = deployments.values().filter_map(|valid| {
                let limit = valid.slots.as_ref().filter(|limit| limit.scope == scope)?;
                Some((key(&limit.name), limit_of(Some(limit.slots), valid.policy.mode)))
            });
            let had_limits = self.slot_limits.values().any(|record| record.scope == scope);
            if !had_limits && limits.clone().next().is_none() {
                continue;
            }

            // Deployments without such a limit are listed too, so that the protocol stops enforcing an earlier one.
            let unlimited = deployments.iter().map(|(id, valid)| {
                let name = if scope == SlotScope::Fleet { &valid.limit } else { id };
                (key(name), limit_of(None, valid.policy.mode))
            });
            self.ledger.use_slots_of(scope, now).configure(&unlimited.chain(limits).collect(), now);
        }

        for record in self.slot_limits.values_mut() {
            record.configured = None;
        }
        for limit in deployments.values().filter_map(|valid| valid.slots.as_ref()) {
            let record = self.slot_limits.entry((false, Arc::clone(&limit.name))).or_default();
            record.configured = Some(limit.slots);
            record.scope = limit.scope;
        }
        self.slot_limits.retain(|_, record| record.configured.is_some() || !record.limits.is_empty());
    }

    pub(super) fn define_caller_slots(&mut self, definition: &Arc<CallerSlotLimit>) {
        let record: &mut SlotRecord = self.slot_limits.entry((true, Arc::clone(&definition.name))).or_default();
        // Prune only when the list is full, so that many definitions take linear time in total.
        if record.limits.len() == record.limits.capacity() {
            record.limits.retain(|(_, users): &(_, Weak<_>)| users.strong_count() > 0);
            record.limits.reserve(record.limits.len());
        }
        record.limits.push((definition.limit, Arc::downgrade(definition)));
    }
}
