//! Guaranteed shares. Class `a` can always get half of the limit, regardless of timing and of what other classes do.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, Message, RosterSettings, WindowKind, Zone};
use quotum::{Builder, Claim, Limiter, Margin, Mode, Portion, Quota};

use super::load::{Load, START, fleet, take};
use crate::fleet::{DEPLOYMENT, Fleet, ManualClock, WakeCount, address, poll};
use crate::size::cases;

const LIMIT: u64 = 6_000;
const HALF: u64 = LIMIT / 2;
const STEP: u64 = 100;

fn guaranteed() -> Fleet {
    let mut fleet = fleet(&[("a", 1), ("b", 9)], LIMIT);
    fleet.guarantees = vec![("a", 50.0)];
    fleet
}

/// Sends requests of a class to one pod until one is rejected, letting each wait for quota from peers. Returns the
/// tokens admitted.
fn drain(load: &mut Load, pod: usize, class: &str) -> u64 {
    let all = load.fleet.pods[pod].handle.clone();
    let handle = all.class(class).unwrap_or(all);
    let wakes = Arc::new(WakeCount::default());
    let mut taken = 0;
    loop {
        let mut request = handle.acquire(Claim::tokens(STEP));
        let decision = loop {
            if let Poll::Ready(decision) = poll(&mut request, &wakes) {
                break decision;
            }
            load.fleet.settle();
            load.fleet.pass(2);
            load.fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
        };
        let Ok(mut permit) = decision else { return taken };
        permit.start();
        taken += STEP;
    }
}

/// Spends all that a class can get at every pod, in two rounds with gossip in between. Returns the total.
fn drain_all(load: &mut Load, class: &str) -> u64 {
    let pods: Vec<usize> = (0..load.fleet.pods.len()).filter(|pod| load.fleet.pods[*pod].alive).collect();
    let mut taken = 0;
    for _ in 0..2 {
        taken += pods.iter().map(|pod| drain(load, *pod, class)).sum::<u64>();
        load.fleet.run(1);
    }
    taken
}

/// A limiter without peers.
struct Standalone {
    limiter: Limiter,
    clock: ManualClock,
}

fn builder(quota: Quota) -> Builder {
    Limiter::builder().deployment(DEPLOYMENT, [quota]).classes(DEPLOYMENT, [("a", 1), ("b", 9), ("c", 9)])
}

impl Standalone {
    fn new(builder: Builder) -> Self {
        let clock = ManualClock::default();
        clock.set(START);
        Self { limiter: builder.clock(clock.clone()).build().unwrap(), clock }
    }

    fn with_half(quota: Quota) -> Self {
        Self::new(builder(quota).guarantee(DEPLOYMENT, "a", 50.0))
    }

    /// Takes up to `max` tokens for a class, `second` seconds after the start.
    fn take(&self, second: u64, class: &str, max: u64) -> u64 {
        self.clock.set(START + 1_000 * second + 300);
        let all = self.limiter.handle(DEPLOYMENT).unwrap();
        let handle = all.class(class).unwrap_or(all);
        let admitted = |_: &u64| handle.try_acquire(Claim::tokens(10)).map(|mut permit| permit.start()).is_ok();
        (0..max / 10).take_while(admitted).count() as u64 * 10
    }

    fn drain(&self, second: u64, class: &str) -> u64 {
        self.take(second, class, u64::MAX)
    }
}

fn per_minute() -> Quota {
    Quota::tokens(LIMIT).per_minute()
}

#[test]
fn guarantee_holds_in_the_first_window_late_in_a_window_and_after_idling() {
    for other in ["b", "default"] {
        let alone = Standalone::with_half(per_minute());
        for start in [0, 60, 7_200] {
            assert_eq!(alone.drain(start, other) + alone.drain(start + 58, other), HALF, "{other} at {start}");
            assert_eq!(alone.drain(start + 59, "a"), HALF, "{other} at {start}");
        }
    }
}

#[test]
fn the_class_can_use_more_than_its_guarantee() {
    assert_eq!(Standalone::with_half(per_minute()).drain(0, "a"), LIMIT);
}

#[test]
fn the_other_classes_split_the_rest_by_weight() {
    let alone = Standalone::with_half(per_minute());
    let _demand = ["b", "c"].map(|class| alone.take(0, class, 1_500));
    assert_eq!(["b", "c", "a"].map(|class| alone.drain(60, class)), [1_500, 1_500, HALF]);
}

#[test]
fn guarantees_may_fill_the_limit() {
    let all = builder(per_minute()).guarantee(DEPLOYMENT, "a", 70.0).guarantee(DEPLOYMENT, "default", 30.0);
    let alone = Standalone::new(all);
    assert_eq!(["b", "default", "a"].map(|class| alone.drain(0, class)), [0, 1_800, 4_200]);
    assert_eq!(alone.limiter.guaranteed(DEPLOYMENT, "a"), [4_200]);
}

