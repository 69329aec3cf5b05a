//! The tasks that wait for a protocol to decide their requests.

use std::collections::BTreeMap;
use std::task::{Poll, Waker};

pub(super) struct Waiters<Id, Decision>(BTreeMap<Id, (Waker, Option<Decision>)>);

impl<Id: Ord, Decision> Waiters<Id, Decision> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(super) fn park(&mut self, id: Id, waker: &Waker) {
        self.0.insert(id, (waker.clone(), None));
    }

    pub(super) fn waker(&self, id: &Id) -> Option<Waker> {
        self.0.get(id).map(|(waker, _)| waker.clone())
    }

    /// Stores a request's decision. Returns the waker to call after releasing the lock.
    pub(super) fn decide(&mut self, id: &Id, decision: Decision) -> Option<Waker> {
        let (waker, stored) = self.0.get_mut(id)?;
        stored.replace(decision).is_none().then(|| waker.clone())
    }

    /// Takes a request's decision, or parks its task again.
    pub(super) fn poll(&mut self, id: Id, waker: &Waker) -> Poll<Decision> {
        let Some(decision) = self.remove(&id) else {
            self.park(id, waker);
            return Poll::Pending;
        };
        Poll::Ready(decision)
    }

    /// Forgets a request, and returns its decision if it has one.
    pub(super) fn remove(&mut self, id: &Id) -> Option<Decision> {
        self.0.remove(id)?.1
    }
}
