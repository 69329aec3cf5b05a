//! Patterns, expiring rules and groups of models in the callers file.

use std::path::Path;

use super::*;
use crate::config::callers::Callers;

const CONFIG: &str = "deployments:
- { model: opus, aliases: [best], upstream_model: claude-opus, upstream: STUB/v1, unlimited: true }
- { model: haiku, fallbacks: [opus], upstream: STUB/v1, unlimited: true }
- { model: '*', upstream: STUB/v1, unlimited: true }";

const GROUPS: &str = "model_groups: { premium: [opus, pro-*] }";

/// Parses a file whose key, `sk-gateway`, names the user. `=N` in a rule stands for a limit of N requests.
fn file(rules: &[&str], more: &str) -> Result<Callers, String> {
    let rules = rules.iter().map(|rule| match rule.split_once('=') {
        Some((rest, amount)) => format!("{{ {rest}, limits: [{{ unit: requests, amount: {amount}, kind: year }}] }}"),
        None => format!("{{ {rule} }}"),
    });
    let key = "{ sha256: 49ffead3de7c4c5710ecb4eb59711106313384fefea479cab41aab6a4885f2fb, gateway: { user: x-user } }";
    let text = format!("callers: [{}]\nkeys:\n- {key}\n{more}", Vec::from_iter(rules).join(", "));
    crate::config::read_callers(Path::new("c"), text.as_bytes()).map_err(|error| error.to_string())
}

async fn start(rules: &[&str], more: &str) -> Bench {
    let bench = Bench::with_stub(stub().await, CONFIG, Extra { has_callers_file: true, ..Extra::default() });
    bench.proxy.callers.replace(&file(rules, more).unwrap()).unwrap();
    bench
}

async fn ask(bench: &Bench, user: &str, fields: Value) -> TestResponse {
    let mut body = hello();
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    bench.chat(body, &[("x-api-key", "sk-gateway"), ("x-user", user)]).await
}

async fn served(bench: &Bench, user: &str, model: &str, tries: usize) -> usize {
    let mut count = 0;
    for _ in 0..tries {
        count += usize::from(ask(bench, user, json!({"model": model})).await.status == 200);
    }
    count
}

#[tokio::test]
async fn raise_keeps_the_patterns_models_and_expires_with_its_usage_kept() {
    let rules = [
        "each: user =1",
        "each: user, only: lab-*, models: [haiku] =3",
        "each: user, only: [lab-a, lab-b], expires: 2999-01-01 =5",
        "each: user, only: lab-a, expires: 2020-01-01 =9",
        "each: user, only: c, blocked: true, expires: 2999-06-01",
    ];
    let bench = start(&rules, "").await;
    assert_eq!(served(&bench, "lab-a", "opus", 1).await, 0);
    for (user, tries, expected) in [("a", 9, 1), ("c", 9, 0), ("lab-c", 9, 3), ("lab-a", 9, 5), ("lab-b", 1, 1)] {
        assert_eq!(served(&bench, user, "haiku", tries).await, expected, "{user}");
    }
    let rule = || {
        let usage = bench.proxy.callers.account(vec![("user".into(), "lab-b".into())]).ok().unwrap().usage();
        (usage.rule.unwrap(), usage.rule_expires_at_unix_ms)
    };
    assert_eq!(rule(), ("callers[2]".into(), Some(32_472_144_000_000)));
    bench.proxy.callers.expire_rules("2999-01-01T00:00:00Z".parse().unwrap());
    assert_eq!(rule(), ("callers[1]".into(), None));
    assert_eq!([served(&bench, "lab-b", "haiku", 9).await, served(&bench, "c", "haiku", 1).await], [2, 0]);
    bench.proxy.callers.expire_rules(jiff::Timestamp::MAX);
    assert_eq!(served(&bench, "c", "haiku", 9).await, 1);
}

