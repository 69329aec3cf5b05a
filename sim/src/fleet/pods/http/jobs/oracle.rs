//! The checks of the `jobs` scenario. Times are in ms, and events in the same ms may have happened in either order.

use std::collections::BTreeSet;

use quotum::Unit;

use super::files;
use super::traffic::{Attempt, Call, NOTICE};
use crate::jobs::{Allowance, Bottleneck, Caller, Change, Request, Script};
use crate::oracle::Violation;
use crate::overruns::{self, Admission, Overruns};
use crate::provider_bucket::{self, Arrival, Bucket};

/// How long a pod may take for a decision that needs its peers.
const DECISION: u64 = 2_000;

/// Callers' limits have no boundary guard, and a request may wait this long for a transfer after reserving in them.
const TRANSFER: u64 = 250;

#[derive(Default)]
pub(super) struct Verdict {
    pub(super) violations: Vec<Violation>,
    pub(super) reached: BTreeSet<&'static str>,
}

struct Oracle<'a> {
    script: &'a Script,
    pods: u64,
    start_unix_ms: u64,
    calls: &'a [Call],
    verdict: Verdict,
}

pub(super) fn check(script: &Script, pods: u64, start_unix_ms: u64, calls: &[Call]) -> Verdict {
    let mut oracle = Oracle { script, pods, start_unix_ms, calls, verdict: Verdict::default() };
    for (id, call) in calls.iter().enumerate() {
        for attempt in &call.attempts {
            oracle.check_sending(call, attempt);
            oracle.check_deployment_limits(call, attempt);
            oracle.check_caller_limits(call, attempt);
        }

        oracle.check_wait(call);
        match script.bottleneck {
            Bottleneck::Deployments => oracle.check_idleness(call),
            Bottleneck::Job { .. } => {}
            Bottleneck::Bounds { large } => {
                oracle.check_order(call, large);
                oracle.check_wait_for_refunds(call, large);
            }
        }
        if calls[id + 1..].iter().all(|later| later.request != call.request) {
            oracle.check_result(call);
        }
    }

    if let Bottleneck::Job { .. } = script.bottleneck {
        super::chats::check(script, calls, &mut oracle.verdict.violations);
    }
    oracle.verdict
}

impl<'a> Oracle<'a> {
    fn check_sending(&mut self, call: &Call, attempt: &Attempt) {
        let at = attempt.at;
        let current = [at, at + 1].map(|before| files::settings(self.script, attempt.deployment, before));
        if !current.contains(&attempt.settings) {
            self.violated(
                "requests are sent with the current settings",
                at,
                call,
                &format!("they are {:?}", current[1]),
            );
        }
        if self.is_revoked(call, at) {
            self.violated("nothing is sent for a removed key", at, call, "the key was removed");
        }
        // A pod treats the end of its input as a half-close for 10 ms, because such a client may still read the response.
        if at > call.ended + if call.reply.is_none() { NOTICE } else { 0 } {
            self.violated("nothing is sent for a client that has left", at, call, "the call had ended");
        }
        if call.attempts.iter().any(|earlier| earlier.is_served && earlier.at < at) {
            self.violated("a request is served once", at, call, "an upstream had accepted it");
        }
    }

    /// Checks guarantees 1 and 2, and the slots. Reservations can be seen from outside only in limits on requests.
    fn check_deployment_limits(&mut self, call: &Call, attempt: &Attempt) {
        let deployment = &self.script.deployments[attempt.deployment];
        let at = attempt.at;
        let limit = deployment.limit;

        let here = self.attempts().filter(|(_, other)| other.deployment == attempt.deployment && other.at <= at);
        let age = if limit.parts.is_some() { limit.window - 1 } else { (self.start_unix_ms + at) % limit.window };
        let counted = here.clone().filter(|(_, other)| at - other.at <= age);
        let used = match limit.unit {
            Unit::Requests => Some(counted.count() as u64),
            _ => (self.script.reserve == "bound").then(|| self.usage(counted)),
        };

        if let Some(provider) = self.script.provider {
            self.check_bucket(provider, call, attempt);
        } else if let Some(used) = used {
            let burst = if let Bottleneck::Job { burst: Some(burst) } = self.script.bottleneck { burst } else { 0 };
            self.at_most("jobs: a deployment's limit was used up", used, limit.amount + burst, at, call);
        }

        if let Some(slots) = deployment.slots {
            self.at_most("jobs: a deployment's slots were all in use", self.open(here, at), slots, at, call);
        }
    }

