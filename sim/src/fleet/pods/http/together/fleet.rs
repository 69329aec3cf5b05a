//! The pods, their files, and the network between them. Pods are named by their address numbers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quotum::Limiter;
use quotum::cluster::{Cluster, KeyRing};
use quotum::config::{Flags, Source};
use quotum::ledger::MemoryLog;
use quotum::server::lifecycle::Serving;
use quotum::server::{Client, Pod};
use tokio::sync::{mpsc, watch};

use super::traffic::{Door, Log, PRICE, Upstream};
use crate::fleet::pods::http::tenants::files::{GATEWAY_KEY, sha256};
use crate::fleet::pods::http::tenants::net::{Port, pause};
use crate::fleet::pods::http::without_files;
use crate::fleet::pods::net::{PodNet, Wire};
use crate::fleet::{KEY, directory, pods};
use crate::rng::Rng;
use crate::scenario::Plan;
use crate::together::{BUDGET, Limits, WINDOW};

const CONFIG_FILE: &str = "quotum.yaml";

/// A pod that is not ready after this many ms fails the run.
const READY_WITHIN: u64 = 10_000;

struct Process {
    door: Door,
    _alive: watch::Sender<()>,
    wire: Wire,
    limiter: Limiter,
    reload: Box<dyn Fn() + Send>,
    /// `None` once it is leaving.
    serving: Option<Serving>,
}

#[derive(Default)]
struct State {
    processes: BTreeMap<usize, Process>,
    /// The usage log of each pod that DNS lists, whether or not its process runs.
    logs: BTreeMap<usize, MemoryLog>,
    isolated: Option<usize>,
    started: u64,
}

pub(super) struct Fleet {
    plan: Plan,
    folder: tempfile::TempDir,
    log: Log,
    state: Mutex<State>,
}

impl Fleet {
    pub(super) fn new(plan: &Plan, limits: Limits, log: Log) -> Arc<Self> {
        let folder = tempfile::tempdir().expect("a temporary folder can be created");
        let fleet = Arc::new(Self { plan: plan.clone(), folder, log, state: Mutex::default() });
        fleet.reload(limits);
        tokio::spawn(Arc::clone(&fleet).resolve());
        fleet
    }

    pub(super) fn door(&self, pod: usize) -> Door {
        self.state().processes[&pod].door.clone()
    }

    /// Returns the pods that a load balancer would use.
    pub(super) fn ready(&self) -> Vec<usize> {
        let is_ready =
            |it: &Process| it.serving.is_some() && it.limiter.with_ledger(|ledger, now| ledger.is_ready(now));
        self.state().processes.iter().filter(|(_, it)| is_ready(it)).map(|(pod, _)| *pod).collect()
    }

    /// Returns the running pods that are not cut off.
    pub(super) fn connected(&self) -> Vec<usize> {
        let state = self.state();
        state.processes.keys().copied().filter(|pod| Some(*pod) != state.isolated).collect()
    }

    pub(super) fn isolate(&self, pod: Option<usize>) {
        self.state().isolated = pod;
    }

    pub(super) fn kill(&self, pod: usize) {
        self.write_log(pod, 0);
        self.log.kill(pod);
        self.state().processes.remove(&pod);
    }

    pub(super) async fn restart(self: &Arc<Self>, pod: usize) {
        self.kill(pod);
        pause(200).await;
        self.start_until_ready(pod).await;
    }

    pub(super) async fn roll(self: &Arc<Self>) {
        for pod in self.connected() {
            if self.plan.uses_headless_service() {
                self.start_until_ready(pod + self.plan.slots).await;
            }
            let serving = self.state().processes.get_mut(&pod).and_then(|process| process.serving.take());
            serving.expect("the pod is running").leave().await;
            self.state().processes.remove(&pod);
            self.state().logs.remove(&pod);
            if !self.plan.uses_headless_service() {
                self.start_until_ready(pod).await;
            }
        }
    }

