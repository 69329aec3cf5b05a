//! One call and its answer, through a limit and one or several upstreams.
//!
//! Knows the steps of an attempt: reserve, send, judge the answer, settle, and pass it on or try again. Must not know
//! how a request was read or which deployment is next. The invariant it keeps: every attempt has a reservation of its
//! own, leaves in the window of that reservation, and gives back what the upstream cannot have used.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Version, header};
use http_body::Body as _;

use super::models::Models;
use super::proxy::{Head, Proxy, unknown_model};
use super::pursuit::{Fate, Pursuit};
use super::reason::Failure;
use super::refused::{self, Seen, Why};
use super::retry_after;
use super::routing::{Route, Routes};
use super::search::Asked;
use super::served::Served;
use super::upstream::{Target, is_hop_by_hop, is_one_of, named_by_connection};
use crate::config::Failing;
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::parts::{self, Charge, Metered, Prompt, Prompts};
use crate::layer::{Call, Dialect};

/// An upstream's answer.
type Answer = Response<Seen>;

/// How long a deployment rests if LiteLLM's file says how many failures are allowed and not how long it rests:
/// LiteLLM's default.
const COOLDOWN: Duration = Duration::from_secs(5);

/// How often a request reserves again because it was late. The connection is open by then, so once is usually enough.
const MAX_RENEWALS: u32 = 8;

/// Headers that clients remember for the host that sent them, which would be this proxy's and not the upstream's.
/// Cookies are of no use either: callers' cookies are withheld from upstreams.
static OF_THEIR_HOST: [HeaderName; 3] = [header::SET_COOKIE, header::STRICT_TRANSPORT_SECURITY, header::ALT_SVC];

