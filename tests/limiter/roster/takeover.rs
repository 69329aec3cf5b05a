//! The conditions of a takeover, one by one. The simulator's `whole-limit` combines them.

mod amounts;
mod new_peers;
mod records;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, Ledger, LostPods, NameAnswer, Note, RosterNote, RosterSettings, Saved};
use quotum::ledger::{WindowKind, Zone};
use quotum::{Caller, Claim, Preset, Quota};

use super::{LIMIT, START, settings};
use crate::fleet::{Fleet, NullStore, WakeCount, address, poll};
use crate::size::{cases, size};

const HOUR: Duration = Duration::from_secs(3_600);

/// The seconds within which a takeover is promised.
const PROMISED: usize = 10;

/// A caller's limit per hour.
const BUDGET: u64 = 60;

fn hour() -> Quota {
    Quota::tokens(LIMIT).per(HOUR).at_once()
}

/// It holds just over `LIMIT` tokens.
fn daily_bucket() -> Quota {
    Quota::tokens(10_614).per(24 * HOUR).bucket(10_614)
}

/// Returns a quota of each kind that lasts for over a minute.
fn long_quotas(amount: u64) -> [Quota; 4] {
    let tokens = Quota::tokens(amount);
    let sliding = tokens.per(24 * HOUR).of_kind(WindowKind::SLIDING).unwrap();
    [tokens.per_day(Zone::UTC).at_once(), tokens.per_day(Zone::UTC), tokens.per(24 * HOUR).bucket(amount), sliding]
}

/// A fleet that takes over, and whose discovery lists the addresses in `listed`.
struct Pods {
    fleet: Fleet,
    listed: Vec<usize>,
    settings: RosterSettings,
    lost_pods: LostPods,
    /// The number of DNS names, to which the addresses are assigned in turn.
    names: usize,
    /// Whether a single pod looks for peers too, as it must for a rollout.
    has_seeds: bool,
}

impl Pods {
    fn new(quota: Quota, listed: usize) -> Self {
        let mut fleet = Fleet::new(quota, START + 10 * 24 * 3_600_000);
        fleet.preset = Preset::WholeLimit;
        let listed = Vec::from_iter(0..listed);
        Self { fleet, listed, settings: settings(), lost_pods: LostPods::Failover, names: 0, has_seeds: false }
    }

    /// Without takeovers, the pods that start from now on neither store nor gossip the usage, like those of 0.8.0 without
    /// a preset.
    fn set_takeovers(&mut self, takes_over: bool) {
        self.fleet.preset = if takes_over { Preset::WholeLimit } else { Preset::NeverExceed };
        self.lost_pods = if takes_over { LostPods::Failover } else { LostPods::Keep };
    }

    fn with_state(mut self, name: &str) -> Self {
        let folder = std::env::temp_dir().join(format!("quotum-takeover-{}-{name}", std::process::id()));
        self.fleet.state = Some(folder);
        self
    }

    fn started(mut self) -> Self {
        self.start(self.listed.clone());
        self
    }

    fn start(&mut self, slots: impl IntoIterator<Item = usize>) {
        for slot in slots {
            let is_alone = self.listed.len() == 1 && !self.has_seeds;
            let directory = if is_alone { Directory::Alone } else { Directory::Name };
            let pod = self.fleet.start(slot, directory, self.settings);
            self.fleet.pods[pod].limiter.set_lost_pods(self.lost_pods);
        }
        self.run(4);
    }

    fn live(&self) -> Vec<usize> {
        (0..self.fleet.pods.len()).filter(|pod| self.fleet.pods[*pod].alive).collect()
    }

    fn run(&mut self, seconds: usize) {
        let addresses: Vec<SocketAddr> = self.listed.iter().copied().map(address).collect();
        let listed = |name: usize| addresses.iter().skip(name).step_by(self.names).copied().collect();
        let answer = |name: usize| NameAnswer { name: format!("name-{name}"), listed: listed(name), error: None };
        let names: Vec<NameAnswer> = (0..self.names).map(answer).collect();
        for _ in 0..seconds {
            for pod in self.live() {
                self.fleet.pods[pod].limiter.with_ledger(|ledger, now| {
                    ledger.handle_names(names.clone(), now);
                    ledger.handle_listing(&addresses, now);
                });
            }
            self.fleet.run(10);
        }
    }

    fn cut_off(&mut self, pod: usize) {
        self.fleet.cut.extend((0..9).flat_map(|other| [(pod, other), (other, pod)]));
    }

