//! Requests in flight in `/status`, the metrics and `quotum status`: a real process on loopback.

use serde_json::json;

use crate::harness::{Folder, Pod, http_request, quotum, send, until};

/// The SHA-256 hashes of `alice` and `bob`.
const CALLERS: &str = "callers: [{ each: key, max_parallel_requests: 2 }]\nkeys:\n\
    - { sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90 }\n\
    - { sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9 }";

const LIMIT: &str = r#"deployment="gpu \"1\"""#;

#[test]
fn running_queued_and_rejected_requests_are_reported() {
    let folder = Folder::new();
    let stub = ["stub", "--listen", "127.0.0.1:0", "--first-byte-ms", "60000"];
    let stub = Pod::spawn(&folder, "stub", &mut quotum(&stub));
    let shared =
        format!("upstream: 'http://{}/v1', limit_id: 'gpu \"1\"', max_parallel_requests: 1", stub.addr("stub"));
    let config = format!(
        "proxy: {{ callers_file: '{}' }}\n\
         deployments: [{{ model: patient, wait: 50s, {shared} }}, {{ model: hasty, wait: 0s, {shared} }}]",
        folder.write("callers.yaml", CALLERS),
    );
    let pod = Pod::start(&folder, &config, &[]);
    let (proxy, path) = (pod.addr("proxy"), "/v1/chat/completions");
    let body = |model: &str| json!({"model": model, "messages": [{"role": "user", "content": "hello"}]}).to_string();
    let slots = || pod.status()["limits"][0]["slots"].clone();

    let open = [(); 2].map(|()| send(proxy, "POST", path, "x-api-key: alice\r\n", &body("patient")));
    until("one request runs and one waits", || slots()["in_flight"] == 1 && slots()["waiting"] == 1);
    for key in ["alice", "bob"] {
        let response = http_request(proxy, "POST", path, &format!("x-api-key: {key}\r\n"), &body("hasty"));
        assert!(response.starts_with("HTTP/1.1 429"), "{response}");
    }

    let status = pod.status();
    assert_eq!(
        status["limits"][0]["slots"],
        json!({"limit": 1, "in_flight": 1, "waiting": 1, "fleet_in_flight": 1, "fleet_waiting": 1, "uncovered": 0,
               "refused_total": 1})
    );
    assert_eq!(status["limits"][0]["refused"], json!({"parallel_requests": 1}));
    for (series, value) in [
        (format!("quotum_in_flight_limit{{{LIMIT}}}"), 1.0),
        (format!("quotum_in_flight{{{LIMIT}}}"), 1.0),
        (format!("quotum_in_flight_waiting{{{LIMIT}}}"), 1.0),
        (format!(r#"quotum_refused_total{{{LIMIT},reason="parallel_requests"}}"#), 1.0),
        (r#"quotum_caller_in_flight{each="key"}"#.to_owned(), 2.0),
        (r#"quotum_caller_in_flight_refused_total{each="key"}"#.to_owned(), 1.0),
    ] {
        assert_eq!(pod.metric(&series), value, "{series}");
    }
    let shown = pod.printed_status();
    for text in [
        "hasty, patient: 1 request rejected by this pod\n  1 of 1 requests in flight, 1 queued\n\n",
        "requests in flight per key (up to 2 each)\n  2 in flight in total; 1 rejected by this pod",
    ] {
        assert!(shown.contains(text), "{shown}");
    }

    drop(open);
    until("the slots are free", || slots()["in_flight"] == 0 && slots()["waiting"] == 0);
}

#[test]
fn a_pod_without_slot_limits_reports_none() {
    let folder = Folder::new();
    let config = "deployments: [{ model: m, upstream: 'http://127.0.0.1:1/v1', unlimited: true }]";
    let pod = Pod::start(&folder, config, &[]);
    assert!(!pod.status().to_string().contains("slots\":"));
    let metrics = pod.metrics();
    assert!(metrics.contains("quotum_limit{") && !metrics.contains("in_flight"), "{metrics}");
}
