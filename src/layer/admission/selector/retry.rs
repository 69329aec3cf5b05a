//! The retry time of a request that a deployment has finally rejected.

use std::time::Duration;

use crate::layer::admission::deployment::Deployment;
use crate::layer::admission::reserve::Reserver;
use crate::layer::backlog::Room;
use crate::layer::shortfall::RETRY_ELSEWHERE;
use crate::membership::liveness::UNREACHABLE_AFTER;
use crate::poison::IgnorePoison;
use crate::quota::MAX_OBEYED_DELAY;
use crate::{Denied, Handle, Obstacle, Unit};

/// Corrects the limiter's retry time by what only the admission path knows: expected refunds, and earlier rejections.
pub(super) fn correct(denied: &mut Denied, deployment: &Deployment, handle: &Handle, reserver: &Reserver<'_>) {
    // This pod is stopping. A request that was not queued can retry soon, because it may reach another pod.
    if let Denied::Unreachable { why: Obstacle::Leaving, retry_after, .. } = denied {
        *retry_after = turn_after_stop(deployment, reserver).unwrap_or(RETRY_ELSEWHERE.min(*retry_after));
    }

    let request = &reserver.request;
    // There are no prospects if the quota that rejected the request is no longer in force.
    let Some(prospects) = handle.prospects(denied.by(), deployment.meter.peers_idle_after()) else { return };
    match denied {
        Denied::Unreachable { why: Obstacle::PeersSilent, retry_after, .. } => {
            // A pod that has only just gone silent is likely to come back.
            *retry_after =
                (*retry_after).min(if prospects.has_lost_peer { MAX_OBEYED_DELAY } else { UNREACHABLE_AFTER });
        }
        Denied::Exhausted { standing, retry_after } => {
            // In a token bucket, the recent usage bounds the refunds that can still come.
            let standing = &prospects.bucket_usage.unwrap_or(**standing);
            let unit = standing.quota.unit();
            let mut outlook = deployment.meter.outlook(request.call, request.prompts);

            // Queued requests, and those that peers have admitted, are taken to refund as much as this one will.
            let claim = outlook.claim.amount(unit);
            let usage = outlook.likely.amount(unit);
            let unused_ratio = 1.0 - usage as f64 / claim.max(1) as f64;
            let unused = |amount: u64| (amount as f64 * unused_ratio) as u64;
            let queued =
                prospects.queued.amount(unit).saturating_sub(unused(prospects.queued_without_estimate.amount(unit)));
            let queued = prospects.queued.with(unit, queued);

            // `back` is the sum of the expected refunds, and `lent` is the quota that peers have fetched from this pod.
            let here = outlook.back.amount(unit);
            let mut with_peers = here.saturating_add(unused(prospects.lent));

            // Any pod can fetch a peer's refunds. If the fleet's make room for the claim, this pod expects an equal part.
            let in_fleet = here.saturating_add(prospects.busy_peers.refunds_to_come(unused_ratio));
            let unspent = standing.spendable + standing.margin_reachable;
            let fits_fleet = in_fleet.max(with_peers).saturating_add(unspent) >= claim;
            if fits_fleet {
                with_peers = with_peers.max(in_fleet / handle.pods().max(1) as u64);
            }

            // A small unused part may only be an error of the estimate, and the peers' requests may have ended.
            if usage <= claim / 2 {
                outlook.back = outlook.back.with(unit, with_peers);
            }
            // As in a burst, a claim need not fit one pod's share, because the peers get refunds too.
            if fits_fleet && handle.pods() > 1 && claim > unused(standing.limit / handle.pods() as u64) {
                outlook.claim = outlook.claim.with(unit, usage);
            }

            // What a limit would have left after the refunds, the queue and this request. `None` if that is too little.
            let left = |limit: &crate::Standing| {
                let unit = limit.quota.unit();
                // What peers have reserved of lent quota is not yet in their reports.
                let unreported = limit.margin_unreachable.min(prospects.lent);
                let refunds = outlook.back.amount(unit).min(limit.used.saturating_add(unreported));
                let available = (limit.spendable + limit.margin_reachable).saturating_add(refunds);
                let needed = queued.amount(unit).saturating_add(limit.debt).saturating_add(outlook.claim.amount(unit));
                available.checked_sub(needed)
            };
            // If the expected refunds make room in every limit, the client can retry as soon as they are due.
            if outlook.back.amount(unit) > 0
                && handle.recent_usage().iter().chain([standing]).all(|limit| left(limit).is_some())
            {
                *retry_after = (*retry_after).min(deployment.meter.time_to_refunds());
            }

            // Postpone the retry to the first slice that this caller's earlier rejected requests have not filled.
            let room =
                Room { usage, now: left(standing).unwrap_or(0).saturating_add(usage), per_slice: prospects.per_slice };
            let caller = (request.class, request.caller, request.sender, request.account);
            deployment.backlogs.spread(caller, denied, room, handle.now());
        }
        _ => {}
    }
}

/// Returns about when a queued request would have been served, if its pod is stopping. A client that retried at once
/// would queue at the next pod to stop, and SDKs retry only twice. Call it once for each request, oldest first.
pub(super) fn turn_after_stop(deployment: &Deployment, reserver: &Reserver<'_>) -> Option<Duration> {
    let Deployment { handle, meter, .. } = deployment;
    let request = &reserver.request;
    // A pod that can still queue requests is not stopping.
    if !reserver.was_queued() || handle.can_queue() {
        return None;
    }

    let usage = meter.outlook(request.call, request.prompts).likely;
    // This is the usage of this request and of all that were rejected before it, which were ahead of it.
    let queued = {
        let mut drained = deployment.drained.lock().ignore_poison();
        *drained = drained.zip_with(usage, u64::saturating_add);
        *drained
    };

    // The other pods are assumed to have queues of the same length.
    // A round is one slice of a quota, or one use of every slot.
    let rounds = |unit, per_round: u64| queued.amount(unit) as f64 * handle.pods() as f64 / per_round.max(1) as f64;
    let for_quota = handle.recent_usage().into_iter().filter_map(|standing| {
        let unit = standing.quota.unit();
        let slices = standing.quota.slices();
        // This many slices are needed after the current one. The first of them starts after `resets_in`.
        let later = rounds(unit, slices.amount) - standing.remaining() as f64 / slices.amount as f64;
        (later > 0.0).then(|| standing.resets_in.as_secs_f64() + (later.ceil() - 1.0) * slices.length().as_secs_f64())
    });
    let for_slot = handle
        .slots()
        .map(|slots| rounds(Unit::Requests, slots.limit().into()) * meter.time_to_refunds().as_secs_f64());

    // The slowest limit decides. SDKs replace a delay above `MAX_OBEYED_DELAY` by a short backoff.
    let seconds = for_quota.chain(for_slot).fold(RETRY_ELSEWHERE.as_secs_f64(), f64::max);
    Some(Duration::from_secs_f64(seconds.min(MAX_OBEYED_DELAY.as_secs_f64())))
}