    /// Spends a tenth of the limit at each live pod.
    fn spend(&mut self) {
        assert!(self.live().into_iter().all(|pod| self.fleet.pods[pod].try_take(LIMIT / 10)));
        self.run(1);
    }

    fn crash_all(&mut self) {
        self.live().into_iter().for_each(|pod| self.fleet.kill(pod));
    }

    fn stop(&mut self, pod: usize) {
        self.fleet.pods[pod].limiter.with_ledger(Ledger::leave);
        self.run(8);
        self.fleet.pods[pod].limiter.with_ledger(|ledger, _| ledger.close_state());
        self.fleet.kill(pod);
    }

    fn roll_out(&mut self) {
        for old in self.live() {
            let slot = self.fleet.pods.len();
            self.listed.push(slot);
            self.start([slot]);
            self.stop(old);
            self.listed.retain(|it| address(*it) != self.fleet.pods[old].addr);
        }
    }

    /// Stops all pods gracefully, or kills them. Returns the numbers of their addresses.
    fn end_all(&mut self, is_graceful: bool) -> Vec<usize> {
        if is_graceful {
            self.live().into_iter().for_each(|pod| self.fleet.pods[pod].limiter.with_ledger(|it, _| it.close_state()));
        }
        self.crash_all();
        self.fleet.pass(1_000);
        self.listed.clone()
    }

    fn restart_all(&mut self, is_graceful: bool) {
        let slots = self.end_all(is_graceful);
        self.start(slots);
    }

    /// Spends this much in the whole fleet.
    fn take(&mut self, amount: u64) {
        let mut left = amount;
        for pod in self.live() {
            left -= (0..left).take_while(|_| self.fleet.pods[pod].try_take(1)).count() as u64;
        }
        assert_eq!(left, 0);
        self.run(1);
    }

    /// Returns what the live pods can spend once a takeover is due.
    fn drain(&mut self) -> u64 {
        self.run(PROMISED);
        self.fleet.drain_all(1)
    }

    fn notes(&self, pod: usize) -> Vec<Note> {
        self.fleet.pods[pod].limiter.with_ledger(|ledger, _| std::iter::from_fn(|| ledger.poll_note()).collect())
    }

    /// Returns how much of a caller's long window the first live pod admits after this many seconds.
    fn drain_budget(&mut self, seconds: usize) -> u64 {
        let define = |pod: usize| self.fleet.pods[pod].limiter.callers("team", [Quota::tokens(BUDGET).per(HOUR)]);
        let limits = Vec::from_iter(self.live().into_iter().map(|pod| define(pod).unwrap()));
        self.run(seconds);

        let caller = limits[0].caller(["a"]);
        (0..).take_while(|_| self.take_for(&caller, 1)).count() as u64
    }

    /// Returns whether a caller's request is admitted, once it is decided.
    fn take_for(&mut self, caller: &Caller, tokens: u64) -> bool {
        let mut request = Box::pin(caller.acquire(Claim::tokens(tokens)));
        loop {
            match poll(&mut request, &Arc::new(WakeCount::default())) {
                Poll::Ready(result) => return result.map(|permit| permit.settle(tokens)).is_ok(),
                Poll::Pending => self.fleet.run(1),
            }
        }
    }

    /// Returns one caller of a limit per minute, at a pod.
    fn caller(&self, pod: usize) -> Caller {
        self.fleet.pods[pod].limiter.callers("team", [Quota::tokens(BUDGET).per_minute()]).unwrap().caller(["a"])
    }
}

impl Drop for Pods {
    fn drop(&mut self) {
        self.fleet.pods.clear();
        self.fleet.state.iter().for_each(|folder: &PathBuf| _ = std::fs::remove_dir_all(folder));
    }
}

/// Each of three pods spends a tenth of the limit, and one is lost. Returns what the others can spend.
fn left_after_a_loss(pods: Pods) -> u64 {
    let mut pods = pods.started();
    pods.spend();
    pods.fleet.kill(0);
    pods.drain()
}

#[test]
fn lost_pods_part_is_taken_over_without_its_usage() {
    for quota in [hour(), daily_bucket()] {
        assert_eq!(left_after_a_loss(Pods::new(quota, 3)), quota.largest_claim() - 2_700, "{quota}");
    }
}

#[test]
fn pods_take_over_unless_they_keep() {
    for preset in [Preset::WholeLimit, Preset::NeverExceed] {
        for (lost_pods, left) in [(LostPods::Keep, 4_200), (LostPods::Failover, 6_300), (LostPods::Reclaim, 6_300)] {
            let mut pods = Pods::new(hour(), 3);
            (pods.fleet.preset, pods.lost_pods) = (preset, lost_pods);
            assert_eq!(left_after_a_loss(pods), left, "{preset:?}, {lost_pods:?}");
        }
    }
}

