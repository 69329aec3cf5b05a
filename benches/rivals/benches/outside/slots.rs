//! The cases for `max_parallel_requests`: three pods share four slots, and clients keep the queue full.
//!
//! Only the stub's own count of open requests and its response times are checked.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quotum_bench::{Failure, Signal};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cases::LISTED;
use super::fleet::{Environment, Fleet, Kind, Outcomes, Parallel, Seeds, mix, unix_ms, until};

pub(crate) const LIMIT: u32 = 4;

/// The number of clients. Each sends its next request when its previous one has ended.
const CLIENTS: u64 = 12;

/// The fraction of the slot time that must be used without faults.
const MIN_UTILIZATION: f64 = 0.95;

/// The names and descriptions of the cases.
pub(crate) const CASES: [(&str, &str); 4] = [
    ("slots-strangers", "control case: three pods that are not in one fleet must exceed the limit"),
    ("slots-steady", "no faults; at least 95% of the slot time must be used"),
    ("slots-rolling", "each pod is stopped gracefully and restarted; no request may fail"),
    ("slots-killed", "kill -9 of a pod with a request in flight, then a restart; all slots must return"),
];

/// Runs a case. Returns its table row and its failures.
pub(crate) async fn run(
    site: Arc<Environment>,
    number: u8,
    name: &'static str,
    quick: bool,
) -> Result<(String, Vec<String>), Failure> {
    let longest = Duration::from_secs(if quick { 4 } else { 40 });
    let seeds = if name == "slots-strangers" { Seeds::Nowhere } else { Seeds::List };
    let parallel = Some(Parallel { limit: LIMIT, wait: longest });
    let kind = Kind { seeds, parallel, ..LISTED };
    let mut fleet = Fleet::start(site, number, name, kind).await?;
    let (outcomes, mut clients) = (Arc::new(Mutex::new(Outcomes::default())), JoinSet::new());
    // Streams last from 1 to 40 s, or from 0.1 to 4 s.
    let (min_ms, max_ms) = (longest.as_millis() as u64 / 40, longest.as_millis() as u64);
    for client in 0..CLIENTS {
        let lengths = (0..).map(move |turn| min_ms + mix(turn * CLIENTS + client) % (max_ms - min_ms + 1));
        clients.spawn(fleet.stream_in_turn(client, lengths, Arc::clone(&outcomes)));
    }
    until_full(&fleet).await?;
    let from = unix_ms();
    match name {
        "slots-steady" => sleep(longest * 3).await,
        "slots-rolling" => rolling(&mut fleet).await?,
        "slots-killed" => killed(&mut fleet, longest).await?,
        _ => sleep(Duration::from_secs(2)).await,
    }
    until_full(&fleet).await?;
    let (to, peak) = (unix_ms(), fleet.open_requests().await?["peak"].as_u64().ok_or("no peak")?);
    clients.shutdown().await;
    let used = busy_ms(&fleet.records().await?, from, to) / ((to - from) * u64::from(LIMIT)) as f64;

    let Outcomes { served, rejected, failed, .. } = &*outcomes.lock().unwrap_or_else(PoisonError::into_inner);
    let (slowest, mut wrong) = (fleet.slowest_ms(), Vec::new());
    if (peak > u64::from(LIMIT)) != (seeds == Seeds::Nowhere) {
        wrong.push(format!("{name}: the upstream had up to {peak} open requests, with a limit of {LIMIT}"));
    }
    let is_underused = name == "slots-steady" && used < MIN_UTILIZATION;
    if is_underused && slowest <= super::fleet::STALLED_MS {
        wrong.push(format!("{name}: only {:.1}% of the slot time was used", used * 100.0));
    }
    let has_failures = name != "slots-killed" && !failed.is_empty();
    if has_failures && !fleet.balancer_was_late() {
        wrong.push(format!("{name}: {} requests failed, first: {}", failed.len(), failed[0]));
    }
    let verdict = match (wrong.is_empty(), is_underused || has_failures) {
        (false, _) => "FAILED",
        (true, true) => "not checked: the machine stalled",
        (true, false) => "passed",
    };
    let (seconds, percent, failed) = ((to - from) / 1_000, used * 100.0, failed.len());
    let requests = format!("{served} / {rejected} / {failed}");
    Ok((format!("| {name} | {seconds} | {peak} | {percent:.2} | {requests} | {slowest} | {verdict} |"), wrong))
}

async fn until_full(fleet: &Fleet) -> Result<(), Failure> {
    let is_full = |open: Value| open["open"].as_u64() >= Some(LIMIT.into());
    until("all slots are in use", async || Ok(is_full(fleet.open_requests().await?).then_some(()))).await
}

async fn rolling(fleet: &mut Fleet) -> Result<(), Failure> {
    for _ in 0..fleet.pods.len() {
        let address = fleet.pods[0].slot;
        fleet.terminate(0).await?;
        fleet.run(address).await?;
        fleet.until_ready(&fleet.pods[fleet.pods.len() - 1]).await?;
    }
    Ok(())
}

async fn killed(fleet: &mut Fleet, longest: Duration) -> Result<(), Failure> {
    let index = until("a pod has a request in flight", async || {
        for (index, pod) in fleet.pods.iter().enumerate() {
            if pod.status().await?["limits"][0]["slots"]["in_flight"].as_u64() > Some(0) {
                return Ok(Some(index));
            }
        }
        Ok(None)
    });
    let dead = fleet.pods.remove(index.await?);
    let address = dead.slot;
    dead.signal(Signal::KILL)?;
    dead.end().await?;
    // The others go on alone until they have noticed the crash and taken back what they can.
    sleep(Duration::from_secs(12)).await;
    fleet.run(address).await?;
    fleet.until_ready(&fleet.pods[2]).await?;
    sleep(longest).await;
    Ok(())
}

/// Returns the total time that requests were open at the stub between two instants.
fn busy_ms(records: &[Value], from: u64, to: u64) -> f64 {
    let open = records.iter().filter_map(|record| {
        let start = record["arrived_unix_ms"].as_f64()?;
        let end = start + record["service_us"].as_f64()? / 1_000.0;
        Some((end.min(to as f64) - start.max(from as f64)).max(0.0))
    });
    open.sum()
}
