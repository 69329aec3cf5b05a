//! The checks of the `tenants` scenario: only valid keys reach an upstream, callers stay within their limits,
//! well-behaved tenants are served, and every 429 is true. docs/internals/simulation.md states them with their
//! conditions.

use std::collections::BTreeSet;
use std::ops::Range;

use quotum::Unit;

use super::buckets::{self, Shape};
use super::history::{Caller, History, View, amount, is_authorized};
use super::upstream::Attempt;
use crate::oracle::Violation;
use crate::overruns::{self, Admission, Overruns};
use crate::provider_bucket;
use crate::tenants::Limit;

const AUTHENTICATED: &str = "only valid credentials reach an upstream";
const BOUNDED: &str = "a caller's usage stays within its bound";
const SERVED: &str = "a well-behaved tenant is served";
const TRUE_429: &str = "every 429 is true";

/// The maximum age of a pod's view of its peers, in ms: twice the longest gossip interval.
const GOSSIP_LAG: u64 = 500;

/// How long a pod caches a rejection by a caller's limit before it queries its peers again, in ms.
const REJECTION_CACHE: u64 = 1_000;

/// A request this close to a window boundary, in ms, is also charged to the deployment's neighbouring window.
const EDGE: u64 = 50;

/// How far `retry-after` may exceed the time until quota is available, in ms, on top of a jitter of 10% of the window.
const RETRY_SLACK: u64 = 1_000;

/// How long repeated 429s without rate limit headers pause a provider at first, in ms (docs/upstreams.md).
const LONGEST_FIRST_PAUSE: u64 = 10_000;

/// The reasons for rejecting a request that fits the figures, as far as they can be true in a fleet without faults.
const REASONS: [&str; 5] =
    ["queued ahead", "has not arrived yet", "for other classes", "in transit between pods", "released"];

#[derive(Debug, Default)]
pub(super) struct Verdict {
    pub(super) violations: Vec<Violation>,
    /// The noteworthy situations that occurred in this run. A sweep over many seeds fails if one of them occurs too
    /// rarely.
    pub(super) reached: BTreeSet<&'static str>,
    /// The number of windows in which a caller's usage was checked against its limit.
    pub(super) windows: u64,
}

impl Verdict {
    fn violated(&mut self, at_ms: u64, invariant: &'static str, text: String) {
        self.violations.push(Violation { at: at_ms * 1_000, invariant, text });
    }

    fn reach_if(&mut self, is_reached: bool, situation: &'static str) {
        self.reached.extend(is_reached.then_some(situation));
    }
}

pub(super) fn check_history(history: &History<'_>) -> Verdict {
    let mut verdict = Verdict::default();
    for (id, request) in history.script.requests.iter().enumerate() {
        let reply = &history.replies[id];
        let attempts = &history.attempts_of[id];

        let mut setups = history.setups(Some(request.pod), request.at, request.at);
        if !setups.any(|setup| is_authorized(setup, request)) {
            verdict.reached.insert("invalid credential");
            if let Some(attempt) = attempts.first() {
                verdict.violated(attempt.at, AUTHENTICATED, history.describe(id));
            }
        }
        if history.setup.tenants[request.tenant].behaves
            && let Err(why) = check_served(history, id, &mut verdict)
        {
            verdict.violated(reply.ended, SERVED, format!("{why}: {}", history.describe(id)));
        }
        if reply.status == Some(429)
            && reply.is_complete
            && let Err(why) = check_429(history, id, &mut verdict)
        {
            verdict.violated(reply.began, TRUE_429, format!("{why}: {}", history.describe(id)));
        }
        verdict.reach_if(attempts.len() > 1, "several attempts");
        verdict.reach_if(!attempts.is_empty() && !reply.is_complete, "hang-up");
    }

    for (caller, requests) in &history.callers {
        for index in 0..caller.limits(history.setup).len() {
            check_bound(history, caller, requests, index, &mut verdict);
            check_repayment(history, caller, requests, index, &mut verdict);
        }
    }

    if history.setup.has_preset {
        check_provider_buckets(history, &mut verdict);
    }
    verdict
}

/// Checks that no attempt overdraws its provider's bucket.
fn check_provider_buckets(history: &History<'_>, verdict: &mut Verdict) {
    for attempt in history.attempts {
        let percent = buckets::spent_percent(history, attempt).unwrap_or(0);
        verdict.reach_if(percent > 75, provider_bucket::NEARLY_EMPTY);
        if percent > 100 {
            let text = format!("{percent}% is spent: {}", history.describe(attempt.request));
            verdict.violated(attempt.at, provider_bucket::INVARIANT, text);
        }
    }
}

