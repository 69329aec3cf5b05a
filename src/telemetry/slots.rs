//! Requests in flight under `max_parallel_requests`: their part of `/status`, and their metrics.
//!
//! Invariant: a pod without such limits reports none of this, and individual callers never get a series.

use std::num::NonZeroU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use super::scraped::{Labels, counters, gauge_value, gauges, labels};
use crate::SlotStatus;

/// The reason under which a deployment's requests without a slot are counted as rejected.
pub(super) const REASON: &str = "parallel_requests";

/// The state of one limit on requests in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SlotUsage {
    /// The number of slots for all pods together.
    pub limit: u32,
    /// Requests in flight on this pod.
    pub in_flight: u64,
    /// Requests that wait for a slot on this pod.
    pub waiting: u64,
    /// Requests in flight on all pods, as far as this pod knows.
    pub fleet_in_flight: u64,
    /// Requests that wait for a slot on all pods, as far as this pod knows.
    pub fleet_waiting: u64,
    /// Requests in flight on this pod that may be over the limit.
    pub uncovered: u64,
    /// The slots that this pod cannot use because peers are unreachable, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<NonZeroU64>,
    /// Requests that this pod has rejected for lack of a slot.
    pub refused_total: u64,
}

/// The slots of one kind of caller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CallerSlotUsage {
    /// The kind of caller, such as `key`.
    pub each: String,
    /// Whether all these limits are in `observe` mode, in which they reject nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub observed: bool,
    /// Sums over these callers. `limit` is the largest that any one of them has.
    #[serde(flatten)]
    pub usage: SlotUsage,
}

impl From<&SlotStatus> for SlotUsage {
    fn from(status: &SlotStatus) -> Self {
        let SlotStatus { limit, in_flight, waiting, fleet_in_flight, fleet_waiting, uncovered, rejected, .. } = *status;
        let unreachable = NonZeroU64::new(status.unreachable);
        Self {
            limit,
            in_flight,
            waiting,
            fleet_in_flight,
            fleet_waiting,
            uncovered,
            unreachable,
            refused_total: rejected,
        }
    }
}

/// Registers the metrics of all limits on requests in flight. Deployments' rejections are added to `refused`.
pub(super) fn register(registry: &mut Registry, slots: &[SlotStatus], refused: &Family<Labels, Counter>) {
    if slots.is_empty() {
        return;
    }

    let limit = gauges(registry, "in_flight_limit", "Requests that all pods together may have in flight");
    let in_flight = gauges(registry, "in_flight", "Requests that hold one of a deployment's slots on this pod");
    let waiting = gauges(registry, "in_flight_waiting", "Requests that are queued for a slot on this pod");
    let uncovered =
        gauges(registry, "in_flight_uncovered", "Requests in flight on this pod that may be over the limit");
    let callers = gauges(registry, "caller_in_flight", "Requests that hold a caller's slot on this pod");
    let help = "Requests that this pod rejected because their caller had no free slot";
    let callers_refused = counters(registry, "caller_in_flight_refused", help);

    for status in slots {
        let name = &*status.name;
        if status.is_per_caller {
            let set = labels(&[("each", name)]);
            callers.get_or_create(&set).set(gauge_value(status.in_flight));
            callers_refused.get_or_create(&set).inc_by(status.rejected);
        } else {
            let set = labels(&[("deployment", name)]);
            limit.get_or_create(&set).set(status.limit.into());
            in_flight.get_or_create(&set).set(gauge_value(status.in_flight));
            waiting.get_or_create(&set).set(gauge_value(status.waiting));
            uncovered.get_or_create(&set).set(gauge_value(status.uncovered));
            refused.get_or_create(&labels(&[("deployment", name), ("reason", REASON)])).inc_by(status.rejected);
        }
    }
}
