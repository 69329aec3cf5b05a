//! Reconciliation of the Deployment: starting, replacing and stopping pods.

use quotum::ledger::{Ledger, MAX_LEAD};

use super::{Action, Cluster};
use crate::Micros;
use crate::canary::Canary;
use crate::fault::Fault;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::scenario::{Discovery, Readiness};

/// The minimum and maximum time from the creation of a pod to the start of its process.
const SCHEDULING: (Micros, Micros) = (1_000_000, 2_000_000);

/// The time from the start of a process until it has received its peers' state through the gossip library, chitchat.
const GOSSIP_DELAY: Micros = 2_000_000;

const RECONCILE_EVERY: Micros = 200_000;

impl World {
    pub(super) fn cluster(&mut self) -> &mut Cluster {
        self.kubernetes.as_mut().expect("the plan runs on Kubernetes")
    }

    pub(in crate::fleet) fn schedule(&mut self, after: Micros, action: Action) {
        self.queue.push(self.at + after, Event::Kubernetes(action));
    }

    pub(in crate::fleet) fn run_action(&mut self, action: Action) {
        match action {
            Action::Reconcile => {
                self.probe();
                self.reconcile();
                self.track_dead_addresses();
                self.share_absence_timers(&self.running_pods());
                self.schedule(RECONCILE_EVERY, Action::Reconcile);
            }
            Action::Publish { slot, is_listed } => self.publish(slot, is_listed),
            Action::Leave { replica } => self.leave(replica),
            Action::Kill { replica } => self.die(replica),
            Action::Evict { slot } => self.delete_pod(slot),
        }
    }

    /// Starts a Kubernetes fault, such as a rollout or a lost node, that lasts until `until`.
    pub(in crate::fleet) fn begin_cluster_fault(&mut self, fault: &Fault, until: Micros) {
        match *fault {
            Fault::Rollout => self.cluster().revision += 1,
            Fault::ForceDelete { pod, grace, reuses_address } => {
                let Some((slot, replica)) = self.victim(pod) else { return };
                self.cluster().unreported.insert(replica);
                self.cluster().pods.remove(&slot);
                self.cluster().reused_slot = reuses_address.then_some(slot);
                self.publish(slot, false);
                if grace > 0 {
                    self.terminate(replica);
                }
                self.schedule(grace, Action::Kill { replica });
            }
            Fault::LoseNode { pod, keeps_running } => {
                let Some((slot, replica)) = self.victim(pod) else { return };
                self.cluster().unreported.insert(replica);
                self.cluster().lost.insert(slot);
                self.links.flaps.push((slot, 0));
                if !keeps_running {
                    self.die(replica);
                }
                self.schedule(until - self.at, Action::Evict { slot });
            }
            Fault::CrashLoop { pod } => {
                let Some((slot, replica)) = self.victim(pod) else { return };
                self.die(replica);
                self.queue.push(until, Event::Start { slot });
            }
            Fault::ForgetDead => self.forget_dead(),
            _ => {}
        }
    }

    /// Returns the address number and the replica of every pod that has a process on a healthy node, oldest address
    /// first.
    fn running_pods(&self) -> Vec<(usize, usize)> {
        let Some(cluster) = &self.kubernetes else { return Vec::new() };
        let slots = cluster.pods.keys().filter(|slot| !cluster.lost.contains(slot));
        slots.filter_map(|slot| Some((*slot, self.at_slot(*slot)?))).collect()
    }

    /// Chooses a running pod for a fault, if two others would remain. If all pods were lost, the new ones could spend
    /// the current window again (`first_window: admit`), which the checks would report.
    fn victim(&self, pod: usize) -> Option<(usize, usize)> {
        let running = self.running_pods();
        (running.len() > 2).then(|| running[pod % running.len()])
    }

    /// Runs `quotum forget ID` on one pod for every process that was killed.
    fn forget_dead(&mut self) {
        let Some(&(_, replica)) = self.running_pods().first() else { return };
        let killed = self.replicas.iter().filter(|dead| !dead.is_alive() && !dead.left_gracefully);
        for id in killed.map(|dead| dead.id.to_string()).collect::<Vec<_>>() {
            self.with(replica, |ledger, now| _ = ledger.forget(&id, now));
        }
        self.flush(replica);
    }

    /// Sends the peers' timers of how long each replica has been missing from discovery to every reachable pod that has
    /// run for `GOSSIP_DELAY`. In production, the gossip library chitchat carries these timers.
    pub(in crate::fleet) fn share_absence_timers(&mut self, running: &[(usize, usize)]) {
        for &(from_slot, from) in running {
            self.set_clock(from);
            let Some(process) = &self.replicas[from].process else { continue };
            let absences = process.limiter.with_ledger(|ledger, now| ledger.absences(now));
            for &(to_slot, to) in running.iter().filter(|(_, to)| *to != from && !absences.is_empty()) {
                if self.replicas[to].born + GOSSIP_DELAY <= self.at && !self.links.is_cut(from_slot, to_slot, self.at) {
                    self.with(to, |ledger, now| ledger.handle_absences(&absences, now));
                    self.flush(to);
                }
            }
        }
    }

