//! Exhaustive check of short reconfiguration sequences, on the production limiter.
//!
//! Each step sets the limit to six per minute, sets it to six per 20 s, removes it, or lets time pass. After each step,
//! callers take all they can through the current handle and any retained ones. No 20 s window may admit more than six,
//! and neither may a minute in which only the per-minute limit was in force.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quotum::{Builder, Claim, Clock, Limiter, Policy, Quota, Timestamp};

const LIMIT: u64 = 6;
const START_MS: u64 = 1_000 * 60_000;

/// Number of steps in a sequence.
const STEPS: u32 = 7;

/// Duration of a step in which time passes. It is deliberately not a divisor of 20 s.
const PASSES_MS: u64 = 13_000;

#[derive(Clone, Debug, Default)]
struct ManualClock(Arc<AtomicU64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

fn every(seconds: u64) -> Quota {
    Quota::tokens(LIMIT).per(Duration::from_secs(seconds))
}

fn configured(quota: Option<Quota>) -> Builder {
    let policy = Policy { edge: Duration::ZERO, ..Policy::default() };
    quota.into_iter().fold(Limiter::builder(), |builder, quota| builder.deployment_with("a", [quota], policy.clone()))
}

/// Runs one sequence of reconfigurations and checks the limit. Each base-4 digit of `history` selects one step's
/// action.
fn run_history(history: u32) {
    let clock = ManualClock::default();
    clock.0.store(START_MS + 1_000, Ordering::Relaxed);
    let mut limiter = configured(Some(every(60))).clock(clock.clone()).seed(1).build().expect("valid");
    let mut handles = vec![limiter.handle("a").expect("configured")];
    let mut taken: BTreeMap<u64, u64> = BTreeMap::new();
    let mut short = Vec::new();
    for step in 0..=STEPS {
        let now_ms = clock.now().unix_ms();
        for handle in &handles {
            if handle.quotas().any(|quota| quota == every(20)) {
                short.push(now_ms);
            }
            while let Ok(mut permit) = handle.try_acquire(Claim::tokens(1)) {
                permit.start();
                *taken.entry(now_ms).or_default() += 1;
                assert!(taken[&now_ms] <= LIMIT, "history {history}: no limit was enforced in step {step}");
            }
        }
        let change = match history / 4u32.pow(step) % 4 {
            0 => Some(Some(every(60))),
            1 => Some(Some(every(20))),
            2 => Some(None),
            _ => None,
        };
        clock.0.store(now_ms + if change.is_some() { 100 } else { PASSES_MS }, Ordering::Relaxed);
        if let Some(quota) = change {
            limiter = limiter.reconfigure(configured(quota)).expect("valid");
            // When the deployment is removed, callers keep using their old handles to it in odd steps, and drop them in
            // even ones.
            if quota.is_some() || step % 2 == 0 {
                handles.clear();
            }
            handles.extend(limiter.handle("a").ok());
        }
        limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
    }
    for (length_ms, most) in [(20_000, LIMIT), (60_000, LIMIT)] {
        for start in (START_MS..START_MS + 120_000).step_by(length_ms as usize) {
            let window = start..start + length_ms;
            let sum: u64 = taken.range(window.clone()).map(|(_, sum)| sum).sum();
            let is_short = length_ms == 60_000 && short.iter().any(|at| window.contains(at));
            let most = if is_short { 3 * most } else { most };
            assert!(sum <= most, "history {history}: {sum} of {most} within {length_ms} ms from {start}: {taken:?}");
        }
    }
}

#[test]
fn reconfiguration_never_allocates_a_period_twice() {
    (0..4u32.pow(STEPS)).for_each(run_history);
}
