//! Fleet-wide figures of one caller's account (docs/decisions/0061).
//!
//! The figures are only displayed. They never move rights, so a lost or late report cannot break a limit.

use super::account::{Account, Other, Reports};
use super::report::Usage;
use crate::ledger::{Fleet, Shared};
use crate::quota::Timestamp;

impl Account {
    pub(super) fn reports(&mut self) -> &mut Reports {
        self.reports.get_or_insert_default()
    }

    /// Returns the figures of this replica alone.
    pub(super) fn own_usage(&self, start: Timestamp) -> Usage {
        let left = self.spendable(start);
        // Refunds go into the till too, so it may hold more than it was filled with.
        let used = self.used.saturating_add(self.filled).saturating_sub(left - self.free());
        Usage { used, left, in_flight: self.in_flight }
    }

    /// Returns what replicas had used that handed this caller over to this one.
    pub(super) fn inherited(&self, except: Option<usize>) -> u64 {
        let rows = self.rows(except).filter(|(other, _)| other.is_handed_over);
        rows.fold(0, |sum, (_, usage)| sum.saturating_add(usage.used))
    }

    /// Sums the reports of other replicas. Rights that were sent since a report count as spent until the next one.
    pub(super) fn sum_reports(&self, except: Option<usize>, limit: Shared, fleet: &Fleet) -> Usage {
        let mut sum = Usage::default();
        for (other, usage) in self.rows(except) {
            if fleet.answers(other.id) {
                sum = sum.plus(usage);
            } else if !self.is_reported_by_heir(other, fleet) {
                sum.used = sum.used.saturating_add(usage.used);
            }
        }
        // A holder that has reported nothing still has its share, unless it reported to a replica that has left.
        if !self.others.iter().any(|other| other.is_handed_over) {
            let is_heard = |id| self.others.iter().any(|other| other.id == id && (other.is_heard || other.sends_usage));
            let unused = fleet.other_shares(limit).filter(|(id, contact, _)| !is_heard(*id) && !is_heard(*contact));
            sum.left = unused.fold(sum.left, |sum, (.., share)| sum.saturating_add(share));
        }
        sum
    }

    /// Returns the figures of the whole fleet, as far as this replica knows them. `None` if a replica takes part that
    /// sends no reports.
    pub(super) fn fleet_usage(&self, start: Timestamp, limit: Shared, fleet: &Fleet) -> Option<Usage> {
        if self.others.iter().any(|other| other.is_heard && !other.sends_usage) {
            return None;
        }
        let mut others = self.sum_reports(None, limit, fleet);
        if let Some(received) = self.reports.as_ref().and_then(|reports| reports.received)
            && fleet.usage_home(limit.caller, limit.start) != fleet.me()
        {
            others = Usage { used: received.used.saturating_add(self.inherited(None)).max(others.used), ..received };
        }
        let own = self.own_usage(start);
        let mut all = own.plus(others);
        // Rights may be left here although another replica has used them up beyond its own.
        all.left = all.left.min(self.limit.saturating_sub(all.used));
        Some(all)
    }

    fn rows(&self, except: Option<usize>) -> impl Iterator<Item = (&Other, Usage)> {
        let others = self.others.iter().enumerate().filter(move |(place, _)| Some(*place) != except);
        others.filter_map(|(_, other)| Some((other, other.usage?)))
    }

    /// Returns whether the usage of a replica that has left is part of another report.
    fn is_reported_by_heir(&self, left: &Other, fleet: &Fleet) -> bool {
        let has_reported = |heir| heir == fleet.me() || self.rows(None).any(|(other, _)| other.id == heir);
        !left.is_handed_over && fleet.heir_of(left.id).is_some_and(has_reported)
    }
}
