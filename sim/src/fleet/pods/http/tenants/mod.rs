//! The `tenants` scenario: production pods between scripted clients and upstreams, checked as a black box.
//!
//! Pods load and reload real files. Unlike in the other scenarios with complete pods, all hosts share one runtime with
//! paused time, which skips idle time instead of stepping through it. That makes thousands of seeds affordable.

mod buckets;
mod client;
pub(super) mod files;
mod history;
pub(super) mod net;
mod oracle;
pub(super) mod upstream;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quotum::cluster::{Cluster, KeyRing};
use quotum::config::{Flags, Source};
use quotum::server::lifecycle::Serving;
use quotum::server::{Client, Pod};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::client::Reply;
use self::history::History;
use self::net::{Address, Port, Time, pause};
use self::upstream::{Attempt, Upstreams};
use crate::canary::Canary;
use crate::catalogue::EPOCH_MS;
use crate::fleet::pods::net::{PodNet, Wire};
use crate::fleet::{KEY, Outcome, RunOptions, directory, pods};
use crate::oracle::Figures;
use crate::rng::Rng;
use crate::scenario::Plan;
use crate::tenants::{Script, Setup, Version};
use crate::trace::Trace;

pub(super) const CONFIG_FILE: &str = "quotum.yaml";
pub(super) const CALLERS_FILE: &str = "callers.yaml";

/// Pods start this many milliseconds before the script, so that they are ready for its first request.
pub(super) const WARM_UP: u64 = 3_000;

/// Runs a script of requests, reloads and outages, and checks what the clients and upstreams saw.
pub(in crate::fleet) fn run(plan: &Plan, script: &Script, options: RunOptions) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let start_unix_ms = EPOCH_MS + plan.phase / 1_000;
    let playing = play(plan, Arc::new(script.clone()), start_unix_ms, options);
    let (replies, attempts) = runtime.expect("a runtime without I/O can be built").block_on(playing);
    let history = History::new(script, start_unix_ms, &replies, &attempts);
    let verdict = oracle::check_history(&history);

    let mut trace = Trace::new(options.trace);
    for version in &script.versions {
        let callers = || version.invalid.map_or_else(|| files::callers(&version.setup), str::to_owned);
        let config = || files::config(&version.setup, Path::new(CALLERS_FILE));
        trace
            .line(version.loaded[0] * 1_000, None, || format!("at {:?} ms: {}{}", version.loaded, config(), callers()));
    }
    script.outages.iter().for_each(|outage| trace.line(outage.from * 1_000, None, || format!("{outage:?}")));
    for (id, (request, reply)) in script.requests.iter().zip(&replies).enumerate() {
        trace.note(&[reply.status.map_or(0, u64::from), reply.began, reply.ended]);
        trace.note_bytes(reply.message.as_bytes());
        trace.line(request.at * 1_000, Some(request.pod), || format!("{}; {request:?}", history.describe(id)));
    }
    for attempt in &attempts {
        trace.note(&[attempt.request as u64, attempt.deployment as u64, attempt.at, attempt.output]);
    }
    for violation in &verdict.violations {
        trace.line(violation.at, None, || format!("VIOLATED: {}: {}", violation.invariant, violation.text));
    }
    let figures = Figures {
        windows: verdict.windows,
        offered: replies.len() as u64,
        admitted: replies.iter().filter(|reply| reply.status == Some(200)).count() as u64,
        rejected: replies.iter().filter(|reply| reply.status == Some(429)).count() as u64,
        ..Figures::default()
    };
    Outcome {
        hash: trace.hash(),
        violation: verdict.violations.into_iter().min_by_key(|violation| violation.at),
        figures,
        reached: verdict.reached,
        lines: trace.into_lines(),
        ..Outcome::default()
    }
}

/// A running pod.
pub(super) struct Running {
    pub(super) address: Address,
    pub(super) reload: Box<dyn Fn()>,
    _serving: Serving,
}

