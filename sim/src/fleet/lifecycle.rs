//! The lifecycle of a simulated replica: start, graceful shutdown and death.
//!
//! Invariant: a process registers its address before its first lookup, and a leaving process runs until it has
//! transferred its quota to its peers or its drain time is over.

use quotum::ledger::{Directory, Endpoint, FirstWindow, Ledger, LostPods, OnSilence, ReplicaId, RosterSettings};
use quotum::{Limiter, Timestamp};

use super::caller_load::CallerLoad;
use super::clock::SharedClock;
use super::directory::node;
use super::events::LoopState;
use super::in_flight::SlotLoad;
use super::life::LifeLoad;
use super::queue::Event;
use super::replica::{Drive, Process, Replica, WindowRights};
use super::waker::Woken;
use super::world::World;
use super::{DEPLOYMENT, pods};
use crate::canary::Canary;

impl World {
    /// Starts a process at address number `slot`, unless one is running there.
    pub(super) fn start(&mut self, slot: usize) {
        let addr = self.slots[slot];
        if self.by_addr.contains_key(&addr) || self.kubernetes.as_ref().is_some_and(|cluster| !cluster.can_start(slot))
        {
            return;
        }
        if self.plan.days.is_some() {
            self.start_day_pod(slot);
        }

        let number = self.replicas.len();
        let range = self.plan.clock_range_ms;
        let offset_ms = self.pods_rng.around_zero(range);
        let drift_ppm = self.pods_rng.around_zero(self.plan.drift_ppm);
        let random = (u128::from(self.pods_rng.next()) << 64) | u128::from(self.pods_rng.next());
        let mut replica = Replica {
            slot,
            id: ReplicaId::from_bits(0),
            addr,
            born: self.at,
            died: None,
            leaving: None,
            version: self.version_of(slot),
            offset_ms,
            drift_ppm,
            paused: false,
            resumed_at: self.at,
            behind_ms: 0,
            process: None,
            left_behind: Vec::new(),
            left_gracefully: false,
            respawns: false,
            latest_ms: 0,
            calm_wrongful: 0,
            calm_offered: 0,
        };

        let started = Timestamp::from_unix_ms(replica.local_ms(self.at, self.plan.phase));
        replica.id = ReplicaId::new(started, random);
        let before = self.replicas.iter().rev().find(|earlier| earlier.slot == slot).map(|earlier| earlier.id);
        if let (Some(Canary::ReusedId), Some(before)) = (self.options.canary, before) {
            replica.id = before;
        }
        if matches!(self.options.canary, Some(Canary::NoFloor | Canary::ShareWithoutEntitlement)) {
            replica.behind_ms = 30_000;
        }

        let id = replica.id;
        if self.kubernetes.is_some() {
            self.container_started(slot);
        } else {
            self.registry.register(addr, self.at);
        }
        self.last_change = self.at;
        self.by_addr.insert(addr, number);
        self.by_id.insert(id, number);
        self.replicas.push(replica);
        self.replicas[number].process = Some(self.process(number, id));

        self.trace.note(&[3, slot as u64, id.bits() as u64]);
        self.line(Some(number), || format!("starts in slot {slot} as {id}, clock {offset_ms:+} ms {drift_ppm:+} ppm"));

        if self.pods.is_some() {
            return;
        }

        self.lookup(number);
        let tick = self.pods_rng.below(self.plan.interval.as_micros() as u64);
        self.queue.push(self.at + tick, Event::Tick { replica: number });
    }

