//! Daily limits through lost pods and changed configurations.

use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, Ledger, LostPods, Message, Note, RosterSettings, Zone};
use quotum::{Claim, Limiter, Mode, Portion, Preset, Quota};

use super::{MINUTE, quota, settings};
use crate::fleet::{DEPLOYMENT, Fleet, ManualClock, address};
use crate::size::{cases, size};

/// 16:40 UTC.
const START: u64 = super::START + 10 * 24 * 60 * MINUTE;

/// The ticks within which a gap or a surplus is corrected, once its cause is known.
const PROMISED: usize = 30;

fn day(amount: u64) -> Quota {
    Quota::tokens(amount).per_day(Zone::UTC).at_once()
}

fn live(fleet: &Fleet) -> Vec<usize> {
    (0..fleet.pods.len()).filter(|pod| fleet.pods[*pod].alive).collect()
}

fn start(fleet: &mut Fleet, slots: impl IntoIterator<Item = usize>, lost_pods: LostPods, first_window: FirstWindow) {
    fleet.preset = Preset::WholeLimit;
    for slot in slots {
        let pod = fleet.start(slot, Directory::Name, RosterSettings { first_window, ..settings() });
        fleet.pods[pod].limiter.set_lost_pods(lost_pods);
    }
}

fn list(fleet: &mut Fleet) {
    let all: Vec<_> = live(fleet).into_iter().map(|pod| fleet.pods[pod].addr).collect();
    live(fleet).into_iter().for_each(|pod| fleet.list(pod, &all));
    fleet.run(PROMISED);
}

fn add(fleet: &mut Fleet, count: usize) {
    start(fleet, fleet.pods.len()..fleet.pods.len() + count, LostPods::Failover, FirstWindow::Admit);
    list(fleet);
}

/// Returns three pods that have each spent 100 tokens.
fn running(mut fleet: Fleet) -> Fleet {
    add(&mut fleet, 3);
    assert!(fleet.pods.iter().all(|pod| pod.try_take(100)));
    fleet.run(PROMISED);
    fleet
}

fn lose(fleet: &mut Fleet, pod: usize) {
    fleet.kill(pod);
    let id = fleet.pods[pod].id.to_string();
    fleet.pods[live(fleet)[0]].limiter.with_ledger(|ledger, now| ledger.forget(&id, now)).unwrap();
    fleet.run(PROMISED);
}

fn roll(fleet: &mut Fleet) {
    for old in live(fleet) {
        add(fleet, 1);
        fleet.pods[old].limiter.with_ledger(Ledger::leave);
        fleet.run(100);
        assert!(fleet.pods[old].limiter.with_ledger(|ledger, now| ledger.has_left(now)));
        fleet.kill(old);
    }
    fleet.run(PROMISED);
}

fn reload(fleet: &mut Fleet, quota: Quota) {
    live(fleet).into_iter().for_each(|pod| fleet.reload(pod, [quota]));
    fleet.run(PROMISED);
}

#[test]
fn day_outlives_every_pod_that_began_it() {
    let mut fleet = running(Fleet::new(day(9_000), START));
    for pod in 0..6 {
        lose(&mut fleet, pod);
        add(&mut fleet, 1);
    }
    assert_eq!(fleet.pods[8].handle.standings()[0].used, 300);
    assert_eq!(fleet.drain_all(1), 8_700);
}

#[test]
fn gradual_day_returns_only_what_is_released() {
    let mut fleet = running(Fleet::new(Quota::tokens(19_200).per_day(Zone::UTC), START));
    lose(&mut fleet, 0);
    assert_eq!(fleet.drain_all(1), 14_900 - 300);
    fleet.run_until(START + 11 * MINUTE);
    assert_eq!(fleet.drain_all(1), 100);
    reload(&mut fleet, Quota::tokens(9_600).per_day(Zone::UTC));
    fleet.run_until(START + 20 * MINUTE + 100);
    assert_eq!(fleet.drain_all(1), 0, "a step of the lowered amount was spent earlier");
}

#[test]
fn idle_day_is_taken_over_from_a_cut_off_pod_and_taken_back_after_its_return() {
    for quota in [day(57_600), Quota::tokens(57_600).per_day(Zone::UTC)] {
        let mut fleet = Fleet::new(quota, START);
        add(&mut fleet, 3);
        let spendable = |fleet: &Fleet, pods: usize| -> u64 {
            fleet.pods[..pods].iter().map(|pod| pod.handle.standings()[0].spendable).sum()
        };
        let released = spendable(&fleet, 3);

        fleet.cut.extend((0..2).flat_map(|other| [(2, other), (other, 2)]));
        fleet.run(100);
        assert_eq!(spendable(&fleet, 2), released, "{quota}");

        fleet.cut.clear();
        fleet.run(PROMISED);
        assert_eq!(fleet.drain_all(1), released, "{quota}");
    }
}

