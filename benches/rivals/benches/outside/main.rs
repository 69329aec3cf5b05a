//! Black-box test of a fleet with real processes, real UDP and real partitions.
//!
//! `cargo build --release && cargo bench -p quotum-bench --bench outside` takes about three minutes, or one with
//! `-- --quick`. `-- NAME...` runs only the named cases.
//!
//! Each case runs a fleet of `quotum serve` processes in front of a `quotum stub`. A balancer that knows only `/readyz`
//! offers twice the limit while pods are partitioned, paused, killed or replaced. The stub counts each request by its
//! arrival time, and its count must show that:
//!
//! - No window exceeds the limit, beyond what docs/failures.md allows. Most cases run with the default settings.
//! - In graceful cases, no request fails and every window under load uses 98% of the limit.
//!
//! The cases named `slots-*` run alongside the others and check `max_parallel_requests` instead (see `slots.rs`).
//!
//! If the machine allows it, every pod has a network namespace, and a link is cut with a neighbour entry for a
//! nonexistent MAC address. Otherwise, or with `--relay`, gossip goes through a relay that drops datagrams, and cases
//! that need DNS are skipped. The table shows which method was used.
//!
//! A stalled machine does not fail the test. If a readiness probe takes over 250 ms, utilization is reported but not
//! checked. The same goes for failed requests if the balancer takes over 1 s to notice a shutdown. Requests that take
//! longer than `edge` to reach the upstream are shown as late. After a stall, they may count in the window in which
//! they were sent.
//!
//! Exits with 1 if a check fails or a case cannot run, and with 2 if no case can run.

mod cases;
mod fleet;
mod net;
mod oracle;
mod slots;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use quotum_bench::{Failure, Folder, quotum};

use cases::{CASES, Case, Expects};
use fleet::{EDGE_MS, Environment, Fleet, LIMIT, OVERLOAD, Outcomes, STALLED_MS, Seeds};
use net::HostNetwork;

/// The window length in a full run and with `--quick`.
const WINDOW: Duration = Duration::from_secs(8);
const QUICK: Duration = Duration::from_secs(5);

/// The number of fleets that run concurrently. Two cores handle this many easily.
const AT_A_TIME: usize = 6;

/// The fraction of the limit that each window must use in cases where pods only stop gracefully.
const MIN_UTILIZATION: f64 = 0.98;

/// The default `gossip.interval`.
const GOSSIP_MS: u64 = 100;

