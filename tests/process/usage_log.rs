//! Real pods keep the usage of long per-caller limits in `usage.log` when all of them restart.

use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::json;

use crate::harness::fleet::{Fleet, LIMIT};
use crate::harness::{Folder, Pod, combined_output, output, quotum, until};

/// The requests that each user may send.
const REQUESTS: usize = 12;

/// Returns a callers file with a daily limit for each user and a monthly one for each team.
fn callers(folder: &Folder) -> String {
    // A zone in which it is now about noon, so that neither window ends during the test.
    let hour = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3_600 % 24;
    let zone = format!("Etc/GMT{:+}", hour as i64 - 12);
    let limit = |kind| json!([{"unit": "requests", "amount": REQUESTS, "kind": kind, "time_zone": zone}]);
    // The SHA-256 hash of the API key `gateway`.
    let key = "4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889";
    let callers = json!({
        "callers": [{"each": "user", "limits": limit("day")}, {"each": "team", "limits": limit("month")}],
        "keys": [{"sha256": key, "gateway": {"user": "x-user", "team": "x-team"}}],
    });
    folder.write("callers.yaml", &callers.to_string())
}

fn start(folder: &Folder, pods: usize) -> Fleet {
    let settings = format!("node: {{ state_dir: '{{state}}' }}\nproxy: {{ callers_file: {} }}\n", callers(folder));
    Fleet::start_with(&vec![1_000 * LIMIT; pods], &settings)
}

/// Stops all pods with this signal, runs `meanwhile`, and starts them again.
fn restart(fleet: &mut Fleet, signal: &str, meanwhile: impl FnOnce(&Fleet)) {
    let count = fleet.pods.len();
    fleet.pods.iter().for_each(|pod| pod.signal(signal));
    fleet.pods.drain(..).for_each(|mut pod| _ = pod.wait_for_exit());
    meanwhile(fleet);
    fleet.pods = (0..count).map(|slot| fleet.run(slot).unwrap_or_else(|_| panic!("{}", fleet.log(slot)))).collect();
    for pod in &fleet.pods {
        fleet.until_it_reaches(pod, count - 1);
        until("the pod is ready", || pod.status()["ready"] == true);
    }
}

/// Sends a request until it is admitted or the caller's limit is used up. Returns whether it was admitted.
fn admits(pod: &Pod, user: &str, team: &str) -> bool {
    let mut response = String::new();
    until("the request is admitted or finally rejected", || {
        response = pod.chat(&format!("authorization: Bearer gateway\r\nx-user: {user}\r\nx-team: {team}\r\n"));
        response.starts_with("HTTP/1.1 200") || response.contains(&format!("Limit {REQUESTS}, Used {REQUESTS},"))
    });
    response.starts_with("HTTP/1.1 200")
}

/// Sends up to `count` requests to the pods in turn, and returns how many were admitted before the first rejection.
fn send(fleet: &Fleet, count: usize, user: &str, team: &str) -> usize {
    fleet.pods.iter().cycle().take(count).take_while(|pod| admits(pod, user, team)).count()
}

/// Returns what is left of the day of `alice` and of the month of `red`.
fn left(fleet: &Fleet) -> [usize; 2] {
    [send(fleet, 99, "alice", "blue"), send(fleet, 99, "bob", "red")]
}

fn log_path(fleet: &Fleet, pod: usize) -> String {
    fleet.folder.path(&format!("state-{pod}/usage.log"))
}

#[test]
fn a_day_and_a_month_survive_an_orderly_restart_and_a_kill_of_all_pods() {
    let folder = Folder::new();
    let mut fleet = start(&folder, 3);
    for signal in ["TERM", "KILL"] {
        assert_eq!(send(&fleet, 4, "alice", "red"), 4);
        restart(&mut fleet, signal, |_| {});
    }
    assert_eq!(left(&fleet), [REQUESTS - 8; 2]);
    assert_eq!(send(&fleet, 99, "carol", "green"), REQUESTS);
    assert!(!fleet.log(0).contains("usage_log_"), "{}", fleet.log(0));
}

#[test]
fn one_pods_file_restores_the_fleet() {
    let folder = Folder::new();
    let mut fleet = start(&folder, 3);
    assert_eq!(send(&fleet, 7, "alice", "red"), 7);
    assert!(admits(&fleet.pods[2], "alice", "red"));
    // An admission does not prove that the pod has received the usage of its peers, which its file must hold.
    for query in ["/budgets?each=user&value=alice", "/budgets?each=team&value=red"] {
        let used = || fleet.pods[2].get_json("admin", query)["callers"][0]["limits"][0]["used"].take();
        until("the last pod has all usage", || used() == 8);
    }
    restart(&mut fleet, "TERM", |fleet| {
        (0..2).for_each(|pod| fs::remove_dir_all(fleet.folder.path(&format!("state-{pod}"))).unwrap());
        // If the last pod stopped first, this file says that the deployment's whole quota went to the other two.
        fs::remove_file(fleet.folder.path("state-2/quotum.state")).unwrap();
    });
    assert_eq!(left(&fleet), [REQUESTS - 8; 2]);
}

