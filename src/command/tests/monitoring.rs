//! Tests that the dashboard, the alerts and the documentation use only metrics, labels and log events that exist.
//!
//! Queries are parsed just enough to extract names. `tests/alerts/run` uses promtool to test when the alerts fire.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use quotum::layer::admission::metrics::Metrics;
use quotum::ledger::{Mismatch, PeerStatus};
use quotum::telemetry::{CallerFill, Class, ClassQuota, LearnedLimit, Telemetry, Traffic};
use quotum::{Limiter, Quota};
use serde_json::Value;

use super::deploy::{deploy, documents, read};

/// Labels that Prometheus adds to every sample when it scrapes a pod.
const TARGET: [&str; 2] = ["namespace", "pod"];

/// Returns every `quotum_*` metric name in the text.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("quotum_")).map(str::to_owned).collect()
}

/// Returns `/metrics` of a pod on which every metric has a sample.
pub(crate) fn full_scrape() -> String {
    let quota = Quota::tokens(1_000).per_minute();
    let limiter = Limiter::builder().deployment("a", [quota]).max_parallel_requests("a", 4).build().unwrap();
    let _per_key = limiter.caller_slots("key", 2).unwrap();
    limiter.with_ledger(|ledger, now| ledger.handle_no_listing("no DNS".into(), "repair it".into(), now));
    let mut status = limiter.status();
    let id = status.replica;
    let mut peer = PeerStatus::new(id, "b".into(), ([10, 0, 0, 2], 7946).into());
    peer.reachable = true;
    peer.staleness = Some(Duration::from_millis(100));
    peer.skew_ms = Some(-3);
    status.peers.push(peer);
    status.limits[0].mismatches.push(Mismatch { peer: id, theirs: quota });
    status.limits[0].refused.insert("exhausted", 1);
    let telemetry = Telemetry::new();
    telemetry.reloaded("refused");
    telemetry.count_missing_label("team");
    quotum::layer::Observer::nearly_spent(&telemetry, "user", "a");
    let callers_file = telemetry.reload_states().add();
    callers_file.reject("callers.yaml", "callers.yaml is empty".into());
    telemetry.turned_away("connections");
    telemetry.dry_run().count_caller("team", "search", "tokens per day");
    telemetry.issuers().set(vec![quotum::telemetry::IssuerState::new("https://issuer.invalid")]);
    telemetry.issuers().rejected("signature");
    telemetry.set_discovery_fallback(true);
    telemetry.set_sites(vec![Default::default()]);
    telemetry.answered("a", "ok");
    for series in [telemetry.requests().route("m", "a"), telemetry.requests().team("search")] {
        series.count(200);
        series.add_tokens(Default::default());
        series.add_cost(quotum::Usd::ZERO);
        series.observe_duration(Duration::from_secs(2));
        series.observe_first_token(Duration::from_secs(1));
    }
    telemetry.refused("a", "upstream_paused");
    telemetry.set_gossip_traffic(vec![Traffic { way: "direct", ..Traffic::default() }]);
    telemetry.waited(Duration::from_millis(3));
    let class = Class { quotas: vec![ClassQuota::default()], ..Class::default() };
    telemetry.set_classes(vec![("a".into(), vec![class])]);
    let learned = LearnedLimit { unit: "tokens".into(), limit: 9, used_by_others: 3 };
    telemetry.learned([("a".into(), vec![learned])].into());
    let budget = serde_json::from_str(r#"{"name": "a", "limits": [{}]}"#).unwrap();
    telemetry.set_slots(limiter.slot_limits());
    telemetry.set_budgets(vec![budget], vec![CallerFill::default()]);
    quotum::layer::Observer::unreported(&telemetry, "none");
    quotum::layer::Observer::refused_to(&telemetry, "key", "2bd806c9");
    let paused = [("a".to_owned(), Duration::from_secs(1))].into();
    telemetry.render(&status, &paused, &[("key", 1)].into())
}

/// Returns the name and labels of every metric.
pub(crate) fn every_metric() -> BTreeMap<String, BTreeSet<String>> {
    let text = full_scrape();
    let mut metrics = BTreeMap::<String, BTreeSet<String>>::new();
    for sample in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = sample.split_at(sample.find(['{', ' ']).unwrap());
        metrics.entry(name.to_owned()).or_default().extend(labels_in(rest));
    }
    metrics
}

/// Returns the label names of a selector at the start of the text, such as `{a="x",b=~"y"}`.
fn labels_in(text: &str) -> BTreeSet<String> {
    let Some(inside) = text.strip_prefix('{').and_then(|text| text.split_once('}')) else { return BTreeSet::new() };
    let mut labels = BTreeSet::new();
    let mut left = inside.0;
    while let Some((label, rest)) = left.split_once('"') {
        labels.insert(label.trim_matches([',', ' ', '=', '~', '!']).to_owned());
        left = rest.split_once('"').unwrap().1;
    }
    labels
}

/// Returns the labels that a query groups or joins by.
fn grouped_by(query: &str) -> BTreeSet<String> {
    let clauses = [" by (", " on ("].iter().flat_map(|clause| query.split(clause).skip(1));
    clauses.flat_map(|text| text.split_once(')').unwrap().0.split(',')).map(|label| label.trim().to_owned()).collect()
}

