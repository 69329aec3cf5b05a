//! The output of records: rotation, write errors, shutdown, and readers that stall.

use std::fs;

use super::*;
use crate::harness::quotum;

const DEPLOYMENT: [&str; 1] = ["id: a, model: m, upstream: 'STUB', price: { input: 1, output: 3 }, AMPLE"];

/// Runs `quotum` with records on standard output.
fn with_stdout(fleet: &Fleet, arguments: &[&str]) -> Pod {
    let config = fleet.folder.write("quotum.yaml", &config(fleet, "usage_log: stdout", &DEPLOYMENT, ""));
    Pod::spawn(&fleet.folder, "pod", quotum(arguments).args(["--config", &config]))
}

#[test]
fn stalled_reader_delays_neither_requests_nor_shutdown() {
    let fleet = Fleet::without_pods("");
    let mut pod = with_stdout(&fleet, &["serve", "--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]);
    // These records take three times the 64 KiB of a pipe.
    let headers = format!("{AS_GATEWAY}x-user: {0}\r\nx-team: {0}\r\n", "\"".repeat(256));
    for _ in 0..130 {
        assert!(chat(&pod, "m", false, &headers).starts_with("HTTP/1.1 200"));
    }
    pod.signal("TERM");
    assert_eq!(pod.wait_for_exit(), Some(0));
    let written: Vec<Value> = pod.stdout.lines().map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
    let written = written.len();
    assert!(fleet.folder.read("pod.log").contains(&format!("\"lost\":{}", 130 - written)), "{written} were written");
}

#[test]
fn dev_prints_the_records_of_its_pods() {
    let fleet = Fleet::without_pods("");
    let mut dev = with_stdout(&fleet, &["dev", "--pods", "2", "--listen", "127.0.0.1:0", "--json"]);
    for node in ["pod-1", "pod-2"] {
        chat(&dev, "m", false, AS_ALICE);
        let record = serde_json::from_str(&(&mut dev.stdout).lines().next().unwrap().unwrap()).unwrap();
        // No budget applies, but the price is known.
        assert_eq!(summary(&record, &["node", "cost_usd"]), format!("{node} 0.000070"));
    }
    dev.signal("TERM");
    dev.wait_for_exit();
}

#[test]
fn file_is_reopened_on_sighup_survives_errors_and_is_flushed_at_shutdown() {
    let mut fleet = start(1, "drain: 1s", &DEPLOYMENT, "");
    let (pod, folder) = (&fleet.pods[0], &fleet.folder);
    let path = folder.path("records.jsonl");
    chat(pod, "m", false, AS_ALICE);
    let first = records_in(folder, "records.jsonl", 1).remove(0);

    fs::rename(&path, folder.path("old.jsonl")).unwrap();
    fs::create_dir(&path).unwrap();
    pod.signal("HUP");
    until("the failure is logged", || fleet.log(0).contains("usage_records_failing"));
    assert!(chat(pod, "m", false, AS_ALICE).starts_with("HTTP/1.1 200"));
    assert_eq!(pod.metric("quotum_usage_records_failing"), 1.0);
    fs::remove_dir(&path).unwrap();
    records_in(folder, "records.jsonl", 1);
    until("the recovery is logged", || fleet.log(0).contains("usage_records_resumed"));
    assert_eq!(pod.metric("quotum_usage_records_failing"), 0.0);
    records_in(folder, "old.jsonl", 1);

    let _outlasts_drain = stalled_stream(pod, "m", AS_ALICE);
    pod.signal("TERM");
    assert_eq!(fleet.pods[0].wait_for_exit(), Some(0));
    let last = fleet.folder.read("records.jsonl").lines().nth(1).map(serde_json::from_str::<Value>).unwrap().unwrap();
    assert_eq!(summary(&last, &["status", "outcome"]), "499 cut");

    // A full disk can leave part of a line.
    fleet.folder.write("records.jsonl", "{\"version\":1,\"id");
    fleet.has_state = false;
    fleet.start_pods(1);
    chat(&fleet.pods[0], "m", false, AS_ALICE);
    until("the record is written", || fleet.folder.read("records.jsonl").ends_with("}\n"));
    let restarted: Value = serde_json::from_str(fleet.folder.read("records.jsonl").lines().nth(1).unwrap()).unwrap();
    assert_ne!(restarted["id"], first["id"]);
}

#[test]
fn unusable_setting_prevents_the_start() {
    let folder = Folder::new();
    for (target, code, message) in
        [(&folder.path("missing/records.jsonl")[..], 69, "for usage records"), ("true", 64, "Write `stdout`")]
    {
        let config = format!(
            "proxy: {{ usage_log: {target} }}\n\
             deployments: [{{ model: m, upstream: 'http://example.invalid/v1', unlimited: true }}]"
        );
        assert_eq!(Pod::try_start(&folder, &config, &[]).unwrap_err(), Some(code));
        assert!(folder.read("pod.log").contains(message), "{}", folder.read("pod.log"));
    }
}
