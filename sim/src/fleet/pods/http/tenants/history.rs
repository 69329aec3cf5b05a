//! The observations of clients and upstreams in a run, and the bounds that follow from them.
//!
//! Nothing here reads a pod's state. If a charge is not visible from outside, the history gives an upper bound for it.

use std::collections::BTreeMap;
use std::fmt;

use quotum::Unit;

use super::client::Reply;
use super::upstream::{Attempt, STEPS};
use crate::overruns::Overruns;
use crate::tenants::{Credential, Limit, MODEL, Request, SECOND_MODEL, Script, Setup};

/// A caller under one rule, such as team 2 under `each: team`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    /// The labels that the rule limits by, as a 429 names them: for example `team` or `model x user`.
    pub(super) each: String,
    values: Vec<String>,
    source: Source,
}

/// Where a caller's limits are configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Rule(usize),
    Key(usize),
}

impl Caller {
    pub(super) fn limits<'a>(&self, setup: &'a Setup) -> &'a [Limit] {
        match self.source {
            Source::Rule(rule) => &setup.rules[rule].limits,
            Source::Key(tenant) => &setup.tenants[tenant].own,
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.each, self.values.join(" x "))
    }
}

/// Returns a request's amount in a unit.
pub(super) fn amount(unit: Unit, input: u64, output: u64) -> u64 {
    match unit {
        Unit::Requests => 1,
        Unit::InputTokens => input,
        Unit::OutputTokens => output,
        _ => input + output,
    }
}

/// The time span and unit over which to add up charges when checking a pod's decision to admit or reject a request. The
/// decision was made between `from` and `to`, in ms since the script began.
#[derive(Clone, Copy, Debug)]
pub(super) struct View {
    pub(super) unit: Unit,
    /// The start of the limit's window.
    pub(super) since: u64,
    /// Requests that ended before this time count as settled. Later ones may still hold their reservation.
    pub(super) from: u64,
    pub(super) to: u64,
    /// An upper bound on the output tokens that a pod reserves for a request without `max_tokens`: twice the longest
    /// response so far, and at least the default.
    pub(super) expected_output: u64,
}

#[derive(Debug)]
pub(super) struct History<'a> {
    pub(super) script: &'a Script,
    /// The initial configuration. Use it only for settings that reloads do not change.
    pub(super) setup: &'a Setup,
    start_unix_ms: u64,
    pub(super) replies: &'a [Reply],
    /// Every request that reached an upstream, retries included, in order of arrival. `attempts_of` groups them by
    /// client request.
    pub(super) attempts: &'a [Attempt],
    pub(super) attempts_of: Vec<Vec<Attempt>>,
    /// The requests of each caller, in order.
    pub(super) callers: BTreeMap<Caller, Vec<usize>>,
}

impl<'a> History<'a> {
    pub(super) fn new(script: &'a Script, start_unix_ms: u64, replies: &'a [Reply], attempts: &'a [Attempt]) -> Self {
        let setup = &script.versions[0].setup;
        let mut attempts_of = vec![Vec::new(); replies.len()];
        attempts.iter().for_each(|attempt| attempts_of[attempt.request].push(*attempt));
        let mut callers: BTreeMap<Caller, Vec<usize>> = BTreeMap::new();
        for (id, request) in script.requests.iter().enumerate().filter(|(_, request)| has_key(request)) {
            callers_of(setup, request).into_iter().for_each(|caller| callers.entry(caller).or_default().push(id));
        }
        Self { script, setup, start_unix_ms, replies, attempts, attempts_of, callers }
    }

    /// Returns the callers (such as key, user and team) whose limits apply to a request, each with all its requests.
    pub(super) fn callers_of(&self, id: usize) -> impl Iterator<Item = (&Caller, &[usize])> {
        let own = self.callers.iter().filter(move |(_, requests)| requests.binary_search(&id).is_ok());
        own.map(|(caller, requests)| (caller, &requests[..]))
    }

