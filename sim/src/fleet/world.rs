//! The state of one simulation run, and its event loop.
//!
//! Invariant: after every event, each replica's outgoing messages, wake-ups and deadlines have been collected, as the
//! production loop would collect them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use quotum::ledger::ReplicaId;
use quotum::{Mode, Quota};

use super::buckets::BucketRun;
use super::budgets::BudgetRun;
use super::caller_load::CallerReservations;
use super::days::DayRun;
use super::directory::Registry;
use super::events::Boundary;
use super::in_flight::SlotOracle;
use super::kubernetes::{Action, Cluster};
use super::life::LifeRun;
use super::measure::Measure;
use super::metered::MeteredClients;
use super::network::Links;
use super::outcome::{Outcome, RunOptions};
use super::pods::Pods;
use super::queue::{Event, Queue};
use super::replica::Replica;
use super::state::MemoryStore;
use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::oracle::Oracle;
use crate::rng::Rng;
use crate::scenario::{Layer, Plan};
use crate::trace::Trace;
use crate::workload::{Arrivals, zipf_weights};

/// Runs one simulation, as described by `plan`, and returns its figures and any violated invariant.
pub(crate) fn run(plan: &Plan, options: RunOptions) -> Outcome {
    if let Some(script) = &plan.jobs {
        return super::pods::run_jobs(plan, script, options);
    }
    if let Some(script) = &plan.together {
        return super::pods::run_together(plan, script, options);
    }
    if let Some(script) = &plan.tenants {
        return super::pods::run_tenants(plan, script, options);
    }

    let mut world = World::new(plan.clone(), options);
    world.begin();
    if world.pods.is_some() {
        world.run_pods();
        return world.finish();
    }

    let max_pending = MAX_PENDING * world.plan.slots.div_ceil(100).max(1);
    while let Some((at, event)) = world.queue.pop() {
        // Stop at the end or at the first violated invariant. A run that measures every window's utilization continues
        // after a violation, so that its figures are complete.
        if at > world.plan.end || (world.oracle.violation.is_some() && world.plan.utilization.is_none()) {
            break;
        }

        world.at = at;
        world.step(event);
        if world.queue.len() > max_pending {
            world.oracle.violated(at, "messages do not multiply", || format!("over {max_pending} events are pending"));
            break;
        }
    }

    world.at = world.plan.end;
    world.finish()
}

/// The complete state of one run.
#[derive(Debug)]
pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) options: RunOptions,
    pub(super) at: Micros,
    pub(super) queue: Queue,
    pub(super) trace: Trace,
    pub(super) oracle: Oracle,
    pub(super) reached: BTreeSet<&'static str>,
    /// All replicas, including dead ones. A replica's number is its index.
    pub(super) replicas: Vec<Replica>,
    /// The running replica at each address.
    pub(super) by_addr: BTreeMap<SocketAddr, usize>,
    pub(super) by_id: BTreeMap<ReplicaId, usize>,
    /// The pod addresses. An index into this list is called a slot, and at most one process runs in each.
    pub(super) slots: Vec<SocketAddr>,
    /// Every version of the limits rolled out so far. A version is empty if the deployment is not configured in it.
    pub(super) versions: Vec<Vec<Quota>>,
    /// For each entry of `versions`, which of the plan's alternative limit configurations (`Plan::sets`) it is, if the
    /// plan has any.
    pub(super) sets: Vec<usize>,
    /// The index into `versions` of the limits at each address number. An address added later starts with the latest.
    pub(super) slot_versions: BTreeMap<usize, usize>,
    pub(super) registry: Registry,
    pub(super) kubernetes: Option<Cluster>,
    pub(super) links: Links,
    /// The simulated state file at each address number, if the plan persists state across restarts.
    pub(super) stores: BTreeMap<usize, MemoryStore>,
    /// How often the machines have rebooted.
    pub(super) reboots: u8,
    /// The complete production pods. `None` if the simulator calls the replicas' protocol logic directly.
    pub(super) pods: Option<Box<Pods>>,
    pub(super) boundary: Boundary,
    pub(super) arrivals: Arrivals,
    pub(super) metered: MeteredClients,
    pub(super) measure: Option<Measure>,
    pub(super) waits: Vec<Micros>,
    pub(super) weights: Vec<f64>,
    pub(super) network_rng: Rng,
    pub(super) pods_rng: Rng,
    pub(super) reserved: CallerReservations,
    pub(super) budget: BudgetRun,
    pub(super) buckets: BucketRun,
    pub(super) days: DayRun,
    pub(super) life: LifeRun,
    pub(super) slot_oracle: SlotOracle,
    pub(super) next_permit: u64,
    /// Requests for a quota transfer that were granted, as (granting replica, requester, sequence number). Used to
    /// detect a second grant.
    pub(super) granted: BTreeSet<(usize, ReplicaId, u64)>,
    /// Confirmed deaths, as (observing replica, dead replica).
    pub(super) deaths: BTreeSet<(usize, ReplicaId)>,
    /// The replicas whose status shows that they have joined the fleet. Used only in runs with complete pods.
    pub(super) joined: BTreeSet<usize>,
    /// The last time at which a replica started, joined, died or was confirmed dead.
    pub(super) last_change: Micros,
    /// The last time at which a replica got new limits.
    pub(super) last_reconfigured: Option<Micros>,
}