#[test]
fn damage_appears_in_the_log_the_status_and_the_metrics_and_a_newer_version_stops_the_start() {
    let folder = Folder::new();
    let mut fleet = start(&folder, 1);
    let shown = |fleet: &Fleet| fleet.pods[0].printed_status();
    assert_eq!(send(&fleet, 5, "alice", "red"), 5);
    restart(&mut fleet, "KILL", |fleet| {
        let mut bytes = fs::read(log_path(fleet, 0)).unwrap();
        bytes[0] ^= 1;
        fs::write(log_path(fleet, 0), bytes).unwrap();
    });
    assert_eq!(left(&fleet), [REQUESTS - 5; 2]);
    assert!(fleet.log(0).contains("usage_log_damaged") && shown(&fleet).contains("usage.log was damaged"));
    assert_eq!(fleet.pods[0].status()["usage_log"]["damaged_blocks"], 1);
    assert_eq!(fleet.pods[0].metric("quotum_usage_log_damaged_blocks_total"), 1.0);
    assert_eq!(fleet.pods[0].metric("quotum_usage_log_failing"), 0.0);

    fleet.pods[0].signal("TERM");
    fleet.pods[0].wait_for_exit();
    fs::write(log_path(&fleet, 0), b"QUOTUMUL\x07\x00").unwrap();
    assert!(fleet.run(0).is_err() && fleet.log(0).contains("version 7"), "{}", fleet.log(0));
    assert_eq!(fs::read(log_path(&fleet, 0)).unwrap(), b"QUOTUMUL\x07\x00");
}

#[test]
fn check_config_warns_about_a_limit_longer_than_a_day_without_a_state_directory() {
    let folder = Folder::new();
    let warns = |config: serde_json::Value| {
        let path = folder.write("quotum.yaml", &config.to_string());
        let (code, text) = combined_output(&mut quotum(&["check-config", &path]));
        assert_eq!(code, 0, "{text}");
        text.contains("Set node.state_dir")
    };
    let deployments = |unit| {
        let limits = json!([{"unit": unit, "amount": 9, "window": "7d"}]);
        let price = json!({"input": 1, "output": 1});
        json!([{"id": "m", "model": "m", "upstream": "http://127.0.0.1:1/v1", "price": price, "limits": limits}])
    };
    let proxy = json!({"callers_file": callers(&folder)});
    assert!(!warns(json!({"deployments": deployments("requests")})));
    assert!(warns(json!({"deployments": deployments("usd")})));
    assert!(warns(json!({"deployments": deployments("requests"), "proxy": proxy})));
    assert!(!warns(
        json!({"deployments": deployments("usd"), "proxy": proxy, "node": {"state_dir": folder.path("state")}})
    ));
}

#[test]
fn during_an_outage_a_pod_resumes_its_share_from_its_log_but_not_from_a_copy() {
    let folder = Folder::new();
    let mut fleet = start(&folder, 2);
    assert_eq!(send(&fleet, 2, "alice", "red"), 2);
    fleet.pods.pop();
    // Only the restarted pod may be impatient. At the first start, it would give up on a peer that is merely slow.
    fleet.settings += "gossip: { patience: 1s }\n";
    restart(&mut fleet, "KILL", |fleet| _ = fleet.configure(0, 1_000 * LIMIT));
    assert_eq!(send(&fleet, REQUESTS / 2, "bob", "blue"), REQUESTS / 2);
    let request = |user| format!("authorization: Bearer gateway\r\nx-user: {user}\r\nx-team: green\r\n");
    assert!(fleet.pods[0].chat(&request("bob")).starts_with("HTTP/1.1 429"));

    restart(&mut fleet, "KILL", |fleet| {
        fs::copy(log_path(fleet, 0), folder.path("copy")).unwrap();
        fs::copy(folder.path("copy"), log_path(fleet, 0)).unwrap();
    });
    let response = fleet.pods[0].chat(&request("carol"));
    assert!(response.starts_with("HTTP/1.1 429") && response.contains("no share"), "{response}");
}

#[test]
fn a_chmod_is_logged_and_the_documented_restore_is_not() {
    let folder = Folder::new();
    let mut fleet = start(&folder, 1);
    let events = |fleet: &Fleet| ["usage_seal_mismatch", "usage_log_damaged"].map(|event| fleet.pods[0].logged(event));
    let (log, backup) = (log_path(&fleet, 0), folder.path("backup"));
    assert_eq!(send(&fleet, 2, "alice", "red"), 2);
    restart(&mut fleet, "TERM", |_| _ = fs::copy(&log, &backup).unwrap());
    assert_eq!(events(&fleet), [0, 0]);

    assert_eq!(send(&fleet, 2, "carol", "green"), 2);
    restart(&mut fleet, "TERM", |_| {
        let before = fs::metadata(&log).unwrap();
        until("the file system's coarse clock has advanced", || {
            fs::set_permissions(&log, before.permissions()).unwrap();
            fs::metadata(&log).is_ok_and(|it| (it.ctime(), it.ctime_nsec()) != (before.ctime(), before.ctime_nsec()))
        });
    });
    assert_eq!(events(&fleet), [1, 0]);

    restart(&mut fleet, "TERM", |fleet| {
        fs::copy(&backup, &log).unwrap();
        fs::remove_file(fleet.folder.path("state-0/usage.seal")).unwrap();
    });
    assert_eq!((events(&fleet), left(&fleet)), ([0, 0], [REQUESTS - 2; 2]));
}

#[test]
fn a_changed_time_zone_is_reported_by_check_config_and_at_the_reload() {
    let folder = Folder::new();
    let fleet = start(&folder, 1);
    assert_eq!(send(&fleet, 1, "alice", "red"), 1);
    let mut edited: serde_json::Value = serde_json::from_slice(&fs::read(callers(&folder)).unwrap()).unwrap();
    edited["callers"][1]["limits"][0]["time_zone"] = "Asia/Kathmandu".into();
    let path = folder.write("callers.yaml", &edited.to_string());
    assert!(output(&mut quotum(&["check-config", &path])).1.contains("counts its usage from zero"));
    fleet.pods[0].signal("HUP");
    until("the reload is reported", || fleet.log(0).contains("callers_recounted"));
}
