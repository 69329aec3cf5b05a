//! LiteLLM's files as people write them, and what becomes of each line.

use super::super::{Config, ConfigError, Flags, parse};
use super::limits::no_limit;
use super::*;
use crate::config::{Timeouts, profile};
use crate::layer::parts::Counted;
use crate::ledger::{WindowKind, Zone};
use crate::{Portion, Unit};
use axum::http::Uri;

mod endpoint;

mod terms;

fn env(name: &str) -> Option<String> {
    let known = [("OPENAI_API_KEY", "sk-openai"), ("AZURE_KEY", "sk-azure"), ("MASTER", "sk-master"), ("EMPTY", "")];
    known.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

fn read(text: &str) -> Result<Config, ConfigError> {
    parse(text, "litellm.yaml", &env, &Flags::default())
}

fn problems(text: &str) -> String {
    read(text).expect_err("the text is wrong").to_string()
}

/// One entry with these parameters.
fn one(params: &str) -> String {
    format!("model_list:\n  - model_name: m\n    litellm_params:\n      model: openai/gpt\n{params}")
}

fn units(deployment: &Deployment) -> Vec<(Unit, u64)> {
    deployment.quotas.iter().map(|quota| (quota.unit(), quota.amount())).collect()
}

/// A gateway of a middling company: two regions, a fallback, embeddings, and what else stands
/// in such a file.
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
fn models_that_litellm_asks_at_responses_alone_are_named() {
    let entry = "{ model_name: m, litellm_params: { model: openai/responses/gpt-4o, api_key: k, tpm: 9 } }";
    let config = read(&format!("model_list: [{entry}]")).unwrap();
    let why = "models that LiteLLM asks at /v1/responses alone, and that are not translated here: m";
    assert_eq!(config.remarks, [format!("litellm.yaml: {why}")]);
    assert_eq!(config.deployments[0].upstream_model.as_deref(), Some("gpt-4o"));
}

#[test]
fn a_file_as_it_is_becomes_deployments() {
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
    // Under its alias a deployment has the same limits, not further ones.
    let alias = found("gpt-4", Some("chat-large-eastus"), azure);
    assert_eq!(alias.limit_id.as_deref(), Some("chat-large-eastus"));
    assert_eq!(config.deployments.len(), 8);
    assert_eq!(config.proxy.credentials, [Secret::new("sk-master")]);
    // Guarded by the master key, it listens where LiteLLM does.
    assert_eq!(config.proxy.listen, super::super::Listen::Everywhere(4_000));
}

#[test]
fn what_is_not_read_is_said_once_and_without_its_value() {
    let config = read(GATEWAY).unwrap();
    let [skipped, ignored] = &config.remarks[..] else { panic!("{:#?}", config.remarks) };
    assert!(
        skipped.starts_with("litellm.yaml: models that are not served: model_list[5] (sonnet-bedrock: "),
        "{skipped}"
    );
    assert!(skipped.contains("has no key; write aws_access_key_id"), "{skipped}");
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

/// As the quick start of LiteLLM's documentation goes: one line a model, nothing else.
#[test]
fn a_file_without_limits_is_served_without_limits_and_says_so() {
    let text = "model_list:\n  - model_name: small\n    litellm_params:\n      model: gpt-4o-mini\n  - {model_name: fake, litellm_params: {model: openai/fake, api_key: k, api_base: http://h.invalid/}}\n";
    let config = read(text).unwrap();
    assert_eq!(config.deployments[1].upstream, "http://h.invalid".parse::<Uri>().unwrap());
    assert!(config.deployments.iter().all(|deployment| deployment.quotas == [no_limit()]));
    assert_eq!(config.remarks, ["litellm.yaml: models without a limit (name tpm or rpm): small, fake"]);
}

#[test]
fn limits_are_believed_in_litellms_order() {
    let text = "model_list:\n  - model_name: m\n    tpm: 3\n    litellm_params: { model: openai/gpt, tpm: 2, rpm: 5 }\n    model_info: { tpm: 1, rpm: 4, itpm: 6 }\n";
    let config = read(text).unwrap();
    assert_eq!(units(&config.deployments[0]), [(Unit::Tokens, 3), (Unit::Requests, 5), (Unit::InputTokens, 6)]);
    let defaults = format!("{}router_settings: {{ default_litellm_params: {{ rpm: 9, timeout: 5 }} }}\n", one(""));
    let config = read(&defaults).unwrap();
    assert_eq!(units(&config.deployments[0]), [(Unit::Requests, 9)]);
    assert_eq!(config.deployments[0].timeouts.first_byte.as_secs(), 5);
}

#[test]
fn limits_per_day_begin_when_the_file_says() {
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
    let told = problems(&one("      rpd: 50\n      daily_reset_time: noon\n"));
    assert!(
        told.contains("litellm_params.daily_reset_time: `noon` is not a time in UTC; write it like '08:00'"),
        "{told}"
    );
}

#[test]
fn an_entry_that_callers_do_not_get_there_is_not_served() {
    let listed = |about: &str| {
        let first = one(&format!("    model_info: {{ {about} }}\n"));
        let config = read(&format!("{first}  - {{ model_name: other, litellm_params: {{ model: openai/gpt }} }}\n"));
        let config = config.unwrap();
        (config.deployments.len(), config.remarks[0].clone())
    };
    for (about, why) in [
        ("blocked: true", "(m: is paused by its model_info.blocked)"),
        ("team_id: t", "(m: is kept for a team"),
        ("access_windows: [{ start: '09:00', end: '17:00', timezone: UTC, team_ids: [t] }]", "(m: is kept for a team"),
    ] {
        let (served, remark) = listed(about);
        assert!(served == 1 && remark.contains(why), "{about}: {remark}");
    }
    for harmless in ["blocked: false", "team_id: null", "access_windows: []"] {
        assert_eq!(listed(harmless).0, 2, "{harmless}");
    }
}

#[test]
fn weights_may_be_fractions_and_those_without_are_asked_last() {
    let entry =
        |weight: &str| format!("  - model_name: m\n    litellm_params: {{ model: openai/gpt, rpm: 5, {weight} }}\n");
    let text = format!("model_list:\n{}{}{}", entry("weight: 0.9"), entry("weight: 0.1"), entry(""));
    let weights = |text: &str| -> Vec<u32> {
        read(text).unwrap().deployments.iter().map(|deployment| deployment.weight).collect()
    };
    assert_eq!(weights(&text), [900, 100, 0]);
    // Without any, the limits weigh, as LiteLLM's own rpm and tpm do.
    let entry = |rpm: u32| format!("  - model_name: m\n    litellm_params: {{ model: openai/gpt, rpm: {rpm} }}\n");
    assert_eq!(weights(&format!("model_list:\n{}{}", entry(900), entry(300))), [100, 33]);
}

#[test]
fn an_id_holds_no_secret_and_is_nobody_elses() {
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
    let told = problems(&format!("model_list:\n{named}{named}"));
    assert!(told.contains("litellm.yaml:3:") && told.contains("model_list[1].model_info.id: `7` is taken"), "{told}");
}

#[test]
fn the_keep_alive_timeout_comes_from_the_environment_or_is_reported() {
    for (value, seconds, is_reported) in [("50", 50, false), ("", 4, false), ("long", 4, true)] {
        let text = format!("{}environment_variables: {{ AIOHTTP_KEEPALIVE_TIMEOUT: '{value}' }}\n", one(""));
        let config = read(&text).unwrap();
        assert_eq!(config.deployments[0].timeouts.keep_alive.as_secs(), seconds);
        assert_eq!(config.remarks.iter().any(|remark| remark.contains("AIOHTTP_KEEPALIVE_TIMEOUT")), is_reported);
    }
}

#[test]
fn a_timeout_of_streams_alone_is_named_with_its_reason() {
    let text =
        format!("{}router_settings: {{ stream_timeout: 20 }}\n", one("      timeout: 300\n      stream_timeout: 30\n"));
    let config = read(&text).unwrap();
    // A whole answer may take as long as it did there.
    let Timeouts { first_byte, idle, .. } = config.deployments[0].timeouts;
    assert_eq!((first_byte, idle), (Duration::from_secs(300), Duration::from_secs(300)));
    for place in ["litellm_params", "router_settings"] {
        let named =
            format!("{place}.stream_timeout (a timeout holds for whole answers and streams alike; use timeout)");
        assert!(config.remarks.iter().any(|remark| remark.contains(&named)), "{:?}", config.remarks);
    }
}

#[test]
fn variables_come_from_the_file_first() {
    let text = format!("{}environment_variables:\n  KEY: sk-file\n", one("      api_key: os.environ/KEY\n"));
    assert_eq!(read(&text).unwrap().deployments[0].api_key.as_ref().map(Secret::reveal), Some("sk-file"));
}

/// Files list more providers than have a key here.
#[test]
fn an_entry_whose_variable_is_not_set_is_named_and_the_others_are_served() {
    let unset = one("      api_key: os.environ/NO_SUCH_KEY\n");
    let why = "model_list[0] (m: its api_key is in the environment variable NO_SUCH_KEY, which is not set)";
    assert!(problems(&unset).contains(&format!("no entry can be served: {why}")), "{}", problems(&unset));
    let two = format!(
        "{unset}  - {{ model_name: next, litellm_params: {{ model: openai/next, api_key: os.environ/NO_SUCH_KEY }} }}\n"
    );
    let config = read(&format!("{two}  - {{ model_name: other, litellm_params: {{ model: openai/gpt }} }}\n")).unwrap();
    assert_eq!(config.deployments.len(), 1);
    assert!(config.remarks[0].contains(&format!("{why}, model_list[1] (next: the same)")), "{:?}", config.remarks);
    for (written, name) in [
        ("api_base: os.environ/EMPTY", "api_base"),
        ("extra_headers: { x-team: os.environ/NO_SUCH_KEY }", "extra_headers"),
        ("extra_body: { user: os.environ/NO_SUCH_KEY }", "extra_body"),
        ("temperature: os.environ/NO_SUCH_KEY", "temperature"),
    ] {
        let told = problems(&one(&format!("      {written}\n")));
        assert!(told.contains(&format!("its {name} is in the environment variable")), "{told}");
    }
    let guarded = format!("{}general_settings: {{ master_key: os.environ/NO_SUCH_KEY }}\n", one(""));
    assert!(problems(&guarded).contains("general_settings.master_key: the environment variable"), "who may ask?");
}

#[test]
fn without_tags_a_request_goes_where_litellm_sends_it() {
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
fn models_in_a_database_are_not_forgotten_in_silence() {
    let told = problems("model_list: []\ngeneral_settings: { store_model_in_db: true }\n");
    assert!(told.contains("those in LiteLLM's database are not read, so write them here"), "{told}");
    let config = read(&format!("{}general_settings: {{ store_model_in_db: true }}\n", one(""))).unwrap();
    let remark = config.remarks.last().unwrap();
    assert!(remark.contains("store_model_in_db (models in LiteLLM's database are not served)"), "{remark}");
}

#[test]
fn what_is_wrong_is_named_with_its_line_and_field() {
    for (text, told) in [
        (
            one("      rpm: many\n"),
            "litellm.yaml:5:12: model_list[0].litellm_params.rpm: `many` is not a number between 1",
        ),
        (one("      tpm: [1]\n"), "model_list[0].litellm_params.tpm: is not a text"),
        (one("      timeout: -5\n"), "model_list[0].litellm_params.timeout: `-5` is not a number"),
        (one("      weight: heavy\n"), "model_list[0].litellm_params.weight"),
        (one("      api_base: nonsense\n"), "model_list[0] (m: its api_base is not the base of an API"),
        (one("      api_base: https://user:sk-pass@h.invalid\n"), "must not carry a user or password"),
        (one("    model_info: { id: [] }\n"), "model_list[0].model_info.id"),
        ("model_list:\n  - litellm_params: { model: gpt-4 }\n".into(), "model_list[0].model_name: is missing"),
        ("model_list:\n  - model_name: m\n".into(), "model_list[0].litellm_params.model: is missing"),
        ("model_list: []\n".into(), "model_list: no model is listed"),
        (
            "model_list:\n  - { model_name: m, litellm_params: { model: vertex_ai/gemini } }\n".into(),
            "no entry can be served: model_list[0] (m: Vertex serves `gemini` by another API",
        ),
        ("model_list:\n  - { model_name: m, litellm_params: { model: llama } }\n".into(), "names no provider"),
        ("model_list: {\n".into(), "litellm.yaml:"),
        ("model_list:\n  - model_name:\u{a0}m\n    litellm_params: {}\n".into(), "line 2 holds a space that is none"),
    ] {
        let error = read(&text).expect_err(&text);
        assert_eq!(error.exit_code(), 64);
        let error = error.to_string();
        assert!(error.contains(told) && !error.contains("sk-pass"), "{text}: {error}");
    }
}

#[test]
fn our_own_file_may_name_it_and_list_more() {
    let path = std::env::temp_dir().join(format!("quotum-litellm-{}.yaml", std::process::id()));
    std::fs::write(&path, one("      rpm: 5\n    model_info: { id: theirs }\n")).unwrap();
    let own = |id: &str| {
        let limits = "limits: [{ unit: tokens, amount: 5, window: 60s }]";
        let deployment = format!("{{ id: {id}, model: m, upstream: 'http://h.invalid/v1', {limits} }}");
        format!("litellm_config: {}\ndeployments: [{deployment}]\n", path.display())
    };
    let config = read(&own("ours")).unwrap();
    let told = problems(&own("theirs"));
    let broken = one("      rpm: many\n");
    std::fs::write(&path, broken).unwrap();
    let inside = problems(&own("ours"));
    std::fs::remove_file(&path).unwrap();
    let gone = read(&own("ours")).unwrap_err();
    let ids: Vec<&str> = config.deployments.iter().map(|deployment| deployment.id.as_str()).collect();
    assert_eq!(ids, ["ours", "theirs"]);
    assert!(told.contains("litellm.yaml:1:17: litellm_config: its deployment `theirs` is listed here, too"), "{told}");
    assert!(inside.starts_with(&format!("{}:5:12: model_list[0].litellm_params.rpm", path.display())), "{inside}");
    assert!(gone.to_string().contains("cannot be read") && gone.exit_code() == 69, "{gone}");
}

#[test]
fn an_alias_wins_over_a_model_of_its_name() {
    let entry =
        |model: &str| format!("  - {{ model_name: {model}, litellm_params: {{ model: openai/{model}, rpm: 5 }} }}\n");
    let text =
        format!("model_list:\n{}{}router_settings: {{ model_group_alias: {{ a: b }} }}\n", entry("a"), entry("b"));
    let config = read(&text).unwrap();
    let served: Vec<_> = config.deployments.iter().map(|one| (&*one.model, one.upstream_model.as_deref())).collect();
    assert_eq!(served, [("b", None), ("a", Some("b"))]);
}

#[test]
fn an_entry_is_served_where_its_environment_is() {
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
fn a_master_key_may_stand_in_the_environment() {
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
fn protection_is_dropped_only_where_somebody_says_so() {
    let guarded = format!(
        "{}guardrails: [{{ guardrail_name: pii, litellm_params: {{ mode: pre_call, default_on: true }} }}]\n\
         general_settings: {{ custom_auth: a.b }}\n",
        one("")
    );
    let told = problems(&guarded);
    assert!(told.contains("guardrails: prompts and answers are not checked here"), "{told}");
    assert!(told.contains("general_settings.custom_auth: callers are not checked by it here"), "{told}");
    assert!(read(&format!("{guarded}quotum: {{ without: [guardrails, custom_auth] }}\n")).is_ok());
    for (section, field) in [
        ("litellm_settings: { callbacks: [prometheus, presidio] }", "litellm_settings.callbacks: prompts"),
        ("litellm_settings: { callbacks: hide_secrets }", "litellm_settings.callbacks: prompts"),
        ("general_settings: { allowed_ips: [10.0.0.1] }", "general_settings.allowed_ips: callers' addresses"),
    ] {
        let told = problems(&format!("{}{section}\n", one("")));
        assert!(told.contains(field), "{told}");
    }
    assert!(read(&format!("{}litellm_settings: {{ callbacks: [prometheus] }}\n", one(""))).is_ok());
}

#[test]
fn entries_that_share_a_limit_agree_on_it() {
    let entry = |name: &str, tpm: u32, terms: &str| {
        format!(
            "  - {{ model_name: {name}, litellm_params: {{ model: openai/{name}, tpm: {tpm} }}, model_info: {{ quotum: {{ limit_id: s{terms} }} }} }}\n"
        )
    };
    let two = |tpm: u32, terms: &str| format!("model_list:\n{}{}", entry("a", 5, ""), entry("b", tpm, terms));
    assert!(read(&two(5, "")).is_ok());
    for (text, field) in [(two(6, ""), "limits"), (two(5, ", mode: observe"), "mode")] {
        let told = problems(&text);
        assert!(told.starts_with("litellm.yaml:3:") && told.contains("shares the limit `s`"), "{field}: {told}");
    }
}

#[test]
fn a_file_may_include_others_and_be_written_in_json() {
    let folder = std::env::temp_dir().join(format!("quotum-include-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("models.yaml"), format!("\u{feff}{}", one("      rpm: many\n"))).unwrap();
    let root = folder.join("config.yaml");
    let text =
        "include: [models.yaml]\nlitellm_settings: { drop_params: true }\nlitellm_settings: { num_retries: 2 }\n";
    let included = |text: &str| parse(text, &root.display().to_string(), &env, &Flags::default());
    let told = included(text).unwrap_err().to_string();
    std::fs::write(folder.join("models.yaml"), one("")).unwrap();
    let config = included(text);
    std::fs::remove_dir_all(&folder).unwrap();
    assert!(told.contains("models.yaml:5:12: model_list[0].litellm_params.rpm"), "{told}");
    assert_eq!(config.unwrap().deployments.len(), 1);
    assert!(included(text).unwrap_err().to_string().contains("config.yaml:1:11: include: "), "it is gone");
    let json = r#"{"model_list": [{"model_name": "m", "litellm_params": {"model": "openai/gpt"}}]}"#;
    assert_eq!(read(json).unwrap().deployments.len(), 1);
}

#[test]
fn a_guardrail_that_runs_if_asked_for_refuses_only_who_asks() {
    let terms = |terms: &str| format!("guardrails: [{{ guardrail_name: pii, litellm_params: {{ {terms} }} }}]");
    let refuses = |section: &str| {
        let deployments = read(&format!("{}{section}\n", one(""))).ok()?.deployments;
        Some(deployments[0].access.refuses_guardrails)
    };
    for (section, expected) in [
        (terms("mode: pre_call"), Some(true)),
        (terms("mode: [pre_call, post_call], default_on: false"), Some(true)),
        (terms("mode: pre_call, default_on: true"), None),
        (terms("guardrail: presidio"), None),
        (terms("mode: pre_call, default_on: os.environ/ON"), None),
        // It looks at what is logged, and nothing is.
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
fn parts_that_are_reserved_for_priorities_are_classes_of_callers() {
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
    let told = problems(&file("{ priority_reservation: { prod: most } }"));
    assert!(told.contains("litellm_settings.priority_reservation.prod: `most` is not a number"), "{told}");
}
