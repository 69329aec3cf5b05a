//! Tests for resolving a LiteLLM entry's URL, API key and headers, and for the reasons why entries are skipped.

use std::sync::Arc;

use super::*;
use crate::config::AwsKeys;

/// Returns the entry's base URL and API key, or the reason why it is skipped.
fn resolve(params: &str, rest: &str) -> Result<(String, Option<String>), String> {
    let text = format!("model_list:\n  - {{ model_name: m, litellm_params: {{ {params} }} }}\n{rest}");
    let config = read(&text).map_err(|error| error.to_string())?;
    let deployment = &config.deployments[0];
    Ok((deployment.upstream.to_string(), deployment.api_key.as_ref().map(|key| key.reveal().to_owned())))
}

#[test]
fn base_url_follows_litellm_precedence() {
    let list = "credential_list: [{ credential_name: inside, credential_values: { api_base: 'http://c.invalid/v1', api_key: k-c } }]\n";
    let named = "model: openai/m, litellm_credential_name: inside";
    let defaults = "router_settings: { default_litellm_params: { api_base: 'http://d.invalid/v1', api_key: k-d } }\n";
    let all = "litellm_settings: { api_base: 'http://a.invalid/v1', api_key: k-a }\n";
    for (params, rest, base, key) in [
        (named, list, "http://c.invalid/v1", "k-c"),
        ("model: openai/m, litellm_credential_name: inside, api_key: k-o", list, "http://c.invalid/v1", "k-o"),
        ("model: openai/m, api_base: 'http://o.invalid/v1', api_key: k-o", defaults, "http://d.invalid/v1", "k-d"),
        ("model: openai/m", all, "http://a.invalid/v1", "k-a"),
        ("model: openai/m, api_base: '', api_key: ''", all, "http://a.invalid/v1", "k-a"),
        ("model: openai/m, api_base: 'http://o.invalid/v1'", all, "http://o.invalid/v1", "k-a"),
        (
            "model: openai/m, api_base: 'http://o.invalid/v1', base_url: 'http://u.invalid/v1'",
            "",
            "http://u.invalid/v1",
            "sk-openai",
        ),
    ] {
        assert_eq!(resolve(params, rest), Ok((base.to_owned(), Some(key.to_owned()))), "{params} {rest}");
    }
    let text = "model_list: [{ model_name: m, litellm_params: { model: openai/m } }]";
    let env = |name: &str| (name == "OPENAI_API_BASE").then(|| "http://e.invalid/v1".to_owned());
    let config = parse(text, "litellm.yaml", &env, &Flags::default()).unwrap();
    assert_eq!(config.deployments[0].upstream, "http://e.invalid/v1".parse::<Uri>().unwrap());
}

#[test]
fn variable_value_is_hidden_when_provider_is_unknown() {
    let text = "model_list: [{ model_name: m, litellm_params: { model: os.environ/MODEL } }]";
    for held in ["secret-m", "secret/m"] {
        let env = |name: &str| (name == "MODEL").then(|| held.to_owned());
        let output = parse(text, "litellm.yaml", &env, &Flags::default()).unwrap_err().to_string();
        assert!(output.contains("MODEL names no known provider") && !output.contains("secret"), "{output}");
    }
}