/// The command-line options.
struct Options {
    quick: bool,
    relay: bool,
    names: Vec<String>,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let is = |flag: &str| arguments.iter().any(|argument| argument == flag);
    let names = arguments.iter().filter(|argument| !argument.starts_with('-')).cloned().collect();
    let options = Options { quick: is("--quick"), relay: is("--relay"), names };
    let known: Vec<&str> = CASES.iter().map(|case| case.name).chain(slots::CASES.map(|(name, _)| name)).collect();
    if let Some(unknown) = options.names.iter().find(|name| !known.contains(&name.as_str())) {
        eprintln!("outside: unknown case {unknown}. The cases are: {}", known.join(", "));
        return ExitCode::from(2);
    }
    let confined = if options.relay { Some("--relay".to_owned()) } else { net::enter() };
    match &confined {
        None => println!("partition method: a network namespace for each pod"),
        Some(why) => println!("partition method: a datagram relay, because network namespaces are not used: {why}"),
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let done = runtime.map_err(Failure::from).and_then(|runtime| {
        // The cases run concurrently on this thread. The tasks that they spawn run on the worker threads.
        tokio::task::LocalSet::new().block_on(&runtime, run(&options, confined.is_none()))
    });
    match done {
        Ok(wrong) if wrong.is_empty() => ExitCode::SUCCESS,
        Ok(wrong) => {
            wrong.iter().for_each(|wrong| eprintln!("outside: {wrong}"));
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("outside: {error}");
            ExitCode::from(2)
        }
    }
}

/// Runs the cases and returns their failures.
async fn run(options: &Options, namespaces: bool) -> Result<Vec<String>, Failure> {
    let folder = Folder::new("outside")?;
    folder.write("key", &"5a".repeat(32))?;
    let ground = HostNetwork::new(&folder, namespaces)?;
    let window = if options.quick { QUICK } else { WINDOW };
    let site = Arc::new(Environment { folder, ground, quotum: quotum()?, namespaces, window });
    println!(
        "{LIMIT} tokens per {window:?}, with twice that offered. Usage is the stub's count for each full window under load.\n\n\
         | case | partition method | over, tokens | used, % of the limit | lost, % \
         | served / rejected / no ready pod / failed | late, tokens | slowest probe, ms | |\n\
         |---|---|---:|---|---:|---:|---:|---:|---|"
    );
    let chosen = |case: &&Case| match options.names.is_empty() {
        true => case.quick || !options.quick,
        false => options.names.iter().any(|name| name == case.name),
    };
    // These cases mostly wait, so they do not count towards `AT_A_TIME`.
    let mut slot_cases = Vec::new();
    for (number, (name, description)) in (CASES.len() as u8..).zip(slots::CASES) {
        if options.names.is_empty() || options.names.iter().any(|chosen| chosen == name) {
            let run = slots::run(Arc::clone(&site), number, name, options.quick);
            let run = async move { run.await.map_err(|error| Failure::from(format!("{name}: {error}"))) };
            slot_cases.push((tokio::task::spawn_local(run), format!("- {name}: {description}")));
        }
    }
    let mut wrong = Vec::new();
    let mut running = tokio::task::JoinSet::new();
    for (number, case) in CASES.iter().filter(chosen).enumerate() {
        if !namespaces && case.kind.seeds == Seeds::Name {
            println!("| {} | SKIPPED: DNS discovery needs namespaces | | | | | | | |", case.name);
            continue;
        }
        if running.len() == AT_A_TIME {
            note(running.join_next().await, &mut wrong)?;
        }
        running.spawn_local(judged(Arc::clone(&site), number as u8, case));
    }
    while let Some(judged) = running.join_next().await {
        note(Some(judged), &mut wrong)?;
    }
    println!();
    CASES.iter().filter(chosen).for_each(|case| println!("- {}: {}", case.name, case.description));
    if !slot_cases.is_empty() {
        println!(
            "\nThree pods share {} slots. The stub counts its open requests.\n\n\
             | case | seconds | most open requests | slot time used, % | served / rejected / failed \
             | slowest probe, ms | |\n|---|---:|---:|---:|---:|---:|---|",
            slots::LIMIT
        );
        for (running, _) in &mut slot_cases {
            note(Some(running.await), &mut wrong)?;
        }
        println!();
        slot_cases.iter().for_each(|(_, description)| println!("{description}"));
    }
    Ok(wrong)
}

type CaseResult = Result<Result<(String, Vec<String>), Failure>, tokio::task::JoinError>;

fn note(judged: Option<CaseResult>, wrong: &mut Vec<String>) -> Result<(), Failure> {
    let Some(judged) = judged else { return Ok(()) };
    match judged? {
        Ok((row, found)) => {
            println!("{row}");
            wrong.extend(found);
        }
        Err(error) => wrong.push(format!("a case could not run: {error}")),
    }
    Ok(())
}

/// Runs a case. Returns its table row and its failures.
async fn judged(site: Arc<Environment>, number: u8, case: &'static Case) -> Result<(String, Vec<String>), Failure> {
    let with_name = |error: Failure| Failure::from(format!("{}: {error}", case.name));
    attempt(site, number, case).await.map_err(with_name)
}

async fn attempt(site: Arc<Environment>, number: u8, case: &'static Case) -> Result<(String, Vec<String>), Failure> {
    let mut fleet = Fleet::start(site, number, case.name, case.kind).await?;
    // Requests within `edge` of a window's end are also charged to the next window. Start the load at a window
    // boundary, one window before measuring, so that the start does not reduce a measured window's usage.
    fleet.next_window().await;
    let (stop, loading) = fleet.load();
    let from = fleet.next_window().await;
    let done = (case.run)(&mut fleet).await;
    let until = fleet.next_window().await;
    stop.send_replace(true);
    let met = loading.await?;
    done?;
    let counts = oracle::count(&fleet.records().await?, fleet.window_ms(), EDGE_MS)?;

    let measured: Vec<u64> = (from..until).step_by(fleet.window_ms() as usize).collect();
    let of_limit = |start: &u64| counts.get(start).map_or(0.0, |count| count.tokens as f64 / LIMIT as f64);
    let used: Vec<f64> = measured.iter().map(of_limit).collect();
    let least = used.iter().copied().fold(f64::INFINITY, f64::min);
    let late: u64 = counts.values().map(|count| count.late).sum();
    let slowest = fleet.slowest_ms();
    let stalled = slowest > STALLED_MS;
    let over = counts.values().map(|count| count.over(LIMIT, stalled)).max().unwrap_or(0);

    let load_of = |ms| OVERLOAD as u64 * LIMIT * ms / fleet.window_ms();
    let share = LIMIT.div_ceil(case.kind.pods as u64);
    let allowed = match case.expects {
        // A slow machine prolongs the interval.
        Expects::UnreportedUsage => load_of(GOSSIP_MS + slowest),
        // The paused pod may have charged some requests that it had not yet sent.
        Expects::OneShare => share + load_of(EDGE_MS),
        Expects::ShareSpentTwice => share,
        Expects::Graceful | Expects::WithinLimit | Expects::Over => 0,
    };
    let is_exceeded = used.iter().any(|used| *used > 1.0);

    let mut wrong = Vec::new();
    match case.expects {
        // The control case, with unconnected pods, must exceed the limit. It uses the raw count, without excusing
        // requests that reached the upstream late.
        Expects::Over if !stalled && !is_exceeded => {
            wrong.push("the control case did not exceed the limit, so the check cannot be trusted".into())
        }
        Expects::Over => {}
        Expects::ShareSpentTwice if !stalled && !is_exceeded => wrong.push("the share was not taken over".into()),
        _ if over > allowed => wrong.push(format!("{over} tokens over the limit, where {allowed} are allowed")),
        _ => {}
    }
    if case.expects == Expects::Graceful {
        if !fleet.balancer_was_late() {
            wrong.extend(met.failed.iter().take(3).map(|failed| format!("{} failed: {failed}", met.failed.len())));
        }
        if least < MIN_UTILIZATION && !stalled {
            wrong.push(format!(
                "a window used only {:.2}% of the limit, expected at least {:.0}%",
                least * 100.0,
                MIN_UTILIZATION * 100.0
            ));
        }
    }
    let verdict = match (wrong.is_empty(), case.expects, least < MIN_UTILIZATION || !met.failed.is_empty()) {
        (false, ..) => "FAILED",
        (true, Expects::Graceful, true) => "not checked: the machine stalled",
        (true, Expects::Over | Expects::ShareSpentTwice, _) if over == 0 => "not checked: the machine stalled",
        (true, Expects::Over, _) => "over the limit, as expected",
        (true, ..) => "passed",
    };
    let first = met.failed.first().map_or(String::new(), |failed| format!("; first failure: {failed}"));
    let shown: Vec<String> = used.iter().map(|used| format!("{:.1}", used * 100.0)).collect();
    let lost = (1.0 - least).max(0.0) * 100.0;
    let Outcomes { served: answered, rejected: refused, no_ready_pod: turned_away, failed } = &met;
    let row = format!(
        "| {} | {} | {over} ({:.2}%) | {} | {lost:.1} | {answered} / {refused} / {turned_away} / {} | {late} | {slowest} \
         | {verdict}{first} |",
        case.name,
        fleet.wires.name(),
        over as f64 * 100.0 / LIMIT as f64,
        shown.join(", "),
        failed.len(),
    );
    let wrong = wrong.into_iter().map(|wrong: String| format!("{}: {wrong}", case.name)).collect();
    Ok((row, wrong))
}
