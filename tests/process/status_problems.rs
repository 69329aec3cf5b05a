//! The beginning and the end of the problems in a pod's status: real processes on loopback.

use serde_json::{Value, json};

use crate::harness::fleet::{Fleet, free_ports};
use crate::harness::{Folder, PORT_IN_USE, Pod, combined_output, until};

/// Returns a config with five deployments, whose windows outlast any test.
fn config(settings: &str, amount: u64) -> String {
    let limits = format!("[{{ unit: requests, amount: {amount}, window: 100d, at_once: true }}]");
    let deployments = ["a", "b", "c", "d", "e"]
        .map(|id| format!("{{ id: {id}, model: {id}, upstream: 'http://127.0.0.1:1/v1', limits: {limits} }}"));
    format!("{settings}\ndeployments: [{}]", deployments.join(", "))
}

fn start(mut fleet: Fleet, config: &str) -> Fleet {
    for number in 0..3 {
        fleet.folder.write(&format!("pod-{number}.yaml"), config);
    }
    fleet.start_pods(3);
    fleet
}

/// Returns the first line of each problem that `quotum status` prints.
fn problems(pod: &Pod) -> Vec<String> {
    let shown = pod.printed_status();
    let lines = shown.lines().skip_while(|line| !line.starts_with("runs with")).skip(1);
    lines.take_while(|line| !line.is_empty()).filter(|line| !line.starts_with(' ')).map(str::to_owned).collect()
}

fn await_no_problem(pod: &Pod) {
    until("the status has no problem", || {
        let status = pod.status();
        let is_empty = |field| status[field].as_array().is_none_or(Vec::is_empty);
        ["blocked", "silent", "reclaimed", "taken_over", "unusable"].into_iter().all(is_empty)
            && problems(pod).is_empty()
    });
}

fn kill_last(fleet: &mut Fleet) {
    fleet.pods[2].signal("KILL");
    fleet.pods[2].wait_for_exit();
}

/// Starts a pod at the address of the last one. Another test may hold that port for a moment.
fn replace_last(fleet: &mut Fleet, name: &str) {
    until("the pod has its port", || match fleet.run_as(2, name) {
        Err(PORT_IN_USE) => false,
        pod => {
            fleet.pods[2] = pod.unwrap();
            true
        }
    });
    fleet.until_it_reaches(&fleet.pods[0], 2);
}

fn successors(pod: &Pod) -> Value {
    pod.status()["peers"].as_array().unwrap().iter().filter_map(|peer| peer.get("replaced_by")).cloned().collect()
}

#[test]
fn a_lost_pod_is_one_problem_that_ends_with_its_restart() {
    let mut fleet = start(Fleet::without_pods(""), &config("", 90));

    kill_last(&mut fleet);
    until("the takeover is shown", || fleet.pods[0].printed_status().contains("quota of a, b, c and 2 more, because"));
    assert_eq!(fleet.pods[0].status()["taken_over"].as_array().unwrap().len(), 1);
    until("it is the only problem", || matches!(&problems(&fleet.pods[0])[..], [one] if one.starts_with("taken over")));

    replace_last(&mut fleet, "pod-2");
    fleet.pods.iter().for_each(await_no_problem);
}

#[test]
fn a_takeover_after_a_restart_or_a_reload_is_no_problem() {
    let mut fleet = start(Fleet::without_pods(""), &config("", 90));
    kill_last(&mut fleet);
    replace_last(&mut fleet, "pod-2");

    for (number, pod) in fleet.pods.iter().enumerate() {
        pod.reload(&format!("pod-{number}.yaml"), &config("", 900));
    }

    until("a pod takes over", || fleet.pods.iter().any(|pod| pod.log().contains("no action is needed")));
    fleet.pods.iter().for_each(await_no_problem);
}

#[test]
fn a_replaced_pod_that_holds_nothing_is_no_problem() {
    let mut fleet = start(Fleet::without_pods(""), &config("", 90));

    kill_last(&mut fleet);
    replace_last(&mut fleet, "new");

    for pod in &fleet.pods {
        until("the old pod is marked", || successors(pod) == json!(["new"]));
        until("it raises no alert", || pod.metric(r#"quotum_peers{reachable="false"}"#) == 0.0);
        await_no_problem(pod);
    }
}

#[test]
fn a_replaced_pod_that_holds_a_budget_is_a_problem_until_it_is_forgotten() {
    let budget = "limits: [{ unit: usd, amount: 9, kind: year }], price: { input: 1, output: 1 }";
    let config = format!("deployments: [{{ id: a, model: m, upstream: 'http://127.0.0.1:1/v1', {budget} }}]");
    let mut fleet = start(Fleet::for_budgets(), &config);

    kill_last(&mut fleet);
    std::fs::remove_dir_all(fleet.folder.path("state-2")).unwrap();
    replace_last(&mut fleet, "new");

    let pod = &fleet.pods[0];
    let is_reported = |line: &String| line.starts_with("replaced: pod-2 ") && line.contains("its share of budgets");
    until("the budget's share is reported", || problems(pod).iter().any(is_reported));
    assert!(pod.printed_status().contains("run: quotum forget pod-2"));

    let (code, text) = combined_output(&mut fleet.folder.quotum(&["forget", "pod-2", "--admin", pod.addr("admin")]));
    assert_eq!(code, 0, "{text}");
    await_no_problem(pod);
}

#[test]
fn quota_that_a_replaced_pod_keeps_stays_reported_once_for_all_limits() {
    let mut fleet =
        start(Fleet::without_pods(""), &config("preset: never_exceed\ngossip: { first_window: admit }", 90));

    kill_last(&mut fleet);
    replace_last(&mut fleet, "new");

    let pod = &fleet.pods[0];
    until("the pod and its quota are reported", || {
        matches!(&problems(pod)[..], [replaced, quota]
            if replaced.contains("replaced by new, but is not confirmed dead, so its share of each limit is unavailable")
                && quota.starts_with("long window: Parts of a, b, c and 2 more cannot be used"))
    });
    let status = pod.status();
    assert_eq!(status["silent"][0]["kind"], "unreachable_peer");
    assert!(!pod.printed_status().contains("restore the link"));
    assert!(status["limits"].as_array().unwrap().iter().all(|limit| limit["quotas"][0]["unusable"] == 30), "{status}");
}

#[test]
fn closed_limits_are_one_problem() {
    let mut fleet = Fleet::without_pods("");
    fleet.folder.write("pod-0.yaml", &config("preset: never_exceed", 90));

    until("the pod has a port", || {
        fleet.gossip = free_ports(1);
        fleet.pods.extend(fleet.run(0).ok());
        !fleet.pods.is_empty()
    });

    until(
        "the limits are reported",
        || matches!(&problems(&fleet.pods[0])[..], [one] if one.starts_with("closed: a, b, c and 2 more reject")),
    );
}

#[test]
fn each_of_azures_limits_takes_one_line() {
    let limits = "[{ unit: tokens, amount: 30000, window: 1m }, { unit: requests, amount: 180, window: 1m }]";
    let config =
        format!("deployments: [{{ model: m, provider: azure, upstream: 'http://127.0.0.1:1/v1', limits: {limits} }}]");
    let pod = Pod::start(&Folder::new(), &config, &[]);

    let shown = pod.printed_status();

    assert_eq!(pod.status()["limits"][0]["quotas"].as_array().unwrap().len(), 4);
    assert_eq!(shown.lines().skip_while(|line| *line != "m").skip(1).count(), 2, "{shown}");
}
