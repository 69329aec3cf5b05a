//! Requests of callers with short windows, and their checks.

use std::task::{Context, Poll, Waker};

use quotum::{Claim, Unit};

use super::{CALLERS, CallerLoad, FREQUENT_CALLERS, STICKY_CALLERS};
use crate::fleet::world::World;

/// Maximum number of waiting and admitted caller requests at one replica.
const MAX_IN_FLIGHT: usize = 40;

impl World {
    /// Runs one tick of a replica's callers: settles finished requests, starts new ones and polls the waiting ones.
    pub(in crate::fleet) fn serve_callers(&mut self, replica: usize) {
        self.set_clock(replica);
        let serves = self.replicas[replica].serves();
        let slot = self.replicas[replica].slot;
        let Some(process) = &mut self.replicas[replica].process else { return };
        let CallerLoad { callers, waiting: asking, held } = &mut process.caller_load;
        if callers.is_empty() {
            return;
        }
        let (at, rng, reserved) = (self.at, &mut self.reserved.rng, &mut self.reserved.sums);
        let mut reached = Vec::new();
        while let Some(index) = held.iter().position(|(_, _, ends)| *ends <= at) {
            let (caller, mut permit, _) = held.swap_remove(index);
            let claim = permit.claim();
            let used = Claim::tokens(rng.below(claim.amount(Unit::Tokens) + 1));
            let actual = match rng.below(8) {
                0 => Claim::tokens(0).with(Unit::Requests, 0),
                1 => claim,
                _ => used,
            };
            for (quota, start) in permit.charged() {
                let (unit, was) = (quota.unit(), claim.amount(quota.unit()));
                *reserved.entry((caller, quota, start)).or_default() -= was - actual.amount(unit);
            }
            permit.start();
            if actual != claim {
                permit.settle_claim(actual);
            }
        }
        for _ in 0..if serves { rng.below(4) } else { 0 } {
            let of = if rng.chance(0.7) { FREQUENT_CALLERS } else { CALLERS };
            // Sticky callers always use the same replica. They test that it requests their next window's quota in
            // advance.
            let caller = if rng.chance(0.2) { CALLERS + slot % STICKY_CALLERS } else { rng.index(of) };
            let limit = callers[caller].quotas().map(|quota| quota.amount()).max().unwrap_or(1);
            let part = rng.pick(&[1, 3, 10, 30]);
            let claim = Claim::tokens(rng.between(1, (limit / part).max(1)));
            let asked = callers[caller].clone();
            if held.len() + asking.len() < MAX_IN_FLIGHT {
                asking.push((caller, Box::pin(async move { asked.acquire(claim).await })));
            }
        }
        let mut over = None;
        let mut context = Context::from_waker(Waker::noop());
        asking.retain_mut(|(caller, future)| {
            let Poll::Ready(result) = future.as_mut().poll(&mut context) else {
                reached.push("a caller waits for its rights");
                return true;
            };
            let Ok(permit) = result else { return false };
            for (quota, start) in permit.charged() {
                let sum = reserved.entry((*caller, quota, start)).or_default();
                *sum += permit.claim().amount(quota.unit());
                let peak = self.reserved.peaks.entry((*caller, quota, start)).or_default();
                *peak = (*peak).max(*sum);
                if *sum > quota.amount() + self.plan.losses.extra_halves * quota.amount().div_ceil(2) {
                    over = Some(format!("caller {caller}: {sum} reserved of {quota} in the window from {start:?}"));
                }
            }
            held.push((*caller, permit, at + rng.between(1_000, 4_000_000)));
            false
        });
        reached.into_iter().for_each(|what| self.reach(what));
        if let Some(text) = over {
            self.oracle.violated(at, "never more than a caller's limit", || text);
        }
    }
}
