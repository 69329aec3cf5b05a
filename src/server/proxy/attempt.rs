//! One attempt of a request at one deployment: connect, check the reservation, send, and classify the result.
//!
//! Invariants: a request is sent within the window that it reserved in, and tokens that the upstream cannot have used
//! are refunded.

use std::time::Duration;

use axum::http::{Response, StatusCode};

use super::output_watch::OutputWatch;
use super::{Head, Proxy};
use crate::config::FailoverSettings;
use crate::layer::admission::callers::CallerAdmission;
use crate::layer::admission::selector::Bill;
use crate::layer::parts::retry_after;
use crate::layer::parts::{Charge, Ending, Prompts, Settle, Shortage, Spend};
use crate::layer::{Call, Dialect};
use crate::server::auth::sender::Sender;
use crate::server::records::trace::Trace;
use crate::server::routing::backend::Backend;
use crate::server::routing::failover::AttemptOutcome;
use crate::server::routing::health::{Epoch, Rule};
use crate::server::routing::select::Granted;
use crate::server::routing::weighted::Route;
use crate::server::settings_version::SettingsVersion;
use crate::server::upstream::Target;
use crate::server::upstream::error::Failure;
use crate::server::upstream::first_events;
use crate::server::upstream::outcome::MAX_CONSECUTIVE_FAILURES;
use crate::server::upstream::poll::Poller;
use crate::server::upstream::rejection::{self, PeekedBody, RejectionCause};
use crate::{MAX_PAUSE, Slot};

/// An upstream's response.
pub(in crate::server) type UpstreamResponse = Response<PeekedBody>;

/// LiteLLM's default cooldown, used if a LiteLLM file sets the number of allowed failures but no cooldown time.
const COOLDOWN: Duration = Duration::from_secs(5);

/// How long a caller waits before it tries a loading model again, unless the upstream names a time.
pub(super) const LOADING_PAUSE: Duration = Duration::from_secs(1);

/// How long an error response may take to arrive in full while its request holds a slot. Failover waits for it.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// The request data that an attempt needs, whichever deployment it goes to.
pub(in crate::server) struct Outgoing<'a> {
    pub(in crate::server) head: &'a Head,
    pub(in crate::server) call: &'a Call,
    pub(in crate::server) prompts: &'a Prompts,
    pub(in crate::server) to: Target<'a>,
    /// The requested model, or the fallback that is being tried.
    pub(in crate::server) model: &'a str,
    /// Overrides the deployment's number of retries.
    pub(in crate::server) retries: Option<u32>,
    pub(in crate::server) has_fallbacks: bool,
    pub(in crate::server) dialect: &'a dyn Dialect,
    /// Whether another attempt could replace this one, so that a stream's opening events are held back.
    pub(in crate::server) has_another_attempt: bool,
    pub(in crate::server) sender: Sender,
    pub(in crate::server) version: SettingsVersion<'a>,
    /// How long the request has been queued so far.
    pub(in crate::server) waited: Duration,
}

/// The result of an attempt.
pub(in crate::server) struct Attempt {
    /// The reservations of the deployment and the caller. Already settled if another attempt can follow.
    pub(in crate::server) charge: Charge,
    pub(in crate::server) sent: Result<UpstreamResponse, Failure>,
    pub(in crate::server) why: Option<RejectionCause>,
    pub(in crate::server) outcome: AttemptOutcome,
    /// How long to back off before sending to this upstream again.
    pub(in crate::server) pause: Option<Duration>,
    /// How many retries the configuration allows after this result.
    pub(in crate::server) retries: u32,
    pub(in crate::server) watch: OutputWatch,
    /// The deployment's slot, if the upstream request is still open. It follows `sent`, so that it is dropped later.
    pub(in crate::server) slot: Option<Slot>,
}

impl Attempt {
    /// Returns whether the request never reached a model, in which case the caller keeps its reservation.
    fn was_free(&self) -> bool {
        self.outcome.is_unexecuted() && (self.sent.is_err() || self.why == Some(RejectionCause::Loading))
    }
}

