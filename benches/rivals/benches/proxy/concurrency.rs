//! Cases with many open streams: memory per stream, and the time that a burst takes to reach the upstream.
//!
//! The upstream holds each stream after its first event. After the measurement the streams end and are checked.

use std::time::{Duration, Instant};

use quotum_bench::Failure;
use tokio::time::timeout;

use crate::client::Batch;
use crate::contender::{Contender, MODEL, Programs};
use crate::upstream::Scheme;
use crate::{Extent, Goal, chat};

pub(crate) const MEMORY_HEADER: &str = "\
| case | proxy | idle streams | memory per stream, kB | connections |
|---|---|---:|---:|---:|";

pub(crate) const BURST_HEADER: &str = "\
| case | proxy | streams started | last one started after, ms | connections | protocol at the upstream |
|---|---|---:|---:|---:|---|";

/// The goal for an idle stream's resident memory.
const MAX_STREAM_KB: f64 = 32.0;

/// The goal for the time until the last stream of a burst reaches the upstream.
const MAX_START: Duration = Duration::from_secs(1);

const PROMPT_BYTES: usize = 2_000;

pub(crate) async fn memory(programs: &Programs, scheme: Scheme, extent: &Extent) -> Result<Vec<Goal>, Failure> {
    if let Some(nginx) = &programs.nginx {
        idle_streams(Contender::nginx(nginx, scheme)?, scheme, extent).await?;
    }
    let is_met = idle_streams(Contender::quotum(&programs.quotum, scheme, MODEL)?, scheme, extent).await?;
    Ok(vec![Goal { text: format!("an idle stream takes quotum at most {MAX_STREAM_KB} kB"), is_met }])
}

/// Opens streams one after another and prints the growth of resident memory. Returns whether it meets the goal.
async fn idle_streams(contender: Contender, scheme: Scheme, extent: &Extent) -> Result<bool, Failure> {
    let Contender { name, callers, upstream, process, .. } = &contender;
    let process = process.as_ref().ok_or("only a proxy's memory can be measured")?;
    let requests = chat::requests(MODEL, PROMPT_BYTES, true, 1);

    // Warm up every worker, because its first request allocates memory that later ones share.
    let mut warm_up = Batch::default();
    requests.iter().for_each(|request| drop(warm_up.send(callers, request)));
    warm_up.finish().await.map_err(|error| contender.failed(error))?;

    upstream.hold_streams(true);
    let (before, mut batch, mut open) = (process.resident()?, Batch::default(), 0);
    for request in requests.iter().cycle().take(extent.idle_streams) {
        let Ok(Ok(())) = timeout(extent.stall, batch.send(callers, request)).await else { break };
        open += 1;
    }
    let kb = process.resident()?.saturating_sub(before) as f64 / 1_024.0 / open as f64;
    let (total, connections) = (extent.idle_streams, upstream.traffic().connections);
    println!("| memory-{} | {name} | {open} of {total} | {kb:.1} | {connections} |", scheme.name());
    upstream.hold_streams(false);
    batch.finish().await.map_err(|error| contender.failed(error))?;
    Ok(open == total && kb <= MAX_STREAM_KB)
}

pub(crate) async fn burst(programs: &Programs, extent: &Extent) -> Result<Vec<Goal>, Failure> {
    // This row shows how much of the time the load generator and the upstream need themselves.
    start_at_once(Contender::direct()?, extent).await?;
    if let Some(nginx) = &programs.nginx {
        start_at_once(Contender::nginx(nginx, Scheme::Https)?, extent).await?;
    }
    let is_met = start_at_once(Contender::quotum(&programs.quotum, Scheme::Https, MODEL)?, extent).await?;
    Ok(vec![Goal { text: format!("quotum starts {} streams within {MAX_START:?}", extent.burst_streams), is_met }])
}

/// Sends all streams at once to a proxy that has no connections yet. Returns whether they started in time.
async fn start_at_once(contender: Contender, extent: &Extent) -> Result<bool, Failure> {
    let Contender { name, callers, upstream, .. } = &contender;
    let (requests, total) = (chat::requests(MODEL, PROMPT_BYTES, true, 1), extent.burst_streams);
    upstream.hold_streams(true);
    let (start, mut batch) = (Instant::now(), Batch::default());
    requests.iter().cycle().take(total).for_each(|request| drop(batch.send(callers, request)));
    let is_complete = timeout(extent.stall, upstream.received(total)).await.is_ok();

    let traffic = upstream.traffic();
    let took = traffic.last_request.filter(|_| is_complete).map(|last| last - start);
    let time = took.map_or(format!("over {}", extent.stall.as_millis()), |took| took.as_millis().to_string());
    let (started, connections, protocols) = (traffic.requests, traffic.connections, traffic.protocols());
    println!("| burst | {name} | {started} of {total} | {time} | {connections} | {protocols} |");
    upstream.hold_streams(false);
    batch.finish().await.map_err(|error| contender.failed(error))?;
    Ok(took.is_some_and(|took| took <= MAX_START))
}
