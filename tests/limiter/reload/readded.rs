//! Limits that are changed, removed and added again. No window's quota is handed out twice, and existing handles stay
//! limited.

use std::time::Duration;

use quotum::ledger::Zone;
use quotum::{Claim, Handle, Limiter, Policy, Quota};

use super::{LIMIT, MINUTE, START, minute, spend, take_with_peers};
use crate::fleet::{self, DEPLOYMENT, Fleet, ManualClock};

/// Returns a builder for a standalone limiter with one deployment, or with none if `quotas` is empty.
fn configured(quotas: &[Quota]) -> quotum::Builder {
    let policy = Policy { edge: Duration::ZERO, ..Policy::default() };
    match quotas {
        [] => Limiter::builder(),
        quotas => Limiter::builder().deployment_with(DEPLOYMENT, quotas.iter().copied(), policy),
    }
}

fn drain(handle: &Handle, tokens: u64) -> u64 {
    let take = || handle.try_acquire(Claim::tokens(tokens)).map(|mut permit| permit.start()).is_ok();
    (0..5_000).take_while(|_| take()).count() as u64 * tokens
}

fn seconds(amount: u64, seconds: u64) -> Quota {
    Quota::tokens(amount).per(Duration::from_secs(seconds))
}

#[test]
fn changed_removed_and_readded_limit_is_allocated_once() {
    let day = Quota::tokens(1_000).per_day(Zone::UTC);
    let cases = [
        (minute(1_000), seconds(1_000, 20)),
        (day.at_once(), minute(1_000)),
        (day, minute(1_000)),
        (minute(1_000).bucket(1_000), minute(2_000).bucket(2_000)),
        (minute(1_000).sliding(), minute(1_000)),
        (minute(1_000), Quota::requests(1_000).per_minute()),
    ];
    for (old, new) in cases {
        let clock = ManualClock::default();
        clock.set(START + 10_000);
        let mut limiter = configured(&[old]).clock(clock.clone()).seed(1).build().expect("valid");
        let mut taken = 0;
        for round in 0..4 {
            taken += drain(&limiter.handle(DEPLOYMENT).expect("configured"), 1);
            // All three reloads happen within half a second, long before any change takes effect.
            for (step, quotas) in [&[new][..], &[], &[old]].into_iter().enumerate() {
                limiter = limiter.reconfigure(configured(quotas)).expect("valid");
                clock.set(START + 10_000 + round * 500 + step as u64 * 100 + 100);
                limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
            }
        }
        // A bucket keeps refilling at 1,000 per minute during these two seconds.
        let most = if old == minute(1_000).bucket(1_000) { 1_034 } else { 1_000 };
        assert!(taken <= most, "{taken} of {old}, changed to {new} and back");
        assert!(taken > 0, "{old}");
    }
}

#[test]
fn changed_removed_and_readded_limit_is_allocated_once_in_a_fleet() {
    let mut fleet = Fleet::joined(minute(LIMIT), START + 1_000, 3);
    let mut used = spend(&mut fleet);
    for _ in 0..3 {
        (0..3).for_each(|pod| fleet.reload(pod, [seconds(LIMIT, 20)]));
        fleet.run(1);
        (0..3).for_each(|pod| fleet.deploy(pod, "another", minute(LIMIT)));
        fleet.run(2);
        (0..3).for_each(|pod| fleet.deploy(pod, DEPLOYMENT, minute(LIMIT)));
        fleet.run(1);
        used += spend(&mut fleet);
    }
    assert_eq!(used, LIMIT);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(spend(&mut fleet), LIMIT, "the next window has the full limit");
}

/// Reserves `tokens` repeatedly at one pod, without advancing time, until rejected. Returns the total.
fn take_all_with_peers(fleet: &mut Fleet, pod: usize, tokens: u64) -> u64 {
    (0..1_000).take_while(|_| take_with_peers(fleet, pod, tokens)).count() as u64 * tokens
}

