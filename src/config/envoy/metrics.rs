//! The variables of envoyproxy/ratelimit that control its metrics.
//!
//! A value that cannot be used is a warning, because a mistake in monitoring should not stop rate limiting.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use serde_json::{Value, json};

use crate::config::model::listen::Listen;
use crate::config::model::listen::address_of;
use crate::config::model::metrics::{Export, Metrics, RESPONSE_TIME, RULE_COUNTERS};
use crate::config::model::secret_files;
use crate::config::yaml::setting::Check;

/// The mapping fields that the standard mapping file uses, or that do not affect any sample.
const PLAIN_FIELDS: [&str; 9] =
    ["match", "match_type", "match_metric_type", "name", "labels", "timer_type", "observer_type", "scale", "help"];

impl Check<'_> {
    /// Returns the settings, and adds a warning for each variable that is not applied as written.
    pub(in crate::config) fn metrics(&mut self, admin: Listen, warnings: &mut Vec<String>) -> Metrics {
        let mut metrics = Metrics { is_disabled: self.is_enabled("DISABLE_STATS"), ..Metrics::default() };
        if let Some(text) = self.ratelimit_variable("NEAR_LIMIT_RATIO") {
            match text.trim().parse::<f32>() {
                Ok(ratio) if (0.0..=1.0).contains(&ratio) => metrics.near_limit_ratio = ratio,
                _ => warnings.push(format!("NEAR_LIMIT_RATIO: `{text}` is not a number from 0 to 1. Using 0.8.")),
            }
        }
        let in_milliseconds = self.is_enabled("PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS");
        if in_milliseconds {
            metrics.time_scale = 1.0;
        }

        let is_wanted = self.is_enabled("USE_PROMETHEUS");
        let address = self.ratelimit_variable("PROMETHEUS_ADDR");
        let path = self.ratelimit_variable("PROMETHEUS_PATH");
        let mapper = self.ratelimit_variable("PROMETHEUS_MAPPER_YAML");
        if metrics.is_disabled || !is_wanted {
            if metrics.is_disabled && is_wanted {
                warnings.push("USE_PROMETHEUS has no effect, because DISABLE_STATS is set.".into());
            } else if !metrics.is_disabled && (address.is_some() || path.is_some() || mapper.is_some()) {
                let names = "PROMETHEUS_ADDR, PROMETHEUS_PATH and PROMETHEUS_MAPPER_YAML";
                warnings.push(format!("{names} have no effect. Set USE_PROMETHEUS=true."));
            }
            return metrics;
        }

        let path = path.map_or_else(|| "/metrics".into(), |path| format!("/{}", path.trim_start_matches('/')));
        metrics.export = export(address.as_deref().unwrap_or(":9090"), path, admin, warnings);
        if let Some(scale) = mapper.and_then(|file| mapped_scale(Path::new(&file), warnings)) {
            if in_milliseconds && scale.total_cmp(&1.0).is_ne() {
                let name = "PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS";
                warnings.push(format!("{name} has no effect, because PROMETHEUS_MAPPER_YAML sets a scale."));
            }
            metrics.time_scale = scale;
        }
        metrics
    }
}

/// Returns the Prometheus endpoint for `address`, which may overlap the admin port.
fn export(address: &str, path: String, admin: Listen, warnings: &mut Vec<String>) -> Option<Export> {
    let Some(listen) = go_address(address) else {
        warnings.push(format!(
            "PROMETHEUS_ADDR: `{address}` is not an address, so no metrics port is opened. Write it like :19001 or \
             127.0.0.1:19001."
        ));
        return None;
    };

    let own = address_of(listen);
    let admin = address_of(admin);
    let own_is_everywhere = own.ip().is_unspecified();
    let admin_is_everywhere = admin.ip().is_unspecified();
    let has_same_port = own.port() != 0 && own.port() == admin.port();
    let overlaps = has_same_port && (own == admin || own_is_everywhere || admin_is_everywhere);
    if !overlaps {
        return Some(Export { listen: Some(listen), path });
    }

    if own_is_everywhere != admin_is_everywhere {
        let result = if admin_is_everywhere { "without descriptor values" } else { "only there" };
        warnings.push(format!(
            "PROMETHEUS_ADDR: `{address}` overlaps the admin address {admin}, so metrics are served {result}. \
             Choose another port."
        ));
    }

    // Descriptor values must not be exposed on more addresses than the operator configured.
    (own_is_everywhere || !admin_is_everywhere).then_some(Export { listen: None, path })
}

/// Parses an address like Go's `net.Listen`: the host may be omitted or be a name.
fn go_address(text: &str) -> Option<Listen> {
    if let Some(port) = text.strip_prefix(':') {
        return port.parse().ok().map(Listen::Everywhere);
    }
    let at = text.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)?;
    Some(if at.ip().is_unspecified() { Listen::Everywhere(at.port()) } else { Listen::At(at) })
}

/// Returns the response time scale from a statsd_exporter mapping file. Nothing else in the file is applied.
fn mapped_scale(path: &Path, warnings: &mut Vec<String>) -> Option<f64> {
    let mut warn = |problem: String| {
        warnings.push(format!("PROMETHEUS_MAPPER_YAML: {problem}. Metrics have their standard names and labels."));
    };

    let text = secret_files::read(path).and_then(|bytes| secret_files::text(path, bytes));
    let text = text.map_err(|error| warn(error.to_string())).ok()?;
    let file = serde_saphyr::from_str::<Value>(&text);
    let file = file.map_err(|_| warn(format!("{} is not valid YAML", path.display()))).ok()?;

    let mappings = file["mappings"].as_array().map_or(&[][..], Vec::as_slice);
    let times = mappings.iter().find(|mapping| mapping["name"] == RESPONSE_TIME);
    let is_histogram =
        times.is_some_and(|mapping| mapping["timer_type"] == "histogram" || mapping["observer_type"] == "histogram");
    if !(is_histogram && file["defaults"].is_null() && are_standard(mappings)) {
        warn(format!("{} has custom mappings, which are not supported", path.display()));
    }

    Some(times?["scale"].as_f64().filter(|scale| *scale > 0.0).unwrap_or(1.0))
}

/// Returns whether mappings produce the standard names and labels, and no others.
fn are_standard(mappings: &[Value]) -> bool {
    let rule_labels = [json!({"domain": "$1", "key1": "$2"}), json!({"domain": "$1", "key1": "$2", "key2": "$3"})];
    let rules = RULE_COUNTERS.iter().flat_map(|(name, _)| rule_labels.clone().map(|labels| (*name, labels)));
    let others = [
        ("ratelimit_service_should_rate_limit_error", json!({"err_type": "$1"})),
        ("ratelimit_service_total_requests", json!({"grpc_method": "$1"})),
        (RESPONSE_TIME, json!({"grpc_method": "$1"})),
        ("ratelimit_service_config_load_success", Value::Null),
        ("ratelimit_service_config_load_error", Value::Null),
    ];
    let standard: Vec<_> = rules.chain(others).collect();

    let found = mappings.iter().map(|mapping| {
        let is_plain = mapping.as_object()?.keys().all(|field| PLAIN_FIELDS.contains(&field.as_str()));
        standard.iter().position(|(name, labels)| is_plain && mapping["name"] == *name && mapping["labels"] == *labels)
    });
    // Every mapping must be a standard one, and every standard one must be present.
    found.collect::<Option<BTreeSet<_>>>().is_some_and(|found| found.len() == standard.len())
}
