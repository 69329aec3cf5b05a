//! Forwarding of one request, from admission to response, including retries and failover.
//!
//! Every attempt that reaches an upstream is reserved and charged separately, to its deployment and to its caller.

use std::ops::ControlFlow;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Version, header};
use http_body::Body as _;
use tokio::time::Instant;

use super::attempt::{Attempt, LOADING_PAUSE, Outgoing, UpstreamResponse};
use super::overrides::Overrides;
use super::rerouted::{Forwarded, Rerouted};
use super::unsupported::unavailable_model;
use super::{Head, Proxy};
use crate::Slot;
use crate::layer::admission::callers::{CallerAdmission, MAX_RENEWALS, Payers};
use crate::layer::admission::selector::{Bill, Rejection, Request};
use crate::layer::admission::wait_time::MaxWaits;
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::parts::retry_after;
use crate::layer::parts::{self, Charge, Ending, Metered, Operation, Prompt, Settle};
use crate::layer::{Call, Dialect, Report};
use crate::server::records::trace::Trace;
use crate::server::routing::backend::Backend;
use crate::server::routing::failover::{AttemptOutcome, Failover};
use crate::server::routing::models::Models;
use crate::server::routing::weighted::{Route, Routes};
use crate::server::settings_version::SettingsVersion;
use crate::server::upstream::error::{Failure, MAX_RESENDS};
use crate::server::upstream::rejection::{PeekedBody, RejectionCause};
use crate::server::upstream::{Target, is_hop_by_hop, is_one_of, named_by_connection};
use crate::telemetry::DryRun;

/// Response headers that are dropped because clients would associate them with this proxy's host, not the upstream's.
/// Cookies are useless anyway, since callers' cookies are not forwarded.
static HOST_SCOPED_HEADERS: [HeaderName; 3] = [header::SET_COOKIE, header::STRICT_TRANSPORT_SECURITY, header::ALT_SVC];

/// The action to take after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Return this result to the caller.
    Return,
    /// Retry without the `stream_options` that the proxy added.
    RetryWithoutOptions,
    /// Try another deployment, a retry or a fallback. If none is left, return this result.
    FailOver,
    /// Like `FailOver`, but if another deployment's limit rejected the request, return that rejection instead. It tells
    /// the caller when to retry, whereas a 401 would make it give up. A spent budget gives no such time.
    FailOverOrReject,
}

fn next_step(outcome: AttemptOutcome, why: Option<RejectionCause>, status: Option<StatusCode>) -> Step {
    match outcome {
        _ if why == Some(RejectionCause::StreamOptions) => Step::RetryWithoutOptions,
        AttemptOutcome::Final => Step::Return,
        _ if outcome.is_unexecuted() && status != Some(StatusCode::TOO_MANY_REQUESTS) => Step::FailOverOrReject,
        _ => Step::FailOver,
    }
}

