//! Tests of `max_parallel_requests` in the proxy, with real processes. The stub upstream counts its open requests.

use std::io::Read;
use std::net::TcpStream;

use serde_json::json;

use crate::harness::fleet::Fleet;
use crate::harness::{Pod, http_request, json_body, send, until};

const CHAT: &str = "/v1/chat/completions";
const HANG: &str = "x-stub-fault: hang\r\n";

/// One deployment with one slot, and no other limit.
const QUEUES: &str = "- { model: m, upstream: STUB, max_parallel_requests: 1, wait: 25s }";
const REJECTS: &str = "- { model: m, upstream: STUB, max_parallel_requests: 1, wait: 0s }";

/// The API keys `alice`, with one slot, and `bob`, in two classes.
const CALLERS: &str = "keys:
  - { sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90, max_parallel_requests: 1 }
  - { sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9 }
";
const ALICE: &str = "authorization: Bearer alice\r\n";
const BOB: &str = "authorization: Bearer bob\r\n";
const WITH_CALLERS: &str = "proxy: { callers_file: callers.yaml }\n";

fn start(deployments: &str) -> Fleet {
    start_fleet(1, "", deployments)
}

fn start_fleet(pods: usize, settings: &str, deployments: &str) -> Fleet {
    let mut fleet = Fleet::without_pods(settings);
    fleet.folder.write("callers.yaml", CALLERS);
    (0..pods).for_each(|number| configure(&fleet, number, deployments));
    fleet.start_pods(pods);
    until("every pod is ready", || fleet.pods.iter().all(|pod| pod.status()["ready"] == true));
    fleet
}

fn configure(fleet: &Fleet, number: usize, deployments: &str) {
    let deployments = fleet.stub.expand(deployments);
    fleet.folder.write(&format!("pod-{number}.yaml"), &format!("{}deployments:\n{deployments}\n", fleet.settings));
}

/// Returns a request body that every API accepts.
fn body(model: &str, stream: bool) -> String {
    let messages = json!([{"role": "user", "content": "hello"}]);
    json!({"model": model, "messages": messages, "input": "a", "prompt": "a", "max_tokens": 20, "stream": stream})
        .to_string()
}

fn begin(pod: &Pod, model: &str, headers: &str) -> TcpStream {
    send(pod.addr("proxy"), "POST", CHAT, headers, &body(model, false))
}

