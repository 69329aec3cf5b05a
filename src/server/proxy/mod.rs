//! The proxy's HTTP API: routing, authentication, body parsing and model lookup, before a request is forwarded.
//!
//! Invariant: a request that is never sent upstream is not charged.

pub(super) mod attempt;
mod authentication;
pub(super) mod forward;
mod head;
pub(super) mod health;
mod model_list;
mod native;
mod output_watch;
pub(super) mod overrides;
mod own_limits;
pub(super) mod parse;
pub(super) mod path;
mod recipient;
mod rerouted;
pub(super) mod resource_ids;
pub(super) mod resources;
mod routed;
mod sizing;
mod spelling;
mod unsupported;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::routing::{MethodRouter, any, get, post};
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, CorsLayer, ExposeHeaders};

use self::head::Head;
use self::overrides::Overrides;
use self::parse::Parsed;
use self::path::{ApiPath, BASES};
use self::rerouted::{Forwarded, Rerouted};
use self::resource_ids::{ResourceLocations, StoredResource, is_uncharged};
use self::routed::Routed;
use self::unsupported::{method_not_allowed, other_api, unknown_model, unknown_url, unnamed_model};
use super::auth::callers::Callers;
use super::auth::credentials::Credentials;
use super::auth::identity::Identity;
use super::auth::model_access::ModelAccess;
use super::auth::sender::Addresses;
use super::downstream::request_body::{BodyReader, Ticket};
use super::records::layer::traced;
use super::records::trace::{Recorder, Trace};
use super::routing::affinity::Session;
use super::routing::backend::Backend;
use super::routing::budgets;
use super::routing::models::Models;
use super::routing::weighted::Priority;
use super::start_error::StartError;
use super::upstream::client::Client;
use super::upstream::identity::Tokens;
use super::upstream::outcome::Outcomes;
use super::upstream::{Target, Upstream};
use crate::config::{self, Bounds, Deployment};
use crate::layer::parts::refusal::{ErrorFormat, Refusal};
use crate::layer::parts::{self, NativeApi, Operation};
use crate::layer::{
    AnthropicMessages, BadRequest, Dialect, Family, OpenAiChat, OpenAiCompletions, OpenAiEmbeddings, OpenAiResponses,
    Other,
};
use crate::poison::IgnorePoison;
use crate::telemetry::Telemetry;
use crate::{BudgetAccount, Limiter};

/// How long browsers may cache a CORS preflight response.
const CORS_MAX_AGE: Duration = Duration::from_secs(3_600);

/// State shared by all requests to the proxy.
#[derive(Debug)]
pub(crate) struct Proxy {
    models: RwLock<Arc<Models>>,
    /// Whether callers must present an API key. Fixed at startup, so that a reload cannot turn authentication off.
    requires_key: bool,
    addresses: Addresses,
    pub(super) credentials: Arc<Credentials>,
    pub(super) callers: Arc<Callers>,
    /// Which requests reserve only an estimate in the deployments' budgets. A reload keeps it.
    budget_estimates: Arc<parts::CallerEstimates>,
    pub(super) body_reader: BodyReader,
    bounds: Bounds,
    cors_origins: Vec<HeaderValue>,
    /// Whether `proxy.uncharged` opens the endpoints whose usage cannot be metered, such as batches.
    with_uncharged: bool,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) outcomes: Arc<Outcomes>,
    pub(super) holders: ResourceLocations,
    pub(super) recorder: Arc<Recorder>,
}

impl Proxy {
    /// Creates a proxy for these deployments. `client` builds the HTTP client of each.
    ///
    /// # Errors
    /// If the limiter does not know one of the deployments, or rejects a per-caller limit.
    pub(crate) fn new(
        deployments: &[Arc<Deployment>],
        limiter: &Limiter,
        credentials: Arc<Credentials>,
        config: &config::Proxy,
        telemetry: Arc<Telemetry>,
        client: impl FnMut(&Deployment) -> Client,
    ) -> Result<Arc<Self>, StartError> {
        let proxy = Self {
            models: RwLock::default(),
            requires_key: config.callers_file.is_some() || !credentials.is_empty(),
            addresses: Addresses::default(),
            credentials,
            callers: Arc::new(Callers::new(limiter.clone(), config, telemetry.clone())?),
            budget_estimates: Arc::default(),
            body_reader: BodyReader::new(config),
            bounds: config.bounds,
            cors_origins: config.cors_origins.clone(),
            outcomes: Outcomes::new(telemetry.clone()),
            with_uncharged: config.uncharged,
            recorder: Recorder::new(limiter, telemetry.clone()),
            telemetry,
            holders: ResourceLocations::default(),
        };

        proxy.set_deployments(deployments, limiter, client)?;
        Ok(Arc::new(proxy))
    }

