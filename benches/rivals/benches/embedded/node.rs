//! One node of either limiter, on the simulated network.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quotum::cluster::{Cluster, Datagrams, Net};
use quotum::{Callers, Claim, Handle, Limiter, Quota};
use rateguard::Guard;

use crate::network::{SimulatedNet, SimulatedSocket, Virtual, address};
use crate::workload::{NODES, Workload};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contender {
    Rateguard,
    /// Each node may serve a whole second's limit back to back. The default is 5% of that.
    RateguardWithBurst,
    TryAcquire,
    Acquire,
}

impl Contender {
    pub(crate) const ALL: [Self; 4] = [Self::Rateguard, Self::RateguardWithBurst, Self::TryAcquire, Self::Acquire];

    pub(crate) const fn title(self) -> &'static str {
        match self {
            Self::Rateguard => "rateguard",
            Self::RateguardWithBurst => "rateguard, `burst` of 1 s",
            Self::TryAcquire => "quotum, `try_acquire`",
            Self::Acquire => "quotum, `acquire`",
        }
    }
}

pub(crate) struct Node {
    limit: Arc<Limit>,
    may_wait: bool,
    /// A node of quotum gossips until this is dropped.
    _cluster: Option<Cluster>,
}

enum Limit {
    Rateguard(Guard),
    Deployment(Handle),
    Callers(Callers),
}

impl Node {
    pub(crate) async fn start(
        contender: Contender,
        workload: &Workload,
        number: usize,
        net: &SimulatedNet,
        clock: Virtual,
    ) -> Self {
        let may_wait = contender == Contender::Acquire;
        if matches!(contender, Contender::Rateguard | Contender::RateguardWithBurst) {
            let guard = start_rateguard(contender, workload.limit, number, net).await;
            return Self { limit: Arc::new(Limit::Rateguard(guard)), may_wait, _cluster: None };
        }

        let quota = Quota::requests(workload.limit.into()).per(Duration::from_secs(1));
        let builder = Limiter::builder().clock(clock).seed(number as u64 + 1);
        let limiter = builder.deployment("model", [quota]).build().expect("the configuration is valid");
        let limit = match workload.keys {
            1 => Limit::Deployment(limiter.handle("model").expect("it was configured")),
            _ => Limit::Callers(limiter.callers("key", [quota]).expect("the limit is valid")),
        };

        let (cluster, _) = net.join(&limiter, number, NODES).await;
        Self { limit: Arc::new(limit), may_wait, _cluster: Some(cluster) }
    }

    /// Makes one call, and returns whether it is served.
    pub(crate) fn call(&self, key: usize) -> impl Future<Output = bool> + use<> {
        let limit = Arc::clone(&self.limit);
        let may_wait = self.may_wait;
        let name = format!("key-{key}");
        let claim = Claim::tokens(0);

        async move {
            match &*limit {
                Limit::Rateguard(guard) => guard.check(&name).is_allowed(),
                Limit::Deployment(handle) => {
                    let permit = if may_wait { handle.acquire(claim).await } else { handle.try_acquire(claim) };
                    permit.map(|permit| permit.settle(0)).is_ok()
                }
                Limit::Callers(callers) => {
                    let caller = callers.caller([name]);
                    let permit = if may_wait { caller.acquire(claim).await } else { caller.try_acquire(claim) };
                    permit.map(|permit| permit.settle(0)).is_ok()
                }
            }
        }
    }
}

async fn start_rateguard(contender: Contender, limit: u32, number: usize, net: &SimulatedNet) -> Guard {
    let own = address(number);
    let seeds = (0..NODES).map(|node| address(node).to_string());
    let mut builder = Guard::builder().bind(own.to_string()).advertise(own.to_string()).seeds(seeds).limit(limit);
    if contender == Contender::RateguardWithBurst {
        builder = builder.burst(limit);
    }

    let socket = net.bind(own).await.expect("the address is free");
    builder.spawn_on(socket).expect("the configuration is valid")
}

impl rateguard::Transport for SimulatedSocket {
    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<usize> {
        Datagrams::send_to(self, datagram, to).await?;
        Ok(datagram.len())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        Datagrams::recv_from(self, buffer).await
    }
}
