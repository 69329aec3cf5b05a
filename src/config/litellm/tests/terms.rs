//! Tests for an entry's `model_info.quotum` settings.

use super::*;

#[test]
fn settings_match_the_python_callback() {
    let terms = "kind: sliding, reserve: learned, mode: observe, wait: 0.5, default_max_tokens: 100, limit_id: shared";
    let config = read(&one(&format!("      tpm: 5000\n    model_info: {{ quotum: {{ {terms} }} }}\n"))).unwrap();
    let deployment = &config.deployments[0];
    assert_eq!((deployment.mode, deployment.reserve), (Mode::Observe, Reserve::Learned));
    assert_eq!((deployment.wait.as_millis(), deployment.default_max_tokens), (500, 100));
    assert_eq!(deployment.limit_id.as_deref(), Some("shared"));
    assert_eq!(deployment.quotas[0].kind(), crate::ledger::WindowKind::SLIDING);
    assert_eq!(deployment.burst_wait, deployment.wait);
    let config = read(&one("      tpm: 5000\n    model_info: { quotum: { burst_wait: 12.5 } }\n")).unwrap();
    assert_eq!(
        [config.deployments[0].wait, config.deployments[0].burst_wait].map(|wait| wait.as_millis()),
        [5_000, 12_500]
    );
}

#[test]
fn provider_setting_selects_the_counting_profile() {
    let entry = |terms: &str| {
        one(&format!("      tpm: 50000\n      api_key: k\n    model_info: {{ quotum: {{ {terms} }} }}\n"))
    };
    let deployment = |terms: &str| read(&entry(terms)).unwrap().deployments[0].clone();
    let openai = deployment("provider: openai");
    assert!(matches!(openai.quotas[0].kind(), WindowKind::Bucket { burst } if burst.get() == 50_000));
    assert_eq!(openai.counting.counted, Counted::Larger);
    let bedrock = deployment("provider: bedrock, reserve: learned");
    assert_eq!(
        (bedrock.reserve, bedrock.counting.output, bedrock.cached_input),
        (Reserve::Learned, 1, Some(Portion::ZERO))
    );
    assert_eq!(deployment("provider: openai, kind: fixed").quotas, deployment("").quotas);
    let mut none = (*deployment("provider: none")).clone();
    none.written_counting.has_provider = false;
    assert_eq!(none, *deployment(""));
    assert_eq!(deployment("kind: bucket").quotas, openai.quotas);
    assert!(problems(&entry("provider: acme")).contains("quotum.provider: `acme` is not one of: none, openai,"));

    let message = |terms: &str| {
        let config = read(&entry(terms)).unwrap();
        profile::missing(config.deployments.iter().map(|deployment| &**deployment)).concat()
    };
    assert!(message("").contains("set `model_info: { quotum: { provider: openai } }` on"), "{}", message(""));
    assert_eq!(message("provider: openai"), "");
    assert_eq!(message("provider: none"), "");
}

#[test]
fn invalid_settings_are_errors() {
    for (terms, message) in [
        ("{ kinds: sliding }", "kinds: is an unknown setting"),
        ("{ mode: strict, beta: 0.1 }", "beta: belongs into its mode. Write mode: { elastic: { beta: 0.05 } }"),
        ("{ mode: elastic, beta: 0.1 }", "beta: belongs into its mode"),
        ("sliding", "quotum: must be a map of settings, but is"),
        ("[{ kind: sliding }]", "quotum: must be a map"),
        ("{ kind: true }", "kind"),
        ("{ mode: true }", "mode"),
        ("{ reserve: [learned] }", "reserve: is not a text"),
        ("{ tokenizer: true }", "tokenizer: is not a text"),
        ("{ default_max_tokens: many }", "default_max_tokens: `many` is not a number"),
        ("{ default_max_tokens: 0.5 }", "default_max_tokens: `0.5` is not a number"),
        ("{ wait: soon }", "wait: `soon` is not a duration"),
        ("{ burst: 5 }", "burst"),
    ] {
        let text = one(&format!("      tpm: 5000\n    model_info: {{ quotum: {terms} }}\n"));
        let output = problems(&text);
        assert!(output.contains("model_list[0].model_info.quotum") && output.contains(message), "{terms}: {output}");
    }
    for nothing in ["", "{}", "{ kind: null }"] {
        assert!(read(&one(&format!("    model_info: {{ quotum: {nothing} }}\n"))).is_ok(), "{nothing}");
    }
    // The settings apply to every limit, even one whose amount comes from a variable.
    let text = one(
        "      api_key: k\n      tpm: os.environ/TPM\n      rpm: 60\n    model_info: { quotum: { kind: sliding } }\n",
    );
    let env = |name: &str| (name == "TPM").then(|| "5_000".to_owned());
    let config = parse(&text, "litellm.yaml", &env, &Flags::default()).unwrap();
    let quotas = &config.deployments[0].quotas;
    assert_eq!(units(&config.deployments[0]), [(Unit::Tokens, 5_000), (Unit::Requests, 60)]);
    assert!(quotas.iter().all(|quota| quota.kind() == crate::ledger::WindowKind::SLIDING), "{quotas:?}");
}

#[test]
fn unset_variable_uses_the_default_and_is_reported() {
    let config = read(&one("      tpm: 5000\n    model_info: { quotum: { limit_id: os.environ/UNSET } }\n")).unwrap();
    assert_eq!(config.deployments[0].limit_id, None);
    let remarks = config.remarks.concat();
    assert!(remarks.contains("quotum.limit_id (the environment variable UNSET is not set)"), "{remarks}");
}
