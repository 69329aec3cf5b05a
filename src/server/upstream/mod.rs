//! Construction and sending of requests to an upstream: URL, API key, header filtering and timeouts.
//!
//! Invariants: a caller's quotum key never reaches an upstream, a caller cannot choose which of the proxy's accounts or
//! projects is billed, and after a failure it is known whether any bytes were written.

mod azure;
pub(super) mod client;
pub(super) mod clients;
pub(super) mod error;
pub(super) mod first_events;
pub(super) mod identity;
mod native;
pub(super) mod outcome;
pub(super) mod passthrough;
pub(super) mod poll;
pub(super) mod rejection;
pub(super) mod sigv4;
pub(super) mod tls;
pub(super) mod vertex;

use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, Version, header};
use jiff::Timestamp;
use thread_local::ThreadLocal;
use tokio::time::{Instant, timeout_at};

use self::azure::{ACCOUNT_LEVEL_PATHS, is_account_level};
use self::client::{Client, Payload, ResponseBody, StreamPermit};
use self::error::Failure;
use self::identity::{Lease, Token};

use crate::config::model::callers::KeyEntry;
use crate::config::{CLAUDE_ON_VERTEX, ClassFrom, Deployment};
use crate::layer::Family;
use crate::layer::parts::{Bulk, NativeApi, Operation, field, with_model};
use crate::pod::operator::KEY_HEADER;

/// Maximum length of a path and query that `Uri` can hold.
const MAX_TARGET: usize = u16::MAX as usize - 1;

/// The upstream endpoint and the request properties needed to call it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target<'a> {
    pub(crate) method: &'a Method,
    /// The path relative to the upstream's base URL.
    pub(crate) path: &'a str,
    /// The whole path that the caller requested.
    pub(crate) client_path: &'a str,
    /// The native API that the path belongs to.
    pub(crate) native: Option<NativeApi>,
    /// The upstream's name for the model, unless the request is for a stored resource.
    pub(crate) model: Option<&'a str>,
    /// The caller's key, if that is a gateway's.
    pub(crate) gateway: Option<&'a KeyEntry>,
    /// Whether the caller's path had an extra `/v1` before `path`.
    pub(crate) repeats_version: bool,
    pub(crate) query: Option<&'a str>,
    /// The API family, which decides the header that carries the API key.
    pub(crate) family: Family,
    /// The caller's HTTP version.
    pub(crate) version: Version,
    /// The long values that were split out of the body. They are reinserted when it is sent.
    pub(crate) bulk: &'a Bulk,
    /// The upstream whose origin may receive the request's own credential.
    pub(crate) credential_for: Option<&'a Uri>,
}

/// One deployment's upstream.
#[derive(Debug)]
pub(crate) struct Upstream {
    client: Client,
    configured: Arc<Deployment>,
    api_key: Option<ApiKey>,
    /// An expiring credential that is used instead of a key.
    token: Option<Token>,
    /// Per-thread cache of the last path without a query and its full URL. Most requests use the same path.
    latest: ThreadLocal<RefCell<Option<(String, Uri)>>>,
}

/// An API key as header values, which are marked as sensitive.
#[derive(Debug, PartialEq)]
struct ApiKey {
    /// With the `Bearer` prefix.
    bearer: HeaderValue,
    bare: HeaderValue,
}

/// An authenticated request together with the connection slot to send it on.
pub(super) struct Prepared {
    slot: StreamPermit,
    request: Request<Payload>,
    /// The expiring credential in the request, if it has one.
    lease: Option<Arc<Lease>>,
    /// When `timeouts.first_byte` ends.
    deadline: Instant,
}

impl Upstream {
    pub(super) fn new(configured: Arc<Deployment>, client: Client, token: Option<Token>) -> Self {
        let api_key = configured.api_key.as_ref().and_then(|key| {
            let mut bearer = HeaderValue::from_str(&format!("Bearer {}", key.reveal())).ok()?;
            let mut bare = HeaderValue::from_str(key.reveal()).ok()?;
            bearer.set_sensitive(true);
            bare.set_sensitive(true);
            Some(ApiKey { bearer, bare })
        });

        Self { client, configured, api_key, token, latest: ThreadLocal::new() }
    }

