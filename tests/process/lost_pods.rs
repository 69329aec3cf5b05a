//! `gossip.lost_pods` in real processes on loopback.

use serde_json::json;

use crate::harness::fleet::Fleet;
use crate::harness::{Folder, Pod, combined_output, until};

fn config(gossip: &str) -> String {
    let limits = "[{ unit: requests, amount: 6, window: 1s }]";
    format!(
        "gossip: {{ {gossip} }}\ndeployments: [{{ model: m, upstream: 'http://127.0.0.1:1/v1', limits: {limits} }}]"
    )
}

/// Starts three pods, kills the last, and waits until the first reports it.
fn lose_a_pod(gossip: &str) -> Fleet {
    let mut fleet = Fleet::without_pods("");
    for number in 0..3 {
        fleet.folder.write(&format!("pod-{number}.yaml"), &config(gossip));
    }
    fleet.start_pods(3);
    fleet.pods[2].signal("KILL");
    fleet.pods[0].await_log("peer_silent");
    fleet
}

fn await_quota(pod: &Pod, own: u64, unreachable: u64) {
    until(&format!("the pod holds {own}, and {unreachable} is unreachable"), || {
        let quota = pod.status()["limits"][0]["quotas"][0].take();
        quota["spendable"] == own && quota["margin_unreachable"] == unreachable
    });
}

#[test]
fn a_killed_pods_share_is_reclaimed_and_shown() {
    let fleet = lose_a_pod("lost_pods: reclaim");
    for pod in &fleet.pods[..2] {
        await_quota(pod, 3, 0);
        pod.await_log("share_reclaimed");
        assert_eq!(pod.status()["reclaimed"], json!([fleet.pods[2].addresses["replica"]]));
        assert_eq!(pod.metric("quotum_pods_reclaimed"), 1.0);
        let shown = pod.printed_status();
        assert!(shown.contains("\ntaken over: pod-2") && !shown.contains("unavailable"), "{shown}");
    }
}

#[test]
fn by_default_a_killed_pods_day_is_taken_over_and_shown() {
    let limits = "[{ unit: requests, amount: 90, kind: day }]";
    let deployment = format!("{{ id: a, model: m, upstream: 'http://127.0.0.1:1/v1', limits: {limits} }}");
    let mut fleet = Fleet::without_pods("");
    for number in 0..2 {
        let config = format!("deployments: [{deployment}]");
        fleet.folder.write(&format!("pod-{number}.yaml"), &config);
    }
    fleet.start_pods(2);
    let survivor = &fleet.pods[0];
    await_quota(survivor, 45, 0);

    fleet.pods[1].signal("KILL");
    await_quota(survivor, 90, 0);

    survivor.await_log("quota_taken_over");
    let series = r#"quotum_taken_over_total{deployment="a",unit="requests",cause="lost_pod"}"#;
    assert_eq!(survivor.metric(series), 45.0);
    let shown = survivor.printed_status();
    assert!(shown.contains("taken over") && shown.contains("pod-1"), "{shown}");
}

#[test]
fn with_keep_a_killed_pod_keeps_its_share_and_the_advice_names_the_setting() {
    let fleet = lose_a_pod("lost_pods: keep");
    let pod = &fleet.pods[0];
    await_quota(pod, 2, 2);
    assert_eq!((pod.status()["reclaimed"].take(), pod.metric("quotum_pods_reclaimed")), (json!([]), 0.0));
    let shown = pod.printed_status();
    assert!(shown.contains("gossip.lost_pods: failover") && shown.contains("except lost_pods: keep"), "{shown}");
}

#[test]
fn a_killed_pod_is_forgotten_by_its_name() {
    let fleet = lose_a_pod("lost_pods: keep");
    let pod = &fleet.pods[0];
    let shown = pod.printed_status();
    assert!(shown.contains("\n  To fix: if the pod is running, allow UDP between the pods.\n"), "{shown}");
    assert!(shown.contains("\nm\n"), "the model should head its limit: {shown}");
    let forget = |name| combined_output(&mut fleet.folder.quotum(&["forget", name, "--admin", pod.addr("admin")])).0;
    assert_eq!(forget("pod-1"), 1);
    until("pod-2 is forgotten", || forget("pod-2") == 0);
    await_quota(pod, 3, 0);
}

#[test]
fn check_config_states_the_promise_of_the_setting_in_effect() {
    let folder = Folder::new();
    let path = folder.write("quotum.yaml", &config("lost_pods: keep"));
    let (code, text) = combined_output(folder.quotum(&["check-config", &path]).env("QUOTUM_LOST_PODS", "reclaim"));
    assert!(code == 0 && text.contains("whole limit (lost_pods: reclaim)"), "{text}");
}

#[test]
fn a_reload_reports_that_the_setting_needs_a_restart() {
    let pod = Pod::start(&Folder::new(), &config(""), &[]);
    pod.reload("quotum.yaml", &config("lost_pods: reclaim"));
    pod.await_log("gossip.lost_pods");
}

#[test]
fn check_config_names_an_invalid_field_or_variable() {
    let folder = Folder::new();
    for (field, variable, name) in [("drop", "", "gossip.lost_pods"), ("reclaim", "drop", "QUOTUM_LOST_PODS")] {
        let path = folder.write("quotum.yaml", &config(&format!("lost_pods: {field}")));
        let (code, text) = combined_output(folder.quotum(&["check-config", &path]).env("QUOTUM_LOST_PODS", variable));
        assert!(code == 64 && text.contains(&format!("{name}: `drop` is not one of: keep, reclaim")), "{text}");
    }
}

#[test]
fn overriding_and_misspelt_variables_are_reported() {
    let folder = Folder::new();
    let text = config("lost_pods: keep, patience: 1m").replace("model: m", "model: m, api_key: os.environ/QUOTUM_KEY");
    let variables = [
        ("QUOTUM_LOST_PODS", "reclaim"),
        ("QUOTUM_PATIENCE", "60s"),
        ("QUOTUM_STATEDIR", "a"),
        ("QUOTUM_KEY", "sk-a"),
        ("QUOTUM_CALLERS", "callers.yaml"),
    ];
    let pod = Pod::start(&folder, &text, &variables);
    pod.await_log("Did you mean");
    pod.await_log("QUOTUM_CALLERS has no effect here");
    assert_eq!(pod.status()["lost_pods"], "reclaim");
    let (_, checked) = combined_output(folder.quotum(&["check-config", &folder.path("quotum.yaml")]).envs(variables));
    for output in [pod.log(), checked] {
        assert!(
            output.contains("`gossip.lost_pods: keep` has no effect, because QUOTUM_LOST_PODS=reclaim"),
            "{output}"
        );
        assert!(output.contains("Did you mean QUOTUM_STATE_DIR?"), "{output}");
        assert!(!output.contains("QUOTUM_PATIENCE") && !output.contains("QUOTUM_KEY"), "{output}");
    }
}
