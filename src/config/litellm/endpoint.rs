//! Resolution of an entry's upstream URL, API key and headers, in LiteLLM's order of precedence.
//!
//! Invariant: requests go where LiteLLM would send them. Otherwise the entry is skipped and the reason is reported.

use axum::http::{HeaderName, HeaderValue, Uri};
use serde_saphyr::Spanned;

use super::section::{Map, json_of, text_of};
use super::{Entry, Reader, azure, bedrock, identity};
use crate::config::Secret;
use crate::config::model::access::{Access, CLAUDE_ON_VERTEX};
use crate::config::model::deployment::upstream_base;
use crate::config::model::identity::aws;
use crate::config::model::parameters::{is_parameter, rejects_max_tokens};
use crate::config::model::pattern::Wildcard;
use crate::config::model::provider;
use crate::config::model::scalar::placeholder;
use crate::config::yaml::tree::Tree;

/// Unsupported parameters that change a request's destination or identity. An entry that has one is skipped.
const UNSUPPORTED_ROUTING: [&str; 20] = [
    "use_litellm_proxy",
    "mock_response",
    "oauth_client_credentials",
    "oauth_token_url",
    "use_xai_oauth",
    "azure_ad_token_provider",
    "provider_affinity_header",
    "auto_router_config",
    "auto_router_config_path",
    "adaptive_router_config",
    "complexity_router_config",
    "quality_router_config",
    "switchyard_router_config",
    "complexity_router_default_model",
    "quality_router_default_model",
    "openai_identity_token_file",
    "anthropic_federation_rule_id",
    "anthropic_identity_token_file",
    "anthropic_identity_token",
    "token_exchange_endpoint",
];

/// Parameters that make LiteLLM modify or check prompts before sending them.
const PROMPT_HOOKS: [&str; 5] =
    ["guardrails", "guardrailConfig", "prompt_id", "litellm_system_prompt", "vector_store_ids"];

/// Parameters for which `default_litellm_params` takes precedence over the entry and its credential.
const DEFAULTS_FIRST: [&str; 7] =
    ["api_base", "base_url", "api_key", "api_version", "organization", "headers", "extra_headers"];

/// Parameters that make an Azure entry authenticate with Entra ID instead of an API key.
const ENTRA: [&str; 4] = ["azure_ad_token", "tenant_id", "client_id", "azure_username"];

/// An entry's resolved upstream: base URL, model name and credentials.
pub(super) struct ResolvedUpstream {
    pub(super) base: Uri,
    pub(super) upstream_model: String,
    pub(super) api_key: Option<Secret>,
    pub(super) access: Access,
}

/// A provider's resolved URLs, and the places to look for its credentials.
struct ProviderEndpoint {
    base: String,
    /// Whether this URL requires an API key.
    needs_key: bool,
    responses: Option<String>,
    model: String,
    /// The settings, then the variables, to check for an API key if the entry has none.
    settings: Vec<String>,
    variables: Vec<&'static str>,
    /// AWS credentials that sign requests if there is no API key.
    aws: Option<aws::Credentials>,
}

impl<'a> Entry<'a> {
    /// Returns the value that LiteLLM would use for a parameter.
    pub(super) fn param(&self, name: &str) -> Option<&'a Spanned<Tree>> {
        let sections = if DEFAULTS_FIRST.contains(&name) {
            [self.defaults, self.params, self.credential]
        } else {
            [self.params, self.credential, self.defaults]
        };

        // An empty string counts as unset.
        let mut values = sections.into_iter().filter_map(|section| section.get(name));
        values.find(|value| text_of(&value.value).as_deref() != Some(""))
    }

    pub(super) fn sections(&self) -> [Map<'a>; 3] {
        [self.params, self.credential, self.defaults]
    }
}