    pub(super) fn token(&self) -> Option<&Token> {
        self.token.as_ref()
    }

    /// Returns whether both upstreams use the same provider account at the same URL.
    pub(crate) fn is_same_account(&self, other: &Self) -> bool {
        // Compare the account-level URLs, because one account may also have a separate base URL for each model.
        let own = self.base(ACCOUNT_LEVEL_PATHS[0]);
        let others = other.base(ACCOUNT_LEVEL_PATHS[0]);
        own == others
            && self.api_key == other.api_key
            && self.configured.access.has_same_identity(&other.configured.access)
    }

    /// Returns the upstream's API family, inferred from its configured provider or host.
    pub(crate) fn family(&self) -> Family {
        let is_configured = [self.configured.access.provider.as_deref(), Some(self.configured.provider.name)]
            .contains(&Some("anthropic"));
        let is_anthropic_host = self.configured.upstream.host().is_some_and(|host| host.ends_with("anthropic.com"));
        if is_configured || is_anthropic_host { Family::Anthropic } else { Family::OpenAi }
    }

    /// Returns the idle timeout for response bodies.
    pub(crate) fn idle(&self) -> Duration {
        self.configured.timeouts.idle
    }

    /// Builds a request and does all the waiting that comes before sending it: for credentials and for a connection.
    ///
    /// # Errors
    /// Why the request cannot be sent. Nothing was written.
    pub(super) async fn prepare(&self, to: Target<'_>, headers: &HeaderMap, body: Bytes) -> Result<Prepared, Failure> {
        let body = self.with_azure_deployment(to.path, self.configured.access.with_defaults(to.path, body));
        let (uri, body) = self.address(to, body);
        let body = Payload::from(to.bulk.chunks(body));

        let mut request = Request::new(());
        *request.method_mut() = to.method.clone();
        *request.uri_mut() = uri.ok_or_else(|| Failure::Unreachable("the URL is too long".into()))?;
        *request.headers_mut() = self.headers(headers, to);

        let mut lease = None;
        if let Some(token) = &self.token {
            let current = lease.insert(Box::pin(token.lease()).await.map_err(Failure::Unreachable)?);
            let digest = if current.signs() { Box::pin(sigv4::digest_of(body.clone())).await } else { Vec::new() };
            let authorized = current.authorize(&mut request, &digest);
            authorized.ok_or_else(|| Failure::Unreachable("token: not a valid header value".into()))?;
        }

        if let Some(keys) = &self.configured.access.aws {
            let digest = Box::pin(sigv4::digest_of(body.clone())).await;
            let signed = sigv4::sign(&mut request, &digest, keys, Timestamp::now());
            signed.ok_or_else(|| Failure::Unreachable("the AWS keys are not valid header values".into()))?;
        }

        let deadline = Instant::now() + self.configured.timeouts.first_byte;
        let slot = timeout_at(deadline, self.client.connect(request.uri())).await.unwrap_or(Err(Failure::Slow))?;
        Ok(Prepared { slot, request: request.map(|()| body), lease, deadline })
    }

    /// Returns a request's URL, unless that is too long, and its body in the form that belongs to that URL.
    fn address(&self, to: Target<'_>, body: Bytes) -> (Option<Uri>, Bytes) {
        let at = |path| with_path(&self.configured.upstream, path, to.query, false);
        let adapt = |operation| native::adapted(&self.configured, operation, to.client_path, &body, to.bulk);

        if let Some((path, body)) = Operation::of(to.path).and_then(adapt) {
            (at(path), body)
        } else if to.native.is_some() {
            (at(native::google_path(&self.configured, to.client_path, to.path)), body)
        } else if let Some((path, body)) = self.on_vertex(to.path, &body) {
            (self.uri(&path, None), body)
        } else if let Some(path) = self.at_azure_resource(to) {
            (with_path(&self.configured.upstream, path, to.query, to.client_path.contains("/openai/")), body)
        } else if (to.repeats_version || self.is_anthropic_root()) && self.lacks_version(to.path) {
            (self.uri(&format!("/v1{}", to.path), to.query), body)
        } else {
            (self.uri(to.path, to.query), body)
        }
    }