fn finish(mut request: TcpStream) -> String {
    let mut response = Vec::new();
    // A response that is cut off may end with a reset.
    let _ = request.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

fn chat(pod: &Pod, model: &str, headers: &str) -> String {
    finish(begin(pod, model, headers))
}

fn read_until(request: &mut TcpStream, end: &str) {
    let (mut response, mut buffer) = (Vec::new(), [0; 4096]);
    while !String::from_utf8_lossy(&response).contains(end) {
        let length = request.read(&mut buffer).unwrap();
        assert!(length > 0, "no {end} in {}", String::from_utf8_lossy(&response));
        response.extend_from_slice(&buffer[..length]);
    }
}

#[track_caller]
fn assert_status(response: &str, status: u16) {
    assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
}

/// Returns the `x-stub-id` of the requests that reached the upstream, in order.
fn arrivals(fleet: &Fleet) -> Vec<String> {
    let records = fleet.stub.get_json("stub", "/_ledger");
    records.as_array().unwrap().iter().map(|record| record["id"].as_str().unwrap().to_owned()).collect()
}

fn until_open(fleet: &Fleet, count: u64) {
    until(&format!("the upstream has {count} open requests"), || {
        fleet.stub.get_json("stub", "/_open")["open"] == count
    });
}

/// Starts a request that keeps its slot until the returned connection is dropped.
fn occupy(fleet: &Fleet, model: &str, headers: &str) -> TcpStream {
    let before = arrivals(fleet).len();
    let request = begin(&fleet.pods[0], model, &format!("{HANG}{headers}"));
    until("the request reaches the upstream", || arrivals(fleet).len() > before);
    request
}

/// Returns the sum of a field over the pod's limits on requests in flight.
fn total(pod: &Pod, field: &str) -> u64 {
    let status = pod.status();
    let deployments = status["limits"].as_array().unwrap().iter().map(|limit| &limit["slots"]);
    let callers = status["caller_slots"].as_array().into_iter().flatten();
    deployments.chain(callers).map(|slots| slots[field].as_u64().unwrap()).sum()
}

fn until_queued(pod: &Pod, places: u64) {
    until(&format!("{places} places in queues are taken"), || total(pod, "waiting") == places);
}

#[test]
fn rejection_has_the_format_of_each_api_and_is_counted_once() {
    let fleet = start(
        "- { id: llama, model: m, upstream: STUB, max_parallel_requests: 1, wait: 20ms, fallbacks: [other] }\n\
         - { model: other, upstream: STUB, max_parallel_requests: 1, wait: 20ms }",
    );
    let (pod, _busy) = (&fleet.pods[0], [occupy(&fleet, "m", ""), occupy(&fleet, "m", "")]);
    let paths = [CHAT, "/v1/completions", "/v1/embeddings", "/v1/responses", "/v1/messages", "/v1/rerank"];
    for path in paths {
        let response = http_request(pod.addr("proxy"), "POST", path, "", &body("m", false));
        assert_status(&response, 429);
        for header in ["retry-after: 1", "x-quotum-limit: parallel_requests=1;deployment=llama", "refused-by: quotum"] {
            assert!(response.contains(&format!("{header}\r\n")), "{response}");
        }
        let error = &json_body(&response)["error"];
        match path {
            "/v1/messages" => assert_eq!(error["type"], "rate_limit_error"),
            _ => assert_eq!(error["code"], "rate_limit_exceeded"),
        }
    }
    assert_eq!((total(pod, "refused_total"), arrivals(&fleet).len()), (paths.len() as u64, 2));
}

#[test]
fn counting_tokens_and_reading_stored_resources_take_no_slot() {
    let fleet = start_fleet(1, WITH_CALLERS, REJECTS);
    let (proxy, _busy) = (fleet.pods[0].addr("proxy"), occupy(&fleet, "m", ALICE));
    // The stub has neither endpoint, so its 404 shows that a request was forwarded.
    assert_status(&http_request(proxy, "POST", "/v1/messages/count_tokens", ALICE, &body("m", false)), 404);
    assert_status(&http_request(proxy, "GET", "/v1/responses/resp_1", ALICE, ""), 404);
    assert_eq!(total(&fleet.pods[0], "refused_total"), 0);
}

#[test]
fn every_upstream_result_frees_both_slots_before_the_response_ends() {
    let faults = [
        "none",
        "400",
        "401",
        "404",
        "429",
        "500",
        "503",
        "redirect",
        "no-usage",
        "garbage",
        "gzip",
        "error-event",
        "cut",
        "stall",
        "hang",
    ];
    // Each case has its own deployment, because some faults pause it.
    let cases =
        faults.iter().flat_map(|fault| [false, true].map(|stream| (format!("{fault}-{stream}"), fault, stream)));
    let deployment = |(model, fault, _): (String, &&str, bool)| {
        let timeout = if matches!(*fault, "stall" | "hang") { "100ms" } else { "25s" };
        let timeouts = format!("{{ first_byte: {timeout}, idle: {timeout} }}");
        format!("- {{ model: {model}, upstream: STUB, max_parallel_requests: 1, timeouts: {timeouts} }}\n")
    };
    // The client side of an open connection has a port that is reserved, and that nothing listens on.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let closed = client.local_addr().unwrap();
    let closed = format!("- {{ model: closed, upstream: 'http://{closed}/v1', max_parallel_requests: 1 }}");
    let fleet = start_fleet(1, WITH_CALLERS, &(cases.clone().map(deployment).collect::<String>() + &closed));
    let pod = &fleet.pods[0];
    for (model, fault, stream) in cases.chain([("closed".into(), &"none", false)]) {
        let headers = format!("{ALICE}x-stub-fault: {fault}\r\n");
        let response = finish(send(pod.addr("proxy"), "POST", CHAT, &headers, &body(&model, stream)));
        assert!(response.starts_with("HTTP/1.1") && !response.contains("parallel_requests"), "{model}: {response}");
        assert_eq!(total(pod, "in_flight"), 0, "{model}");
    }
    until_open(&fleet, 0);
}

#[test]
fn disconnecting_frees_the_slot_or_the_place_in_the_queue() {
    let fleet = start_fleet(1, WITH_CALLERS, QUEUES);
    let pod = &fleet.pods[0];
    let before_headers = occupy(&fleet, "m", &format!("{BOB}x-stub-id: first\r\n"));
    let queued = begin(pod, "m", &format!("{ALICE}x-stub-id: abandoned\r\n"));
    until_queued(pod, 1);
    drop(queued);
    until("only the first request has a slot", || (total(pod, "waiting"), total(pod, "in_flight")) == (0, 1));
    let headers = format!("{ALICE}x-stub-id: stream\r\nx-stub-fault: stall\r\n");
    let mut mid_stream = send(pod.addr("proxy"), "POST", CHAT, &headers, &body("m", true));
    until_queued(pod, 1);
    drop(before_headers);
    read_until(&mut mid_stream, "data: ");
    let last = begin(pod, "m", &format!("{BOB}x-stub-id: last\r\n"));
    until_queued(pod, 1);
    drop(mid_stream);
    assert_status(&finish(last), 200);
    assert_eq!(arrivals(&fleet), ["first", "stream", "last"]);
    until("all slots are free", || total(pod, "in_flight") == 0);
    until_open(&fleet, 0);
}

#[test]
fn slots_are_free_at_the_last_event_even_if_the_upstream_keeps_the_stream_open() {
    let fleet = start_fleet(1, WITH_CALLERS, REJECTS);
    let pod = &fleet.pods[0];
    for (path, last) in [(CHAT, "[DONE]"), ("/v1/messages", "message_stop"), ("/v1/responses", "response.completed")] {
        let headers = format!("{ALICE}x-stub-fault: linger\r\n");
        let mut stream = send(pod.addr("proxy"), "POST", path, &headers, &body("m", true));
        read_until(&mut stream, last);
        assert_status(&chat(pod, "m", ALICE), 200);
        // The proxy has closed the upstream request, although the caller is still connected.
        until_open(&fleet, 0);
    }
}

#[test]
fn sequential_caller_with_one_slot_is_never_rejected_across_pods() {
    send_sequentially_across_pods(12);
}

#[test]
#[ignore = "study: every request waits for a round trip between unoptimised pods"]
fn none_of_sixty_sequential_requests_and_streams_is_rejected_across_pods() {
    send_sequentially_across_pods(60);
}

fn send_sequentially_across_pods(requests: usize) {
    let fleet = start_fleet(3, WITH_CALLERS, REJECTS);
    for (number, pod) in fleet.pods.iter().cycle().take(requests).enumerate() {
        let stream = number % 2 == 0;
        let mut request = send(pod.addr("proxy"), "POST", CHAT, ALICE, &body("m", stream));
        read_until(&mut request, if stream { "[DONE]" } else { "total_tokens" });
    }
    assert_eq!(fleet.stub.get_json("stub", "/_open")["peak"], 1);
}

#[test]
fn three_pods_never_exceed_the_limit_at_the_upstream() {
    let fleet = start_fleet(3, "", &QUEUES.replace("requests: 1", "requests: 4"));
    let busy = [(); 4].map(|()| occupy(&fleet, "m", ""));
    drop(busy);
    until_open(&fleet, 0);
    let stream = |pod: &Pod| send(pod.addr("proxy"), "POST", CHAT, "x-stub-body-ms: 30\r\n", &body("m", true));
    let requests: Vec<TcpStream> = fleet.pods.iter().cycle().take(60).map(stream).collect();
    requests.into_iter().for_each(|request| assert_status(&finish(request), 200));
    assert_eq!(fleet.stub.get_json("stub", "/_open")["peak"], 4);
}

#[test]
fn queue_is_served_oldest_first_across_pods() {
    let fleet = start_fleet(3, "", QUEUES);
    let busy = occupy(&fleet, "m", "x-stub-id: 0\r\n");
    let mut queued = Vec::new();
    for (number, pod) in (1..).zip([2, 1, 1, 0, 2]) {
        queued.push(begin(&fleet.pods[pod], "m", &format!("x-stub-id: {number}\r\n")));
        for pod in &fleet.pods {
            until("every pod knows of the request", || total(pod, "fleet_waiting") == number);
        }
    }
    drop(busy);
    for request in queued {
        let response = finish(request);
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("x-quotum-wait-ms"), "{response}");
    }
    assert_eq!(arrivals(&fleet), ["0", "1", "2", "3", "4", "5"]);
}

