//! The connection of a Python `Limiter` to the limiter that all worker processes of its pod share
//! (docs/decisions/0050).

use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::{PyOSError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use quotum::Limiter;

use super::feedback::Head;
use super::identity::Membership;
use super::lease::Lease;
use super::message::Estimate;
use super::message::SlotTarget;
use super::message::{Call, End, Limits, Target};
use super::message::{Reply, WorkerRequest};
use super::shared::{Failure, Role, Shared};
use crate::denied::denied;
use crate::process::lock;
use crate::quota::Standing;

/// How long leaving the fleet may take when a limiter is dropped or its `with` block ends.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `join()` waits for some worker to start the pod's limiter. That worker may itself wait 30 s for the DNS
/// name of its peers to resolve.
const JOIN_TIMEOUT: Duration = Duration::from_secs(45);

/// This process's participation in a pod's shared limiter. Dropping it leaves the pod.
#[derive(Debug)]
pub(crate) struct Member {
    shared: Arc<Shared>,
}

impl Member {
    /// Starts a background task that runs the pod's limiter, or connects to the worker that already does.
    pub(crate) fn start(membership: &Membership, limits: Limits) -> PyResult<Arc<Self>> {
        let shared = Shared::new(membership.settings.clone(), membership.identity, Some(limits));
        shared.start(membership.worker.clone())?;
        Ok(Arc::new(Self { shared }))
    }

    /// Waits until this worker runs the pod's limiter or is connected to the worker that does.
    pub(crate) fn joined(&self) -> impl Future<Output = PyResult<()>> + use<> {
        let mut first = self.shared.first.subscribe();
        async move {
            let outcome = tokio::time::timeout(JOIN_TIMEOUT, first.wait_for(Option::is_some)).await;
            match outcome.ok().and_then(Result::ok).and_then(|outcome| outcome.clone()) {
                Some(Ok(())) => Ok(()),
                Some(Err(Failure::Setting(why))) => Err(PyValueError::new_err(why)),
                Some(Err(Failure::System(why))) => Err(PyOSError::new_err(why)),
                None => Err(PyOSError::new_err(
                    "the worker that runs this pod's limiter is not responding. Stop it, and any process that it \
                     forked",
                )),
            }
        }
    }

    /// Returns the pod's limiter and its nonzero id, if it runs in this process and can be called directly.
    pub(crate) fn owned(&self) -> Option<(Limiter, u64)> {
        let Role::Owner(book) = self.shared.role() else { return None };
        // Per-caller reservations are blocked for a while after a worker crash. Only `handle_request` enforces that, so
        // return `None` to route requests through it.
        book.callers_blocked().is_none().then(|| (book.limiter(), book.id()))
    }

    /// Replaces this worker's limits, and sends them to the worker that runs the limiter if that is another one.
    pub(crate) fn declare(&self, limits: Limits) {
        if let Some(known) = &self.shared.direct {
            *lock(known) = limits.clone();
        }
        if let Role::Guest(link) = self.shared.role() {
            link.send(WorkerRequest::Direct(Call::Declare(limits)));
        }
    }

    pub(crate) async fn reserve(self: Arc<Self>, call: Call) -> PyResult<Remote> {
        self.remote(call).await.map(|(remote, _)| remote)
    }

    /// Reserves for a request of a client from `Limiter.wrap`. Also returns its slot, if the deployment has slots.
    pub(crate) async fn meter(self: Arc<Self>, estimate: Estimate) -> PyResult<(Remote, Option<Lease>)> {
        let target = SlotTarget::Deployment(estimate.deployment.clone());
        let (remote, slot) = self.remote(Call::Meter(estimate)).await?;
        let lease = slot.map(|id| Lease::new(&remote.member.shared, id, target));
        Ok((remote, lease))
    }

    /// Reserves through the owner, and also returns the id of the request's slot. Until its `end` is changed, dropping
    /// the reservation refunds it.
    async fn remote(self: Arc<Self>, call: Call) -> PyResult<(Remote, Option<u64>)> {
        match self.shared.request(WorkerRequest::Direct(call)).await {
            Reply::Reserved { id, waited, until, slot } => {
                Ok((Remote { member: self, id, waited, until, end: End::Refund }, slot))
            }
            other => Err(not_reserved(other)),
        }
    }

    pub(crate) async fn slot(&self, target: SlotTarget, wait: Option<Duration>) -> Result<Lease, Box<Reply>> {
        self.shared.slot(target, wait).await
    }

    pub(crate) async fn standings(self: Arc<Self>, target: Target) -> PyResult<Vec<Standing>> {
        match self.shared.request(WorkerRequest::Direct(Call::Standings(target))).await {
            Reply::Standings(standings) => Ok(standings),
            other => Err(unexpected(other)),
        }
    }

    pub(crate) async fn is_ready(self: Arc<Self>) -> bool {
        matches!(self.shared.request(WorkerRequest::Ready).await, Reply::Ready(true))
    }

    /// Starts to leave the pod. The future returns whether the other pods acknowledged that in time.
    pub(crate) fn leave(&self, timeout: Duration) -> impl Future<Output = bool> + use<> {
        self.shared.leave(timeout)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.shared.request_stop(LEAVE_TIMEOUT);
    }
}

/// A reservation made for this worker by the worker that runs the pod's limiter.
#[derive(Debug)]
pub(crate) struct Remote {
    member: Arc<Member>,
    id: u64,
    pub(crate) waited: Duration,
    /// The deadline (Unix seconds) for sending a request of a client from `Limiter.wrap`. Sent later, it could reach
    /// the provider in a window that it was not charged to, so it must be reserved again.
    pub(crate) until: Option<f64>,
    /// How the reservation is closed (settled, refunded or left charged) when this is dropped.
    pub(crate) end: End,
}

impl Remote {
    /// Lets the pod's limiter adapt to the response to this request.
    pub(crate) fn adapt(&self, head: Head) {
        match self.member.shared.role() {
            Role::Owner(book) => book.adapt(self.id, &head),
            Role::Guest(link) => {
                let Head { status, headers, refusal } = head;
                link.send(WorkerRequest::Told { id: self.id, headers, refusal, status: Some(status) });
            }
            Role::Disconnected(_) => {}
        }
    }

    /// Moves the reservation to the current windows, because its request is being sent after the deadline.
    pub(crate) fn move_late(&self) {
        self.member.shared.move_late(self.id, Vec::new());
    }

    /// Closes the reservation with this outcome, which `drop` sends to the worker that runs the limiter.
    pub(crate) fn finish(mut self, end: End) {
        self.end = end;
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        let Self { id, end, .. } = *self;
        match self.member.shared.role() {
            Role::Owner(book) => book.settle(id, end),
            Role::Guest(link) => link.send(WorkerRequest::Settle { id, end }),
            // The worker that ran the limiter is gone, so the reservation stays charged.
            Role::Disconnected(_) => {}
        }
    }
}

/// Returns the exception for a reply that holds no reservation.
pub(crate) fn not_reserved(reply: Reply) -> PyErr {
    match reply {
        Reply::Refused(refusal) => denied(refusal),
        other => unexpected(other),
    }
}

fn unexpected(reply: Reply) -> PyErr {
    PyRuntimeError::new_err(match reply {
        Reply::Wrong(why) => why,
        Reply::Refused(refusal) => refusal.message,
        other => format!("unexpected reply from the worker that runs this pod's limiter: {other:?}"),
    })
}