/// Falling back to the provider's public URL would send it prompts that are not meant for it.
#[test]
fn entry_with_unsupported_routing_is_skipped() {
    for (params, why) in [
        (
            "model: openai/m, litellm_credential_name: other",
            "its credential `other` is not in the file's credential_list",
        ),
        ("model: openai/m, use_litellm_proxy: true", "`use_litellm_proxy` changes how its requests are routed"),
        ("model: openai/m, mock_response: hello", "it has a `mock_response`"),
        ("model: groq/m", "has no key. Add api_key, or set GROQ_API_KEY"),
        ("model: azure/d, api_base: 'https://h.invalid'", "has no key. Add api_key, or set AZURE_OPENAI_API_KEY"),
        (
            "model: qwen/q, api_base: 'https://h.invalid', api_key: k",
            "If its API is OpenAI-compatible, write openai/qwen/q",
        ),
        ("model: zhipu/glm, api_key: k", "If its API is OpenAI-compatible, write openai/glm and set api_base"),
        ("model: cloudflare/m, api_key: k", "has no api_base. Add one, or set CLOUDFLARE_ACCOUNT_ID"),
        ("model: bedrock/amazon.titan-embed-text-v2:0, api_key: k", "through Converse"),
        ("model: hosted_vllm/m", "has no api_base"),
        (
            "model: bedrock/anthropic.claude-x, api_key: k, guardrailConfig: { guardrailIdentifier: g }",
            "modifies or checks its prompts with `guardrailConfig`",
        ),
        ("model: openai/m, guardrails: [pii]", "modifies or checks its prompts with `guardrails`"),
        (
            "model: azure/d, api_base: 'https://h.invalid', api_version: 21.10.2024",
            "api_version `21.10.2024` is not an Azure",
        ),
        ("model: text-embedding-005", "names no provider"),
        ("model: olmo-2", "names no provider"),
        ("model: gpt-oss-120b", "names no provider"),
        ("model: azure/d, api_base: 'https://h.invalid', client_id: c, azure_username: u", "signs in with Entra"),
        ("model: vertex_ai/mistral-large, vertex_project: p", "through an API that quotum does not support"),
        ("model: vertex_ai/claude-sonnet-4-5", "has no vertex_project"),
        (
            "model: vertex_ai/gemini-2.5-flash, api_key: k, api_base: 'https://generativelanguage.googleapis.com/'",
            "Prefix the model with gemini/ and remove api_base",
        ),
    ] {
        let message = resolve(params, "").expect_err(params);
        assert!(message.contains("no entry can be served: model_list[0]") && message.contains(why), "{message}");
    }
    let all = "litellm_settings: { use_litellm_proxy: true }\n";
    assert!(
        resolve("model: openai/m", all)
            .unwrap_err()
            .contains("`use_litellm_proxy` changes how its requests are routed")
    );
    let env = |name: &str| (name == "AZURE_API_KEY").then(|| "k-other".to_owned());
    for (signs_in, key) in [("azure_ad_token: t", Some("t")), ("tenant_id: t", None)] {
        let azure = "model: azure/d, api_base: 'https://h.invalid'";
        let text = format!("model_list: [{{ model_name: m, litellm_params: {{ {azure}, {signs_in} }} }}]");
        let config = parse(&text, "litellm.yaml", &env, &Flags::default()).ok();
        let found = config.and_then(|config| config.deployments[0].api_key.clone());
        assert_eq!(found.as_ref().map(Secret::reveal), key, "{signs_in}");
    }
    for harmless in ["use_litellm_proxy: false", "extra_headers: {}", "organization: null"] {
        assert!(resolve(&format!("model: openai/m, {harmless}"), "").is_ok(), "{harmless}");
    }
}