impl World {
    fn new(plan: Plan, options: RunOptions) -> Self {
        let check_upstream = plan.clock_range_ms == 0 && plan.drift_ppm == 0;
        let slots = (0..plan.slots + plan.ghosts).map(super::directory::address).collect();
        let network_rng = Rng::stream(plan.seed ^ options.entropy.unwrap_or(0), "network");
        let first_limits = match plan.sets.first() {
            Some(set) => set.quotas.clone(),
            None if plan.unknown => Vec::new(),
            None => plan.quotas.clone(),
        };

        Self {
            at: 0,
            queue: Queue::default(),
            trace: Trace::new(options.trace),
            oracle: Oracle::new(&plan, check_upstream),
            reached: BTreeSet::new(),
            replicas: Vec::new(),
            by_addr: BTreeMap::new(),
            by_id: BTreeMap::new(),
            slots,
            versions: vec![first_limits],
            sets: vec![0],
            slot_versions: BTreeMap::new(),
            registry: Registry::default(),
            kubernetes: plan.kubernetes.map(|spec| Cluster::new(spec, plan.slots, plan.seed)),
            links: Links::default(),
            stores: BTreeMap::new(),
            reboots: 0,
            pods: (plan.layer == Layer::Turmoil).then(|| Box::new(Pods::new(&plan, options.canary))),
            boundary: Boundary::new(options.canary),
            arrivals: Arrivals::new(plan.workload.clone(), plan.seed),
            metered: MeteredClients::new(options.canary),
            waits: Vec::new(),
            measure: plan.measure_from.map(|from| Measure::new(&plan, from)),
            weights: zipf_weights(plan.slots + 64),
            network_rng,
            pods_rng: Rng::stream(plan.seed, "pods"),
            reserved: CallerReservations::new(plan.seed),
            budget: BudgetRun::new(&plan),
            buckets: BucketRun::default(),
            days: DayRun::default(),
            life: LifeRun::new(plan.seed),
            slot_oracle: SlotOracle::new(&plan),
            next_permit: 0,
            granted: BTreeSet::new(),
            deaths: BTreeSet::new(),
            joined: BTreeSet::new(),
            last_change: 0,
            last_reconfigured: None,
            plan,
            options,
        }
    }

    fn begin(&mut self) {
        if self.plan.life.is_some() {
            return self.begin_life();
        }
        if self.plan.buckets.is_some() {
            return self.begin_buckets();
        }

        if self.plan.ghosts > 0 {
            self.reach("a listed replica never starts");
            for ghost in self.plan.slots..self.slots.len() {
                self.registry.register(self.slots[ghost], 0);
            }
        }

        for slot in 0..self.plan.slots {
            let at = self.pods_rng.below(self.plan.start_spread.max(1));
            self.queue.push(at, Event::Start { slot });
        }

        for (fault, scheduled) in self.plan.faults.iter().enumerate() {
            self.queue.push(scheduled.at, Event::Begin { fault });
            self.queue.push(scheduled.until, Event::Finish { fault });
        }
        if self.plan.finale {
            self.queue.push(self.plan.end - FINALE, Event::Finale);
        }
        if self.kubernetes.is_some() {
            self.schedule(0, Action::Reconcile);
        }

        self.schedule_budgets();
        self.schedule_slots();
        if let Some(traffic) = self.plan.traffic {
            self.start_metered(&traffic);
        } else {
            let first = self.arrivals.next(1.0);
            self.queue.push(first.at, Event::Arrival(Box::new(first)));
        }

        self.queue.push(self.check_every(), Event::Check);
    }

