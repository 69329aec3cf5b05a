//! The comparison under other assumptions about the clients and the account. Each function returns a header and its lines.

use super::run::Outcome;
use super::setup::{Routing, Setup};
use super::traffic::Work::Agents;
use super::{cells, figures, table};

/// Overloaded agents that repeat or skip their failed turns, and what their large turns get.
pub(super) fn failed_turns() -> (&'static str, String) {
    const HEADER: &str = "\
| agents at 200% | no limiter: served | large, % | their wait, s | quotum: served | large, % | their wait, s |
|---|---:|---:|---:|---:|---:|---:|
";
    let of_large = |setup: Setup, Outcome { served, .. }: &Outcome| {
        let least = setup.large_cost();
        let mut waits = Vec::from_iter(served.iter().filter(|it| setup.cost(&it.turn)[0] > least).map(|it| it.wait_ms));
        waits.sort_unstable();
        let wait_ms = waits.get(waits.len() * 95 / 100).map_or(0.0, |ms| *ms as f64);
        [served.len() as f64, 100.0 * waits.len() as f64 / served.len() as f64, wait_ms / 1_000.0]
    };
    let mut lines = String::new();
    for (provider, limit) in [("anthropic", 450_000), ("openai", 4_000_000)] {
        for (verb, repeats) in [("repeat", true), ("skip", false)].into_iter().filter(|it| table::is_selected(it.0)) {
            let setup = Setup { load: 200, repeats, ..Setup::new(Agents, provider, limit) };
            let sides = [false, true].map(|has_pods| cells(setup, has_pods, of_large));
            lines += &format!("| At `{provider}`, they {verb} failed turns | {} |\n", sides.join(" | "));
        }
    }
    print!("{HEADER}{lines}");
    (HEADER, lines)
}

/// A Bedrock account that has 60% of the configured amount, with the present reaction to 429s and with a long pause after each.
pub(super) fn smaller_account() -> (&'static str, String) {
    const HEADER: &str = "\
| clients and gateway | no limiter: served | failed, % | 429s, % | long pause: served | failed, % | 429s, % | quotum: served | failed, % | 429s, % |
|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|
";
    let of_failures = |setup, outcome: &Outcome| {
        let [served, _, failed, _, rejected] = figures(setup, outcome);
        [served, failed, rejected]
    };
    let rows = [
        ("Ten retries", 10, Routing::Nothing),
        ("Two retries", 2, Routing::Nothing),
        ("Two retries, a spare account", 2, Routing::Spare),
        ("Two retries, a spare account, cooldown", 2, Routing::SpareAndCooldown),
    ];
    let mut lines = String::new();
    for (name, retries, routing) in rows.into_iter().filter(|it| table::is_selected(it.0)) {
        let setup =
            Setup { account: 60, retries, routing, is_streamed: false, ..Setup::new(Agents, "bedrock", 2_000_000) };
        let sides = [(setup, false), (Setup { ignores_holds: true, ..setup }, true), (setup, true)];
        let sides = sides.map(|(setup, has_pods)| cells(setup, has_pods, of_failures));
        lines += &format!("| {name} | {} |\n", sides.join(" | "));
    }
    print!("{HEADER}{lines}");
    (HEADER, lines)
}
