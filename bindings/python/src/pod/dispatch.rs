//! Delivery of a worker's request to the owner, and its handling there.

use std::sync::Arc;
use std::time::Duration;

use quotum::Slot;
use quotum::layer::admission::choose::{BURST_WAIT, STEP_WAIT};
use quotum::pod::terms::Terms;
use quotum::telemetry::DryRun;
use tokio::time::{Instant, timeout, timeout_at};

use super::admin::Owner;
use super::book::Book;
use super::direct;
use super::feedback::{Head, PAUSE_WAIT};
use super::message::{Call, OWNER_WORKER, Refusal, Reply, SlotTarget, WorkerRequest};
use super::shared::{LEFT, OWNER_TIMEOUT, Role, Shared};
use super::slots::ROUND_TRIP;
use crate::draining::unless_draining;
use crate::poison::IgnorePoison;
use crate::process::lock;

/// Timeout for a reply from the worker that runs the limiter, on top of any time spent waiting for peers. It expires
/// only if that process is paused or the machine is out of memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

impl Shared {
    /// Sends a request to the worker that runs the pod's limiter, which may be this one. Waits briefly if no worker
    /// runs it yet.
    pub(super) async fn request(self: &Arc<Self>, ask: WorkerRequest) -> Reply {
        let in_dry_run = self.settings.is_dry_run.then(|| unreserved_grant(&ask)).flatten();
        let reply = unless_draining(self.deliver(ask)).await.unwrap_or_else(|refusal| Reply::Refused(*refusal));

        // No limit rejects a request in a dry run, but the owner may be missing or stopping.
        match reply {
            Reply::Refused(_) => in_dry_run.unwrap_or(reply),
            reply => reply,
        }
    }

    /// Has the owner move the reservations of a late request. It does so before it handles their settlement.
    pub(super) fn move_late(&self, id: u64, paid: Vec<u64>) {
        match self.role() {
            Role::Owner(book) => book.move_late(id, &paid),
            Role::Guest(link) => link.send(WorkerRequest::Late { id, paid }),
            // The worker that ran the limiter is gone, so the reservations stay charged.
            Role::Disconnected(_) => {}
        }
    }

    /// Passes a request to the current owner. If that exits before it replies, the request goes to the next one.
    async fn deliver(self: &Arc<Self>, ask: WorkerRequest) -> Reply {
        let deadline = Instant::now() + OWNER_TIMEOUT;
        let mut roles = self.role.subscribe();
        loop {
            let role = roles.borrow_and_update().clone();
            let why = match role {
                Role::Owner(book) => return self.check_limited(self.handle_request(&book, ask, OWNER_WORKER).await),
                Role::Guest(link) => match timeout(self.reply_timeout(&ask), link.request(ask.clone())).await {
                    Ok(Some(reply)) => return self.check_limited(reply),
                    Ok(None) => "the worker that ran the limiter has exited".into(),
                    Err(_) => {
                        return Reply::Refused(Refusal::owner_unreachable(
                            "the worker that runs the limiter is not responding",
                        ));
                    }
                },
                Role::Disconnected(why) => why,
            };

            // Try again when this worker's role changes, unless it has left the pod for good.
            if *why == *LEFT || !matches!(timeout_at(deadline, roles.changed()).await, Ok(Ok(()))) {
                return Reply::Refused(Refusal::owner_unreachable(&why));
            }
        }
    }

    /// Returns the reply timeout for a request, allowing for a wait at each candidate deployment.
    fn reply_timeout(&self, ask: &WorkerRequest) -> Duration {
        if let WorkerRequest::AcquireSlot { wait, .. } = ask {
            let wait = wait.or_else(|| Some(lock(self.direct.as_ref()?).longest_wait()));
            return REPLY_TIMEOUT.saturating_add(wait.unwrap_or_default().max(ROUND_TRIP));
        }

        if let Some(limits) = &self.direct {
            let in_burst = matches!(ask, WorkerRequest::Direct(Call::Meter(estimate)) if estimate.request.waits);
            let wait = if in_burst { BURST_WAIT + PAUSE_WAIT } else { lock(limits).longest_wait() };
            return REPLY_TIMEOUT.saturating_add(wait);
        }

        let (WorkerRequest::Reserve(request) | WorkerRequest::Room(request) | WorkerRequest::Pay { request, .. }) = ask
        else {
            return REPLY_TIMEOUT;
        };

        let declared = self.declared.lock().ignore_poison();
        let undeclared = request.undeclared_waits.values().flat_map(Terms::read).map(|terms| terms.burst_wait());
        // A caller's refunds are also waited for at deployments without any settings.
        let default = (request.paid.is_some() || matches!(ask, WorkerRequest::Pay { .. })).then_some(BURST_WAIT);
        let waits = declared.iter().map(|one| one.burst_wait).chain(undeclared).chain(default);
        let longest = if request.waits { waits.max().unwrap_or_default() } else { Duration::ZERO };

        // Each candidate may also wait for a transfer from peers, and for their reply about a slot.
        let has_slots = declared.iter().any(|one| one.max_parallel_requests.is_some());
        let step = if has_slots { STEP_WAIT + ROUND_TRIP } else { STEP_WAIT };
        let fetches = step * request.levels.iter().flatten().count() as u32;
        (REPLY_TIMEOUT + fetches).saturating_add(longest)
    }

