//! Tests of fleets of real `quotum` processes on loopback, with a stub upstream that counts tokens independently. They
//! check enforcement, status and metrics when pods die, foreign datagrams arrive or pods have different limits.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use crate::harness::fleet::{Fleet, LIMIT, free_ports};
use crate::harness::system::{FULL_DISK, OTHER_LOOPBACK};
use crate::harness::{Folder, LOOPBACK, PORT_IN_USE, Pod, TIMEOUT, quotum, send, until};

/// The bound of the request that `Pod::serves` sends. A limit is used up when less than that is left.
const RESERVED: u64 = 256 + 20;

/// Checks that the pods admit all of `LIMIT`, and no more.
fn assert_admits_the_limit(fleet: &Fleet) {
    // This sends most of the requests, which can take longer than the timeout of `until`.
    fleet.exhaust();

    // On a busy machine, a transfer can outlast the wait of the request that needs it. Then every pod rejects once.
    until("the limit is used up", || {
        fleet.exhaust();
        fleet.upstream_tokens() > LIMIT - RESERVED
    });

    let count = fleet.upstream_tokens();
    assert!(count <= LIMIT, "{count}");
}

fn peer(pod: &Pod, id: &str) -> Value {
    let status = pod.status();
    let peer = status["peers"].as_array().unwrap().iter().find(|peer| peer["replica"] == id);
    peer.cloned().unwrap_or_default()
}

