//! Tests of the output of `quotum status`.

use crate::telemetry::{CallerStatus, Mismatch};

use super::*;

#[test]
fn status_reports_duplicate_node_name() {
    let duplicate_node = vec!["ab".to_owned()];
    let lines = show(&PodStatus { node: "pod-a".into(), duplicate_node, ..PodStatus::default() });
    assert!(lines.contains("duplicate name: replica ab is also named pod-a. Give each pod a unique name."), "{lines}");
}

#[test]
fn only_a_known_kind_of_problem_explains_why_a_pod_is_not_ready() {
    let condition = |problem: Value| {
        let status = serde_json::json!({"blocked": [problem]});
        super::condition(&serde_json::from_value(status).unwrap())
    };

    assert!(condition(serde_json::json!({"kind": "clock_offset"})).contains("its clock differs"));
    assert!(condition(serde_json::json!({"kind": "unanswered_address"})).contains("waiting for the first exchange"));
    assert_eq!(condition(serde_json::json!({"kind": "of_a_later_release"})), "is not ready");
    assert_eq!(condition(serde_json::json!({"why": "this pod's clock is 9000 ms off the median"})), "is not ready");
}

#[test]
fn a_reclaimed_pod_is_shown_as_blocking_if_it_may_block_budgets() {
    let status = serde_json::json!({"reclaimed": ["a"], "blocked": [
        {"who": "a", "why": "silence", "kind": "unanswered_address"},
        {"who": "a", "why": "budgets", "kind": "no_budget_share"},
        {"who": "a", "why": "unknown kind", "kind": "of_a_later_release"},
        {"who": "a", "why": "no kind"},
    ]});
    let lines = show(&serde_json::from_value(status).unwrap());

    let blocking = Vec::from_iter(lines.lines().filter_map(|line| line.strip_prefix("blocked a: ")?.split(';').next()));
    assert_eq!(blocking, ["budgets", "unknown kind", "no kind"], "{lines}");
    assert!(lines.contains("taken over: a: silence"), "{lines}");
}

#[test]
fn a_pod_that_takes_over_is_not_said_to_lack_a_share() {
    let condition = |takes_over| super::condition(&PodStatus { ready: true, takes_over, ..PodStatus::default() });
    assert_eq!(condition(true), "is ready");
    assert_ne!(condition(false), "is ready");
}

#[test]
fn status_shows_peers_and_usage() {
    let peer = |node: &str, reachable, gone_from_unix_ms| Peer {
        replica: format!("id of {node}"),
        node: node.into(),
        addr: "10.0.0.2:7946".into(),
        reachable,
        gone_from_unix_ms,
        ..Peer::default()
    };
    let quota = QuotaStatus {
        unit: "tokens".into(),
        quota: "100000 tokens per 60s".into(),
        limit: 100_000,
        vested: 100_000,
        used: 73_999,
        remaining: 26_001,
        resets_in_ms: 12_175,
        ..QuotaStatus::default()
    };
    let status = PodStatus {
        node: "pod-a".into(),
        addr: Some("10.0.0.1:7946".into()),
        ready: true,
        has_share: true,
        peers: vec![peer("pod-b", true, None), peer("pod-c", true, Some(5)), peer("pod-d", false, None)],
        limits: vec![Limit {
            limit_id: "gpt-4o".into(),
            quotas: vec![quota],
            refused: [("exhausted".to_owned(), 12)].into(),
            mismatches: vec![Mismatch { peer: "id of pod-b".into(), theirs: "5 tokens per 60s".into() }],
            ..Limit::default()
        }],
        ..PodStatus::default()
    };
    assert_eq!(
        show(&status),
        "pod-a (10.0.0.1:7946) is ready\n\
         shares its limits with pod-b (10.0.0.2:7946)\n\
         different limits: pod-b has another limit for gpt-4o: 5 tokens per 60s.\n  \
         Give all pods the same configuration.\n\
         \n\
         gpt-4o: 12 requests rejected by this pod\n  \
         73% of 100,000 tokens used, resets in 12 s (100000 tokens per 60s): 73,999 used by all pods, 26,001 left"
    );
}

#[test]
fn status_shows_requests_in_flight() {
    let slots = serde_json::json!({
        "each": "a\nb", "limit": 4, "in_flight": 2, "waiting": 3, "fleet_in_flight": 5, "fleet_waiting": 1200,
        "uncovered": 1, "refused_total": 7
    });
    let status = serde_json::json!({
        "peers": [{}],
        "limits": [{"limit_id": "llama", "slots": slots, "quotas": [{"limit": crate::Quota::MAX_AMOUNT}]}],
        "caller_slots": [slots]
    });
    assert_eq!(
        show(&serde_json::from_value(status).unwrap()).lines().skip(2).collect::<Vec<_>>(),
        [
            "llama",
            "  5 of 4 requests in flight, 1,200 queued (this pod: 2 in flight, 3 queued); 1 on this pod may be over \
             the limit",
            "",
            r"requests in flight per a\nb (up to 4 each)",
            "  5 in flight in total, 1,200 queued; 7 rejected by this pod"
        ]
    );
}

