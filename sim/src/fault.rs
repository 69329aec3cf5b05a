//! Fault kinds and random fault schedules.
//!
//! Invariant: a schedule's entries are independent of one another. Any subset is therefore a valid schedule, so a
//! failing one can be reduced to the faults that matter.

use crate::Micros;
use crate::rng::Rng;

/// One fault.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// Datagrams are lost with this probability.
    Loss(f64),
    /// Every datagram takes this much longer.
    Delay(Micros),
    /// Each datagram gets its own random extra delay of up to this much.
    Reorder(Micros),
    /// Datagrams arrive twice with this probability.
    Duplicate(f64),
    /// Old datagrams arrive again with this probability.
    Replay(f64),
    /// Each datagram is accompanied by a garbage datagram with this probability.
    Garbage(f64),
    /// With this probability, a datagram is accompanied by one in another version of the gossip protocol.
    OtherVersions(f64),
    /// All datagrams from the pod at address number `from` to the one at `to` are lost.
    OneWay { from: usize, to: usize },
    /// The network is partitioned into `ways` groups of pods. `salt` determines each pod's group.
    Split { ways: usize, salt: u64 },
    /// The links of the pod at address number `slot` alternate between up and down. With a `period` of zero they stay
    /// down.
    Flap { slot: usize, period: Micros },
    /// The pods at these address numbers can reach only each other.
    CutOff { slots: Vec<usize> },
    /// The pod at address number `slot` processes incoming datagrams with this delay.
    Slow { slot: usize, by: Micros },
    /// The pod at address number `slot` stops its periodic gossip, but keeps serving requests.
    Pause { slot: usize },
    /// The clock of the pod at address number `slot` jumps by `ms`.
    ClockStep { slot: usize, ms: i64 },
    /// The process at address number `slot` is killed. If `down` is set, it restarts after that time, at the same
    /// address or a new one.
    Crash { slot: usize, down: Option<Micros>, same_slot: bool },
    /// A process starts at a new address.
    Join,
    /// A process leaves gracefully.
    Leave { slot: usize },
    /// A process leaves gracefully and is replaced.
    Replace { slot: usize, same_slot: bool },
    /// Every process is replaced, one after the other, with this pause.
    Rolling { pause: Micros, same_slot: bool },
    /// The fleet is scaled to this many replicas, and scaled back when the fault ends.
    Scale { to: usize },
    /// All processes are killed at once and restart after `down`.
    AllDie { down: Micros },
    /// Discovery results are stale by this much.
    StaleDirectory(Micros),
    /// Discovery results omit live replicas.
    LyingDirectory,
    /// The limits change to `percent` of their initial amounts, one pod at a time with this pause.
    Limits { percent: u64, pause: Micros },
    /// Pods switch to the configuration `Plan::sets[to]`: either the pod at address number `only`, or all of them, one
    /// at a time with this pause.
    Change { to: usize, only: Option<usize>, pause: Micros },
    /// Processes that start from now on get the configuration `Plan::sets[to]`. Needs a plan with `days`.
    ChangeAtRestart { to: usize },
    /// An operator declares a live replica dead.
    ForgetAlive { slot: usize },
    /// Forged gossip, sent with the valid key, announces more replicas than one pod's gossip library (chitchat) may
    /// track. It needs a plan that runs whole pods.
    GossipOverflow { slot: usize },
    /// An upstream is unreachable from all pods, or only its responses are lost. Needs a plan with proxies.
    UpstreamAway { upstream: usize, only_responses: bool },
    /// An upstream fails every request. `with` names a fault of the fake provider, such as "429".
    UpstreamFails { upstream: usize, with: &'static str },
    /// `kubectl rollout restart`. This fault and the following ones need a plan with Kubernetes.
    Rollout,
    /// A pod's object is deleted immediately. Its process gets SIGTERM and is killed after `grace`; with a `grace` of
    /// zero it gets no SIGTERM. `pod` is an index into the running pods.
    ForceDelete { pod: usize, grace: Micros, reuses_address: bool },
    /// A pod's node permanently loses its network or its power. The pod is evicted when the fault ends.
    LoseNode { pod: usize, keeps_running: bool },
    /// A pod's process is killed, and restarts in the same pod when the fault ends.
    CrashLoop { pod: usize },
    /// An operator runs `quotum forget` for every killed process.
    ForgetDead,
}

impl Fault {
    /// Returns the name of this kind of fault in reports and coverage requirements.
    pub(crate) const fn kind(&self) -> &'static str {
        match self {
            Self::Loss(_) => "loss",
            Self::Delay(_) => "delay",
            Self::Reorder(_) => "reorder",
            Self::Duplicate(_) => "duplicate",
            Self::Replay(_) => "replay",
            Self::Garbage(_) => "garbage",
            Self::OtherVersions(_) => "other wire versions",
            Self::OneWay { .. } => "one-way cut",
            Self::Split { .. } => "split",
            Self::Flap { .. } => "flapping link",
            Self::CutOff { .. } => "several pods are cut off",
            Self::Slow { .. } => "slow replica",
            Self::Pause { .. } => "gossip pause",
            Self::ClockStep { .. } => "clock step",
            Self::Crash { down: None, .. } => "permanent crash",
            Self::Crash { same_slot: true, .. } => "restart in the same slot",
            Self::Crash { same_slot: false, .. } => "restart in a new slot",
            Self::Join => "join",
            Self::Leave { .. } => "leave",
            Self::Replace { .. } => "replacement",
            Self::Rolling { .. } => "rolling replacement",
            Self::Scale { .. } => "scale",
            Self::AllDie { .. } => "all die",
            Self::StaleDirectory(_) => "stale discovery",
            Self::LyingDirectory => "incomplete discovery",
            Self::Limits { .. } => "limits change",
            Self::Change { only: Some(_), .. } => "one replica is reconfigured",
            Self::Change { .. } => "windows change",
            Self::ChangeAtRestart { .. } => "limits change by restarts",
            Self::ForgetAlive { .. } => "false proof of death",
            Self::GossipOverflow { .. } => "chitchat overflow",
            Self::UpstreamAway { only_responses: false, .. } => "upstream away",
            Self::UpstreamAway { .. } => "responses lost",
            Self::UpstreamFails { .. } => "upstream fails",
            Self::Rollout => "rollout",
            Self::ForceDelete { .. } => "forced deletion",
            Self::LoseNode { .. } => "lost node",
            Self::CrashLoop { .. } => "crash loop",
            Self::ForgetDead => "forget",
        }
    }
}