    fn at_azure_resource(&self, to: Target<'_>) -> Option<String> {
        azure::resource_path(&self.configured, to.client_path, to.path, to.model)
    }

    /// Returns whether the base URL is Anthropic's as its SDKs and LiteLLM write it, which add the version themselves.
    fn is_anthropic_root(&self) -> bool {
        self.configured.upstream.host() == Some("api.anthropic.com")
    }

    /// Sends a request immediately and returns once the response headers arrive. Sets `written` if any bytes may have
    /// been sent.
    ///
    /// # Errors
    /// If no response arrives.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, but the upstream may have executed it.
    pub(super) async fn send(
        &self,
        prepared: Prepared,
        written: &AtomicBool,
    ) -> Result<Response<ResponseBody>, Failure> {
        let Prepared { slot, request, lease, deadline } = prepared;
        let response = timeout_at(deadline, slot.send(request, written)).await.unwrap_or(Err(Failure::Slow))?;
        if let Some(lease) = lease {
            lease.observe(&response);
        }
        Ok(response)
    }

    /// Returns whether the base URL joined with this path and query fits in a `Uri`.
    pub(crate) fn fits(&self, path: &str, query: Option<&str>) -> bool {
        let base = self.base(path).path_and_query().map_or(0, |base| base.as_str().len());

        // `prepare` may add the version, or the escaped name of a model.
        let may_add_model =
            Operation::of(path).is_some() || self.configured.access.is_passthrough || self.configured.is_azure();
        let added = if may_add_model { 8 << 10 } else { "/v1".len() };

        base + added + path.len() + query.map_or(0, |query| query.len() + 1) <= MAX_TARGET
    }

    /// Rewrites the path and body for Claude on Vertex AI, which has its own format. Returns `None` for other
    /// upstreams.
    fn on_vertex(&self, path: &str, body: &Bytes) -> Option<(String, Bytes)> {
        let is_vertex = self.configured.upstream.path().ends_with(CLAUDE_ON_VERTEX);
        if is_vertex { vertex::adapted(path, body) } else { None }
    }

    /// Sets the body's `model` to the Azure deployment name for account-level endpoints, whose URL does not contain
    /// that name.
    fn with_azure_deployment(&self, path: &str, body: Bytes) -> Bytes {
        if let Some(name) = &self.configured.access.deployment
            && is_account_level(path)
            && field(&body, "model").is_some()
        {
            return with_model(&body, name).unwrap_or(body);
        }

        body
    }

    /// Returns whether this is Azure's older API or its model catalogue, which expect the API key in `api-key`.
    fn is_azure(&self) -> bool {
        let is_catalogue = self.configured.upstream.host().is_some_and(|host| host.ends_with(".services.ai.azure.com"));
        self.configured.upstream.path().contains("/openai/deployments/")
            || (is_catalogue && self.configured.upstream.path() == "/models")
    }

    /// Returns whether the base URL has no `/v1`, like those that providers document for Anthropic's SDKs.
    fn lacks_version(&self, path: &str) -> bool {
        !self.is_azure() && !self.base(path).path().split('/').any(|segment| segment == "v1")
    }

    /// Returns the base URL for a path. Azure has a separate one for account-level endpoints such as `/responses`.
    fn base(&self, path: &str) -> &Uri {
        match &self.configured.access.responses {
            Some(account_base) if is_account_level(path) => account_base,
            _ => &self.configured.upstream,
        }
    }

    /// Returns the URL for a path and query, or `None` if it is too long. The last one without a query is cached.
    fn uri(&self, path: &str, query: Option<&str>) -> Option<Uri> {
        if query.is_some() {
            return self.joined(path, query);
        }

        let mut latest = self.latest.get_or_default().borrow_mut();
        if latest.as_ref().is_none_or(|(known, _)| known != path) {
            *latest = Some((path.to_owned(), self.joined(path, None)?));
        }
        latest.as_ref().map(|(_, uri)| uri.clone())
    }

