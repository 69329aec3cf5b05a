//! The values and the precedence of `preset` in `quotum serve` and `quotum check-config`.

use serde_json::json;

use crate::harness::fleet::Fleet;
use crate::harness::{Folder, Pod, combined_output, until};

const WHOLE: &str = "preset: whole_limit";
const NEVER: &str = "preset: never_exceed";

fn native(top: &str, fields: &str) -> String {
    let limits = "limits: [{ unit: tokens, amount: 50000, window: 1s }]";
    format!("{top}\ndeployments: [{{ id: a, model: m, upstream: 'http://127.0.0.1:1/v1', {limits}, {fields} }}]")
}

fn litellm(top: &str, info: &str) -> String {
    let params = "{ model: openai/m, api_base: 'http://127.0.0.1:1/v1', api_key: k, tpm: 50000 }";
    format!("{top}\nmodel_list: [{{ model_name: m, litellm_params: {params}, model_info: {{ id: a, {info} }} }}]")
}

/// Only `reserve: bound` rejects a `max_tokens` above the limit as too large.
fn reserves_bound(pod: &Pod) -> bool {
    let body = json!({ "model": "m", "max_tokens": 60_000, "messages": [{ "role": "user", "content": "hi" }] });
    pod.post_chat("", &body.to_string()).contains("too large")
}

fn check(folder: &Folder, config: &str, variables: &[(&str, &str)]) -> String {
    let path = folder.write("quotum.yaml", config);
    combined_output(folder.quotum(&["check-config", &path]).envs(variables.iter().copied())).1
}

#[test]
fn a_fleet_gossips_with_the_presets_values_unless_a_field_is_written() {
    for (top, expected) in [
        ("", ["failover", "admit", "fair_share"]),
        ("gossip: { first_window: wait }", ["keep", "wait", "fair_share"]),
        (WHOLE, ["failover", "admit", "fair_share"]),
        (NEVER, ["keep", "wait", "closed"]),
        ("preset: whole_limit\ngossip: { lost_pods: keep }", ["keep", "admit", "fair_share"]),
        ("preset: never_exceed\ngossip: { first_window: admit }", ["keep", "admit", "closed"]),
    ] {
        let mut fleet = Fleet::without_pods("");
        for name in ["pod-0.yaml", "pod-1.yaml"] {
            fleet.folder.write(name, &native(top, ""));
        }
        fleet.start_pods(2);
        let status = fleet.pods[0].status();
        assert_eq!(json!([status["lost_pods"], status["first_window"], status["on_silence"]]), json!(expected));
        assert_eq!(fleet.pods[0].logged("first_window_ignored"), 0);
    }
}

#[test]
fn reserve_follows_its_field_then_the_variable_then_the_files() {
    for (config, variable, is_bound) in [
        (native("", ""), "", false),
        (native(NEVER, ""), "", true),
        (native(NEVER, ""), "whole_limit", false),
        (native(WHOLE, "reserve: bound"), "", true),
        (native("", "reserve: auto"), "never_exceed", false),
        (litellm(NEVER, ""), "", true),
        (litellm("quotum: { preset: never_exceed }", "quotum: { wait: 1s }"), "", true),
        (litellm(WHOLE, ""), "never_exceed", true),
        (litellm(NEVER, "quotum: { reserve: auto }"), "", false),
        (format!("{NEVER}\nlitellm_config: whole.yaml"), "", true),
    ] {
        let folder = Folder::new();
        folder.write("whole.yaml", &litellm(WHOLE, ""));
        let pod = Pod::start(&folder, &config, &[("QUOTUM_PRESET", variable)]);
        assert_eq!(reserves_bound(&pod), is_bound, "{config} with {variable:?}");
    }
}

#[test]
fn a_reload_keeps_the_running_preset() {
    for (before, after) in [(NEVER, WHOLE), (NEVER, ""), ("", NEVER)] {
        let pod = Pod::start(&Folder::new(), &native(before, ""), &[]);
        pod.reload("quotum.yaml", &native(after, "wait: 1s"));
        pod.await_log("a changed");
        pod.await_log("only after a restart: preset");
        assert_eq!(reserves_bound(&pod), before == NEVER, "from {before:?} to {after:?}");
        assert_eq!(pod.status()["preset"], before.strip_prefix("preset: ").unwrap_or("whole_limit"));
    }
}

