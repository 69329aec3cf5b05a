//! Limits in `observe` mode, with real processes: they reject nothing, and count what they would have rejected.

use std::io::Read;

use serde_json::json;

use crate::harness::fleet::Fleet;
use crate::harness::{Folder, Pod, combined_output, http_request, send, status_code, until};

/// The SHA-256 hash of `alice`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const AS_ALICE: &str = "authorization: Bearer alice\r\n";

/// A request's 20 output tokens cost one dollar.
const PRICE: &str = "price: { input: 0, output: 50000 }";

fn callers(rules: &str) -> String {
    format!("callers: [{rules}]\nkeys: [{{ sha256: {ALICE}, team: search }}]")
}

fn config(deployment: &str) -> String {
    format!(
        "proxy: {{ callers_file: callers.yaml }}\nnode: {{ state_dir: state }}\n\
         deployments: [{{ id: a, model: m, upstream: STUB, {PRICE}, {deployment} }}]"
    )
}

fn start(deployment: &str, rules: &str) -> Pod {
    Pod::with_stub(&config(deployment), &[("callers.yaml", &callers(rules))])
}

fn statuses(pod: &Pod, count: usize) -> Vec<u16> {
    (0..count).map(|_| status_code(&pod.chat(AS_ALICE))).collect()
}

