//! Caller classes. Each class gets its weighted share of a limit, and unused shares are lent to the others.

mod edges;
mod guarantees;
mod load;
mod queues;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use load::{BOTH, ClassStats, Demand, LIMIT, Load, PODS, PlantedBug, START, fleet, take, with_prior_demand};
use quotum::ledger::{
    ClassId, ClassShare, Directory, Key, LimitId, Message, RosterSettings, Shares, Timestamp, WindowId, WindowKind,
};
use quotum::{Claim, Denied, Limiter, Margin, Mode, Portion, Quota};

use crate::fleet::{self, DEPLOYMENT, Fleet, WakeCount, address, poll};

#[test]
#[ignore = "study: statistics over long simulated load"]
fn without_classes_late_traffic_gets_little() {
    let mut load = Load::new(&[]);
    load.run(2, &BOTH);
    load.run(1, &[BOTH[0], Demand { from_s: 30, ..BOTH[1] }]);
    println!("a {:.3} b {:.3}", load.part("a"), load.part("b"));
    assert!(load.part("b") <= 0.15, "{}", load.part("b"));
}

#[test]
fn a_limiter_without_peers_keeps_and_lends_shares() {
    let clock = fleet::ManualClock::default();
    let builder = Limiter::builder().deployment("gpt", [Quota::requests(100).per_minute()]).clock(clock.clone());
    let limiter = builder.classes("gpt", [("prod", 9), ("batch", 1)]).build().unwrap();
    let admitted = |second: u64, class: &str, count: usize| {
        clock.set(START + 1_000 * second);
        let handle = limiter.handle("gpt").unwrap().class(class).unwrap();
        (0..count).filter(|_| handle.try_acquire(Claim::tokens(1)).map(|mut permit| permit.start()).is_ok()).count()
    };
    assert_eq!(admitted(1, "prod", 90), 90);
    let batch = admitted(61, "batch", 100);
    assert!((10..=15).contains(&batch), "{batch}");
    assert_eq!(admitted(62, "prod", 80), 80);
    // `prod` is idle in this window, so its share gradually becomes available to `batch`.
    let late = admitted(121, "batch", 100) + admitted(178, "batch", 100);
    assert!(late >= 90, "{late}");
}

