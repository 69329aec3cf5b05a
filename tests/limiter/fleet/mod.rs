//! Test harness that runs a fleet of real limiters in one thread, with a manual clock and a simulated network.
//!
//! It delivers messages without interpreting them. Nothing sleeps: time passes only when a test advances it.

#![allow(unreachable_pub)]
#![cfg_attr(
    not(feature = "tower"),
    allow(dead_code, reason = "only the tests of `reserve` and `waits` use some parts")
)]

pub mod faults;
#[cfg(feature = "tower")]
pub mod keys;
#[cfg(feature = "tower")]
pub mod requests;
#[cfg(feature = "tower")]
pub mod responses;
#[cfg(feature = "tower")]
pub mod simulation;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use quotum::ledger::{
    Contact, Directory, Endpoint, Ledger, Message, PART, ReplicaId, RosterSettings, StateStore, Target, Timestamp,
    Transmit,
};
use quotum::{Claim, Clock, Handle, Limiter, Mode, Policy, Preset, Quota, Unit};

/// The deployment every test uses.
pub const DEPLOYMENT: &str = "gpt";

/// A clock that the test sets.
#[derive(Clone, Debug, Default)]
pub struct ManualClock(Arc<AtomicU64>);

impl ManualClock {
    pub fn set(&self, ms: u64) {
        self.0.store(ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::SeqCst))
    }
}

/// A state store that discards all writes.
#[derive(Debug)]
pub struct NullStore;

impl StateStore for NullStore {
    fn write(&mut self, _: usize, _: &[u8; PART]) -> bool {
        true
    }
}

/// One pod.
#[derive(Debug)]
pub struct Pod {
    pub limiter: Limiter,
    pub handle: Handle,
    pub clock: ManualClock,
    pub id: ReplicaId,
    pub addr: SocketAddr,
    pub alive: bool,
    /// The latest send time that this pod has received from each peer.
    last_received: BTreeMap<usize, Timestamp>,
}

impl Pod {
    /// Returns the tokens reserved and not refunded at this pod in the window that starts at `start_ms`.
    pub fn used(&self, start_ms: u64) -> u64 {
        self.column(start_ms, |(_, reserved, refunded, _)| reserved - refunded)
    }

    /// Returns the quota that this pod owns, spent or not, in the window that starts at `start_ms`.
    pub fn rights(&self, start_ms: u64) -> u64 {
        self.column(start_ms, |(.., rights)| rights)
    }

    pub fn joined(&self) -> Option<u64> {
        self.limiter.status().joined.map(Timestamp::unix_ms)
    }

    /// Takes tokens from this pod's own quota. Unlike `try_acquire`, it fetches nothing from peers if that fails.
    pub fn try_take(&self, tokens: u64) -> bool {
        match self.handle.probe(Claim::tokens(tokens)) {
            Ok(mut permit) => {
                permit.start();
                true
            }
            Err(denied) => {
                self.handle.count_refusal(&denied);
                false
            }
        }
    }

    /// Takes `step` tokens at a time until rejected. Returns the total.
    pub fn drain(&self, step: u64) -> u64 {
        let mut taken = 0;
        while self.try_take(step) {
            taken += step;
        }
        taken
    }

    fn column(&self, start_ms: u64, value: impl Fn((Timestamp, u64, u64, u64)) -> u64) -> u64 {
        let windows = self.limiter.with_ledger(|ledger, _| ledger.open_windows(DEPLOYMENT, Unit::Tokens));
        windows.into_iter().filter(|window| window.0.unix_ms() == start_ms).map(value).sum()
    }
}

/// A message in transit.
#[derive(Clone, Debug)]
pub struct Packet {
    pub from: usize,
    pub to: usize,
    pub contact: Contact,
    pub message: Option<Message>,
}

