//! The reservation of one request while it is being admitted: its estimate, and slow start's surcharge.
//!
//! Invariant: a surcharge, and `max_tokens` in an input limit, are only reserved, and never charged.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use super::{Meter, Reserve, TOKENS};
use crate::layer::dialect::Call;
use crate::layer::estimate::in_flight::Load;
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::tuning::{BATCH_WAIT, FIRST_OUTPUT_DIVISOR, SMALL_REQUEST_DIVISOR, UNPROVEN_OUTPUT_DIVISOR};
use crate::{Claim, Mode, Permit, Quota, Unit, UsageEstimate};

/// Sizes one request's reservation. Keep it until the request is admitted or rejected.
#[derive(Debug)]
pub(in crate::layer) struct Sizing<'a> {
    meter: &'a Meter,
    call: &'a Call,
    prompts: &'a Prompts,
    /// The index of its priority class.
    class: usize,
    /// The requests that were waiting when this one arrived.
    ahead: u64,
    /// Its number in slow start's queue, once it has not fitted at once.
    ticket: OnceLock<u64>,
}

impl<'a> Sizing<'a> {
    /// Counts the request as waiting in slow start, until the result is dropped.
    pub(in crate::layer) fn new(meter: &'a Meter, call: &'a Call, prompts: &'a Prompts, class: usize) -> Self {
        let ahead = meter.slow_start.waiting.fetch_add(call.choices, Ordering::Relaxed);
        Self { meter, call, prompts, class, ahead, ticket: OnceLock::new() }
    }

    /// Returns what the request must reserve, given its estimate.
    pub(in crate::layer) fn claim(&self, estimate: Claim) -> Claim {
        // A pod's only request must not depend on a surcharge. It gets one through `preferred_claim`, if there is room.
        let others = self.others();
        let claim = if others == 0 { estimate } else { self.surcharged(estimate, others).unwrap_or(estimate) };
        self.with_hold(claim)
    }

    /// Adds the `max_tokens` that some providers hold in their input limits.
    fn with_hold(&self, claim: Claim) -> Claim {
        if self.prompts.are_only_counted() {
            return claim;
        }
        let max_output = self.call.cap.map(|cap| cap.saturating_mul(self.call.choices));
        self.meter.with_input_hold(claim, max_output)
    }

    /// Returns the larger claim that a pod's only request reserves if the pod has that much. It must not depend on it,
    /// because no refund would make room: the end of a limit, or a share smaller than the surcharge, would stay unused.
    pub(in crate::layer) fn preferred_claim(&self, estimate: Claim) -> Option<Claim> {
        if self.others() == 0 { self.surcharged(estimate, 0).map(|claim| self.with_hold(claim)) } else { None }
    }

    /// Returns the number of requests that are in flight, or may be admitted before this one in its class.
    fn others(&self) -> u64 {
        // The count includes this request's own choices.
        let waiting = self.meter.slow_start.waiting.load(Ordering::Relaxed).wrapping_sub(self.call.choices);
        let behind = if waiting == 0 { 0 } else { self.meter.slow_start.not_ahead_of(self.class, self.ticket.get()) };
        // Requests that have arrived since may not be in a queue yet, so `ahead` caps the count to leave them out.
        self.meter.flight.sum().choices.saturating_add(waiting.saturating_sub(behind).min(self.ahead))
    }

    /// Returns an estimate with its surcharge, if it gets one beside this many `others`.
    fn surcharged(&self, estimate: Claim, others: u64) -> Option<Claim> {
        if !self.meter.has_slow_start() || self.prompts.are_only_counted() || self.is_proven(others) {
            return None;
        }

        // A provider that counts on arrival refunds nothing, so its total tokens get no surcharge, except for files.
        let raised = estimate.zip_with(self.unproven(), u64::max);
        let claim = self.meter.keep_final_unless_files(self.prompts, estimate, raised);

        // A surcharge counts only if it changes the amount in a unit that has a quota.
        let is_unchanged = |_, quota: Quota| u64::from(claim.amount(quota.unit()) == estimate.amount(quota.unit()));
        let is_changed = self.meter.min_of_quotas(&TOKENS, is_unchanged) == Some(0);
        is_changed.then_some(claim)
    }