#[test]
fn one_pod_with_keep_prevents_the_takeover() {
    let mut fleet = Fleet::new(day(9_000), START);
    start(&mut fleet, [0], LostPods::Keep, FirstWindow::Admit);
    add(&mut fleet, 2);
    lose(&mut fleet, 2);
    reload(&mut fleet, day(90_000));
    assert_eq!(fleet.drain_all(1), 6_000);
}

#[test]
fn usage_that_only_one_survivor_heard_of_stays_spent() {
    let mut fleet = running(Fleet::new(day(9_000), START));
    fleet.cut.extend([(2, 0), (1, 0)]);
    assert!(fleet.pods[2].try_take(1_000));
    fleet.run(PROMISED);
    fleet.kill(2);
    fleet.cut.clear();
    lose(&mut fleet, 2);
    assert_eq!(fleet.drain_all(1), 7_700);
}

#[test]
fn leaving_pod_passes_on_usage_whose_rows_were_lost() {
    let mut fleet = running(Fleet::new(day(9_000), START));
    assert!(fleet.pods[2].try_take(1_000));
    fleet.pods[2].limiter.with_ledger(Ledger::leave);
    for _ in 0..10 {
        fleet.pass(100);
        fleet.tick_all();
        for _ in 0..4 {
            let packets = fleet.collect().into_iter().filter(|it| !matches!(it.message, Some(Message::Row(_))));
            packets.for_each(|packet| fleet.deliver(&packet));
        }
    }
    lose(&mut fleet, 2);
    assert_eq!(fleet.drain_all(1), 7_700);
}

#[test]
fn each_pod_applies_a_new_amount_to_its_part_of_the_day() {
    for (amount, left) in [(90_000, 89_700), (1_200, 900), (240, 0)] {
        let mut fleet = running(Fleet::new(day(9_000), START));
        fleet.reload(0, [day(amount)]);
        fleet.run(PROMISED);
        assert_eq!(fleet.rights(START - 1_000 * MINUTE), (amount + 2 * 9_000) / 3);
        reload(&mut fleet, day(amount));
        assert!(fleet.pods.iter().all(|pod| pod.handle.standings()[0].limit == amount));
        assert_eq!(fleet.drain_all(1), left);
        reload(&mut fleet, day(100_000));
        assert_eq!(fleet.drain_all(1), 99_700 - left);
    }
}

#[test]
fn amount_that_is_rolled_out_applies_to_the_running_day() {
    for amount in [90_000, 1_000] {
        let mut fleet = running(Fleet::new(day(9_000), START));
        fleet.quota = day(amount);
        roll(&mut fleet);
        assert_eq!(fleet.drain_all(1), amount - 300);
    }
}

#[test]
fn replayed_messages_issue_nothing() {
    let mut fleet = running(Fleet::new(day(9_000), START));
    lose(&mut fleet, 0);
    reload(&mut fleet, day(10_000));
    let mut spent = 300;
    for packet in fleet.sent.clone().iter().filter(|it| it.from != 0 && it.message.is_some()) {
        fleet.force(packet);
        fleet.run(1);
        spent += fleet.drain_all(1);
    }
    assert_eq!(spent, 10_000);
}

#[test]
fn deployment_that_is_added_after_a_rollout_gets_the_day() {
    let mut fleet = running(Fleet::new(quota(), START));
    roll(&mut fleet);
    live(&fleet).into_iter().for_each(|pod| fleet.deploy(pod, "added", day(1_000)));
    fleet.run(PROMISED);
    assert_eq!(fleet.drain_all(1), 1_000);
}