    fn check_bucket(&mut self, provider: &str, call: &Call, last: &Attempt) {
        let limit = self.script.deployments[last.deployment].bucket();
        let here = self.attempts().filter(|(_, other)| other.deployment == last.deployment && other.at <= last.at);
        let counted = here.filter(|(_, other)| other.is_served || limit.unit == Unit::Requests);
        let mut arrivals = Vec::from_iter(counted.map(|(call, other)| Arrival {
            pod: call.pod,
            reserved: call.sent.max(other.at.saturating_sub(TRANSFER)),
            at: other.at,
            reported: (call.status() == Some(200)).then_some(call.ended),
            input: self.request(call).prompt,
            output: self.request(call).output,
            max_tokens: Some(self.request(call).max_tokens),
        }));
        arrivals.sort_by_key(|arrival| arrival.at);

        let lack =
            provider_bucket::covered_lack(Bucket::new(limit.amount, limit.window), provider, limit.unit, &arrivals);
        self.reach(provider_bucket::NEARLY_EMPTY, lack * 4 > limit.amount * 3);
        if lack > limit.amount {
            self.violated(provider_bucket::INVARIANT, last.at, call, &format!("it lacks {lack} of {limit:?}"));
        }
    }

    /// Checks guarantee 3, and the slots.
    fn check_caller_limits(&mut self, call: &Call, attempt: &Attempt) {
        let script = self.script;
        let caller = self.caller(call);
        let at = attempt.at;

        let team =
            Vec::from_iter(self.attempts().filter(|(of, other)| other.at <= at && self.caller(of).team == caller.team));
        let largest = team.iter().map(|(of, _)| self.request(of).bound()).max().unwrap_or(0);
        let excess = if script.reserve == "bound" { 0 } else { self.pods * largest };

        for (kind, amount) in &script.teams[caller.team].limits {
            let from = match kind {
                Allowance::TokensPerWindow(window)
                    if script.overruns == Overruns::Repay && script.reserve != "bound" =>
                {
                    if let Err(why) = overruns::check_repaid(&self.admissions(&team, *window, *amount), |_| *amount) {
                        self.violated(overruns::INVARIANT, at, call, &why);
                    }
                    continue;
                }
                Allowance::TokensPerWindow(window) => {
                    (at + TRANSFER).saturating_sub((self.start_unix_ms + at) % window)
                }
                Allowance::MonthlyTokens | Allowance::MonthlyBudget => 0,
            };

            let used = self.usage(team.iter().copied().filter(|(_, other)| other.at >= from));
            self.at_most("jobs: a team's limit was used up", used, amount + excess, at, call);
        }

        if let Some(slots) = caller.slots {
            let own = team.into_iter().filter(|(of, _)| self.request(of).caller == self.request(call).caller);
            self.at_most("jobs: a caller's slots were all in use", self.open(own, at), slots, at, call);
        }
    }

    fn admissions(&self, attempts: &[(&Call, &Attempt)], length: u64, rate: u64) -> Vec<Admission> {
        let window = |at| (self.start_unix_ms + at) / length;
        let mut admissions = Vec::from_iter(attempts.iter().map(|(call, attempt)| {
            let reserved = call.sent.max(attempt.at.saturating_sub(TRANSFER));
            let is_reported = attempt.is_served && call.status() == Some(200);
            let usage = if is_reported { self.request(call).usage() } else { 0 };
            let is_prompt = window(reserved) == window(attempt.at);
            Admission { pod: call.pod, reserved, window: window(attempt.at), is_prompt, ended: call.ended, usage, rate }
        }));
        admissions.sort_by_key(|admission| admission.window);
        admissions
    }

