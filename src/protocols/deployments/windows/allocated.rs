//! Record of the periods for which this replica has taken a share of a limit.
//!
//! [`AllocatedPeriods`] is checked before a share of any window, or part of one, is taken. So no period is allocated
//! twice, even if the limit's window length changes or a window is closed and reopened.

use crate::quota::{Shape, Timestamp, Window};

/// The periods for which this replica has already taken its share of one limit, so that none is taken twice. A period
/// is kept as long as its quota can be spent.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllocatedPeriods(Vec<Span>);

/// A continuous stretch of time for which this replica has taken its shares of a limit, all under quotas with the same
/// unit, window length and window kind.
#[derive(Clone, Copy, Debug)]
struct Span {
    shape: Shape,
    /// Whether local requests are checked against this quota.
    enforced: bool,
    from: Timestamp,
    until: Timestamp,
}

impl AllocatedPeriods {
    /// Returns whether a share of the period `slice` can be taken without duplicating one already taken for that time.
    /// Quotas that are enforced together, such as a minute and a day, do not duplicate each other, because each request
    /// is charged to both.
    pub(crate) fn is_free(&self, shape: Shape, enforced: bool, slice: Window) -> bool {
        let overlaps =
            |span: &&Span| span.shape.unit() == shape.unit() && span.from < slice.end() && slice.start() < span.until;
        self.0.iter().filter(overlaps).all(|span| span.shape != shape && enforced && span.enforced)
    }

    /// Records that this replica took its share of the period `slice`, which is a window or a part of one.
    pub(crate) fn record(&mut self, shape: Shape, enforced: bool, slice: Window, now: Timestamp) {
        // Extend the span that ends where this period starts, so that consecutive windows need only one entry.
        if let Some(span) = self.0.iter_mut().find(|span| span.shape == shape && span.until == slice.start()) {
            span.enforced = enforced;
            span.until = slice.end();
            return;
        }

        self.0.retain(|span| span.shape.expires_at(span.until) > now);
        self.0.push(Span { shape, enforced, from: slice.start(), until: slice.end() });
    }

    /// Records, on the periods already taken under a quota, whether local requests are checked against it. This affects
    /// only [`Self::is_free`], not admission. `shape` identifies the quota regardless of its amount.
    pub(crate) fn set_enforced(&mut self, shape: Shape, enforced: bool) {
        for span in self.0.iter_mut().filter(|span| span.shape == shape) {
            span.enforced = enforced;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::quota::{Key, LimitId, Quota};

    fn shape(quota: Quota) -> Shape {
        Shape::of(&Key { limit: LimitId::of("a"), quota })
    }

    fn slice(quota: Quota, at_s: u64) -> Window {
        quota.grid().window_at(Timestamp::from_unix_ms(at_s * 1_000))
    }

    #[test]
    fn period_is_allocated_once_across_window_lengths() {
        let (minute, short) = (Quota::tokens(9).per_minute(), Quota::tokens(9).per(Duration::from_secs(20)));
        let mut allocated = AllocatedPeriods::default();
        let now = Timestamp::from_unix_ms(60_000);
        assert!(allocated.is_free(shape(minute), true, slice(minute, 60)));
        allocated.record(shape(minute), true, slice(minute, 60), now);
        let again = Quota::tokens(7).per_minute();
        assert!(!allocated.is_free(shape(again), true, slice(again, 60)), "a different amount covers the same period");
        assert!(
            !allocated.is_free(shape(short), false, slice(short, 80)),
            "a share held for peers would be a duplicate"
        );
        assert!(
            allocated.is_free(shape(short), true, slice(short, 80)),
            "quotas that are enforced together each count all usage"
        );
        assert!(allocated.is_free(shape(short), false, slice(short, 120)));
        assert!(
            allocated.is_free(shape(Quota::requests(9).per_minute()), false, slice(minute, 60)),
            "units are independent"
        );
        allocated.set_enforced(shape(minute), false);
        assert!(!allocated.is_free(shape(short), true, slice(short, 80)), "peers may hold the first quota's rights");
    }

    #[test]
    fn expired_periods_are_dropped() {
        let minute = Quota::tokens(9).per_minute();
        let mut allocated = AllocatedPeriods::default();
        for window in (0..1_000).map(|number| slice(minute, number * 120)) {
            allocated.record(shape(minute), true, window, window.start());
        }
        assert_eq!(allocated.0.len(), 1, "the windows are not adjacent, so only the last span remains");
    }
}
