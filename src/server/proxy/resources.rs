//! Forwarding of requests for stored resources to the provider account that has them.
//!
//! These requests are not charged: a generated resource was charged when it was created.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Response, StatusCode};
use http_body::Body as _;
use serde_json::{Map, Value};
use tower_http::timeout::TimeoutBody;

use super::forward::{failure_response, strip_response_headers};
use super::parse;
use super::path::ApiPath;
use super::recipient::{self, several_accounts};
use super::resource_ids::{self, StoredResource};
use super::unsupported::{unknown_model, unknown_url};
use super::{Head, Proxy, native, other};
use crate::config::Deployment;
use crate::layer::parts::refusal::Refusal;
use crate::layer::parts::{self, Bulk, NativeApi, Tap};
use crate::layer::{Estimate as _, Family, Observer as _};
use crate::server::auth::identity::Identity;
use crate::server::auth::model_access::ModelAccess;
use crate::server::downstream::buffer::Buffer;
use crate::server::downstream::request_body::Ticket;
use crate::server::routing::backend::Backend;
use crate::server::routing::budgets;
use crate::server::upstream::client::resending;
use crate::server::upstream::error::Failure;
use crate::server::upstream::rejection::{self, PeekedBody};
use crate::server::upstream::{Target, first_events, passthrough};

/// Timeout for each account while searching for the one that has a resource.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Successful responses up to this many bytes are checked for being an error sent with a 2xx status.
const SHORT: u64 = 512;

/// Returns whether a body contains only an `error` field. LM Studio returns that with status 200 for unknown paths.
fn is_only_an_error(text: &str) -> bool {
    serde_json::from_str::<Map<String, Value>>(text).is_ok_and(|fields| fields.keys().eq(["error"]))
}

/// Ranks an unsuccessful result by how informative it is. The caller gets the highest-ranked one, unless its rank is 0.
fn rank(sent: Result<StatusCode, &Failure>, is_callers_credential: bool) -> u8 {
    match sent.map(|status| status.as_u16()) {
        Ok(401 | 403) if is_callers_credential => 2,
        // An authentication error, a redirect or a missing endpoint reveals nothing about the resource.
        Ok(300..=399 | 401 | 403 | 405 | 501) => 0,
        Ok(404) => 1,
        // The resource may exist in this account.
        Ok(500..) | Err(_) => 2,
        Ok(_) => 3,
    }
}