impl Proxy {
    /// Makes one attempt. Returns `None`, with the deployment's reservation refunded, if the window ended or the
    /// settings changed before the request could be sent. `without_options` omits the `stream_options` that the proxy
    /// adds.
    pub(in crate::server) async fn attempt(
        &self,
        outgoing: &Outgoing<'_>,
        granted: Granted<'_>,
        held: &CallerAdmission<'_>,
        without_options: bool,
    ) -> Option<Attempt> {
        // Borrowed, because copies would enlarge the future of every request.
        let Outgoing { head, call, prompts, to, model, retries: own_retries, has_fallbacks, sender, waited, .. } =
            outgoing;
        let (route, served) = (granted.candidate, &*granted.candidate.to);
        let plain =
            (without_options || !served.supports_stream_options()).then(|| call.without_stream_options()).flatten();
        let sent_call = plain.as_ref().unwrap_or(call);
        let mut charge =
            Charge::new(granted.permit, served.limits.meter.clone(), self.telemetry.clone(), (sent_call, prompts));
        let claim = charge.estimate();
        charge.attach_spend(granted.spend.or_else(|| {
            let bill = Bill { payers: &[], model, path: to.path, bulk: to.bulk };
            served.quote_without_budgets((call, prompts), bill).ok().map(Spend::new)
        }));
        if served.configured.is_cancellable {
            charge.allow_cancellation();
        }
        let renamed = served.model_for(call, model);
        let target = Target { model: renamed.as_deref().or(Some(&call.model)), ..*to };
        let prepared =
            served.upstream.prepare(target, &head.parts.headers, sent_call.body_for(renamed.as_deref())).await;
        // Record this on connect, not on response: otherwise a slow or cancelled probe would keep the breaker open for
        // every caller.
        if prepared.is_ok() {
            route.health.connected();
        }
        // Last check before sending: a reservation whose window ended while connecting does not cover the request.
        if prepared.is_ok() && (outgoing.version.is_outdated() || !held.is_in_time(&charge)) {
            // The connection returns to the pool, where the next attempt finds it.
            return None;
        }
        held.start_attempt(&mut charge);
        // Token counting uses no tokens, and has no record.
        let trace = Trace::of(&head.parts).filter(|_| !prompts.are_only_counted());
        if let Some(trace) = trace {
            trace.begin_attempt(&served.configured, Some(*model).filter(|model| *model != call.model), *waited);
            if let Some(poller) = Poller::of(&served.upstream, *to, &head.parts.headers, &call.body) {
                trace.set_poller(poller);
            }
            charge.attach_observer(trace.clone());
        }
        let epoch = route.health.epoch();
        let mark = served.usage_snapshot();
        let if_hung = cooldown_rule(&served.configured.failing, None, AttemptOutcome::Failed, false);
        let mut watch = OutputWatch::new(route, &self.outcomes, sender.id, if_hung, prompts);
        let sent = match prepared {
            Ok(prepared) => served.upstream.send(prepared, &charge.written()).await,
            Err(failure) => Err(failure),
        };
        let (mut sent, text) = match sent {
            Ok(answer)
                if first_events::is_stream(&answer)
                    && (outgoing.has_another_attempt || first_events::has_delay(&answer)) =>
            {
                let (answer, text) = Box::pin(first_events::hold(answer, outgoing.dialect)).await;
                (Ok(answer), text)
            }
            Ok(answer) if served.should_read_body(answer.status()) => {
                rejection::read(answer, served.upstream.idle()).await
            }
            // Finish an error response now, so that its slot is free before a backoff or another attempt.
            Ok(answer) if granted.slot.is_some() && answer.status().as_u16() >= 400 => {
                rejection::read(answer, served.upstream.idle().min(ERROR_BODY_TIMEOUT)).await
            }
            Ok(answer) if retry_after::is_missing(&answer) || answer.status() == StatusCode::SERVICE_UNAVAILABLE => {
                let (answer, text) = Box::pin(rejection::peek(answer, retry_after::BODY_WAIT, |_| false)).await;
                (Ok(answer), String::from_utf8_lossy(&text).into_owned())
            }
            sent => (sent.map(rejection::unread), String::new()),
        };
        sent.iter_mut().for_each(|answer| retry_after::copy_from_body(answer, &text));
        let status = sent.as_ref().map(Response::status);
        let is_success = status.is_ok_and(|status| status.is_success());
        if status == Err(&Failure::Slow) {
            watch.judge_silence();
        }
        if !is_success {
            watch.dismiss();
        }
        charge.observation().responded(status.ok().map(|status| status.as_u16()));
        match (trace, &sent) {
            (Some(trace), Ok(response)) => trace.set_upstream_status(response.status(), Some(response.headers())),
            (Some(trace), Err(failure)) => trace.set_upstream_status(failure.status(), None),
            (None, _) => {}
        }
        let why = status.ok().and_then(|status| RejectionCause::of(status, &text, to.path, sent_call));
        // Conclude that `stream_options` is unsupported only after a retry without it succeeds, because some upstreams
        // echo the whole request in every error. Azure rejects it only in requests with `data_sources`.
        if without_options && is_success && !call.has("data_sources") {
            served.disable_stream_options();
        }
        let outcome = match why {
            Some(RejectionCause::UnusableAccount) => AttemptOutcome::of(Ok(StatusCode::PAYMENT_REQUIRED), true),
            Some(RejectionCause::Loading) => AttemptOutcome::Unavailable,
            Some(_) => AttemptOutcome::WrongDeployment,
            None => sent
                .as_ref()
                .ok()
                .and_then(AttemptOutcome::of_aws_error)
                .unwrap_or_else(|| AttemptOutcome::of(status, charge.was_written())),
        };
        let mut pause = None;
        // A rejection of a field that the proxy added does not count against the upstream's health.
        if why != Some(RejectionCause::StreamOptions) {
            self.outcomes.record_start(&served.configured.id, &sent);
            // Providers rate-limit token counting separately, so its headers and 429s do not describe the deployment's
            // limit.
            let only_counts = prompts.are_only_counted();
            let response = sent.as_ref().ok().filter(|_| prompts.shows_limits(is_success));
            let shortage = response.and_then(|response| served.learn(*sender, mark, (response, &text), claim));
            let of_model = served.model_account(sender.account, model, prompts);
            match &sent {
                Err(Failure::Unprocessed) => {}
                Err(failure) if failure.is_connection_refused() => route.health.connection_refused(),
                Err(_) if !charge.was_written() => route.health.unreachable(),
                Ok(_) if only_counts && status == Ok(StatusCode::TOO_MANY_REQUESTS) => route.health.responded(),
                Ok(response) if why == Some(RejectionCause::Loading) => {
                    route.health.responded();
                    pause = retry_after::of(response).or(Some(LOADING_PAUSE));
                    let account = of_model.unwrap_or(sender.account);
                    served.accounts.record(Sender { account, ..*sender }, None, pause, false);
                }
                sent => {
                    let of_model = of_model.filter(|_| text.is_empty() || !rejection::lacks_credit(&text));
                    pause = record(route, (*sender, of_model, epoch), sent.as_ref().ok(), outcome, shortage);
                }
            }
        }
        let retries = own_retries.unwrap_or_else(|| retries(&served.configured.failing, &sent));
        // An unused slot is released on return, so that the next request sees the updated health and the refund.
        let is_open = sent.as_ref().is_ok_and(|response| response.body().is_open());
        let slot = if is_open { granted.slot } else { None };
        let mut attempt = Attempt { charge, sent, why, outcome, pause, retries, watch, slot };
        if attempt.was_free() {
            held.end_attempt(&mut attempt.charge, Ending::Unsent);
        } else if outcome.is_unexecuted() || outcome == AttemptOutcome::Rejected {
            // The upstream may have counted the request.
            held.end_attempt(&mut attempt.charge, Ending::Rejected);
        } else if outcome == AttemptOutcome::Failed && (retries > 0 || *has_fallbacks) {
            // Tokens that may have been used stay charged. The rest is refunded, so that the next attempt can reserve
            // it.
            held.end_attempt(&mut attempt.charge, Ending::Failed);
        }
        Some(attempt)
    }
}

