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
use super::resource_ids::{self, StoredResource};
use super::unsupported::unknown_model;
use super::{Head, Proxy, other};
use crate::layer::parts::refusal::Refusal;
use crate::layer::parts::{self, Bulk, Tap};
use crate::layer::{Estimate as _, Family};
use crate::server::auth::model_access::ModelAccess;
use crate::server::downstream::buffer::Buffer;
use crate::server::downstream::request_body::Ticket;
use crate::server::routing::backend::Backend;
use crate::server::routing::budgets;
use crate::server::routing::models::Models;
use crate::server::upstream::client::resending;
use crate::server::upstream::error::Failure;
use crate::server::upstream::rejection::{self, PeekedBody};
use crate::server::upstream::{Target, first_events};

/// Timeout for each account while searching for the one that has a resource.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Successful responses up to this many bytes are checked for being an error sent with a 2xx status.
const SHORT: u64 = 512;

/// Returns whether a body contains only an `error` field. LM Studio returns that with status 200 for unknown paths.
fn is_only_an_error(text: &str) -> bool {
    serde_json::from_str::<Map<String, Value>>(text).is_ok_and(|fields| fields.keys().eq(["error"]))
}

/// Ranks an unsuccessful result by how informative it is. The caller gets the highest-ranked one.
fn rank(sent: Result<StatusCode, &Failure>) -> u8 {
    match sent.map(|status| status.as_u16()) {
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
        let (head, caller) = (&request_head.parts, request_head.caller.as_ref());
        let address = ApiPath::of(head.uri.path());
        let boundary = parse::boundary(&head.headers);
        let reader = (matches!(resource, StoredResource::New) && address.model.is_none())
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
        let (path, repeats_version) = (address.endpoint, ApiPath::repeats_version(head.uri.path()));
        let models = self.models();
        let access = ModelAccess::new(&models, request_head.identity());
        let named = address.model.map(String::from).or(model);
        named.iter().try_for_each(|model| access.check(model))?;
        access.check_url("", query)?;
        let credential_for = match named.as_ref().and_then(|model| models.get(model)) {
            Some(routes) => self.credential_recipient(&head.headers, routes.all())?,
            None => self.credential_recipient(&head.headers, models.all()).unwrap_or_default(),
        };
        let (method, version) = (&head.method, head.version);
        let to = Target { method, path, repeats_version, query, family, version, bulk: &bulk, credential_for };
        if resource_ids::creates_batch(to.path) {
            access.check_unrestricted()?;
            self.callers.check_labels(caller, &head.headers)?;
        }
        let (mut candidates, known) = match resource {
            StoredResource::Existing(id) => (accounts(access.backends(), to), self.holders.of(id)),
            StoredResource::New => (vec![account_for_new(&models, access, named, to)?], None),
        };
        // A batch can use any model of its account, and no response reports its cost.
        if resource_ids::creates_batch(to.path) {
            let is_usable = |other: &&Backend| candidates.iter().any(|it| other.upstream.is_same_account(&it.upstream));
            let own = caller.map(|caller| caller.budgets(&head.headers)).unwrap_or_default();
            let payers: Vec<_> = models.all().filter(is_usable).flat_map(|other| &other.budgets).chain(&own).collect();
            budgets::check_unpriced(&payers, self.telemetry.dry_run()).map_err(|blocked| blocked.refusal(""))?;
        }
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
                }
                return sent.map_err(|failure| failure_response(&failure));
            }
            let rank = rank(sent.as_ref().map(Response::status));
            if best.as_ref().is_none_or(|(best_rank, _)| rank > *best_rank) {
                best = Some((rank, sent));
            }
            if is_sure && rank > 1 {
                break;
            }
        }
        match best {
            Some((1.., sent)) => sent.map_err(|failure| failure_response(&failure)),
            _ => Err(resource_not_found(resource)),
        }
    }

    /// Lets the response settle the background response that it polls or cancels, if this pod charged that.
    fn settling(&self, resource: &StoredResource, response: Response<PeekedBody>) -> Response<Body> {
        let pending = Arc::clone(&self.recorder.pending);
        match resource {
            StoredResource::Existing(id) if response.status().is_success() && pending.contains(id) => {
                let (id, is_stream) = (id.clone(), first_events::is_stream(&response));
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
    for backend in all.filter(|backend| backend.configured.serves(to.path) && backend.upstream.fits(to.path, to.query))
    {
        if !accounts.iter().any(|other| other.upstream.is_same_account(&backend.upstream)) {
            accounts.push(backend);
        }
    }
    accounts
}

/// Picks the account in which to create a resource: the named model's first account, so that later requests find it, or
/// otherwise the only account for the caller's API.
fn account_for_new<'a>(
    models: &'a Models,
    access: ModelAccess<'a>,
    named: Option<String>,
    to: Target<'_>,
) -> Result<&'a Backend, Refusal> {
    let mut backends: Vec<&Backend> = match &named {
        Some(model) => models.get(model).ok_or_else(|| unknown_model(model))?.all().collect(),
        None => access.backends().collect(),
    };
    if backends.iter().any(|backend| backend.upstream.family() == to.family) {
        backends.retain(|backend| backend.upstream.family() == to.family);
    }
    let accounts = accounts(backends.into_iter(), to);
    match accounts[..] {
        [only] => Ok(only),
        [first, ..] if named.is_some() => Ok(first),
        [] => Err(resource_not_found(&StoredResource::New)),
        _ => Err(several_accounts(accounts.len())),
    }
}

fn resource_not_found(resource: &StoredResource) -> Refusal {
    let message = match resource {
        StoredResource::Existing(id) => format!("No upstream of this proxy has a resource with the id '{id}'."),
        StoredResource::New => "No upstream of this proxy can store this resource.".to_owned(),
    };
    Refusal::invalid(StatusCode::NOT_FOUND, message, None, Some("not_kept"))
}

fn several_accounts(count: usize) -> Refusal {
    let message = format!(
        "This proxy uses {count} provider accounts, and files and other stored resources belong to one account. \
         Choose the model that will use this resource: set your client's base URL to .../v1/deployments/MODEL \
         for this request."
    );
    Refusal::invalid(StatusCode::BAD_REQUEST, message, None, Some("several_accounts"))
}

fn into_response(upstream_response: Response<Body>, backend: &Backend) -> Response<Body> {
    let (mut head, body) = upstream_response.into_parts();
    strip_response_headers(&mut head.headers, body.size_hint().exact());
    parts::refusal::set_deployment(&mut head.headers, &backend.configured.id);
    let mut response = Response::new(Body::new(TimeoutBody::new(backend.upstream.idle(), body)));
    (*response.status_mut(), *response.headers_mut()) = (head.status, head.headers);
    response
}
