//! The comparison of quotum with having no limiter. docs/internals/scorecard.md has the method and the results.

mod assumptions;
mod run;
mod setup;
mod traffic;
mod upstream;

use quotum::layer::parts::Overruns::{Prevent, Repay};
use quotum::layer::parts::Profile;

use self::run::{MEASURED, Outcome, Run};
use self::setup::Setup;
use self::traffic::Work::{Agents, Eval, Reasoning, Unattended};
use super::{SEEDS, for_each_seed, table};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/internals/scorecard.md");

const HEADER: &str = "\
| traffic and limit | load, % | no limiter: served | used, % | failed, % | wait, s | 429s, % | quotum: served | used, % | failed, % | wait, s | 429s, % |
|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|
";

fn unstreamed_agents() -> Setup {
    Setup { is_streamed: false, ..Setup::new(Unattended, "anthropic", 450_000) }
}

fn setups() -> Vec<Setup> {
    vec![
        Setup::new(Agents, "anthropic", 450_000),
        Setup::new(Unattended, "anthropic", 450_000),
        unstreamed_agents(),
        Setup::new(Reasoning, "anthropic", 2_000_000),
        Setup::new(Eval, "anthropic", 2_000_000),
        Setup::new(Agents, "openai", 4_000_000),
        Setup::new(Agents, "azure", 1_000_000),
        Setup::new(Agents, "bedrock", 2_000_000),
        Setup { is_streamed: false, ..Setup::new(Agents, "bedrock", 2_000_000) },
        Setup { holds_cached: true, ..Setup::new(Agents, "bedrock", 2_000_000) },
        Setup::new(Reasoning, "none", 450_000),
        Setup::new(Eval, "none", 450_000),
        Setup { is_bucket: true, ..Setup::new(Eval, "none", 450_000) },
        Setup::of_team(Agents, 450_000, Prevent),
        Setup::of_team(Agents, 450_000, Repay),
        Setup { is_streamed: false, ..Setup::of_team(Unattended, 450_000, Repay) },
        Setup::of_team(Eval, 300_000, Prevent),
        Setup::of_team(Eval, 300_000, Repay),
        Setup { loses_cache: true, ..Setup::of_team(Agents, 450_000, Repay) },
    ]
}

/// Returns the columns of one side of the table.
fn figures(setup: Setup, outcome: &Outcome) -> [f64; 5] {
    let served = outcome.served.len();
    let percent = |count: usize| 100.0 * count as f64 / (count + served) as f64;
    let mut waits: Vec<u64> = outcome.served.iter().map(|it| it.wait_ms).collect();
    waits.sort_unstable();
    let used = |limit: usize| outcome.served.iter().map(|it| setup.cost(&it.turn)[limit]).sum::<f64>();
    [
        served as f64,
        100.0 * used(0).max(used(1)) * 60_000.0 / (MEASURED.end - MEASURED.start) as f64,
        percent(outcome.failed),
        waits[served * 95 / 100] as f64 / 1_000.0,
        percent(outcome.provider_429s),
    ]
}

/// Returns some figures of a setup as cells of a table.
fn cells<const N: usize>(setup: Setup, has_pods: bool, figures: fn(Setup, &Outcome) -> [f64; N]) -> String {
    let seeds = for_each_seed(|seed| figures(setup, &Run::outcome(setup, has_pods, seed)));
    Vec::from_iter((0..N).map(|column| table::cell(&seeds.map(|figures| figures[column])))).join(" | ")
}

fn line(name: &str, setup: Setup) -> String {
    let sides = [false, true].map(|has_pods| cells(setup, has_pods, figures));
    format!("| {name} | {} | {} |\n", setup.load, sides.join(" | "))
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn results_are_the_committed_ones() {
    print!("\n{HEADER}");
    let lines = setups().into_iter().filter(|setup| table::is_selected(&setup.name())).flat_map(|setup| {
        [(&*setup.name(), 50), ("", 80), ("", 200)].map(|(name, load)| line(name, Setup { load, ..setup }))
    });
    let results = lines.inspect(|line| print!("{line}")).collect();
    for (header, lines) in [(HEADER, results), assumptions::failed_turns(), assumptions::smaller_account()] {
        table::check(PAGE, header, &[lines]);
    }
}

#[test]
#[ignore = "study: minutes of simulated load"]
fn traffic_at_80_percent_of_a_bucket_does_as_well_as_without_a_limiter() {
    for setup in [unstreamed_agents(), Setup::new(Reasoning, "anthropic", 2_000_000)] {
        let [direct, limited] = [false, true].map(|has_pods| Run::outcome(setup, has_pods, SEEDS[0]));
        assert!(
            100 * limited.served.len() >= 97 * direct.served.len() && limited.failed <= direct.failed,
            "{}: {:?}",
            setup.name(),
            [direct, limited].map(|it| figures(setup, &it))
        );
    }
}

#[test]
#[ignore = "study: minutes of simulated load"]
fn large_requests_resume_after_another_client_has_emptied_the_limit() {
    let at = |provider: &str| Setup { load: 50, ..Setup::new(Unattended, provider, 1_000_000) };
    let setups = Profile::all().iter().map(|it| at(it.name)).chain([Setup { refills: true, ..at("azure") }]);
    let mut late = Vec::new();
    for setup in setups.flat_map(|setup| [50_000, 290_000].map(|drain_ms| Setup { drain_ms, ..setup })) {
        let outcome = Run::outcome(setup, true, SEEDS[0]);
        let end = MEASURED.start + setup.drain_ms;
        let times: Vec<u64> = outcome.served.iter().map(|it| it.at.max(end)).collect();
        let gap_ms = [&[end], &*times, &[MEASURED.end]].concat().windows(2).map(|it| it[1] - it[0]).max();
        // An estimate can block a request for a minute, which may then have to wait for the next window.
        if gap_ms > Some(120_000) {
            late.push((setup.name(), setup.drain_ms, gap_ms));
        }
    }
    assert_eq!(late, []);
}

#[test]
#[ignore = "study: minutes of simulated load"]
fn long_responses_fill_a_fixed_window_and_agents_can_use_bedrock() {
    let eval = Setup::new(Eval, "none", 450_000);
    for setup in [eval, Setup { is_streamed: false, load: 50, ..Setup::new(Agents, "bedrock", 2_000_000) }] {
        let [direct, limited] = [false, true].map(|has_pods| Run::outcome(setup, has_pods, SEEDS[0]).served.len());
        assert!(100 * limited >= 97 * direct, "{}: {limited} of {direct}", setup.name());
    }
    let overload = Setup { load: 200, ..eval };
    let [_, used, ..] = figures(overload, &Run::outcome(overload, true, SEEDS[0]));
    assert!((85.0..=103.0).contains(&used), "{used}");
}
