//! Tests of `quotum demo` at a small scale: its JSON report, limit enforcement, and cleanup of child processes.

use std::fs;
use std::process::Stdio;

use serde_json::Value;

use crate::harness::system::{FULL_DISK, alive};
use crate::harness::{Process, output, quotum, until};

#[test]
fn two_pods_exceed_the_limit_only_when_isolated() {
    // About 16 requests a second, with which unoptimised pods keep up on a busy machine.
    let arguments = ["demo", "--replicas", "2", "--limit", "4000", "--window", "5s", "--windows", "1", "--json"];
    let (code, report, errors) = output(&mut quotum(&arguments));
    let report: Value = serde_json::from_str(&report).unwrap_or_else(|_| panic!("{errors}"));
    assert_eq!(code, 0, "{report:#} {errors}");
    assert_eq!(report["replicas"], 2);
    assert_eq!(report["limit_tokens"], 4_000);
    assert_eq!(report["window_seconds"], 5.0);
    assert!(report["offered_tokens"].as_u64().unwrap() > 0);
    let [isolated, strict] = report["runs"].as_array().unwrap().as_slice() else { panic!("two runs in {report}") };
    assert_eq!((&isolated["mode"], &strict["mode"]), (&"isolated".into(), &"strict".into()));
    assert!(isolated["overshoot_tokens"].as_u64().unwrap() > 0, "{report:#}");
    assert_eq!(strict["overshoot_tokens"], 0);
    assert_eq!(strict["failed_requests"], 0);
    for run in [isolated, strict] {
        assert!(run["windows"][0]["start_unix_ms"].is_u64() && run["windows"][0]["admitted_tokens"].is_u64());
        for name in ["admitted_tokens_max", "utilization", "admitted_requests", "refused_requests"] {
            assert!(run[name].is_number(), "{name}");
        }
        for name in ["added_latency_ms", "refusal_latency_ms", "decision_ns"] {
            assert!(run[name]["p50"].is_number() && run[name]["p99"].is_number(), "{name}");
        }
    }
}

#[test]
fn invalid_demo_arguments_are_rejected() {
    for (arguments, why) in [
        (["--limit", "5"], "--limit is between 2000 and 2199023255552"),
        (["--limit", "2199023255553"], "--limit is between 2000 and 2199023255552"),
        (["--limit", "2199023255552"], "requests in a run, and 1000000 are the most"),
        (["--overload", "1e-300"], "less than one request"),
        (["--overload", "NaN"], "--overload is above 0 and at most 100"),
        (["--overload", "inf"], "--overload is above 0 and at most 100"),
    ] {
        let (code, _, stderr) = output(quotum(&["demo"]).args(arguments));
        assert_eq!(code, 64, "{arguments:?}: {stderr}");
        assert!(stderr.contains(why), "{arguments:?}: {stderr}");
    }
}

#[test]
#[ignore = "study: the shortest demo takes 5 s"]
fn demo_fails_if_its_result_cannot_be_printed() {
    let full = || fs::File::create(FULL_DISK).unwrap();
    let arguments = ["demo", "--replicas", "1", "--limit", "2000", "--window", "1s", "--windows", "1"];
    let ended = quotum(&arguments).stdout(full()).stderr(full()).status().unwrap();
    assert_eq!(ended.code(), Some(2), "expected a failure, but not a panic (exit code 101)");
}

#[test]
fn children_exit_when_the_demo_is_killed() {
    let demo =
        Process(quotum(&["demo", "--replicas", "2"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let own = demo.0.id();
    let mut children = Vec::new();
    until("the stub and both pods are running", || {
        children = alive(|_, parent| parent == own);
        children.len() == 3
    });
    drop(demo);
    until("all children have exited", || alive(|pid, _| children.contains(&pid)).is_empty());
}