#[test]
fn other_deployments_and_fallbacks_come_before_the_queue_which_takes_the_first_free_slot() {
    let fleet = start(
        "- { id: a, model: m, upstream: STUB, max_parallel_requests: 1, wait: 25s, order: 1, fallbacks: [other] }\n\
         - { id: b, model: m, upstream: STUB, max_parallel_requests: 1, wait: 25s, order: 2 }\n\
         - { model: other, upstream: STUB, max_parallel_requests: 1, wait: 25s }",
    );
    let pod = &fleet.pods[0];
    let [_at_a, at_b, at_fallback] = [(); 3].map(|()| occupy(&fleet, "m", ""));
    let _occupied_again = [at_b, at_fallback].map(|running| {
        let queued = begin(pod, "m", "");
        until_queued(pod, 3);
        drop(running);
        assert_status(&finish(queued), 200);
        assert_eq!(["waiting", "in_flight", "refused_total"].map(|field| total(pod, field)), [0, 2, 0]);
        occupy(&fleet, "m", "")
    });
}

#[test]
fn request_queues_at_a_busy_deployment_or_fallback_after_a_failure() {
    for rest in [
        "}\n- { id: b, model: m, upstream: STUB, max_parallel_requests: 1, wait: 25s, order: 2, limit_id: shared }",
        ", fallbacks: [busy] }",
    ] {
        let fleet = start(&format!(
            "- {{ model: busy, upstream: STUB, max_parallel_requests: 1, wait: 25s, limit_id: shared }}\n\
             - {{ id: a, model: m, upstream: 'STUB?fault=429', max_parallel_requests: 1, order: 1 {rest}"
        ));
        let pod = &fleet.pods[0];
        let busy = occupy(&fleet, "busy", "");
        // The first request fails at `a`. The second finds it paused.
        let queued = [1, 2].map(|places| (begin(pod, "m", ""), until_queued(pod, places)).0);
        assert_eq!(total(pod, "in_flight"), 1);
        drop(busy);
        queued.into_iter().for_each(|request| assert_status(&finish(request), 200));
    }
}

