//! Forwarding of one request, from admission to response, including retries and failover.
//!
//! Every attempt that reaches an upstream is reserved and charged separately, to its deployment and to its caller.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Version, header};
use http_body::Body as _;

use super::attempt::{Answer, Attempt, Outgoing};
use super::overrides::Overrides;
use super::{Head, Proxy, unknown_model};
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::parts::{self, Charge, Demand, Metered, Prompt, Prompts};
use crate::layer::{Call, Dialect};
use crate::pod::selector::Request;
use crate::server::auth::callers::Held;
use crate::server::routing::backend::Served;
use crate::server::routing::failover::{Fate, Pursuit};
use crate::server::routing::models::Models;
use crate::server::routing::weighted::{Route, Routes};
use crate::server::upstream::error::Failure;
use crate::server::upstream::rejection::{Seen, Why};
use crate::server::upstream::{Target, is_hop_by_hop, is_one_of, named_by_connection};

/// Maximum number of times a request reserves again because its window ended before it was sent. The connection is open
/// by then, so once is usually enough.
const MAX_RENEWALS: u32 = 8;

/// Response headers that are dropped because clients would associate them with this proxy's host, not the upstream's.
/// Cookies are useless anyway, since callers' cookies are not forwarded.
static OF_THEIR_HOST: [HeaderName; 3] = [header::SET_COOKIE, header::STRICT_TRANSPORT_SECURITY, header::ALT_SVC];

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
    /// the caller when to retry, whereas a 401 would make it give up.
    FailOverOrReject,
}

