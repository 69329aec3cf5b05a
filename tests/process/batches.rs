//! Requests that wait for several windows in a real process: with a budget, with slots, and at shutdown.

use std::io::Read;

use crate::harness::{Folder, Pod, send, status_code, until};

const CHAT: &str = r#"{"model": "m", "max_tokens": 20, "messages": [{"role": "user", "content": "Hello."}]}"#;

fn start(folder: &Folder, stub: &Pod, settings: &str) -> Pod {
    let upstream = stub.addr("stub");
    Pod::start(
        folder,
        &format!("deployments: [{{ id: m, model: m, upstream: 'http://{upstream}/v1', wait: 10m, {settings} }}]"),
        &[("QUOTUM_STATE_DIR", "state")],
    )
}

/// Sends all requests, and returns an iterator that waits for their responses.
fn job(pod: &Pod, count: usize) -> impl Iterator<Item = String> + use<> {
    let headers = "x-stub-completion-tokens: 2\r\n";
    let sent =
        Vec::from_iter((0..count).map(|_| send(pod.addr("proxy"), "POST", "/v1/chat/completions", headers, CHAT)));
    sent.into_iter().map(|mut connection| {
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        response
    })
}

#[test]
fn a_job_finishes_under_a_budget_that_covers_its_cost_but_not_its_bounds() {
    for slots in ["", "max_parallel_requests: 2,"] {
        let folder = Folder::new();
        let stub = Pod::start_stub(&folder);
        // Each request costs $0.02, and its bound is $0.20.
        let limits = "[{ unit: requests, amount: 8, window: 500ms }, { unit: usd, amount: 1.5, kind: year }]";
        let pod = start(&folder, &stub, &format!("{slots} price: {{ input: 0, output: 10000 }}, limits: {limits}"));
        job(&pod, 40).for_each(|response| assert_eq!(status_code(&response), 200, "{response}"));
    }
}

#[test]
fn a_pod_that_shuts_down_rejects_its_queue() {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let mut pod = start(&folder, &stub, "limits: [{ unit: requests, amount: 1, window: 2m }]");
    let responses = job(&pod, 4);
    // Without `linger`, a shutdown resets a connection whose request the pod has not read yet.
    until("every request is admitted or queued", || {
        let limit = &pod.status()["limits"][0];
        let admitted = limit["quotas"][0]["admitted_total"].as_u64().unwrap();
        let queued = limit["parked"].as_u64().unwrap();
        admitted + queued == 4
    });

    pod.signal("TERM");
    assert!(responses.filter(|response| response.starts_with("HTTP/1.1 429")).count() >= 1);
    assert_eq!(pod.wait_for_exit(), Some(0));
}
