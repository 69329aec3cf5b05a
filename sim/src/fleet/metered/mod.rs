//! Clients whose requests take the proxy's admission path: the token meter, the selector and the settlement.
//!
//! Invariant: the safety oracle records every reservation, and served traffic is counted as the provider counts it.

mod retry_after;
mod steps;

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;

use quotum::layer::admission::choose::BURST_WAIT;
use quotum::layer::admission::deployment::{Deployment, Settings};
use quotum::layer::admission::selector::{self, Candidate, Rejection, Selector};
use quotum::layer::parts::refusal::{self, Refusal};
use quotum::layer::parts::{Charge, Prompts};
use quotum::layer::{Call, Metering};
use quotum::{Handle, Permit};

use crate::rng::Rng;
use crate::traffic::{Clients, Tokens, Traffic};

/// An action of the clients.
#[derive(Debug)]
pub(super) enum Step {
    /// A new request is sent.
    Arrive,
    Retry(Job),
    /// The response to the request with this ticket ends.
    End(u64),
}

/// One request, over all its attempts.
#[derive(Debug)]
pub(super) struct Job {
    number: u64,
    tokens: Tokens,
    retries: u64,
    /// Chooses the pod and the delay of each attempt.
    rng: Rng,
    attempt: Attempt,
}

/// The attempts of a single client, relative to the `retry-after` of its first.
#[derive(Clone, Copy, Debug)]
enum Attempt {
    First,
    Early,
    InTime,
    /// The retry of a parallel request, which was rejected when this many had been admitted.
    After(u64),
}

/// The tokens that the provider counted in the measured windows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Served {
    pub(crate) total: u64,
    pub(crate) largest_request: u64,
}

type Admission = Pin<Box<dyn Future<Output = Result<Permit<'static>, Refusal>>>>;

/// The clients' state, and each pod's meter.
#[derive(Default)]
pub(super) struct MeteredClients {
    backends: BTreeMap<usize, Rc<Backend>>,
    waiting: BTreeMap<u64, (Job, Admission)>,
    /// The replica, the tokens and the charge of each request in flight.
    in_flight: BTreeMap<u64, (usize, Tokens, Charge)>,
    jobs: u64,
    admitted: u64,
    /// When each replica last admitted a request.
    started: BTreeMap<usize, crate::Micros>,
    /// When each replica last settled a request.
    settled: BTreeMap<usize, crate::Micros>,
    canary: Option<crate::canary::Canary>,
    pub(super) served: Served,
}

impl MeteredClients {
    pub(super) fn new(canary: Option<crate::canary::Canary>) -> Self {
        Self { canary, ..Self::default() }
    }
}

impl fmt::Debug for MeteredClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MeteredClients").field("served", &self.served).finish_non_exhaustive()
    }
}

struct Backend(Deployment);

impl Candidate for Backend {
    fn deployment(&self) -> &Deployment {
        &self.0
    }
}

impl Backend {
    fn new(handle: &Handle, traffic: &Traffic) -> Self {
        let (profile, Traffic { reserve, tokenizer, .. }) = (traffic.profile(), *traffic);
        let settings = Settings {
            metering: Metering { reserve, tokenizer, cached_input: profile.cached_input, ..Metering::default() },
            counting: profile.counting,
            model: "",
            inferred: None,
            // Parallel clients have a configured `wait`, which also applies in a burst.
            burst_wait: if matches!(traffic.clients, Clients::Parallel { .. }) {
                handle.policy().wait
            } else {
                BURST_WAIT
            },
            profile,
        };
        Self(Deployment::new(handle.clone(), settings, None))
    }

    async fn admit(
        self: Rc<Self>,
        parsed: (Call, Prompts),
        class: Option<&str>,
        caller: Option<&[u8]>,
    ) -> Result<Permit<'static>, Refusal> {
        let (call, prompts) = &parsed;
        let request = selector::Request { call, prompts, class, caller, sender: 0, account: 0, gateway_headers: None };
        let mut selector = Selector::new([[&*self]].into_iter(), request, None).sole_option(true);
        match (selector.next().await, selector.rejection()) {
            (Some(granted), _) => Ok(granted.permit),
            (_, Some((_, Rejection::Denied(_, claim, denied)))) => Err(refusal::denied(&denied, "model", "sim", claim)),
            _ => unreachable!("only the deployment's limits can reject a request"),
        }
    }
}