impl Proxy {
    /// Forwards a validated request and returns the response, or the rejection if no deployment admits it.
    pub(in crate::server) async fn exchange(
        &self,
        dialect: &Arc<dyn Dialect>,
        head: &Head,
        (call, prompt): (&Call, Prompt),
        to: Target<'_>,
        (models, routes, overrides): (&Models, &Routes<Backend>, &Overrides<'_>),
        (version, rerouted): (SettingsVersion<'_>, Option<Box<Rerouted>>),
    ) -> Result<Forwarded, Refusal> {
        let (family, headers) = (dialect.family(), &head.parts.headers);
        if let (Some(trace), Some(backend)) = (Trace::of(&head.parts), routes.all().next()) {
            trace.set_call(&head.parts, (&**dialect, call), &backend.configured);
        }
        let model = routes.all().next().map(|backend| backend.configured.charged_model(&call.model));
        let model = model.as_deref().unwrap_or(&call.model);
        let (caller, identity) = (head.caller.as_ref(), head.identity());
        let payers = self.callers.payers(caller, headers, model);
        let backends = || {
            let fallbacks = overrides.fallbacks.iter().filter_map(|to| Some((to, models.get(to)?)));
            let named = std::iter::once((&call.model, routes)).chain(fallbacks);
            named.flat_map(|(model, routes)| routes.all().map(|backend| (model.as_str(), backend)))
        };
        let (prompts, demand) = self.size((dialect, head), (call, prompt, to.bulk), &payers, backends).await;
        let prompts = &prompts;
        let mut held = CallerAdmission::of(&payers, demand, Vec::new(), &*self.telemetry);
        let Rerouted { caller_slots, slot_wait, progress } = rerouted.map(|it| *it).unwrap_or_default();
        held.slot_wait = slot_wait;
        let may_hold_connection =
            head.parts.version < Version::HTTP_2 && payers.slots.iter().any(|(slots, _)| !slots.wait().is_zero());
        let over_share = async { Box::pin(self.body_reader.ticket(head.tenant).lose_slot()).await };
        let deployments = || backends().map(|(_, backend)| &backend.limits);
        let max_waits = || MaxWaits::of(deployments());
        let mut is_admitted = tokio::select! {
            biased;
            acquired = held.acquire_slots(caller_slots, &call.model, max_waits) => acquired.map(|()| true)?,
            () = version.outdated() => false,
            refusal = over_share, if may_hold_connection => return Err(refusal),
        };
        if is_admitted && progress.is_none() {
            // Check the caller's own limits first, because they are the most likely to reject.
            let keeps_deadline = held.deadline.is_some();
            tokio::select! {
                biased;
                reserved = held.begin((call, prompts), family, deployments) => reserved?,
                () = version.outdated(), if keeps_deadline => {
                    held.slot_wait.extend_to_now();
                    is_admitted = false;
                }
            }
        }
        if !is_admitted {
            let slot_wait = std::mem::take(&mut held.slot_wait);
            let rerouted = Rerouted { caller_slots: held.take_slots(), slot_wait, progress };
            return Ok(ControlFlow::Continue(Box::new(rerouted)));
        }
        let progress = progress.unwrap_or_default();
        if let Some(trace) = Trace::of(&head.parts) {
            trace.add_would_refuse(|| {
                held.exceeded.drain(..).map(|(owner, quota)| (owner, DryRun::of(quota))).collect()
            });
        }
        let slot_wait = std::mem::take(&mut held.slot_wait);
        let class = identity.and_then(|identity| identity.class(headers));
        let gateway_headers = identity.is_some_and(|identity| identity.is_gateway()).then_some(headers);
        let (sender, has_fallbacks) = (self.sender(head, to.credential_for.is_some()), !overrides.fallbacks.is_empty());
        let caller = Some(identity.map_or(&[][..], |identity| identity.id(headers)));
        let request =
            Request { call, prompts, class, caller, sender: sender.id, account: sender.account, gateway_headers };
        let bill = Bill { payers: &payers.budgets, model: &call.model, path: to.path, bulk: to.bulk };
        let (settings, choices) = ((models, routes, version), (&*overrides.fallbacks, overrides.session));
        let mut failover = Failover::new(settings, choices, (request, bill, &held), progress, &self.telemetry);
        let mut granted = failover.reserve().await;
        // The deployment that just rejected `stream_options`, if any.
        let mut strict_route: Option<&Route<Backend>> = None;
        let (mut attempts, mut resends, mut renewals) = (0, 0, 0);
        // Futures on rare paths are boxed, so that they do not enlarge the future of every request.
        while let Some(current) = granted.filter(|_| !version.is_outdated()) {
            self.check_access(head, failover.model()).await?;
            let exceeded = failover.count_dry_run(&current);
            if let Some(trace) = Trace::of(&head.parts) {
                trace.add_would_refuse(|| {
                    [exceeded, current.candidate.to.exceeded_limits(current.slot.as_ref())].concat()
                });
            }
            let route = current.candidate;
            let without_options = strict_route.is_some_and(|strict| std::ptr::eq(strict, route));
            let (model, retries, waited) = (failover.model(), overrides.retries, failover.waited() + slot_wait.waited);
            let outgoing = Outgoing {
                dialect: &**dialect,
                has_another_attempt: failover.has_another_attempt(route, retries, attempts),
                head,
                call,
                prompts,
                to,
                model,
                retries,
                has_fallbacks,
                sender,
                version,
                waited,
            };
            let began = Instant::now();
            let Some(attempt) = self.attempt(&outgoing, current, &held, without_options).await else {
                renewals += 1;
                if renewals > MAX_RENEWALS {
                    return Err(failure_response(&Failure::Slow));
                }
                granted = Box::pin(failover.again(route)).await;
                continue;
            };
            let status = attempt.sent.as_ref().ok().map(Response::status);
            let step = next_step(attempt.outcome, attempt.why, status);
            attempts += usize::from(step != Step::RetryWithoutOptions && model == call.model);
            strict_route = (step == Step::RetryWithoutOptions).then_some(route);
            let is_loading = attempt.why == Some(RejectionCause::Loading);
            // A server that restarts refuses connections, and then loads its model. Token counting ignores pauses.
            if is_loading && !prompts.are_only_counted() {
                failover.keep_waiting(route, Rejection::Paused(attempt.pause.unwrap_or_default()), began.elapsed());
            } else if matches!(attempt.sent, Err(Failure::Unreachable(_))) && (failover.was_queued() || held.was_queued)
            {
                failover.keep_waiting(route, Rejection::Unreachable(LOADING_PAUSE), began.elapsed());
            }
            granted = match step {
                Step::Return => None,
                Step::RetryWithoutOptions => Box::pin(failover.again(route)).await,
                _ => Box::pin(failover.next_attempt(attempt.outcome, attempt.retries, attempt.pause)).await,
            };
            // The upstream closed the connection or refused the stream without processing the request.
            if granted.is_none() && matches!(attempt.sent, Err(Failure::Unprocessed)) && resends < MAX_RESENDS {
                (granted, resends) = (Box::pin(failover.again(route)).await, resends + 1);
            }
            if granted.is_some() || failover.is_interrupted || step == Step::RetryWithoutOptions {
                continue;
            }
            let replaces_error = |rejection: &Rejection<'_>| match rejection {
                // A 401 concerns the proxy's own API key, and would mislead the caller.
                Rejection::Caller(_) => status == Some(StatusCode::UNAUTHORIZED),
                Rejection::Paused(_) if is_loading => false,
                _ => !rejection.is_out_of_budget(),
            };
            if step == Step::FailOverOrReject
                && failover.rejection().is_some_and(replaces_error)
                && let Some(mut refusal) = failover.refusal(family)
            {
                refusal::set_wait(&mut refusal.headers, failover.waited() + slot_wait.waited);
                return Err(refusal);
            }
            let caller_slots = held.finish().await;
            let mut response = self.respond(attempt, dialect, call, &route.to, (&payers, caller_slots));
            refusal::set_wait(response.headers_mut(), failover.waited() + slot_wait.waited);
            return Ok(ControlFlow::Break(response));
        }
        if version.is_outdated() {
            let rerouted =
                Rerouted { caller_slots: held.take_slots(), slot_wait, progress: Some(failover.into_progress()) };
            return Ok(ControlFlow::Continue(Box::new(rerouted)));
        }
        self.check_access(head, &call.model).await?;
        let mut refusal = failover.refusal(family).unwrap_or_else(|| unavailable_model(&call.model, routes, to.path));
        refusal::set_wait(&mut refusal.headers, failover.waited() + slot_wait.waited);
        Err(refusal)
    }

    /// Returns the caller's response for the last attempt.
    fn respond(
        &self,
        Attempt { mut charge, sent, why, slot, watch, .. }: Attempt,
        dialect: &Arc<dyn Dialect>,
        call: &Call,
        backend: &Backend,
        (payers, caller_slots): (&Payers, Vec<Slot>),
    ) -> Response<Body> {
        let family = dialect.family();
        let mut response = match sent {
            Ok(upstream_response) if why == Some(RejectionCause::ExceedsUpstreamLimit) => {
                drop(upstream_response);
                refusal::over_upstreams_limit(&call.model).response(dialect.error_format())
            }
            Ok(upstream_response) => {
                match into_metered_response(upstream_response, charge, dialect.clone(), call, backend) {
                    Ok(metered) => metered
                        .map(|body| Body::new(watch.over(parts::LateUsage::new(body.with_slots(slot, caller_slots))))),
                    Err(refusal) => refusal.response(dialect.error_format()),
                }
            }
            Err(failure) => {
                charge.finish(Ending::Failed);
                drop(charge);
                failure_response(&failure).response(dialect.error_format())
            }
        };
        let mut standings = backend.limits.handle.standings();
        standings.extend(payers.standings());
        refusal::set_standings(response.headers_mut(), &standings, family);
        refusal::set_deployment(response.headers_mut(), &backend.configured.id);
        response
    }
}

/// Converts an upstream response into the caller's response. Its body owns the reservation and settles it.
fn into_metered_response(
    upstream_response: UpstreamResponse,
    mut charge: Charge,
    dialect: Arc<dyn Dialect>,
    call: &Call,
    backend: &Backend,
) -> Result<Response<Metered<PeekedBody>>, Refusal> {
    let delay = retry_after::of(&upstream_response);
    let (mut head, body) = upstream_response.into_parts();
    refusal::forbid_long_sleep(&mut head.headers, delay.unwrap_or_default());
    refusal::hide_long_delay(&mut head.headers, dialect.error_format());
    let status = head.status;
    if status.is_redirection() {
        // The caller's SDK would follow the redirect and bypass every limit.
        charge.finish(Ending::Failed);
        let message = "The upstream returned a redirect, which quotum does not follow or forward. Check the \
                       upstream URL in the proxy's configuration.";
        return Err(Refusal::upstream(StatusCode::BAD_GATEWAY, message, "upstream_redirect"));
    }
    if status.is_informational() {
        // The proxy never requests a protocol upgrade.
        charge.finish(Ending::Failed);
        let message = "The upstream responded with an unexpected protocol upgrade.";
        return Err(Refusal::upstream(StatusCode::BAD_GATEWAY, message, "upstream_cut"));
    }
    strip_response_headers(&mut head.headers, body.size_hint().exact(), backend);
    let headers = &mut head.headers;
    let form = parts::form(status, headers, &mut charge, call);
    // Unlike OpenAI's responses, an interaction does not repeat that it runs in the background.
    let is_interaction = status.is_success() && dialect.path() == Operation::CreateInteraction.path();
    if is_interaction && parts::field(&call.body, "background").as_deref() == Some("true") {
        charge.observation().received(u64::MAX, Report::None);
    }
    if status == StatusCode::TOO_MANY_REQUESTS || headers.contains_key(refusal::REFUSED_BY) {
        headers.insert(refusal::REFUSED_BY, HeaderValue::from_static("upstream"));
    }
    head.version = Version::default();
    head.extensions.clear();
    Ok(Response::from_parts(head, Metered::new(body, charge, dialect, form, backend.upstream.idle())))
}

/// Removes the response headers that must not reach callers, and a `content-length` that does not match the body.
pub(in crate::server) fn strip_response_headers(headers: &mut HeaderMap, length: Option<u64>, backend: &Backend) {
    let named = named_by_connection(headers);
    let gone = headers.keys().filter(|name| {
        let text = name.as_str();
        // CORS is controlled by `proxy.cors_origins`, not by the upstream.
        let is_theirs = HOST_SCOPED_HEADERS.contains(name) || text.starts_with("access-control-");
        // With passthrough, the limits are those of the caller's own account. Ours overwrite them unit by unit.
        let is_private = refusal::is_rate_limit(name) && !backend.configured.access.is_passthrough;
        is_hop_by_hop(text) || is_private || is_theirs || is_one_of(&named, text)
    });
    let gone: Vec<HeaderName> = gone.cloned().collect();
    for name in gone {
        headers.remove(name);
    }
    if !has_content_length(headers, length) {
        // A mismatch means that `transfer-encoding` overrode the length. hyper writes the correct one.
        headers.remove(header::CONTENT_LENGTH);
    }
}

/// Returns whether there is exactly one `content-length` header and it equals `length`.
fn has_content_length(headers: &HeaderMap, length: Option<u64>) -> bool {
    let mut values = headers.get_all(header::CONTENT_LENGTH).iter();
    let is_right =
        values.next().is_some_and(|values| values.to_str().ok().and_then(|values| values.parse().ok()) == length);
    is_right && length.is_some() && values.next().is_none()
}

/// Returns the error response for an upstream failure. The cause is omitted because it would reveal internal details.
pub(in crate::server) fn failure_response(failure: &Failure) -> Refusal {
    let (message, code) = match failure {
        Failure::Unreachable(_) => ("The upstream cannot be reached.", "upstream_unreachable"),
        Failure::Broken(_) | Failure::Unprocessed => {
            ("The upstream closed the connection before responding.", "upstream_cut")
        }
        Failure::Slow => ("The upstream did not respond in time.", "upstream_timeout"),
    };
    Refusal::upstream(failure.status(), message, code)
}
