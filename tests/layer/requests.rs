//! Requests that the layer does not meter, or cannot read.

use axum::Router;
use axum::routing::{any, get, post};
use tower_http::limit::RequestBodyLimitLayer;

use crate::*;

fn app(handle: &Handle) -> Router {
    let upgrade = |headers: HeaderMap| async move { assert!(!headers.contains_key(header::UPGRADE)) };
    let routes = Router::new().route("/chat", post(NON_STREAMING[0])).route("/health", get("ok"));
    routes.route("/any", any(upgrade)).layer(bound(OpenAiChat, handle.clone()))
}

#[tokio::test]
async fn requests_without_a_body_pass_unless_they_open_a_tunnel() {
    let handle = handle();
    for (method, path, upgrade, body, status) in [
        ("GET", "/health", None, "", 200),
        ("HEAD", "/health", None, "", 200),
        ("OPTIONS", "/any", None, "", 200),
        ("DELETE", "/any", None, "", 200),
        ("GET", "/any", Some("h2c"), "", 200),
        ("GET", "/unknown", None, "", 404),
        ("GET", "/chat", None, "", 405),
        ("GET", "/any", None, "not JSON", 400),
        ("GET", "/any", Some("WebSocket"), "", 400),
        ("GET", "/any", Some("h2c, websocket"), "", 400),
        ("GET", "/any", Some("websocket"), CHAT, 400),
        ("CONNECT", "/any", None, "", 400),
    ] {
        let request = upgrade.into_iter().fold(Request::builder(), |it, to| it.header(header::UPGRADE, to));
        let response = app(&handle).oneshot(request.method(method).uri(path).body(Body::from(body)).unwrap()).await;
        assert_eq!((response.unwrap().status().as_u16(), used(&handle)), (status, 0), "{method} {path} {upgrade:?}");
    }
    let health = app(&handle).oneshot(Request::get("/health").body(Body::empty()).unwrap()).await.unwrap();
    assert_eq!(to_bytes(health.into_body(), 9).await.unwrap(), "ok");
    drop(app(&handle).oneshot(Request::get("/any").body(Body::from(CHAT)).unwrap()).await);
    assert_eq!(used(&handle), PROMPT + 100, "a body is metered with any method");
}

#[tokio::test]
async fn chunked_body_over_an_outer_limit_gets_413() {
    let body = Body::from_stream(tokio_stream::iter([Ok::<_, Infallible>(CHAT)]));
    let app = app(&handle()).layer(RequestBodyLimitLayer::new(10));
    let response = app.oneshot(Request::post("/chat").body(body).unwrap()).await.unwrap();
    assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn rejection_by_an_inner_layer_costs_nothing() {
    let quotas = |requests| [Quota::tokens(LIMIT), Quota::requests(requests)].map(|it| it.per(WINDOW).at_once());
    let limiter = Limiter::builder().deployment("outer", quotas(9)).deployment("inner", quotas(1)).build().unwrap();
    let [outer, inner] = ["outer", "inner"].map(|id| limiter.handle(id).unwrap());
    let app = app(&inner).layer(bound(OpenAiChat, outer.clone()));
    for status in [200, 429, 429] {
        let response = app.clone().oneshot(Request::post("/chat").body(Body::from(CHAT)).unwrap()).await.unwrap();
        assert_eq!(response.status(), status);
        response.into_body().collect().await.unwrap();
        assert_eq!(outer.standings().iter().map(|standing| standing.used).sum::<u64>(), 11 + 1);
    }
}
