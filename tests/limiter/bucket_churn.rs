//! Restarts, rollouts, reloads and replayed messages never overdraw a provider's token bucket.

use std::sync::Arc;

use quotum::ledger::{Directory, FirstWindow, OnSilence, RosterSettings};
use quotum::{Claim, Quota};

use crate::fleet::requests::Rng;
use crate::fleet::{Fleet, address, poll};
use crate::size::size;
use crate::state::Folder;

/// The largest bucket. It refills by one token in each millisecond.
const BURST: u64 = 60_000;

fn bucket(amount: u64) -> Quota {
    Quota::tokens(amount).per_minute().bucket(amount)
}

/// Returns the most that was missing from the provider's bucket, and the total usage.
fn run(seed: u64, first_window: FirstWindow, has_state: bool) -> (u64, u64) {
    let mut rng = Rng(seed);
    let mut below = |end: u64| rng.between(0.0, end as f64) as u64;
    let (mut fleet, slots) = (Fleet::new(bucket(BURST), 600_000 + below(8_000)), 1 + below(3) as usize);
    let folder = Folder::new();
    fleet.state = has_state.then(|| folder.0.clone());
    let start = |fleet: &mut Fleet, slot| {
        let settings = RosterSettings { first_window, on_silence: OnSilence::Closed, ..RosterSettings::default() };
        let pod = fleet.start(slot, Directory::Static, settings);
        fleet.list(pod, &Vec::from_iter((0..slots).map(address)));
        pod
    };
    let mut live = Vec::from_iter((0..slots).map(|slot| start(&mut fleet, slot)));
    let (mut usage, mut permits, changes_amount) = (Vec::new(), Vec::new(), below(2) == 0);
    for _ in 0..80 {
        let slot = below(slots as u64) as usize;
        let (pod, handle) = (live[slot], fleet.pods[live[slot]].handle.clone());
        match below(16) {
            0..=3 => fleet.run(below(30) as usize),
            4 => fleet.pass(below(60_000)),
            5 | 6 => usage.push((fleet.now_ms, fleet.drain_all(100))),
            7 => {
                _ = poll(&mut handle.acquire(Claim::tokens(1 + below(40_000))), &Arc::default())
                    .map_ok(|it| it.settle(0))
            }
            8 => {
                let amount = 1 + below(10_000);
                let Ok(permit) = handle.try_acquire(Claim::tokens(amount)) else { continue };
                permits.push((usage.len(), permit.into_owned()));
                usage.push((fleet.now_ms, amount));
            }
            9 => {
                let Some((index, permit)) = permits.pop() else { continue };
                usage[index].1 = below(usage[index].1);
                permit.settle(usage[index].1);
            }
            10 if changes_amount => {
                fleet.quota = bucket(BURST >> below(2));
                fleet.reload(pod, [fleet.quota]);
            }
            10 | 11 => fleet.sent.clone().iter().rev().take(300).for_each(|packet| fleet.force(packet)),
            12 => fleet.cut = (0..below(2)).map(|_| (pod, live[below(slots as u64) as usize])).collect(),
            kind => {
                if kind > 13 {
                    fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.leave(now));
                    fleet.run(below(5) as usize);
                    fleet.pods[pod].limiter.with_ledger(|ledger, _| ledger.close_state());
                }
                fleet.kill(pod);
                fleet.pass(1);
                live[slot] = start(&mut fleet, slot);
            }
        }
        fleet.run(2);
    }
    let missing = usage.iter().scan((0, 0_u64), |(before, missing), (at, used)| {
        (*before, *missing) = (*at, missing.saturating_sub(at - *before) + used);
        Some(*missing)
    });
    (missing.max().unwrap_or(0), usage.iter().map(|(_, used)| used).sum())
}

/// With `admit` and no state, a restart of all pods may spend the burst again.
#[test]
fn churn_never_overdraws_the_bucket() {
    for (first_window, has_state) in [(FirstWindow::Wait, true), (FirstWindow::Wait, false), (FirstWindow::Admit, true)]
    {
        let mut total = 0;
        for seed in 0..size(1, 200) {
            let (missing, used) = run(seed, first_window, has_state);
            assert!(missing <= BURST, "{first_window:?}, state {has_state}, seed {seed}: {missing} were missing");
            total += used;
        }
        assert!(total > BURST, "the schedules must use the bucket");
    }
}
