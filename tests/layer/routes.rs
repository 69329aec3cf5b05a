//! Deployments, classes and per-caller limits that the host chooses for each request.

use axum::routing::post;
use axum::{Extension, Router};
use quotum::layer::{Deployment, ModelPrice, NotSent, Provider, Route};
use quotum::ledger::Zone;
use quotum::{Budget, Builder, Clock, Timestamp, Usd};

use crate::*;

/// A clock that follows tokio's paused time, from 30 s into a minute.
pub(super) struct Virtual(pub(super) tokio::time::Instant);

impl Clock for Virtual {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_700_000_010_000).plus(self.0.elapsed())
    }
}

pub(super) fn builder() -> Builder {
    Limiter::builder()
        .clock(Virtual(tokio::time::Instant::now()))
        .deployment("d", [Quota::tokens(100_000).per_minute()])
}

/// Returns an app whose responses name their deployment in a header.
pub(super) fn app(limit: LimitLayer) -> Router {
    let chat = |to: Extension<Deployment>| async move { ([("to", to.id().to_owned())], NON_STREAMING[0]) };
    Router::new().route("/", post(chat)).layer(limit)
}

async fn start(app: &Router, user: &str) -> Response<Body> {
    app.clone().oneshot(Request::post("/").header("user", user).body(Body::from(CHAT)).unwrap()).await.unwrap()
}

/// Returns the deployment that served a request, or else the error.
pub(super) async fn ask(app: &Router, user: &str) -> String {
    let (head, body) = start(app, user).await.into_parts();
    let body = to_bytes(body, 1 << 20).await.unwrap();
    String::from_utf8_lossy(head.headers.get("to").map_or(&body, |to| to.as_bytes())).into()
}

#[tokio::test(start_paused = true)]
async fn first_deployment_with_capacity_is_used() {
    let one = [Quota::requests(1).per_minute()];
    let limiter = builder().deployment("a", one).deployment("b", one).build().unwrap();
    let [a, b, d] = ["a", "b", "d"].map(|id| Deployment::new(limiter.handle(id).unwrap()));
    let app = app(LimitLayer::for_deployment(OpenAiChat, d).route(move |request, call| match request.headers["user"]
        .as_bytes()
    {
        b"both" => Route::new().deployment(&a).deployment(&b),
        b"default" => Route::new(),
        _ => Route::reject(StatusCode::FORBIDDEN, format!("No access to {}.", call.model)),
    }));
    assert_eq!([ask(&app, "both").await, ask(&app, "both").await, ask(&app, "default").await], ["a", "b", "d"]);
    assert!(ask(&app, "both").await.contains("Rate limit reached for m (deployment "));
    assert!(ask(&app, "other").await.contains("No access to m."));
}

