//! Tests for deployments and their limits, modes and window kinds.

use crate::ledger::{WindowKind, Zone};
use crate::{Margin, Portion};

use super::*;
use crate::layer::parts::Counted;

#[test]
fn upstream_with_invalid_port_or_fragment_is_rejected() {
    for wrong in ["http://127.0.0.1:99999/v1", "http://h:/v1", "http://[::1]:70000/v1", "http://h/v1#x"] {
        let message = problems(&one_deployment("").replace("http://127.0.0.1:1/v1", wrong));
        assert!(message.contains("deployments[0].upstream: "), "{wrong}: {message}");
    }
    for right in ["http://127.0.0.1/v1", "http://[::1]/v1", "https://h4/v1", "http://h:65535"] {
        assert!(read(&one_deployment("").replace("http://127.0.0.1:1/v1", right)).is_ok(), "{right}");
    }
}

#[test]
fn default_id_ignores_the_url_query() {
    let with = |query: &str| {
        let text = one_deployment("")
            .replace("    model: m\n", "")
            .replace("id: a", "model: m")
            .replace("/v1", &format!("/v1{query}"));
        read(&text).unwrap().deployments[0].id.clone()
    };
    assert_eq!(with(""), with("?api-version=5&sig=secret"));
    assert!(with("").starts_with("m-"));
}

#[test]
fn duplicate_ids_are_rejected() {
    let one = "  - { id: a, model: m, upstream: 'http://h/v1', limits: [{ unit: tokens, amount: 1, window: 1s }] }\n";
    let message = problems(&format!("deployments:\n{one}{one}"));
    assert!(
        message.contains("deployments[1].id") && message.contains("is already used by the deployment at q.yaml:2:"),
        "{message}"
    );
}

#[test]
fn out_of_range_weight_or_order_is_rejected() {
    for (wrong, least) in [("weight: -1", "0"), ("order: -1000001", "-1000000"), ("weight: 1000001", "0")] {
        let message = problems(&one_deployment(&format!("    {wrong}\n")));
        let range = format!("must lie between {least} and 1000000");
        assert!(message.contains("q.yaml:7:") && message.contains(&range), "{message}");
    }
}

#[test]
fn limits_of_zero_or_less_are_rejected() {
    for amount in ["0", "-5"] {
        let message = problems(&one_deployment("").replace("amount: 100", &format!("amount: {amount}")));
        assert!(message.contains("deployments[0].limits[0].amount") && message.contains("at least 1"), "{message}");
    }
    let message = problems(&one_deployment("").replace("window: 60s", "window: 0s"));
    assert!(message.contains("limits[0].window"), "{message}");
}

#[test]
fn duplicate_limits_are_rejected() {
    let message = problems(&one_deployment("      - { unit: tokens, amount: 5, window: 60s }\n"));
    assert!(message.contains("limits[1]") && message.contains("duplicates an earlier limit"), "{message}");
}

#[test]
fn shared_limits_must_be_identical() {
    let one = |id: &str, amount: u64| {
        format!(
            "  - {{ id: {id}, model: m, upstream: 'http://h/v1', limit_id: shared, limits: [{{ unit: tokens, amount: {amount}, window: 1s }}] }}\n"
        )
    };
    assert!(read(&format!("deployments:\n{}{}", one("a", 5), one("b", 5))).is_ok());
    let message = problems(&format!("deployments:\n{}{}", one("a", 5), one("b", 6)));
    assert!(message.contains("deployments[1].limits") && message.contains("shares the limit `shared`"), "{message}");
}

#[test]
fn shared_limits_must_have_the_same_mode() {
    let one = |id: &str, mode: &str| {
        format!(
            "  - {{ id: {id}, model: m, upstream: 'http://h/v1', limit_id: s, mode: {mode}, limits: [{{ unit: tokens, amount: 5, window: 1s }}] }}\n"
        )
    };
    let elastic = "{ elastic: { beta: 0.1 } }";
    assert!(read(&format!("deployments:\n{}{}", one("a", elastic), one("b", elastic))).is_ok());
    let message = problems(&format!("deployments:\n{}{}", one("a", elastic), one("b", "strict")));
    assert!(message.contains("deployments[1].mode: shares the limit `s` with deployment `a`"), "{message}");
    assert!(message.contains("elastic with beta 0.1"), "{message}");
}