#[tokio::test]
async fn no_spelling_escapes_a_group_and_other_models_stay_usable() {
    let bench = start(&["each: [user, model_group] =1"], &format!("{GROUPS}\nmissing_label: reject")).await;
    assert_eq!(served(&bench, "a", "pro-1", 2).await, 1);
    for model in [
        "opus",
        "best",
        "claude-opus",
        "PRO-2",
        "models/pro-2",
        "maker/pro-2",
        "opus:fast",
        "opus-2025-10-06",
        "maker/opus-0613",
        "opus@20251006",
        "opus-001",
        "opus-latest",
        "opus-preview-05-06",
        "us.maker.pro-2",
        "eu.anthropic.claude-opus-20250514-v1:0",
    ] {
        let response = ask(&bench, "a", json!({"model": model})).await;
        assert!(response.status == 429 && response.text.contains("group `premium`"), "{model}: {}", response.text);
    }
    assert_eq!([served(&bench, "a", "haiku", 2).await, served(&bench, "b", "opus", 2).await], [2, 1]);
    for (model, status) in [("haiku", 200), ("opus", 403)] {
        let without_user = json!({"model": model, "messages": [{"content": "hi"}]});
        assert_eq!(bench.chat(without_user, &[("x-api-key", "sk-gateway")]).await.status, status);
    }
    for (query, used) in [("", Some(1.0)), ("?model=best", Some(1.0)), ("?model=haiku", None)] {
        let asked = request("GET", &format!("/v1/limits{query}"), &[("x-api-key", "sk-gateway"), ("x-user", "a")], "");
        assert_eq!(
            TestResponse::of(bench.send(asked).await).await.json()["callers"][0]["limits"][0]["used"].as_f64(),
            used
        );
    }
}

#[tokio::test]
async fn model_of_a_limited_group_cannot_be_named_from_outside() {
    let rules = ["each: [user, model_group], only: [[a, premium]] =9", "each: [user, model_group], mode: observe =1"];
    let bench = start(&rules, GROUPS).await;
    for mut fields in [
        json!({"tools": [{"type": "advisor_1", "model": "claude-opus"}]}),
        json!({"messages": [{"content": [{"tool": {"definition": {"type": "advisor_1", "model": "claude-opus"}}}]}]}),
        json!({"fallbacks": [{"model": "best"}]}),
        json!({"models": ["pro-1"]}),
        json!({"models": vec!["haiku"; 33]}),
    ] {
        for (user, model, status) in [("a", "haiku", 403), ("a", "opus", 200), ("b", "haiku", 200)] {
            fields["model"] = json!(model);
            assert_eq!(ask(&bench, user, fields.clone()).await.status, status, "{user}: {fields}");
        }
    }
}

#[tokio::test]
async fn label_is_missing_only_where_a_pattern_would_match_any_value() {
    let bench = start(&["each: [user, team], only: [[lab-*, '*']] =9"], "missing_label: reject").await;
    assert_eq!([served(&bench, "lab-a", "haiku", 1).await, served(&bench, "a", "haiku", 1).await], [0, 1]);
}

