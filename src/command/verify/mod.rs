//! `quotum verify`: tests the token limit of any OpenAI-compatible gateway, by what a stub upstream receives.
//!
//! Gateways mean different things by "100,000 tokens a minute", so a limit counts as exceeded only if the traffic
//! breaks all three rules in `rule`. A request's tokens count at the moment when it reaches the stub. To judge
//! `retry-after`, the command repeats the last rejected request after half of that time, and again after all of it.
//!
//! Invariant: no load is sent until one request through each URL has reached the stub.

mod counting;
mod gateway;
mod judge;
mod options;
mod report;
mod rule;
#[cfg(test)]
mod tests;
mod trace;
mod workload;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::{Instant, sleep, sleep_until};

use self::gateway::{Gateway, PROBE};
use self::judge::{Judge, RETRY, Run};
pub(crate) use self::options::{HELP, Options};
use self::report::Report;
use self::workload::Workload;
use crate::client::Client;
use crate::load::arrivals::{Arrival, Random};
use crate::load::{Kind, Load, Outcome, instant_of, unix_now};
use crate::{BAD_CONFIG, demo, print, print_error};

const NO_VERDICT: u8 = 2;

pub(crate) async fn run(options: Options) -> ExitCode {
    let failure = |code: u8, error: anyhow::Error| {
        print_error(format_args!("quotum: {error:#}"));
        code
    };

    ExitCode::from(match prepare(&options) {
        Err(error) => failure(BAD_CONFIG, error),
        Ok((gateway, workloads)) => tokio::select! {
            biased;
            code = demo::interrupted() => code,
            code = verify(&options, gateway, &workloads) => code.unwrap_or_else(|error| failure(NO_VERDICT, error)),
        },
    })
}

/// Finds every mistake in the flags before anything is sent.
fn prepare(options: &Options) -> Result<(Arc<Gateway>, Vec<Workload>)> {
    let may_be_bucket = matches!(options.kind, options::Kind::Auto | options::Kind::Bucket);
    ensure!(options.burst.is_none() || may_be_bucket, "--burst applies only to a token bucket");

    let mut random = Random(getrandom::u64().context("cannot get a random seed")?);
    let gateway = Gateway::new(options, random.next())?;
    let workloads = workload::plan(options, &mut random)?;

    if let Some(path) = &options.chart {
        let file = std::fs::File::options().append(true).create(true).open(path);
        file.with_context(|| format!("cannot write {}", path.display()))?;
    }

    // A burst opens two connections for each request. If the limit stays too low, requests fail and say so.
    quotum::server::raise_open_files();
    Ok((gateway, workloads))
}

async fn verify(options: &Options, gateway: Arc<Gateway>, workloads: &[Workload]) -> Result<u8> {
    let listener = quotum::server::listener::bind_at(options.listen).await;
    let listener = listener.with_context(|| format!("cannot listen on {}. Change --listen", options.listen))?;
    print_error(format_args!("The stub upstream is at http://{}/v1.", listener.local_addr()?));
    tokio::spawn(axum::serve(listener, gateway.clone().upstream()).into_future());

    let timeout = options.window * 2 + Duration::from_secs(30);
    let load = Load {
        client: Client::with_system_roots()?,
        urls: options.url.clone().into(),
        requests: gateway.clone(),
        timeout,
    };

    let began = unix_now()?;
    let window = options.window_ms();
    probe(&load).await?;

    // An idle window follows each workload, so that the next one finds any kind of limit unused.
    let mut start_ms = unix_now()?.next_multiple_of(window);
    let windows: u32 = workloads.iter().map(|workload| workload.windows + 1).sum();
    let expected = (instant_of(start_ms)? - Instant::now() + options.window * windows - options.window / 2).as_secs();
    print_error(format_args!(
        "The gateway reaches it. The test takes about {} min {} s.",
        expected / 60,
        expected % 60
    ));

    let progress = tokio::spawn(show_progress(gateway.clone(), expected));
    let mut runs = Vec::new();
    for (number, &Workload { name, windows, ref arrivals }) in (1..).zip(workloads) {
        start_ms = start_ms.max(unix_now()?.next_multiple_of(window));
        print_error(format_args!("Workload {number} of {}: {name}, {} requests", workloads.len(), arrivals.len()));

        let outcomes = load.drive(name, start_ms, arrivals).await?;
        let retry_after = check_retry_after(&load, &outcomes, options.window).await?;
        runs.push(Run { name, start_ms, windows, outcomes, retry_after });
        start_ms += window * u64::from(windows + 1);
    }
    progress.abort();

    let records = gateway.stub.records();
    let judge = Judge::new(options, &runs, &records, began..unix_now()?);
    let report = Report::new(options, &runs, &judge);
    let text = if options.json { report.json().to_string() } else { report.table() };
    print(format_args!("{text}"))?;

    if let Some(path) = &options.chart {
        std::fs::write(path, report.chart()).with_context(|| format!("cannot write {}", path.display()))?;
    }

    Ok(report.verdict().exit_code)
}

