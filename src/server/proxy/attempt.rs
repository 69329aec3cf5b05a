//! One attempt of a request at one deployment: connect, check the reservation, send, and classify the result.
//!
//! Invariants: a request is sent within the window that it reserved in, and tokens that the upstream cannot have used
//! are refunded.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Response, StatusCode};

use super::Proxy;
use super::output_watch::OutputWatch;
use super::routed::Routed;
use crate::config::FailoverSettings;
use crate::layer::Call;
use crate::layer::admission::callers::CallerAdmission;
use crate::layer::admission::selector::Bill;
use crate::layer::parts::retry_after;
use crate::layer::parts::{Charge, Ending, Prompts, Settle, Shortage, Spend};
use crate::ledger::UsageSnapshot;
use crate::server::auth::sender::Sender;
use crate::server::records::trace::Trace;
use crate::server::routing::backend::Backend;
use crate::server::routing::failover::AttemptOutcome;
use crate::server::routing::health::{Epoch, Rule};
use crate::server::routing::select::Granted;
use crate::server::routing::weighted::Route;
use crate::server::upstream::Target;
use crate::server::upstream::error::Failure;
use crate::server::upstream::first_events;
use crate::server::upstream::outcome::MAX_CONSECUTIVE_FAILURES;
use crate::server::upstream::poll::Poller;
use crate::server::upstream::rejection::{self, PeekedBody, RejectionCause};
use crate::{Claim, MAX_PAUSE, Permit, Slot};

/// An upstream's response.
pub(in crate::server) type UpstreamResponse = Response<PeekedBody>;

/// LiteLLM's default cooldown, used if a LiteLLM file sets the number of allowed failures but no cooldown time.
const COOLDOWN: Duration = Duration::from_secs(5);

/// How long a caller waits before it tries a loading model again, unless the upstream names a time.
pub(super) const LOADING_PAUSE: Duration = Duration::from_secs(1);

/// How long an error response may take to arrive in full while its request holds a slot. Failover waits for it.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// The request data that an attempt needs, whichever deployment it goes to.
pub(super) struct Outgoing<'a> {
    pub(super) routed: &'a Routed<'a>,
    pub(super) prompts: &'a Prompts,
    /// The requested model, or the fallback that is being tried.
    pub(super) model: &'a str,
    /// Whether another attempt could replace this one, so that the start of a response is held back.
    pub(super) has_another_attempt: bool,
    pub(super) sender: Sender,
    /// How long the request has been queued so far.
    pub(super) waited: Duration,
}

/// The state of a deployment just before a request is sent to it, against which the response is interpreted.
struct Baseline {
    epoch: Epoch,
    usage: Option<UsageSnapshot>,
    /// The request's own estimate.
    claim: Claim,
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
    pub(super) fn status(&self) -> Option<StatusCode> {
        self.sent.as_ref().ok().map(Response::status)
    }

    /// Returns whether the upstream is still loading its model.
    pub(super) fn is_loading(&self) -> bool {
        self.why == Some(RejectionCause::Loading)
    }

    /// Returns whether the request never reached a model, in which case the caller keeps its reservation.
    fn was_free(&self) -> bool {
        self.outcome.is_unexecuted() && (self.sent.is_err() || self.is_loading())
    }

    /// Settles the charge now if another attempt can follow. Otherwise the response settles it.
    fn settle_before_next(&mut self, held: &CallerAdmission<'_>, has_fallbacks: bool) {
        if self.was_free() {
            held.end_attempt(&mut self.charge, Ending::Unsent);
        } else if self.outcome.is_unexecuted() || self.outcome == AttemptOutcome::Rejected {
            // The upstream may have counted the request.
            held.end_attempt(&mut self.charge, Ending::Rejected);
        } else if self.outcome == AttemptOutcome::Failed && (self.retries > 0 || has_fallbacks) {
            // Tokens that may have been used stay charged. The rest is refunded, so that the next attempt can reserve
            // it.
            held.end_attempt(&mut self.charge, Ending::Failed);
        }
    }
}

