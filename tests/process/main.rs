//! Black-box tests that run the `quotum` binary.

mod harness;

mod api_keys;
mod batches;
mod budgets;
mod capacity;
mod client_paths;
mod demo;
mod dev;
mod dry_run;
mod environment;
mod fleet;
mod fleet_view;
mod guaranteed_share;
mod health;
mod identity;
mod jwt;
mod kept_connections;
mod lost_pods;
mod networks;
mod operators;
mod pages;
mod preset;
mod ratelimit_metrics;
mod ratelimit_settings;
mod records;
mod rejected_reloads;
mod rule_files;
mod server;
mod sick_pods;
mod slot_monitoring;
mod slot_queue;
mod slot_settings;
mod slots;
mod usage_log;
mod usage_reports;
