//! Health probes of a pod that waits for DNS before it can join.
//!
//! Swarm and Consul list only healthy tasks, so the first pod's name resolves only after it has passed a probe.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use tokio::net::TcpListener;

use crate::Limiter;
use crate::cluster::{Cluster, ClusterConfig, JoinError};

/// A join that takes longer than this is waiting for DNS. Until then, requests stay in the backlog for the real
/// endpoints. It is half of Kubernetes' default timeout of a probe.
pub(crate) const USUAL_JOIN: Duration = Duration::from_millis(500);

/// Attempts to join, each of which waits 30 s for DNS. Docker's first health check comes after 30 s by default, and a
/// cache can hide the new record for another minute.
const ATTEMPTS: u32 = 4;

/// Joins a fleet. With an admin port, it waits longer for DNS, and meanwhile passes `/livez` and fails all else.
///
/// # Errors
/// As [`Cluster::start`].
pub async fn join(limiter: &Limiter, config: ClusterConfig, admin: Option<&TcpListener>) -> Result<Cluster, JoinError> {
    // The join can complete before the pod has registered its callers' limits.
    limiter.with_ledger(|ledger, _| ledger.expect_caller_limits());
    let Some(admin) = admin else { return Cluster::start(limiter, config).await };

    let attempts = async {
        let mut attempt = 1;
        loop {
            match Cluster::start(limiter, config.clone()).await {
                Err(JoinError::Advertise { .. }) if attempt < ATTEMPTS => attempt += 1,
                joined => return joined,
            }
        }
    };
    let probes = async {
        tokio::time::sleep(USUAL_JOIN).await;
        let seeds = &config.seeds;
        tracing::info!(event = "discovery_waiting", "waiting for {seeds}, to determine this pod's gossip address");
        // Without a free file descriptor, probes wait until the pod has joined.
        let _ = serve_probes(admin).await;
        std::future::pending().await
    };

    tokio::select! {
        biased;
        joined = attempts => joined,
        never = probes => never,
    }
}

async fn serve_probes(admin: &TcpListener) -> io::Result<()> {
    let listener = TcpListener::from_std(admin.as_fd().try_clone_to_owned()?.into())?;
    // A connection that stayed open would never reach the real endpoints.
    let respond = |status: StatusCode, text: &'static str| {
        move || std::future::ready((status, [(header::CONNECTION, "close")], text))
    };

    let router = Router::new()
        .route("/livez", get(respond(StatusCode::OK, "alive\n")))
        .fallback(respond(StatusCode::SERVICE_UNAVAILABLE, "starting: waiting for discovery to list any pod\n"));
    axum::serve(listener, router).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Seeds;
    use crate::quota::Timestamp;
    use crate::{Claim, Clock, Quota};

    #[derive(Debug)]
    struct MidMinute;

    impl Clock for MidMinute {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(1_800_000_030_000)
        }
    }

    #[tokio::test]
    async fn new_fleet_serves_callers_whose_limits_are_registered_after_the_join() {
        let limiter = Limiter::builder().clock(MidMinute).build().unwrap();
        // Discovery needs the pod's address before it listens, so it advertises this socket.
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let config = ClusterConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: Some(address),
            ..ClusterConfig::new(Seeds::Name { host: "127.0.0.1".into(), port: address.port() })
        };
        let _cluster = join(&limiter, config, None).await.unwrap();
        while limiter.with_ledger(|ledger, _| !ledger.fleet().roster.has_joined()) {
            tokio::task::yield_now().await;
        }
        let teams = limiter.callers("team", [Quota::tokens(100).per_minute()]).unwrap();
        teams.caller(["search"]).try_acquire(Claim::tokens(100)).unwrap().settle(100);
    }
}