    /// Replaces the deployments. Queued requests are routed again, those in flight are unaffected, and deployments
    /// that remain keep their learned state.
    ///
    /// # Errors
    /// If the limiter does not know one of the deployments. Nothing is changed in that case.
    pub(crate) fn set_deployments(
        &self,
        deployments: &[Arc<Deployment>],
        limiter: &Limiter,
        mut client: impl FnMut(&Deployment) -> Client,
    ) -> Result<(), StartError> {
        // Each deployment inherits the learned state of the one with its id, and credentials keep their access tokens.
        let before = self.models();
        let previous: BTreeMap<&str, &Backend> =
            before.all().map(|backend| (backend.configured.id.as_str(), backend)).collect();
        let mut tokens = Tokens::after(before.all().filter_map(|backend| backend.upstream.token().cloned()));

        let mut all = Vec::new();
        for deployment in deployments {
            let priority = Priority { order: deployment.order, weight: deployment.weight };
            let client = client(deployment);
            let token = deployment.access.token.as_ref().map(|source| tokens.get(source, &client, &self.telemetry));
            let handle = limiter.handle(&deployment.id)?;
            let upstream = Upstream::new(deployment.clone(), client, token);
            let budgets = budgets::payers(limiter, deployment, &self.budget_estimates)?;
            let backend = Backend::new(
                deployment.clone(),
                handle,
                budgets,
                upstream,
                previous.get(deployment.id.as_str()).copied(),
            );
            all.push((Box::new(backend), priority));
        }

        let models = Models::new(all);
        *self.models.write().ignore_poison() = Arc::new(models);
        // This comes last, because it also makes queued requests route again, which must find the new models.
        self.callers.set_deployments(deployments);
        Ok(())
    }

    /// Returns the account of each deployment budget, by its id.
    pub(crate) fn deployment_budgets(&self) -> BTreeMap<String, BudgetAccount> {
        let models = self.models();
        let pairs = models.all().flat_map(|backend| backend.configured.dollars.budgets.iter().zip(&backend.budgets));
        pairs.map(|(budget, payer)| (budget.id.clone(), payer.account.clone())).collect()
    }

    pub(super) fn models(&self) -> Arc<Models> {
        Arc::clone(&self.models.read().ignore_poison())
    }

    /// Returns the router. Every route is served under each of the supported path prefixes.
    pub(crate) fn router(self: Arc<Self>) -> Router {
        let mut router = Router::new();
        let dialects = dialects();
        for base in BASES {
            for (path, dialect) in &dialects {
                let to = metered(Arc::clone(dialect));
                router = router.route(&format!("{base}{path}"), to.clone()).route(&format!("{base}{path}/"), to);
            }

            let others = [
                ("/models", get(model_list::all)),
                ("/models/{*model}", get(model_list::one)),
                ("/limits", get(own_limits::show).fallback(any_other)),
                // Any other path is forwarded if its body names a model.
                ("/{*path}", any(any_other)),
            ];
            for (path, to) in others {
                router = router.route(&format!("{base}{path}"), to);
            }
        }

        router = router.route("/v1beta/models", get(model_list::of_gemini));
        router = router.method_not_allowed_fallback(wrong_method).fallback(unknown);
        if !self.cors_origins.is_empty() {
            router = router
                .layer(cors(&self.cors_origins))
                .layer(from_fn_with_state(Arc::clone(&self), reject_other_origins));
        }
        router.layer(traced(self.recorder.clone())).with_state(self)
    }