/// Updates the upstream's circuit breakers and pauses with the result of a sent request. Returns how long the sender
/// should wait before trying this upstream again. A 429 or a pause applies only to the account `of_model`, if given.
fn record(
    route: &Route<Backend>,
    (sender, of_model, epoch): (Sender, Option<u64>, Epoch),
    response: Option<&UpstreamResponse>,
    outcome: AttemptOutcome,
    shortage: Option<Shortage>,
) -> Option<Duration> {
    let (served, health, handle) = (&route.to, &route.health, &route.to.limits.handle);
    let status = response.map(Response::status);
    if response.is_some() {
        health.responded();
    }
    // After a successful status, the attempt's `OutputWatch` decides.
    let succeeded = || {
        if !status.is_some_and(|status| status.is_success()) {
            health.succeeded(sender.id, epoch);
        }
    };
    // A retry time from the upstream takes precedence over the provider profile's estimate.
    let pause = response.and_then(retry_after::of).or_else(|| Some(shortage?.until.since(handle.now())));
    let is_for_all = sender.is_only_caller
        || shortage.is_some_and(|shortage| shortage.unconfirmed.is_none())
        || response.is_some_and(retry_after::shows_exhaustion);
    let own_pause = pause.filter(|_| !is_for_all).map(|pause| pause.min(MAX_PAUSE));
    let rule = cooldown_rule(&served.configured.failing, status, outcome, pause.is_some());
    if let Some(account) = of_model {
        let is_throttled = pause.is_some() || (response.is_some() && outcome == AttemptOutcome::Unavailable);
        served.accounts.record(Sender { account, ..sender }, rule.filter(|_| is_throttled), pause, is_for_all);
        if is_throttled {
            if outcome == AttemptOutcome::Final {
                succeeded();
            }
            return pause;
        }
    }
    if served.configured.access.is_passthrough && outcome != AttemptOutcome::Failed {
        served.accounts.record(sender, rule, pause, is_for_all);
        // Rejecting a credential does not show that the upstream can serve requests.
        if !outcome.is_unexecuted() {
            succeeded();
        }
        return pause;
    }
    let mut shared_pause = pause.filter(|_| is_for_all);
    if rule.is_none() && own_pause.is_none() {
        succeeded();
    } else if let Some(confirmed) = health.failed(sender.id, rule, own_pause) {
        shared_pause = Some(confirmed);
        if let Some(mark) = shortage.and_then(|shortage| shortage.unconfirmed) {
            handle.learn(mark, &[]);
        }
    }
    if let Some(pause) = shared_pause {
        tracing::debug!(deployment = %served.configured.id, ?pause, "pausing after an upstream backoff request");
        handle.pause(handle.now().plus(pause));
    }
    pause.or_else(|| served.pause().filter(|_| status == Some(StatusCode::TOO_MANY_REQUESTS)))
}

