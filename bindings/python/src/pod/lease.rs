//! A worker's side of the slots that the owner holds for it.

use std::sync::Arc;
use std::time::Duration;

use super::message::{OWNER_WORKER, Reply, SlotTarget, WorkerRequest};
use super::shared::{Role, Shared};
use crate::process::lock;

/// A slot that the owner holds for this worker. Dropping it releases the slot.
#[derive(Debug)]
pub(crate) struct Lease {
    shared: Arc<Shared>,
    pub(super) id: u64,
}

impl Lease {
    pub(super) fn new(shared: &Arc<Shared>, id: u64, target: SlotTarget) -> Self {
        lock(&shared.leases).insert(id, target);
        Self { shared: shared.clone(), id }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // The lock is held throughout, so that the release cannot overtake a reclaim.
        let mut leases = lock(&self.shared.leases);
        leases.remove(&self.id);
        match self.shared.role() {
            Role::Owner(book) => book.slot_table().release(self.id),
            Role::Guest(link) => link.send(WorkerRequest::ReleaseSlot { id: self.id }),
            // The owner is gone, and its slots with it.
            Role::Disconnected(_) => {}
        }
    }
}

impl Shared {
    /// Acquires a slot through the owner.
    ///
    /// # Errors
    /// The reply to a request that gets no slot.
    pub(super) async fn slot(
        self: &Arc<Self>,
        target: SlotTarget,
        wait: Option<Duration>,
    ) -> Result<Lease, Box<Reply>> {
        match self.request(WorkerRequest::AcquireSlot { target: target.clone(), wait }).await {
            Reply::Slot { id } => Ok(Lease::new(self, id, target)),
            other => Err(other.into()),
        }
    }

    /// Switches to a new owner, and reclaims the slots of this worker's running requests before it makes new requests.
    pub(super) fn switch_owner(&self, role: Role) {
        let leases = lock(&self.leases);
        for (&id, target) in leases.iter() {
            match &role {
                Role::Owner(book) => book.slot_table().reclaim(&book.limiter(), id, target, OWNER_WORKER),
                Role::Guest(link) => link.send(WorkerRequest::ReclaimSlot { id, target: target.clone() }),
                Role::Disconnected(_) => {}
            }
        }
        self.role.send_replace(role);
    }
}