#[test]
fn reload_changes_the_guarantee_for_the_rest_of_the_window() {
    let alone = Standalone::new(builder(per_minute()));
    let reload = |builder| alone.limiter.reconfigure(builder).map(drop).unwrap();
    assert_eq!(alone.take(0, "b", 1_000), 1_000);
    reload(builder(per_minute()).guarantee(DEPLOYMENT, "a", 50.0));
    assert_eq!(alone.drain(1, "b"), 2_000);
    reload(builder(per_minute()).guarantee(DEPLOYMENT, "a", 25.0));
    assert_eq!(alone.drain(2, "b"), 1_500);
    reload(builder(per_minute()));
    assert_eq!(alone.drain(3, "b"), 1_500);
}

#[test]
fn a_reload_can_add_classes_and_a_guarantee_together() {
    let alone = Standalone::new(Limiter::builder().deployment(DEPLOYMENT, [per_minute()]));
    assert_eq!(alone.take(0, "default", 1_000), 1_000);
    alone.limiter.reconfigure(builder(per_minute()).guarantee(DEPLOYMENT, "a", 50.0)).unwrap();
    assert_eq!([alone.drain(1, "default"), alone.drain(59, "a")], [2_000, HALF]);
}

#[test]
fn guarantee_accumulates_over_a_gradually_released_day() {
    let alone = Standalone::with_half(Quota::tokens(19_200).per_day(Zone::UTC));
    // The day is first used at 16:40, and ends 26,400 s later.
    let others: u64 = (0..44).map(|step| alone.drain(600 * step, "b")).sum();
    assert_eq!([others, alone.drain(26_390, "a")], [9_600, 9_600]);
}

#[test]
fn guarantee_holds_in_each_slice_of_a_sliding_window() {
    let alone = Standalone::with_half(per_minute().of_kind(WindowKind::Sliding { parts: 5 }).unwrap());
    for start in [0, 12, 24] {
        assert_eq!([alone.drain(start, "b"), alone.drain(start + 11, "a")], [500, 500]);
    }
}

