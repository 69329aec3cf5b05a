//! Forwarding of one request, from admission to response, including retries and failover.
//!
//! Every attempt that reaches an upstream is reserved and charged separately, to its deployment and to its caller.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Version, header};
use http_body::Body as _;
use tokio::time::Instant;

use super::Proxy;
use super::attempt::{Attempt, LOADING_PAUSE, Outgoing, UpstreamResponse};
use super::rerouted::{Forwarded, Rerouted};
use super::routed::Routed;
use super::unsupported::unavailable_model;
use crate::Slot;
use crate::layer::admission::callers::{CallerAdmission, MAX_RENEWALS, Payers};
use crate::layer::admission::selector::{Bill, Rejection, Request};
use crate::layer::admission::wait_time::MaxWaits;
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::parts::retry_after;
use crate::layer::parts::{self, Charge, Ending, Metered, Operation, Prompts, Settle};
use crate::layer::{Call, Dialect, Report};
use crate::server::auth::sender::Sender;
use crate::server::records::trace::Trace;
use crate::server::routing::backend::Backend;
use crate::server::routing::failover::{AttemptOutcome, Choices, Failover, Progress};
use crate::server::routing::select::Granted;
use crate::server::routing::weighted::Route;
use crate::server::upstream::error::{Failure, MAX_RESENDS};
use crate::server::upstream::rejection::{PeekedBody, RejectionCause};
use crate::server::upstream::{is_hop_by_hop, is_one_of, named_by_connection};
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

/// Chooses the action after an attempt. An upstream's 429 is not replaced by a rejection, because it already makes the
/// caller retry.
fn next_step(attempt: &Attempt) -> Step {
    if attempt.why == Some(RejectionCause::StreamOptions) {
        Step::RetryWithoutOptions
    } else if attempt.outcome == AttemptOutcome::Final {
        Step::Return
    } else if attempt.outcome.is_unexecuted() && attempt.status() != Some(StatusCode::TOO_MANY_REQUESTS) {
        Step::FailOverOrReject
    } else {
        Step::FailOver
    }
}

/// A request that has passed its caller's limits.
struct Admitted<'a> {
    routed: &'a Routed<'a>,
    prompts: &'a Prompts,
    held: &'a CallerAdmission<'a>,
    sender: Sender,
    /// How long it has waited for its caller's slots.
    waited_for_slots: Duration,
}

impl Admitted<'_> {
    /// Returns how long the request has been queued, for its caller's slots and at deployments.
    fn waited(&self, failover: &Failover<'_>) -> Duration {
        failover.waited() + self.waited_for_slots
    }
}

/// The attempt whose result goes to the caller.
struct LastAttempt<'a> {
    attempt: Attempt,
    backend: &'a Backend,
}

