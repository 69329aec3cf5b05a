//! The `jobs` scenario: production pods with long queues, checked from the clients' and the upstreams' view.
//! As in `tenants`, all hosts share one runtime with paused time.

mod chats;
mod files;
mod oracle;
mod traffic;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quotum::server::Client;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::traffic::{Call, Traffic};
use super::tenants::net::{Time, pause};
use super::tenants::{CALLERS_FILE, CONFIG_FILE, WARM_UP, carry, start};
use crate::canary::Canary;
use crate::catalogue::EPOCH_MS;
use crate::fleet::pods::net::Wire;
use crate::fleet::{Outcome, RunOptions};
use crate::jobs::Script;
use crate::known_waste::GOALS;
use crate::oracle::{Figures, Violation};
use crate::rng::Rng;
use crate::scenario::Plan;
use crate::trace::Trace;

pub(in crate::fleet) fn run(plan: &Plan, script: &Script, options: RunOptions) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let start_unix_ms = EPOCH_MS + plan.phase / 1_000;
    let calls =
        runtime.expect("a runtime without I/O can be built").block_on(play(plan, script, start_unix_ms, options));
    let verdict = oracle::check(script, plan.slots as u64, start_unix_ms, &calls);

    let (mut trace, setup) = (Trace::new(options.trace), describe(plan, script, start_unix_ms));
    setup.lines().for_each(|line| trace.line(0, None, || line.into()));
    for call in &calls {
        trace.note(&[call.status().map_or(0, u64::from), call.sent, call.waited_until(), call.ended]);
        call.reply.iter().for_each(|reply| trace.note_bytes(reply.error.as_bytes()));
        let caller = script.requests[call.request].caller;
        trace.line(call.sent * 1_000, Some(call.pod), || format!("caller {caller}: {call:?}"));
    }
    let mut kinds = BTreeMap::<_, usize>::new();
    for violation in &verdict.violations {
        *kinds.entry(violation.invariant).or_default() += 1;
        trace.line(violation.at, None, || format!("VIOLATED: {}: {}", violation.invariant, violation.text));
    }
    // A missed goal may be excused, so it must not hide another violation.
    let first = verdict.violations.into_iter().min_by_key(|it| (GOALS.contains(&it.invariant), it.at));
    let count = |status| calls.iter().filter(|call| call.status() == Some(status)).count() as u64;
    Outcome {
        hash: trace.hash(),
        violation: first.map(|it| Violation { text: format!("{}\nall violations: {kinds:?}\n{setup}", it.text), ..it }),
        figures: Figures {
            offered: calls.len() as u64,
            admitted: count(200),
            rejected: count(429),
            ..Figures::default()
        },
        reached: verdict.reached,
        lines: trace.into_lines(),
        ..Outcome::default()
    }
}

fn describe(plan: &Plan, script: &Script, start_unix_ms: u64) -> String {
    let Script { work, overruns, teams, callers, reloads, .. } = script;
    let (pods, count, config) =
        (plan.slots, script.requests.len(), files::config(script, 0, Path::new(CALLERS_FILE), None));
    let pauses = Vec::from_iter(script.deployments.iter().map(|it| &it.pauses));
    format!(
        "{pods} pods, {count} requests, {work} ms of work from Unix time {start_unix_ms} ms\n\
         {config}{overruns}{teams:?}\n{callers:?}\npauses: {pauses:?}\nreloads: {reloads:?}"
    )
}

async fn play(plan: &Plan, script: &Script, start_unix_ms: u64, options: RunOptions) -> Vec<Call> {
    let clock = Time { start: Instant::now(), start_unix_ms: start_unix_ms - WARM_UP };
    let time = Time { start: clock.start + Duration::from_millis(WARM_UP), start_unix_ms };
    let traffic = Traffic { script: Arc::new(script.clone()), time, calls: Arc::default() };
    let (seed, wire) = (plan.seed ^ options.entropy.unwrap_or(0), Wire::default());
    tokio::spawn(carry(wire.clone(), Rng::stream(seed, "network")));
    let folder = tempfile::tempdir().expect("a temporary folder can be created");
    write(folder.path(), script, 0, options.canary);
    let mut pods = Vec::new();
    for number in 0..plan.slots {
        let traffic = traffic.clone();
        pods.push(start(plan, number, folder.path(), clock, &wire, move || Client::over(traffic.clone())).await);
    }

    let addresses: Arc<[_]> = pods.iter().map(|pod| pod.address.clone()).collect();
    let workers = script.callers.iter().map(|it| it.workers.map_or(script.requests.len(), |count| count as usize));
    let workers: Arc<[_]> = workers.map(Semaphore::new).collect();
    let mut clients = JoinSet::new();
    for (number, request) in script.requests.iter().copied().enumerate() {
        let (traffic, addresses, workers) = (traffic.clone(), Arc::clone(&addresses), Arc::clone(&workers));
        clients.spawn(async move {
            time.until(request.at).await;
            let _worker = workers[request.caller].acquire().await;
            Box::pin(traffic.send(number, &addresses, Rng::stream(seed, &format!("client {number}")))).await;
        });
    }
    for (at, _) in &script.reloads {
        time.until(*at).await;
        write(folder.path(), script, at + 1, options.canary);
        pods.iter().for_each(|pod| (pod.reload)());
    }
    clients.join_all().await;
    // A request that is still queued for a client that has left would be sent in the next slice.
    if traffic.calls().iter().any(|call| call.reply.is_none()) {
        pause(script.deployments[0].limit.slice().1).await;
    }
    traffic.calls().clone()
}

fn write(folder: &Path, script: &Script, before: u64, canary: Option<Canary>) {
    let config = files::config(script, before, &folder.join(CALLERS_FILE), canary);
    for (name, text) in [(CALLERS_FILE, files::callers(script, before)), (CONFIG_FILE, config)] {
        std::fs::write(folder.join(name), text).expect("the temporary folder is writable");
    }
}
