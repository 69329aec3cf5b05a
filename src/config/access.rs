//! What is added to requests on their way to an upstream.
//!
//! Knows headers, parameters and tokens that a deployment adds. Must not know which file says so, or how a request is
//! sent. The invariant it keeps: a parameter that a caller sets is never changed.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use axum::http::{HeaderName, HeaderValue, Uri};
use bytes::Bytes;

use super::fallbacks::Fallbacks;
use super::identity::aws::Credentials;
use super::identity::{AwsIdentity, AwsKeys, AzureIdentity};
use super::pattern::Wildcard;
use super::scalar::Secret;
use super::tree::Tree;
use crate::layer::parts::with_unset;

/// With what a base ends that has Claude on Vertex AI.
pub const CLAUDE_ON_VERTEX: &str = "/publishers/anthropic/models";

/// The source of credentials that expire and are refreshed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenSource {
    File(PathBuf),
    /// A command that prints the token, with its arguments.
    Command(Vec<String>),
    /// Google credentials as JSON or the path to them. Without any, the machine's default credentials.
    Google(Option<Secret>),
    Azure(Box<AzureIdentity>),
    Aws(Box<AwsIdentity>),
}

impl TokenSource {
    /// Reads a command: a list of words, or a line for the shell.
    pub(super) fn command(written: &Tree) -> Option<Self> {
        let word = |word: &Tree| match word {
            Tree::Text(text) => Some(text.clone()),
            Tree::Number(number) => Some(number.to_string()),
            _ => None,
        };
        let words: Vec<String> = match written {
            Tree::List(words) => words.iter().map(|written| word(&written.value)).collect::<Option<_>>()?,
            Tree::Text(line) => ["sh", "-c", line].map(str::to_owned).to_vec(),
            _ => return None,
        };
        (!words.is_empty()).then_some(Self::Command(words))
    }
}

/// Names the identity without any secret. A command's arguments may hold one.
impl fmt::Display for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "token file {}", path.display()),
            Self::Command(words) => write!(f, "token command `{}`", words.first().map_or("", String::as_str)),
            Self::Google(Some(_)) => f.write_str("Google credentials JSON"),
            Self::Google(None) => f.write_str("Google default credentials"),
            Self::Azure(identity) => identity.fmt(f),
            Self::Aws(identity) => identity.fmt(f),
        }
    }
}

/// What a deployment adds to its callers' requests.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Access {
    /// The provider, if a file names it.
    pub provider: Option<String>,
    /// Whether the key is a token, which goes into `authorization` even if the API has another header for keys.
    pub is_token: bool,
    /// Headers for every request. They replace those of the caller.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// The base of `/responses`, if it has one of its own.
    pub responses: Option<Uri>,
    /// The model's name at that base, if only the deployment's address has it.
    pub deployment: Option<String>,
    /// Parameters for requests that do not set them, each with its JSON.
    pub parameters: Vec<(String, String)>,
    /// The source of expiring credentials that are used instead of a key.
    pub token: Option<TokenSource>,
    /// Static AWS keys that sign requests instead of a key.
    pub aws: Option<AwsKeys>,
    /// The models that are served, if the deployment's name is a pattern.
    pub wildcard: Option<Wildcard>,
    /// Whether requests that ask for guardrails are refused: the file has some, and none runs here.
    pub refuses_guardrails: bool,
    /// The fallback rules of the LiteLLM file that lists the deployment; `None` in quotum's own file.
    pub litellm: Option<Arc<Fallbacks>>,
    /// Whether this is a fallback that is served under the name of a model whose limit is 0.
    pub is_fallback: bool,
    /// The model that this deployment's name is an alias of.
    pub alias_of: Option<String>,
}