#[test]
fn explicit_wait_also_applies_to_bursts_in_both_formats() {
    let litellm = |info: &str| {
        format!(
            "model_list: [{{ model_name: m, litellm_params: {{ model: openai/m, api_key: k, tpm: 9 }}, model_info: {{ {info} }} }}]"
        )
    };
    for (text, ms) in [
        (one_deployment(""), [5_000, 50_000]),
        (one_deployment("    wait: 20ms\n"), [20, 20]),
        (one_deployment("    wait: 1s\n    burst_wait: 1m\n"), [1_000, 60_000]),
        (one_deployment("    burst_wait: 0s\n"), [5_000, 5_000]),
        (litellm(""), [5_000, 50_000]),
        (litellm("quotum: { kind: fixed }"), [5_000, 50_000]),
        (litellm("quotum: { wait: 0.02 }"), [20, 20]),
    ] {
        let deployment = read(&text).unwrap().deployments.remove(0);
        assert_eq!([deployment.wait, deployment.burst_wait].map(|wait| wait.as_millis()), ms, "{text}");
    }
}

#[test]
fn edge_over_a_quarter_of_the_window_is_rejected() {
    let message = problems(&one_deployment("    edge: 500ms\n").replace("window: 60s", "window: 1s"));
    assert!(message.contains("deployments[0].edge") && message.contains("250ms"), "{message}");
}

#[test]
fn every_mode_is_parsed() {
    let mode = |text: &str| read(&one_deployment(&format!("    mode: {text}\n"))).unwrap().deployments[0].mode;
    assert_eq!(read(&one_deployment("")).unwrap().deployments[0].mode, Mode::Strict);
    assert_eq!(mode("strict"), Mode::Strict);
    assert_eq!(mode("observe"), Mode::Observe);
    let elastic = Mode::Elastic { beta: Portion::percent(5) };
    for text in ["{ elastic: { beta: 0.05 } }", "{elastic: {beta: 5e-2}}", "{ elastic: { beta: '0.05' } }"] {
        assert_eq!(mode(text), elastic, "{text}");
    }
    assert_eq!(mode("\n      elastic:\n        beta: 0.05"), elastic);
    assert_eq!(mode("{ sum: { margin: auto } }"), Mode::Sum { margin: Margin::Auto });
    let margin = |text: &str| mode(&format!("{{ sum: {{ margin: {text} }} }}"));
    assert_eq!(margin("10%"), Mode::Sum { margin: Margin::Fixed(Portion::percent(10)) });
    assert_eq!(margin("'0%'"), Mode::Sum { margin: Margin::Fixed(Portion::ZERO) });
    assert_eq!(margin("2.5 %"), Mode::Sum { margin: Margin::Fixed(Portion::new(0.025).unwrap()) });
}

#[test]
fn invalid_mode_is_rejected_with_an_example() {
    for (text, place, message) in [
        ("lax", "q.yaml:7:11: deployments[0].mode: `lax` is not one of: strict", "beta: 0.05"),
        ("elastic", "q.yaml:7:11: deployments[0].mode: `elastic` needs its beta", "{ elastic: { beta: 0.05 } }"),
        ("sum", "q.yaml:7:11: deployments[0].mode: `sum` needs its margin", "{ sum: { margin: auto } }"),
        ("{ sum: ten }", "deployments[0].mode.sum: `ten` is not a map of settings", "margin: auto"),
        ("{ sum: }", "deployments[0].mode.sum: this is not a map of settings", "margin: auto"),
        ("{ sum: { beta: 0.1 } }", "deployments[0].mode.sum.margin: is missing", "margin: auto"),
        ("{ sum: { margin: ten } }", "q.yaml:7:28: deployments[0].mode.sum.margin: `ten` is not a margin", "10%"),
        ("{ sum: { margin: 10 } }", "deployments[0].mode.sum.margin: `10` is not a margin", "such as 10%"),
        ("{ sum: { margin: 0.1 } }", "deployments[0].mode.sum.margin: `0.1` is not a margin", "such as 10%"),
        ("{ sum: { margin: 100% } }", "deployments[0].mode.sum.margin: `100%` is not a margin", "under 100%"),
        ("{ sum: { margin: -1% } }", "deployments[0].mode.sum.margin: `-1%` is not a margin", "from 0%"),
        ("{ lax: {} }", "deployments[0].mode: `lax` is not one of", ""),
        ("{ strict: {} }", "deployments[0].mode: `strict` has no settings", "write mode: strict"),
        (
            "{ elastic: 0.05 }",
            "q.yaml:7:22: deployments[0].mode.elastic: `0.05` is not a map of settings",
            "beta: 0.05",
        ),
        ("{ elastic: {} }", "deployments[0].mode.elastic.beta: is missing", "beta: 0.05"),
        ("{ elastic: { betta: 0.05 } }", "q.yaml:7:31: deployments[0].mode.elastic.betta: is not a setting", "beta"),
        ("{ elastic: { beta: 5 } }", "q.yaml:7:30: deployments[0].mode.elastic.beta: `5` is not", "under 1"),
        ("{ elastic: { beta: 0 } }", "deployments[0].mode.elastic.beta: `0` is not", "over 0"),
        ("{ elastic: { beta: -0.1 } }", "deployments[0].mode.elastic.beta: `-0.1` is not", "over 0"),
        ("{ elastic: { beta: .nan } }", "q.yaml:7:30: deployments[0].mode.elastic.beta: non-finite float", ""),
        ("{ elastic: { beta: 'nan' } }", "deployments[0].mode.elastic.beta: `nan` is not", "over 0"),
        ("{ elastic: { beta: 5% } }", "deployments[0].mode.elastic.beta: `5%` is not", "0.05"),
        ("{ elastic: { beta: [0.1] } }", "deployments[0].mode.elastic.beta: this is not", "0.05"),
        ("{ elastic: { beta: 0.1 }, observe: {} }", "deployments[0].mode: names several modes", "keep one"),
        ("{}", "deployments[0].mode: names no mode", "strict"),
        ("[strict]", "q.yaml:7:11: deployments[0].mode: this is not a mode", "strict"),
        ("5", "deployments[0].mode: `5` is not a mode", "strict"),
    ] {
        let problems = problems(&one_deployment(&format!("    mode: {text}\n")));
        assert!(problems.contains(place) && problems.contains(message), "{text}: {problems}");
        assert_eq!(problems.lines().filter(|line| !line.contains("is not a setting")).count(), 1, "{problems}");
    }
}