/// A fault with its start and end times.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Scheduled {
    pub(crate) at: Micros,
    pub(crate) until: Micros,
    pub(crate) fault: Fault,
}

/// Parameters for drawing a random fault schedule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Swarm {
    pub(crate) slots: usize,
    pub(crate) faults_end: Micros,
    /// The window length and the run's starting offset in a window, used to place faults near window boundaries.
    pub(crate) window: Micros,
    pub(crate) phase: Micros,
    /// Whether pods can start at new addresses: true with a headless Service, false with a static peer list.
    pub(crate) new_slots: bool,
}

impl Swarm {
    /// Draws a random schedule. Each seed uses only a random subset of the fault kinds.
    pub(crate) fn draw(self, rng: &mut Rng) -> Vec<Scheduled> {
        self.draw_first(KINDS, rng)
    }

    /// Like `draw`, with network faults only.
    pub(crate) fn draw_network(self, rng: &mut Rng) -> Vec<Scheduled> {
        self.draw_first(NETWORK_KINDS, rng)
    }

    fn draw_first(self, kinds: usize, rng: &mut Rng) -> Vec<Scheduled> {
        // Each seed omits most kinds entirely, because one kind of fault can mask the bugs that another would expose
        // (Groce et al., Swarm Testing, ISSTA 2012).
        let mut schedule = Vec::new();
        for kind in 0..kinds {
            let likely = if kind < NETWORK_KINDS { 0.25 } else { 0.2 };
            if !rng.chance(likely) {
                continue;
            }
            for _ in 0..rng.between(1, 3) {
                let (at, until) = self.time(rng);
                if let Some(fault) = self.fault(kind, rng) {
                    schedule.push(Scheduled { at, until, fault });
                }
            }
        }

        schedule.sort_by_key(|scheduled| (scheduled.at, scheduled.until));
        schedule
    }

    fn time(self, rng: &mut Rng) -> (Micros, Micros) {
        let mut at = rng.below(self.faults_end * 9 / 10);
        if rng.chance(0.5) {
            // Half of the faults begin near a window boundary, the critical time at which pods compute their shares of
            // the next window.
            let boundary = at + self.window - (self.phase + at) % self.window;
            at = (boundary + rng.below(2_000_000)).saturating_sub(1_500_000).min(self.faults_end);
        }

        let until = (at + 200_000 + rng.below(self.faults_end / 2)).min(self.faults_end);
        (at, until.max(at + 1))
    }

    fn fault(self, kind: usize, rng: &mut Rng) -> Option<Fault> {
        let slot = rng.index(self.slots);
        let same_slot = !self.new_slots || rng.chance(0.5);

        Some(match kind {
            0 => Fault::Loss(rng.pick(&[0.02, 0.1, 0.3, 0.6])),
            1 => Fault::Delay(rng.between(2_000, 400_000)),
            2 => Fault::Reorder(rng.between(5_000, 1_500_000)),
            3 => Fault::Duplicate(rng.pick(&[0.05, 0.3])),
            4 => Fault::Replay(rng.pick(&[0.02, 0.2])),
            5 => Fault::Garbage(rng.pick(&[0.02, 0.1])),
            6 => Fault::OtherVersions(rng.pick(&[0.05, 0.2])),
            7 => Fault::OneWay { from: slot, to: rng.index(self.slots) },
            8 => Fault::Split { ways: rng.between(2, 3) as usize, salt: rng.next() },
            9 => Fault::Flap { slot, period: rng.between(100_000, 3_000_000) },
            10 => Fault::Slow { slot, by: rng.between(10_000, 2_000_000) },
            11 => Fault::Pause { slot },
            12 => Fault::ClockStep { slot, ms: rng.around_zero(1_500) },
            13 => Fault::Crash { slot, down: None, same_slot },
            14 => Fault::Crash { slot, down: Some(rng.between(50_000, 8_000_000)), same_slot: true },
            15 => Fault::Crash { slot, down: Some(rng.between(50_000, 8_000_000)), same_slot },
            16 => Fault::Replace { slot, same_slot },
            17 => Fault::Rolling { pause: rng.between(100_000, 4_000_000), same_slot },
            18 if self.new_slots => Fault::Scale { to: rng.between(1, 2 * self.slots as u64) as usize },
            19 => Fault::AllDie { down: rng.between(100_000, 6_000_000) },
            20 if self.new_slots => Fault::StaleDirectory(rng.between(100_000, 4_000_000)),
            _ => return None,
        })
    }
}

/// The number of fault kinds to draw from, and how many of them are network faults.
const KINDS: usize = 21;
const NETWORK_KINDS: usize = 12;
