use tokio::time::advance;

use super::*;
use Availability::{Available, Cooldown, Unreachable};

const HOUR: Duration = Duration::from_secs(3_600);
const DEFAULT: Rule = Rule { allowed: 2, window: None, cooldown: None };
const BYSTANDER: u64 = u64::MAX;

fn allowing(allowed: u32) -> Rule {
    Rule { allowed, window: Some(HOUR), cooldown: Some(HOUR) }
}

fn fail(health: &Health, rule: Rule, callers: &[u64]) {
    callers.iter().for_each(|caller| _ = health.failed(*caller, Some(rule), None));
}

fn succeed(health: &Health, caller: u64) {
    health.responded();
    health.succeeded(caller, health.epoch());
}

#[tokio::test(start_paused = true)]
async fn unreachable_upstream_is_probed_with_backoff() {
    let health = Health::default();
    health.unreachable();
    health.unreachable();
    let mut wait = INITIAL_PROBE_DELAY;
    for seconds in [2, 4, 8, 16, 30, 30] {
        assert_eq!(health.enter(1), Unreachable(wait));
        advance(wait).await;
        assert_eq!(health.enter(1), Available);
        health.unreachable();
        wait = Duration::from_secs(seconds);
    }
    // Even an error response shows that the upstream is reachable.
    health.responded();
    assert_eq!([health.enter(1), health.enter(2)], [Available; 2]);
    health.unreachable();
    assert_eq!(health.enter(2), Unreachable(INITIAL_PROBE_DELAY));
}

#[tokio::test(start_paused = true)]
async fn one_callers_failures_affect_only_that_caller() {
    for rule in [DEFAULT, allowing(2), Rule { cooldown: Some(HOUR), ..DEFAULT }] {
        let health = Health::default();
        fail(&health, rule, &[1, 1]);
        assert_eq!(health.availability(1), Available);
        fail(&health, rule, &[1; 100]);
        succeed(&health, BYSTANDER);
        assert_eq!([health.enter(1), health.enter(BYSTANDER)], [Cooldown, Available]);
        advance(rule.cooldown.unwrap_or(INITIAL_PROBE_DELAY)).await;
        assert_eq!([health.enter(1), health.enter(1)], [Available, Cooldown]);
        succeed(&health, 1);
        assert_eq!([health.enter(1), health.enter(1)], [Available; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn two_failing_callers_open_the_shared_breaker() {
    for (rule, callers, length) in [
        (DEFAULT, &[1, 2, 1][..], INITIAL_PROBE_DELAY),
        (DEFAULT, &[1, 2, 3], INITIAL_PROBE_DELAY),
        (allowing(0), &[1, 2], HOUR),
        (allowing(1), &[1, 2], HOUR),
        (allowing(3), &[1, 1, 2, 2], HOUR),
    ] {
        let (health, (last, earlier)) = (Health::default(), callers.split_last().unwrap());
        fail(&health, rule, earlier);
        assert_eq!(health.availability(BYSTANDER), Available, "{callers:?}");
        fail(&health, rule, &[*last]);
        advance(length - INITIAL_PROBE_DELAY / 2).await;
        assert_eq!(health.enter(BYSTANDER), Cooldown, "{callers:?}");
        advance(INITIAL_PROBE_DELAY / 2).await;
        assert_eq!([health.enter(BYSTANDER), health.enter(BYSTANDER)], [Available, Cooldown], "{callers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn allowed_failures_add_up_across_successes_but_not_across_windows() {
    let health = Health::default();
    fail(&health, allowing(1), &[1]);
    advance(HOUR).await;
    fail(&health, allowing(1), &[2]);
    succeed(&health, 2);
    assert_eq!(health.availability(BYSTANDER), Available);
    fail(&health, allowing(1), &[3]);
    assert_eq!(health.availability(BYSTANDER), Cooldown);
}

#[tokio::test(start_paused = true)]
async fn caller_failing_while_others_succeed_is_not_evidence() {
    for rule in [DEFAULT, allowing(0), allowing(1), allowing(3)] {
        let health = Health::default();
        fail(&health, rule, &[1]);
        succeed(&health, BYSTANDER);
        fail(&health, rule, &[1, 1, 1, 2, 1, 1]);
        assert_eq!(health.availability(BYSTANDER), Available, "{rule:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn single_failure_of_second_caller_opens_breaker_briefly() {
    for probe_fails in [false, true] {
        let (health, rule) = (Health::default(), allowing(3));
        fail(&health, rule, &[1; 50]);
        fail(&health, rule, &[2, 1, 1]);
        assert_eq!(health.availability(BYSTANDER), Cooldown);
        advance(INITIAL_PROBE_DELAY).await;
        assert_eq!(health.enter(3), Available);
        if probe_fails {
            fail(&health, rule, &[3]);
            advance(HOUR - INITIAL_PROBE_DELAY).await;
        } else {
            succeed(&health, 3);
        }
        assert_eq!(health.availability(BYSTANDER), if probe_fails { Cooldown } else { Available });
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_caller_does_not_take_the_shared_probe() {
    let health = Health::default();
    fail(&health, DEFAULT, &[1, 1, 1, 2]);
    advance(INITIAL_PROBE_DELAY).await;
    assert_eq!(health.enter(1), Available);
    fail(&health, DEFAULT, &[1]);
    assert_eq!(health.enter(BYSTANDER), Available);
}

#[tokio::test(start_paused = true)]
async fn pause_is_shared_while_two_callers_are_paused() {
    let seconds = |seconds| Some(Duration::from_secs(seconds));
    for is_sent_later in [false, true] {
        let health = Health::default();
        let earlier = health.epoch();
        assert_eq!([health.failed(1, None, seconds(60)), health.failed(1, None, seconds(60))], [None; 2]);
        assert_eq!([health.pause_of(1), health.pause_of(2)], [seconds(60), None]);
        health.succeeded(BYSTANDER, if is_sent_later { health.epoch() } else { earlier });
        assert_eq!(health.failed(2, None, seconds(7)), seconds(7).filter(|_| !is_sent_later));
    }
}

#[tokio::test(start_paused = true)]
async fn records_are_bounded_and_expire() {
    let health = Health::default();
    (0..2 * MAX_CALLERS as u64).for_each(|caller| fail(&health, DEFAULT, &[caller]));
    assert_eq!(health.existing().unwrap().callers.len(), MAX_CALLERS);
    advance(RETENTION).await;
    succeed(&health, BYSTANDER);
    assert!(health.existing().is_none());
}
