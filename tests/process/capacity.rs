//! The output of `check-config` for limits that admit less than their amount suggests.

use crate::harness::{Folder, output, quotum};

#[test]
fn check_config_prints_what_sliding_windows_and_buckets_can_serve() {
    let deployment =
        |limit| format!("deployments: [{{ model: m, upstream: 'http://127.0.0.1:9/v1', limits: [{limit}] }}]");
    let caller = |limit| format!("callers: [{{ each: user, limits: [{limit}] }}]");
    let sliding = "{ unit: requests, amount: 60, window: 60s, kind: sliding }";
    let bucket = "{ unit: tokens, amount: 60000, window: 60s, kind: { bucket: { burst: 8250 } } }";
    let of_sliding = "limit of 60 requests in any 60s: the largest request or burst is 12, and steady load can use 80%";
    for (file, expected) in [
        (deployment(sliding), of_sliding),
        (caller(sliding), of_sliding),
        (deployment(bucket), "the largest request or burst is 7000, and steady load can use 100%"),
        (caller(bucket), "the largest request or burst is 4125, and steady load can use 100%"),
    ] {
        let output = check_config(&file);
        assert!(output.contains(expected), "{output}");
    }
}

fn check_config(file: &str) -> String {
    let folder = Folder::new();
    let (code, stdout, stderr) = output(&mut quotum(&["check-config", &folder.write("file.yaml", file)]));
    assert_eq!(code, 0, "{stdout}{stderr}");
    stdout
}

fn check_openai_limit(fields: &str) -> String {
    let limits = format!("limits: [{{ unit: requests, {fields} }}]");
    check_config(&format!(
        "deployments: [{{ model: m, upstream: 'http://127.0.0.1:9/v1', provider: openai, {limits} }}]"
    ))
}

#[test]
fn check_config_names_a_better_burst() {
    let output = check_openai_limit("amount: 15, window: 60s, kind: bucket, burst: 15");
    let advice = "can use 55%\n    Its refill is rounded down. With `burst: 8`, steady load can use 100%.\n";
    assert!(output.contains(advice), "{output}");
    for fields in ["amount: 15, window: 60s", "amount: 15, window: 60s, kind: bucket, burst: 8"] {
        let output = check_openai_limit(fields);
        assert!(output.contains("can use 100%") && !output.contains("`burst"), "{output}");
    }
}

#[test]
fn only_a_deployments_bucket_has_a_default_burst() {
    let check = |file: &str| {
        let folder = Folder::new();
        let (code, stdout, stderr) = output(&mut quotum(&["check-config", &folder.write("file.yaml", file)]));
        (code, (stdout + &stderr).replace(&folder.write("file.yaml", ""), ""))
    };
    let deployment = |limit: &str| {
        let fields = "id: m, model: m, upstream: 'http://127.0.0.1:9/v1', price: { input: 1, output: 1 }";
        check(&format!("deployments: [{{ {fields}, limits: [{{ kind: bucket, {limit} }}] }}]"))
    };
    for (limit, burst) in [
        ("unit: tokens, amount: 450000, window: 60s", "450000"),
        ("unit: requests, amount: 15, window: 60s", "8"),
        ("unit: usd, amount: 2.5, window: 1h", "2.5"),
    ] {
        assert_eq!(deployment(limit), (0, deployment(&format!("{limit}, burst: {burst}")).1));
        let (code, text) = check(&format!("callers: [{{ each: user, limits: [{{ kind: bucket, {limit} }}] }}]"));
        assert!(code != 0 && text.contains("needs its size"), "{text}");
    }
    let (code, text) = deployment("unit: requests, amount: 2, window: 60s");
    assert!(code != 0 && text.contains("3 to"), "{text}");
}

#[test]
fn check_config_reports_a_daily_limit_that_starts_nearly_empty() {
    let output = check_openai_limit("amount: 200, window: 1d");
    assert!(output.contains("starts nearly empty: a new fleet has 24, and needs up to 18 hours"), "{output}");
    for fields in ["amount: 200, window: 60s", "amount: 200, window: 1d, kind: fixed, at_once: true"] {
        assert!(!check_openai_limit(fields).contains("nearly empty"), "{fields}");
    }
}