#[test]
fn sum_mode_rejects_buckets() {
    let text = one_deployment("    mode: { sum: { margin: auto } }\n")
        .replace("window: 60s", "window: 60s, kind: { bucket: { burst: 100 } }");
    let message = problems(&text);
    assert!(message.contains("deployments[0].mode: `sum` cannot be used with `bucket` limits"), "{message}");
}

#[test]
fn window_kinds_are_parsed_in_both_forms() {
    let quota = Quota::tokens(100).per_minute();
    let berlin = Zone::parse_posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("valid");
    for (written, expected) in [
        ("window: 60s, kind: fixed", quota),
        ("window: 60s, kind: sliding", quota.sliding()),
        (
            "window: 60s, kind: { sliding: { parts: 6 } }",
            quota.of_kind(WindowKind::Sliding { parts: 6 }).expect("fits"),
        ),
        ("window: 60s, kind: { bucket: { burst: 50 } }", quota.bucket(50)),
        ("window: 60s, kind: bucket, burst: 50", quota.bucket(50)),
        ("window: 60s, kind: bucket", quota.bucket(100)),
        ("window: 60s, kind: { bucket: {} }", quota.bucket(100)),
        ("kind: day", Quota::tokens(100).per_day(Zone::UTC).at_once()),
        ("window: 1d, kind: { day: { time_zone: Europe/Berlin } }, at_once: false", Quota::tokens(100).per_day(berlin)),
        ("kind: day, time_zone: Europe/Berlin, at_once: true", Quota::tokens(100).per_day(berlin).at_once()),
    ] {
        let config = read(&one_deployment("").replace("window: 60s", written)).expect(written);
        assert_eq!(config.deployments[0].quotas, [expected], "{written}");
    }
}

#[test]
fn invalid_window_kind_gives_field_and_reason() {
    for (written, field, why) in [
        ("window: 60s, kind: rolling", "limits[0].kind", "use fixed, sliding"),
        ("window: 60s, kind: { sliding: { parts: 7 } }", "limits[0].kind", "do not divide"),
        ("window: 60s, kind: { sliding: { parts: many } }", "limits[0].kind", "1 to 12"),
        ("window: 60s, kind: sliding, burst: 5", "limits[0].kind", "`burst` is not a setting of sliding windows"),
        ("window: 60s, kind: bucket, parts: 4", "limits[0].kind", "`parts` is not a setting of bucket windows"),
        ("kind: bucket", "limits[0].window", "is missing"),
        ("window: 60s, kind: bucket, burst: 0", "limits[0].kind", "at least 1"),
        ("window: 60s, kind: { bucket: { burst: 1 } }", "limits[0].kind", "3 to"),
        ("window: 60s, kind: day", "limits[0].window", "is 24h long"),
        ("kind: day, time_zone: Middle/Earth", "limits[0].kind", "Middle/Earth"),
        ("kind: { day: { time_zone: Middle/Earth } }", "limits[0].kind", "Middle/Earth"),
        ("kind: fixed", "limits[0].window", "is missing"),
    ] {
        let message = problems(&one_deployment("").replace("window: 60s", written));
        assert!(message.contains(field) && message.contains(why), "{written}: {message}");
        assert_eq!(message.lines().count(), 1, "{written}: {message}");
    }
}

