//! Benchmark of the cost of configured but unused deployments.
//!
//! `cargo build --release && cargo bench -p quotum-bench --bench many` takes about 30 s. It starts pods with increasing
//! numbers of deployments, each with a token limit and a request limit. Every pod forms a fleet of one and gets no
//! traffic. Prints a Markdown table, and exits with 1 if a target is missed.

use std::fmt::Write;
use std::io;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use quotum_bench::{Folder, Process, free_addrs, quotum};

/// The wait before measuring, in which the pod loads its tokenizer tables.
const WARM_UP: Duration = Duration::from_secs(8);

/// The length of the measurement.
const MEASURED_FOR: Duration = Duration::from_secs(5);

/// Targets for 10,000 deployments: CPU in percent of a core, and memory in MB.
const MAX_COST: (f64, f64) = (1.0, 64.0);

/// Maximum factor by which startup CPU time may grow for ten times as many deployments.
const MAX_STARTUP_GROWTH: f64 = 15.0;

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("many: {error}");
            ExitCode::from(2)
        }
    }
}

fn run() -> io::Result<bool> {
    println!("| deployments | startup CPU, ms | CPU without traffic, % of a core | resident, MB | target |");
    println!("|---:|---:|---:|---:|---|");
    let (mut all_met, mut before) = (true, 0.0);
    for deployments in [1, 100, 1_000, 10_000] {
        let folder = Folder::new(&format!("many-{deployments}"))?;
        let gossip = free_addrs(1)?[0];
        let file = folder.write("quotum.yaml", &config(deployments, &gossip.to_string()))?;
        let pod = Process::start(&folder, "pod", &quotum()?, &["serve", "--config", &file])?;
        let starting = pod.cpu()?.as_secs_f64() * 1e3;
        sleep(WARM_UP);
        let cpu = pod.cpu()?;
        sleep(MEASURED_FOR);
        let cpu = (pod.cpu()? - cpu).as_secs_f64() / MEASURED_FOR.as_secs_f64() * 100.0;
        let resident = pod.resident()? as f64 / 1e6;
        let mut target = String::new();
        if deployments == 10_000 {
            let met = cpu <= MAX_COST.0 && resident <= MAX_COST.1 && starting <= MAX_STARTUP_GROWTH * before;
            let verdict = if met { "met" } else { "missed" };
            target = format!(
                "<= {}%, {} MB, {MAX_STARTUP_GROWTH} x the previous startup: {verdict}",
                MAX_COST.0, MAX_COST.1
            );
            all_met &= met;
        }
        println!("| {deployments} | {starting:.0} | {cpu:.2} | {resident:.1} | {target} |");
        before = starting;
    }
    Ok(all_met)
}

fn config(deployments: usize, gossip: &str) -> String {
    let mut text = format!(
        "gossip: {{ listen: '{gossip}', advertise: '{gossip}', seeds: ['{gossip}'] }}\n\
         proxy: {{ listen: '127.0.0.1:0', open: true }}\nadmin: {{ listen: '127.0.0.1:0' }}\ndeployments:\n"
    );
    for number in 0..deployments {
        let _ = write!(
            text,
            "  - id: gpt-4o-region-{number:05}\n    model: gpt-4o-{number}\n    upstream: http://127.0.0.1:9/v1\n    \
             limits:\n      - {{ unit: tokens, amount: 100000, window: 60s }}\n      - {{ unit: requests, amount: 600, \
             window: 60s }}\n"
        );
    }
    text
}
