//! Permits: how reservations are charged, settled and refunded.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quotum::ledger::{Directory, Endpoint, LimitId, Message, ReplicaId, RosterSettings, Target, Transmit};
use quotum::{BuildError, Claim, Denied, Limiter, Mode, Permit, Policy, Quota, Unit};

use crate::fleet::{self, ManualClock};

const MINUTE: u64 = 60_000;
const START: u64 = 1_000 * MINUTE;

fn limiter(quotas: &[Quota], policy: Policy) -> (Limiter, ManualClock) {
    let clock = ManualClock::default();
    clock.set(START);
    let limiter = Limiter::builder()
        .deployment_with("gpt", quotas.iter().copied(), policy)
        .clock(clock.clone())
        .seed(1)
        .build()
        .expect("a valid configuration");
    (limiter, clock)
}

fn used(limiter: &Limiter, unit: Unit) -> u64 {
    let standings = limiter.handle("gpt").expect("configured").standings();
    standings.iter().filter(|standing| standing.quota.unit() == unit).map(|standing| standing.used).sum()
}

#[test]
fn several_claims_are_charged_together_or_not_at_all() {
    let (limiter, _) =
        limiter(&[Quota::tokens(1_000).per_minute(), Quota::requests(2).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let first = handle.try_acquire(Claim::tokens(100)).expect("fits");
    let second = handle.try_acquire(Claim::tokens(100)).expect("fits");
    let denied = handle.try_acquire(Claim::tokens(100)).expect_err("the third request");
    assert_eq!(denied.by().unit(), Unit::Requests, "the rejection names the exhausted quota");
    assert_eq!(used(&limiter, Unit::Tokens), 200, "its tokens were not charged");
    first.refund();
    let denied = handle.try_acquire(Claim::tokens(950)).expect_err("too many tokens");
    assert_eq!(denied.by().unit(), Unit::Tokens);
    assert_eq!(used(&limiter, Unit::Requests), 1, "its request was not charged");
    drop(second);
}

#[test]
fn an_unstarted_permit_refunds_itself_and_a_started_one_stays_charged() {
    let (limiter, _) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    drop(handle.try_acquire(Claim::tokens(400)).expect("fits"));
    assert_eq!(used(&limiter, Unit::Tokens), 0);
    let mut started = handle.try_acquire(Claim::tokens(400)).expect("fits");
    started.start();
    drop(started);
    assert_eq!(used(&limiter, Unit::Tokens), 400);
}

#[test]
fn settling_replaces_the_estimate_in_every_unit() {
    let quotas = [
        Quota::tokens(10_000).per_minute(),
        Quota::input_tokens(5_000).per_minute(),
        Quota::output_tokens(5_000).per_minute(),
        Quota::requests(10).per_minute(),
    ];
    let (limiter, _) = limiter(&quotas, Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let mut permit = handle.try_acquire(Claim::prompt_and_output(1_000, 2_000)).expect("fits");
    permit.start();
    permit.settle_claim(Claim::prompt_and_output(900, 1_500));
    let all = [Unit::Tokens, Unit::InputTokens, Unit::OutputTokens, Unit::Requests];
    assert_eq!(all.map(|unit| used(&limiter, unit)), [2_400, 900, 1_500, 1]);
}

#[test]
fn usage_is_charged_after_a_zero_reservation() {
    let quotas = [Quota::output_tokens(1_000).per_minute(), Quota::tokens(1_000).per_minute()];
    for (seconds, windows) in [(10, 1), (60, 2)] {
        let (limiter, clock) = limiter(&quotas, Policy::default());
        // Reserve in the middle of a window, then 10 ms before its end. A request that close to the boundary is charged
        // to both windows.
        clock.set(START + seconds * 1_000 - 10);
        let handle = limiter.handle("gpt").expect("configured");
        let mut admitted = 0;
        let denied = loop {
            match handle.try_acquire(Claim::tokens(0)) {
                Ok(permit) => permit.settle_claim(Claim::prompt_and_output(0, 150)),
                Err(denied) => break denied,
            }
            admitted += 150;
            assert!(admitted < 10_000, "the usage is never charged");
        };
        assert_eq!((admitted, denied.reason()), (1_050, "exhausted"), "requests are admitted until there is a debt");
        let retry_after = denied.retry_after().expect("later");
        assert!(retry_after >= Duration::from_millis(10), "not before the window ends: {retry_after:?}");
        for number in 0..windows {
            clock.set(START + number * MINUTE + 30_000);
            let units = [Unit::OutputTokens, Unit::Tokens];
            assert_eq!(units.map(|unit| used(&limiter, unit)), [1_050, 1_050], "window {number}");
        }
    }
}

#[test]
fn exhausted_unit_does_not_reject_requests_that_use_none_of_it() {
    let (limiter, _) =
        limiter(&[Quota::output_tokens(100).per_minute(), Quota::requests(9).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    handle.try_acquire(Claim::prompt_and_output(0, 100)).expect("fits").settle_claim(Claim::prompt_and_output(0, 100));
    handle
        .try_acquire(Claim::prompt_and_output(50, 0))
        .expect("a request without output, such as an embedding")
        .settle(50);
    assert_eq!(used(&limiter, Unit::OutputTokens), 100);
}

#[test]
fn a_permit_can_outlive_the_handle_it_came_from() {
    let (limiter, _) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let mut owned: Permit<'static> = handle.try_acquire(Claim::tokens(400)).expect("fits").into_owned();
    drop(handle);
    assert_eq!(used(&limiter, Unit::Tokens), 400, "into_owned must not refund");
    owned.start();
    owned.settle(100);
    assert_eq!(used(&limiter, Unit::Tokens), 100);
}

#[test]
fn boundary_guard_charges_and_settles_both_windows() {
    let policy = Policy { edge: Duration::from_millis(50), ..Policy::default() };
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_minute()], policy);
    let handle = limiter.handle("gpt").expect("configured");
    clock.set(START + MINUTE - 51);
    let before = handle.try_acquire(Claim::tokens(100)).expect("fits");
    clock.set(START + MINUTE - 50);
    let mut at_the_edge = handle.try_acquire(Claim::tokens(300)).expect("fits both");
    assert!(handle.try_acquire(Claim::tokens(700)).is_err(), "it must fit in both");
    assert_eq!(used(&limiter, Unit::Tokens), 400);
    clock.set(START + MINUTE);
    assert_eq!(used(&limiter, Unit::Tokens), 300, "the next window was charged too");
    assert!(handle.try_acquire(Claim::tokens(701)).is_err());
    at_the_edge.start();
    at_the_edge.settle(200);
    assert_eq!(used(&limiter, Unit::Tokens), 200);
    before.refund();
    assert_eq!(used(&limiter, Unit::Tokens), 200, "a refund goes into the window of its reservation");
}

/// An upstream whose clock is behind counts a request sent just after a window boundary in the previous window.
#[test]
fn request_just_after_a_boundary_must_also_fit_the_previous_window() {
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    clock.set(START + MINUTE);
    let untouched = handle.try_acquire(Claim::tokens(1_000)).expect("both windows are unused");
    assert_eq!(
        handle.try_acquire(Claim::tokens(1)).expect_err("both are full").standing().window_end.unix_ms(),
        START + 2 * MINUTE
    );
    untouched.refund();
    clock.set(START + 2 * MINUTE - 51);
    let mut most = handle.try_acquire(Claim::tokens(900)).expect("fits");
    most.start();
    clock.set(START + 2 * MINUTE + 10);
    let mut both = handle.try_acquire(Claim::tokens(60)).expect("fits both");
    both.start();
    let denied = handle.try_acquire(Claim::tokens(41)).expect_err("the previous window has 40 left");
    assert_eq!((denied.standing().window_end.unix_ms(), denied.standing().spendable), (START + 2 * MINUTE, 40));
    assert_eq!(denied.retry_after(), Some(Duration::from_millis(40)));

    clock.set(START + 2 * MINUTE + 50);
    handle.try_acquire(Claim::tokens(940)).expect("only this window counts").refund();
    both.settle(10);
    assert_eq!(used(&limiter, Unit::Tokens), 10);
}

#[test]
fn rejection_just_after_a_boundary_names_the_quota_that_stays_exhausted() {
    let requests = Quota::requests(2).per(Duration::from_secs(120));
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_minute(), requests], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    for _ in 0..2 {
        handle.try_acquire(Claim::tokens(450)).expect("fits").start();
    }
    clock.set(START + MINUTE + 10);
    let denied = handle
        .try_acquire(Claim::tokens(500))
        .expect_err("no requests are left, and the previous window has too few tokens");
    assert_eq!(denied.by(), requests);
    assert!(denied.retry_after() > Some(Duration::from_secs(30)), "{denied:?}");
}

#[test]
fn a_clock_that_is_never_ahead_needs_no_guard_at_a_windows_start() {
    let clock = ManualClock::default();
    clock.set(START);
    let limiter = Limiter::builder().clock_ahead(Duration::ZERO).clock(clock.clone());
    let limiter = limiter.deployment("gpt", [Quota::tokens(1_000).per_minute()]).build().expect("valid");
    let handle = limiter.handle("gpt").expect("configured");
    for window in 0..4 {
        clock.set(START + window * MINUTE);
        let mut all = handle.try_acquire(Claim::tokens(1_000)).expect("every window has its own budget");
        all.start();
    }
}

#[test]
fn a_refund_after_its_window_has_ended_does_not_reach_the_next() {
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let permit = handle.try_acquire(Claim::tokens(1_000)).expect("fits");
    for late in [1, 2, 3, 4, 5] {
        clock.set(START + late * MINUTE + 50);
        let next = handle.try_acquire(Claim::tokens(1_000)).expect("every window has its own budget");
        if late == 4 {
            next.refund();
            break;
        }
        let mut next = next;
        next.start();
    }
    // The limiter keeps only a few recent windows, and has reused the storage of this permit's window for a later one.
    // The refund must not go there.
    let before = used(&limiter, Unit::Tokens);
    permit.refund();
    assert_eq!(used(&limiter, Unit::Tokens), before);
}

#[test]
fn an_excess_that_settles_after_its_window_has_closed_is_uncovered() {
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    clock.set(START + 50);
    let mut permit = handle.try_acquire(Claim::tokens(500)).expect("fits");
    permit.start();
    clock.set(START + 6 * MINUTE);
    drop(handle.try_acquire(Claim::tokens(1)).expect("fits"));
    limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
    permit.settle(530);
    assert_eq!(limiter.status().limits[0].quotas[0].1.uncovered, 30);
}

#[test]
fn a_clock_that_steps_back_reopens_nothing() {
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let mut all = handle.try_acquire(Claim::tokens(1_000)).expect("fits");
    all.start();
    drop(all);
    clock.set(START + 3 * MINUTE);
    let mut all = handle.try_acquire(Claim::tokens(1_000)).expect("fits");
    all.start();
    drop(all);
    limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
    for back in [START, START + MINUTE, START + 2 * MINUTE] {
        clock.set(back);
        assert!(handle.try_acquire(Claim::tokens(1)).is_err(), "at {back}");
    }
}

#[test]
fn observe_mode_admits_everything_and_counts_would_be_rejections() {
    let policy = Policy { mode: Mode::Observe, ..Policy::default() };
    let (limiter, _) = limiter(&[Quota::tokens(1_000).per_minute()], policy);
    let handle = limiter.handle("gpt").expect("configured");
    for _ in 0..5 {
        let mut permit = handle.try_acquire(Claim::tokens(400)).expect("observe mode never rejects");
        permit.start();
    }
    assert_eq!(used(&limiter, Unit::Tokens), 800);
    assert_eq!(limiter.status().limits[0].observed, 3);
}

#[test]
fn retry_after_is_accurate_and_absent_for_oversized_requests() {
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let mut most = handle.try_acquire(Claim::tokens(900)).expect("fits");
    most.start();
    clock.set(START + 20_000);
    let later = handle.try_acquire(Claim::tokens(200)).expect_err("100 are left");
    let again = later.retry_after().expect("the request is retryable");
    assert!(again >= Duration::from_secs(40) && again <= Duration::from_secs(46), "{again:?}");
    assert_eq!(later.standing().remaining(), 100);
    let never = handle.try_acquire(Claim::tokens(1_001)).expect_err("more than the limit");
    assert!(matches!(never, Denied::TooLarge { .. }));
    clock.set(START + 20_000 + again.as_millis() as u64);
    assert!(handle.try_acquire(Claim::tokens(200)).is_ok(), "it fits exactly after retry_after");
}

#[test]
fn deployments_with_one_limit_id_share_one_budget() {
    let policy = Policy { limit_id: Some("provider".into()), ..Policy::default() };
    let quota = Quota::tokens(1_000).per_minute();
    let limiter = Limiter::builder()
        .deployment_with("east", [quota], policy.clone())
        .deployment_with("west", [quota], policy.clone())
        .build()
        .expect("valid");
    let held = limiter.handle("east").expect("configured").try_acquire(Claim::tokens(800)).map(Permit::into_owned);
    assert!(limiter.handle("west").expect("configured").try_acquire(Claim::tokens(300)).is_err());
    drop(held);
    let other = Quota::tokens(999).per_minute();
    let clash = Limiter::builder()
        .deployment_with("east", [quota], policy.clone())
        .deployment_with("west", [other], policy)
        .build();
    assert!(matches!(clash, Err(BuildError::SharedLimit { .. })));
}

#[test]
fn invalid_configurations_have_specific_errors() {
    let quota = Quota::tokens(1_000).per_second();
    let build = |edge: u64| {
        let policy = Policy { edge: Duration::from_millis(edge), ..Policy::default() };
        Limiter::builder().deployment_with("gpt", [quota], policy).build()
    };
    assert!(build(250).is_ok());
    assert!(
        matches!(build(251), Err(BuildError::Edge { .. })),
        "the guard exceeds the lead time, which is a quarter of the window"
    );
    let twice = Limiter::builder().deployment("gpt", [quota]).deployment("gpt", [quota]).build();
    assert!(matches!(twice, Err(BuildError::DuplicateDeployment(_))));
    assert!(matches!(Limiter::builder().deployment("gpt", []).build(), Err(BuildError::NoQuota(_))));
}

#[test]
fn failed_probe_does_not_count_as_a_rejection() {
    let (limiter, _) = limiter(&[Quota::tokens(100).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let refused = || limiter.status().limits[0].refused.values().sum::<u64>();
    let _kept = handle.probe(Claim::tokens(100)).expect("it fits");
    let denied = handle.probe(Claim::tokens(1)).expect_err("nothing is left");
    assert_eq!(refused(), 0, "another deployment may admit it");
    handle.count_refusal(&denied);
    assert_eq!(refused(), 1);
    handle.try_acquire(Claim::tokens(1)).expect_err("nothing is left");
    assert_eq!(refused(), 2);
}

#[test]
fn deployments_that_share_a_limit_share_its_pause() {
    let clock = ManualClock::default();
    clock.set(START);
    let policy = Policy { limit_id: Some("shared".into()), ..Policy::default() };
    let quotas = [Quota::tokens(100).per_minute()];
    let limiter = Limiter::builder()
        .deployment_with("a", quotas, policy.clone())
        .deployment_with("b", quotas, policy)
        .deployment("c", quotas)
        .clock(clock.clone())
        .build()
        .expect("a valid configuration");
    let until = |id: &str| limiter.get(id).expect("configured").paused_until();
    let end = limiter.now().plus(Duration::from_secs(7));
    limiter.get("a").expect("configured").pause(end);
    assert_eq!([until("a"), until("b"), until("c")], [Some(end), Some(end), None]);
    assert_eq!(limiter.own_pauses(), [(LimitId::of("shared"), end)]);
    limiter.receive_pause(LimitId::of("c"), end);
    limiter.receive_pause(LimitId::of("nobody's"), end);
    assert_eq!((until("c"), limiter.own_pauses().len()), (Some(end), 1));
    clock.set(START + 7_000);
    assert_eq!((until("a"), until("c"), limiter.own_pauses()), (None, None, Vec::new()));
}

#[test]
fn huge_claims_and_settlements_saturate() {
    let policy = Policy { edge: Duration::ZERO, ..Policy::default() };
    let (limiter, clock) = limiter(&[Quota::tokens(1_000).per_second()], policy);
    let handle = limiter.handle("gpt").expect("configured");
    for _ in 0..2 {
        let denied = handle.try_acquire(Claim::tokens(u64::MAX)).expect_err("more than there is");
        assert!(matches!(denied, Denied::TooLarge { requested: u64::MAX, .. }), "{denied}");
    }
    let late: Vec<_> = (0..2).map(|_| handle.try_acquire(Claim::tokens(1)).expect("fits")).collect();
    clock.set(START + MINUTE);
    limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
    late.into_iter().for_each(|permit| permit.settle(u64::MAX));
    let uncovered = limiter.status().limits[0].quotas[0].1.uncovered;
    assert_eq!(uncovered, u64::MAX);
    assert!(handle.try_acquire(Claim::tokens(1_000)).is_ok());
}

/// A standalone limiter owns the whole limit and must give it up when it joins a fleet, even while another thread keeps
/// reserving.
#[test]
fn joining_forfeits_standalone_rights_despite_concurrent_reservations() {
    for round in 0..300 {
        let (limiter, _) = limiter(&[Quota::tokens(1_000_000_000).per_minute()], Policy::default());
        let handle = limiter.handle("gpt").expect("configured");
        let reserve = || handle.try_acquire(Claim::tokens(1)).map(|mut permit| permit.start()).is_ok();
        assert!(reserve());
        let (running, joined) = (AtomicBool::new(false), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !joined.load(Ordering::SeqCst) {
                    reserve();
                    running.store(true, Ordering::SeqCst);
                }
            });
            while !running.load(Ordering::SeqCst) {
                std::hint::spin_loop();
            }
            let slot = Endpoint { node: "pod".into(), addr: fleet::address(0), exclusive: true };
            let settings = RosterSettings { directory: Directory::Static, ..RosterSettings::default() };
            let _ = limiter.attach(ReplicaId::new(limiter.now(), round), slot, settings, Duration::from_millis(100));
            joined.store(true, Ordering::SeqCst);
        });
        assert_eq!(handle.standings()[0].spendable, 0, "round {round}");
    }
}

#[test]
fn pause_is_broadcast_immediately_and_only_once() {
    let (limiter, _) = limiter(&[Quota::tokens(1_000).per_minute()], Policy::default());
    let handle = limiter.handle("gpt").expect("configured");
    let slot = Endpoint { node: "pod".into(), addr: fleet::address(0), exclusive: true };
    let settings = RosterSettings { directory: Directory::Static, ..RosterSettings::default() };
    let attached = limiter.attach(ReplicaId::new(limiter.now(), 1), slot, settings, Duration::from_millis(100));
    attached.expect("it joins once");
    let sent = || limiter.with_ledger(|ledger, _| std::iter::from_fn(|| ledger.poll_transmit()).collect::<Vec<_>>());
    sent();
    let after = |seconds| limiter.now().plus(Duration::from_secs(seconds));
    handle.pause(after(20));
    let message = Message::Pause(LimitId::of("gpt"), after(20));
    assert_eq!(sent(), [Transmit { to: Target::Everyone, message }]);
    // Every in-flight request may extend the pause after the provider's 429, so an extension is not broadcast
    // immediately. The next gossip round carries it.
    handle.pause(after(21));
    assert_eq!(sent(), []);
    assert_eq!(limiter.own_pauses(), [(LimitId::of("gpt"), after(21))]);
}
