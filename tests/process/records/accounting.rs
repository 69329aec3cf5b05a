//! The records add up to the upstream's own count, to the limits' charges and to the metrics.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

fn sum<'a>(records: impl IntoIterator<Item = &'a Value>, field: &str) -> u64 {
    records.into_iter().map(|record| record[field].as_u64().unwrap_or(0)).sum()
}

#[test]
fn records_of_three_pods_add_up_with_retries_fallbacks_and_broken_streams() {
    let deployments = [
        "id: a, model: m, upstream: 'STUB', price: { input: 1, output: 3 }, reserve: bound, \
         limits: [{ unit: tokens, amount: 900000, window: 100d, at_once: true }, { unit: usd, amount: 90, kind: year }]",
        "id: down, model: falls, upstream: 'STUB?fault=500', fallbacks: [m], AMPLE",
        "id: busy, model: retries, upstream: 'STUB?fault=503', retries: 1, AMPLE",
        "id: spare, model: retries, upstream: 'STUB', order: 2, weights: { output: 5, cached_input: 0 }, AMPLE",
        "id: slow, model: slow, upstream: 'STUB?fault=hang', timeouts: { first_byte: 100ms }, AMPLE",
    ];
    let rule = "{ each: team, limits: [{ unit: tokens, amount: 900000, kind: year }] }";
    let fleet = start(3, "", &deployments, rule);
    for pod in &fleet.pods {
        // This request costs no tokens.
        let headers = format!("{AS_GATEWAY}x-team: other\r\nx-stub-fault: 400\r\n");
        until("the pod has its part of the yearly limits", || chat(pod, "m", false, &headers).contains("HTTP/1.1 400"));
    }
    let cases = [
        ("m", false, "", "1 a 200 reported"),
        ("m", true, "", "1 a 200 reported"),
        ("falls", true, "", "1 down 500 failed, 2 a 200 reported"),
        ("retries", false, "x-stub-cached-tokens: 4\r\n", "1 busy 503 failed, 2 spare 200 reported"),
        ("m", true, "x-stub-fault: cut\r\nx-stub-body-ms: 100\r\n", "1 a 200 cut"),
        ("m", true, "x-stub-fault: error-event\r\n", "1 a 200 cut"),
        ("m", false, "x-stub-fault: no-usage\r\n", "1 a 200 unreported"),
        ("m", false, "x-stub-fault: gzip\r\n", "1 a 200 unreported"),
        ("m", false, "x-stub-fault: 400\r\n", "1 a 400 failed"),
        ("slow", false, "", "1 slow 504 failed"),
    ];
    let mut expected = BTreeMap::new();
    let mut traced = |attempts: &str| {
        let id = format!("{:032x}", expected.len() + 1);
        expected.insert(id.clone(), attempts.to_owned());
        format!("{AS_ALICE}x-stub-id: {id}\r\ntraceparent: 00-{id}-00f067aa0ba902b7-01\r\n")
    };
    for pod in &fleet.pods {
        for (model, stream, fault, attempts) in cases {
            chat(pod, model, stream, &(traced(attempts) + fault));
        }
        drop(stalled_stream(pod, "m", &traced("1 a 499 cut")));
    }
    abandon(&fleet, "m", &traced("1 a 499 cut"));

    let records = records(&fleet);
    for (id, attempts) in &expected {
        let own = records.iter().filter(|record| record["trace_id"] == **id);
        let own: Vec<_> = own.map(|record| summary(record, &["attempt", "deployment", "status", "outcome"])).collect();
        // A cut can overtake the response's headers.
        assert_eq!(own.join(", ").replace("a 502 failed", "a 200 cut"), *attempts, "request {id}");
    }
    let ids: BTreeSet<_> = records.iter().map(|record| record["id"].as_str().unwrap()).collect();
    assert_eq!(ids.len(), records.len());

    let ledger = ledger(&fleet);
    for record in records.iter().filter(|record| record["outcome"] == "reported") {
        let served = ledger.iter().find(|it| it["id"] == record["trace_id"] && it["status"] == 200).unwrap();
        let counted = summary(served, &["prompt_tokens", "completion_tokens", "stream"]);
        assert_eq!(summary(record, &["input_tokens", "output_tokens", "stream"]), counted);
    }
    let spare = records.iter().find(|record| record["deployment"] == "spare").unwrap();
    assert_eq!(summary(spare, &["cached_input_tokens", "charged_tokens", "caller_charged_tokens"]), "4 106 26");

    for id in ["a", "down", "busy", "spare", "slow"] {
        let charged = sum(records.iter().filter(|record| record["deployment"] == id), "charged_tokens");
        assert!(charged > 0);
        until(&format!("the limit of {id} shows the {charged} tokens of its records"), || {
            let status = fleet.pods[1].status();
            let limit = status["limits"].as_array().unwrap().iter().find(|limit| limit["limit_id"] == id).unwrap();
            limit["quotas"][0]["used"] == charged
        });
    }
    let total = |series: &str| fleet.pods.iter().map(|pod| pod.metric(series)).sum::<f64>();
    let by_callers = sum(&records, "caller_charged_tokens");
    assert_eq!(total(r#"quotum_caller_tokens_total{each="team"}"#), by_callers as f64);
    let cost: f64 = records.iter().filter_map(|record| record["cost_usd"].as_str()?.parse::<f64>().ok()).sum();
    let is_cost = |dollars: f64| cost > 0.0 && (dollars - cost).abs() < 1e-9;
    until("the budget shows the cost of the records", || {
        is_cost(fleet.pods[2].metric(r#"quotum_budget_used_dollars{budget="a",window="year"}"#))
    });
    assert!(is_cost(total(r#"quotum_team_cost_usd_total{team="search"}"#)));

    for kind in ["input", "cached_input", "output"] {
        let tokens = sum(&records, &format!("{kind}_tokens")) as f64;
        assert_eq!(total(&format!(r#"quotum_team_tokens_total{{team="search",type="{kind}"}}"#)), tokens);
    }
    for (series, count) in [
        (r#"quotum_tokens_total{model="retries",deployment="spare",type="output"}"#, 60),
        (r#"quotum_requests_total{model="falls",deployment="a",status="200"}"#, 3),
        (r#"quotum_requests_total{model="falls",deployment="down",status="500"}"#, 0),
        (r#"quotum_requests_total{model="m",deployment="a",status="499"}"#, 4),
        (r#"quotum_requests_total{model="slow",deployment="slow",status="504"}"#, 3),
        (r#"quotum_team_requests_total{team="search",status="400"}"#, 3),
        (r#"quotum_team_request_duration_seconds_count{team="search"}"#, expected.len()),
        (r#"quotum_request_duration_seconds_count{model="retries",deployment="spare"}"#, 3),
        (r#"quotum_time_to_first_token_seconds_count{model="falls",deployment="a"}"#, 3),
        (r#"quotum_time_to_first_token_seconds_count{model="retries",deployment="spare"}"#, 0),
    ] {
        assert_eq!(total(series), count as f64, "{series}");
    }
}

#[test]
fn abandoned_request_can_cost_the_deployment_only_its_prompt_but_never_the_caller() {
    let deployments =
        ["id: a, model: m, upstream: 'STUB', AMPLE", "id: b, model: own, upstream: 'STUB', abandoned: prompt, AMPLE"];
    let fleet = start(1, "", &deployments, "{ each: key, limits: [{ unit: tokens, amount: 900000, kind: year }] }");
    for (count, model) in [(1, "m"), (2, "own")] {
        abandon(&fleet, model, AS_ALICE);
        records_in(&fleet.folder, "records.jsonl", count);
    }
    let fields = ["status", "outcome", "input_tokens", "output_tokens", "charged_tokens", "caller_charged_tokens"];
    let charges: Vec<_> = records(&fleet).iter().map(|record| summary(record, &fields)).collect();
    assert_eq!(charges, ["499 cut 256 100 356 356", "499 cut 256 0 256 356"]);
    assert_eq!(
        fleet.pods[0].status()["limits"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| sum([&it["quotas"][0]], "used"))
            .sum::<u64>(),
        356 + 256
    );
}
