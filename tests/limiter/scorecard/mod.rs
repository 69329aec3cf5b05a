//! The scorecard, which judges excess and waste together. docs/internals/scorecard.md has the method and the results.

mod comparison;
mod provider;
mod row;
mod table;
mod workloads;

use std::{env, thread};

use quotum::layer::parts::{Overruns, Profile};
use quotum::layer::{Reserve, Tokenizer};

use self::row::Row;
use self::workloads::*;
use crate::fleet::requests::Request;
use crate::fleet::responses::Reply;
use crate::fleet::simulation::{Decision, Simulation};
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

fn of_a_deployment_and_a_team(provider: &str, workload: Workload) -> [Row; 2] {
    let row = at_provider(provider, workload);
    [row, Row { is_of_key: true, overruns: Overruns::Repay, ..row }]
}

fn with_output_limit(workload: Workload) -> Row {
    Row { is_of_output: true, limit: 80_000, ..at_provider("anthropic", workload) }
}

fn not_waiting(workload: Workload) -> Row {
    Row { waits: false, ..Row::of(workload) }
}

fn queued(row: Row) -> Row {
    Row { wait: Some(std::time::Duration::from_secs(600)), ..row }
}

fn verify_job(provider: &str) -> Row {
    Row {
        latency: |request| if request.output < 500.0 { 1_000.0 } else { 10_000.0 },
        ..at_provider(provider, VERIFY_JOB)
    }
}

/// Returns a workload's rows for several sizes of fleet and limit, and for each way of counting.
fn in_every_setup(workload: Workload) -> Vec<Row> {
    let row = Row::of(workload);
    let mut rows = Vec::from([3, 1, 10].map(|pods| Row { pods, ..row }));
    rows.extend([10_000, 100_000, 4_000_000].map(|limit| Row { limit, ..row }));
    // Vertex counts as a deployment without a provider does.
    rows.extend(["openai", "azure", "azure-ptu", "anthropic", "bedrock", "groq"].map(|it| at_provider(it, workload)));
    rows.extend([Row { is_sliding: true, ..row }, not_waiting(workload)]);
    rows
}

/// Returns the rows of each table, in the order of the page.
fn groups() -> [Vec<Row>; 9] {
    let mut fitting = in_every_setup(CHATS);
    fitting.extend(UNUSUAL_CHATS.map(Row::of));
    fitting.extend([Row::of(ONE_LONG), at_provider("anthropic", CACHED_AGENTS)]);

    let mut overloads = in_every_setup(CHAT_OVERLOAD);
    overloads.extend(OTHER_OVERLOADS.map(Row::of));

    let mut jobs = in_every_setup(JOB);
    jobs.extend([with_output_limit(JOB), verify_job("bedrock"), verify_job("azure-ptu")]);
    jobs.extend([EARLY_JOB, LATE_JOB, DENSE_JOBS].into_iter().chain(CHANGES).map(Row::of));

    let mut bursts: Vec<Row> =
        [SHORT_BURST, FIRST_BURST].map(Row::of).map(|row| [row, Row { pods: 10, ..row }]).concat();
    bursts.extend([Row { pods: 10, ..Row::of(COLD_JOB) }, Row { limit: 10_000, ..not_waiting(SHORT_BURST) }]);
    bursts.extend([10_000, 100_000, 1_000_000].map(|limit| Row { limit, ..Row::of(FIRST_UNCAPPED_BURST) }));
    for row in [SMALL_BURST, SMALL_UNCAPPED_BURST].map(Row::of) {
        for limit in [10_000, 100_000] {
            bursts.extend([Tokenizer::Bytes, Tokenizer::O200k].map(|tokenizer| Row { limit, tokenizer, ..row }));
        }
    }

    let mut slow = Vec::from(REASONING.map(Row::of));
    slow.extend([Row::of(REASONING_OVERLOAD), Row { latency: |_| 21_000.0, ..Row::of(SLOW) }]);
    slow.extend([RARELY_LONG_CHATS, REASONING_OVERLOAD].map(with_output_limit));
    slow.extend([LONG_EVERY_MINUTE, LONG_OVERLOAD].map(|it| at_provider("anthropic", it)));

    let mut batches = vec![Row::of(BATCH), Row { is_sliding: true, ..Row::of(BATCH) }];
    batches.extend(["openai", "anthropic"].map(|it| at_provider(it, BATCH)));
    batches.extend([LONG_BATCH, GENEROUS_BATCH, CHANGING_BATCH].map(Row::of));

    let twins = [
        [SHORT_BURST, LONG_BURST].map(not_waiting),
        [FIRST_BURST, LONG_FIRST_BURST].map(not_waiting),
        [COLD_JOB, LONG_COLD_JOB].map(not_waiting),
        [COLD_JOB, LONG_COLD_JOB].map(Row::of),
        [LONG_EVERY_MINUTE, SHORT_EVERY_MINUTE].map(Row::of),
        [TINY_PROMPTS, TINY_OUTPUTS].map(Row::of),
        [ONE_IN_TWELVE, NONE_IN_TWELVE].map(Row::of),
    ];
    let in_pairs = |rows: Vec<Row>| {
        rows.iter().zip([false, true].into_iter().cycle()).map(|(row, is_twin)| Row { is_twin, ..*row }).collect()
    };
    let batches = batches.into_iter().map(queued).collect();
    let documents = [
        DOCUMENTS,
        DOCUMENTS_AFTER_AGENTS,
        SYSTEM_DOCUMENTS,
        SHORT_PDFS,
        TEXT_PDFS,
        WORD_FILES,
        DENSE_FILES,
        SCANS,
        LONG_PDFS,
    ]
    .map(|it| of_a_deployment_and_a_team("anthropic", it))
    .concat();
    [
        fitting,
        overloads,
        jobs,
        bursts,
        slow,
        batches,
        documents,
        in_pairs(twins.concat()),
        in_pairs(OF_A_KEY.map(of_a_key).into()),
    ]
}