    /// Returns the configurations that were in force at some time from `from` to `to`, in `pod`, or in any pod if it is
    /// `None`.
    pub(super) fn setups(&self, pod: Option<usize>, from: u64, to: u64) -> impl Iterator<Item = &'a Setup> {
        let versions = &self.script.versions;
        let in_force = move |number: &usize| {
            let pods = pod.map_or(0..versions[0].loaded.len(), |pod| pod..pod + 1);
            pods.into_iter().any(|pod| {
                let is_replaced = versions.get(number + 1).is_some_and(|next| next.loaded[pod] < from);
                versions[*number].loaded[pod] <= to && !is_replaced
            })
        };
        (0..versions.len()).filter(in_force).map(|number| &versions[number].setup)
    }

    /// Returns the start of the aligned window of this length that contains `at`, and its end.
    pub(super) fn window(&self, at: u64, length: u64) -> (u64, u64) {
        let into = (self.start_unix_ms + at) % length;
        (at.saturating_sub(into), at + length - into)
    }

    /// Returns whether a deployment serves a request's model or its fallback.
    pub(super) fn can_reach(&self, request: &Request, deployment: usize) -> bool {
        let (model, served) = (request.resolved_model(), self.setup.deployments[deployment].model);
        model == served || (self.setup.deployments[0].falls_back && (model, served) == (MODEL, SECOND_MODEL))
    }

    /// Returns whether one of the deployments that may serve a request has `reserve: bound`.
    pub(super) fn is_strict(&self, id: usize) -> bool {
        let mut deployments = self.setup.deployments.iter().enumerate();
        deployments.any(|(number, to)| to.reserve == "bound" && self.can_reach(&self.script.requests[id], number))
    }

    /// Returns whether a request's overrun is repaid from its caller's later windows.
    pub(super) fn is_repaid(&self, id: usize) -> bool {
        !self.is_strict(id) && (self.setup.overruns == Overruns::Repay || self.script.requests[id].max_tokens.is_none())
    }

    /// Returns the input and output tokens of an attempt that its caller must be charged. A stopped stream costs an
    /// estimate, which covers only a prompt of ordinary density and the text that the pod has received.
    pub(super) fn chargeable(&self, attempt: &Attempt) -> (u64, u64) {
        let (id, request) = (attempt.request, &self.script.requests[attempt.request]);
        if !request.streams || self.replies[id].is_complete || self.is_strict(id) {
            return (attempt.input, attempt.output);
        }
        let in_transit = (request.output * request.choices).div_ceil(STEPS);
        let is_unseen = request.reasons || request.read_pause > 0;
        let received = if is_unseen { 0 } else { attempt.output.saturating_sub(in_transit) };
        (attempt.input.min(request.prompt_bytes / 4), received)
    }

    /// Returns the time span whose charges could affect the decision on request `id`, under a limit with windows of
    /// `length` ms. `requests` are those that the limit applies to. Requests that ended less than `lag` earlier count
    /// as in flight.
    pub(super) fn view(&self, id: usize, requests: &[usize], unit: Unit, length: u64, lag: u64) -> View {
        let (at, to) = (self.script.requests[id].at, self.replies[id].began);
        let was_sent = |other: &&usize| self.attempts_of[**other].first().is_some_and(|attempt| attempt.at <= to);
        let longest = requests.iter().filter(was_sent).map(|other| self.script.requests[*other].output).max();
        let mut expected_output = (2 * longest.unwrap_or(0)).max(self.setup.default_max_tokens);

        // An abandoned request without `max_tokens` counts as long as the deployment expected it to be, which depends
        // on all callers' responses. Slow start expects up to twice the default.
        let is_abandoned = |other: &usize| {
            let reply = &self.replies[*other];
            self.script.requests[*other].max_tokens.is_none() && reply.status.is_none() && reply.ended <= to
        };
        if requests.iter().filter(was_sent).any(is_abandoned) {
            let sent = self.attempts.iter().filter(|attempt| attempt.at <= to);
            let outputs = sent.map(|attempt| self.script.requests[attempt.request].output);
            expected_output = 2 * outputs.fold(self.setup.default_max_tokens, u64::max);
        }

        View { unit, since: self.window(at, length).0, from: at.saturating_sub(lag), to, expected_output }
    }

    /// Returns the most that a pod may reserve each time it sends this request to an upstream.
    pub(super) fn ceiling(&self, id: usize, view: View) -> u64 {
        let request = &self.script.requests[id];
        // docs/charging.md gives a short prompt's bound a floor of 256 tokens.
        let prompt = request.prompt_bound().max(256);
        amount(view.unit, prompt, request.max_tokens.unwrap_or(view.expected_output) * request.choices)
    }

    /// Returns an upper bound on what a request was charged in the time span `view`. That is its usage if it was
    /// served, and otherwise its largest possible reservation for each upstream attempt that was made or may be
    /// waiting. If `deployment` is set, only attempts at it count.
    pub(super) fn charge(&self, id: usize, view: View, deployment: Option<usize>) -> u64 {
        let reply = &self.replies[id];
        if self.script.requests[id].at > view.to || reply.ended < view.since {
            return 0;
        }
        // A pod charges an interrupted response by its bytes, which overestimates its tokens, so double the bound.
        let view = View { expected_output: view.expected_output * if reply.is_served() { 1 } else { 2 }, ..view };
        let has_ended = reply.ended < view.from;
        let mut sum = 0;
        let mut is_waiting = !has_ended;
        for attempt in self.attempts_of[id].iter().filter(|attempt| attempt.at <= view.to) {
            is_waiting &= attempt.status != 200 || self.script.outages.iter().any(|outage| outage.status.is_none());
            if attempt.at >= view.since && deployment.is_none_or(|only| only == attempt.deployment) {
                let counts_cap = self.counts_cap(attempt, view.unit);
                let is_settled = has_ended && reply.is_served() && self.attempts_of[id].len() == 1 && !counts_cap;
                sum +=
                    if is_settled { amount(view.unit, attempt.input, attempt.output) } else { self.ceiling(id, view) };
            }
        }
        sum + if is_waiting { self.ceiling(id, view) } else { 0 }
    }

    /// Returns an upper bound on the debt that an attempt can cause.
    pub(super) fn max_overrun(&self, attempt: &Attempt, view: View) -> u64 {
        if view.unit == Unit::Requests || !self.is_repaid(attempt.request) {
            return 0;
        }
        let on_arrival = if self.counts_cap(attempt, view.unit) { self.ceiling(attempt.request, view) } else { 0 };
        amount(view.unit, attempt.input, attempt.output).max(on_arrival)
    }

    /// OpenAI and Azure count `max_tokens` regardless of the actual output. Caller limits do the same for requests to
    /// them, so the whole reservation stays charged.
    fn counts_cap(&self, attempt: &Attempt, unit: Unit) -> bool {
        unit == Unit::Tokens && ["openai", "azure"].contains(&self.setup.deployments[attempt.deployment].provider)
    }

    /// Returns a line about a request, its attempts and its reply.
    pub(super) fn describe(&self, id: usize) -> String {
        let (request, reply) = (&self.script.requests[id], &self.replies[id]);
        let attempt = |attempt: &Attempt| {
            let Attempt { deployment, at, status, input, output, .. } = attempt;
            format!(", d{deployment} at {at} ms: {status}, {input} + {output} tokens")
        };
        let attempts: String = self.attempts_of[id].iter().map(attempt).collect();
        let status = reply.status.map_or("no response".to_owned(), |status| status.to_string());
        let cut = if reply.is_complete { "" } else { " (incomplete)" };
        format!(
            "request {id} of tenant {} to pod {} at {} ms{attempts}, got {status}{cut} at {} ms {:?}",
            request.tenant, request.pod, request.at, reply.ended, reply.message
        )
    }
}