    fn joined(&self, path: &str, query: Option<&str>) -> Option<Uri> {
        let base = self.base(path);
        with_path(base, [base.path().trim_end_matches('/'), path].concat(), query, self.is_azure())
    }

    /// Returns whether a gateway added this header to tell quotum who its caller is. LiteLLM adds all that it knows
    /// about the caller, or nothing.
    fn is_label(&self, name: &HeaderName, to: Target<'_>) -> bool {
        to.gateway.is_some_and(|gateway| {
            name.as_str().starts_with("x-litellm-user_api_key")
                || gateway.headers.values().any(|label| label == name)
                || matches!(&self.configured.classes.from, ClassFrom::Header(class) if class == name)
        })
    }

    /// Returns the header in which this upstream expects its API key, and the form of the key that belongs in it.
    fn key_header<'k>(&self, key: &'k ApiKey, to: Target<'_>) -> (HeaderName, &'k HeaderValue) {
        if self.configured.access.is_token {
            return (header::AUTHORIZATION, &key.bearer);
        }
        if to.native == Some(NativeApi::Gemini) {
            return (X_GOOG_API_KEY, &key.bare);
        }

        match to.family {
            Family::OpenAi if self.is_azure() || self.at_azure_resource(to).is_some() => (API_KEY, &key.bare),
            Family::OpenAi => (header::AUTHORIZATION, &key.bearer),
            Family::Anthropic => (X_API_KEY, &key.bare),
        }
    }

    /// Returns the caller's headers that may be forwarded, overridden by the API key and the configured headers.
    fn headers(&self, from: &HeaderMap, to: Target<'_>) -> HeaderMap {
        // Leave capacity for the headers added below. The map is reused for the response headers.
        let mut headers = HeaderMap::with_capacity(from.len() + 4);
        let named = named_by_connection(from);
        for (name, value) in from {
            let text = name.as_str();
            if !is_hop_by_hop(text) && !is_withheld(text) && !is_one_of(&named, text) && !self.is_label(name, to) {
                headers.append(name, value.clone());
            }
        }
        passthrough::copy(&self.configured, to.credential_for, from, &mut headers);

        if let Some(api_key) = &self.api_key {
            let (name, value) = self.key_header(api_key, to);
            headers.insert(name, value.clone());
        }

        for (name, value) in &self.configured.access.headers {
            headers.insert(name.clone(), value.clone());
        }

        // Disable compression, because the proxy has to read the usage from the response.
        headers.insert(header::ACCEPT_ENCODING, const { HeaderValue::from_static("identity") });
        let via = match to.version {
            Version::HTTP_2 => const { HeaderValue::from_static("2 quotum") },
            _ => const { HeaderValue::from_static("1.1 quotum") },
        };
        headers.append(header::VIA, via);

        headers
    }
}

/// Returns a base URL with another path, and with the caller's query after its own. The caller's `api-version` is kept
/// only for Azure, and only if the base URL has none.
fn with_path(base: &Uri, mut joined: String, query: Option<&str>, is_azure: bool) -> Option<Uri> {
    let keeps_version = is_azure && base.query().is_none_or(|own| !own.contains("api-version="));
    let query = query.map(|query| if keeps_version { query.into() } else { without_version(query) });
    let query = query.filter(|query| !query.is_empty());

    for (i, query) in base.query().into_iter().chain(query.as_deref()).enumerate() {
        joined.push(if i == 0 { '?' } else { '&' });
        joined.push_str(query);
    }

    let mut parts = base.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(joined).ok()?);
    Uri::from_parts(parts).ok()
}

/// Removes the `api-version` that Azure's clients add to a query.
fn without_version(query: &str) -> Cow<'_, str> {
    if !query.contains("api-version=") {
        return query.into();
    }

    let others: Vec<&str> = query.split('&').filter(|pair| !pair.starts_with("api-version=")).collect();
    others.join("&").into()
}

/// The API key header of Anthropic's API.
const X_API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The API key header of Gemini's API.
const X_GOOG_API_KEY: HeaderName = HeaderName::from_static("x-goog-api-key");