    /// Handles one request in the given API dialect, returning the upstream's response or a rejection.
    fn handle(self: Arc<Self>, dialect: Arc<dyn Dialect>, request: Request) -> impl Future<Output = Response<Body>> {
        // Split outside the future, which would otherwise store the request twice.
        let (mut head, mut body) = Head::split(request);
        async move {
            let refusal = 'served: {
                if let Err(refusal) = self.authenticate(&mut head).await {
                    break 'served refusal;
                }
                let ticket = self.body_reader.ticket(head.tenant);
                // A request is evicted when a tenant that uses less memory needs the space of its body.
                tokio::select! {
                    biased;
                    served = self.serve(&dialect, &mut head, &ticket, &mut body) => match served {
                        Ok(response) => return response,
                        Err(refusal) => refusal,
                    },
                    refusal = ticket.evicted() => refusal,
                }
            };

            // On a path without a dedicated dialect, only the path shows which API's errors the client expects.
            let format = if dialect.is_known() { dialect.error_format() } else { error_format(head.parts.uri.path()) };
            self.body_reader.reject(&head.parts, body, refusal, format).await
        }
    }

    /// Handles one request for a stored resource.
    async fn handle_resource(&self, resource: StoredResource, request: Request) -> Response<Body> {
        let (mut head, mut body) = Head::split(request);
        let refusal = 'fetched: {
            if let Err(refusal) = self.authenticate(&mut head).await {
                break 'fetched refusal;
            }
            let ticket = self.body_reader.ticket(head.tenant);
            tokio::select! {
                biased;
                fetched = self.fetch(&resource, &mut head, &ticket, &mut body) => match fetched {
                    Ok(response) => return response,
                    Err(refusal) => refusal,
                },
                refusal = ticket.evicted() => refusal,
            }
        };

        let format = native::error_format(head.parts.uri.path())
            .unwrap_or_else(|| Family::of_caller(&head.parts.headers).into());
        self.body_reader.reject(&head.parts, body, refusal, format).await
    }

    /// Rejects a request with `refusal`. CORS, header size and authentication errors take precedence over it.
    async fn reject(&self, request: Request, refusal: impl FnOnce(&Parts) -> Refusal) -> Response<Body> {
        let (mut head, body) = Head::split(request);
        let refusal = match reject_preflight(&head.parts).or_else(|| other_api(&head.parts)) {
            Some(refusal) => refusal,
            None => self.authenticate(&mut head).await.err().unwrap_or_else(|| refusal(&head.parts)),
        };
        self.body_reader.reject(&head.parts, body, refusal, error_format(head.parts.uri.path())).await
    }

    /// Reads, parses and forwards one authenticated request.
    async fn serve(
        &self,
        dialect: &Arc<dyn Dialect>,
        request_head: &mut Head,
        ticket: &Ticket<'_>,
        body: &mut Body,
    ) -> Result<Response<Body>, Refusal> {
        let head = &request_head.parts;
        if dialect.is_known() {
            check_content_type(&head.headers)?;
        }

        // The body stays charged to the memory budget until the response starts, because a retry may need it.
        let buffer = ticket.read(head, body).await?;

        let reader = Arc::clone(dialect);
        let boundary = parse::boundary(&head.headers);
        let operation = Operation::of(dialect.path());
        let model = self.model_in_path(head.uri.path(), operation);
        let parse = move |buffer| Parsed::new(buffer, &*reader, boundary.as_deref(), model.as_deref());
        // A path without a dedicated dialect counts as an endpoint only if the request names a model.
        let mut parsed = ticket.parse(buffer, parse).await?.map_err(|bad| match (dialect.is_known(), bad.param) {
            (false, Some("model")) => unknown_url(head, self.with_uncharged),
            _ => bad_request(bad),
        })?;

        spelling::rename_model(&mut parsed.call, operation, &self.models(), request_head.identity());
        // The outline is the body without its long values. If it is still long, this lease covers its copies.
        let _outline = ticket.charge_outline(&parsed.call.body).await?;

        // Routing removes LiteLLM's fields from the body.
        let original = parsed.call.body.clone();
        // `Continue` means that a reload has interrupted the request. It carries the state that the request keeps.
        let mut rerouted = None;
        loop {
            match self.route(dialect, operation, request_head, &mut parsed, rerouted).await? {
                ControlFlow::Break(response) => return Ok(response),
                ControlFlow::Continue(kept) => {
                    parsed.call.body = original.clone();
                    rerouted = Some(kept);
                }
            }
        }
    }

    /// Returns the model that a request's path names, if any.
    fn model_in_path(&self, path: &str, operation: Option<Operation>) -> Option<String> {
        let in_native_path = || operation.and_then(|_| native::operation(path)?.1);
        let name = ApiPath::of(path).model.or_else(in_native_path)?;
        let is_googles = operation.is_some_and(|operation| operation.api() != NativeApi::Bedrock);
        Some(if is_googles { self.models().google_name(&name) } else { &name }.to_owned())
    }

    /// Checks and forwards a parsed request with the latest settings.
    async fn route(
        &self,
        dialect: &Arc<dyn Dialect>,
        operation: Option<Operation>,
        request_head: &mut Head,
        parsed: &mut Parsed,
        rerouted: Option<Box<Rerouted>>,
    ) -> Result<Forwarded, Refusal> {
        // The version is read before the settings, so that a reload in between makes the request route again.
        let version = self.callers.versions.latest();
        self.authenticate_again(request_head).await?;
        let head = &request_head.parts;
        let models = self.models();
        if let Some(caller) = &mut request_head.caller {
            caller.set_model(&parsed.call.model, &models);
        }
        let caller = request_head.caller.as_ref();
        let access = ModelAccess::new(&models, request_head.identity());
        if let Some(trace) = Trace::of(head) {
            trace.set_model(&parsed.call.model, caller.and_then(|caller| caller.group.as_deref()));
        }

        // Check what the caller may use.
        access.check(&parsed.call.model)?;
        access.check_url(dialect.path(), head.uri.query())?;
        self.callers.check_labels(caller, &head.headers)?;
        if let Some(caller) = caller {
            caller.check_other_groups(head, dialect.path(), &parsed.call, &parsed.bulk, &models)?;
        }
        // Such work can use any model of the account, so the caller's access to models must be unrestricted.
        if is_uncharged(dialect.path()) {
            access.check_unrestricted()?;
        }

        // Find the model's deployments.
        // Some endpoints have a default model, which the request may not have named itself.
        let routes = models.get(&parsed.call.model).ok_or_else(|| match Other::usual_model(dialect.path()) {
            Some(usual) if usual == parsed.call.model => unnamed_model(usual),
            _ => unknown_model(&parsed.call.model),
        })?;
        if routes.all().any(|backend| backend.configured.access.rejects_guardrails) && parsed.asks_for_guardrails() {
            return Err(guardrails_unsupported());
        }

        // Choose the fallbacks and retries. A deployment from a LiteLLM file makes LiteLLM's request fields apply.
        let call = &mut parsed.call;
        let prompt = &parsed.prompt;
        // `false` sorts first, so this is the first deployment from a LiteLLM file, or else the first of all.
        let first = routes.all().min_by_key(|backend| backend.configured.access.litellm.is_none());
        let first = first.ok_or_else(|| unknown_model(&call.model))?;
        recipient::check_pattern(head, &call.model, routes, &models)?;
        let limits_models = || self.callers.limits_models();
        let has_affinity = routes.all().any(|backend| backend.configured.failing.session_affinity);
        let session = has_affinity.then(|| Session::of(&head.headers, &call.body)).flatten();
        let mut overrides =
            Overrides::take(&first.configured, call, prompt, dialect.path(), limits_models).map_err(bad_request)?;
        overrides.session = session;
        spelling::rename_fallbacks(&mut overrides.fallbacks, &models);
        access.restrict(&mut overrides.fallbacks);
        access.check_fields(call, &parsed.bulk)?;

        // Check that the request can be sent to each of them.
        let family = dialect.family();
        let to = Target {
            method: &head.method,
            path: dialect.path(),
            client_path: head.uri.path(),
            native: operation.map(Operation::api),
            model: None,
            gateway: request_head.identity().and_then(Identity::gateway),
            repeats_version: ApiPath::repeats_version(head.uri.path()),
            query: head.uri.query(),
            family,
            version: head.version,
            bulk: &parsed.bulk,
            credential_for: self.credential_recipient(&head.headers, routes.all())?,
        };

        let fallbacks =
            overrides.fallbacks.iter().filter_map(|model| models.get(model)).flat_map(|routes| routes.all());
        recipient::check_keys(head, routes.all().chain(fallbacks), &models)?;
        if !routes.all().all(|backend| backend.upstream.fits(to.path, to.query)) {
            return Err(too_long());
        }

        let routed = Routed {
            dialect,
            head: request_head,
            call,
            prompt,
            to,
            models: &models,
            routes,
            overrides: &overrides,
            version,
        };
        let mut result = self.exchange(&routed, rerouted).await;

        // A rejection by any of quotum's limits counts for every caller that the request would have been charged to.
        if let Err(refusal) = &mut result
            && refusal.is_by_limit()
        {
            if let Some(caller) = caller {
                caller.name_group(refusal);
            }
            let model = routes.all().next().map(|backend| backend.configured.charged_model(&call.model));
            self.callers.count_rejection(caller, &head.headers, model.as_deref().unwrap_or(&call.model));
        }
        result
    }
}

