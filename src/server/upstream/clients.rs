//! The HTTP clients of all deployments.
//!
//! Deployments share a client, and so its connections, only if their timeouts and TLS settings are equal.

use std::sync::Arc;

use super::client::{Client, Connector, Resolver};
use super::tls::Trust;
use crate::config::{self, Deployment, Timeouts, UpstreamTls};
use crate::telemetry::Telemetry;

/// Returns a function that makes the client of a deployment for real networks.
///
/// # Errors
/// As [`Trust::new`].
pub(in crate::server) fn factory(
    config: &config::Proxy,
    telemetry: &Telemetry,
) -> Result<impl Fn(&Deployment) -> Client + use<>, rustls::Error> {
    let trust = Trust::new(config)?;
    let proxies = config.network.proxies();
    let resolver = Resolver::new(Arc::clone(&telemetry.failing_lookups));

    Ok(move |deployment: &Deployment| {
        let tls = deployment.tls.as_deref();
        let connector = Connector::new(deployment.timeouts, tls, &trust, proxies.clone(), resolver.clone());
        Client::new(connector, deployment.timeouts)
    })
}

/// Cache of HTTP clients. It survives reloads, so that unrelated configuration changes do not close connections.
#[derive(Debug, Default)]
pub(in crate::server) struct Clients(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    timeouts: Timeouts,
    tls: Option<Arc<UpstreamTls>>,
    client: Client,
}

impl Entry {
    fn serves(&self, deployment: &Deployment) -> bool {
        self.timeouts == deployment.timeouts && self.tls == deployment.tls
    }
}

impl Clients {
    /// Returns the client of a deployment, and makes one if none has its settings.
    pub(in crate::server) fn get(&mut self, deployment: &Deployment, make: &dyn Fn(&Deployment) -> Client) -> Client {
        if let Some(entry) = self.0.iter().find(|entry| entry.serves(deployment)) {
            return entry.client.clone();
        }

        let client = make(deployment);
        self.0.push(Entry { timeouts: deployment.timeouts, tls: deployment.tls.clone(), client: client.clone() });
        client
    }

    /// Drops the clients that none of these deployments uses.
    pub(in crate::server) fn retain(&mut self, deployments: &[Arc<Deployment>]) {
        self.0.retain(|entry| deployments.iter().any(|deployment| entry.serves(deployment)));
    }
}

/// Logs whether each upstream is reached directly or through a forward proxy. Hosts that are already in `known` are
/// skipped.
pub(in crate::server) fn log_egress(
    config: &config::Proxy,
    known: &[Arc<Deployment>],
    deployments: &[Arc<Deployment>],
) {
    let describe = |all: &[Arc<Deployment>]| config.network.describe(all.iter().map(|deployment| &deployment.upstream));
    let before = describe(known);
    let after = describe(deployments);

    for line in after.difference(&before) {
        tracing::info!(event = "forward_proxy", "{line}");
    }
}
