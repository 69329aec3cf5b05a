//! The reservations of one attempt, from admission until they are replaced by the amounts of `amounts.rs`.
//!
//! Invariant: a reservation is settled once, at the latest when its charge is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::amounts::{Amounts, Reservation, amounts};
use super::attempt::AttemptObserver;
use super::background::{self, Background, CallerTokens};
use super::caller_reservation::CallerReservation;
use super::charged_window::ChargedWindow;
use super::observation::{Ending, Observation};
use super::payer::CallerLabels;
use super::settle::Settle;
use super::settlement::{Cost, Outcome, Settlement};
use crate::layer::dialect::prompt_size::Sizes;
use crate::layer::dialect::{Call, Dialect, Report};
use crate::layer::estimate::demand::Demand;
use crate::layer::estimate::history::Used;
use crate::layer::estimate::in_flight::Load;
use crate::layer::estimate::meter::{Meter, Metering, NOTHING, Reserve, TOKENS};
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::estimate::prompt_history::PromptParts;
use crate::layer::observer::Observer;
use crate::layer::price::blocked::Owner;
use crate::layer::price::spend::Spend;
use crate::layer::provider::accounting::Counting;
use crate::layer::tuning::OVERRUN_FACTOR;
use crate::{Claim, Mode, Permit, Quota, Unit};

/// The most characters of a path that are logged.
const MAX_SHOWN_PATH: usize = 128;

/// The permits of a request in flight, and what its response has shown so far. The default charges nothing.
///
/// Dropping it refunds a request that was not sent, and ends any other as [`Ending::Abandoned`].
#[derive(Debug, Default)]
pub struct Charge {
    /// `None` once it is settled.
    open: Option<Open>,
    seen: Observation,
    /// Set once any part of the request may have been sent to the upstream.
    written: Arc<AtomicBool>,
    attempt: Option<Arc<dyn AttemptObserver>>,
    has_first_token: bool,
}

/// Reservations that are not settled yet.
#[derive(Debug)]
struct Open {
    /// The reservation in the deployment's limits.
    permit: Option<Permit<'static>>,
    callers: Vec<CallerReservation>,
    reported: Option<Box<ReportedCallers>>,
    /// The price, if it is known, and the reservations in budgets.
    spend: Option<Box<Spend>>,
    /// When the attempt began.
    began: Instant,
    /// Whether the request asks for a stream.
    is_stream: bool,
    /// How many choices of a stream have ended, and when the last of all did.
    finished_choices: u64,
    finished_at: Option<Instant>,
    meter: Arc<Meter>,
    observer: Arc<dyn Observer>,
    /// The tokens that were reserved at admission.
    reserved: u64,
    /// The reservation without slow start's surcharge. Charges are based on it if no usage is reported.
    estimate: Claim,
    /// The prompt's upper bound in bytes.
    prompt_bound: u64,
    /// The request's part of the meter's load in flight.
    load: Load,
    /// Whether a stream may still settle its prompt ahead of its output.
    awaits_prompt: bool,
    sizes: Sizes,
    parts: PromptParts,
    /// Maximum output tokens across all choices, if the request sets `max_tokens`.
    max_output: Option<u64>,
    is_cancellable: bool,
    /// The id of the response, if it runs in the background.
    background_id: Option<String>,
    /// The API of the response, once that has begun.
    dialect: Option<Arc<dyn Dialect>>,
}

/// The callers whose tokens are only reported, and the request's size for them.
#[derive(Debug)]
struct ReportedCallers {
    callers: Vec<CallerLabels>,
    demand: Demand,
}

/// What is needed to correct the charge of a background response later. Settling consumes its sources.
struct Correction {
    id: String,
    budgets: Vec<(Owner, Quota)>,
    windows: Vec<ChargedWindow>,
    metering: Metering,
}