/// Returns every version of a caller's limit that may have been in force from `from` to `to`, given reloads. A lowered
/// amount takes up to two windows to apply.
fn amounts(history: &History<'_>, caller: &Caller, index: usize, from: u64, to: u64) -> Vec<Limit> {
    let window = caller.limits(history.setup)[index].window;
    history.setups(None, from.saturating_sub(2 * window), to).map(|setup| caller.limits(setup)[index]).collect()
}

/// Checks that a caller's usage, as the upstreams counted it, stays within one of its limits each time a request
/// arrives there. Where pods reserve estimates, one request per pod is allowed on top. With `overruns: repay`,
/// that holds only for prompts of ordinary density, except under `reserve: bound`.
fn check_bound(history: &History<'_>, caller: &Caller, requests: &[usize], index: usize, verdict: &mut Verdict) {
    let Limit { unit, window, parts, .. } = caller.limits(history.setup)[index];
    let script = history.script;
    let mut attempts: Vec<&Attempt> = requests.iter().flat_map(|id| &history.attempts_of[*id]).collect();
    attempts.sort_by_key(|attempt| attempt.at);

    let mut windows = BTreeSet::new();
    for (number, last) in attempts.iter().enumerate() {
        let (start, end) = history.window(last.at, window);
        windows.insert(end);
        let since = if parts.is_some() { (last.at + 1).saturating_sub(window) } else { start };
        let within = || attempts[..=number].iter().filter(|attempt| attempt.at >= since);

        let limit = amounts(history, caller, index, since, last.at).iter().map(|limit| limit.amount).max().unwrap_or(0);

        // What a raise adds is usable beside an earlier overrun, which `check_repayment` then accounts for.
        let is_deferred = |attempt: &Attempt| {
            let later = history.setups(None, attempt.at, last.at).map(|setup| caller.limits(setup)[index].amount);
            let is_raised = Vec::from_iter(later).windows(2).any(|pair| pair[0] < pair[1]);
            is_raised && history.is_repaid(attempt.request)
        };

        // Without `max_tokens`, a response's length is unknown until it has ended and the other pods have heard of it.
        let output = |attempt: &Attempt| {
            let request = &script.requests[attempt.request];
            let reply = &history.replies[attempt.request];
            let is_known = reply.is_served() && reply.ended + GOSSIP_LAG < script.requests[last.request].at;
            // Usage beyond a slice is taken only from the same pod's later slices.
            let is_carried = parts.is_none() || script.versions[0].loaded.len() == 1;
            if request.max_tokens.is_some() || (is_known && is_carried && !is_deferred(attempt)) {
                history.chargeable(attempt).1
            } else {
                0
            }
        };
        let counted = |attempt: &&Attempt| {
            if history.setup.overruns == Overruns::Repay && !history.is_strict(attempt.request) {
                return amount(unit, attempt.input.min(script.requests[attempt.request].prompt_bytes / 4), 0);
            }
            amount(unit, history.chargeable(attempt).0, output(attempt))
        };
        let used: u64 = within().map(counted).sum();

        let is_estimated = |attempt: &&&Attempt| {
            unit != Unit::Requests && history.setup.deployments[attempt.deployment].reserve != "bound"
        };
        let bound = |attempt: &&Attempt| {
            let request = &script.requests[attempt.request];
            amount(unit, request.prompt_bound(), request.max_tokens.unwrap_or(0) * request.choices)
        };
        let allowance =
            script.versions[0].loaded.len() as u64 * within().filter(is_estimated).map(bound).max().unwrap_or(0);

        verdict.reach_if(unit == Unit::Requests && used == limit, "request limit used up");
        verdict.reach_if(unit != Unit::Requests && used * 10 >= limit * 8, "token limit nearly used up");
        if used > limit + allowance {
            let text = format!(
                "{caller} used {used} {unit} since {since} ms, limit {limit} + {allowance}: {}",
                history.describe(last.request)
            );
            verdict.violated(last.at, BOUNDED, text);
            break;
        }
    }
    verdict.windows += windows.len() as u64;
}

