//! Tests that the service responds like the reference implementation (envoyproxy/ratelimit at f69b44c).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use prost::Message;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::charge::Reservation;
use super::message::{Code, Descriptor, Entry, HealthResponse, RateLimitResponse};
use super::{Service, grpc, http};
use crate::config::model::envoy::{Charge, Health, ResponseOptions};
use crate::config::model::rules::Rules;
use crate::config::read_rules;
use crate::telemetry::Telemetry;
use crate::{Clock, Limiter, Quota, Timestamp};

/// 30 s into a minute.
const NOW: u64 = 1_800_000_030_000;

const RULES: &str = "
domain: d
descriptors:
  - key: tenant
    rate_limit: { unit: minute, requests_per_unit: 10 }
    descriptors:
      - { key: path, rate_limit: { unit: second, requests_per_unit: 2 } }
  - { key: tenant, value: vip, rate_limit: { unit: minute, requests_per_unit: 20, name: vip, replaces: [{ name: all }] } }
  - { key: tenant, value: free, rate_limit: { unlimited: true } }
  - { key: team, value: 'a*', share_threshold: true, rate_limit: { unit: minute, requests_per_unit: 3 } }
  - { key: team, value: 'b*', rate_limit: { unit: minute, requests_per_unit: 3 } }
  - { key: all, rate_limit: { unit: minute, requests_per_unit: 1, name: all } }
  - { key: shadow, shadow_mode: true, rate_limit: { unit: minute, requests_per_unit: 1 } }
  - { key: quota, quota_mode: true, metadata: { model: { of: x } }, rate_limit: { unit: minute, requests_per_unit: 1 } }
  - { key: none, rate_limit: { unit: minute, requests_per_unit: 0 } }
  - key: backend_name
    descriptors:
      - key: model_name_override
        quota_mode: true
        metadata: { from: model }
        rate_limit: { unit: minute, requests_per_unit: 5 }
        descriptors:
          - { key: tenant, quota_mode: true, rate_limit: { unit: minute, requests_per_unit: 2 } }
          - { key: trial, quota_mode: true, shadow_mode: true, rate_limit: { unit: minute, requests_per_unit: 1 } }
  - { key: WEEK, rate_limit: { unit: week, requests_per_unit: 5 } }
  - { key: MONTH, rate_limit: { unit: month, requests_per_unit: 5 } }
  - { key: YEAR, rate_limit: { unit: Year, requests_per_unit: 5 } }
";

#[derive(Clone, Default)]
struct ManualClock(Arc<AtomicU64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(NOW + self.0.load(Ordering::Relaxed))
    }
}

struct Pod {
    json: Router,
    grpc: Router,
    clock: ManualClock,
    service: Arc<Service>,
    telemetry: Arc<Telemetry>,
}

impl Pod {
    fn new(answers: ResponseOptions) -> Self {
        let clock = ManualClock::default();
        let limiter = Limiter::builder().clock(clock.clone()).seed(1).build().unwrap();
        let telemetry = Arc::new(Telemetry::new());
        let service = Arc::new(Service::new(limiter, Arc::clone(&telemetry), answers).unwrap());
        assert!(!service.has_rules());
        service.replace(read_rules(&[("d.yaml".into(), RULES.into())], false).unwrap()).unwrap();
        let is_healthy: Arc<dyn Fn() -> bool + Send + Sync> = Arc::new(|| true);
        Self {
            json: http(service.clone(), is_healthy.clone()),
            grpc: grpc(service.clone(), is_healthy),
            clock,
            service,
            telemetry,
        }
    }