impl Charge {
    /// Creates the charge for an admitted request.
    pub fn new(
        permit: Permit<'static>,
        meter: Arc<Meter>,
        observer: Arc<dyn Observer>,
        call: (&Call, &Prompts),
    ) -> Self {
        // Without a reservation there is nothing to settle or to report.
        if permit.claim() == NOTHING {
            return Self::default();
        }

        let (call, prompts) = call;
        let open = Open::new(permit.claim(), meter, observer, call, prompts);
        open.meter.flight.begin(open.load);
        Self::of(Open { permit: Some(permit), ..open })
    }

    /// Creates the charge for a request that is subject only to per-caller limits.
    pub fn of_callers(callers: Vec<CallerReservation>, observer: Arc<dyn Observer>, call: (&Call, &Prompts)) -> Self {
        let (call, prompts) = call;
        // There is no deployment, so a meter without limits supplies the default settings.
        let meter = Arc::new(Meter::new(Metering::default(), Mode::Strict, Vec::new()));
        let reserved = callers.first().map_or(NOTHING, CallerReservation::claim);
        Self::of(Open { callers, ..Open::new(reserved, meter, observer, call, prompts) })
    }

    fn of(open: Open) -> Self {
        Self {
            open: Some(open),
            seen: Observation::default(),
            written: Arc::default(),
            attempt: None,
            has_first_token: false,
        }
    }

    /// Attaches the request's per-caller reservations, which are then settled together with this charge.
    pub fn attach_callers(&mut self, permits: Vec<CallerReservation>) {
        if let Some(open) = &mut self.open {
            open.callers = permits;
            open.began = Instant::now();
        }
    }

    /// Also reports the request's usage for these callers, which have no reservation of tokens.
    pub(crate) fn report_usage_of(&mut self, callers: Vec<CallerLabels>, demand: Demand) {
        if let Some(open) = &mut self.open
            && !callers.is_empty()
        {
            open.reported = Some(Box::new(ReportedCallers { callers, demand }));
        }
    }

    /// Detaches the per-caller reservations, so that the next attempt can reuse them.
    pub fn take_callers(&mut self) -> Vec<CallerReservation> {
        self.open.as_mut().map(|open| std::mem::take(&mut open.callers)).unwrap_or_default()
    }

    /// Returns whether an observed rate limit of the request's caller would have rejected it.
    pub fn is_waived(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.callers.iter().any(CallerReservation::is_waived))
    }

    /// Refunds the reservations in its caller's observed rate limits, for a request that would have been rejected.
    pub fn waive(&mut self) {
        self.open.iter_mut().flat_map(|open| &mut open.callers).for_each(CallerReservation::waive);
    }

    /// Attaches the attempt's price and its reservations in budgets.
    pub fn attach_spend(&mut self, spend: Option<Box<Spend>>) {
        if let Some(open) = &mut self.open {
            open.spend = spend;
        }
    }

    /// Attaches the observer of the settlement. It is kept until the charge is dropped.
    pub fn attach_observer(&mut self, attempt: Arc<dyn AttemptObserver>) {
        self.attempt = Some(attempt);
    }

    pub(super) fn set_dialect(&mut self, dialect: &Arc<dyn Dialect>) {
        if let Some(open) = &mut self.open {
            open.dialect = Some(Arc::clone(dialect));
        }
    }

    /// Declares that the upstream stops generating when its connection closes before the response starts.
    pub fn allow_cancellation(&mut self) {
        if let Some(open) = &mut self.open {
            open.is_cancellable = true;
        }
    }

    /// Returns whether a request sent now would arrive within the windows of the deployment's limits and the budgets.
    pub(crate) fn is_current(&self) -> bool {
        self.open.as_ref().is_none_or(|Open { permit, spend, .. }| {
            permit.as_ref().is_none_or(Permit::is_current) && spend.as_deref().is_none_or(Spend::is_current)
        })
    }

    /// Moves the reservations of a request that is being sent late, and can no longer be stopped, to the current
    /// windows. What those lack becomes a debt. Returns whether any window had ended.
    pub fn move_to_current_windows(&mut self) -> bool {
        let Some(Open { permit, callers, .. }) = &mut self.open else { return false };
        let is_current = permit.iter().all(Permit::is_current) && callers.iter().all(CallerReservation::is_current);
        if is_current {
            return false;
        }

        permit.iter_mut().for_each(Permit::move_to_current_windows);
        callers.iter_mut().for_each(CallerReservation::move_to_current_windows);
        true
    }

    /// Returns the reservation without slow start's surcharge, or an empty claim once it is settled.
    pub(crate) fn estimate(&self) -> Claim {
        self.open.as_ref().map_or(NOTHING, |open| open.estimate)
    }

    /// Returns whether all choices of a stream have ended, but the charge is not settled.
    pub(super) fn awaits_only_usage(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.finished_at.is_some())
    }

    /// Returns the flag that is set when the request is handed to a connection.
    pub fn written(&self) -> Arc<AtomicBool> {
        self.written.clone()
    }

    /// Marks the request as sent. From now on it may consume tokens.
    pub fn start(&mut self) {
        self.written.store(true, Ordering::Release);
    }

    /// Returns whether any part of the request may have been sent to the upstream.
    pub fn was_written(&self) -> bool {
        self.written.load(Ordering::Acquire)
    }

    /// Records a usage report from the response.
    pub fn told(&mut self, report: Report) {
        self.seen.received(0, report);
    }

    /// Settles a complete response.
    pub fn settle(&mut self) {
        self.finish(Ending::Complete);
    }
}