/// Runs the script. Returns the response to each request, and the requests that reached an upstream, in order of
/// arrival.
async fn play(plan: &Plan, script: Arc<Script>, start_unix_ms: u64, options: RunOptions) -> (Vec<Reply>, Vec<Attempt>) {
    let canary = options.canary;
    let clock = Time { start: Instant::now(), start_unix_ms: start_unix_ms - WARM_UP };
    let time = Time { start: clock.start + Duration::from_millis(WARM_UP), start_unix_ms };
    let folder = tempfile::tempdir().expect("a temporary folder can be created");
    let underreports = canary == Some(Canary::OutputUnderreported);
    let upstreams = Upstreams { script: Arc::clone(&script), time, attempts: Arc::default(), underreports };
    let wire = Wire::default();
    tokio::spawn(carry(wire.clone(), Rng::stream(plan.seed ^ options.entropy.unwrap_or(0), "network")));
    write(folder.path(), &script, &script.versions[0], canary);
    let mut pods = Vec::new();
    for number in 0..plan.slots {
        let upstreams = upstreams.clone();
        pods.push(start(plan, number, folder.path(), clock, &wire, move || Client::over(upstreams.clone())).await);
    }

    let mut clients = Vec::new();
    for (id, request) in script.requests.iter().enumerate() {
        let (script, pod) = (Arc::clone(&script), pods[request.pod].address.clone());
        clients.push(tokio::spawn(async move {
            time.until(script.requests[id].at).await;
            Box::pin(client::send(&script, id, &pod, time)).await
        }));
    }
    for version in &script.versions[1..] {
        let mut order: Vec<(u64, &Running)> = version.loaded.iter().copied().zip(&pods).collect();
        order.sort_by_key(|(at, _)| *at);
        write(folder.path(), &script, version, canary);
        for (at, pod) in order.into_iter().skip(usize::from(canary == Some(Canary::ReloadSkipped))) {
            time.until(at).await;
            (pod.reload)();
        }
    }
    let mut replies = Vec::new();
    for client in clients {
        let mut reply = client.await.expect("clients do not panic");
        if let Some(ms) = reply.headers.get_mut("retry-after-ms").filter(|_| canary == Some(Canary::RetryAfterTooLong))
        {
            *ms = 60_000.into();
        }
        replies.push(reply);
    }
    let attempts = upstreams.attempts().clone();
    (replies, attempts)
}

/// Writes the files of a configuration version, after applying the planted bug if there is one.
fn write(folder: &Path, script: &Script, version: &Version, canary: Option<Canary>) {
    let mut setup = version.setup.clone();
    match canary {
        Some(Canary::TeamsMerged) => setup.tenants.iter_mut().for_each(|tenant| tenant.team = 0),
        Some(Canary::RuleDropped) if setup.rules.len() > 1 => setup.rules.truncate(1),
        Some(Canary::BurstDoubled) if setup.has_preset => {
            setup.deployments.iter_mut().flat_map(|it| &mut it.tight).for_each(|limit| *limit = limit.stretched(2));
        }
        _ => {}
    }
    let mut callers = version.invalid.map_or_else(|| files::callers(&setup), str::to_owned);
    let amount = |setup: &Setup| setup.rules[0].limits[0].amount;
    if canary == Some(Canary::RaiseForgivesDebt) && amount(&setup) > amount(&script.versions[0].setup) {
        // A user with another name has no debt.
        callers = callers.replace("user: u", "user: new-u");
    }
    let config = files::config(&setup, &folder.join(CALLERS_FILE));
    for (name, text) in [(CALLERS_FILE, callers), (CONFIG_FILE, config)] {
        std::fs::write(folder.join(name), text).expect("the temporary folder is writable");
    }
}

/// Starts a pod as `quotum serve` does, without signals and the admin port.
pub(super) async fn start(
    plan: &Plan,
    number: usize,
    folder: &Path,
    clock: Time,
    wire: &Wire,
    client: impl Fn() -> Client + Send + Sync + 'static,
) -> Running {
    let source = Source { path: Some(folder.join(CONFIG_FILE)), flags: Flags::default() };
    let config = source.load().unwrap_or_else(|error| panic!("the generated configuration is invalid: {error}"));
    let builder = quotum::server::builder(&config.deployments).clock(clock);
    let limiter = builder.seed(plan.seed.wrapping_add(number as u64)).build().expect("the limits are valid");
    limiter.set_lost_pods(config.gossip.lost_pods);
    let cluster = if plan.slots == 1 {
        tokio::spawn(quotum::pod::alone::drive(limiter.clone()));
        None
    } else {
        let slots: Vec<SocketAddr> = (0..plan.slots).map(directory::address).collect();
        let mut settings = pods::config(plan, &slots, slots[number], KeyRing::of(KEY));
        if plan.preset.is_some() {
            pods::apply_preset(&config.gossip, &limiter, &mut settings);
        }
        let net = PodNet { wire: wire.clone(), ip: slots[number].ip(), replica: number };
        Some(Arc::new(Cluster::join(&limiter, settings, net).await.expect("a pod can join")))
    };
    let client = move |_| client();
    let pod = Pod::new(&super::without_files(&config), limiter, cluster, &client).expect("a pod can start");
    let (address, port) = mpsc::unbounded_channel();
    let serving = pod.serve(Port(port));
    Running { address, reload: Box::new(pod.into_reloader(config, source, client)), _serving: serving }
}

/// Delivers the pods' datagrams after 1 to 3 ms.
pub(super) async fn carry(wire: Wire, mut rng: Rng) {
    loop {
        let (sent, wire, delay) = (wire.next_sent().await, wire.clone(), rng.between(1, 3));
        tokio::spawn(async move {
            pause(delay).await;
            sent.into_iter().for_each(|sent| wire.deliver(sent.from, sent.to, sent.bytes));
        });
    }
}
