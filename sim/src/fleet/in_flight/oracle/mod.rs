//! Checks limits on requests in flight from the outside, by counting the requests that clients have open.
//!
//! Invariant: an excess is excused only by the plan's faults, never by what a replica believes.

mod steps;

use std::collections::BTreeMap;
use std::ops::Range;

use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::scenario::Plan;

/// The shortest outage after which replicas may go over a limit. They wait for 5 s, but the check of reachability adds
/// to an outage at both ends.
const LONG_OUTAGE: Micros = 4_000_000;

/// How long replicas may take to get in contact again after an outage.
const RECOVERY: Micros = 2_000_000;

#[derive(Debug, Default)]
pub(in crate::fleet) struct SlotOracle {
    requests: u64,
    pub(super) is_probing: bool,
    /// The periods in which a request may start although that exceeds the limit.
    pub(super) outages: Vec<Range<Micros>>,
    /// Since when the replicas report less than the excess, for the deployment (`false`) and for callers.
    unreported_since: BTreeMap<bool, Micros>,
    /// The time up to which `busy` has been summed, and the slot time used in the measured period.
    measured_until: Micros,
    busy: Micros,
}

impl SlotOracle {
    pub(in crate::fleet) fn new(plan: &Plan) -> Self {
        let mut periods: Vec<Range<Micros>> = plan.faults.iter().filter_map(outage).collect();
        periods.sort_by_key(|period| period.start);

        // Outages with less than `RECOVERY` in between act like one.
        periods.dedup_by(|next, earlier| {
            let joins = next.start <= earlier.end + RECOVERY;
            if joins {
                earlier.end = earlier.end.max(next.end);
            }
            joins
        });

        let long = periods.into_iter().filter(|period| period.end - period.start >= LONG_OUTAGE);
        Self {
            outages: long.map(|period| period.start + LONG_OUTAGE..period.end + RECOVERY).collect(),
            ..Self::default()
        }
    }

    pub(super) const fn next_number(&mut self) -> u64 {
        self.requests += 1;
        self.requests
    }
}

/// Returns the period in which a fault can make a running replica seem unreachable.
fn outage(scheduled: &Scheduled) -> Option<Range<Micros>> {
    let Scheduled { at, until, .. } = *scheduled;
    match scheduled.fault {
        Fault::OneWay { .. } | Fault::Split { .. } | Fault::Flap { .. } | Fault::Pause { .. } => Some(at..until),
        Fault::Loss(probability) if probability > 0.3 => Some(at..until),
        Fault::Delay(by) | Fault::Reorder(by) | Fault::Slow { by, .. } if by > 200_000 => Some(at..until + by),
        Fault::ClockStep { ms, .. } => Some(at.saturating_sub(ms.unsigned_abs() * 1_000)..at),
        _ => None,
    }
}
