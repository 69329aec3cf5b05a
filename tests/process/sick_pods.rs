//! A pod whose log is blocked, and the reports about a pod that has stopped responding.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use crate::harness::fleet::{Fleet, free_ports};
use crate::harness::{Folder, Process, http_request, quotum, send, status_code, until};

/// Runs `quotum serve` with both outputs on a full socket, as under a stalled journald. Also returns the unread end.
fn serve_blocked(arguments: &[&str]) -> (Process, UnixStream) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).unwrap();
    let output = || OwnedFd::from(writer.try_clone().unwrap());
    (Process(quotum(&["serve"]).args(arguments).stdout(output()).stderr(output()).spawn().unwrap()), reader)
}

#[test]
fn blocked_log_prevents_neither_the_start_nor_requests_nor_the_exit() {
    until("a pod gets its port", || {
        let proxy = free_ports(1).remove(0);
        let (mut pod, _unread) = serve_blocked(&["--proxy-listen", &proxy, "--admin-listen", "127.0.0.1:0"]);
        let mut has_ended = || pod.0.try_wait().unwrap().is_some();
        until("the pod listens", || has_ended() || std::net::TcpStream::connect(&proxy).is_ok());
        if has_ended() {
            return false;
        }
        let body = r#"{"model": "stub", "max_tokens": 5, "messages": [{"role": "user", "content": "hello"}]}"#;
        assert_eq!(status_code(&http_request(&proxy, "POST", "/v1/chat/completions", "", body)), 200);
        pod.signal("TERM");
        assert_eq!(pod.wait_for_exit(), Some(0));
        true
    });
}

#[test]
fn fatal_error_ends_a_pod_whose_log_is_blocked() {
    let folder = Folder::new();
    let (mut pod, _unread) = serve_blocked(&["--config", &folder.write("quotum.yaml", "deployments: 3")]);
    assert_eq!(pod.wait_for_exit(), Some(64));
}

#[test]
fn log_and_metric_name_the_peer_that_causes_rejections() {
    let limits = ["60s", "100d"].map(|window| format!("limits: [{{ unit: requests, amount: 6, window: {window} }}]"));
    crate::harness::in_parallel([&*limits[0], &*limits[1], "max_parallel_requests: 1"], |rule| {
        let folder = Folder::new();
        let alice = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
        let callers =
            format!("callers: [{{ each: team, {rule} }}]\nkeys: [{{ sha256: {alice}, gateway: {{ team: x-team }} }}]");
        let settings = format!("proxy: {{ callers_file: '{}' }}\n", folder.write("callers.yaml", &callers));
        let fleet = Fleet::start_with(&[1_000_000; 2], &settings);
        // Of two pods, the older one would keep using slots alone.
        let (peer, pod) = (&fleet.pods[0], &fleet.pods[1]);
        let headers = "x-api-key: alice\r\nx-team: search\r\n";
        let counts = || {
            let metrics = pod.metrics();
            Vec::from_iter(metrics.lines().filter(|it| it.starts_with("quotum_silent_peer_refused")).map(str::to_owned))
        };
        assert!(counts()[0].ends_with(r#"peer_name="pod-0"} 0"#));
        let body = r#"{"model": "m", "stream": true, "max_tokens": 5, "messages": [{"role": "user", "content": "a"}]}"#;
        let stalling = format!("x-stub-fault: stall\r\n{headers}");
        let mut in_flight = None;
        until("the peer has a request in flight", || {
            let stream = send(peer.addr("proxy"), "POST", "/v1/chat/completions", &stalling, body);
            let mut start = [0; 12];
            in_flight.insert(stream).read_exact(&mut start).unwrap();
            start.ends_with(b"200")
        });

        peer.signal("STOP");
        until(&format!("a rejection by {rule} is counted"), || {
            status_code(&pod.chat(headers)) == 429 && !counts()[0].ends_with(" 0")
        });
        assert_eq!(counts().len(), 1);
        pod.await_log("requests were rejected because the pod pod-0 did not respond");
    });
}
