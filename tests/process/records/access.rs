//! Requests that wait or fail for a known caller.

use super::*;

#[test]
fn a_key_that_is_revoked_while_its_request_waits_gets_401() {
    let fleet = start(1, "", &["model: m, upstream: 'STUB', max_parallel_requests: 1, wait: 60s, AMPLE"], "");
    let pod = &fleet.pods[0];
    let (first, waiting) = (stalled_stream(pod, "m", AS_ALICE), begin(pod, "m", false, AS_ALICE));
    until("the request waits", || pod.metric("quotum_active_requests") == 2.0);
    fleet.folder.write("callers.yaml", "keys: []");
    pod.signal("HUP");
    until("the key is revoked", || chat(pod, "unknown", false, AS_ALICE).starts_with("HTTP/1.1 401"));
    drop(first);
    assert!(BufReader::new(waiting).lines().next().unwrap().unwrap().starts_with("HTTP/1.1 401"));
    assert_eq!(ledger(&fleet).len(), 1);
}

#[test]
fn a_deployments_dry_run_and_a_known_outage_are_recorded() {
    let observed = "id: d, model: m, upstream: 'STUB', mode: observe, limits: [{ unit: requests, amount: 1, window: 100d, at_once: true }]";
    let fleet = start(1, "", &[observed, "model: down, upstream: 'http://127.0.0.1:1/v1', AMPLE"], "");
    (0..2).for_each(|_| drop(chat(&fleet.pods[0], "m", false, AS_ALICE)));
    let records = records_in(&fleet.folder, "records.jsonl", 2);
    assert_eq!(
        json!([0, 1].map(|at| &records[at]["would_refuse"])),
        json!([null, ["deployment d: requests per 100d"]])
    );
    until("the outage is known", || chat(&fleet.pods[0], "down", false, AS_ALICE).contains("nothing was sent"));
    until("it is recorded", || fleet.folder.read("records.jsonl").contains(r#""outcome":"unavailable""#));
}
