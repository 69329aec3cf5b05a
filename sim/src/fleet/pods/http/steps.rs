//! HTTP requests, faults of the upstreams, and the final checks.

use std::net::{IpAddr, SocketAddr};

use quotum::stub::Counts;
use quotum::{Limiter, Preset, Quota};

use super::callers::{ClientOutcome, ClientRequest};
use super::net::PORT;
use super::oracle::Sent;
use super::{HttpWorld, deployment, upstream};
use crate::canary::Canary;
use crate::fleet::replica::Process;
use crate::fleet::world::World;
use crate::workload::{End, Request};

impl World {
    pub(super) fn web(&mut self) -> Option<&mut HttpWorld> {
        self.pods.as_mut()?.web.as_mut()
    }

    /// Returns whether clients still send requests to a leaving pod. Like a load balancer, they notice only after a
    /// delay.
    pub(in crate::fleet) fn still_gets_requests(&self, replica: usize) -> bool {
        let Some(http) = &self.plan.http else { return false };
        let replica = &self.replicas[replica];
        let running = replica.process.as_ref().is_some_and(|process| process.is_running());
        running && replica.leaving.is_some_and(|since| self.at < since + http.lag)
    }

    /// Sends an HTTP request to a pod.
    pub(in crate::fleet) fn send_over_tcp(&mut self, replica: usize, request: &Request) {
        let (at, to) = (self.at, SocketAddr::new(self.replicas[replica].addr.ip(), PORT));
        let canary = self.options.canary;
        let Some(web) = self.web() else { return };
        let (http, rng) = (web.plan.clone(), &mut web.rng);
        let stream = rng.chance(http.streams);
        let stalls = rng.chance(http.stalls);
        let hangs = rng.chance(http.hangs);
        let first_byte = (request.hold as f64 * rng.unit() * http.before_first) as u64 / 1_000;
        let fault = match () {
            () if stalls && stream => "stall",
            () if hangs => "hang",
            () if request.end == End::Unsettled => "no-usage",
            () if canary == Some(Canary::UsageForgotten) => "low-usage",
            () => "",
        };
        let hold = std::time::Duration::from_micros(request.hold);
        let hangs_up = (request.end == End::Cancelled).then(|| hold.mul_f64(rng.unit()));
        let hangs_up = request.leaves_after.map(std::time::Duration::from_micros).or(hangs_up);
        let output = request.output.min(request.reserved_output);
        let mut headers = vec![
            ("x-stub-id", request.number.to_string()),
            ("x-stub-prompt-tokens", request.prompt.to_string()),
            ("x-stub-completion-tokens", output.to_string()),
            ("x-stub-first-byte-ms", first_byte.to_string()),
            ("x-stub-body-ms", (request.hold / 1_000 - first_byte).to_string()),
        ];
        if !fault.is_empty() {
            headers.push(("x-stub-fault", fault.to_owned()));
        }
        let prompt = "a".repeat(request.prompt as usize);
        let body = format!(
            r#"{{"model":"m","messages":[{{"role":"user","content":"{prompt}"}}],"max_tokens":{},"stream":{stream}}}"#,
            request.reserved_output.max(1)
        );
        let regular = ["", "low-usage"].contains(&fault) && hangs_up.is_none();
        web.oracle
            .in_flight
            .insert(request.number, Sent { request: *request, at, replica, ends_normally: regular, stream });
        let ask = ClientRequest { number: request.number, to, body, headers, fresh: rng.chance(0.3), hangs_up };
        // Sending cannot fail, because the clients' host never stops.
        let _ = web.requests.send(ask);
        self.trace.note(&[16, replica as u64, request.number, at]);
        self.line(Some(replica), || {
            format!(
                "receives request {} for {}, fault {fault:?}, hang-up after {hangs_up:?}",
                request.number,
                request.reserved()
            )
        });
    }

    /// Sets the upstreams' clock to the simulation's true time, which has no skew. Called before each time step.
    pub(in crate::fleet) fn set_web_clock(&mut self) {
        let (ms, at) = (self.true_ms(), self.at);
        let Some(web) = self.web() else { return };
        web.clock.set(ms);
        if web.plan.provider.is_some_and(|provider| at >= provider.measure_from)
            && !std::mem::replace(&mut web.is_measuring, true)
        {
            web.upstreams.iter().for_each(|stub| stub.count_again());
        }
    }