/// Sends one small request through each URL, and fails unless it reaches the stub. `random_bits` selects the URL.
async fn probe(load: &Load) -> Result<()> {
    for (random_bits, url) in (0..).zip(load.urls.iter()) {
        let arrival = Arrival { prompt: 15, output: 1, max_tokens: 1, random_bits, ..Arrival::default() };
        let url = url.split('?').next().unwrap_or(url);

        let outcome = load.clone().send(format!("{PROBE}{random_bits}"), arrival).await.context(url.to_owned())?;
        match outcome.kind {
            Kind::Admitted => {}
            Kind::Rejected => bail!("{url} rejected the first request. Try again once its limit is unused"),
            Kind::Failed(why) => {
                bail!("the first request to {url} failed, so no load was sent: {why}\n{}", advice(&why))
            }
        }
    }

    Ok(())
}

/// Returns the advice for a failed probe. A failure that starts with a digit is an HTTP status from the gateway.
fn advice(failure: &str) -> &'static str {
    if failure.starts_with(|first: char| first.is_ascii_digit()) {
        "Check --model, that --header has the gateway's key, and that the model's upstream is the stub."
    } else if failure.contains("certificate") {
        "Set SSL_CERT_FILE to the gateway's certificate or its authority, and use a host name that it is valid for."
    } else {
        "Check the scheme, the host and the port in --url, and that the gateway is running."
    }
}

async fn show_progress(gateway: Arc<Gateway>, expected: u64) {
    for elapsed in (15..).step_by(15) {
        sleep(Duration::from_secs(15)).await;
        let (sent, arrived) = gateway.counts();
        print_error(format_args!("  {elapsed} of {expected} s: {sent} requests sent, {arrived} reached the stub"));
    }
}

/// Repeats the last rejected request, now that it has no competition: after half of its `retry-after`, and after all.
async fn check_retry_after(load: &Load, outcomes: &[Outcome], window: Duration) -> Result<Option<&'static str>> {
    let Some(last) = outcomes.iter().rfind(|outcome| outcome.kind == Kind::Rejected) else { return Ok(None) };
    let Some(wait) = last.retry_after else { return Ok(Some("missing")) };

    // Half of a shorter time may be within the header's rounding.
    // Each retry is paired with the verdict on the header if that retry is admitted.
    let early = (wait > Duration::from_secs(4)).then_some((wait / 2, "too long"));
    for (number, (wait, result)) in early.into_iter().chain([(wait, "true")]).enumerate() {
        if wait > window * 2 {
            return Ok(Some("too long"));
        }

        let due = last.sent_unix_ms + (last.took + wait).as_millis() as u64;
        // Other responses were still arriving at that time, and a later retry would prove nothing.
        if unix_now()? > due + 1_000 {
            return Ok(None);
        }

        sleep_until(instant_of(due)?).await;
        let retry = Arrival { service: Duration::ZERO, ..last.arrival };
        match load.clone().send(format!("{}{RETRY}{number}", last.id), retry).await? {
            // The gateway queued the early retry.
            Outcome { kind: Kind::Admitted, took, .. } if took > wait / 2 => return Ok(Some("true")),
            Outcome { kind: Kind::Admitted, .. } => return Ok(Some(result)),
            Outcome { kind: Kind::Failed(_), .. } => return Ok(None),
            _ => {}
        }
    }

    Ok(Some("too short"))
}
