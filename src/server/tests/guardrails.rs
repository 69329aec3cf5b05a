//! Requests that ask for guardrails, which the LiteLLM file defines but quotum does not run.

use super::*;

const FILE: &str = "
model_list:
  - { model_name: m, litellm_params: { model: openai/m, api_base: 'STUB/v1' } }
guardrails:
  - { guardrail_name: pii, litellm_params: { guardrail: presidio, mode: pre_call } }
";

#[tokio::test]
async fn only_requests_that_ask_for_guardrails_are_rejected() {
    let bench = Bench::of(FILE).await;
    let whole = json!({"model": "m", "messages": [{"role": "user", "content": "guardrails"}], "max_tokens": 5});
    for (name, value, expected) in [
        ("user", json!("pii"), 200),
        ("metadata", json!({"team": "guardrails"}), 200),
        ("guardrails", json!([]), 200),
        ("guardrails", json!(null), 200),
        ("guardrails", json!(["pii"]), 400),
        ("guardrails", json!([{"pii": {"extra_body": {}}}]), 400),
        ("metadata", json!({"guardrails": ["pii"]}), 400),
        ("litellm_metadata", json!({"guardrails": ["pii"]}), 400),
        ("policies", json!(["strict"]), 400),
    ] {
        let mut body = whole.clone();
        body[name] = value.clone();
        let response = bench.chat(body, &[]).await;
        assert_eq!(response.status.as_u16(), expected, "{name}: {value}: {}", response.text);
        if expected == 400 {
            assert_eq!(response.json()["error"]["code"], "guardrails_not_run");
        }
    }
}