fn counted(pod: &Pod, deployment: &str, each: &str, limit: &str) -> f64 {
    pod.metric(&format!(r#"quotum_would_refuse_total{{deployment="{deployment}",each="{each}",limit="{limit}"}}"#))
}

#[test]
fn deployment_counts_what_its_limits_and_budget_would_reject() {
    let limits = "{ unit: requests, amount: 2, window: 100d, at_once: true }, { unit: usd, amount: 3, kind: year }";
    let pod = &start(&format!("mode: observe, limits: [{limits}]"), "");
    assert_eq!(statuses(pod, 5), [200; 5]);
    assert_eq!([counted(pod, "a", "", "rate"), counted(pod, "a", "", "usd per year")], [3.0, 2.0]);
    assert_eq!(pod.status()["budgets"][0]["limits"][0]["used"], 5);
}

#[test]
fn observed_limits_beside_an_enforced_one_reject_nothing_and_stay_out_of_the_headers() {
    let rule = "{ each: team, limits: [{ unit: requests, amount: 5, kind: year }, \
                { unit: tokens, amount: 70, kind: year, mode: observe }, \
                { unit: usd, amount: 1, kind: year, mode: observe }] }";
    let pod = &start("unlimited: true, reserve: bound", rule);
    let first = pod.chat(AS_ALICE);
    assert!(first.contains("x-ratelimit-limit-requests: 5") && !first.contains("x-ratelimit-limit-tokens"), "{first}");
    assert_eq!(statuses(pod, 5), [200, 200, 200, 200, 429]);
    let entry = |limit: &str, count: u64| json!({"deployment": "", "each": "team", "limit": limit, "count": count, "callers": [{"who": "search", "count": count}]});
    let status = pod.status();
    let tokens = status["would_refuse"][0]["count"].as_u64().unwrap();
    assert!((3..=4).contains(&tokens), "the second request's reservation may or may not fit: {status}");
    assert_eq!(status["would_refuse"], json!([entry("tokens per year", tokens), entry("usd per year", 4)]));
    assert_eq!([&status["callers"][0]["tokens"], &status["callers"][0]["refused"]], [150, 1]);
}

#[test]
fn usage_of_a_dry_run_is_shared_by_pods_and_kept_when_the_limit_is_enforced() {
    let rule = |mode: &str| {
        callers(&format!("{{ each: team, mode: {mode}, limits: [{{ unit: requests, amount: 4, kind: year }}] }}"))
    };
    let folder = Folder::new();
    let file = folder.write("callers.yaml", &rule("observe"));
    let fleet = Fleet::start_with(&[1_000_000; 3], &format!("proxy: {{ callers_file: '{file}' }}\n"));
    assert_eq!(fleet.pods.iter().flat_map(|pod| statuses(pod, 3)).collect::<Vec<_>>(), [200; 9]);
    let total: f64 = fleet.pods.iter().map(|pod| counted(pod, "", "team", "requests per year")).sum();
    assert_eq!(total, 5.0);
    let pod = &fleet.pods[0];
    let limit = || pod.get_json("admin", "/budgets")["callers"][0]["limits"][0].clone();
    until("all usage is known", || limit()["used"] == 4);
    assert_eq!(limit()["observed"], true);
    folder.replace("callers.yaml", rule("strict"));
    pod.signal("HUP");
    until("the limit is enforced", || limit()["observed"].is_null());
    assert!(pod.chat(AS_ALICE).starts_with("HTTP/1.1 429"));
}

#[test]
fn observed_and_enforced_limits_whose_windows_coincide_count_separately() {
    let rule = "{ each: team, limits: [{ unit: requests, amount: 1000, window: 24h }, \
                { unit: requests, amount: 1000, kind: day, mode: observe }] }";
    let pod = &start("unlimited: true", rule);
    assert_eq!(statuses(pod, 3), [200; 3]);
    let limits = pod.get_json("admin", "/budgets")["callers"][0]["limits"].clone();
    // Both are lower if midnight has passed.
    assert!([0, 1].iter().all(|at| limits[at]["used"].as_u64().unwrap() <= 3), "{limits}");
}

#[test]
fn disconnect_costs_an_exceeded_budget_as_much_as_an_enforced_one() {
    let limits = |mode: &str| format!("[{{ unit: usd, amount: 1, kind: year, mode: {mode} }}]");
    let rule = |mode: &str| format!("{{ each: team, limits: {} }}", limits(mode));
    let pod = &start("unlimited: true, reserve: bound", &rule("observe"));
    let body = json!({"model": "m", "messages": [{"role": "user", "content": "a"}], "max_tokens": 200, "stream": true});
    let headers = format!("{AS_ALICE}x-stub-fault: stall\r\n");
    send(pod.addr("proxy"), "POST", "/v1/chat/completions", &headers, &body.to_string()).read_exact(&mut [0]).unwrap();
    let limit = || pod.get_json("admin", "/budgets")["callers"][0]["limits"][0].clone();
    until("the upper bound is charged", || limit()["used"] == 10);
    pod.reload("callers.yaml", &callers(&rule("strict")));
    until("the budget is enforced", || limit()["observed"].is_null());
    let rejection = pod.chat(AS_ALICE);
    assert!(rejection.contains("$10.00 used"), "{rejection}");
}

#[test]
fn short_windows_are_observed() {
    let rule = "{ each: team, mode: observe, limits: [{ unit: tokens, amount: 5, window: 60s }] }";
    let pod = &start("unlimited: true, reserve: bound", rule);
    assert_eq!(statuses(pod, 3), [200; 3]);
    assert_eq!(counted(pod, "", "team", "tokens per 1m"), 3.0);
}

#[test]
fn requests_beyond_observed_slots_are_counted() {
    let rule = "{ each: team, mode: observe, max_parallel_requests: 2 }";
    let pod = &start("mode: observe, max_parallel_requests: 1", rule);
    let body = json!({"model": "m", "messages": [{"role": "user", "content": "hello"}]}).to_string();
    let open = (1..=4).map(|count| {
        let headers = format!("{AS_ALICE}x-stub-fault: hang\r\n");
        let request = send(pod.addr("proxy"), "POST", "/v1/chat/completions", &headers, &body);
        until("the request reaches the upstream", || pod.stub().get_json("stub", "/_open")["open"] == count);
        request
    });
    let _open: Vec<_> = open.collect();
    assert_eq!([counted(pod, "a", "", "parallel_requests"), counted(pod, "", "team", "parallel_requests")], [3.0, 2.0]);
}

#[test]
fn observed_budget_admits_a_request_without_a_price() {
    let budget = "limits: [{ unit: usd, amount: 3, kind: year }]";
    let rule = format!("{{ each: team, mode: observe, {budget} }}");
    let pod = &start(&format!("mode: observe, {budget}"), &rule);
    let body = r#"{"model": "m", "input": "hello"}"#;
    let response = http_request(pod.addr("proxy"), "POST", "/v1/moderations", AS_ALICE, body);
    assert!(!response.contains("model_not_priced"), "{response}");
    assert_eq!([counted(pod, "a", "", "usd, no price"), counted(pod, "", "team", "usd, no price")], [1.0, 1.0]);
}

#[test]
fn switch_observes_every_limit_but_still_authenticates() {
    let limits =
        "limits: [{ unit: requests, amount: 2, window: 100d, at_once: true }, { unit: usd, amount: 3, kind: year }]";
    let file = callers(&format!("{{ each: team, max_parallel_requests: 1, {limits} }}").replace(", at_once: true", ""));
    let variables = [("QUOTUM_DRY_RUN", "True"), ("QUOTUM_PRESET", "whole_limit")];
    let pod = &Pod::with_stub_and_variables(&config(limits), &[("callers.yaml", &file)], &variables);

    assert_eq!(statuses(pod, 5), [200; 5]);
    assert_eq!(status_code(&pod.chat("authorization: Bearer mallory\r\n")), 401);
    // The team's limit would have rejected the requests before they reached the deployment's.
    assert_eq!([counted(pod, "a", "", "rate"), counted(pod, "a", "", "usd per year")], [0.0, 2.0]);
    assert_eq!([counted(pod, "", "team", "requests per 100d"), counted(pod, "", "team", "usd per year")], [3.0, 2.0]);

    assert_eq!(status_code(&pod.chat(&format!("{AS_ALICE}x-stub-fault: 429\r\n"))), 429);
    assert_eq!(statuses(pod, 1), [200], "a provider's 429 must not pause the deployment");

    assert_eq!(pod.metric("quotum_dry_run"), 1.0);
    assert!(pod.printed_status().lines().nth(1).unwrap().starts_with("DRY RUN: QUOTUM_DRY_RUN is set"));
    assert_eq!(pod.logged("This is a dry run"), 1);
    assert_eq!(pod.status()["caller_slots"][0]["observed"], true);

    pod.reload("quotum.yaml", &config(&limits.replace("amount: 2", "amount: 1")));
    until("the reload", || pod.metric(r#"quotum_config_reloads_total{result="changed"}"#) > 0.0);
    assert_eq!(statuses(pod, 2), [200; 2]);
}

#[test]
fn switch_admits_a_request_that_names_a_model_of_a_limited_group() {
    let rule = "{ each: [team, model_group], limits: [{ unit: requests, amount: 100, window: 60s }] }";
    let file = format!("model_groups: {{ top: [premium] }}\n{}", callers(rule));
    let config = "proxy: { callers_file: callers.yaml }\ndeployments: [\
                  { model: m, upstream: STUB, unlimited: true }, { model: premium, upstream: STUB, unlimited: true }]";
    let tools = json!([{"type": "advisor_20260301", "name": "advisor", "model": "premium"}]);
    let body = json!({"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "hi"}], "tools": tools});

    for (is_dry_run, expected) in [("true", 200), ("false", 403)] {
        let pod = Pod::with_stub_and_variables(config, &[("callers.yaml", &file)], &[("QUOTUM_DRY_RUN", is_dry_run)]);
        let response = http_request(pod.addr("proxy"), "POST", "/v1/messages", AS_ALICE, &body.to_string());
        assert_eq!(status_code(&response), expected, "{response}");
    }
}

#[test]
fn check_config_reports_the_switch_and_the_preset() {
    let folder = Folder::new();
    folder.write("callers.yaml", &callers(""));
    folder.write("quotum.yaml", &config("unlimited: true").replace("STUB", "http://127.0.0.1:1/v1"));

    for (variable, value, code, expected) in [
        ("QUOTUM_DRY_RUN", "1", 0, "This is a dry run"),
        ("QUOTUM_DRY_RUN", "maybe", 1, "QUOTUM_DRY_RUN: `maybe` is not a boolean"),
        ("QUOTUM_DRY_RUN", "false", 0, "runs with preset: whole_limit"),
        ("QUOTUM_PRESET", "never_exceed", 0, "runs with preset: never_exceed"),
    ] {
        let (found, output) = combined_output(folder.quotum(&["check-config", "quotum.yaml"]).env(variable, value));
        assert!(found.min(1) == code && output.contains(expected), "{output}");
    }
}

#[test]
fn check_config_shows_a_dry_run_and_rejects_a_misplaced_mode() {
    let folder = Folder::new();
    let check = |deployment: &str, callers: &str| {
        folder.write("callers.yaml", callers);
        folder.write("quotum.yaml", &config(deployment).replace("STUB", "http://127.0.0.1:1/v1"));
        combined_output(&mut folder.quotum(&["check-config", "quotum.yaml"]))
    };
    let (unlimited, limit) = ("unlimited: true", "unit: tokens, amount: 5, window: 60s");
    let rule = |mode: &str| callers(&format!("{{ each: team, mode: {mode}, limits: [{{ {limit} }}] }}"));
    let limits = format!("each: team, limits: [{{ {limit} }}]");
    let replaced = format!("{{ {limits} }}, {{ {limits}, only: search, mode: observe }}");
    for (deployment, callers, is_valid, expected) in [
        (unlimited, rule("Observe"), true, "each team: not enforced (mode: observe): 5 tokens per"),
        (
            unlimited,
            callers(&replaced),
            true,
            "callers[0] is not enforced for some callers, because a rule with `only`",
        ),
        (unlimited, rule("elastic"), false, "callers[0].mode: is not a mode of per-caller limits"),
        (unlimited, format!("keys: [{{ sha256: {ALICE}, mode: observe }}]"), false, "keys[0].mode: has no effect"),
        (
            &format!("limits: [{{ {limit}, mode: observe }}]"),
            callers(""),
            false,
            "limits[0].mode: applies to all limits",
        ),
    ] {
        let (code, output) = check(deployment, &callers);
        assert!((code == 0) == is_valid && output.contains(expected), "{output}");
    }
}