/// The fleet and its network.
#[derive(Debug)]
pub struct Fleet {
    pub now_ms: u64,
    pub pods: Vec<Pod>,
    pub quota: Quota,
    /// A second quota of the same deployment.
    pub second_quota: Option<Quota>,
    pub policy: Policy,
    /// The preset of newly started pods, whose gossip settings the test gives. With `NeverExceed`, they take over and
    /// store usage only if the test sets `lost_pods`.
    pub preset: Preset,
    /// The deployment that newly started pods are configured with.
    pub deployment: &'static str,
    /// The deployment's caller classes and their weights.
    pub classes: Vec<(&'static str, u32)>,
    /// The guaranteed shares of classes, in percent.
    pub guarantees: Vec<(&'static str, f64)>,
    /// Directed links `(from, to)` that drop every message.
    pub cut: BTreeSet<(usize, usize)>,
    /// The pods that send only rows, requests and rosters.
    pub withholding: BTreeSet<usize>,
    /// Every message sent so far, so that tests can replay them.
    pub sent: Vec<Packet>,
    /// Each pod's clock offset in milliseconds, by the number of its address.
    pub offsets: BTreeMap<usize, i64>,
    /// If set, each pod persists its state in a subdirectory of this path, which a restart at the same address reuses.
    pub state: Option<PathBuf>,
    seed: u64,
}

impl Fleet {
    pub fn new(quota: Quota, start_ms: u64) -> Self {
        let policy = Policy { edge: Duration::ZERO, wait: Duration::from_millis(20), ..Policy::default() };
        Self {
            now_ms: start_ms,
            pods: Vec::new(),
            quota,
            second_quota: None,
            policy,
            preset: Preset::NeverExceed,
            deployment: DEPLOYMENT,
            classes: Vec::new(),
            guarantees: Vec::new(),
            cut: BTreeSet::new(),
            withholding: BTreeSet::new(),
            sent: Vec::new(),
            offsets: BTreeMap::new(),
            state: None,
            seed: 1,
        }
    }

    /// Returns a fleet of `pods` pods that have joined through a static list.
    pub fn joined(quota: Quota, start_ms: u64, pods: usize) -> Self {
        Self::joined_in(Mode::Strict, quota, start_ms, pods)
    }

    /// Like `joined`, in the given mode.
    pub fn joined_in(mode: Mode, quota: Quota, start_ms: u64, pods: usize) -> Self {
        let mut fleet = Self::new(quota, start_ms);
        fleet.policy.mode = mode;
        let list: Vec<SocketAddr> = (0..pods).map(address).collect();
        for pod in 0..pods {
            let at = fleet.start(pod, Directory::Static, RosterSettings::default());
            fleet.list(at, &list);
        }
        fleet.run(3);
        for pod in &fleet.pods {
            assert!(pod.joined().is_some(), "{:?}", pod.limiter.status().blocked);
        }
        fleet
    }

    /// Starts a process and returns its index in `pods`. `slot` determines its node name and address, so reusing one
    /// simulates a restart.
    pub fn start(&mut self, slot: usize, directory: Directory, settings: RosterSettings) -> usize {
        let clock = ManualClock::default();
        let started = self.local_ms(slot);
        clock.set(started);
        self.seed += 1;
        let builder = Limiter::builder()
            .deployment_with(self.deployment, std::iter::once(self.quota).chain(self.second_quota), self.policy.clone())
            .clock(clock.clone())
            .seed(self.seed);
        let builder = match self.classes.is_empty() {
            true => builder,
            false => builder.classes(self.deployment, self.classes.iter().copied()),
        };
        let guarantee = |builder: quotum::Builder, (class, percent): &(&str, f64)| {
            builder.guarantee(self.deployment, *class, *percent)
        };
        let builder = self.guarantees.iter().fold(builder, guarantee);
        let builder = builder.preset(self.preset);
        let builder = match &self.state {
            Some(folder) => builder.state_dir(folder.join(slot.to_string())),
            None => builder,
        };
        let limiter = builder.build().expect("a valid configuration");
        let id = ReplicaId::new(Timestamp::from_unix_ms(started), u128::from(self.seed) * 7_919);
        let addr = address(slot);
        let slot = Endpoint { node: format!("pod-{slot}").into(), addr, exclusive: true };
        limiter
            .attach(id, slot, RosterSettings { directory, ..settings }, Duration::from_millis(100))
            .expect("it joins once");
        let handle = limiter.handle(self.deployment).expect("configured above");
        self.pods.push(Pod { limiter, handle, clock, id, addr, alive: true, last_received: BTreeMap::new() });
        self.pods.len() - 1
    }

    /// Gives a pod the result of a discovery lookup (DNS or a static list): the addresses of the fleet's pods.
    pub fn list(&mut self, pod: usize, addresses: &[SocketAddr]) {
        self.pods[pod].limiter.with_ledger(|ledger, now| ledger.handle_listing(addresses, now));
    }

    /// Changes a pod's limits, as a config reload does. The pod keeps the handle that it had before.
    pub fn reload(&mut self, pod: usize, quotas: impl IntoIterator<Item = Quota>) {
        let builder = Limiter::builder().deployment_with(DEPLOYMENT, quotas, self.policy.clone());
        let pod = &mut self.pods[pod];
        pod.limiter = pod.limiter.reconfigure(builder).expect("a valid configuration");
    }

    /// Reconfigures a pod with only this deployment, which may be new to it, and replaces its handle.
    pub fn deploy(&mut self, pod: usize, deployment: &str, quota: Quota) {
        let builder = Limiter::builder().deployment_with(deployment, [quota], self.policy.clone());
        let pod = &mut self.pods[pod];
        pod.limiter = pod.limiter.reconfigure(builder).expect("a valid configuration");
        pod.handle = pod.limiter.handle(deployment).expect("configured above");
    }

    /// Removes a pod's only deployment, as a config reload does. The pod keeps its handle to that deployment.
    pub fn remove(&mut self, pod: usize) {
        let pod = &mut self.pods[pod];
        pod.limiter = pod.limiter.reconfigure(Limiter::builder()).expect("a valid configuration");
    }

    /// Kills a pod without a graceful shutdown.
    pub fn kill(&mut self, pod: usize) {
        self.pods[pod].alive = false;
        if self.state.is_some() {
            // Release the state file without writing to it, so that a restarted process can open it.
            let gone = |ledger: &mut Ledger, now| ledger.keep(None, [0; 16], Box::new(NullStore), now);
            self.pods[pod].limiter.with_ledger(gone);
        }
    }

    /// Advances time by `ticks` gossip intervals, delivering all messages without delay.
    pub fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.pass(100);
            self.tick_all();
            self.settle();
        }
    }

