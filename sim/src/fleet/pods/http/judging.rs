//! The recording of a run of proxies with a preset, and its translation into the input of the judge.
//!
//! Invariant: admissions come from the upstream's records, and rejections from the clients' responses.

use quotum::Preset;
use quotum::ledger::WindowKind;

use super::callers::ClientOutcome;
use super::oracle::{Sent, used};
use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::judge::{Cut, Fleet, Limit, Pod, Request, Shape};
use crate::life::outage_time;
use crate::scenario::Plan;
use crate::workload;

const REPEAT_AFTER: Micros = 1_000_000;

/// A repeat has the number of its first try plus this.
const REPEATS_FROM: u64 = 1_000_000;

/// A request's bound includes this many tokens for its message's role and framing (docs/charging.md).
const FRAMING: u64 = 15;

fn since_epoch(plan: &Plan, at: Micros) -> Micros {
    EPOCH_MS * 1_000 + plan.phase + at
}

impl World {
    /// Records that the pods at some address numbers are cut off from now on.
    pub(in crate::fleet) fn record_web_cut(&mut self, slots: Vec<usize>, until: Micros) {
        let processes = slots.iter().filter_map(|slot| self.replicas[self.at_slot(*slot)?].process.as_ref());
        let held = processes.filter_map(|process| process.handle.standings().iter().map(|it| it.spendable).min()).sum();
        let lasts = since_epoch(&self.plan, self.at)..since_epoch(&self.plan, until);

        let Some(web) = self.web() else { return };
        web.record.cuts.push(Cut { addresses: slots, lasts });
        web.record.held.push(held);
    }

    /// Records the end of a request, and repeats it if its first try was rejected.
    pub(super) fn record_outcome(&mut self, sent: Sent, outcome: ClientOutcome) {
        let number = sent.request.number;
        let now = since_epoch(&self.plan, self.at);
        let request = Request {
            pod: sent.replica,
            sent: since_epoch(&self.plan, sent.at),
            decided: now,
            clock: now,
            ended: now,
            reserved: sent.request.prompt + FRAMING + sent.request.reserved_output.max(1),
            used: None,
            is_repeat: number >= REPEATS_FROM,
        };

        let is_rejected = outcome == ClientOutcome::Complete(429);
        let Some(web) = self.web() else { return };
        web.record.requests.insert(number, request);
        web.record.rejected.extend(is_rejected.then_some(number));

        let repeat_at = self.at + REPEAT_AFTER;
        if is_rejected && !request.is_repeat && self.plan.judges_recovery() && repeat_at < self.quiet_from() {
            let repeat = workload::Request { number: number + REPEATS_FROM, ..sent.request };
            self.queue.push(repeat_at, Event::Retry(Box::new(repeat)));
        }
    }

    pub(super) fn judge_web(&mut self) {
        // A pod that is not ready gets no requests, so the judge cannot notice one that stays so.
        if self.plan.judges_recovery()
            && let Some(pod) = self.by_addr.clone().into_values().find(|pod| !self.is_pod_ready(*pod))
        {
            self.oracle.violated(self.at, "every pod becomes ready", || format!("replica {pod} is not ready"));
        }

        let Some(web) = self.web() else { return };
        if let Some(number) = web.oracle.in_flight.keys().next().copied() {
            return self.oracle.violated(self.at, "every request gets a response", || format!("request {number}"));
        }

        let record = std::mem::take(&mut web.record);
        let mut requests = Vec::from_iter(record.rejected.iter().map(|number| record.requests[number]));
        for counted in web.upstreams[0].records() {
            let number: u64 = counted.id.parse().expect("clients send their request's number");
            let arrived = counted.arrived_unix_ms * 1_000;
            let used = Some(used(&counted));
            requests.push(Request { decided: arrived, clock: arrived, used, ..record.requests[&number] });
        }
        requests.sort_by_key(|request| request.decided);

        // The judge counts the requests again.
        self.oracle.figures.admitted = 0;
        self.oracle.figures.rejected = 0;
        let fleet = self.judged_proxies(record.cuts);
        let limit = judged_limit(&self.plan, record.held, requests);
        if let Some(found) = self.oracle.judge(&fleet, &limit) {
            self.oracle.violated(found.at - since_epoch(&self.plan, 0), found.rule, || found.text);
        }
    }

    fn judged_proxies(&self, cuts: Vec<Cut>) -> Fleet {
        let plan = &self.plan;
        let pods = self.replicas.iter().map(|replica| Pod {
            address: replica.slot,
            site: 0,
            runs: since_epoch(plan, replica.born)..since_epoch(plan, replica.died.unwrap_or(self.at + 1)),
            unready: Vec::new(),
            has_crashed: replica.died.is_some() && replica.leaving.is_none(),
            file: crate::judge::File::Whole,
        });
        let stops = self.replicas.iter().filter_map(|replica| replica.leaving);

        Fleet {
            whole_limit_from: (plan.preset == Some(Preset::WholeLimit)).then_some(0),
            has_state: false,
            has_sites: false,
            listed: if plan.uses_headless_service() { 0 } else { plan.slots },
            listed_for: 0,
            skew: 2_000 * plan.clock_range_ms,
            recovery: outage_time(plan.interval.as_micros() as Micros),
            patience: plan.settings.patience.as_micros() as Micros,
            pods: pods.collect(),
            cuts,
            broken_links: Vec::new(),
            actions: stops.map(|at| since_epoch(plan, at)).collect(),
        }
    }
}

fn judged_limit(plan: &Plan, held: Vec<u64>, requests: Vec<Request>) -> Limit {
    let quota = plan.quotas[0];
    let length = plan.window();
    let amount = quota.amount() as f64;
    let shape = match quota.kind() {
        WindowKind::Bucket { .. } => Shape::bucket(quota),
        WindowKind::Day { .. } => Shape::Window { length, steps: 144 },
        _ => Shape::Window { length, steps: 1 },
    };

    Limit {
        shape,
        is_callers: false,
        has_classes: false,
        other_window: 0,
        replacing: 0..0,
        amounts: vec![(0..Micros::MAX, amount)],
        report_time: 3 * plan.interval.as_micros() as Micros,
        held_ahead: vec![0; held.len()],
        held,
        requests,
    }
}
