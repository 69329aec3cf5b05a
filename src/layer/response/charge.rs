//! What becomes of a reservation.
//!
//! Knows what is refunded and what stays charged (docs/algorithm.md section 4). Must not know HTTP. The invariant it
//! keeps: a reservation is settled once, and tokens that may have been used are given back only if the upstream reports
//! that they were not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::caller_charge::Paid;
use crate::layer::dialect::prompt_size::Sizes;
use crate::layer::dialect::{Call, Report, Tally, Usage};
use crate::layer::estimate::history::Used;
use crate::layer::estimate::in_flight::Load;
use crate::layer::estimate::meter::{Meter, Metering, NOTHING, Unreported};
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::observer::Observer;
use crate::layer::provider::accounting::Counting;
use crate::layer::tuning::{LONGEST_OUTPUT, TOKENS_PER_BYTE};
use crate::{Claim, Mode, Permit, Unit};

/// The permit of a request that is under way, and the usage that is known so far.
///
/// Dropped before it is settled, it charges nothing if nothing was sent. Otherwise the deployment is charged the text so
/// far if a stream was under way, and else the whole output. Callers are charged their bound whenever the upstream may
/// have generated output that it has not reported.
#[derive(Debug)]
pub struct Charge {
    /// What it holds of a deployment's limits.
    permit: Option<Permit<'static>>,
    /// What it holds of its caller's limits.
    callers: Vec<Paid>,
    is_settled: bool,
    meter: Arc<Meter>,
    observer: Arc<dyn Observer>,
    reserved: Claim,
    /// The upper bound of the prompt, by its bytes.
    bound: u64,
    sizes: Sizes,
    /// The most tokens of all choices together, if the request names a cap.
    most: Option<u64>,
    choices: u64,
    /// Set once bytes of the request may have left for the upstream.
    written: Arc<AtomicBool>,
    /// Upper bound of the tokens received so far.
    streamed: u64,
    streaming: bool,
    /// The usage that the answer has reported so far.
    tally: Tally,
    /// Whether it has reported numbers that cannot be true.
    lied: bool,
    /// Whether the latest event had text. Usage in such an event is a running count.
    had_text: bool,
    /// Whether the usage was reported after the last text.
    is_usage_final: bool,
    failure: Option<Failure>,
}

/// How an attempt failed before any output arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    /// The upstream declined the request: a 4xx, 503 or 529.
    Error,
    /// The upstream failed with a 5xx, and may have processed the prompt.
    Internal,
    /// A timeout or a lost connection. The upstream may go on generating.
    Lost,
}

impl Charge {
    /// Returns the charge of a call that was admitted.
    pub fn new(
        permit: Permit<'static>,
        meter: Arc<Meter>,
        observer: Arc<dyn Observer>,
        call: (&Call, &Prompts),
    ) -> Self {
        let mut charge = Self::of_nothing(permit.claim(), meter, observer, call);
        // Without a reservation there is nothing to settle or to report.
        charge.is_settled = permit.claim() == NOTHING;
        charge.permit = Some(permit);
        if !charge.is_settled {
            charge.meter.flight.begin(charge.load());
        }
        charge
    }

    /// Returns the charge of a call whose caller alone has limits.
    pub fn of_callers(callers: Vec<Paid>, observer: Arc<dyn Observer>, call: (&Call, &Prompts)) -> Self {
        let meter = Arc::new(Meter::new(Metering::default(), Mode::Strict, Vec::new()));
        let reserved = callers.first().map_or(NOTHING, Paid::claim);
        let mut charge = Self::of_nothing(reserved, meter, observer, call);
        charge.callers = callers;
        charge
    }

    fn of_nothing(
        reserved: Claim,
        meter: Arc<Meter>,
        observer: Arc<dyn Observer>,
        (call, prompts): (&Call, &Prompts),
    ) -> Self {
        Self {
            sizes: meter.sizes(prompts),
            permit: None,
            callers: Vec::new(),
            is_settled: false,
            reserved,
            meter,
            observer,
            bound: call.prompt,
            most: call.cap.map(|cap| cap.saturating_mul(call.choices)),
            choices: call.choices,
            written: Arc::default(),
            streamed: 0,
            streaming: false,
            tally: Tally::default(),
            lied: false,
            had_text: false,
            is_usage_final: false,
            failure: None,
        }
    }

