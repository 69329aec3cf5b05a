//! A dry run counts the rejections that enforcement makes on the same traffic.

use std::collections::BTreeMap;

use axum::Router;
use axum::routing::post;
use quotum::cluster::{ClusterConfig, Seeds};
use quotum::layer::{Deployment, Route};
use quotum::ledger::ProviderLimit;
use quotum::{Claim, Pod, Preset, Unit};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::routes::Virtual;
use crate::size::cases;
use crate::*;

const RESPONSE: &str = r#"{"choices":[],"usage":{"prompt_tokens":100,"completion_tokens":100,"total_tokens":200}}"#;
/// The tokens of a response.
const TOKENS: u64 = 200;

fn limiter(is_dry_run: bool, quota: Quota) -> Limiter {
    let variables = |name: &str| (name == "QUOTUM_DRY_RUN").then(|| is_dry_run.to_string());
    let builder = quotum::pod::settings::builder(&variables).unwrap();
    builder.clock(Virtual(Instant::now())).deployment("d", [quota]).preset(Preset::WholeLimit).build().unwrap()
}

/// A pod with one deployment, whose responses take a second. All requests are of one user.
struct Trial {
    pod: Pod,
    app: Router,
    /// The requests that got 429, by the kind of caller whose limit rejected them. It is empty for the deployment.
    rejected: BTreeMap<String, u64>,
}

impl Trial {
    async fn start(is_dry_run: bool, of_deployment: Quota, of_users: Quota) -> Self {
        let limiter = limiter(is_dry_run, of_deployment);
        let pod = Pod::start(&limiter, ClusterConfig::new(Seeds::Alone)).await.unwrap();

        let users = limiter.callers("user", [of_users]).unwrap();
        let route = move |_: &_, _: &_| Route::new().caller(&users, ["a"]);
        let layer = pod.layer(OpenAiChat, Deployment::new(limiter.handle("d").unwrap())).route(route);
        let respond = || async {
            sleep(Duration::from_secs(1)).await;
            RESPONSE
        };
        Self { pod, app: Router::new().route("/", post(respond)).layer(layer), rejected: BTreeMap::new() }
    }

    /// Sends one request after each `gap`, and awaits their responses.
    async fn send(&mut self, requests: usize, gap: Duration) {
        let mut tasks = Vec::new();
        for _ in 0..requests {
            let request = Request::post("/").body(Body::from(CHAT)).unwrap();
            let app = self.app.clone();
            tasks.push(tokio::spawn(async move {
                let (head, body) = app.oneshot(request).await.unwrap().into_parts();
                to_bytes(body, 1 << 20).await.unwrap();
                head
            }));
            sleep(gap).await;
        }

        for task in tasks {
            let head = task.await.unwrap();
            if head.status != StatusCode::OK {
                let is_of_user = head.headers["x-quotum-limit"].to_str().unwrap().contains("each=user");
                *self.rejected.entry(if is_of_user { "user" } else { "" }.to_owned()).or_default() += 1;
            }
        }
    }

    async fn status(&self) -> Value {
        let response = self.pod.router().oneshot(Request::get("/status").body(Body::empty()).unwrap()).await.unwrap();
        serde_json::from_slice(&to_bytes(response.into_body(), 1 << 20).await.unwrap()).unwrap()
    }

    /// Returns the real and the would-be rejections by the deployment, and those by the users' limits.
    async fn rejections(&self) -> [u64; 2] {
        let status = self.status().await;
        let counted = status["would_refuse"].as_array().cloned().unwrap_or_default();
        ["", "user"].map(|each| {
            let counts = counted.iter().filter(|one| one["each"] == each).map(|one| one["count"].as_u64().unwrap());
            counts.sum::<u64>() + self.rejected.get(each).unwrap_or(&0)
        })
    }
}

/// Returns a limit of 100 responses per minute in each kind of window, and one on requests.
fn quotas() -> [Quota; 4] {
    let tokens = Quota::tokens(100 * TOKENS).per_minute();
    [tokens, tokens.sliding(), tokens.bucket(100 * TOKENS), Quota::requests(100).per_minute()]
}