#[test]
fn request_that_may_have_run_does_not_queue_elsewhere_without_retries() {
    let fleet = start(
        "- { id: a, model: m, upstream: STUB, max_parallel_requests: 1, wait: 1m, order: 1 }\n\
         - { id: b, model: m, upstream: 'STUB?fault=500', max_parallel_requests: 1, order: 2 }",
    );
    let _busy = occupy(&fleet, "m", "");
    assert_status(&chat(&fleet.pods[0], "m", ""), 500);
}

#[test]
fn retry_gives_up_the_deployments_slot_and_keeps_the_callers() {
    let fleet = start_fleet(1, WITH_CALLERS, &QUEUES.replace("wait:", "retries: 1, wait:"));
    let pod = &fleet.pods[0];
    let first = occupy(&fleet, "m", &format!("{BOB}x-stub-id: first\r\n"));
    let retried = begin(pod, "m", &format!("{ALICE}x-stub-id: retried\r\nx-stub-fault: 500\r\n"));
    until_queued(pod, 1);
    let between = begin(pod, "m", &format!("{BOB}{HANG}x-stub-id: between\r\n"));
    until_queued(pod, 2);
    drop(first);
    until("the slot is used during the backoff", || arrivals(&fleet).len() == 3);
    until_queued(pod, 1);
    let response = chat(pod, "m", ALICE);
    assert!(response.contains("x-quotum-limit: parallel_requests=1;each=key\r\n"), "{response}");
    drop(between);
    let response = finish(retried);
    assert!(response.starts_with("HTTP/1.1 500") && response.contains("the stub was told to fail"), "{response}");
    assert_eq!(arrivals(&fleet), ["first", "retried", "between", "retried"]);
    assert_eq!(total(pod, "in_flight"), 0);
}

#[test]
fn queued_request_holds_no_quota_and_a_rejected_one_no_slot() {
    let limits = "limits: [{ unit: requests, amount: 2, window: 100d, at_once: true }], wait:";
    let fleet = start(&QUEUES.replace("wait:", limits));
    let pod = &fleet.pods[0];
    let busy = occupy(&fleet, "m", "");
    let [second, third] = [1, 2].map(|places| (begin(pod, "m", ""), until_queued(pod, places)).0);
    assert_eq!(pod.status()["limits"][0]["quotas"][0]["used"], 1);
    drop(busy);
    assert_status(&finish(second), 200);
    let response = finish(third);
    assert!(response.contains("x-quotum-limit: requests=2;"), "{response}");
    assert_eq!(["in_flight", "refused_total"].map(|field| total(pod, field)), [0, 0]);
}

#[test]
fn stopping_pod_keeps_its_slot_until_the_request_is_aborted() {
    let mut fleet = start_fleet(2, "proxy: { drain: 1s }\n", QUEUES);
    let busy = occupy(&fleet, "m", "");
    let queued = begin(&fleet.pods[1], "m", "");
    until_queued(&fleet.pods[1], 1);
    fleet.pods[0].signal("TERM");
    assert_status(&finish(queued), 200);
    assert!(fleet.log(0).contains("aborting requests in flight"), "{}", fleet.log(0));
    assert_eq!((finish(busy).as_str(), fleet.pods[0].wait_for_exit()), ("", Some(0)));
}

#[test]
fn reload_changes_the_limit_and_keeps_counting_running_requests() {
    let fleet = start(REJECTS);
    let pod = &fleet.pods[0];
    let _first = occupy(&fleet, "m", "");
    configure(&fleet, 0, &REJECTS.replace("requests: 1", "requests: 2"));
    pod.signal("HUP");
    until("the new limit applies", || chat(pod, "m", "").starts_with("HTTP/1.1 200"));
    let _second = occupy(&fleet, "m", "");
    assert!(chat(pod, "m", "").contains("parallel_requests=2;deployment=m"));
}
