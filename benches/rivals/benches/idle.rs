//! Benchmark of the CPU time and traffic of a mostly idle fleet: ten pods over loopback.
//!
//! `cargo bench -p quotum-bench --bench idle` takes about 25 s. It runs ten replicas in one process, first idle and
//! then with 50 reservations a second each. Prints a Markdown table, and exits with 1 if an idle pod misses a target.
//!
//! CPU per pod is 10% of the process's time, including all threads, the runtime and the kernel. Traffic is the bytes
//! that a pod sends, without IP and UDP headers.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use quotum::cluster::{Cluster, ClusterConfig, KeyRing, Seeds, UdpNet};
use quotum::{Claim, Limiter, Quota};
use rustix::time::{ClockId, clock_gettime};

const PODS: usize = 10;

/// How long each load is measured.
const MEASURED: Duration = Duration::from_secs(10);

/// The warm-up before each measurement, in which the fleet reaches a steady state.
const WARM_UP: Duration = Duration::from_secs(2);

/// How long the pods may take to join.
const JOINED_WITHIN: Duration = Duration::from_secs(30);

/// Attempts to start the fleet. Another process may take a free port before a pod binds it.
const TRIES: u32 = 5;

/// Maximum CPU use of a pod, in percent of one core.
const MAX_CPU: f64 = 1.0;

/// Maximum traffic sent by a pod, in kB/s.
const MAX_TRAFFIC: f64 = 25.0;

/// Reservations per second and pod.
const LOADS: [u32; 2] = [0, 50];

struct Pod {
    limiter: Limiter,
    cluster: Cluster,
}

/// The average cost of one pod.
struct Cost {
    /// Percent of one core.
    cpu: f64,
    /// kB sent per second.
    traffic: f64,
    /// Datagrams sent per second.
    frames: f64,
    /// Reservations admitted per second.
    admitted: f64,
}

fn main() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    match runtime {
        Ok(runtime) => runtime.block_on(run()),
        Err(error) => failed(&error.to_string()),
    }
}

async fn run() -> ExitCode {
    let Some(fleet) = start().await else { return failed("no free ports") };
    let joined = async {
        while !fleet.iter().all(|pod| pod.limiter.status().has_share) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    if tokio::time::timeout(JOINED_WITHIN, joined).await.is_err() {
        return failed("the pods did not find one another");
    }
    println!("| {PODS} pods, reservations/s each | CPU of one core, % | sent, kB/s | datagrams/s | target |");
    println!("|---:|---:|---:|---:|---|");
    let mut missed = false;
    for load in LOADS {
        let Cost { cpu, traffic, frames, admitted } = measure(&fleet, load).await;
        let met = cpu <= MAX_CPU && traffic <= MAX_TRAFFIC;
        // The target applies to idle pods. Under load it is shown only for comparison.
        missed |= load == 0 && !met;
        let target = format!("<= {MAX_CPU}%, <= {MAX_TRAFFIC} kB/s: {}", if met { "met" } else { "missed" });
        println!("| {admitted:.0} | {cpu:.2} | {traffic:.1} | {frames:.0} | {target} |");
    }
    if missed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn failed(why: &str) -> ExitCode {
    eprintln!("idle: {why}");
    ExitCode::from(2)
}

/// Starts the pods with a static seed list and a typical deployment: token and request quotas per minute.
async fn start() -> Option<Vec<Pod>> {
    'again: for _ in 0..TRIES {
        let addrs = free_ports()?;
        let mut fleet = Vec::new();
        for (number, addr) in addrs.iter().enumerate() {
            let quotas = [Quota::tokens(1_000_000).per_minute(), Quota::requests(100_000).per_minute()];
            let limiter = Limiter::builder().deployment("model", quotas).build().ok()?;
            let config = ClusterConfig {
                listen: *addr,
                node: format!("pod-{number}"),
                keys: KeyRing::of([7; 32]),
                ..ClusterConfig::new(Seeds::Static(addrs.clone()))
            };
            match Cluster::join(&limiter, config, UdpNet).await {
                Ok(cluster) => fleet.push(Pod { limiter, cluster }),
                Err(_) => continue 'again,
            }
        }
        return Some(fleet);
    }
    None
}

/// Returns addresses that are currently free. All are bound at the same time, so they are distinct.
fn free_ports() -> Option<Vec<SocketAddr>> {
    let sockets: Result<Vec<_>, _> = (0..PODS).map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    sockets.ok()?.iter().map(|socket| socket.local_addr().ok()).collect()
}

/// Measures the fleet under this load.
async fn measure(fleet: &[Pod], load: u32) -> Cost {
    let callers: Vec<_> = fleet.iter().map(|pod| tokio::spawn(reserve(pod.limiter.clone(), load))).collect();
    tokio::time::sleep(WARM_UP).await;
    let (begun, cpu, before) = (Instant::now(), process_cpu(), totals(fleet));
    tokio::time::sleep(MEASURED).await;
    let (took, cpu, after) = (begun.elapsed().as_secs_f64(), process_cpu() - cpu, totals(fleet));
    callers.iter().for_each(tokio::task::JoinHandle::abort);
    let per_pod = |total: f64| total / took / PODS as f64;
    Cost {
        cpu: per_pod(cpu.as_secs_f64()) * 100.0,
        traffic: per_pod((after.bytes - before.bytes) as f64) / 1_000.0,
        frames: per_pod((after.frames - before.frames) as f64),
        admitted: per_pod((after.admitted - before.admitted) as f64),
    }
}

/// Reserves 100 tokens `per_second` times a second until it is aborted.
async fn reserve(limiter: Limiter, per_second: u32) {
    let Ok(handle) = limiter.handle("model") else { return };
    if per_second == 0 {
        return;
    }
    let mut due = tokio::time::interval(Duration::from_secs(1) / per_second);
    loop {
        due.tick().await;
        if let Ok(mut permit) = handle.acquire(Claim::tokens(100)).await {
            permit.start();
            permit.settle(80);
        }
    }
}

/// Sums over the fleet since its start.
struct Totals {
    bytes: u64,
    frames: u64,
    admitted: u64,
}

fn totals(fleet: &[Pod]) -> Totals {
    let stats: Vec<_> = fleet.iter().map(|pod| pod.cluster.stats()).collect();
    let requests = |pod: &Pod| {
        let status = pod.limiter.status();
        let quotas = status.limits.iter().flat_map(|limit| &limit.quotas);
        quotas
            .filter(|(standing, ..)| standing.quota.unit() == quotum::Unit::Requests)
            .map(|(_, own, _)| own.admitted)
            .sum::<u64>()
    };
    Totals {
        bytes: stats.iter().map(|stats| stats.bytes_sent).sum(),
        frames: stats.iter().map(|stats| stats.frames_sent).sum(),
        admitted: fleet.iter().map(requests).sum::<u64>(),
    }
}

/// Returns the CPU time that all threads of this process have used.
fn process_cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}