impl Proxy {
    /// Forwards a validated request and returns the response, or the rejection if no deployment admits it.
    pub(super) async fn exchange(
        &self,
        routed: &Routed<'_>,
        rerouted: Option<Box<Rerouted>>,
    ) -> Result<Forwarded, Refusal> {
        let Routed { dialect, head, call, to, routes, version, .. } = routed;
        if let (Some(trace), Some(backend)) = (Trace::of(&head.parts), routes.all().next()) {
            trace.set_call(&head.parts, &***dialect, call, &backend.configured);
        }

        // Measure the request for the limits that apply to it.
        // A caller's limits per model apply to the canonical name, so an alias does not escape them.
        let charged_model = routes.all().next().map(|backend| backend.configured.charged_model(&call.model));
        let charged_model = charged_model.as_deref().unwrap_or(&call.model);
        let payers = self.callers.payers(head.caller.as_ref(), &head.parts.headers, charged_model);
        let (prompts, demand) = self.size(routed, &payers).await;

        // Admit the caller. The caller's own limits come first, because they are the most likely to reject.
        let mut held = CallerAdmission::of(&payers, demand, Vec::new(), &*self.telemetry);
        let Rerouted { caller_slots, slot_wait, progress } = rerouted.map(|kept| *kept).unwrap_or_default();
        held.slot_wait = slot_wait;
        // A request with `progress` passed its caller's limits before a reload. `is_admitted` is false only if a reload
        // has ended a wait, because a rejection is an error.
        let is_admitted = self.acquire_caller_slots(routed, &payers, &mut held, caller_slots).await?
            && (progress.is_some() || reserve_caller_quota(routed, &prompts, &mut held).await?);
        let slot_wait = std::mem::take(&mut held.slot_wait);
        if !is_admitted {
            let rerouted = Rerouted { caller_slots: held.take_slots(), slot_wait, progress };
            return Ok(ControlFlow::Continue(Box::new(rerouted)));
        }
        if let Some(trace) = Trace::of(&head.parts) {
            trace.add_would_refuse(|| {
                held.exceeded.drain(..).map(|(owner, quota)| (owner, DryRun::of(quota))).collect()
            });
        }

        // Send it, as often as the failover settings allow.
        let sender = self.sender(head, to.credential_for.is_some());
        let admitted = Admitted { routed, prompts: &prompts, held: &held, sender, waited_for_slots: slot_wait.waited };
        let mut failover = self.start_failover(&admitted, &payers, progress.unwrap_or_default());
        let last = self.make_attempts(&admitted, &mut failover).await?;

        // Reply with the result of the last attempt.
        if let Some(LastAttempt { attempt, backend }) = last {
            let caller_slots = held.finish().await;
            let mut response = self.respond(attempt, dialect, call, backend, &payers, caller_slots);
            refusal::set_wait(response.headers_mut(), admitted.waited(&failover));
            return Ok(ControlFlow::Break(response));
        }

        // No deployment has admitted the request. After a reload it is routed again, and otherwise rejected.
        if version.is_outdated() {
            let rerouted =
                Rerouted { caller_slots: held.take_slots(), slot_wait, progress: Some(failover.into_progress()) };
            return Ok(ControlFlow::Continue(Box::new(rerouted)));
        }
        // A caller that lost its access while it waited gets that error, and not a time at which to retry.
        self.check_access(head, &call.model).await?;
        let mut refusal =
            failover.refusal(dialect.family()).unwrap_or_else(|| unavailable_model(&call.model, routes, to.path));
        refusal::set_wait(&mut refusal.headers, admitted.waited(&failover));
        Err(refusal)
    }

    /// Takes the caller's slots, besides those `kept` from before a reload. Returns `false` if a reload ends the wait.
    async fn acquire_caller_slots(
        &self,
        routed: &Routed<'_>,
        payers: &Payers,
        held: &mut CallerAdmission<'_>,
        kept: Vec<Slot>,
    ) -> Result<bool, Refusal> {
        let Routed { head, call, version, .. } = routed;
        // Over HTTP/1, a queued request occupies a whole connection.
        let may_hold_connection =
            head.parts.version < Version::HTTP_2 && payers.slots.iter().any(|(slots, _)| !slots.wait().is_zero());
        // A long wait therefore takes one of the tenant's upload slots. This resolves if it gets none, or loses it.
        let over_share = async { Box::pin(self.body_reader.ticket(head.tenant).lose_slot()).await };
        let max_waits = || MaxWaits::of(routed.deployments());

        tokio::select! {
            biased;
            acquired = held.acquire_slots(kept, &call.model, max_waits) => acquired.map(|()| true),
            () = version.outdated() => Ok(false),
            refusal = over_share, if may_hold_connection => Err(refusal),
        }
    }

