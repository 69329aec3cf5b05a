//! Callers' requests at the moment when a peer stops replying.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::Full;
use quotum::cluster::Cluster;
use quotum::layer::{LimitLayer, OpenAiChat, Route};
use quotum::{Callers, Claim, Limiter, Policy, Quota};
use tokio::time::{Instant, sleep};
use tower::{Layer, ServiceExt, service_fn};

use crate::gossip::{fleet, within};

const TEAMS: u8 = 100;

/// Returns the survivors of three replicas whose deployment has this `wait`.
async fn just_after_crash(wait: Duration) -> Vec<(Limiter, Callers, Cluster)> {
    let mut pods = Vec::new();
    for (limiter, cluster) in fleet(3).await {
        let policy = Policy { wait, ..Policy::default() };
        let builder = Limiter::builder().deployment_with("m", [Quota::requests(9_000).per_minute()], policy);
        let limiter = limiter.reconfigure(builder).unwrap();
        let teams = limiter.callers("team", [Quota::requests(10).per_minute()]).unwrap();
        pods.push((limiter, teams, cluster));
    }
    // The new limits apply from the next minute.
    for _ in 0..3 {
        within("time has passed", sleep(Duration::from_secs(21))).await;
    }
    pods.pop();
    pods
}

async fn passes_layer(limiter: &Limiter, teams: Callers, team: u8) -> bool {
    let layer = LimitLayer::new(OpenAiChat, limiter.handle("m").unwrap())
        .route(move |_, _| Route::new().caller(&teams, [[team]]));
    let upstream = service_fn(|_: http::Request<Full<Bytes>>| async {
        Ok::<_, Infallible>(http::Response::new(Full::<Bytes>::default()))
    });
    let body =
        Full::<Bytes>::from(r#"{"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "hi"}]}"#);
    let request = http::Request::post("/v1/chat/completions").body(body).unwrap();
    layer.layer(upstream).oneshot(request).await.unwrap().status().is_success()
}

#[tokio::test(start_paused = true)]
async fn a_callers_request_outlasts_the_detection_unless_it_may_not_wait() {
    for wait in [Duration::from_secs(5), Duration::ZERO] {
        let pods = just_after_crash(wait).await;
        let ((limiter, teams, _), begun) = (&pods[0], Instant::now());
        let direct =
            join_all((0..TEAMS).map(async |team| teams.caller([[team]]).acquire(Claim::tokens(1)).await.is_ok()));
        let layered = join_all((TEAMS..2 * TEAMS).map(|team| passes_layer(limiter, teams.clone(), team)));
        let (direct, layered) = within("all are decided", async { tokio::join!(direct, layered) }).await;
        assert_eq!([direct.contains(&false), layered.contains(&false)], [wait.is_zero(); 2], "{wait:?}");
        assert!(begun.elapsed() < wait.max(Duration::from_millis(500)), "{:?}", begun.elapsed());
    }
}
