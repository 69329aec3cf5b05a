//! One request at one deployment.
//!
//! Knows what it reserves there, and the three ways to ask for that. Must not know other deployments, or what becomes of
//! a reservation.

use std::sync::Arc;
use std::time::Duration;

use quotum::layer::parts::{Charge, Meter, Profile, Prompts};
use quotum::layer::{Call, Observer, Tokenizer};
use quotum::ledger::{Timestamp, WindowKind};
use quotum::{Claim, Denied, Handle, Permit};

use super::message::{Declared, Request};

/// A deployment with limits.
#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) declared: Declared,
    pub(super) handle: Handle,
    meter: Arc<Meter>,
    edge: Duration,
    pub(super) burst_wait: Duration,
    pub(super) profile: &'static Profile,
}

/// Where a reservation is made, and for what.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    pub(super) deployment: Arc<Deployment>,
    /// That of the class of who asks.
    pub(super) handle: Handle,
    call: Call,
    prompts: Prompts,
    pub(super) claim: Claim,
}

impl Deployment {
    /// Returns a deployment that knows all that was learned of it `before`.
    ///
    /// # Errors
    /// Says why it cannot be limited as it is declared.
    pub(super) fn new(declared: &Declared, handle: Handle, before: Option<&Self>) -> Result<Self, String> {
        let (policy, profile, burst_wait) = (declared.policy()?, declared.profile()?, declared.burst_wait()?);
        let meter = Meter::new(declared.metering(profile), policy.mode, declared.quotas()?);
        let meter = meter.counting(declared.counting(profile)?);
        let meter = Arc::new(meter.of_model(&declared.model).after(before.map(|before| &*before.meter)));
        Ok(Self { declared: declared.clone(), handle, meter, edge: policy.edge, burst_wait, profile })
    }

    /// Returns until when a request may leave whose reservation was made `at`: as long
    /// as it is charged in every window that it can arrive in within an edge, in Unix time in
    /// seconds. A bucket sets an edge aside, which is halved between this and the arrival.
    pub(super) fn until(&self, at: Timestamp) -> f64 {
        let until = self.handle.quotas().map(|quota| match quota.kind() {
            WindowKind::Bucket { .. } => at.plus(self.edge / 2),
            _ => quota.grid().window_at(at.plus(self.edge)).end().minus(self.edge),
        });
        until.min().unwrap_or(Timestamp::NEVER).unix_ms() as f64 / 1_000.0
    }
}

impl Asked {
    pub(super) fn new(deployment: Arc<Deployment>, request: &Request) -> Self {
        let call = request.call();
        let claim = deployment.meter.claim(&call, &request.prompts);
        let of_class = request.class.as_ref().and_then(|class| deployment.handle.class(class));
        let handle = of_class.as_ref().unwrap_or(&deployment.handle);
        let handle = request.caller.as_ref().map_or(handle, |caller| handle.for_caller(caller, claim)).clone();
        Self { deployment, handle, call, prompts: request.prompts, claim }
    }

    /// Reserves, and waits for nobody.
    pub(super) fn now(&self, claim: Claim) -> Result<Permit<'static>, Denied> {
        self.handle.probe(claim).map(Permit::into_owned)
    }

    /// Reserves, and waits for rights of peers.
    pub(super) async fn soon(&self) -> Result<Permit<'static>, Denied> {
        self.handle.acquire(self.claim).tentative().await.map(Permit::into_owned)
    }

    /// Reserves for a request that no other deployment takes, and waits for answers to end, too. It has `waited` at others.
    pub(super) async fn at_last(&self, waited: Duration) -> Result<Permit<'static>, Denied> {
        let (meter, prompts) = (&self.deployment.meter, self.prompts);
        let outlook = || meter.outlook(&self.call, &prompts);
        let acquire = self.handle.acquire(meter.claim(&self.call, &prompts));
        acquire.in_bursts(self.deployment.burst_wait.saturating_sub(waited), &outlook).await.map(Permit::into_owned)
    }

    pub(super) fn charge(&self, permit: Permit<'static>, observer: &Arc<dyn Observer>) -> Charge {
        Charge::new(permit, self.deployment.meter.clone(), observer.clone(), (&self.call, &self.prompts))
    }
}

impl Request {
    pub(super) fn call(&self) -> Call {
        let (prompt, cap) = (self.prompts.by(Tokenizer::Bytes), self.cap);
        let choices = self.choices.max(1);
        Call { model: String::new(), prompt, cap, choices, body: bytes::Bytes::new(), hide_usage: false }
    }
}