    /// Collects and checks the outcomes that clients have reported. Called after each step.
    pub(in crate::fleet) fn collect_outcomes(&mut self) {
        let Some(web) = self.web() else { return };
        let told = web.outcomes.take();
        for (number, outcome) in told {
            let Some(sent) = self.web().and_then(|web| web.oracle.outcome(number, outcome)) else { continue };
            self.trace.note(&[17, number, self.at, code(outcome)]);
            self.line(Some(sent.replica), || format!("request {number}: {outcome:?}"));
            self.check_outcome(number, sent, outcome);
            self.record_outcome(sent, outcome);
            let canary = self.options.canary;
            if canary == Some(Canary::SentAgain)
                && outcome == ClientOutcome::Complete(504)
                && self.at < self.quiet_from()
            {
                self.send_over_tcp(sent.replica, &sent.request);
            }
        }
    }

    fn check_outcome(&mut self, number: u64, sent: Sent, outcome: ClientOutcome) {
        match outcome {
            ClientOutcome::Complete(200) => {
                self.oracle.figures.admitted += 1;
                self.reach(if sent.stream { "streamed to its end" } else { "answered" });
            }
            ClientOutcome::Complete(429) => {
                self.oracle.figures.rejected += 1;
                self.reach("refused");
            }
            ClientOutcome::Complete(504) => self.reach("the upstream was too slow"),
            ClientOutcome::Complete(502 | 503) => self.reach("the upstream failed"),
            ClientOutcome::HungUp => self.reach("the caller hung up"),
            _ => {}
        }
        if sent.at + 1_000 < self.at
            && self.replicas[sent.replica].leaving.is_some()
            && outcome == ClientOutcome::Complete(200)
        {
            self.reach("answered while the pod left");
        }
        // A missing response or an error is acceptable if the pod was killed, or the upstream stalls or fails.
        let is_excused = !sent.ends_normally
            || self.replicas[sent.replica].died.is_some() && !self.replicas[sent.replica].left_gracefully
            || self.plan.http.as_ref().is_some_and(|http| http.upstream_fails);
        let has_response = matches!(outcome, ClientOutcome::Complete(_) | ClientOutcome::HungUp);
        if !has_response && !is_excused {
            self.oracle.violated(self.at, "every request gets a response", || {
                format!("request {number} to replica {} ended with {outcome:?}", sent.replica)
            });
        }
        if let ClientOutcome::Complete(status) = outcome
            && ![200, 429].contains(&status)
            && !is_excused
        {
            self.oracle.violated(self.at, "every request gets a response", || format!("request {number}: {status}"));
        }
    }

    /// Records the tokens that a pod has charged in each window, for comparison with the upstreams' counts.
    pub(in crate::fleet) fn note_charges(&mut self, replica: usize) {
        let quota = self.plan.quotas[0];
        let Some(process) = self.replicas[replica].process.as_ref().filter(|process| process.is_running()) else {
            return;
        };
        let limiter = process.limiter.clone();
        let Some(web) = self.web() else { return };
        for number in 0..web.plan.upstreams {
            for (window, charged) in charges(&limiter, &deployment(number), quota) {
                web.oracle.charged(replica, number, window, charged);
            }
        }
    }

    /// Checks the upstreams' records against the limits and the pods' charges.
    pub(in crate::fleet) fn check_upstreams(&mut self) {
        for replica in 0..self.replicas.len() {
            self.note_charges(replica);
        }
        let Some(web) = self.web() else { return };
        if let Some((invariant, text)) = web.oracle.find_violation(&web.records()) {
            self.oracle.violated(self.at, invariant, || text);
        }
    }

    /// Returns the number of windows checked at the upstreams, or `None` if the plan does not use HTTP.
    pub(in crate::fleet) fn windows_of_upstreams(&mut self) -> Option<u64> {
        let web = self.web()?;
        Some(web.oracle.windows(&web.records()))
    }

    /// Checks that, at the end of the run, no request is unanswered or queued and all charges are settled.
    pub(in crate::fleet) fn check_web_end(&mut self) {
        if self.plan.preset == Some(Preset::NeverExceed) {
            self.check_peak();
        }
        if self.plan.preset.is_some() {
            return self.judge_web();
        }
        let now_ms = self.true_ms();
        self.check_upstreams();
        let Some(web) = self.web() else { return };
        let records = web.records();
        let settled = web.oracle.settled(&records, now_ms);
        let provider = web.plan.provider;
        let limits: Vec<Counts> = web.upstreams.iter().map(|stub| stub.counts()).collect();
        for (upstream, records) in records.iter().enumerate() {
            for record in records {
                let used = record.completion_tokens.unwrap_or(0);
                self.trace.note(&[18, upstream as u64, record.arrived_unix_ms, u64::from(record.status), used]);
                self.trace.note_bytes(record.id.as_bytes());
                if record.status == 429 {
                    self.line(None, || {
                        format!("upstream {upstream} rejected request {} at {} ms", record.id, record.arrived_unix_ms)
                    });
                }
            }
            if upstream > 0 && !records.is_empty() {
                self.reach("spilled over");
            }
            if records.iter().any(|record| record.status == 429) {
                self.reach("the upstream refused");
            }
        }
        for counts in provider.iter().flat_map(|_| &limits) {
            self.check_provider(*counts);
        }
        match settled {
            Ok(0) => {}
            Ok(_) => self.reach("settled to the token"),
            Err((invariant, text)) => self.oracle.violated(self.at, invariant, || text),
        }
        for replica in 0..self.replicas.len() {
            if self.has_queued_requests(replica) {
                self.oracle.violated(self.at, "no request is left queued", || format!("at replica {replica}"));
            }
        }
    }