#[test]
fn transfers_are_credited_once_if_a_limit_is_readded_just_before_a_change() {
    for new in [seconds(LIMIT, 20), minute(LIMIT).sliding(), minute(LIMIT).bucket(LIMIT)] {
        let mut fleet = Fleet::joined(minute(LIMIT), START + 1_000, 3);
        let used = take_all_with_peers(&mut fleet, 0, 4_000);
        assert_eq!(used, 8_000, "peers transferred more than half of it");
        fleet.run_until(START + 55_000);
        fleet.reload(0, [new]);
        // Remove the limit 1.7 s before the pending change takes effect. By then it is too late to cancel the change,
        // and no pod has used the new windows yet.
        fleet.run_until(START + 58_300);
        fleet.deploy(0, "another", minute(LIMIT));
        fleet.run(3);
        fleet.deploy(0, DEPLOYMENT, minute(LIMIT));
        fleet.run(3);
        let used = used + take_all_with_peers(&mut fleet, 0, 100);
        assert_eq!(used, LIMIT, "changed to {new}, removed and configured again");
        assert_eq!(fleet.rights(START), LIMIT, "{new}");
    }
}

#[test]
fn limit_readded_during_a_pending_change_is_enforced_until_the_change() {
    let mut fleet = Fleet::joined(minute(LIMIT), START + 1_000, 3);
    fleet.offsets.insert(1, 1_500);
    let used = take_all_with_peers(&mut fleet, 0, 4_000);
    fleet.run_until(START + 50_000);
    (0..3).for_each(|pod| fleet.reload(pod, [seconds(LIMIT, 20)]));
    fleet.run_until(START + 58_600);
    // Pod 1's clock is ahead, so it already uses the new limit and sends the others a usage record for its first
    // window.
    assert!(fleet.pods[1].try_take(10));
    fleet.run(1);
    fleet.deploy(0, "another", minute(LIMIT));
    fleet.run(2);
    fleet.deploy(0, DEPLOYMENT, seconds(LIMIT, 20));
    let taken = take_all_with_peers(&mut fleet, 0, 100);
    assert!(used + taken <= LIMIT, "{used} and {taken}");
    fleet.run_until(START + MINUTE);
    assert!(take_all_with_peers(&mut fleet, 0, 100) <= LIMIT);
}

#[test]
fn transfers_are_credited_once_if_a_limit_is_reverted_and_then_removed() {
    let mut fleet = Fleet::joined(minute(LIMIT), START + 1_000, 3);
    let used = take_all_with_peers(&mut fleet, 0, 4_000);
    fleet.run_until(START + 55_000);
    fleet.reload(0, [seconds(LIMIT, 20)]);
    // Revert 1.9 s before the change takes effect. It is too late to cancel the first 20 s window, so the per-minute
    // limit is scheduled to follow it.
    fleet.run_until(START + 58_100);
    fleet.reload(0, [minute(LIMIT)]);
    fleet.run(1);
    fleet.deploy(0, "another", minute(LIMIT));
    fleet.run(5);
    fleet.deploy(0, DEPLOYMENT, minute(LIMIT));
    fleet.run(3);
    assert!(used + take_all_with_peers(&mut fleet, 0, 100) <= LIMIT);
}

#[test]
fn handle_of_a_removed_deployment_stays_limited_across_a_change() {
    let changes = [
        (minute(1_000), seconds(1_000, 20)),
        (minute(1_000), minute(1_000).sliding()),
        (minute(1_000).bucket(1_000), minute(2_000).bucket(2_000)),
        (minute(1_000), Quota::requests(10).per_minute()),
    ];
    for (old, new) in changes {
        let clock = ManualClock::default();
        clock.set(START + 10_000);
        let limiter = configured(&[old]).clock(clock.clone()).seed(1).build().expect("valid");
        let kept = limiter.handle(DEPLOYMENT).expect("configured");
        let limiter = limiter.reconfigure(configured(&[new])).expect("valid");
        let limiter = limiter.reconfigure(configured(&[])).expect("valid");
        for tenth in 0..1_200 {
            clock.set(START + 10_000 + tenth * 100);
            limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
        }
        assert!(drain(&kept, 100) <= 2_000, "{old} changed to {new}, then removed");
    }
}