    /// Pays from its caller's limits, too: what they are charged follows the use, unless that is settled already.
    pub fn pay_for_callers(&mut self, permits: Vec<Paid>) {
        self.callers = permits;
    }

    /// Returns what it holds of its caller's limits, for the next attempt.
    pub fn take_callers(&mut self) -> Vec<Paid> {
        std::mem::take(&mut self.callers)
    }

    /// Returns whether a request that leaves now arrives in the windows that the deployment was charged for.
    #[cfg(feature = "server")]
    pub(crate) fn is_current(&self) -> bool {
        self.is_settled || self.permit.as_ref().is_none_or(Permit::is_current)
    }

    /// Returns whether it is settled only now.
    fn ends(&mut self) -> bool {
        let ends = !std::mem::replace(&mut self.is_settled, true);
        if ends && self.permit.is_some() {
            self.meter.flight.end(self.load());
        }
        ends
    }

    fn load(&self) -> Load {
        Load { reserved: self.reserved, bound: self.bound, choices: self.choices }
    }

    fn settle_to(&mut self, actual: Claim) {
        let counting = self.meter.counts();
        if let Some(permit) = self.permit.take() {
            permit.settle_claim(counting.settled(self.reserved, actual));
        }
        // Some providers count `max_tokens` whatever the request uses. Its caller pays that too, up to its bound.
        let on_arrival = counting.settled(self.reserved, Claim::tokens(0)).amount(Unit::Tokens);
        // The deployment's estimate of the prompt is no bound, and a caller can provoke any number of failures.
        let is_unreported = self.failure == Some(Failure::Internal) && self.tally.prompt().is_none();
        for caller in self.callers.drain(..) {
            let bound = caller.most(None, 0);
            let prompt = if is_unreported { bound.amount(Unit::InputTokens) } else { 0 };
            let actual = actual.each(Claim::prompt_and_output(prompt, 0), u64::max);
            let least = on_arrival.min(bound.amount(Unit::Tokens));
            caller.settle(actual.with(Unit::Tokens, actual.amount(Unit::Tokens).max(least)), &*self.observer);
        }
    }

    /// Charges callers the most that the upstream may have generated, unless it responded with an error. Reasoning and
    /// text in socket buffers are invisible, so the text that came is only a lower bound.
    fn charge_callers_their_bound(&mut self, seen: u64) {
        if self.is_settled || matches!(self.failure, Some(Failure::Error | Failure::Internal)) {
            return;
        }
        for caller in self.callers.drain(..) {
            let most = caller.most(self.tally.prompt(), seen);
            caller.settle(most, &*self.observer);
        }
    }

    /// Notes the status of the upstream's response, or that none arrived.
    pub fn responded(&mut self, status: Option<u16>) {
        self.failure = match status {
            Some(200..=299) => None,
            // Gateways in front of a model report their own timeouts with these.
            None | Some(408 | 504 | 524) => Some(Failure::Lost),
            Some(500..=502 | 505..=528 | 530..) => Some(Failure::Internal),
            Some(_) => Some(Failure::Error),
        };
    }

    /// Returns the flag that is set when the request is handed to a connection.
    pub fn written(&self) -> Arc<AtomicBool> {
        self.written.clone()
    }

    /// Notes that the request is sent, so that from now on its tokens may be used.
    pub fn start(&mut self) {
        self.written.store(true, Ordering::Release);
    }

    /// Returns whether bytes of the request may have left for the upstream.
    pub fn was_written(&self) -> bool {
        self.written.load(Ordering::Acquire)
    }

    /// Notes that the answer is a stream. If it breaks off, only the text that has come is charged.
    pub fn stream(&mut self) {
        self.streaming = true;
    }

