//! Benchmark of the `quotum` command beside nginx, in front of the same mock upstream, in one run.
//!
//! Prints the Markdown tables for docs/internals/measurements.md, which describes the method. A missed goal is printed
//! and does not change the exit code. A failed request or a wrong response ends the run with exit code 2.

mod chat;
mod client;
mod company;
mod concurrency;
mod contender;
mod cost;
mod upstream;

use std::process::ExitCode;
use std::time::Duration;

use quotum_bench::{Failure, quotum};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::contender::{MODEL, Programs};
use crate::cost::Workload;
use crate::upstream::Scheme;

const USAGE: &str = "\
usage: cargo bench -p quotum-bench --bench proxy -- [OPTION...] [FILTER...]

Runs the cases whose name contains a FILTER, or all of them (about 8 minutes).

  --list             print the names of the cases
  --quick            check in seconds that every case runs; the figures mean nothing
  --rate N           send N requests per second instead of the case's own rate
  --tokens N         the max_tokens and length of a non-streaming response, instead of 300
  --profile SECONDS  run one case against quotum alone, and print its process id for a profiler
  --model NAME       the model for --profile; gpt-4o includes the tokenizer

QUOTUM_BIN and NGINX_BIN name the programs. The defaults are this build's quotum and the nginx in PATH.";

/// How many rounds and streams a run has, and how long they last. `--quick` uses smaller values.
struct Extent {
    whole_rounds: usize,
    /// The number of rounds for streaming cases. It is lower than `whole_rounds`, because each measurement also waits
    /// for its last stream to end.
    stream_rounds: usize,
    /// How long each proxy gets requests in one round.
    turn: Duration,
    /// Events with content in one stream.
    events: u64,
    max_pods: usize,
    idle_streams: usize,
    burst_streams: usize,
    /// How long streams may take to start before they count as stalled.
    stall: Duration,
}

const FULL: Extent = Extent {
    whole_rounds: 11,
    stream_rounds: 5,
    turn: Duration::from_millis(500),
    events: 50,
    max_pods: usize::MAX,
    idle_streams: 1_000,
    burst_streams: 2_000,
    stall: Duration::from_secs(10),
};

const QUICK: Extent = Extent {
    whole_rounds: 1,
    stream_rounds: 1,
    turn: Duration::from_millis(60),
    events: 4,
    max_pods: 2,
    idle_streams: 50,
    burst_streams: 150,
    stall: Duration::from_secs(3),
};

#[derive(Clone, Copy)]
enum Case {
    Cost(Workload),
    Memory(Scheme),
    Burst,
    Company(company::Setup),
}

impl Case {
    fn all() -> Vec<Self> {
        let costs = Workload::all().into_iter().map(Self::Cost);
        costs.chain(Scheme::ALL.map(Self::Memory)).chain([Self::Burst]).chain(company::ALL.map(Self::Company)).collect()
    }

    fn name(self) -> String {
        match self {
            Self::Cost(workload) => workload.name(),
            Self::Memory(scheme) => format!("memory-{}", scheme.name()),
            Self::Burst => "burst".to_owned(),
            Self::Company(setup) => format!("company-{}", setup.name),
        }
    }

    fn table_header(self) -> &'static str {
        match self {
            Self::Cost(_) => cost::HEADER,
            Self::Memory(_) => concurrency::MEMORY_HEADER,
            Self::Burst => concurrency::BURST_HEADER,
            Self::Company(_) => company::HEADER,
        }
    }
}

#[derive(Default)]
struct Options {
    filters: Vec<String>,
    help: bool,
    list: bool,
    quick: bool,
    rate: Option<u16>,
    tokens: Option<u16>,
    profile: Option<u16>,
    model: Option<String>,
}

impl Options {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, Failure> {
        let mut options = Self::default();
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().filter(|value| !value.starts_with('-'));
            let number = |value: Option<String>| {
                let number = value.and_then(|value| value.parse::<u16>().ok()).filter(|number| *number > 0);
                number.ok_or_else(|| format!("{argument} needs a whole number from 1 to 65535."))
            };
            match argument.as_str() {
                "--bench" => {} // Cargo adds it.
                "--help" | "-h" => options.help = true,
                "--list" => options.list = true,
                "--quick" => options.quick = true,
                "--memory" => options.filters.push("memory".to_owned()),
                "--rate" => options.rate = Some(number(value())?),
                "--tokens" => options.tokens = Some(number(value())?),
                "--profile" => options.profile = Some(number(value())?),
                "--model" => options.model = Some(value().ok_or("--model needs a name.")?),
                unknown if unknown.starts_with('-') => return Err(format!("Unknown option {unknown}.\n{USAGE}").into()),
                filter => options.filters.push(filter.to_owned()),
            }
        }
        if options.model.is_some() && options.profile.is_none() {
            return Err("--model applies only with --profile.".into());
        }
        Ok(options)
    }

    fn cases(&self) -> Result<Vec<Case>, Failure> {
        let mut cases = Case::all();
        if let Some(filter) = self.filters.iter().find(|it| !cases.iter().any(|case| case.name().contains(*it))) {
            return Err(format!("No case matches `{filter}`. Use --list to see the names.").into());
        }
        cases.retain(|case| self.filters.is_empty() || self.filters.iter().any(|it| case.name().contains(it)));
        for case in &mut cases {
            if let Case::Cost(workload) = case {
                workload.per_second = self.rate.map_or(workload.per_second, f64::from);
                workload.tokens = self.tokens.map_or(workload.tokens, u64::from);
            }
        }
        Ok(cases)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("proxy: {error}");
            ExitCode::from(2)
        }
    }
}

async fn run() -> Result<(), Failure> {
    let options = Options::parse(std::env::args().skip(1))?;
    if options.help {
        println!("{USAGE}");
        return Ok(());
    }
    let cases = options.cases()?;
    if options.list {
        cases.iter().for_each(|case| println!("{}", case.name()));
        return Ok(());
    }
    // Each stream needs up to two descriptors here and in the proxy, which inherits the limit.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;

    let extent = if options.quick { &QUICK } else { &FULL };
    if cfg!(debug_assertions) && !options.quick {
        println!("The load generator is a debug build, which distorts latencies and the burst. Use `cargo bench`.");
    }
    if let Some(seconds) = options.profile {
        let [Case::Cost(workload)] = cases[..] else {
            return Err("--profile needs exactly one whole or stream case, such as https-whole-2k.".into());
        };
        let model = options.model.as_deref().unwrap_or(MODEL);
        return cost::profile(&quotum()?, workload, model, extent, Duration::from_secs(seconds.into())).await;
    }

    let programs = Programs::find()?;
    let (mut header, mut goals) = ("", Vec::new());
    for case in cases {
        if header != case.table_header() {
            header = case.table_header();
            println!("\n{header}");
        }
        let measured = match case {
            Case::Cost(workload) => cost::compare(&programs, workload, extent).await,
            Case::Memory(scheme) => concurrency::memory(&programs, scheme, extent).await,
            Case::Burst => concurrency::burst(&programs, extent).await,
            Case::Company(setup) => company::compare(&programs, setup, extent).await,
        };
        let measured = measured.map_err(|error| format!("{}: {error}", case.name()))?;
        goals.extend(measured.into_iter().map(|goal| (case.name(), goal)));
    }
    println!("\nEvery response was complete and correct.");
    if !options.quick {
        for (case, Goal { text, is_met }) in goals {
            println!("- {case}: {text}: {}", if is_met { "met" } else { "missed" });
        }
    }
    Ok(())
}

/// A performance goal, and whether the run met it.
struct Goal {
    text: String,
    is_met: bool,
}