#[test]
fn three_pods_enforce_one_limit_as_counted_by_the_upstream() {
    let fleet = Fleet::start(&[LIMIT; 3]);
    // First load all pods concurrently, each until its first rejection.
    std::thread::scope(|scope| {
        for pod in &fleet.pods {
            scope.spawn(|| while pod.serves() {});
        }
    });
    assert_admits_the_limit(&fleet);
    let count = fleet.upstream_tokens();
    let response = fleet.pods[0].chat("");
    assert!(response.starts_with("HTTP/1.1 429") && response.contains("x-quotum-refused-by: quotum"), "{response}");
    for pod in &fleet.pods {
        // Usage gossip eventually brings every pod's total to the upstream's count.
        until("the pod reports the fleet's total usage", || {
            pod.metric(r#"quotum_used{deployment="a",unit="tokens",window="8640000s"}"#) == count as f64
        });
    }
}

#[test]
fn caller_headers_and_rejections_report_fleet_wide_usage() {
    let folder = Folder::new();
    let callers = json!({
        "callers": [{"each": "user", "limits": [{"unit": "requests", "amount": 3, "window": "1h"}]}],
        // The SHA-256 hash of the API key `gateway`.
        "keys": [{"sha256": "4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889", "gateway": {"user": "x-user"}}],
    });
    let settings = format!("proxy: {{ callers_file: {} }}\n", folder.write("callers.yaml", &callers.to_string()));
    let fleet = Fleet::start_with(&[1_000 * LIMIT; 3], &settings);
    let mut user = 0;
    // Retry with a new user if the hour ends or a peer's reply is late on a busy machine.
    until("the remaining requests decrease across three pods", || {
        user += 1;
        let headers = format!("authorization: Bearer gateway\r\nx-user: {user}\r\n");
        let responses = [0, 1, 2, 0].map(|pod| fleet.pods[pod].chat(&headers));
        let shows = |(response, left): (&String, u8)| response.contains(&format!("remaining-requests: {left}\r\n"));
        responses.iter().zip([2, 1, 0, 0]).all(shows) && responses[3].contains("Limit 3, Used 3, Requested 1. Please")
    });
}

#[test]
fn killed_pod_is_reported_and_replaced_while_the_others_serve() {
    let mut fleet = Fleet::start_with(&[LIMIT; 3], "gossip: { lost_pods: keep }\n");
    for pod in &fleet.pods {
        assert!(pod.serves());
    }
    let dead = fleet.pods.pop().unwrap();
    let id = dead.addr("replica").to_owned();
    drop(dead);
    for pod in &fleet.pods {
        assert!(pod.serves());
        until("the killed pod is unreachable", || peer(pod, &id)["reachable"] == false);
        assert_eq!(peer(pod, &id)["gone_from_unix_ms"], Value::Null, "an unreachable pod is not confirmed dead");
        until("the metrics show an unreachable peer", || pod.metric(r#"quotum_peers{reachable="false"}"#) == 1.0);
        assert_eq!(pod.metric(r#"quotum_peers{reachable="true"}"#), 1.0);
        let unreachable = r#"quotum_rights_unreachable{deployment="a",unit="tokens",window="8640000s"}"#;
        assert!(pod.metric(unreachable) > 0.0);
        assert!(pod.is_ready());
        assert!(pod.serves());
    }
    fleet.pods.push(fleet.run(2).unwrap_or_else(|code| panic!("{code:?}: {}", fleet.log(2))));
    let newcomer = &fleet.pods[2];
    until("the new pod is ready", || newcomer.is_ready());
    until("the new pod serves with rights from its peers", || newcomer.serves());
    for pod in &fleet.pods[..2] {
        until("the restart confirms that the old replica is dead", || peer(pod, &id)["gone_from_unix_ms"].is_u64());
        assert_eq!(peer(pod, newcomer.addr("replica"))["reachable"], true);
    }
    fleet.exhaust();
    let count = fleet.upstream_tokens();
    // The killed pod's third of the limit is lost, except for the 30 tokens that it used.
    assert!(count <= LIMIT - LIMIT / 3 + 30, "{count}");
    assert!(count >= LIMIT / 2, "{count}");
}

#[test]
fn killed_fleet_resumes_from_its_persisted_state() {
    // A crash can also cost four requests, so those must be less than an eighth of a share.
    let limit = 6 * LIMIT;
    let mut fleet = Fleet::start_with(&[limit; 3], "gossip: { lost_pods: keep }\nnode: { state_dir: '{state}' }\n");
    for (number, pod) in fleet.pods.iter().enumerate() {
        assert!((0..10 * (number + 1)).all(|_| pod.serves()));
    }
    let before = fleet.upstream_tokens();
    assert_eq!(before, 60 * 30);
    for _ in 0..2 {
        fleet.pods.clear(); // kill -9
        fleet.pods = (0..3).map(|slot| fleet.run(slot).unwrap_or_else(|_| panic!("{}", fleet.log(slot)))).collect();
        for pod in &fleet.pods {
            fleet.until_it_reaches(pod, 2);
            assert_eq!(pod.status()["has_share"], false, "the window's shares were allocated before the restart");
            assert!(pod.serves());
        }
    }
    fleet.exhaust();
    let count = fleet.upstream_tokens();
    assert!(count <= limit, "{count}");
    assert!(
        count >= before + (limit - before) * 2 / 3,
        "each of the two crashes should cost only an eighth of the remaining quota: {count}"
    );
    assert_eq!(fleet.run(0).err(), Some(PORT_IN_USE), "the state directory should be locked");
    assert!(fleet.log(0).contains("another process has it"), "{}", fleet.log(0));
}

#[test]
fn foreign_datagrams_are_counted_by_reason_and_have_no_effect() {
    let fleet = Fleet::start(&[LIMIT; 2]);
    let target = &fleet.gossip[0];
    let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
    stranger.send_to(b"hello", target).unwrap();
    stranger.send_to(&[0x5a; 1_201], target).unwrap();
    stranger.send_to(&[], target).unwrap();
    // Two pods that have ours as a seed: one without a gossip key, and one with a different key.
    let outsiders: Vec<_> = ["", &"a5".repeat(32)].into_iter().map(|key| outsider(&fleet, target, key)).collect();
    let rejected = |reason| fleet.pods[0].metric(&format!(r#"quotum_frames_rejected_total{{reason="{reason}"}}"#));
    for (reason, at_least) in [("foreign", 2.0), ("too_long", 1.0), ("unsealed", 1.0), ("key", 1.0)] {
        until(reason, || rejected(reason) >= at_least);
    }
    assert_eq!(rejected("seal"), 0.0);
    assert_eq!(fleet.pods[1].metric(r#"quotum_frames_rejected_total{reason="foreign"}"#), 0.0);
    let status = fleet.pods[0].status();
    assert_eq!(status["peers"].as_array().unwrap().len(), 1, "{status}");
    assert_eq!(status["gossip"]["healthy"], true);
    for metric in ["sent", "sent_bytes", "received", "received_bytes"] {
        for way in ["direct", "chitchat"] {
            let name = format!(r#"quotum_gossip_{metric}_total{{way="{way}"}}"#);
            until(&name, || fleet.pods[0].metric(&name) > 0.0);
        }
    }
    for outsider in &outsiders {
        assert_eq!(outsider.status()["ready"], false, "an outsider should get no reply");
    }
    assert_admits_the_limit(&fleet);
    let log = fleet.log(0);
    assert!(log.contains("a frame was thrown away"), "the dropped frame should be logged: {log}");
}

/// Starts a pod outside the fleet that has `target` as a seed. An empty `key` means no gossip key.
fn outsider(fleet: &Fleet, target: &str, key: &str) -> Pod {
    let config = fleet.configure(9, LIMIT);
    let key = (!key.is_empty()).then(|| fleet.folder.write("other-key", key));
    loop {
        let own = free_ports(1).remove(0);
        let seeds = format!("{own},{target}");
        let mut arguments = vec!["serve", "--config", &config, "--gossip-listen", &own, "--gossip-advertise", &own];
        arguments.extend(["--seeds", &seeds, "--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]);
        if let Some(key) = &key {
            arguments.extend(["--gossip-key-file", key]);
        }
        match Pod::try_spawn(&fleet.folder, "outsider", &mut quotum(&arguments)) {
            Ok(pod) => return pod,
            Err(PORT_IN_USE) => {}
            Err(code) => panic!("{code:?}: {}", fleet.folder.read("outsider.log")),
        }
    }
}

#[test]
fn limit_mismatch_is_reported_and_the_larger_limit_is_enforced() {
    let fleet = Fleet::start(&[LIMIT, LIMIT, LIMIT / 2]);
    let other = fleet.pods[2].addr("replica");
    for pod in &fleet.pods {
        assert!(pod.serves());
    }
    for (pod, theirs) in [(0, LIMIT / 2), (1, LIMIT / 2), (2, LIMIT)] {
        let pod = &fleet.pods[pod];
        let peer = if theirs == LIMIT { fleet.pods[0].addr("replica") } else { other };
        until("metrics name the peer", || {
            pod.metric(&format!(r#"quotum_config_mismatch{{deployment="a",peer="{peer}"}}"#)) == 1.0
        });
        let status = pod.status();
        let mismatches = status["limits"][0]["mismatches"].as_array().unwrap();
        let named = mismatches.iter().find(|mismatch| mismatch["peer"] == peer).unwrap();
        assert!(named["theirs"].as_str().unwrap().contains(&format!("{theirs} tokens")), "{named}");
    }
    let text = fleet.pods[0].printed_status();
    assert!(text.contains("pod-2 has another limit"), "{text}");
    fleet.exhaust();
    let count = fleet.upstream_tokens();
    assert!(count <= LIMIT, "{count}");
}

/// Starts a single pod on `ip`, retrying if its port is taken. `seeds` builds the seed list from its address and port.
fn start_single_pod(folder: &Folder, ip: &str, seeds: impl Fn(&str, &str) -> String) -> (Pod, String) {
    loop {
        let socket = UdpSocket::bind((ip, 0)).unwrap();
        let own = socket.local_addr().unwrap().to_string();
        let seeds = seeds(&own, own.rsplit_once(':').unwrap().1);
        drop(socket);
        let mut arguments = vec!["serve", "--gossip-listen", &own, "--gossip-advertise", &own, "--seeds", &seeds];
        arguments.extend(["--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]);
        match Pod::try_spawn(folder, "lone", &mut quotum(&arguments)) {
            Ok(pod) => return (pod, own),
            Err(PORT_IN_USE) => {}
            Err(code) => panic!("{code:?}: {}", folder.read("lone.log")),
        }
    }
}

/// Asserts that the reason why a pod cannot join or get a share appears in `/status`, `quotum status`, the metrics and,
/// without repeats, the log. All but the metrics must also give the remedy.
fn assert_reported_everywhere(pod: &Pod, who: &str, why: &str, resolve: &str) {
    until(&format!("{why} is in /status"), || {
        let status = pod.status();
        let text = |block: &Value, field: &str| block[field].as_str().unwrap().to_owned();
        status["blocked"].as_array().unwrap().iter().any(|block| {
            text(block, "who") == who && text(block, "why").contains(why) && text(block, "resolve").contains(resolve)
        })
    });
    let text = pod.printed_status();
    let mut lines = text.lines().filter(|line| line.starts_with(&format!("blocked {who}: ")));
    assert!(lines.any(|line| line.contains(why) && line.contains(resolve)), "{text}");
    assert_eq!(pod.metric(&format!(r#"quotum_roster_blocked{{replica="{who}"}}"#)), 1.0);
    let is_report = |line: &&str| line.contains("held up by") && line.contains(why);
    until("the reason is logged", || pod.log().lines().any(|line| is_report(&line)));
    // A problem that lasts gets further advice or a higher level, and is then logged again.
    let (log, mut seen) = (pod.log(), std::collections::BTreeSet::new());
    for line in log.lines().filter(is_report) {
        let report: Value = serde_json::from_str(line).unwrap();
        assert!(seen.insert(format!("{} {}", report["level"], report["resolve"])), "{log}");
    }
    assert!(pod.log().lines().any(|line| line.contains("held up by") && line.contains(resolve)), "{}", pod.log());
}

#[test]
fn unresponsive_seed_is_reported_everywhere() {
    let folder = Folder::new();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    let (pod, _) = start_single_pod(&folder, "127.0.0.1", |own, _| format!("{own},{silent}"));
    let resolve = format!("quotum forget {silent}");
    assert_reported_everywhere(&pod, &silent, "no replica has ever answered", &resolve);
    let admin = format!("http://{}", pod.addr("admin"));
    let shown = String::from_utf8(quotum(&["status", "--admin", &admin]).output().unwrap().stdout).unwrap();
    let (_, suggested) = shown.lines().find_map(|line| line.split_once("run: quotum ")).unwrap();
    let forgotten = quotum(&Vec::from_iter(suggested.split(' '))).status().unwrap();
    assert!(forgotten.success(), "the suggested command should succeed");
    until("the pod is unblocked", || pod.status()["blocked"] == json!([]));
    until("the pod has joined", || pod.status()["joined_at_unix_ms"].is_u64());
}

#[test]
fn unresolvable_seed_name_is_reported_everywhere() {
    let folder = Folder::new();
    let (pod, own) = start_single_pod(&folder, "127.0.0.1", |_, port| format!("quotum.invalid:{port}"));
    let why = "quotum.invalid gives no answer";
    assert_reported_everywhere(&pod, &own, why, "getent ahosts quotum.invalid");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
fn seed_name_without_own_address_is_reported_everywhere() {
    let folder = Folder::new();
    let (pod, own) = start_single_pod(&folder, OTHER_LOOPBACK, |_, port| format!("localhost:{port}"));
    let why = "does not list this replica's own address";
    assert_reported_everywhere(&pod, &own, why, "publishNotReadyAddresses");
}

#[test]
fn peer_missing_from_the_seed_list_is_reported_everywhere() {
    let fleet = Fleet::start(&[LIMIT]);
    let stranger = outsider(&fleet, &fleet.gossip[0], &"5a".repeat(32));
    let who = stranger.addr("gossip").to_owned();
    let resolve = format!("add {who} to gossip.seeds");
    assert_reported_everywhere(&fleet.pods[0], &who, "does not name", &resolve);
}

#[test]
fn second_process_on_the_same_port_exits_69_without_affecting_the_first() {
    let fleet = Fleet::start(&[LIMIT; 2]);
    assert_eq!(fleet.run(0).err(), Some(PORT_IN_USE));
    assert!(fleet.log(0).contains(&fleet.gossip[0]), "{}", fleet.log(0));
    let proxy = fleet.pods[0].addr("proxy");
    let arguments = ["serve", "--proxy-listen", proxy, "--admin-listen", "127.0.0.1:0"];
    assert_eq!(Pod::try_spawn(&fleet.folder, "second", &mut quotum(&arguments)).err(), Some(PORT_IN_USE));
    let log = fleet.folder.read("second.log");
    assert!(log.contains(proxy) && log.contains("proxy"), "{log}");
    for pod in &fleet.pods {
        assert!(pod.serves());
        assert_eq!(pod.status()["peers"].as_array().unwrap().len(), 1);
    }
}

#[test]
fn sigterm_drains_streams_hands_over_rights_and_notifies_peers() {
    let mut fleet = Fleet::start(&[LIMIT; 2]);
    for pod in &fleet.pods {
        assert!(pod.serves());
    }
    let mut leaver = fleet.pods.remove(0);
    let id = leaver.addr("replica").to_owned();
    let body =
        json!({"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 100, "stream": true});
    let body = body.to_string();
    let lasts = "x-stub-body-ms: 1500\r\nx-stub-completion-tokens: 90\r\nx-stub-prompt-tokens: 5\r\n";
    let mut stream = send(leaver.addr("proxy"), "POST", "/v1/chat/completions", lasts, &body);
    stream.read_exact(&mut [0; 1]).unwrap();
    until("the ready event is logged", || fleet.log(0).contains(r#""event":"ready""#));
    leaver.signal("TERM");
    let mut rest = String::new();
    stream.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("data: [DONE]"), "{rest}");
    assert_eq!(leaver.wait_for_exit(), Some(0), "{}", fleet.log(0));
    let pod = &fleet.pods[0];
    for event in ["started", "joined", "ready", "draining", "left"] {
        let field = format!(r#""event":"{event}""#);
        assert_eq!(fleet.log(0).matches(&field).count(), 1, "{event} should be logged once: {}", fleet.log(0));
    }
    assert!(!fleet.log(0).contains("key_rotated"), "loading the initial keys is not a rotation: {}", fleet.log(0));
    until("the peer sees the departure", || peer(pod, &id)["gone_from_unix_ms"].is_u64());
    let gone = format!(r#""event":"peer_gone","replica":"{id}""#);
    until("the peer logs the departure", || fleet.log(1).contains(&gone));
    // Each pod used 30 tokens and the stream used 95. The remaining pod owns all the rest.
    let spendable = r#"quotum_spendable{deployment="a",unit="tokens",window="8640000s"}"#;
    until("the remaining pod owns all unspent quota", || pod.metric(spendable) == (LIMIT - 30 - 30 - 95) as f64);
    assert_admits_the_limit(&fleet);
}

#[test]
fn incomplete_requests_do_not_block_shutdown() {
    let mut fleet = Fleet::start(&[LIMIT]);
    let mut pod = fleet.pods.remove(0);
    let partial_requests: [&[u8]; 4] = [
        b"",
        b"POST /v1/chat",
        b"GET /v1/models HTTP/1.1\r\nhost: x\r\nx-slow: ",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
    ];
    let connections = partial_requests.map(|beginning| {
        let mut stream = TcpStream::connect(pod.addr("proxy")).unwrap();
        stream.write_all(beginning).unwrap();
        stream
    });
    assert!(pod.serves());
    pod.signal("TERM");
    assert_eq!(pod.wait_for_exit(), Some(0), "{}", fleet.log(0));
    drop(connections);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn full_log_disk_does_not_affect_the_pod() {
    let fleet = Fleet::start(&[LIMIT]);
    let config = fleet.configure(1, LIMIT);
    std::os::unix::fs::symlink(FULL_DISK, fleet.folder.path("full.log")).unwrap();
    let mut command = quotum(&["serve", "--config", &config]);
    // `Pod::spawn` would read this endless log after a failure.
    let mut pod = Pod::try_spawn(&fleet.folder, "full", command.envs(LOOPBACK).env("RUST_LOG", "trace")).unwrap();
    assert!(pod.serves());
    pod.signal("TERM");
    assert_eq!(pod.wait_for_exit(), Some(0));
}

/// Waits until the pods have read every datagram that any of them has already sealed.
///
/// One loop in each pod sends datagrams, and reads them in order. So a pod that has read a marker has sent what it had
/// sealed before, and with a second marker it has read what its peers had sent.
fn until_datagrams_are_read(fleet: &Fleet) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..2 {
        for (pod, address) in fleet.pods.iter().zip(&fleet.gossip) {
            let markers = || pod.metric(r#"quotum_frames_rejected_total{reason="foreign"}"#);
            let before = markers();
            socket.send_to(b"marker", address).unwrap();
            until("the pod has read the marker", || markers() > before);
        }
    }
}

#[test]
fn gossip_key_is_rotated_while_serving_and_never_exposed() {
    let fleet = Fleet::start(&[LIMIT; 3]);
    let (old, new) = ("5a".repeat(32), "c3".repeat(32));
    let steps = [format!("{old}\n{new}\n"), format!("{new}\n{old}\n"), format!("{new}\n")];
    let reload_count = |number: usize| fleet.log(number).matches("the key file changed").count();
    for (step, keys) in (1..).zip(&steps) {
        // A datagram with the old key that is still unread would be rejected once that key is removed.
        until_datagrams_are_read(&fleet);
        fleet.folder.replace("key", keys);
        for (number, pod) in fleet.pods.iter().enumerate() {
            // Pods that have not been signalled yet may reload the file by polling, so any order must work.
            pod.signal("HUP");
            until("the pod has reloaded the key file", || reload_count(number) == step);
            assert!(pod.serves());
            fleet.until_it_reaches(pod, 2);
        }
    }
    fleet.folder.write("key", "no key\n");
    fleet.pods[0].signal("HUP");
    until("the invalid key file is reported", || fleet.log(0).contains("line 1 of the key file is not 64 hex digits"));
    fleet.until_it_reaches(&fleet.pods[0], 2);
    for (number, pod) in fleet.pods.iter().enumerate() {
        for reason in ["key", "seal", "unsealed"] {
            assert_eq!(pod.metric(&format!(r#"quotum_frames_rejected_total{{reason="{reason}"}}"#)), 0.0, "{reason}");
        }
        let shown = ["/status", "/metrics"].map(|path| pod.get("admin", path));
        for text in shown.iter().chain([&fleet.log(number)]) {
            assert!(!text.contains(&old) && !text.contains(&new) && !text.contains("no key\\n"), "{text}");
        }
    }
    assert_admits_the_limit(&fleet);
}

#[test]
fn pod_lingers_after_sigterm_and_exits_on_a_second_signal() {
    let mut fleet = Fleet::start_with(&[LIMIT; 2], "proxy: { linger: 1h }\n");
    let mut pod = fleet.pods.remove(0);
    assert!(pod.serves());
    pod.signal("TERM");
    until("the pod is not ready", || pod.get("admin", "/readyz").starts_with("HTTP/1.1 503"));
    assert!(pod.serves(), "the pod should keep serving while it lingers");
    assert!(pod.get("admin", "/livez").starts_with("HTTP/1.1 200"));
    pod.signal("TERM");
    assert_eq!(pod.wait_for_exit(), Some(143), "{}", fleet.log(0));
}

#[test]
fn stream_is_cut_after_the_drain_timeout_and_rights_are_handed_over() {
    let mut fleet = Fleet::start_with(&[LIMIT; 2], "proxy: { drain: 1s }\n");
    let mut leaver = fleet.pods.remove(0);
    let id = leaver.addr("replica").to_owned();
    let body =
        json!({"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 100, "stream": true});
    let endless = "x-stub-body-ms: 600000\r\nx-stub-completion-tokens: 90\r\n";
    let mut stream = send(leaver.addr("proxy"), "POST", "/v1/chat/completions", endless, &body.to_string());
    stream.read_exact(&mut [0; 1]).unwrap();
    leaver.signal("TERM");
    assert_eq!(leaver.wait_for_exit(), Some(0), "{}", fleet.log(0));
    assert!(fleet.log(0).contains("longer than proxy.drain"), "{}", fleet.log(0));
    let pod = &fleet.pods[0];
    until("the peer sees the departure", || peer(pod, &id)["gone_from_unix_ms"].is_u64());
    let spendable = r#"quotum_spendable{deployment="a",unit="tokens",window="8640000s"}"#;
    // The stream's reservation, which is 356 tokens, stays charged at most.
    until("the remaining pod owns the rest of the quota", || pod.metric(spendable) >= (LIMIT - 356) as f64);
}

#[test]
fn rolling_replacement_under_load_loses_less_than_one_reservation_and_never_overshoots() {
    let mut fleet = Fleet::start(&[LIMIT; 3]);
    // Known limitation: a pod that leaves before its first request never takes its share, so it cannot hand it over and
    // the share is lost for the current window. Send one request to each pod to avoid that.
    for pod in &fleet.pods {
        assert!(pod.serves());
    }
    let stop = std::sync::atomic::AtomicBool::new(false);
    let proxies: std::sync::Mutex<Vec<String>> =
        std::sync::Mutex::new(fleet.pods.iter().map(|pod| pod.addr("proxy").to_owned()).collect());
    let body = json!({"model": "m", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 20}).to_string();
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let used = "x-stub-prompt-tokens: 10\r\nx-stub-completion-tokens: 20\r\n";
            // The load is slow enough that quota is left after the last pod has been replaced.
            while !stop.load(Ordering::Relaxed) {
                let all = proxies.lock().unwrap().clone();
                for proxy in all {
                    try_chat(&proxy, &format!("x-stub-body-ms: 300\r\n{used}"), &body);
                }
            }
        });
        for number in 0..3 {
            let mut old = fleet.pods.remove(0);
            // Take the pod out of rotation first, as a Kubernetes Service would.
            proxies.lock().unwrap().retain(|proxy| proxy != old.addr("proxy"));
            old.signal("TERM");
            assert_eq!(old.wait_for_exit(), Some(0), "{}", fleet.log(number));
            let new = fleet.run(number).unwrap_or_else(|code| panic!("{code:?}: {}", fleet.log(number)));
            until("the new pod is ready", || new.is_ready());
            proxies.lock().unwrap().push(new.addr("proxy").to_owned());
            fleet.pods.push(new);
        }
        stop.store(true, Ordering::Relaxed);
        load.join().unwrap();
    });
    assert_admits_the_limit(&fleet);
}

/// Sends a chat request to a pod that may be shutting down. Returns `None` if the connection fails.
fn try_chat(addr: &str, headers: &str, body: &str) -> Option<String> {
    let mut stream = TcpStream::connect(addr).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let head = format!(
        "POST /v1/chat/completions HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\n",
        body.len()
    );
    stream.write_all(format!("{head}{headers}\r\n{body}").as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}

#[test]
fn restarted_fleet_waits_for_the_next_window_if_configured() {
    let settings = "gossip: { first_window: wait }\n";
    let mut fleet = Fleet::start(&[LIMIT; 2]);
    for pod in &fleet.pods {
        assert!(pod.serves());
    }
    let before = fleet.upstream_tokens();
    // Kill all pods at once, with no graceful shutdown.
    fleet.pods.clear();
    fleet.settings = settings.into();
    for number in 0..2 {
        fleet.configure(number, LIMIT);
        let pod = fleet.run(number).unwrap_or_else(|code| panic!("{code:?}: {}", fleet.log(number)));
        fleet.pods.push(pod);
    }
    for pod in &fleet.pods {
        until("the pod has joined", || pod.status()["joined_at_unix_ms"].is_u64());
        assert_eq!(pod.status()["has_share"], false, "the current window's usage is unknown after the restart");
        assert!(pod.chat("").starts_with("HTTP/1.1 429"));
    }
    assert_eq!(fleet.upstream_tokens(), before);
}

/// Returns how many peers with a different limit the pod reports in its status and in its metrics.
fn mismatch_counts(pod: &Pod) -> (usize, usize) {
    let metrics = pod.metrics();
    let shown = metrics.lines().filter(|line| line.starts_with("quotum_config_mismatch{") && line.ends_with(" 1"));
    (pod.status()["limits"][0]["mismatches"].as_array().unwrap().len(), shown.count())
}

#[test]
fn limit_mismatch_is_reported_without_traffic_until_it_is_fixed() {
    let fleet = Fleet::start(&[LIMIT, LIMIT, LIMIT / 2]);
    for (pod, others) in [(0, 1), (1, 1), (2, 2)] {
        until("the pod reports every mismatched peer", || mismatch_counts(&fleet.pods[pod]) == (others, others));
    }
    fleet.configure(2, LIMIT);
    fleet.pods[2].signal("HUP");
    for pod in &fleet.pods {
        until("no mismatch is reported", || mismatch_counts(pod) == (0, 0));
    }
}

#[test]
fn no_mismatch_remains_after_a_rolling_update_of_the_limit() {
    let mut fleet = Fleet::start(&[LIMIT; 3]);
    for number in 0..3 {
        // Create usage under the old limit, which is then gossiped to the new pods.
        fleet.pods.iter().for_each(|pod| drop(pod.chat("")));
        fleet.configure(number, LIMIT * 2);
        fleet.pods[number].signal("TERM");
        assert_eq!(fleet.pods[number].wait_for_exit(), Some(0));
        fleet.pods[number] = fleet.run(number).unwrap_or_else(|code| panic!("{code:?}: {}", fleet.log(number)));
        until("the new pod is ready", || fleet.pods[number].status()["ready"] == true);
    }
    for pod in &fleet.pods {
        fleet.until_it_reaches(pod, 2);
        until("no mismatch with a replaced pod is reported", || mismatch_counts(pod) == (0, 0));
    }
}