    /// Notes text that was received.
    pub fn streamed(&mut self, text_bytes: u64) {
        self.streamed = self.streamed.saturating_add(text_bytes);
        self.had_text = text_bytes > 0;
        self.is_usage_final &= !self.had_text;
    }

    /// Notes the usage that the answer reports.
    pub fn told(&mut self, report: Report) {
        match report {
            Report::None => {}
            Report::Told(tally) => (self.tally, self.is_usage_final) = (self.tally.then(tally), !self.had_text),
            // If one report cannot be true, the earlier ones are not believed either.
            Report::Lie => (self.tally, self.lied) = (Tally::default(), true),
        }
    }

    /// Returns whether the answer has reported its usage, so that its text need not be counted.
    pub fn is_told(&self) -> bool {
        self.tally.usage().is_some()
    }

    /// Returns whether it is settled. Later reports change nothing.
    pub fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Charges an answer that has ended: the usage that it reported, or else as [`Metering::unreported`](crate::layer::Metering::unreported) says.
    pub fn settle(&mut self) {
        if let Some(usage) = self.tally.usage() {
            return self.settle_usage(usage);
        }
        self.unreported(if self.lied { "lie" } else { "silent" });
        match self.meter.terms().unreported {
            Unreported::Counted => self.settle_counted(),
            // The reservation may be less than the text that came, because it may have been an expectation.
            Unreported::Reserved => self.keep_what_came(),
        }
    }

    /// Charges an answer that cannot be read: everything that was reserved.
    pub fn settle_unreadable(&mut self) {
        self.unreported("encoded");
        self.keep();
    }

    fn settle_usage(&mut self, usage: Usage) {
        if !self.ends() {
            return;
        }
        // What a caller's limits reserve is the same estimate once more.
        if self.permit.is_some() && self.meter.counts() == Counting::default() {
            self.observer.estimated(self.reserved.amount(Unit::Tokens), usage.total);
        }
        let free = self.meter.terms().cached_input.map_or(0, |weight| usage.cached - weight.of(usage.cached));
        if usage.total > 0 {
            let output = (self.most != Some(0)).then(|| usage.completion.div_ceil(self.choices.max(1)));
            let used = Used { bound: self.bound, prompt: usage.prompt - free, output };
            self.meter.learn(used, &self.sizes);
        }
        let claim = Claim::prompt_and_output(usage.prompt - free, usage.completion);
        self.settle_to(claim.with(Unit::Tokens, usage.total - free));
    }

    fn unreported(&self, why: &'static str) {
        if !self.is_settled && self.permit.is_some() {
            self.observer.unreported(why);
        }
    }

    /// Charges an answer that failed or broke off: the usage that it reported, or else the prompt and the text that
    /// came. Callers pay their bound unless the usage is final.
    pub fn settle_failed(&mut self) {
        let usage = self.tally.usage();
        if !usage.is_some_and(|usage| self.is_usage_final && (usage.completion > 0 || !self.streaming)) {
            self.charge_callers_their_bound(usage.map_or(self.counted(), |usage| usage.completion));
        }
        match usage {
            Some(usage) => self.settle_usage(usage),
            None => self.settle_counted(),
        }
    }

    /// Charges the prompt and the text that came.
    fn settle_counted(&mut self) {
        if self.ends() {
            let prompt = self.tally.prompt().unwrap_or(self.reserved.amount(Unit::InputTokens));
            self.settle_to(Claim::prompt_and_output(prompt, self.counted()));
        }
    }

    /// Returns an upper bound of the output that came: its bytes, or the cap.
    fn counted(&self) -> u64 {
        self.streamed.min(if self.is_unheard() { self.most() } else { self.most.unwrap_or(u64::MAX) })
    }

    /// Charges one request and no tokens, because the upstream refused to work on it.
    pub fn settle_rejected(&mut self) {
        if self.ends() {
            self.settle_to(Claim::tokens(0));
        }
    }

    /// Charges the caller one request, although deployments are paid already: the last one has refused what it asks.
    pub fn settle_callers(&mut self) {
        self.callers.drain(..).for_each(|caller| caller.settle(Claim::tokens(0), &*self.observer));
    }

