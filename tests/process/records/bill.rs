//! The budgets, `quotum budget`, `quotum usage` and the metrics, compared with the bill that the stub keeps.

use super::*;
use crate::harness::{Upstream, http_request, json_body, output, quotum};

const YEARLY: &str = "limits: [{ unit: usd, amount: 100, kind: year }]";

fn priced(pods: usize) -> Fleet {
    let price = "price: { input: 2, cached_input: 1, output: 10 }";
    let deployment = format!("id: d, model: m, upstream: 'STUB', retries: 0, cooldown: 0s, {price}, {YEARLY}");
    start(pods, "", &[&deployment], &format!("{{ each: team, {YEARLY} }}"))
}

fn stdout_of(arguments: &[&str]) -> String {
    output(&mut quotum(arguments)).1
}

fn get(addr: &str, path: &str, headers: &str) -> Value {
    json_body(&http_request(addr, "GET", path, headers, ""))
}

/// Returns the millionths of a dollar that were billed, and those on which all of quotum's figures agree.
fn billed_and_charged(fleet: &Fleet, records: usize) -> [u64; 2] {
    let (pod, stub) = (&fleet.pods[0], fleet.stub.addr("stub"));
    records_in(&fleet.folder, "records.jsonl", records);
    until("the stub has billed all requests", || get(stub, "/_open", "")["open"] == 0);
    let bill = get(stub, "/_bill", "");
    let [input, cached, output] =
        ["input_tokens", "cached_input_tokens", "output_tokens"].map(|it| bill[it].as_u64().unwrap());
    let json = |arguments: &[&str]| serde_json::from_str::<Value>(&stdout_of(arguments)).unwrap();
    let report = json(&["usage", &fleet.folder.path("records.jsonl"), "--json", "--wide", "--where", "team=search"]);
    let budgets = json(&["budget", "--json", "--admin", pod.addr("admin")]);
    let own = get(pod.addr("proxy"), "/v1/limits", AS_ALICE);
    let used = [&budgets["deployments"], &budgets["callers"], &own["callers"]]
        .map(|it| it[0]["limits"][0]["used"].as_f64().unwrap());
    let reported = ["cost_usd", "caller_charged_usd"].map(|it| report["total"][it].as_str().unwrap().parse().unwrap());
    let all = used.into_iter().chain(reported).chain([pod.metric("quotum_team_cost_usd_total{team=\"search\"}")]);
    let all: Vec<u64> = all.map(|dollars| (dollars * 1e6).round() as u64).collect();
    assert!(all.iter().all(|micros| *micros == all[0]), "{all:?}");
    [2 * input - cached + 10 * output, all[0]]
}

#[test]
fn every_figure_equals_the_bill_if_usage_is_reported_or_the_attempt_is_declined() {
    for (fault, errors) in [("none", 0), ("400", 1), ("429", 1), ("500", 1), ("503", 1), ("529", 1), ("overloaded", 1)]
    {
        let fleet = priced(1);
        let metrics = fleet.pods[0].metrics();
        assert!(metrics.contains("quotum_team_cost_usd_total{team=\"search\"} 0"));
        chat(&fleet.pods[0], "m", false, &format!("{AS_ALICE}x-stub-cached-tokens: 4\r\n"));
        chat(&fleet.pods[0], "m", true, &format!("{AS_ALICE}x-stub-fault: {fault}\r\n"));
        assert_eq!(billed_and_charged(&fleet, 2), [216 + 220 * (1 - errors); 2], "{fault}");
        let csv =
            |filter| stdout_of(&["usage", &fleet.folder.path("records.jsonl"), "--csv", "--wide", "--where", filter]);
        assert_eq!(csv("user=alice").rsplit(',').nth(1), Some(&*errors.to_string()), "{fault}");
        assert!(csv("user=bob").contains("\nTOTAL,0,"));
    }
}

#[test]
fn a_stream_that_ends_early_costs_at_least_the_bill() {
    for fault in ["stall", "cut", "error-event"] {
        let fleet = priced(1);
        match fault {
            "stall" => drop(stalled_stream(&fleet.pods[0], "m", AS_ALICE)),
            _ => drop(chat(
                &fleet.pods[0],
                "m",
                true,
                &format!("{AS_ALICE}x-stub-body-ms: 200\r\nx-stub-fault: {fault}\r\n"),
            )),
        }
        let [billed, charged] = billed_and_charged(&fleet, 1);
        assert!(billed > 0 && charged >= billed, "{fault}: {billed} {charged}");
    }
}

