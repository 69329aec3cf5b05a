//! The traffic that each limiter gets.

pub(crate) const NODES: usize = 3;
pub(crate) const FAULTY_NODE: usize = 2;

pub(crate) struct Workload {
    pub(crate) title: &'static str,
    /// The calls that each key may make in a second.
    pub(crate) limit: u32,
    /// In quotum, a single key is a deployment, and several keys are callers.
    pub(crate) keys: usize,
    /// The calls offered, as a multiple of the limit.
    load: f64,
    spread: Spread,
    pub(crate) fault: Fault,
}

/// Which nodes get the calls.
#[derive(Clone, Copy)]
enum Spread {
    Even,
    OneNode,
    /// Eight calls of ten reach one node.
    Skewed,
    /// All calls reach one node, and another one every three seconds.
    Moving,
    /// Each key always uses the same node.
    ByKey,
}

/// The fault of one node, which begins when the counting starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    /// It falls silent, and its calls go to the other nodes.
    Killed,
    /// It falls silent, but keeps its calls.
    CutOff,
}

const DEPLOYMENT: Workload =
    Workload { title: "", limit: 1_000, keys: 1, load: 0.8, spread: Spread::Even, fault: Fault::None };
const KEYS: Workload = Workload { limit: 20, keys: 200, load: 0.3, ..DEPLOYMENT };

pub(crate) const WORKLOADS: [Workload; 12] = [
    Workload { title: "80% of 1,000 a second, spread evenly", ..DEPLOYMENT },
    Workload { title: "The same, with eight calls of ten at one node", spread: Spread::Skewed, ..DEPLOYMENT },
    Workload { title: "The same, all at one node", spread: Spread::OneNode, ..DEPLOYMENT },
    Workload { title: "The same, at another node every 3 s", spread: Spread::Moving, ..DEPLOYMENT },
    Workload { title: "80% of 50 a second, spread evenly", limit: 50, ..DEPLOYMENT },
    Workload { title: "80% of 50 a second, all at one node", limit: 50, spread: Spread::OneNode, ..DEPLOYMENT },
    Workload { title: "200% of 1,000 a second, spread evenly", load: 2.0, ..DEPLOYMENT },
    Workload { title: "The same, after one node is killed", load: 2.0, fault: Fault::Killed, ..DEPLOYMENT },
    Workload { title: "The same, after one node is cut off", load: 2.0, fault: Fault::CutOff, ..DEPLOYMENT },
    Workload { title: "200 keys at 30% of 20 a second, spread evenly", ..KEYS },
    Workload { title: "The same, with each key at one node", spread: Spread::ByKey, ..KEYS },
    Workload { title: "200 keys at 200% of 20 a second, spread evenly", load: 2.0, ..KEYS },
];

#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(crate) node: usize,
    pub(crate) key: usize,
}

/// A workload's calls, as a Poisson process that is the same in every run.
pub(crate) struct Arrivals<'a> {
    workload: &'a Workload,
    random: u64,
    /// The time from the start of the running millisecond to the next call.
    next_in_ms: f64,
}

impl<'a> Arrivals<'a> {
    pub(crate) const fn new(workload: &'a Workload) -> Self {
        Self { workload, random: 1, next_in_ms: 0.0 }
    }

    /// Returns the calls of one millisecond. Call it for each in turn.
    pub(crate) fn in_millisecond(&mut self, ms: u64, has_fault_begun: bool) -> Vec<Call> {
        let Workload { limit, keys, load, spread, fault, .. } = *self.workload;
        let mean_gap_ms = 1_000.0 / (f64::from(limit) * load * keys as f64);
        let living = if has_fault_begun && fault == Fault::Killed { FAULTY_NODE } else { NODES };

        let mut calls = Vec::new();
        while self.next_in_ms < 1.0 {
            let key = self.below(keys);
            let node = match spread {
                Spread::Even => self.below(living),
                Spread::OneNode => 0,
                Spread::Skewed => self.below(10).saturating_sub(7),
                Spread::Moving => (ms / 3_000) as usize % living,
                Spread::ByKey => key % living,
            };
            calls.push(Call { node, key });
            self.next_in_ms -= mean_gap_ms * (1.0 - self.fraction()).ln();
        }

        self.next_in_ms -= 1.0;
        calls
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.fraction() * bound as f64) as usize
    }

    /// Draws a number from 0 up to 1, with SplitMix64.
    fn fraction(&mut self) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((bits ^ (bits >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
}