    fn process(&mut self, number: usize, id: ReplicaId) -> Process {
        let clock =
            SharedClock::starting_at(self.replicas[number].local_ms(self.at, self.plan.phase), self.has_sickness());
        let settings = self.roster_settings();

        let addr = self.replicas[number].addr;
        let pod_name = self.kubernetes.as_ref().and_then(|cluster| cluster.pod_name(self.replicas[number].slot));
        let slot =
            Endpoint { node: pod_name.unwrap_or_else(|| node(addr)).into(), addr, exclusive: self.plan.exclusive };

        let version = self.version_of(self.replicas[number].slot);
        let has_deployment = !self.versions[version].is_empty();
        let true_ms = self.true_ms();
        if let Some(changes) = &mut self.oracle.changes {
            changes.starts(number, self.sets[version], true_ms);
        }

        let limiter = self.limiter(&clock, version);
        self.set_lost_pods(&limiter);

        if self.plan.persists_state {
            self.restore_state(number, &limiter);
        }

        let caller_load = CallerLoad::new(&limiter, &self.plan.callers);
        let budget_load = self.budget_load(self.replicas[number].slot, &limiter);
        let slot_load = SlotLoad::new(&limiter, &self.plan);
        let life_load = self.plan.life.as_ref().map(|_| LifeLoad::new(&limiter, &self.plan, version > 0));
        super::life::report_provider_limit(&limiter, &self.plan);

        let keys = self.keys(number);
        let drive = match &mut self.pods {
            None => {
                limiter.attach(id, slot.clone(), settings, self.plan.interval).expect("a new limiter");
                Drive::Simulated(Box::new(LoopState::new(id)))
            }
            Some(pods) => {
                let config = pods::config(&self.plan, &self.slots, addr, keys);
                Drive::Pod(pods.start(number, limiter.clone(), config))
            }
        };

        let twin = matches!(self.options.canary, Some(Canary::ShareTakenTwice | Canary::ReleaseStepTwice)).then(|| {
            let twin = self.limiter(&clock, version);
            twin.attach(id, slot, settings, self.plan.interval).expect("a new limiter");
            twin
        });

        Process {
            handle: limiter.handle(deployment_name(has_deployment)).expect("the deployment was just added"),
            limiter,
            has_deployment,
            twin,
            clock,
            queued: Default::default(),
            flights: Default::default(),
            woken: Woken::default(),
            caller_load,
            budget_load,
            slot_load,
            life_load,
            drive,
        }
    }

    /// Returns the plan's membership settings, unless a planted bug changes them.
    fn roster_settings(&self) -> RosterSettings {
        let mut settings = self.plan.settings;
        match self.options.canary {
            Some(Canary::FirstWindowAdmit) => settings.first_window = FirstWindow::Admit,
            Some(Canary::ShareWithoutEntitlement | Canary::NoAck) => {
                settings.on_silence = OnSilence::FairShare;
                settings.patience = std::time::Duration::ZERO;
            }
            Some(Canary::PresetWaits) if self.plan.preset.is_some() => settings.first_window = FirstWindow::Wait,
            Some(Canary::BucketStartsEmpty) => settings.first_window = FirstWindow::Wait,
            _ => {}
        }
        settings
    }

    /// Sets how a new replica treats lost pods, according to the plan and the planted bug.
    fn set_lost_pods(&self, limiter: &Limiter) {
        let canary = self.options.canary;

        if self.plan.preset.is_none() {
            let is_planted = canary == Some(Canary::KeepIgnored);
            limiter.set_lost_pods(if is_planted { LostPods::Reclaim } else { self.plan.losses.lost_pods });
        } else if matches!(canary, Some(Canary::PresetKeeps | Canary::NoTakeover)) {
            limiter.set_lost_pods(LostPods::Keep);
        } else if canary == Some(Canary::PresetFailsOver) && self.plan.life.is_some() {
            limiter.set_lost_pods(LostPods::Failover);
        }
    }

    pub(super) fn limiter(&mut self, clock: &SharedClock, version: usize) -> Limiter {
        let seed = self.pods_rng.next();
        let builder = self.deployments(version).clock(clock.clone()).seed(seed);
        builder.build().expect("the plan's quotas are valid")
    }

    /// Updates a replica's clock to the current virtual time and returns its reading.
    pub(super) fn set_clock(&mut self, replica: usize) -> u64 {
        let ms = self.replicas[replica].local_ms(self.at, self.plan.phase);
        let incarnation = &mut self.replicas[replica];
        incarnation.latest_ms = incarnation.latest_ms.max(ms);
        if let Some(process) = &incarnation.process {
            process.clock.set(ms);
        }
        ms
    }

    /// Returns the time by which a replica's gossip loop runs. If its clock can jump, that is for the limiter to say.
    pub(super) fn loop_ms(&self, replica: usize) -> u64 {
        match &self.replicas[replica].process {
            Some(process) if self.has_sickness() => process.limiter.now().unix_ms(),
            _ => self.replicas[replica].local_ms(self.at, self.plan.phase),
        }
    }

    /// Calls `act` on a replica's ledger, its quota and membership state. If a planted bug gave the replica a second
    /// limiter (`twin`), calls it on that one too.
    pub(super) fn with(&mut self, replica: usize, act: impl Fn(&mut Ledger, Timestamp)) {
        self.set_clock(replica);
        let Some(process) = &self.replicas[replica].process else { return };
        process.limiter.with_ledger(&act);
        if let Some(twin) = &process.twin {
            twin.with_ledger(|ledger, now| {
                act(ledger, now);
                while ledger.poll_transmit().is_some() {}
            });
        }
    }

    /// Polls a replica's woken requests. Also sends its pending messages, unless it is a complete pod that does so
    /// itself.
    pub(super) fn flush(&mut self, replica: usize) {
        self.set_clock(replica);
        self.serve_woken(replica);
        self.serve_budget_requests(replica);
        self.serve_slot_requests(replica);
        self.serve_life_requests(replica);
        if self.pods.is_none() {
            self.drain(replica);
        }
    }