#[test]
fn day_that_a_reload_adds_applies_at_once_and_counts_from_zero() {
    let ample = Quota::tokens(1_000_000).per_minute();
    for (is_rolled, keeps_minute) in [(false, true), (true, true), (true, false)] {
        let mut fleet = running(Fleet::new(ample, START));
        if is_rolled {
            roll(&mut fleet);
        }

        // The first pod to have the day uses it while the others only track it.
        let quotas = Vec::from_iter([day(900)].into_iter().chain(keeps_minute.then_some(ample)));
        let pods = live(&fleet);
        fleet.reload(pods[0], quotas.clone());
        fleet.run(PROMISED);
        assert!(fleet.pods[pods[0]].try_take(100));
        fleet.run(PROMISED);
        pods[1..].iter().for_each(|pod| fleet.reload(*pod, quotas.clone()));
        fleet.run(2 * PROMISED);
        assert_eq!(fleet.drain_all(1), 800, "{is_rolled}, {keeps_minute}");

        reload(&mut fleet, ample);
        live(&fleet).into_iter().for_each(|pod| fleet.reload(pod, quotas.clone()));
        fleet.run(2 * PROMISED);
        assert_eq!(fleet.drain_all(1), 0, "a day that is added again keeps its usage");
    }
}

#[test]
fn long_window_that_a_reload_adds_just_before_its_boundary_is_whole_after_it() {
    let long = Quota::tokens(900).per(Duration::from_secs(300)).at_once();
    let boundary = START + 5 * MINUTE;

    // The pods' last windows of 55 s run from 25 s before the boundary until 30 s after it.
    for (old_seconds, reloads) in cases([
        (60, [boundary - 20_000, boundary - 900, boundary + 20_000]),
        (60, [boundary - 900; 3]),
        (55, [boundary - 20_000; 3]),
    ]) {
        let mut fleet = Fleet::new(Quota::tokens(1_000_000).per(Duration::from_secs(old_seconds)), START);
        add(&mut fleet, reloads.len());
        for (pod, at) in reloads.iter().enumerate() {
            fleet.run_until(*at);
            assert!(fleet.pods[pod].try_take(0));
            fleet.reload(pod, [long]);
        }

        fleet.run_until(boundary + 40_000);
        assert_eq!(fleet.drain_all(1), 900, "{old_seconds} s, {reloads:?}");
    }
}

#[test]
fn day_that_a_reload_adds_waits_for_midnight_if_its_shares_cannot_be_taken_over() {
    let minute = Quota::tokens(3_000).per_minute();
    for (lost_pods, first_window) in [(LostPods::Keep, FirstWindow::Admit), (LostPods::Failover, FirstWindow::Wait)] {
        let mut fleet = Fleet::new(minute, START);
        start(&mut fleet, 0..3, lost_pods, first_window);
        list(&mut fleet);
        (0..3).for_each(|pod| fleet.reload(pod, [minute, day(900)]));
        fleet.run_until(START + 2 * MINUTE + 5_000);
        assert_eq!(fleet.drain_all(1), 3_000, "{lost_pods:?}");
    }
}

#[test]
fn first_window_wait_makes_keep_the_default() {
    for (first_window, left) in [(FirstWindow::Admit, 3_000), (FirstWindow::Wait, 2_000)] {
        let mut fleet = Fleet::new(Quota::tokens(3_000).per_minute(), START);
        fleet.preset = Preset::WholeLimit;
        (0..3).for_each(|slot| _ = fleet.start(slot, Directory::Name, RosterSettings { first_window, ..settings() }));
        list(&mut fleet);
        fleet.kill(2);
        fleet.run_until(START + MINUTE + 5_000);
        assert_eq!(fleet.drain_all(1), left, "{first_window:?}");
    }
}

#[test]
fn day_that_is_removed_and_added_again_keeps_its_usage() {
    let elsewhere = Quota::tokens(9_000).per_day(Zone::offset(3_600).unwrap()).at_once();
    for (deployment, again) in
        crate::size::cases([("other", day(9_000)), (DEPLOYMENT, day(9_000)), (DEPLOYMENT, elsewhere)])
    {
        let mut fleet = running(Fleet::new(day(9_000), START));
        (fleet.deployment, fleet.quota) = (deployment, quota());
        roll(&mut fleet);
        roll(&mut fleet);
        (fleet.deployment, fleet.quota) = (DEPLOYMENT, again);
        roll(&mut fleet);
        assert_eq!(fleet.drain_all(1), 8_700, "{deployment}, {again}");
    }
}

#[test]
fn fleet_that_starts_apart_gets_the_day_only_with_admit() {
    for (first_window, admitted) in [(FirstWindow::Admit, 9_000), (FirstWindow::Wait, 0)] {
        let mut fleet = Fleet::new(day(9_000), START);
        start(&mut fleet, [0], LostPods::Reclaim, first_window);
        fleet.list(0, &[address(0), address(1)]);
        fleet.run(600);
        start(&mut fleet, [1], LostPods::Reclaim, first_window);
        list(&mut fleet);
        assert_eq!(fleet.drain_all(1), admitted);
    }
}