#[tokio::test(start_paused = true)]
async fn guaranteed_share_is_kept_for_its_class() {
    let builder = builder().deployment("a", [Quota::requests(4).per_minute()]).classes("a", [("prod", 1), ("dev", 1)]);
    let limiter = builder.guarantee("a", "prod", 50.0).build().unwrap();
    let limit = LimitLayer::new(OpenAiChat, limiter.handle("a").unwrap());
    let app = app(limit.route(|request, _| Route::new().class(request.headers["user"].to_str().unwrap())));
    for (class, is_served) in [("dev", true), ("dev", true), ("dev", false), ("prod", true), ("prod", true)] {
        assert_eq!(ask(&app, class).await == "a", is_served, "{class}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_caller_limit_rejects_only_its_caller() {
    let limiter = builder().build().unwrap();
    let users = limiter.callers("user", [Quota::requests(1).per_minute()]).unwrap();
    let budgets = limiter.budgets("user", [Budget::usd(0.125).per_day(Zone::UTC)]).unwrap();
    let slots = limiter.caller_slots("user", 1).unwrap();
    let deployment = Deployment::new(limiter.handle("d").unwrap()).price(ModelPrice::per_million(1e3, 1e3).unwrap());
    let limit = LimitLayer::for_deployment(OpenAiChat, deployment);
    for (limit, cause) in [
        (limit.clone().route(move |it, _| Route::new().caller(&users, [&it.headers["user"]])), "requests=1;"),
        (limit.clone().route(move |it, _| Route::new().budget(&budgets, [&it.headers["user"]])), "usd=0.125;"),
        (limit.route(move |it, _| Route::new().slot(&slots, [&it.headers["user"]])), "parallel_requests=1;"),
    ] {
        let app = app(limit);
        let (open, before) = (start(&app, "a").await, used(limiter.get("d").unwrap()));
        let rejected = start(&app, "a").await;
        let limit = rejected.headers()["x-quotum-limit"].to_str().unwrap();
        assert!(open.status() == 200 && limit.starts_with(cause) && limit.ends_with("each=user"), "{limit}");
        assert_eq!(used(limiter.get("d").unwrap()), before);
        assert_eq!(ask(&app, "b").await, "d");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_is_charged_to_everyone_and_an_unsent_request_to_no_one() {
    let limiter = builder().build().unwrap();
    let (handle, users) =
        (limiter.handle("d").unwrap(), limiter.callers("user", [Quota::tokens(9_000).per_minute()]).unwrap());
    let budgets = limiter.budgets("user", [Budget::usd(1).per_day(Zone::UTC)]).unwrap();
    let (user, account, (sender, reports)) = (users.caller(["a"]), budgets.caller(["a"]), std::sync::mpsc::channel());
    let price = r#"{"m": {"input_cost_per_token": 1e-6, "output_cost_per_token": 2e-6}}"#;
    let deployment = Deployment::new(handle.clone()).price(ModelPrice::from_litellm(price, "m").unwrap());
    let limit = LimitLayer::for_deployment(OpenAiChat, deployment).route(move |_, _| {
        let sender = sender.clone();
        Route::new().caller(&users, ["a"]).budget(&budgets, ["a"]).on_usage(move |usage| sender.send(usage).unwrap())
    });
    let (_, headers, body) = send(&limit, &Model::new("text/event-stream", &EVENTS), STREAM).await;
    assert_eq!(headers["x-ratelimit-limit-tokens"], "9000");
    text(body).await;
    let unreachable = post((StatusCode::BAD_GATEWAY, Extension(NotSent::new())));
    ask(&Router::new().route("/", unreachable).layer(limit), "a").await;

    assert_eq!((used(&handle), user.standings()[0].used, account.standings()[0].used.micros()), (11, 11, 15));
    let reports =
        reports.try_iter().map(|it| (it.is_reported, it.input_tokens, it.output_tokens, it.cost.map(Usd::micros)));
    assert_eq!(reports.collect::<Vec<_>>(), [(true, 7, 4, Some(15)), (false, 0, 0, Some(0))]);
}

#[tokio::test(start_paused = true)]
async fn budget_needs_a_valid_price() {
    let limiter = builder().build().unwrap();
    let budgets = limiter.budgets("user", [Budget::usd(1).per_day(Zone::UTC)]).unwrap();
    let limit = LimitLayer::new(OpenAiChat, limiter.handle("d").unwrap());
    assert!(
        ask(&app(limit.route(move |_, _| Route::new().budget(&budgets, ["a"]))), "a")
            .await
            .contains("model_not_priced")
    );
    assert!(ModelPrice::per_million(-1.0, 1.0).is_err() && ModelPrice::from_litellm("{}", "m").is_err());
}

#[tokio::test(start_paused = true)]
async fn requests_count_as_their_provider_counts_them() {
    for (provider, charged) in [(Provider::Vertex, 11), (Provider::OpenAi, 100), (Provider::Bedrock, 7 + 5 * 4)] {
        let handle = builder().build().unwrap().handle("d").unwrap();
        ask(&app(LimitLayer::for_deployment(OpenAiChat, Deployment::new(handle.clone()).provider(provider))), "a")
            .await;
        assert_eq!(used(&handle), charged, "{provider:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reservations_after_a_changed_limit_equal_those_of_a_new_layer() {
    let with_limit = |tokens| builder().deployment("a", [Quota::tokens(tokens).per_minute()]);
    for (before, after) in [(30_000, 100_000), (1_000_000, 5_000), (5_000, 30_000)] {
        let mut reserved = Vec::new();
        for first in [before, after] {
            let limiter = with_limit(first).build().unwrap();
            let limit = LimitLayer::new(OpenAiChat, limiter.handle("a").unwrap());
            limiter.reconfigure(with_limit(after)).unwrap();
            tokio::time::advance(Duration::from_secs(60)).await;
            let request = r#"{"model":"m","messages":[{"role":"user","content":"hello"}]}"#;
            let open = send(&limit, &Model::new("application/json", &NON_STREAMING), request).await;
            reserved.push((open.0, used(limiter.get("a").unwrap())));
        }
        assert_eq!(reserved[0], reserved[1], "{before} to {after}");
    }
}
