//! The admission state of one deployment (limits, classes, token meter and waits).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::layer::backlog::Backlogs;
use crate::layer::dialect::Call;
use crate::layer::estimate::meter::{Meter, Metering};
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::poll_queue::{PollQueue, PollQueues};
use crate::layer::provider::accounting::Counting;
use crate::layer::provider::inferred::Inferred;
use crate::layer::provider::profile::Profile;
use crate::{Claim, Handle, Mode};

/// The settings of a deployment that are not stored in the limiter.
#[derive(Debug)]
pub struct Settings<'a> {
    pub metering: Metering,
    pub counting: Counting,
    /// The result of `name_for_rules`, which determines how images are counted and whether the model may reason.
    pub model: &'a str,
    pub burst_wait: Duration,
    pub profile: &'static Profile,
    /// Replaces `counting`, and the weight of cached tokens, in the deployment's own limits.
    pub inferred: Option<Inferred>,
}

/// One deployment, ready to admit requests.
#[derive(Debug)]
#[non_exhaustive]
pub struct Deployment {
    pub handle: Handle,
    pub meter: Arc<Meter>,
    /// Maximum time that a request waits for quota at this deployment.
    pub burst_wait: Duration,
    pub profile: &'static Profile,
    /// Whether `wait` is not written, so that a request which has queued for its caller's slots keeps that `wait`.
    pub(crate) has_default_wait: bool,
    pub(in crate::layer) backlogs: Backlogs,
    pub(super) poll_queues: PollQueues,
    /// The expected usage of the queued requests that this pod has rejected because it is stopping.
    pub(super) drained: Mutex<Claim>,
}

impl Deployment {
    /// Creates a deployment. After a reload, it inherits the prompt and response statistics of its `previous` version.
    pub fn new(handle: Handle, settings: Settings<'_>, previous: Option<&Self>) -> Self {
        Self::with_cache_refunds(handle, settings, previous, false)
    }

    /// Like [`Deployment::new`]. With `refunds_cached_input`, its input limits count like LiteLLM's `itpm`: they reserve
    /// the whole prompt, and refund the cached tokens that the response reports.
    #[doc(hidden)]
    pub fn with_cache_refunds(
        handle: Handle,
        settings: Settings<'_>,
        previous: Option<&Self>,
        refunds_cached_input: bool,
    ) -> Self {
        let Settings { metering, counting, model, burst_wait, profile, inferred } = settings;
        let meter = Meter::of(&handle, metering)
            .counting(counting)
            .at_provider(profile)
            .inferring(inferred)
            .refunding_cached_input(refunds_cached_input)
            .of_model(model);
        let meter = Arc::new(meter.after(previous.map(|previous| &*previous.meter)));

        Self {
            handle,
            meter,
            burst_wait,
            profile,
            has_default_wait: false,
            backlogs: Backlogs::default(),
            poll_queues: PollQueues::default(),
            drained: Mutex::new(Claim::NOTHING),
        }
    }

    /// Returns for how long the deployment is at least paused, or too full for a request even after this pod's refunds.
    /// It is zero if the request could wait for that long.
    pub fn full_for(&self, call: &Call, prompts: &Prompts) -> Duration {
        let outlook = self.meter.outlook(call, prompts);
        let now = self.handle.now();
        let policy = self.handle.policy();
        let mut standings = self.handle.recent_usage();
        // An observed limit rejects nothing, so only a pause counts.
        if policy.mode == Mode::Observe {
            standings.clear();
        }

        // Find when each quota that is too full will have room.
        let ends = standings.into_iter().filter_map(|standing| {
            let unit = standing.quota.unit();
            let window = standing.quota.grid().window_at(now);
            // `back` is what this pod's requests in flight will probably refund, and `likely` is this request's usage.
            let used = standing.used.saturating_sub(outlook.back.amount(unit));
            let needed = outlook.likely.amount(unit);
            // No wait helps a request above the limit. `vested` is the part of the limit that is released so far.
            let is_full = needed <= standing.limit && used.saturating_add(needed) > standing.vested;
            // Within `edge` of a window's start, a request must also fit into the previous window.
            is_full.then(|| standing.quota.slices().covered_at(window, used, needed, now).plus(policy.edge))
        });

        let end = ends.chain(self.handle.paused_until()).max();
        end.map(|end| end.since(now)).filter(|left| *left > policy.wait).unwrap_or_default()
    }

    /// Returns the queue of one sender's requests for the deployment's budgets. No sender waits behind another.
    pub(super) fn budget_queue(&self, sender: u64) -> PollQueue<'_> {
        self.poll_queues.of(("budget", sender))
    }

    /// Returns the handle through which this caller reserves quota. An unknown class maps to the default class.
    pub fn handle_for(&self, class: Option<&str>, caller: Option<&[u8]>, claim: Claim) -> &Handle {
        let handle = class.and_then(|class| self.handle.get_class(class)).unwrap_or(&self.handle);
        caller.map_or(handle, |caller| handle.for_caller(caller, claim))
    }
}
