//! A pod without peers: its notice at startup, and the task that times out queued requests and closes old windows. In a
//! cluster, the gossip loop does that instead.

use std::future::poll_fn;
use std::time::Duration;

use super::environment;
use crate::cluster::events::log_note;
use crate::ledger::FirstWindow;
use crate::{Limiter, Preset};

/// How often old windows are closed.
const CLOSE_EVERY: Duration = Duration::from_secs(1);

const NO_SEEDS: &str = "this pod has no seeds, so its limits are not shared with other pods";
const SET_SEEDS: &str = "To share them, set QUOTUM_SEEDS to the pods' addresses, or to a DNS name that lists them";
const USE_A_PROXY: &str =
    "Instances of Cloud Run and Lambda cannot reach each other, so send their requests through a quotum proxy";

/// Variables that platforms set which usually run several replicas, each with the advice for that platform. Kubernetes
/// comes first, because Knative also sets `K_SERVICE`.
const REPLICATING: [(&str, &str); 7] = [
    ("KUBERNETES_SERVICE_HOST", "To share them, set QUOTUM_SEEDS to a headless Service, as deploy/embedded does"),
    ("ECS_CONTAINER_METADATA_URI_V4", SET_SEEDS),
    ("ECS_CONTAINER_METADATA_URI", SET_SEEDS),
    ("NOMAD_ALLOC_ID", SET_SEEDS),
    ("K_SERVICE", USE_A_PROXY),
    ("CLOUD_RUN_JOB", USE_A_PROXY),
    ("AWS_LAMBDA_FUNCTION_NAME", USE_A_PROXY),
];

/// Logs that this pod's limits are not shared. It is a warning on platforms that usually run several replicas.
pub fn log_unshared() {
    if !warn_if_replicated() {
        tracing::info!(event = "no_seeds", "{NO_SEEDS}. {SET_SEEDS}");
    }
}

/// Warns that this pod's limits are not shared, if its platform usually runs several replicas. Returns whether it did.
pub fn warn_if_replicated() -> bool {
    let Some((_, advice)) = REPLICATING.iter().find(|(variable, _)| environment(variable).is_some()) else {
        return false;
    };
    tracing::warn!(event = "no_seeds", "{NO_SEEDS}, and each replica admits them in full. {advice}");
    true
}

/// Returns the problem of a pod without seeds and state, if its settings ask it not to spend a window twice.
/// `first_window: wait` applies only to a join.
pub(crate) fn ignored_wait(preset: Preset, first_window: FirstWindow) -> Option<&'static str> {
    if preset == Preset::NeverExceed {
        return Some(
            "despite preset: never_exceed, a pod without seeds ignores first_window: wait, so it can spend its limits \
             again after a restart",
        );
    }
    (first_window == FirstWindow::Wait)
        .then_some("a pod without seeds ignores first_window: wait, so it can spend its limits again after a restart")
}

/// Applies `first_window` to a pod without seeds. It never joins, so `wait` affects only its takeovers.
pub fn apply_first_window(limiter: &Limiter, first_window: FirstWindow) {
    limiter.with_ledger(|ledger, _| ledger.set_first_window_alone(first_window));
}

/// Warns if a pod without seeds has `first_window: wait` or `never_exceed`, and no state that outlives it.
pub fn log_ignored_wait(limiter: &Limiter, first_window: FirstWindow, has_state: bool) {
    if !has_state && let Some(problem) = ignored_wait(limiter.preset().unwrap_or_default(), first_window) {
        tracing::warn!(
            event = "first_window_ignored",
            "{problem}. To keep its usage, set QUOTUM_STATE_DIR (node.state_dir)"
        );
    }
}

/// Drives the timers of a limiter that has no peers. Never returns.
pub fn drive(limiter: Limiter) -> impl Future<Output = ()> {
    // Requests may queue from now on, even before the future is first polled.
    limiter.with_ledger(|ledger, _| ledger.drive());
    run(limiter)
}

async fn run(limiter: Limiter) {
    let mut closing = tokio::time::interval(CLOSE_EVERY);
    closing.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        let due = limiter.with_ledger(|ledger, now| {
            // There are no peers, so outgoing messages are dropped.
            while ledger.poll_transmit().is_some() {}
            ledger.poll_timeout().map(|due| due.since(now))
        });
        tokio::select! {
            biased;
            _ = closing.tick() => {
                let (notes, now) = limiter.with_ledger(|ledger, now| {
                    ledger.close_all_old(now);
                    (std::iter::from_fn(|| ledger.poll_note()).collect::<Vec<_>>(), now)
                });
                for note in &notes {
                    log_note(note, now);
                }
            }
            () = poll_fn(|cx| limiter.poll_work(cx)) => {}
            () = tokio::time::sleep(due.unwrap_or(Duration::MAX)) => {
                limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
            }
        }
    }
}
