//! `QUOTUM_DRY_RUN` in the Rust library: every limit counts, and none rejects.

use quotum::cluster::{ClusterConfig, Seeds};
use quotum::layer::{Deployment, ModelPrice, Route};
use quotum::{Budget, Builder, Claim, Pod, Preset, Usd};
use serde_json::{Value, json};

use super::routes::app;
use crate::*;

fn one_request() -> [Quota; 1] {
    [Quota::requests(1).per(WINDOW).at_once()]
}

fn limits(builder: Builder) -> Builder {
    builder.deployment("d", one_request()).max_parallel_requests("d", 1)
}

async fn start() -> (Limiter, Pod) {
    let builder = quotum::pod::settings::builder(&|name| (name == "QUOTUM_DRY_RUN").then(|| "true".into())).unwrap();
    let limiter = limits(builder).preset(Preset::WholeLimit).build().unwrap();
    let pod = Pod::start(&limiter, ClusterConfig::new(Seeds::Alone)).await.unwrap();
    (limiter, pod)
}

/// Returns the count of each limit that would have rejected a request.
async fn would_refuse(pod: &Pod) -> Value {
    let response = pod.router().oneshot(Request::get("/status").body(Body::empty()).unwrap()).await.unwrap();
    let status: Value = serde_json::from_slice(&to_bytes(response.into_body(), 1 << 20).await.unwrap()).unwrap();
    assert_eq!(status["dry_run"], true);

    let name = |one: &Value| ["deployment", "each", "limit"].map(|field| one[field].as_str().unwrap()).join("/");
    status["would_refuse"].as_array().unwrap().iter().map(|one| (name(one), one["count"].clone())).collect()
}

#[tokio::test]
async fn layer_serves_requests_beyond_every_kind_of_limit() {
    let (limiter, pod) = start().await;
    let users = limiter.callers("user", one_request()).unwrap();
    let budgets = limiter.budgets("user", [Budget::usd(0.001).per(WINDOW)]).unwrap();
    let slots = limiter.caller_slots("user", 1).unwrap();
    let deployment = Deployment::new(limiter.handle("d").unwrap()).price(ModelPrice::per_million(1e3, 1e3).unwrap());
    let route = move |_: &_, _: &_| Route::new().caller(&users, ["a"]).budget(&budgets, ["a"]).slot(&slots, ["a"]);
    let app = app(pod.layer(OpenAiChat, deployment).route(route));

    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(app.clone().oneshot(Request::post("/").body(Body::from(CHAT)).unwrap()).await.unwrap());
    }

    assert!(open.iter().all(|response| response.status() == 200));
    let expected = json!({
        "d//rate": 0, "d//parallel_requests": 2,
        "/user/requests per 100d": 2, "/user/parallel_requests": 2, "/user/usd per 100d": 3,
    });
    assert_eq!(would_refuse(&pod).await, expected);
}

#[tokio::test]
async fn handles_admit_beyond_their_limits_and_charge_only_budgets_also_after_a_reconfiguration() {
    let (_, pod) = start().await;
    let limiter = pod.reconfigure(limits(Limiter::builder())).unwrap();
    let user = limiter.callers("user", [Quota::tokens(10).per(WINDOW)]).unwrap().caller(["a"]);
    let account = limiter.budgets("user", [Budget::usd(1.0).per(WINDOW)]).unwrap().caller(["a"]);

    for _ in 0..2 {
        limiter.get("d").unwrap().try_acquire(Claim::tokens(1)).unwrap().settle(1);
        user.try_acquire(Claim::tokens(8)).unwrap().settle(7);
        user.acquire(Claim::tokens(8)).await.unwrap().refund();
        let cost = Usd::from_micros(600_000);
        account.acquire(cost).await.unwrap().settle(cost);
    }

    assert_eq!((user.standings()[0].used, user.standings()[0].debt), (7, 0));
    assert_eq!(account.standings()[0].remaining(), Usd::default());
    let expected = json!({"d//rate": 1, "/user/tokens per 100d": 3, "/user/usd per 100d": 1});
    assert_eq!(would_refuse(&pod).await, expected);
}
