//! What budgets are charged for other models' work and for background responses, and small budgets.

use axum::routing::{get, post};

use super::budgets::{AS_ALICE, OUTPUT_ONLY, assert_spent, budget, deployment, serving};
use super::*;

/// Serves the model `m` from an upstream that returns the `x-reply` header. `small` costs $1 per million tokens of
/// either kind, `large` $10 and `huge` $100.
async fn echoing(fields: &str) -> Bench {
    let reply = async |headers: axum::http::HeaderMap| {
        let reply = headers.get("x-reply").map_or("{}", |it| it.to_str().unwrap()).to_owned();
        let content_type = if reply.starts_with("data") { "text/event-stream" } else { "application/json" };
        ([("content-type", content_type)], reply + "\n\n")
    };
    let base = upstream(Router::new().route("/v1/{*path}", post(reply).merge(get(reply)))).await;
    let prices = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/prices/models.json");
    let deployment = deployment("a", "m", &format!("{fields}, {}", budget(100.0))).replace("STUB", &base);
    let bench = Bench::of(&format!("prices_file: '{prices}'\ndeployments:\n{deployment}")).await;
    bench.give_users(&budget(100.0));
    bench
}

fn with(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

#[tokio::test]
async fn a_response_is_priced_by_what_it_reports() {
    let (small, router) = ("upstream_model: small", "upstream_model: model-router");
    let (own, free) = ("price: { input: 2, output: 2 }", "price: { input: 0, output: 0 }");
    let step = |kind, model, output| json!({"type": kind, "model": model, "input_tokens": 7, "output_tokens": output});
    let advisor = json!({"tools": [{"type": "advisor_20260301", "model": "large", "name": "x".repeat(20_000)}]});
    let advised = |model| json!({"iterations": [step("message", "small", 3), step("advisor_message", model, 3)]});
    let fell = |output| json!({"iterations": [step("message", "small", output), step("fallback_message", "large", 3)]});
    let none = || json!({});
    for (fields, asked, model, usage, micros) in [
        (small, none(), "large-2026-01-01", none(), 100),
        (small, none(), "unknown", none(), 10),
        (own, none(), "large", json!({"cost": 5}), 20),
        (free, none(), "large", none(), 0),
        (router, none(), "large", none(), 7 + 100),
        (router, none(), "unknown", none(), 7 + 1_000),
        (small, advisor.clone(), "small", advised("large"), 10 + 100),
        (small, advisor.clone(), "small", advised("unknown"), 10 + 1_000),
        (free, advisor, "small", advised("large"), 100),
        (own, json!({"fallbacks": "default"}), "large", fell(3), 20 + 100),
        (own, json!({"fallbacks": [{"model": "large"}]}), "large", fell(0), 100),
        (own, json!({"models": ["large"]}), "large", none(), 100),
        (small, none(), "small", json!({"cost": 0.045}), 45_000),
        (small, none(), "small", json!({"cost": 0}), 10),
        (small, none(), "small", json!({"total_tokens": 50}), 50),
        (small, none(), "small", json!({"extra_properties": {"google": {"traffic_type": "ON_DEMAND_PRIORITY"}}}), 17),
        (
            small,
            none(),
            "small",
            json!({"input_tokens_details": {"cache_write_tokens_details": {"ttl_12h_tokens": 7}}}),
            24,
        ),
    ] {
        let bench = echoing(fields).await;
        let reply = json!({"model": model, "usage": with(json!({"input_tokens": 7, "output_tokens": 3}), usage)});
        bench.chat(with(hello(), asked), &[AS_ALICE, ("x-reply", &reply.to_string())]).await;
        assert_eq!([bench.spent("a"), bench.spent_by_alice().await], [micros; 2], "{fields}: {reply}");
    }
}

#[tokio::test]
async fn another_model_needs_a_price_and_costs_its_bound_without_final_usage() {
    let bench = echoing("upstream_model: small").await;
    let headers = [AS_ALICE, ("x-reply", r#"data: {"choices":[{"delta":{"content":"a"}}]}"#)];
    let rejection = bench.chat(with(streaming(), json!({"models": ["unknown"]})), &headers).await;
    assert_eq!(rejection.error()["code"], "model_not_priced");
    bench.chat(with(streaming(), json!({"models": ["large"]})), &headers).await;
    assert_eq!(bench.spent_by_alice().await, (PROMPT_WITHOUT_FLOOR + 100) * 11);
}

#[tokio::test]
async fn a_background_response_costs_its_bound_until_a_poll_within_an_hour_settles_it() {
    let bench = echoing(OUTPUT_ONLY).await;
    let send = async |method, path: &str, reply: String| {
        let body = json!({"model": "m", "input": "a", "background": true}).to_string();
        TestResponse::of(bench.send(request(method, path, &[AS_ALICE, ("x-reply", &reply)], body)).await).await;
        assert_eq!(bench.spent("a"), bench.spent_by_alice().await);
        bench.spent("a")
    };
    let create = |id| send("POST", "/v1/responses", json!({"id": id, "background": true, "output": []}).to_string());
    let polled = |status| json!({"status": status, "usage": {"input_tokens": 1, "output_tokens": 30}});
    assert_eq!(create("r1").await, 1_280_000);
    assert_eq!(send("GET", "/v1/responses/r1", polled("in_progress").to_string()).await, 1_280_000);
    assert_eq!(send("GET", "/v1/responses/r1", polled("completed").to_string()).await, 300);
    assert_eq!(send("GET", "/v1/responses/r1", polled("completed").to_string()).await, 300);
    create("r2").await;
    let event = json!({"type": "response.completed", "response": polled("completed")});
    assert_eq!(send("GET", "/v1/responses/r2?stream=true", format!("data: {event}")).await, 600);
    create("r3").await;
    tokio::time::pause();
    tokio::time::sleep(std::time::Duration::from_secs(3_601)).await;
    tokio::time::resume();
    assert_eq!(send("GET", "/v1/responses/r3", polled("completed").to_string()).await, 1_280_600);
    create("r4").await;
    for _ in 0..2 {
        tokio::time::pause();
        tokio::time::advance(std::time::Duration::from_secs(3_000)).await;
        tokio::time::resume();
        send("GET", "/v1/responses/r4", polled("queued").to_string()).await;
    }
    assert_eq!(send("GET", "/v1/responses/r4", polled("completed").to_string()).await, 1_280_900);
}

#[tokio::test]
async fn one_request_at_a_time_may_reserve_an_estimate_in_a_callers_budget() {
    let (large, headers) = (with(streaming(), json!({"max_tokens": 64_000})), [AS_ALICE, super::budgets::ALL_OUTPUT]);
    let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, unlimited: true"))]).await;
    bench.give_users(&budget(0.02));
    let open = bench.send(chat(large.clone(), &headers)).await;
    let behind = bench.chat(large.clone(), &headers).await;
    assert_eq!((behind.status.as_u16(), behind.header("retry-after")), (429, Some("1")));
    let own = TestResponse::of(bench.send(request("GET", "/v1/limits", &[AS_ALICE], "")).await).await.json();
    assert_eq!(own["callers"][0]["limits"][0]["reserved"], 0.002, "{own}");
    assert!(bench.metrics().await.contains("quotum_caller_budget_warnings_total{each=\"user\"} 0"));
    TestResponse::of(open).await;
    assert_spent(&bench.drain(large.clone(), &headers).await.1, "each=user");
    assert_eq!(bench.spent_by_alice().await, 19_000);
    assert!(bench.metrics().await.contains("quotum_caller_budget_warnings_total{each=\"user\"} 1"));

    for (fields, of_user) in
        [(budget(0.02) + ", reserve: bound", 100.0), ("unlimited: true, reserve: bound".into(), 0.02)]
    {
        let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, {fields}"))]).await;
        bench.give_users(&budget(of_user));
        assert_eq!(bench.drain(large.clone(), &headers).await.0, 0, "{fields}");
    }
}

#[tokio::test]
async fn searches_images_and_regions_cost_what_the_file_says() {
    let (per_prompt, per_query) = ("base_model: searcher", "base_model: per-query");
    let call = |action| json!({"type": "web_search_call", "action": {"type": action}});
    let calls = json!({"output": [call("search"), call("open_page"), call("search")]});
    let grounded = json!({"candidates": [{"groundingMetadata": {"webSearchQueries": ["a", "b", "a", ""]}}]});
    let usage = |more| json!({"usage": with(json!({"input_tokens": 7, "output_tokens": 3}), more)});
    let london = "base_model: small, provider: bedrock, auth: { aws: { region: eu-west-2, access_key_id: a, secret_access_key: b } }";
    for (fields, path, reply, micros) in [
        (per_prompt, "/responses", calls, 4_010),
        (per_prompt, "/messages", usage(json!({"server_tool_use": {"web_search_requests": 3}})), 6_010),
        (per_prompt, "/responses", grounded.clone(), 2_010),
        (per_query, "/responses", grounded, 2_010),
        (
            per_query,
            "/interactions",
            usage(json!({"grounding_tool_count": [{"type": "google_search", "count": 4}]})),
            4_010,
        ),
        (per_query, "/responses", json!({}), 10),
        ("base_model: painter", "/images/generations", json!({}), 97),
        ("base_model: painter", "/responses", usage(json!({"output_tokens_details": {"image_tokens": 2}})), 68),
        (london, "/messages", json!({"model": "large"}), 20),
    ] {
        let (bench, reply) = (echoing(fields).await, with(usage(json!({})), reply).to_string());
        let body =
            with(hello(), json!({"input": "a", "tools": [{"type": "web_search", "search_context_size": "high"}]}));
        let sent = request("POST", &format!("/v1{path}"), &[AS_ALICE, ("x-reply", &reply)], body.to_string());
        let response = TestResponse::of(bench.send(sent).await).await;
        assert_eq!(bench.spent("a"), micros, "{fields} {path}: {}", response.text);
    }
}

#[tokio::test]
async fn a_stream_without_usage_pays_for_the_searches_that_it_showed() {
    let (bench, event) = (
        echoing("base_model: searcher").await,
        r#"data: {"type":"response.output_item.done","item":{"type":"web_search_call"}}"#,
    );
    let body = json!({"model": "m", "input": "a", "max_output_tokens": 1, "tools": [{"type": "web_search"}]});
    TestResponse::of(bench.send(request("POST", "/v1/responses", &[("x-reply", event)], body.to_string())).await).await;
    // A search costs 1,000 millionths of a dollar, and each of the 4,096 tokens that are assumed for its results one.
    assert_eq!((bench.spent("a") - 4_096) / 1_000, 1);
}

impl Bench {
    /// Sends a request to an [`echoing`] upstream. Returns the status, and the sum that both budgets were charged.
    async fn billed(&self, path: &str, asked: Value, reply: &str) -> (u16, u64) {
        let body = with(json!({"model": "m", "input": "a", "max_output_tokens": 10}), asked).to_string();
        let sent = request("POST", &format!("/v1{path}"), &[AS_ALICE, ("x-reply", reply)], body);
        let response = TestResponse::of(self.send(sent).await).await;
        assert_eq!(self.spent("a"), self.spent_by_alice().await);
        (response.status.as_u16(), self.spent("a"))
    }
}

/// Returns a response that has used 7 input tokens and 3 output tokens.
fn ten_tokens(more: Value) -> Value {
    with(json!({"usage": {"input_tokens": 7, "output_tokens": 3}}), more)
}

fn image_tool(model: Option<&str>) -> Value {
    json!({"tools": [{"type": "image_generation", "model": model}]})
}

#[tokio::test]
async fn tokens_beside_the_usage_are_billed_once_at_their_models_price() {
    let (small, free) = ("upstream_model: small", "price: { input: 0, output: 0 }");
    let tokens = || json!({"input_tokens": 5, "output_tokens": 100});
    let used = |name: &str, more| json!({"tool_usage": {name: with(tokens(), more), "idle": {"input_tokens": 0}}});
    let usage = |more| json!({"usage": with(json!({"input_tokens": 7, "output_tokens": 3}), more)});
    let step = |more| usage(json!({"iterations": [with(tokens(), more)]}));
    let (none, image) = (|| json!({}), || used("image_gen", json!({})));
    let long = json!({"type": "function", "name": "f", "description": "x".repeat(20_000)});
    let composer = json!({"tools": [long, {"type": "music_generation", "model": "large"}]});
    let partly_text = json!({"output_tokens_details": {"image_tokens": 10}});
    let search = json!({"type": "web_search_call"});
    let searched = json!({"output": [search], "tool_usage": {"web_search": {"num_requests": 2}}});

    for (fields, asked, reply, micros) in [
        (small, image_tool(Some("sketcher")), image(), 10 + 2_005),
        (small, image_tool(Some("painter")), used("image_gen", partly_text), 10 + 395),
        (small, image_tool(None), with(image(), image_tool(Some("sketcher"))), 10 + 2_005),
        // An unknown image model costs as much as `painter`, and any other as much as `huge`.
        (small, image_tool(None), image(), 10 + 3_005),
        (small, image_tool(Some("unknown")), image(), 10 + 3_005),
        (small, none(), used("music_gen", none()), 10 + 10_500),
        (small, composer, used("music_gen", none()), 10 + 1_050),
        (small, none(), used("music_gen", json!({"model": "large"})), 10 + 1_050),
        (small, none(), step(json!({"type": "critic_message", "model": "large"})), 10 + 1_050),
        (small, none(), step(json!({"type": "critic_message"})), 10 + 10_500),
        (free, image_tool(Some("sketcher")), image(), 2_005),
        (free, image_tool(None), image(), 0),
        // Nothing is billed twice.
        (small, image_tool(None), json!({"tool_usage": {"image_gen": {"output_tokens": 0}}}), 10),
        (small, image_tool(None), used("image_gen", json!({"output_tokens": -1})), 10),
        (small, image_tool(None), with(image(), usage(json!({"cost": 0.01}))), 10_000),
        (small, none(), usage(json!({"by_phase": tokens(), "planning_tokens": 2})), 10),
        (small, none(), step(json!({"type": "message"})), 10),
        (small, none(), step(json!({"type": "compaction"})), 10 + 105),
        ("base_model: searcher", json!({"tools": [{"type": "web_search"}]}), searched, 10 + 2_000),
    ] {
        let reply = ten_tokens(reply);
        let event = format!("data: {}", json!({"type": "response.completed", "response": reply}));
        let bench = echoing(fields).await;
        assert_eq!(bench.billed("/responses", asked.clone(), &reply.to_string()).await, (200, micros), "{reply}");
        assert_eq!(bench.billed("/responses", asked, &event).await, (200, 2 * micros), "{event}");
    }
}

#[tokio::test]
async fn an_image_is_assumed_until_its_usage_is_reported() {
    const ONE_IMAGE: u64 = 8_192 * 20;
    let asked = || image_tool(Some("sketcher"));

    let shown = json!({"type": "response.image_generation_call.partial_image", "output_index": 0});
    let text = json!({"type": "response.output_text.delta", "delta": "image_generation_call"});
    for (event, images) in [(shown, 1), (text, 0)] {
        let bench = echoing("upstream_model: small").await;
        let (_, micros) = bench.billed("/responses", asked(), &format!("data: {event}")).await;
        assert_eq!(micros / ONE_IMAGE, images, "{event}");
    }

    let bench = echoing("upstream_model: small").await;
    let created = json!({"id": "r", "background": true, "output": []}).to_string();
    let (_, micros) = bench.billed("/responses", with(asked(), json!({"background": true})), &created).await;
    assert_eq!(micros / ONE_IMAGE, 1);

    let ended = ten_tokens(json!({"status": "completed", "tool_usage": {"image_gen": {"output_tokens": 100}}}));
    let poll = request("GET", "/v1/responses/r", &[AS_ALICE, ("x-reply", &ended.to_string())], "");
    TestResponse::of(bench.send(poll).await).await;
    assert_eq!(bench.spent_by_alice().await, 10 + 2_000);
}

#[tokio::test]
async fn an_image_is_reserved_as_far_as_it_fits() {
    let body = with(json!({"model": "m", "input": "a", "max_output_tokens": 10}), image_tool(Some("sketcher")));
    let event = r#"data: {"type":"response.created"}"#;
    for (dollars, reserved) in [(1.0, 163_840..200_000), (0.1, 80_000..100_001)] {
        let bench = echoing("upstream_model: small, reserve: bound").await;
        bench.give_users(&budget(dollars));
        let open =
            bench.send(request("POST", "/v1/responses", &[AS_ALICE, ("x-reply", event)], body.to_string())).await;
        assert_eq!(open.status(), 200);
        assert!(reserved.contains(&bench.spent_by_alice().await), "{dollars}");
    }
}

#[tokio::test]
async fn tiers_and_endpoints_are_those_of_the_prices_file() {
    let (listed, written) = ("base_model: tiered", "base_model: tiered, price: { input: 3, output: 3 }");
    let tier = |name: &str| json!({"service_tier": name});
    let none = || json!({});
    for (fields, path, asked, reply, expected) in [
        (listed, "/responses", none(), tier("warp-speed"), (200, 14 + 60)),
        (listed, "/responses", tier("warp_speed"), none(), (200, 14 + 60)),
        (listed, "/responses", tier("warp_speed"), tier("default"), (200, 20)),
        (listed, "/responses", none(), tier("unlisted"), (200, 20)),
        (listed, "/responses", tier("thrifty"), tier("thrifty"), (200, 17)),
        (listed, "/responses", tier("flex"), none(), (200, 17)),
        // A request cannot claim a discount that the response does not confirm.
        (listed, "/responses", tier("thrifty"), none(), (200, 20)),
        (listed, "/responses", tier("verdicts"), none(), (200, 20)),
        (listed, "/verdicts", none(), tier("default"), (200, 7)),
        (listed, "/rulings", none(), none(), (200, 20)),
        (listed, "/appeals", none(), none(), (400, 0)),
        (written, "/verdicts", none(), none(), (200, 30)),
        (written, "/audio/speech", none(), none(), (400, 0)),
        ("price: { input: 0, output: 0 }", "/appeals", none(), none(), (200, 0)),
    ] {
        let billed = echoing(fields).await.billed(path, asked.clone(), &ten_tokens(reply).to_string()).await;
        assert_eq!(billed, expected, "{fields} {path} {asked}");
    }
}

#[tokio::test]
async fn a_job_that_reports_zeros_costs_as_much_as_one_without_usage() {
    let bench = echoing("base_model: tiered").await;
    let (_, unreported) = bench.billed("/rulings", json!({}), "{}").await;
    let zeros = json!({"status": "pending", "usage": {"input_tokens": 0, "output_tokens": 0}}).to_string();
    assert!(unreported > 0);
    assert_eq!(bench.billed("/rulings", json!({}), &zeros).await, (200, 2 * unreported));
}

#[tokio::test]
async fn a_200_with_only_an_error_costs_no_dollars() {
    let error = json!({"error": {"code": 429, "message": "Busy."}});
    for (path, reply, is_free) in [
        ("/responses", error.clone(), true),
        ("/rulings", error.clone(), true),
        ("/responses", ten_tokens(error.clone()), false),
        ("/rulings", with(error, json!({"rulings": ["late"]})), false),
        ("/responses", json!({"error": null, "metadata": {"error": "a"}}), false),
    ] {
        let (status, micros) = echoing("base_model: tiered").await.billed(path, json!({}), &reply.to_string()).await;
        assert_eq!((status, micros == 0), (200, is_free), "{path} {reply}");
    }
}
