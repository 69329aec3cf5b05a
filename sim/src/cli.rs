//! The command line: `sweep` (run scenarios over many seeds), `replay`, `list`, `canaries`, `agree` and
//! `known-waste`.
//!
//! Invariants: a sweep checks determinism before anything else. Results go to standard output, and all other text goes
//! to standard error.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::agree;
use crate::canary::Canary;
use crate::catalogue::{scenario, scenarios};
use crate::corpus;
use crate::fleet::{Outcome, RunOptions};
use crate::known_waste::{self, KnownWaste};
use crate::oracle::Violation;
use crate::page::{self, SweepResults};
use crate::process;
use crate::report::{Summary, failure, replay_command};
use crate::resume::Progress;
use crate::runner::{in_parallel, run_plan, run_seed, shrink};
use crate::scenario::{Layer, Plan, Scenario};
use crate::waste;

/// Runs the command with these arguments.
pub fn main(arguments: impl Iterator<Item = String>) -> ExitCode {
    let arguments: Vec<String> = arguments.collect();
    if arguments == [process::COMMAND] {
        return match process::run_child() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => usage(&error),
        };
    }

    let Some((command, rest)) = arguments.split_first() else { return usage("missing command") };
    let options = match Options::parse(rest) {
        Ok(options) => options,
        Err(error) => return usage(&error),
    };

    match command.as_str() {
        "sweep" => sweep(&options),
        "replay" => replay(&options),
        "list" => list(&options),
        "canaries" => canaries(&options),
        "agree" => agree(&options),
        "known-waste" => rewrite_known_waste(&options),
        other => usage(&format!("unknown command {other:?}")),
    }
}

/// Parsed command-line options.
#[derive(Clone, Debug)]
struct Options {
    scenario: String,
    layer: String,
    /// Without it, each scenario runs its default number.
    seeds: Option<u64>,
    /// A sweep runs that number of further seeds again and again, until it has spent this long on the scenario.
    time: Duration,
    start_seed: u64,
    seed: u64,
    json: bool,
    report: Option<PathBuf>,
    trace: Option<PathBuf>,
    canary: Option<Canary>,
    resume: Option<PathBuf>,
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Self, String> {
        let mut options = Self {
            scenario: "all".to_owned(),
            layer: "all".to_owned(),
            seeds: None,
            time: Duration::ZERO,
            start_seed: 1,
            seed: 1,
            json: false,
            report: None,
            trace: None,
            canary: None,
            resume: None,
        };

        let mut arguments = arguments.iter();
        while let Some(name) = arguments.next() {
            if name == "--json" {
                options.json = true;
                continue;
            }

            let value = arguments.next().ok_or_else(|| format!("{name} requires a value"))?;
            let number = || value.parse::<u64>().map_err(|_| format!("{name} requires a number, not {value:?}"));
            match name.as_str() {
                "--scenario" => options.scenario.clone_from(value),
                "--layer" => options.layer.clone_from(value),
                "--seeds" => options.seeds = Some(number()?),
                "--seconds" => options.time = Duration::from_secs(number()?),
                "--start-seed" => options.start_seed = number()?,
                "--seed" => options.seed = number()?,
                "--report" => options.report = Some(value.into()),
                "--resume" => options.resume = Some(value.into()),
                "--trace" => options.trace = Some(value.into()),
                "--canary" => {
                    options.canary = Some(Canary::named(value).ok_or_else(|| format!("unknown canary {value:?}"))?);
                }
                _ => return Err(format!("unknown option {name:?}")),
            }
        }

        if !["events", "turmoil", "all"].contains(&options.layer.as_str()) {
            return Err(format!("unknown layer {:?}. Use events, turmoil or all.", options.layer));
        }
        if options.scenario != "all" && scenario(&options.scenario).is_none() {
            return Err(format!(
                "unknown scenario {:?}. Run `quotum-sim list` to see all scenarios.",
                options.scenario
            ));
        }
        if options.resume.is_some() && (options.scenario == "all" || options.json || options.report.is_some()) {
            return Err(
                "--resume requires a single --scenario and cannot be combined with --json or --report".to_owned()
            );
        }
        if !options.time.is_zero() && (options.resume.is_some() || options.report.is_some()) {
            return Err("--seconds cannot be combined with --resume or --report".to_owned());
        }
        Ok(options)
    }

