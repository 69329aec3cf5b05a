//! `max_parallel_requests` in the config file, a LiteLLM file and the callers file: real processes on loopback.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::Command;

use crate::harness::fleet::{Fleet, Running};
use crate::harness::{Folder, http_request, send, until};

/// The SHA-256 hashes of `alice`, `bob` and `sk-gateway`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";
const GATEWAY: &str = "49ffead3de7c4c5710ecb4eb59711106313384fefea479cab41aab6a4885f2fb";
const AS_ALICE: &str = "authorization: Bearer alice\r\n";
const AS_BOB: &str = "authorization: Bearer bob\r\n";

/// The number of streams that [`fill`] opens if nothing rejects them.
const UNLIMITED: usize = 8;

/// Opens a stream that stays in flight until it is dropped. The error is the head of a rejection.
fn open(pod: &Running, headers: &str) -> Result<TcpStream, String> {
    let body = r#"{"model": "m", "stream": true, "max_tokens": 20, "messages": [{"role": "user", "content": "hi"}]}"#;
    let headers = format!("x-stub-fault: stall\r\n{headers}");
    let stream = send(pod.addr("proxy"), "POST", "/v1/chat/completions", &headers, body);
    let lines = BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let head: String = lines.map(|line| line + "\n").collect();
    if head.starts_with("HTTP/1.1 200") { Ok(stream) } else { Err(head) }
}

/// Opens streams until one is rejected.
fn fill(pod: &Running, headers: &str) -> Vec<TcpStream> {
    (0..UNLIMITED).map_while(|_| open(pod, headers).ok()).collect()
}

#[track_caller]
fn assert_rejected(pod: &Running, headers: &str, limit: &str) {
    let head = open(pod, headers).unwrap_err();
    assert!(head.starts_with("HTTP/1.1 429") && head.contains("\nretry-after: 1\n"), "{head}");
    assert!(head.contains(&format!("\nx-quotum-limit: parallel_requests={limit}\n")), "{head}");
}

/// One pod in front of a stub upstream.
struct Pod {
    running: Running,
    stub: Running,
    folder: Folder,
}

impl Pod {
    /// Starts a pod. `STUB` in the files is replaced by the stub's URL, and `CALLERS` by the callers file's path.
    fn start(config: &str, callers: &str) -> Self {
        let folder = Folder::new();
        let stub = Running::start(&folder, "stub", &["stub", "--listen", "127.0.0.1:0"]).unwrap();
        folder.write("callers.yaml", callers);
        let config = folder.write("quotum.yaml", &expand(config, &stub, &folder));
        let serve = ["serve", "--config", &config, "--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"];
        let running = Running::start(&folder, "pod", &serve).unwrap_or_else(|_| panic!("{}", folder.read("pod.log")));
        Self { running, stub, folder }
    }

    /// Replaces a file, and waits until the pod has reloaded its files.
    fn reload(&self, name: &str, text: &str) {
        let reloads = || self.folder.read("pod.log").matches("configuration reload").count();
        let before = reloads();
        let next = self.folder.write("next", &expand(text, &self.stub, &self.folder));
        fs::rename(next, self.folder.path(name)).unwrap();
        self.running.signal("HUP");
        until("the pod has reloaded", || reloads() > before);
    }
}

fn expand(text: &str, stub: &Running, folder: &Folder) -> String {
    text.replace("STUB", &format!("http://{}/v1", stub.addr("stub"))).replace("CALLERS", &folder.path("callers.yaml"))
}

fn deployment(fields: &str) -> String {
    format!("deployments: [{{ id: a, model: m, upstream: 'STUB', wait: 0s, {fields} }}]\n")
}

fn with_callers(fields: &str) -> String {
    format!("proxy: {{ callers_file: 'CALLERS' }}\n{}", deployment(fields))
}

#[test]
fn reload_adds_raises_lowers_and_removes_a_deployments_limit() {
    let pod = Pod::start(&deployment("unlimited: true"), "");
    let reload = |fields: &str| pod.reload("quotum.yaml", &deployment(fields));
    let earlier = fill(&pod.running, "");
    assert_eq!(earlier.len(), UNLIMITED);

    reload("max_parallel_requests: 2");
    let mut held = fill(&pod.running, "");
    assert_eq!(held.len(), 2);
    assert_rejected(&pod.running, "", "2;deployment=a");

    reload("max_parallel_requests: 3");
    held.extend(fill(&pod.running, ""));
    assert_eq!(held.len(), 3);

    reload("max_parallel_requests: 0");
    assert!(pod.running.status()["config_refused"].as_str().unwrap().contains("max_parallel_requests: out of range"));
    assert_rejected(&pod.running, "", "3;deployment=a");

    reload("max_parallel_requests: 1");
    assert_rejected(&pod.running, "", "1;deployment=a");
    held.clear();
    until("the slots are released", || open(&pod.running, "").map(|stream| held.push(stream)).is_ok());
    assert_rejected(&pod.running, "", "1;deployment=a");

    reload("unlimited: true");
    assert_eq!(fill(&pod.running, "").len(), UNLIMITED);
}

#[test]
fn observe_mode_does_not_enforce_a_deployments_limit_but_does_enforce_a_callers() {
    let callers = format!("keys: [{{ sha256: {ALICE}, max_parallel_requests: 3 }}, {{ sha256: {BOB} }}]");
    let pod = Pod::start(&with_callers("max_parallel_requests: 1, mode: observe"), &callers);
    assert_eq!([AS_ALICE, AS_BOB].map(|key| fill(&pod.running, key).len()), [3, UNLIMITED]);
}

