//! The habits of self-hosted model servers. Time is paused, and connections are in memory.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::time::Duration;

use axum::http::Uri;
use futures_util::{FutureExt, StreamExt, future, stream};
use hyper::service::service_fn;
use tokio::time::{Instant, sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const ROLE: &str = r#"{"choices":[{"delta":{"role":"assistant"}}]}"#;
const WORD: &str = r#"{"choices":[{"delta":{"content":"word"}}]}"#;
const USAGE: &str = r#"{"usage":{"total_tokens":7}}"#;
const LOADING: &str = r#"{"error":{"message":"Loading model","code":503}}"#;
const SPARE: &str = "  - { id: b, model: m, upstream: 'http://spare/v1', unlimited: true, order: 2 }";
/// Replaces the bench's own deployment in tests that would spend its quota.
const UNLIMITED: &str = "  - { id: c, model: m, upstream: 'http://hung/v1', unlimited: true }";

/// Starts a proxy whose upstream refuses connections while `is_down`, and hangs if it has no response. `spare` works.
async fn start(
    [deployment, more]: [&str; 2],
    is_down: impl Fn() -> bool + Clone + Send + Sync + 'static,
    respond: impl Fn(&HeaderMap) -> Option<Response<Body>> + Clone + Send + Sync + 'static,
) -> Bench {
    start_with(Extra { deployment, more, ..Extra::default() }, is_down, respond).await
}

async fn start_with(
    extra: Extra<'_>,
    is_down: impl Fn() -> bool + Clone + Send + Sync + 'static,
    respond: impl Fn(&HeaderMap) -> Option<Response<Body>> + Clone + Send + Sync + 'static,
) -> Bench {
    let client = Client::over(tower::service_fn(move |uri: Uri| {
        let respond = respond.clone();
        let service = service_fn(move |request: Request<_>| {
            let response = if uri.host() == Some("spare") { whole(200, USAGE) } else { respond(request.headers()) };
            async move {
                let Some(response) = response else { return future::pending().await };
                Ok::<_, Infallible>(response)
            }
        });
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        tokio::spawn(
            hyper::server::conn::http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(theirs), service),
        );
        future::ready(if is_down() {
            Err(std::io::Error::from(ErrorKind::ConnectionRefused))
        } else {
            Ok(TokioIo::new(ours))
        })
    }));

    // A request that hangs stays charged, so the token limit has room for all that the request limit admits.
    let limits = "[{ unit: tokens, amount: 10000, window: 60s }, { unit: requests, amount: 10, window: 60s }]";
    let text = format!(
        "deployments:\n  - {{ id: a, model: m, upstream: 'STUB/v1', reserve: bound, limits: {limits}, {} }}\n{}",
        extra.deployment, extra.more,
    );
    let bench = Bench::with_stub(stub().await, &text, Extra { client: Some(&client), ..extra });
    bench.limiter.with_ledger(|ledger, _| ledger.drive());
    bench
}

fn whole(status: u16, text: &'static str) -> Option<Response<Body>> {
    Response::builder().status(status).body(text.into()).ok()
}

/// Returns a stream that sends an event every 100 ms, and then stays open.
fn events(events: Vec<String>) -> Option<Response<Body>> {
    let events = stream::iter(events).then(async |event| {
        sleep(SECOND / 10).await;
        Ok::<_, Infallible>(format!("data: {event}\n\n"))
    });
    let body = Body::from_stream(events.chain(stream::pending()));
    Response::builder().header("content-type", "text/event-stream").body(body).ok()
}

/// Returns whether a client that waits for 3 s gets its response.
async fn is_served(bench: &Bench, headers: &[(&str, &str)]) -> bool {
    timeout(3 * SECOND, bench.chat(streaming(), headers)).await.is_ok_and(|it| it.status == 200 && !it.broke_off)
}

#[tokio::test(start_paused = true)]
async fn hung_server_loses_its_traffic_and_is_named() {
    for (sends_headers, settings) in [(false, ""), (true, ""), (true, "timeouts: { idle: 1s }")] {
        let bench =
            start([settings, SPARE], || false, move |_| events(vec![ROLE.into()]).filter(|_| sends_headers)).await;
        for expected in [false, false, false, true, true] {
            assert_eq!(is_served(&bench, &[]).await, expected, "{sends_headers} {settings}");
        }
        assert_eq!(bench.telemetry.failing().list()[0].deployment, "a");
    }
}