#[test]
fn unreleased_quota_is_not_shown_as_held_by_unreachable_pods() {
    let quota = serde_json::json!({"unit": "tokens", "limit": 1_000, "vested": 300, "margin_unreachable": 800});
    let status = serde_json::json!({"peers": [{}], "limits": [{"quotas": [quota]}]});
    let lines = show(&serde_json::from_value(status).unwrap());
    assert!(lines.contains("300 released so far; 100 held by unreachable pods"), "{lines}");
}

#[test]
fn large_amounts_and_long_windows_are_readable() {
    let quota = serde_json::json!({
        "unit": "tokens", "quota": "100000000 tokens per 2592000s", "limit": 100_000_000, "vested": 83_333_333,
        "used": 1_299_999, "remaining": 98_700_001, "resets_in_ms": 576_000_000
    });
    let status = serde_json::json!({"peers": [{}], "limits": [{"quotas": [quota]}]});
    let lines = show(&serde_json::from_value(status).unwrap());
    let expected = "1% of 100M tokens used, resets in 6 days (100M tokens per 30d; 83.3M released so far): \
         1.29M used by all pods, 82M left, and 16.6M to be released";
    assert!(lines.ends_with(expected), "{lines}");
    for (quota, readable) in [
        ("100000 tokens per 86400s", "100000 tokens per day"),
        ("5000 requests in any 300s", "5000 requests in any 5m"),
        ("2500000000 tokens per 90s with a burst of 7000", "2.5B tokens per 90s with a burst of 7000"),
        ("3000 tokens per day of UTC", "3000 tokens per day of UTC"),
    ] {
        assert_eq!(readable_quota(quota), readable);
    }
}

#[test]
fn a_nearly_spent_budget_does_not_look_spent() {
    let usage = serde_json::json!({"quota": "$2000.00 per day", "unit": "usd", "limit": 2000, "used": 1999.996});
    let status = serde_json::json!({"budgets": [{"name": "openai", "deployments": ["a", "b"], "limits": [usage]}]});
    let lines = show(&serde_json::from_value(status).unwrap());
    assert!(lines.contains("budget of openai (for a, b)\n  99% of $2000.00 per day used ($1,999.99)"), "{lines}");
    assert_eq!(format_amount(1.15, "usd"), "$1.15");
}

#[test]
fn status_shows_class_usage() {
    let part = ClassQuota { unit: "tokens".into(), used: 320_000, stake: 700_000, lent_percent: 12, guaranteed: 0 };
    let prod = Class { name: "prod".into(), weight: 7, waiting: 3, refused_total: 1_204, quotas: vec![part] };
    let limit = Limit { limit_id: "gpt".into(), classes: vec![prod], ..Limit::default() };
    let lines = show(&PodStatus { limits: vec![limit], ..PodStatus::default() });
    let expected = "prod (weight 7): 320,000 tokens used (class share 700,000, 12% of it lent to other classes); 3 \
         queued, 1,204 rejected by this pod";
    assert!(lines.ends_with(expected), "{lines}");
}

#[test]
fn a_closed_limit_gets_advice() {
    let status = serde_json::json!({"closed": [{"why": "gpt rejects", "resolve": "restart"}]});
    let lines = show(&serde_json::from_value(status).unwrap());
    assert!(lines.ends_with("\nclosed: gpt rejects.\n  To open it now, restart."), "{lines}");
}

#[test]
fn an_underused_limit_gets_advice() {
    let shown = |underused_percent| {
        let limit = Limit { limit_id: "gpt".into(), underused_percent, ..Limit::default() };
        show(&PodStatus { limits: vec![limit], ..PodStatus::default() })
    };
    let advice = "\n  reservations filled the limit, but only 13% was used. Consider `reserve: learned` or a lower \
         `max_tokens`.";
    assert_eq!(shown(Some(13)), shown(None) + advice);
}

#[test]
fn per_pod_figures_are_labelled() {
    let asked = CallerUsage { requests: 10, tokens: 1_000, ..CallerUsage::default() };
    let busiest = vec![CallerStatus { who: "data".into(), asked }];
    let gone = Peer { gone_from_unix_ms: Some(5), ..Peer::default() };
    let lines = show(&PodStatus {
        peers: vec![Peer::default(), Peer::default(), gone],
        callers: vec![CallersStatus { each: "team".into(), total: asked, busiest, busiest_period_ms: 0 }],
        limits: vec![Limit { classes: vec![Class::default()], ..Limit::default() }],
        ..PodStatus::default()
    });
    for text in [
        "0 queued, 0 rejected (this pod only, 1 of 3)",
        "per team (this pod only, 1 of 3): 10 requests",
        "data: 10 requests, 1,000 tokens, 0 rejected on this pod",
    ] {
        assert!(lines.contains(text), "{lines}");
    }
}

