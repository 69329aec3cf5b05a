//! The clients of limits on requests in flight. They follow the plan's script. At the end, one pod takes all of the
//! deployment's slots, and one caller sends sequential requests to all pods in turn. That shows any slot that was lost.
//!
//! Invariant: the oracle is consulted whenever a request starts.

mod oracle;
mod steps;

use std::collections::BTreeMap;

use quotum::{AcquireSlot, CallerSlots, Limiter, Slot, Slots};

use super::DEPLOYMENT;
use super::waker::Woken;
use crate::in_flight::Call;
use crate::scenario::Plan;

pub(super) use self::oracle::SlotOracle;

/// A scheduled action of the clients. A request is identified by its pod and its number.
#[derive(Debug)]
pub(super) enum Step {
    Request(Call),
    /// The response ends.
    End(usize, u64),
    HangUp(usize, u64),
    StartProbe,
    EndProbe,
}

/// One process's limits, and its requests by their number.
#[derive(Debug, Default)]
pub(super) struct SlotLoad {
    limits: Option<(Slots, CallerSlots)>,
    waiting: BTreeMap<u64, (Call, AcquireSlot)>,
    /// Here, `at` is when the request started.
    running: BTreeMap<u64, (Call, Slot)>,
    /// The slots that a planted bug has failed to release.
    leaked: Vec<Slot>,
    woken: Woken,
}

impl SlotLoad {
    pub(super) fn new(limiter: &Limiter, plan: &Plan) -> Self {
        let limits = plan.in_flight.as_ref().map(|script| {
            let callers = limiter.caller_slots("key", script.caller_limit).expect("the plan's limit is valid");
            (limiter.slots(DEPLOYMENT).expect("the deployment has slots"), callers)
        });
        Self { limits, ..Self::default() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty()
    }
}