/// Starts a proxy whose upstream hangs, except that `x-stub-pings` gets output after that many tenths of a second.
async fn with_history(settings: [&str; 2], pings: Option<&str>) -> Bench {
    let respond = |headers: &HeaderMap| {
        let pings = headers.get("x-stub-pings")?.to_str().ok()?.parse().ok()?;
        events(std::iter::repeat_n(ROLE, pings).chain([WORD, USAGE, "[DONE]"]).map(String::from).collect())
    };
    let bench = start(settings, || false, respond).await;
    if let Some(pings) = pings {
        _ = timeout(60 * SECOND, bench.chat(streaming(), &[("x-stub-pings", pings)])).await;
    }
    bench
}

#[tokio::test(start_paused = true)]
async fn clients_that_leave_within_the_usual_time_to_the_first_output_show_no_hang() {
    let bench = with_history(["", SPARE], Some("50")).await;
    for _ in 0..6 {
        assert!(!is_served(&bench, &[]).await);
    }
    assert_eq!(bench.telemetry.failing().list(), []);
}

#[tokio::test(start_paused = true)]
async fn one_slow_response_does_not_excuse_a_lasting_stall() {
    let more = format!("{SPARE}\n{UNLIMITED}");
    let bench = with_history(["order: 3", &more], Some("50")).await;
    for request in 0..13 {
        assert_eq!(is_served(&bench, &[]).await, request >= 11, "{request}");
    }
    assert_eq!(bench.telemetry.failing().list()[0].deployment, "c");
}

