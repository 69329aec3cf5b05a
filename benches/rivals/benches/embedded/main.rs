//! Comparison of the embedded library with rateguard, another Rust limiter that needs no store.
//!
//! `cargo bench -p quotum-bench --features rivals --bench embedded` prints the Markdown table of this package's README.
//!
//! Three complete nodes of each limiter run on one simulated network with a delay of 1 to 5 ms, in virtual time. Every
//! limiter gets the same randomly spaced calls. Each cell has two figures:
//!
//! - the calls served, as a part of those that an ideal limiter would serve in each second;
//! - the calls that one key got in its busiest second, as a part of the limit.

#[path = "../network/mod.rs"]
mod network;
mod node;
mod workload;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use self::network::{SimulatedNet, Virtual};
use self::node::{Contender, Node};
use self::workload::{Arrivals, FAULTY_NODE, Fault, NODES, WORKLOADS, Workload};

/// The nodes find each other without traffic, and then have traffic that is not counted.
const TRAFFIC_FROM_MS: u64 = 9_000;
const COUNTED_FROM_MS: u64 = 19_000;
const COUNTED_UNTIL_MS: u64 = 49_000;

fn main() {
    let titles = Contender::ALL.map(Contender::title);
    println!("| traffic | {} |", titles.join(" | "));
    println!("|---|{}", "---:|".repeat(titles.len()));

    for workload in &WORKLOADS {
        let cells = Contender::ALL.map(|contender| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            let runtime = runtime.expect("a runtime without I/O can be built");
            runtime.block_on(run(workload, contender)).cell(workload.limit)
        });
        println!("| {} | {} |", workload.title, cells.join(" | "));
    }
}

async fn run(workload: &Workload, contender: Contender) -> Counts {
    let clock = Virtual(Instant::now());
    let net = SimulatedNet::new(clock, 5);
    let mut nodes = Vec::new();
    for number in 0..NODES {
        nodes.push(Node::start(contender, workload, number, &net, clock).await);
    }

    let mut arrivals = Arrivals::new(workload);
    let mut counts = Counts::default();
    let mut calls = JoinSet::new();
    let mut ms = 0;
    while ms < COUNTED_UNTIL_MS || !calls.is_empty() {
        net.deliver();
        if ms == COUNTED_FROM_MS && workload.fault != Fault::None {
            net.isolate(FAULTY_NODE);
        }

        let is_counted = (COUNTED_FROM_MS..COUNTED_UNTIL_MS).contains(&ms);
        if (TRAFFIC_FROM_MS..COUNTED_UNTIL_MS).contains(&ms) {
            for call in arrivals.in_millisecond(ms, is_counted) {
                let admission = nodes[call.node].call(call.key);
                if is_counted {
                    *counts.offered.entry(KeySecond::now(call.key, clock)).or_default() += 1;
                }
                calls.spawn(async move { (admission.await && is_counted).then(|| KeySecond::now(call.key, clock)) });
            }
        }

        tokio::time::sleep(Duration::from_millis(1)).await;
        ms += 1;
        while let Some(result) = calls.try_join_next() {
            if let Some(served) = result.expect("a call does not panic") {
                *counts.served.entry(served).or_default() += 1;
            }
        }
    }
    counts
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KeySecond {
    key: usize,
    second: u64,
}

impl KeySecond {
    fn now(key: usize, clock: Virtual) -> Self {
        Self { key, second: clock.now_ms() / 1_000 }
    }
}

#[derive(Default)]
struct Counts {
    offered: BTreeMap<KeySecond, u32>,
    served: BTreeMap<KeySecond, u32>,
}

impl Counts {
    fn cell(&self, limit: u32) -> String {
        let ideal: u32 = self.offered.values().map(|offered| limit.min(*offered)).sum();
        let served: u32 = self.served.values().sum();
        let busiest = self.served.values().max().copied().unwrap_or(0);

        let percent = |part: u32, whole: u32| 100.0 * f64::from(part) / f64::from(whole);
        format!("{:.0}% / {:.0}%", percent(served, ideal), percent(busiest, limit))
    }
}