    /// Records that a replica joined, began to leave or was confirmed dead, for the oracle that checks changes of
    /// limits.
    pub(super) fn note_membership_change(&mut self) {
        let true_ms = self.true_ms();
        if let Some(changes) = &mut self.oracle.changes {
            changes.membership_events(true_ms);
        }
    }

    /// Starts a replica's graceful shutdown.
    pub(super) fn leave(&mut self, replica: usize) {
        if !self.replicas[replica].serves() {
            return;
        }

        self.replicas[replica].leaving = Some(self.at);
        self.note_membership_change();

        let has_parked = self.replicas[replica].process.as_ref().is_some_and(|process| !process.queued.is_empty());
        if has_parked || self.has_queued_requests(replica) {
            self.reach("queued while the pod left");
        }

        self.trace.note(&[6, replica as u64]);
        self.line(Some(replica), || "begins to leave".to_owned());

        match self.replicas[replica].process.as_ref().map(|process| &process.drive) {
            Some(Drive::Pod(pod)) => pod.hand_over(),
            _ => self.with(replica, Ledger::leave),
        }
        self.flush(replica);
    }

    /// Ends a leaving replica once its requests have finished and its quota is transferred, or when its drain time has
    /// run out.
    pub(super) fn finish_leaving(&mut self, replica: usize) {
        let Some(since) = self.replicas[replica].leaving else { return };
        let Some(process) = &self.replicas[replica].process else { return };

        let idle = process.flights.is_empty()
            && process.queued.is_empty()
            && process.budget_load.is_idle()
            && process.slot_load.is_idle()
            && process.life_load.as_ref().is_none_or(LifeLoad::is_idle);
        let done = idle
            && match &process.drive {
                Drive::Simulated(_) => process.limiter.with_ledger(|ledger, now| ledger.has_left(now)),
                Drive::Pod(pod) => pod.leave(),
            };

        if done || self.at >= since + self.plan.drain {
            self.replicas[replica].left_gracefully = done;
            self.write_usage_log(replica, usize::MAX);
            if self.plan.buckets.is_some() || self.plan.outages().is_some() {
                self.with(replica, |ledger, _| ledger.close_state());
            }
            self.reach(if done { "left gracefully" } else { "cut off while it left" });
            self.die(replica);
        }
    }

    /// Ends a process. Its unspent quota is lost, and its reservations stay charged.
    pub(super) fn die(&mut self, replica: usize) {
        if self.plan.days.is_some() {
            self.end_day_pod(replica);
        }
        self.end_budget_member(replica);
        self.measure_slots();
        let left_behind = self.rights_of(replica);
        self.note_charges(replica);
        self.detach_state(replica);

        let incarnation = &mut self.replicas[replica];
        if incarnation.process.take().is_none() {
            return;
        }

        incarnation.left_behind = left_behind;
        incarnation.died = Some(self.at);
        let true_ms = self.true_ms();
        if let Some(changes) = &mut self.oracle.changes {
            changes.ends(replica, true_ms);
        }

        let incarnation = &mut self.replicas[replica];
        let addr = incarnation.addr;
        if let Some(pods) = &mut self.pods {
            pods.stop(addr);
        }
        self.by_addr.remove(&addr);
        if incarnation.respawns {
            let slot = incarnation.slot;
            self.queue.push(self.at + 50_000, Event::Start { slot });
        }

        self.last_change = self.at;
        self.trace.note(&[7, replica as u64]);
        let unspent =
            |rights: &WindowRights| rights.amount as i64 - self.oracle.charged_by(replica, rights.quota, rights.window);
        let stranded: Vec<(u64, i64)> = (self.replicas[replica].left_behind.iter())
            .map(|rights| (rights.window, unspent(rights)))
            .filter(|(_, left)| *left != 0)
            .collect();
        self.line(Some(replica), || format!("dies; lost (window, unspent rights): {stranded:?}"));

        if self.kubernetes.is_some() {
            self.container_ended(replica);
        } else if self.plan.settings.directory == Directory::Name {
            self.queue.push(self.at + self.plan.delisted_after, Event::Delist { addr });
        }
    }
}

/// A placeholder deployment for replicas on which [`DEPLOYMENT`] is not configured.
const OTHER: &str = "other";

/// Returns [`DEPLOYMENT`] if the replica has it configured, and [`OTHER`] if not.
pub(super) const fn deployment_name(has_deployment: bool) -> &'static str {
    if has_deployment { DEPLOYMENT } else { OTHER }
}