#[test]
fn wrong_file_names_the_place_and_the_fix() {
    let many = format!("each: user, only: {:?} =1", Vec::from_iter((0..=1_000).map(|it| format!("{it}*"))));
    let labelled = format!("- {{ sha256: {}, labels: {{ model_group: a }} }}", "a".repeat(64));
    for (rules, more, expected) in [
        (&["each: user, expires: 2999-01-01 =1"][..], "", "c:1:34: callers[0].expires: needs `only`"),
        (&["each: user, only: a, expires: soon =1"], "", "is not a date"),
        (&["each: user, only: a, expires: 2999-01-01 =1"; 2], "", "appears twice"),
        (&["each: key, only: 'ab*' =1"], "", "takes no pattern"),
        (&["each: user, only: [*] =1"], "", "Put the value in quotes"),
        (&[&many], "", "more than 1,000"),
        (&["each: model_group, blocked: true"], GROUPS, "without the label `model_group`"),
        (&["each: model_group, only: premum =1"], GROUPS, "Use one of: premium"),
        (&[], "model_groups: { a: [] }", "model_groups.a: is empty"),
        (&[], &format!("{labelled}\n{GROUPS}"), "keys[1]: `model_group` is a built-in label"),
    ] {
        let error = file(rules, more).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert!(file(&["each: model_group, blocked: true"], &labelled).is_ok());
}

#[test]
fn settings_without_effect_are_reported() {
    let config =
        parse(&CONFIG.replace("STUB", "http://a").replace("'*'", "pro-1"), "q", &|_| None, &Flags::default()).unwrap();
    for (rules, more, expected) in [
        (&["each: user, only: a* =1", "each: user, only: ab* =2"][..], "", "callers[1].limits never applies"),
        (&["each: user, only: ab* =1", "each: user, only: a* =2"], "", ""),
        (&["each: user, only: a*, expires: 2999-01-01 =1", "each: user, only: ab* =2"], "", ""),
        (&["each: user, only: a* =1", "each: user, only: ab*, blocked: true"], "", ""),
        (&["each: user, only: a* =1", "each: user, only: ab, mode: observe =2"], "", "callers[0] is not enforced"),
        (&["each: user, only: '*@corp' =1"], "", "matches only itself"),
        (&["each: user, only: a, expires: 2020-01-01 =1"], "", "callers[0] expired"),
        (&["each: model_group =1"], "model_groups: { a: [pro-*] }", ""),
        (&[], "model_groups: { a: [best] }", "`best` matches no deployment"),
        (&["each: model_group =1"], "", "Add `model_groups`"),
        (&[], "model_groups: { a: [p*], b: [haiku, pro-*] }", "`pro-*` is not in this group"),
        (&[], "model_groups: { a: [claude-*] }", "`opus` runs `claude-opus` outside"),
        (&[], GROUPS, "`haiku` has the fallback `opus`"),
    ] {
        let callers = file(rules, more).unwrap();
        let of_models = callers.model_warnings(Path::new("c"), config.deployments.iter().map(|it| &**it));
        let warnings = callers.warnings(Path::new("c")).concat() + &of_models.concat();
        assert!(warnings.contains(expected) && warnings.is_empty() == expected.is_empty(), "{rules:?}: {warnings}");
    }
}

#[tokio::test]
async fn lookup_with_too_few_labels_names_the_others() {
    let bench = start(&["each: user, only: b* =1", "each: [user, model_group] =1"], GROUPS).await;
    let problem = bench.proxy.callers.account(vec![("user".into(), "alice".into())]).err().unwrap();
    assert!(format!("{problem:?}").contains("model_group with user"), "{problem:?}");
}

#[test]
fn a_dated_name_keeps_the_group_that_lists_it() {
    let groups = file(&[], "model_groups: { a: [pro], b: [pro-2025-*, us.*], c: [maker.pro] }").unwrap().model_groups;
    let group = |model| groups.of(model, None, std::iter::empty()).map_or("", |it| it);
    let models = ["pro-2025-10-06", "us.maker.pro", "eu.maker.pro", "pro-2026-01-01", "pro-mini", "pro-2.pro"];
    assert_eq!(models.map(group), ["b", "b", "c", "a", "", ""]);
}

#[test]
fn a_dropped_limit_is_reported_with_a_line_that_restores_it() {
    const RATE: &str = "{ unit: tokens, amount: 9, window: 60s }";
    const YEARLY: &str = "{ unit: usd, amount: 900, kind: year }";
    for budget in [
        "{ unit: usd, amount: 0.5, kind: month }",
        "{ unit: usd, amount: 20, kind: day, time_zone: \"+02:00\" }",
        "{ unit: usd, amount: 20, window: 1h, kind: bucket, burst: 10 }",
        "{ unit: tokens, amount: 900, window: 1h, kind: sliding, parts: 3 }",
    ] {
        for (raise, usual, is_replaced) in [
            ("only: ab", "", true),
            ("only: '*', expires: 2999-01-01", "", true),
            ("only: ab", ", only: a*", true),
            ("only: ab, expires: 2999-01-01", ", only: ab", true),
            ("only: '*', expires: 2999-01-01", ", only: a*", true),
            ("only: '*'", ", only: ab", false),
            ("only: b", ", only: a*", false),
            ("only: ab", ", mode: observe", false),
            ("only: ab, expires: 2020-01-01", "", false),
        ] {
            let warns = |limits: &str| {
                let raise = format!("each: user, {raise}, limits: [{limits}]");
                let file = file(&[&raise, &format!("each: user{usual}, limits: [{RATE}, {budget}]")], "").unwrap();
                file.warnings(Path::new("c")).concat().contains(&format!("add {budget} to callers[0].limits"))
            };
            let is_dropped_by_rate = is_replaced && !budget.contains("usd");
            let expected = [is_dropped_by_rate, is_replaced, false];
            assert_eq!([RATE, YEARLY, budget].map(warns), expected, "{raise} beside {usual}: {budget}");
        }
    }
    let key = format!("- {{ sha256: {}, limits: [{YEARLY}] }}", "a".repeat(64));
    assert!(file(&["each: key =9"], &key).unwrap().warnings(Path::new("c")).concat().contains("keys lose a limit"));
}

#[tokio::test]
async fn a_rule_without_wait_inherits_it_but_a_key_does_not() {
    let rules = [
        "each: user, max_parallel_requests: 2, wait: 1m",
        "each: user, only: lab-*, max_parallel_requests: 3, wait: 2m",
        "each: user, only: [a, lab-a], max_parallel_requests: 4",
        "each: user, only: b, max_parallel_requests: 4, wait: 0s",
        "each: user, only: lab-*, expires: 2999-01-01, max_parallel_requests: 5",
        "each: key, max_parallel_requests: 2, wait: 3m",
    ];
    let key =
        "- { sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90, max_parallel_requests: 9 }";
    let bench = start(&rules, key).await;
    let slots = |key, user| {
        let (request, callers) =
            (request("GET", "/", &[("x-api-key", key), ("x-user", user)], ""), &bench.proxy.callers);
        let payers = callers.payers(callers.by_key(request.headers()).as_ref(), request.headers(), "haiku");
        (payers.slots[0].0.limit(), payers.slots[0].0.wait().as_secs())
    };
    assert_eq!(
        ["a", "lab-a", "b", "lab-b"].map(|user| slots("sk-gateway", user)),
        [(4, 60), (4, 120), (4, 0), (5, 120)]
    );
    assert_eq!(slots("alice", "a"), (9, 0));
    let lines = file(&rules, "").unwrap().describe_slots();
    assert!(lines[2].contains("60s (for callers that inherit it from callers[0]), 120s"), "{lines:?}");
    assert!(!lines[3].contains("queued") && lines[4].ends_with("120s (inherited from callers[1])"), "{lines:?}");
}

#[tokio::test]
async fn a_list_finds_usage_in_any_group_and_counts_the_unused_accounts() {
    let keys = String::from_iter((100..400).map(|it| format!("- {{ sha256: {it:a>64}, user: u{it} }}\n")));
    let more = format!("{keys}model_groups: {{ a: [haiku], b: [pro-*], c: [opus] }}");
    let only = "each: [user, model_group], only: [[u3*, '*'], ['*', a], [u100, a], [u100, b], [other, b]] =9";
    let per_minute = "each: [user, model_group], limits: [{ unit: requests, amount: 9, window: 60s }]";
    for (rule, accounts) in [("each: [user, model_group] =9", 900), (per_minute, 900), (only, 502)] {
        let bench = start(&[rule], &more).await;
        assert_eq!(served(&bench, "u399", "opus", 1).await, 1);
        let (listed, omitted) = bench.proxy.callers.fullest(None, false, 2).ok().unwrap();
        let names = Vec::from_iter(listed.iter().map(|it| it.name()));
        assert_eq!(
            (names, omitted),
            (vec!["model_group=c user=u399", "model_group=a user=u100"], accounts - 2),
            "{rule}"
        );
    }
}