    /// Returns the failover state of a request that has made this `progress` before a reload.
    fn start_failover<'a>(&'a self, admitted: &Admitted<'a>, payers: &'a Payers, progress: Progress) -> Failover<'a> {
        let Admitted { routed, prompts, held, sender, .. } = *admitted;
        let Routed { head, call, to, models, routes, overrides, version, .. } = *routed;
        let headers = &head.parts.headers;
        let identity = head.identity();

        let request = Request {
            call,
            prompts,
            class: identity.and_then(|identity| identity.class(headers)),
            // All requests without an identity count as one caller.
            caller: Some(identity.map_or(&[][..], |identity| identity.id(headers))),
            sender: sender.id,
            account: sender.account,
            gateway_headers: identity.is_some_and(|identity| identity.is_gateway()).then_some(headers),
        };
        let bill = Bill { payers: &payers.budgets, model: &call.model, path: to.path, bulk: to.bulk };
        let choices = Choices { models, routes, fallbacks: &overrides.fallbacks, session: overrides.session, version };
        Failover::new(choices, request, bill, held, progress, &self.telemetry)
    }

    /// Makes attempts until one has a result for the caller. Returns `None` if no deployment admits the request, or
    /// the settings are reloaded.
    ///
    /// Futures on rare paths are boxed, so that they do not enlarge the future of every request.
    async fn make_attempts<'a>(
        &self,
        admitted: &Admitted<'_>,
        failover: &mut Failover<'a>,
    ) -> Result<Option<LastAttempt<'a>>, Refusal> {
        let Admitted { routed, held, .. } = *admitted;
        let mut granted = failover.reserve().await;
        // The deployment that just rejected `stream_options`, if any.
        let mut strict_route: Option<&Route<Backend>> = None;
        // The attempts at the requested model, which show whether it has untried deployments.
        let mut attempts_at_model = 0;
        // A resend repeats a request that the upstream did not process. A renewal replaces an outdated reservation.
        let mut resends = 0;
        let mut renewals = 0;

        while let Some(current) = granted
            && !routed.version.is_outdated()
        {
            self.check_access(routed.head, failover.model()).await?;
            record_dry_run(routed, failover, &current);

            let route = current.candidate;
            let without_options = strict_route.is_some_and(|strict| std::ptr::eq(strict, route));
            let outgoing = Outgoing {
                routed,
                prompts: admitted.prompts,
                model: failover.model(),
                waited: admitted.waited(failover),
                has_another_attempt: failover.has_another_attempt(route, routed.overrides.retries, attempts_at_model),
                sender: admitted.sender,
            };
            let began = Instant::now();
            let Some(attempt) = self.attempt(&outgoing, current, held, without_options).await else {
                // The reservation became outdated before the request was sent.
                renewals += 1;
                if renewals > MAX_RENEWALS {
                    return Err(refusal::never_in_time());
                }
                granted = Box::pin(failover.again(route)).await;
                continue;
            };

            let step = next_step(&attempt);
            attempts_at_model += usize::from(step != Step::RetryWithoutOptions && outgoing.model == routed.call.model);
            strict_route = (step == Step::RetryWithoutOptions).then_some(route);
            // A server that restarts refuses connections, and then loads its model. Token counting ignores pauses.
            if attempt.is_loading() && !admitted.prompts.are_only_counted() {
                failover.keep_waiting(route, Rejection::Paused(attempt.pause.unwrap_or_default()), began.elapsed());
            } else if matches!(attempt.sent, Err(Failure::Unreachable(_))) && (failover.was_queued() || held.was_queued)
            {
                // A request that was queued returns to its queue, whereas a new one does not wait for a restart.
                failover.keep_waiting(route, Rejection::Unreachable(LOADING_PAUSE), began.elapsed());
            }

            granted = match step {
                Step::Return => None,
                Step::RetryWithoutOptions => Box::pin(failover.again(route)).await,
                _ => Box::pin(failover.next_attempt(attempt.outcome, attempt.retries, attempt.pause)).await,
            };
            // The upstream closed the connection or refused the stream without processing the request.
            if granted.is_none() && matches!(attempt.sent, Err(Failure::Unprocessed)) && resends < MAX_RESENDS {
                granted = Box::pin(failover.again(route)).await;
                resends += 1;
            }
            // Without a reservation, `continue` ends the loop and discards this attempt. After a reload the request is
            // routed again. An error about the proxy's own `stream_options` must not reach the caller.
            if granted.is_some() || failover.is_interrupted || step == Step::RetryWithoutOptions {
                continue;
            }

            if step == Step::FailOverOrReject
                && failover.rejection().is_some_and(|rejection| replaces_error(rejection, &attempt))
                && let Some(mut refusal) = failover.refusal(routed.dialect.family())
            {
                refusal::set_wait(&mut refusal.headers, admitted.waited(failover));
                return Err(refusal);
            }
            return Ok(Some(LastAttempt { attempt, backend: &route.to }));
        }
        Ok(None)
    }

    /// Returns the caller's response for the last attempt.
    fn respond(
        &self,
        Attempt { mut charge, sent, why, slot, watch, .. }: Attempt,
        dialect: &Arc<dyn Dialect>,
        call: &Call,
        backend: &Backend,
        payers: &Payers,
        caller_slots: Vec<Slot>,
    ) -> Response<Body> {
        let family = dialect.family();
        let mut response = match sent {
            // The request can never fit the provider's limit, so the caller gets an error that says so.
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

        // The rate limit headers describe both the deployment's limits and the caller's.
        let mut standings = backend.limits.handle.standings();
        standings.extend(payers.standings());
        refusal::set_standings(response.headers_mut(), &standings, family);
        refusal::set_deployment(response.headers_mut(), &backend.configured.id);
        response
    }
}

