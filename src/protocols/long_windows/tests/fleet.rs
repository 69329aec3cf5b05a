//! A fleet of replicas with a simulated network and roster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::membership::view::PeerView;
use crate::protocols::long_windows::key::PodId;
use crate::protocols::long_windows::{
    AccountKey, LogState, LongWindowState, Message, Outcome, Period, Record, Rejection, Request, Resume, Ticket, View,
};
use crate::quota::{Timestamp, mix};

pub(super) const START: Timestamp = Timestamp::from_unix_ms(1_800_000_000_000);
pub(super) const DAY: Duration = Duration::from_secs(86_400);

pub(super) fn account(caller: u64) -> AccountKey {
    let period = Period { limit: 7, unit: 0, start: START, end: START.plus(DAY) };
    AccountKey { caller: [mix(caller + 1), mix(!caller)], period }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Life {
    Running,
    Leaving,
    /// It has stopped, and the roster does not know.
    Crashed,
    Dead,
}

/// A state directory.
#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) node: u64,
    pub(super) records: Vec<Record>,
    pub(super) share: Vec<u8>,
    /// What the next process finds its log to be like, unless that is whole.
    pub(super) state: Option<LogState>,
}

#[derive(Clone)]
pub(super) struct Pod {
    pub(super) disk: Option<Disk>,
    /// The pods before this one had all stopped when it started, so it never hears of them.
    pub(super) knows_from: usize,
    pub(super) replica: LongWindowState,
    pub(super) life: Life,
    /// The requests that wait for quota (`false`) or for their backup (`true`).
    pub(super) waiting: BTreeMap<Ticket, (Request, bool)>,
    /// The requests that were admitted and have not been settled.
    pub(super) admitted: Vec<Request>,
    pub(super) rejected: Vec<Rejection>,
}

impl Pod {
    pub(super) fn runs(&self) -> bool {
        matches!(self.life, Life::Running | Life::Leaving)
    }
}

#[derive(Clone)]
pub(super) struct Fleet {
    pub(super) resume: Resume,
    /// Whether pods stop waiting for those that they have never heard, and a majority needs no witness.
    pub(super) takes_over: bool,
    pub(super) now: Timestamp,
    pub(super) pods: Vec<Pod>,
    pub(super) network: Vec<(usize, usize, Vec<u8>)>,
    pub(super) cut: BTreeSet<(usize, usize)>,
    /// What the clients have been granted, less their refunds.
    pub(super) reserved: BTreeMap<AccountKey, u64>,
    pub(super) bytes: usize,
}

pub(super) const fn id(pod: usize) -> PodId {
    pod as PodId + 1
}

impl Fleet {
    pub(super) fn new(pods: usize) -> Self {
        let (network, cut, reserved) = Default::default();
        let mut fleet = Self {
            resume: Resume::WithWitness,
            takes_over: false,
            now: START,
            pods: Vec::new(),
            network,
            cut,
            reserved,
            bytes: 0,
        };
        (0..pods).for_each(|_| _ = fleet.start(&[]));
        fleet.run(2);
        fleet
    }

    pub(super) fn with_disks(pods: u64) -> Self {
        let mut fleet = Self::new(0);
        (0..pods).for_each(|_| _ = fleet.start_empty());
        fleet.run(2);
        fleet
    }

    /// Starts a pod that has these rows, and writes no log.
    pub(super) fn start(&mut self, log: &[Record]) -> usize {
        self.add(log, None)
    }

    pub(super) fn start_empty(&mut self) -> usize {
        self.start_from(Disk { node: self.pods.len() as u64, ..Disk::default() })
    }

    pub(super) fn start_from(&mut self, disk: Disk) -> usize {
        self.add(&disk.records.clone(), Some(disk))
    }

    /// Kills a pod, if it still runs, and starts another in its place.
    pub(super) fn restart(&mut self, pod: usize) -> usize {
        self.pods[pod].life = Life::Dead;
        self.start_from(self.pods[pod].disk.clone().unwrap())
    }

    /// Restarts pods together. They do not hear of the older pods until [`Fleet::heal`].
    pub(super) fn restart_together(&mut self, pods: &[usize]) -> Vec<usize> {
        let first = self.pods.len();
        let new = Vec::from_iter(pods.iter().map(|pod| self.restart(*pod)));
        new.iter().for_each(|pod| self.pods[*pod].knows_from = first);
        new
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.pods.iter_mut().for_each(|pod| pod.knows_from = 0);
    }