#[test]
fn a_crashed_pods_reservations_are_shown_apart() {
    let mut fleet = priced(2);
    let _open = stalled_stream(&fleet.pods[1], "m", AS_ALICE);
    let is_shown = |pod: &Pod| stdout_of(&["budget", "team=search", "--admin", pod.addr("admin")]).contains("RESERVED");
    until("the other pod shows the reservation", || is_shown(&fleet.pods[0]));
    fleet.pods.pop();
    let restarted = fleet.run(1).unwrap();
    until("the restarted pod is ready", || restarted.status()["ready"] == true);
    assert!(is_shown(&fleet.pods[0]));
}

#[test]
fn check_config_rejects_a_price_per_token() {
    for (input, is_rejected) in [("0.0000025", true), ("0.01", false), ("0", false)] {
        let fields =
            format!("model: m, upstream: 'http://h/v1', unlimited: true, price: {{ input: {input}, output: 0 }}");
        let folder = Folder::new();
        let path = folder.write("quotum.yaml", &format!("deployments: [{{ {fields} }}]"));
        let (code, _, errors) = output(&mut quotum(&["check-config", &path]));
        assert_eq!([code == 64, errors.contains("price per token")], [is_rejected; 2], "{errors}");
    }
}

#[test]
fn a_request_without_max_tokens_reserves_the_models_largest_output_or_else_an_estimate() {
    // The largest output costs $1, and `default_max_tokens` $0.10.
    let prices = r#"{"m": {"input_cost_per_token": 0, "output_cost_per_token": 1e-5, "max_output_tokens": 100000}}"#;
    for (budget, reserve, expected) in [
        (100.0, "auto", 1.0..=1.0),
        (1.0, "auto", 1.0..=1.0),
        (0.5, "auto", 0.005..=0.005),
        (0.02, "auto", 0.002..=0.002),
        (10.0, "bound", 1.0..=1.0),
    ] {
        let mut fleet = Fleet::for_budgets();
        let limits = format!("limits: [{{ unit: usd, amount: {budget}, kind: year }}]");
        let deployment =
            format!("id: m, model: m, upstream: 'STUB', default_max_tokens: 10000, reserve: {reserve}, {limits}");
        let (config, prices) = (config(&fleet, "", &[&deployment], ""), fleet.folder.write("prices.json", prices));
        fleet.folder.write("pod-0.yaml", &format!("prices_file: '{prices}'\n{config}"));
        fleet.start_pods(1);
        let (pod, body) = (&fleet.pods[0], r#"{"model": "m", "input": "a"}"#);
        until("the pod is ready", || pod.status()["ready"] == true);
        let _open =
            send(pod.addr("proxy"), "POST", "/v1/responses", &format!("{AS_ALICE}x-stub-fault: hang\r\n"), body);
        until("the request has reached the stub", || ledger(&fleet).len() == 1);
        let used = get(pod.addr("admin"), "/budgets", "")["deployments"][0]["limits"][0]["used"].as_f64().unwrap();
        assert!(expected.contains(&used), "{used} of {budget} with {reserve}");
    }
}

#[test]
fn a_native_stream_is_recorded_at_the_written_prices() {
    let price = "price: { input: 2, output: 10, reasoning: 30, flex: { input: 1, output: 5, reasoning: 5 }, \
                 long_context: { above: 1000, input: 4, output: 20, reasoning: 20 } }";
    let fleet = start(1, "", &[&format!("model: m, upstream: 'STUB', AMPLE, {price}")], "");
    // The stub spends a quarter of the output on thinking.
    let cases = [
        (10, "{}", "200 true reported 0.000320"),
        (10, r#"{"serviceTier": "flex"}"#, "200 true reported 0.000110"),
        (2_000, "{}", "200 true reported 0.008400"),
        (10, r#"{"generationConfig": {"maxOutputTokens": 999999}}"#, "400 true refused"),
    ];
    for (number, (prompt, body, expected)) in cases.into_iter().enumerate() {
        let headers = format!("x-stub-prompt-tokens: {prompt}\r\nx-stub-completion-tokens: 20\r\n");
        let path = "/v1beta/models/m:streamGenerateContent?alt=sse&key=alice-MARKER";
        http_request(fleet.pods[0].addr("proxy"), "POST", path, &headers, body);
        let record = &records_in(&fleet.folder, "records.jsonl", number + 1)[number];
        assert!(summary(record, &["status", "stream", "outcome", "cost_usd"]).starts_with(expected), "{record}");
    }
}

#[test]
fn a_background_response_that_is_still_running_is_recorded_at_shutdown() {
    let queued = |_: String| async { r#"{"id": "r", "background": true, "status": "queued", "output": []}"# };
    let upstream = Upstream::start(axum::Router::new().fallback(queued));
    let deployment =
        format!("id: m, model: m, upstream: '{}', price: {{ input: 0, output: 10 }}, {YEARLY}", upstream.url);
    let mut fleet = start(1, "", &[&deployment], "");
    let body = r#"{"model": "m", "input": "a", "background": true}"#;
    http_request(fleet.pods[0].addr("proxy"), "POST", "/v1/responses", AS_ALICE, body);
    fleet.pods[0].signal("TERM");
    assert_eq!(fleet.pods[0].wait_for_exit(), Some(0));
    assert_eq!(records_in(&fleet.folder, "records.jsonl", 1)[0]["cost_usd"], "1.280000");
}

/// Returns the latest record, once every pod's budget has counted all records.
fn agreed(fleet: &Fleet, count: usize) -> Value {
    let mut records = records_in(&fleet.folder, "records.jsonl", count);
    let sum: f64 = records.iter().map(|it| it["cost_usd"].as_str().unwrap().parse::<f64>().unwrap()).sum();
    let used = |pod: &Pod| get(pod.addr("admin"), "/budgets", "")["deployments"][0]["limits"][0]["used"].as_f64();
    until("all pods agree with the records", || fleet.pods.iter().all(|pod| (used(pod).unwrap() - sum).abs() < 1e-7));
    records.remove(count - 1)
}

#[test]
fn the_creating_pod_settles_a_background_response_wherever_it_is_polled() {
    let respond = async |uri: axum::http::Uri, headers: axum::http::HeaderMap, body: String| {
        assert_eq!(headers["authorization"], "of-provider");
        let usage = json!({"input_tokens": 1, "output_tokens": 100});
        let response = match (body.parse::<Value>(), uri.path().rsplit('/').next()) {
            (Ok(body), _) => json!({"id": body["input"], "background": true, "status": "queued"}),
            (_, Some("cancelled")) => json!({"status": "cancelled", "usage": null}),
            _ => json!({"status": "completed", "usage": usage}),
        };
        response.to_string()
    };
    let upstream = Upstream::start(axum::Router::new().fallback(respond));
    let fields = "id: m, model: m, auth: passthrough, price: { input: 0, output: 10 }";
    let fleet = start(3, "", &[&format!("{fields}, upstream: '{}', {YEARLY}", upstream.url)], "");
    let keys = "x-quotum-key: alice-MARKER\r\nauthorization: of-provider\r\n";
    let cases =
        [("responses", "polled"), ("responses", "ignored"), ("interactions", "ignored"), ("responses", "cancelled")];
    for (number, (api, id)) in cases.into_iter().enumerate() {
        let body = json!({"model": "m", "input": id, "background": true}).to_string();
        http_request(fleet.pods[0].addr("proxy"), "POST", &format!("/v1/{api}"), keys, &body);
        if id == "polled" {
            assert_eq!(get(fleet.pods[1].addr("proxy"), "/v1/responses/polled", keys)["status"], "completed");
        }
        let charge = summary(&agreed(&fleet, number + 1), &["outcome", "cost_usd"]);
        assert!(charge.starts_with(if id == "cancelled" { "cut 0." } else { "reported 0.001000" }), "{id}: {charge}");
    }
}

#[test]
fn base_model_sets_the_price_and_only_a_model_that_may_reason_pays_for_time() {
    let mut fleet = Fleet::for_budgets();
    let shared = format!("upstream: 'STUB', budget_id: all, timeouts: {{ idle: 1s }}, {YEARLY}");
    let stalls = "price: { input: 0, output: 1 }, headers: { x-stub-fault: stall }";
    let all = [("huge", "base_model: small"), ("gpt-4o", stalls), ("unknown", stalls)];
    let all = all.map(|(model, more)| format!("model: {model}, {more}, {shared}"));
    let records = format!("usage_log: '{}'", fleet.folder.path("records.jsonl"));
    let config = config(&fleet, &records, &all.each_ref().map(String::as_str), "");
    let prices = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/prices/models.json");
    (0..3).for_each(|it| {
        drop(fleet.folder.write(&format!("pod-{it}.yaml"), &format!("prices_file: '{prices}'\n{config}")))
    });
    fleet.start_pods(3);
    until("every pod is ready", || fleet.pods.iter().all(Pod::is_ready));
    for (number, (model, micros)) in
        [("huge", 30..=30), ("gpt-4o", 1..=60), ("unknown", 100..=100)].into_iter().enumerate()
    {
        chat(&fleet.pods[number], model, true, AS_ALICE);
        let cost = summary(&agreed(&fleet, number + 1), &["cost_usd"]);
        assert!(micros.contains(&cost[2..].parse::<u64>().unwrap()), "{model}: {cost}");
    }
}
