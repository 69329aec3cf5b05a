//! `wait` beside a caller's `max_parallel_requests`: real processes on loopback.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;

use serde_json::Value;

use crate::harness::fleet::Fleet;
use crate::harness::{Folder, Pod, combined_output, send, status_code, until};

/// The SHA-256 hashes of `alice`, `bob` and `sk-gateway`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";
const GATEWAY: &str = "49ffead3de7c4c5710ecb4eb59711106313384fefea479cab41aab6a4885f2fb";
const AS_ALICE: &str = "authorization: Bearer alice\r\n";
const AS_BOB: &str = "authorization: Bearer bob\r\n";

const ONE_SLOT: &str = "max_parallel_requests: 1, wait: 9m";
const CONFIG: &str = "proxy: { callers_file: callers.yaml, usage_log: records.jsonl }\n\
    deployments: [{ id: a, model: m, upstream: 'STUB', wait: 0s, max_parallel_requests: 3 }]";

/// Returns a callers file with these rules, and these settings on Alice's key.
fn callers(rules: &str, alice: &str) -> String {
    format!(
        "callers: [{rules}]\nkeys:\n- {{ sha256: {ALICE}, {alice} }}\n- {{ sha256: {BOB} }}\n\
         - {{ sha256: {GATEWAY}, team: red, gateway: {{ user: x-user }} }}"
    )
}

fn start(rules: &str, alice: &str) -> Pod {
    Pod::with_stub(CONFIG, &[("callers.yaml", &callers(rules, alice))])
}

fn as_user(user: &str) -> String {
    format!("authorization: Bearer sk-gateway\r\nx-user: {user}\r\n")
}

/// Sends a request that stays in flight until it is dropped.
fn request(pod: &Pod, headers: &str) -> TcpStream {
    let body = r#"{"model": "m", "stream": true, "max_tokens": 20, "messages": [{"role": "user", "content": "hi"}]}"#;
    send(pod.addr("proxy"), "POST", "/v1/chat/completions", &format!("x-stub-fault: stall\r\n{headers}"), body)
}

