//! The workloads, which scale with the limit, and traces from CSV files.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::options::{Options, Shape};
use crate::load::arrivals::{Arrival, Random};

/// The offered load of the workloads that do not fit, as a multiple of the limit.
const OVERLOAD: f64 = 4.0;

/// A generous `max_tokens`, as many clients send it.
const GENEROUS: u64 = 4_096;

/// Limits of a trace: its bytes, its length in windows, and the tokens of a prompt or a response.
const MAX_BYTES: usize = 4 << 20;
const MAX_WINDOWS: u32 = 120;
const MAX_TOKENS: f64 = 1e6;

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
        Shape::value_variants().iter().filter(|it| options.workload.is_empty() || options.workload.contains(it));
    Ok(shapes.map(|shape| generate(*shape, options, random)).collect())
}

fn generate(shape: Shape, &Options { limit, window, .. }: &Options, random: &mut Random) -> Workload {
    let output = (limit / 400).min(2_000);
    let (name, windows, load, prompt) = match shape {
        Shape::Steady => ("steady", 2, OVERLOAD, 3 * output),
        Shape::Fits => ("fits", 1, 0.7, 3 * output),
        Shape::Burst => ("burst", 1, OVERLOAD, 3 * output),
        Shape::Large => ("large", 1, OVERLOAD, (limit / 7).min(80_000)),
        Shape::Slow => ("slow", 2, OVERLOAD, 3 * output),
    };
    let (max_tokens, service) = match shape {
        Shape::Slow => (GENEROUS.min(limit / 20), window / 4),
        _ => (output * 3 / 2, window / 60),
    };
    let count = load * f64::from(windows) * limit as f64 / (prompt + output) as f64;
    let (delay, length) =
        if shape == Shape::Burst { (window / 10, window / 200) } else { (Duration::ZERO, window * windows) };
    let mut arrivals = random.arrivals(count, length, |random| {
        let [prompt, output] = [prompt, output].map(|mean| mean / 2 + random.next() % (mean + 1));
        Arrival { prompt, output, max_tokens, service, ..Arrival::default() }
    });
    arrivals.iter_mut().for_each(|arrival| arrival.at += delay);
    Workload { name, windows, arrivals }
}

fn trace(path: &Path, options: &Options, random: &mut Random) -> Result<Workload> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= MAX_BYTES, "a trace may have at most 4 MiB. Use a part of it");
    let rows = rows(&bytes)?;
    let (first, last) = rows.first().zip(rows.last()).context("it has no requests")?;
    let windows = ((last[0] - first[0]) / options.window.as_secs_f64() + 1.0) as u32;
    ensure!(windows <= MAX_WINDOWS, "it lasts {windows} windows, and {MAX_WINDOWS} are allowed. Times are in seconds");
    let arrival = |&[at, prompt, output]: &[f64; 3]| Arrival {
        at: Duration::from_secs_f64(at - first[0]),
        prompt: prompt as u64,
        output: output as u64,
        max_tokens: GENEROUS.min(options.limit / 20).max(output as u64),
        // In a window of a minute, the stub generates 50 tokens a second.
        service: options.window.mul_f64((output / 3_000.0).min(1.0)),
        random_bits: random.next(),
    };
    Ok(Workload { name: "trace", windows, arrivals: rows.iter().map(arrival).collect() })
}

/// Returns each request's time in seconds, input tokens and output tokens, in order of time.
fn rows(bytes: &[u8]) -> Result<Vec<[f64; 3]>> {
    const NAMES: [&[&str]; 3] = [
        &["time", "arriv", "second"],
        &["context", "input", "prompt", "request t"],
        &["generated", "output", "completion", "response t"],
    ];
    ensure!(!bytes.contains(&0), "it is not UTF-8. Save it as UTF-8");
    let delimiter = [b';', b'\t', b','].into_iter().max_by_key(|it| memchr::memchr_iter(*it, bytes).count());
    let mut reader = csv::ReaderBuilder::new();
    reader.has_headers(false).trim(csv::Trim::All).comment(Some(b'#')).delimiter(delimiter.unwrap_or(b','));
    let (mut columns, mut rows) = ([0, 1, 2], Vec::new());
    for (number, record) in reader.from_reader(bytes).records().enumerate() {
        let record = record?;
        if number == 0 && record.iter().all(|cell| cell.parse::<f64>().is_err()) {
            let find =
                |names: &[&str]| record.iter().position(|cell| names.iter().any(|it| cell.to_lowercase().contains(it)));
            columns = columns.map(|column| find(NAMES[column]).unwrap_or(column));
            continue;
        }
        let [time, input, output] = columns.map(|column| record.get(column).unwrap_or_default());
        let tokens = |cell: &str| cell.parse().ok().filter(|tokens| (0.0..=MAX_TOKENS).contains(tokens));
        let row = seconds(time).and_then(|time| Some([time, tokens(input)?, tokens(output)?]));
        let line = record.position().map_or(0, csv::Position::line);
        rows.push(
            row.with_context(|| format!("line {line} needs a time and two token counts of at most {MAX_TOKENS}"))?,
        );
    }
    rows.sort_by(|one, other| one[0].total_cmp(&other[0]));
    Ok(rows)
}

fn seconds(text: &str) -> Option<f64> {
    let date = || text.parse::<jiff::Timestamp>().or_else(|_| format!("{text}Z").parse()).ok();
    text.parse().ok().filter(|it: &f64| it.is_finite()).or_else(|| Some(date()?.as_millisecond() as f64 / 1_000.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_forms_of_a_trace_are_read_and_errors_name_their_line() {
        for text in [
            "TIMESTAMP,ContextTokens,GeneratedTokens\n1970-01-01 00:00:02.5000000,30,4\n1970-01-01 01:00:01+01:00,10,2",
            "\u{feff}Output;\"Input\";time\r\n2;10;1\r\n\r\n4; 30;2.5\r\n",
            "# a comment\n1\t10\t2\n2.5\t30\t4\n",
        ] {
            assert_eq!(rows(text.as_bytes()).unwrap(), [[1.0, 10.0, 2.0], [2.5, 30.0, 4.0]], "{text}");
        }
        for row in ["nan,1,1", "1,-1,1", "1,1,1e30", "noon,1,1"] {
            assert!(rows(format!("0,1,1\n{row}").as_bytes()).unwrap_err().to_string().starts_with("line 2"), "{row}");
        }
    }
}
