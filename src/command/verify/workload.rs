//! The workloads, which scale with the limit, and traces from CSV files.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::counting::counted;
use super::options::{Options, Shape};
use super::trace::{self, Trace};
use crate::load::arrivals::{Arrival, Random};
use crate::print_error;

/// The offered load of the workloads that do not fit, as a multiple of the limit.
const OVERLOAD: f64 = 4.0;

/// The length of a burst, in windows.
const AT_ONCE: f64 = 0.005;

/// A generous `max_tokens`, as many clients send it.
const GENEROUS: u64 = 4_096;

/// Limits of a trace: its bytes, and its length in windows.
const MAX_BYTES: usize = 4 << 20;
const MAX_WINDOWS: u32 = 120;

pub(super) struct Workload {
    pub(super) name: &'static str,
    /// The number of windows in which it sends.
    pub(super) windows: u32,
    pub(super) arrivals: Vec<Arrival>,
}

pub(super) fn plan(options: &Options, random: &mut Random) -> Result<Vec<Workload>> {
    if let Some(path) = &options.trace {
        return Ok(vec![trace(path, options, random).with_context(|| path.display().to_string())?]);
    }

    let shapes =
        Shape::value_variants().iter().filter(|shape| options.workload.is_empty() || options.workload.contains(shape));
    Ok(shapes.map(|shape| generate(*shape, options, random)).collect())
}

fn generate(shape: Shape, options: &Options, random: &mut Random) -> Workload {
    let &Options { limit, window, .. } = options;

    // Returns requests like `mean` that sum to `load` times the limit. The times are in windows.
    let mut phase = |load: f64, start: f64, length: f64, mean: Arrival| {
        let count = load * limit as f64 / counted(options.counting(), mean.tokens()) as f64;
        let mut arrivals = random.arrivals(count, window.mul_f64(length), |random| {
            let mut around = |mean: u64| mean / 2 + random.next() % (mean + 1);
            let prompt = around(mean.prompt);
            let output = around(mean.output);
            Arrival { prompt, output, ..mean }
        });

        for arrival in &mut arrivals {
            arrival.at += window.mul_f64(start);
        }
        arrivals
    };

    let output = (limit / 400).min(2_000);
    let generous = GENEROUS.min(limit / 20);
    let usual =
        Arrival { prompt: 3 * output, output, max_tokens: output * 3 / 2, service: window / 60, ..Arrival::default() };
    let slow = Arrival { max_tokens: generous, service: window / 4, ..usual };

    let (name, windows, arrivals) = match shape {
        Shape::Steady => ("steady", 2, phase(2.0 * OVERLOAD, 0.0, 2.0, usual)),
        Shape::Fits => ("fits", 1, phase(0.7, 0.0, 1.0, usual)),
        Shape::Burst => ("burst", 1, phase(OVERLOAD, 0.1, AT_ONCE, usual)),
        Shape::Large => ("large", 1, phase(OVERLOAD, 0.0, 1.0, Arrival { prompt: (limit / 7).min(80_000), ..usual })),
        Shape::Slow => ("slow", 2, phase(2.0 * OVERLOAD, 0.0, 2.0, slow)),
        Shape::Stream => ("stream", 1, phase(OVERLOAD, 0.0, 1.0, Arrival { is_stream: true, ..usual })),
        Shape::Job => {
            let chat = Arrival { prompt: output, output: output / 4, max_tokens: generous, ..usual };
            let long = Arrival { output: generous / 2, service: window / 6, ..chat };
            let background = phase(0.5, 0.0, 1.0, chat);
            let burst = phase(OVERLOAD / 2.0, 1.1, AT_ONCE, long);
            let rest = phase(OVERLOAD / 2.0, 1.2, 0.8, long);
            ("job", 2, [background, burst, rest].concat())
        }
    };

    Workload { name, windows, arrivals }
}

fn trace(path: &Path, options: &Options, random: &mut Random) -> Result<Workload> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= MAX_BYTES, "a trace may have at most 4 MiB. Use a part of it");

    let named = [&options.time_column, &options.input_column, &options.output_column].map(Option::as_deref);
    let Trace { rows, columns: [time, input, output] } = trace::read(&bytes, named)?;
    print_error(format_args!("The trace has times in {time}, input tokens in {input}, and output tokens in {output}."));

    let (&[first, ..], &[last, ..]) = rows.first().zip(rows.last()).context("it has no requests")?;
    print_error(format_args!("Its {} requests arrive within {:.1} s.", rows.len(), last - first));
    let windows = ((last - first) / options.window.as_secs_f64() + 1.0) as u32;
    ensure!(windows <= MAX_WINDOWS, "it lasts {windows} windows, and {MAX_WINDOWS} are allowed. Times are in seconds");

    let arrival = |&[at, prompt, output]: &[f64; 3]| Arrival {
        at: Duration::from_secs_f64(at - first),
        prompt: prompt as u64,
        output: output as u64,
        max_tokens: GENEROUS.min(options.limit / 20).max(output as u64),
        // In a window of a minute, the stub generates 50 tokens a second.
        service: options.window.mul_f64((output / 3_000.0).min(1.0)),
        is_stream: false,
        random_bits: random.next(),
    };

    Ok(Workload { name: "trace", windows, arrivals: rows.iter().map(arrival).collect() })
}