#[test]
fn takeover_leaves_a_window_closed_that_began_before_a_waiting_fleet() {
    let mut pods = Pods::new(hour(), 3);
    pods.settings.first_window = FirstWindow::Wait;
    assert_eq!(pods.started().drain(), 0);
}

#[test]
fn silent_pod_counts_until_it_is_skipped() {
    let mut pods = Pods::new(hour(), 3).started();
    pods.spend();
    pods.cut_off(2);
    pods.run(6);
    assert_eq!(pods.fleet.drain_all(1), 6_300);
}

#[test]
fn returning_pods_part_is_taken_back() {
    for quota in [hour(), daily_bucket()] {
        let mut pods = Pods::new(quota, 3).started();
        pods.spend();
        pods.cut_off(0);
        pods.run(PROMISED);
        let is_takeover =
            |note: &Note| matches!(note, Note::QuotaTakenOver { .. }) && note.to_string().contains("pod-0");
        assert!(pods.notes(1).iter().any(is_takeover));

        pods.fleet.cut.clear();
        assert_eq!(pods.drain(), quota.largest_claim() - 2_700, "{quota}");
    }
}

#[test]
fn two_pods_that_have_met_each_take_over_and_report_it() {
    let mut pods = Pods::new(hour(), 2).started();
    pods.spend();
    pods.cut_off(0);
    assert_eq!(pods.drain(), 2 * 7_200);

    pods.fleet.cut.clear();
    pods.run(3);
    for pod in 0..2 {
        let notes = pods.notes(pod).into_iter();
        assert_eq!(notes.filter(|it| matches!(it, Note::Roster(RosterNote::MutualTakeover { .. }))).count(), 1);
    }
}

#[test]
fn pods_that_meet_again_keep_one_copy_of_a_minute() {
    for size in [2, 3] {
        let mut pods = Pods::new(Quota::tokens(LIMIT).per_minute(), size).started();
        pods.cut_off(0);
        pods.run(60);
        pods.spend();

        pods.fleet.cut.clear();
        assert_eq!(pods.drain(), LIMIT - size as u64 * LIMIT / 10, "{size} pods");
    }
}

#[test]
fn two_sites_that_meet_again_never_hold_a_third_copy() {
    let minute = Quota::tokens(LIMIT).per_minute();
    for quota in [minute, minute.bucket(LIMIT)] {
        // The older site has two pods. All three meet and take over within these ticks.
        for ticks in (0..=40).step_by(size(10, 1)) {
            let mut pods = Pods::new(quota, 3);
            pods.names = 2;
            let mut pods = pods.started();
            pods.cut_off(1);
            pods.run(80);
            pods.fleet.cut.clear();
            pods.fleet.run(ticks);

            let admitted = pods.fleet.drain_all(10);
            let whole = quota.largest_claim();
            assert!((whole * 9 / 10..=2 * whole).contains(&admitted), "{admitted} of {quota} after {ticks} ticks");
        }
    }
}

#[test]
fn two_pods_that_meet_again_make_no_third_copy_of_a_callers_minute() {
    let mut pods = Pods::new(hour(), 2).started();
    let callers = [pods.caller(0), pods.caller(1)];
    pods.cut_off(0);
    pods.run(60);
    pods.fleet.cut.clear();
    pods.run(3);

    // The large request lacks one token, which must not make the pod's unspent rights look lost.
    let mut admitted = 0;
    for caller in &callers {
        for tokens in [1, BUDGET, BUDGET - 1, BUDGET - 1] {
            admitted += if pods.take_for(caller, tokens) { tokens } else { 0 };
        }
    }
    assert!((BUDGET..=2 * BUDGET).contains(&admitted), "{admitted}");
}

#[test]
fn two_sites_that_meet_again_make_no_third_copy_of_a_callers_minute() {
    // Only the caller's primary takes over, so each pod of the larger site takes a turn at being the first.
    for order in [[0, 2, 1], [2, 0, 1]] {
        let mut pods = Pods::new(hour(), 3);
        pods.names = 2;
        let mut pods = pods.started();
        let callers = order.map(|pod| pods.caller(pod));
        pods.cut_off(1);
        pods.run(60);
        pods.fleet.cut.clear();
        pods.run(3);

        let mut admitted = 0;
        for caller in &callers {
            admitted += (0..).take_while(|_| pods.take_for(caller, 1)).count() as u64;
        }
        assert!((BUDGET..=2 * BUDGET).contains(&admitted), "{admitted} in the order {order:?}");
    }
}

