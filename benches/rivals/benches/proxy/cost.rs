//! CPU time and latency per request at a fixed request rate, in interleaved rounds.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quotum_bench::{Failure, Process, median};
use tokio::time::{Instant, sleep_until};

use crate::chat::{self, Request};
use crate::client::Batch;
use crate::contender::{Contender, MODEL, OPENAI_MODEL, Programs};
use crate::upstream::Scheme;
use crate::{Extent, Goal};

pub(crate) const HEADER: &str = "\
| case | requests/s | proxy | CPU per request, us | ratio to nginx (range) | p50, ms | p99, ms | added to p50, ms \
| requests | connections | protocol at the upstream |
|---|---:|---|---:|---:|---:|---:|---:|---:|---:|---|";

/// The goal for a request over HTTPS, as a multiple of nginx's CPU time.
const MAX_CPU_RATIO: f64 = 2.0;

/// The default number of tokens in a non-streaming response.
const WHOLE_TOKENS: u64 = 300;

/// Used for jitter: the fractional parts of its multiples are evenly spread and never repeat.
const GOLDEN_RATIO: f64 = 1.618_033_988_749_895;

#[derive(Clone, Copy)]
pub(crate) struct Workload {
    scheme: Scheme,
    stream: bool,
    prompt_kb: usize,
    pub(crate) per_second: f64,
    /// The `max_tokens` and the length of a non-streaming response.
    pub(crate) tokens: u64,
}

impl Workload {
    /// Returns every workload. The request rates leave two cores mostly idle, so that latency is not time spent in a
    /// queue.
    pub(crate) fn all() -> Vec<Self> {
        let shapes = [(false, 2, 1_000.0), (false, 200, 50.0), (true, 2, 100.0), (true, 200, 50.0)];
        let over = |scheme| {
            shapes.map(|(stream, prompt_kb, per_second)| Self {
                scheme,
                stream,
                prompt_kb,
                per_second,
                tokens: WHOLE_TOKENS,
            })
        };
        Scheme::ALL.into_iter().flat_map(over).collect()
    }

    pub(crate) fn name(self) -> String {
        format!("{}-{}-{}k", self.scheme.name(), if self.stream { "stream" } else { "whole" }, self.prompt_kb)
    }
}

/// The measurements of one proxy in one period of load (a turn). In each round, every proxy gets one turn.
struct Turn {
    cpu_us_per_request: f64,
    latencies_ms: Vec<f64>,
}

/// One proxy under one workload, with its measurements from every round.
struct Series {
    contender: Contender,
    workload: Workload,
    requests: Vec<Arc<Request>>,
    turns: Vec<Turn>,
}

impl Series {
    /// Creates the series and runs one unmeasured period of load, which opens connections and loads the tokenizer.
    async fn warm_up(contender: Contender, workload: Workload, extent: &Extent) -> Result<Self, Failure> {
        let tokens = if workload.stream { extent.events } else { workload.tokens };
        let requests = chat::requests(&contender.model, workload.prompt_kb * 1_000, workload.stream, tokens);
        let mut series = Self { contender, workload, requests, turns: Vec::new() };
        series.run_turn(extent.turn).await?;
        series.turns.clear();
        Ok(series)
    }

    /// Sends requests on schedule for `length`, without waiting for responses, then waits for all of them.
    async fn run_turn(&mut self, length: Duration) -> Result<(), Failure> {
        let Self { contender, workload, requests, turns } = self;
        let cpu_times = || contender.process.as_ref().map(Process::cpu_times).transpose();
        let count = (length.as_secs_f64() * workload.per_second).ceil() as usize;
        let (before, start, mut batch) = (cpu_times()?, Instant::now(), Batch::default());
        for (index, request) in requests.iter().cycle().take(count).enumerate() {
            // Without jitter the events of many streams would coincide, and a proxy would handle them in one wake-up.
            let position = index as f64 + (index as f64 * GOLDEN_RATIO).fract();
            sleep_until(start + Duration::from_secs_f64(position / workload.per_second)).await;
            drop(batch.send(&contender.callers, request));
        }
        let latencies = batch.finish().await.map_err(|error| contender.failed(error))?;
        let cpu = cpu_times()?.zip(before).map(|(after, before)| after.since(&before));
        if cpu == Some(Duration::ZERO) {
            return Err(contender.failed("/proc reports no CPU time for it".into()));
        }
        turns.push(Turn {
            cpu_us_per_request: cpu.unwrap_or_default().as_secs_f64() * 1e6 / count as f64,
            latencies_ms: latencies.iter().map(|latency| latency.as_secs_f64() * 1e3).collect(),
        });
        Ok(())
    }

