//! Execution of one plan in a child process, which returns its outcome as lines of text.
//!
//! Invariant: the outcome is transferred without loss.
//!
//! Only plans that run whole pods on tokio need this. tokio seeds its runtimes from a per-process counter
//! (`tokio::loom::std::rand::seed`), which decides the branch order of an unbiased `select!`, such as the gossip
//! library's. A run is therefore reproducible only if it is the first in its process.

use std::env;
use std::io::Write;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::canary::Canary;
use crate::catalogue::scenario;
use crate::fleet::{Outcome, RunOptions};
use crate::oracle::{Figures, Violation};
use crate::panics::{panicked, run_here};
use crate::scenario::{Layer, Plan};
use crate::trace::Line;

/// The child's subcommand, and the environment variable that describes its job.
pub(crate) const COMMAND: &str = "carry-out";
const JOB: &str = "QUOTUM_SIM_JOB";

/// Runs a plan in a child process.
pub(crate) fn run(plan: &Plan, options: RunOptions) -> Result<Outcome, Violation> {
    let failed = |text: String| panicked(format!("the child process failed: {text}"));
    let program = env::current_exe().map_err(|error| failed(error.to_string()))?;
    let mut command = Command::new(program);
    if cfg!(test) {
        command.args(["--exact", "process::tests::child_process_entry_point", "--nocapture"]);
    } else {
        command.arg(COMMAND);
    }

    let output = command
        .env(JOB, job(plan, options))
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .output()
        .map_err(|error| failed(error.to_string()))?;

    let text = String::from_utf8_lossy(&output.stdout);
    let read =
        text.lines().filter_map(|line| line.strip_prefix(LINE_PREFIX)).try_fold(Parsed::default(), Parsed::parse_line);
    match read {
        Some(Parsed { outcome: Some(outcome), .. }) => Ok(outcome),
        Some(Parsed { failure: Some(violation), .. }) => Err(violation),
        _ => Err(failed(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)))),
    }
}

/// The child process's entry point. Runs the plan that the variable `JOB` describes and prints the outcome.
pub(crate) fn run_child() -> Result<(), String> {
    let job = env::var(JOB).map_err(|_| format!("{COMMAND} requires the environment variable {JOB}"))?;
    let (plan, options) = parse(&job).ok_or_else(|| format!("{JOB}: invalid job {job:?}"))?;

    start_watchdog(&plan);
    let text = serialize(&run_here(&plan, options));
    // Use a single write, because the test harness also writes to standard output.
    std::io::stdout().write_all(text.as_bytes()).map_err(|error| error.to_string())
}

/// Starts a watchdog that reports a violation and exits if the run hangs, so that it cannot block the sweep.
fn start_watchdog(plan: &Plan) {
    let Plan { scenario, seed, .. } = *plan;
    // Every pod sends to every other pod, so run time grows quadratically.
    let longest = TIMEOUT * (plan.slots.div_ceil(100) as u32).pow(2);
    let text = format!("{scenario} seed {seed} did not finish within {} s of real time", longest.as_secs());
    let late = serialize(&Err(Violation { at: 0, invariant: "every run ends", text }));

    let watch = move || {
        thread::sleep(longest);
        let _ = std::io::stdout().write_all(late.as_bytes());
        std::process::exit(1);
    };
    // If no thread can be spawned, the run continues without a watchdog.
    let _ = thread::Builder::new().name("watch".into()).spawn(watch);
}

/// Watchdog timeout for up to 100 pods. The longest such run takes half a minute on one core, and about ten times that
/// in a debug build.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Encodes a plan as text for the child process, which regenerates it from the scenario and seed. Faults are listed by
/// index, because some may have been removed to minimize a failure.
fn job(plan: &Plan, options: RunOptions) -> String {
    let drawn = scenario(plan.scenario).map(|scenario| scenario.plan(plan.seed));
    let mut kept = plan.faults.iter().peekable();
    let mut numbers = Vec::new();
    for (number, fault) in drawn.iter().flat_map(|drawn| drawn.faults.iter().enumerate()) {
        if kept.next_if(|other| *other == fault).is_some() {
            numbers.push(number.to_string());
        }
    }

    let canary = options.canary.map_or("-", Canary::name);
    let entropy = options.entropy.map_or("-".to_owned(), |entropy| entropy.to_string());
    let trace = u8::from(options.trace);
    let layer = plan.layer.name();
    let faults = numbers.join(",");
    format!("{} {} {layer} {canary} {entropy} {trace} ,{faults}", plan.scenario, plan.seed)
}

fn parse(job: &str) -> Option<(Plan, RunOptions)> {
    let mut words = job.split(' ');
    let mut next = || words.next();
    let mut plan = scenario(next()?)?.plan(next()?.parse().ok()?);
    plan.layer = Layer::named(next()?)?;
    let canary = Canary::named(next()?);
    let entropy = next()?.parse().ok();
    let trace = next()? == "1";

    let kept: Vec<usize> = next()?.split(',').filter_map(|number| number.parse().ok()).collect();
    plan.faults = kept.iter().map(|number| plan.faults.get(*number).cloned()).collect::<Option<_>>()?;
    Some((plan, RunOptions { trace, canary, entropy }))
}

/// Prefix of the child's result lines.
const LINE_PREFIX: &str = "quotum-sim: ";

