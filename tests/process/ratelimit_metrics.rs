//! Tests of the metrics compatible with envoyproxy/ratelimit (the reference), scraped from real processes on loopback.

use std::net::TcpListener;
use std::time::SystemTime;

use serde_json::{Value, json};

use crate::harness::{Folder, Pod, Variables, http_request, until};

const RULES: &str = "
domain: d
descriptors:
  - { key: ten, rate_limit: { unit: day, requests_per_unit: 10 } }
  - { key: shadow, shadow_mode: true, rate_limit: { unit: day, requests_per_unit: 2 } }
  - { key: free, rate_limit: { unlimited: true } }
  - { key: key, value: sk-secret, rate_limit: &many { unit: day, requests_per_unit: 1000000 } }
  - { key: wild, value: 'a*', rate_limit: *many }
  - { key: shared, value: 'a*', share_threshold: true, detailed_metric: true, rate_limit: *many }
  - { key: detailed, detailed_metric: true, rate_limit: *many }
  - key: route
    value_to_metric: true
    descriptors:
      - key: user
        rate_limit: *many
        descriptors: [{ key: third, rate_limit: *many }]
";

const EXPORT: [(&str, &str); 2] = [("USE_PROMETHEUS", "true"), ("PROMETHEUS_ADDR", "127.0.0.1:0")];
const COUNTERS: [&str; 5] = ["total_hits", "within_limit", "near_limit", "over_limit", "shadow_mode"];
const TIMES: &str = "ratelimit_service_response_time_seconds";

fn start(variables: Variables<'_>) -> Pod {
    try_start(variables).unwrap_or_else(|log| panic!("{log}"))
}

fn try_start(variables: Variables<'_>) -> Result<Pod, String> {
    let folder = Folder::new();
    folder.write("rules.yaml", RULES);
    let config = "rls: { rules: rules.yaml, listen: '127.0.0.1:0', http: '127.0.0.1:0' }";
    let pod = Pod::try_start(&folder, config, variables).map_err(|_| folder.read("pod.log"))?;
    until("the pod is ready", || pod.is_ready());
    Ok(pod)
}

fn scrape(pod: &Pod) -> String {
    pod.get("rls/metrics", "/metrics")
}

fn post(pod: &Pod, request: &Value) -> String {
    http_request(pod.addr("rls/http"), "POST", "/json", "", &request.to_string())
}

fn hit(pod: &Pod, entries: &[(&str, &str)], hits: u32) {
    post(pod, &json!({"domain": "d", "descriptors": [descriptor(entries)], "hitsAddend": hits}));
}

/// Calls a gRPC method with a message of less than 256 bytes.
fn call(pod: &Pod, method: &str, message: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(pod.addr("rls/grpc")).await.unwrap();
        let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let request = axum::http::Request::post(format!("http://quotum/{method}"));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        let (response, mut body) = client.send_request(request, false).unwrap();
        body.send_data([&[0, 0, 0, 0, message.len() as u8], message].concat().into(), true).unwrap();
        assert_eq!(response.await.unwrap().status(), 200);
    });
}

fn warnings(pod: &Pod) -> String {
    pod.log().lines().filter(|line| line.contains("config_remark")).collect()
}

fn descriptor(entries: &[(&str, &str)]) -> Value {
    json!({"entries": entries.iter().map(|(key, value)| json!({"key": key, "value": value})).collect::<Vec<_>>()})
}

fn sample(text: &str, series: &str) -> f64 {
    let values: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix(series)?.strip_prefix(' ')).collect();
    assert_eq!(values.len(), 1, "{series} in\n{text}");
    values[0].parse().unwrap()
}

fn count(text: &str, series: &str) -> u64 {
    sample(text, series) as u64
}

fn rule_counts(text: &str, labels: &str) -> [u64; 5] {
    COUNTERS.map(|name| count(text, &format!("ratelimit_service_rate_limit_{name}{{domain=\"d\",{labels}}}")))
}

/// Sends these requests to a new pod and returns its metrics. Retries if the daily window ends in between.
fn scrape_after(variables: &[(&str, &str)], requests: &[(&str, u32)]) -> String {
    let day = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400;
    loop {
        let began = day();
        let pod = start(&[&EXPORT, variables].concat());
        requests.iter().for_each(|(key, hits)| hit(&pod, &[(key, "x")], *hits));
        if day() == began {
            return scrape(&pod);
        }
    }
}

