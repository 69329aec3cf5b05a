//! Benchmark of one admission decision: quotum, governor and limitador in the same run.
//!
//! `cargo bench -p quotum-bench --features rivals --bench admit` takes about 10 s and prints a Markdown table. Times
//! are CPU time and include reading the clock. With several threads, a round counts only if they really ran in
//! parallel. A busy machine has few such rounds, as the `rounds` column shows.

use std::time::Duration;

use quotum_bench::{Contender, Times, contenders, race};

/// The number and length of the timed batches, chosen so that the runs with one and two threads take about 8 s in all.
const TIMES: Times = Times { rounds: 2_001, batch: Duration::from_micros(200) };

fn main() {
    println!("| threads | operation | fastest, ns | median, ns | ratio | compared with | rounds |");
    println!("|---:|---|---:|---:|---:|---|---:|");
    for threads in [1, 2] {
        table(threads, &contenders());
    }
}

fn table(threads: usize, contenders: &[Contender<'_>]) {
    let figures = race(contenders, threads, TIMES);
    for (contender, own) in contenders.iter().zip(&figures) {
        let rival = contender.rival().and_then(|name| contenders.iter().position(|other| other.name() == name));
        let ratio = rival.and_then(|rival| own.ratio_to(&figures[rival]));
        let ratio = ratio.map_or(String::new(), |ratio| format!("{ratio:.2}"));
        let (name, to) = (contender.name(), contender.rival().unwrap_or_default());
        let (min, median) = (format_ns(own.min()), format_ns(own.median()));
        println!("| {threads} | {name} | {min} | {median} | {ratio} | {to} | {} |", own.rounds());
    }
}

/// Formats a time, or a dash if no round counted because the machine had no free core.
fn format_ns(ns: Option<f64>) -> String {
    ns.map_or("–".to_owned(), |ns| format!("{ns:.1}"))
}