/// The parameters that can have a default, and the endpoints that know them.
const KNOWN: [(&str, &[&str]); 33] = [
    ("temperature", &["chat", "completions", "responses", "messages"]),
    ("top_p", &["chat", "completions", "responses", "messages"]),
    ("user", &["chat", "completions", "responses", "embeddings"]),
    ("max_tokens", &["chat", "completions", "messages"]),
    ("max_completion_tokens", &["chat"]),
    ("max_output_tokens", &["responses"]),
    ("stop", &["chat", "completions"]),
    ("seed", &["chat", "completions"]),
    ("presence_penalty", &["chat", "completions"]),
    ("frequency_penalty", &["chat", "completions"]),
    ("repetition_penalty", &["chat", "completions"]),
    ("logit_bias", &["chat", "completions"]),
    ("logprobs", &["chat", "completions"]),
    ("top_logprobs", &["chat", "responses"]),
    ("top_k", &["chat", "completions", "messages"]),
    ("min_p", &["chat", "completions"]),
    ("response_format", &["chat"]),
    ("reasoning_effort", &["chat"]),
    ("reasoning", &["chat", "responses"]),
    ("verbosity", &["chat"]),
    ("modalities", &["chat"]),
    ("prediction", &["chat"]),
    ("web_search_options", &["chat"]),
    ("chat_template_kwargs", &["chat"]),
    ("thinking", &["chat", "messages"]),
    ("service_tier", &["chat", "responses", "messages"]),
    ("parallel_tool_calls", &["chat", "responses"]),
    ("tools", &["chat", "responses", "messages"]),
    ("tool_choice", &["chat", "responses", "messages"]),
    ("store", &["chat", "responses"]),
    ("safety_identifier", &["chat", "responses"]),
    ("dimensions", &["embeddings"]),
    ("encoding_format", &["embeddings"]),
];

/// The first version of Azure's API that answers `/responses` beside the deployments.
const FIRST_WITH_RESPONSES: &str = "2025-03-01";

/// Returns the base of `/responses` at a resource of Azure's, for a version of its API.
pub(super) fn azure_responses(resource: &str, version: &str) -> String {
    match version.starts_with("20") {
        true if version.ends_with("-preview") && version >= FIRST_WITH_RESPONSES => {
            format!("{resource}/openai?api-version={version}")
        }
        true => format!("{resource}/openai/v1?api-version=preview"),
        false => format!("{resource}/openai/v1?api-version={version}"),
    }
}

/// Returns whether a parameter can have a default.
pub(super) fn is_parameter(name: &str) -> bool {
    KNOWN.iter().any(|(known, _)| *known == name)
}

impl Access {
    /// Returns one that adds nothing. Most deployments have this, so it is there once.
    pub(super) fn none() -> Arc<Self> {
        static NONE: LazyLock<Arc<Access>> = LazyLock::new(Arc::default);
        Arc::clone(&NONE)
    }

    /// Returns what an address says: Azure has `/responses` beside the deployment that it names.
    pub(super) fn of_address(upstream: &Uri) -> Arc<Self> {
        let text = upstream.to_string();
        let Some((resource, rest)) = text.split_once("/openai/deployments/") else { return Self::none() };
        let version =
            upstream.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("api-version="));
        let responses = azure_responses(resource, version.unwrap_or("v1")).parse().ok();
        Arc::new(Self { responses, deployment: rest.split(['/', '?']).next().map(str::to_owned), ..Self::default() })
    }

    pub(super) fn sign_with(&mut self, credentials: Credentials) {
        match credentials {
            Credentials::Static(keys) => self.aws = Some(keys),
            Credentials::Temporary(identity) => self.token = Some(TokenSource::Aws(identity)),
        }
    }

    /// Returns whether both are configured with the same identity. The temporary credentials in use do not matter.
    pub(crate) fn has_same_identity(&self, other: &Self) -> bool {
        match (&self.token, &other.token) {
            (Some(TokenSource::Aws(own)), Some(TokenSource::Aws(others))) => own.is_same_principal(others),
            (own, others) => own == others && self.aws == other.aws,
        }
    }

    /// Returns the body of a request to a path below the base, with the deployment's defaults for parameters that the
    /// caller has not set.
    pub(crate) fn completed(&self, path: &str, body: Bytes) -> Bytes {
        if self.parameters.is_empty() {
            return body;
        }
        let endpoint = path.trim_start_matches('/').split('/').next().unwrap_or_default();
        let fields = self.parameters.iter().filter(|(name, _)| {
            let known = KNOWN.iter().find(|(known, _)| known == name);
            // Parameters that the API does not have were written for this upstream, so they go to every endpoint.
            known.is_none_or(|(_, endpoints)| endpoints.contains(&endpoint))
        });
        with_unset(&body, fields.map(|(name, json)| (name.as_str(), json.as_str())))
    }
}