    fn probe(&mut self) {
        for (slot, replica) in self.running_pods() {
            if self.cluster().is_ready(replica) {
                continue;
            }
            self.set_clock(replica);
            let readiness = self.cluster().spec.readiness;
            let is_ready = match readiness {
                _ if self.options.canary == Some(Canary::ReadyBeforeJoining) => true,
                Readiness::Port => self.at >= self.replicas[replica].born + self.cluster().pods[&slot].startup,
                Readiness::Limiter => (self.replicas[replica].process.as_ref())
                    .is_some_and(|process| process.limiter.with_ledger(|ledger, now| ledger.is_ready(now))),
            };
            let due = self.replicas[replica].born + (self.plan.settings.patience + MAX_LEAD).as_micros() as Micros;
            let is_restart = replica >= self.plan.slots && self.replicas[replica].leaving.is_none();
            if !is_ready && is_restart && self.plan.losses.is_connected && self.at > due + RECONCILE_EVERY {
                self.oracle
                    .violated(self.at, "a new pod becomes ready", || format!("replica {replica} is still unready"));
            }
            if is_ready {
                let at = self.at;
                self.cluster().ready_since.insert(replica, at);
                self.line(Some(replica), || "is ready".to_owned());
            }
        }
    }

    fn is_available(&self, slot: usize) -> bool {
        let Some(cluster) = self.kubernetes.as_ref().filter(|cluster| !cluster.lost.contains(&slot)) else {
            return false;
        };
        let replica = self.at_slot(slot).filter(|replica| !self.replicas[*replica].respawns);
        let since = replica.and_then(|replica| cluster.ready_since.get(&replica));
        since.is_some_and(|since| self.at >= since + cluster.spec.min_ready)
    }

    /// Takes one step towards the desired pods, with `maxSurge: 1` and `maxUnavailable: 0`. A static list has no spare
    /// address, so its pods are restarted in place, one at a time.
    fn reconcile(&mut self) {
        let Some(cluster) = &self.kubernetes else { return };
        let (old, new): (Vec<usize>, Vec<usize>) =
            cluster.pods.keys().partition(|slot| cluster.pods[*slot].revision < cluster.revision);
        let is_in_place = cluster.spec.discovery == Discovery::Static;
        if cluster.pods.len() < self.plan.slots + usize::from(!old.is_empty() && !is_in_place) {
            return self.add_pod();
        }
        // A restart in place passes over a lost pod.
        if !new.iter().all(|slot| self.is_available(*slot) || (is_in_place && cluster.lost.contains(slot))) {
            return;
        }
        match old.into_iter().min_by_key(|slot| self.is_available(*slot)) {
            Some(slot) if is_in_place => self.restart_pod(slot),
            Some(slot) => self.delete_pod(slot),
            None => {}
        }
    }

    fn add_pod(&mut self) {
        let reused_slot = self.cluster().reused_slot;
        let slot = match reused_slot {
            Some(slot) if self.at_slot(slot).is_some() => return, // The address is not free yet.
            Some(slot) => slot,
            None => self.new_slot(),
        };
        let cluster = self.cluster();
        cluster.reused_slot = None;
        cluster.create_pod(slot);
        let delay = cluster.rng.between(SCHEDULING.0, SCHEDULING.1);
        self.queue.push(self.at + delay, Event::Start { slot });
    }

    fn restart_pod(&mut self, slot: usize) {
        let cluster = self.cluster();
        let revision = cluster.revision;
        cluster.pods.entry(slot).and_modify(|pod| pod.revision = revision);
        if let Some(replica) = self.at_slot(slot) {
            self.replicas[replica].respawns = true;
            self.terminate(replica);
        }
    }

    fn delete_pod(&mut self, slot: usize) {
        let cluster = self.cluster();
        cluster.pods.remove(&slot);
        if cluster.lost.contains(&slot) {
            // No kubelet confirms the deletion, so the pod stays in the headless Service.
            if cluster.spec.discovery == Discovery::Api {
                self.publish(slot, false);
            }
            return;
        }
        match self.at_slot(slot) {
            Some(replica) => self.terminate(replica),
            None => self.publish(slot, false),
        }
    }

    /// Sends SIGTERM to a replica. It announces that it will stop, keeps serving for `linger`, and then leaves.
    fn terminate(&mut self, replica: usize) {
        self.line(Some(replica), || "receives SIGTERM".to_owned());
        let linger = self.cluster().spec.linger;
        self.with(replica, Ledger::retire);
        self.flush(replica);
        self.schedule(linger, Action::Leave { replica });
    }
}