#[tokio::test(start_paused = true)]
async fn a_fallback_comes_before_a_hung_server_but_not_before_one_whose_job_was_cancelled() {
    let cloud = "  - { model: cloud, upstream: 'http://spare/v1', limits: [{ unit: requests, amount: 2, window: 60s }], wait: 0s }";
    for (pings, patience, is_hung) in [(Some("1"), 4, true), (Some("1"), 1, false), (None, 4, false), (None, 30, true)]
    {
        let bench = with_history(["fallbacks: [cloud]", cloud], pings).await;
        let mut statuses = Vec::new();
        for _ in 0..6 {
            statuses.push(timeout(patience * SECOND, bench.chat(streaming(), &[])).await.ok().map(|it| it.status));
        }
        let at_cloud = is_hung.then_some(StatusCode::OK);
        assert_eq!(statuses, [None, None, None, at_cloud, at_cloud, None], "{pings:?}, {patience}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_server_gets_one_probe_in_half_a_minute() {
    let more = format!("{SPARE}\n{UNLIMITED}");
    let bench = &with_history(["order: 3", &more], Some("1")).await;
    let at = async |second: u32| sleep(second * SECOND).then(|()| is_served(bench, &[])).await;
    let served = future::join_all((0..85).map(at)).await;
    assert_eq!(served[25..].iter().filter(|it| !**it).count(), 2, "{served:?}");
}

#[tokio::test(start_paused = true)]
async fn impatient_clients_do_not_count_against_a_server_that_generates_for_others() {
    let respond = |headers: &HeaderMap| events(vec![WORD.into(); 500]).filter(|_| headers.contains_key("x-stub-fast"));
    let bench = start(["", SPARE], || false, respond).await;
    tokio::spawn(TestResponse::of(bench.send(chat(streaming(), &[("x-stub-fast", "")])).await));
    for _ in 0..5 {
        assert!(!is_served(&bench, &[]).await);
    }
    assert_eq!(bench.telemetry.failing().list(), []);
}

#[tokio::test(start_paused = true)]
async fn queue_survives_a_restart_and_pays_only_for_served_attempts() {
    let began = Instant::now();
    let respond =
        move |_: &HeaderMap| if began.elapsed() < 20 * SECOND { whole(503, LOADING) } else { whole(200, USAGE) };
    let bench = start(["wait: 2m, max_parallel_requests: 1", ""], move || began.elapsed() < 5 * SECOND, respond).await;
    let slot = bench.limiter.slots("a").unwrap().try_acquire().unwrap();
    let crash = async {
        sleep(SECOND).await;
        drop(slot);
    };
    let (responses, ()) = tokio::join!(future::join_all((0..6).map(|_| bench.chat(hello(), &[]))), crash);
    assert_eq!(Vec::from_iter(responses.iter().map(|it| it.status)), [200; 6]);
    assert_eq!([bench.requests(), bench.tokens()], [6, 42]);
}

#[tokio::test(start_paused = true)]
async fn queue_resumes_soon_after_an_outage_that_takes_most_of_its_wait() {
    let began = Instant::now();
    let is_down = move || began.elapsed() < 100 * SECOND;
    let bench = start(["wait: 2m, max_parallel_requests: 1", ""], is_down, |_| whole(200, USAGE)).await;
    let slot = bench.limiter.slots("a").unwrap().try_acquire().unwrap();
    let crash = sleep(SECOND).map(|()| drop(slot));
    let (responses, ()) = tokio::join!(future::join_all((0..6).map(|_| bench.chat(hello(), &[]))), crash);
    assert_eq!(Vec::from_iter(responses.iter().map(|it| it.status)), [200; 6]);
    assert!(began.elapsed() < 105 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn callers_queue_survives_a_restart() {
    let began = Instant::now();
    let is_down = move || (SECOND..9 * SECOND).contains(&began.elapsed());
    let respond = move |_: &HeaderMap| whole(200, USAGE).filter(|_| began.elapsed() > SECOND);
    let extra = Extra { deployment: "wait: 2m", has_callers_file: true, ..Extra::default() };
    let bench = start_with(extra, is_down, respond).await;
    let file = b"keys: [{ sha256: 49ffead3de7c4c5710ecb4eb59711106313384fefea479cab41aab6a4885f2fb, \
                 max_parallel_requests: 1, wait: 2m }]";
    bench.proxy.callers.replace(&crate::config::read_callers("c".as_ref(), file).unwrap()).unwrap();
    let key = [("x-api-key", "sk-gateway")];
    let queued = future::join_all((0..5).map(|_| bench.chat(hello(), &key)));
    let (is_first_served, responses) = future::join(is_served(&bench, &key), queued).await;
    assert!(!is_first_served);
    assert_eq!(Vec::from_iter(responses.iter().map(|it| it.status)), [200; 5]);
}

#[tokio::test(start_paused = true)]
async fn only_a_503_that_says_loading_fails_over() {
    for (error, more, expected) in [
        (LOADING, SPARE, 200),
        (r#"{"error":"Model a/b is currently loading"}"#, SPARE, 200),
        (r#"{"error":{"message":"Crashed on the prompt: Loading model"}}"#, SPARE, 503),
        (LOADING, "", 503),
        (LOADING, &SPARE.replace("spare", "other"), 503),
    ] {
        let bench = start(["", more], || false, move |_| whole(503, error)).await;
        assert_eq!(timeout(6 * SECOND, bench.chat(hello(), &[])).await.unwrap().status, expected, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn reports_of_single_choices_are_added_up_and_totals_are_not() {
    let event = |finish: Option<&str>, output: Option<u64>| {
        let usage = output.map(|output| json!({"prompt_tokens": 10, "completion_tokens": output}));
        json!({"choices": Vec::from_iter(finish.map(|it| json!({"finish_reason": it}))), "usage": usage}).to_string()
    };
    let stop = Some("stop");
    for (prompt, n, parts, expected) in [
        (json!("a"), 2, vec![(stop, None), (None, Some(3)), (stop, None), (None, Some(4))], 17),
        (json!(["a", "b"]), 1, vec![(stop, Some(3)), (stop, Some(4))], 27),
        (json!("a"), 2, vec![(stop, None), (stop, None), (None, Some(7))], 17),
        (json!("a"), 2, vec![(stop, Some(3)), (stop, Some(4)), (None, Some(7))], 17),
        (json!("a"), 2, vec![(Some(""), Some(2)), (stop, Some(6)), (stop, Some(7))], 17),
        (json!("a"), 2, vec![(stop, None), (None, Some(3))], 13),
    ] {
        let all = Vec::from_iter(parts.iter().map(|(finish, output)| event(*finish, *output)).chain(["[DONE]".into()]));
        let bench = start(["", ""], || false, move |_| events(all.clone())).await;
        for (sent, name) in [(1, "n"), (2, "n_cmpl")] {
            let body = json!({"model": "m", "prompt": prompt, name: n, "max_tokens": 50, "stream": true});
            TestResponse::of(bench.send(request("POST", "/v1/completions", &[], body.to_string())).await).await;
            assert_eq!(bench.tokens(), sent * expected, "{name}: {parts:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn written_price_covers_scoring_and_tokenizing_is_free() {
    let priced = "  - { id: p, model: p, upstream: 'http://spare/v1', price: { input: 1, output: 9 }, \
                  limits: [{ unit: usd, amount: 1, window: 1d }] }";
    for (path, status, micros) in
        [("rerank", 200, 7), ("score", 200, 7), ("embeddings", 200, 7), ("tokenize", 200, 0), ("audio/speech", 400, 0)]
    {
        let bench = start(["", priced], || false, |_| None).await;
        let body = json!({"model": "p", "messages": [{"content": "a cat"}]}).to_string();
        let response = TestResponse::of(bench.send(request("POST", &format!("/v1/{path}"), &[], body)).await).await;
        assert_eq!(response.status, status, "{path}: {}", response.text);
        let account = bench.proxy.deployment_budgets().into_values().next().unwrap();
        assert_eq!(account.standings()[0].used.micros(), micros, "{path}");
    }
}
