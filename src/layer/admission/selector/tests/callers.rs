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
    let is_admitted = callers.reserve(|| MaxWaits::of(upstreams.iter().map(|it| &it.deployment))).await.is_ok() && {
        let mut selector = Selector::new(upstreams.chunks(1), request(&call, &prompts), None).with_callers(&callers);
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