/// Returns every dashboard and alert query, each with the legends or annotations that may refer to its labels.
fn queries() -> Vec<(String, Vec<String>)> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let dashboard: Value = serde_json::from_str(&read("chart/monitoring/dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    let mut queries: Vec<_> =
        targets.map(|target| (text(&target["expr"]), vec![text(&target["legendFormat"])])).collect();
    let rules = documents(&read("chart/monitoring/prometheusrule.yaml")).remove(0);
    for rule in rules["spec"]["groups"][0]["rules"].as_array().unwrap() {
        let notes = &rule["annotations"];
        queries.push((text(&rule["expr"]), vec![text(&notes["summary"]), text(&notes["description"])]));
    }
    queries
}

#[test]
fn dashboard_and_alerts_use_existing_labels() {
    let metrics = every_metric();
    let queries = queries();
    assert!(queries.len() > 25);
    for (query, shown) in queries {
        let grouped = grouped_by(&query);
        for name in metrics_in(&query) {
            let mut has = metrics[&name].clone();
            has.extend(TARGET.map(str::to_owned));
            let wanted = query.split(&name).skip(1).flat_map(labels_in).chain(grouped.iter().cloned());
            let missing: Vec<_> = wanted.filter(|label| !has.contains(label)).collect();
            assert_eq!(missing, Vec::<String>::new(), "{name} has {has:?}: {query}");
        }
        for text in shown {
            for label in text.split("{{").skip(1).map(|text| text.split_once("}}").unwrap().0.trim()) {
                let label = label.trim_start_matches("$labels.");
                assert!(label == "$value" || grouped.contains(label), "{text} shows {label}: {query}");
            }
        }
    }
}

#[test]
fn core_metrics_exist() {
    let metrics = every_metric();
    for name in [
        "limit",
        "used",
        "margin",
        "spendable",
        "admitted_total",
        "refused_total",
        "refunded_total",
        "uncovered_total",
        "wait_seconds_bucket",
        "staleness_seconds",
        "clock_skew_seconds",
        "peers",
        "roster_blocked",
        "rights_unreachable",
        "config_mismatch",
        "overshoot_bound",
        "frames_rejected_total",
        "estimate_error_bucket",
    ] {
        assert!(metrics.contains_key(&format!("quotum_{name}")), "{name} of {metrics:?}");
    }
}

#[test]
fn dashboard_and_alerts_use_existing_metrics() {
    let metrics: BTreeSet<_> = every_metric().into_keys().collect();
    for file in ["chart/monitoring/dashboard.json", "chart/monitoring/prometheusrule.yaml"] {
        let queried = metrics_in(&read(file));
        assert!(queried.len() > 5, "{file}");
        assert_eq!(queried.difference(&metrics).collect::<Vec<_>>(), Vec::<&String>::new(), "{file}");
    }
    let dashboard: Value = serde_json::from_str(&read("chart/monitoring/dashboard.json")).unwrap();
    let shown = metrics_in(&dashboard["panels"].to_string());
    for name in [
        "limit",
        "used",
        "margin",
        "spendable",
        "refused_total",
        "wait_seconds_bucket",
        "staleness_seconds",
        "clock_skew_seconds",
        "peers",
        "roster_blocked",
        "uncovered_total",
        "rights_unreachable",
        "config_mismatch",
        "config_refused",
        "discovery_fallback",
        "upstream_responses_total",
        "in_flight",
        "in_flight_limit",
        "in_flight_waiting",
    ] {
        assert!(shown.contains(&format!("quotum_{name}")), "{name}");
    }
}

/// Collects the log event names in the source files under `folder`: each `event = "..."` field, and the names that
/// cluster/events.rs gives to the ledger's notes.
fn events_logged(folder: &Path, events: &mut BTreeSet<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            events_logged(&path, events);
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with(file!()) {
            let source = fs::read_to_string(&path).unwrap();
            let before = if path.ends_with("cluster/events.rs") { "=> \"" } else { "event = \"" };
            let named = source.split(before).skip(1).map(|rest| rest.split('"').next().unwrap().to_owned());
            events.extend(named);
        }
    }
}

/// Returns the names of all log events.
pub(crate) fn every_event() -> BTreeSet<String> {
    let mut logged = BTreeSet::new();
    events_logged(&deploy().join("../src"), &mut logged);
    // These two are logged as reasons for being blocked, not as events of their own.
    assert!(logged.remove("not_listed") && logged.remove("roster_full"));
    logged
}

#[test]
fn metrics_page_lists_exactly_the_log_events() {
    let logged = every_event();
    let page = fs::read_to_string(deploy().join("../docs/metrics.md")).unwrap();
    let (_, table) = page.split_once("| `event` | level |").unwrap();
    let rows = table.split("\n\n").next().unwrap().lines().skip(2);
    let cells = rows.map(|row| row.split('|').nth(1).unwrap());
    let listed: BTreeSet<String> =
        cells.flat_map(|cell| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>()).collect();
    assert!(logged.len() > 20);
    assert_eq!(listed, logged);
}

#[test]
fn every_alert_has_a_runbook() {
    let guide = fs::read_to_string(deploy().join("../docs/alerts.md")).unwrap();
    let rules = documents(&read("chart/monitoring/prometheusrule.yaml")).remove(0);
    let rules = rules["spec"]["groups"][0]["rules"].as_array().unwrap();
    assert!(rules.len() >= 5);
    for rule in rules {
        let alert = rule["alert"].as_str().unwrap();
        assert!(guide.contains(&format!("### {alert}\n")), "{alert} has no section");
        assert!(rule["annotations"]["description"].as_str().unwrap().contains(&format!("docs/alerts.md, {alert}")));
    }
}