impl Proxy {
    /// Makes one attempt. Returns `None`, with the deployment's reservation refunded, if the window ended or the
    /// settings changed before the request could be sent. `without_options` omits the `stream_options` that the proxy
    /// adds.
    pub(super) async fn attempt(
        &self,
        outgoing: &Outgoing<'_>,
        granted: Granted<'_>,
        held: &CallerAdmission<'_>,
        without_options: bool,
    ) -> Option<Attempt> {
        // Borrowed, because copies would enlarge the future of every request.
        let Routed { head, call, to, overrides, version, .. } = outgoing.routed;
        let route = granted.candidate;
        let served = &*route.to;

        // The proxy adds `stream_options` so that a stream reports its usage. `plain` is the request without that.
        let omits_options = without_options || !served.supports_stream_options();
        let plain = if omits_options { call.without_stream_options() } else { None };
        let sent_call = plain.as_ref().unwrap_or(call);
        let mut charge = self.open_charge(outgoing, served, sent_call, granted.permit, granted.spend);
        let claim = charge.estimate();

        // Connect.
        let renamed = served.model_for(call, outgoing.model);
        let target = Target { model: renamed.as_deref().or(Some(&call.model)), ..*to };
        let prepared =
            served.upstream.prepare(target, &head.parts.headers, sent_call.body_for(renamed.as_deref())).await;
        // Record this on connect, not on response: otherwise a slow or cancelled probe would keep the breaker open for
        // every caller.
        if prepared.is_ok() {
            route.health.connected();
        }
        // Last check before sending: a reservation whose window ended while connecting does not cover the request.
        if prepared.is_ok() && (version.is_outdated() || !held.is_in_time(&charge)) {
            // The connection returns to the pool, where the next attempt finds it.
            return None;
        }

        // Send.
        held.start_attempt(&mut charge);
        let trace = begin_trace(outgoing, served, &mut charge);
        let baseline = Baseline { epoch: route.health.epoch(), usage: served.usage_snapshot(), claim };
        // A hang counts towards a cooldown like any failure without a response.
        let if_hung = cooldown_rule(&served.configured.failing, None, AttemptOutcome::Failed, false);
        let mut watch = OutputWatch::new(route, &self.outcomes, outgoing.sender.id, if_hung, outgoing.prompts);
        let sent = match prepared {
            Ok(prepared) => served.upstream.send(prepared, &charge.written()).await,
            Err(failure) => Err(failure),
        };

        // Read as much of the body as is needed to classify the response.
        let (mut sent, text) = match sent {
            // A 200 may have only an error. Holding its first bytes back lets that count as a failure.
            Ok(answer)
                if first_events::may_be_error(&answer)
                    && (outgoing.has_another_attempt || first_events::has_delay(&answer)) =>
            {
                let (answer, text) = Box::pin(first_events::hold(answer, &**outgoing.routed.dialect)).await;
                (Ok(answer), text)
            }
            Ok(answer) if served.should_read_body(answer.status()) => {
                rejection::read(answer, served.upstream.idle()).await
            }
            // Finish an error response now, so that its slot is free before a backoff or another attempt.
            Ok(answer) if granted.slot.is_some() && answer.status().as_u16() >= 400 => {
                rejection::read(answer, served.upstream.idle().min(ERROR_BODY_TIMEOUT)).await
            }
            // The body may have the retry time, or show that the model is still loading.
            Ok(answer) if retry_after::is_missing(&answer) || answer.status() == StatusCode::SERVICE_UNAVAILABLE => {
                let (answer, text) = Box::pin(rejection::peek(answer, retry_after::BODY_WAIT, |_| false)).await;
                (Ok(answer), String::from_utf8_lossy(&text).into_owned())
            }
            sent => (sent.map(rejection::unread), String::new()),
        };
        if let Ok(answer) = &mut sent {
            retry_after::copy_from_body(answer, &text);
        }
        report_start(&sent, &mut watch, &mut charge, trace);

        // Classify.
        let status = sent.as_ref().ok().map(Response::status);
        let why = status.and_then(|status| RejectionCause::of(status, &text, to.path, sent_call));
        // Conclude that `stream_options` is unsupported only after a retry without it succeeds, because some upstreams
        // echo the whole request in every error. Azure rejects it only in requests with `data_sources`.
        if without_options && status.is_some_and(|status| status.is_success()) && !call.has("data_sources") {
            served.disable_stream_options();
        }
        let outcome = classify(&sent, why, &charge);
        let retries = overrides.retries.unwrap_or_else(|| retries(&served.configured.failing, &sent));
        // An unused slot is released on return, so that the next request sees the updated health and the refund.
        let is_open = sent.as_ref().is_ok_and(|response| response.body().is_open());
        let slot = if is_open { granted.slot } else { None };
        let mut attempt = Attempt { charge, sent, why, outcome, pause: None, retries, watch, slot };

        // Record. A rejection of a field that the proxy added does not count against the upstream's health.
        if why != Some(RejectionCause::StreamOptions) {
            attempt.pause = self.record_result(outgoing, route, baseline, &attempt, &text);
        }
        attempt.settle_before_next(held, !overrides.fallbacks.is_empty());
        Some(attempt)
    }