    /// Returns this proxy's CPU time per request divided by `other`'s, for each round, in ascending order.
    fn cpu_ratios(&self, other: &Self) -> Vec<f64> {
        let rounds = self.turns.iter().zip(&other.turns);
        sorted(rounds.map(|(own, other)| own.cpu_us_per_request / other.cpu_us_per_request))
    }

    fn print(&self, direct: Option<&Self>, nginx: Option<&Self>) {
        let cpu =
            self.contender.process.as_ref().map(|_| {
                format!("{:.0}", quantile(&sorted(self.turns.iter().map(|turn| turn.cpu_us_per_request)), 0.5))
            });
        let ratio = cpu.as_ref().and(nginx).map(|nginx| {
            let ratios = self.cpu_ratios(nginx);
            let [low, middle, high] = [0.0, 0.5, 1.0].map(|part| quantile(&ratios, part));
            format!("{middle:.2} ({low:.2}-{high:.2})")
        });
        let added = cpu.as_ref().and(direct).map(|direct| {
            let p50 = |turn: &Turn| median(turn.latencies_ms.clone()).unwrap_or(f64::NAN);
            let rounds = self.turns.iter().zip(&direct.turns);
            format!("{:.2}", quantile(&sorted(rounds.map(|(own, direct)| p50(own) - p50(direct))), 0.5))
        });
        let [cpu, ratio, added] = [cpu, ratio, added].map(Option::unwrap_or_default);
        let latencies = sorted(self.turns.iter().flat_map(|turn| turn.latencies_ms.iter().copied()));
        let (p50, p99) = (quantile(&latencies, 0.5), quantile(&latencies, 0.99));
        let traffic = self.contender.upstream.traffic();
        println!(
            "| {} | {} | {} | {cpu} | {ratio} | {p50:.2} | {p99:.2} | {added} | {} | {} | {} |",
            self.workload.name(),
            self.workload.per_second,
            self.contender.name,
            latencies.len(),
            traffic.connections,
            traffic.protocols(),
        );
    }
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable_by(f64::total_cmp);
    values
}

fn quantile(sorted: &[f64], part: f64) -> f64 {
    sorted.get((sorted.len() as f64 * part) as usize).or(sorted.last()).copied().unwrap_or(f64::NAN)
}

/// Runs all contenders in turns, in an order that rotates from round to round, and prints a row for each.
pub(crate) async fn compare(programs: &Programs, workload: Workload, extent: &Extent) -> Result<Vec<Goal>, Failure> {
    let mut contenders = vec![Contender::direct()?];
    if let Some(nginx) = &programs.nginx {
        contenders.push(Contender::nginx(nginx, workload.scheme)?);
    }
    let first_quotum = contenders.len();
    for model in [MODEL, OPENAI_MODEL] {
        contenders.push(Contender::quotum(&programs.quotum, workload.scheme, model)?);
    }
    let mut all = Vec::new();
    for contender in contenders {
        all.push(Series::warm_up(contender, workload, extent).await?);
    }
    let (rounds, count) = (if workload.stream { extent.stream_rounds } else { extent.whole_rounds }, all.len());
    for round in 0..rounds {
        for step in 0..count {
            all[(round + step) % count].run_turn(extent.turn).await?;
        }
    }

    let nginx = programs.nginx.as_ref().map(|_| &all[1]);
    all.iter().for_each(|series| series.print(all.first(), nginx));
    let Some(nginx) = nginx.filter(|_| workload.scheme == Scheme::Https) else { return Ok(Vec::new()) };
    let goal = |series: &Series| Goal {
        text: format!("{} takes at most {MAX_CPU_RATIO} times nginx's CPU", series.contender.name),
        is_met: quantile(&series.cpu_ratios(nginx), 0.5) <= MAX_CPU_RATIO,
    };
    Ok(all[first_quotum..].iter().map(goal).collect())
}

/// Puts quotum alone under a steady load, for a profiler.
pub(crate) async fn profile(
    quotum: &Path,
    workload: Workload,
    model: &str,
    extent: &Extent,
    length: Duration,
) -> Result<(), Failure> {
    let mut series = Series::warm_up(Contender::quotum(quotum, workload.scheme, model)?, workload, extent).await?;
    if let Some(process) = &series.contender.process {
        println!("quotum is under load for {length:?}: perf record -g -p {}", process.id());
    }
    series.run_turn(length).await?;
    println!("\n{HEADER}");
    series.print(None, None);
    Ok(())
}