#[test]
fn long_windows_are_released_at_once_only_where_pods_take_over() {
    let is_at_once = |top: &str, window: &str, flags: &Flags| {
        let text = format!("{top}\n{}", one_deployment("").replace("window: 60s", window));
        parse(&text, "q.yaml", &|_| None, flags).unwrap().deployments[0].quotas[0].is_at_once()
    };
    for (top, expected) in [
        ("", true),
        ("gossip: { lost_pods: reclaim }", true),
        ("gossip: { lost_pods: keep }", false),
        ("gossip: { first_window: wait }", false),
        ("preset: never_exceed", false),
    ] {
        assert_eq!(is_at_once(top, "window: 1h", &Flags::default()), expected, "{top}");
    }

    // The flag is part of a limit's identity, so a window without gradual release must not get it.
    for window in ["window: 60s", "window: 19m", "window: 1h, kind: sliding", "window: 1h, kind: bucket"] {
        assert!(!is_at_once("", window, &Flags::default()), "{window}");
    }

    // A reload does not change `lost_pods`.
    let running = crate::config::Running {
        preset: crate::Preset::WholeLimit,
        lost_pods: crate::ledger::LostPods::Keep,
        unstored: None,
    };
    assert!(!is_at_once("", "window: 1h", &Flags { running: Some(running), ..Flags::default() }));
}

#[test]
fn only_a_missing_provider_gets_the_hint() {
    for (provider, hints) in [("", 1), ("provider: none,", 0), ("provider: vertex,", 0)] {
        let fields =
            "model: m, upstream: 'https://api.openai.com/v1', limits: [{ unit: tokens, amount: 9, window: 1m }]";
        let config = read(&format!("deployments: [{{ {provider} {fields} }}]")).unwrap();
        let found = crate::config::model::profile::missing(config.deployments.iter().map(|it| &**it));
        assert_eq!(found.len(), hints, "{provider}");
    }
}

#[test]
fn provider_supplies_defaults() {
    let quota = |provider: &str, limit: &str| {
        let text = one_deployment(&format!("    provider: {provider}\n")).replace("window: 60s", limit);
        read(&text).unwrap().deployments[0].quotas[0].kind()
    };
    let bucket = |burst: u64| WindowKind::Bucket { burst: burst.try_into().unwrap() };
    assert_eq!(quota("none", "window: 60s"), WindowKind::Fixed);
    assert_eq!(quota("azure", "window: 60s"), WindowKind::Fixed);
    assert_eq!(quota("openai", "window: 60s"), bucket(100));
    assert_eq!(quota("openai", "window: 60s, burst: 50, kind: bucket"), bucket(50));
    assert_eq!(quota("anthropic", "window: 60s, kind: fixed"), WindowKind::Fixed);
    // This window is too short to refill gradually, so it stays fixed.
    assert_eq!(quota("openai", "window: 100ms"), WindowKind::Fixed);
    let deployment = |extra: &str| read(&one_deployment(extra)).unwrap().deployments[0].clone();
    let bedrock = deployment("    provider: bedrock\n");
    assert_eq!((bedrock.counting.counted, bedrock.counting.output), (Counted::Held, 5));
    assert_eq!(bedrock.cached_input, Some(Portion::ZERO));
    let weights = "    provider: bedrock\n    weights: { output: 1, cached_input: 1 }\n";
    let usual = deployment("");
    let own = deployment(weights);
    let counting = Counting { counted: usual.counting.counted, ..own.counting };
    let same =
        Deployment { provider: usual.provider, written_counting: usual.written_counting, counting, ..(*own).clone() };
    assert_eq!(same, *usual);
    assert!(problems(&one_deployment("    provider: acme\n")).contains("`acme` is not one of: none, openai, azure,"));
}