/// Checks that a caller's reported usage above one of its token limits is taken from its later windows.
fn check_repayment(history: &History<'_>, caller: &Caller, requests: &[usize], index: usize, verdict: &mut Verdict) {
    let limit = caller.limits(history.setup)[index];
    let unit = limit.unit;
    if unit == Unit::Requests {
        return;
    }
    let (_, length) = limit.slice();

    // Windows are numbered from the one in which the script starts.
    let first_end = history.window(0, length).1;
    let number_at = |at| (history.window(at, length).1 - first_end) / length;
    let slices = |from, to| amounts(history, caller, index, from, to).into_iter().map(|limit| limit.slice().0);
    let amount_of = |window: u64| {
        let end = first_end + window * length;
        slices(end.saturating_sub(length), end).max().unwrap_or(0)
    };

    let mut admissions = Vec::new();
    for attempt in history.attempts.iter().filter(|attempt| requests.contains(&attempt.request)) {
        let id = attempt.request;
        let request = &history.script.requests[id];
        let reply = &history.replies[id];
        let is_reported = reply.is_served() && history.attempts_of[id].last().is_some_and(|last| last.at == attempt.at);
        let is_paid = history.is_repaid(id) || (history.is_strict(id) && request.max_tokens.is_some());
        let usage = if is_reported && is_paid { amount(unit, attempt.input, attempt.output) } else { 0 };

        let window = number_at(attempt.at);
        let is_prompt = number_at(request.at) == window;
        let rate = slices(request.at, reply.ended).min().unwrap_or(0);
        let (pod, reserved, ended) = (request.pod, request.at, reply.ended);
        admissions.push(Admission { pod, reserved, window, is_prompt, ended, usage, rate });

        let used: u64 =
            admissions.iter().filter(|admission| admission.window == window).map(|admission| admission.usage).sum();
        let most = amount_of(window);
        verdict.reach_if(used > most, "overrun to repay");
        verdict.reach_if(used > 3 * most, "a debt of over two windows");

        let is_unpaid = |earlier: &Admission| {
            let beside =
                admissions.iter().filter(|it| it.pod == pod && it.window == earlier.window && it.ended < reserved);
            beside.map(|it| it.usage).sum::<u64>() > earlier.rate * (window - earlier.window + 1)
        };
        let is_raised = |earlier: &&Admission| earlier.rate < most;
        verdict.reach_if(admissions.iter().filter(is_raised).any(is_unpaid), "served in debt after a raise");

        if let Err(why) = overruns::check_repaid(&admissions, amount_of) {
            let text = format!("{unit} of {caller}: {why}: {}", history.describe(id));
            return verdict.violated(attempt.at, overruns::INVARIANT, text);
        }
    }
}

/// Checks that a well-behaved tenant's request was served, if it is under its limits and a deployment has capacity.
fn check_served(history: &History<'_>, id: usize, verdict: &mut Verdict) -> Result<(), String> {
    let request = &history.script.requests[id];
    let reply = &history.replies[id];
    let attempts = &history.attempts_of[id];
    let deployments = &history.setup.deployments;
    let of_model = || (0..deployments.len()).filter(|number| deployments[*number].model == request.resolved_model());

    let is_cut_off = |attempt: &Attempt| {
        let mut outages = history.script.outages.iter().filter(|outage| outage.deployment == attempt.deployment);
        attempt.in_outage
            || outages.any(|outage| outage.status.is_none() && (attempt.at..=reply.ended).contains(&outage.from))
    };
    let is_due = history.setups(Some(request.pod), request.at, reply.ended).all(|setup| is_authorized(setup, request))
        && !attempts.iter().any(is_cut_off)
        && of_model().any(|number| has_capacity(history, id, number) && !may_be_paused(history, id, number))
        && !is_beyond_class_share(history, id)
        && history.callers_of(id).all(|(caller, requests)| is_under_limits(history, id, caller, requests));
    if !is_due {
        return Ok(());
    }

    verdict.reached.insert("service was due");
    let is_tight = of_model().all(|number| deployments[number].tight.is_some());
    verdict.reach_if(history.setup.has_preset && is_tight, "service was due from a bucket");
    if !reply.is_served() {
        return Err("the request was not served, although it is under its limits and a deployment has capacity".into());
    }

    // Check that no preferred, healthy deployment was skipped. Ignore those with a limit low enough to reach, because a
    // pod may skip one when its own share runs low.
    let first =
        attempts.first().map(|attempt| &deployments[attempt.deployment]).ok_or("the request reached no upstream")?;
    let skipped = of_model().find(|number| {
        let deployment = &deployments[*number];
        let is_preferred = deployment.model != first.model || deployment.order < first.order;
        is_preferred && deployment.tight.is_none() && !may_cool_down(history, id, *number)
    });
    skipped.map_or(Ok(()), |number| Err(format!("d{number} is healthy and was skipped")))
}