    /// Moves the reservations at a deployment into a charge for `sent_call`, which is the request as it is sent.
    fn open_charge(
        &self,
        outgoing: &Outgoing<'_>,
        served: &Backend,
        sent_call: &Call,
        permit: Permit<'static>,
        spend: Option<Box<Spend>>,
    ) -> Charge {
        let Outgoing { routed: Routed { call, to, .. }, prompts, model, .. } = *outgoing;
        let mut charge = Charge::new(permit, served.limits.meter.clone(), self.telemetry.clone(), (sent_call, prompts));

        // Without budgets, the price is still needed to report the cost.
        charge.attach_spend(spend.or_else(|| {
            let bill = Bill { payers: &[], model, path: to.path, bulk: to.bulk };
            served.quote_without_budgets(call, prompts, bill).ok().map(Spend::new)
        }));
        if served.configured.is_cancellable {
            charge.allow_cancellation();
        }
        charge
    }

    /// Updates the deployment's learned limits and its health with the result of an attempt. `text` is the body of an
    /// error response. Returns how long the sender should wait before trying this upstream again.
    fn record_result(
        &self,
        outgoing: &Outgoing<'_>,
        route: &Route<Backend>,
        baseline: Baseline,
        attempt: &Attempt,
        text: &str,
    ) -> Option<Duration> {
        let Outgoing { prompts, model, sender, .. } = *outgoing;
        let served = &*route.to;
        let status = attempt.status();
        self.outcomes.record_start(&served.configured.id, &attempt.sent);

        // Providers rate-limit token counting separately, so its headers and 429s do not describe the deployment's
        // limit.
        let is_throttled_count = prompts.are_only_counted() && status == Some(StatusCode::TOO_MANY_REQUESTS);
        let shortage = match &attempt.sent {
            Ok(response) if prompts.shows_limits(response.status().is_success()) => {
                served.learn(sender, baseline.usage, response, text, baseline.claim)
            }
            _ => None,
        };

        // This is set if the provider limits the request's model or tier separately, so that only those pause.
        let of_model = served.model_account(sender.account, model, prompts);
        match &attempt.sent {
            // The request can simply be sent again, so it does not count against the upstream.
            Err(Failure::Unprocessed) => {}
            Err(failure) if failure.is_connection_refused() => route.health.connection_refused(),
            // A failure before anything was written cannot be the request's fault, so it counts for all callers.
            Err(_) if !attempt.charge.was_written() => route.health.unreachable(),
            Ok(_) if is_throttled_count => route.health.responded(),
            // Only this sender pauses, because a caller can choose a model or an adapter that has to be loaded.
            Ok(response) if attempt.is_loading() => {
                route.health.responded();
                let pause = retry_after::of(response).or(Some(LOADING_PAUSE));
                let account = of_model.unwrap_or(sender.account);
                served.accounts.record(Sender { account, ..sender }, None, pause, false);
                return pause;
            }
            sent => {
                // A lack of credit concerns the whole account, not one of its models.
                let lacks_credit = of_model.is_some() && !text.is_empty() && rejection::lacks_credit(text);
                let of_model = if lacks_credit { None } else { of_model };
                return record(route, sender, of_model, baseline.epoch, sent.as_ref().ok(), attempt.outcome, shortage);
            }
        }
        None
    }
}