impl Settle for Charge {
    fn observation(&mut self) -> &mut Observation {
        &mut self.seen
    }

    fn read_details(&mut self, json: &[u8], report: Report) {
        if let Some(Open { spend: Some(spend), .. }) = &mut self.open {
            spend.quote.read(json, report);
        }
    }

    fn read_background_id(&mut self, json: &[u8]) {
        if let Some(open) = &mut self.open
            && self.seen.is_in_background()
            && open.background_id.is_none()
        {
            open.background_id = background::id(json);
        }
    }

    fn choices_finished(&mut self, count: u64, report: Report) {
        let Some(open) = &mut self.open else { return };
        if count == 0 {
            return;
        }

        // Generation has ended once all choices have, so the time for hidden reasoning stops there.
        open.finished_choices = open.finished_choices.saturating_add(count);
        if open.finished_choices >= open.load.choices {
            open.finished_at = Some(Instant::now());
            // Gemini sends its last text and its final usage in one event.
            self.seen.is_usage_final |= matches!(report, Report::Told(_));
        }
    }

    fn generating(&mut self) {
        if self.has_first_token {
            return;
        }
        self.has_first_token = true;
        if let Some(attempt) = &self.attempt {
            attempt.first_token();
        }
    }

    fn settle_prompt(&mut self) {
        // LiteLLM's adapter reports a prompt of 0 at first, and the real one at the end.
        if let Some(prompt @ 1..) = self.seen.tally.prompt()
            && let Some(open) = &mut self.open
            && open.awaits_prompt
        {
            open.awaits_prompt = false;
            let cached = self.seen.tally.cache_use().read;
            open.settle_prompt(prompt, cached.min(prompt));
        }
    }

    fn finish(&mut self, ending: Ending) {
        let Some(mut open) = self.open.take() else { return };
        let mut spend = open.spend.take();
        let began = open.began;
        // Settling consumes the permits, so the windows that a poll may have to correct are noted first.
        let correction = open.background_id.take().map(|id| open.correction(id, spend.as_deref()));

        // A request that is dropped before any of it was sent is refunded. It counts as cut, unless it had failed.
        let is_unsent = ending == Ending::Abandoned && !self.was_written();
        let (mut settlement, caller) =
            open.settle(&mut spend, &self.seen, if is_unsent { Ending::Unsent } else { ending });
        if is_unsent && !self.seen.head.is_failure() {
            settlement.outcome = Outcome::Cut;
        }
        settlement.is_abandoned = ending == Ending::Abandoned && settlement.outcome == Outcome::Cut;

        // A background response without usage stays charged its bound, until a poll reports the usage.
        let Some(attempt) = &self.attempt else { return };
        if let Some(Correction { id, budgets, windows, metering }) = correction
            && let Some(caller) = caller
            && settlement.outcome != Outcome::Reported
            && (spend.is_some() || !windows.is_empty())
        {
            let quote = spend.map(|spend| spend.quote);
            let began = (began, Duration::ZERO);
            attempt.deferred(Background { id, quote, budgets, windows, caller, metering, settlement, began });
        } else {
            attempt.settled(settlement);
        }
    }

