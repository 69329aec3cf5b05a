//! Tests that the manifests, dashboard, alerts and documentation match the program, and that released names still
//! exist.

mod contract;
mod deploy;
mod examples;
mod generated;
mod http_reference;
mod monitoring;
mod reference;