    fn add(&mut self, log: &[Record], mut disk: Option<Disk>) -> usize {
        let mut replica = LongWindowState::new(id(self.pods.len()), self.now);
        disk.iter().for_each(|disk| replica.restore_share(&disk.share));
        log.iter().for_each(|record| replica.restore(*record, self.now));
        if let Some(disk) = &mut disk {
            replica.enable_log();
            replica.trust_log(disk.state.take().unwrap_or(LogState::Whole), self.now);
            replica.attach(id(self.pods.len()), disk.node);
        }
        replica.wake(self.now);
        let (waiting, admitted, rejected) = Default::default();
        self.pods.push(Pod { disk, knows_from: 0, replica, life: Life::Running, waiting, admitted, rejected });
        self.pods.len() - 1
    }

    fn write_log(&mut self, pod: usize, max: usize) {
        let Pod { disk: Some(disk), replica, .. } = &mut self.pods[pod] else { return };
        let (records, batch) = replica.take_records(max);
        disk.records.extend(records);
        replica.stored_share().clone_into(&mut disk.share);
        replica.handle_logged(batch);
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.pods.len()).filter(|pod| self.pods[*pod].runs()).collect()
    }

    /// Brings one pod's roster up to date.
    pub(super) fn look(&mut self, pod: usize) {
        let listed = self.pods.iter().enumerate().filter(|(other, it)| *other != pod && it.life != Life::Dead);
        let (known, unknown): (Vec<_>, Vec<_>) = listed.partition(|(other, _)| *other >= self.pods[pod].knows_from);
        let node = |pod: &Pod| pod.disk.as_ref().map(|disk| disk.node);
        let has_namesake = known.iter().any(|(_, other)| node(other) == node(&self.pods[pod]));
        let listed = 1 + known.len() + unknown.len();
        let peers = known.into_iter().map(|(other, it)| PeerView {
            id: id(other),
            is_leaving: it.life == Life::Leaving,
            is_reachable: it.runs() && !self.cut.contains(&(pod, other)) && !self.cut.contains(&(other, pod)),
        });
        let peers = Vec::from_iter(peers);
        let staying = 1 + peers.iter().filter(|peer| peer.is_reachable && !peer.is_leaving).count();
        let takes_over = self.takes_over && 2 * staying > listed;
        let resume = match (has_namesake, takes_over) {
            (true, _) => Resume::Never,
            (false, true) => Resume::WithoutWitness,
            (false, false) => self.resume,
        };
        let is_retired = self.pods[pod].life == Life::Leaving;
        let view = View {
            newcomers: peers.iter().map(|peer| peer.id).collect(),
            peers,
            is_complete: unknown.is_empty(),
            has_given_up: takes_over,
            is_retired,
            is_roster_acked: true,
            resume,
            ..View::default()
        };
        self.pods[pod].replica.set_view(view, self.now);
        self.drain(pod);
    }

    pub(super) fn leave(&mut self, pod: usize) {
        self.pods[pod].life = Life::Leaving;
        self.look(pod);
    }

    pub(super) fn isolate(&mut self, side: &[usize]) {
        for (a, b) in side.iter().flat_map(|a| (0..64).filter(|b| !side.contains(b)).map(|b| (*a, b))) {
            self.cut.extend([(a, b), (b, a)]);
        }
    }

    /// Collects a pod's decisions and messages.
    pub(super) fn drain(&mut self, pod: usize) {
        loop {
            self.write_log(pod, 0);
            let Some((ticket, decision)) = self.pods[pod].replica.poll_decision() else { break };
            let (request, is_reserved) = self.pods[pod].waiting.remove(&ticket).unwrap();
            match decision {
                Ok(()) if is_reserved => self.grant(pod, request),
                Ok(()) => {
                    self.pods[pod].replica.track(request.key, request.cost, false);
                    self.back_up(pod, request);
                }
                Err(why) => {
                    let me = &mut self.pods[pod];
                    me.rejected.push(why);
                    me.replica.settle(request.key, request.limit, request.cost * u64::from(is_reserved), 0, self.now);
                }
            }
        }
        while let Some((to, message)) = self.pods[pod].replica.poll_transmit() {
            let bytes = message.encode();
            self.bytes += bytes.len();
            self.network.push((pod, to as usize - 1, bytes));
        }
    }

    fn back_up(&mut self, pod: usize, request: Request) {
        match self.pods[pod].replica.await_backup(self.now) {
            Some(ticket) => _ = self.pods[pod].waiting.insert(ticket, (request, true)),
            None => self.grant(pod, request),
        }
    }

    fn grant(&mut self, pod: usize, request: Request) {
        let reserved = self.reserved.entry(request.key).or_default();
        *reserved += request.cost;
        assert!(*reserved <= request.limit, "{reserved} reserved of {}", request.limit);
        self.pods[pod].admitted.push(request);
    }

    pub(super) fn send(&mut self, pod: usize, request: Request) {
        match self.pods[pod].replica.reserve(request, self.now) {
            Outcome::Admitted if request.may_wait => self.back_up(pod, request),
            Outcome::Admitted => self.grant(pod, request),
            Outcome::Queued(ticket) => _ = self.pods[pod].waiting.insert(ticket, (request, false)),
            Outcome::Denied(why) => self.pods[pod].rejected.push(why),
        }
        self.drain(pod);
    }

    pub(super) fn settle(&mut self, pod: usize, request: Request, used: u64) {
        *self.reserved.get_mut(&request.key).unwrap() -= request.cost - used;
        self.pods[pod].replica.settle(request.key, request.limit, request.cost, used, self.now);
        self.drain(pod);
    }

    pub(super) fn deliver(&mut self, (from, to, bytes): (usize, usize, Vec<u8>)) {
        if self.pods[to].runs() && !self.cut.contains(&(from, to)) {
            self.pods[to].replica.handle_message(id(from), Message::decode(&bytes).unwrap(), self.now);
            self.drain(to);
        }
    }

    /// Delivers the messages that are under way, but not their replies.
    pub(super) fn trip(&mut self) {
        std::mem::take(&mut self.network).into_iter().for_each(|message| self.deliver(message));
    }

    /// Delivers messages until there are none. Returns the number of one-way trips.
    pub(super) fn quiesce(&mut self) -> usize {
        let mut trips = 0;
        while !self.network.is_empty() {
            self.trip();
            trips += 1;
            assert!(trips < 10_000, "the pods never stop sending");
        }
        trips
    }

    pub(super) fn pass(&mut self, ms: u64) {
        self.now = self.now.plus(Duration::from_millis(ms));
        for pod in self.running() {
            if self.pods[pod].replica.poll_timeout().is_some_and(|at| at <= self.now) {
                self.pods[pod].replica.handle_timeout(self.now);
                assert!(self.pods[pod].replica.poll_timeout().is_none_or(|at| at > self.now), "the driver would spin");
                self.drain(pod);
            }
        }
    }

    pub(super) fn tick(&mut self, pod: usize) {
        self.pods[pod].replica.handle_tick(self.now);
        self.write_log(pod, usize::MAX);
        self.drain(pod);
    }

    pub(super) fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.pass(100);
            self.running().into_iter().for_each(|pod| self.look(pod));
            self.running().into_iter().for_each(|pod| self.tick(pod));
            self.quiesce();
            for pod in self.pods.iter_mut().filter(|pod| pod.life == Life::Leaving && pod.replica.has_left()) {
                pod.life = Life::Dead;
            }
        }
    }

    /// Sends a request and waits for its result.
    pub(super) fn acquire(&mut self, pod: usize, key: AccountKey, limit: u64, cost: u64) -> Result<(), Rejection> {
        self.pods[pod].rejected.clear();
        self.send(pod, Request { key, limit, cost, may_wait: true });
        self.quiesce();
        while !self.pods[pod].waiting.is_empty() {
            self.pass(10);
            self.quiesce();
        }
        self.pods[pod].rejected.pop().map_or(Ok(()), Err)
    }

    /// Sends requests for one unit to these pods in turn until all reject one. Returns how many were admitted.
    pub(super) fn spend(&mut self, pods: &[usize], key: AccountKey, limit: u64) -> u64 {
        let mut round = || pods.iter().filter(|pod| self.acquire(**pod, key, limit, 1).is_ok()).count() as u64;
        std::iter::from_fn(|| Some(round()).filter(|admitted| *admitted > 0)).sum()
    }

    pub(super) fn log(&self, pod: usize) -> Vec<Record> {
        self.pods[pod].replica.records_after(None, usize::MAX)
    }

    pub(super) fn used(&self, pod: usize, key: AccountKey) -> u64 {
        self.pods[pod].replica.figures(&key, 1, self.now).used
    }

    pub(super) fn replace(&mut self, pod: usize) -> usize {
        let new = self.start(&[]);
        self.run(2);
        self.leave(pod);
        self.run(3);
        assert_eq!(self.pods[pod].life, Life::Dead);
        new
    }
}