impl<'a> Reader<'a> {
    /// Returns an entry's upstreams. There are several if its wildcard covers the models of several providers.
    pub(super) fn resolve_upstreams(
        &mut self,
        entry: &Entry<'a>,
        model: &str,
        named: &str,
    ) -> Result<Vec<ResolvedUpstream>, Option<String>> {
        if !model.contains('*') {
            if named.contains('*') {
                return Err(Some(format!(
                    "its model `{named}` is a wildcard, but its model_name is not. Use a wildcard in both or in \
                     neither"
                )));
            }
            return Ok(vec![self.resolve_upstream(entry, named)?]);
        }

        let providers = self.wildcard_providers(entry, named)?;
        let mut upstreams = Vec::new();
        // Without a list of providers, the entry is resolved once, as it is written.
        for provider in providers.iter().copied().map(Some).chain(providers.is_empty().then_some(None)) {
            let full = provider.map(|provider| format!("{provider}/{named}"));
            let mut resolved = self.resolve_upstream(entry, full.as_deref().unwrap_or(named))?;
            if resolved.base.to_string().contains('*') {
                return Err(Some(
                    "its URL contains the model name, so it cannot use a wildcard. Write one entry for each model"
                        .into(),
                ));
            }

            let upstream = if provider.is_some() { named } else { &resolved.upstream_model };
            resolved.access.wildcard = Wildcard::new(model, upstream, provider);
            if resolved.access.wildcard.is_none() {
                return Err(Some(format!(
                    "`{model}` has more wildcards than its model `{named}`. Use the same number in both"
                )));
            }
            upstreams.push(resolved);
        }
        Ok(upstreams)
    }

    /// Resolves an entry's upstream. `Err(Some(reason))` skips the entry, and `Err(None)` means that an error was
    /// recorded.
    fn resolve_upstream(&mut self, entry: &Entry<'a>, named: &str) -> Result<ResolvedUpstream, Option<String>> {
        if let Some(why) = self.unsupported_routing(entry) {
            return Err(Some(why));
        }

        let aliased =
            self.file.map("litellm_settings").map("model_alias_map").get(named).and_then(|to| text_of(&to.value));
        let named = aliased.as_deref().unwrap_or(named);

        // If both are set, LiteLLM uses `base_url`.
        let written = entry.param("base_url").or_else(|| entry.param("api_base"));
        let written = self.text(written, &entry.field(".litellm_params.api_base")).map(|base| base.trim().to_owned());
        let written = written.filter(|base| !base.is_empty());
        if let Some(message) = written.as_deref().and_then(placeholder) {
            return Err(Some(format!("its api_base {message}")));
        }

        let custom = self.param_text(entry, "custom_llm_provider");
        // Older files select Azure with `deployment_id` or `azure: true`.
        let deployment = self.param_text(entry, "deployment_id");
        let is_azure = entry.params.any("azure").is_some_and(|flag| matches!(flag.value, Tree::Flag(true)));
        let custom = if is_azure || deployment.is_some() { Some("azure".to_owned()) } else { custom };
        let selected = provider::provider_of(custom.as_deref(), named, written.as_deref());
        let selected = selected.or_else(|why| {
            if self.is_priced_at_openai(named) { Ok(("openai".to_owned(), named.to_owned())) } else { Err(why) }
        });
        let (provider, model) = selected.map_err(|why| {
            // Keep a variable's value out of the logs, even if it should only be a model name.
            let raw_model = entry.param("model").and_then(|model| text_of(&model.value));
            let variable = raw_model.as_deref().and_then(|raw_model| raw_model.strip_prefix("os.environ/"));
            let of_variable = |variable| format!("{variable} names no known provider. Set it to PROVIDER/MODEL");
            variable.map(of_variable).or(why)
        })?;
        let model = deployment.unwrap_or(model);
        let is_endpoint = written.as_deref().is_some_and(|base| azure::is_endpoint(base, &model));
        let provider = if provider == "azure" && is_endpoint { "azure_ai".to_owned() } else { provider };

        let found = match provider.as_str() {
            "azure" | "azure_text" => self.azure(entry, &model, written)?,
            "azure_ai" => self.azure_ai(entry, &model, written)?,
            "bedrock" => self.bedrock(entry, &model, written)?,
            "vertex_ai" | "vertex_ai_beta" => self.vertex(entry, &model, written)?,
            _ => self.listed_provider(&provider, &model, written)?,
        };

        let mut access = self.access(entry, &provider)?;
        let api_key = self.resolve_credentials(entry, &provider, &found, &mut access)?;

        let responses = found.responses.as_deref().map(|base| upstream_base(base.trim_end_matches('/')));
        let (base, responses) = match (upstream_base(found.base.trim_end_matches('/')), responses.transpose()) {
            (Ok(base), Ok(responses)) => (base, responses),
            (Err(message), _) | (_, Err(message)) => {
                // Azure URLs contain the model name, so a placeholder such as `<your-deployment>` makes them invalid.
                if named.contains(['<', '>']) {
                    return Err(Some(format!(
                        "its model `{named}` is a placeholder. Use the name that the portal shows"
                    )));
                }
                return Err(Some(format!("its api_base {message}")));
            }
        };

        access.responses = responses;
        access.is_native_only = match &*provider {
            "bedrock" => !bedrock::API_PATHS.iter().any(|end| found.base.ends_with(end)),
            "gemini" => !found.base.ends_with("/openai"),
            _ => false,
        };
        access.provider = Some(provider);
        if let Some(credentials) = found.aws {
            access.sign_with(credentials);
        }

        self.note_unused_identity(entry, &access);
        Ok(ResolvedUpstream { base, upstream_model: found.model, api_key, access })
    }

