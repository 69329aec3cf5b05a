//! What a pod reports once its ports are bound: a JSON line for scripts, and log entries for people.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use serde_json::json;
use tokio::net::TcpListener;

use super::VERSION;
use crate::Limiter;
use crate::cluster::Cluster;
use crate::config::Deployment;

/// The most deployments whose limits are logged.
const MAX_LOGGED_DEPLOYMENTS: usize = 20;

/// The ports that a pod has bound.
pub(super) struct Ports<'a> {
    pub(super) proxy: Option<&'a TcpListener>,
    pub(super) has_tls: bool,
    pub(super) admin: &'a TcpListener,
    /// The gRPC and JSON ports of Envoy's rate limit service.
    pub(super) rls: Option<&'a [TcpListener; 2]>,
    pub(super) metrics: Option<&'a TcpListener>,
}

/// Logs the pod's start, its URLs and its limits, and prints its addresses as one JSON line, which scripts wait for.
pub(super) fn announce(
    ports: &Ports<'_>,
    deployments: &[Arc<Deployment>],
    cluster: Option<&Cluster>,
    limiter: &Limiter,
) -> std::io::Result<()> {
    let status = limiter.with_ledger(|ledger, now| ledger.status_without_limits(now));
    tracing::info!(event = "started", node = status.node, version = VERSION, "started as replica {}", status.replica);
    log_urls(ports)?;
    log_limits(deployments);

    let address = |listener: &TcpListener| listener.local_addr().map(|addr| addr.to_string());
    let mut line = json!({
        "proxy": ports.proxy.map(address).transpose()?,
        "admin": address(ports.admin)?,
        "gossip": cluster.map(|cluster| cluster.local_addr().to_string()),
        "replica": status.replica.to_string(),
    });

    if ports.has_tls {
        line["tls"] = true.into();
    }
    if let Some([grpc, http]) = ports.rls {
        line["rls"] = json!({ "grpc": address(grpc)?, "http": address(http)? });
    }
    if let Some(metrics) = ports.metrics {
        line["rls"]["metrics"] = address(metrics)?.into();
    }

    print_line(line.to_string())
}

fn log_urls(ports: &Ports<'_>) -> std::io::Result<()> {
    if let Some(proxy) = ports.proxy {
        let scheme = if ports.has_tls { "https" } else { "http" };
        log_url("the proxy", scheme, proxy.local_addr()?, "/v1");
    }
    if let Some([grpc, _]) = ports.rls {
        log_url("the rate limit service", "grpc", grpc.local_addr()?, "");
    }
    log_url("the admin page", "http", ports.admin.local_addr()?, "/");
    Ok(())
}

/// Logs a URL that works on this machine, and whether other machines can reach the port too.
fn log_url(name: &str, scheme: &str, bound: SocketAddr, path: &str) {
    if bound.ip().is_unspecified() {
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port()));
        tracing::info!(event = "listening", "{name} is at {scheme}://{local}{path}, and on all other interfaces");
    } else {
        tracing::info!(event = "listening", "{name} is at {scheme}://{bound}{path}");
    }
}

fn log_limits(deployments: &[Arc<Deployment>]) {
    for deployment in deployments.iter().take(MAX_LOGGED_DEPLOYMENTS) {
        let mode = if deployment.mode == crate::Mode::Observe { " (dry run)" } else { "" };
        tracing::info!(event = "deployment_limits", "{}: {}{mode}", deployment.model, deployment.describe_limits());
    }

    let others = deployments.len().saturating_sub(MAX_LOGGED_DEPLOYMENTS);
    if others > 0 {
        tracing::info!(event = "deployment_limits", "and {others} more deployments, which `quotum status` lists");
    }
}

/// Prints to standard output from another thread, because a full pipe must not keep the pod from serving.
fn print_line(line: String) -> std::io::Result<()> {
    let (printed, is_printed) = std::sync::mpsc::channel();
    std::thread::Builder::new().name("announce".into()).spawn(move || {
        let mut out = std::io::stdout().lock();
        if let Err(error) = writeln!(out, "{line}").and_then(|()| out.flush()) {
            // Not fatal: a script that waits for the line will hang, but the pod can still serve callers.
            tracing::warn!(event = "not_announced", %error, "failed to print the startup line to standard output: {line}");
        }
        let _ = printed.send(());
    })?;

    // The line should precede all usage records.
    let _ = is_printed.recv_timeout(std::time::Duration::from_secs(1));
    Ok(())
}
