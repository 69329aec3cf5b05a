//! `max_parallel_requests` in the config file, a LiteLLM file and the callers file: real processes on loopback.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;

use crate::harness::fleet::Fleet;
use crate::harness::{Folder, Pod, combined_output, http_request, send, until};

/// The SHA-256 hashes of `alice`, `bob` and `sk-gateway`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";
const GATEWAY: &str = "49ffead3de7c4c5710ecb4eb59711106313384fefea479cab41aab6a4885f2fb";
const AS_ALICE: &str = "authorization: Bearer alice\r\n";
const AS_BOB: &str = "authorization: Bearer bob\r\n";

/// The number of streams that [`fill`] opens if nothing rejects them.
const UNLIMITED: usize = 8;

/// Opens a stream that stays in flight until it is dropped. The error is the head of a rejection.
fn open(pod: &Pod, headers: &str) -> Result<TcpStream, String> {
    let body = r#"{"model": "m", "stream": true, "max_tokens": 20, "messages": [{"role": "user", "content": "hi"}]}"#;
    let headers = format!("x-stub-fault: stall\r\n{headers}");
    let stream = send(pod.addr("proxy"), "POST", "/v1/chat/completions", &headers, body);
    let lines = BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let head: String = lines.map(|line| line + "\n").collect();
    if head.starts_with("HTTP/1.1 200") { Ok(stream) } else { Err(head) }
}

/// Opens streams until one is rejected.
fn fill(pod: &Pod, headers: &str) -> Vec<TcpStream> {
    (0..UNLIMITED).map_while(|_| open(pod, headers).ok()).collect()
}

#[track_caller]
fn assert_rejected(pod: &Pod, headers: &str, limit: &str) {
    let head = open(pod, headers).unwrap_err();
    assert!(head.starts_with("HTTP/1.1 429") && head.contains("\nretry-after: 1\n"), "{head}");
    assert!(head.contains(&format!("\nx-quotum-limit: parallel_requests={limit}\n")), "{head}");
}

fn start(config: &str, callers: &str) -> Pod {
    Pod::with_stub(config, &[("callers.yaml", callers)])
}

/// Replaces a file, and waits until the pod has reloaded its files.
fn reload(pod: &Pod, name: &str, text: &str) {
    let before = pod.logged("configuration reload");
    pod.reload(name, text);
    until("the pod has reloaded", || pod.logged("configuration reload") > before);
}

fn deployment(fields: &str) -> String {
    format!("deployments: [{{ id: a, model: m, upstream: 'STUB', wait: 0s, {fields} }}]\n")
}

fn with_callers(fields: &str) -> String {
    format!("proxy: {{ callers_file: callers.yaml }}\n{}", deployment(fields))
}

#[test]
fn reload_adds_raises_lowers_and_removes_a_deployments_limit() {
    let pod = start(&deployment("unlimited: true"), "");
    let change = |fields: &str| reload(&pod, "quotum.yaml", &deployment(fields));
    let earlier = fill(&pod, "");
    assert_eq!(earlier.len(), UNLIMITED);

    change("max_parallel_requests: 2");
    let mut held = fill(&pod, "");
    assert_eq!(held.len(), 2);
    assert_rejected(&pod, "", "2;deployment=a");

    change("max_parallel_requests: 3");
    held.extend(fill(&pod, ""));
    assert_eq!(held.len(), 3);

    change("max_parallel_requests: 0");
    assert!(pod.status()["config_refused"].as_str().unwrap().contains("max_parallel_requests: out of range"));
    assert_rejected(&pod, "", "3;deployment=a");

    change("max_parallel_requests: 1");
    assert_rejected(&pod, "", "1;deployment=a");
    held.clear();
    until("the slots are released", || open(&pod, "").map(|stream| held.push(stream)).is_ok());
    assert_rejected(&pod, "", "1;deployment=a");

    change("unlimited: true");
    assert_eq!(fill(&pod, "").len(), UNLIMITED);
}

#[test]
fn observe_mode_does_not_enforce_a_deployments_limit_but_does_enforce_a_callers() {
    let callers = format!("keys: [{{ sha256: {ALICE}, max_parallel_requests: 3 }}, {{ sha256: {BOB} }}]");
    let pod = start(&with_callers("max_parallel_requests: 1, mode: observe"), &callers);
    assert_eq!([AS_ALICE, AS_BOB].map(|key| fill(&pod, key).len()), [3, UNLIMITED]);
}