    pub(super) fn reload(&self, Limits { requests, slots, user_requests, user_slots, overruns }: Limits) {
        let per_window = |amount| format!("{{ unit: requests, amount: {amount}, window: {WINDOW}ms }}");
        let (path, dollars) = (self.folder.path().join("callers.yaml"), BUDGET as f64 / 100.0);
        let callers = format!(
            "{overruns}callers: [{{ each: user, max_parallel_requests: {user_slots}, limits: [{}, \
             {{ unit: usd, amount: {dollars}, kind: month }}] }}]\n\
             keys: [{{ sha256: '{}', gateway: {{ user: x-user, class: x-class }} }}]\n",
            per_window(user_requests),
            sha256(GATEWAY_KEY),
        );
        let state_dir = self.folder.path().join("state");
        let config = format!(
            "node: {{ state_dir: {state_dir:?} }}\n\
             proxy: {{ callers_file: {path:?}, forward_proxy: none, linger: 200ms }}\n\
             gossip: {{ lost_pods: keep }}\n\
             deployments: [{{ model: m, budget_id: m, upstream: 'http://upstream/v1', tokenizer: bytes, wait: 2s, \
             classes: {{ prod: 7, batch: 3 }}, max_parallel_requests: {slots}, price: {{ input: 0, output: {PRICE} }}, \
             limits: [{}, {{ unit: usd, amount: 1000, kind: month }}] }}]\n",
            per_window(requests),
        );
        for (path, text) in [(path, callers), (self.folder.path().join(CONFIG_FILE), config)] {
            std::fs::write(path, text).expect("the temporary folder is writable");
        }
        self.state().processes.values().for_each(|process| (process.reload)());
    }

    /// Starts a process as `quotum serve` does, without signals and the admin port.
    pub(super) async fn start(self: &Arc<Self>, pod: usize) {
        self.state().started += 1;
        let mut rng = Rng::stream(self.plan.seed, &format!("process {}", self.state().started));
        let source = Source { path: Some(self.folder.path().join(CONFIG_FILE)), flags: Flags::default() };
        let config = source.load().unwrap_or_else(|error| panic!("the generated configuration is invalid: {error}"));
        let builder = quotum::server::builder(&config.deployments).clock(self.log.time).seed(rng.next());
        let limiter = builder.build().expect("the limits are valid");
        limiter.set_lost_pods(config.gossip.lost_pods);
        limiter.with_ledger(|ledger, now| self.state().logs.entry(pod).or_default().open(ledger, now));
        let (wire, addr) = (Wire::default(), directory::address(pod));
        let list = Vec::from_iter((0..self.plan.slots).map(directory::address));
        let settings = pods::config(&self.plan, &list, addr, KeyRing::of(KEY));
        let cluster = Cluster::join(&limiter, settings, PodNet { wire: wire.clone(), ip: addr.ip(), replica: pod });
        let cluster = Arc::new(cluster.await.expect("a pod can join"));
        let ((sender, alive), (address, port)) = (watch::channel(()), mpsc::unbounded_channel());
        let upstream = Upstream { log: self.log.clone(), alive: alive.clone() };
        let client = move |_| Client::over(upstream.clone());
        let proxy =
            Pod::new(&without_files(&config), limiter.clone(), Some(cluster), &client).expect("a pod can start");
        let (door, serving) = (Door { pod, address, alive }, Some(proxy.serve(Port(port))));
        tokio::spawn(Arc::clone(self).carry(door.clone(), wire.clone(), rng));
        let reload = Box::new(proxy.into_reloader(config, source, client));
        self.state().processes.insert(pod, Process { door, _alive: sender, wire, limiter, reload, serving });
    }

    async fn start_until_ready(self: &Arc<Self>, pod: usize) {
        let deadline = self.log.time.ms() + READY_WITHIN;
        self.start(pod).await;
        while !self.ready().contains(&pod) {
            assert!(self.log.time.ms() < deadline, "pod {pod} does not become ready");
            pause(100).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_log(&self, pod: usize, max: usize) {
        let State { processes, logs, .. } = &mut *self.state();
        if let Some((process, log)) = processes.get(&pod).zip(logs.get_mut(&pod)) {
            process.limiter.with_ledger(|ledger, _| log.append(ledger, max));
        }
    }

    /// Delivers one process's datagrams after 1 to 3 ms, for as long as it lives.
    async fn carry(self: Arc<Self>, door: Door, wire: Wire, mut rng: Rng) {
        loop {
            let (all, fleet, delay) = (wire.next_sent().await, Arc::clone(&self), rng.between(1, 3));
            if door.alive.has_changed().is_err() {
                return;
            }
            self.write_log(door.pod, usize::MAX);
            tokio::spawn(async move {
                pause(delay).await;
                let state = fleet.state();
                let isolated = state.isolated.map(directory::address);
                for sent in all.into_iter().filter(|sent| ![Some(sent.from), Some(sent.to)].contains(&isolated)) {
                    if let Some((_, to)) = state.processes.iter().find(|(pod, _)| directory::address(**pod) == sent.to)
                    {
                        to.wire.deliver(sent.from, sent.to, sent.bytes);
                    }
                }
            });
        }
    }

    /// Responds to the pods' DNS lookups.
    async fn resolve(self: Arc<Self>) {
        loop {
            pause(100).await;
            let state = self.state();
            for lookup in state.processes.values().flat_map(|process| process.wire.take_lookups()) {
                let _ = lookup.reply.send(state.logs.keys().map(|pod| directory::address(*pod).ip()).collect());
            }
        }
    }
}