#[test]
fn check_config_suggests_a_provider() {
    let missing = |at: &str, extra: &str| {
        let text = one_deployment(extra).replace("http://127.0.0.1:1", at);
        let config = read(&text).unwrap();
        profile::missing(config.deployments.iter().map(|deployment| &**deployment)).concat()
    };
    let message = missing("https://api.openai.com", "");
    assert!(
        message.contains("`provider: openai`")
            && message.contains("on a to count usage as the provider does: limits without a `kind` refill"),
        "{message}"
    );
    assert!(missing("https://acme.openai.azure.com/openai", "").contains("provider: azure`"));
    assert_eq!(missing("https://bedrock-runtime.eu-west-1.amazonaws.com", ""), "");
    for silent in ["https://api.openai.com.example.invalid", "https://myapi.openai.com", "http://127.0.0.1:1"] {
        assert_eq!(missing(silent, ""), "", "{silent}");
    }
    assert_eq!(missing("https://api.anthropic.com", "    provider: anthropic\n"), "");
}

#[test]
fn inferred_counting_is_reported_and_leaves_the_window() {
    let read_at = |at: &str| read(&one_deployment("").replace("http://127.0.0.1:1", at)).unwrap();
    let report = |at: &str| profile::inferred(read_at(at).deployments.iter().map(|deployment| &**deployment)).concat();

    let bedrock = report("https://bedrock-runtime.eu-west-1.amazonaws.com");
    assert!(bedrock.contains("at a, tokens count as at bedrock") && bedrock.contains("count 5x"), "{bedrock}");
    assert_eq!(report("https://api.openai.com"), "");
    assert_eq!(read_at("https://api.anthropic.com").deployments[0].quotas[0].kind(), WindowKind::Fixed);
}

#[test]
fn invalid_classes_are_rejected() {
    let classes = |text: &str| one_deployment(&format!("    {text}\n"));
    let read_classes = read(&classes("classes: { prod: 7, default: 2 }\n    class_from: header X-Tier")).unwrap();
    let Classes { weights, from, .. } = &read_classes.deployments[0].classes;
    assert_eq!(weights[..], [("default".to_owned(), 2), ("prod".to_owned(), 7)]);
    assert_eq!(*from, ClassFrom::Header("x-tier".parse().unwrap()));
    let nine: Vec<String> = (1..=9).map(|number| format!("c{number}: 1")).collect();
    for (wrong, why) in [
        ("classes: { prod: -1 }", "q.yaml:7:22: deployments[0].classes.prod: -1 is out of range"),
        ("classes: { a: { weight: -1 } }", "classes.a.weight: -1 is out of range"),
        ("classes: { a: 50% }", "classes.a: `50%` is not a weight. Write a whole number, or a map"),
        ("classes: { a: 1.5 }", "classes.a: `1.5` is not a weight"),
        ("classes: { a: { guarantee: 5% } }", "classes.a.guarantee: unknown field. A class has `weight` and"),
        (
            "classes: { a: { guaranteed: 0.5 } }",
            "q.yaml:7:33: deployments[0].classes.a.guaranteed: `0.5` is not a share",
        ),
        ("classes: { a: { guaranteed: 101% } }", "`101%` is not a share of the limit. Write a percentage"),
        ("classes: { a: { guaranteed: nan% } }", "`nan%` is not a share"),
        (
            "classes: { a: { guaranteed: 60% }, b: { guaranteed: 40.5% } }",
            "classes: the guaranteed shares add up to 100.5%",
        ),
        ("classes: { a: 1 }\n    class_from: user", "`user` is not one of: key, header NAME"),
        (
            &format!("classes: {{ {} }}", nine.join(", ")),
            "deployments[0].classes: has too many classes: at most 8 are allowed besides `default`",
        ),
    ] {
        let message = problems(&classes(wrong));
        assert!(message.contains(why), "{message}");
    }
    let one = |id: &str, classes: &str| {
        let limit = "limits: [{ unit: tokens, amount: 1, window: 1s }]";
        format!(
            "  - {{ id: {id}, model: m, upstream: 'http://h/v1', limit_id: l, {limit}, classes: {{ {classes} }} }}\n"
        )
    };
    let message = problems(&format!("deployments:\n{}{}", one("a", "p: 1"), one("b", "p: { guaranteed: 5% }")));
    assert!(message.contains("but has different `classes`"), "{message}");
    let message = problems(&format!("deployments:\n{}{}", one("a", "p: 1"), one("b", "p: 2")));
    assert!(
        message.contains("deployments[1].limits: shares the limit `l` with deployment `a` but has different `classes`"),
        "{message}"
    );
}