    /// Checks that no newer request at the same pod takes a refund that the call could use.
    fn check_order(&mut self, call: &Call, large: u64) {
        let request = self.request(call);
        let newer = self.teammates(call).filter(|other| other.pod == call.pod && other.sent > call.sent + TRANSFER);
        for other in
            newer.filter(|other| !other.attempts.is_empty() && other.waited_until() + TRANSFER < call.waited_until())
        {
            if self.request(other).bound() >= request.bound() {
                let why = format!("request {} is newer and no smaller, but was sent first", other.request);
                return self.violated(
                    "a refund goes to the oldest request that fits",
                    other.waited_until(),
                    call,
                    &why,
                );
            }
            self.reach("jobs: a small request overtook a large one", request.max_tokens == large);
        }
    }

    /// Checks that the call waits no longer than its older teammates need one after another, plus one round of those
    /// that overtake it or a large request. Only a large request waits for the response to another.
    fn check_wait_for_refunds(&mut self, call: &Call, large: u64) {
        let until = call.waited_until();
        let takes = |other: &Call| self.request(other).takes;
        let is_large = |other: &Call| self.request(other).max_tokens == large;
        let open = self.teammates(call).filter(|other| other.sent <= until && other.ended >= call.sent);
        let (large, small): (Vec<_>, Vec<_>) = open.partition(|other| is_large(other));
        let round = small.iter().copied().map(takes).max().unwrap_or(0);

        // There is no order between pods (docs/decisions/0094). Each progresses by its turn, which `bound` disables.
        let may_precede =
            |other: &&Call| other.sent <= call.sent || (self.script.reserve == "bound" && other.pod != call.pod);
        let older: u64 = small.into_iter().filter(may_precede).map(takes).sum();
        let for_large: u64 = large.into_iter().map(|other| round + if is_large(call) { takes(other) } else { 0 }).sum();
        let longest = older + round + for_large + DECISION;

        let waited = until - call.sent;
        self.reach("jobs: a request waited for its team's refunds", waited > TRANSFER);
        if waited > longest {
            let why = format!("it waited {waited} ms, and its teammates explain {longest} ms");
            self.violated("no request blocks or starves a teammate", call.sent + longest, call, &why);
        }
    }

    fn check_wait(&mut self, call: &Call) {
        let queued = call.sent + 1..call.waited_until();
        let waited = call.waited_until() - call.sent;

        let is_paused = self.attempts().any(|(_, attempt)| !attempt.is_served && queued.contains(&attempt.at));
        let is_reloaded = self.script.reloads.iter().any(|(at, _)| queued.contains(at));
        self.reach("jobs: a request waited over a minute", waited > 60_000);
        self.reach("jobs: a request waited during a pause", is_paused);
        self.reach("jobs: a request waited during a reload", is_reloaded);
        self.reach("jobs: a queued client left", call.reply.is_none() && call.attempts.is_empty());

        if waited > self.script.wait + DECISION {
            self.violated("no request waits longer than its wait", queued.end, call, &format!("it waited {waited} ms"));
        }
        if waited > DECISION && lacks_own_slot(call) {
            self.violated("a queued request keeps its caller's slot", call.ended, call, "a newer request took it");
        }
    }

    /// Checks that no deployment gets nothing for a whole window and another slice, while the call waits for one.
    fn check_idleness(&mut self, call: &Call) {
        let script = self.script;
        let until = call.waited_until();
        if !script.teams[self.caller(call).team].is_allowed || self.is_revoked(call, until) {
            return;
        }

        for (number, deployment) in script.deployments.iter().enumerate() {
            let attempts = self
                .attempts()
                .filter(|(_, attempt)| attempt.deployment == number)
                .map(|(_, attempt)| attempt.at..attempt.at);
            let mut busy =
                Vec::from_iter(attempts.chain(deployment.pauses.clone()).filter(|period| period.start < until));
            busy.push(until..until);
            busy.sort_by_key(|period| period.start);

            let mut from = call.sent;
            for period in busy {
                if period.start > from + deployment.limit.window + deployment.limit.slice().1 + DECISION {
                    let why = format!("d{number} got nothing from {from} to {} ms", period.start);
                    return self.violated("no deployment idles beside a queue", period.start, call, &why);
                }
                from = from.max(period.end);
            }
        }
    }