/// Returns the rule by which a result counts towards cooldown, or `None` if it does not count.
fn cooldown_rule(
    failing: &FailoverSettings,
    status: Option<StatusCode>,
    outcome: AttemptOutcome,
    pauses: bool,
) -> Option<Rule> {
    let cooldown = failing.cooldown;
    if let Some(allowed) = failing.allowed {
        // As in LiteLLM, an invalid or forbidden request does not count.
        let is_exempt =
            matches!(outcome, AttemptOutcome::Final | AttemptOutcome::Rejected | AttemptOutcome::WrongDeployment)
                || status == Some(StatusCode::FORBIDDEN);
        let cooldown = cooldown.or(Some(COOLDOWN));
        return (!is_exempt).then_some(Rule { allowed, window: cooldown, cooldown });
    }
    let allowed = match status {
        _ if pauses => return None,
        Some(StatusCode::UNAUTHORIZED) => 0,
        Some(StatusCode::TOO_MANY_REQUESTS) if cooldown.is_some() => 0,
        _ if matches!(outcome, AttemptOutcome::Failed | AttemptOutcome::Unavailable) => MAX_CONSECUTIVE_FAILURES,
        _ => return None,
    };
    Some(Rule { allowed, window: None, cooldown })
}

/// Returns the number of retries that the configuration allows after this response or failure.
fn retries(failing: &FailoverSettings, sent: &Result<UpstreamResponse, Failure>) -> u32 {
    let status = match sent {
        Ok(response) => response.status(),
        Err(Failure::Slow) => StatusCode::REQUEST_TIMEOUT,
        Err(_) => return failing.retries,
    };
    failing.retries_after.get(&status.as_u16()).copied().unwrap_or(failing.retries)
}