#[test]
fn litellms_own_setting_is_fleet_wide_only_on_request() {
    let file = |rest: &str| {
        format!(
            "model_list:\n  - model_name: m\n    model_info: {{ id: a, quotum: {{ wait: 0 }} }}\n    \
             litellm_params: {{ model: openai/m, api_base: 'STUB', api_key: k, max_parallel_requests: 2 }}\n{rest}"
        )
    };
    let pod = start(&file(""), "");
    assert_eq!(fill(&pod, "").len(), 2);
    assert!(pod.log().contains("set QUOTUM_PARALLEL=fleet"));
    for (variable, code, expected) in [
        ("", 0, "max_parallel_requests 2 on each pod"),
        ("fleet", 0, "max_parallel_requests 2 across all pods"),
        ("yes", 64, "QUOTUM_PARALLEL: `yes` is not one of: fleet"),
    ] {
        let (found, printed) =
            combined_output(pod.folder.quotum(&["check-config", "quotum.yaml"]).env("QUOTUM_PARALLEL", variable));
        assert!(found == code && printed.contains(expected), "{printed}");
    }
    reload(&pod, "quotum.yaml", &file("environment_variables: { QUOTUM_PARALLEL: fleet }"));
    assert_eq!(fill(&pod, "").len(), 2);
}