fn bucket() -> Quota {
    per_minute().of_kind(WindowKind::Bucket { burst: NonZeroU64::new(LIMIT).unwrap() }).unwrap()
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn bucket_guarantee_covers_half_of_the_burst_and_half_of_the_rate() {
    let alone = Standalone::with_half(bucket());
    let half_of_burst = alone.limiter.guaranteed(DEPLOYMENT, "a")[0];
    assert!(half_of_burst > 2_400, "{half_of_burst}");
    let others = |seconds: std::ops::Range<u64>| seconds.map(|second| alone.drain(second, "b")).sum::<u64>();
    others(0..120);
    // Class `a` is idle, so its guaranteed half of the token bucket stays full and the other classes get the whole
    // refill.
    let idle = others(120..240);
    assert!((11_000..=13_000).contains(&idle), "{idle}");
    let burst = alone.drain(239, "a");
    assert!(burst.abs_diff(half_of_burst) <= 20, "{burst} of {half_of_burst}");
    let both = (240..480).map(|second| [alone.drain(second, "b"), alone.drain(second, "a")]);
    let [b, a] = both.fold([0, 0], |sum, got| [sum[0] + got[0], sum[1] + got[1]]);
    assert!((11_400..=12_600).contains(&a) && (11_400..=12_600).contains(&b), "a {a} b {b}");
}

#[test]
fn bucket_guarantee_holds_across_a_fleet() {
    let mut fleet = guaranteed();
    fleet.quota = bucket();
    let mut load = Load::on(fleet, 3);
    for _ in 0..30 {
        drain_all(&mut load, "b");
        load.fleet.run(20);
    }
    let half_of_burst = load.fleet.pods[0].limiter.guaranteed(DEPLOYMENT, "a")[0];
    let found = drain(&mut load, 0, "a");
    assert!(found + STEP > half_of_burst, "{found} of {half_of_burst}");
}

#[test]
fn guarantee_holds_at_any_pod_in_every_mode() {
    let elastic = Mode::Elastic { beta: Portion::percent(10) };
    for mode in cases([Mode::Strict, elastic, Mode::Sum { margin: Margin::Fixed(Portion::ZERO) }]) {
        for (pod, other) in [(0, "b"), (2, "default")] {
            let mut fleet = guaranteed();
            fleet.policy.mode = mode;
            let mut load = Load::on(fleet, 3);
            let mut others = 0;
            for at in [0, 1, 2, 0] {
                others += drain(&mut load, at, other);
                load.fleet.run(140);
            }
            let found = drain(&mut load, pod, "a");
            assert!(others == HALF && found >= HALF, "{mode:?}, {other}: {others} and {found}");
        }
    }
}

#[test]
fn each_side_of_a_partition_holds_its_part() {
    let mut load = Load::on(guaranteed(), 3);
    load.fleet.cut.extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
    drain_all(&mut load, "b");
    load.fleet.run(300);
    assert_eq!([drain(&mut load, 0, "a"), drain(&mut load, 1, "a")], [1_000, 2_000]);
}

#[test]
fn rights_fetched_for_the_class_stay_reserved_for_it() {
    let mut load = Load::on(guaranteed(), 3);
    assert_eq!(drain_all(&mut load, "b"), HALF);
    let (a, wakes) = (load.fleet.pods[0].handle.class("a").unwrap(), Arc::new(WakeCount::default()));
    let mut large = a.acquire(Claim::tokens(2_500));
    assert!(poll(&mut large, &wakes).is_pending());
    load.fleet.settle();
    let Poll::Ready(Ok(permit)) = poll(&mut large, &wakes) else { panic!("the peers have it") };
    permit.settle(STEP);
    load.fleet.run(300);
    assert_eq!([drain_all(&mut load, "b"), drain(&mut load, 1, "a")], [0, HALF - STEP]);
}

#[test]
fn guarantee_survives_a_rolling_update_while_other_classes_wait() {
    let mut fleet = guaranteed();
    fleet.policy.wait = Duration::from_secs(50);
    let mut load = Load::on(fleet, 2);
    assert_eq!(take(&load, 0, "b", STEP) + take(&load, 1, "b", STEP), HALF);
    load.fleet.run(150);
    // Queue requests of class `b` at pod 1. They must not take class `a`'s guaranteed quota when pod 0 leaves and
    // transfers it there.
    let (b, wakes) = (load.fleet.pods[1].handle.class("b").unwrap(), Arc::new(WakeCount::default()));
    let mut waiting: Vec<_> = (0..10).map(|_| b.acquire(Claim::tokens(STEP)).wait_for_refunds()).collect();
    assert!(waiting.iter_mut().all(|request| poll(request, &wakes).is_pending()));
    load.leave(0, &[]);
    assert!(waiting.iter_mut().all(|request| poll(request, &wakes).is_pending()));
    drop(waiting);

    let new = load.fleet.start(2, Directory::Static, RosterSettings::default());
    for pod in [1, new] {
        load.fleet.list(pod, &[address(1), address(2)]);
    }
    load.fleet.run(30);
    load.leave(1, &[]);
    assert_eq!([take(&load, new, "b", STEP), take(&load, new, "a", STEP)], [0, HALF]);
}

#[test]
fn a_lost_handover_message_is_repeated() {
    let mut load = Load::on(guaranteed(), 2);
    assert_eq!(drain_all(&mut load, "b"), HALF);
    load.fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.leave(now));
    load.fleet.pass(100);
    load.fleet.tick_all();
    let mut letters = load.fleet.collect();
    letters.retain(|letter| !matches!(letter.message, Some(Message::Shares(_) | Message::Row(_))));
    letters.iter().for_each(|letter| load.fleet.deliver(letter));
    load.fleet.run(3);
    assert_eq!([take(&load, 1, "b", STEP), take(&load, 1, "a", STEP)], [0, HALF]);
}

#[test]
fn pods_without_the_guarantee_cannot_fetch_it() {
    for classes in [Vec::new(), vec![("a", 1), ("b", 9)]] {
        let mut fleet = guaranteed();
        let list: Vec<_> = (0..3).map(address).collect();
        for pod in 0..3 {
            if pod == 2 {
                (fleet.classes, fleet.guarantees) = (classes.clone(), Vec::new());
            }
            let at = fleet.start(pod, Directory::Static, RosterSettings::default());
            fleet.list(at, &list);
        }
        let mut load = Load::after_start(fleet);
        let mut others = 0;
        for _ in 0..50 {
            others += load.fleet.pods[2].drain(STEP);
            load.fleet.run(5);
        }
        others += drain(&mut load, 0, "b");
        assert_eq!([others, drain(&mut load, 0, "a")], [4_000, 2_000], "{classes:?}");
    }
}

#[test]
fn invalid_guarantees_are_rejected() {
    let with = |class: &str, percent| builder(per_minute()).guarantee(DEPLOYMENT, class, percent);
    for (builder, message) in [
        (with("a", 60.0).guarantee(DEPLOYMENT, "b", 41.0), "add up to 101%"),
        (with("a", f64::NAN), "Use a percentage from 0 to 100"),
        (with("a", -1.0), "Use a percentage from 0 to 100"),
        (with("d", 1.0), "\"d\" has a guarantee but is not a class"),
        (builder(per_minute()).guarantee("other", "a", 1.0), "no deployment has this id"),
    ] {
        let error = builder.build().unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}
