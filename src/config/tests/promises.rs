//! Tests that each sentence of `check-config` about guarantees follows its setting.

use super::*;

const TOKENS: &str = "limits: [{ unit: tokens, amount: 100000, window: 60s }]";
const BUDGET: &str = "limits: [{ unit: usd, amount: 5, kind: day }], price: { input: 1, output: 1 }";

fn config(top: &str, deployments: &[&str]) -> Config {
    let line = |(at, it)| format!("  - {{ id: d{at}, model: m, upstream: 'http://h/v1', {it} }}\n");
    let lines: String = deployments.iter().enumerate().map(line).collect();
    read(&format!("{top}\ndeployments:\n{lines}")).unwrap()
}

fn promised(config: &Config) -> String {
    crate::config::promises::describe("q.yaml", config, true).join("\n")
}

fn with_callers(mut config: Config, rule: &str) -> Config {
    config.proxy.callers = callers::parse(&format!("callers: [{{ each: team, {rule} }}]"), "c").unwrap().unwrap();
    config
}

/// Asserts that each configuration gets its own sentence, and no other's.
fn assert_distinct(cases: &[(Config, &str)]) {
    for (config, own) in cases {
        let text = promised(config);
        for (_, sentence) in cases {
            assert_eq!(text.contains(sentence), sentence == own, "{sentence}\n{text}");
        }
    }
}

#[test]
fn usage_follows_reserve_mode_and_unit() {
    let with = |setting| config("", &[&format!("{TOKENS}, {setting}")]);
    let estimated = "m is estimated, so it can exceed the limit, most of all with requests of over 2000 tokens";
    assert_distinct(&[
        (config("", &[TOKENS]), estimated),
        (with("reserve: learned"), estimated),
        (config("", &[TOKENS, &TOKENS.replace("100000", "5000")]), "over 100 tokens (2% of 5000)"),
        (with("reserve: bound"), "m is bounded"),
        (config("", &[BUDGET]), "m is bounded"),
        (config("", &[&TOKENS.replace("tokens", "requests")]), "m is counted exactly"),
        (with("reserve: bound, mode: observe"), "m is only counted"),
        (with("reserve: bound, mode: { elastic: { beta: 0.05 } }"), "the mode is not strict"),
        (with("mode: { sum: { margin: auto } }"), "the mode is not strict"),
    ]);
    assert!(!promised(&config("", &["unlimited: true"])).contains("Usage of"));
}

#[test]
fn only_the_kinds_of_limit_in_the_file_are_described() {
    let unlimited = || config("", &["unlimited: true"]);
    assert_distinct(&[
        (unlimited(), "No limit is enforced"),
        (config("", &[&format!("{TOKENS}, mode: observe")]), "No limit is enforced"),
        (config("", &[TOKENS]), "rate limit"),
        (with_callers(unlimited(), TOKENS), "rate limit"),
        (config("", &[BUDGET]), "usage of budgets"),
        (config("", &["max_parallel_requests: 3"]), "max_parallel_requests holds"),
        (with_callers(unlimited(), "max_parallel_requests: 3"), "max_parallel_requests holds"),
    ]);
}

#[test]
fn deployments_of_one_model_with_different_promises_are_named() {
    let text = promised(&config("", &[TOKENS, &format!("{TOKENS}, reserve: bound")]));
    assert!(text.contains("of d0 is estimated") && text.contains("of d1 is bounded"), "{text}");
}

#[test]
fn callers_are_bounded_only_if_every_deployment_is() {
    let bound = format!("{TOKENS}, reserve: bound");
    assert_distinct(&[
        (with_callers(config("", &[&bound, TOKENS]), TOKENS), "plus one request per pod"),
        (with_callers(config("", &[&bound]), TOKENS), "A caller stays within its enforced limits if"),
    ]);
    let dry_run = with_callers(config("", &[TOKENS]), &format!("{TOKENS}, mode: observe"));
    assert!(!promised(&dry_run).contains("A caller"));
}

#[test]
fn litellms_and_envoys_files_get_their_own_advice() {
    let litellm = "model_list: [{ model_name: m, litellm_params: { model: openai/gpt-4o, api_key: k, tpm: 9000 } }]";
    assert!(promised(&read(litellm).unwrap()).contains("under model_info.quotum"));
    assert!(promised(&read("rls: { rules: /none }").unwrap()).contains("Envoy fails open"));
    let native = promised(&config("", &[&format!("{TOKENS}, provider: openai")]));
    assert!(!native.contains("model_info") && !native.contains("Envoy"), "{native}");
}

