//! The environment variables of envoyproxy/ratelimit and of Envoy Gateway's pod spec, and what quotum does with each.
//!
//! [`VARIABLES`] is the only list. `tests/process/ratelimit_settings/` compares it with the names in both projects,
//! with the variables that are read, and with docs/envoy-settings.md.

use crate::config::Environment;

/// Variables that are treated alike.
#[derive(Debug)]
#[non_exhaustive]
pub struct Group {
    pub names: &'static [&'static str],
    pub support: Support,
}

/// What quotum does with a variable.
#[derive(Debug)]
#[non_exhaustive]
pub enum Support {
    Honoured,
    /// It has no meaning without Redis or Memcache.
    StoreOnly,
    /// It causes a warning, unless other variables make it irrelevant.
    Unsupported {
        consequence: &'static str,
        is_irrelevant: fn(Environment<'_>) -> bool,
    },
    /// It prevents startup.
    Refused {
        message: &'static str,
    },
}

const fn honoured(names: &'static [&'static str]) -> Group {
    Group { names, support: Support::Honoured }
}

const fn store_only(names: &'static [&'static str]) -> Group {
    Group { names, support: Support::StoreOnly }
}

const fn unsupported(
    names: &'static [&'static str],
    consequence: &'static str,
    is_irrelevant: fn(Environment<'_>) -> bool,
) -> Group {
    Group { names, support: Support::Unsupported { consequence, is_irrelevant } }
}

