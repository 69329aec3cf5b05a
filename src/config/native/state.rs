//! The warning about long limits without a state directory.

use std::time::Duration;

use crate::config::model::callers::Callers;
use crate::config::model::deployment::Deployment;
use crate::config::model::rules::Rules;

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Returns a warning if a per-caller limit or a budget has a window longer than a day. Call it if the pod has no state
/// directory.
pub(super) fn warning(
    name: &str,
    callers: &Callers,
    deployments: &[Deployment],
    rules: Option<&Rules>,
) -> Option<String> {
    let of_rules = callers.rules.iter().map(|rule| (&rule.quotas, &rule.budgets));
    let of_callers = of_rules.chain(callers.keys.values().map(|key| (&key.quotas, &key.budgets)));
    let of_callers = of_callers.flat_map(|(quotas, budgets)| {
        quotas.iter().map(|quota| quota.window()).chain(budgets.iter().map(|budget| budget.window()))
    });

    let shared = deployments.iter().flat_map(|deployment| &deployment.dollars.budgets);
    let windows = of_callers.chain(shared.flat_map(|shared| &shared.limits).map(|budget| budget.window()));
    let of_envoy = rules.into_iter().flat_map(|rules| rules.0.values()).map(|level| level.longest_window());
    let longest = windows.map(|window| Duration::from_millis(window.ms().get())).chain(of_envoy).max()?;

    (longest > DAY).then(|| {
        format!(
            "{name}: a per-caller limit or a budget has a window longer than a day, but there is no state directory. \
             If all pods stop, its usage counts from zero. Set node.state_dir or QUOTUM_STATE_DIR to a directory that \
             outlives the pod."
        )
    })
}