#[test]
fn state_files_keep_a_raised_day_through_restarts() {
    let folder = crate::state::Folder::new();
    let mut fleet = Fleet::new(day(900), START);
    fleet.state = Some(folder.0.clone());
    let mut fleet = running(fleet);
    fleet.quota = day(9_000);
    reload(&mut fleet, day(9_000));
    let mut restart = |pods: &[usize]| {
        pods.iter().for_each(|pod| fleet.kill(*pod));
        start(&mut fleet, pods.iter().map(|pod| pod % 3), LostPods::Failover, FirstWindow::Admit);
        list(&mut fleet);
        live(&fleet).into_iter().map(|pod| fleet.pods[pod].handle.standings()[0].spendable).sum::<u64>()
    };
    assert_eq!(restart(&[0]), 8_700);
    let left = restart(&[1, 2, 3]);
    assert!((8_700 * 7 / 8..=8_700).contains(&left), "{left}");
}

#[test]
fn resumed_pod_keeps_back_what_a_slow_peer_has_yet_to_give_up() {
    let folder = crate::state::Folder::new();
    let mut fleet = Fleet::new(day(9_000), START);
    fleet.state = Some(folder.0.clone());
    let mut fleet = running(fleet);
    fleet.kill(2);
    fleet.run(100);
    assert_eq!(fleet.drain_all(1), 8_700);

    start(&mut fleet, [2], LostPods::Failover, FirstWindow::Admit);
    let all = [0, 1, 2].map(address);
    live(&fleet).into_iter().for_each(|pod| fleet.list(pod, &all));
    fleet.run(4);

    // Pod 1 still replies, but has no tick in which to lower its part.
    for _ in 0..25 {
        fleet.pass(100);
        for pod in [0, 3] {
            fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
        }
        fleet.heartbeat();
        fleet.settle();
    }
    assert!(fleet.pods[3].limiter.with_ledger(|ledger, now| ledger.is_ready(now)));
    assert_eq!(fleet.drain_all(1), 0);
}

#[test]
fn elastic_allowance_is_not_renewed() {
    let mut fleet = Fleet::new(day(9_000), START);
    fleet.policy.mode = Mode::Elastic { beta: Portion::percent(10) };
    let mut fleet = running(fleet);
    assert_eq!(fleet.drain_all(1), 9_600);
    fleet.run(700);
    lose(&mut fleet, 0);
    assert_eq!(fleet.drain_all(1), 0);
}

/// Returns three pods at which 40% of the limit is guaranteed to chats.
fn fleet_with_classes(quota: Quota, start_ms: u64) -> Fleet {
    let mut fleet = Fleet::new(quota, start_ms);
    fleet.classes = vec![("chat", 1), ("job", 1)];
    fleet.guarantees = vec![("chat", 40.0)];
    add(&mut fleet, 3);
    fleet
}

/// Returns what jobs can spend at the live pods, and what chats can spend after them.
fn drain_classes(fleet: &Fleet) -> [usize; 2] {
    ["job", "chat"].map(|class| {
        let handles = live(fleet).into_iter().map(|pod| fleet.pods[pod].handle.class(class).unwrap());
        let drain = |it: quotum::Handle| {
            std::iter::from_fn(|| it.try_acquire(Claim::tokens(10)).ok().map(|it| it.settle(10))).count()
        };
        10 * handles.map(drain).sum::<usize>()
    })
}

#[test]
fn class_keeps_its_guarantee_of_returned_quota() {
    let mut fleet = fleet_with_classes(day(9_000), START);
    lose(&mut fleet, 0);
    assert_eq!(drain_classes(&fleet), [5_400, 3_600]);
}

#[test]
fn withdrawn_share_is_no_longer_set_aside_for_a_class() {
    let hour = Quota::tokens(9_000).per(Duration::from_secs(3_600)).at_once();
    let next_hour = START + 20 * MINUTE;
    let mut fleet = fleet_with_classes(hour, next_hour - MINUTE);

    // The other two divide the next hour, and this pod takes its share too.
    let newest = (0..3).max_by_key(|pod| fleet.pods[*pod].id).unwrap();
    fleet.cut.extend((0..3).flat_map(|other| [(newest, other), (other, newest)]));
    fleet.run_until(next_hour + 5_000);
    fleet.pods.iter().for_each(|pod| drop(pod.handle.try_acquire(Claim::tokens(1))));
    assert_eq!(fleet.rights(next_hour), 12_000);

    fleet.cut.clear();
    fleet.run(100);
    assert_eq!(drain_classes(&fleet), [5_400, 3_600]);
}

