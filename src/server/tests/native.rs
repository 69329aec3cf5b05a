//! Gemini's and Bedrock's own APIs.

use axum::http::Uri;

use super::*;

/// Returns each operation that generates, with a body that allows this many output tokens.
fn operations(max: u64) -> [(&'static str, Value); 6] {
    let gemini = json!({"contents": [{"parts": [{"text": "hello"}]}], "generationConfig": {"maxOutputTokens": max}});
    let messages = json!([{"role": "user", "content": [{"text": "hello"}]}]);
    let converse = json!({"messages": messages, "inferenceConfig": {"maxTokens": max}});
    let invoke = json!({"anthropic_version": "bedrock-2023-05-31", "messages": messages, "max_tokens": max});
    [
        ("/v1/models/m:generateContent", gemini.clone()),
        ("/v1beta1/projects/p/locations/l/publishers/google/models/m:streamGenerateContent?alt=sse", gemini),
        ("/model/m/converse", converse.clone()),
        ("/model/m/converse-stream", converse),
        ("/model/m/invoke", invoke.clone()),
        ("/bedrock/model/m/invoke-with-response-stream", invoke),
    ]
}

async fn post(bench: &Bench, path: &str, body: &Value, headers: &[(&str, &str)]) -> TestResponse {
    TestResponse::of(bench.send(request("POST", path, headers, body.to_string())).await).await
}

#[tokio::test]
async fn limits_and_budgets_count_cached_and_reasoning_tokens() {
    let usage = [("x-stub-prompt-tokens", "50"), ("x-stub-cached-tokens", "30"), ("x-stub-completion-tokens", "40")];
    for (path, body) in operations(100) {
        let bench = Bench::of(
            "deployments: [{ id: a, model: m, upstream: STUB, price: { input: 10, cached_input: 1, output: 100 }, \
             limits: [{ unit: tokens, amount: 1000, window: 60s }, { unit: usd, amount: 1, window: 1d }] }]",
        )
        .await;
        let response = post(&bench, path, &body, &usage).await;
        assert_eq!(post(&bench, "/v1beta/models/m:countTokens", &json!({}), &usage).await.json()["totalTokens"], 50);
        assert_eq!((response.status.as_u16(), bench.tokens()), (200, 90), "{path}: {}", response.text);
        let budgets = TestResponse::of(bench.admin.clone().oneshot(request("GET", "/budgets", &[], "")).await.unwrap());
        assert_eq!(budgets.await.json()["deployments"][0]["limits"][0]["used"], 0.00423, "{path}");
    }
}

#[tokio::test]
async fn only_a_rejection_that_can_pass_later_is_a_429() {
    let bench = Bench::with(Extra { deployment: "wait: 0ms", ..Extra::default() }).await;
    bench.chat(hello(), &[("x-stub-prompt-tokens", "1000")]).await;
    for (max, status, exception) in [(100, 429, "ThrottlingException"), (5_000, 400, "ServiceQuotaExceededException")] {
        for (path, body) in operations(max) {
            let response = post(&bench, path, &body, &[]).await;
            assert_eq!(response.status, status, "{path}");
            if path.contains(':') {
                assert_eq!(response.json()["error"]["details"][0]["retryDelay"].is_string(), status == 429);
            } else {
                assert_eq!(response.header("x-amzn-errortype"), Some(exception));
            }
        }
    }
}

#[tokio::test]
async fn a_stream_fails_over_before_its_output_and_reports_a_cut_after_it() {
    for (path, body) in operations(100).into_iter().filter(|(path, _)| path.contains("stream")) {
        let bench = Bench::of(
            "deployments:\n- { id: a, model: m, upstream: 'STUB/?fault=overloaded', unlimited: true, retries: 1 }\n\
             - { id: b, model: m, upstream: 'STUB/?fault=cut', unlimited: true, order: 9 }",
        );
        let response = post(&bench.await, path, &body, &[("x-stub-body-ms", "100")]).await;
        assert_eq!(response.header("x-quotum-deployment"), Some("b"), "{path}");
        assert!(response.broke_off && response.text.contains("connection to the upstream failed"), "{path}");
    }
}

#[tokio::test]
async fn litellm_entries_are_reached_at_their_own_api() {
    let echo = |uri: Uri, headers: HeaderMap, body: String| async move { format!("{uri} {headers:?} {body}") };
    let url = upstream(Router::new().fallback(echo)).await;
    let (gemini, converse) =
        ("/v1beta/models/m:generateContent?key=of-quotum&alt=json", "/model/m/converse?key=of-quotum");
    let (google_key, keys) = (r#""x-goog-api-key": "k""#, "aws_access_key_id: a, aws_secret_access_key: b");
    let vertex = "/v1/projects/p/locations/l/publishers/google/models/gemini-2";
    for (params, base, path, expected, has_chat) in [
        ("gemini/g, api_key: k", "/v1beta", gemini, ["/v1beta/models/g:generateContent?alt=json ", google_key], true),
        (
            "gemini/g, api_key: k, max_tokens: 7",
            "/x/models/g",
            gemini,
            ["/x/models/g:", r#"{"maxOutputTokens":7}"#],
            false,
        ),
        ("vertex_ai/gemini-2, api_key: k", vertex, gemini, [vertex, google_key], true),
        ("bedrock/anthropic.c, api_key: k", "", converse, ["/model/anthropic.c/converse ", "Bearer k"], true),
        (&format!("bedrock/amazon.nova:0, {keys}"), "", converse, ["/model/amazon.nova%3A0/", "AWS4-HMAC"], false),
        (
            &format!("bedrock/anthropic.c, model_id: 'arn:aws:bedrock:eu-west-3:1:p/x', {keys}"),
            "",
            converse,
            ["%3Ap%2Fx/converse", "/eu-west-3/bedrock/"],
            false,
        ),
    ] {
        let text =
            format!("model_list: [{{ model_name: m, litellm_params: {{ model: {params}, api_base: 'STUB{base}' }} }}]");
        let bench = Bench::with_stub(url.clone(), &text, Extra { credentials: &["of-quotum"], ..Extra::default() });
        let sent =
            post(&bench, path, &json!({"model": "another"}), &[("x-amz-security-token", "of-quotum")]).await.text;
        assert!(expected.iter().all(|part| sent.contains(part)), "{params}: {sent}");
        assert!(!sent.contains("of-quotum") && !sent.contains("another"), "{sent}");
        let chat = bench.chat(hello(), &[("x-api-key", "of-quotum")]).await;
        assert_eq!(!chat.text.contains("does not translate"), has_chat, "{params}");
        let other = post(&bench, if path == gemini { converse } else { gemini }, &json!({}), &[]).await;
        assert!(other.status == 404 && other.text.contains("does not translate"), "{}", other.text);
    }
}

#[tokio::test]
async fn an_image_is_not_reserved_as_text() {
    let limits = "reserve: bound, limits: [{ unit: tokens, amount: 20000, window: 60s }]";
    let bench = Bench::of(&format!("deployments: [{{ model: m, upstream: STUB, {limits} }}]")).await;
    let (data, gemini) = ("A".repeat(100_000), "/v1beta/models/m:generateContent");
    for (path, body, status) in [
        (gemini, json!({"contents": {"parts": [{"inline_data": {"mime_type": "image/png", "data": data}}]}}), 200),
        (gemini, json!({"system_instruction": {"parts": [{"text": data}]}}), 400),
        (gemini, json!({"generation_config": {"max_output_tokens": "9000", "candidate_count": 3}}), 400),
        ("/model/m/converse", json!({"messages": [{"content": [{"image": {"source": {"bytes": data}}}]}]}), 200),
        ("/model/m/converse", json!({"system": [{"text": data}]}), 400),
    ] {
        assert_eq!(post(&bench, path, &body, &[]).await.status, status, "{:.80}", body.to_string());
    }
}

#[tokio::test]
async fn a_stream_in_one_array_is_charged_its_last_usage() {
    let events = [5, 25].map(|total| json!({"usageMetadata": {"promptTokenCount": 5, "totalTokenCount": total}}));
    let url = upstream(Router::new().fallback(json!(events).to_string())).await;
    let bench = Bench::with(Extra { upstream: Some(&url), ..Extra::default() }).await;
    post(&bench, "/v1beta/models/m:streamGenerateContent", &operations(100)[0].1, &[]).await;
    assert_eq!(bench.tokens(), 25);
}

#[tokio::test]
async fn each_operation_is_renamed_and_charged_its_usage() {
    let reply = async |uri: Uri, headers: HeaderMap, body: String| {
        let reply = headers["x-reply"].to_str().unwrap().to_owned();
        let kind = if reply.starts_with("data") { "text/event-stream" } else { "application/json" };
        ([("content-type", kind.to_owned()), ("x-sent", format!("{uri} {body}"))], reply + "\n\n")
    };
    let url = upstream(Router::new().fallback(reply)).await + "/v1/projects/p/locations/l";
    let turn = r#"{"usage":{"total_input_tokens":5,"total_output_tokens":1,"total_thought_tokens":1}}"#;
    let event = format!(r#"data: {{"event_type":"interaction.completed","interaction":{turn}}}"#);
    let claude = operations(9)[4].1.clone();
    let vectors = json!({"predictions": ([3, 4].map(|it| json!({"embeddings": {"statistics": {"token_count": it}}})))});
    let batch = json!({"requests": [{"model": "models/m", "content": {"parts": [{"text": "a"}]}}]});
    for (name, path, body, reply, sent) in [
        ("g", "/v1beta/interactions", json!({"model": "m"}), turn, r#"/l/interactions {"model":"g"}"#),
        ("g", "/v1/interactions", json!({"agent": "m"}), &event, r#"/l/interactions {"agent":"g"}"#),
        ("g", "/v1/models/m:predict", json!({"instances": []}), &vectors.to_string(), "/google/models/g:predict"),
        ("g", "/v1/models/m:batchEmbedContents", batch, r#"{"usageMetadata":{"promptTokenCount":7}}"#, "\"models/g\""),
        ("claude", "/v1/models/m:rawPredict", claude, turn, "/anthropic/models/claude:rawPredict"),
    ] {
        let deployment = &format!("upstream_model: {name}, default_max_tokens: 9");
        let extra = Extra { upstream: Some(&url), deployment, ..Extra::default() };
        let bench = Bench::with(extra).await;
        let response = post(&bench, path, &body, &[("x-reply", reply)]).await;
        assert!(response.header("x-sent").is_some_and(|it| it.contains(sent)), "{path}: {:?}", response.headers);
        assert_eq!((bench.tokens(), bench.telemetry.unmetered.list(|_, _| ()).len()), (7, 0), "{path}");

        // An agent's request reserves all of so small a limit, so it needs an unused one.
        let bench = Bench::with(extra).await;
        post(&bench, path, &body, &[("x-reply", "{}")]).await;
        assert!(path.ends_with(&bench.telemetry.unmetered.list(|[_, path], _| path)[0][1..]), "{path}");
        assert!(bench.chat(hello(), &[]).await.text.contains("does not translate"));
    }
}

#[tokio::test]
async fn the_keys_of_a_tools_json_count_towards_the_bound() {
    let (bench, rows) = (Bench::new().await, json!({"rows": vec![json!({"cancelled_at": null}); 50]}));
    for (path, body) in [
        (
            "/v1beta/models/m:generateContent",
            json!({"contents": [{"parts": [{"functionResponse": {"response": rows}}]}]}),
        ),
        ("/model/m/converse", json!({"messages": [{"content": [{"toolResult": {"content": [{"json": rows}]}}]}]})),
        ("/v1/messages", json!({"model": "m", "messages": [{"content": [{"type": "tool_use", "input": rows}]}]})),
    ] {
        let text = post(&bench, path, &body, &[]).await.text;
        let requested: usize = text.split_once("Requested ").unwrap().1.split('.').next().unwrap().parse().unwrap();
        assert!(requested - 4_096 >= rows.to_string().len(), "{text}");
    }
}

#[tokio::test]
async fn bedrocks_retryable_errors_fail_over_and_its_headers_are_signed() {
    let respond = async |uri: Uri, headers: HeaderMap| {
        let [_, status, name, ..] = uri.path().split('/').collect::<Vec<_>>()[..] else { unreachable!() };
        (status.parse::<StatusCode>().unwrap(), [("x-amzn-errortype", format!("{name}:x"))], format!("{headers:?}"))
    };
    let url = upstream(Router::new().fallback(respond)).await;
    let auth =
        "auth: { aws: { region: us-east-1, access_key_id: a, secret_access_key: b } }, unlimited: true, retries: 1";
    for (error, status) in [
        ("400/ServiceQuotaExceededException", 200),
        ("424/ModelStreamErrorException", 200),
        ("400/ValidationException", 400),
    ] {
        let line = |order, path| format!("- {{ model: m, upstream: '{url}/{path}', order: {order}, {auth} }}\n");
        let bench = Bench::of(&format!("deployments:\n{}{}", line(1, error), line(2, "200/None"))).await;
        let response =
            post(&bench, "/model/m/converse", &json!({}), &[("x-amzn-bedrock-request-metadata", "{}")]).await;
        assert_eq!(response.status, status, "{error}");
        assert!(response.text.contains("host;x-amz-date;x-amzn-bedrock-request-metadata,"), "{}", response.text);
    }
}

#[tokio::test]
async fn a_large_batch_of_embeddings_is_counted_under_any_spelling_of_its_model() {
    let one = json!({"embeddings": {"values": vec![-0.012_345_6; 256], "statistics": {"truncated": false, "token_count": 2}}});
    let url = upstream(Router::new().fallback(format!("{:#}", json!({"predictions": vec![one; 250]})))).await;
    let more = &format!("  - {{ model: '*', upstream: '{url}', unlimited: true }}");
    let bench = Bench::with(Extra { upstream: Some(&url), more, ..Extra::default() }).await;
    assert!(post(&bench, "/v1/models/google/m:predict", &json!({}), &[]).await.text.len() > 1 << 20);
    assert_eq!(bench.tokens(), 500);
}

#[tokio::test]
async fn bedrock_counts_the_tokens_of_an_inference_profile_by_its_model() {
    let url = upstream(Router::new().fallback(async |uri: Uri| uri.to_string())).await;
    let arn = "model: m, upstream_model: 'arn:aws:bedrock:eu-west-1:1:inference-profile/eu.a.b'";
    for (fields, name) in [("model: us.a.b", "us.a.b"), ("model: 'global.a.*'", "global.a.b"), (arn, "m")] {
        let text = format!("deployments: [{{ {fields}, upstream: '{url}', provider: bedrock, unlimited: true }}]");
        let (bench, body) = (Bench::of(&text).await, json!({"input": {"converse": {"messages": []}}}));
        for name in [name, "a.b"] {
            let response = post(&bench, &format!("/model/{name}/count-tokens"), &body, &[]).await;
            assert_eq!(response.text, "/model/a.b/count-tokens", "{fields}: {name}");
        }
        assert!(
            post(&bench, &format!("/model/{name}/converse"), &json!({}), &[]).await.text.ends_with(".a.b/converse")
        );
        for path in ["/model/a.b/converse", "/model/c.d/count-tokens"] {
            assert_eq!(post(&bench, path, &body, &[]).await.status, 404, "{fields}: {path}");
        }
    }
}