fn has_key(request: &Request) -> bool {
    matches!(request.credential, Credential::Bearer | Credential::ApiKeyHeader)
}

/// Returns whether a request carries an API key that this configuration accepts.
pub(super) fn is_authorized(setup: &Setup, request: &Request) -> bool {
    let tenant = &setup.tenants[request.tenant];
    has_key(request) && if tenant.is_behind_gateway { setup.has_gateway } else { tenant.is_listed }
}

/// Returns the callers whose limits apply to a request, by the rules of docs/caller-limits.md.
fn callers_of(setup: &Setup, request: &Request) -> Vec<Caller> {
    let (number, tenant) = (request.tenant, &setup.tenants[request.tenant]);
    let value = |label: &&str| match *label {
        "key" => (!tenant.is_behind_gateway).then(|| number.to_string()),
        "user" => Some(number.to_string()),
        "team" => Some(tenant.team.to_string()),
        _ => Some(request.resolved_model().to_owned()),
    };
    let rules = setup.rules.iter().enumerate().filter(|(_, rule)| tenant.own.is_empty() || rule.each != ["key"]);
    let mut callers: Vec<Caller> = rules
        .filter_map(|(index, rule)| {
            let mut labels = rule.each.to_vec();
            labels.sort_unstable();
            let values = labels.iter().map(value).collect::<Option<_>>()?;
            Some(Caller { each: labels.join(" x "), values, source: Source::Rule(index) })
        })
        .collect();
    if !tenant.own.is_empty() {
        callers.push(Caller { each: "key".into(), values: vec![number.to_string()], source: Source::Key(number) });
    }
    callers
}