#[test]
fn names_from_callers_and_peers_cannot_forge_lines_or_control_the_terminal() {
    let shown = |name: &str| {
        let busiest = vec![CallerStatus { who: name.into(), ..CallerStatus::default() }];
        let mismatches = vec![Mismatch { peer: name.into(), theirs: name.into() }];
        show(&PodStatus {
            addr: Some(name.into()),
            peers: vec![Peer { node: name.into(), reachable: true, ..Peer::default() }],
            limits: vec![Limit { limit_id: name.into(), mismatches, ..Limit::default() }],
            callers: vec![CallersStatus { each: name.into(), busiest, ..CallersStatus::default() }],
            ..PodStatus::default()
        })
    };
    let escaped = r"x\u{1b}[2J\nsilent  pod-b\u{202e}";
    assert_eq!(shown("x\x1b[2J\nsilent  pod-b\u{202e}"), shown("NAME").replace("NAME", escaped));
    assert_eq!(shown("NAME").matches("NAME").count(), 8);
}

#[test]
fn status_lists_busiest_callers() {
    let asked = |requests, tokens, refused| CallerUsage { requests, tokens, refused, refused_any: 0 };
    let alice = CallerStatus { who: "alice".into(), asked: asked(31, 20_000, 12) };
    let users = CallersStatus {
        each: "user".into(),
        total: asked(1_204, 90_000, 73),
        busiest: vec![alice],
        busiest_period_ms: 0,
    };
    let lines = show(&PodStatus { callers: vec![users], ..PodStatus::default() });
    assert!(
        lines.ends_with(
            "\nper user: 1,204 requests, 90,000 tokens, 73 rejected since this pod started\n  \
             alice: 31 requests, 20,000 tokens, 12 rejected since 00:00 UTC"
        ),
        "{lines}"
    );
}

#[test]
fn status_shows_what_a_dry_run_would_have_rejected() {
    let status = serde_json::json!({
        "would_refuse": [
            {"deployment": "east", "limit": "rate", "count": 20},
            {"deployment": "idle", "limit": "rate", "count": 0},
            {"each": "team", "limit": "usd per month", "count": 1, "callers": [{"who": "a\nb", "count": 1}]}
        ],
        "budgets": [{"name": "openai", "limits": [{"quota": "$5.00 per day", "limit": 5, "observed": true}]}]
    });
    let lines = show(&serde_json::from_value(status).unwrap());
    assert_eq!(
        lines.lines().skip(1).take(5).collect::<Vec<_>>(),
        [
            "dry run: 20 requests would have been rejected by the limit of east on tokens or requests",
            "  counted on this pod since it started",
            "dry run: 1 request would have been rejected by the limit of each team on dollars per month",
            r"  counted on this pod since it started; most affected: a\nb (1)",
            ""
        ]
    );
    assert!(lines.ends_with("resets in 0.0 s (dry run)"), "{lines}");
}

#[test]
fn bucket_starts_with_the_configured_amount_and_never_resets() {
    for (window_ms, used, margin_unreachable, expected) in [
        (60_000, 21_530, 0, "a minute, at most 84,840 at once. 63,310 available now, all of it in 8.0 s."),
        (86_400_000, 0, 0, "a day, at most 84,840 at once. None used."),
        (
            300_000,
            560,
            28_280,
            "per 5m, at most 84,840 at once. 56,000 available now, 28,280 held by unreachable pods.",
        ),
    ] {
        let quota = QuotaStatus {
            unit: "input_tokens".into(),
            refill: Some(100_000),
            limit: 84_840,
            remaining: 84_840 - used - margin_unreachable,
            resets_in_ms: 8_000,
            window_ms,
            used,
            margin_unreachable,
            ..QuotaStatus::default()
        };
        let mut line = String::new();
        show_quota(&quota, None, false, "", &mut line).unwrap();
        assert_eq!(line, format!("  100,000 input tokens {expected}\n"));
    }
}

#[test]
fn limit_id_is_shown_only_if_its_models_do_not_identify_it() {
    let limit = |id: &str, models: &[&str]| Limit {
        limit_id: id.into(),
        models: models.iter().map(ToString::to_string).collect(),
        ..Limit::default()
    };
    let all =
        [limit("east", &["gpt"]), limit("west", &["gpt", "mini"]), limit("c-4d03", &["claude"]), limit("own", &[])];

    let titles = all.each_ref().map(|limit| title(limit, &all));

    assert_eq!(titles, ["gpt (limit east)", "gpt, mini (limit west)", "claude", "own"]);
}