    /// Refunds the surcharge of a request that has become proven while it was queued. The responses that made room for
    /// it are usually the ones that prove it.
    pub(in crate::layer) fn admitted(&self, permit: &mut Permit<'_>) {
        // A batch arrives before its first response, so no later arrival would establish the history.
        if permit.waited() > BATCH_WAIT {
            self.meter.history.record_arrival();
        }

        let has_waited = !permit.waited().is_zero();
        if has_waited && self.meter.has_slow_start() && self.is_proven(self.meter.flight.sum().choices) {
            let reserved = permit.claim();
            let lowered = reserved.zip_with(self.with_hold(self.queued_estimate()), u64::min);
            permit.resize(self.meter.keep_final_unless_files(self.prompts, reserved, lowered));
        }
    }

    /// Returns the estimate of a queued request, which allows for the longer responses that are still in flight.
    fn queued_estimate(&self) -> Claim {
        let Self { meter, call, prompts, .. } = *self;
        let long_output = meter.history.long_output_behind(meter.flight.sum().choices, meter.assumed_max_tokens());
        meter.claim_by(call, prompts, long_output)
    }

    /// Returns the latest usage estimate of a request that does not fit now. The first call adds the request to slow
    /// start's queue.
    pub(in crate::layer) fn outlook(&self) -> UsageEstimate {
        let Self { meter, call, .. } = *self;
        self.ticket.get_or_init(|| meter.slow_start.enqueue(self.class));

        let mean = meter.history.mean();
        let in_flight = meter.flight.sum();
        let claim = self.claim(self.queued_estimate());

        // The usage that some reservations will probably be settled at, by the mean of recent responses.
        let likely = |load: Load| {
            let prompt = (load.bound as f64 * mean.density) as u64;
            let cached = (load.bound as f64 * mean.cached_density) as u64;
            let used = Claim::prompt_and_output(prompt, mean.output.saturating_mul(load.choices));
            let settled = meter.counting.settled(load.without_files(), meter.after_cache_refund(used, cached));
            // Requests are not refunded, so their amount stays as it was reserved.
            settled.with(Unit::Requests, u64::MAX).zip_with(load.reserved, u64::min)
        };

        UsageEstimate {
            claim,
            likely: likely(meter.load(claim, call, self.prompts)),
            back: in_flight.reserved.zip_with(likely(in_flight), u64::saturating_sub),
        }
    }

    /// Returns whether enough responses have ended recently for the request to need no surcharge beside these `others`.
    fn is_proven(&self, others: u64) -> bool {
        self.meter.slow_start.proves(others, self.meter.now())
    }

    /// Returns what an unproven request reserves at least: its upper bound, but at most 5% of the limit for the prompt
    /// and 2% for each choice, or 5% with the weight of output tokens. Outputs do not shrink with the limit, so with
    /// `max_tokens` a choice may always reserve `default_max_tokens`, up to 10% of the limit. It never makes
    /// a request too large.
    fn unproven(&self) -> Claim {
        let Self { meter, call, prompts, .. } = *self;
        let for_input = meter.capacity(&[Unit::Tokens, Unit::InputTokens]);
        let for_output = meter.capacity(&[Unit::Tokens, Unit::OutputTokens]);

        let prompt = meter.prompt(prompts);
        let parts = meter.parts(prompts);
        let history = meter.history.parts();
        // The cap of 5% never takes the prompt below its expected tokens, or below those of its new files.
        let files = history.of_new_files(parts).min(history.most_for_files(for_input));
        let bound = prompt.bound.max(prompt.floor);
        let prompt = bound.min(prompt.expected.max(files).max(for_input / SMALL_REQUEST_DIVISOR)).min(for_input);

        // `default_max_tokens` is no bound, so a request without `max_tokens` is allowed twice as much.
        // `weighted` is the number of output tokens that fit into the limit on total tokens, given their weight.
        let max_tokens = call.cap.unwrap_or(meter.metering.default_max_tokens.saturating_mul(2));
        let weighted = meter.capacity(&[Unit::Tokens]) / meter.counting.output;
        let floor = meter.metering.default_max_tokens.min(weighted.min(for_output) / UNPROVEN_OUTPUT_DIVISOR);
        let cap = (for_output / FIRST_OUTPUT_DIVISOR)
            .min(weighted / SMALL_REQUEST_DIVISOR)
            .max(call.cap.map_or(0, |_| floor));
        let output = max_tokens.min(cap).saturating_mul(call.choices);

        meter.counting.claim(prompt, meter.fitting(prompt, output))
    }
}

