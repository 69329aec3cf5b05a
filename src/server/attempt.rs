//! One attempt of a request at one deployment: connect, check the reservation, send, and classify the result.
//!
//! A request leaves in the window of its reservation, and what the upstream cannot have used is refunded.

use std::time::Duration;

use axum::http::{Response, StatusCode};

use super::callers::Held;
use super::proxy::{Head, Proxy};
use super::pursuit::Fate;
use super::reason::Failure;
use super::refused::{self, Seen, Why};
use super::retry_after;
use super::routing::Route;
use super::search::Granted;
use super::served::Served;
use super::upstream::Target;
use crate::config::Failing;
use crate::layer::Call;
use crate::layer::parts::refusal::{self, Refusal};
use crate::layer::parts::{Charge, Prompts};

/// An upstream's response.
pub(super) type Answer = Response<Seen>;

/// How long a deployment rests if LiteLLM's file says how many failures are allowed and not how long it rests:
/// LiteLLM's default.
const COOLDOWN: Duration = Duration::from_secs(5);

/// What is the same in every attempt of a request.
#[derive(Clone, Copy)]
pub(super) struct Outgoing<'a> {
    pub(super) head: &'a Head,
    pub(super) call: &'a Call,
    pub(super) prompts: &'a Prompts,
    pub(super) to: Target<'a>,
    /// The requested model, or the fallback that is being tried.
    pub(super) model: &'a str,
    /// Replaces the deployment's retries.
    pub(super) retries: Option<u32>,
}

/// The result of an attempt.
pub(super) struct Attempt {
    /// The deployment's reservation. It is settled already unless the upstream may have executed the request.
    pub(super) charge: Charge,
    pub(super) sent: Result<Answer, Failure>,
    pub(super) why: Option<Why>,
    pub(super) fate: Fate,
    /// How long the upstream wants no requests.
    pub(super) pause: Option<Duration>,
    /// How many retries the configuration allows after this result.
    pub(super) retries: u32,
}

impl Proxy {
    /// Makes one attempt. Returns `None`, with the deployment's reservation refunded, if its window ended before the
    /// request could leave. `without_options` leaves out the `stream_options` that the proxy adds.
    ///
    /// # Errors
    /// If the caller's window ended and the new one has no room.
    pub(super) async fn attempt(
        &self,
        Outgoing { head, call, prompts, to, model, retries: own_retries }: Outgoing<'_>,
        granted: Granted<'_>,
        held: &mut Held,
        without_options: bool,
    ) -> Result<Option<Attempt>, Refusal> {
        let (route, served) = (granted.candidate, &*granted.candidate.to);
        let plain =
            (without_options || !served.takes_stream_options()).then(|| call.without_stream_options()).flatten();
        let sent_call = plain.as_ref().unwrap_or(call);
        let claim = granted.permit.claim();
        let mut charge =
            Charge::new(granted.permit, served.limits.meter.clone(), self.telemetry.clone(), (sent_call, prompts));
        let body = sent_call.body_for(served.model_for(call, model).as_deref());
        let prepared = served.upstream.prepare(to, &head.parts.headers, body).await;
        // All waiting is over. A reservation whose window ended meanwhile does not cover the request any more.
        if prepared.is_ok() && !(charge.is_current() && held.is_current()) {
            self.telemetry.late();
            if !held.is_current() {
                let renewed = Box::pin(self.callers.renew(held, call, prompts)).await;
                renewed.map_err(|(denied, claim)| refusal::denied_caller(&denied, &call.model, claim, to.family))?;
            }
            if !(charge.is_current() && held.is_current()) {
                // The connection returns to the pool, where the next attempt finds it.
                return Ok(None);
            }
        }
        // If the caller hangs up while the request is under way, its reservation stays charged with the deployment's.
        charge.pay_for_callers(std::mem::take(&mut held.paid));
        let mark = served.mark();
        let sent = match prepared {
            Ok(prepared) => served.upstream.send(prepared, &charge.written()).await,
            Err(failure) => Err(failure),
        };
        // A caller pays for one response, however many attempts there are.
        held.paid = charge.take_callers();
        let (sent, text) = match sent {
            Ok(answer) if served.reads(answer.status()) => refused::read(answer, served.upstream.idle()).await,
            sent => (sent.map(refused::unread), String::new()),
        };
        let status = sent.as_ref().map(Response::status);
        let why = status.ok().and_then(|status| Why::of(status, &text, to.path, sent_call));
        // Only after a success, because some upstreams repeat the whole request in every rejection. Azure rejects
        // `stream_options` only in requests with `data_sources`.
        if without_options && status.is_ok_and(|status| status.is_success()) && !call.has("data_sources") {
            served.takes_no_stream_options();
        }
        let fate = if why.is_some() { Fate::Elsewhere } else { Fate::of(status, charge.was_written()) };
        let mut pause = None;
        // A rejection of the proxy's own field says nothing about the upstream.
        if why != Some(Why::StreamOptions) {
            self.outcomes.begun(&served.configured.id, &sent);
            // Providers limit token counting separately, so that limit's headers and 429s are not the deployment's.
            let only_counts = prompts.are_only_counted();
            if !only_counts {
                served.learn(mark, &sent, &text, claim);
            }
            if !(only_counts && status == Ok(StatusCode::TOO_MANY_REQUESTS)) {
                pause = self.note(route, head, &sent, fate, charge.was_written());
            }
        }
        let retries = own_retries.unwrap_or_else(|| retries(&served.configured.failing, &sent));
        if fate.is_unexecuted() {
            settle_unexecuted(&mut charge, &sent);
        } else if fate == Fate::Failed && retries > 0 {
            // What it may have used stays charged. The rest is refunded, so that the next attempt can reserve it.
            charge.settle_failed();
        }
        Ok(Some(Attempt { charge, sent, why, fate, pause, retries }))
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
            served.limits.handle.pause(self.limiter.now().plus(pause));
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

/// Returns how often the configuration allows to send a request again after such an answer or failure.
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