impl Proxy {
    /// Answers a call that was understood, or says why no deployment takes it.
    pub(super) async fn exchange(
        &self,
        dialect: &Arc<dyn Dialect>,
        head: &Head,
        (call, prompt): (&Call, Prompt),
        to: Target<'_>,
        (models, routes): (&Models, &Routes<Served>),
    ) -> Result<Response<Body>, Refusal> {
        let family = dialect.family();
        let asked =
            std::iter::once(routes).chain(super::pursuit::fallbacks(routes).iter().filter_map(|to| models.get(to)));
        let tokenizers = asked.flat_map(Routes::all).map(|served| served.meter.tokenizer());
        let prompts = Prompts::count(dialect, (call, prompt), tokenizers).await;
        // Before any deployment is asked: a caller's own limits refuse most often, and at once.
        let held = self.callers.reserve(&head.parts.headers, call, &prompts).await;
        let deny_caller = |(denied, claim)| refusal::denied_caller(&denied, &call.model, claim, family);
        let mut held = held.map_err(deny_caller)?;
        let asker = std::mem::take(&mut held.asker);
        let asked = Asked { call, prompts: &prompts, headers: &head.parts.headers, asker: &asker };
        let mut pursuit = Pursuit::new(models, routes, asked, &self.limiter, &self.telemetry);
        let Some(mut granted) = pursuit.begin().await else {
            return Err(pursuit.refusal(family).unwrap_or_else(|| unknown_model(&call.model)));
        };
        // Whether the same deployment was asked again, because it had not looked at the request or had refused a field
        // that the proxy had added.
        let mut was_unprocessed = false;
        let mut without_options = false;
        let mut renewals = 0;
        loop {
            let route = granted.route;
            let served = &route.to;
            let plain =
                (without_options || !served.takes_stream_options()).then(|| call.without_stream_options()).flatten();
            let sent_call = plain.as_ref().unwrap_or(call);
            let asked = granted.permit.claim();
            let mut charge =
                Charge::new(granted.permit, served.meter.clone(), self.telemetry.clone(), (sent_call, &prompts));
            let body = sent_call.body_for(served.model_for(call).as_deref());
            let prepared = served.upstream.prepare(to, &head.parts.headers, body).await;
            // All waiting is over. A reservation whose window ended meanwhile does not cover the request any more.
            if prepared.is_ok() && !(charge.is_current() && held.is_current()) {
                self.telemetry.late();
                if !held.is_current() {
                    Box::pin(self.callers.renew(&mut held, call, &prompts)).await.map_err(deny_caller)?;
                }
                if !(charge.is_current() && held.is_current()) {
                    // The connection returns to the pool, where the next attempt finds it.
                    drop((prepared, charge));
                    renewals += 1;
                    if renewals > MAX_RENEWALS {
                        return Err(failed(&Failure::Slow));
                    }
                    let Some(next) = Box::pin(pursuit.once_more(route)).await else {
                        return Err(pursuit.refusal(family).unwrap_or_else(|| unknown_model(&call.model)));
                    };
                    without_options &= std::ptr::eq(next.route, route);
                    granted = next;
                    continue;
                }
            }
            charge.pay_for_callers(std::mem::take(&mut held.paid));
            let mark = served.mark();
            let sent = match prepared {
                Ok(prepared) => served.upstream.send(prepared, &charge.written()).await,
                Err(failure) => Err(failure),
            };
            // A caller pays for one answer, however many attempts there are.
            held.paid = charge.take_callers();
            let (sent, text) = match sent {
                Ok(answer) if served.reads(answer.status()) => refused::read(answer, served.upstream.idle()).await,
                sent => (sent.map(refused::unread), String::new()),
            };
            let status = sent.as_ref().map(Response::status);
            let why = status.ok().and_then(|status| Why::of(status, &text, to.path, sent_call));
            // Only now, because some upstreams repeat the whole request in every refusal. Azure refuses `stream_options` only in
            // requests with `data_sources`.
            if without_options && status.is_ok_and(|status| status.is_success()) && !call.has("data_sources") {
                served.takes_no_stream_options();
            }
            if why == Some(Why::StreamOptions) {
                charge.settle_rejected();
                let Some(next) = Box::pin(pursuit.once_more(route)).await else {
                    return Err(pursuit.refusal(family).unwrap_or_else(|| unknown_model(&call.model)));
                };
                without_options = std::ptr::eq(next.route, route);
                granted = next;
                continue;
            }
            let fate = if why.is_some() { Fate::Elsewhere } else { Fate::of(status, charge.was_written()) };
            self.outcomes.begun(&served.configured.id, &sent);
            // Providers limit the counting of tokens apart, so what they say of that limit is not about the deployment's.
            let counts = prompts.are_only_counted();
            if !counts {
                served.learn(mark, &sent, &text, asked);
            }
            let is_apart = counts && status.is_ok_and(|status| status == StatusCode::TOO_MANY_REQUESTS);
            let pause = if is_apart { None } else { self.note(route, head, &sent, fate, charge.was_written()) };
            let retries = retries(&served.configured.failing, &sent);
            if fate.is_unexecuted() {
                settle_unexecuted(&mut charge, &sent);
            } else if fate == Fate::Failed && retries > 0 {
                // What it may have used stays charged. The rest is given back, so that the next attempt can reserve it.
                charge.settle_failed();
            }
            // Boxed, because every request would carry the memory of what few need.
            let mut next =
                if fate == Fate::Answered { None } else { Box::pin(pursuit.go_on(fate, retries, pause)).await };
            if next.is_none() && matches!(sent, Err(Failure::Unprocessed)) && !was_unprocessed {
                next = pursuit.again(route).await;
                was_unprocessed = true;
            }
            if let Some(next) = next {
                (granted, without_options) = (next, false);
                continue;
            }
            if fate == Fate::Elsewhere {
                charge.pay_for_callers(std::mem::take(&mut held.paid));
                charge.settle_callers();
            }
            // A caller that is told "401" would not come back. It is told instead when a deployment has room again.
            if fate.is_unexecuted()
                && !sent.as_ref().is_ok_and(|answer| answer.status() == StatusCode::TOO_MANY_REQUESTS)
                && let Some(refusal) = pursuit.refusal(family)
            {
                return Err(refusal);
            }
            charge.pay_for_callers(std::mem::take(&mut held.paid));
            let mut response = match sent {
                Ok(_) if why == Some(Why::OverItsLimit) => refusal::over_upstreams_limit(&call.model).response(family),
                Ok(answer) => match pass(answer, charge, dialect.clone(), call, served) {
                    Ok(answer) => self.outcomes.watched(&served.configured, answer),
                    Err(refusal) => refusal.response(family),
                },
                Err(failure) => {
                    charge.settle_unanswered();
                    failed(&failure).response(family)
                }
            };
            let mut standings = served.handle.standings();
            standings.extend(held.standings());
            refusal::set_standings(response.headers_mut(), &standings, family);
            refusal::set_wait(response.headers_mut(), pursuit.waited());
            return Ok(response);
        }
    }