/// Reserves in the caller's limits for a new request that has its slots. Returns `false` if a reload ends the wait.
async fn reserve_caller_quota(
    routed: &Routed<'_>,
    prompts: &Prompts,
    held: &mut CallerAdmission<'_>,
) -> Result<bool, Refusal> {
    // A request that has queued for its caller's slots may wait here for later windows, so a reload must end that wait.
    let keeps_deadline = held.deadline.is_some();
    tokio::select! {
        biased;
        reserved = held.begin((routed.call, prompts), routed.dialect.family(), || routed.deployments()) => {
            reserved.map(|()| true)
        }
        () = routed.version.outdated(), if keeps_deadline => {
            held.slot_wait.extend_to_now();
            Ok(false)
        }
    }
}

/// Counts and records the observed limits that would have rejected an attempt.
fn record_dry_run(routed: &Routed<'_>, failover: &mut Failover<'_>, granted: &Granted<'_>) {
    let budgets = failover.count_dry_run(granted);
    if let Some(trace) = Trace::of(&routed.head.parts) {
        trace.add_would_refuse(|| {
            [budgets, granted.candidate.to.exceeded_limits(&granted.permit, granted.slot.as_ref())].concat()
        });
    }
}

/// Returns whether the caller gets a limit's rejection instead of the error of an attempt that was not executed.
fn replaces_error(rejection: &Rejection<'_>, attempt: &Attempt) -> bool {
    match rejection {
        // A 401 concerns the proxy's own API key, and would mislead the caller.
        Rejection::Caller(_) => attempt.status() == Some(StatusCode::UNAUTHORIZED),
        // The pause comes from this very attempt, whose own response says that the model is loading.
        Rejection::Paused(_) if attempt.is_loading() => false,
        // A spent budget gives the caller no time at which to retry.
        _ => !rejection.is_out_of_budget(),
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
    // `u64::MAX` bytes of output is the marker for such a response.
    let is_interaction = status.is_success() && dialect.path() == Operation::CreateInteraction.path();
    if is_interaction && parts::field(&call.body, "background").as_deref() == Some("true") {
        charge.observation().received(u64::MAX, Report::None);
    }

    // An upstream that is itself a quotum proxy sets this header too, but its limits are not this proxy's.
    if status == StatusCode::TOO_MANY_REQUESTS || headers.contains_key(refusal::REFUSED_BY) {
        headers.insert(refusal::REFUSED_BY, HeaderValue::from_static("upstream"));
    }

    // The version and the extensions describe the connection to the upstream, not the one to the caller.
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
    let matches_length = |value: &HeaderValue| value.to_str().ok().and_then(|text| text.parse().ok()) == length;
    values.next().is_some_and(matches_length) && length.is_some() && values.next().is_none()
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
