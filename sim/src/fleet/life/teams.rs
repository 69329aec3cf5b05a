//! Teams whose requests take the proxy's admission path, with its default `wait`.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quotum::layer::admission::callers::{CallerAdmission, Payers};
use quotum::layer::admission::choose::BURST_WAIT;
use quotum::layer::admission::deployment::{Deployment, Settings};
use quotum::layer::admission::wait_time::MaxWaits;
use quotum::layer::parts::{CallerEstimates, CallerLabels, Charge, Demand, Overruns, Payer, Profile, Prompts};
use quotum::layer::{Call, Metering, Usage};
use quotum::{Callers, Claim, Limiter, Policy, Quota};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::fleet::DEPLOYMENT;
use crate::fleet::clock::SharedClock;
use crate::scenario::Plan;

const WAIT: Duration = Duration::from_secs(5);

pub(super) struct Teams {
    limit: Callers,
    estimates: Arc<CallerEstimates>,
    /// It is outside the fleet and never rejects, so that only the team's limit decides.
    deployment: Deployment,
    /// It runs no tasks, and only holds the admission's timers.
    timers: Runtime,
    start: Instant,
}

impl Teams {
    pub(super) fn new(limiter: &Limiter, plan: &Plan, quota: Quota) -> Self {
        let clock = SharedClock::starting_at(EPOCH_MS + plan.window() / 2_000, false);
        let alone = Limiter::builder().deployment_with(DEPLOYMENT, [quota], Policy { wait: WAIT, ..Policy::default() });
        let handle = alone.clock(clock).build().expect("a valid limit").handle(DEPLOYMENT).expect("it was just added");
        let profile = Profile::none();
        let settings = Settings {
            metering: Metering::default(),
            counting: profile.counting,
            model: "",
            burst_wait: BURST_WAIT,
            profile,
            inferred: None,
        };
        let estimates = Arc::<CallerEstimates>::default();
        estimates.set_overruns(if plan.preset.is_some() { Overruns::Repay } else { Overruns::Prevent });
        let timers = Builder::new_current_thread().enable_time().start_paused(true).build().expect("it has no I/O");
        Self {
            limit: limiter.callers("team", [quota]).expect("a valid limit"),
            estimates,
            deployment: Deployment::new(handle, settings, None),
            start: timers.block_on(async { Instant::now() }),
            timers,
        }
    }

    /// Fires the timers that are due at a time of the run.
    pub(super) fn advance_to(&self, at: Micros) {
        let due = self.start + Duration::from_micros(at);
        self.timers.block_on(async { tokio::time::sleep_until(due).await });
    }

    pub(super) async fn admit(self: Rc<Self>, team: u8, tokens: u64) -> Result<Charge, String> {
        let mut charge = pin!(self.charge(team, tokens / 2));
        poll_fn(|cx| {
            let _timers = self.timers.enter();
            charge.as_mut().poll(cx)
        })
        .await
    }

    /// Admits a request whose output is as long as its prompt.
    async fn charge(&self, team: u8, prompt: u64) -> Result<Charge, String> {
        let shown = CallerLabels { each: "team".into(), who: team.to_string().into() };
        let payer = Payer { caller: self.limit.caller([[team]]), estimates: Arc::clone(&self.estimates), shown };
        let payers = Payers { enforced: vec![payer], ..Payers::default() };
        let (model, body) = Default::default();
        let call = Call { model, prompt, cap: Some(prompt), choices: 1, body, hide_usage: false };
        let request = (&call, &Prompts::found([prompt; 3]));
        let Deployment { meter, handle, .. } = &self.deployment;
        let mut admission = CallerAdmission::of(&payers, Demand::new(request, [&**meter]), Vec::new(), &());
        let reserved = admission.reserve(|| MaxWaits::of([&self.deployment])).await;
        reserved.map_err(|rejection| rejection.finish(&()).0.denied.to_string())?;
        let permit = handle.try_acquire(Claim::tokens(0)).expect("it claims nothing").into_owned();
        let mut charge = Charge::new(permit, Arc::clone(meter), Arc::new(()), request);
        admission.start_attempt(&mut charge);
        charge.start();
        charge.told(Usage { prompt, cached: 0, completion: prompt, total: 2 * prompt }.into());
        Ok(charge)
    }
}