    /// Notes what an answer, or a missing one, tells about the upstream: whether it can be reached, whether it works,
    /// and for how long it wants no requests, which is returned.
    fn note(
        &self,
        route: &Route<Served>,
        head: &Head,
        sent: &Result<Answer, Failure>,
        fate: Fate,
        was_written: bool,
    ) -> Option<Duration> {
        let served = &route.to;
        let health = &route.health;
        let pause =
            sent.as_ref().ok().and_then(|answer| retry_after::of(answer).or_else(|| served.pause_after(answer)));
        if let Some(pause) = pause {
            tracing::debug!(deployment = %served.configured.id, ?pause, "the upstream asks for a pause");
            served.handle.pause(self.limiter.now().plus(pause));
        }
        let allowed = served.configured.failing.allowed;
        let cooldown = served.configured.failing.cooldown;
        let status = sent.as_ref().ok().map(Response::status);
        match (status, allowed) {
            (None, _) if matches!(sent, Err(Failure::Unprocessed)) => {}
            (None, _) if !was_written => health.missed(),
            // As in LiteLLM, a failure that the request itself has caused does not count.
            (_, Some(allowed))
                if !matches!(fate, Fate::Answered | Fate::Rejected | Fate::Elsewhere)
                    && status != Some(StatusCode::FORBIDDEN) =>
            {
                health.count(allowed, cooldown.unwrap_or(COOLDOWN));
            }
            (Some(StatusCode::UNAUTHORIZED), _) => health.refused_us(cooldown),
            (Some(StatusCode::TOO_MANY_REQUESTS), _) if cooldown.is_some() && pause.is_none() => {
                health.refused_us(cooldown)
            }
            _ if fate == Fate::Failed && pause.is_none() => health.failed(self.caller(head), cooldown),
            _ => health.well(),
        }
        pause
    }

    /// Returns a number for the caller: of its credential if callers have different ones, else of its address.
    fn caller(&self, head: &Head) -> u64 {
        self.credentials.caller(&head.parts.headers).unwrap_or_else(|| self.credentials.hash(&head.from))
    }
}

/// Returns how often LiteLLM's file allows to send a request again after such an answer or failure.
fn retries(failing: &Failing, sent: &Result<Answer, Failure>) -> u32 {
    let status = match sent {
        Ok(answer) => answer.status(),
        Err(Failure::Slow) => StatusCode::REQUEST_TIMEOUT,
        Err(_) => return failing.retries,
    };
    failing.retries_after.get(&status.as_u16()).copied().unwrap_or(failing.retries)
}

/// Gives back what was reserved for a request that was not executed. If the upstream answered it may have counted the
/// request, so only the tokens are given back.
fn settle_unexecuted(charge: &mut Charge, sent: &Result<Answer, Failure>) {
    match sent {
        Ok(_) => charge.settle_rejected(),
        Err(_) => charge.refund(),
    }
}

/// Returns the upstream's answer for the caller. Its body holds the reservation, and settles it.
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
        // A caller's SDK would follow it, and send the prompt past every limit.
        charge.settle_failed();
        let message = "The upstream answered with a redirect, which is neither followed nor passed on: its address in \
                       this proxy's configuration is not where its API is.";
        return Err(Refusal::upstream(StatusCode::BAD_GATEWAY, message, "upstream_redirect"));
    }
    if status.is_informational() {
        // The proxy never asks for another protocol.
        charge.settle_failed();
        let message = "The upstream answered with a change of protocol that nobody asked for.";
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

/// Removes the headers of an answer that are not for callers, and a length that is not that of its body.
pub(super) fn clean(headers: &mut HeaderMap, length: Option<u64>) {
    let named = named_by_connection(headers);
    let gone = headers.keys().filter(|name| {
        let text = name.as_str();
        // Which pages may read an answer is for `proxy.cors_origins` to say.
        let is_theirs = OF_THEIR_HOST.contains(name) || text.starts_with("access-control-");
        is_hop_by_hop(text) || refusal::is_rate_limit(name) || is_theirs || is_one_of(&named, text)
    });
    let gone: Vec<HeaderName> = gone.cloned().collect();
    for name in gone {
        headers.remove(name);
    }
    if !tells_length(headers, length) {
        // A wrong length comes with `transfer-encoding`, which overrides it. The server writes the right one.
        headers.remove(header::CONTENT_LENGTH);
    }
}

/// Returns whether the headers have exactly one length, and it is this one.
fn tells_length(headers: &HeaderMap, length: Option<u64>) -> bool {
    let mut told = headers.get_all(header::CONTENT_LENGTH).iter();
    let is_right = told.next().is_some_and(|told| told.to_str().ok().and_then(|told| told.parse().ok()) == length);
    is_right && length.is_some() && told.next().is_none()
}

/// Returns what a caller is told of a failure. The reason is left out, because it names what is behind the proxy.
pub(super) fn failed(failure: &Failure) -> Refusal {
    let (status, message, code) = match failure {
        Failure::Unreachable(_) => (StatusCode::BAD_GATEWAY, "The upstream cannot be reached.", "upstream_unreachable"),
        Failure::Broken(_) | Failure::Unprocessed => {
            (StatusCode::BAD_GATEWAY, "The upstream broke off before it answered.", "upstream_cut")
        }
        Failure::Slow => (StatusCode::GATEWAY_TIMEOUT, "The upstream did not answer in time.", "upstream_timeout"),
    };
    Refusal::upstream(status, message, code)
}
