//! Backlogs: queues that would take the rest of a window from the other classes (docs/decisions/0096).

use super::{ClassShares, SHORT_FOR, number};
use crate::quota::{ClassNo, Timestamp};

impl ClassShares {
    /// Sets the expected usage of each class's requests that are queued here and may wait for a later window.
    pub(crate) fn set_queued(&mut self, queued: &[u64]) {
        for (class, queued) in self.classes.iter_mut().zip(queued) {
            class.queued = *queued;
        }
    }

    pub(crate) fn has_backlog(&self, now: Timestamp) -> bool {
        self.classes.iter().any(|class| now < class.backlog_until)
    }

    /// Returns whether a class other than this one has a backlog.
    pub(crate) fn is_beside_backlog(&self, class: ClassNo, now: Timestamp) -> bool {
        let mut all = self.classes.iter().enumerate();
        all.any(|(index, other)| number(index).index() != class.index() && now < other.backlog_until)
    }

    /// Takes over the backlogs of the previous window, slice or release step.
    pub(crate) fn continue_backlogs(&mut self, previous: &Self) {
        for (class, before) in self.classes.iter_mut().zip(&previous.classes) {
            class.backlog_until = class.backlog_until.max(before.backlog_until);
        }
    }

    /// Takes over the order of service from a bucket's previous slice, in which the classes had `used` this much here.
    /// Otherwise each slice would begin with a tie, and a backlog would take what another class has saved up.
    pub(crate) fn continue_order(&mut self, previous: &Self, used: &[i64]) {
        for (index, (class, before)) in self.classes.iter_mut().zip(&previous.classes).enumerate() {
            let total = before.used_earlier.saturating_add(previous.used(number(index), used));
            // Usage fades over about as many slices as a bucket holds.
            class.used_earlier = total - total.div_ceil(8);
            class.short_at = class.short_at.max(before.short_at);
            class.short_at_peers = class.short_at_peers.max(before.short_at_peers);
        }
    }

    /// Marks the classes that have a queue on any replica, unless all queues fit beside twice the others' demand.
    ///
    /// A mark lasts for a window, because a pool of workers has no queue while it gets quota.
    pub(super) fn detect_backlogs(&mut self, used: &[i64], now: Timestamp) {
        let demands = self.classes.iter().enumerate().map(|(index, class)| {
            // `asked` is the demand in this window, and `term.asked` the peak of recent ones. A queued class's earlier
            // peak can prolong its backlog, but cannot start one.
            let asked = self.asked(number(index), used);
            if !class.has_queue() {
                asked.max(class.term.asked).saturating_mul(2)
            } else if now < class.backlog_until {
                asked.max(class.term.asked)
            } else {
                asked
            }
        });

        if demands.fold(0, u64::saturating_add) > self.amount {
            let until = now.plus(self.release_step.length().max(SHORT_FOR));
            for class in self.classes.iter_mut().filter(|class| class.has_queue()) {
                class.backlog_until = until;
            }
        }
    }

    /// Returns whether an entry holds its class's whole share by weight. A backlog takes all that is not held back, and
    /// demand is too low a measure of what requests reserve.
    pub(super) fn holds_weight(&self, class: ClassNo, used: &[i64], now: Timestamp) -> bool {
        let asks = |class: ClassNo| self.has_demand(class, used);
        // If the class has heavy hitters, only their entry grows. They would otherwise get none of the share.
        let is_holder = if class.is_heavy() {
            asks(class) || asks(ClassNo::from_index(class.index()))
        } else {
            asks(class) && !asks(class.heavy())
        };
        is_holder && self.is_beside_backlog(class, now)
    }
}

impl super::ClassState {
    const fn has_queue(&self) -> bool {
        self.queued > 0 || self.queues_at_peers > 0
    }
}
