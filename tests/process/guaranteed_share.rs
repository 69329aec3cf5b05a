//! Tests that a batch class cannot starve a quiet interactive class with a guaranteed share, using real processes on
//! loopback.

use crate::harness::{Pod, combined_output, until};

/// A callers file with the API keys `alice` and `bob`.
const CALLERS: &str = "keys:
  - { sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90, labels: { class: interactive } }
  - { sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9, labels: { class: batch } }
";
const INTERACTIVE: &str = "authorization: Bearer alice\r\n";
const BATCH: &str = "authorization: Bearer bob\r\n";

/// Returns a config with a limit of 1,800 tokens (60 requests), in a window that outlasts any test.
fn config(interactive: &str) -> String {
    format!(
        "proxy: {{ callers_file: callers.yaml }}\nnode: {{ state_dir: state }}\n\
         deployments:\n  - model: m\n    upstream: STUB\n    reserve: bound\n    wait: 0s\n    \
         limits: [{{ unit: tokens, amount: 1800, window: 100d, at_once: true }}]\n    \
         classes: {{ interactive: {interactive}, batch: 1 }}\n"
    )
}

fn start(interactive: &str) -> Pod {
    Pod::with_stub(&config(interactive), &[("callers.yaml", CALLERS)])
}

/// Sends up to `max` requests, and returns how many were served before the first 429.
fn served(pod: &Pod, key: &str, max: usize) -> usize {
    let is_served = |_: &usize| {
        let response = pod.chat(key);
        assert!(response.starts_with("HTTP/1.1 200") || response.starts_with("HTTP/1.1 429"), "{response}");
        response.starts_with("HTTP/1.1 200")
    };
    (0..max).take_while(is_served).count()
}

#[test]
fn without_a_guarantee_batch_can_take_the_window_of_a_quiet_class() {
    let pod = start("9");
    assert_eq!([served(&pod, INTERACTIVE, 3), served(&pod, BATCH, 99), served(&pod, INTERACTIVE, 99)], [3, 48, 0]);
}

#[test]
fn guaranteed_share_is_enforced_across_a_restart() {
    let mut pod = start("{ weight: 9, guaranteed: 50% }");
    let (_, checked) = combined_output(&mut pod.folder.quotum(&["check-config", "quotum.yaml"]));
    assert!(checked.contains("50% guaranteed to interactive"), "{checked}");
    // Each class's half of the limit covers 30 requests, but a request reserves 276 tokens, so `batch` gets only 21.
    assert_eq!([served(&pod, INTERACTIVE, 3), served(&pod, BATCH, 99)], [3, 21]);
    pod.signal("TERM");
    assert_eq!(pod.wait_for_exit(), Some(0));
    let pod = Pod::start(&pod.folder, &pod.folder.read("quotum.yaml"), &[]);
    assert_eq!(served(&pod, BATCH, 99), 0);

    // Just after its rejection, `batch` keeps what is left beside the guarantee.
    let mut count = 0;
    until("the guaranteed class has used the rest of the limit", || {
        count += served(&pod, INTERACTIVE, 99);
        count >= 27
    });
    assert_eq!(count, 27);
}

#[test]
fn a_reload_adds_a_guarantee_and_status_shows_it() {
    let pod = start("9");
    assert_eq!(served(&pod, BATCH, 10), 10);
    pod.reload("quotum.yaml", &config("{ weight: 9, guaranteed: 50% }"));
    until("the status shows the guarantee", || pod.status().to_string().contains(r#""guaranteed":900"#));
    assert_eq!([served(&pod, BATCH, 99), served(&pod, INTERACTIVE, 99)], [11, 30]);
    let status = pod.printed_status();
    assert!(status.contains(", 900 guaranteed;"), "{status}");
}