    fn is_settled(&self) -> bool {
        self.open.is_none()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.finish(Ending::Abandoned);
    }
}

impl Open {
    fn new(reserved: Claim, meter: Arc<Meter>, observer: Arc<dyn Observer>, call: &Call, prompts: &Prompts) -> Self {
        Self {
            permit: None,
            callers: Vec::new(),
            reported: None,
            spend: None,
            began: Instant::now(),
            is_stream: prompts.is_stream,
            finished_choices: 0,
            finished_at: None,
            sizes: meter.sizes(prompts),
            parts: meter.parts(prompts),
            reserved: reserved.amount(Unit::Tokens),
            estimate: meter.without_surcharge(reserved, (call, prompts)),
            prompt_bound: call.prompt,
            // Server-side tools add to the prompt after it is first reported.
            awaits_prompt: meter.terms().reserve == Reserve::Auto && !prompts.has_server_tools,
            load: meter.load(reserved, call, prompts),
            meter,
            observer,
            max_output: call.cap.map(|cap| cap.saturating_mul(call.choices)),
            is_cancellable: false,
            background_id: None,
            dialect: None,
        }
    }

    /// Notes the windows that a background response is about to be charged to. Call it before settling.
    fn correction(&self, id: String, spend: Option<&Spend>) -> Correction {
        let (budgets, mut windows): (Vec<_>, Vec<_>) = spend.into_iter().flat_map(Spend::windows).unzip();
        windows.extend(self.callers.iter().flat_map(CallerReservation::windows));
        Correction { id, budgets, windows, metering: self.meter.callers_terms() }
    }

    /// Replaces the prompt's part of the reservations of tokens by the tokens that the provider counts for it.
    fn settle_prompt(&mut self, prompt: u64, cached: u64) {
        let of_callers = prompt - self.meter.callers_terms().cache_discount(cached);
        // This is zero unless the provider counts tokens on arrival, and so never refunds them.
        let on_arrival = self.meter.counts().settled(self.estimate, Claim::tokens(0)).amount(Unit::Tokens);
        for caller in &mut self.callers {
            caller.settle_prompt(of_callers, on_arrival);
        }

        let Some(permit) = &mut self.permit else { return };
        let reserved = permit.claim();
        // Keep the output's part of the reservation, which is its total less its prompt. The provider's hold on
        // `max_tokens` may overlap with a surcharge on the prompt, so the estimate's output is the minimum.
        let for_output = |claim: Claim| claim.amount(Unit::Tokens).saturating_sub(claim.amount(Unit::InputTokens));
        let held = self.meter.input_hold(self.max_output);
        let reserved_prompt = reserved.amount(Unit::InputTokens).saturating_sub(held);
        let output = for_output(reserved.with(Unit::InputTokens, reserved_prompt)).max(for_output(self.estimate));
        let with_prompt = |prompt: u64| {
            let claim = reserved.with(Unit::InputTokens, prompt).with(Unit::Tokens, output.saturating_add(prompt));
            self.meter.with_input_hold(self.meter.keep_final(reserved, claim), self.max_output)
        };

        // From now on, only the output can be refunded.
        let rest = Load { reserved: with_prompt(0), bound: 0, ..self.load };
        self.meter.flight.begin(rest);
        self.meter.flight.end(std::mem::replace(&mut self.load, rest));

        let counted = prompt - self.meter.terms().cache_discount(cached);
        permit.resize(self.meter.after_cache_refund(with_prompt(counted), cached));
    }

