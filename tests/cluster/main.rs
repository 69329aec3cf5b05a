//! Tests of discovery and gossip between replicas in one process.

mod loopback;

mod cluster_lifecycle;
mod cluster_loopback;
#[cfg(feature = "kube")]
mod kube;
mod traffic;
