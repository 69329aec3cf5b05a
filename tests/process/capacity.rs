//! The output of `check-config` for limits that admit less than their amount suggests.

use std::process::Command;

use crate::harness::Folder;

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
        let folder = Folder::new();
        std::fs::write(folder.path("file.yaml"), file).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
        let output = command.env_clear().args(["check-config", &folder.path("file.yaml")]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
    }
}
