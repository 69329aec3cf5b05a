//! The cost of a usage record. docs/internals/measurements.md has the command.

use crate::harness::timing::{ROUNDS, time};
use crate::harness::{Folder, Pod};

/// The SHA-256 hash of `alice`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";

#[test]
#[ignore = "a measurement, for a release build"]
fn cost_of_a_record() {
    let folder = Folder::new();
    let callers = folder.write("callers.yaml", &format!("keys: [{{ sha256: {ALICE}, user: alice, team: search }}]"));
    // The limit rejects every request, which writes a record without the noise of an upstream.
    let pods = ["none".to_owned(), folder.path("records.jsonl")].map(|target| {
        let config = format!(
            "proxy: {{ callers_file: '{callers}', usage_log: '{target}' }}\n\
             deployments: [{{ model: m, upstream: 'http://upstream.invalid/v1', \
             reserve: bound, limits: [{{ unit: tokens, amount: 1, window: 60s }}] }}]"
        );
        Pod::start(&folder, &config, &[])
    });
    let head = "POST /v1/chat/completions HTTP/1.1\r\nauthorization: Bearer alice\r\n";
    let body = r#"{"model": "m", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 20}"#;
    let rounds = (0..ROUNDS).map(|_| pods.each_ref().map(|pod| time(pod, head, body, 429)));
    let [without, with] = rounds.fold([f64::MAX; 2], |best, new| [best[0].min(new[0]), best[1].min(new[1])]);
    assert!(folder.read("records.jsonl").contains("refused"));
    println!("without records {without:.1} us, with records {:+.1} us and {:.2} times", with - without, with / without);
}
