//! Usage records, request ids and request metrics: real processes on loopback.

mod access;
mod accounting;
mod background;
mod bill;
mod delivery;
mod fields;
mod sidecar;
mod stopped;
mod timing;

use std::io::{BufRead, BufReader};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::harness::fleet::Fleet;
use crate::harness::{Folder, Pod, send, until};

/// Part of every API key, prompt and query string in these tests.
const MARKER: &str = "MARKER";

/// A key with the team `search`, and a gateway's key. The hashes are those of `alice-MARKER` and `gateway-MARKER`.
const KEYS: &str = "keys:
  - { sha256: b1f463aa3314731d78ed10c00630664c54814e634f3eaa72c1d0fbab0ca97c96, name: laptop, labels: { user: alice, team: search } }
  - { sha256: 6dfccd26e6b3db0ea9c05543adf29edb5a1f91255ab2d2eaedd138917836867a, gateway: { user: x-user, team: x-team } }
";
const AS_ALICE: &str = "authorization: Bearer alice-MARKER\r\n";
const AS_GATEWAY: &str = "x-api-key: gateway-MARKER\r\n";

/// A limit that no test reaches, in a window that outlasts it.
const AMPLE: &str = "reserve: bound, limits: [{ unit: tokens, amount: 900000, window: 100d, at_once: true }]";

/// Starts pods that share the file `records.jsonl`. `STUB` in `deployments` is replaced by the stub's URL.
fn start(pods: usize, proxy: &str, deployments: &[&str], rules: &str) -> Fleet {
    let mut fleet = Fleet::for_budgets();
    let config =
        config(&fleet, &format!("usage_log: '{}', {proxy}", fleet.folder.path("records.jsonl")), deployments, rules);
    (0..pods).for_each(|number| drop(fleet.folder.write(&format!("pod-{number}.yaml"), &config)));
    fleet.start_pods(pods);
    until("every pod is ready", || fleet.pods.iter().all(|pod| pod.status()["ready"] == true));
    fleet
}

/// Writes the callers file, and returns a configuration that uses it.
fn config(fleet: &Fleet, proxy: &str, deployments: &[&str], rules: &str) -> String {
    let callers = fleet.folder.write("callers.yaml", &format!("{KEYS}callers: [{rules}]"));
    let deployments: String = deployments.iter().map(|fields| format!("  - {{ {fields} }}\n")).collect();
    let deployments = fleet.stub.expand(&deployments);
    format!("proxy: {{ callers_file: '{callers}', {proxy} }}\ndeployments:\n{}", deployments.replace("AMPLE", AMPLE))
}

/// Sends a chat request that the stub answers with 10 prompt tokens and 20 output tokens.
fn begin(pod: &Pod, model: &str, stream: bool, headers: &str) -> TcpStream {
    let messages = json!([{"role": "user", "content": MARKER}]);
    let body = json!({"model": model, "messages": messages, "max_tokens": 100, "stream": stream});
    let headers = format!("x-stub-prompt-tokens: 10\r\nx-stub-completion-tokens: 20\r\n{headers}");
    send(pod.addr("proxy"), "POST", "/v1/chat/completions?secret=MARKER", &headers, &body.to_string())
}

/// As [`begin`], and returns the response, even if it is cut off.
fn chat(pod: &Pod, model: &str, stream: bool, headers: &str) -> String {
    BufReader::new(begin(pod, model, stream, headers)).lines().map_while(Result::ok).map(|line| line + "\n").collect()
}

/// Opens a stream that stalls, and returns it once its first token has arrived.
fn stalled_stream(pod: &Pod, model: &str, headers: &str) -> TcpStream {
    let stream = begin(pod, model, true, &format!("x-stub-fault: stall\r\n{headers}"));
    let has_text = |line: &String| line.contains(r#""content":""#) && !line.contains(r#""content":"""#);
    assert!(BufReader::new(&stream).lines().map(Result::unwrap).any(|line| has_text(&line)));
    stream
}

/// Sends a request that is never answered, and disconnects once it has reached the stub.
fn abandon(fleet: &Fleet, model: &str, headers: &str) {
    let before = ledger(fleet).len();
    let _connection = begin(&fleet.pods[0], model, false, &format!("x-stub-fault: hang\r\n{headers}"));
    until("the request has reached the stub", || ledger(fleet).len() > before);
}

fn ledger(fleet: &Fleet) -> Vec<Value> {
    serde_json::from_value(fleet.stub.get_json("stub", "/_ledger")).unwrap()
}

/// Returns all values of a response header.
fn header<'a>(response: &'a str, name: &str) -> Vec<&'a str> {
    let head = response.lines().take_while(|line| !line.is_empty());
    head.filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
}

/// Returns the records in a file, as soon as it has this many.
#[track_caller]
fn records_in(folder: &Folder, file: &str, count: usize) -> Vec<Value> {
    until(&format!("{file} has {count} records"), || folder.read(file).matches('\n').count() >= count);
    let text = folder.read(file);
    assert!(!text.contains(MARKER), "{text}");
    assert_eq!(text.lines().count(), count, "{text}");
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the records of all requests, which must have ended.
#[track_caller]
fn records(fleet: &Fleet) -> Vec<Value> {
    for pod in &fleet.pods {
        until("no request is in flight", || pod.metric("quotum_active_requests") == 0.0);
    }
    // A pod writes its records in order, so this rejection's record is its last.
    let last = r#"{"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 999999}"#;
    let send_last = |pod: &Pod| {
        let response = pod.post_chat(AS_GATEWAY, last);
        assert!(response.starts_with("HTTP/1.1 429"), "{response}");
        header(&response, "x-quotum-request-id")[0].to_owned()
    };
    let last: Vec<String> = fleet.pods.iter().map(send_last).collect();
    let text = || fleet.folder.read("records.jsonl");
    until("all records are written", || last.iter().all(|id| text().contains(&format!("\"{id}\""))));
    let mut records = records_in(&fleet.folder, "records.jsonl", text().lines().count());
    records.retain(|record| last.iter().all(|id| record["request_id"] != **id));
    records
}

/// Returns some fields of a record, separated by spaces. A missing field is `-`.
fn summary(record: &Value, fields: &[&str]) -> String {
    let text = |field: &&str| record.get(field).map_or("-".into(), |it| it.as_str().map_or(it.to_string(), Into::into));
    fields.iter().map(text).collect::<Vec<String>>().join(" ")
}
