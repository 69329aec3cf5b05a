//! The metrics of envoyproxy/ratelimit (the "reference"), named as in its default Prometheus mapping.
//!
//! There are two sets of rule counters. One is labelled with descriptor keys only. The other includes descriptor
//! values, as the reference does, and is opt-in. A value can be an API key, so only `PROMETHEUS_ADDR` serves the second
//! set.

mod name;
mod text;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use self::name::Name;
pub(crate) use self::text::Format;
use self::text::Text;
use super::message::Descriptor;
use crate::config::model::metrics::{self as settings, RESPONSE_TIME, RULE_COUNTERS};
use crate::config::model::rules::Rules;
use crate::poison::IgnorePoison;

/// Cardinality limits: for label sets derived from the rules alone, and for those that contain text from requests.
const MAX_CONFIGURED: usize = 10_000;
const MAX_FROM_REQUESTS: usize = 2_000;

/// Maximum number of unknown domains that get their own metric.
const MAX_UNKNOWN_DOMAINS: usize = 100;

/// The default buckets of Prometheus' Go client.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The values of [`RULE_COUNTERS`].
type Counts = [u64; RULE_COUNTERS.len()];

/// The result of charging one descriptor.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charged {
    pub(super) hits: u64,
    pub(super) fits: bool,
    pub(super) limit: u32,
    /// The remaining limit: after charging the hits if they fit, and before charging them otherwise.
    pub(super) remaining: u64,
    pub(super) shadow_mode: bool,
}

/// A gRPC method.
#[derive(Clone, Copy, Debug)]
pub(super) enum Method {
    ShouldRateLimit,
    Check,
}

/// The metrics of one pod.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    settings: settings::Metrics,
    by_keys: Mutex<Series>,
    by_values: Mutex<Series>,
    unknown_domains: Mutex<BTreeMap<String, u64>>,
    calls: [Calls; 2],
    errors: AtomicU64,
    shadowed: AtomicU64,
    loads: AtomicU64,
    failed_loads: AtomicU64,
}

/// The counters of all rules, by their labels joined with dots.
#[derive(Debug, Default)]
struct Series {
    counts: BTreeMap<Arc<str>, Counts>,
    configured: usize,
    from_requests: usize,
}

/// A histogram of response times. The buckets are not cumulative, and the last one has no upper bound.
#[derive(Debug, Default)]
struct Calls {
    buckets: [AtomicU64; BUCKETS.len() + 1],
    nanoseconds: AtomicU64,
}

/// A gRPC call in progress. It is counted when dropped, so calls that Envoy cancels after its timeout count too.
pub(super) struct Call<'a> {
    metrics: &'a Metrics,
    method: Method,
    began: Instant,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let took = self.began.elapsed();
        let calls = &self.metrics.calls[self.method as usize];
        let value = self.metrics.in_time_unit(took);

        let bucket = BUCKETS.partition_point(|bound| *bound < value);
        calls.buckets[bucket].fetch_add(1, Relaxed);
        calls.nanoseconds.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }
}

impl Metrics {
    pub(super) fn new(settings: settings::Metrics) -> Self {
        Self { settings, ..Self::default() }
    }

    /// Counts the hits of a descriptor that has a limit.
    pub(super) fn count_hits(&self, rules: &Rules, domain: &str, descriptor: &Descriptor, charged: Charged) {
        if self.settings.is_disabled {
            return;
        }

        let counts = charged.counts(self.settings.near_limit_ratio);
        let name = Name::by_keys(domain, descriptor);
        lock(&self.by_keys).add(&name, counts);

        if self.settings.export.is_some() {
            let name = Name::by_values(rules, domain, descriptor);
            lock(&self.by_values).add(&name, counts);
        }
    }

    /// Counts the descriptors of a request whose domain has no rules.
    pub(super) fn count_unknown_domain(&self, domain: &str, descriptors: usize) {
        let name = name::identifier(domain);
        let mut domains = lock(&self.unknown_domains);

        let has_room = domains.len() < MAX_UNKNOWN_DOMAINS || domains.contains_key(&name);
        let name = if has_room { name } else { name::OVERFLOW.into() };
        *domains.entry(name).or_default() += descriptors as u64;
    }