    pub(super) fn step(&mut self, event: Event) {
        if let Some(at) = self.postponed_until(&event) {
            return self.queue.push(at, event);
        }

        match event {
            Event::Start { slot } => self.start(slot),
            Event::Tick { replica } => self.tick(replica),
            Event::Timeout { replica, at_ms } => self.timeout(replica, at_ms),
            Event::Lookup { replica } => self.lookup(replica),
            Event::Datagram(datagram) => self.deliver(*datagram),
            Event::Arrival(request) => self.arrive(*request),
            Event::Retry(request) => self.offer(*request),
            Event::End { replica, permit } => self.end(replica, permit),
            Event::HangUp { replica, ticket } => self.hang_up(replica, ticket),
            Event::Begin { fault } => self.begin_fault(fault),
            Event::Finish { fault } => self.finish_fault(fault),
            Event::Roll { slots, pause, same_slot } => self.replace_next(slots, pause, same_slot),
            Event::Reconfigure { slot, version } => self.reconfigure(slot, version),
            Event::Delist { addr } => self.delist(addr),
            Event::Kubernetes(action) => self.run_action(action),
            Event::Budget(step) => self.run_budget_step(*step),
            Event::Slots(step) => self.run_slots_step(*step),
            Event::Metered(step) => self.run_metered_step(*step),
            Event::Burst => self.continue_burst(),
            Event::Bucket(step) => self.run_bucket_step(step),
            Event::Life(step) => self.run_life_step(*step),
            Event::Finale => self.kill_last_replica(),
            Event::Check => {
                self.check();
                self.observe_budgets();
                self.observe_slots();
                self.queue.push(self.at + self.check_every(), Event::Check);
            }
        }
    }

    fn finish(mut self) -> Outcome {
        if self.oracle.violation.is_none() && self.plan.life.is_none() && self.plan.buckets.is_none() {
            self.check();
            self.check_end();
            self.check_losses();
        }

        self.oracle.finish();
        self.count_days();
        if let Some(windows) = self.windows_of_upstreams() {
            self.oracle.figures.windows = windows;
        }

        if self.plan.mode != Mode::Strict && self.oracle.figures.overshoot_max > 0 {
            self.reach("over the limit, as the mode allows");
        }
        if self.oracle.figures.uncovered_max > 0 {
            self.reach("an overrun exceeded the limit");
        }

        let mut efficiency = self.check_utilization().or(self.slot_efficiency());
        let mut efficiency_of_components = None;
        if let Some(measure) = self.measure.take() {
            for (window, admitted, central) in measure.windows(&self.oracle) {
                self.line(None, || format!("window {window}: {admitted} admitted, {central} by a central counter"));
            }
            let measured = measure.results(&self.oracle, &self.plan, self.at);
            efficiency = measured.overall;
            efficiency_of_components = measured.of_components;
        }

        // Drop the remaining processes. This is not part of the run, so their refunds are not counted.
        self.replicas.clear();

        Outcome {
            hash: self.trace.hash(),
            violation: self.oracle.violation.or(self.oracle.missed_goal),
            figures: self.oracle.figures,
            reached: self.reached,
            efficiency,
            efficiency_of_components,
            waits: self.waits,
            served: self.metered.served,
            lines: self.trace.into_lines(),
        }
    }

    /// Returns the interval between invariant checks. It is longer in runs of many windows, and if the gossip
    /// interval is 1 s or more.
    fn check_every(&self) -> Micros {
        if self.plan.days.is_some() {
            return self.plan.interval.as_micros() as Micros;
        }
        if self.plan.traffic.is_some() || !self.plan.losses.usable.is_empty() {
            return self.plan.window() / 10;
        }
        if self.plan.interval.as_millis() < 1_000 { CHECK_EVERY } else { self.plan.interval.as_micros() as Micros }
    }

    /// Returns the true time in milliseconds since the Unix epoch.
    pub(super) fn true_ms(&self) -> u64 {
        EPOCH_MS + (self.plan.phase + self.at) / 1_000
    }

    pub(super) fn in_calm(&self) -> bool {
        self.at >= self.plan.storm
    }

    pub(super) fn reach(&mut self, what: &'static str) {
        self.reached.insert(what);
    }

    pub(super) fn line(&mut self, replica: Option<usize>, text: impl FnOnce() -> String) {
        self.trace.line(self.at, replica, text);
    }
}

/// How long before the end of the run one more replica is killed and restarted, if the plan asks for that. It is long
/// enough for all replicas, including the new one, to learn the dead one's usage.
const FINALE: Micros = 2_700_000;

/// Maximum number of pending events per 100 pods, above which the run fails as a message storm. 100 replicas with 0.5 s
/// of datagrams in flight stay below it.
const MAX_PENDING: usize = 100_000;

/// The default interval between invariant checks.
const CHECK_EVERY: Micros = 200_000;
