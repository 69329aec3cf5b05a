//! Bounds on the level of a deployment's bucket, by docs/guarantees-reference.md. Times are in ms.

use std::time::Duration;

use quotum::{Quota, Timestamp};

use super::history::{History, View};
use super::upstream::Attempt;
use crate::provider_bucket::{self, Arrival, Bucket};
use crate::tenants::Limit;

/// The bucket with which the pods enforce a limit.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) capacity: u64,
    /// The time between refills.
    pub(super) slice: u64,
    pub(super) refill: u64,
}

impl Shape {
    pub(super) fn of(limit: Limit) -> Self {
        let quota = Quota::new(limit.unit, limit.amount, Duration::from_millis(limit.window)).expect("a valid limit");
        let quota = provider_bucket::enforced(quota);
        let slice = quota.grid().window_at(Timestamp::from_unix_ms(0)).end().unix_ms();
        Self { capacity: quota.largest_claim(), slice, refill: limit.amount * slice / limit.window }
    }
}

/// Returns the versions of a deployment's limit up to a time.
pub(super) fn limits(history: &History<'_>, deployment: usize, until: u64) -> Vec<Limit> {
    history.setups(None, 0, until).filter_map(|setup| setup.deployments[deployment].tight).collect()
}

/// Returns the percentage of the provider's bucket that was certainly spent once an attempt had arrived.
pub(super) fn spent_percent(history: &History<'_>, last: &Attempt) -> Option<u64> {
    let limit = limits(history, last.deployment, last.at).into_iter().max_by_key(|it| it.amount)?;
    let here = history.attempts.iter().filter(|it| it.deployment == last.deployment && it.at <= last.at);
    let arrivals = Vec::from_iter(here.filter(|it| it.status == 200).map(|it| {
        let (request, reply) = (&history.script.requests[it.request], &history.replies[it.request]);
        Arrival {
            pod: request.pod,
            reserved: request.at,
            at: it.at,
            reported: (reply.is_served() && history.attempts_of[it.request].len() == 1).then_some(reply.ended),
            input: it.input,
            output: it.output,
            max_tokens: request.max_tokens,
        }
    }));
    let provider = history.setup.deployments[last.deployment].provider;
    let lack = provider_bucket::covered_lack(Bucket::new(limit.amount, limit.window), provider, limit.unit, &arrivals);
    Some((100 * lack).div_ceil(limit.amount))
}

/// Returns an upper bound on what the pods' bucket lacks because of `requests`.
///
/// Each pod spends its own oldest tokens, which can be the fleet's newest. So a charge counts fully for a window after
/// its response has ended, and only older charges are offset by refills.
pub(super) fn max_lack(history: &History<'_>, deployment: usize, requests: &[usize], view: View) -> u64 {
    let limits = limits(history, deployment, view.to);
    let shapes = Vec::from_iter(limits.iter().copied().map(Shape::of));
    let smallest = shapes.iter().map(|it| it.capacity).min().unwrap_or(0);
    let largest = shapes.iter().map(|it| it.capacity).max().unwrap_or(0);
    let window = limits[0].window;
    let lack = |older: u64| {
        let recent = requests.iter().filter(|id| history.replies[**id].ended + (older + 1) * window >= view.from);
        let charged: u64 = recent.map(|id| history.charge(*id, View { since: 0, ..view }, Some(deployment))).sum();
        charged.saturating_sub(older * smallest)
    };
    // A raised amount adds only refills, and a bucket with other slices starts empty.
    let kept = if shapes.iter().all(|it| it.slice == shapes[0].slice) { smallest } else { 0 };
    (0..=view.from / window).map(lack).max().unwrap_or(0) + largest - kept
}
