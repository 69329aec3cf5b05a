//! The `together` scenario: production pods with every kind of limit, checked from the clients' and the upstream's view.
//! As in `tenants`, all hosts share one runtime with paused time.

mod fleet;
mod oracle;
mod traffic;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use self::fleet::Fleet;
use self::traffic::{Exchange, Log, Request};
use super::tenants::net::{Time, pause};
use crate::catalogue::EPOCH_MS;
use crate::fleet::{Outcome, RunOptions};
use crate::rng::Rng;
use crate::scenario::Plan;
use crate::together::{BUDGET, Outage, Script, Step};
use crate::trace::Trace;

/// How long after a change all limits are usable again, in ms: a new pod's patience, the clock tolerance and a window.
const RECOVERY: u64 = 12_000;

/// The users from this number on send one request each.
const FIRST_POLITE: usize = 100;

pub(in crate::fleet) fn run(plan: &Plan, script: &Script, options: RunOptions) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let mut trace = Trace::new(options.trace);
    trace.line(0, None, || format!("{:?}: {script:?}", plan.settings.directory));
    let exchanges =
        runtime.expect("a runtime without I/O can be built").block_on(play(plan, script, options, &mut trace));
    for exchange in &exchanges {
        trace.note(&[exchange.status.into(), exchange.sent, exchange.ended]);
        trace.line(exchange.sent * 1_000, Some(exchange.pod), || format!("{exchange:?}"));
    }
    let checked = oracle::check(plan, script, &exchanges);
    Outcome { hash: trace.hash(), lines: trace.into_lines(), ..checked }
}

async fn play(plan: &Plan, script: &Script, options: RunOptions, trace: &mut Trace) -> Vec<Exchange> {
    let time = Time { start: Instant::now(), start_unix_ms: EPOCH_MS + plan.phase / 1_000 };
    let (log, rng) = (Log::new(time), &mut Rng::stream(plan.seed ^ options.entropy.unwrap_or(0), "steps"));
    let fleet = Fleet::new(plan, script.limits[0], log.clone());
    for slot in 0..plan.slots {
        fleet.start(slot).await;
    }
    pause(3_000).await;
    let greedy =
        tokio::spawn(overload(Arc::clone(&fleet), log.clone(), script.greedy, Rng::stream(rng.next(), "load")));
    pause(rng.below(3_000)).await;
    let victim = rng.index(plan.slots);
    trace.line(time.ms() * 1_000, Some(victim), || format!("{:?}", script.outage));
    match script.outage {
        Outage::None => {}
        Outage::Crash => fleet.kill(victim),
        Outage::Partition => fleet.isolate(Some(victim)),
    }
    for (before, step) in &script.steps {
        pause(*before).await;
        trace.line(time.ms() * 1_000, None, || format!("{step:?}"));
        match step {
            Step::Restart => fleet.restart(rng.pick(&fleet.connected())).await,
            Step::Rollout => fleet.roll().await,
            Step::Reload => fleet.reload(script.limits[1]),
        }
    }
    pause(RECOVERY).await;
    let part = BUDGET * fleet.connected().len() as u64 / plan.slots as u64;
    for (user, cents) in (FIRST_POLITE..).zip([1, 1, part, 1, 1]) {
        expect(&fleet, &log, rng, user, cents).await;
    }
    trace.line(time.ms() * 1_000, Some(victim), || "the outage ends".into());
    fleet.isolate(None);
    if script.outage == Outage::Crash {
        fleet.start(victim).await;
    }
    pause(2_000).await;
    greedy.abort();
    pause(RECOVERY - 2_000).await;
    // A crash loses what a pod has reserved or borrowed for the greedy users.
    let has_crashed = script.outage == Outage::Crash || script.steps.iter().any(|(_, step)| *step == Step::Restart);
    for user in (0..script.greedy).filter(|_| !has_crashed).chain(FIRST_POLITE + 1..FIRST_POLITE + 3) {
        let left = BUDGET.saturating_sub(oracle::billed(&log.exchanges(), user));
        expect(&fleet, &log, rng, user, left).await;
    }
    log.exchanges().clone()
}

/// Sends a request that must be served, unless it is for nothing. If it is large, one for another cent follows.
async fn expect(fleet: &Fleet, log: &Log, rng: &mut Rng, user: usize, cents: u64) {
    for (cents, is_due) in [(cents, true), (u64::from(cents != 1), false)].into_iter().filter(|(cents, _)| *cents > 0) {
        let request = Request { user, class: "prod", reserves: cents, uses: cents, takes: 20, is_due };
        log.clone().send(fleet.door(rng.pick(&fleet.connected())), request).await;
        pause(400).await;
    }
}

/// Sends the greedy users' requests to all pods that are ready.
async fn overload(fleet: Arc<Fleet>, log: Log, users: usize, mut rng: Rng) {
    loop {
        tokio::time::sleep(Duration::from_millis(1 + rng.below(600 / users as u64))).await;
        let (user, ready) = (rng.index(users), fleet.ready());
        let uses = rng.between(1, if user == 0 { 12 } else { 2 });
        let (reserves, takes) = (uses + rng.pick(&[0, 0, 6]), rng.pick(&[10, 100, 600]));
        let uses = if rng.chance(0.1) { 0 } else { uses };
        let request = Request { user, class: "batch", reserves, uses, takes, is_due: false };
        if !ready.is_empty() {
            tokio::spawn(log.clone().send(fleet.door(rng.pick(&ready)), request));
        }
    }
}
