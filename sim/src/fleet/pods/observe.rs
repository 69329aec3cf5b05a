//! Checks of the status and statistics of complete pods.
//!
//! Invariant: checks change nothing that a pod can observe. A check that a fault invalidates is skipped during the
//! fault and resumes afterwards.

use std::fmt::Write as _;

use quotum::Timestamp;
use quotum::cluster::KeyRing;
use quotum::cluster::fragment::{self, Kind};
use quotum::cluster::frame::Frames;
use quotum::ledger::ReplicaId;

use crate::Micros;
use crate::canary::Canary;
use crate::fault::Fault;
use crate::fleet::directory::address;
use crate::fleet::replica::{Drive, Replica};
use crate::fleet::world::World;
use crate::fleet::{CLUSTER, KEY};

impl World {
    /// Polls a pod's status to detect joins and deaths, and runs the per-pod checks. Polling is needed because the
    /// pod's own gossip loop consumes the events that report them.
    pub(in crate::fleet) fn observe(&mut self, replica: usize) {
        let Some(process) = self.replicas[replica].process.as_ref().filter(|process| process.is_running()) else {
            return;
        };

        let status = process.limiter.status();
        let gone = status.peers.iter().filter(|peer| peer.gone.is_some()).map(|peer| peer.id);
        let news: Vec<(usize, ReplicaId)> =
            gone.map(|id| (replica, id)).filter(|death| !self.deaths.contains(death)).collect();
        let joined = status.joined.is_some() && self.joined.insert(replica);

        if joined {
            self.reach("joined");
        }
        if joined || !news.is_empty() {
            self.last_change = self.at;
            self.note_membership_change();
            self.line(Some(replica), || format!("joined {:?}, newly confirmed dead {news:?}", status.joined));
        }
        if !news.is_empty() {
            self.reach("gone");
        }
        self.deaths.extend(news);

        self.rekey(replica);
        self.check_queued(replica);
        self.check_stats(replica);
    }

    /// Applies the next gossip key rotation that is due at a running pod. Pods get it one after another.
    fn rekey(&mut self, replica: usize) {
        let Replica { slot, born, process: Some(process), .. } = &self.replicas[replica] else { return };
        let Drive::Pod(pod) = &process.drive else { return };

        let rings = |until: Micros| self.plan.keys.iter().filter(|(from, _)| *from <= until).count();
        let due = rings(self.at.saturating_sub(*slot as Micros * FILE_LAG)).max(rings(*born));
        let given = pod.seen.rings.replace(due).max(rings(*born));
        if due <= given {
            return;
        }

        let Some(cluster) = pod.seen.cluster.borrow().clone() else { return };
        cluster.rekey(ring(self.plan.keys[due - 1].1)).expect("the cluster was started with keys");
        self.reach("keys changed while it ran");
    }

