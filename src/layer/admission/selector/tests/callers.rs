//! The waits of requests that have a caller.

use super::*;
use crate::layer::admission::callers::Payers;
use crate::layer::admission::wait_time::MaxWaits;
use crate::layer::parts::{CallerLabels, Demand, Payer};

/// Returns a team with this limit.
fn team(upstream: &Upstream, quota: Quota) -> Payers {
    let caller = upstream.limiter.callers("team", [quota]).unwrap().caller(["a"]);
    let shown = CallerLabels { each: "team".into(), who: "a".into() };
    Payers { enforced: vec![Payer { caller, estimates: Default::default(), shown }], ..Payers::default() }
}

/// Returns whether a request is admitted, and after how many seconds that is decided.
async fn admit(upstreams: &[Upstream], payers: &Payers) -> (bool, u64) {
    let (call, prompts, begun) = (call(), Prompts::default(), Instant::now());
    let demand = Demand::new((&call, &prompts), upstreams.iter().map(|it| &*it.deployment.meter));
    let mut callers = CallerAdmission::of(payers, demand, Vec::new(), &());
    let max = || MaxWaits::of(upstreams.iter().map(|it| &it.deployment));
    let is_admitted =
        callers.acquire_slots(Vec::new(), "m", max).await.is_ok() && callers.reserve(max).await.is_ok() && {
            let mut selector =
                Selector::new(upstreams.chunks(1), request(&call, &prompts), None).with_callers(&callers);
            selector.next().await.is_some() || selector.wait().await.is_some()
        };
    (is_admitted, begun.elapsed().as_secs())
}

fn spend(payers: &Payers) {
    payers.enforced[0].caller.try_acquire(Claim::tokens(100)).unwrap().settle(100);
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_its_callers_refunds_until_the_limit_is_spent() {
    for (wait, used, expected) in [(40, 10, (true, 3)), (40, 100, (false, 3)), (2, 10, (false, 2)), (0, 10, (false, 0))]
    {
        let upstreams = [Upstream::with("a", Available, secs(60), secs(wait))];
        let payers = team(&upstreams[0], Quota::tokens(100).per_minute());
        let (permit, in_flight) = payers.enforced[0].caller.acquire_in_flight(Claim::tokens(100)).await.unwrap();
        let responds = async {
            tokio::time::sleep(secs(3)).await;
            permit.settle(used);
            drop(in_flight);
        };
        assert_eq!(tokio::join!(admit(&upstreams, &payers), responds).0, expected, "{wait}, {used}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_queued_request_waits_for_its_callers_next_window() {
    let upstreams = [Upstream::with("a", Available, secs(10), secs(40)).full()];
    let payers = team(&upstreams[0], Quota::tokens(100).per_minute());
    let newer = async {
        tokio::time::sleep(secs(1)).await;
        spend(&payers);
        admit(&upstreams, &payers).await
    };
    assert_eq!(tokio::join!(admit(&upstreams, &payers), newer), ((true, 30), (false, 0)));
}

/// Returns a deployment whose window ends after 30 s, with this written `wait` or the default.
fn deployment(wait: Option<u64>) -> Upstream {
    let mut upstream = Upstream::with("a", Available, secs(60), secs(wait.unwrap_or(5)));
    upstream.deployment.has_default_wait = wait.is_none();
    upstream
}

/// Gives a team one slot, and this `wait` for it.
fn with_slot(upstream: &Upstream, mut payers: Payers, wait: u64) -> Payers {
    let slots = upstream.limiter.caller_slots("team", 1).unwrap();
    payers.slots.push((slots.caller(["a"]).with_wait(Some(secs(wait))), payers.enforced[0].shown.clone()));
    payers
}

/// Like [`admit`], for a request that first queues for its caller's slot for 10 s.
async fn admit_after_queue(upstreams: &[Upstream], payers: &Payers) -> (bool, u64) {
    let slot = payers.slots[0].0.try_acquire().unwrap();
    let responds = async {
        tokio::time::sleep(secs(10)).await;
        drop(slot);
    };
    tokio::join!(admit(upstreams, payers), responds).0
}

#[tokio::test(start_paused = true)]
async fn a_request_keeps_its_callers_wait_from_its_arrival_unless_the_deployment_has_its_own() {
    let (served, rejected) = ((true, 30), (false, 10));
    for obstacle in ["tokens", "requests", "pause", "quota"] {
        for (written, wait, expected) in [
            (None, 35, served),
            (None, 25, rejected),
            (Some(5), 35, rejected),
            (Some(0), 35, rejected),
            (Some(60), 35, served),
        ] {
            let upstreams = [if obstacle == "quota" { deployment(written).full() } else { deployment(written) }];
            let amount = if obstacle == "requests" { Quota::requests(1) } else { Quota::tokens(100) };
            let payers = with_slot(&upstreams[0], team(&upstreams[0], amount.per_minute()), wait);
            match obstacle {
                "pause" => upstreams[0].pause(secs(30)),
                "quota" => {}
                _ => spend(&payers),
            }
            assert_eq!(admit_after_queue(&upstreams, &payers).await, expected, "{obstacle}, {written:?}, {wait}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_callers_wait_delays_neither_a_free_deployment_nor_a_request_that_has_not_queued() {
    let upstreams = [deployment(None).full(), deployment(None)];
    let payers = with_slot(&upstreams[0], team(&upstreams[0], Quota::tokens(100).per_minute()), 540);
    assert_eq!(admit_after_queue(&upstreams, &payers).await, (true, 10));
    assert_eq!(admit(&upstreams[..1], &payers).await, (false, 0));
    spend(&payers);
    assert_eq!(admit(&upstreams, &payers).await, (false, 0));
}