/// Adds an attempt to the request's trace, which then receives the settlement of `charge`.
fn begin_trace<'a>(outgoing: &Outgoing<'a>, served: &Backend, charge: &mut Charge) -> Option<&'a Arc<Trace>> {
    let Routed { head, call, to, .. } = *outgoing.routed;
    let trace = Trace::of(&head.parts)?;
    // Token counting uses no tokens, and has no record.
    if outgoing.prompts.are_only_counted() {
        return None;
    }

    let fallback = (outgoing.model != call.model).then_some(outgoing.model);
    trace.begin_attempt(&served.configured, fallback, outgoing.waited);
    if let Some(poller) = Poller::of(&served.upstream, to, &head.parts.headers, &call.body) {
        trace.set_poller(poller);
    }
    charge.attach_observer(trace.clone());
    Some(trace)
}

/// Passes the status of a response, or the failure, to everything that follows the attempt.
fn report_start(
    sent: &Result<UpstreamResponse, Failure>,
    watch: &mut OutputWatch,
    charge: &mut Charge,
    trace: Option<&Arc<Trace>>,
) {
    let status = sent.as_ref().map(Response::status);
    // A timeout may show that the upstream is hung, which `judge_silence` records.
    if status == Err(&Failure::Slow) {
        watch.judge_silence();
    }
    // `record_result` records errors, so the watch must not count them again.
    if !status.is_ok_and(|status| status.is_success()) {
        watch.dismiss();
    }

    charge.observation().responded(status.ok().map(|status| status.as_u16()));
    match (trace, sent) {
        (Some(trace), Ok(response)) => trace.set_upstream_status(response.status(), Some(response.headers())),
        (Some(trace), Err(failure)) => trace.set_upstream_status(failure.status(), None),
        (None, _) => {}
    }
}

/// Classifies a result. A cause that was found in the body takes precedence over the status.
fn classify(sent: &Result<UpstreamResponse, Failure>, why: Option<RejectionCause>, charge: &Charge) -> AttemptOutcome {
    match why {
        // Whatever its real status, this counts like a 402: another deployment may serve the request.
        Some(RejectionCause::UnusableAccount) => AttemptOutcome::of(Ok(StatusCode::PAYMENT_REQUIRED), true),
        Some(RejectionCause::Loading) => AttemptOutcome::Unavailable,
        Some(_) => AttemptOutcome::WrongDeployment,
        None => {
            let of_aws_error = sent.as_ref().ok().and_then(AttemptOutcome::of_aws_error);
            of_aws_error
                .unwrap_or_else(|| AttemptOutcome::of(sent.as_ref().map(Response::status), charge.was_written()))
        }
    }
}

