//! Warnings about environment variables that look like settings, but that nothing reads.
//!
//! Invariant: a warning never contains a variable's value, which may be a key.

const PREFIX: &str = "QUOTUM_";

/// The variables that any kind of pod reads, without their prefix. The last two belong to the build.
const KNOWN: &str = "ABSENT_FOR ADMIN_CREDENTIALS_FILE ADMIN_KEY ADMIN_LISTEN CALLERS CLOCK_AHEAD CLUSTER CONFIG \
    CONTAINER DRAIN FIRST_WINDOW FORWARD_PROXY GOSSIP_ADVERTISE GOSSIP_KEY_FILE GOSSIP_LISTEN LINGER LOST_PODS \
    MAX_CALLERS NAMESPACE NODE ON_SILENCE OVERRUNS PARALLEL PATIENCE PODS PRICES_FILE PROXY_LISTEN SEEDS STATE_DIR \
    UPSTREAM_HTTP USAGE_LOG CI VERSION";

/// Logs a warning for each unknown variable of this process.
pub fn log_unknown() {
    unknown(|_| false).iter().for_each(|warning| tracing::warn!(event = "config_remark", "{warning}"));
}

/// Returns a warning for each unknown variable of this process. `is_used` accepts those that a file refers to.
pub(crate) fn unknown(is_used: impl Fn(&str) -> bool) -> Vec<String> {
    let warnings = std::env::vars_os()
        .filter_map(|(name, value)| warning(name.to_str().filter(|name| !is_used(name))?, &value.to_string_lossy()));
    warnings.collect()
}

fn warning(name: &str, value: &str) -> Option<String> {
    let upper = name.to_ascii_uppercase();
    let rest = upper.strip_prefix(PREFIX)?;
    let is_known = upper == name && KNOWN.split(' ').any(|known| known == rest);
    if is_known || value.is_empty() || is_service_link(name, value) {
        return None;
    }
    let scored = KNOWN.split(' ').map(|known| (strsim::sorensen_dice(known, rest), known));
    let advice = match scored.max_by(|one, other| one.0.total_cmp(&other.0)) {
        Some((0.6.., known)) => format!("Did you mean {PREFIX}{known}?"),
        _ => "Check its name.".to_owned(),
    };
    Some(format!("The variable {name} is not a setting of quotum, which ignores it. {advice}"))
}

/// Returns whether Kubernetes sets this variable for a Service whose name starts with `quotum`.
fn is_service_link(name: &str, value: &str) -> bool {
    ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
        || name.ends_with("_PORT") && value.contains("://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_variable_gets_the_closest_name() {
        for (name, advice) in [
            ("QUOTUM_STATEDIR", "Did you mean QUOTUM_STATE_DIR?"),
            ("QUOTUM_SEED", "Did you mean QUOTUM_SEEDS?"),
            ("quotum_seeds", "Did you mean QUOTUM_SEEDS?"),
            ("QUOTUM_GOSSIP_LOST_PODS", "Did you mean QUOTUM_LOST_PODS?"),
            ("QUOTUM_PORT", "Check its name."),
        ] {
            let warning = warning(name, "4000").unwrap();
            assert!(warning.ends_with(advice) && !warning.contains("4000"), "{warning}");
        }
    }

    #[test]
    fn released_variables_and_service_links_are_accepted() {
        let links = ["QUOTUM_PORT", "QUOTUM_SERVICE_HOST", "QUOTUM_A_SERVICE_PORT_HTTP", "QUOTUM_PORT_4000_TCP_ADDR"];
        for name in include_str!("../../tests/contract/variables.txt").lines().chain(links) {
            assert_eq!(warning(name, "tcp://10.0.0.1:4000"), None);
        }
    }
}