#[test]
fn problems_use_names_instead_of_ids_where_that_is_safe() {
    let peer = |replica: &str, node: &str| Peer { replica: replica.into(), node: node.into(), ..Peer::default() };
    let departed = Peer { gone_from_unix_ms: Some(5), ..peer("a0", "pod-1") };
    let status = PodStatus {
        limits: vec![Limit { limit_id: "gpt-4d036bb23135924a".into(), models: vec!["gpt".into()], ..Limit::default() }],
        peers: vec![departed, peer("a1", "pod-1"), peer("b2", "twin"), peer("c3", "twin"), peer("d4", "x; reboot")],
        ..PodStatus::default()
    };
    let text = "of gpt-4d036bb23135924a: quotum forget a1, quotum forget b2, quotum forget d4";

    let named = names::instead_of_ids(text, &status);

    assert_eq!(named, "of gpt: quotum forget pod-1, quotum forget b2, quotum forget d4");
}

fn shown(status: Value) -> Vec<String> {
    show(&serde_json::from_value(status).unwrap()).lines().skip(1).map(str::to_owned).collect()
}

#[test]
fn one_cause_gets_one_entry_and_the_worst_is_first() {
    let ids = ["a", "b", "c", "d", "e"];
    let mismatches = ["1", "2"].map(|peer| serde_json::json!({"peer": peer, "theirs": "5 tokens per 60s"}));
    let limits = ids.map(|id| {
        let excess = serde_json::json!({"quota": "9 tokens", "percent": u8::from(id == "c"), "resolve": "Bound it."});
        serde_json::json!({"limit_id": id, "mismatches": mismatches, "excess": excess})
    });
    let spent = |observed| serde_json::json!([{"quota": "$5.00 per day", "limit": 5, "used": 5, "observed": observed}]);

    let lines = shown(serde_json::json!({
        "peers": [{"replica": "1", "node": "pod-1"}, {"replica": "2", "node": "pod-2"}],
        "now_unix_ms": 600_000,
        "limits": limits,
        "hints": [{"why": "shared key", "resolve": "merge"}],
        "upstreams": ids.map(|id| serde_json::json!({"deployment": id, "outcome": "denied", "in_a_row": 2})),
        "budgets": [{"name": "real", "limits": spent(false)}, {"name": "observed", "limits": spent(true)}],
    }));

    assert_eq!(
        Vec::from_iter(lines.iter().take_while(|line| !line.is_empty())),
        [
            "budget used up: real has spent its $5.00 per day, which resets in 0.0 s.",
            "upstream of a is failing (2 in a row), last outcome denied, 10 min ago (this pod only, 1 of 3)",
            "  The same applies to b, c, d and 1 more.",
            "different limits: pod-1 and pod-2 have other limits for a, b, c and 2 more, such as 5 tokens per 60s for a.",
            "  Give all pods the same configuration.",
            "over the limit: c exceeded 9 tokens by 0 (1%) in the window from 1970-01-01 00:00:00 UTC.",
            "  Also exceeded: a, b, d and 1 more.",
            "  Bound it.",
            "hint: shared key.",
            "  Advice: merge.",
        ]
    );
}

#[test]
fn a_models_limits_are_adjacent_and_a_nearly_used_one_brings_them_to_the_top() {
    let limits = [("1", "gpt", 0), ("2", "claude", 89), ("3", "mini", 0), ("4", "gpt", 0), ("5", "mini", 90)];
    let limits = limits.map(|(id, model, used)| {
        serde_json::json!({"limit_id": id, "models": [model], "quotas": [{"limit": 100, "used": used}]})
    });

    let mut titles = shown(serde_json::json!({"limits": limits}));
    titles.retain(|line| line.starts_with(char::is_alphabetic));

    assert_eq!(titles, ["mini (limit 3)", "mini (limit 5)", "claude", "gpt (limit 1)", "gpt (limit 4)"]);
}

#[test]
fn only_a_bucket_with_a_windows_rate_shares_its_line() {
    let quotas = |refill: u64, remaining: u64| {
        let window = serde_json::json!({"unit": "tokens", "limit": 100, "vested": 100, "used": 40, "remaining": 60});
        let bucket = serde_json::json!({"unit": "tokens", "limit": 80, "refill": refill, "remaining": remaining});
        shown(serde_json::json!({"limits": [{"quotas": [bucket, window]}]})).split_off(2)
    };

    assert!(matches!(&quotas(100, 50)[..], [line] if line.ends_with("40 used, 60 left, 50 available now")));
    assert!(matches!(&quotas(100, 80)[..], [line] if line.ends_with("40 used, 60 left")));
    assert_eq!(quotas(90, 50).len(), 2);
}