impl Drop for Sizing<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.get() {
            self.meter.slow_start.dequeue(self.class, *ticket);
        }
        self.meter.slow_start.waiting.fetch_sub(self.call.choices, Ordering::Relaxed);
    }
}

impl Meter {
    /// Returns the claim that is reserved for a request that arrives now.
    pub fn claim(&self, call: &Call, prompts: &Prompts) -> Claim {
        Sizing::new(self, call, prompts, 0).claim(self.estimate(call, prompts))
    }

    /// Returns the usage estimate for a request that does not fit now, for
    /// [`Acquire::wait_in_burst`](crate::Acquire::wait_in_burst).
    pub fn outlook(&self, call: &Call, prompts: &Prompts) -> UsageEstimate {
        Sizing::new(self, call, prompts, 0).outlook()
    }

    /// Returns the mean output of one choice, unless no response has ended yet.
    pub(in crate::layer) fn mean_output(&self) -> Option<u64> {
        self.history.known_mean_output()
    }

    /// Returns what the provider holds in an input limit beside the prompt, until the response ends.
    pub(in crate::layer) fn input_hold(&self, max_output: Option<u64>) -> u64 {
        let Some(max_output) = max_output else { return 0 };
        if self.holds_input && self.limits(&[Unit::InputTokens]) { max_output } else { 0 }
    }

    /// Adds [`Self::input_hold`] to a claim. It never makes a request too large.
    pub(in crate::layer) fn with_input_hold(&self, claim: Claim, max_output: Option<u64>) -> Claim {
        let held = self.input_hold(max_output);
        if held == 0 {
            return claim;
        }

        let prompt = claim.amount(Unit::InputTokens);
        // The hold is clamped to the limit, but a prompt that exceeds the limit by itself is not lowered.
        claim.with(Unit::InputTokens, prompt.saturating_add(held).min(self.capacity(&[Unit::InputTokens])).max(prompt))
    }

    /// Returns an admitted request's reservation without its surcharge and its hold in an input limit.
    pub fn without_surcharge(&self, reserved: Claim, (call, prompts): (&Call, &Prompts)) -> Claim {
        if !self.has_slow_start() && self.input_hold(call.cap) == 0 {
            return reserved;
        }

        // The surcharge is not stored, so it is taken to be all that exceeds the present estimate.
        let estimate = self.claim_by(call, prompts, self.history.long_output());
        self.keep_final_unless_files(prompts, reserved, reserved.zip_with(estimate, u64::min))
    }

    /// Returns whether requests can get a surcharge. In `observe` mode they never wait for refunds, so it would show
    /// rejections that an enforced limit does not make.
    fn has_slow_start(&self) -> bool {
        self.metering.reserve == Reserve::Auto
            && self.min_of_quotas(&TOKENS, |mode, _| u64::from(mode != Mode::Observe)) == Some(1)
    }

    /// Returns what a request with this reservation adds to the load in flight.
    pub(in crate::layer) fn load(&self, reserved: Claim, call: &Call, prompts: &Prompts) -> Load {
        let for_files =
            if self.awaits_report_of_files(self.parts(prompts)) { reserved.amount(Unit::Tokens) } else { 0 };
        Load { reserved, bound: prompts.bytes_without_files(), choices: call.choices, for_files }
    }

    /// Like [`Self::keep_final`], but only its report shows what a provider has counted for a file.
    fn keep_final_unless_files(&self, prompts: &Prompts, original: Claim, changed: Claim) -> Claim {
        if self.awaits_report_of_files(self.parts(prompts)) { changed } else { self.keep_final(original, changed) }
    }

    /// Returns `changed`, but with the total tokens of `original` if the provider counts them on arrival.
    pub(in crate::layer) fn keep_final(&self, original: Claim, changed: Claim) -> Claim {
        match self.counting.on_arrival(0, 0) {
            Some(_) => changed.with(Unit::Tokens, original.amount(Unit::Tokens)),
            None => changed,
        }
    }
}