/// Returns whether a 429 cites quota reserved for other classes, and the request does not fit in 90% of its own class's
/// share of that deployment.
fn is_beyond_class_share(history: &History<'_>, id: usize) -> bool {
    let reply = &history.replies[id];
    if !reply.message.contains("reserved for other classes") {
        return false;
    }
    let Some(number) = reply.header("x-quotum-limit").and_then(named_deployment) else { return false };
    let deployment = &history.setup.deployments[number];
    let (Some(classes), Some(limit)) = (deployment.classes, deployment.tight) else { return false };

    let weights = classes.trim_matches(['{', '}']).split(',').filter_map(|class| class.split_once(':'));
    let weights: Vec<(&str, u64)> =
        weights.map(|(name, weight)| (name.trim(), weight.trim().parse().expect("a generated weight"))).collect();
    let class_of = |id: usize| history.setup.tenants[history.script.requests[id].tenant].class;
    // A class that is not listed is `default`, with weight 1.
    let own = weights.iter().find(|(name, _)| *name == class_of(id)).map_or(1, |(_, weight)| *weight);
    let total = 1 + weights.iter().map(|(_, weight)| weight).sum::<u64>();

    let (view, _) = load(history, id, number, limit);
    let same_class = (0..history.replies.len()).filter(|other| *other != id && class_of(*other) == class_of(id));
    let used: u64 = same_class.map(|other| history.charge(other, view, Some(number))).sum();
    (used + history.ceiling(id, view)) * total * 10 > capacity(history, limit) * own * 9
}

/// Parses the deployment number from an `x-quotum-limit` value. An alias name may follow the digit.
fn named_deployment(limit: &str) -> Option<usize> {
    limit.split_once(";deployment=d")?.1.get(..1)?.parse().ok()
}

/// Returns whether a request fits into 90% of each token limit of a caller, and into its request limits.
fn is_under_limits(history: &History<'_>, id: usize, caller: &Caller, requests: &[usize]) -> bool {
    let request = &history.script.requests[id];
    let is_bound = history.is_strict(id);
    caller.limits(history.setup).iter().enumerate().all(|(index, limit)| {
        // If tenants share a limit, a pod may repeat a cached rejection after other pods have refunded their
        // reservations. So count recently ended requests as still in flight.
        let is_shared = requests.iter().any(|other| history.script.requests[*other].tenant != request.tenant);
        let lag = if is_shared && history.script.versions[0].loaded.len() > 1 { REJECTION_CACHE } else { 0 };
        let view = history.view(id, requests, limit.unit, limit.slice().1, lag);
        let others = || requests.iter().copied().filter(|other| *other != id);
        let overlaps =
            |other: usize| history.script.requests[other].at <= view.to && history.replies[other].ended >= view.from;

        let mut needs = history.ceiling(id, view);
        // If a caller has no other request in flight, only the expected output must fit, however large `max_tokens` is.
        if !is_bound && !others().any(overlaps) {
            needs = needs.min(amount(limit.unit, request.prompt_bound(), view.expected_output));
        }

        let total = needs + caller_load(history, id, caller, requests, index, view);
        let percent = if limit.unit == Unit::Requests { 100 } else { 90 };
        amounts(history, caller, index, view.since, view.to)
            .iter()
            .all(|limit| total * 100 <= limit.slice().0 * percent)
    })
}

