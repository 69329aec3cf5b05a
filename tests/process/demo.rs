//! Tests of `quotum demo` at a small scale: its JSON report, limit enforcement, and cleanup of child processes.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::harness;

#[test]
fn two_pods_exceed_the_limit_only_when_isolated() {
    let output = Command::new(env!("CARGO_BIN_EXE_quotum"))
        .args(["demo", "--replicas", "2", "--limit", "12000", "--window", "2s", "--windows", "1", "--json"])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{errors}"));
    assert_eq!(output.status.code(), Some(0), "{report:#} {errors}");
    assert_eq!(report["replicas"], 2);
    assert_eq!(report["limit_tokens"], 12_000);
    assert_eq!(report["window_seconds"], 2.0);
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
        let output = Command::new(env!("CARGO_BIN_EXE_quotum")).arg("demo").args(arguments).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(64), "{arguments:?}: {stderr}");
        assert!(stderr.contains(why), "{arguments:?}: {stderr}");
    }
}

#[test]
fn demo_fails_if_its_result_cannot_be_printed() {
    let full = || fs::File::create("/dev/full").unwrap();
    let arguments = ["demo", "--replicas", "1", "--limit", "2000", "--window", "1s", "--windows", "1"];
    let mut demo = Command::new(env!("CARGO_BIN_EXE_quotum"));
    let ended = demo.args(arguments).stdin(Stdio::null()).stdout(full()).stderr(full()).status().unwrap();
    assert_eq!(ended.code(), Some(2), "expected a failure, but not a panic (exit code 101)");
}

/// Returns the ids of the live processes that match a predicate on the process id and the parent's id.
#[cfg(target_os = "linux")]
fn alive(predicate: impl Fn(u32, u32) -> bool) -> Vec<u32> {
    let named = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().file_name());
    let processes = named.filter_map(|name| name.to_str()?.parse().ok());
    let living = processes.filter(|pid| {
        // The file is missing if the process has just exited.
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let (state, parent) = (fields.next(), fields.next().and_then(|parent| parent.parse().ok()));
        state.is_some_and(|state| state != "Z") && parent.is_some_and(|parent| predicate(*pid, parent))
    });
    living.collect()
}

#[test]
#[cfg(target_os = "linux")]
fn children_exit_when_the_demo_is_killed() {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_quotum"));
    let mut demo = demo.args(["demo", "--replicas", "2"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let own = demo.id();
    let mut children = Vec::new();
    harness::until("the stub and both pods are running", || {
        children = alive(|_, parent| parent == own);
        children.len() == 3
    });
    demo.kill().unwrap();
    demo.wait().unwrap();
    harness::until("all children have exited", || alive(|pid, _| children.contains(&pid)).is_empty());
}
