//! `quotum demo`: overloads real pods over HTTP, first with per-pod limits and then with one shared limit.
//!
//! Usage is measured from the stub upstream's records. Invariant: no child process outlives the demo.

mod fleet;
mod options;
mod report;
mod workload;

use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use crate::client::Client;
use crate::load::arrivals::Arrival;
use crate::load::{Load, unix_now};
use crate::{BAD_CONFIG, print, print_error};
use fleet::Fleet;
use options::Mode;
pub(crate) use options::Options;
use quotum::telemetry::PodStatus;
use report::{Report, Run};

/// Timeout for every pod to get its share of the limit. A cold start normally takes only a few gossip rounds.
const SHARE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request may take before it counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the demo. Exits with 0 if the shared limit was enforced and no request failed, 1 if it was exceeded, and 2 if
/// requests failed or the demo could not run.
pub(crate) async fn run(options: Options) -> ExitCode {
    if let Err(why) = options.check() {
        print_error(format_args!("quotum: {why}"));
        return ExitCode::from(BAD_CONFIG);
    }

    // A signal drops the `both_runs` future, which kills the child processes.
    let finished = tokio::select! {
        biased;
        code = interrupted() => return ExitCode::from(code),
        finished = both_runs(&options) => finished,
    };

    match finished {
        Ok(report) => {
            let text = if options.json {
                report.json().to_string()
            } else {
                format!("{}\n{}", report.text(!cfg!(debug_assertions)), next_step())
            };

            match print(format_args!("{text}")) {
                Ok(()) => ExitCode::from(report.exit_code()),
                // The report is the demo's only result, so failing to print it is an error.
                Err(error) => {
                    print_error(format_args!("quotum: cannot print the demo's result: {error}"));
                    ExitCode::from(2)
                }
            }
        }
        Err(error) => {
            print_error(format_args!("quotum: the demo failed to run: {error:#}"));
            ExitCode::from(2)
        }
    }
}

/// Returns the next command to try. A user of `cargo run`, which sets this variable, may not have installed quotum.
fn next_step() -> String {
    let program = if std::env::var_os("CARGO_MANIFEST_DIR").is_some() { "cargo run --" } else { "quotum" };
    format!("Next, start three pods for your own requests, with a page that shows their usage: {program} dev")
}

/// Waits for SIGINT or SIGTERM, and returns the exit code for it: 128 plus the signal's number.
pub(crate) async fn interrupted() -> u8 {
    let mut terminate = match signal(SignalKind::terminate()) {
        Ok(terminate) => terminate,
        Err(_) => std::future::pending().await,
    };

    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => 130,
        _ = terminate.recv() => 143,
    }
}

async fn both_runs(options: &Options) -> Result<Report> {
    let trace = workload::arrivals(options, getrandom::u64().context("cannot get a random seed for the workload")?);

    let mut runs = Vec::new();
    for mode in [Mode::Isolated, Mode::Strict] {
        runs.push(one_run(options, mode, &trace).await.with_context(|| format!("run \"{}\"", mode.label()))?);
    }

    Ok(Report::new(options, runs))
}

async fn one_run(options: &Options, mode: Mode, trace: &[Arrival]) -> Result<Run> {
    progress(options, &format!("{}: starting a stub upstream and {} pods", mode.label(), options.replicas));
    let fleet = Fleet::start(options, mode).await?;
    let client = Client::new();

    let began = tokio::time::Instant::now();
    while !every_pod_has_its_share(&client, &fleet).await? {
        ensure!(began.elapsed() < SHARE_TIMEOUT, "some pods had no share of the limit after {SHARE_TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    for pod in fleet.proxies() {
        // Opens a connection to each pod, so that the first request's time does not include it.
        client.get(&format!("{pod}/v1/models")).await?;
    }

    let now = unix_now()?;
    let lead_in = u64::try_from(options.lead_in().as_millis())?;
    let window_ms = u64::try_from(options.window.as_millis())?;
    // Every pod has a share of the current window, so it will also have a share of every later one.
    let first = (now + lead_in).div_ceil(window_ms) * window_ms;

    let limit = options.limit;
    progress(
        options,
        &format!(
            "{}: sending {} times the limit of {limit} tokens, for {} windows",
            mode.label(),
            options.overload,
            options.windows
        ),
    );
    let urls = fleet.proxies().iter().map(|pod| format!("{pod}/v1/chat/completions")).collect();
    let load = Load { client: client.clone(), urls, requests: Arc::new(options.clone()), timeout: REQUEST_TIMEOUT };
    let outcomes = load.drive("r", first - lead_in, trace).await?;

    let ledger = settled_ledger(&client, fleet.stub()).await?;
    let mut statuses = Vec::new();
    for admin in fleet.admins() {
        statuses.push(client.json(&format!("{admin}/status")).await?);
    }
    fleet.stop().await;

    let run = Run::count(options, mode, first, &outcomes, &ledger, &statuses)?;
    progress(options, &format!("{}: the busiest window used {} tokens", mode.label(), run.admitted_max()));
    Ok(run)
}

async fn every_pod_has_its_share(client: &Client, fleet: &Fleet) -> Result<bool> {
    for admin in fleet.admins() {
        let status: PodStatus = client.json(&format!("{admin}/status")).await?;
        if !status.ready || !status.has_share {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the stub's request records once all its responses are complete.
async fn settled_ledger(client: &Client, stub: &str) -> Result<Vec<Value>> {
    for _ in 0..100 {
        let ledger: Vec<Value> = client.json(&format!("{stub}/_ledger")).await?;
        if ledger.iter().all(|record| !record["completion_tokens"].is_null()) {
            return Ok(ledger);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    bail!("timed out waiting for the stub upstream to finish its responses");
}

fn progress(options: &Options, what: &str) {
    if std::io::stderr().is_terminal() || !options.json {
        print_error(format_args!("{what}"));
    }
}
