//! Warnings about environment variables that look like settings, but that this pod does not read.
//!
//! Invariant: a warning never contains a variable's value, which may be a key.

const PREFIX: &str = "QUOTUM_";

/// The variables that any kind of pod reads, without their prefix.
const KNOWN: &str = "ABSENT_FOR ADMIN_CREDENTIALS_FILE ADMIN_KEY ADMIN_LISTEN CALLERS CLOCK_AHEAD CLUSTER CONFIG \
    CONTAINER DRAIN DRY_RUN FIRST_WINDOW FORWARD_PROXY GOSSIP_ADVERTISE GOSSIP_INTERVAL GOSSIP_KEY_FILE GOSSIP_LISTEN \
    LINGER LOST_PODS MAX_CALLERS METRICS_CREDENTIALS_FILE NAMESPACE NODE ON_SILENCE OVERRUNS PARALLEL PATIENCE PODS \
    PRESET PRICES_FILE PROXY_LISTEN SEEDS STATE_DIR UPSTREAM_HTTP USAGE_LOG";

/// The variables of the build and the tests, without their prefix.
const OF_BUILD: &str = "CI VERSION";

/// The known variables that one kind of pod does not read, and the kind that does.
struct Unread {
    names: &'static str,
    reader: &'static str,
}

const IN_EMBEDDED_POD: Unread = Unread {
    names: "CONFIG DRAIN FORWARD_PROXY PRICES_FILE PROXY_LISTEN UPSTREAM_HTTP USAGE_LOG",
    reader: "`quotum serve`",
};

#[cfg(feature = "server")]
const IN_PROXY: Unread = Unread { names: "CALLERS", reader: "the LiteLLM callback" };

/// Returns whether any kind of pod reads this variable.
pub fn is_setting(name: &str) -> bool {
    is_among(KNOWN, name)
}

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|listed| Some(listed) == name.strip_prefix(PREFIX))
}

/// Logs a warning for each variable of this process that an embedded pod does not know.
pub fn log_unknown() {
    for warning in warnings(&IN_EMBEDDED_POD, |_| false) {
        tracing::warn!(event = "config_remark", "{warning}");
    }
}

/// Returns a warning for each variable that the proxy does not know. `is_used` accepts those that a file refers to.
#[cfg(feature = "server")]
pub(crate) fn unknown(is_used: impl Fn(&str) -> bool) -> Vec<String> {
    warnings(&IN_PROXY, is_used)
}

fn warnings(unread: &Unread, is_used: impl Fn(&str) -> bool) -> Vec<String> {
    let warnings = std::env::vars_os().filter_map(|(name, value)| {
        warning(name.to_str().filter(|name| !is_used(name))?, &value.to_string_lossy(), unread)
    });
    warnings.collect()
}

fn warning(name: &str, value: &str, unread: &Unread) -> Option<String> {
    let upper = name.to_ascii_uppercase();
    let rest = upper.strip_prefix(PREFIX)?;
    if value.is_empty() || is_among(OF_BUILD, name) || is_service_link(name, value) {
        return None;
    }

    if is_setting(name) {
        return is_among(unread.names, name)
            .then(|| format!("The variable {name} has no effect here, because only {} reads it.", unread.reader));
    }

    let scored = KNOWN.split(' ').map(|known| (strsim::sorensen_dice(known, rest), known));
    let advice = match scored.max_by(|(one, _), (other, _)| one.total_cmp(other)) {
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
            let warning = warning(name, "4000", &IN_EMBEDDED_POD).unwrap();
            assert!(warning.ends_with(advice) && !warning.contains("4000"), "{warning}");
        }
    }

    #[test]
    fn embedded_pod_reports_the_proxys_variables() {
        let prices = warning("QUOTUM_PRICES_FILE", "prices.json", &IN_EMBEDDED_POD).unwrap();
        assert!(prices.ends_with("only `quotum serve` reads it."), "{prices}");
        assert_eq!(warning("QUOTUM_STATE_DIR", "state", &IN_EMBEDDED_POD), None);
    }

    #[test]
    fn released_variables_and_service_links_are_accepted() {
        let links = ["QUOTUM_PORT", "QUOTUM_SERVICE_HOST", "QUOTUM_A_SERVICE_PORT_HTTP", "QUOTUM_PORT_4000_TCP_ADDR"];
        for name in include_str!("../../tests/contract/variables.txt").lines().chain(links) {
            assert_eq!(warning(name, "tcp://10.0.0.1:4000", &Unread { names: "", reader: "" }), None);
        }
    }
}