    async fn ask(&self, request: Value) -> (u16, Value) {
        let request = Request::post("/json").body(Body::from(request.to_string())).unwrap();
        let response = self.json.clone().oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
        (status, serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8_lossy(&body).into()))
    }

    /// Sends one request per descriptor, in order. Returns whether each was admitted, and the remaining limit.
    async fn each(&self, descriptors: &[Value]) -> Vec<(bool, u64)> {
        let mut all = Vec::new();
        for descriptor in descriptors {
            let (status, response) = self.ask(json!({ "domain": "d", "descriptors": [descriptor] })).await;
            all.push((status == 200, response["statuses"][0]["limitRemaining"].as_u64().unwrap_or(0)));
        }
        all
    }

    /// Sends one request several times, and returns how often it was admitted.
    async fn admitted(&self, times: usize, descriptors: &[Value]) -> usize {
        let mut admitted = 0;
        for _ in 0..times {
            admitted += usize::from(self.in_mode("DEFAULT", descriptors).await.0 == 200);
        }
        admitted
    }

    async fn in_mode(&self, mode: &str, descriptors: &[Value]) -> (u16, Value) {
        self.ask(json!({ "domain": "d", "quotaMode": mode, "descriptors": descriptors })).await
    }

    async fn call<A: Message + Default>(&self, method: &str, message: &impl Message) -> Result<A, String> {
        let mut body = vec![0];
        body.extend_from_slice(&(message.encoded_len() as u32).to_be_bytes());
        body.extend(message.encode_to_vec());
        let request = Request::post(method).header(header::CONTENT_TYPE, "application/grpc").body(Body::from(body));
        let response = self.grpc.clone().oneshot(request.unwrap()).await.unwrap();
        if let Some(why) = response.headers().get("grpc-message") {
            return Err(why.to_str().unwrap().to_owned());
        }
        let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
        Ok(A::decode(&body[5..]).unwrap())
    }
}

/// Builds a descriptor with one entry and the extra fields in `more`.
fn of(key: &str, value: &str, more: Value) -> Value {
    let mut descriptor = json!({ "entries": [{ "key": key, "value": value }] });
    descriptor.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    descriptor
}

fn hits(hits: u64) -> Value {
    json!({ "hitsAddend": hits })
}

#[tokio::test]
async fn descriptor_hits_override_request_hits() {
    let pod = Pod::new(ResponseOptions::default());
    let tenant = |more| of("tenant", "t", more);
    let results = pod.each(&[tenant(hits(4)), tenant(json!({})), tenant(hits(0)), tenant(hits(5))]).await;
    assert_eq!(results, [(true, 6), (true, 5), (true, 5), (true, 0)]);
    // A zero-hit check passes when usage is exactly at the limit, and fails once usage is above it.
    let results = pod.each(&[tenant(hits(0)), tenant(hits(1)), tenant(hits(0))]).await;
    assert_eq!(results, [(true, 0), (false, 0), (false, 0)]);
    let (_, response) =
        pod.ask(json!({ "domain": "d", "hits_addend": 7, "descriptors": [of("tenant", "u", json!({}))] })).await;
    let limit = json!({ "requestsPerUnit": 10, "unit": "MINUTE" });
    let status = json!({ "code": "OK", "currentLimit": limit, "limitRemaining": 3, "durationUntilReset": "30s" });
    assert_eq!(response, json!({ "overallCode": "OK", "statuses": [status] }));
    pod.clock.0.store(30_000, Ordering::Relaxed);
    assert_eq!(pod.each(&[tenant(hits(1))]).await, [(true, 9)], "the limit resets in the next minute");
}

#[tokio::test]
async fn rejected_hits_are_charged_except_in_reserve_mode() {
    for (charge, results) in [(Charge::Always, [(false, 0), (false, 0)]), (Charge::Reserve, [(false, 0), (true, 1)])] {
        let pod = Pod::new(ResponseOptions { charges: [("d".into(), charge)].into(), ..ResponseOptions::default() });
        let asked = [hits(8), hits(5), hits(1)].map(|hits| of("tenant", "t", hits));
        assert_eq!(pod.each(&asked).await[1..], results, "{charge:?}");
    }
}

/// Sends hits for a narrow limit of 3 and a wide one of 10. Returns the HTTP status.
async fn narrow_and_wide(pod: &Pod, key: &str, amount: u64) -> u16 {
    let descriptors = [of("tenant", "t", hits(amount)), of(key, "b1", hits(amount))];
    pod.ask(json!({ "domain": "d", "descriptors": descriptors })).await.0
}

#[tokio::test]
async fn the_charging_mode_decides_which_descriptors_a_rejected_request_uses() {
    for (default_charge, expected) in [
        (Charge::Always, [(true, 6), (false, 0)]),
        (Charge::Exceeded, [(true, 8), (false, 0)]),
        (Charge::Reserve, [(true, 8), (true, 1)]),
    ] {
        let pod = Pod::new(ResponseOptions { default_charge, ..ResponseOptions::default() });
        assert_eq!([narrow_and_wide(&pod, "team", 2).await, narrow_and_wide(&pod, "team", 2).await], [200, 429]);
        let checks = [of("tenant", "t", hits(0)), of("team", "b1", hits(0))];
        assert_eq!(pod.each(&checks).await, expected, "{default_charge:?}");
    }
}