    /// Runs until the clock shows at least `ms`.
    pub fn run_until(&mut self, ms: u64) {
        while self.now_ms < ms {
            self.run(1);
        }
    }

    /// Advances the clocks without running the pods' timers or delivering messages.
    pub fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        for pod in &self.pods {
            pod.clock.set(self.local_ms(slot_of(pod.addr)));
        }
    }

    pub fn tick_all(&mut self) {
        for pod in self.pods.iter().filter(|pod| pod.alive) {
            pod.limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
        }
        self.heartbeat();
    }

    /// Sends an empty frame from every live pod to each of its peers.
    pub fn heartbeat(&mut self) {
        for from in 0..self.pods.len() {
            if self.pods[from].alive {
                let peers = self.pods[from].limiter.with_ledger(|ledger, _| ledger.peers());
                for (_, addr) in peers {
                    for packet in self.packets(from, addr, None) {
                        self.deliver(&packet);
                    }
                }
            }
        }
    }

    /// Delivers messages until no pod has any left to send.
    pub fn settle(&mut self) {
        for _ in 0..64 {
            let packets = self.collect();
            if packets.is_empty() {
                return;
            }
            for packet in packets {
                self.deliver(&packet);
            }
        }
        panic!("pods are still sending messages after 64 rounds");
    }

    /// Takes all pending outgoing messages from the pods.
    pub fn collect(&mut self) -> Vec<Packet> {
        let mut packets = Vec::new();
        for from in 0..self.pods.len() {
            if !self.pods[from].alive {
                continue;
            }
            while let Some(Transmit { to, message }) =
                self.pods[from].limiter.with_ledger(|ledger, _| ledger.poll_transmit())
            {
                let addresses: Vec<SocketAddr> = match to {
                    Target::Everyone => {
                        let peers = self.pods[from].limiter.with_ledger(|ledger, _| ledger.peers());
                        peers.into_iter().map(|(_, addr)| addr).collect()
                    }
                    Target::Replica(id) => {
                        self.pods[from].limiter.with_ledger(|ledger, _| ledger.address_of(id)).into_iter().collect()
                    }
                    Target::Address(addr) => vec![addr],
                };
                for addr in addresses {
                    packets.extend(self.packets(from, addr, Some(message.clone())));
                }
            }
        }
        self.sent.extend(packets.iter().cloned());
        packets
    }

    /// Delivers a packet if the link is up and the receiver is alive.
    pub fn deliver(&mut self, packet: &Packet) {
        let is_addition =
            !matches!(packet.message, None | Some(Message::Row(_) | Message::Request(_) | Message::Roster(_)));
        let is_withheld = is_addition && self.withholding.contains(&packet.from);
        if is_withheld || self.cut.contains(&(packet.from, packet.to)) {
            return;
        }
        self.force(packet);
    }

    /// Delivers a packet even if the link is cut, since a delayed message may arrive at any time.
    pub fn force(&mut self, packet: &Packet) {
        let receiver = &mut self.pods[packet.to];
        if !receiver.alive {
            return;
        }
        let heard = receiver.last_received.entry(packet.from).or_default();
        *heard = (*heard).max(packet.contact.sent_at);
        receiver.limiter.with_ledger(|ledger, now| {
            ledger.handle_contact(packet.contact, now);
            if let Some(message) = packet.message.clone() {
                ledger.handle_message(packet.contact.from, message, now);
            }
        });
    }

    /// Returns the current time on the clock of the pod at address number `slot`, including its offset.
    fn local_ms(&self, slot: usize) -> u64 {
        self.now_ms.saturating_add_signed(self.offsets.get(&slot).copied().unwrap_or(0))
    }

    /// Builds the packet for the replica that is running at `addr`. The result is empty if there is none.
    fn packets(&self, from: usize, addr: SocketAddr, message: Option<Message>) -> Vec<Packet> {
        let to = self.pods.iter().rposition(|pod| pod.addr == addr && pod.alive);
        let contact = |to: usize| Contact {
            from: self.pods[from].id,
            sent_at: Timestamp::from_unix_ms(self.local_ms(slot_of(self.pods[from].addr))),
            echo: self.pods[from].last_received.get(&to).copied(),
        };
        to.into_iter()
            .filter(|to| *to != from)
            .map(|to| Packet { from, to, contact: contact(to), message: message.clone() })
            .collect()
    }

    /// Returns the tokens reserved and not refunded in a window, summed over all pods, including dead ones.
    pub fn used(&self, start_ms: u64) -> u64 {
        self.pods.iter().map(|pod| pod.used(start_ms)).sum()
    }

    pub fn rights(&self, start_ms: u64) -> u64 {
        self.pods.iter().map(|pod| pod.rights(start_ms)).sum()
    }

    /// Spends all of every live pod's local quota, `step` tokens at a time, without waiting for transfers. Returns the
    /// total.
    pub fn drain_all(&mut self, step: u64) -> u64 {
        self.pods.iter().filter(|pod| pod.alive).map(|pod| pod.drain(step)).sum()
    }
}

/// Returns the gossip address of pod number `slot`.
pub fn address(slot: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(slot + 1).expect("few slots")], 7946))
}

/// Returns the pod number that [`address`] maps to this address.
fn slot_of(addr: SocketAddr) -> usize {
    match addr {
        SocketAddr::V4(addr) => usize::from(addr.ip().octets()[3]) - 1,
        SocketAddr::V6(_) => unreachable!("slots have IPv4 addresses"),
    }
}

/// A waker that counts wake-ups.
#[derive(Debug, Default)]
pub struct WakeCount(AtomicU64);

impl Wake for WakeCount {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl WakeCount {
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// Polls a future once.
pub fn poll<F: Future + Unpin>(future: &mut F, wakes: &Arc<WakeCount>) -> Poll<F::Output> {
    let waker = Waker::from(Arc::clone(wakes));
    pin!(future).poll(&mut Context::from_waker(&waker))
}
