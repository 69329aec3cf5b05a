//! Background responses across restarts.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::harness::{Upstream, http_request, output, quotum};

const LIMITS: &str =
    "{ each: user, limits: [{ unit: usd, amount: 9, kind: year }, { unit: tokens, amount: 99000, kind: year }] }";

/// Two pods with state directories. The first has created a response that ends when the flag is set.
struct Running {
    fleet: Fleet,
    has_ended: Arc<AtomicBool>,
    _upstream: Upstream,
}

impl Running {
    fn start(auth: &str) -> Self {
        let has_ended = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_ended);
        let upstream =
            Upstream::start(axum::Router::new().fallback(async move |_: String| match flag.load(Ordering::SeqCst) {
                true => r#"{"id": "r", "status": "completed", "usage": {"input_tokens": 1, "output_tokens": 9000}}"#,
                false => r#"{"id": "r", "background": true, "status": "queued"}"#,
            }));
        let mut fleet = Fleet::without_pods("");
        let deployment = format!(
            "id: d, model: m, upstream: '{}', {auth}, price: {{ input: 0, output: 10 }}, unlimited: true",
            upstream.url
        );
        let config = config(&fleet, "", &[&deployment], LIMITS);
        for number in 0..2 {
            let state = fleet.folder.path(&format!("state-{number}"));
            fleet.folder.write(&format!("pod-{number}.yaml"), &format!("node: {{ state_dir: '{state}' }}\n{config}"));
        }
        fleet.start_pods(2);
        until("every pod is ready", || fleet.pods.iter().all(Pod::is_ready));
        let keys = "x-quotum-key: alice-MARKER\r\nauthorization: passed-MARKER\r\n";
        http_request(
            fleet.pods[0].addr("proxy"),
            "POST",
            "/v1/responses",
            keys,
            r#"{"model": "m", "input": "MARKER", "background": true}"#,
        );
        let running = Self { fleet, has_ended, _upstream: upstream };
        running.until_used("usd", 1.28);
        running
    }

    fn stop(&mut self) {
        self.fleet.pods[0].signal("TERM");
        assert_eq!(self.fleet.pods[0].wait_for_exit(), Some(0));
    }

    fn restart(&mut self) {
        self.fleet.pods[0] = self.fleet.run(0).unwrap();
    }

    fn file(&self) -> Option<PathBuf> {
        let mut paths = std::fs::read_dir(self.fleet.folder.path("state-0")).unwrap().map(|file| file.unwrap().path());
        paths.find(|path| path.extension().is_some_and(|it| it == "json"))
    }

    #[track_caller]
    fn until_used(&self, unit: &str, amount: f64) {
        until(&format!("the other pod counts {amount} {unit}"), || {
            let report = self.fleet.pods[1].get_json("admin", "/budgets?each=user&value=alice");
            let limits = report["callers"][0]["limits"].as_array().unwrap();
            limits.iter().any(|limit| limit["unit"] == unit && limit["used"].as_f64() == Some(amount))
        });
    }
}

#[test]
fn a_stopping_pod_polls_once_more() {
    let mut running = Running::start("auth: passthrough");
    running.has_ended.store(true, Ordering::SeqCst);
    running.stop();
    running.until_used("usd", 0.09);
    running.until_used("tokens", 9_001.0);
}

#[test]
fn a_later_process_settles_once_even_if_the_file_is_restored() {
    let mut running = Running::start("api_key: own-MARKER");
    running.stop();
    running.restart();
    until("the second process has taken over", || running.file().is_none());
    running.stop();
    let path = running.file().unwrap();
    let backup = std::fs::read_to_string(&path).unwrap();
    assert!(!backup.contains(MARKER) && !backup.contains("alice"), "{backup}");
    running.has_ended.store(true, Ordering::SeqCst);
    running.restart();
    running.until_used("usd", 0.09);
    running.until_used("tokens", 9_001.0);

    running.stop();
    std::fs::write(path, backup).unwrap();
    running.restart();
    running.fleet.pods[0].await_log("background_discarded");
    running.stop();
    running.until_used("usd", 0.09);
}

#[test]
fn a_response_with_a_passed_credential_is_logged_with_its_correction() {
    let mut running = Running::start("auth: passthrough");
    running.stop();
    assert_eq!(running.file(), None);
    let log = running.fleet.pods[0].log();
    let line: Value = log.lines().find(|line| line.contains("background_unsettled")).unwrap().parse().unwrap();
    let command = line["command"].as_str().unwrap().split(' ').skip(1);
    let arguments: Vec<_> = command.chain(["--admin", running.fleet.pods[1].addr("admin")]).collect();
    assert_eq!(output(&mut quotum(&arguments)).0, 0);
    running.until_used("usd", 0.0);
}