#[tokio::test]
async fn an_admitted_request_is_charged_to_a_shadow_rule_that_it_exceeds() {
    let pod = Pod::new(ResponseOptions { default_charge: Charge::Reserve, ..ResponseOptions::default() });
    assert_eq!(narrow_and_wide(&pod, "shadow", 2).await, 200);
    let checks = [of("tenant", "t", hits(0)), of("shadow", "b1", hits(0))];
    assert_eq!(pod.each(&checks).await, [(true, 8), (true, 0)]);
}

#[tokio::test]
async fn huge_charges_and_equal_refunds_leave_usage_as_it_was() {
    for amount in [1 << 40, 1 << 62, 1 << 63, u64::MAX] {
        let pod = Pod::new(ResponseOptions::default());
        let huge = |back| of("tenant", "t", json!({ "hitsAddend": amount.to_string(), "isNegativeHits": back }));
        let calls =
            [of("tenant", "t", hits(4)), huge(false), huge(false), huge(false), huge(true), huge(true), huge(true)];
        assert_eq!(pod.each(&calls).await.last(), Some(&(true, 6)), "{amount}");
        let rest = pod.each(&[of("tenant", "t", hits(6)), of("tenant", "t", hits(1))]).await;
        assert_eq!(rest, [(true, 0), (false, 0)], "{amount}");
    }
}

#[test]
fn a_call_that_is_cancelled_before_its_verdict_is_charged() {
    let limiter = Limiter::builder().clock(ManualClock::default()).build().unwrap();
    let caller = limiter.callers("d", [Quota::requests(10).per_minute()]).unwrap().caller(["t"]);
    drop(Reservation::new(&caller, 10, 3));
    assert_eq!(caller.standings()[0].remaining(), 7);
}

#[test]
fn health_depends_on_rules_only_if_that_is_required() {
    let service =
        Service::new(Limiter::builder().build().unwrap(), Arc::new(Telemetry::new()), ResponseOptions::default());
    let service = service.unwrap();
    let health = || [Health::Always, Health::AfterFirstSnapshot, Health::WithRules].map(|it| service.is_healthy(it));
    assert_eq!(health(), [true, false, false]);
    service.replace(read_rules(&[("d.yaml".into(), RULES.into())], false).unwrap()).unwrap();
    assert_eq!(health(), [true, true, true]);
    service.replace(Rules::default()).unwrap();
    assert_eq!(health(), [true, true, false]);
}

#[tokio::test]
async fn an_empty_rule_set_admits_everything() {
    let pod = Pod::new(ResponseOptions::default());
    pod.service.replace(Rules::default()).unwrap();
    assert_eq!(pod.each(&[of("none", "x", hits(1))]).await, [(true, 0)]);
}

#[tokio::test]
async fn a_refund_never_gives_more_than_was_charged() {
    let pod = Pod::new(ResponseOptions::default());
    let back = |hits: u64| of("tenant", "t", json!({ "hitsAddend": hits.to_string(), "isNegativeHits": true }));
    let take = |more| of("tenant", "t", hits(more));
    let results = pod.each(&[back(50), take(8), back(5), take(7), back(99), take(10), take(1)]).await;
    assert_eq!(results, [(true, 10), (true, 2), (true, 7), (true, 0), (true, 10), (true, 0), (false, 0)]);
}