    /// Checks that no request stays queued past its deadline, which shows that the pod's gossip loop fires its timers.
    fn check_queued(&mut self, replica: usize) {
        let Some(process) = &self.replicas[replica].process else { return };
        if self.replicas[replica].paused {
            return;
        }

        // A backward clock step delays deadlines.
        let steps = self.plan.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::ClockStep { .. }));

        // Even without a `wait`, a large request waits for a transfer: four round trips of a slow link, up to 2 s.
        let has_slow_link =
            self.plan.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::Delay(_) | Fault::Reorder(_)));
        let wait =
            if self.plan.wait.is_zero() && has_slow_link { 2 * SECOND } else { self.plan.wait.as_micros() as Micros };
        let patience = wait + if steps { 6 * SECOND } else { SECOND };

        let since = process.queued.values().map(|waiting| waiting.since).min();
        if let Some(since) = since
            && since.max(self.replicas[replica].resumed_at) + patience < self.at
        {
            self.oracle.violated(self.at, "queued requests meet their deadline", || {
                format!("replica {replica} has had a request queued since {:.3} s", since as f64 / 1e6)
            });
        }
    }

    /// Checks that a pod's failure detector is running or restarts in time, and that the pod drops no valid datagrams.
    fn check_stats(&mut self, replica: usize) {
        let Some(process) = &self.replicas[replica].process else { return };
        let Drive::Pod(pod) = &process.drive else { return };
        let Some(stats) = pod.seen.cluster.borrow().as_ref().map(|cluster| cluster.stats()) else { return };

        let is_down = !stats.healthy && !self.replicas[replica].paused && !pod.seen.left.get();
        let unhealthy_since = is_down.then(|| pod.seen.unhealthy_since.get().unwrap_or(self.at));
        pod.seen.unhealthy_since.set(unhealthy_since);

        if stats.membership_restarts > 0 {
            self.reach("chitchat started again");
        }
        if unhealthy_since.is_some() {
            self.reach("a pod is unhealthy");
        }
        if unhealthy_since.is_some_and(|since| since + MAX_CHITCHAT_DOWNTIME < self.at) {
            self.oracle.violated(self.at, "chitchat restarts", || {
                format!("chitchat has been down on replica {replica} for {} s", MAX_CHITCHAT_DOWNTIME / SECOND)
            });
        }

        let forged =
            |fault: &Fault| matches!(fault, Fault::Garbage(_) | Fault::OtherVersions(_) | Fault::GossipOverflow { .. });
        if self.plan.faults.iter().any(|scheduled| forged(&scheduled.fault)) {
            return;
        }

        let mut rejected = String::new();
        for (reason, count) in &stats.frames_rejected {
            if *count > 0 && !EXCUSED.contains(reason) {
                let _ = write!(rejected, "{count} {reason}; ");
            }
        }
        if !rejected.is_empty() {
            self.oracle.violated(self.at, "no valid frame is dropped", || format!("replica {replica}: {rejected}"));
        }
    }

    /// Returns the gossip keys for a process that starts at this time.
    pub(in crate::fleet) fn keys(&self, replica: usize) -> KeyRing {
        if self.options.canary == Some(Canary::WrongKey) && self.replicas[replica].slot == 0 {
            return KeyRing::of([9; 32]);
        }
        let Some((_, keys)) = self.plan.keys.iter().rev().find(|(from, _)| *from <= self.at) else {
            return KeyRing::of(KEY);
        };
        ring(keys)
    }

    /// Crashes chitchat, a pod's membership library, by sending it a correctly encrypted message that lists more
    /// replicas than it allows. The pod must restart it.
    pub(in crate::fleet) fn overflow_chitchat(&mut self, slot: usize) {
        if self.pods.is_none() {
            return;
        }
        let Some(&to) = self.slots.get(slot) else { return };

        let mut syn = vec![0x53, 0xb0, 0, 0]; // Magic number, version, SYN.
        syn.extend(TOO_MANY_REPLICAS.to_le_bytes());
        for number in 0..TOO_MANY_REPLICAS {
            syn.extend(0u16.to_le_bytes()); // No name.
            syn.extend(u64::from(number).to_le_bytes());
            syn.extend([4, 10, 9, (number >> 8) as u8, number as u8]);
            syn.extend(7_946u16.to_le_bytes());
            syn.extend([0; 24]); // Heartbeat and versions.
        }
        syn.extend((CLUSTER.len() as u16).to_le_bytes());
        syn.extend(CLUSTER.bytes());

        let now = Timestamp::from_unix_ms(self.true_ms());
        let stranger = Frames::new(KeyRing::of(KEY), CLUSTER, ReplicaId::from_bits(1));
        let fragments = fragment::split(Kind::Chitchat, 1, &syn).expect("64 fragments are enough");
        let Some(pods) = &mut self.pods else { return };
        for (number, fragment) in (0u8..).zip(fragments) {
            let bytes = stranger.seal(None, now, None, [number; 24], &fragment);
            pods.wire.deliver(address(UNUSED_SLOT), to, bytes);
        }
    }
}

/// Builds a set of gossip keys by parsing a generated key file. Each byte of `keys` is repeated to make one key.
fn ring(keys: &[u8]) -> KeyRing {
    let line = |key: &u8| format!("{key:02x}").repeat(32);
    let file: Vec<String> = keys.iter().map(line).collect();
    KeyRing::parse(&file.join("\n")).expect("the plan's keys are valid")
}

/// The delay between consecutive pods seeing a changed key file.
const FILE_LAG: Micros = 700_000;

/// Reasons for which a pod may rightly drop a genuine datagram: it was addressed to an earlier process, clocks are
/// skewed, it was replayed late, or other fragments of its message were lost.
const EXCUSED: [&str; 5] = ["receiver", "own", "old", "early", "fragment"];

/// The maximum time that a pod's membership library, chitchat, may be down. A pod restarts it after 1 s.
const MAX_CHITCHAT_DOWNTIME: Micros = 3 * SECOND;

/// Enough replicas to crash the membership library, chitchat, whose limit is 900.
const TOO_MANY_REPLICAS: u16 = 905;

/// An address number that no pod has, used as the sender of forged datagrams.
const UNUSED_SLOT: usize = 60_000;

const SECOND: Micros = 1_000_000;