#[test]
fn two_overloaded_classes_get_their_shares() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(3, &BOTH);
    println!("a {:.3} b {:.3}", load.part("a"), load.part("b"));
    for class in ["a", "b"] {
        assert!((0.47..0.53).contains(&load.part(class)), "{}", load.part(class));
    }
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn class_that_returns_mid_window_gets_half_of_its_share() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(2, &BOTH);
    load.run(1, &[Demand::steady("a", 2.4), Demand { from_s: 30, ..Demand::steady("b", 0.6) }]);
    println!("a {:.3} b {:.3} {:?}", load.part("a"), load.part("b"), load.got("b"));
    assert!(load.part("b") >= 0.25, "{}", load.part("b"));
    assert_eq!(load.got("b").rejected_early, 0);
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn heavy_hitter_does_not_starve_its_class() {
    let mut load = Load::new(&[("a", 1)]);
    let light = Demand { callers: 100, ..Demand::steady("a", 0.6) };
    load.run(3, &[light, Demand { callers: 1, ..Demand::steady("a", 2.4) }]);
    let (got, asked) = load.by_caller_count[&100];
    println!("light callers got {:.3} of what they requested", got as f64 / asked as f64);
    assert!(got as f64 >= 0.9 * asked as f64, "{got} of {asked}");
    assert!(load.part("a") >= 0.93, "{}", load.part("a"));
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn few_requests_are_rejected_after_waiting() {
    let weights = [("prod", 7), ("dev", 3), ("batch", 0)];
    let mut load = Load::waiting(&weights, Duration::from_secs(5));
    load.run(3, &[Demand::steady("prod", 0.5), Demand::steady("dev", 1.0), Demand::steady("batch", 1.5)]);
    let got = weights.map(|(class, _)| load.got(class));
    println!("prod {:.3} dev {:.3} batch {:.3} {got:?}", load.part("prod"), load.part("dev"), load.part("batch"));
    let [waited, in_vain] = [|got: &ClassStats| got.waited, |got: &ClassStats| got.rejected_after_wait]
        .map(|of| got.iter().map(of).sum::<u64>());
    assert!(in_vain * 10 <= waited * 3, "{in_vain} of {waited}");
    assert_eq!(got[0].rejected_after_wait, 0, "prod requests less than its share");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn returning_class_gets_its_share_on_both_sides_of_a_partition() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(2, &BOTH);
    load.run_for(20, &[BOTH[0]]);
    let sides = (0..PODS).flat_map(|one| (0..PODS).map(move |other| (one, other)));
    load.fleet.cut.extend(sides.filter(|(one, other)| (*one < 2) != (*other < 2)));
    load.run_for(10, &[BOTH[0]]);
    load.run_for(30, &[BOTH[0], Demand::steady("b", 2.4)]);
    println!("a {:.3} b {:.3}", load.part("a"), load.part("b"));
    assert!(load.part("b") >= 0.24, "{}", load.part("b"));
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn returning_class_gets_its_share_after_a_scale_down() {
    let [found, without] = [None, Some(PlantedBug::HandoffWithoutShares)].map(|planted_bug| {
        let mut load = Load::new(&[("a", 1), ("b", 1)]);
        load.planted_bug = planted_bug;
        load.run(2, &BOTH);
        load.run_for(20, &[BOTH[0]]);
        for pod in 1..4 {
            load.leave(pod, &[BOTH[0]]);
        }
        load.run_for(4, &[BOTH[0]]);
        load.run_for(30, &[BOTH[0], Demand::steady("b", 2.4)]);
        load.part("b")
    });
    println!("b {found:.3}, or {without:.3} if leaving pods hand off rights without class shares");
    assert!(found >= 0.24, "{found}");
    assert!(without < found - 0.03, "{without} {found}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn class_without_earlier_demand_is_served_next() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(2, &[BOTH[0]]);
    load.run(1, &[BOTH[0], Demand { from_s: 10, ..BOTH[1] }]);
    println!("a {:.3} b {:.3}", load.part("a"), load.part("b"));
    assert!(load.part("b") >= 0.2, "{}", load.part("b"));
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn class_gets_its_share_in_every_mode_and_window_kind() {
    let sliding = WindowKind::Sliding { parts: 4 };
    let bucket = WindowKind::Bucket { burst: NonZeroU64::new(LIMIT).expect("not zero") };
    let elastic = Mode::Elastic { beta: Portion::new(0.05).expect("a part") };
    for (mode, kind) in [
        (elastic, WindowKind::Fixed),
        (Mode::Sum { margin: Margin::Auto }, WindowKind::Fixed),
        (Mode::Strict, sliding),
        (Mode::Strict, bucket),
    ] {
        let mut fleet = fleet(&[("a", 1), ("b", 1)], LIMIT);
        fleet.policy.mode = mode;
        fleet.quota = fleet.quota.of_kind(kind).expect("a valid quota");
        let mut load = Load::on(fleet, PODS);
        load.run(3, &BOTH);
        let [a, b] = ["a", "b"].map(|class| load.part(class));
        println!("{mode:?} {kind:?}: a {a:.3} b {b:.3}");
        assert!((0.44..0.56).contains(&(b / (a + b))), "{mode:?} {kind:?}: a {a:.3} b {b:.3}");
    }
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn classes_share_the_quota_that_runs_out_first() {
    let mut fleet = fleet(&[("a", 1), ("b", 1)], 3 * LIMIT);
    fleet.second_quota = Some(Quota::requests(600).per_minute());
    let mut load = Load::on(fleet, PODS);
    load.run(3, &BOTH);
    let [a, b] = ["a", "b"].map(|class| load.got(class).served);
    println!("requests: a {a} b {b}");
    assert!(a + b <= 600 && a + b >= 560, "{a} and {b}");
    assert!((270..=330).contains(&b), "{a} and {b}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn class_gets_its_share_after_a_crashed_pod_is_replaced() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(2, &BOTH);
    load.run_for(20, &BOTH);
    load.fleet.kill(1);
    load.left.push(1);
    let at = load.fleet.start(PODS, Directory::Static, RosterSettings::default());
    let list: Vec<_> = (0..=PODS).map(address).collect();
    (0..=at).for_each(|pod| load.fleet.list(pod, &list));
    load.run_for(40, &BOTH);
    let crashed = ["a", "b"].map(|class| load.part(class));
    load.run(1, &BOTH);
    let after = ["a", "b"].map(|class| load.part(class));
    println!("a and b: {crashed:.3?} in the minute of the crash, {after:.3?} after it");
    for [a, b] in [crashed, after] {
        assert!((0.44..0.56).contains(&(b / (a + b))), "{a:.3} {b:.3}");
    }
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn class_gets_less_without_class_updates_between_pods() {
    let at_one_pod = [BOTH[0], Demand { at_one_pod: true, ..BOTH[1] }];
    let [heard, unheard] = [None, Some(PlantedBug::DropClassUpdates)].map(|planted_bug| {
        let mut load = Load::new(&[("a", 1), ("b", 1)]);
        load.planted_bug = planted_bug;
        load.run(3, &at_one_pod);
        load.part("b")
    });
    println!("b {heard:.3}, or {unheard:.3} if pods exchange no class updates");
    assert!(unheard < heard - 0.05, "{heard:.3} {unheard:.3}");
}

#[test]
fn queued_request_does_not_block_another_class() {
    let mut fleet = Fleet::new(Quota::tokens(900).per_minute(), START - 5_000);
    fleet.classes = vec![("a", 1), ("b", 1)];
    for pod in 0..3 {
        let at = fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(at, &[0, 1, 2].map(address));
    }
    fleet.run_until(START + 1_000);
    let [a, b] = ["a", "b"].map(|class| fleet.pods[0].handle.class(class).expect("configured"));
    let wakes = Arc::new(WakeCount::default());
    let mut large = a.acquire(Claim::tokens(800));
    assert!(poll(&mut large, &wakes).is_pending(), "this pod has 300");
    b.try_acquire(Claim::tokens(10)).expect("only class `a` has a queue").settle(10);
    assert!(a.try_acquire(Claim::tokens(10)).is_err(), "it must not overtake a queued request of its own class");
    fleet.settle();
    assert!(matches!(poll(&mut large, &wakes), Poll::Ready(Ok(_))), "its peers have the rest");
}

#[test]
fn reload_changes_classes_and_weights() {
    let limiter = |weights: [(&'static str, u32); 2]| {
        Limiter::builder().deployment(DEPLOYMENT, [Quota::tokens(1_000).per_minute()]).classes(DEPLOYMENT, weights)
    };
    let first = limiter([("a", 1), ("b", 1)]).build().expect("a valid configuration");
    let handle = first.handle(DEPLOYMENT).expect("configured").class("a").expect("configured");
    let next = first.reconfigure(limiter([("a", 3), ("c", 1)])).expect("a valid configuration");
    handle.try_acquire(Claim::tokens(10)).expect("a handle from before the reload still works").settle(10);
    let gpt = next.handle(DEPLOYMENT).expect("configured");
    assert!(gpt.class("b").is_none() && gpt.class("c").is_some());
    let classes: Vec<_> = next.classes(DEPLOYMENT).into_iter().map(|class| (class.name, class.weight)).collect();
    assert_eq!(classes, [("default", 1), ("a", 3), ("c", 1)].map(|(name, weight)| (name.to_owned(), weight)));
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn class_at_one_pod_fetches_its_share_from_peers() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(3, &[Demand::steady("a", 2.4), Demand { at_one_pod: true, ..Demand::steady("b", 0.6) }]);
    println!("a {:.3} b {:.3}", load.part("a"), load.part("b"));
    assert!(load.part("b") >= 0.47, "{}", load.part("b"));
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn unused_class_share_goes_to_other_classes() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(3, &[Demand::steady("a", 2.4), Demand { callers: 7, ..Demand::steady("b", 0.1) }]);
    println!("a {:.3} b {:.3}", load.part("a"), load.part("b"));
    assert!(load.part("a") + load.part("b") >= 0.93);
    let (got, asked) = load.by_caller_count[&7];
    assert!(got * 10 >= asked * 9, "{got} of {asked}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn class_of_weight_0_gets_only_leftovers() {
    let mut load = Load::new(&[("prod", 7), ("dev", 3), ("batch", 0)]);
    load.run(3, &[Demand::steady("prod", 0.5), Demand::steady("dev", 1.0), Demand::steady("batch", 1.5)]);
    println!("prod {:.3} dev {:.3} batch {:.3}", load.part("prod"), load.part("dev"), load.part("batch"));
    assert!(load.part("prod") >= 0.46);
    assert!(load.part("batch") <= 0.08);
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn single_active_class_can_use_the_whole_limit() {
    let mut load = Load::new(&[("a", 1), ("b", 1)]);
    load.run(2, &[Demand::steady("a", 3.0)]);
    println!("a {:.3}", load.part("a"));
    assert!(load.part("a") >= 0.97);
}

#[test]
fn invalid_classes_are_rejected() {
    let build = |classes: &[(&str, u32)], deployment: &str| {
        let builder = Limiter::builder().deployment(DEPLOYMENT, [Quota::tokens(1_000).per(Duration::from_secs(60))]);
        builder.classes(deployment, classes.iter().copied()).build().map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(build(&[("a", 1), ("default", 3)], DEPLOYMENT), Ok(()));
    for (classes, deployment, expected) in [
        (&[("a", 1), ("a", 2)][..], DEPLOYMENT, "twice"),
        (&[("", 1)], DEPLOYMENT, "no name"),
        (&[("a", 1)], "other", "no deployment"),
        (&["1", "2", "3", "4", "5", "6", "7", "8", "9"].map(|name| (name, 1)), DEPLOYMENT, "may have 8"),
    ] {
        assert!(build(classes, deployment).is_err_and(|error| error.contains(expected)), "{expected}");
    }
}

#[test]
fn bogus_class_updates_cannot_exceed_the_limit() {
    let mut fleet = Fleet::new(Quota::tokens(900).per_minute(), START - 5_000);
    fleet.classes = vec![("a", 1), ("b", 1)];
    for pod in 0..3 {
        let at = fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(at, &[0, 1, 2].map(address));
    }
    fleet.run_until(START + 1_000);
    let class_update = |version, number: u64, taken| {
        let share = |class| ClassShare {
            class: ClassId::of(class),
            used: number,
            asked: number,
            can: number,
            is_short: version % 2 == 0,
            has_queue: version % 2 == 1,
            taken,
        };
        let key = Key { limit: LimitId::of(DEPLOYMENT), quota: Quota::tokens(900).per_minute() };
        let window = WindowId::starting(Timestamp::from_unix_ms(START));
        let classes = ["a", "b", "default", "c"].map(share).to_vec();
        Message::Shares(Shares { key, window, version, classes, share: Some(number) })
    };
    let from = fleet.pods[1].id;
    for (version, number, taken) in [(900, u64::MAX, i64::MIN), (901, 0, i64::MAX), (u64::MAX, u64::MAX, i64::MAX)] {
        let message = class_update(version, number, taken);
        fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_message(from, message, now));
        fleet.run(2);
        for class in ["a", "b"] {
            let handle = fleet.pods[0].handle.class(class).expect("configured");
            while let Ok(mut permit) = handle.try_acquire(Claim::tokens(7)) {
                permit.start();
            }
        }
    }
    assert!(fleet.used(START) <= 900, "{}", fleet.used(START));
}

#[test]
fn class_share_held_by_peers_arrives_within_two_round_trips() {
    let mut load = with_prior_demand(10, 100_000);
    let taken: u64 = (0..10).map(|pod| take(&load, pod, "a", 100)).sum();
    assert!((45_000..=55_000).contains(&taken), "{taken}");
    let b = load.fleet.pods[0].handle.class("b").expect("configured");
    let wakes = Arc::new(WakeCount::default());
    // Each of the ten pods has only 5,000 tokens for class `b`, so this request needs transfers from several peers.
    let mut large = b.acquire(Claim::tokens(30_000)).wait_for_refunds();
    assert!(poll(&mut large, &wakes).is_pending());
    for _ in 0..4 {
        let letters = load.fleet.collect();
        letters.iter().for_each(|letter| load.fleet.deliver(letter));
    }
    assert!(matches!(poll(&mut large, &wakes), Poll::Ready(Ok(_))));
}

#[test]
fn debt_is_paid_from_free_rights_before_class_shares() {
    let load = with_prior_demand(1, 1_000);
    let a = load.fleet.pods[0].handle.class("a").expect("configured");
    a.try_acquire(Claim::tokens(100)).expect("it fits in the class's own share").settle(800);
    assert_eq!(take(&load, 0, "a", 10), 0);
    assert_eq!(take(&load, 0, "b", 10), 200);
}

#[test]
fn oversized_requests_do_not_count_as_class_demand() {
    let load = Load::on(fleet(&[("a", 1), ("b", 1)], 1_000), 1);
    let b = load.fleet.pods[0].handle.class("b").expect("configured");
    for _ in 0..10 {
        assert!(matches!(b.try_acquire(Claim::tokens(1_001)), Err(Denied::TooLarge { .. })));
    }
    assert_eq!(take(&load, 0, "a", 10), 1_000);
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn pods_with_and_without_classes_share_the_limit() {
    let mut fleet = fleet(&[], LIMIT);
    let list: Vec<_> = (0..PODS).map(address).collect();
    for pod in 0..PODS {
        fleet.classes = if pod < 3 { vec![("a", 1), ("b", 1)] } else { Vec::new() };
        let at = fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(at, &list);
    }
    let mut load = Load::after_start(fleet);
    load.run(3, &BOTH);
    println!("a {:.3} b {:.3}", load.part("a"), load.part("b"));
    assert!((0.93..=1.0).contains(&(load.part("a") + load.part("b"))));
    assert!(load.part("b") >= 0.25, "{}", load.part("b"));
}
