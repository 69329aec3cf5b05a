//! Headers, default parameters and credentials that a deployment adds to upstream requests.
//!
//! Invariant: a parameter that the caller sets is never changed.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use axum::http::{HeaderName, HeaderValue, Uri};
use bytes::Bytes;

use super::fallbacks::Fallbacks;
use super::identity::aws::Credentials;
use super::identity::{AwsIdentity, AwsKeys, AzureIdentity};
use super::parameters;
use super::pattern::Wildcard;
use super::scalar::Secret;

/// The suffix of a base URL for Claude on Vertex AI.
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

/// Describes the identity without revealing secrets. A command's arguments are omitted because they may contain one.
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

/// The headers, default parameters and credentials that a deployment adds to requests, and its LiteLLM routing options.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Access {
    /// The provider's name, if the deployment comes from a LiteLLM file.
    pub provider: Option<String>,
    /// Whether the API key is a bearer token. It is then sent in `authorization`, even if the API has its own key
    /// header.
    pub is_token: bool,
    /// Whether each request brings the provider's credential.
    pub is_passthrough: bool,
    /// Whether the upstream is a relay that may be sent any provider's key.
    pub takes_any_key: bool,
    /// Whether the upstream has only Gemini's or Bedrock's own API.
    pub is_native_only: bool,
    /// Headers for every request. They replace those of the caller.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// The base URL for `/responses`, if it differs from the deployment's.
    pub responses: Option<Uri>,
    /// The Azure deployment name from the upstream URL. It is sent as `model` to endpoints whose URL lacks it.
    pub deployment: Option<String>,
    /// Default values for parameters that a request does not set, as name and JSON text.
    pub parameters: Vec<(String, String)>,
    /// The source of expiring credentials that are used instead of a key.
    pub token: Option<TokenSource>,
    /// Static AWS keys that sign requests instead of a key.
    pub aws: Option<AwsKeys>,
    /// The models that are served, if the deployment's name is a pattern.
    pub wildcard: Option<Wildcard>,
    /// Whether to reject requests that ask for guardrails. Set if the LiteLLM file defines some, since quotum runs
    /// none.
    pub rejects_guardrails: bool,
    /// The fallback rules of the LiteLLM file that lists the deployment; `None` in quotum's own file.
    pub litellm: Option<Arc<Fallbacks>>,
    /// Whether this is a fallback that is served under the name of a model whose limit is 0.
    pub is_fallback: bool,
    /// If so, the model that serves its requests.
    pub served_by: Option<String>,
    /// The model that this deployment's name is an alias of.
    pub alias_of: Option<String>,
}

/// Returns a URL's scheme, host and port.
pub(crate) fn origin(url: &Uri) -> (Option<&str>, Option<String>, u16) {
    let default_port = if url.scheme_str() == Some("https") { 443 } else { 80 };
    (url.scheme_str(), url.host().map(str::to_ascii_lowercase), url.port_u16().unwrap_or(default_port))
}

/// The first Azure API version that serves `/responses` directly under `/openai`.
const FIRST_WITH_RESPONSES: &str = "2025-03-01";

/// Returns the base URL for `/responses` on an Azure resource, for the given API version.
pub(in crate::config) fn azure_responses(resource: &str, version: &str) -> String {
    let is_dated = version.starts_with("20");
    if !is_dated {
        format!("{resource}/openai/v1?api-version={version}")
    } else if version.ends_with("-preview") && version >= FIRST_WITH_RESPONSES {
        format!("{resource}/openai?api-version={version}")
    } else {
        format!("{resource}/openai/v1?api-version=preview")
    }
}

impl Access {
    /// Returns an `Access` that adds nothing. Most deployments use it, so they share one instance.
    pub(in crate::config) fn none() -> Arc<Self> {
        static NONE: LazyLock<Arc<Access>> = LazyLock::new(Arc::default);
        Arc::clone(&NONE)
    }

    /// Returns the settings implied by an upstream URL. Azure serves `/responses` outside the deployment's own path.
    pub(in crate::config) fn from_url(upstream: &Uri) -> Arc<Self> {
        let text = upstream.to_string();
        let Some((resource, rest)) = text.split_once("/openai/deployments/") else { return Self::none() };

        let version =
            upstream.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("api-version="));
        let responses = azure_responses(resource, version.unwrap_or("v1")).parse().ok();
        Arc::new(Self { responses, deployment: rest.split(['/', '?']).next().map(str::to_owned), ..Self::default() })
    }

    pub(in crate::config) fn sign_with(&mut self, credentials: Credentials) {
        match credentials {
            Credentials::Static(keys) => self.aws = Some(keys),
            Credentials::Temporary(identity) => self.token = Some(TokenSource::Aws(identity)),
        }
    }

    /// Returns whether both are configured with the same identity. The temporary credentials in use do not matter.
    pub(crate) fn has_same_identity(&self, other: &Self) -> bool {
        match (&self.token, &other.token) {
            (Some(TokenSource::Aws(own)), Some(TokenSource::Aws(others))) => own.is_same_principal(others),
            (own, others) => own == others && (&self.aws, self.is_passthrough) == (&other.aws, other.is_passthrough),
        }
    }

    /// Returns the request body with the deployment's defaults added for parameters that the caller did not set. `path`
    /// is relative to the base URL.
    pub(crate) fn with_defaults(&self, path: &str, body: Bytes) -> Bytes {
        self.parameters.iter().fold(body, |body, (name, json)| parameters::with_default(body, path, name, json))
    }
}
