//! Shares that peers reclaimed while this replica was cut off. They exist twice, so this replica does not lend them.

use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::quota::{KeyNo, Timestamp, Window};

impl Deployments {
    /// Computes how much of each open window of a quota comes from reclaimed shares.
    pub(crate) fn mark_reclaimed(&mut self, fleet: &Fleet, key: KeyNo, now: Timestamp) {
        let roster = &fleet.roster;
        if !roster.was_reclaimed() {
            return;
        }

        for account in self.limits.keys[key].open.values_mut().filter(|account| account.window.end() > now) {
            let slices = account.key.quota.slices();
            let window = account.window;
            let steps =
                (0..account.released_steps()).map(|step| (slices.step_period(window, step), slices.step_amount(step)));
            // A bucket's account also holds the shares of its earlier unexpired slices. For other windows this is
            // empty.
            let carried = (window.number() + 1).saturating_sub(slices.lifetime)..window.number();
            let periods = steps.chain(carried.map(|number| (slices.earlier(window, number), slices.amount)));

            // If the share of a period is unknown, assume the whole amount, so that none of it can be lent.
            let share = |(period, amount): (Window, u64)| match roster.place(&account.key, period, now) {
                Some(place) => place.share(amount),
                None if roster.is_too_early(period) => 0,
                None => amount,
            };
            let reclaimed = periods.filter(|(period, _)| roster.is_reclaimed(period.start())).map(share).sum();

            account.allows_takeover = roster.allows_takeover();
            account.mark_reclaimed(reclaimed);
        }
    }
}