/// Returns an upper bound on what requests other than `id` were charged under a caller's limit. A sliding window is
/// enforced in consecutive parts. Usage above an earlier part's quota, or settled after its end, is charged to later
/// parts, so it is included.
fn caller_load(history: &History<'_>, id: usize, caller: &Caller, requests: &[usize], index: usize, view: View) -> u64 {
    let charged = |view| -> u64 {
        requests.iter().filter(|other| **other != id).map(|other| history.charge(*other, view, None)).sum()
    };
    let limit = caller.limits(history.setup)[index];

    let mut overdrawn = 0;
    let mut since = 0;
    while limit.parts.is_some() && since < view.since {
        let end = history.window(since, limit.slice().1).1;
        let min_amount =
            amounts(history, caller, index, since, end).iter().map(|limit| limit.slice().0).min().unwrap_or(0);
        let part = View { since, to: end - 1, ..view };
        let late = requests.iter().filter(|other| **other != id && history.replies[**other].ended >= end);
        let late =
            late.filter(|other| history.attempts_of[**other].iter().any(|attempt| (since..end).contains(&attempt.at)));

        // A pod cannot tell whether its peers spent a part that the caller skipped, so such a part repays nothing. A
        // debt is forgotten after one window (docs/internals/reservations.md). A request that another limit rejects
        // may not reach this one.
        let reaches = |other: usize| {
            let reply = &history.replies[other];
            let is_own = |named: &str| named.ends_with(&format!(";each={}", caller.each));
            history.attempts_of[other].iter().any(|attempt| (since..end).contains(&attempt.at))
                || ((since..end).contains(&reply.began) && reply.header("x-quotum-limit").is_some_and(is_own))
        };
        let has_sent = requests.iter().any(|other| reaches(*other));
        let is_recent =
            |other: &usize| (since.saturating_sub(limit.window)..end).contains(&history.replies[*other].ended);
        let repaid = if has_sent || !requests.iter().any(is_recent) { min_amount } else { 0 };
        overdrawn = (overdrawn + charged(part)).saturating_sub(repaid);
        overdrawn += late.map(|other| history.charge(*other, part, None)).sum::<u64>();

        // In a fleet, a request can use more than its own pod's quota even if other pods have some left, so add the
        // largest such request. Those of up to 5% of this part's quota reserve their upper bound, so they cannot.
        let pods = history.script.versions[0].loaded.len();
        let others = requests.iter().filter(|other| **other != id && pods > 1);
        let charges = others.map(|other| history.charge(*other, part, None));
        overdrawn += charges.filter(|charge| *charge > min_amount / 20).max().unwrap_or(0);
        since = end;
    }

    charged(view) + overdrawn + debt(history, caller, requests, index, view)
}

/// Returns an upper bound on the overruns of earlier windows that a caller has to repay from `view.since` on.
fn debt(history: &History<'_>, caller: &Caller, requests: &[usize], index: usize, view: View) -> u64 {
    let attempts = requests.iter().flat_map(|id| &history.attempts_of[*id]);
    // The usage of the attempts that were sent before one time, and ended in a period.
    let usage = |sent: u64, ended: Range<u64>| -> u64 {
        let found = attempts
            .clone()
            .filter(|attempt| attempt.at < sent && ended.contains(&history.replies[attempt.request].ended));
        found.map(|attempt| history.max_overrun(attempt, view)).sum()
    };

    let mut debt = 0;
    let mut since = 0;
    while since < view.since {
        let end = history.window(since, caller.limits(history.setup)[index].slice().1).1;
        let limit = amounts(history, caller, index, since, end).iter().map(|limit| limit.slice().0).min().unwrap_or(0);

        // A debt is carried over if reservations held the quota, even if they were refunded later.
        let unsettled = View { since, from: since, to: end - 1, ..view };
        let reserved: u64 = requests.iter().map(|id| history.charge(*id, unsettled, None)).sum();
        let late = end.saturating_sub(EDGE).max(since);
        debt = (debt + usage(end, since..late)).saturating_sub(limit.saturating_sub(reserved)) + usage(end, late..end);
        since = end;
    }
    debt + usage(since, since..u64::MAX)
}

/// Returns an upper bound on the overruns of the requests that were sent in `view`.
fn repayable(history: &History<'_>, requests: &[usize], view: View) -> u64 {
    let attempts = requests
        .iter()
        .flat_map(|id| &history.attempts_of[*id])
        .filter(|attempt| (view.since..=view.to).contains(&attempt.at));
    attempts.map(|attempt| history.max_overrun(attempt, view)).sum()
}

/// Returns the time span whose charges count against a deployment's `limit` when request `id` is decided, and an upper
/// bound on what the other requests were charged in it.
fn load(history: &History<'_>, id: usize, deployment: usize, limit: Limit) -> (View, u64) {
    let all = history.script.requests.iter().enumerate();
    let requests: Vec<usize> =
        all.filter(|(_, other)| history.can_reach(other, deployment)).map(|(id, _)| id).collect();
    let mut view = history.view(id, &requests, limit.unit, limit.window, GOSSIP_LAG);
    let earliest = history.script.requests[id].at.saturating_sub(EDGE);
    let (window_start, _) = history.window(earliest, limit.window);
    view.since = window_start.saturating_sub(EDGE);

    let others = requests.iter().filter(|other| **other != id);
    if history.setup.has_preset {
        view.since = view.from.saturating_sub(limit.window);
        return (view, buckets::max_lack(history, deployment, &Vec::from_iter(others.copied()), view));
    }
    (view, others.map(|other| history.charge(*other, view, Some(deployment))).sum())
}

/// Returns the most that a deployment's limit admits at once.
fn capacity(history: &History<'_>, limit: Limit) -> u64 {
    if history.setup.has_preset { Shape::of(limit).capacity } else { limit.amount }
}

