//! Failure isolation: one caller's failures cause failover or a pause only for that caller.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;

use axum::extract::ConnectInfo;

use super::*;
use crate::layer::parts::Profile;

type Header<'a> = (&'a str, &'a str);

pub(super) const ALICE: Header = ("x-api-key", "alice");
pub(super) const BOB: Header = ("x-api-key", "bob");
const CAROL: Header = ("x-api-key", "carol");
const GATEWAY: Header = ("x-api-key", "gateway");
const KEYS: [&str; 4] = ["alice", "bob", "carol", "gateway"];

/// A proxy with the deployments `a` and `b`. Their upstream responds with the status in a request's `x-a` or `x-b`
/// and the text in `x-text`, and returns each header `x-send-NAME` as `NAME`.
pub(super) struct Rig {
    pub(super) bench: Bench,
    seen: Arc<Mutex<String>>,
}

impl Rig {
    /// `first` and `second` are fields of the deployments, and `limits` are those of each key.
    pub(super) async fn with(first: &str, second: &str, limits: &str) -> Self {
        let rig = Self::build(first, second, Extra { has_callers_file: true, ..Extra::default() }).await;
        rig.list(&KEYS, limits);
        rig
    }

    async fn new(first: &str) -> Self {
        Self::with(first, "model: m, order: 2", "{ unit: requests, amount: 999, window: 60s }").await
    }