    /// Replaces all reservations by the amounts for this ending.
    fn settle(
        mut self,
        spend: &mut Option<Box<Spend>>,
        seen: &Observation,
        ending: Ending,
    ) -> (Settlement, Option<CallerTokens>) {
        let reservation = self.reservation(spend.as_deref(), seen);
        let amounts = amounts(&reservation, seen, ending);
        let min = reservation.min_caller_tokens();
        let reserved = self.reserved;

        // A charge of callers alone is left out, because the deployment's charge reports the same request.
        if let Some(permit) = &self.permit {
            self.meter.flight.end(self.load);
            if let Some(amounts) = &amounts {
                if self.confirms_estimate(amounts) {
                    self.meter.record_response(self.load.choices, permit.reserved_at());
                }
                self.record_usage(amounts, seen, ending, spend.as_deref().is_some_and(Spend::has_budgets));
            }
        }

        // There are no amounts if the request was not sent.
        let Some(Amounts { outcome, tokens, deployment, caller, dollars, shown, .. }) = amounts else {
            // The callers' and the budgets' reservations are refunded when they are dropped.
            drop(self.callers);
            let cost = spend.take().map(|_| Cost::default());
            if let Some(permit) = self.permit {
                permit.refund();
            }
            return (Settlement { outcome: Outcome::Failed, reserved, cost, ..Settlement::default() }, None);
        };

        // The dollars of a background response are not final, because a poll can correct them.
        let cost = spend.as_mut().map(|spend| spend.settle(dollars, !seen.is_in_background(), &*self.observer));

        // An estimated prompt may be smaller than the reported one, whose uncached part must still be charged.
        let unpaid = seen.tally.prompt().unwrap_or(0).saturating_sub(tokens.input);
        let cached = seen.tally.cache_use().read;
        let deployment = self.meter.after_cache_refund(deployment, cached.saturating_sub(unpaid));

        // A request that would have been rejected after its wait takes no quota from observed rate limits.
        let is_waived = self.callers.iter().any(|caller| caller.report_vain_wait(&*self.observer));
        if is_waived {
            self.callers.iter_mut().for_each(CallerReservation::waive);
        }
        match self.permit {
            Some(permit) if is_waived && permit.is_observed() => permit.refund(),
            Some(permit) => permit.settle_claim(deployment),
            None => {}
        }

        let charged_to_caller = (!self.callers.is_empty()).then(|| caller.amount(Unit::Tokens));
        for reservation in self.callers {
            reservation.settle(caller, shown, &*self.observer);
        }
        if let Some(reported) = &self.reported {
            for labels in &reported.callers {
                self.observer.used_by(&labels.each, &labels.who, caller);
            }
        }

        let charged = deployment.amount(Unit::Tokens);
        let settlement =
            Settlement { outcome, is_abandoned: false, tokens, reserved, charged, charged_to_caller, cost };
        (settlement, Some(CallerTokens { charged: caller, min }))
    }

    /// Describes the reservations for [`amounts`].
    fn reservation<'a>(&'a self, spend: Option<&'a Spend>, seen: &Observation) -> Reservation<'a> {
        // All callers have the same demand. It comes from `reported` if none of them has a reservation.
        let reserved_demand = self.callers.first().map(|caller| caller.demand);
        let reported_demand = self.reported.as_ref().map(|reported| reported.demand);
        Reservation {
            claim: self.with_reported_files(seen),
            likely_prompt: self.parts.total().max(self.meter.learned_prompt(&self.sizes).unwrap_or(0)),
            has_prompt: self.prompt_bound > 0,
            callers_prompt: self.callers.iter().map(|caller| caller.claim().amount(Unit::InputTokens)).min(),
            // A prompt of 0 counts as unreported, because some streams report that at first.
            may_assume_hit: seen.tally.prompt().unwrap_or(0) == 0 && self.may_assume_hit(),
            max_output: self.max_output,
            choices: self.load.choices,
            metering: self.meter.terms(),
            callers_metering: self.meter.callers_terms(),
            counting: self.meter.counts(),
            is_cancellable: self.is_cancellable,
            demand: reserved_demand.or(reported_demand).unwrap_or_default(),
            quote: spend.map(|spend| &spend.quote),
            is_stream: self.is_stream,
            elapsed: self.finished_at.unwrap_or_else(Instant::now) - self.began,
        }
    }