/// Returns the head of the response, which must have this status.
#[track_caller]
fn expect_status(stream: &TcpStream, status: u16) -> String {
    let lines = BufReader::new(stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let head: String = lines.map(|line| line + "\n").collect();
    assert_eq!(status_code(&head), status, "{head}");
    head
}

#[track_caller]
fn hold(pod: &Pod, headers: &str) -> TcpStream {
    let stream = request(pod, headers);
    expect_status(&stream, 200);
    stream
}

fn waiting(pod: &Pod) -> u64 {
    let status = pod.status();
    status["caller_slots"].as_array().unwrap().iter().map(|kind| kind["waiting"].as_u64().unwrap()).sum()
}

fn queue(pod: &Pod, headers: &str) -> TcpStream {
    let before = waiting(pod);
    let stream = request(pod, headers);
    until("the request is queued", || waiting(pod) > before);
    stream
}

fn wait_ms(head: &str) -> Option<u64> {
    head.lines().find_map(|line| line.strip_prefix("x-quotum-wait-ms: ")).map(|ms| ms.parse().unwrap())
}

/// Ends one request after another, and checks that each slot goes to the next in the queue.
fn assert_served_in_order(running: TcpStream, queued: impl IntoIterator<Item = TcpStream>) {
    drop(running);
    for stream in queued {
        let head = expect_status(&stream, 200);
        assert!(wait_ms(&head).is_some(), "{head}");
    }
}

#[test]
fn queued_requests_hold_no_slot_of_the_deployment_and_start_in_order() {
    let rule = format!("{{ each: key, {ONE_SLOT} }}");
    for (rules, alice) in [(rule.as_str(), ""), ("", ONE_SLOT)] {
        let pod = start(rules, alice);
        let running = hold(&pod, AS_ALICE);
        let queued = [(); 4].map(|()| queue(&pod, AS_ALICE));
        assert_eq!(pod.status()["limits"][0]["slots"]["in_flight"], 1);
        assert_eq!(status_code(&pod.chat(AS_BOB)), 200);
        assert_served_in_order(running, queued);
    }
}

#[test]
fn wait_applies_only_to_the_slots_beside_it() {
    let rules = format!(
        "{{ each: key, {ONE_SLOT} }}, {{ each: user, max_parallel_requests: 1 }}, \
         {{ each: user, only: [job], {ONE_SLOT} }}"
    );
    let pod = start(&rules, "max_parallel_requests: 1");
    let _job = hold(&pod, &as_user("job"));
    let _queued = queue(&pod, &as_user("job"));
    for caller in [AS_ALICE.to_owned(), as_user("ann")] {
        let _running = hold(&pod, &caller);
        assert_eq!(wait_ms(&expect_status(&request(&pod, &caller), 429)), None);
    }
}

#[test]
fn a_request_is_rejected_when_its_wait_ends() {
    let pod = start("", "max_parallel_requests: 1, wait: 100ms");
    let _running = hold(&pod, AS_ALICE);
    let head = expect_status(&request(&pod, AS_ALICE), 429);
    assert!(head.contains("\nx-quotum-limit: parallel_requests=1;each=key\n"), "{head}");
    assert!(wait_ms(&head).is_some(), "{head}");
    assert_eq!(waiting(&pod), 0);
}

#[test]
fn a_request_leaves_the_queue_with_its_client() {
    let pod = start("", ONE_SLOT);
    let running = hold(&pod, AS_ALICE);
    let leaving = queue(&pod, AS_ALICE);
    let staying = queue(&pod, AS_ALICE);
    drop(leaving);
    until("one request has left", || waiting(&pod) == 1);
    assert_served_in_order(running, [staying]);
}

#[test]
fn a_users_queue_holds_no_slot_of_its_team() {
    let pod = start(&format!("{{ each: team, max_parallel_requests: 2 }}, {{ each: user, {ONE_SLOT} }}"), "");
    let _running = hold(&pod, &as_user("job"));
    let _queued = [(); 3].map(|()| queue(&pod, &as_user("job")));
    let _teammate = hold(&pod, &as_user("ann"));
    let head = expect_status(&request(&pod, &as_user("ben")), 429);
    assert!(head.contains("parallel_requests=2;each=team"), "{head}");
}

#[test]
fn a_user_with_as_many_slots_as_its_team_queues_for_its_own_first() {
    let pod = start(&format!("{{ each: team, {ONE_SLOT} }}, {{ each: user, {ONE_SLOT} }}"), "");
    let running = hold(&pod, &as_user("job"));
    let job = queue(&pod, &as_user("job"));
    let teammate = queue(&pod, &as_user("ann"));
    assert_served_in_order(running, [teammate, job]);
}

#[test]
fn observed_slots_have_no_queue() {
    let pod = start("", &format!("{ONE_SLOT}, mode: observe"));
    let _running = [(); 3].map(|()| hold(&pod, AS_ALICE));
}

#[test]
fn reload_applies_to_queued_requests() {
    for (file, status) in [
        (callers("", "max_parallel_requests: 2, wait: 9m"), 200),
        (callers("", ""), 200),
        (callers("", "max_parallel_requests: 1"), 429),
        (format!("keys: [{{ sha256: {BOB} }}]"), 401),
    ] {
        let pod = start("", ONE_SLOT);
        let _running = hold(&pod, AS_ALICE);
        let queued = queue(&pod, AS_ALICE);
        pod.reload("callers.yaml", &file);
        expect_status(&queued, status);
    }
}

#[test]
fn reload_of_other_settings_keeps_the_order_and_the_time_waited() {
    let pod = start("", ONE_SLOT);
    let running = hold(&pod, AS_ALICE);
    let queued = [(); 4].map(|()| queue(&pod, AS_ALICE));
    pod.reload("callers.yaml", &callers("{ each: user, max_parallel_requests: 1 }", ONE_SLOT));
    pod.await_log("configuration reload");
    assert_served_in_order(running, queued);
}

#[test]
fn a_stopping_pod_rejects_its_queue() {
    let pod = start("", ONE_SLOT);
    let _running = hold(&pod, AS_ALICE);
    let queued = queue(&pod, AS_ALICE);
    pod.signal("TERM");
    let head = expect_status(&queued, 429);
    assert!(head.contains("\nretry-after: "), "{head}");
}

#[test]
fn the_status_the_header_and_the_record_report_the_wait() {
    let pod = start("", ONE_SLOT);
    let running = request(&pod, AS_ALICE);
    assert_eq!(wait_ms(&expect_status(&running, 200)), None);
    let queued = queue(&pod, AS_ALICE);
    let shown = pod.printed_status();
    assert!(shown.contains("1 in flight in total, 1 queued;"), "{shown}");

    drop(running);
    let waited = wait_ms(&expect_status(&queued, 200)).unwrap();
    drop(queued);
    until("both records are written", || pod.folder.read("records.jsonl").matches('\n').count() == 2);
    let records = pod.folder.read("records.jsonl");
    let has_wait = |line: &str| serde_json::from_str::<Value>(line).unwrap()["wait_ms"] == waited;
    assert!(records.lines().any(has_wait), "{records}");
}

#[test]
fn check_config_shows_the_wait_and_rejects_wrong_ones() {
    let folder = Folder::new();
    folder.write("quotum.yaml", &CONFIG.replace("STUB", "http://127.0.0.1:1/v1"));
    let check = |fields: &str| {
        folder.write("callers.yaml", &callers(&format!("{{ each: key, {fields} }}"), fields));
        combined_output(&mut folder.quotum(&["check-config", "quotum.yaml"]))
    };
    let (code, printed) = check("max_parallel_requests: 1, wait: 30s");
    assert!(code == 0 && printed.contains("queued for up to 30s"), "{printed}");
    for fields in ["wait: 1s", "max_parallel_requests: 1, wait: 11m", "max_parallel_requests: 1, wait: soon"] {
        let (code, printed) = check(fields);
        assert!(code != 0 && printed.contains("callers[0].wait") && printed.contains("keys[0].wait"), "{printed}");
    }
}

#[test]
fn a_slot_goes_to_a_request_that_is_queued_at_another_pod() {
    let folder = Folder::new();
    let file = folder.write("callers.yaml", &callers("", ONE_SLOT));
    let fleet = Fleet::start_with(&[1_000_000; 2], &format!("proxy: {{ callers_file: '{file}' }}\n"));
    let running = hold(&fleet.pods[0], AS_ALICE);
    let queued = queue(&fleet.pods[1], AS_ALICE);
    assert_served_in_order(running, [queued]);
}

#[test]
fn one_callers_queue_leaves_connections_for_the_others() {
    let config = CONFIG.replace("usage_log", "max_connections: 16, usage_log");
    let pod = Pod::with_stub(&config, &[("callers.yaml", &callers("", ONE_SLOT))]);
    let _running = hold(&pod, AS_ALICE);
    let sent = [(); 13].map(|()| request(&pod, AS_ALICE));
    until("one request is rejected", || {
        sent.iter().any(|it| it.set_nonblocking(true).is_ok() && it.peek(&mut [0]).is_ok())
    });
    until("the others are queued", || waiting(&pod) == 12);
    assert_eq!(status_code(&pod.chat(AS_BOB)), 200);
}