    async fn build(first: &str, second: &str, extra: Extra<'_>) -> Self {
        let seen = Arc::new(Mutex::new(String::new()));
        let log = seen.clone();
        let respond = move |uri: axum::http::Uri, headers: HeaderMap| {
            let id = &uri.path()[1..2];
            log.lock().unwrap().push_str(id);
            let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap());
            let mut response = Response::builder().status(text(&format!("x-{id}")).unwrap_or("200"));
            for (name, value) in &headers {
                if let Some(name) = name.as_str().strip_prefix("x-send-") {
                    response = response.header(name, value);
                }
            }
            let usage = r#"{"usage": {"prompt_tokens": 10, "completion_tokens": 0, "total_tokens": 10}}"#;
            let body = text("x-text").unwrap_or(if text(&format!("x-{id}")).is_some() { "{}" } else { usage });
            let body = body.to_owned();
            std::future::ready(response.body(Body::from(body)).unwrap())
        };
        let at = upstream(Router::new().fallback(respond)).await;
        let limits = "[{ unit: tokens, amount: 1000000, window: 60s, kind: fixed }, \
                      { unit: requests, amount: 1000, window: 60s, kind: fixed }]";
        let common = format!("reserve: bound, limits: {limits}");
        let own = if first.contains("upstream:") { String::new() } else { format!("upstream: '{at}/a', ") };
        let text = format!(
            "deployments:\n  - {{ id: a, model: m, order: 1, {common}, {own}{first} }}\n  \
             - {{ id: b, upstream: '{at}/b', {common}, {second} }}"
        );
        Self { bench: Bench::with_stub(at, &text, extra), seen }
    }

    /// Replaces the callers file.
    fn list(&self, keys: &[&str], limits: &str) {
        let entry = |key: &&str| {
            let hash = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
            let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{{ sha256: {hash}, {} }}", if *key == "gateway" { "gateway: { user: x-user }" } else { "" })
        };
        let keys = keys.iter().map(entry).collect::<Vec<_>>().join(", ");
        let text = format!("callers: [{{ each: key, limits: [{limits}] }}]\nkeys: [{keys}]");
        let callers = crate::config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap();
        self.bench.proxy.callers.replace(&callers).unwrap();
    }

    /// Sends a request from the address that ends with the number in `x-from`, and returns its status.
    pub(super) async fn send(&self, headers: &[Header<'_>]) -> u16 {
        let from = headers.iter().find(|(name, _)| *name == "x-from").map_or(1, |(_, from)| from.parse().unwrap());
        let mut request = chat(hello(), headers);
        request.extensions_mut().insert(ConnectInfo(SocketAddr::from(([127, 0, 0, from], 1))));
        TestResponse::of(self.bench.send(request).await).await.status.as_u16()
    }

    /// Returns the deployments that got requests since the last call, in order.
    pub(super) fn take(&self) -> String {
        std::mem::take(&mut self.seen.lock().unwrap())
    }

    /// Sends the same request several times, and returns [`Rig::take`].
    async fn route(&self, times: usize, headers: &[Header<'_>]) -> String {
        for _ in 0..times {
            self.send(headers).await;
        }
        self.take()
    }

    /// Returns whether the fleet has a pause, and whether it has lowered the limit.
    fn fleet(&self) -> [bool; 2] {
        let limiter = &self.bench.limiter;
        [limiter.handle("a").unwrap().paused_until().is_some(), !limiter.learned().is_empty()]
    }
}

#[tokio::test]
async fn failures_reroute_only_their_own_caller() {
    for (fields, status, expected) in [
        ("", "500", "aaabb"),
        ("", "408", "aaabb"),
        ("", "401", "abbbbb"),
        ("", "429", "abbbbb"),
        ("allowed_failures: 0", "500", "abbbb"),
        ("allowed_failures: 1", "404", "ababbbb"),
    ] {
        let rig = Rig::new(&format!("cooldown: 1h, {fields}")).await;
        assert_eq!(rig.route(5, &[ALICE, ("x-a", status)]).await, expected, "{status} {fields}");
        assert_eq!(rig.route(2, &[BOB]).await + &rig.route(1, &[ALICE]).await, "aab", "{status} {fields}");
    }
}

#[tokio::test]
async fn callers_are_identified_by_key_gateway_user_or_address() {
    let from = |number| ("x-from", number);
    let user = |name| ("x-user", name);
    let file = Extra { has_callers_file: true, ..Extra::default() };
    let credentials = |credentials| Extra { credentials, ..Extra::default() };
    // Two requests of one caller, and one each of two others.
    for (extra, [one, same, second, third]) in [
        (file, [[ALICE, from("2")], [ALICE, from("3")], [BOB, from("2")], [CAROL, from("2")]]),
        (file, [[ALICE, user("x")], [ALICE, user("y")], [BOB, user("x")], [CAROL, user("x")]]),
        (file, [[GATEWAY, user("x")], [GATEWAY, user("x")], [GATEWAY, user("y")], [GATEWAY, from("1")]]),
        (credentials(&KEYS[..]), [[ALICE, from("2")], [ALICE, from("3")], [BOB, from("2")], [CAROL, from("2")]]),
        (Extra::default(), [[ALICE, from("2")], [BOB, from("2")], [ALICE, from("3")], [ALICE, from("4")]]),
    ] {
        for (failing, expected) in [([one, same], "ba"), ([one, second], "bb")] {
            let rig = Rig::build("allowed_failures: 1, cooldown: 1h", "model: m, order: 2", extra).await;
            if extra.has_callers_file {
                rig.list(&KEYS, "{ unit: requests, amount: 999, window: 60s }");
            }
            for [key, other] in failing {
                assert_eq!(rig.route(1, &[key, other, ("x-a", "500")]).await, "a");
            }
            assert_eq!(rig.route(1, &one).await + &rig.route(1, &third).await, expected, "{failing:?}");
        }
    }
}

#[tokio::test]
async fn one_callers_429s_never_pause_others_or_lower_the_limit() {
    for profile in Profile::all() {
        for (used, header) in [(0, "x-nothing"), (800_000, "x-nothing"), (0, "x-send-retry-after")] {
            let rig = Rig::new(&format!("provider: {}", profile.name)).await;
            rig.bench.limiter.handle("a").unwrap().try_acquire(crate::Claim::tokens(used)).unwrap().start();
            let case = format!("{}, {used}, {header}", profile.name);
            for _ in 0..20 {
                assert_eq!(rig.send(&[ALICE, ("x-a", "429"), (header, "60")]).await, 200, "{case}");
            }
            assert!(rig.take().matches('a').count() < 10, "{case}");
            assert_eq!((rig.route(2, &[BOB]).await, rig.fleet()), ("aa".into(), [false; 2]), "{case}");
            // A single 429 for a second caller changes nothing either, because the upstream has served others
            // meanwhile.
            rig.route(1, &[BOB, ("x-a", "429"), (header, "60")]).await;
            assert_eq!((rig.route(1, &[CAROL]).await, rig.fleet()), ("a".into(), [false; 2]), "{case}");
        }
    }
}

#[tokio::test]
async fn a_paused_caller_is_not_sent_to_its_only_deployment() {
    let rig = Rig::with("provider: vertex", "model: spare", "{ unit: requests, amount: 99, window: 60s }").await;
    assert_eq!(rig.route(9, &[ALICE, ("x-a", "429")]).await, "aaaaa");
    let rejected = rig.bench.chat(hello(), &[ALICE]).await;
    assert_eq!((rejected.status.as_u16(), rejected.header("x-quotum-refused-by")), (429, Some("upstream")));
    assert_eq!((rig.send(&[BOB]).await, rig.fleet()), (200, [false; 2]));
}

#[tokio::test]
async fn rate_limits_of_two_callers_pause_all_callers() {
    for (used, header, callers, is_lowered) in [
        (0, "x-send-retry-after", &[ALICE, BOB][..], false),
        (800_000, "x-nothing", &[ALICE, BOB], true),
        (0, "x-nothing", &[ALICE, BOB, ALICE, BOB, ALICE], true),
    ] {
        let rig = Rig::with("provider: vertex", "model: spare", "{ unit: requests, amount: 99, window: 60s }").await;
        rig.bench.limiter.handle("a").unwrap().try_acquire(crate::Claim::tokens(used)).unwrap().start();
        for caller in callers {
            assert_eq!(rig.fleet(), [false; 2]);
            rig.send(&[*caller, ("x-a", "429"), (header, "60")]).await;
        }
        assert_eq!((rig.send(&[CAROL]).await, rig.fleet()), (429, [true, is_lowered]), "{used}, {header}");
    }
}

#[tokio::test]
async fn rate_limit_headers_pause_all_callers_only_if_exhausted() {
    for (provider, remaining, expected) in [
        ("none", "0", "b"),
        ("openai", "0", "b"),
        ("openai", "50", "b"),
        ("none", "9000", "a"),
        ("openai", "9000", "a"),
    ] {
        let rig = Rig::new(&format!("provider: {provider}")).await;
        let limit = ("x-send-x-ratelimit-limit-tokens", "10000");
        let remaining = ("x-send-x-ratelimit-remaining-tokens", remaining);
        rig.route(1, &[ALICE, ("x-a", "429"), ("x-send-retry-after", "60"), limit, remaining]).await;
        assert_eq!(rig.route(1, &[BOB]).await, expected, "{provider}, {remaining:?}");
    }
}

#[tokio::test]
async fn the_429s_of_a_proxys_only_caller_apply_to_the_fleet() {
    for (keys, caller, expected) in
        [(&KEYS[..1], ALICE, true), (&KEYS[..2], ALICE, false), (&KEYS[3..], GATEWAY, false)]
    {
        let rig = Rig::with("provider: vertex", "model: spare", "{ unit: requests, amount: 99, window: 60s }").await;
        rig.list(keys, "{ unit: requests, amount: 99, window: 60s }");
        rig.route(5, &[caller, ("x-a", "429")]).await;
        assert_eq!(rig.fleet(), [expected; 2], "{keys:?}");
    }
    for (earlier, expected) in [("1", true), ("2", false)] {
        let rig = Rig::build("", "model: spare", Extra::default()).await;
        rig.send(&[("x-from", earlier)]).await;
        rig.send(&[("x-a", "429"), ("x-send-retry-after", "60")]).await;
        assert_eq!(rig.fleet()[0], expected, "{earlier}");
    }
}