fn next_step(fate: Fate, why: Option<Why>, status: Option<StatusCode>) -> Step {
    match fate {
        _ if why == Some(Why::StreamOptions) => Step::RetryWithoutOptions,
        Fate::Answered => Step::Return,
        _ if fate.is_unexecuted() && status != Some(StatusCode::TOO_MANY_REQUESTS) => Step::FailOverOrReject,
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
        (models, routes, overrides): (&Models, &Routes<Served>, &Overrides<'_>),
    ) -> Result<Response<Body>, Refusal> {
        let (family, headers) = (dialect.family(), &head.parts.headers);
        let all = || std::iter::once(routes).chain(overrides.fallbacks.iter().filter_map(|to| models.get(to)));
        let meters = || all().flat_map(Routes::all).map(|served| &*served.limits.meter);
        let for_callers = self.callers.limits_tokens();
        let tokenizers = meters().map(|meter| if for_callers { meter.model_tokenizer() } else { meter.tokenizer() });
        let turns = || self.intake.turns(head.tenant);
        let prompts = &Prompts::count_outline(dialect, (call, prompt), to.bulk, tokenizers, turns).await;
        // Check the caller's own limits first: they are the most likely to reject, and do so without waiting.
        let demand = Demand::new((call, prompts), meters());
        let model = routes.all().next().map(|served| served.configured.charged_model(&call.model));
        let held = self.callers.reserve(headers, model.as_deref().unwrap_or(&call.model), demand).await;
        let mut held = held.map_err(|(denied, claim)| refusal::denied_caller(&denied, &call.model, claim, family))?;
        let asker = std::mem::take(&mut held.asker);
        // Check the key again: if it was revoked while the body was uploading, the request would have no limits.
        if !asker.is_listed {
            self.refuse_unlisted(headers)?;
        }
        let (class, gateway_headers) = (asker.class.as_deref(), asker.is_gateway.then_some(headers));
        let (sender, has_fallbacks) = (self.sender(head, &asker), !overrides.fallbacks.is_empty());
        let request = Request { call, prompts, class, caller: Some(&asker.name), sender: sender.id, gateway_headers };
        let mut pursuit = Pursuit::new(models, routes, &overrides.fallbacks, request, &self.telemetry);
        let mut granted = pursuit.begin().await;
        // The deployment that just rejected `stream_options`, if any.
        let mut strict_route: Option<&Route<Served>> = None;
        let (mut was_unprocessed, mut renewals) = (false, 0);
        // Futures on rare paths are boxed, so that they do not enlarge the future of every request.
        while let Some(current) = granted {
            let route = current.candidate;
            let without_options = strict_route.is_some_and(|strict| std::ptr::eq(strict, route));
            let (model, retries) = (pursuit.model(), overrides.retries);
            let outgoing = Outgoing { head, call, prompts, to, model, retries, has_fallbacks, sender };
            let Some(attempt) = self.attempt(outgoing, current, &mut held, without_options).await? else {
                renewals += 1;
                if renewals > MAX_RENEWALS {
                    return Err(failed(&Failure::Slow));
                }
                granted = Box::pin(pursuit.once_more(route)).await;
                continue;
            };
            let status = attempt.sent.as_ref().ok().map(Response::status);
            let step = next_step(attempt.fate, attempt.why, status);
            strict_route = (step == Step::RetryWithoutOptions).then_some(route);
            granted = match step {
                Step::Return => None,
                Step::RetryWithoutOptions => Box::pin(pursuit.once_more(route)).await,
                _ => Box::pin(pursuit.go_on(attempt.fate, attempt.retries, attempt.pause)).await,
            };
            // The upstream closed the connection or refused the stream without processing the request, so retry once.
            if granted.is_none() && matches!(attempt.sent, Err(Failure::Unprocessed)) && !was_unprocessed {
                (granted, was_unprocessed) = (Box::pin(pursuit.again(route)).await, true);
            }
            let renewed = match granted.is_some() && !attempt.was_free() {
                true => Box::pin(self.callers.renew(&mut held)).await,
                false => Ok(()),
            };
            if let Err((denied, claim)) = renewed {
                // These errors concern the proxy's own field or API key and would mislead the caller, so return the
                // rate limit error.
                if step == Step::RetryWithoutOptions || status == Some(StatusCode::UNAUTHORIZED) {
                    return Err(refusal::denied_caller(&denied, &call.model, claim, family));
                }
                drop(granted);
            } else if granted.is_some() || step == Step::RetryWithoutOptions {
                continue;
            } else if let Some(refusal) = (step == Step::FailOverOrReject).then(|| pursuit.refusal(family)).flatten() {
                return Err(refusal);
            }
            // Refund the caller's reservation if the request never reached an upstream.
            held.paid.clear();
            held.refresh().await;
            let mut response = self.respond(attempt, dialect, call, &route.to, &held);
            refusal::set_wait(response.headers_mut(), pursuit.waited());
            return Ok(response);
        }
        Err(pursuit.refusal(family).unwrap_or_else(|| unknown_model(&call.model)))
    }

    /// Returns the caller's response for the last attempt.
    fn respond(
        &self,
        Attempt { mut charge, sent, why, .. }: Attempt,
        dialect: &Arc<dyn Dialect>,
        call: &Call,
        served: &Served,
        held: &Held,
    ) -> Response<Body> {
        let family = dialect.family();
        let mut response = match sent {
            Ok(_) if why == Some(Why::OverItsLimit) => refusal::over_upstreams_limit(&call.model).response(family),
            Ok(answer) => match pass(answer, charge, dialect.clone(), call, served) {
                Ok(answer) => self.outcomes.watched(&served.configured, answer),
                Err(refusal) => refusal.response(family),
            },
            Err(failure) => {
                charge.settle_unanswered();
                drop(charge);
                failed(&failure).response(family)
            }
        };
        let mut standings = served.limits.handle.standings();
        standings.extend(held.standings());
        refusal::set_standings(response.headers_mut(), &standings, family);
        response
    }
}

/// Converts an upstream response into the caller's response. Its body owns the reservation and settles it.
fn pass(
    answer: Answer,
    mut charge: Charge,
    dialect: Arc<dyn Dialect>,
    call: &Call,
    served: &Served,
) -> Result<Response<Metered<Seen>>, Refusal> {
    let (mut head, body) = answer.into_parts();
    let status = head.status;
    if status.is_redirection() {
        // The caller's SDK would follow the redirect and bypass every limit.
        charge.settle_failed();
        let message = "The upstream returned a redirect, which quotum does not follow or forward. Check the \
                       upstream URL in the proxy's configuration.";
        return Err(Refusal::upstream(StatusCode::BAD_GATEWAY, message, "upstream_redirect"));
    }
    if status.is_informational() {
        // The proxy never requests a protocol upgrade.
        charge.settle_failed();
        let message = "The upstream responded with an unexpected protocol upgrade.";
        return Err(Refusal::upstream(StatusCode::BAD_GATEWAY, message, "upstream_cut"));
    }
    clean(&mut head.headers, body.size_hint().exact());
    let headers = &mut head.headers;
    let form = parts::form(status, headers, &mut charge, call);
    if status == StatusCode::TOO_MANY_REQUESTS {
        headers.insert(refusal::REFUSED_BY, HeaderValue::from_static("upstream"));
    }
    head.version = Version::default();
    head.extensions.clear();
    Ok(Response::from_parts(head, Metered::new(body, charge, dialect, form, served.upstream.idle())))
}

/// Removes the response headers that must not reach callers, and a `content-length` that does not match the body.
pub(in crate::server) fn clean(headers: &mut HeaderMap, length: Option<u64>) {
    let named = named_by_connection(headers);
    let gone = headers.keys().filter(|name| {
        let text = name.as_str();
        // CORS is controlled by `proxy.cors_origins`, not by the upstream.
        let is_theirs = OF_THEIR_HOST.contains(name) || text.starts_with("access-control-");
        is_hop_by_hop(text) || refusal::is_rate_limit(name) || is_theirs || is_one_of(&named, text)
    });
    let gone: Vec<HeaderName> = gone.cloned().collect();
    for name in gone {
        headers.remove(name);
    }
    if !tells_length(headers, length) {
        // A mismatch means that `transfer-encoding` overrode the length. hyper writes the correct one.
        headers.remove(header::CONTENT_LENGTH);
    }
}

/// Returns whether there is exactly one `content-length` header and it equals `length`.
fn tells_length(headers: &HeaderMap, length: Option<u64>) -> bool {
    let mut told = headers.get_all(header::CONTENT_LENGTH).iter();
    let is_right = told.next().is_some_and(|told| told.to_str().ok().and_then(|told| told.parse().ok()) == length);
    is_right && length.is_some() && told.next().is_none()
}

/// Returns the error response for an upstream failure. The cause is omitted because it would reveal internal details.
pub(in crate::server) fn failed(failure: &Failure) -> Refusal {
    let (status, message, code) = match failure {
        Failure::Unreachable(_) => (StatusCode::BAD_GATEWAY, "The upstream cannot be reached.", "upstream_unreachable"),
        Failure::Broken(_) | Failure::Unprocessed => {
            (StatusCode::BAD_GATEWAY, "The upstream closed the connection before responding.", "upstream_cut")
        }
        Failure::Slow => (StatusCode::GATEWAY_TIMEOUT, "The upstream did not respond in time.", "upstream_timeout"),
    };
    Refusal::upstream(status, message, code)
}