#[tokio::test]
async fn rule_matching_follows_reference_service() {
    let pod = Pod::new(ResponseOptions::default());
    let one = json!({});
    // A descriptor without a rule is admitted, and its status has no limit.
    let (_, response) = pod.ask(json!({ "domain": "d", "descriptors": [of("other", "x", one.clone())] })).await;
    assert_eq!(response, json!({ "overallCode": "OK", "statuses": [{ "code": "OK" }] }));
    let (_, response) = pod.ask(json!({ "domain": "other", "descriptors": [of("tenant", "x", hits(99))] })).await;
    assert_eq!(response["overallCode"], "OK");
    // With `share_threshold`, all values that match a wildcard share one counter. Without it, each has its own.
    let results = pod.each(&[of("team", "a1", hits(3)), of("team", "a2", one.clone())]).await;
    assert_eq!(results, [(true, 0), (false, 0)]);
    let results = pod.each(&[of("team", "b1", hits(3)), of("team", "b2", one.clone())]).await;
    assert_eq!(results, [(true, 0), (true, 2)]);
    // The rule that matches the descriptor's last entry applies.
    let both = json!({ "entries": [{ "key": "tenant", "value": "t" }, { "key": "path", "value": "/" }] });
    assert_eq!(pod.each(&[both.clone(), both.clone(), both]).await, [(true, 1), (true, 0), (false, 0)]);
    // A limit override in the descriptor replaces the rule's limit.
    let own = |per: &str, amount: u32| json!({ "limit": { "requestsPerUnit": amount, "unit": per }, "hitsAddend": 3 });
    let results = pod.each(&[of("tenant", "o", own("MINUTE", 4)), of("other", "o", own("SECOND", 2))]).await;
    assert_eq!(results, [(true, 1), (false, 0)]);
    let (status, why) = pod.ask(json!({ "domain": "d", "descriptors": [of("tenant", "o", own("UNKNOWN", 4))] })).await;
    assert!(status == 400 && why.as_str().unwrap().contains("is not a known unit"), "{why}");
    assert_eq!(pod.each(&[of("none", "x", hits(0)), of("none", "x", one)]).await, [(false, 0), (false, 0)]);
}

#[tokio::test]
async fn weeks_months_and_years_are_fixed_windows_from_the_epoch() {
    for (unit, number, days) in [("WEEK", 7, 7), ("MONTH", 5, 30), ("YEAR", 6, 365)] {
        let headers = Some(["Limit", "Remaining", "Reset"].map(str::to_owned));
        let pod = Pod::new(ResponseOptions { headers, ..ResponseOptions::default() });
        let left = days * 86_400 - NOW / 1_000 % (days * 86_400);
        let rule = of(unit, "t", hits(3));
        let own = of("other", "t", json!({ "limit": { "requestsPerUnit": 5, "unit": unit }, "hitsAddend": 3 }));
        let both = [rule, own];
        for descriptor in &both {
            let (_, response) = pod.ask(json!({ "domain": "d", "descriptors": [descriptor] })).await;
            let (limit, reset) = (json!({ "requestsPerUnit": 5, "unit": unit }), format!("{left}s"));
            let status =
                json!({ "code": "OK", "currentLimit": limit, "limitRemaining": 2, "durationUntilReset": reset });
            assert_eq!(response["statuses"], json!([status]));
            assert_eq!(response["responseHeadersToAdd"][2], json!({ "key": "Reset", "value": left.to_string() }));
        }
        let entries = vec![Entry { key: unit.into(), value: "u".into() }];
        let descriptors = vec![Descriptor { entries, ..Descriptor::default() }];
        let request = super::message::Request { domain: "d".into(), descriptors, hits_addend: 1, quota_mode: 0 };
        let status = pod.service.should_rate_limit(&request).await.unwrap().statuses.remove(0);
        assert_eq!(status.current_limit.unwrap().unit, number, "the protocol's number of {unit}");

        pod.clock.0.store(left * 1_000 - 1, Ordering::Relaxed);
        assert_eq!(pod.each(&both).await, [(false, 0), (false, 0)], "the last millisecond of the {unit}");
        pod.clock.0.store(left * 1_000, Ordering::Relaxed);
        assert_eq!(pod.each(&both).await, [(true, 2), (true, 2)], "the next {unit}");
    }
}

#[tokio::test]
async fn all_descriptors_are_charged_and_replaces_applies() {
    let pod = Pod::new(ResponseOptions::default());
    let one = || json!({});
    let ask = |first: &'static str, second| json!({ "domain": "d", "descriptors": [of("tenant", first, one()), of("all", second, one())] });
    let codes = |response: &Value| [0, 1].map(|place| response["statuses"][place]["code"].as_str().unwrap().to_owned());
    assert_eq!(codes(&pod.ask(ask("t", "x")).await.1), ["OK", "OK"]);
    let (status, response) = pod.ask(ask("t", "x")).await;
    assert_eq!((status, codes(&response)), (429, ["OK".into(), "OVER_LIMIT".into()]));
    assert_eq!(response["statuses"][0]["limitRemaining"], 8, "charged although the other descriptor is over its limit");
    // The `vip` rule replaces the exhausted `all` rule. An unlimited rule reports no limit.
    let (status, response) = pod.ask(ask("vip", "x")).await;
    assert_eq!((status, &response["statuses"][1]), (200, &json!({ "code": "OK" })));
    let (_, response) = pod.ask(ask("free", "y")).await;
    assert_eq!(response["statuses"][0], json!({ "code": "OK", "limitRemaining": u32::MAX }));
}

