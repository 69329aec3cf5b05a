//! Settings for the metrics of envoyproxy/ratelimit, and the names that a mapping file is compared with.

use super::listen::Listen;

/// The counters of a rule, with their help texts.
pub(crate) const RULE_COUNTERS: [(&str, &str); 5] = [
    ("ratelimit_service_rate_limit_total_hits", "Hits of a rule"),
    ("ratelimit_service_rate_limit_within_limit", "Hits of requests that were within the limit"),
    (
        "ratelimit_service_rate_limit_near_limit",
        "Hits within the limit but above NEAR_LIMIT_RATIO (80% by default) of it",
    ),
    ("ratelimit_service_rate_limit_over_limit", "Hits over the limit"),
    ("ratelimit_service_rate_limit_shadow_mode", "Hits over the limit of a rule in shadow mode"),
];

/// The histogram of response times. Its unit is [`Metrics::time_scale`], whatever the name says.
pub(crate) const RESPONSE_TIME: &str = "ratelimit_service_response_time_seconds";

/// How the metrics are counted and served.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Metrics {
    pub is_disabled: bool,
    /// The share of a limit above which hits are near it.
    pub near_limit_ratio: f32,
    /// The value of one millisecond in the histogram of response times.
    pub time_scale: f64,
    /// Where the metrics are served with descriptor values in their labels.
    pub export: Option<Export>,
}

/// The endpoint that `USE_PROMETHEUS` asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Export {
    /// `None` if it is on the admin port.
    pub listen: Option<Listen>,
    pub path: String,
}

impl Default for Metrics {
    fn default() -> Self {
        Self { is_disabled: false, near_limit_ratio: 0.8, time_scale: 0.001, export: None }
    }
}