    /// Returns the values of the `credential_list` item that an entry refers to, or an empty map.
    pub(super) fn named_credential(&self, params: Map<'a>) -> Map<'a> {
        let name = params.get("litellm_credential_name").and_then(|name| text_of(&name.value));
        let found = self.file.list("credential_list").iter().map(Map::of).find(|credential| {
            name.is_some() && credential.get("credential_name").and_then(|name| text_of(&name.value)) == name
        });
        found.map_or(Map { at: params.at, entries: &[] }, |found| found.map("credential_values"))
    }

    /// Returns a reason to skip an entry if quotum cannot send its requests the way LiteLLM would.
    fn unsupported_routing(&self, entry: &Entry<'a>) -> Option<String> {
        if let Some(name) = entry.params.get("litellm_credential_name")
            && entry.credential.entries.is_empty()
        {
            let name = text_of(&name.value).unwrap_or_default();
            return Some(format!(
                "its credential `{name}` is not in the file's credential_list. Add it there, or set api_base and \
                 api_key in the entry"
            ));
        }

        let name = entry.sections().into_iter().flat_map(Map::entries).find_map(|(name, value)| match &value.value {
            Tree::Nothing | Tree::Flag(false) => None,
            _ => UNSUPPORTED_ROUTING.into_iter().chain(PROMPT_HOOKS).find(|known| *known == name),
        });
        let setting = self.file.map("litellm_settings").any("use_litellm_proxy");
        let is_proxied = setting.is_some_and(|value| matches!(value.value, Tree::Flag(true)))
            || (self.env)("USE_LITELLM_PROXY").is_some_and(|flag| flag.eq_ignore_ascii_case("true"));
        let name = name.or(is_proxied.then_some("use_litellm_proxy"))?;

        Some(if name == "mock_response" {
            "it has a `mock_response`, which quotum does not support".to_owned()
        } else if PROMPT_HOOKS.contains(&name) {
            format!("LiteLLM modifies or checks its prompts with `{name}`, which quotum does not support")
        } else {
            format!("`{name}` changes how its requests are routed or authenticated, and quotum does not support it")
        })
    }

    /// Returns the first of these `litellm_settings` that is set. They apply to all entries.
    fn global_setting(&mut self, names: &[String]) -> Option<String> {
        let section = self.file.map("litellm_settings");
        let name = names.iter().find(|name| section.get(name).is_some())?;
        self.text(section.get(name), &format!("litellm_settings.{name}"))
    }

    pub(super) fn variable(&self, names: &[&str]) -> Option<String> {
        names.iter().find_map(|name| (self.env)(name).filter(|value| !value.is_empty()))
    }

    /// Returns a provider's default URL, or a message that says what to configure.
    pub(super) fn default_url(&self, provider: &provider::Provider) -> Result<String, String> {
        let Some(base) = provider.base else {
            return Err(format!("has no api_base. Set it to the base URL of its {} API", provider.name));
        };
        let Some(start) = base.find('$') else { return Ok(base.to_owned()) };

        let variable = base[start + 1..].split('/').next().unwrap_or_default();
        let value = self.variable(&[variable]).or_else(|| self.is_offline.then(|| variable.to_owned()));
        let value = value.ok_or_else(|| format!("has no api_base. Add one, or set {variable}"))?;
        Ok(base.replace(&base[start..=start + variable.len()], &value))
    }

    /// Resolves a provider that is listed in providers.txt.
    fn listed_provider(
        &mut self,
        name: &str,
        model: &str,
        written: Option<String>,
    ) -> Result<ProviderEndpoint, Option<String>> {
        let Some(provider) = provider::named(name) else {
            return Err(Some(format!(
                "the provider {name} uses an API or authentication method that quotum does not support"
            )));
        };

        let base = written
            .or_else(|| if provider.uses_global_base { self.global_setting(&["api_base".into()]) } else { None });
        let base = base.or_else(|| self.variable(&provider.bases));
        let needs_key = base.is_none();
        let base = match base {
            Some(base)
                if name == "gemini" && (base.contains("//aiplatform.googleapis.com") || base.contains("/models/")) =>
            {
                base.split("/models/").next().unwrap_or_default().to_owned()
            }
            Some(base) => {
                let base = provider::without_endpoint(&base);
                // Cloudflare's native API is at `/ai/run`, and its OpenAI-compatible API at `/ai/v1`.
                match base.strip_suffix("/ai/run") {
                    Some(account) => format!("{account}/ai/v1"),
                    None => format!("{}{}", base.strip_suffix(provider.end).unwrap_or(base), provider.end),
                }
            }
            None => self.default_url(&provider).map_err(Some)?,
        };

        if name == "huggingface" && model.matches('/').count() > 1 {
            return Err(Some(
                "its model starts with the inference provider. Write huggingface/ORGANIZATION/MODEL:PROVIDER".into(),
            ));
        }
        let short = provider.model.split('/').next().unwrap_or_default();
        if model.contains('*') && !short.is_empty() {
            return Err(Some(format!(
                "{name} has both long and short model names, so it cannot use a wildcard. Write one entry for \
                 each model"
            )));
        }

        let model = model.strip_prefix("responses/").unwrap_or(model);
        let model = if model.starts_with(short) { model.to_owned() } else { format!("{}{model}", provider.model) };
        let provider::Provider { settings, keys: variables, .. } = provider;
        Ok(ProviderEndpoint { base, needs_key, responses: None, model, settings, variables, aws: None })
    }

    fn azure(
        &mut self,
        entry: &Entry<'a>,
        model: &str,
        written: Option<String>,
    ) -> Result<ProviderEndpoint, Option<String>> {
        let base = written
            .or_else(|| self.global_setting(&["api_base".into()]))
            .or_else(|| self.variable(&["AZURE_API_BASE", "AZURE_OPENAI_ENDPOINT"]));
        let Some(base) = base else {
            return Err(Some("has no api_base. Set it to https://NAME.openai.azure.com".into()));
        };

        let version = self.param_text(entry, "api_version");
        let version = version.or_else(|| self.global_setting(&["api_version".into()]));
        let version =
            version.or_else(|| if azure::is_v1(&base) { None } else { self.variable(&["AZURE_API_VERSION"]) });
        if !self.is_offline
            && let Some(wrong) = &version
            && !azure::is_version(wrong)
        {
            return Err(Some(format!(
                "its api_version `{wrong}` is not an Azure API version. Write a date such as 2024-10-21, or v1"
            )));
        }

        let azure::Address { model, base, responses } = azure::address(&base, model, version.as_deref());
        let settings = vec!["api_key".into(), "azure_key".into()];
        let variables = vec!["AZURE_OPENAI_API_KEY", "AZURE_API_KEY"];
        let responses = Some(responses);
        Ok(ProviderEndpoint { base, needs_key: true, responses, model, settings, variables, aws: None })
    }

    /// Resolves a model from Azure's model catalogue.
    fn azure_ai(
        &mut self,
        entry: &Entry<'a>,
        model: &str,
        written: Option<String>,
    ) -> Result<ProviderEndpoint, Option<String>> {
        let base = written.or_else(|| self.variable(&["AZURE_AI_API_BASE"]));
        let Some(base) = base else {
            return Err(Some("has no api_base. Set it to https://NAME.services.ai.azure.com".into()));
        };
        if model.contains('*') {
            return Err(Some(
                "azure_ai serves Claude at a different URL than other models, so it cannot use a wildcard. Write \
                 one entry for each model"
                    .into(),
            ));
        }

        if azure::is_deployment(&base, model) {
            let mut found = self.azure(entry, model, Some(base))?;
            found.variables.insert(0, "AZURE_AI_API_KEY");
            return Ok(found);
        }

        let version = self.param_text(entry, "api_version");
        let azure::Address { model, base, responses } = azure::catalogue(&base, model, version.as_deref());
        let settings = Vec::new();
        let variables = vec!["AZURE_AI_API_KEY", "AZURE_OPENAI_API_KEY", "AZURE_API_KEY"];
        let responses = Some(responses).filter(|responses| *responses != base);
        Ok(ProviderEndpoint { base, needs_key: true, responses, model, settings, variables, aws: None })
    }

    /// Resolves Bedrock's OpenAI-compatible or Anthropic-compatible endpoint, or else its own API.
    fn bedrock(
        &mut self,
        entry: &Entry<'a>,
        model: &str,
        written: Option<String>,
    ) -> Result<ProviderEndpoint, Option<String>> {
        let (model, region_in_model) = bedrock::model(model);
        let model_id = self.param_text(entry, "model_id");
        let path = match bedrock::path(model) {
            Some(path) if model_id.is_none() => path,
            _ => {
                bedrock::check_converse(model).map_err(Some)?;
                ""
            }
        };
        let model = model_id.as_deref().unwrap_or(model);

        let region_in_model = region_in_model.or_else(|| model.strip_prefix("arn:")?.split(':').nth(2));
        let region = self.param_text(entry, "aws_region_name");
        let endpoint = self.param_text(entry, "aws_bedrock_runtime_endpoint");
        let region = region.or_else(|| region_in_model.map(str::to_owned));
        let region = region.or_else(|| self.variable(&["AWS_REGION_NAME", "AWS_REGION", "AWS_DEFAULT_REGION"]));
        let region = region.unwrap_or_else(|| "us-west-2".into());

        let endpoint = endpoint.or_else(|| self.variable(&["AWS_BEDROCK_RUNTIME_ENDPOINT"])).or(written);
        let endpoint =
            endpoint.unwrap_or_else(|| format!("https://{}", aws::host("bedrock-runtime", &region, self.env)));

        let variables = vec!["AWS_BEARER_TOKEN_BEDROCK"];
        let has_key = entry.param("api_key").is_some() || self.token("bedrock").is_some();
        let has_key = has_key || self.variable(&variables).is_some();
        let aws = if has_key { None } else { self.aws_credentials(entry, region)? };

        Ok(ProviderEndpoint {
            base: bedrock::base(&endpoint, path),
            needs_key: false,
            responses: None,
            model: model.to_owned(),
            settings: Vec::new(),
            variables,
            aws,
        })
    }

    /// Resolves Vertex AI's OpenAI-compatible endpoint (Gemini and some third-party models), or its Anthropic endpoint.
    fn vertex(
        &mut self,
        entry: &Entry<'a>,
        model: &str,
        written: Option<String>,
    ) -> Result<ProviderEndpoint, Option<String>> {
        let (model, path) = if model.starts_with("gemini-") && !model.contains("embedding") {
            (format!("google/{model}"), "/endpoints/openapi")
        } else if model.ends_with("-maas") && model.contains('/') {
            (model.to_owned(), "/endpoints/openapi")
        } else if model.starts_with("claude-") {
            (model.to_owned(), CLAUDE_ON_VERTEX)
        } else {
            return Err(Some(format!("Vertex serves `{model}` through an API that quotum does not support")));
        };

        let settings = self.file.map("litellm_settings");
        let mut setting = |name: &str| {
            let names = [format!("vertex_{name}"), format!("vertex_ai_{name}")];
            let own = names.iter().find_map(|name| entry.param(name)).or_else(|| settings.get(&names[0]));
            self.text(own, &entry.field(&format!(".litellm_params.{}", names[0])))
        };
        let project = setting("project");
        let location = setting("location");

        let endpoint = |base, model| ProviderEndpoint {
            base,
            needs_key: false,
            responses: None,
            model,
            settings: Vec::new(),
            variables: Vec::new(),
            aws: None,
        };
        if let Some(base) = written {
            // Accept a full model URL, which users write for locations that LiteLLM does not know.
            if let Some((place, asked)) = base.split_once("/publishers/")
                && place.contains("/locations/")
                && let Some((publisher, asked)) = asked.split_once("/models/")
            {
                let asked = asked.split(':').next().unwrap_or_default();
                let (model, path) = match publisher {
                    "anthropic" => (asked.to_owned(), CLAUDE_ON_VERTEX),
                    publisher => (format!("{publisher}/{asked}"), "/endpoints/openapi"),
                };
                return Ok(endpoint(format!("{place}{path}"), model));
            }

            let why = match (base.contains("//generativelanguage.googleapis.com"), &location) {
                (true, _) => "its api_base belongs to AI Studio. Prefix the model with gemini/ and remove api_base",
                (false, None) => "its api_base points to Google's native API. Remove it and set vertex_location",
                (false, Some(_)) => "its api_base points to Google's native API. Remove it",
            };
            return Err(Some(why.into()));
        }

        let project = project.or_else(|| self.variable(&["VERTEXAI_PROJECT"]));
        let Some(project) = project else { return Err(Some("has no vertex_project".into())) };
        let location = location.or_else(|| self.variable(&["VERTEXAI_LOCATION", "VERTEX_LOCATION"]));
        let location = location.unwrap_or_else(|| "us-central1".into());

        let host = match location.as_str() {
            "global" => "aiplatform.googleapis.com".to_owned(),
            area if !area.contains('-') => format!("aiplatform.{area}.rep.googleapis.com"),
            region => format!("{region}-aiplatform.googleapis.com"),
        };
        let base = format!("https://{host}/v1/projects/{project}/locations/{location}{path}");
        Ok(endpoint(base, model))
    }

    /// Returns the entry's API key, if any. If it uses a token source instead, stores that in `access`.
    fn resolve_credentials(
        &mut self,
        entry: &Entry<'a>,
        provider: &str,
        found: &ProviderEndpoint,
        access: &mut Access,
    ) -> Result<Option<Secret>, Option<String>> {
        let written = entry.param("api_key");
        let field = entry.field(".litellm_params.api_key");
        if written.is_none()
            && let Some(source) = self.token(provider).or_else(|| self.google(entry, provider))
        {
            access.token = Some(source);
            access.is_token = true;
            return Ok(None);
        }

        let mut key = self.text(written, &field);
        // An entry with its own Entra ID settings must not inherit a shared API key.
        let signs_in = provider.starts_with("azure") && ENTRA.iter().any(|name| entry.param(name).is_some());
        if written.is_none() && !signs_in {
            let settings = self.global_setting(&found.settings);
            key = settings.or_else(|| self.variable(&found.variables));
        }

        if key.is_none() && provider.starts_with("azure") {
            key = self.param_text(entry, "azure_ad_token");
            key = key.or_else(|| self.variable(&["AZURE_AD_TOKEN"]));
            if key.as_ref().is_none_or(|token| token.starts_with("oidc/")) {
                access.token = self.azure_identity(entry, key.take().as_deref())?;
                if access.token.is_some() {
                    return Ok(None);
                }
                if signs_in && !self.is_offline {
                    let advice = identity::AZURE_ADVICE;
                    return Err(Some(format!("signs in with Entra ID but has no client_secret or token. {advice}")));
                }
            }
            access.is_token = key.is_some();
        }

        let Some(key) = key.map(|key| key.trim().to_owned()) else {
            // The entry's custom headers may contain the key.
            let needs_one = found.needs_key && found.base.starts_with("https://") && access.headers.is_empty();
            if !needs_one || self.is_offline {
                return Ok(None);
            }
            return match found.variables.first() {
                Some(variable) if provider.starts_with("azure") => {
                    Err(Some(format!("has no key. Add api_key, or set {variable}. {}", identity::AZURE_ADVICE)))
                }
                Some(variable) => Err(Some(format!("has no key. Add api_key, or set {variable}"))),
                None => Ok(None),
            };
        };

        // Bedrock expects its API key as a bearer token, for either API.
        access.is_token |= provider == "bedrock";
        if key.is_empty() || HeaderValue::from_str(&key).is_err() {
            return Err(Some("its api_key is empty or contains characters that are not allowed in a header".into()));
        }
        if let Some(message) = placeholder(&key) {
            return Err(Some(format!("its api_key {message}")));
        }
        Ok(Some(Secret::new(key)))
    }

    /// Returns the headers and default parameters to add to each of an entry's requests.
    fn access(&mut self, entry: &Entry<'a>, provider: &str) -> Result<Access, Option<String>> {
        let settings = self.file.map("litellm_settings");
        let mut headers = Vec::new();
        if matches!(provider, "openai" | "text-completion-openai" | "custom_openai") {
            let organization = entry.param("organization").or_else(|| settings.get("organization"));
            let organization = self.text(organization, &entry.field(".litellm_params.organization"));
            let organization = organization.or_else(|| self.variable(&["OPENAI_ORGANIZATION", "OPENAI_ORG_ID"]));
            headers.extend(organization.map(|value| ("openai-organization".to_owned(), value)));
        }

        let own = entry.param("headers").or_else(|| settings.get("headers"));
        for (name, section) in [("headers", own), ("extra_headers", entry.param("extra_headers"))] {
            for (header, value) in section.map(Map::of).into_iter().flat_map(Map::entries) {
                let text = self.text(Some(value), &entry.field(&format!(".litellm_params.{name}.{header}")));
                headers.extend(text.map(|text| (header.to_owned(), text)));
            }
        }

        let mut access = Access::default();
        for (name, value) in headers {
            // Skip an authorization scheme such as `Bearer`.
            if let Some(message) = placeholder(value.rsplit(' ').next().unwrap_or_default()) {
                return Err(Some(format!("its header {name} {message}")));
            }
            let (Ok(header), Ok(mut value)) = (HeaderName::try_from(&name), HeaderValue::from_str(value.trim())) else {
                return Err(Some(format!("its header {name} contains characters that are not allowed in a header")));
            };
            value.set_sensitive(true);
            access.headers.push((header, value));
        }

        let bodies = entry.sections().map(|section| section.map("extra_body"));
        if provider.starts_with("ollama") && bodies.iter().any(|body| body.any("options").is_some()) {
            let why = "only Ollama's native API accepts them; set them in the model";
            self.ignored.insert(format!("litellm_params.extra_body.options ({why})"));
        }

        let own = entry.sections().into_iter().flat_map(Map::entries).filter(|(name, _)| is_parameter(name));
        for (name, value) in bodies.into_iter().flat_map(Map::entries).chain(own) {
            if !matches!(value.value, Tree::Nothing) && access.parameters.iter().all(|(known, _)| known != name) {
                let json = match text_of(&value.value).filter(|text| text.starts_with("os.environ/")) {
                    Some(_) => self.text(Some(value), &entry.field(&format!(".litellm_params.{name}"))).into(),
                    None => json_of(&value.value),
                };
                let base_model = entry.model_info.get("base_model").and_then(|model| text_of(&model.value));
                let is_renamed = name == "max_tokens" && base_model.is_some_and(|model| rejects_max_tokens(&model));
                let name = if is_renamed { "max_completion_tokens" } else { name };
                access.parameters.push((name.to_owned(), json.to_string()));
            }
        }

        Ok(access)
    }
}

/// Returns a reason to skip an entry that LiteLLM blocks or restricts to certain teams.
pub(super) fn access_restriction(entry: &Entry<'_>) -> Option<String> {
    if matches!(entry.model_info.any("blocked").map(|blocked| &blocked.value), Some(Tree::Flag(true))) {
        return Some("is disabled by model_info.blocked".to_owned());
    }
    let is_team_only = entry.model_info.get("team_id").is_some() || !entry.model_info.list("access_windows").is_empty();
    is_team_only
        .then(|| "is restricted to a team by its model_info, and quotum does not support LiteLLM teams".to_owned())
}