/// All variables.
pub const VARIABLES: &[Group] = &[
    honoured(&["HOST", "PORT", "GRPC_HOST", "GRPC_PORT", "GRPC_MAX_CONNECTION_AGE", "GRPC_MAX_CONNECTION_AGE_GRACE"]),
    honoured(&[
        "GRPC_SERVER_USE_TLS",
        "GRPC_SERVER_TLS_CERT",
        "GRPC_SERVER_TLS_KEY",
        "GRPC_CLIENT_TLS_CACERT",
        "GRPC_CLIENT_TLS_SAN",
    ]),
    honoured(&["LOG_LEVEL", "LOG_FORMAT"]),
    honoured(&[
        "RUNTIME_ROOT",
        "RUNTIME_SUBDIRECTORY",
        "RUNTIME_APPDIRECTORY",
        "RUNTIME_IGNOREDOTFILES",
        "RUNTIME_WATCH_ROOT",
        "MERGE_DOMAIN_CONFIG",
    ]),
    honoured(&[
        "CONFIG_TYPE",
        "CONFIG_GRPC_XDS_SERVER_URL",
        "CONFIG_GRPC_XDS_NODE_ID",
        "CONFIG_GRPC_XDS_NODE_METADATA",
        "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS",
        "CONFIG_GRPC_XDS_SERVER_USE_TLS",
        "CONFIG_GRPC_XDS_CLIENT_TLS_CERT",
        "CONFIG_GRPC_XDS_CLIENT_TLS_KEY",
        "CONFIG_GRPC_XDS_SERVER_TLS_CACERT",
        "CONFIG_GRPC_XDS_SERVER_TLS_SAN",
        "XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES",
        "XDS_CLIENT_BACKOFF_INITIAL_INTERVAL",
        "XDS_CLIENT_BACKOFF_MAX_INTERVAL",
        "XDS_CLIENT_BACKOFF_RANDOM_FACTOR",
        "XDS_CLIENT_BACKOFF_JITTER",
    ]),
    honoured(&["FORCE_START_WITHOUT_INITIAL_CONFIG", "HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED"]),
    honoured(&[
        "SHADOW_MODE",
        "QUOTA_MODE",
        "STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT",
        "RESPONSE_DYNAMIC_METADATA",
        "LIMIT_RESPONSE_HEADERS_ENABLED",
        "LIMIT_LIMIT_HEADER",
        "LIMIT_REMAINING_HEADER",
        "LIMIT_RESET_HEADER",
    ]),
    honoured(&[
        "USE_PROMETHEUS",
        "PROMETHEUS_ADDR",
        "PROMETHEUS_PATH",
        "PROMETHEUS_MAPPER_YAML",
        "PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS",
        "NEAR_LIMIT_RATIO",
        "DISABLE_STATS",
    ]),
    Group {
        names: &["GRPC_UDS"],
        support: Support::Refused {
            message: "the service cannot listen on a Unix socket. Unset the variable, and connect Envoy to GRPC_PORT",
        },
    },
    unsupported(
        &["GRPC_SERVER_TLS_CA_CERT"],
        "As in envoyproxy/ratelimit, it does not make clients present a certificate. To require one, set \
         GRPC_CLIENT_TLS_CACERT to the same file.",
        |env| value(env, "GRPC_CLIENT_TLS_CACERT").is_some(),
    ),
    unsupported(
        &["CONFIG_GRPC_XDS_SERVER_CONNECT_RETRY_INTERVAL"],
        "It does not change the delay before a reconnect. Set XDS_CLIENT_BACKOFF_INITIAL_INTERVAL instead.",
        |env| value(env, "CONFIG_TYPE").is_none_or(|kind| kind.eq_ignore_ascii_case("FILE")),
    ),
    unsupported(
        &["DEBUG_HOST", "DEBUG_PORT"],
        "There is no debug port with /rlconfig, /stats and /debug/pprof. Use /status and /metrics on the admin port.",
        |_| false,
    ),
    unsupported(
        &[
            "USE_STATSD",
            "USE_DOG_STATSD",
            "USE_DOG_STATSD_MOGRIFIERS",
            "STATSD_HOST",
            "STATSD_PORT",
            "STATS_FLUSH_INTERVAL",
        ],
        "No metrics are sent to StatsD or DogStatsD. Set USE_PROMETHEUS=true and scrape them instead.",
        |env| {
            let is_off = switch(env, "USE_STATSD") == Some(false) && switch(env, "USE_DOG_STATSD") != Some(true);
            is_off || switch(env, "DISABLE_STATS") == Some(true)
        },
    ),
    unsupported(
        &["EXTRA_TAGS"],
        "Metrics do not get these tags. Add them as labels in the scrape configuration.",
        |env| switch(env, "DISABLE_STATS") == Some(true),
    ),
    unsupported(
        &[
            "TRACING_ENABLED",
            "TRACING_SERVICE_NAME",
            "TRACING_SERVICE_NAMESPACE",
            "TRACING_SERVICE_INSTANCE_ID",
            "TRACING_EXPORTER_PROTOCOL",
            "TRACING_SAMPLING_RATE",
            "OTEL_EXPORTER_OTLP_ENDPOINT",
        ],
        "No traces are exported.",
        |env| switch(env, "TRACING_ENABLED") == Some(false),
    ),
    unsupported(&["USE_CALENDAR_MONTH_RATE_LIMIT"], "A month has 30 days, counted from the Unix epoch.", |_| false),
    unsupported(
        &["USE_CALENDAR_YEAR_RATE_LIMIT", "YEAR_RATE_LIMIT_START_MONTH"],
        "A year has 365 days, counted from the Unix epoch.",
        |env| switch(env, "USE_CALENDAR_YEAR_RATE_LIMIT") == Some(false),
    ),
    unsupported(&["WEEK_RATE_LIMIT_RESET_DAY"], "A week starts on Thursday.", |env| {
        value(env, "WEEK_RATE_LIMIT_RESET_DAY").is_some_and(|day| day.eq_ignore_ascii_case("thursday"))
    }),
    unsupported(&["LIMIT_PER_UNIT_HEADERS_ENABLED"], "No headers are added for each unit.", |_| false),
    unsupported(&["GRPC_MAX_CONCURRENT_STREAMS"], "It does not limit the calls on a connection.", |_| false),
    unsupported(&["SANITIZE_DESCRIPTOR_METRIC_DOTS"], "Dots in the metrics' labels are not replaced.", |env| {
        switch(env, "DISABLE_STATS") == Some(true)
    }),
    unsupported(
        &[
            "LIMIT_REQUEST_HEADERS_ENABLED",
            "LIMIT_REQUEST_LIMIT_HEADER",
            "LIMIT_REQUEST_REMAINING_HEADER",
            "LIMIT_REQUEST_RESET_HEADER",
        ],
        "No headers are added to the request.",
        |env| switch(env, "LIMIT_REQUEST_HEADERS_ENABLED") == Some(false),
    ),
    store_only(&["BACKEND_TYPE", "CACHE_KEY_PREFIX", "EXPIRATION_JITTER_MAX_SECONDS", "LOCAL_CACHE_SIZE_IN_BYTES"]),
    store_only(&[
        "REDIS_URL",
        "REDIS_TYPE",
        "REDIS_SOCKET_TYPE",
        "REDIS_AUTH",
        "REDIS_SENTINEL_AUTH",
        "REDIS_TIMEOUT",
        "REDIS_POOL_SIZE",
        "REDIS_POOL_ON_EMPTY_BEHAVIOR",
        "REDIS_PIPELINE_WINDOW",
        "REDIS_PIPELINE_LIMIT",
        "REDIS_CLUSTER_PIPELINE_PARALLELISM",
        "REDIS_HEALTH_CHECK_ACTIVE_CONNECTION",
        "REDIS_STARTUP_INITIAL_INTERVAL",
        "REDIS_STARTUP_MAX_INTERVAL",
        "REDIS_STARTUP_MAX_ELAPSED_TIME",
        "REDIS_TLS",
        "REDIS_TLS_CLIENT_CERT",
        "REDIS_TLS_CLIENT_KEY",
        "REDIS_TLS_CACERT",
        "REDIS_TLS_SKIP_HOSTNAME_VERIFICATION",
        "REDIS_AUTH_FILE",
        "REDIS_AWS_IAM_AUTH",
        "REDIS_AWS_IAM_CACHE_NAME",
        "REDIS_AWS_IAM_USER_ID",
        "REDIS_AWS_IAM_SERVERLESS",
        "REDIS_AWS_IAM_REGION",
        "REDIS_GCP_IAM_AUTH",
        "REDIS_HEALTH_CHECK_PING_INTERVAL",
        "REDIS_HEALTH_CHECK_FAILURE_THRESHOLD",
        "REDIS_CLOSE_CONNECTION_ON_READONLY_ERROR",
        "REDIS_IO_TIMEOUT",
        "REDIS_MAX_INFLIGHT",
        "REDIS_TCP_KEEPALIVE",
        "REDIS_TCP_USER_TIMEOUT",
    ]),
    store_only(&[
        "REDIS_PERSECOND",
        "REDIS_PERSECOND_URL",
        "REDIS_PERSECOND_TYPE",
        "REDIS_PERSECOND_SOCKET_TYPE",
        "REDIS_PERSECOND_AUTH",
        "REDIS_PERSECOND_SENTINEL_AUTH",
        "REDIS_PERSECOND_TIMEOUT",
        "REDIS_PERSECOND_POOL_SIZE",
        "REDIS_PERSECOND_POOL_ON_EMPTY_BEHAVIOR",
        "REDIS_PERSECOND_PIPELINE_WINDOW",
        "REDIS_PERSECOND_PIPELINE_LIMIT",
        "REDIS_PERSECOND_CLUSTER_PIPELINE_PARALLELISM",
        "REDIS_PERSECOND_TLS",
        "REDIS_PERSECOND_AUTH_FILE",
        "REDIS_PERSECOND_AWS_IAM_AUTH",
        "REDIS_PERSECOND_AWS_IAM_CACHE_NAME",
        "REDIS_PERSECOND_AWS_IAM_USER_ID",
        "REDIS_PERSECOND_AWS_IAM_SERVERLESS",
        "REDIS_PERSECOND_AWS_IAM_REGION",
        "REDIS_PERSECOND_GCP_IAM_AUTH",
        "REDIS_PERSECOND_IO_TIMEOUT",
        "REDIS_PERSECOND_MAX_INFLIGHT",
        "REDIS_PERSECOND_TCP_KEEPALIVE",
        "REDIS_PERSECOND_TCP_USER_TIMEOUT",
    ]),
    store_only(&[
        "MEMCACHE_HOST_PORT",
        "MEMCACHE_SRV",
        "MEMCACHE_SRV_REFRESH",
        "MEMCACHE_MAX_IDLE_CONNS",
        "MEMCACHE_TLS",
        "MEMCACHE_TLS_CLIENT_CERT",
        "MEMCACHE_TLS_CLIENT_KEY",
        "MEMCACHE_TLS_CACERT",
        "MEMCACHE_TLS_SKIP_HOSTNAME_VERIFICATION",
    ]),
];