#[test]
fn litellms_own_setting_holds_on_each_pod_and_for_all_names_of_a_model() {
    let mut fleet = Fleet::without_pods("");
    let entry = |name: &str, wait: &str| {
        format!(
            "  - model_name: {name}\n    model_info: {{ quotum: {{ wait: {wait} }} }}\n    \
             litellm_params: {{ model: openai/m, api_base: 'STUB', api_key: k, max_parallel_requests: 2 }}\n"
        )
    };
    let config =
        |wait| format!("model_list:\n{}router_settings: {{ model_group_alias: {{ m: real }} }}", entry("real", wait));
    for name in ["pod-0.yaml", "pod-1.yaml"] {
        fleet.folder.write(name, &fleet.stub.expand(&config(if name == "pod-0.yaml" { "0" } else { "25" })));
    }
    fleet.start_pods(2);
    let [rejecting, queueing] = &fleet.pods[..] else { unreachable!("there are two pods") };

    let mut held = Vec::from_iter((0..2).map(|_| open(queueing, "").unwrap()));
    let streams = fill(rejecting, "");
    assert_eq!(streams.len(), 2);
    let by_other_name =
        rejecting.post_chat("", r#"{"model": "real", "messages": [{"role": "user", "content": "hi"}]}"#);
    assert!(by_other_name.starts_with("HTTP/1.1 429"), "{by_other_name}");

    std::thread::scope(|scope| {
        let third = scope.spawn(|| open(queueing, ""));
        until("the third request waits", || queueing.status()["limits"][0]["slots"]["waiting"] == 1);
        held.pop();
        assert!(third.join().unwrap().is_ok());
    });
}

#[test]
fn reload_adds_raises_lowers_and_removes_a_callers_limit() {
    let file = |rules: &str, own: &str| {
        format!("callers: [{rules}]\nkeys: [{{ sha256: {ALICE}, {own} }}, {{ sha256: {BOB} }}]")
    };
    let rule = "{ each: key, max_parallel_requests: 2 }";
    let pod = start(&with_callers("unlimited: true"), &file("", ""));
    assert_eq!(fill(&pod, AS_ALICE).len(), UNLIMITED);

    reload(&pod, "callers.yaml", &file(rule, ""));
    let [mut alice, bob] = [AS_ALICE, AS_BOB].map(|key| fill(&pod, key));
    assert_eq!([alice.len(), bob.len()], [2, 2]);
    assert_rejected(&pod, AS_ALICE, "2;each=key");
    assert!(pod.chat(AS_ALICE).contains(r#""code":"rate_limit_exceeded""#));

    // The key's running requests count against its own limit too.
    reload(&pod, "callers.yaml", &file(rule, "max_parallel_requests: 5"));
    alice.extend(fill(&pod, AS_ALICE));
    assert_eq!(alice.len(), 5);
    assert_rejected(&pod, AS_BOB, "2;each=key");

    reload(&pod, "callers.yaml", &file(rule, "max_parallel_requests: 1"));
    alice.clear();
    until("the slots are released", || open(&pod, AS_ALICE).map(|stream| alice.push(stream)).is_ok());
    assert_rejected(&pod, AS_ALICE, "1;each=key");

    reload(&pod, "callers.yaml", &file("", ""));
    assert_eq!([AS_ALICE, AS_BOB].map(|key| fill(&pod, key).len()), [UNLIMITED; 2]);
}

#[test]
fn rules_for_different_labels_all_apply_and_only_replaces_the_general_rule() {
    let callers = format!(
        "callers:\n\
         - {{ each: team, max_parallel_requests: 3 }}\n\
         - {{ each: user, max_parallel_requests: 1 }}\n\
         - {{ each: user, only: [ann, ben], max_parallel_requests: 2 }}\n\
         - {{ each: key, max_parallel_requests: 1 }}\n\
         keys: [{{ sha256: {GATEWAY}, gateway: {{ user: x-user, team: x-team }} }}]"
    );
    let pod = start(&with_callers("unlimited: true"), &callers);
    let of =
        |user: &str, team: &str| format!("authorization: Bearer sk-gateway\r\nx-user: {user}\r\nx-team: {team}\r\n");
    let held = [of("ann", "red"), of("ben", "red"), of("cy", "blue")].map(|caller| fill(&pod, &caller));
    assert_eq!(held.each_ref().map(Vec::len), [2, 1, 1]);
    assert_rejected(&pod, &of("ben", "red"), "3;each=team");
    // A request that one rule rejects keeps no slot of another.
    (0..3).for_each(|_| assert_rejected(&pod, &of("cy", "blue"), "1;each=user"));
    assert_eq!(fill(&pod, &of("ben", "blue")).len(), 1);
}

#[test]
fn limits_and_slots_are_replaced_separately_and_a_rejection_is_not_charged() {
    let requests = |amount: u32| format!("limits: [{{ unit: requests, amount: {amount}, window: 100d }}]");
    let callers = format!(
        "callers: [{{ each: key, max_parallel_requests: 1, {} }}]\n\
         keys: [{{ sha256: {ALICE}, max_parallel_requests: 5 }}, {{ sha256: {BOB}, {} }}]",
        requests(3),
        requests(2)
    );
    let pod = start(&with_callers("unlimited: true"), &callers);
    let [alice, bob] = [AS_ALICE, AS_BOB].map(|key| fill(&pod, key));
    assert_eq!([alice.len(), bob.len()], [3, 1]);
    // A rejection by the request limit releases the slot, or the last of these would be rejected for lack of one.
    (0..3).for_each(|_| assert!(open(&pod, AS_ALICE).unwrap_err().contains("x-quotum-limit: requests=3;")));
    (0..3).for_each(|_| assert_rejected(&pod, AS_BOB, "1;each=key"));
    drop(bob);
    until("the second request is admitted", || open(&pod, AS_BOB).is_ok());
}

#[test]
fn counting_tokens_and_retrieving_a_resource_take_no_slot() {
    let callers = format!("keys: [{{ sha256: {ALICE}, max_parallel_requests: 1 }}]");
    let pod = start(&with_callers("unlimited: true"), &callers);
    let held = fill(&pod, AS_ALICE);
    assert_eq!(held.len(), 1);
    let body = r#"{"model": "m", "messages": [{"role": "user", "content": "hi"}]}"#;
    for (method, path, body) in [("POST", "/v1/messages/count_tokens", body), ("GET", "/v1/responses/resp_1", "")] {
        // The stub has neither endpoint.
        let response = http_request(pod.addr("proxy"), method, path, AS_ALICE, body);
        assert!(response.starts_with("HTTP/1.1 404") && !response.contains("unknown_url"), "{response}");
    }
}

#[test]
fn one_slot_holds_across_pods_and_never_rejects_sequential_requests() {
    send_round_robin_with_one_slot(18);
}

#[test]
#[ignore = "study: every request waits for a round trip between unoptimised pods"]
fn one_slot_rejects_none_of_a_thousand_sequential_requests() {
    send_round_robin_with_one_slot(1_000);
}

fn send_round_robin_with_one_slot(requests: usize) {
    let folder = Folder::new();
    let callers = folder.write("callers.yaml", &format!("keys: [{{ sha256: {ALICE}, max_parallel_requests: 1 }}]"));
    let fleet = Fleet::start_with(&[1_000_000; 3], &format!("proxy: {{ callers_file: '{callers}' }}\n"));
    for (number, pod) in fleet.pods.iter().cycle().take(requests).enumerate() {
        let response = pod.chat(AS_ALICE);
        assert!(response.starts_with("HTTP/1.1 200"), "request {number}: {response}");
    }
    let _held = open(&fleet.pods[0], AS_ALICE).unwrap();
    fleet.pods.iter().for_each(|pod| assert_rejected(pod, AS_ALICE, "1;each=key"));
}