    /// Checks a request's last call.
    fn check_result(&mut self, call: &Call) {
        let caller = self.caller(call);
        let fits = 2 * self.script.work <= self.script.wait;
        self.reach("jobs: the work fits twice into the wait", fits);

        let is_justified = match call.status() {
            None => self.request(call).patience.is_some(),
            Some(200) => call.attempts.iter().any(|attempt| attempt.is_served),
            Some(401) => self.is_revoked(call, call.ended + 1),
            Some(429) if lacks_own_slot(call) => self.exceeds_own_slots(call),
            Some(429) => {
                let is_from_provider = call.attempts.last().is_some_and(|attempt| !attempt.is_served);
                is_from_provider || !fits || !self.script.teams[caller.team].is_allowed
            }
            Some(_) => false,
        };

        if !is_justified {
            self.violated(
                "a job that fits its wait is served",
                call.ended,
                call,
                "nothing justifies the last response",
            );
        }
    }

    fn exceeds_own_slots(&self, call: &Call) -> bool {
        let own = self.calls.iter().filter(|other| self.request(other).caller == self.request(call).caller);
        let open =
            own.filter(|other| other.sent <= call.sent + NOTICE && call.sent <= other.ended + NOTICE).count() as u64;
        let Caller { slots, workers, .. } = self.caller(call);
        slots.is_some_and(|slots| open.min(workers.unwrap_or(open)) > slots)
    }

    fn request(&self, call: &Call) -> &'a Request {
        &self.script.requests[call.request]
    }

    fn caller(&self, call: &Call) -> Caller {
        self.script.callers[self.request(call).caller]
    }

    /// Returns the calls of the same team's other requests.
    fn teammates(&self, call: &Call) -> impl Iterator<Item = &'a Call> + use<'a> {
        let script = self.script;
        let request = call.request;
        let team = self.caller(call).team;

        let others = self.calls.iter().filter(move |other| other.request != request);
        others.filter(move |other| script.callers[script.requests[other.request].caller].team == team)
    }

    fn is_revoked(&self, call: &Call, before: u64) -> bool {
        self.script.count(Change::Revoke(self.request(call).caller), before) > 0
    }

    fn attempts(&self) -> impl Iterator<Item = (&'a Call, &'a Attempt)> + Clone + use<'a> {
        self.calls.iter().flat_map(|call| call.attempts.iter().map(move |attempt| (call, attempt)))
    }

    fn usage(&self, attempts: impl Iterator<Item = (&'a Call, &'a Attempt)>) -> u64 {
        attempts.filter(|(_, attempt)| attempt.is_served).map(|(call, _)| self.request(call).usage()).sum()
    }

    /// Counts the attempts that are still in flight. One whose client has left holds no slot.
    fn open(&self, attempts: impl Iterator<Item = (&'a Call, &'a Attempt)>, at: u64) -> u64 {
        attempts
            .filter(|(call, attempt)| attempt.is_served && at < call.ended.min(attempt.at + self.request(call).takes))
            .count() as u64
    }

    fn reach(&mut self, situation: &'static str, is_reached: bool) {
        self.verdict.reached.extend(is_reached.then_some(situation));
    }

    fn at_most(&mut self, situation: &'static str, used: u64, limit: u64, at: u64, call: &Call) {
        self.reach(situation, used * 10 > limit * 9);
        if used > limit {
            self.violated("no limit is exceeded", at, call, &format!("{situation}, with {used} of {limit}"));
        }
    }

    fn violated(&mut self, invariant: &'static str, at: u64, call: &Call, why: &str) {
        let calls = Vec::from_iter(self.calls.iter().filter(|other| other.request == call.request));
        let text = format!("{why}: {:?} made {calls:?}", self.request(call));
        self.verdict.violations.push(Violation { at: at * 1_000, invariant, text });
    }
}

/// Returns whether a call was rejected by its caller's `max_parallel_requests`.
fn lacks_own_slot(call: &Call) -> bool {
    call.reply
        .as_ref()
        .is_some_and(|reply| reply.limit.starts_with("parallel_requests") && !reply.limit.contains("deployment"))
}
