//! Detection of queues that would take the rest of a window from the other classes.

use super::{ClassShares, number};
use crate::quota::ClassNo;

impl ClassShares {
    /// Sets the expected usage of each class's requests that are queued here and may wait for a later window.
    pub(crate) fn set_queued(&mut self, queued: &[u64]) {
        self.classes.iter_mut().zip(queued).for_each(|(class, queued)| class.queued = *queued);
    }

    /// Returns the classes that have a queue on any replica, unless all queues fit beside twice the others' demand.
    pub(super) fn backlogged(&self, used: &[i64]) -> Vec<ClassNo> {
        let mut queues = Vec::new();
        let mut demand = 0_u64;
        for (index, class) in self.classes.iter().enumerate() {
            let asked = self.asked(number(index), used);
            let has_queue = class.queued > 0 || class.queues_at_peers > 0;
            queues.extend(has_queue.then_some(number(index)));
            demand =
                demand.saturating_add(if has_queue { asked } else { asked.max(class.term.asked).saturating_mul(2) });
        }
        if demand > self.amount { queues } else { Vec::new() }
    }
}