#[tokio::test]
async fn shadow_rules_never_reject_and_quota_rules_reject_together() {
    let pod = Pod::new(ResponseOptions::default());
    let one = || json!({});
    assert_eq!(pod.each(&[of("shadow", "x", one()), of("shadow", "x", one())]).await, [(true, 0), (true, 0)]);
    let ask = |values: &[&str]| {
        let descriptors: Vec<Value> = values.iter().map(|value| of("quota", value, one())).collect();
        json!({ "domain": "d", "descriptors": descriptors })
    };
    assert_eq!(pod.ask(ask(&["a"])).await.0, 200);
    let (status, response) = pod.ask(ask(&["a", "b"])).await;
    assert_eq!(
        (status, &response["statuses"][0]["code"]),
        (200, &json!("OVER_LIMIT")),
        "the other quota rule has capacity"
    );
    assert_eq!(pod.ask(ask(&["a", "b"])).await.0, 429);
    let pod = Pod::new(ResponseOptions { shadow_mode: true, ..ResponseOptions::default() });
    assert_eq!(pod.each(&[of("all", "x", one()), of("all", "x", one())]).await, [(true, 0), (true, 0)]);
}

#[tokio::test]
async fn shadow_mode_counts_what_it_would_reject() {
    for (shadow_mode, key, expected) in [(false, "shadow", Some(2)), (true, "all", Some(2)), (false, "all", None)] {
        let pod = Pod::new(ResponseOptions { shadow_mode, ..ResponseOptions::default() });
        pod.each(&vec![of(key, "x", json!({})); 3]).await;
        let counted = pod.telemetry.dry_run().list(&Limiter::builder().build().unwrap().status()).pop();
        assert_eq!(counted.map(|it| (it.limit, it.count)), expected.map(|count| ("hits per 1m".into(), count)));
    }
}

#[tokio::test]
async fn headers_and_metadata_are_added_when_enabled() {
    let headers = Some(["Limit", "Remaining", "Reset"].map(str::to_owned));
    let pod = Pod::new(ResponseOptions { headers, metadata: true, ..ResponseOptions::default() });
    let descriptors = [of("tenant", "t", json!({})), of("quota", "q", json!({}))];
    let (_, response) = pod.ask(json!({ "domain": "d", "hitsAddend": 1, "descriptors": descriptors })).await;
    let header = |key: &str, value: &str| json!({ "key": key, "value": value });
    let expected = json!([header("Limit", "1"), header("Remaining", "0"), header("Reset", "30")]);
    assert_eq!(response["responseHeadersToAdd"], expected, "headers describe the descriptor with the least remaining");
    let shown = &response["dynamicMetadata"];
    assert_eq!(shown["descriptors"], json!([{ "entries": ["tenant=t"] }, { "entries": ["quota=q"] }]));
    assert_eq!((&shown["domain"], &shown["hitsAddend"]), (&json!("d"), &json!(1.0)));
    assert_eq!(shown["metadata"], json!({ "model": { "of": "x" } }));
}

#[tokio::test]
async fn grpc_requests_are_served() {
    let pod = Pod::new(ResponseOptions::default());
    let path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    let entry = Entry { key: "tenant".into(), value: "t".into() };
    let descriptor = Descriptor { entries: vec![entry], hits_addend: Some(0), ..Descriptor::default() };
    let mut request =
        super::message::Request { domain: "d".into(), descriptors: vec![descriptor], hits_addend: 9, quota_mode: 0 };
    let mut left = Vec::new();
    for hits_addend in [Some(0), None, Some(2)] {
        request.descriptors[0].hits_addend = hits_addend;
        let response: RateLimitResponse = pod.call(path, &request).await.unwrap();
        left.push((response.overall_code, response.statuses[0].limit_remaining));
    }
    let (ok, over) = (Code::Ok.into(), Code::OverLimit.into());
    assert_eq!(left, [(ok, 10), (ok, 1), (over, 0)], "an explicit 0 differs from an absent hits_addend");
    request.domain.clear();
    assert!(pod.call::<RateLimitResponse>(path, &request).await.unwrap_err().contains("domain"));
    let health: HealthResponse = pod.call("/grpc.health.v1.Health/Check", &request).await.unwrap();
    assert_eq!(health.status, 1);
    assert!(pod.call::<RateLimitResponse>("/other", &request).await.unwrap_err().contains("unknown%20method"));
}

