//! What this replica has ever dealt itself of a limit, by time.
//!
//! Before a share of a slice or an instalment is taken, [`Dealt`] is asked whether that time is free. So a share
//! of an interval is taken once, even if the limit gets other windows or a window is forgotten and opened again.

use crate::quota::{Shape, Timestamp, Window};

/// Every share that this replica has taken of one limit and that can still be spent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dealt(Vec<Span>);

/// Slices without a gap, dealt in the windows of one shape.
#[derive(Clone, Copy, Debug)]
struct Span {
    shape: Shape,
    /// Whether this replica checks its own requests against it.
    own: bool,
    from: Timestamp,
    until: Timestamp,
}

impl Dealt {
    /// Says whether a share of this slice would not come on top of one that was taken for the same time. Shares of
    /// quotas that requests are checked against together, as a minute and a day, do not add up.
    pub(in crate::ledger) fn is_free(&self, shape: Shape, own: bool, slice: Window) -> bool {
        let overlaps =
            |span: &&Span| span.shape.unit() == shape.unit() && span.from < slice.end() && slice.start() < span.until;
        self.0.iter().filter(overlaps).all(|span| span.shape != shape && own && span.own)
    }

    /// Notes that the share of a slice, or of an instalment, was taken.
    pub(in crate::ledger) fn note(&mut self, shape: Shape, own: bool, slice: Window, now: Timestamp) {
        if let Some(span) = self.0.iter_mut().find(|span| span.shape == shape && span.until == slice.start()) {
            (span.own, span.until) = (own, slice.end());
            return;
        }
        self.0.retain(|span| span.shape.lives_until(span.until) > now);
        self.0.push(Span { shape, own, from: slice.start(), until: slice.end() });
    }

    /// Notes whether requests here are checked against these windows from now on.
    pub(in crate::ledger) fn set_own(&mut self, shape: Shape, own: bool) {
        self.0.iter_mut().filter(|span| span.shape == shape).for_each(|span| span.own = own);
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
    fn a_share_of_a_time_is_taken_once_whatever_the_windows_are() {
        let (minute, short) = (Quota::tokens(9).per_minute(), Quota::tokens(9).per(Duration::from_secs(20)));
        let mut dealt = Dealt::default();
        let now = Timestamp::from_unix_ms(60_000);
        assert!(dealt.is_free(shape(minute), true, slice(minute, 60)));
        dealt.note(shape(minute), true, slice(minute, 60), now);
        let again = Quota::tokens(7).per_minute();
        assert!(!dealt.is_free(shape(again), true, slice(again, 60)), "another amount is the same time");
        assert!(!dealt.is_free(shape(short), false, slice(short, 80)), "held for others, it would come on top");
        assert!(dealt.is_free(shape(short), true, slice(short, 80)), "checked together, each counts all");
        assert!(dealt.is_free(shape(short), false, slice(short, 120)));
        assert!(dealt.is_free(shape(Quota::requests(9).per_minute()), false, slice(minute, 60)), "another unit");
        dealt.set_own(shape(minute), false);
        assert!(!dealt.is_free(shape(short), true, slice(short, 80)), "its rights are with others now");
    }

    #[test]
    fn what_can_no_longer_be_spent_is_forgotten() {
        let minute = Quota::tokens(9).per_minute();
        let mut dealt = Dealt::default();
        for window in (0..1_000).map(|number| slice(minute, number * 120)) {
            dealt.note(shape(minute), true, window, window.start());
        }
        assert_eq!(dealt.0.len(), 1, "every second window is a gap");
    }
}
