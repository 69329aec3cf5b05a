//! The scorecard, which judges excess and waste together. docs/internals/scorecard.md has the method and the results.

mod provider;
mod row;
mod table;
mod workloads;

use std::{env, fs, thread};

use quotum::layer::Reserve;
use quotum::layer::parts::Profile;

use self::row::Row;
use self::workloads::*;
use crate::fleet::requests::Request;
use crate::fleet::responses::Reply;
use crate::fleet::simulation::Decision;
use crate::size::cases;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/internals/scorecard.md");

const SEEDS: [u64; 4] = [1, 2, 3, 4];

fn at_provider(name: &str, workload: Workload) -> Row {
    Row { provider: Profile::named(name).expect("a known provider"), ..Row::of(workload) }
}

fn of_a_key(workload: Workload) -> Row {
    let row = Row { is_of_key: true, ..Row::of(workload) };
    let slowly = |request: &Request| (14_500.0 + 6.0 * request.output).max(15_000.0);
    if workload.name.starts_with("Slow") { Row { latency: slowly, ..row } } else { row }
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for workload in [JOB, CHATS, CHAT_OVERLOAD] {
        let row = Row::of(workload);
        rows.extend([3, 1, 10].map(|pods| Row { pods, ..row }));
        rows.extend([10_000, 100_000, 4_000_000].map(|limit| Row { limit, ..row }));
        // Vertex counts as a deployment without a provider does.
        rows.extend(
            ["openai", "azure", "azure-ptu", "anthropic", "bedrock", "groq"].map(|it| at_provider(it, workload)),
        );
        rows.extend([Row { is_sliding: true, ..row }, Row { waits: false, ..row }]);
    }
    for row in [COLD_JOB, SHORT_BURST, FIRST_BURST].map(Row::of) {
        rows.extend([row, Row { pods: 10, ..row }, Row { waits: false, ..row }]);
    }
    rows.extend([10_000, 100_000, 1_000_000].map(|limit| Row { limit, ..Row::of(FIRST_UNCAPPED_BURST) }));
    rows.extend([LATE_JOB, DENSE_JOBS, ONE_LONG].into_iter().chain(OTHERS).map(Row::of));
    rows.extend([Row { latency: |_| 21_000.0, ..Row::of(SLOW) }, at_provider("anthropic", CACHED_AGENTS)]);
    let batches = [
        Row::of(BATCH),
        Row { is_sliding: true, ..Row::of(BATCH) },
        at_provider("openai", BATCH),
        at_provider("anthropic", BATCH),
        Row::of(LONG_BATCH),
    ];
    rows.extend(batches.map(|row| Row { wait: Some(std::time::Duration::from_secs(600)), ..row }));
    rows.extend(OF_A_KEY.map(of_a_key));
    rows
}

fn measure(row: &Row, settings: &[Reserve]) -> String {
    let scores = settings.iter().map(|reserve| {
        thread::scope(|scope| {
            SEEDS.map(|seed| scope.spawn(move || row.run(*reserve, seed))).map(|run| run.join().unwrap()).into()
        })
    });
    table::line(row, &scores.collect::<Vec<_>>())
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn results_are_the_committed_ones() {
    let page = fs::read_to_string(PAGE).unwrap();
    let (text, committed) = page.split_once(table::HEADER).expect("the page ends with the table");
    let is_recording = env::var_os("QUOTUM_RECORD").is_some();
    let is_whole = is_recording || env::var("QUOTUM_CI").is_ok_and(|extent| extent == "long");
    let settings: &[Reserve] = if is_whole { &[Reserve::Auto, Reserve::Bound] } else { &[Reserve::Auto] };
    print!("\n{}", table::HEADER);
    let measured: String = rows().iter().map(|row| measure(row, settings)).inspect(|line| print!("{line}")).collect();
    if is_recording {
        return fs::write(PAGE, [text, table::HEADER, &measured].concat()).unwrap();
    }
    let changed = committed.lines().zip(measured.lines()).filter(|(old, new)| !table::agrees(old, new));
    let changed: Vec<String> = changed.map(|(old, new)| format!("- {old}\n+ {new}")).collect();
    assert!(
        changed.is_empty() && committed.lines().count() == measured.lines().count(),
        "The scorecard has changed by more than its noise. To accept that, run with QUOTUM_RECORD=1, and state in the \
         commit what each worse cell has bought.\n{}",
        changed.join("\n")
    );
}

#[test]
fn excess_in_one_minute_does_not_hide_waste_in_another() {
    let request = Request { bytes: 0.0, max_tokens: None, prompt: 225_000.0, output: 0.0 };
    let decision = |arrived, admitted| Decision { request, reply: Reply::Whole, arrived, admitted };
    let decisions = [[decision(60_000, Some(63_000)); 8], [decision(180_000, None); 8]];
    let score = Row::of(CHATS).score(decisions.concat(), 60_000);
    assert_eq!([score.fullest, score.later, score.wasted, score.wait], [4.0, 0.0, 0.5, 3.0]);
}

#[test]
fn job_exceeds_the_limit_by_at_most_15_percent() {
    let no_waiting = Row { waits: false, ..Row::of(JOB) };
    for row in cases([Row::of(JOB), Row::of(LATE_JOB), Row::of(COLD_JOB), at_provider("anthropic", JOB), no_waiting]) {
        let score = row.run(Reserve::Auto, SEEDS[0]);
        assert!(score.fullest <= 1.15, "{}, {}: {score:?}", row.workload.name, row.setup());
    }
}

#[test]
fn traffic_that_fits_is_served() {
    for row in cases([Row::of(CHATS), Row::of(ONE_LONG), Row::of(SHORT_BURST), at_provider("anthropic", CACHED_AGENTS)])
    {
        let score = row.run(Reserve::Auto, SEEDS[0]);
        assert!(score.wasted <= 0.01, "{}: {score:?}", row.workload.name);
    }
}

#[test]
fn traffic_far_below_a_keys_limit_is_served() {
    for row in cases([0, 4, 6].map(|index| of_a_key(OF_A_KEY[index]))) {
        let (decisions, _) = row.decisions(Reserve::Auto, SEEDS[0]);
        let rejected = decisions.iter().filter(|decision| decision.admitted.is_none()).count();
        assert!(100 * rejected <= decisions.len(), "{}: {rejected} of {}", row.workload.name, decisions.len());
    }
}

#[test]
#[ignore = "study: half an hour of simulated load"]
fn a_key_that_alternates_tiny_and_long_responses_gets_at_most_110_percent() {
    for workload in [alternating::<1_000>(), alternating::<2_000>(), alternating::<4_000>()] {
        for pods in [1, 3] {
            let (decisions, _) = Row { pods, ..of_a_key(workload) }.decisions(Reserve::Auto, SEEDS[0]);
            let mut minutes = std::collections::BTreeMap::<u64, u64>::new();
            for Decision { request, admitted, .. } in decisions {
                admitted.inspect(|at| *minutes.entry(at / 60_000).or_default() += request.usage().total);
            }
            let [total, fullest] = [minutes.values().sum(), *minutes.values().max().unwrap()].map(|it: u64| it / 1_000);
            println!("{pods} pods: {}% in total, and {fullest}% in the fullest minute", total / 30);
            assert!(fullest > 110, "slow start was not misled: {minutes:?}");
            assert!(total <= 110 * 30, "{minutes:?}");
        }
    }
}
