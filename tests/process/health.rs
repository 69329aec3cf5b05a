//! Tests of the health paths on the proxy port.

use std::net::UdpSocket;

use crate::harness::fleet::free_ports;
use crate::harness::{Folder, PORT_IN_USE, Pod, http_request, until};

const PATHS: [&str; 7] =
    ["/health", "/health/", "/healthz", "/readyz", "/health/liveliness", "/health/liveness", "/health/readiness?x=1"];

/// Starts a pod that requires an API key, and keeps serving after SIGTERM.
fn start(folder: &Folder, gossip: &str) -> Result<Pod, Option<i32>> {
    let config = format!(
        "proxy: {{ credentials_file: '{}', linger: 60s }}\n\
         {gossip}\ndeployments: [{{ model: m, upstream: 'http://127.0.0.1:1/v1', unlimited: true }}]",
        folder.write("credentials", "sk-0123456789abcdef0123456789abcdef"),
    );
    Pod::try_start(folder, &config, &[])
}

fn assert_health(pod: &Pod, status: u16, body: &str) {
    for path in PATHS {
        for (method, body) in [("GET", body), ("HEAD", "")] {
            let response = http_request(pod.addr("proxy"), method, path, "", "");
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{method} {path}: {response}");
            assert_eq!(response.split_once("\r\n\r\n").unwrap().1, body, "{method} {path}");
        }
    }
}

#[test]
fn health_needs_no_key_and_fails_while_draining() {
    let folder = Folder::new();
    let pod = start(&folder, "").unwrap();
    assert_health(&pod, 200, r#"{"status":"healthy"}"#);
    let metrics = pod.metrics();
    assert!(!metrics.contains("quotum_requests_total{"), "{metrics}");
    assert!(pod.get("proxy", "/health/services").starts_with("HTTP/1.1 401"));

    pod.signal("TERM");
    until("the pod drains", || pod.status()["leaving"] == true);
    assert_health(&pod, 503, r#"{"status":"unavailable"}"#);
}

#[test]
fn health_fails_until_the_pod_has_reached_its_peers() {
    let folder = Folder::new();
    let silent_peer = UdpSocket::bind("127.0.0.1:0").unwrap();
    let peer = silent_peer.local_addr().unwrap();
    let start = || {
        let own = free_ports(1).remove(0);
        start(
            &folder,
            &format!("gossip: {{ listen: '{own}', advertise: '{own}', seeds: ['{own}', '{peer}'], patience: 5m }}"),
        )
    };
    // Another process may take the free port first.
    let pod = std::iter::repeat_with(start).find(|started| !matches!(started, Err(PORT_IN_USE))).unwrap().unwrap();
    assert_health(&pod, 503, r#"{"status":"unavailable"}"#);
}