/// The API key header of Azure's API and SDKs.
const API_KEY: HeaderName = HeaderName::from_static("api-key");

/// Returns whether a caller's header must not be forwarded: credentials, headers that select the billed account, and
/// headers that would make the response unreadable to the proxy.
fn is_withheld(name: &str) -> bool {
    match name {
        "cookie" | "x-litellm-api-key" | KEY_HEADER => true,
        // Parts of the caller's AWS signature.
        "x-amz-date" | "x-amz-security-token" | "x-amz-content-sha256" => true,
        // Azure would serve the request from another deployment, with its own limits and price.
        "x-ms-spillover-deployment" => true,
        // Anthropic and Ollama reject requests that appear to come from a browser.
        "origin" => true,
        "accept-encoding" | "host" | "content-length" => true,
        _ => passthrough::CREDENTIALS.contains(&name),
    }
}

/// Returns whether a header is hop-by-hop (RFC 9110, 7.6.1).
pub(super) fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
            | "expect"
    )
}

/// Returns the header names listed in `connection`, which are also hop-by-hop.
pub(super) fn named_by_connection(headers: &HeaderMap) -> Vec<&[u8]> {
    let values = headers.get_all(header::CONNECTION).iter().map(HeaderValue::as_bytes);
    values.flat_map(|value| value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii).collect()
}

/// Returns whether a header is among these names.
pub(super) fn is_one_of(named: &[&[u8]], name: &str) -> bool {
    named.iter().any(|named| named.eq_ignore_ascii_case(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use hyper_util::client::legacy::connect::HttpConnector;

    use super::*;
    use crate::config::{Flags, parse};

    fn upstream(base: &str) -> Upstream {
        let text = format!(
            "deployments: [{{ model: m, upstream: '{base}', api_key: ours, limits: [{{ unit: requests, amount: 1, window: 1s }}] }}]"
        );
        let config = parse(&text, "test.yaml", &|_| None, &Flags::default()).unwrap();
        Upstream::new(config.deployments[0].clone(), Client::over(HttpConnector::new()), None)
    }

    #[test]
    fn api_family_is_inferred_from_host() {
        assert_eq!(upstream("https://api.anthropic.com/v1").family(), Family::Anthropic);
        assert_eq!(upstream("https://h.invalid/v1").family(), Family::OpenAi);
    }

    #[test]
    fn api_key_is_sent_in_the_providers_header() {
        let sent = |base: &str, family: Family| {
            let upstream = upstream(base);
            let from = [(header::AUTHORIZATION, "Bearer theirs"), (API_KEY, "theirs"), (X_API_KEY, "theirs")];
            let from = from.map(|(name, value)| (name, HeaderValue::from_static(value))).into_iter().collect();
            let bulk = &Bulk::default();
            let to = Target {
                method: &Method::POST,
                path: "/",
                client_path: "/",
                native: None,
                model: None,
                gateway: None,
                repeats_version: false,
                query: None,
                family,
                version: Version::HTTP_11,
                bulk,
                credential_for: None,
            };
            let mut headers = upstream.headers(&from, to);
            assert_eq!(headers.remove(header::VIA).unwrap(), "1.1 quotum");
            let keys = headers.iter().filter(|(_, value)| !value.to_str().unwrap().contains("identity"));
            keys.map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect::<Vec<_>>()
        };
        assert_eq!(sent("https://h.invalid/v1", Family::OpenAi), ["authorization: Bearer ours"]);
        assert_eq!(sent("https://h.invalid/v1", Family::Anthropic), ["x-api-key: ours"]);
        let azure = "https://h.invalid/openai/deployments/d?api-version=1";
        assert_eq!(sent(azure, Family::OpenAi), ["api-key: ours"]);
    }

    #[test]
    fn callers_api_version_is_removed() {
        for (query, passed) in [("api-version=1", ""), ("a=1&api-version=2&b", "a=1&b"), ("a=%zz&&b=+", "a=%zz&&b=+")] {
            assert_eq!(without_version(query), passed);
        }
    }
}