impl Proxy {
    /// Forwards a request to the account that has its resource. Tries the cached account first, then the others until
    /// one succeeds.
    pub(in crate::server) async fn fetch(
        &self,
        resource: &StoredResource,
        request_head: &mut Head,
        ticket: &Ticket<'_>,
        body: &mut Body,
    ) -> Result<Response<Body>, Refusal> {
        let buffer = ticket.read(&request_head.parts, body).await?;
        self.authenticate_again(request_head).await?;
        let head = &request_head.parts;
        let caller = request_head.caller.as_ref();
        let address = ApiPath::of(head.uri.path());
        let of_google = native::stored_path(head.uri.path());

        // Only a request that creates a resource may name its model in the body.
        let boundary = parse::boundary(&head.headers);
        let reader = (matches!(resource, StoredResource::New) && address.model.is_none() && of_google.is_none())
            .then(|| other(address.endpoint, &head.headers));
        let parse = move |buffer: Buffer| {
            let body = Arc::new(buffer).share();
            let (body, bulk) = parts::outline(&body, boundary.as_deref()).unwrap_or_else(|_| Bulk::opaque(&body));
            let read = reader.and_then(|reader| reader.read_outline(body.clone(), &bulk).ok());
            (body, bulk, read.map(|(call, _)| call.model))
        };
        let (body, bulk, model) = ticket.parse(buffer, parse).await?;
        let _outline = ticket.charge_outline(&body).await?;

        let query = head.uri.query();
        let family = Family::of_caller(&head.headers);
        let models = self.models();
        let access = ModelAccess::new(&models, request_head.identity());
        let named = address.model.map(String::from).or(model);
        if let Some(model) = &named {
            access.check(model)?;
        }
        access.check_url("", query)?;

        // Find the deployments that the caller's own provider credential may be meant for.
        let routes = named.as_ref().and_then(|model| models.get(model));
        let meant = match (&named, routes) {
            (Some(model), Some(routes)) => {
                recipient::check_pattern(head, model, routes, &models)?;
                routes.all().filter(|backend| backend.configured.access.is_passthrough).collect()
            }
            (Some(_), None) => Vec::new(),
            (None, _) => recipient::by_family(head, &models),
        };

        // If no upstream gets the credential, the reason is the response, unless a configured account has the resource.
        let has_credential = passthrough::account(&head.headers).iter().any(Option::is_some);
        let (credential_for, withheld) = match self.credential_recipient(&head.headers, meant.iter().copied()) {
            // The request lacks `x-quotum-key`. That is final if it names a model that is served here.
            Err(refusal) if routes.is_some() => return Err(refusal),
            Err(refusal) => (None, Some(refusal)),
            // The credential could be meant for several upstreams, so none of them gets it.
            Ok(None) if has_credential && !meant.is_empty() => (None, Some(several_accounts())),
            Ok(None) if routes.is_none() && models.all().any(|backend| backend.configured.access.is_passthrough) => {
                (None, named.as_deref().map(unknown_model))
            }
            Ok(recipient) => (recipient, None),
        };

        let to = Target {
            method: &head.method,
            path: of_google.unwrap_or(address.endpoint),
            client_path: head.uri.path(),
            native: of_google.map(|_| NativeApi::Gemini),
            model: None,
            gateway: request_head.identity().and_then(Identity::gateway),
            repeats_version: ApiPath::repeats_version(head.uri.path()),
            query,
            family,
            version: head.version,
            bulk: &bulk,
            credential_for,
        };

        let needs_credential = needs_own_credential(resource, of_google);
        if needs_credential && !(has_credential && credential_for.is_some()) {
            return Err(withheld.unwrap_or_else(|| unknown_url(head, self.with_uncharged)));
        }

        // Choose the accounts to try.
        let is_usable = |backend: &&Backend| {
            if backend.configured.access.is_passthrough {
                withheld.is_none() && meant.iter().any(|other| std::ptr::eq(*other, *backend))
            } else {
                !needs_credential
            }
        };
        // Such work can use any model of the account, so the caller's access to models must be unrestricted.
        let runs_a_model = *resource == StoredResource::New && resource_ids::runs_a_model(to.path);
        if runs_a_model {
            access.check_unrestricted()?;
            self.callers.check_labels(caller, &head.headers)?;
        }
        // `known` is the deployment at which the resource was last found, if it is cached.
        let (mut candidates, known) = match (resource, &named) {
            (StoredResource::Existing(id), _) => {
                (accounts(access.backends().filter(is_usable), to), self.holders.of(id))
            }
            (_, Some(model)) => {
                // The first account, so that later requests find the resource.
                let of_model = routes.ok_or_else(|| unknown_model(model))?.all().filter(is_usable);
                (accounts_for_new(of_model, to).into_iter().take(1).collect(), None)
            }
            // The request may be meant for the caller's own account, so it must not go to a configured one.
            (_, None) if withheld.is_some() => (Vec::new(), None),
            (_, None) => match accounts_for_new(access.backends().filter(is_usable), to) {
                accounts if accounts.len() > 1 => return Err(several_accounts()),
                accounts => (accounts, None),
            },
        };

        recipient::check_keys(head, candidates.iter().copied(), &models)?;

        // A batch or a cache can use any model of its account, and no response reports its cost.
        if runs_a_model {
            let is_same = |other: &&Backend| {
                candidates.iter().any(|candidate| other.upstream.is_same_account(&candidate.upstream))
            };
            let own = caller.map(|caller| caller.budgets(&head.headers)).unwrap_or_default();
            let payers: Vec<_> = models.all().filter(is_same).flat_map(|other| &other.budgets).chain(&own).collect();
            budgets::check_unpriced(&payers, self.telemetry.dry_run()).map_err(|blocked| blocked.refusal(""))?;
        }

        // Try the cached account first, and then those with the caller's API.
        candidates.sort_by_key(|backend| {
            (known.as_ref() != Some(&backend.configured.id), backend.upstream.family() != family)
        });
        let is_alone = candidates.len() == 1;
        let mut best: Option<(u8, Result<Response<Body>, Failure>)> = None;
        for backend in candidates {
            let sending = resending(|| async {
                let prepared = backend.upstream.prepare(to, &head.headers, body.clone()).await?;
                backend.upstream.send(prepared, &AtomicBool::default()).await
            });
            // The search timeout does not apply to the cached account, or if there is only one.
            let is_sure = is_alone || known.as_ref() == Some(&backend.configured.id);
            let within = if is_sure { Duration::MAX } else { SEARCH_TIMEOUT };
            let sent = match tokio::time::timeout(within, sending).await.unwrap_or(Err(Failure::Slow)) {
                // During a search, a short success may be an error in disguise, which must not end the search.
                Ok(upstream_response)
                    if !is_sure && upstream_response.body().size_hint().exact().is_some_and(|bytes| bytes <= SHORT) =>
                {
                    let (sent, text) = rejection::read(upstream_response, SEARCH_TIMEOUT).await;
                    if sent.as_ref().is_ok_and(|upstream_response| upstream_response.status().is_success())
                        && is_only_an_error(&text)
                    {
                        continue;
                    }
                    sent
                }
                sent => sent.map(rejection::unread),
            };

            let sent = sent.map(|upstream_response| into_response(self.settling(resource, upstream_response), backend));
            if sent.as_ref().is_ok_and(|upstream_response| upstream_response.status().is_success()) {
                if let StoredResource::Existing(id) = resource {
                    self.holders.insert(id, &backend.configured.id);
                } else if runs_a_model && of_google.is_some() {
                    // A cache at Google uses tokens that no limit is charged for, which operators are warned of.
                    backend.limits.meter.log_unreported(to.path, "silent", "has created a cache");
                    self.telemetry.unmetered(&backend.configured.id, to.path);
                }
                return sent.map_err(|failure| failure_response(&failure));
            }

            let rank = rank(sent.as_ref().map(Response::status), backend.configured.access.is_passthrough);
            if best.as_ref().is_none_or(|(best_rank, _)| rank > *best_rank) {
                best = Some((rank, sent));
            }
            // The expected account did not deny having the resource, so the other accounts are not tried.
            if is_sure && rank > 1 {
                break;
            }
        }

        // A 404 (rank 1) proves nothing if the caller's credential was withheld, because its account was not searched.
        match (best, withheld) {
            (Some((2.., sent)), _) | (Some((1, sent)), None) => sent.map_err(|failure| failure_response(&failure)),
            (_, withheld) => Err(withheld.unwrap_or_else(|| resource_not_found(resource))),
        }
    }