#[test]
fn litellms_own_setting_is_enforced_only_on_request() {
    let file = |rest: &str| {
        format!(
            "model_list:\n  - model_name: m\n    model_info: {{ id: a, quotum: {{ wait: 0 }} }}\n    \
             litellm_params: {{ model: openai/m, api_base: 'STUB', api_key: k, max_parallel_requests: 2 }}\n{rest}"
        )
    };
    let pod = Pod::start(&file(""), "");
    assert_eq!(fill(&pod.running, "").len(), UNLIMITED);
    assert!(pod.folder.read("pod.log").contains("set QUOTUM_PARALLEL=fleet"));
    for (variable, code, expected) in [
        ("", 0, "litellm_params.max_parallel_requests (m) is not enforced"),
        ("fleet", 0, "max_parallel_requests 2 across all pods"),
        ("yes", 64, "QUOTUM_PARALLEL: `yes` is not one of: fleet"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
        command.env_clear().env("QUOTUM_PARALLEL", variable).args(["check-config", &pod.folder.path("quotum.yaml")]);
        let output = command.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && printed.contains(expected), "{printed}");
    }
    pod.reload("quotum.yaml", &file("environment_variables: { QUOTUM_PARALLEL: fleet }"));
    assert_eq!(fill(&pod.running, "").len(), 2);
}

#[test]
fn reload_adds_raises_lowers_and_removes_a_callers_limit() {
    let file = |rules: &str, own: &str| {
        format!("callers: [{rules}]\nkeys: [{{ sha256: {ALICE}, {own} }}, {{ sha256: {BOB} }}]")
    };
    let rule = "{ each: key, max_parallel_requests: 2 }";
    let pod = Pod::start(&with_callers("unlimited: true"), &file("", ""));
    assert_eq!(fill(&pod.running, AS_ALICE).len(), UNLIMITED);

    pod.reload("callers.yaml", &file(rule, ""));
    let [mut alice, bob] = [AS_ALICE, AS_BOB].map(|key| fill(&pod.running, key));
    assert_eq!([alice.len(), bob.len()], [2, 2]);
    assert_rejected(&pod.running, AS_ALICE, "2;each=key");
    assert!(pod.running.chat(AS_ALICE).contains(r#""code":"rate_limit_exceeded""#));

    // The key's running requests count against its own limit too.
    pod.reload("callers.yaml", &file(rule, "max_parallel_requests: 5"));
    alice.extend(fill(&pod.running, AS_ALICE));
    assert_eq!(alice.len(), 5);
    assert_rejected(&pod.running, AS_BOB, "2;each=key");

    pod.reload("callers.yaml", &file(rule, "max_parallel_requests: 1"));
    alice.clear();
    until("the slots are released", || open(&pod.running, AS_ALICE).map(|stream| alice.push(stream)).is_ok());
    assert_rejected(&pod.running, AS_ALICE, "1;each=key");

    pod.reload("callers.yaml", &file("", ""));
    assert_eq!([AS_ALICE, AS_BOB].map(|key| fill(&pod.running, key).len()), [UNLIMITED; 2]);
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
    let pod = Pod::start(&with_callers("unlimited: true"), &callers);
    let of =
        |user: &str, team: &str| format!("authorization: Bearer sk-gateway\r\nx-user: {user}\r\nx-team: {team}\r\n");
    let held = [of("ann", "red"), of("ben", "red"), of("cy", "blue")].map(|caller| fill(&pod.running, &caller));
    assert_eq!(held.each_ref().map(Vec::len), [2, 1, 1]);
    assert_rejected(&pod.running, &of("ben", "red"), "3;each=team");
    // A request that one rule rejects keeps no slot of another.
    (0..3).for_each(|_| assert_rejected(&pod.running, &of("cy", "blue"), "1;each=user"));
    assert_eq!(fill(&pod.running, &of("ben", "blue")).len(), 1);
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
    let pod = Pod::start(&with_callers("unlimited: true"), &callers);
    let [alice, bob] = [AS_ALICE, AS_BOB].map(|key| fill(&pod.running, key));
    assert_eq!([alice.len(), bob.len()], [3, 1]);
    // A rejection by the request limit releases the slot, or the last of these would be rejected for lack of one.
    (0..3).for_each(|_| assert!(open(&pod.running, AS_ALICE).unwrap_err().contains("x-quotum-limit: requests=3;")));
    (0..3).for_each(|_| assert_rejected(&pod.running, AS_BOB, "1;each=key"));
    drop(bob);
    until("the second request is admitted", || open(&pod.running, AS_BOB).is_ok());
}

#[test]
fn counting_tokens_and_retrieving_a_resource_take_no_slot() {
    let callers = format!("keys: [{{ sha256: {ALICE}, max_parallel_requests: 1 }}]");
    let pod = Pod::start(&with_callers("unlimited: true"), &callers);
    let held = fill(&pod.running, AS_ALICE);
    assert_eq!(held.len(), 1);
    let body = r#"{"model": "m", "messages": [{"role": "user", "content": "hi"}]}"#;
    for (method, path, body) in [("POST", "/v1/messages/count_tokens", body), ("GET", "/v1/responses/resp_1", "")] {
        // The stub has neither endpoint.
        let response = http_request(pod.running.addr("proxy"), method, path, AS_ALICE, body);
        assert!(response.starts_with("HTTP/1.1 404") && !response.contains("unknown_url"), "{response}");
    }
}

#[test]
fn one_slot_holds_across_pods_and_never_rejects_sequential_requests() {
    send_round_robin_with_one_slot(90);
}

#[test]
#[ignore = "slow: every request waits for a round trip between unoptimised pods"]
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
