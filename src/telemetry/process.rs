//! Metrics of the pod's process.
//!
//! They have the registry's prefix like all others, because a host application exports the plain `process_*` names.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::scraped::{gauges, labels};
use crate::Status;

pub(super) fn register(registry: &mut Registry, status: &Status) {
    let build = gauges(registry, "build_info", "Always 1, with quotum's version as a label");
    build.get_or_create(&labels(&[("version", env!("CARGO_PKG_VERSION"))])).set(1);

    let started = Gauge::<f64, AtomicU64>::default();
    started.set(status.replica.started().unix_ms() as f64 / 1_000.0);
    registry.register("process_start_time_seconds", "Unix time at which quotum started in this process", started);

    let memory = Gauge::<f64, AtomicU64>::default();
    memory.set(resident_bytes().unwrap_or(f64::NAN));
    let help = "Resident memory of the process, including any host application. It is NaN except on Linux";
    registry.register("process_resident_memory_bytes", help, memory);

    let ready: Gauge = Gauge::default();
    ready.set(i64::from(status.ready));
    registry.register("ready", "1 while this pod's place in the fleet allows it to take traffic", ready);
}

fn resident_bytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"))?;
    Some(kibibytes.trim().parse::<f64>().ok()? * 1_024.0)
}