/// Rejects a body whose `content-type` is not JSON.
fn check_content_type(headers: &HeaderMap) -> Result<(), Refusal> {
    let Some(content_type) = headers.get(header::CONTENT_TYPE) else { return Ok(()) };
    let media_type = parts::media_type(content_type.as_bytes());
    // Any type that ends in `+json` is JSON too. A missing or empty type is taken for JSON.
    let (_, suffix) = media_type.split_at(media_type.len().saturating_sub(b"+json".len()));
    let is_json = media_type.eq_ignore_ascii_case(b"application/json") || suffix.eq_ignore_ascii_case(b"+json");
    if media_type.is_empty() || is_json {
        return Ok(());
    }
    let message = "Unsupported content-type. Send the body as application/json.";
    Err(Refusal::invalid(StatusCode::UNSUPPORTED_MEDIA_TYPE, message, None, Some("unsupported_media_type")))
}

fn bad_request(bad: BadRequest) -> Refusal {
    Refusal::invalid(StatusCode::BAD_REQUEST, bad.message, bad.param, None)
}

/// Returns the CORS layer that allows browser requests from these origins.
fn cors(origins: &[HeaderValue]) -> CorsLayer {
    let any = origins.iter().any(|origin| origin == "*");
    let origins = if any { AllowOrigin::any() } else { AllowOrigin::list(origins.iter().cloned()) };
    CorsLayer::new()
        .allow_origin(origins)
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(ExposeHeaders::any())
        .max_age(CORS_MAX_AGE)
}