#[test]
fn lowered_day_shrinks_the_classes_shares_once() {
    let mut fleet = fleet_with_classes(day(9_000), START);
    for pod in &mut fleet.pods {
        let builder = Limiter::builder().deployment_with(DEPLOYMENT, [day(7_500)], fleet.policy.clone());
        let builder = builder.classes(DEPLOYMENT, fleet.classes.clone()).guarantee(DEPLOYMENT, "chat", 40.0);
        pod.limiter = pod.limiter.reconfigure(builder).unwrap();
    }
    fleet.run(PROMISED);
    assert_eq!(drain_classes(&fleet), [4_500, 3_000]);
}

#[test]
fn thousand_daily_limits_are_taken_over_in_time() {
    let names = || (0..size(100, 1_000)).map(|number| format!("model-{number}"));
    let configure = |fleet: &mut Fleet, pod: usize| {
        let builder = names().fold(Limiter::builder(), |builder, name| builder.deployment(name, [day(900)]));
        fleet.pods[pod].limiter = fleet.pods[pod].limiter.reconfigure(builder).unwrap();
    };
    let mut fleet = Fleet::new(quota(), START);
    add(&mut fleet, 1);
    configure(&mut fleet, 0);
    fleet.run(PROMISED);
    names()
        .for_each(|it| fleet.pods[0].limiter.handle(&it).unwrap().try_acquire(Claim::tokens(100)).unwrap().settle(100));
    add(&mut fleet, 2);
    (1..3).for_each(|pod| configure(&mut fleet, pod));
    lose(&mut fleet, 0);
    for pod in &fleet.pods[1..] {
        assert!(names().all(|name| pod.limiter.handle(&name).unwrap().standings()[0].spendable == 400));
    }
}

#[test]
fn standalone_limiter_follows_its_amount_unless_it_has_keep() {
    for (lost_pods, left) in [(LostPods::Reclaim, 994), (LostPods::Keep, 0)] {
        let clock = ManualClock::default();
        clock.set(START);
        let limiter = Limiter::builder().deployment("a", [day(6)]).clock(clock).build().unwrap();
        limiter.set_lost_pods(lost_pods);
        let handle = limiter.handle("a").unwrap();
        handle.try_acquire(Claim::tokens(6)).unwrap().settle(6);
        limiter.reconfigure(Limiter::builder().deployment("a", [day(1_000)])).unwrap();
        assert_eq!(handle.standings()[0].spendable, left);
        assert_eq!(handle.try_acquire(Claim::tokens(994)).is_ok(), left > 0);
    }
}

/// Returns what the first pod logs about unusable quota in the next ten seconds.
fn logged(fleet: &mut Fleet) -> Vec<String> {
    fleet.run(100);
    fleet.pods[0].limiter.with_ledger(|ledger, _| {
        let notes = std::iter::from_fn(|| ledger.poll_note()).filter(|it| matches!(it, Note::QuotaUnusable { .. }));
        notes.map(|it| it.to_string()).collect()
    })
}

#[track_caller]
fn assert_logs(fleet: &mut Fleet, parts: &[&str]) {
    let lines = logged(fleet);
    assert!(lines.len() == 1 && parts.iter().all(|part| lines[0].contains(part)), "{lines:?}");
}

#[test]
fn lost_part_of_a_day_is_explained_under_keep() {
    for (spent, lost) in [(0, "3000 tokens of"), (100, "2900 tokens of")] {
        let mut fleet = Fleet::new(day(9_000), START);
        start(&mut fleet, 0..3, LostPods::Keep, FirstWindow::Admit);
        list(&mut fleet);
        assert!(spent == 0 || fleet.pods[2].try_take(spent));
        assert_eq!(logged(&mut fleet), [""; 0]);
        lose(&mut fleet, 2);
        assert_logs(&mut fleet, &[lost, "7 h 20 min", "lost_pods: keep", "failover"]);
        reload(&mut fleet, day(10_000));
        assert_logs(&mut fleet, &["from 9000 to 10000 tokens", "lost_pods: keep"]);
    }
}

#[test]
fn delayed_takeover_names_the_unreachable_pods() {
    let mut fleet = running(Fleet::new(day(9_000), START));
    (1..3).for_each(|pod| fleet.kill(pod));
    fleet.run(150);
    assert_logs(&mut fleet, &["5800 tokens of", "is unreachable", "majority"]);
}
