//! The warning about long limits without a state directory.

use std::time::Duration;

use crate::config::model::callers::Callers;
use crate::config::model::rules::Rules;

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Returns a warning if a caller's limit on tokens or requests has a window longer than a day. Call it if the pod has no
/// state directory.
pub(super) fn warning(name: &str, callers: &Callers, rules: Option<&Rules>) -> Option<String> {
    let of_rules = callers.rules.iter().flat_map(|rule| &rule.quotas);
    let windows = of_rules.chain(callers.keys.values().flat_map(|key| &key.quotas)).map(|quota| quota.window());
    let of_envoy = rules.into_iter().flat_map(|rules| rules.0.values()).map(|level| level.longest_window());
    let longest = windows.map(|window| Duration::from_millis(window.ms().get())).chain(of_envoy).max()?;

    (longest > DAY).then(|| {
        format!(
            "{name}: a per-caller limit has a window longer than a day, but there is no state directory. \
             If all pods stop, its usage counts from zero. Set node.state_dir or QUOTUM_STATE_DIR to a directory that \
             outlives the pod."
        )
    })
}