/// Returns whether a request fits in 90% of a deployment's limit, together with all requests that were sent or may be
/// waiting.
fn has_capacity(history: &History<'_>, id: usize, deployment: usize) -> bool {
    let Some(limit) = history.setup.deployments[deployment].tight else { return true };
    let (view, others) = load(history, id, deployment, limit);

    // With `wait: 0s` a pod does not wait for a transfer from its peers, so only its own share counts.
    let is_alone = history.setup.deployments[deployment].wait == 0;
    let shares = if is_alone { history.script.versions[0].loaded.len() as u64 } else { 1 };
    let mut limits = history.setups(None, 0, view.to).filter_map(|setup| setup.deployments[deployment].tight);
    limits.all(|limit| (others + history.ceiling(id, view)) * shares * 10 <= capacity(history, limit) * 9)
}

/// Returns whether an attempt can count as a timeout: its client left before any response, and the deployment completed
/// none for that pod meanwhile (docs/upstreams.md).
fn may_have_timed_out(history: &History<'_>, attempt: &Attempt) -> bool {
    let pod_of = |attempt: &Attempt| history.script.requests[attempt.request].pod;
    let reply = &history.replies[attempt.request];
    let shows_life = |other: &Attempt| {
        let answer = &history.replies[other.request];
        let is_beside = other.deployment == attempt.deployment && pod_of(other) == pod_of(attempt);
        is_beside && other.status == 200 && other.at > attempt.at && answer.is_served() && answer.ended < reply.ended
    };
    reply.status.is_none() && !history.attempts.iter().any(shows_life)
}

/// Returns all clients' failed attempts at a deployment, up to the time at which request `id` got its response.
fn failures<'a>(history: &History<'a>, id: usize, deployment: usize) -> impl Iterator<Item = &'a Attempt> {
    let until = history.replies[id].began;
    history
        .attempts
        .iter()
        .filter(move |attempt| attempt.deployment == deployment && attempt.at <= until && attempt.status != 200)
}

/// Returns whether pods may be avoiding a deployment for all callers (a cooldown) when request `id` is decided. That
/// requires an outage, or failures from two callers. It ends with the next probe.
fn may_cool_down(history: &History<'_>, id: usize, deployment: usize) -> bool {
    let requests = &history.script.requests;
    let request = &requests[id];

    let left_at = |attempt: &Attempt| history.replies[attempt.request].ended;
    let abandoned = history.attempts.iter().filter(|attempt| attempt.deployment == deployment);
    let abandoned = abandoned.filter(|attempt| left_at(attempt) <= history.replies[id].began);
    let timeouts: Vec<&Attempt> = abandoned.filter(|attempt| may_have_timed_out(history, attempt)).collect();

    let failing = failures(history, id, deployment).chain(timeouts.iter().copied());
    let failing: BTreeSet<usize> = failing.map(|attempt| requests[attempt.request].tenant).collect();
    let outages = history.script.outages.iter().filter(|outage| outage.deployment == deployment);
    let outages =
        outages.filter(|outage| outage.from <= history.replies[id].began).map(|outage| (outage.from, outage.until));
    let failed = failures(history, id, deployment).map(|attempt| (attempt.at, attempt.at));
    let failed = failed.chain(timeouts.iter().map(|attempt| (attempt.at, left_at(attempt))));
    let trouble = outages.clone().chain(failed).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
    let Some((first, last)) = trouble else { return false };
    if failing.len() <= 1 && outages.count() == 0 {
        return false;
    }

    // The interval between probes starts at the cooldown and doubles, so it is at most that plus the trouble's length.
    let settings = &history.setup.deployments[deployment];
    let cooldown = settings.cooldown.unwrap_or(if settings.allowed_failures.is_some() { 5_000 } else { 1_000 });
    let throttled =
        failures(history, id, deployment).filter(|attempt| attempt.status == 429 && !attempt.in_outage).count();
    let is_paused = settings.provider != "none" && failing.len() > 1 && throttled >= 5;
    let cooldown = if is_paused { cooldown.max(LONGEST_FIRST_PAUSE) } else { cooldown };

    // Only one request probes at a time.
    let is_probing = |attempt: &Attempt| {
        let is_here =
            attempt.deployment == deployment && requests[attempt.request].pod == request.pod && attempt.request != id;
        is_here && attempt.at <= history.replies[id].began && history.replies[attempt.request].ended >= request.at
    };
    request.at <= last + (last - first) + cooldown + GOSSIP_LAG || history.attempts.iter().any(is_probing)
}

