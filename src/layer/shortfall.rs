//! Explanation and retry time for a 429 whose cause is not evident from Limit, Used and Requested.
//!
//! Where `Used` includes reservations in flight, a caller retries after 1 s. A deployment's request retries after the
//! usual response time if the expected refunds cover it. Quota that is unreachable gives 1 to 5 s, and the next window
//! after 5 s of silence. Quota that is in transit or held back gives the next window. A debt lasts until it is repaid.

use std::time::Duration;

use crate::quota::MAX_OBEYED_DELAY;
use crate::{Denied, Obstacle, Standing};

/// Retry delay after a rejection by a pod that is joining or leaving. The retry may reach another pod.
pub(super) const RETRY_ELSEWHERE: Duration = Duration::from_secs(1);

/// Retry delay while quota is reserved for other classes. Long windows use 10% of their length instead.
const RETRY_AFTER_LENDING: Duration = Duration::from_secs(1);

/// The kind of limit that rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// A deployment's limit. Requests in flight on this pod may still refund up to `refundable`.
    Deployment {
        refundable: u64,
    },
    Caller,
}

/// Returns when the client should try again. `None` means never.
pub(super) fn retry_after(denied: &Denied, requested: u64, scope: Scope) -> Option<Duration> {
    let latest = match denied {
        Denied::Unreachable { why: Obstacle::NotJoined, .. } => RETRY_ELSEWHERE,
        Denied::Unreachable { why: Obstacle::Leaving, .. } if scope == Scope::Caller => RETRY_ELSEWHERE,
        // The selector has set the time of the request's turn.
        Denied::Unreachable { why: Obstacle::Leaving, .. } => MAX_OBEYED_DELAY,
        // Other classes lend out their unused quota as the window passes.
        _ if scope != Scope::Caller && is_held_for_classes(denied.standing(), requested) => {
            RETRY_AFTER_LENDING.max(denied.standing().quota.window().duration() / 10)
        }
        _ => Duration::MAX,
    };

    let refunded = if refunds_can_make_room(denied, requested, scope) { MAX_OBEYED_DELAY } else { Duration::MAX };
    Some(denied.retry_after()?.min(latest).min(refunded))
}

/// Returns how much of the unused quota is reserved for other classes.
fn for_classes(standing: &Standing) -> u64 {
    let available = standing.spendable.saturating_add(standing.margin_reachable);
    standing.remaining().saturating_sub(available).saturating_sub(standing.margin_unreachable)
}

/// Returns whether the request would fit if other classes lent out their reserved quota.
fn is_held_for_classes(standing: &Standing, requested: u64) -> bool {
    for_classes(standing) > 0 && standing.remaining().saturating_sub(standing.margin_unreachable) >= requested.max(1)
}

fn refunds_can_make_room(denied: &Denied, requested: u64, scope: Scope) -> bool {
    let standing = denied.standing();
    match scope {
        Scope::Deployment { refundable } => {
            refundable > 0 && standing.used.saturating_sub(refundable).saturating_add(requested) <= standing.vested
        }
        // A per-caller limit returns a retry time before the end of its window only if refunds can help.
        Scope::Caller => denied.retry_after().is_some_and(|after| after < standing.resets_in),
    }
}

/// Returns the explanation that follows the numbers in a 429. It is empty if `Used + Requested > Limit` is the whole
/// reason.
pub(super) fn explain(denied: &Denied, requested: u64, scope: Scope) -> String {
    let standing = denied.standing();
    if let Denied::Unreachable { why, .. } = denied {
        return format!("; the remaining quota is currently unavailable ({why})");
    }

    // Once the unreachable quota is back, a caller's request may be admitted even with a reduced reservation.
    let is_missing_some =
        scope == Scope::Caller && standing.margin_unreachable > 0 && denied.retry_after() < Some(standing.resets_in);
    if is_missing_some || standing.vested.saturating_sub(standing.used) >= requested.max(1) {
        return unavailable(standing, requested, scope);
    }

    if refunds_can_make_room(denied, requested, scope) {
        return standing.vesting()
            + "; Used includes reservations of requests in flight, whose unused part is refunded";
    }
    standing.vesting()
}

/// Explains why unused quota is not available to the request.
fn unavailable(standing: &Standing, requested: u64, scope: Scope) -> String {
    let available = standing.spendable.saturating_add(standing.margin_reachable);
    if standing.spendable >= requested.max(1) {
        return "; the remaining quota is held for requests that are queued ahead of this one".to_owned();
    }
    if available >= requested.max(1) {
        return "; the remaining quota is held by other pods and has not arrived yet".to_owned();
    }

    let for_classes = for_classes(standing);
    let unreachable_amount = standing.margin_unreachable.saturating_sub(standing.limit.saturating_sub(standing.vested));
    let mut text = String::new();
    if for_classes > 0 {
        text += &format!("; {for_classes} of the remaining quota is reserved for other classes");
    }
    if unreachable_amount > 0 {
        let cause = match scope {
            Scope::Caller => {
                "is held or was used by pods that are restarting, have stopped or cannot be reached, or is in transit \
                 between pods or was just reserved at one"
            }
            Scope::Deployment { .. } => {
                "is in transit between pods, belongs to a pod that has stopped, or is held back as a safety \
                 margin or to match the upstream's own limit"
            }
        };
        text += &format!("; {unreachable_amount} of the remaining quota {cause}");
    }
    text + &standing.vesting()
}