/// Rejects a CORS preflight from an origin that is not allowed. The [`cors`] layer alone would give no explanation.
async fn reject_other_origins(State(proxy): State<Arc<Proxy>>, request: Request, next: Next) -> Response<Body> {
    let (head, body) = request.into_parts();
    let origin = head.headers.get(header::ORIGIN);
    let is_allowed = proxy.cors_origins.iter().any(|allowed| allowed == "*" || Some(allowed) == origin);
    if !is_allowed && let Some(refusal) = reject_preflight(&head) {
        return refusal.response(error_format(head.uri.path()));
    }
    next.run(Request::from_parts(head, body)).await
}

/// Returns a 403 if the request is a CORS preflight.
fn reject_preflight(head: &Parts) -> Option<Refusal> {
    let asks = head.method == Method::OPTIONS && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let message = "Browser requests from this origin are not allowed. The proxy's operator can add the origin to \
         proxy.cors_origins.";
    asks.then(|| Refusal::invalid(StatusCode::FORBIDDEN, message, None, Some("cors_not_allowed")))
}

fn too_long() -> Refusal {
    let message = "The request's path and query are too long to forward to the upstream.";
    Refusal::invalid(StatusCode::URI_TOO_LONG, message, None, Some("uri_too_long"))
}

/// Returns the error for a request that asks for guardrails, which quotum does not run.
fn guardrails_unsupported() -> Refusal {
    let message = "This request asks for guardrails, which quotum does not run. Remove `guardrails` from the \
                   request, or use a proxy that runs them.";
    Refusal::invalid(StatusCode::BAD_REQUEST, message, Some("guardrails"), Some("guardrails_not_run"))
}

