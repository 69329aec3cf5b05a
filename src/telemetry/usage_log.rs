//! Metrics of `usage.log`. They are 0 on a pod without a state directory.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::UsageLogStatus;

pub(super) fn register(registry: &mut Registry, status: &UsageLogStatus) {
    let bytes: Gauge = Gauge::default();
    bytes.set(status.bytes.try_into().unwrap_or(i64::MAX));
    registry.register("usage_log_bytes", "Size of usage.log in the state directory", bytes);

    let failing: Gauge = Gauge::default();
    failing.set(status.failing.is_some().into());
    registry.register("usage_log_failing", "1 while usage.log or quotum.state cannot be written", failing);

    let damaged: Counter = Counter::default();
    damaged.inc_by(status.damaged_blocks);
    registry.register("usage_log_damaged_blocks", "Damaged blocks of usage.log that were skipped at startup", damaged);
}