    /// Checks guarantee 2 by the upstream's records alone.
    fn check_peak(&mut self) {
        let quota = self.plan.quotas[0];
        let Some(web) = self.web() else { return };
        let peak = web.oracle.peak(&web.records()[0]);
        let text = format!("the upstream counted up to {peak} of {quota}");
        self.trace.note(&[18, peak]);
        self.line(None, || text.clone());
        if peak * 10 > quota.amount() * 8 {
            self.reach("the upstream counted 80% of its limit");
        }
        if peak > quota.amount() {
            self.oracle.violated(self.at, "upstream's count", || text);
        }
    }

    /// Checks that the pods adapted to an upstream that enforces its own limit: they used enough of it, and few
    /// requests got its 429.
    fn check_provider(&mut self, counts: Counts) {
        let Some(provider) = self.plan.http.as_ref().and_then(|http| http.provider) else { return };
        let (used, refused) = (counts.used / counts.room, counts.refused as f64 / counts.asked as f64);
        let text = format!(
            "{}: {:.3} of the provider's limit was used, and {} of {} requests were rejected",
            provider.name, used, counts.refused, counts.asked
        );
        self.line(None, || text.clone());
        if used < provider.promise.0 || refused > provider.promise.1 {
            self.oracle.violated(self.at, "pods learn the provider's limit", || text);
        }
    }

    /// Returns whether a pod's proxy has requests that are waiting for quota.
    pub(in crate::fleet) fn has_queued_requests(&self, replica: usize) -> bool {
        let process = self.replicas[replica].process.as_ref().filter(|process| process.is_running());
        let parks = |process: &Process| process.limiter.status().limits.iter().any(|limit| limit.parked > 0);
        self.plan.http.is_some() && process.is_some_and(parks)
    }

    /// Cuts or restores the links between all pods and an upstream. A cut affects both directions, or only the
    /// responses.
    pub(in crate::fleet) fn cut_upstream(&mut self, number: usize, only_responses: bool, cut: bool) {
        let Some(pods) = &mut self.pods else { return };
        let Some(web) = &mut pods.web else { return };
        if cut {
            web.unreachable.push((number, only_responses));
        } else {
            web.unreachable.retain(|other| *other != (number, only_responses));
        }
        let hosts: Vec<IpAddr> = pods.hosts.keys().copied().collect();
        hosts.into_iter().for_each(|host| pods.link_upstreams(host));
    }

    /// Makes an upstream fail every request with this fault. An empty string clears the fault.
    pub(in crate::fleet) fn fail_upstream(&mut self, number: usize, fault: &'static str) {
        if let Some(stub) = self.web().and_then(|web| web.upstreams.get(number)) {
            stub.fail(fault);
        }
    }
}

impl crate::fleet::pods::Pods {
    /// Cuts a pod's links to the upstreams that are currently unreachable, and restores the others.
    pub(in crate::fleet) fn link_upstreams(&mut self, host: IpAddr) {
        let Some(web) = &self.web else { return };
        for number in 0..web.upstreams.len() {
            self.sim.repair(host, upstream(number));
            if web.unreachable.contains(&(number, false)) {
                self.sim.partition(host, upstream(number));
            } else if web.unreachable.contains(&(number, true)) {
                self.sim.partition_oneway(upstream(number), host);
            }
        }
    }
}

fn charges(limiter: &Limiter, deployment: &str, quota: Quota) -> Vec<(u64, i64)> {
    let windows = limiter.with_ledger(|ledger, _| ledger.open_windows_of(deployment, quota));
    let number = |start| quota.grid().window_at(start).number();
    windows
        .into_iter()
        .map(|(start, reserved, refunded, _)| (number(start), reserved as i64 - refunded as i64))
        .collect()
}

/// Encodes an outcome as a number for the trace hash.
fn code(outcome: ClientOutcome) -> u64 {
    match outcome {
        ClientOutcome::Complete(status) => u64::from(status),
        ClientOutcome::Broken(status) => 1_000 + u64::from(status),
        ClientOutcome::NoResponse => 1,
        ClientOutcome::HungUp => 2,
    }
}
