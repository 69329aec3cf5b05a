//! The fields of records, the response headers, and the labels of request metrics.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpListener;

use super::*;
use crate::harness::http_request;

const FIXTURE: &str = include_str!("version-1.jsonl");

#[test]
fn records_have_the_fields_of_version_1_and_the_manual_lists_them() {
    let upstream = start(1, "", &["id: inner, model: m, upstream: 'STUB', AMPLE"], "");
    let url = format!("http://{}/v1", upstream.pods[0].addr("proxy"));
    let price = "price: { input: 1, output: 3 }";
    let deployments = [
        &format!("id: outer, model: m, upstream: '{url}', api_key: alice-MARKER, {price}, AMPLE"),
        &format!("id: down, model: falls, upstream: 'STUB?fault=500', fallbacks: [m], {price}, AMPLE")[..],
    ];
    let limits = "[{ unit: requests, amount: 2, kind: year }, { unit: usd, amount: 9, kind: year }]";
    let fleet = start(1, "", &deployments, &format!("{{ each: team, limits: {limits} }}"));
    let headers = format!("{AS_ALICE}traceparent: 00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01\r\n");
    let response = chat(&fleet.pods[0], "falls", true, &headers);
    assert!(chat(&fleet.pods[0], "m", false, AS_ALICE).starts_with("HTTP/1.1 429"));

    let (inner, records) = (records(&upstream), records(&fleet));
    let served = &records[1];
    assert_eq!(header(&response, "x-quotum-request-id"), [served["request_id"].as_str().unwrap()]);
    assert_eq!(header(&response, "x-quotum-deployment"), ["outer"]);
    assert_eq!(header(&response, "x-request-id"), [inner[0]["request_id"].as_str().unwrap()]);
    assert_eq!(served["upstream_request_id"], inner[0]["request_id"]);
    assert_eq!(
        served["caller"],
        json!({"key": &KEYS[20..28], "key_name": "laptop", "team": "search", "user": "alice"})
    );
    assert_eq!(
        summary(served, &["version", "node", "trace_id", "path", "model", "fallback", "cost_usd"]),
        "1 pod-0 4bf92f3577b34da6a3ce929d0e0e4736 /v1/chat/completions falls m 0.000070"
    );
    let time = served["time"].as_str().unwrap();
    assert!(time.len() == 24 && time.parse::<jiff::Timestamp>().is_ok(), "{time}");
    assert!(["sent_ms", "first_byte_ms", "first_token_ms", "duration_ms"].map(|it| served[it].as_u64()).is_sorted());

    let fields = |records: &[Value]| -> BTreeSet<_> {
        let all = records.iter().flat_map(|record| record.as_object().unwrap());
        all.map(|(name, value)| (name.clone(), value.is_string(), value.is_u64())).collect()
    };
    let fixture: Vec<Value> = FIXTURE.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(fields(&fixture).difference(&fields(&records)).count(), 0, "{records:?}");
    for (name, ..) in fields(&records) {
        assert!(include_str!("../../../docs/usage-records.md").contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn every_response_has_an_id_and_every_rejection_by_a_limit_has_a_record() {
    let deployments = [
        "id: a, model: m, upstream: 'STUB', max_parallel_requests: 1, wait: 0s, price: { input: 0, output: 0 }, AMPLE",
        "id: tiny, model: tiny, upstream: 'STUB', limits: [{ unit: tokens, amount: 5, window: 1m }]",
        "id: dear, model: dear, upstream: 'STUB', price: { input: 9000, output: 9000 }, \
         limits: [{ unit: usd, amount: 0.01, kind: year }]",
    ];
    let fleet = start(1, "", &deployments, "{ each: user, max_parallel_requests: 1 }");
    let pod = &fleet.pods[0];
    let raw = |method, path, body| http_request(pod.addr("proxy"), method, path, AS_ALICE, body);
    let count = r#"{"model": "m", "messages": [{"role": "user", "content": "hi"}]}"#;
    let mut responses = vec![
        (chat(pod, "m", false, ""), "401", None),
        (chat(pod, "unknown-MARKER", false, AS_ALICE), "404", None),
        (raw("GET", "/v1/models", ""), "200", None),
        (raw("GET", "/health", ""), "200", None),
        (raw("GET", "/elsewhere", ""), "404", None),
        (raw("GET", "/v1/messages", ""), "405", None),
        (raw("POST", "/v1/messages", "{"), "400", None),
        (raw("POST", "/v1/messages/count_tokens", count), "404", Some("a")),
        (raw("GET", "/v1/responses/resp_1", ""), "404", Some("dear")),
        (chat(pod, "tiny", false, AS_GATEWAY), "429", Some("tiny")),
        (chat(pod, "dear", false, AS_GATEWAY), "429", Some("dear")),
    ];
    let stream = stalled_stream(pod, "m", AS_ALICE);
    responses.extend([
        (chat(pod, "m", false, AS_GATEWAY), "429", Some("a")),
        (chat(pod, "m", false, AS_ALICE), "429", None),
    ]);
    drop(stream);
    let mut records = records(&fleet);
    records.retain(|record| record["status"] != 499);
    let mut ids = BTreeSet::new();
    for (response, status, deployment) in &responses {
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        let id = header(response, "x-quotum-request-id");
        assert!(id.len() == 1 && ids.insert(id[0]), "{response}");
        assert_eq!([header(response, "x-request-id"), header(response, "request-id")], [id.clone(), id.clone()]);
        assert_eq!(header(response, "x-quotum-deployment"), Vec::from_iter(*deployment), "{response}");
        let own = records.iter().filter(|record| record["request_id"] == id[0]);
        let own = own.map(|record| summary(record, &["outcome", "refused_by", "deployment", "charged_tokens"]));
        let limit = header(response, "x-quotum-limit");
        let expected = limit.iter().map(|limit| format!("refused {limit} {} 0", deployment.unwrap_or("-")));
        assert_eq!(own.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
    assert_eq!(records.len(), 4);
    assert_eq!(pod.metric(r#"quotum_requests_total{model="",deployment="",status="200"}"#), 1.0, "only /v1/models");
    assert_eq!(pod.metric(r#"quotum_requests_total{model="",deployment="",status="401"}"#), 1.0);
    assert_eq!(pod.metric(r#"quotum_requests_total{model="tiny",deployment="tiny",status="429"}"#), 1.0);
    assert_eq!(pod.metric(r#"quotum_team_requests_total{team="search",status="429"}"#), 1.0);
    assert_eq!(pod.metric(r#"quotum_request_duration_seconds_count{model="tiny",deployment="tiny"}"#), 0.0);
    assert!(!pod.metrics().contains(MARKER));
}

#[test]
fn text_from_callers_is_shortened_and_cannot_add_series_without_bound() {
    let mut fleet = Fleet::without_pods("");
    let params = format!("model: 'openai/*', api_base: 'http://{}/v1', api_key: k", fleet.stub.addr("stub"));
    let wildcard =
        format!("model_list: [{{ model_name: 'x/*', litellm_params: {{ {params} }}, model_info: {{ id: any }} }}]");
    let (wildcard, file) = (fleet.folder.write("litellm.yaml", &wildcard), fleet.folder.path("records.jsonl"));
    let own = config(&fleet, &format!("usage_log: '{file}'"), &["id: a, model: m, upstream: 'STUB', AMPLE"], "");
    fleet.folder.write("pod-0.yaml", &format!("{own}litellm_config: '{wildcard}'"));
    fleet.start_pods(1);
    let pod = &fleet.pods[0];
    let (long, team) = ("é".repeat(1_000), "a\"b\\c\u{202e}");
    chat(pod, &format!("x/{}", &long[..200]), false, &format!("{AS_GATEWAY}x-team: {team}\r\nx-user: {long}\r\n"));
    for number in 0..110 {
        chat(pod, &format!("x/{number}"), false, &format!("{AS_GATEWAY}x-team: team-{number}\r\n"));
    }
    chat(pod, "m", false, AS_ALICE);
    let records = records(&fleet);
    assert_eq!(summary(&records[0]["caller"], &["team", "user"]), format!("{team} {}", &long[..256]));
    assert_eq!(records[110]["caller"]["team"], "team-109");
    assert!(!fleet.folder.read("records.jsonl").contains('\u{202e}'));
    for (team, count) in [("a\\\"b\\\\c\u{202e}", 1.0), ("team-98", 1.0), ("(other)", 11.0), ("search", 1.0)] {
        assert_eq!(
            pod.metric(&format!(r#"quotum_team_requests_total{{team="{team}",status="200"}}"#)),
            count,
            "{team}"
        );
    }
    assert_eq!(pod.metric(r#"quotum_requests_total{model="x/*",deployment="any",status="200"}"#), 111.0);
}

/// Serves two requests like an upstream that rejects `stream_options`, and returns its URL.
fn strict_upstream() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/v1", listener.local_addr().unwrap());
    let usage = r#"{"usage": {"input_tokens": 3, "cache_creation_input_tokens": 7, "output_tokens": 2}}"#;
    let responses = [(400, r#"{"error": {"message": "Unknown parameter: stream_options"}}"#), (200, usage)];
    std::thread::spawn(move || {
        for (status, body) in responses {
            let mut connection = BufReader::new(listener.accept().unwrap().0);
            let head = connection.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last().unwrap();
            connection.read_exact(&mut vec![0; length]).unwrap();
            let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-type: application/json");
            write!(connection.get_mut(), "{head}\r\nrequest-id: req_{status}\r\n\r\n{body}").unwrap();
        }
    });
    url
}

#[test]
fn retry_without_stream_options_is_an_attempt_of_its_own() {
    let fleet = start(1, "", &[&format!("id: a, model: m, upstream: '{}', AMPLE", strict_upstream())], "");
    let response = chat(&fleet.pods[0], "m", true, AS_ALICE);
    assert_eq!((header(&response, "request-id"), header(&response, "x-request-id")), (vec!["req_200"], vec![]));
    let fields = ["attempt", "upstream_request_id", "outcome", "cache_write_tokens", "charged_tokens", "cost_usd"];
    let attempts: Vec<_> = records(&fleet).iter().map(|record| summary(record, &fields)).collect();
    assert_eq!(attempts, ["1 req_400 failed 0 0 -", "2 req_200 reported 7 12 -"]);
}