#[test]
fn every_provider_uses_its_default_url() {
    for provider in provider::all() {
        let Some(base) = provider.base else { continue };
        let text =
            format!("model_list: [{{ model_name: m, litellm_params: {{ model: {}/some-model }} }}]", provider.name);
        let key = provider.keys[0];
        let env = |name: &str| (name == key || base.contains(&format!("${name}"))).then(|| format!("k-{name}"));
        let base = base.replace('$', "k-");
        let config = parse(&text, "litellm.yaml", &env, &Flags::default()).unwrap();
        let deployment = &config.deployments[0];
        assert_eq!(deployment.upstream, base.parse::<Uri>().unwrap(), "{}", provider.name);
        assert_eq!(deployment.api_key.as_ref().map(Secret::reveal), Some(&*format!("k-{key}")), "{}", provider.name);
    }
    for (params, base) in [
        ("model: ollama/llama3, api_base: 'http://h.invalid:11434'", "http://h.invalid:11434/v1"),
        ("model: gemini/g, api_base: 'https://h.invalid/v1beta'", "https://h.invalid/v1beta/openai"),
        ("model: groq/m, api_base: 'https://h.invalid/v1/chat/completions'", "https://h.invalid/v1"),
        ("model: mistral/m, api_base: 'https://h.invalid'", "https://h.invalid/v1"),
        (
            "model: azure_ai/m, api_key: k, api_base: 'https://x.services.ai.azure.com'",
            "https://x.services.ai.azure.com/models",
        ),
        (
            "model: azure/mistral-large-latest, api_key: k, api_base: 'https://x.eastus.models.ai.azure.com'",
            "https://x.eastus.models.ai.azure.com/",
        ),
        (
            "model: azure/mistral-large-latest, api_key: k, api_base: 'https://x.eastus2.inference.ai.azure.com/v1'",
            "https://x.eastus2.inference.ai.azure.com/v1",
        ),
        (
            "model: azure/gpt-4o, deployment_id: d, api_key: k, api_base: 'https://h.invalid', api_version: 2024-10-21",
            "https://h.invalid/openai/deployments/d?api-version=2024-10-21",
        ),
        (
            "model: gpt-4o, azure: true, api_key: k, api_base: 'https://h.invalid', api_version: 2024-10-21",
            "https://h.invalid/openai/deployments/gpt-4o?api-version=2024-10-21",
        ),
        ("model: azure/command-r-08-2024, api_key: k, api_base: 'https://h.invalid/x'", "https://h.invalid/x"),
        (
            "model: azure/mistral-prod, api_key: k, api_base: 'https://h.invalid', api_version: 2024-10-21",
            "https://h.invalid/openai/deployments/mistral-prod?api-version=2024-10-21",
        ),
        // The host starts with `/models`, like the path.
        (
            "model: azure_ai/m, api_key: k, api_base: 'https://models-x.services.ai.azure.com/models'",
            "https://models-x.services.ai.azure.com/models",
        ),
        (
            "model: bedrock/converse/openai.gpt, api_key: k, aws_region_name: eu-west-1",
            "https://bedrock-runtime.eu-west-1.amazonaws.com/openai/v1",
        ),
        (
            "model: bedrock/us-east-1/anthropic.claude-x, api_key: k, aws_region_name: eu-west-1",
            "https://bedrock-runtime.eu-west-1.amazonaws.com/anthropic/v1",
        ),
        (
            "model: bedrock/cn-north-1/anthropic.claude-x, api_key: k",
            "https://bedrock-runtime.cn-north-1.amazonaws.com.cn/anthropic/v1",
        ),
        (
            "model: us.anthropic.claude-x, api_key: k, aws_bedrock_runtime_endpoint: 'https://vpce.invalid'",
            "https://vpce.invalid/anthropic/v1",
        ),
        ("model: cloudflare/m, api_key: k, api_base: 'https://h.invalid/a/ai/run'", "https://h.invalid/a/ai/v1"),
        (
            "model: azure_ai/gpt-4.1, api_key: k, api_base: 'https://x.openai.azure.com', api_version: 2024-10-21",
            "https://x.openai.azure.com/openai/deployments/gpt-4.1?api-version=2024-10-21",
        ),
        // The model has no provider prefix, so the URL determines the provider.
        ("model: qwen/qwen3, api_base: 'https://api.groq.com/openai/v1'", "https://api.groq.com/openai/v1"),
    ] {
        assert_eq!(resolve(params, "").unwrap().0, base, "{params}");
    }
}