/// Builds a descriptor for a model at a backend, optionally followed by an entry with this key.
fn at_model(backend: &str, model: &str, key: Option<&str>) -> Value {
    let entries = [("backend_name", backend), ("model_name_override", model)].into_iter().chain(key.zip(Some("t")));
    json!({ "entries": entries.map(|(key, value)| json!({ "key": key, "value": value })).collect::<Value>() })
}

#[tokio::test]
async fn quota_rules_reject_when_every_model_has_an_exceeded_rule() {
    let [tenant, model, trial] = [Some("tenant"), None, Some("trial")].map(|key| at_model("b", "m", key));
    let mut overridden = tenant.clone();
    overridden["limit"] = json!({ "requestsPerUnit": 3, "unit": "MINUTE" });

    for (descriptors, expected) in [
        (vec![tenant.clone(), model.clone()], 2),
        (vec![tenant.clone(), model.clone(), at_model("b", "other", None)], 5),
        (vec![tenant.clone(), model.clone(), at_model("other", "m", None)], 5),
        (vec![tenant.clone(), of("tenant", "free", json!({})), of("unmatched", "x", json!({}))], 2),
        (vec![trial, model.clone()], 5),
        (vec![overridden.clone(), model.clone()], 3),
        (vec![overridden, at_model("b", "other", None)], 5),
    ] {
        for quota_mode in [false, true] {
            let pod = Pod::new(ResponseOptions { quota_mode, ..ResponseOptions::default() });
            assert_eq!(pod.admitted(8, &descriptors).await, expected, "{descriptors:?}, QUOTA_MODE={quota_mode}");
        }
    }

    let pod = Pod::new(ResponseOptions::default());
    assert_eq!(pod.admitted(8, &[model, of("all", "x", json!({}))]).await, 1, "an ordinary rule rejects alone");
}

#[tokio::test]
async fn metadata_lists_only_the_models_that_have_quota() {
    let pod = Pod::new(ResponseOptions { metadata: true, ..ResponseOptions::default() });
    let descriptors = [at_model("a", "m", Some("tenant")), at_model("a", "m", None), at_model("b", "m", None)];
    let [a, b] = ["a", "b"].map(|backend| json!({ "backend_name": backend, "model_name_override": "m" }));

    for expected in [json!([a, b]), json!([a, b]), json!([b]), json!([b]), json!([b]), json!([])] {
        let (_, response) = pod.in_mode("DEFAULT", &descriptors).await;
        assert_eq!(response["dynamicMetadata"]["passedBackends"], expected);
    }

    let (_, response) = pod.in_mode("DEFAULT", &[of("tenant", "t", hits(1))]).await;
    assert_eq!(response["dynamicMetadata"].get("passedBackends"), None, "no rule is in quota mode");
}

#[tokio::test]
async fn a_check_reports_whether_hits_fit_and_charges_nothing() {
    let headers = Some(["Limit", "Remaining", "Reset"].map(str::to_owned));
    let pod = Pod::new(ResponseOptions { headers, ..ResponseOptions::default() });
    pod.each(&[of("tenant", "t", hits(4))]).await;

    for (amount, expected) in [(6, 200), (7, 429), (6, 200), (0, 200), (u64::MAX, 429)] {
        let (status, response) = pod.in_mode("CHECK", &[of("tenant", "t", hits(amount))]).await;
        assert_eq!((status, &response["statuses"][0]["limitRemaining"]), (expected, &json!(6)), "{amount}");
        assert_eq!(response["quotaMode"], "CHECK");
    }

    let (_, response) = pod.in_mode("CHECK", &[of("tenant", "t", hits(7)), of("all", "x", hits(1))]).await;
    assert_eq!(response["responseHeadersToAdd"][1]["value"], "6", "the headers describe the rule that rejects");
    assert_eq!(pod.in_mode("CHECK", &[of("none", "x", hits(0))]).await.0, 429);
    assert_eq!(pod.in_mode("CHECK", &[of("tenant", "t", json!({ "isNegativeHits": true }))]).await.0, 400);
    assert_eq!(pod.each(&[of("tenant", "t", hits(6))]).await, [(true, 0)]);
}