#[test]
fn stalled_pod_drops_its_reclaimed_share_although_it_saw_no_silence() {
    let mut pods = Pods::new(Quota::tokens(LIMIT).per_minute(), 2).started();
    pods.run(60);
    pods.fleet.pods[0].alive = false;
    pods.run(60);
    assert_eq!(pods.fleet.pods[1].drain(1), LIMIT);

    // The waiting frames arrive before the first tick.
    pods.fleet.pods[0].alive = true;
    pods.fleet.heartbeat();
    assert_eq!(pods.drain(), 0);
}

#[test]
fn late_row_of_a_dead_pod_does_not_delay_the_takeover() {
    let mut pods = Pods::new(hour(), 3).started();
    pods.spend();
    assert!(pods.fleet.pods[0].try_take(1));
    pods.fleet.pass(100);
    pods.fleet.tick_all();
    let last_packets = pods.fleet.collect();
    pods.fleet.kill(0);

    // The two survivors relay the rows to each other.
    pods.run(5);
    for packet in last_packets.iter().filter(|packet| packet.from == 0) {
        let message = packet.message.clone().unwrap();
        let relay = pods.fleet.pods[3 - packet.to].id;
        pods.fleet.pods[packet.to].limiter.with_ledger(|ledger, now| ledger.handle_message(relay, message, now));
    }
    pods.run(PROMISED - 5);
    assert_eq!(pods.fleet.drain_all(1), LIMIT - 2_701);
}

#[test]
fn callers_usage_at_a_departed_pod_without_reports_is_not_issued_again() {
    let mut pods = Pods::new(hour(), 1);
    pods.listed = vec![0, 1];
    pods.set_takeovers(false);
    pods.start([0]);
    pods.set_takeovers(true);
    pods.start([1]);
    let callers = [pods.caller(0), pods.caller(1)];
    pods.run(60);

    assert!(pods.take_for(&callers[0], 10));
    pods.stop(0);
    pods.listed = vec![1];
    pods.run(PROMISED);
    assert_eq!((0..).take_while(|_| pods.take_for(&callers[1], 1)).count() as u64, BUDGET - 10);
}

#[test]
fn lost_pods_part_of_an_idle_minute_is_shown_as_available() {
    for size in [2, 3] {
        let mut pods = Pods::new(Quota::tokens(LIMIT).per_minute(), size).started();
        pods.run(60);
        pods.fleet.kill(0);
        pods.run(PROMISED);

        let standing = &pods.fleet.pods[1].handle.standings()[0];
        assert_eq!(standing.spendable + standing.margin_reachable, LIMIT, "{size} pods");
    }
}

#[test]
fn two_pods_that_have_never_met_keep_their_halves() {
    let mut pods = Pods::new(hour(), 2);
    pods.cut_off(0);
    let mut pods = pods.started();
    pods.run(60);
    assert_eq!([0, 1].map(|pod| pods.fleet.pods[pod].drain(1)), [LIMIT / 2; 2]);
}

#[test]
fn three_names_with_one_address_each_need_the_majority() {
    let mut pods = Pods::new(hour(), 3);
    pods.names = 3;
    let mut pods = pods.started();
    pods.spend();
    pods.cut_off(0);
    pods.run(PROMISED);
    assert_eq!(pods.fleet.pods[0].drain(1), 2_100);
    assert_eq!(pods.drain(), 6_300);
}

#[test]
fn nobody_takes_a_known_members_share_of_a_callers_long_window() {
    let mut pods = Pods::new(hour(), 3).started();
    for pod in &pods.fleet.pods {
        pod.limiter.callers("team", [Quota::tokens(BUDGET).per(HOUR)]).unwrap();
    }
    pods.run(3);
    pods.fleet.kill(2);
    assert_eq!(pods.drain_budget(60), BUDGET * 2 / 3);
}

#[test]
fn address_that_never_replies_closes_callers_long_windows_only_without_a_majority() {
    for (running, listed, seconds, admitted) in [(2, 3, 15, 0), (2, 3, 35, BUDGET), (2, 4, 60, 0), (1, 2, 60, 0)] {
        let mut pods = Pods::new(hour(), listed);
        pods.start(0..running);
        assert_eq!(pods.drain_budget(seconds), admitted, "{running} of {listed} after {seconds} s");
    }
}