#[test]
fn hits_are_counted_as_the_reference_counts_them() {
    let text = scrape_after(&[], &[&[("ten", 1); 13][..], &[("shadow", 1); 5], &[("free", 1), ("none", 1)]].concat());
    assert_eq!(rule_counts(&text, r#"key1="ten""#), [13, 10, 2, 3, 0]);
    assert_eq!(rule_counts(&text, r#"key1="shadow""#), [5, 2, 1, 3, 3]);
    assert!(!text.contains(r#"key1="free"#) && !text.contains(r#"key1="none"#), "{text}");
    assert!(text.contains("# TYPE ratelimit_service_rate_limit_total_hits counter\n"), "{text}");
    assert_eq!(count(&text, "ratelimit_service_global_shadow_mode"), 0);
}

#[test]
fn dry_run_is_global_shadow_mode() {
    let text = scrape_after(&[("QUOTUM_DRY_RUN", "true")], &[("ten", 10), ("ten", 1)]);
    assert_eq!(count(&text, "ratelimit_service_global_shadow_mode"), 1);
}

#[test]
fn a_request_that_crosses_a_threshold_is_split() {
    let variables = [("NEAR_LIMIT_RATIO", "0.5"), ("SHADOW_MODE", "true")];
    let text = scrape_after(&variables, &[("ten", 4), ("ten", 3), ("ten", 5), ("ten", 6)]);
    assert_eq!(rule_counts(&text, r#"key1="ten""#), [18, 7, 2 + 3, 2 + 6, 0]);
    assert_eq!(count(&text, "ratelimit_service_global_shadow_mode"), 2);
}

#[test]
fn labels_are_those_of_the_reference() {
    let pod = start(&EXPORT);
    let long = "é".repeat(2_000);
    let shortened = format!("key1=\"detailed_{}\"", "é".repeat(507));
    let cases: [(&[(&str, &str)], &str); 12] = [
        (&[("key", "sk-secret")], r#"key1="key_sk-secret""#),
        (&[("wild", "abc")], r#"key1="wild_a*""#),
        (&[("shared", "abc")], r#"key1="shared_a*""#),
        (&[("detailed", "a:b|c")], r#"key1="detailed_a_b_c""#),
        (&[("detailed", "")], r#"key1="detailed_""#),
        (&[("detailed", "10.0.0.1/32")], r#"key1="detailed_10_0_0_1/32""#),
        (&[("detailed", "1.2.3")], r#"key1="detailed_1",key2="2""#),
        (&[("detailed", "www.example.com")], r#"key1="detailed_www",key2="example""#),
        (&[("detailed", "\"} 1\n\\é")], r#"key1="detailed_\"} 1\n\\é""#),
        (&[("detailed", &long)], &shortened),
        (&[("route", "a"), ("user", "u")], r#"key1="route_a",key2="user""#),
        (&[("route", "b"), ("user", "u"), ("third", "t")], r#"key1="route_b",key2="user""#),
    ];
    cases.iter().for_each(|(entries, _)| hit(&pod, entries, 1));
    let mut overridden = descriptor(&[("own", "limit")]);
    overridden["limit"] = json!({"requestsPerUnit": 100, "unit": "MINUTE"});
    post(&pod, &json!({"domain": "d", "descriptors": [overridden]}));
    // An empty label is equivalent to an absent one, so both values map to the same series.
    ["dot", "dot."].iter().for_each(|value| hit(&pod, &[("detailed", value)], 1));
    let text = scrape(&pod);
    for labels in cases.iter().map(|(_, labels)| *labels).chain([r#"key1="own_limit""#]) {
        assert_eq!(rule_counts(&text, labels), [1, 1, 0, 0, 0], "{labels}");
    }
    assert_eq!(rule_counts(&text, r#"key1="detailed_dot""#), [2, 2, 0, 0, 0]);
}

#[test]
fn the_admin_port_shows_no_values() {
    for variables in [&[][..], &EXPORT] {
        let pod = start(variables);
        assert_eq!(pod.addresses["rls"]["metrics"].is_null(), variables.is_empty());
        hit(&pod, &[("key", "sk-secret")], 1);
        hit(&pod, &[("detailed", "sk-secret")], 1);
        let open = http_request(pod.addr("admin"), "GET", "/metrics", "accept: application/openmetrics-text\r\n", "");
        assert!(open.ends_with("\n# EOF\n") && open.matches("# EOF").count() == 1, "{open}");
        assert!(open.contains("# TYPE ratelimit_service_rate_limit_total_hits unknown\n"), "{open}");
        for text in [open, pod.metrics()] {
            assert!(!text.contains("secret") && text.contains("\nquotum_config_refused 0"), "{text}");
            assert_eq!([r#"key1="key""#, r#"key1="detailed""#].map(|labels| rule_counts(&text, labels)[0]), [1, 1]);
        }
    }
}

#[test]
fn request_derived_series_are_capped_without_displacing_rule_series() {
    let pod = start(&EXPORT);
    let descriptors: Vec<_> = (0..2_050).map(|n| descriptor(&[("detailed", &n.to_string())])).collect();
    post(&pod, &json!({"domain": "d", "descriptors": descriptors}));
    hit(&pod, &[("detailed", "7")], 1);
    hit(&pod, &[("key", "sk-secret")], 1);
    for n in 0..105 {
        post(&pod, &json!({"domain": format!("no/such-{n}"), "descriptors": [descriptor(&[("a", "b")])]}));
    }
    let text = scrape(&pod);
    assert_eq!(text.matches("\nratelimit_service_rate_limit_total_hits{").count(), 2_002);
    let hits = ["__overflow__", "detailed_7", "key_sk-secret"].map(|key| rule_counts(&text, &format!("key1={key:?}")));
    assert_eq!(hits.map(|counts| counts[0]), [50, 2, 1]);
    assert_eq!(count(&text, "ratelimit_service_rate_limit_no_such_0_domain_not_found"), 1);
    assert_eq!(count(&text, "ratelimit_service_rate_limit___overflow___domain_not_found"), 5);
}

#[test]
fn calls_errors_and_loads_are_counted() {
    let pod = start(&EXPORT);
    let method = "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    call(&pod, method, b"\x0a\x01d\x12\x0a\x0a\x08\x0a\x03ten\x12\x01x");
    call(&pod, method, b"");
    call(&pod, "grpc.health.v1.Health/Check", b"");
    post(&pod, &json!({"domain": "d"}));
    let text = scrape(&pod);
    assert_eq!(rule_counts(&text, r#"key1="ten""#), [1, 1, 0, 0, 0]);
    assert_eq!(count(&text, r#"ratelimit_service_total_requests{grpc_method="ShouldRateLimit"}"#), 2);
    assert_eq!(count(&text, r#"ratelimit_service_total_requests{grpc_method="Check"}"#), 1);
    assert_eq!(count(&text, r#"ratelimit_service_should_rate_limit_error{err_type="service_error"}"#), 2);
    let buckets = ["0.005", "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1", "2.5", "5", "10", "+Inf"]
        .map(|le| count(&text, &format!("{TIMES}_bucket{{grpc_method=\"ShouldRateLimit\",le=\"{le}\"}}")));
    assert!(buckets.is_sorted() && buckets[11] == 2, "{buckets:?}");
    assert!(sample(&text, &format!("{TIMES}_sum{{grpc_method=\"ShouldRateLimit\"}}")) > 0.0);
    if cfg!(target_os = "linux") {
        let memory = ["resident", "virtual"].map(|kind| count(&text, &format!("process_{kind}_memory_bytes")));
        assert!(1 << 20 < memory[0] && memory[0] < memory[1], "{memory:?}");
    }
    let loads = || {
        let text = scrape(&pod);
        ["success", "error"].map(|result| count(&text, &format!("ratelimit_service_config_load_{result}")))
    };
    assert_eq!(loads(), [1, 0]);
    for (rules, expected) in [("domain: [".to_owned(), [1, 1]), (RULES.replace(": 10 ", ": 11 "), [2, 1])] {
        pod.reload("rules.yaml", &rules);
        until("the load is counted", || loads() == expected);
    }
    assert_eq!(rule_counts(&scrape(&pod), r#"key1="ten""#), [1, 1, 0, 0, 0], "a reload keeps the counters");
}

#[test]
fn the_metrics_port_serves_its_path_and_nothing_else() {
    let pod = start(&[EXPORT[0], ("PROMETHEUS_ADDR", "localhost:0"), ("PROMETHEUS_PATH", "/stats/{all}")]);
    let text = pod.get("rls/metrics", "/stats/{all}");
    assert!(text.contains("\nquotum_config_refused 0") && text.contains("\nratelimit_service_"), "{text}");
    for path in ["/", "/metrics", "/status", "/readyz", "/stats/x"] {
        assert!(pod.get("rls/metrics", path).starts_with("HTTP/1.1 404"), "{path}");
    }
    assert!(http_request(pod.addr("rls/metrics"), "POST", "/forget", "", "{}").starts_with("HTTP/1.1 404"));
    assert_eq!(warnings(&pod), "");
}

#[test]
fn the_metrics_port_can_be_the_admin_port() {
    for (host, warning) in [("127.0.0.1", None), ("", Some("served only there"))] {
        // Retry, because another process can take the free port before the pod binds it.
        let pod = (0..5).find_map(|_| {
            let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            let [admin, own] = ["127.0.0.1", host].map(|host| format!("{host}:{port}"));
            try_start(&[EXPORT[0], ("PROMETHEUS_ADDR", &own), ("QUOTUM_ADMIN_LISTEN", &admin)]).ok()
        });
        let pod = pod.expect("the pod starts");
        hit(&pod, &[("key", "sk-secret")], 1);
        assert_eq!(rule_counts(&pod.metrics(), r#"key1="key_sk-secret""#)[0], 1);
        assert!(pod.get("admin", "/status").starts_with("HTTP/1.1 200"));
        let warnings = warnings(&pod);
        assert!(warning.map_or(warnings.is_empty(), |warning| warnings.contains(warning)), "{warnings}");
    }
}

#[test]
fn settings_that_are_not_applied_are_reported() {
    for (name, value) in [("DISABLE_STATS", "1"), ("PROMETHEUS_ADDR", "19001"), ("USE_PROMETHEUS", "false")] {
        let pod = start(&[EXPORT[0], EXPORT[1], (name, value), ("NEAR_LIMIT_RATIO", "80%")]);
        let warnings = warnings(&pod);
        assert!(warnings.contains(name) && warnings.contains("NEAR_LIMIT_RATIO"), "{warnings}");
        assert!(pod.addresses["rls"]["metrics"].is_null());
        assert_eq!(pod.metrics().contains("ratelimit_service_"), name != "DISABLE_STATS");
    }
}

/// Returns a statsd-to-Prometheus mapping file with envoyproxy/ratelimit's standard metric names. `times` is extra YAML
/// for the response time metric.
fn mapping(times: &str) -> String {
    let entry = |name: &str, rest: &str| format!("  - {{ match: any, name: ratelimit_service_{name}, {rest} }}\n");
    let rules = COUNTERS.iter().flat_map(|name| {
        let labels = ["", ", key2: $3"].map(|more| format!("labels: {{ domain: $1, key1: $2{more} }}"));
        labels.map(|labels| entry(&format!("rate_limit_{name}"), &labels))
    });
    let others = [
        entry("should_rate_limit_error", "labels: { err_type: $1 }"),
        entry("total_requests", "labels: { grpc_method: $1 }"),
        entry("response_time_seconds", &format!("labels: {{ grpc_method: $1 }}, timer_type: histogram{times}")),
        entry("config_load_success", "match_metric_type: counter"),
        entry("config_load_error", "match_metric_type: counter"),
    ];
    format!("mappings:\n{}", rules.chain(others).collect::<String>())
}

#[test]
fn a_mapping_file_sets_the_time_unit_and_is_reported_if_it_is_custom() {
    let folder = Folder::new();
    let file = |name: &str, text: &str| folder.write(name, text);
    let seconds = file("seconds", &mapping(", scale: 0.001"));
    let cases = [
        (String::new(), "false", 1_000, ""),
        (String::new(), "true", 1, ""),
        (file("gateway", &mapping("")), "false", 1, ""),
        (seconds.clone(), "false", 1_000, ""),
        (seconds, "true", 1_000, "sets a scale"),
        (file("buckets", &mapping(", buckets: [1, 2]")), "false", 1, "custom mappings"),
        (file("labels", &mapping("").replace("key2", "second")), "false", 1, "custom mappings"),
        (file("list", "[1]"), "false", 1_000, "custom mappings"),
        (file("broken", "mappings: ["), "false", 1_000, "not valid YAML"),
        (folder.path("missing"), "false", 1_000, "missing"),
    ];
    for (path, in_milliseconds, unit, warning) in cases {
        let own = [("PROMETHEUS_MAPPER_YAML", &*path), ("PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS", in_milliseconds)];
        let pod = start(&[EXPORT, own].concat());
        let warnings = warnings(&pod);
        assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{path}: {warnings}");
        assert!(scrape(&pod).contains(&format!("in units of {unit} ms")), "{path}");
    }
}