    /// Returns the command that repeats this sweep.
    fn sweep_command(&self, folder: &Path) -> String {
        let seeds = self.seeds.map(|seeds| format!(" --seeds {seeds}")).unwrap_or_default();
        format!(
            "cargo sim sweep --scenario {} --layer {}{seeds} --start-seed {} --report {}",
            self.scenario,
            self.layer,
            self.start_seed,
            folder.display()
        )
    }

    fn seeds_of(&self, scenario: &Scenario) -> u64 {
        self.seeds.unwrap_or(scenario.default_seeds)
    }

    fn scenarios(&self) -> impl Iterator<Item = &'static Scenario> + '_ {
        scenarios().filter(|scenario| {
            (self.scenario == "all" || self.scenario == scenario.name)
                && (self.layer == "all" || self.layer == scenario.layer().name())
        })
    }
}

fn usage(error: &str) -> ExitCode {
    eprintln!("{error}");
    eprintln!(
        "usage: quotum-sim sweep [--scenario NAME|all] [--layer events|turmoil|all] [--seeds N] [--seconds T] [--start-seed S] [--json] [--report DIR] [--canary NAME]"
    );
    eprintln!("       quotum-sim sweep --scenario NAME [--seeds N] [--start-seed S] --resume FILE");
    eprintln!("       quotum-sim replay --scenario NAME --seed S [--trace FILE] [--canary NAME]");
    eprintln!("       quotum-sim list");
    eprintln!("       quotum-sim canaries [--seeds MAX] [--canary NAME]");
    eprintln!("       quotum-sim agree [--scenario NAME] [--seeds N] [--start-seed S]");
    eprintln!("       quotum-sim known-waste [--seeds N] [--start-seed S]");
    ExitCode::from(64)
}