/// Returns whether pods may rightly send a deployment nothing, even as a last resort, while request `id` is decided:
/// during or soon after an outage, or in a cooldown after its 429s.
fn may_be_paused(history: &History<'_>, id: usize, deployment: usize) -> bool {
    let from = history.script.requests[id].at;
    let to = history.replies[id].began;

    let mut outages = history.script.outages.iter().filter(|outage| outage.deployment == deployment);
    // The circuit breaker doubles its delay, so after an outage it stays open for at most the outage's length plus 1 s.
    let is_down = outages.any(|outage| outage.from <= to && from <= 2 * outage.until - outage.from + 1_000);
    is_down
        || (may_cool_down(history, id, deployment)
            && failures(history, id, deployment).any(|attempt| attempt.status == 429))
}

/// The figures in the message of a 429.
#[derive(Debug, PartialEq, Eq)]
struct Figures {
    limit: u64,
    /// `None` if the message reports the request as too large for the limit.
    used: Option<u64>,
    requested: u64,
    /// Whether the message gives a reason after the figures.
    has_reason: bool,
}

impl Figures {
    fn parse(message: &str) -> Option<Self> {
        let after = |name: &str| {
            let (_, rest) = message.split_once(name)?;
            let (digits, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
            Some((digits.parse().ok()?, rest))
        };
        let (requested, rest) = after(", Requested ")?;
        let used = after(", Used ").map(|(used, _)| used);
        let has_reason = used.is_some() && REASONS.iter().any(|reason| rest.contains(reason));
        Some(Self { limit: after(": Limit ")?.0, used, requested, has_reason })
    }
}

/// Checks that a 429 has a cause that exists, figures that add up, and a `retry-after` that is not far too long.
fn check_429(history: &History<'_>, id: usize, verdict: &mut Verdict) -> Result<(), String> {
    let request = &history.script.requests[id];
    let reply = &history.replies[id];
    let retry_after = reply.header("retry-after-ms").and_then(|ms| ms.parse::<u64>().ok());

    if reply.header("x-quotum-refused-by") == Some("upstream") {
        let is_own = |attempt: &Attempt| history.script.requests[attempt.request].tenant == request.tenant;
        let has_cause = |number: usize| {
            let mut rejected = failures(history, id, number).filter(|attempt| attempt.status == 429);
            rejected.any(|attempt| is_own(attempt) || may_cool_down(history, id, number))
        };
        let mut reachable = (0..history.setup.deployments.len()).filter(|number| history.can_reach(request, *number));

        ensure(reachable.any(has_cause), || {
            "the 429 blames the upstream, which has rejected at most one other caller".into()
        })?;
        return ensure(retry_after.is_none_or(|ms| ms <= 60_000), || "the pause is longer than a minute".into());
    }

    let figures = Figures::parse(&reply.message).ok_or("the message has no figures")?;
    let named = reply.header("x-quotum-limit").ok_or("the x-quotum-limit header is missing")?;
    let is_named = |limit: &Limit| named.starts_with(&format!("{}=", limit.unit));
    let adds_up = figures.used.unwrap_or(0) + figures.requested > figures.limit;
    ensure(adds_up || figures.has_reason, || {
        "the figures show enough quota, and the message gives no other reason".into()
    })?;
    ensure(figures.used.is_none() || retry_after.is_some(), || "the retry-after header is missing".into())?;

    let mut max_debt = 0;
    let (view, limits, others, siblings) = if let Some((_, each)) = named.split_once(";each=") {
        verdict.reached.insert("429 of a caller's limit");
        let mut callers = history.callers_of(id);
        let (caller, requests) = callers.find(|(caller, _)| caller.each == each).ok_or("no such rule applies")?;
        let index = caller.limits(history.setup).iter().position(is_named).ok_or("the rule has no such limit")?;
        let limit = caller.limits(history.setup)[index];
        let view = history.view(id, requests, limit.unit, limit.slice().1, GOSSIP_LAG + REJECTION_CACHE);
        let others = caller_load(history, id, caller, requests, index, view);
        max_debt = debt(history, caller, requests, index, view) + repayable(history, requests, view);
        if let Some(parts) = limit.parts {
            // Any usage beyond a slice is taken from the next slices, for up to one window.
            max_debt = max_debt.max(others.min((parts + 1) * figures.limit));
        }
        (view, amounts(history, caller, index, view.since, view.to), others, requests.to_vec())
    } else {
        verdict.reached.insert("429 of a deployment's limit");
        let number = named_deployment(named);
        let number = number.filter(|number| history.can_reach(request, *number)).ok_or("no such deployment applies")?;
        let Some(limit) = history.setup.deployments[number].tight else {
            // This deployment's configured limit is too high to reach, so the 429 must come from a limit that the pod
            // learned from the upstream's 429s.
            return ensure(may_be_paused(history, id, number), || "the deployment is far below its limit".into());
        };
        let (mut view, others) = load(history, id, number, limit);
        if history.setup.deployments[number].reserve == "auto" {
            // Slow start reserves up to twice `default_max_tokens` (docs/internals/reservations.md).
            view.expected_output = view.expected_output.max(2 * history.setup.default_max_tokens);
        }
        let limits = buckets::limits(history, number, view.to);
        let own = (0..history.replies.len()).filter(|other| history.script.requests[*other].tenant == request.tenant);
        (view, limits, others, own.collect())
    };

    let is_bucket = history.setup.has_preset && named_deployment(named).is_some();
    let at_once = |limit: &Limit| if is_bucket { Shape::of(*limit).capacity } else { limit.slice().0 };
    ensure(limits.iter().any(|limit| at_once(limit) == figures.limit), || "that limit is not configured".into())?;

    let ceiling = history.ceiling(id, view);
    ensure(figures.requested <= ceiling, || format!("the request needs at most {ceiling}"))?;
    let max_used = others + history.attempts_of[id].len() as u64 * ceiling;
    ensure(figures.used.unwrap_or(0) <= max_used, || format!("at most {max_used} can have been used"))?;

    // If the quota is not exhausted, the client should not be told to wait for the next window.
    let length = limits[0].slice().1;
    let rest = if is_bucket {
        let missing = (max_used + figures.requested).saturating_sub(figures.limit);
        // In a fleet, the delay may be one refill too long.
        let refilled = |shape: Shape| (missing.div_ceil(shape.refill) + 1) * shape.slice;
        limits.iter().copied().map(Shape::of).map(refilled).max().unwrap_or(0)
    } else {
        history.window(reply.began, length).1 - reply.began
    };
    let is_short = adds_up || max_used + figures.requested > figures.limit;
    let longest = if is_short { rest } else { rest.min(length / 10) } + length / 10 + RETRY_SLACK;
    let longest = longest + max_debt / figures.limit * length;

    // The same caller's earlier rejections come first, at this pod's share of the rate.
    let is_ahead = |other: &usize| {
        let sent = &history.script.requests[*other];
        let answer = &history.replies[*other];
        // A client can hang up between the pod's decision and the arrival of its 429.
        let may_be_rejected = answer.status.map_or(history.attempts_of[*other].is_empty(), |status| status == 429);
        *other != id && sent.pod == request.pod && may_be_rejected && answer.began <= reply.began
    };

    let backlog: u64 = siblings.into_iter().filter(is_ahead).map(|other| history.ceiling(other, view)).sum();
    let slices = (backlog * history.script.versions[0].loaded.len() as u64).div_ceil(figures.limit);
    let longest = longest.max((longest + slices * length).min(60_000));
    let longest = longest.max(paused_for(history, id) + RETRY_SLACK);
    ensure(retry_after.is_none_or(|ms| ms <= longest), || format!("retry-after should be at most {longest} ms"))
}

/// Returns for how many milliseconds after its rejection all deployments of request `id` stayed paused at its pod.
fn paused_for(history: &History<'_>, id: usize) -> u64 {
    let requests = &history.script.requests;
    let rejected = history.replies[id].began;

    let reachable = (0..history.setup.deployments.len()).filter(|number| history.can_reach(&requests[id], *number));
    let pauses = reachable.map(|number| {
        let is_here =
            |attempt: &&Attempt| attempt.deployment == number && requests[attempt.request].pod == requests[id].pod;
        let later = history.attempts.iter().filter(is_here).filter_map(|attempt| attempt.at.checked_sub(rejected));
        // A pause doubles with each failed probe, so it grows by at most the time since the first failure.
        let doubled = failures(history, id, number).map(|attempt| LONGEST_FIRST_PAUSE + rejected - attempt.at);
        // The 429s of an outage say when it ends.
        let outages =
            history.script.outages.iter().filter(|outage| outage.deployment == number && outage.from <= rejected);
        let longest = doubled.chain(outages.map(|outage| outage.until.saturating_sub(rejected))).max();
        match longest {
            Some(longest) if may_be_paused(history, id, number) => later.fold(longest, u64::min),
            _ => 0,
        }
    });
    pauses.min().unwrap_or(0).min(60_000)
}

fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}
