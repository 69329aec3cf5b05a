//! Wakers that record which waiting requests have been woken.

use std::sync::{Arc, Mutex, PoisonError};
use std::task::Wake;

/// The ids (tickets) of queued requests whose wakers have fired, in that order.
#[derive(Clone, Debug, Default)]
pub(super) struct Woken(Arc<Mutex<Vec<u64>>>);

impl Woken {
    pub(super) fn take(&self) -> Vec<u64> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn waker(&self, ticket: u64) -> Arc<TicketWaker> {
        Arc::new(TicketWaker { ticket, woken: self.clone() })
    }
}

/// The waker of one queued request. It adds the request's id to the list of those to poll again.
#[derive(Debug)]
pub(super) struct TicketWaker {
    ticket: u64,
    pub(super) woken: Woken,
}

impl Wake for TicketWaker {
    fn wake(self: Arc<Self>) {
        self.woken.0.lock().unwrap_or_else(PoisonError::into_inner).push(self.ticket);
    }
}