/// Returns a variable's value, unless it is empty or one of Kubernetes' service links.
pub(in crate::config) fn value(env: Environment<'_>, name: &str) -> Option<String> {
    // For a Service named `grpc` or `statsd`, Kubernetes sets GRPC_PORT or STATSD_PORT to `tcp://10.0.0.1:8081`.
    let is_link =
        |text: &str| name.ends_with("_PORT") && ["tcp://", "udp://"].iter().any(|scheme| text.starts_with(scheme));
    env(name).filter(|text| !text.is_empty() && !is_link(text))
}

/// Parses a boolean as Go does.
pub(in crate::config) fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

fn switch(env: Environment<'_>, name: &str) -> Option<bool> {
    boolean(&env(name)?)
}

/// Returns the log filter for a `LOG_LEVEL`, which has the level names of logrus.
pub fn log_filter(level: &str) -> Option<&'static str> {
    // Libraries stay at `info`: their debug output is huge, and may contain headers.
    match level.to_ascii_lowercase().as_str() {
        "panic" | "fatal" => Some("off"),
        "error" => Some("error"),
        "warn" | "warning" => Some("warn"),
        "info" => Some("info,chitchat=warn"),
        "debug" => Some("info,chitchat=warn,quotum=debug"),
        "trace" => Some("info,chitchat=warn,quotum=trace"),
        _ => None,
    }
}

/// Returns whether a `LOG_FORMAT` means JSON or text; `None` if it is neither.
pub fn is_json_log(format: &str) -> Option<bool> {
    match format.to_ascii_lowercase().as_str() {
        "json" => Some(true),
        "text" => Some(false),
        _ => None,
    }
}