    /// Starts timing a gRPC call.
    pub(super) fn begin_call(&self, method: Method) -> Call<'_> {
        Call { metrics: self, method, began: Instant::now() }
    }

    /// Counts a request that got an error instead of a decision.
    pub(super) fn count_error(&self) {
        self.errors.fetch_add(1, Relaxed);
    }

    /// Counts a request that passed only because of `SHADOW_MODE`.
    pub(super) fn count_shadowed(&self) {
        self.shadowed.fetch_add(1, Relaxed);
    }

    /// Counts a load of the rules.
    pub(crate) fn count_load(&self, is_valid: bool) {
        let count = if is_valid { &self.loads } else { &self.failed_loads };
        count.fetch_add(1, Relaxed);
    }

    /// Returns all metrics, without the line that ends OpenMetrics text.
    pub(crate) fn render(&self, format: Format, with_values: bool) -> String {
        if self.settings.is_disabled {
            return String::new();
        }

        let mut text = Text::new(format);
        self.render_rules(&mut text, if with_values { &self.by_values } else { &self.by_keys });
        self.render_calls(&mut text);

        let name = "ratelimit_service_should_rate_limit_error";
        text.counter(name, "Requests that got an error instead of a decision");
        // quotum uses no Redis, so this series of the reference is always 0.
        text.sample(name, &[("err_type", "redis_error")], 0);
        text.sample(name, &[("err_type", "service_error")], self.errors.load(Relaxed));

        for (name, help, count) in [
            ("ratelimit_service_config_load_success", "Loads of the rules without an error", &self.loads),
            ("ratelimit_service_config_load_error", "Loads of the rules with an error", &self.failed_loads),
            ("ratelimit_service_global_shadow_mode", "Requests that passed only in global shadow mode", &self.shadowed),
        ] {
            text.counter(name, help);
            text.sample(name, &[], count.load(Relaxed));
        }

        let domains = lock(&self.unknown_domains).clone();
        for (domain, count) in domains {
            let name = format!("ratelimit_service_rate_limit_{domain}_domain_not_found");
            text.counter(&name, "Descriptors of a domain that has no rules");
            text.sample(&name, &[], count);
        }

        render_process(&mut text);
        text.finish()
    }

    fn render_rules(&self, text: &mut Text, series: &Mutex<Series>) {
        // Requests wait for this lock, so the text is written from a copy.
        let series = lock(series).counts.clone();

        for (index, (name, help)) in RULE_COUNTERS.into_iter().enumerate() {
            text.counter(name, help);
            for (joined, counts) in &series {
                let labels: Vec<_> = ["domain", "key1", "key2"].into_iter().zip(joined.split('.')).collect();
                text.sample(name, &labels, counts[index]);
            }
        }
    }

    fn render_calls(&self, text: &mut Text) {
        let methods = ["ShouldRateLimit", "Check"].map(|method| ("grpc_method", method));
        let buckets = self.calls.each_ref().map(|calls| calls.buckets.each_ref().map(|count| count.load(Relaxed)));

        let name = "ratelimit_service_total_requests";
        text.counter(name, "Calls of each gRPC method");
        for (method, buckets) in methods.into_iter().zip(buckets) {
            text.sample(name, &[method], buckets.iter().sum::<u64>());
        }

        let help = format!("Response time of gRPC calls, in units of {} ms", 1.0 / self.settings.time_scale);
        text.family(RESPONSE_TIME, "histogram", &help);
        for ((method, buckets), calls) in methods.into_iter().zip(buckets).zip(&self.calls) {
            let bounds = BUCKETS.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
            let mut count = 0;
            for (bound, within) in bounds.zip(buckets) {
                count += within;
                text.sample(&format!("{RESPONSE_TIME}_bucket"), &[method, ("le", &bound)], count);
            }

            let sum = self.in_time_unit(Duration::from_nanos(calls.nanoseconds.load(Relaxed)));
            text.sample(&format!("{RESPONSE_TIME}_sum"), &[method], sum);
            text.sample(&format!("{RESPONSE_TIME}_count"), &[method], count);
        }
    }

    fn in_time_unit(&self, time: Duration) -> f64 {
        time.as_secs_f64() * 1_000.0 * self.settings.time_scale
    }
}

impl Charged {
    /// Splits the hits into the [`RULE_COUNTERS`] as the reference does, by whether each hit falls below the near-limit
    /// threshold, between it and the limit, or above the limit.
    fn counts(self, near_limit_ratio: f32) -> Counts {
        let Self { hits, fits, remaining, shadow_mode, .. } = self;
        let limit = u64::from(self.limit);
        // The reference multiplies in `f32`, which affects how the threshold is rounded.
        let threshold = (self.limit as f32 * near_limit_ratio) as u64;
        let used = limit.saturating_sub(remaining);

        if fits {
            return [hits, hits, used.saturating_sub(threshold).min(hits), 0, 0];
        }

        // Hits can be rejected although enough quota remains, if an unreachable pod holds it.
        let (near, over) = match hits.checked_sub(remaining) {
            Some(over @ 1..) => (limit.saturating_sub(threshold.max(used)), over),
            _ => (0, hits),
        };
        [hits, 0, near, over, if shadow_mode { over } else { 0 }]
    }
}

impl Series {
    /// Adds to a name's counters. Beyond the cardinality limit, a new name counts under its domain's overflow label.
    fn add(&mut self, name: &Name, more: Counts) {
        let add = |counts: &mut Counts| {
            for (count, more) in counts.iter_mut().zip(more) {
                *count = count.saturating_add(more);
            }
        };

        if let Some(counts) = self.counts.get_mut(name.joined.as_str()) {
            return add(counts);
        }

        let (size, most) = if name.is_from_request {
            (&mut self.from_requests, MAX_FROM_REQUESTS)
        } else {
            (&mut self.configured, MAX_CONFIGURED)
        };
        let joined = if *size < most { name.joined.as_str().into() } else { name.overflow().into() };
        *size = most.min(*size + 1);
        add(self.counts.entry(joined).or_default());
    }
}

/// Writes the process metrics that Prometheus' Go client adds. Memory figures are available only on Linux.
fn render_process(text: &mut Text) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    for (name, help, field) in [
        ("process_resident_memory_bytes", "Resident memory of the process", "VmRSS:"),
        ("process_virtual_memory_bytes", "Virtual memory of the process", "VmSize:"),
    ] {
        let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
        if let Some(kibibytes) = value.and_then(|value| value.trim().parse::<u64>().ok()) {
            text.family(name, "gauge", help);
            text.sample(name, &[], kibibytes * 1_024);
        }
    }

    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let name = "process_cpu_seconds_total";
    text.counter(name, "User and system CPU time of the process");
    text.sample(name, &[], Duration::try_from(cpu).unwrap_or_default().as_secs_f64());
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}