#[test]
fn backward_clock_step_across_a_change_stays_limited() {
    let changes = [
        (minute(1_000), seconds(1_000, 20)),
        (minute(1_000), minute(1_000).sliding()),
        (minute(1_000).bucket(1_000), minute(2_000).bucket(2_000)),
        (minute(1_000), Quota::requests(10).per_minute()),
    ];
    for (old, new) in changes {
        let clock = ManualClock::default();
        clock.set(START + 10_000);
        let limiter = configured(&[old]).clock(clock.clone()).seed(1).build().expect("valid");
        let limiter = limiter.reconfigure(configured(&[new])).expect("valid");
        let handle = limiter.handle(DEPLOYMENT).expect("configured");
        let now = || limiter.status().limits[0].quotas.iter().map(|(standing, ..)| standing.quota).collect::<Vec<_>>();
        let mut at = START + 10_000;
        while now() != [new] {
            at += 100;
            clock.set(at);
            limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
            assert!(at < START + 3 * MINUTE, "{old} never became {new}");
        }
        let in_force = drain(&handle, 1);
        assert!(in_force > 0, "{new}");
        // Step the clock back to before the switch. The old limit has already ended and by this clock the new one has
        // not begun, so nothing may be admitted.
        clock.set(at - 1_500);
        assert_eq!(drain(&handle, 1), 0, "{old} changed to {new}");
    }
}

#[test]
fn a_daily_limit_raised_by_a_rolling_restart_keeps_what_is_left_of_the_day() {
    const HOUR: u64 = 60 * MINUTE;
    const MIDNIGHT: u64 = 20_000 * 24 * HOUR;
    let day = |amount| Quota::tokens(amount).per_day(Zone::UTC);
    let left = |new: u64| {
        let mut fleet = Fleet::new(day(1_000_000), MIDNIGHT - HOUR);
        let list: Vec<_> = (0..2).map(fleet::address).collect();
        let start = |fleet: &mut Fleet, slot| {
            let settings = quotum::ledger::RosterSettings::default();
            let at = fleet.start(slot, quotum::ledger::Directory::Static, settings);
            fleet.list(at, &list);
        };
        (0..2).for_each(|slot| start(&mut fleet, slot));
        fleet.run_until(MIDNIGHT - HOUR + 20_000);
        let touch = |fleet: &Fleet| {
            fleet.pods.iter().filter(|pod| pod.alive).for_each(|pod| drop(pod.handle.try_acquire(Claim::tokens(1))));
        };
        for hour in 0..12 {
            let at = MIDNIGHT + hour * HOUR + 1_000;
            fleet.pass(at - fleet.now_ms);
            fleet.run(30);
            touch(&fleet);
        }
        fleet.quota = day(new);
        for slot in 0..2 {
            fleet.pods[slot].limiter.with_ledger(|ledger, now| ledger.leave(now));
            fleet.run(20);
            fleet.kill(slot);
            start(&mut fleet, slot);
            fleet.run(150);
            touch(&fleet);
            fleet.run(5);
        }
        fleet.pass(MIDNIGHT + 12 * HOUR + 30 * MINUTE - fleet.now_ms);
        fleet.run(5);
        touch(&fleet);
        fleet.run(5);
        let alive = fleet.pods.iter().filter(|pod| pod.alive);
        alive.map(|pod| pod.handle.standings()[0].spendable).sum::<u64>()
    };
    let (same, raised) = (left(1_000_000), left(1_000_001));
    assert!(raised * 100 >= same * 99, "{raised} of {same} can be spent after a restart with another amount");
}