fn ample() -> Quota {
    Quota::tokens(100_000_000).per_minute()
}

fn assert_close(predicted: u64, enforced: u64, case: &str) {
    assert!(enforced > 0 && predicted.abs_diff(enforced) * 10 <= enforced, "{case}: {predicted} for {enforced}");
}

/// Sends five times the limit for a minute, and light traffic a minute later. Returns the rejections of the overload.
async fn overload(mut trial: Trial) -> [u64; 2] {
    trial.send(500, Duration::from_millis(120)).await;
    let rejections = trial.rejections().await;

    sleep(Duration::from_secs(62)).await;
    trial.send(15, Duration::from_secs(1)).await;
    assert_eq!(trial.rejections().await, rejections, "the overload is over");

    let status = trial.status().await;
    if status["dry_run"] == true {
        assert!(trial.rejected.is_empty());
        assert!(status["limits"][0]["excess"].is_null(), "{status}");
        let used = status["callers"].as_array().unwrap().iter().map(|caller| caller["tokens"].as_u64().unwrap());
        assert_eq!(used.sum::<u64>(), 515 * TOKENS, "every request counts as usage");
    }
    rejections
}

#[tokio::test(start_paused = true)]
async fn overload_of_one_limit_is_predicted_and_leaves_nothing_behind() {
    for quota in cases(quotas()) {
        for (index, (of_deployment, of_users)) in [(quota, ample()), (ample(), quota)].into_iter().enumerate() {
            let enforced = overload(Trial::start(false, of_deployment, of_users).await).await;
            let predicted = overload(Trial::start(true, of_deployment, of_users).await).await;
            assert_close(predicted[index], enforced[index], &format!("{of_deployment}, users {of_users}"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_one_limit_would_reject_takes_nothing_from_a_larger_one() {
    let [small, large] = [100, 150].map(|responses| Quota::tokens(responses * TOKENS).per_minute());
    for (index, (of_deployment, of_users)) in [(small, large), (large, small)].into_iter().enumerate() {
        let predicted = overload(Trial::start(true, of_deployment, of_users).await).await;
        assert!(predicted[index] > 0 && predicted[1 - index] == 0, "{predicted:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn burst_that_would_wait_for_its_callers_refunds_is_predicted() {
    let mut counts = Vec::new();
    for is_dry_run in [true, false] {
        let mut trial = Trial::start(is_dry_run, ample(), quotas()[0]).await;
        trial.send(400, Duration::ZERO).await;
        counts.push(trial.rejections().await[1]);
    }
    assert_close(counts[0], counts[1], "a burst");
}

#[tokio::test(start_paused = true)]
async fn overrun_is_uncovered_only_under_enforcement() {
    for (is_dry_run, expected) in [(true, 0), (false, 500)] {
        let limiter = limiter(is_dry_run, Quota::tokens(1_000).per_minute());
        let handle = limiter.handle("d").unwrap();
        handle.try_acquire(Claim::tokens(100)).unwrap().settle(1_500);

        sleep(Duration::from_secs(300)).await;
        limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
        assert_eq!(limiter.status().limits[0].quotas[0].1.uncovered, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn dry_run_does_not_take_its_own_excess_for_another_clients_usage() {
    for is_dry_run in [true, false] {
        let limiter = limiter(is_dry_run, Quota::tokens(1_000).per_minute());
        let handle = limiter.handle("d").unwrap();
        handle.try_acquire(Claim::tokens(100)).unwrap().settle(100);
        handle
            .learn(handle.mark_now(), &[ProviderLimit { unit: Unit::Tokens, limit: 1_000, left: 400, refills: false }]);

        sleep(Duration::from_secs(31)).await;
        let is_admitted = handle.try_acquire(Claim::tokens(900)).is_ok();
        assert_eq!((is_admitted, limiter.status().limits[0].observed), (is_dry_run, 0));
    }
}
