//! Adapters from LiteLLM's deployments and requests to the library's `Selector`, which picks a deployment with
//! capacity. Also the context stored with each reservation.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use quotum::layer::admission::callers::Payers;
use quotum::layer::admission::deployment::Deployment;
use quotum::layer::admission::selector::{self, Rejection};
use quotum::layer::parts::{Charge, Demand, Prompts};
use quotum::layer::refusal::no_slot;
use quotum::layer::{Call, Observer, Tokenizer};
use quotum::ledger::{Timestamp, WindowKind};
use quotum::{Claim, Handle, Permit};

use super::message::{Refusal, Reply, Request, SlotTarget};

/// A deployment that may serve a request.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub(super) id: &'a str,
    pub(super) deployment: Arc<Deployment>,
}

impl selector::Candidate for Candidate<'_> {
    fn deployment(&self) -> &Deployment {
        &self.deployment
    }
}

/// The data for repeating a caller's reservation, after its request was queued.
#[derive(Debug)]
pub(super) struct Payment {
    pub(super) payers: Payers,
    pub(super) demand: Demand,
    /// Whether one of the request's deployments has `reserve: bound`.
    pub(super) is_strict: bool,
}

/// The deployment and request of a reservation, stored so that it can be settled.
#[derive(Clone, Debug)]
pub(super) struct ReservationContext {
    pub(super) deployment: Arc<Deployment>,
    /// The limiter handle that was reserved from. It is specific to the caller's priority class, if there is one.
    pub(super) handle: Handle,
    call: Call,
    pub(super) prompts: Prompts,
    pub(super) claim: Claim,
    /// A hash of the team or key, if the request has one.
    pub(super) caller: Option<u64>,
}

impl ReservationContext {
    pub(super) fn new(granted: &selector::Granted<'_, Candidate<'_>>, request: &Request) -> Self {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Self {
            deployment: Arc::clone(&granted.candidate.deployment),
            handle: granted.handle.clone(),
            call: request.call(),
            prompts: request.prompts,
            claim: granted.permit.claim(),
            caller: request.caller.as_ref().map(|caller| hasher.hash_one(caller)),
        }
    }

    /// Returns the send deadline, in Unix seconds, for a reservation made at `at`. A request sent by then is charged to
    /// every window in which it can reach the provider. `edge` is the time allowed between reserving and reaching the
    /// provider. For a token bucket, half of it is for sending and half for transit.
    pub(super) fn until(&self, at: Timestamp) -> f64 {
        let handle = &self.deployment.handle;
        let edge = handle.policy().edge;
        let until = handle.quotas().map(|quota| match quota.kind() {
            WindowKind::Bucket { .. } => at.plus(edge / 2),
            _ => quota.grid().window_at(at.plus(edge)).end().minus(edge),
        });
        until.min().unwrap_or(Timestamp::NEVER).unix_ms() as f64 / 1_000.0
    }

    /// Returns the reservation without slow start's surcharge.
    pub(super) fn estimate(&self) -> Claim {
        self.deployment.meter.without_surcharge(self.claim, (&self.call, &self.prompts))
    }

    pub(super) fn charge(&self, permit: Permit<'static>, observer: &Arc<dyn Observer>) -> Charge {
        Charge::new(permit, self.deployment.meter.clone(), observer.clone(), (&self.call, &self.prompts))
    }
}

impl Request {
    /// Returns the model that a rejection names.
    pub(super) fn shown_model(&self) -> &str {
        if self.model.is_empty() { "this model" } else { &self.model }
    }

    pub(super) fn call(&self) -> Call {
        let prompt = self.prompts.by(Tokenizer::Bytes);
        let choices = self.choices.max(1);
        Call { model: String::new(), prompt, cap: self.cap, choices, body: bytes::Bytes::new(), hide_usage: false }
    }

    /// Converts to the selector's request type. `call` is the result of [`Request::call`].
    pub(super) fn for_selector<'a>(&'a self, call: &'a Call) -> selector::Request<'a> {
        let class = self.class.as_deref();
        let caller = self.caller.as_deref().map(str::as_bytes);
        selector::Request { call, prompts: &self.prompts, class, caller, sender: 0, account: 0, gateway_headers: None }
    }
}

/// Returns the reply to a request of LiteLLM that no deployment admits. It has the message of quotum's proxy.
pub(super) fn refusal(request: &Request, rejection: Option<(&Candidate<'_>, Rejection<'_>)>) -> Reply {
    let model = request.shown_model();
    let message = match &rejection {
        Some((candidate, Rejection::Denied(_, claim, denied))) => {
            Some(candidate.deployment.rejection_message(denied, model, *claim))
        }
        Some((candidate, Rejection::NoSlot(_, denied))) => {
            Some(no_slot(denied, model, candidate.id, denied.retry_after()).message().to_owned())
        }
        _ => None,
    };

    match (plain_refusal(rejection), message) {
        (Reply::Refused(refusal), Some(message)) => Reply::Refused(Refusal { message, ..refusal }),
        (reply, _) => reply,
    }
}

/// Returns the reply to a request that no deployment admits, with the message of a Python `Limiter`.
pub(super) fn plain_refusal(rejection: Option<(&Candidate<'_>, Rejection<'_>)>) -> Reply {
    match rejection {
        Some((candidate, Rejection::Denied(_, _, denied))) => Reply::Refused(Refusal::of(candidate.id, &denied)),
        Some((candidate, Rejection::NoSlot(_, denied))) => {
            Reply::Refused(Refusal::of_slot(&SlotTarget::Deployment(candidate.id.to_owned()), &denied))
        }
        // Deployments are never skipped as unavailable here, so the only other case is an empty list of them.
        _ => Reply::Wrong("the request names no deployment".to_owned()),
    }
}
