//! Starting and stopping of complete pods, and advancing their time.

use super::step_of;
use crate::Micros;
use crate::fleet::network::{Bytes, Datagram};
use crate::fleet::replica::Drive;
use crate::fleet::world::World;

impl World {
    /// Runs the plan until it ends or an invariant is violated.
    pub(in crate::fleet) fn run_pods(&mut self) {
        let step = step_of(&self.plan);
        while self.at < self.plan.end && self.oracle.violation.is_none() {
            let until = self.at - self.at % step + step;
            while let Some((at, event)) = self.queue.pop_before(until) {
                self.at = at;
                self.step(event);
            }

            self.at = until;
            self.step_pods();
        }
    }

    fn step_pods(&mut self) {
        let alive: Vec<usize> = (0..self.replicas.len()).filter(|number| self.replicas[*number].is_alive()).collect();
        for replica in &alive {
            self.set_clock(*replica);
        }
        self.set_web_clock();

        let Some(pods) = &mut self.pods else { return };
        if let Err(error) = pods.sim.step() {
            self.oracle.violated(self.at, "nothing panics", || error.to_string());
        }

        let sent = pods.wire.take_sent();
        let lookups = pods.wire.take_lookups();
        if let Some(length) = pods.wire.take_oversized() {
            self.oracle
                .violated(self.at, "datagrams fit the size limit", || format!("a pod tried to send {length} bytes"));
        }

        for sent in sent {
            let sent = self.tampered(sent);
            let Some(from_slot) = crate::fleet::directory::slot_of(sent.from) else { continue };
            self.trace.note(&[14, from_slot as u64, self.at]);
            self.trace.note_bytes(&sent.bytes);
            let bytes = Bytes::Sealed(sent.bytes);
            self.send_datagram(Datagram { to: sent.to, from_slot, bytes, repeated: false, delayed: false });
        }

        for lookup in lookups {
            let answer = self.lookup_result(lookup.replica).into_iter().map(|addr| addr.ip()).collect();
            // The pod may have died since it started the lookup.
            let _ = lookup.reply.send(answer);
        }

        self.collect_outcomes();
        for replica in alive {
            self.serve_woken(replica);
            self.serve_budget_requests(replica);
            self.serve_slot_requests(replica);
            if self.at % (self.plan.interval.as_micros() as Micros) < step_of(&self.plan) {
                self.serve_callers(replica);
            }
            self.record_id(replica);
            self.finish_leaving(replica);
        }
    }

    /// Records a process's replica id once it has one, or reports that it failed to start.
    fn record_id(&mut self, replica: usize) {
        let Some(process) = &self.replicas[replica].process else { return };
        let Drive::Pod(pod) = &process.drive else { return };

        if let Some(why) = pod.seen.failed.take() {
            self.oracle.violated(self.at, "a pod joins", || format!("replica {replica}: {why}"));
            return;
        }

        let Some(id) = pod.seen.me.get().filter(|id| self.replicas[replica].id != *id) else { return };
        self.replicas[replica].id = id;
        self.by_id.insert(id, replica);
        self.trace.note(&[15, replica as u64, id.bits() as u64]);
        self.line(Some(replica), || format!("has id {id}"));
    }
}