#[test]
fn entry_headers_and_parameters_are_added_to_requests() {
    let params = "      organization: org-1\n      extra_headers: { x-tenant: os.environ/MASTER }\n      temperature: 0.5\n      max_tokens: 64\n      extra_body: { top_k: 3, custom: { a: [1] } }\n";
    let config = read(&one(params)).unwrap();
    let deployment = &config.deployments[0];
    let access = &deployment.access;
    let headers: Vec<_> = access.headers.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap())).collect();
    assert_eq!(headers, [("openai-organization", "org-1"), ("x-tenant", "sk-master")]);
    assert_eq!(deployment.default_max_tokens, 64);
    let sent = |path: &str, body: &'static str| {
        let body = access.with_defaults(path, axum::body::Bytes::from_static(body.as_bytes()));
        serde_json::from_slice::<serde_json::Value>(&body).unwrap()
    };
    let expected =
        serde_json::json!({"model": "m", "temperature": 1, "top_k": 3, "custom": {"a": [1]}, "max_tokens": 64});
    assert_eq!(sent("/chat/completions", r#"{"model":"m","temperature":1}"#), expected);
    assert_eq!(sent("/embeddings", r#"{"model":"m"}"#), serde_json::json!({"model": "m", "custom": {"a": [1]}}));
    assert!(config.remarks.iter().all(|remark| !remark.contains("not read")), "{:?}", config.remarks);
}

#[test]
fn bedrock_signs_requests_when_it_has_no_api_key() {
    let read = |params: &str, variables: &[(&str, &str)]| {
        let env = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        let entry = format!("{{ model_name: m, litellm_params: {{ model: bedrock/anthropic.claude-x{params} }} }}");
        let config = parse(&format!("model_list: [{entry}]"), "litellm.yaml", &env, &Flags::default());
        let deployment = config.map_err(|error| error.to_string())?.deployments[0].clone();
        let aws = deployment.access.aws.clone();
        let keys = aws.map(|AwsKeys { id, secret, session, region }| {
            let session = session.map(|session| session.reveal().to_owned());
            (id, secret.reveal().to_owned(), session, region)
        });
        Ok::<_, String>((keys, deployment.api_key.as_ref().map(|key| key.reveal().to_owned())))
    };
    let keys = |id: &str, secret: &str, session: Option<&str>, region: &str| {
        Ok((Some((id.into(), secret.into(), session.map(str::to_owned), region.into())), None))
    };
    let there = [("AWS_ACCESS_KEY_ID", "E"), ("AWS_SECRET_ACCESS_KEY", "es"), ("AWS_SESSION_TOKEN", "et")];
    let written = ", aws_access_key_id: A, aws_secret_access_key: s, aws_region_name: eu-west-1";
    assert_eq!(
        read(written, &there),
        keys("A", "s", None, "eu-west-1"),
        "the environment's session token must not be used with the entry's keys"
    );
    assert_eq!(read("", &there), keys("E", "es", Some("et"), "us-west-2"));
    let bearer = [("AWS_BEARER_TOKEN_BEDROCK", "b")];
    assert_eq!(read(written, &bearer), Ok((None, Some("b".into()))), "a bearer token takes precedence, as in LiteLLM");
    for (params, why) in [
        (
            "",
            "aws_secret_access_key (or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY), or set AWS_BEARER_TOKEN_BEDROCK",
        ),
        (", aws_access_key_id: A", "has no key. Add aws_access_key_id"),
        (
            ", aws_access_key_id: A, aws_secret_access_key: s, aws_role_name: r",
            "signs in to AWS with its `aws_role_name`",
        ),
    ] {
        let output = read(params, &[]).unwrap_err();
        assert!(output.contains(why), "{params}: {output}");
    }
}

#[test]
fn vertex_model_url_sets_location_and_model() {
    for (publisher, end, model) in
        [("google", "endpoints/openapi", "google/x"), ("anthropic", "publishers/anthropic/models", "x")]
    {
        let place = "https://h.invalid/v1/projects/p/locations/eu";
        let entry = format!(
            "model: vertex_ai/claude-y, vertex_project: p, api_base: '{place}/publishers/{publisher}/models/x'"
        );
        let config = read(&format!("model_list: [{{ model_name: m, litellm_params: {{ {entry} }} }}]")).unwrap();
        let deployment = &config.deployments[0];
        assert_eq!(deployment.upstream.to_string(), format!("{place}/{end}"));
        assert_eq!(deployment.upstream_model.as_deref(), Some(model));
    }
}

#[test]
fn vertex_credentials_follow_litellm_precedence() {
    let google = |credentials: Option<&str>| Some(TokenSource::Google(credentials.map(Secret::new)));
    for (params, rest, source) in [
        ("", "", google(None)),
        (", vertex_credentials: /run/key.json", "", google(Some("/run/key.json"))),
        (", vertex_credentials: { type: service_account }", "", google(Some(r#"{"type":"service_account"}"#))),
        ("", "litellm_settings: { vertex_credentials: /run/all.json }", google(Some("/run/all.json"))),
        ("", "quotum: { tokens: { vertex_ai: { file: /run/t } } }", Some(TokenSource::File("/run/t".into()))),
    ] {
        let entry = format!("model: vertex_ai/gemini-3-pro, vertex_project: p{params}");
        let config =
            read(&format!("model_list: [{{ model_name: m, litellm_params: {{ {entry} }} }}]\n{rest}")).unwrap();
        assert_eq!(config.deployments[0].access.token, source, "{params} {rest}");
    }
}

#[test]
fn token_source_replaces_api_key() {
    let tokens = "quotum: { tokens: { vertex_ai: { command: [gcloud, token] }, azure: { file: /run/t }, bedrock: { command: b } } }\n";
    let vertex = |place: &str| format!("model: vertex_ai/gemini-3-pro, vertex_project: p{place}");
    let command = |words: &[&str]| Some(TokenSource::Command(words.iter().map(|word| (*word).to_owned()).collect()));
    for (params, base, source) in [
        (
            vertex(", vertex_location: global"),
            "https://aiplatform.googleapis.com/v1/projects/p/locations/global/endpoints/openapi",
            command(&["gcloud", "token"]),
        ),
        (
            vertex(", vertex_location: eu"),
            "https://aiplatform.eu.rep.googleapis.com/v1/projects/p/locations/eu/endpoints/openapi",
            command(&["gcloud", "token"]),
        ),
        (
            vertex(""),
            "https://us-central1-aiplatform.googleapis.com/v1/projects/p/locations/us-central1/endpoints/openapi",
            command(&["gcloud", "token"]),
        ),
        (
            "model: vertex_ai/claude-haiku-4-5@20251001, vertex_project: p, vertex_location: europe-west1".into(),
            "https://europe-west1-aiplatform.googleapis.com/v1/projects/p/locations/europe-west1/publishers/anthropic/models",
            command(&["gcloud", "token"]),
        ),
        (
            format!(
                "{}, api_base: 'https://h.invalid/v1/projects/q/locations/eu/publishers/google/models/m'",
                vertex("")
            ),
            "https://h.invalid/v1/projects/q/locations/eu/endpoints/openapi",
            command(&["gcloud", "token"]),
        ),
        (
            "model: azure/d, api_base: 'https://h.invalid', api_version: v1, tenant_id: t".into(),
            "https://h.invalid/openai/v1",
            Some(TokenSource::File("/run/t".into())),
        ),
        (
            "model: bedrock/openai.gpt, aws_region_name: eu-west-1".into(),
            "https://bedrock-runtime.eu-west-1.amazonaws.com/openai/v1",
            command(&["sh", "-c", "b"]),
        ),
        (
            "model: azure/d, api_base: 'https://h.invalid', api_version: v1, api_key: k".into(),
            "https://h.invalid/openai/v1",
            None,
        ),
    ] {
        let text = format!("model_list:\n  - {{ model_name: m, litellm_params: {{ {params} }} }}\n{tokens}");
        let config = read(&text).unwrap();
        let deployment = &config.deployments[0];
        assert_eq!((&*deployment.upstream.to_string(), &deployment.access.token), (base, &source), "{params}");
        assert_eq!(deployment.api_key.is_some(), source.is_none());
    }
    for (wrong, message) in [
        ("{ token: {} }", "quotum.token: is not a known setting. Use `without` or `tokens`"),
        ("{ tokens: { azure: /run/t } }", "quotum.tokens.azure: is not a token source. Write { command:"),
        ("{ tokens: { azure: { file: a, command: b } } }", "is not a token source"),
        ("{ tokens: { vertex: { file: a } } }", "quotum.tokens.vertex: is not a supported provider"),
    ] {
        let output = problems(&format!("{}quotum: {wrong}\n", one("")));
        assert!(output.contains(message), "{wrong}: {output}");
    }
}

#[test]
fn unexpanded_placeholders_are_rejected() {
    for (written, message) in [
        (
            "api_base: 'https://h.invalid/accounts/${ACCOUNT}/v1'",
            "its api_base contains a variable reference, which is not expanded",
        ),
        ("api_base: $API_BASE", "its api_base would be sent literally"),
        ("extra_headers: { x-team: '${TEAM}' }", "its header x-team would be sent literally"),
        ("headers: { authorization: 'Bearer $TOKEN' }", "write os.environ/TOKEN"),
        ("api_key: \"k\\u0007\"", "its api_key is empty or contains characters"),
    ] {
        let wrong = one(&format!("      {written}\n"));
        assert!(problems(&wrong).contains(message), "{}", problems(&wrong));
        // The other entries are still served.
        let both = format!("{wrong}  - {{ model_name: other, litellm_params: {{ model: openai/gpt }} }}\n");
        let config = read(&both).unwrap();
        assert_eq!(config.deployments.len(), 1);
        assert!(config.remarks[0].contains(&format!("model_list[0] (m: {}", message.split("write").next().unwrap())));
    }
    let azure = "model: azure/<your-deployment>, api_base: 'https://h.invalid', api_key: k";
    assert!(resolve(azure, "").unwrap_err().contains("`azure/<your-deployment>` is a placeholder"));
    let spaced = "model: openai/m, api_base: 'https://h.invalid/v1 ', api_key: \"k\\n\"";
    assert_eq!(resolve(spaced, ""), Ok(("https://h.invalid/v1".to_owned(), Some("k".to_owned()))));
    for key in [
        "${OPENAI_API_KEY}",
        "$OPENAI_API_KEY",
        "env/OPENAI_API_KEY",
        "${OPENAI_API_KEY:-x}",
        "os.getenv(\"OPENAI_API_KEY\")",
        "os.envrion/OPENAI_API_KEY",
    ] {
        let message = problems(&one(&format!("      api_key: '{key}'\n")));
        assert!(message.contains("write os.environ/OPENAI_API_KEY"), "{message}");
    }
}

#[test]
fn wildcards_resolve_to_their_providers() {
    let entry = |name: &str, params: &str| {
        format!("  - {{ model_name: '{name}', litellm_params: {{ {params} }}, model_info: {{ id: i }} }}\n")
    };
    let served = |name: &str, params: &str| {
        let keys = ["OPENAI_API_KEY", "GROQ_API_KEY", "ANTHROPIC_API_KEY"];
        let env = |name: &str| keys.contains(&name).then(|| format!("k-{name}"));
        let text = format!("model_list:\n{}", entry(name, params));
        let config = parse(&text, "litellm.yaml", &env, &Flags::default()).map_err(|error| error.to_string())?;
        assert!(
            config.deployments[1..].iter().all(|one| one.limit_id.as_deref() == Some("i")),
            "the deployments must share one limit"
        );
        let one = |one: &Arc<Deployment>| format!("{} {}", one.id, one.upstream);
        Ok::<_, String>(config.deployments.iter().map(one).collect::<Vec<_>>())
    };
    for (name, params, expected) in [
        ("openai/*", "model: 'openai/*'", vec!["i https://api.openai.com/v1"]),
        (
            "azure/*",
            "model: 'azure/*', api_key: k, api_base: 'https://x.openai.azure.com', api_version: 2024-10-21",
            vec!["i https://x.openai.azure.com/openai/v1"],
        ),
        ("*", "model: 'groq/*'", vec!["i https://api.groq.com/openai/v1"]),
        (
            "*",
            "model: '*'",
            vec![
                "i https://api.openai.com/v1",
                "i/anthropic https://api.anthropic.com/v1",
                "i/groq https://api.groq.com/openai/v1",
            ],
        ),
        ("gpt-*", "model: 'gpt-*'", vec!["i https://api.openai.com/v1"]),
        ("claude-*", "model: 'claude-*'", vec!["i https://api.anthropic.com/v1"]),
        (
            "*",
            "model: '*', api_base: 'http://h.invalid'",
            vec!["i http://h.invalid/", "i/anthropic http://h.invalid/v1"],
        ),
    ] {
        assert_eq!(served(name, params).unwrap(), expected, "{name} {params}");
    }
    for (name, params, why) in [
        ("m", "model: 'openai/*'", "its model `openai/*` is a wildcard, but its model_name is not"),
        ("a/*/*", "model: 'openai/*'", "has more wildcards than its model"),
        ("azure/*", "model: 'azure/*', api_key: k, api_base: 'https://h.invalid'", "its URL contains the model name"),
        ("mine-*", "model: 'mine-*'", "names no provider"),
    ] {
        let message = served(name, params).unwrap_err();
        assert!(message.contains(why), "{name} {params}: {message}");
    }
}

#[test]
fn a_bare_name_is_openais_by_its_form_or_by_the_prices_file() {
    let base = |model: &str, rest: &str| resolve(&format!("model: '{model}'"), rest).ok().map(|(base, _)| base);
    let openai = base("openai/m", "");
    assert!(openai.is_some());

    for model in ["gpt-6-astra", "gpt-12.1-lyra", "o7-deep", "ft:gpt-9:acme::x", "text-embedding-3-small", "tts-1-hd"] {
        assert_eq!(base(model, ""), openai, "{model}");
    }

    let prices = concat!("quotum: { prices_file: '", env!("CARGO_MANIFEST_DIR"), "/tests/prices/providers.json' }");
    assert_eq!([base("lyra-latest", ""), base("lyra-latest", prices)], [None, openai]);
    assert_eq!(base("mistral-lyra", prices), None, "the file lists it for another provider");
}