/// Updates the upstream's circuit breakers and pauses with the result of a sent request. Returns how long the sender
/// should wait before trying this upstream again. A 429 or a pause applies only to the account `of_model`, if given.
fn record(
    route: &Route<Backend>,
    sender: Sender,
    of_model: Option<u64>,
    epoch: Epoch,
    response: Option<&UpstreamResponse>,
    outcome: AttemptOutcome,
    shortage: Option<Shortage>,
) -> Option<Duration> {
    let Route { to: served, health, .. } = route;
    let handle = &served.limits.handle;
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
    // A request can provoke a `retry-after` by itself. So all callers pause only with evidence that no single caller
    // can produce, or if there is no other caller (docs/decisions/0058).
    let is_for_all = sender.is_only_caller
        || shortage.is_some_and(|shortage| shortage.unconfirmed.is_none())
        || response.is_some_and(retry_after::shows_exhaustion);
    let own_pause = if is_for_all { None } else { pause.map(|pause| pause.min(MAX_PAUSE)) };
    let rule = cooldown_rule(&served.configured.failing, status, outcome, pause.is_some());

    if let Some(account) = of_model {
        // A rate limit or a pause concerns only this model. Other results also count for the whole upstream, below.
        let is_throttled = pause.is_some() || (response.is_some() && outcome == AttemptOutcome::Unavailable);
        let rule = if is_throttled { rule } else { None };
        served.accounts.record(Sender { account, ..sender }, rule, pause, is_for_all);
        if is_throttled {
            if outcome == AttemptOutcome::Final {
                succeeded();
            }
            return pause;
        }
    }

    // With passthrough, a rejection concerns the caller's own account, and not the deployment.
    if served.configured.access.is_passthrough && outcome != AttemptOutcome::Failed {
        served.accounts.record(sender, rule, pause, is_for_all);
        // Rejecting a credential does not show that the upstream can serve requests.
        if !outcome.is_unexecuted() {
            succeeded();
        }
        return pause;
    }

    // One caller's pause is extended to all callers once a second caller is paused too.
    let mut shared_pause = if is_for_all { pause } else { None };
    if rule.is_none() && own_pause.is_none() {
        succeeded();
    } else if let Some(confirmed) = health.failed(sender.id, rule, own_pause) {
        shared_pause = Some(confirmed);
        // The second caller also confirms the shortage, so the deployment learns the provider's limit from it.
        if let Some(mark) = shortage.and_then(|shortage| shortage.unconfirmed) {
            handle.learn(mark, &[]);
        }
    }

    if let Some(pause) = shared_pause {
        tracing::debug!(deployment = %served.configured.id, ?pause, "pausing after an upstream backoff request");
        handle.pause(handle.now().plus(pause));
    }

    // After a 429 without a retry time, the sender still waits for any pause that applies to all callers.
    if pause.is_none() && status == Some(StatusCode::TOO_MANY_REQUESTS) { served.pause() } else { pause }
}

/// Returns the rule by which a result counts towards cooldown, or `None` if it does not count.
fn cooldown_rule(
    failing: &FailoverSettings,
    status: Option<StatusCode>,
    outcome: AttemptOutcome,
    pauses: bool,
) -> Option<Rule> {
    let cooldown = failing.cooldown;
    // With a configured number of allowed failures, they are counted over one cooldown and need not be consecutive.
    if let Some(allowed) = failing.allowed {
        // As in LiteLLM, an invalid or forbidden request does not count.
        let is_exempt =
            matches!(outcome, AttemptOutcome::Final | AttemptOutcome::Rejected | AttemptOutcome::WrongDeployment)
                || status == Some(StatusCode::FORBIDDEN);
        let cooldown = cooldown.or(Some(COOLDOWN));
        return (!is_exempt).then_some(Rule { allowed, window: cooldown, cooldown });
    }

    // A result with a retry time causes a pause instead of a cooldown.
    if pauses {
        return None;
    }
    // With 0 allowed failures, the first one starts the cooldown.
    let allowed = match (status, outcome) {
        (Some(StatusCode::UNAUTHORIZED), _) => 0,
        (Some(StatusCode::TOO_MANY_REQUESTS), _) if cooldown.is_some() => 0,
        (_, AttemptOutcome::Failed | AttemptOutcome::Unavailable) => MAX_CONSECUTIVE_FAILURES,
        _ => return None,
    };
    Some(Rule { allowed, window: None, cooldown })
}

/// Returns the number of retries that the configuration allows after this response or failure.
fn retries(failing: &FailoverSettings, sent: &Result<UpstreamResponse, Failure>) -> u32 {
    let status = match sent {
        Ok(response) => response.status(),
        // A timeout gets the retries that are configured for a 408.
        Err(Failure::Slow) => StatusCode::REQUEST_TIMEOUT,
        Err(_) => return failing.retries,
    };
    failing.retries_after.get(&status.as_u16()).copied().unwrap_or(failing.retries)
}