    /// Lets the response settle the background response that it polls or cancels, if this pod charged that.
    fn settling(&self, resource: &StoredResource, response: Response<PeekedBody>) -> Response<Body> {
        let pending = Arc::clone(&self.recorder.pending);
        match resource {
            StoredResource::Existing(id) if response.status().is_success() && pending.contains(id) => {
                let id = id.clone();
                let is_stream = first_events::is_stream(&response);
                response.map(|body| {
                    Body::new(Tap::new(body, is_stream, move |json, usage| pending.polled(&id, json, usage)))
                })
            }
            _ => response.map(Body::new),
        }
    }
}

/// Returns one deployment for each distinct provider account that the request can be sent to.
fn accounts<'a>(all: impl Iterator<Item = &'a Backend>, to: Target<'_>) -> Vec<&'a Backend> {
    let mut accounts: Vec<&Backend> = Vec::new();
    let serves = |deployment: &Deployment| match to.native {
        Some(api) => deployment.serves_native(api),
        None => deployment.serves(to.path),
    };

    for backend in all.filter(|backend| serves(&backend.configured) && backend.upstream.fits(to.path, to.query)) {
        if !accounts.iter().any(|other| other.upstream.is_same_account(&backend.upstream)) {
            accounts.push(backend);
        }
    }
    accounts
}

/// Returns the accounts in which a resource may be created: those of the caller's API, or all if there are none.
fn accounts_for_new<'a>(all: impl Iterator<Item = &'a Backend>, to: Target<'_>) -> Vec<&'a Backend> {
    let mut backends: Vec<&Backend> = all.collect();
    if backends.iter().any(|backend| backend.upstream.family() == to.family) {
        backends.retain(|backend| backend.upstream.family() == to.family);
    }
    accounts(backends.into_iter(), to)
}

/// Returns whether a request is forwarded only with the caller's own credential: a list, or Google's files and caches.
pub(super) fn needs_own_credential(resource: &StoredResource, of_google: Option<&str>) -> bool {
    *resource == StoredResource::List || of_google.is_some_and(|path| !path.starts_with("/interactions"))
}

fn resource_not_found(resource: &StoredResource) -> Refusal {
    let message = match resource {
        StoredResource::Existing(id) => format!("No upstream of this proxy has a resource with the id '{id}'."),
        _ => "No upstream of this proxy can store this resource.".to_owned(),
    };
    Refusal::invalid(StatusCode::NOT_FOUND, message, None, Some("not_kept"))
}

/// Converts an upstream's response into the caller's. Its body fails if the upstream stays idle for too long.
fn into_response(upstream_response: Response<Body>, backend: &Backend) -> Response<Body> {
    let (mut head, body) = upstream_response.into_parts();
    strip_response_headers(&mut head.headers, body.size_hint().exact(), backend);
    parts::refusal::set_deployment(&mut head.headers, &backend.configured.id);

    let mut response = Response::new(Body::new(TimeoutBody::new(backend.upstream.idle(), body)));
    *response.status_mut() = head.status;
    *response.headers_mut() = head.headers;
    response
}