    /// Turns a "this deployment has no limit" reply (id 0) into an error if this worker has declared limits for the
    /// deployment. The worker that runs the limiter must have rejected those limits, and the request must not pass
    /// unlimited.
    fn check_limited(&self, reply: Reply) -> Reply {
        let Reply::Granted { id: 0, deployment, .. } = &reply else { return reply };
        let declared = self.declared.lock().ignore_poison();
        if !declared.iter().any(|one| one.id == *deployment) {
            return reply;
        }
        Reply::Wrong(format!("the worker that runs this pod's limiter could not take in the limits of {deployment:?}"))
    }

    /// Counts a request that only got its slot because the limit is observed.
    fn count_if_over_limit(&self, slot: &Slot, target: &SlotTarget) {
        let dry_run = self.telemetry.dry_run();
        match target {
            _ if !slot.is_over_limit() => {}
            SlotTarget::Deployment(id) => dry_run.count_deployment(id, DryRun::SLOTS),
            SlotTarget::Caller { each, .. } => dry_run.count_unnamed(each, DryRun::SLOTS, 1),
        }
    }

    /// Handles a worker's request in the owner, the one worker process that runs the pod's limiter.
    pub(super) async fn handle_request(self: &Arc<Self>, book: &Arc<Book>, ask: WorkerRequest, worker: u64) -> Reply {
        let slots = book.slot_table();
        let needs_slot = || match &ask {
            WorkerRequest::Reserve(_) | WorkerRequest::Direct(Call::Meter(_)) => {
                !book.limiter().slot_limits().is_empty()
            }
            other => matches!(other, WorkerRequest::AcquireSlot { .. }),
        };
        // A new owner grants no slot until the workers have had time to reclaim those of their running requests.
        slots.opened(needs_slot).await;

        match ask {
            WorkerRequest::Reserve(request) | WorkerRequest::Room(request) if book.needs_count(&request) => {
                Reply::NeedsCount
            }
            WorkerRequest::Remaining(targets) => direct::remaining(&book.limiter(), targets),
            WorkerRequest::Reserve(request) => book.reserve(request, worker).await,
            WorkerRequest::Pay { request, payers } => book.reserve_for_callers(request, payers, worker).await,
            WorkerRequest::Room(request) => book.with_capacity_for(request).await,
            WorkerRequest::Settle { id, end } => {
                book.settle(id, end);
                Reply::Done
            }
            WorkerRequest::SettleStopped { id, stream } => {
                book.settle_stopped(id, stream);
                Reply::Done
            }
            WorkerRequest::Charge(usage) => {
                book.charge(&usage);
                Reply::Done
            }
            WorkerRequest::Report(report) => {
                report.record(&self.telemetry);
                Reply::Done
            }
            // Only a client from `Limiter.wrap` sends a status. LiteLLM sends none.
            WorkerRequest::Told { id, headers, refusal, status: Some(status) } => {
                book.adapt(id, &Head { status, headers, refusal });
                Reply::Done
            }
            WorkerRequest::Told { id, headers, refusal, status: None } => {
                book.learn_from_headers(id, &headers, refusal.as_deref());
                Reply::Done
            }
            WorkerRequest::Late { id, paid } => {
                book.move_late(id, &paid);
                Reply::Done
            }
            WorkerRequest::Declare(declared) => match book.declare(&declared, worker) {
                Ok(()) => Reply::Done,
                Err(why) => Reply::Wrong(why),
            },
            WorkerRequest::AcquireSlot { target, wait } => {
                match target.acquire(&book.limiter(), &slots.callers, wait).await {
                    Ok(slot) => {
                        self.count_if_over_limit(&slot, &target);
                        Reply::Slot { id: slots.hold(slot, worker) }
                    }
                    Err(reply) => *reply,
                }
            }
            WorkerRequest::ReleaseSlot { id } => {
                slots.release(id);
                Reply::Done
            }
            WorkerRequest::ReclaimSlot { id, target } => {
                slots.reclaim(&book.limiter(), id, &target, worker);
                Reply::Done
            }
            // The listener handles it.
            WorkerRequest::Cancel => Reply::Done,
            WorkerRequest::Metrics => Reply::Text(Owner::new(self, book).metrics()),
            WorkerRequest::Status => Reply::Text(Owner::new(self, book).status()),
            WorkerRequest::Ready => Reply::Ready(book.limiter().status().ready),
            WorkerRequest::Direct(Call::Declare(limits)) => {
                book.declare_direct(limits).map_or_else(Reply::Wrong, |()| Reply::Done)
            }
            WorkerRequest::Direct(Call::Reserve { target, cost, waits }) => {
                book.reserve_cost(target, cost, waits, worker).await
            }
            WorkerRequest::Direct(Call::Meter(estimate)) => book.meter(estimate, worker).await,
            WorkerRequest::Direct(Call::Standings(target)) => direct::standings(&book.limiter(), target),
        }
    }
}

/// Returns the reply that admits a request without reserving anything, if it asks for a reservation.
fn unreserved_grant(ask: &WorkerRequest) -> Option<Reply> {
    Some(match ask {
        WorkerRequest::Reserve(request) => {
            let deployment = request.levels.iter().flatten().next()?.clone();
            Reply::Granted { id: 0, deployment, until: f64::MAX, slot: None }
        }
        WorkerRequest::Room(request) => Reply::Room(request.levels.concat()),
        WorkerRequest::Pay { .. } => Reply::Paid { id: 0 },
        WorkerRequest::AcquireSlot { .. } => Reply::Slot { id: 0 },
        WorkerRequest::Direct(Call::Reserve { .. } | Call::Meter(_)) => {
            Reply::Reserved { id: 0, waited: Duration::ZERO, until: None, slot: None }
        }
        _ => return None,
    })
}