#[test]
fn overruns_follow_the_preset_whenever_the_callers_file_omits_them() {
    let folder = Folder::new();
    let rules = "callers: [{ each: team, limits: [{ unit: tokens, amount: 9000, window: 60s }] }]";
    let callers = format!("{rules}\nkeys: [{{ sha256: '{}', team: a }}]", "ab".repeat(32));
    folder.write("callers.yaml", &callers);
    let config = native("proxy: { callers_file: callers.yaml }", "");
    assert!(check(&folder, &config, &[]).contains("(overruns: repay)"));
    let pod = Pod::start(&folder, &config, &[]);
    assert!(pod.printed_status().contains("runs with preset: whole_limit\n"));
    pod.reload("callers.yaml", &format!("overruns: prevent\n{callers}"));
    until("the field applies", || pod.status()["preset_exceptions"] == json!(["overruns: prevent"]));
    pod.reload("callers.yaml", &callers);
    until("the preset applies again", || pod.status()["preset_exceptions"].is_null());
}

#[test]
fn exceptions_are_shown_and_contradicting_variables_cause_warnings() {
    let (folder, config) =
        (Folder::new(), native("preset: whole_limit\ngossip: { lost_pods: failover }", "reserve: auto"));
    let variables =
        [("QUOTUM_PRESET", "never_exceed"), ("QUOTUM_FIRST_WINDOW", "admit"), ("QUOTUM_ON_SILENCE", "closed")];
    let checked = check(&folder, &config, &variables);
    let pod = Pod::start(&folder, &config, &variables);
    pod.await_log("ready to serve");
    for output in [checked, pod.printed_status() + &pod.log()] {
        for expected in [
            "runs with preset: never_exceed, except lost_pods: failover, first_window: admit, reserve: auto (a)\n",
            "`preset: whole_limit` has no effect, because QUOTUM_PRESET=never_exceed",
            "QUOTUM_FIRST_WINDOW=admit overrides `first_window: wait` of the preset never_exceed",
        ] {
            assert!(output.contains(expected), "{expected} in {output}");
        }
        assert!(!output.contains("QUOTUM_ON_SILENCE") && !output.contains("QUOTUM_LOST_PODS"), "{output}");
    }
}

#[test]
fn never_exceed_warns_on_a_pod_without_seeds_and_state() {
    for state_dir in ["", "state"] {
        let (folder, variables) = (Folder::new(), [("QUOTUM_STATE_DIR", state_dir)]);
        let checked = check(&folder, &native(NEVER, ""), &variables);
        let pod = Pod::start(&folder, &native(NEVER, ""), &variables);
        pod.await_log("ready to serve");
        for output in [checked, pod.log()] {
            assert_eq!(output.contains("despite preset: never_exceed"), state_dir.is_empty(), "{output}");
        }
    }
}

#[test]
fn envoys_service_takes_over_by_default() {
    let folder = Folder::new();
    let config = "rls: { listen: '127.0.0.1:0', http: '127.0.0.1:0', rules: rules }";
    let status = Pod::start(&folder, config, &[]).status();
    assert_eq!([&status["preset"], &status["lost_pods"]], ["whole_limit", "failover"]);
    assert!(status["preset_exceptions"].is_null(), "{status}");
}

#[test]
fn an_invalid_or_misplaced_preset_is_named() {
    for (config, variable, expected) in [
        (native("preset: whole-limit", ""), "", "preset: `whole-limit` is not one of: whole_limit, never_exceed"),
        (native(WHOLE, ""), "all", "QUOTUM_PRESET: `all` is not one of"),
        (native("", WHOLE), "", "It belongs at the top level"),
        (litellm("quotum: { preset: all }", ""), "", "quotum.preset: `all` is not one of"),
        (litellm("preset: [whole_limit]", ""), "", "preset: is not a string"),
    ] {
        let output = check(&Folder::new(), &config, &[("QUOTUM_PRESET", variable)]);
        assert!(output.contains(expected), "{output}");
    }
}