fn for_each_seed<T: Send>(run: impl Fn(u64) -> T + Sync) -> [T; SEEDS.len()] {
    let run = &run;
    thread::scope(|scope| SEEDS.map(|seed| scope.spawn(move || run(seed))).map(|it| it.join().unwrap()))
}

fn measure(row: &Row, settings: &[Reserve]) -> String {
    let scores = settings.iter().map(|reserve| for_each_seed(|seed| row.run(*reserve, seed)).into());
    table::line(row, &scores.collect::<Vec<_>>())
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn results_are_the_committed_ones() {
    let is_whole = table::is_recording() || env::var("QUOTUM_CI").is_ok_and(|extent| extent == "long");
    let settings: &[Reserve] = if is_whole { &[Reserve::Auto, Reserve::Bound] } else { &[Reserve::Auto] };
    print!("\n{}", table::HEADER);
    let tables = groups().map(|rows| {
        let selected = rows.iter().filter(|row| table::is_selected(&format!("{}, {}", row.workload.name, row.setup())));
        selected.map(|row| measure(row, settings)).inspect(|line| print!("{line}")).collect()
    });
    table::check(PAGE, table::HEADER, &tables);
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
    let no_waiting = not_waiting(JOB);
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
#[ignore = "study: minutes of simulated load"]
fn documents_and_long_pdfs_stay_near_a_limit() {
    let texts = [DOCUMENTS, DOCUMENTS_AFTER_AGENTS, SYSTEM_DOCUMENTS].map(|workload| (workload, 1.5));
    let files = [LONG_PDFS, TEXT_PDFS, WORD_FILES].map(|workload| (workload, 3.0));
    for (workload, most) in texts.into_iter().chain(files) {
        for row in ["anthropic", "openai"].map(|it| of_a_deployment_and_a_team(it, workload)).concat() {
            let score = row.run(Reserve::Auto, SEEDS[0]);
            println!("{}, {}: {score:?}", workload.name, row.setup());
            assert!((0.5..=most).contains(&score.fullest));
        }
    }
}

#[test]
#[ignore = "study: minutes of simulated load"]
fn scans_are_served_beside_chats() {
    for workload in [SCANS, SHORT_PDFS] {
        for row in ["anthropic", "openai", "none"].map(|it| of_a_deployment_and_a_team(it, workload)).concat() {
            let score = row.run(Reserve::Auto, SEEDS[0]);
            assert!(score.wasted <= 0.01, "{}, {}: {score:?}", workload.name, row.setup());
        }
    }
}

#[test]
fn reserving_the_bound_holds_with_pdfs_at_every_provider() {
    for provider in cases(["openai", "none", "azure", "anthropic"]) {
        for row in of_a_deployment_and_a_team(provider, SPARSE_PDFS) {
            let score = row.run(Reserve::Bound, SEEDS[0]);
            assert!((0.3..=1.0).contains(&score.fullest), "{}: {score:?}", row.setup());
        }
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

#[test]
#[ignore = "study: minutes of simulated load"]
fn queued_batch_learns_from_its_own_responses() {
    let score = queued(Row::of(GENEROUS_BATCH)).run(Reserve::Auto, SEEDS[0]);
    assert!((0.65..=1.1).contains(&score.later), "{score:?}");
}

#[test]
#[ignore = "study: minutes of simulated load"]
fn job_stays_within_a_limit_that_is_small_beside_its_outputs() {
    for row in cases([verify_job("bedrock"), verify_job("azure-ptu")]) {
        let score = row.run(Reserve::Auto, SEEDS[0]);
        assert!(score.fullest <= 1.15, "{}, {}: {score:?}", row.workload.name, row.setup());
    }
}

#[test]
fn a_smaller_max_tokens_does_not_fail_a_burst_at_new_pods() {
    for max_tokens in cases([4_096, 1_024, 2_048, 8_192]) {
        let mut simulation = Simulation::new(3, 100_000, Tokenizer::Bytes, |request| 50.0 * request.output);
        for number in 0..150 {
            let output = (160 + number * 37 % 80) as f64;
            simulation.send(number % 3, Request { bytes: 400.0, max_tokens: Some(max_tokens), prompt: 100.0, output });
            simulation.run_until(simulation.fleet.now_ms + 100);
        }
        simulation.decide_all();
        assert_eq!(simulation.rejected.len(), 0, "{max_tokens}");
    }
}