    /// Gives everything back, because no upstream looked at the request.
    pub fn refund(&mut self) {
        if self.ends() {
            self.callers.clear();
            if let Some(permit) = self.permit.take() {
                permit.refund();
            }
        }
    }

    /// Charges a request that got no answer: nothing if nothing was sent, and else the prompt.
    pub fn settle_unanswered(&mut self) {
        if self.was_written() {
            self.settle_failed();
        } else {
            self.refund();
        }
    }

    /// Returns whether the upstream works on without the caller, so that nobody will hear what that uses.
    fn is_unheard(&self) -> bool {
        self.streamed == u64::MAX
    }

    /// Returns the most tokens of the output; without a cap the deployment's default.
    fn most(&self) -> u64 {
        self.most.unwrap_or(self.meter.terms().default_max_tokens.saturating_mul(self.choices))
    }

    /// Leaves everything charged, and more if more text came than was expected.
    fn keep_what_came(&mut self) {
        let tokens = |bytes: u64| (bytes as f64 * TOKENS_PER_BYTE) as u64;
        self.charge_callers_their_bound(tokens(self.counted()));
        self.keep_at_least(tokens(self.streamed).min(self.most()));
    }

    /// Leaves everything charged, and at least the prompt with this output.
    fn keep_at_least(&mut self, output: u64) {
        let least = Claim::prompt_and_output(self.reserved.amount(Unit::InputTokens), output);
        let mut charged = self.meter.counts().plain(self.reserved);
        for unit in [Unit::Tokens, Unit::OutputTokens] {
            charged = charged.with(unit, charged.amount(unit).max(least.amount(unit)));
        }
        if self.ends() {
            self.settle_to(charged);
        }
    }

    /// Leaves everything charged.
    fn keep(&mut self) {
        self.charge_callers_their_bound(0);
        if self.ends() {
            self.permit.take().iter_mut().for_each(Permit::start);
            // Callers that are left got an error, which costs them what it costs the deployment.
            let [prompt, output] = [Unit::InputTokens, Unit::OutputTokens].map(|unit| self.reserved.amount(unit));
            self.settle_to(Claim::prompt_and_output(prompt, output));
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if self.streaming {
            self.settle_failed();
        } else if !self.was_written() {
            self.refund();
        } else if self.failure.is_some() {
            self.keep();
        } else {
            // The caller hung up, which does not stop the upstream: it may generate the whole output.
            self.charge_callers_their_bound(0);
            self.keep_at_least(self.most().min(LONGEST_OUTPUT.saturating_mul(self.choices)));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Quota;
    use crate::layer::Metering;

    fn call(prompt: u64, cap: Option<u64>, choices: u64) -> Call {
        Call { model: "m".into(), prompt, cap, choices, body: Bytes::new(), hide_usage: false }
    }

    #[test]
    fn an_answer_that_does_not_tell_its_use_is_charged_what_came_if_that_is_more() {
        // A window that does not end in the middle of the test.
        let quotas = [Quota::tokens(10_000).per(std::time::Duration::from_secs(100 * 86_400)).at_once()];
        let limiter = crate::Limiter::builder().deployment("d", quotas).build().unwrap();
        let handle = limiter.handle("d").unwrap();
        let meter = Arc::new(Meter::of(&handle, Metering::default()));
        let charged = |call: &Call, came: u64| {
            let permit = handle.probe(meter.claim(call, &Prompts::new(call))).unwrap().into_owned();
            let before = handle.standings()[0].used - permit.claim().amount(Unit::Tokens);
            let mut charge = Charge::new(permit, meter.clone(), Arc::new(()), (call, &Prompts::new(call)));
            charge.start();
            charge.streamed(came);
            charge.settle();
            handle.standings()[0].used - before
        };
        // The bound covers whatever comes; what was expected is 200 tokens behind a prompt of 60.
        assert_eq!(charged(&call(100, Some(300), 1), 10_000), 400);
        assert_eq!(charged(&call(200, Some(4_000), 1), 100), 260);
        assert_eq!(charged(&call(200, Some(4_000), 1), 5_000), 1_560);
    }
}
