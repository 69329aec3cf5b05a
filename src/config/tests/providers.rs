//! The `provider` setting in both kinds of file, and in the output of `check-config`.

use super::*;
use crate::ledger::WindowKind;

fn own(fields: &str) -> String {
    format!("deployments: [{{ model: m, upstream: 'http://h/v1', {fields} }}]").replace("LIMITS", LIMITS)
}

fn litellm(model: &str, info: &str) -> String {
    let params = format!("{{ model: '{model}', api_base: 'http://h', api_key: k, tpm: 1000 }}");
    let name = if model.contains('*') { "'m/*'" } else { "m" };
    format!("model_list: [{{ model_name: {name}, litellm_params: {params}, model_info: {{ {info} }} }}]")
}

const LIMITS: &str = "limits: [{ unit: tokens, amount: 1000, window: 60s }]";

#[test]
fn check_config_prints_bedrocks_output_weight() {
    const PROFILE: &str = "arn:aws:bedrock:us-east-1:1:application-inference-profile/a1b2";
    const ASSUMED: &str = "5x (assumed for an unknown model; set `weights.output`)";
    let bedrock = "quotum: { provider: bedrock }";
    let opaque = format!("openai/{PROFILE}");
    let weighed = "quotum: { provider: bedrock, weights: { output: 3 } }";
    for (text, expected) in [
        (own("provider: bedrock, LIMITS, upstream_model: eu.anthropic.claude-opus-5"), "10x"),
        (own("provider: bedrock, LIMITS, upstream_model: openai.gpt-oss-20b"), "1x"),
        (own(&format!("provider: bedrock, LIMITS, upstream_model: '{PROFILE}'")), ASSUMED),
        (own("provider: bedrock, LIMITS, weights: { output: 5 }"), "5x"),
        (litellm("bedrock/converse/us.anthropic.claude-opus-4-8", bedrock), "15x"),
        (litellm("bedrock/anthropic.claude-sonnet-4-5-20250929-v1:0", bedrock), "5x"),
        (litellm("bedrock/anthropic.*", bedrock), "15x"),
        (litellm("bedrock/anthropic.claude-opus-4-8", weighed), "3x"),
        (litellm(&opaque, bedrock), ASSUMED),
        (litellm(&opaque, &format!("base_model: bedrock/anthropic.claude-sonnet-5, {bedrock}")), "10x"),
    ] {
        let config = read(&text).unwrap();
        // The weight is not part of the quota, so pods with different weights still share the limit.
        assert_eq!(config.deployments[0].quotas, [Quota::tokens(1_000).per_minute()]);
        let line = checked(config).understood.remove(0);
        assert!(line.contains(&format!(", output tokens count {expected} [")), "{line}");
    }
    let other = read(&own("provider: anthropic, LIMITS, upstream_model: claude-opus-4-8")).unwrap();
    assert_eq!(other.deployments[0].counting.output, 1);
}

#[test]
fn suggested_profile_has_the_models_output_weight() {
    let text = own("LIMITS, upstream_model: anthropic.claude-opus-4-8").replace("//h", "//bedrock-runtime.example");
    let lines = checked(read(&text).unwrap()).understood.concat();
    assert!(lines.contains("output tokens count 15x"), "{lines}");
}

#[test]
fn weights_in_litellms_file_are_applied_or_reported() {
    let file = |weights: &str| litellm("openai/gpt", &format!("quotum: {{ weights: {weights} }}"));
    let config = read(&file("{ output: 4, cached_input: 0.5 }")).unwrap();
    let deployment = &config.deployments[0];
    assert_eq!((deployment.counting.output, deployment.cached_input), (4, crate::Portion::new(0.5).ok()));
    for (weights, message) in [
        ("5", "weights: is not a mapping"),
        ("{ output: 0 }", "weights.output: 0 is out of range"),
        ("{ output: 1.5 }", "weights.output: is not a whole number"),
        ("{ cached_input: 2 }", "weights.cached_input: 2 is not a weight"),
        ("{ outputs: 2 }", "weights.outputs: is an unknown field"),
    ] {
        let problems = problems(&file(weights));
        assert!(problems.contains(message), "{problems}");
    }
}

#[test]
fn azure_adds_a_bucket_to_per_minute_limits_without_a_kind() {
    let fixed = Quota::tokens(1_000).per_minute();
    let paired = [fixed, fixed.bucket(1_000)];
    let limit = |limit: &str| own(&format!("provider: azure, limits: [{{ unit: tokens, {limit} }}]"));
    let quotas = |text: &str| read(text).unwrap().deployments[0].quotas.clone();
    assert_eq!(quotas(&own("provider: azure, LIMITS")), paired);
    assert_eq!(quotas(&litellm("openai/gpt", "quotum: { provider: azure }")), paired);
    for text in [
        litellm("openai/gpt", "quotum: { provider: azure, kind: fixed }"),
        limit("amount: 1000, window: 60s, kind: fixed"),
        limit("amount: 1000, window: 1h"),
        limit("amount: 1, window: 60s"),
        own("provider: azure, LIMITS, mode: { sum: { margin: 10% } }"),
        own("provider: azure, LIMITS, edge: 2s"),
    ] {
        assert!(matches!(quotas(&text)[..], [quota] if quota.kind() == WindowKind::Fixed), "{text}");
    }
    let both =
        limit("amount: 1000, window: 60s }, { unit: tokens, amount: 1000, window: 60s, kind: bucket, burst: 200");
    assert_eq!(quotas(&both), [fixed, fixed.bucket(200)]);
}

#[test]
fn deployments_that_share_a_limit_with_azure_have_the_same_quotas() {
    for (other, count) in [("", 2), ("edge: 2s", 1)] {
        let one = |id: &str, fields: &str| {
            format!("{{ id: {id}, model: m, upstream: 'http://h/v1', limit_id: l, {LIMITS}, {fields} }}")
        };
        let config = read(&format!("deployments: [{}, {}]", one("a", other), one("b", "provider: azure"))).unwrap();
        assert_eq!(config.deployments[0].quotas, config.deployments[1].quotas);
        assert_eq!(config.deployments[0].quotas.len(), count);
    }
}

#[test]
fn base_model_selects_the_tokenizer_in_both_files() {
    use crate::config::Tokenizer::{Bytes, Cl100k, O200k};
    let tokenizer = |text: String| read(&text).unwrap().deployments[0].tokenizer;
    for (base, expected) in [("gpt-4o", O200k), ("azure/eu/gpt-4o", O200k), ("azure/gpt-4", Cl100k), ("claude", Bytes)]
    {
        assert_eq!(tokenizer(own(&format!("LIMITS, base_model: {base}"))), expected, "{base}");
        assert_eq!(tokenizer(litellm("openai/prod", &format!("base_model: {base}"))), expected, "{base}");
    }
    assert_eq!(tokenizer(own("LIMITS, base_model: gpt-4o, tokenizer: bytes")), Bytes);
}
