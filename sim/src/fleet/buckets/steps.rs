//! The actions of the operator and the client, one after the other.

use quotum::ledger::Ledger;
use quotum::{Denied, Permit};

use super::{Amount, Charge, Step};
use crate::Micros;
use crate::buckets::{Action, Script};
use crate::fleet::queue::Event;
use crate::fleet::replica::Flight;
use crate::fleet::world::World;
use crate::workload::{End, Request};

/// The longest wait for pods or for a decision, in gossip intervals.
const LONGEST_ACTION: u64 = 1_000;

impl World {
    fn bucket_script(&mut self) -> &mut Script {
        self.plan.buckets.as_mut().expect("only a plan with a script has these steps")
    }

    pub(in crate::fleet) fn begin_buckets(&mut self) {
        if self.bucket_script().replays {
            (self.links.duplicate, self.links.replay) = (0.2, 0.1);
        }
        self.buckets.amounts.push(Amount { tokens: self.plan.quotas[0].amount(), until: None });
        self.queue.push(0, Event::Bucket(Step::Act));
    }

    pub(in crate::fleet) fn run_bucket_step(&mut self, step: Step) {
        if let Step::Leave(replica) = step {
            return self.leave(replica);
        }
        let tick = self.plan.interval.as_micros() as Micros;
        let next = self.bucket_script().actions.front().copied();
        let is_queued = self.replicas.iter().flat_map(|it| &it.process).any(|it| !it.queued.is_empty());
        let must_wait = match next {
            Some(Action::AwaitPods) => !self.are_pods_ready(),
            Some(Action::Probe) => {
                !self.is_bucket_settled() || (self.plan.preset.is_some() && self.at < self.bucket_calm_from())
            }
            _ => false,
        };
        if is_queued || must_wait {
            if self.at > self.buckets.action_began + LONGEST_ACTION * tick {
                self.oracle.violated(self.at, "pods start, stop and decide", || format!("{next:?} still waits"));
            }
            return self.queue.push(self.at + tick / 2, Event::Bucket(Step::Act));
        }
        let Some(action) = next else {
            self.plan.end = self.at;
            return;
        };
        self.buckets.is_draining = matches!(action, Action::Drain(_));
        if !self.buckets.is_draining {
            self.bucket_script().actions.pop_front();
        }
        self.line(None, || format!("action: {action:?}"));
        self.buckets.action_began = self.at;
        self.apply_to_bucket(action);
        self.queue.push(self.buckets.action_began, Event::Bucket(Step::Act));
    }

    fn apply_to_bucket(&mut self, action: Action) {
        let version = self.versions.len() - 1;
        let burst = self.versions[version][0].amount();
        match action {
            Action::Wait(time) => self.buckets.action_began += time,
            Action::AwaitPods => {}
            Action::Start(slot) => {
                if slot == self.slots.len() {
                    self.new_slot();
                }
                self.buckets.cold_starts.extend(self.by_addr.is_empty().then_some(self.at));
                self.slot_versions.insert(slot, version);
                self.start(slot);
            }
            Action::Stop(slot) => {
                let Some(replica) = self.at_slot(slot) else { return };
                self.buckets.stopped.insert(replica, self.at);
                self.with(replica, Ledger::retire);
                self.flush(replica);
                let leaves = self.at + self.bucket_script().linger;
                self.queue.push(leaves, Event::Bucket(Step::Leave(replica)));
            }
            Action::Crash(slot) => self.at_slot(slot).into_iter().for_each(|replica| self.die(replica)),
            Action::Configure(set) => {
                self.add_version(set);
                self.buckets.amounts.push(Amount { tokens: self.plan.sets[set].quotas[0].amount(), until: None });
            }
            Action::Reload(slot) => {
                self.reconfigure(slot, version);
                if self.by_addr.values().all(|it| self.version_of(self.replicas[*it].slot) == version) {
                    self.buckets.amounts[..version].iter_mut().for_each(|it| _ = it.until.get_or_insert(self.at));
                }
            }
            Action::Request(percent) | Action::Drain(percent) => self.request_tokens(burst * percent / 100),
            Action::Probe => self.request_tokens(self.tokens_due().clamp(1, burst / 2)),
        }
    }

    fn are_pods_ready(&mut self) -> bool {
        let pods = Vec::from_iter(self.by_addr.values().copied());
        pods.into_iter().all(|it| !self.buckets.stopped.contains_key(&it) && self.is_pod_ready(it))
    }

    fn request_tokens(&mut self, tokens: u64) {
        let pods = Vec::from_iter(self.by_addr.values().copied().filter(|it| self.replicas[*it].serves()));
        if pods.is_empty() {
            return;
        }
        self.oracle.figures.offered += 1;
        self.buckets.due = self.tokens_due();
        let refund = if self.pods_rng.chance(0.2) { tokens / 2 } else { 0 };
        let request = Request {
            number: 1,
            at: self.at,
            position: 0.0,
            prompt: tokens - refund,
            reserved_output: refund,
            output: 0,
            hold: self.pods_rng.below(5_000_000),
            transit: 0,
            end: End::Settled,
            retries: 0,
            leaves_after: None,
        };
        let replica = self.pods_rng.pick(&pods);
        self.send_request(replica, request);
    }

    pub(in crate::fleet) fn decide_in_bucket(
        &mut self,
        replica: usize,
        ticket: u64,
        request: Request,
        result: Result<Permit<'static>, Denied>,
    ) {
        let (tokens, due) = (request.reserved(), self.buckets.due.min(self.tokens_due()));
        let denied = result.as_ref().err();
        let verdict = || denied.map_or("admitted".to_owned(), Denied::to_string);
        self.line(Some(replica), || format!("request for {tokens} with {due} due: {}", verdict()));
        if tokens <= due {
            self.judge_due_request(tokens, due, denied);
        }
        let reserved = if result.is_ok() { tokens } else { 0 };
        self.buckets.charges.insert(ticket, Charge { at: self.at, replica, reserved, refunded: 0 });
        let Ok(mut permit) = result else {
            self.oracle.figures.rejected += 1;
            if std::mem::take(&mut self.buckets.is_draining) {
                self.bucket_script().actions.pop_front();
            }
            return;
        };
        self.oracle.figures.admitted += 1;
        self.check_ideal_bucket();
        permit.start();
        let Some(process) = &mut self.replicas[replica].process else { return };
        let ends = self.at + request.hold;
        process.flights.insert(ticket, Flight { permit, request, arrived_ms: 0, ends });
        self.queue.push(ends, Event::End { replica, permit: ticket });
    }

    pub(in crate::fleet) fn settle_in_bucket(&mut self, ticket: u64, request: &Request) {
        self.buckets.charges.entry(ticket).and_modify(|it| it.refunded = request.reserved() - request.actual());
    }
}