    /// Returns whether some of the callers' limits keep a history, and all of those take the prompt for a cache hit.
    fn may_assume_hit(&self) -> bool {
        // The minimum is `None` without any history, and false if one of them expects no hit.
        self.callers.iter().filter_map(CallerReservation::may_assume_hit).min() == Some(true)
    }

    /// Returns the estimate. For a provider that counts on arrival, the reported prompt replaces that of files.
    fn with_reported_files(&self, seen: &Observation) -> Claim {
        let is_guess = self.meter.awaits_report_of_files(self.parts);
        let prompt = seen.tally.prompt().filter(|prompt| is_guess && *prompt > 0);
        let counted = prompt.and_then(|prompt| self.meter.counts().on_arrival(prompt, self.max_output.unwrap_or(0)));
        counted.map_or(self.estimate, |tokens| self.estimate.with(Unit::Tokens, tokens))
    }

    /// Returns whether a response is evidence for slow start. An error or a stopped stream has an unknown length.
    fn confirms_estimate(&self, amounts: &Amounts) -> bool {
        let used = amounts.deployment.amount(Unit::Tokens);
        let estimate = self.estimate.amount(Unit::Tokens);
        matches!(amounts.outcome, Outcome::Reported | Outcome::Unreported)
            && used <= estimate.saturating_mul(OVERRUN_FACTOR)
    }

    /// Passes the reported usage, or its absence, to the meter and the observer.
    fn record_usage(&self, amounts: &Amounts, seen: &Observation, ending: Ending, has_budgets: bool) {
        let Some(usage) = amounts.usage else { return self.record_missing_usage(seen, ending, has_budgets) };

        // With other accounting rules, the reservation is not comparable with the reported total.
        if self.meter.counts() == Counting::default() {
            self.observer.estimated(self.reserved, usage.total);
        }

        // A report of no tokens at all would only distort the history.
        if usage.total > 0 {
            // A maximum of 0 marks an API without output, such as embeddings, which says nothing about outputs.
            let output = (self.max_output != Some(0)).then(|| usage.completion.div_ceil(self.load.choices.max(1)));
            let prompt = amounts.deployment.amount(Unit::InputTokens);
            let windows = self.permit.as_ref().map_or(0.0, |permit| self.meter.windows_since(permit.reserved_at()));
            self.meter.learn(
                Used { bound: self.prompt_bound, prompt, cached: usage.cached, output, windows },
                &self.sizes,
                self.parts,
            );
        }
    }

    /// Logs and counts a successful response that should have reported its usage.
    fn record_missing_usage(&self, seen: &Observation, ending: Ending, has_budgets: bool) {
        if seen.head.is_failure() {
            return;
        }
        // `why` is the label in metrics and logs. A response that ended early is not expected to report its usage.
        let (why, cause) = match ending {
            Ending::Unreadable => ("encoded", "is compressed although `accept-encoding: identity` was sent"),
            Ending::Complete if seen.is_implausible => ("lie", "reports implausible token counts"),
            Ending::Complete => ("silent", "reports no token counts"),
            _ => return,
        };

        // A background response reports its usage later. APIs without output, such as speech, often have none,
        // which matters only where tokens are limited.
        let counts_tokens = has_budgets || self.meter.limits(&TOKENS);
        let may_be_silent = seen.is_in_background() || (self.max_output == Some(0) && !counts_tokens);
        if why != "silent" || !may_be_silent {
            let path = self.dialect.as_ref().map_or("", |dialect| dialect.path());
            let path: String = path.chars().take(MAX_SHOWN_PATH).collect();
            self.meter.log_unreported(&path, why, cause);

            // Missing usage matters only if some limit applies to the request.
            let is_limited = has_budgets || !self.callers.is_empty() || self.meter.limits(&Unit::ALL);
            if let Some(deployment) = self.meter.deployment()
                && is_limited
                && !path.is_empty()
            {
                self.observer.unmetered(deployment, &path);
            }
        }
        self.observer.unreported(why);
    }
}