fn sweep(options: &Options) -> ExitCode {
    if let Err(error) = check_determinism() {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    let mut violations = match run_corpus(options) {
        Ok(violations) => violations,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };

    if let Some(file) = &options.resume {
        return resume_sweep(options, file, violations).unwrap_or_else(|error| usage(&error));
    }

    let mut total = 0;
    let mut hash = 0;
    let mut swept = Vec::new();
    let is_run = |scenario: &&Scenario| options.scenario != "all" || !HEAVY.contains(&scenario.name);
    for scenario in options.scenarios().filter(is_run) {
        let summary = sweep_one(scenario, options, Summary::default());
        total += summary.seeds;
        violations += summary.violations;
        hash = crate::rng::mix(hash ^ summary.hash);

        if options.json {
            println!("{}", summary.json(scenario));
        } else {
            println!("{}", summary.line(scenario));
            for line in summary.case_lines() {
                println!("{line}");
            }
        }
        swept.push((scenario, summary));
    }

    if let Some(folder) = &options.report {
        let swept = SweepResults { scenarios: &swept, violations, hash, command: options.sweep_command(folder) };
        match page::write(folder, &swept) {
            Ok(file) => eprintln!("report written to {}", file.display()),
            Err(error) => {
                eprintln!("cannot write the report to {}: {error}", folder.display());
                return ExitCode::FAILURE;
            }
        }
    }

    if options.json {
        println!("{{\"total_seeds\":{total},\"violations\":{violations},\"trace_hash\":\"{hash:016x}\"}}");
    } else {
        println!("{total} seeds, {violations} violations, trace hash {hash:016x}");
    }
    if violations > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Number of seeds that a resumable sweep runs between checkpoints: about a minute's work.
const BATCH_SEEDS: u64 = 1_000;

/// Runs one scenario's seeds in batches and saves the progress to `file` after each, so that an interrupted run can
/// resume. `violations` is the number already found in the regression seeds.
fn resume_sweep(options: &Options, file: &Path, violations: u64) -> Result<ExitCode, String> {
    let scenario = scenario(&options.scenario).ok_or("--resume requires --scenario NAME")?;
    let mut progress = Progress::read(file, scenario.name, options.start_seed)?;
    let end = options.start_seed.saturating_add(options.seeds_of(scenario));

    while progress.next_seed < end {
        let seeds = BATCH_SEEDS.min(end - progress.next_seed);
        let batch = Options { start_seed: progress.next_seed, seeds: Some(seeds), ..options.clone() };
        let summary = sweep_one(scenario, &batch, Summary::after(progress.hash));

        progress.next_seed += seeds;
        progress.violations += summary.violations;
        progress.hash = summary.hash;
        progress.wall_ms += (summary.wall_seconds * 1e3) as u64;
        progress.write(file)?;
        eprintln!("{} of {end}: {}", progress.next_seed, summary.line(scenario));
    }

    let seeds = progress.next_seed - progress.start_seed;
    let found = progress.violations + violations;
    let hours = progress.wall_ms as f64 / 3.6e6;
    let hash = crate::rng::mix(progress.hash);
    println!("{seeds} seeds, {found} violations, trace hash {hash:016x}, {:.0} seeds per hour", seeds as f64 / hours);
    Ok(if found > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn sweep_one(scenario: &Scenario, options: &Options, mut summary: Summary) -> Summary {
    let began = Instant::now();
    let batch = options.seeds_of(scenario);
    let mut count = 0;
    loop {
        run_batch(scenario, options, count..count + batch, &mut summary);
        count += batch;
        if began.elapsed() >= options.time {
            break;
        }
    }

    summary.wall_seconds = began.elapsed().as_secs_f64();
    if summary.missed_goals > 0 {
        let missed = summary.missed_goals;
        eprintln!("{}: {missed} of {count} seeds miss a goal, as sim/known-*.txt allows", scenario.name);
    }
    for shortfall in summary.shortfalls(scenario) {
        eprintln!("REQUIREMENT NOT MET: {}: {shortfall}", scenario.name);
        summary.violations += 1;
    }
    summary
}

/// Runs the seeds that lie these distances after the first one, and adds their results to the summary.
fn run_batch(scenario: &Scenario, options: &Options, offsets: Range<u64>, summary: &mut Summary) {
    let seed_of = |number: usize| options.start_seed + offsets.start + number as u64;
    let is_twice = |number: usize| (offsets.start + number as u64).is_multiple_of(scenario.twice_every);
    let work = |number: usize| run_seed(scenario, seed_of(number), is_twice(number), options.canary);
    let known = KnownWaste::of(scenario.name);

    in_parallel((offsets.end - offsets.start) as usize, work, |number, result| {
        let seed = seed_of(number);
        match result {
            Ok(mut outcome) => {
                let was_violated = outcome.violation.is_some();
                let violation =
                    outcome.violation.map(|found| median_run(scenario, &known, seed, found, options.canary));
                outcome.violation = known.judge(seed, violation);
                summary.missed_goals += u64::from(was_violated && outcome.violation.is_none());
                summary.add(&scenario.plan(seed), &outcome, 1 + u64::from(is_twice(number)));
                if let Some(violation) = outcome.violation {
                    summary.failed.push(seed);
                    report_failure(scenario, seed, &violation, summary.violations, options);
                }
            }
            Err(violation) => {
                summary.seeds += 1;
                summary.violations += 1;
                summary.failed.push(seed);
                report_failure(scenario, seed, &violation, summary.violations, options);
            }
        }
    });
}

/// Returns the violation of a seed, or that of its median run if it is below its floor.
fn median_run(
    scenario: &Scenario,
    known: &KnownWaste,
    seed: u64,
    found: Violation,
    canary: Option<Canary>,
) -> Violation {
    known.median(seed, found, |entropy| {
        let options = RunOptions { entropy: Some(entropy), canary, ..RunOptions::default() };
        run_plan(&scenario.plan(seed), options).map_or_else(Some, |outcome| outcome.violation)
    })
}

/// Reports a failure. The first few are reported in full, and later ones in one line.
fn report_failure(scenario: &Scenario, seed: u64, violation: &Violation, number: u64, options: &Options) {
    // Waste accumulates over a whole run, so the last events of the trace would not explain it.
    let is_waste = [waste::INVARIANT, known_waste::INVARIANT].contains(&violation.invariant);
    if (number > 3 || is_waste) && options.report.is_none() {
        eprintln!("VIOLATED: {}: {}; {}", violation.invariant, violation.text, replay_command(scenario, seed));
        return;
    }

    let text = explain(scenario, seed, violation, options.canary);
    match &options.report {
        Some(folder) => {
            let file = folder.join(format!("{}-{seed}.txt", scenario.name));
            let written = std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&file, &text));
            match written {
                Ok(()) => eprintln!(
                    "VIOLATED: {}; {}; see {}",
                    violation.invariant,
                    replay_command(scenario, seed),
                    file.display()
                ),
                Err(error) => eprintln!("{text}\n{}: {error}", file.display()),
            }
        }
        None => eprintln!("{text}"),
    }
}

fn explain(scenario: &Scenario, seed: u64, violation: &Violation, canary: Option<Canary>) -> String {
    let plan = scenario.plan(seed);
    let shrunk = shrink(&plan, violation, canary);
    let options = RunOptions { trace: true, canary, ..RunOptions::default() };
    match run_plan(&shrunk, options) {
        Ok(outcome) => {
            let violation = outcome.violation.unwrap_or_else(|| violation.clone());
            failure(scenario, &plan, &shrunk, &violation, &outcome.lines)
        }
        Err(violation) => failure(scenario, &plan, &shrunk, &violation, &[]),
    }
}

fn replay(options: &Options) -> ExitCode {
    let Some(scenario) = scenario(&options.scenario) else { return usage("replay requires --scenario NAME") };
    let plan = scenario.plan(options.seed);
    let run_options = RunOptions { trace: options.trace.is_some(), canary: options.canary, ..RunOptions::default() };

    let (violation, lines) = match run_plan(&plan, run_options) {
        Ok(outcome) => {
            println!("{} seed {}: trace hash {:016x}", scenario.name, options.seed, outcome.hash);
            print_run(&plan, &outcome);
            (outcome.violation, outcome.lines)
        }
        Err(violation) => (Some(violation), Vec::new()),
    };

    if let Some(file) = &options.trace {
        let text: String = lines
            .iter()
            .map(|line| {
                let replica = line.replica.map_or("-".to_owned(), |replica| replica.to_string());
                format!("{:>12.6} {replica:>3} {}\n", line.at as f64 / 1e6, line.text)
            })
            .collect();
        if let Err(error) = std::fs::write(file, text) {
            eprintln!("{}: {error}", file.display());
            return ExitCode::FAILURE;
        }
    }

    match violation {
        Some(violation) => {
            // Print the violation first, because shrinking the fault schedule takes many runs.
            println!("VIOLATED: {} at {:.3} s: {}", violation.invariant, violation.at as f64 / 1e6, violation.text);
            println!("{}", explain(scenario, options.seed, &violation, options.canary));
            ExitCode::FAILURE
        }
        None => {
            println!("no violations");
            ExitCode::SUCCESS
        }
    }
}

/// Prints a run's limits and figures.
fn print_run(plan: &Plan, outcome: &Outcome) {
    let quotas: Vec<String> = plan.quotas.iter().map(ToString::to_string).collect();
    println!("{} replicas, {}, {}", plan.slots, quotas.join(" and "), plan.mode);
    for (number, set) in plan.sets.iter().enumerate() {
        let quotas: Vec<String> = set.quotas.iter().map(ToString::to_string).collect();
        println!("limits {number}: {}, {}", quotas.join(" and "), set.mode);
    }

    println!("{:?}", outcome.figures);
    if let Some(efficiency) = outcome.efficiency {
        println!("efficiency {efficiency:.4}");
    }
}

/// Runs seeds of `waste` and updates their entries in the list of known failures. Fails if that adds a seed, or if a
/// seed violates another invariant.
fn rewrite_known_waste(options: &Options) -> ExitCode {
    let Some(scenario) = scenario(waste::SCENARIO) else { return usage("a scenario is missing") };
    let mut known = KnownWaste::of(scenario.name);
    let mut is_worse = false;

    let seed_of = |number: usize| options.start_seed + number as u64;
    let work = |number: usize| run_seed(scenario, seed_of(number), false, None);
    in_parallel(options.seeds_of(scenario) as usize, work, |number, result| {
        let seed = seed_of(number);
        let violation = result.map_or_else(Some, |outcome| outcome.violation);
        let violation = violation.map(|found| median_run(scenario, &known, seed, found, None));
        match &violation {
            None if known.contains(seed) => println!("{seed} passes"),
            Some(found) if known.judge(seed, violation.clone()).is_some() => {
                println!("{seed} VIOLATED: {}: {}", found.invariant, found.text);
                is_worse = true;
            }
            _ => {}
        }
        known.record(seed, violation);
    });

    if let Err(error) = std::fs::write(known_waste::PATH, known.to_string()) {
        eprintln!("cannot write {}: {error}", known_waste::PATH);
        return ExitCode::FAILURE;
    }
    eprintln!("wrote {}", known_waste::PATH);

    if is_worse {
        eprintln!("There are new failures, but the list may only shrink. Fix them before you commit it.");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn list(options: &Options) -> ExitCode {
    for scenario in options.scenarios() {
        println!("{:<20} {:<7}  {}", scenario.name, scenario.layer().name(), scenario.description);
    }
    ExitCode::SUCCESS
}

/// Runs the whole-pod scenarios on both simulators (layers), and fails unless they admit about the same number of
/// requests.
fn agree(options: &Options) -> ExitCode {
    // Skip plans with HTTP proxies. The fast simulator (event layer) has none, so it would queue different requests.
    let comparable = |scenario: &&Scenario| {
        let plan = scenario.plan(1);
        plan.http.is_none() && plan.tenants.is_none() && plan.together.is_none() && plan.jobs.is_none()
    };
    let light = |scenario: &&Scenario| options.scenario != "all" || !HEAVY.contains(&scenario.name);
    let of_whole_pods = options.scenarios().filter(|scenario| scenario.layer() == Layer::Turmoil);

    let mut all_agree = true;
    for scenario in of_whole_pods.filter(light).filter(comparable) {
        let count = options.seeds_of(scenario);
        match agree::compare(scenario, options.start_seed, count) {
            Ok(agreement) => {
                println!("{:<20} {agreement}", scenario.name);
                all_agree &= agreement.agrees();
            }
            Err(violation) => {
                println!("{:<20} {}: {}", scenario.name, violation.invariant, violation.text);
                all_agree = false;
            }
        }
    }
    if all_agree { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Scenarios whose seeds take half a minute or more. A sweep over all scenarios skips them.
const HEAVY: &[&str] = &["hundred", "pods-hundred", "thousand", "pods-three-hundred"];

/// Maximum number of seeds tried to catch a planted bug in a whole-pod scenario, where each seed is slow.
const MAX_POD_SEEDS: u64 = 60;

/// Plants each bug in turn and counts the seeds until it is detected.
fn canaries(options: &Options) -> ExitCode {
    let most = options.seeds.unwrap_or(0).max(500);
    let mut detections = Vec::new();
    let planted: Vec<_> =
        Canary::ALL.iter().filter(|(canary, ..)| options.canary.is_none_or(|only| only == *canary)).collect();

    let work = |number: usize| {
        let (canary, _, _, name) = *planted[number];
        let scenario = scenario(name)?;
        let most = if scenario.layer() == Layer::Turmoil { MAX_POD_SEEDS } else { most };

        // A seed that fails without the planted bug does not detect it.
        let known = KnownWaste::of(name);
        (0..most).filter(|tried| !known.contains(options.start_seed + tried)).find_map(|tried| {
            let seed = options.start_seed + tried;
            match run_seed(scenario, seed, false, Some(canary)) {
                Ok(outcome) => outcome.violation.map(|violation| (tried + 1, violation)),
                Err(violation) => Some((tried + 1, violation)),
            }
        })
    };

    in_parallel(planted.len(), work, |number, found| {
        let (_, name, about, _) = *planted[number];
        match found {
            Some((seeds, violation)) => {
                println!("{name:<28} {seeds:>4} seeds  {:<36} {about}", violation.invariant);
                detections.push(seeds);
            }
            None => println!("{name:<28} NOT CAUGHT in {most} seeds: {about}"),
        }
    });

    let caught = detections.len();
    detections.sort_unstable();
    let median = detections.get(caught / 2).copied().unwrap_or(most);
    println!("{caught} of {} caught, median {median} seeds to detection", planted.len());
    if caught == planted.len() && median <= 50 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Checks that running a seed twice gives the same trace hash, and that injected randomness changes the hash.
fn check_determinism() -> Result<(), String> {
    let seeds = [("swarm", 1), ("swarm", 2), ("swarm", 3), ("swarm", 4), ("swarm", 5), ("pods-healthy", 1)];
    for (name, seed) in seeds {
        let scenario = scenario(name).ok_or("a scenario is missing")?;
        let plan = scenario.plan(seed);
        let hash = |entropy| {
            run_plan(&plan, RunOptions { entropy, ..RunOptions::default() })
                .map(|outcome| outcome.hash)
                .map_err(|violation| violation.text)
        };
        let first = hash(None)?;
        let again = hash(None)?;
        let planted = hash(Some(seed))?;

        if first != again {
            return Err(format!("NOT DETERMINISTIC: seed {seed}: trace hash {first:016x}, then {again:016x}"));
        }
        // The injected randomness affects the network, which a single pod does not use.
        if first == planted && plan.slots > 1 {
            return Err(format!(
                "seed {seed}: injected randomness did not change the trace hash {first:016x}, so the determinism \
                 check is ineffective"
            ));
        }
    }
    Ok(())
}

/// Runs the regression seeds in `seeds.toml` and returns the number of violations.
fn run_corpus(options: &Options) -> Result<u64, String> {
    let mut entries = corpus::entries()?;
    let swept: Vec<&str> = options.scenarios().map(|scenario| scenario.name).collect();
    entries.retain(|entry| swept.contains(&entry.scenario.as_str()) || scenario(&entry.scenario).is_none());

    let mut violations = 0;
    let work = |number: usize| {
        let entry: &corpus::Entry = &entries[number];
        scenario(&entry.scenario).map(|scenario| (scenario, run_seed(scenario, entry.seed, false, None)))
    };

    in_parallel(entries.len(), work, |number, result| {
        let entry = &entries[number];
        let found = match result {
            Some((scenario, Ok(outcome))) => outcome.violation.map(|violation| (scenario, violation)),
            Some((scenario, Err(violation))) => Some((scenario, violation)),
            None => {
                eprintln!("seeds.toml: unknown scenario {:?}", entry.scenario);
                violations += 1;
                None
            }
        };

        if let Some((scenario, violation)) = found {
            violations += 1;
            eprintln!("REGRESSION: {} (seed {}): {}", entry.why, entry.seed, violation.text);
            report_failure(scenario, entry.seed, &violation, violations, options);
        }
    });
    Ok(violations)
}
