//! Execution of one plan in the current process, with every panic reported as a violation.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::thread;

use crate::fleet::{Outcome, RunOptions};
use crate::oracle::Violation;
use crate::scenario::{Layer, Plan};
use crate::waste::run;

/// Runs a plan in this process.
pub(crate) fn run_here(plan: &Plan, options: RunOptions) -> Result<Outcome, Violation> {
    install_hook();
    match plan.layer {
        Layer::Events => guarded(plan, options),
        // Hash maps and `rand` cache their entropy per thread, so each run gets a new thread.
        Layer::Turmoil => thread::scope(|scope| {
            let run = scope.spawn(|| {
                #[cfg(target_os = "linux")]
                crate::entropy::seed(plan.seed ^ options.entropy.unwrap_or(0));
                guarded(plan, options)
            });
            run.join().unwrap_or_else(|_| Err(panicked(String::new())))
        }),
    }
}

fn guarded(plan: &Plan, options: RunOptions) -> Result<Outcome, Violation> {
    PANIC.with_borrow_mut(Option::take);
    let outcome = catch_unwind(AssertUnwindSafe(|| run(plan, options)));

    // tokio catches panics in its tasks, so they are detected through the panic hook.
    match (outcome, PANIC.with_borrow_mut(Option::take)) {
        (Ok(outcome), None) => Ok(outcome),
        (_, panic) => Err(panicked(panic.unwrap_or_default())),
    }
}

/// Returns the violation for a run that panicked.
pub(crate) fn panicked(text: String) -> Violation {
    Violation { at: 0, invariant: "nothing panics", text }
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that stores each thread's last panic message for the report.
fn install_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANIC.with_borrow_mut(|panic| *panic = Some(info.to_string()));
            if thread::current().name().is_some() {
                before(info); // Worker threads are unnamed, so their panics are not printed.
            }
        }));
    });
}