#[test]
fn restarts_and_a_rollout_with_state_keep_the_usage() {
    for quota in [hour(), daily_bucket()] {
        let mut pods = Pods::new(quota, 3).with_state("restarts").started();
        for _ in 0..2 {
            pods.spend();
            pods.crash_all();
            pods.start(0..3);
        }
        pods.roll_out();

        let standing = pods.fleet.pods[pods.live()[0]].handle.standings().remove(0);
        assert_eq!(standing.used, 5_400, "{quota}");
        assert_eq!(pods.drain(), quota.largest_claim() - 5_400, "{quota}");
    }
}

#[test]
fn crash_loop_of_a_lone_pod_neither_refills_nor_closes_a_limit() {
    for quota in [hour(), daily_bucket()] {
        let mut pods = Pods::new(quota, 1).with_state("loop");
        let mut admitted = 0;
        for _ in 0..40 {
            let pod = pods.fleet.start(0, Directory::Alone, settings());
            admitted += (0..30).filter(|_| pods.fleet.pods[pod].try_take(10)).count() as u64 * 10;
            pods.fleet.kill(pod);
            pods.fleet.pass(100);
        }
        assert!((LIMIT * 99 / 100..=quota.largest_claim()).contains(&admitted), "{admitted} of {quota}");
    }
}

#[test]
fn late_pod_gives_up_stored_rights_that_were_taken_over() {
    let mut pods = Pods::new(hour(), 3).with_state("late").started();
    pods.spend();
    pods.crash_all();
    pods.start(0..2);
    pods.run(30);
    assert_eq!(pods.drain(), 6_300);

    let late = pods.fleet.start(2, Directory::Name, settings());
    while !pods.fleet.pods[late].limiter.status().ready {
        pods.run(1);
    }
    assert_eq!(pods.fleet.drain_all(1), 0);
}

#[test]
fn restarted_pod_gives_up_a_minutes_stored_rights_before_its_first_request() {
    let mut pods = Pods::new(Quota::tokens(LIMIT).per_minute(), 3).with_state("minute").started();
    pods.spend();
    pods.fleet.kill(2);
    assert_eq!(pods.drain(), 6_300);

    let restarted = pods.fleet.start(2, Directory::Name, settings());
    while !pods.fleet.pods[restarted].limiter.status().ready {
        pods.run(1);
    }
    assert_eq!(pods.fleet.drain_all(1), 0);
}

#[test]
fn usage_of_pods_without_takeovers_is_not_issued_again() {
    for quota in cases([hour(), daily_bucket()]) {
        let mut pods = Pods::new(quota, 3).with_state("rollback").started();
        for takes_over in [false, true, true] {
            pods.spend();
            pods.live().into_iter().for_each(|pod| pods.fleet.pods[pod].limiter.with_ledger(|it, _| it.close_state()));
            pods.crash_all();
            pods.set_takeovers(takes_over);
            pods.start(0..3);
        }
        pods.roll_out();
        assert_eq!(pods.drain(), quota.largest_claim() - 8_100, "{quota}");
    }
}

#[test]
fn rollout_from_pods_without_takeovers_does_not_refill_a_bucket() {
    let mut pods = Pods::new(daily_bucket(), 3);
    pods.set_takeovers(false);
    let mut pods = pods.started();
    assert!(pods.drain() >= LIMIT);

    // The accounts of that slice close, and one refill arrives.
    let slice = daily_bucket().grid().window_at(pods.fleet.pods[0].limiter.now());
    while pods.fleet.now_ms < slice.end().unix_ms() + 700_000 {
        pods.fleet.pass(1_000);
        pods.fleet.tick_all();
        pods.fleet.settle();
    }
    pods.set_takeovers(true);
    pods.roll_out();
    assert_eq!(pods.drain(), daily_bucket().largest_claim() / 7);
}

/// In this file, a fleet had used 2,500 tokens of the hour, and this pod had no rights left.
#[test]
fn stored_usage_stays_readable() {
    for (preset, left) in [(Preset::WholeLimit, LIMIT - 2_500), (Preset::NeverExceed, 0)] {
        let mut fleet = Fleet::new(hour(), START);
        fleet.preset = preset;
        fleet.start(0, Directory::Alone, settings());
        let saved = Saved::read(include_bytes!("../state/v1-usage.state"), [7; 16]).unwrap();
        fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.keep(Some(saved), [7; 16], Box::new(NullStore), now));
        assert_eq!(fleet.drain_all(1), left);
    }
}
