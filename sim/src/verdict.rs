//! The application of the judge's rules to one limit, with the counts that a sweep reports.

use quotum::{Quota, Timestamp};

use crate::judge::{Fleet, Limit, Shape, Violation};
use crate::oracle::Oracle;

impl Shape {
    /// Returns the shape of a configured bucket, with the figures that `quotum check-config` prints.
    pub(crate) fn bucket(quota: Quota) -> Self {
        Self::Bucket {
            length: quota.window().duration().as_micros() as u64,
            saves: quota.largest_claim() as f64 / quota.amount() as f64,
            slice: quota.grid().window_at(Timestamp::ZERO).length().as_micros() as u64,
        }
    }
}

impl Oracle {
    /// Counts a limit's requests, and returns its earliest violation.
    pub(crate) fn judge(&mut self, fleet: &Fleet, limit: &Limit) -> Option<Violation> {
        let mut violations = Vec::from_iter(fleet.check_usage(limit).err());

        for request in &limit.requests {
            self.figures.admitted += u64::from(request.used.is_some());
            self.figures.judged_admissions += u64::from(request.used > Some(0));
            self.figures.rejected += u64::from(request.used.is_none());
            if request.used.is_some() || !request.is_repeat {
                continue;
            }

            self.figures.final_rejections += 1;
            if let Some(part) = fleet.promised_part(limit, request) {
                self.figures.judged_rejections += 1;
                violations.extend(fleet.check_rejection(limit, request, part).err());
            }
        }
        violations.into_iter().min_by_key(|violation| violation.at)
    }
}
