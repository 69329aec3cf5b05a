//! Tests for reading realistic LiteLLM files.

use super::super::parse;
use super::limits::no_limit;
use std::time::Duration;

use super::*;
use crate::Mode;
use crate::config::Reserve;
use crate::config::model::deployment::Timeouts;
use crate::config::model::pod::{Config, Flags};
use crate::config::model::problem::ConfigError;
use crate::config::model::profile;
use crate::config::model::provider;
use crate::layer::parts::Counted;
use crate::ledger::{WindowKind, Zone};
use crate::{Portion, Unit};
use axum::http::Uri;

mod endpoint;

mod limits;

mod terms;

fn env(name: &str) -> Option<String> {
    let known = [("OPENAI_API_KEY", "sk-openai"), ("AZURE_KEY", "sk-azure"), ("MASTER", "sk-master"), ("EMPTY", "")];
    known.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

fn read(text: &str) -> Result<Config, ConfigError> {
    parse(text, "litellm.yaml", &env, &Flags::default())
}

fn problems(text: &str) -> String {
    read(text).expect_err("the file should be rejected").to_string()
}

/// Returns a file with one entry that has these parameters.
fn one(params: &str) -> String {
    format!("model_list:\n  - model_name: m\n    litellm_params:\n      model: openai/gpt\n{params}")
}

fn units(deployment: &Deployment) -> Vec<(Unit, u64)> {
    deployment.quotas.iter().map(|quota| (quota.unit(), quota.amount())).collect()
}

/// A typical gateway configuration: two regions, a fallback, embeddings and various other settings.
const GATEWAY: &str = r#"
model_list:
  - model_name: chat-large
    litellm_params:
      model: azure/chat-large-eastus
      api_base: https://eastus.example.invalid/
      api_version: "2025-01-01-preview"
      api_key: os.environ/AZURE_KEY
      rpm: 480
      tpm: 80_000
      timeout: 300
      stream_timeout: 60
      order: 1
    model_info:
      id: chat-large-eastus
      base_model: azure/gpt-4o
  - model_name: chat-large
    litellm_params:
      model: openai/gpt-4o
      api_key: os.environ/OPENAI_API_KEY
      tpm: "450000"
      order: 2
      max_retries: 2
  - model_name: claude
    litellm_params:
      model: anthropic/claude-sonnet-4-5
      api_key: sk-ant
    model_info: { itpm: 30000, otpm: 8000 }
  - model_name: embed
    litellm_params: { model: text-embedding-3-small }
    rpm: 3000
  - model_name: local
    litellm_params:
      model: hosted_vllm/meta/llama
      api_base: http://vllm.example.invalid:8000/v1
      rpm: 100
  - model_name: sonnet-bedrock
    litellm_params: { model: bedrock/anthropic.claude, aws_region_name: eu-west-1 }
  - model_name: "openai/*"
    litellm_params: { model: "openai/*", rpm: 500 }
litellm_settings:
  drop_params: true
  num_retries: 3
  request_timeout: 600
  callbacks: ["prometheus"]
router_settings:
  routing_strategy: usage-based-routing-v2
  redis_host: os.environ/REDIS_HOST
  model_group_alias: { gpt-4: chat-large }
general_settings:
  master_key: os.environ/MASTER
  database_url: postgresql://user:secret@host/db
"#;

#[test]
fn responses_only_models_are_reported() {
    let entry = "{ model_name: m, litellm_params: { model: openai/responses/gpt-4o, api_key: k, tpm: 9 } }";
    let config = read(&format!("model_list: [{entry}]")).unwrap();
    let why = "models that LiteLLM calls through /v1/responses alone, and that are not translated here: m";
    assert_eq!(config.remarks, [format!("litellm.yaml: {why}")]);
    assert_eq!(config.deployments[0].upstream_model.as_deref(), Some("gpt-4o"));
}

#[test]
fn unmodified_file_becomes_deployments() {
    let config = read(GATEWAY).unwrap();
    let found = |model: &str, upstream_model: Option<&str>, base: &str| {
        let deployments = config.deployments.iter();
        let mut same =
            deployments.filter(|other| other.model == model && other.upstream == base.parse::<Uri>().unwrap());
        let deployment = same.next().unwrap_or_else(|| panic!("{model} at {base}"));
        assert_eq!(deployment.upstream_model.as_deref(), upstream_model);
        deployment.clone()
    };
    let azure = "https://eastus.example.invalid/openai/deployments/chat-large-eastus?api-version=2025-01-01-preview";
    let first = found("chat-large", Some("chat-large-eastus"), azure);
    assert_eq!(first.id, "chat-large-eastus");
    assert_eq!(units(&first), [(Unit::Tokens, 80_000), (Unit::Requests, 480)]);
    assert_eq!(
        (first.order, first.timeouts.first_byte, first.timeouts.idle.as_secs()),
        (1, Duration::from_secs(300), 300)
    );
    assert_eq!(first.api_key.as_ref().map(Secret::reveal), Some("sk-azure"));
    let second = found("chat-large", Some("gpt-4o"), "https://api.openai.com/v1");
    assert_eq!((second.order, units(&second)), (2, vec![(Unit::Tokens, 450_000)]));
    assert_eq!(second.timeouts.first_byte.as_secs(), 600, "litellm_settings.request_timeout");
    let claude = found("claude", Some("claude-sonnet-4-5"), "https://api.anthropic.com/v1");
    assert_eq!(units(&claude), [(Unit::InputTokens, 30_000), (Unit::OutputTokens, 8_000)]);
    let embed = found("embed", Some("text-embedding-3-small"), "https://api.openai.com/v1");
    assert_eq!((units(&embed), embed.order), (vec![(Unit::Requests, 3_000)], i32::MAX));
    assert_eq!(embed.api_key.as_ref().map(Secret::reveal), Some("sk-openai"), "LiteLLM's default variable");
    found("local", Some("meta/llama"), "http://vllm.example.invalid:8000/v1");
    // An alias shares the limit of its deployment.
    let alias = found("gpt-4", Some("chat-large-eastus"), azure);
    assert_eq!(alias.limit_id.as_deref(), Some("chat-large-eastus"));
    assert_eq!(config.deployments.len(), 8);
    assert_eq!(config.proxy.credentials, [Secret::new("sk-master")]);
    // With a master key, it listens on all addresses, like LiteLLM.
    assert_eq!(config.proxy.listen, crate::config::model::listen::Listen::Everywhere(4_000));
}

#[test]
fn ignored_settings_are_reported_once_without_values() {
    let config = read(GATEWAY).unwrap();
    let [skipped, ignored] = &config.remarks[..] else { panic!("{:#?}", config.remarks) };
    assert!(
        skipped.starts_with("litellm.yaml: models that are not served: model_list[5] (sonnet-bedrock: "),
        "{skipped}"
    );
    assert!(skipped.contains("has no key. Add aws_access_key_id"), "{skipped}");
    for name in [
        "litellm_params.stream_timeout",
        "litellm_params.max_retries",
        "litellm_settings.callbacks",
        "router_settings.routing_strategy",
        "router_settings.redis_host",
        "general_settings.database_url",
    ] {
        assert_eq!(ignored.matches(name).count(), 1, "{name} in {ignored}");
    }
    for read in ["tpm", "api_base", "master_key", "model_group_alias", "request_timeout", "secret", "sk-"] {
        assert!(!ignored.contains(read), "{read} in {ignored}");
    }
}

/// A minimal file, as in LiteLLM's quick start.
#[test]
fn file_without_limits_is_served_with_a_warning() {
    let text = "model_list:\n  - model_name: small\n    litellm_params:\n      model: gpt-4o-mini\n  - {model_name: fake, litellm_params: {model: openai/fake, api_key: k, api_base: http://h.invalid/}}\n";
    let config = read(text).unwrap();
    assert_eq!(config.deployments[1].upstream, "http://h.invalid".parse::<Uri>().unwrap());
    assert!(config.deployments.iter().all(|deployment| deployment.quotas == [no_limit()]));
    assert_eq!(config.remarks, ["litellm.yaml: models without a limit (set tpm or rpm): small, fake"]);
}

#[test]
fn limits_follow_litellm_precedence() {
    let text = "model_list:\n  - model_name: m\n    tpm: 3\n    litellm_params: { model: openai/gpt, tpm: 2, rpm: 5 }\n    model_info: { tpm: 1, rpm: 4, itpm: 6 }\n";
    let config = read(text).unwrap();
    assert_eq!(units(&config.deployments[0]), [(Unit::Tokens, 3), (Unit::Requests, 5), (Unit::InputTokens, 6)]);
    let defaults = format!("{}router_settings: {{ default_litellm_params: {{ rpm: 9, timeout: 5 }} }}\n", one(""));
    let config = read(&defaults).unwrap();
    assert_eq!(units(&config.deployments[0]), [(Unit::Requests, 9)]);
    assert_eq!(config.deployments[0].timeouts.first_byte.as_secs(), 5);
}

#[test]
fn daily_limits_reset_at_daily_reset_time() {
    let days = |params: &str| {
        let config = read(&one(&format!("      rpd: 50\n{params}"))).unwrap();
        config.deployments[0]
            .quotas
            .iter()
            .map(|quota| (quota.unit(), quota.amount(), quota.kind()))
            .collect::<Vec<_>>()
    };
    let day = |zone: Zone| WindowKind::Day { zone };
    assert_eq!(days(""), [(Unit::Requests, 50, day(Zone::UTC))]);
    let later = day(Zone::offset(-8 * 3_600).unwrap());
    let with_others = "      tpd: 1_000\n      tpm: 100\n      daily_reset_time: '08:00'\n    model_info: { quotum: { kind: sliding } }\n";
    assert_eq!(
        days(with_others),
        [(Unit::Tokens, 100, WindowKind::SLIDING), (Unit::Tokens, 1_000, later), (Unit::Requests, 50, later)]
    );
    let message = problems(&one("      rpd: 50\n      daily_reset_time: noon\n"));
    assert!(
        message.contains("litellm_params.daily_reset_time: `noon` is not a time in UTC. Write it like '08:00'"),
        "{message}"
    );
}

#[test]
fn blocked_and_team_entries_are_skipped() {
    let listed = |about: &str| {
        let first = one(&format!("    model_info: {{ {about} }}\n"));
        let config = read(&format!("{first}  - {{ model_name: other, litellm_params: {{ model: openai/gpt }} }}\n"));
        let config = config.unwrap();
        (config.deployments.len(), config.remarks[0].clone())
    };
    for (about, why) in [
        ("blocked: true", "(m: is disabled by model_info.blocked)"),
        ("team_id: t", "(m: is restricted to a team"),
        (
            "access_windows: [{ start: '09:00', end: '17:00', timezone: UTC, team_ids: [t] }]",
            "(m: is restricted to a team",
        ),
    ] {
        let (served, remark) = listed(about);
        assert!(served == 1 && remark.contains(why), "{about}: {remark}");
    }
    for harmless in ["blocked: false", "team_id: null", "access_windows: []"] {
        assert_eq!(listed(harmless).0, 2, "{harmless}");
    }
}

#[test]
fn weights_may_be_fractions_and_unweighted_entries_come_last() {
    let entry =
        |weight: &str| format!("  - model_name: m\n    litellm_params: {{ model: openai/gpt, rpm: 5, {weight} }}\n");
    let text = format!("model_list:\n{}{}{}", entry("weight: 0.9"), entry("weight: 0.1"), entry(""));
    let weights = |text: &str| -> Vec<u32> {
        read(text).unwrap().deployments.iter().map(|deployment| deployment.weight).collect()
    };
    assert_eq!(weights(&text), [900, 100, 0]);
    // Without explicit weights, the limits act as weights, as rpm and tpm do in LiteLLM.
    let entry = |rpm: u32| format!("  - model_name: m\n    litellm_params: {{ model: openai/gpt, rpm: {rpm} }}\n");
    assert_eq!(weights(&format!("model_list:\n{}{}", entry(900), entry(300))), [100, 33]);
}

#[test]
fn ids_are_unique_and_independent_of_secrets() {
    let entry = |key: &str| {
        format!(
            "  - model_name: m\n    litellm_params: {{ model: openai/gpt, api_key: {key}, api_base: 'https://h.invalid/v1?sig={key}' }}\n"
        )
    };
    let ids = |text: String| -> Vec<String> {
        read(&text).unwrap().deployments.iter().map(|deployment| deployment.id.clone()).collect()
    };
    let both = ids(format!("model_list:\n{}{}", entry("k1"), entry("k2")));
    assert_eq!(both, [both[0].clone(), format!("{}-2", both[0])]);
    assert_eq!(ids(format!("model_list:\n{}", entry("k3"))), both[..1]);
    let named = "  - { model_name: m, litellm_params: { model: gpt-4 }, model_info: { id: 7 } }\n";
    let message = problems(&format!("model_list:\n{named}{named}"));
    assert!(
        message.contains("litellm.yaml:3:") && message.contains("model_list[1].model_info.id: `7` is already used"),
        "{message}"
    );
}

#[test]
fn keep_alive_timeout_is_read_from_the_environment_or_reported() {
    for (value, seconds, is_reported) in [("50", 50, false), ("", 4, false), ("long", 4, true)] {
        let text = format!("{}environment_variables: {{ AIOHTTP_KEEPALIVE_TIMEOUT: '{value}' }}\n", one(""));
        let config = read(&text).unwrap();
        assert_eq!(config.deployments[0].timeouts.keep_alive.as_secs(), seconds);
        assert_eq!(config.remarks.iter().any(|remark| remark.contains("AIOHTTP_KEEPALIVE_TIMEOUT")), is_reported);
    }
}

#[test]
fn stream_timeout_is_reported_with_a_hint() {
    let text =
        format!("{}router_settings: {{ stream_timeout: 20 }}\n", one("      timeout: 300\n      stream_timeout: 30\n"));
    let config = read(&text).unwrap();
    // A non-streaming response may take as long as it could with LiteLLM.
    let Timeouts { first_byte, idle, .. } = config.deployments[0].timeouts;
    assert_eq!((first_byte, idle), (Duration::from_secs(300), Duration::from_secs(300)));
    for place in ["litellm_params", "router_settings"] {
        let named = format!(
            "{place}.stream_timeout (use timeout, which applies to both streaming and non-streaming responses)"
        );
        assert!(config.remarks.iter().any(|remark| remark.contains(&named)), "{:?}", config.remarks);
    }
}

#[test]
fn variables_come_from_the_file_first() {
    let text = format!("{}environment_variables:\n  KEY: sk-file\n", one("      api_key: os.environ/KEY\n"));
    assert_eq!(read(&text).unwrap().deployments[0].api_key.as_ref().map(Secret::reveal), Some("sk-file"));
}

/// Files often list more providers than the environment has keys for.
#[test]
fn entry_with_unset_variable_is_skipped_and_others_are_served() {
    let unset = one("      api_key: os.environ/NO_SUCH_KEY\n");
    let why = "model_list[0] (m: its api_key is in the environment variable NO_SUCH_KEY, which is not set)";
    assert!(problems(&unset).contains(&format!("no entry can be served: {why}")), "{}", problems(&unset));
    let two = format!(
        "{unset}  - {{ model_name: next, litellm_params: {{ model: openai/next, api_key: os.environ/NO_SUCH_KEY }} }}\n"
    );
    let config = read(&format!("{two}  - {{ model_name: other, litellm_params: {{ model: openai/gpt }} }}\n")).unwrap();
    assert_eq!(config.deployments.len(), 1);
    assert!(config.remarks[0].contains(&format!("{why}, model_list[1] (next: same reason)")), "{:?}", config.remarks);
    for (written, name) in [
        ("api_base: os.environ/EMPTY", "api_base"),
        ("extra_headers: { x-team: os.environ/NO_SUCH_KEY }", "extra_headers"),
        ("extra_body: { user: os.environ/NO_SUCH_KEY }", "extra_body"),
        ("temperature: os.environ/NO_SUCH_KEY", "temperature"),
    ] {
        let message = problems(&one(&format!("      {written}\n")));
        assert!(message.contains(&format!("its {name} is in the environment variable")), "{message}");
    }
    let guarded = format!("{}general_settings: {{ master_key: os.environ/NO_SUCH_KEY }}\n", one(""));
    assert!(
        problems(&guarded).contains("general_settings.master_key: the environment variable"),
        "an unset master key must be an error"
    );
}

#[test]
fn tag_filtering_serves_only_default_entries() {
    let entry =
        |tag: &str| format!("  - {{ model_name: m, litellm_params: {{ model: openai/{tag}, tags: [{tag}] }} }}\n");
    let listed = |tags: &[&str], filtered: bool| {
        let entries: String = tags.iter().map(|tag| entry(tag)).collect();
        let text = format!("model_list:\n{entries}router_settings: {{ enable_tag_filtering: {filtered} }}\n");
        let config = read(&text).unwrap();
        config.deployments.iter().filter_map(|one| one.upstream_model.clone()).collect::<Vec<_>>()
    };
    assert_eq!(listed(&["free", "default", "paid"], true), ["default"]);
    assert_eq!(listed(&["free", "default", "paid"], false), ["free", "default", "paid"]);
    assert_eq!(listed(&["free", "paid"], true), ["free", "paid"]);
}

#[test]
fn database_models_are_reported() {
    let message = problems("model_list: []\ngeneral_settings: { store_model_in_db: true }\n");
    assert!(message.contains("does not read models from LiteLLM's database, so list them in this file"), "{message}");
    let config = read(&format!("{}general_settings: {{ store_model_in_db: true }}\n", one(""))).unwrap();
    let remark = config.remarks.last().unwrap();
    assert!(remark.contains("store_model_in_db (models in LiteLLM's database are not served)"), "{remark}");
}

#[test]
fn errors_give_line_and_field() {
    for (text, message) in [
        (
            one("      rpm: many\n"),
            "litellm.yaml:5:12: model_list[0].litellm_params.rpm: `many` is not a number between 1",
        ),
        (one("      tpm: [1]\n"), "model_list[0].litellm_params.tpm: is not a string"),
        (one("      timeout: -5\n"), "model_list[0].litellm_params.timeout: `-5` is not a number"),
        (one("      weight: heavy\n"), "model_list[0].litellm_params.weight"),
        (one("      api_base: nonsense\n"), "model_list[0] (m: its api_base is not a valid base URL"),
        (one("      api_base: https://user:sk-pass@h.invalid\n"), "must not contain a user name or password"),
        (one("    model_info: { id: [] }\n"), "model_list[0].model_info.id"),
        ("model_list:\n  - litellm_params: { model: gpt-4 }\n".into(), "model_list[0].model_name: is missing"),
        ("model_list:\n  - model_name: m\n".into(), "model_list[0].litellm_params.model: is missing"),
        ("model_list: []\n".into(), "model_list: no model is listed"),
        (
            "model_list:\n  - { model_name: m, litellm_params: { model: vertex_ai/gemini } }\n".into(),
            "no entry can be served: model_list[0] (m: Vertex serves `gemini` through an API",
        ),
        ("model_list:\n  - { model_name: m, litellm_params: { model: llama } }\n".into(), "names no provider"),
        ("model_list: {\n".into(), "litellm.yaml:"),
        ("model_list:\n  - model_name:\u{a0}m\n    litellm_params: {}\n".into(), "line 2 contains a non-breaking"),
    ] {
        let error = read(&text).expect_err(&text);
        assert_eq!(error.exit_code(), 64);
        let error = error.to_string();
        assert!(error.contains(message) && !error.contains("sk-pass"), "{text}: {error}");
    }
}

#[test]
fn own_file_can_reference_a_litellm_file_and_add_deployments() {
    let path = std::env::temp_dir().join(format!("quotum-litellm-{}.yaml", std::process::id()));
    std::fs::write(&path, one("      rpm: 5\n    model_info: { id: theirs }\n")).unwrap();
    let own = |id: &str| {
        let limits = "limits: [{ unit: tokens, amount: 5, window: 60s }]";
        let deployment = format!("{{ id: {id}, model: m, upstream: 'http://h.invalid/v1', {limits} }}");
        format!("litellm_config: {}\ndeployments: [{deployment}]\n", path.display())
    };
    let config = read(&own("ours")).unwrap();
    let message = problems(&own("theirs"));
    let broken = one("      rpm: many\n");
    std::fs::write(&path, broken).unwrap();
    let inside = problems(&own("ours"));
    std::fs::remove_file(&path).unwrap();
    let gone = read(&own("ours")).unwrap_err();
    let ids: Vec<&str> = config.deployments.iter().map(|deployment| deployment.id.as_str()).collect();
    assert_eq!(ids, ["ours", "theirs"]);
    assert!(
        message.contains("litellm.yaml:1:17: litellm_config: its deployment `theirs` is also listed in this file"),
        "{message}"
    );
    assert!(inside.starts_with(&format!("{}:5:12: model_list[0].litellm_params.rpm", path.display())), "{inside}");
    assert!(gone.to_string().contains("cannot be read") && gone.exit_code() == 69, "{gone}");
}

#[test]
fn alias_replaces_model_with_the_same_name() {
    let entry =
        |model: &str| format!("  - {{ model_name: {model}, litellm_params: {{ model: openai/{model}, rpm: 5 }} }}\n");
    let text =
        format!("model_list:\n{}{}router_settings: {{ model_group_alias: {{ a: b }} }}\n", entry("a"), entry("b"));
    let config = read(&text).unwrap();
    let served: Vec<_> = config.deployments.iter().map(|one| (&*one.model, one.upstream_model.as_deref())).collect();
    assert_eq!(served, [("b", None), ("a", Some("b"))]);
}

#[test]
fn supported_environments_selects_entries() {
    let entry = |name: &str| {
        format!(
            "  - {{ model_name: {name}, litellm_params: {{ model: openai/{name}, api_key: k }}, model_info: {{ supported_environments: [{name}] }} }}\n"
        )
    };
    let text = format!("model_list:\n{}{}", entry("staging"), entry("production"));
    let env = |name: &str| (name == "LITELLM_ENVIRONMENT").then(|| "production".to_owned());
    let config = parse(&text, "litellm.yaml", &env, &Flags::default()).unwrap();
    assert_eq!(config.deployments.len(), 1);
    assert_eq!(config.deployments[0].model, "production");
    assert!(
        config.remarks[0].contains("is for staging, and LITELLM_ENVIRONMENT is production"),
        "{:?}",
        config.remarks
    );
    assert!(problems(&text).contains("LITELLM_ENVIRONMENT is not set"));
}

#[test]
fn master_key_can_come_from_the_environment() {
    let env = |name: &str| (name == "LITELLM_MASTER_KEY").then(|| "sk-env".to_owned());
    let entry = one("      api_key: k\n");
    for (rest, expected) in [
        ("", vec![Secret::new("sk-env")]),
        ("general_settings: { master_key: sk-file }\n", vec![Secret::new("sk-file")]),
        ("general_settings: { master_key: null }\n", vec![]),
    ] {
        let config = parse(&format!("{entry}{rest}"), "litellm.yaml", &env, &Flags::default()).unwrap();
        assert_eq!(config.proxy.credentials, expected, "{rest}");
    }
}

#[test]
fn protections_must_be_waived_explicitly() {
    let guarded = format!(
        "{}guardrails: [{{ guardrail_name: pii, litellm_params: {{ mode: pre_call, default_on: true }} }}]\n\
         general_settings: {{ custom_auth: a.b }}\n",
        one("")
    );
    let message = problems(&guarded);
    assert!(message.contains("guardrails: quotum does not run guardrails on prompts and responses"), "{message}");
    assert!(message.contains("general_settings.custom_auth: quotum does not run custom authentication"), "{message}");
    assert!(read(&format!("{guarded}quotum: {{ without: [guardrails, custom_auth] }}\n")).is_ok());
    for (section, field) in [
        (
            "litellm_settings: { callbacks: [prometheus, presidio] }",
            "litellm_settings.callbacks: quotum does not run guardrails",
        ),
        ("litellm_settings: { callbacks: hide_secrets }", "litellm_settings.callbacks: quotum does not run guardrails"),
        (
            "general_settings: { allowed_ips: [10.0.0.1] }",
            "general_settings.allowed_ips: quotum does not check callers' IP addresses",
        ),
    ] {
        let message = problems(&format!("{}{section}\n", one("")));
        assert!(message.contains(field), "{message}");
    }
    assert!(read(&format!("{}litellm_settings: {{ callbacks: [prometheus] }}\n", one(""))).is_ok());
}

#[test]
fn entries_that_share_a_limit_must_agree() {
    let entry = |name: &str, tpm: u32, terms: &str| {
        format!(
            "  - {{ model_name: {name}, litellm_params: {{ model: openai/{name}, tpm: {tpm} }}, model_info: {{ quotum: {{ limit_id: s{terms} }} }} }}\n"
        )
    };
    let two = |tpm: u32, terms: &str| format!("model_list:\n{}{}", entry("a", 5, ""), entry("b", tpm, terms));
    assert!(read(&two(5, "")).is_ok());
    for (text, field) in [(two(6, ""), "limits"), (two(5, ", mode: observe"), "mode")] {
        let message = problems(&text);
        assert!(
            message.starts_with("litellm.yaml:3:") && message.contains("shares the limit `s`"),
            "{field}: {message}"
        );
    }
}

#[test]
fn includes_and_json_are_supported() {
    let folder = std::env::temp_dir().join(format!("quotum-include-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("models.yaml"), format!("\u{feff}{}", one("      rpm: many\n"))).unwrap();
    let root = folder.join("config.yaml");
    let text =
        "include: [models.yaml]\nlitellm_settings: { drop_params: true }\nlitellm_settings: { num_retries: 2 }\n";
    let included = |text: &str| parse(text, &root.display().to_string(), &env, &Flags::default());
    let message = included(text).unwrap_err().to_string();
    std::fs::write(folder.join("models.yaml"), one("")).unwrap();
    let config = included(text);
    std::fs::remove_dir_all(&folder).unwrap();
    assert!(message.contains("models.yaml:5:12: model_list[0].litellm_params.rpm"), "{message}");
    assert_eq!(config.unwrap().deployments.len(), 1);
    assert!(
        included(text).unwrap_err().to_string().contains("config.yaml:1:11: include: "),
        "a missing include must be an error"
    );
    let json = r#"{"model_list": [{"model_name": "m", "litellm_params": {"model": "openai/gpt"}}]}"#;
    assert_eq!(read(json).unwrap().deployments.len(), 1);
}

#[test]
fn opt_in_guardrail_rejects_only_requests_that_ask_for_it() {
    let terms = |terms: &str| format!("guardrails: [{{ guardrail_name: pii, litellm_params: {{ {terms} }} }}]");
    let refuses = |section: &str| {
        let deployments = read(&format!("{}{section}\n", one(""))).ok()?.deployments;
        Some(deployments[0].access.rejects_guardrails)
    };
    for (section, expected) in [
        (terms("mode: pre_call"), Some(true)),
        (terms("mode: [pre_call, post_call], default_on: false"), Some(true)),
        (terms("mode: pre_call, default_on: true"), None),
        (terms("guardrail: presidio"), None),
        (terms("mode: pre_call, default_on: os.environ/ON"), None),
        // This guardrail applies only to logs, and quotum does not log prompts.
        (terms("mode: logging_only, default_on: true"), Some(false)),
        ("guardrails: [{ guardrail_name: pii }]".into(), None),
        ("guardrails: []".into(), Some(false)),
        ("litellm_settings: { guardrails: [{ injection: { callbacks: [a], default_on: false } }] }".into(), Some(true)),
        ("litellm_settings: { guardrails: [{ injection: { callbacks: [a], default_on: true } }] }".into(), None),
        ("policies: { strict: { guardrails: { add: [pii] } } }".into(), Some(true)),
        ("policy_attachments: [{ policy: strict, scope: '*' }]".into(), None),
        (format!("{}\nquotum: {{ without: [guardrails] }}", terms("mode: pre_call")), Some(false)),
    ] {
        assert_eq!(refuses(&section), expected, "{section}");
    }
}

#[test]
fn priority_reservations_become_classes() {
    let file = |settings: &str| format!("{}litellm_settings: {settings}\n", one("      rpm: 100\n"));
    let weights = |settings: &str| {
        let config = read(&file(settings)).unwrap();
        assert_eq!(config.remarks, Vec::<String>::new());
        let classes = config.deployments[0].classes.weights.clone();
        classes.into_iter().map(|(name, weight)| format!("{name} {weight}")).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(weights("{ priority_reservation: { prod: 0.9, dev: 0.1 } }"), "prod 900, dev 100, default 250");
    let settings = "priority_reservation_settings: { default_priority: 0, saturation_threshold: 0.5 }";
    let amounts = "prod: { type: rpm, value: 80 }, dev: { type: percent, value: 0.2 }";
    let all = format!("{{ priority_reservation: {{ {amounts} }}, {settings} }}");
    assert_eq!(weights(&all), "prod 800, dev 200, default 0");
    let message = problems(&file("{ priority_reservation: { prod: most } }"));
    assert!(message.contains("litellm_settings.priority_reservation.prod: `most` is not a number"), "{message}");
}