#[test]
fn wait_is_the_longest_of_any_deployment() {
    let with = |setting| format!("{TOKENS}, {setting}");
    assert_distinct(&[
        (config("", &[TOKENS]), "up to 5 s (wait), or 50 s in a burst"),
        (config("", &[&with("wait: 250ms, burst_wait: 90s")]), "up to 0.25 s (wait), or 90 s in a burst"),
        (config("", &[TOKENS, &with("wait: 9m")]), "up to 9 min (wait)."),
        (config("", &[&with("wait: 0s")]), "rejected instead of queued"),
    ]);
}

#[test]
fn failures_follow_the_gossip_settings() {
    let with = |settings| config(&format!("gossip: {{ {settings} }}"), &[TOKENS, BUDGET]);
    assert_distinct(&[
        (with("lost_pods: keep"), "share stays unused until it returns"),
        (with("first_window: wait"), "share stays unused until it returns"),
        (with("lost_pods: reclaim, absent_for: 7m"), "over a minute follows after 7 min"),
        (with(""), "over a minute stays unused"),
    ]);
    assert_distinct(&[
        (with(""), "takes a share after 30 s"),
        (with("patience: 45s"), "takes a share after 45 s"),
        (with("on_silence: closed"), "has no share meanwhile"),
    ]);
}

#[test]
fn restart_follows_the_first_window_and_the_state_directory() {
    let (hourly, stored) = (TOKENS.replace("60s", "1h"), "node: { state_dir: /state }");
    assert_distinct(&[
        (config("", &[TOKENS]), "window of up to 60 s twice ("),
        (config("", &[TOKENS, &hourly]), "window of up to 1 h twice ("),
        (config("", &[&TOKENS.replace("60s", "60s, kind: bucket, burst: 50000")]), "or a bucket's tokens"),
        (config(stored, &[TOKENS]), "only after a reboot"),
        (config("gossip: { first_window: wait }", &[TOKENS]), "up to 60 s unused, and never spends it twice"),
    ]);
    assert_distinct(&[
        (config("", &[BUDGET]), "forgets the usage of budgets"),
        (with_callers(config("", &[TOKENS]), &hourly), "forgets the usage of budgets"),
        (config(stored, &[BUDGET]), "keeps the usage of budgets"),
    ]);
    assert!(!promised(&with_callers(config("", &[TOKENS]), TOKENS)).contains("budgets"));
}

#[test]
fn only_reclaim_with_a_budget_gets_the_warning() {
    for policy in ["keep", "failover", "reclaim"] {
        let top = format!("gossip: {{ lost_pods: {policy} }}");
        let of_caller = with_callers(config(&top, &[TOKENS]), "limits: [{ unit: usd, amount: 5, kind: day }]");
        for (config, has_budget) in
            [(config(&top, &[TOKENS]), false), (config(&top, &[BUDGET]), true), (of_caller, true)]
        {
            let text = promised(&config);
            assert_eq!(text.contains("a budget can be exceeded"), has_budget && policy == "reclaim", "{text}");
        }
    }
}

#[test]
fn each_value_of_overruns_has_its_promise() {
    let with = |overruns: &str, deployment: &str, limit| {
        let mut config = with_callers(config("", &[deployment]), limit);
        let text = format!("overruns: {overruns}\nkeys: []");
        config.proxy.callers.overruns =
            crate::config::read_callers("callers.yaml".as_ref(), text.as_bytes()).unwrap().overruns;
        config
    };
    let repaying = |deployment: &str, limit| with("repay", deployment, limit);
    assert_distinct(&[
        (with("prevent", TOKENS, TOKENS), "(overruns: prevent)"),
        (with_callers(config("", &[TOKENS]), TOKENS), "repays that from its next windows"),
        (repaying(TOKENS, TOKENS), "repays that from its next windows"),
        (repaying(&format!("{TOKENS}, reserve: bound"), TOKENS), "no effect, because every deployment"),
        (repaying(TOKENS, "limits: [{ unit: tokens, amount: 9000, window: 1h }]"), "because none limits tokens"),
    ]);
}

#[test]
fn cost_of_a_lost_pod_is_stated_for_a_day() {
    let day = ["limits: [{ unit: requests, amount: 1000, kind: day }]"];
    assert_distinct(&[
        (config("gossip: { lost_pods: keep }", &day), "takes its unspent part"),
        (config("", &day), "is taken over within seconds"),
    ]);
    assert!(!promised(&config("gossip: { lost_pods: keep }", &[TOKENS])).contains("takes its unspent part"));
}