/// Returns the API dialects that have a dedicated path. Register new dialects here.
fn dialects() -> [(&'static str, Arc<dyn Dialect>); 5] {
    [
        ("/chat/completions", Arc::new(OpenAiChat)),
        ("/completions", Arc::new(OpenAiCompletions)),
        ("/embeddings", Arc::new(OpenAiEmbeddings)),
        ("/responses", Arc::new(OpenAiResponses)),
        ("/messages", Arc::new(AnthropicMessages)),
    ]
}

/// Returns the handler for `POST` requests in this dialect.
fn metered(dialect: Arc<dyn Dialect>) -> MethodRouter<Arc<Proxy>> {
    post(move |State(proxy): State<Arc<Proxy>>, request: Request| proxy.handle(dialect, request))
}

/// Returns the generic dialect for a path (without its prefix) that has no dedicated one.
pub(super) fn other(path: &str, headers: &HeaderMap) -> Other {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    Other::new(path, content_type.unwrap_or_default())
}

/// Handles all other API paths: requests for stored resources, and requests whose body names a model.
async fn any_other(State(proxy): State<Arc<Proxy>>, request: Request) -> Response<Body> {
    if let Some(operation) = native_operation(&request) {
        return proxy.handle(operation, native::with_key_in_header(request)).await;
    }

    let address = ApiPath::of(request.uri().path());
    let path = address.endpoint;
    // The router knows only single prefixes.
    let known = dialects().into_iter().find(|(known, _)| *known == path.trim_end_matches('/'));
    if let Some((_, dialect)) = known
        && request.method() == Method::POST
    {
        return proxy.handle(dialect, request).await;
    }

    let of_google = native::stored_path(request.uri().path());
    let resource = match of_google {
        Some(path) => StoredResource::of_google(request.method(), path),
        None => StoredResource::of(request.method(), path, proxy.with_uncharged),
    };
    if let Some(resource) = resource
        && !has_path_traversal(request.uri().path())
    {
        // Only a deployment with `auth: passthrough` can send the caller's own credential.
        let has_passthrough = || proxy.models().all().any(|backend| backend.configured.access.is_passthrough);
        if resources::needs_own_credential(&resource, of_google) && !has_passthrough() {
            return unknown(State(proxy), request).await;
        }
        let request = if of_google.is_some() { native::with_key_in_header(request) } else { request };
        return proxy.handle_resource(resource, request).await;
    }

    let dialect = other(path, request.headers());
    let may_name_a_model = matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH);
    // Endpoints whose usage cannot be metered are served only with `proxy.uncharged`.
    let is_closed = is_uncharged(path) && !proxy.with_uncharged;
    if !may_name_a_model || is_closed || has_path_traversal(path) || !address.is_api_path(request.uri().path()) {
        return unknown(State(proxy), request).await;
    }
    proxy.handle(Arc::new(dialect), request).await
}

/// Returns the dialect of a request that calls an operation of Gemini's or Bedrock's own API.
fn native_operation(request: &Request) -> Option<Arc<dyn Dialect>> {
    let (operation, _) = native::operation(request.uri().path())?;
    (request.method() == Method::POST && !has_path_traversal(request.uri().path())).then(|| Arc::new(operation) as _)
}

/// Detects path traversal (`.` or `..` segments), which could escape the upstream's base URL and reach non-model
/// endpoints with the proxy's API key.
fn has_path_traversal(path: &str) -> bool {
    let mut plain = path.to_ascii_lowercase();
    loop {
        // Decode repeatedly, because each intermediate proxy may decode the path once.
        let decoded = plain.replace("%2e", ".").replace("%2f", "/").replace("%5c", "\\").replace("%25", "%");
        if decoded == plain {
            break;
        }
        plain = decoded;
    }

    // Some servers treat a backslash as a slash, or ignore a segment's parameters after `;`.
    let segments = plain.split(['/', '\\']).map(|segment| segment.split(';').next());
    segments.into_iter().any(|segment| matches!(segment, Some("." | "..")))
}

/// Returns the error format that a caller of this path expects.
fn error_format(path: &str) -> ErrorFormat {
    native::error_format(path).unwrap_or_else(|| Other::new(ApiPath::of(path).endpoint, "").error_format())
}

async fn unknown(State(proxy): State<Arc<Proxy>>, request: Request) -> Response<Body> {
    proxy.reject(request, |head| unknown_url(head, proxy.with_uncharged)).await
}

async fn wrong_method(State(proxy): State<Arc<Proxy>>, request: Request) -> Response<Body> {
    // Some of Gemini's paths also match the route that describes a model.
    if native_operation(&request).is_some() {
        return any_other(State(proxy), request).await;
    }
    proxy.reject(request, method_not_allowed).await
}