fn serialize(result: &Result<Outcome, Violation>) -> String {
    let mut lines = Vec::new();
    let violation = |kind: &str, violation: &Violation| {
        let text = violation.text.replace('\n', "; ");
        format!("{kind}\t{}\t{}\t{text}", violation.at, violation.invariant)
    };

    match result {
        Err(failure) => lines.push(violation("failure", failure)),
        Ok(outcome) => {
            let numbers = outcome.figures.to_bits().map(|number| number.to_string());
            lines.push(format!("outcome\t{}\t{}", outcome.hash, numbers.join(",")));
            let bits = |value: Option<f64>| value.map_or("-".to_owned(), |value| value.to_bits().to_string());
            let whole = bits(outcome.efficiency);
            let parts = bits(outcome.efficiency_of_components);
            lines.push(format!("efficiency\t{whole}\t{parts}"));

            let waits: Vec<String> = outcome.waits.iter().map(ToString::to_string).collect();
            lines.push(format!("waits\t{}", waits.join(",")));
            lines.extend(outcome.violation.iter().map(|found| violation("violation", found)));
            lines.extend(outcome.reached.iter().map(|what| format!("reached\t{what}")));
            lines.extend(outcome.lines.iter().map(|line| {
                let replica = line.replica.map_or("-".to_owned(), |replica| replica.to_string());
                format!("line\t{}\t{replica}\t{}", line.at, line.text.replace('\n', "; "))
            }));
        }
    }

    // Start with a newline, because the test harness may have left an unfinished line.
    lines.iter().fold("\n".to_owned(), |text, line| text + LINE_PREFIX + line + "\n")
}

/// The child's result, as parsed so far.
#[derive(Default)]
struct Parsed {
    outcome: Option<Outcome>,
    failure: Option<Violation>,
}

impl Parsed {
    /// Parses one line. Returns `None` if it is malformed.
    fn parse_line(mut self, line: &str) -> Option<Self> {
        let mut words = line.split('\t');
        let mut next = || words.next();
        let kind = next()?;

        match (kind, &mut self.outcome) {
            ("failure", _) => self.failure = Some(parse_violation(next)?),
            ("outcome", _) => {
                let hash = next()?.parse().ok()?;
                let numbers = next()?.split(',').map(|number| number.parse().ok()).collect::<Option<Vec<u64>>>()?;
                let figures = Figures::from_bits(numbers.try_into().ok()?);
                self.outcome = Some(Outcome { hash, figures, ..Outcome::default() });
            }
            ("efficiency", Some(outcome)) => {
                outcome.efficiency = next()?.parse().ok().map(f64::from_bits);
                outcome.efficiency_of_components = next()?.parse().ok().map(f64::from_bits);
            }
            ("waits", Some(outcome)) => {
                outcome.waits = next()?.split(',').filter_map(|number| number.parse().ok()).collect();
            }
            ("violation", Some(outcome)) => outcome.violation = Some(parse_violation(next)?),
            ("reached", Some(outcome)) => {
                outcome.reached.insert(intern(next()?));
            }
            ("line", Some(outcome)) => {
                let at = next()?.parse().ok()?;
                let replica = next()?.parse().ok();
                let text = next()?.to_owned();
                outcome.lines.push(Line { at, replica, text });
            }
            _ => return None,
        }
        Some(self)
    }
}

/// Parses a violation from the fields that `next` returns.
fn parse_violation<'a>(mut next: impl FnMut() -> Option<&'a str>) -> Option<Violation> {
    let at = next()?.parse().ok()?;
    let invariant = intern(next()?);
    let text = next()?.to_owned();
    Some(Violation { at, invariant, text })
}

/// Interns a name as a `&'static str`. The leak is bounded, because there are only a few dozen names.
fn intern(name: &str) -> &'static str {
    use std::collections::BTreeSet;
    use std::sync::{Mutex, PoisonError};
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    match names.get(name) {
        Some(name) => name,
        None => {
            let name: &'static str = Box::leak(name.to_owned().into_boxed_str());
            names.insert(name);
            name
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entry point of the child processes that other tests spawn. Does nothing without a job.
    #[test]
    fn child_process_entry_point() {
        if env::var(JOB).is_ok() {
            run_child().expect("the job is valid");
        }
    }

    #[test]
    fn job_round_trips() {
        let mut plan = scenario("swarm").expect("it exists").plan(3);
        plan.faults.remove(0);
        let options = RunOptions { canary: Some(Canary::DoubleSettle), trace: true, entropy: Some(9) };
        let (again, parsed) = parse(&job(&plan, options)).expect("the job is valid");
        assert_eq!((again.faults, again.seed, again.layer), (plan.faults, plan.seed, plan.layer));
        assert_eq!((parsed.canary, parsed.trace, parsed.entropy), (options.canary, true, Some(9)));
    }

    #[test]
    fn outcome_round_trips() {
        let plan = scenario("swarm").expect("it exists").plan(3);
        let options = RunOptions { trace: true, ..RunOptions::default() };
        let outcome = run_here(&plan, options).expect("nothing panics");
        let text = serialize(&Ok(outcome));
        let read = text
            .lines()
            .filter_map(|line| line.strip_prefix(LINE_PREFIX))
            .try_fold(Parsed::default(), Parsed::parse_line);
        let again = read.and_then(|read| read.outcome).expect("it can be read");
        assert!(again.lines.len() > 100 && !again.reached.is_empty() && again.figures.admitted > 0);
        assert_eq!(serialize(&Ok(again)), text);
    }
}