#[tokio::test]
async fn a_check_passes_in_shadow_mode_and_is_not_counted() {
    for (shadow_mode, key) in [(false, "shadow"), (true, "all")] {
        let pod = Pod::new(ResponseOptions { shadow_mode, ..ResponseOptions::default() });
        assert_eq!(pod.in_mode("CHECK", &[of(key, "x", hits(2))]).await.0, 200);
        assert!(pod.telemetry.dry_run().list(&Limiter::builder().build().unwrap().status()).is_empty());
    }
}

#[tokio::test]
async fn consumed_hits_are_charged_whatever_the_charging_mode_is() {
    for default_charge in [Charge::Always, Charge::Exceeded, Charge::Reserve] {
        let pod = Pod::new(ResponseOptions { default_charge, ..ResponseOptions::default() });
        let (status, response) = pod.in_mode("CONSUME", &[of("tenant", "t", hits(4)), of("team", "b1", hits(4))]).await;
        assert_eq!((status, &response["quotaMode"]), (429, &json!("CONSUME")));

        let checks = [of("tenant", "t", hits(0)), of("team", "b1", hits(0))];
        assert_eq!(pod.each(&checks).await, [(true, 6), (false, 0)], "{default_charge:?}");

        pod.in_mode("CONSUME", &[of("team", "b1", json!({ "hitsAddend": 2, "isNegativeHits": true }))]).await;
        assert_eq!(pod.each(&checks[1..]).await, [(true, 1)], "{default_charge:?}");
    }
}

#[tokio::test]
async fn known_modes_are_repeated_and_others_are_errors() {
    let pod = Pod::new(ResponseOptions::default());
    let path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    let entries = vec![Entry { key: "tenant".into(), value: "t".into() }];
    let descriptors = vec![Descriptor { entries, ..Descriptor::default() }];
    let mut request = super::message::Request { domain: "d".into(), descriptors, ..Default::default() };

    for (mode, left) in [(4, None), (-1, None), (0, Some(9)), (1, Some(8)), (2, Some(8)), (3, Some(7))] {
        request.quota_mode = mode;
        let response = pod.call::<RateLimitResponse>(path, &request).await.ok();
        let shown = response.map(|response| (response.quota_mode, response.statuses[0].limit_remaining));
        assert_eq!(shown, left.map(|left| (mode, left)));
    }
    assert_eq!(pod.in_mode("LATER", &[of("tenant", "t", hits(1))]).await.0, 400);
}

#[tokio::test]
async fn a_multiplier_is_applied_or_is_an_error() {
    let own = |unit: &str, multiplier: u32| {
        of("other", "t", json!({ "limit": { "requestsPerUnit": 2, "unit": unit, "unitMultiplier": multiplier } }))
    };
    for (unit, multiplier) in [("SECOND", 3_600), ("MINUTE", 60), ("HOUR", 1)] {
        let pod = Pod::new(ResponseOptions::default());
        for (ms, expected) in [(0, 2), (60_000, 0), (3_600_000, 2)] {
            pod.clock.0.store(ms, Ordering::Relaxed);
            assert_eq!(pod.admitted(3, &[own(unit, multiplier)]).await, expected, "{multiplier} {unit} after {ms} ms");
        }
    }

    let pod = Pod::new(ResponseOptions::default());
    for multiplier in [0, 10, u32::MAX] {
        let (status, why) = pod.in_mode("DEFAULT", &[own("YEAR", multiplier)]).await;
        assert!(status == 400 && why.as_str().unwrap().contains("unit_multiplier"), "{why}");
    }
}

#[tokio::test]
async fn a_call_with_unknown_fields_is_counted() {
    let pod = Pod::new(ResponseOptions::default());
    let descriptors = [of("tenant", "t", json!({ "later": 1 }))];
    let (status, response) = pod.ask(json!({ "domain": "d", "later": {}, "descriptors": descriptors })).await;
    assert_eq!((status, &response["statuses"][0]["limitRemaining"]), (200, &json!(9)));
}
