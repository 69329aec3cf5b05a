//! Checks of the open requests against the oracle.

use std::ops::Range;

use super::{LONG_OUTAGE, RECOVERY, outage};
use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::fleet::replica::Process;
use crate::fleet::world::World;
use crate::in_flight::{CALLERS, Call};
use crate::scenario::Promise;

/// A request may overtake one on another pod that arrived up to this much earlier.
const ORDER_TOLERANCE: Micros = 500_000;

/// How long after an outage has changed its shape all replicas have forgotten the peers that they have lost.
const SETTLING: Micros = 7_000_000;

/// How long an excess may go unreported: until the cut-off replicas have noticed the outage.
const REPORT_WITHIN: Micros = 2_500_000;

impl World {
    /// Returns the requests that are open, of one caller or of the deployment.
    pub(in crate::fleet) fn running(&self, caller: Option<usize>) -> impl Iterator<Item = &Call> {
        let processes = self.replicas.iter().filter_map(|replica| replica.process.as_ref());
        let calls = processes.flat_map(|process| process.slot_load.running.values().map(|(call, _)| call));
        calls.filter(move |call| call.caller == caller)
    }

    pub(in crate::fleet) fn limit_of(&self, caller: Option<usize>) -> usize {
        let Some(script) = &self.plan.in_flight else { return 0 };
        let limit = if caller.is_some() { script.caller_limit } else { script.limit };
        limit as usize
    }

    /// Checks the limit and the order of the queue, after a request has started.
    pub(in crate::fleet) fn check_start(&mut self, replica: usize, call: Call) {
        let running = self.running(call.caller).count();
        let limit = self.limit_of(call.caller);
        if call.caller.is_none() {
            // The slot time up to now was used without this request.
            self.add_slot_time(running - 1);
        }

        if running == limit {
            self.reach("slots: all were in use");
        } else if running > limit && running <= limit.saturating_add(self.allowed_excess(call.caller)) {
            self.reach("slots: over the limit in a long outage");
        } else if running > limit && self.plan.promise == Promise::Zero {
            self.oracle.violated(self.at, "requests in flight are within the limit", || {
                format!("replica {replica} starts {call:?} as number {running} of {limit}")
            });
        }

        // Without faults, only a request that waits for its peers' replies can be overtaken, and only briefly.
        let is_earlier = |other: &Call| other.caller == call.caller && other.at + ORDER_TOLERANCE < call.at;
        let processes = self.replicas.iter().filter_map(|replica| replica.process.as_ref());
        let waiting = processes.flat_map(|process| process.slot_load.waiting.values());
        // A request is not overtaken if a slot is left for it, even though its pod has yet to learn that.
        let overtaken = waiting.filter(|(other, _)| is_earlier(other)).nth(limit.saturating_sub(running));
        if self.plan.faults.is_empty()
            && let Some((other, _)) = overtaken
            && other.at > 2 * RECOVERY
        {
            let detail = format!("{call:?} starts before {other:?}");
            self.oracle.violated(self.at, "the oldest request gets the next slot", || detail);
        }
    }

    /// Returns by how many requests a long outage may exceed a limit now: what pods were already running beyond their
    /// shares when it took its present shape.
    fn allowed_excess(&self, caller: Option<usize>) -> usize {
        let Some(period) = self.slot_oracle.outages.iter().find(|outage| outage.contains(&self.at)) else { return 0 };
        let began = period.start - LONG_OUTAGE;
        let pods = self.by_addr.len();

        let changed = |scheduled: &Scheduled| {
            let period = outage(scheduled).filter(|period| period.start <= self.at)?;
            let is_steady =
                matches!(scheduled.fault, Fault::Split { .. } | Fault::Flap { period: 0, .. } | Fault::OneWay { .. });
            Some(if is_steady && self.at < period.end { period.start } else { period.end })
        };
        let changed = self.plan.faults.iter().filter_map(changed).max().unwrap_or(0);
        let shaped = changed + if changed == began { RECOVERY } else { SETTLING };

        let beyond_share = |process: &Process| {
            let running = process.slot_load.running.values().filter(|(call, _)| call.caller == caller);
            if self.has_churned_in(period) {
                running.count().min(self.limit_of(caller))
            } else {
                running.filter(|(call, _)| call.at < shaped).count().saturating_sub(self.limit_of(caller) / pods)
            }
        };
        self.replicas.iter().filter_map(|replica| replica.process.as_ref()).map(beyond_share).sum()
    }

    /// Returns whether pods came or went around an outage. Its sides then count different members, and each may lead.
    fn has_churned_in(&self, outage: &Range<Micros>) -> bool {
        let began = outage.start - LONG_OUTAGE;
        let mut events =
            self.replicas.iter().flat_map(|replica| [Some(replica.born), replica.leaving, replica.died]).flatten();
        events.any(|at| at + if at < RECOVERY / 2 { RECOVERY } else { SETTLING } > began && at < outage.end)
    }

    /// Checks that the replicas report at least the excess as uncovered.
    pub(in crate::fleet) fn observe_slots(&mut self) {
        if self.plan.in_flight.is_none() || self.plan.promise != Promise::Zero {
            return;
        }
        for is_per_caller in [false, true] {
            let keys = if is_per_caller { (0..CALLERS).map(Some).collect() } else { vec![None] };
            let excess: usize =
                keys.iter().map(|key| self.running(*key).count().saturating_sub(self.limit_of(*key))).sum();
            let reported = if excess > 0 { self.reported_excess(is_per_caller) } else { 0 };

            let mut outages = self.slot_oracle.outages.iter().filter(|outage| outage.contains(&self.at));
            if reported >= excess as u64 || outages.any(|outage| self.has_churned_in(outage)) {
                self.slot_oracle.unreported_since.remove(&is_per_caller);
                continue;
            }

            let since = *self.slot_oracle.unreported_since.entry(is_per_caller).or_insert(self.at);
            if since + REPORT_WITHIN < self.at {
                self.oracle.violated(self.at, "an excess of requests in flight is reported", || {
                    format!("{excess} requests are over the limit, and {reported} are reported as uncovered")
                });
            }
        }
    }

    /// Returns how many requests the replicas report as uncovered, under the callers' limits or the deployment's.
    fn reported_excess(&self, is_per_caller: bool) -> u64 {
        let processes = self.replicas.iter().filter_map(|replica| replica.process.as_ref());
        let limits = processes.flat_map(|process| process.limiter.slot_limits());
        limits.filter(|limit| limit.is_per_caller == is_per_caller).map(|limit| limit.uncovered).sum()
    }

    /// Adds the deployment's slot time up to now. Call it before a request ends.
    pub(in crate::fleet) fn measure_slots(&mut self) {
        self.add_slot_time(self.running(None).count());
    }

    fn add_slot_time(&mut self, running: usize) {
        let Some(period) = self.plan.in_flight.as_ref().and_then(|script| script.measured.as_ref()) else { return };

        let from = self.slot_oracle.measured_until.max(period.start);
        let to = self.at.min(period.end);
        self.slot_oracle.busy += to.saturating_sub(from) * running as Micros;
        self.slot_oracle.measured_until = self.at;
    }

    /// Returns the fraction of the deployment's slot time that was used, if the plan measures it.
    pub(in crate::fleet) fn slot_efficiency(&mut self) -> Option<f64> {
        self.measure_slots();
        let script = self.plan.in_flight.as_ref()?;
        let period = script.measured.as_ref()?;
        Some(self.slot_oracle.busy as f64 / ((period.end - period.start) * Micros::from(script.limit)) as f64)
    }
}
