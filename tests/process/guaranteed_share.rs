//! Tests that a batch class cannot starve a quiet interactive class with a guaranteed share, using real processes on
//! loopback.

use std::process::Command;

use crate::harness::fleet::Running;
use crate::harness::{Folder, until};

/// A callers file with the API keys `alice` and `bob`.
const CALLERS: &str = "keys:
  - { sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90, labels: { class: interactive } }
  - { sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9, labels: { class: batch } }
";
const INTERACTIVE: &str = "authorization: Bearer alice\r\n";
const BATCH: &str = "authorization: Bearer bob\r\n";

struct Setup {
    stub: Running,
    folder: Folder,
}

impl Setup {
    fn new() -> Self {
        let folder = Folder::new();
        folder.write("callers.yaml", CALLERS);
        Self { stub: Running::start(&folder, "stub", &["stub", "--listen", "127.0.0.1:0"]).unwrap(), folder }
    }

    /// Writes a config with a limit of 1,800 tokens (60 requests), in a window that outlasts any test.
    fn configure(&self, interactive: &str) -> String {
        let (callers, state) = (self.folder.path("callers.yaml"), self.folder.path("state"));
        let text = format!(
            "proxy: {{ listen: '127.0.0.1:0', callers_file: '{callers}' }}\nadmin: {{ listen: '127.0.0.1:0' }}\n\
             node: {{ state_dir: '{state}' }}\n\
             deployments:\n  - model: m\n    upstream: http://{}/v1\n    reserve: bound\n    wait: 0s\n    \
             limits: [{{ unit: tokens, amount: 1800, window: 100d, at_once: true }}]\n    \
             classes: {{ interactive: {interactive}, batch: 1 }}\n",
            self.stub.addr("stub")
        );
        self.folder.write("quotum.yaml", &text)
    }

    fn serve(&self) -> Running {
        let pod = Running::start(&self.folder, "pod", &["serve", "--config", &self.folder.path("quotum.yaml")]);
        pod.unwrap_or_else(|_| panic!("{}", self.folder.read("pod.log")))
    }
}

/// Sends up to `max` requests, and returns how many were served before the first 429.
fn served(pod: &Running, key: &str, max: usize) -> usize {
    let is_served = |_: &usize| {
        let response = pod.chat(key);
        assert!(response.starts_with("HTTP/1.1 200") || response.starts_with("HTTP/1.1 429"), "{response}");
        response.starts_with("HTTP/1.1 200")
    };
    (0..max).take_while(is_served).count()
}

fn printed(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_quotum")).env_clear().args(arguments).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn without_a_guarantee_batch_can_take_the_window_of_a_quiet_class() {
    let setup = Setup::new();
    setup.configure("9");
    let pod = setup.serve();
    assert_eq!([served(&pod, INTERACTIVE, 3), served(&pod, BATCH, 99), served(&pod, INTERACTIVE, 99)], [3, 56, 0]);
}

#[test]
fn guaranteed_share_is_enforced_across_a_restart() {
    let setup = Setup::new();
    let checked = printed(&["check-config", &setup.configure("{ weight: 9, guaranteed: 50% }")]);
    assert!(checked.contains("50% guaranteed to interactive"), "{checked}");
    let mut pod = setup.serve();
    // Each class's half of the limit covers 30 requests, but a request reserves more than it uses, so `batch` gets only
    // 29.
    assert_eq!([served(&pod, INTERACTIVE, 3), served(&pod, BATCH, 99)], [3, 29]);
    pod.signal("TERM");
    assert_eq!(pod.wait_for_exit(), Some(0));
    let pod = setup.serve();
    assert_eq!([served(&pod, BATCH, 99), served(&pod, INTERACTIVE, 99)], [0, 27]);
}

#[test]
fn a_reload_adds_a_guarantee_and_status_shows_it() {
    let setup = Setup::new();
    setup.configure("9");
    let pod = setup.serve();
    assert_eq!(served(&pod, BATCH, 10), 10);
    setup.configure("{ weight: 9, guaranteed: 50% }");
    pod.signal("HUP");
    until("the status shows the guarantee", || pod.status().to_string().contains(r#""guaranteed":900"#));
    assert_eq!([served(&pod, BATCH, 99), served(&pod, INTERACTIVE, 99)], [19, 30]);
    let status = printed(&["status", "--admin", pod.addr("admin")]);
    assert!(status.contains(", 900 guaranteed;"), "{status}");
}
