//! The proxy over simulated TCP, with clients, pods and upstreams on separate hosts.
//!
//! Invariant: each pod runs the unmodified server of `quotum serve`. Only its listener, its connector and the shutdown
//! signal are replaced.

mod callers;
pub(super) mod jobs;
mod judging;
mod net;
mod oracle;
mod record;
mod steps;
pub(super) mod tenants;
pub(super) mod together;

use std::cell::RefCell;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::sync::Arc;

use quotum::cluster::Cluster;
use quotum::config::{self, Config, Flags};
use quotum::ledger::WindowKind;
use quotum::server::lifecycle::Serving;
use quotum::server::{Client, Pod};
use quotum::stub::{self, Behaviour, Limit, Stub};
use quotum::{Builder, Clock, Limiter, Preset};
use tokio::sync::mpsc;

use self::callers::{ClientRequest, Outcomes};
use self::net::{Connector, Port};
use self::oracle::HttpOracle;
use self::record::Record;
use crate::canary::Canary;
use crate::catalogue::EPOCH_MS;
use crate::fault::Fault;
use crate::fleet::DEPLOYMENT;
use crate::fleet::clock::SharedClock;
use crate::rng::Rng;
use crate::scenario::{Http, Plan};

/// The HTTP environment of the pods: clients, upstreams, and the oracle that checks their records.
pub(super) struct HttpWorld {
    plan: Http,
    pub(super) config: Arc<Config>,
    pub(super) has_preset: bool,
    canary: Option<Canary>,
    clock: SharedClock,
    upstreams: Vec<Arc<Stub>>,
    requests: mpsc::UnboundedSender<ClientRequest>,
    outcomes: Outcomes,
    oracle: HttpOracle,
    record: Record,
    rng: Rng,
    /// The numbers of the upstreams that a fault has cut off. The flag is true if only their responses are lost.
    unreachable: Vec<(usize, bool)>,
    /// Whether the measured period has begun. The upstreams' counters are reset once, at its start.
    is_measuring: bool,
}

impl fmt::Debug for HttpWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpWorld").field("plan", &self.plan).finish_non_exhaustive()
    }
}

/// The settings of a pod's proxy.
#[derive(Clone, Debug)]
pub(super) struct ProxySettings {
    config: Arc<Config>,
    connect_delay: std::time::Duration,
    canary: Option<Canary>,
}

impl ProxySettings {
    /// Starts the proxy as `quotum serve` does, without file watching and signal handling.
    pub(super) async fn serve(&self, limiter: &Limiter, cluster: &Arc<Cluster>) -> Result<Serving, String> {
        let (delay, canary) = (self.connect_delay, self.canary);
        let client = |timeouts: config::Timeouts| Client::over(Connector { timeout: timeouts.connect, delay, canary });
        let pod = Pod::new(&self.config, limiter.clone(), Some(Arc::clone(cluster)), &client);
        let pod = pod.map_err(|error| error.to_string())?;
        let port = Port::bind().await.map_err(|error| error.to_string())?;
        Ok(pod.serve(port))
    }
}

impl HttpWorld {
    /// Starts the hosts of the upstreams and the clients. Returns `None` if the plan does not use HTTP.
    pub(super) fn new(plan: &Plan, canary: Option<Canary>, sim: &mut turmoil::Sim<'static>) -> Option<Self> {
        let http = plan.http.clone()?;
        let clock = SharedClock::default();
        let mut upstreams = Vec::new();
        for number in 0..http.upstreams {
            let shared = clock.clone();
            let unix_ms = move || shared.now().unix_ms();
            let stub = Stub::with_clock(Behaviour { bytes_per_token: 1, ..Behaviour::default() }, unix_ms);
            if let Some(provider) = http.provider {
                let lowered = provider.lowered.map(|(from, part)| (EPOCH_MS + (plan.phase + from) / 1_000, part));
                let tokens = plan.quotas[0].amount();
                clock.set(EPOCH_MS + plan.phase / 1_000);
                stub.limit(Limit { provider: provider.rule, tokens, stranger: provider.outside_usage, lowered });
            }
            upstreams.push(Arc::clone(&stub));
            let mut router = stub.router();
            if !http.connect_delay.is_zero() {
                let close =
                    async |response: axum::response::Response| ([(http::header::CONNECTION, "close")], response);
                router = router.layer(axum::middleware::map_response(close));
            }
            sim.host(upstream(number), move || {
                let router = router.clone();
                async move {
                    axum::serve(Port::bind().await?, router).await?;
                    Ok(())
                }
            });
        }
        let (asks, received) = mpsc::unbounded_channel();
        let told = Outcomes::default();
        let started = Rc::new(RefCell::new(Some((received, Rc::clone(&told)))));
        sim.host(CALLERS, move || {
            let started = started.take();
            async move {
                match started {
                    Some((received, told)) => callers::run(received, told).await,
                    None => Ok(()),
                }
            }
        });
        let config = config::parse(&config_text(plan, &http, canary), "plan", &|_| None, &Flags::default());
        let config = config.unwrap_or_else(|error| panic!("the generated configuration is invalid: {error}"));
        let loses = plan.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::UpstreamAway { .. }));
        let judge = HttpOracle::new(plan.quotas[0], plan.edge.as_millis() as u64, loses, http.provider.is_some());
        let (config, rng) = (Arc::new(config), Rng::stream(plan.seed, "http"));
        Some(Self {
            plan: http,
            config,
            has_preset: plan.preset.is_some(),
            canary,
            clock,
            upstreams,
            requests: asks,
            outcomes: told,
            oracle: judge,
            record: Record::default(),
            rng,
            unreachable: Vec::new(),
            is_measuring: false,
        })
    }

    /// Returns the proxy settings for a new process.
    pub(super) fn proxy_settings(&self) -> ProxySettings {
        ProxySettings { config: Arc::clone(&self.config), connect_delay: self.plan.connect_delay, canary: self.canary }
    }

    /// Returns a limiter builder for the configured deployments.
    pub(in crate::fleet) fn builder(&self) -> Builder {
        quotum::server::builder(&self.config.deployments).preset(self.config.preset)
    }

    fn records(&self) -> Vec<Vec<stub::Record>> {
        self.upstreams.iter().map(|stub| stub.records()).collect()
    }
}

/// The host that all clients run on.
const CALLERS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 99, 0, 1));

/// The host of an upstream.
fn upstream(number: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 98, 0, 1 + number as u8))
}

/// The name of the deployment that an upstream serves.
fn deployment(number: usize) -> String {
    if number == 0 { DEPLOYMENT.to_owned() } else { format!("{DEPLOYMENT}-{number}") }
}

/// Returns the text of the configuration file for a plan.
fn config_text(plan: &Plan, http: &Http, canary: Option<Canary>) -> String {
    let ms = |duration: std::time::Duration| format!("{}ms", duration.as_millis());
    let quota = plan.quotas[0];
    let amount = if canary == Some(Canary::ExcessOfAllowed) { quota.amount() * 11 / 10 } else { quota.amount() };
    let window = match quota.kind() {
        WindowKind::Day { .. } => format!("kind: {{ day: {{ time_zone: UTC }} }}, at_once: {}", quota.is_at_once()),
        _ => format!("window: {}", ms(quota.window().duration())),
    };
    let provider = http.provider.map(|provider| format!("provider: {}", provider.name));
    let mut provider = provider.unwrap_or_else(|| "reserve: bound".into());
    let mut preset = String::from("gossip: { lost_pods: keep }\n");
    if let Some(name) = plan.preset.map(Preset::name) {
        let is_bucket = matches!(quota.kind(), WindowKind::Bucket { .. });
        preset = if plan.preset == Some(Preset::default()) { String::new() } else { format!("preset: {name}\n") };
        provider = format!("provider: {}", if is_bucket { "anthropic" } else { "none" });
        match canary {
            Some(Canary::PresetFailsOver) => preset += "gossip: { lost_pods: failover }\n",
            Some(Canary::NoTakeover) => preset += "gossip: { lost_pods: keep }\n",
            Some(Canary::PresetAdmits) => preset += "gossip: { first_window: admit }\n",
            Some(Canary::PresetEstimates) => provider += ", reserve: auto",
            _ => {}
        }
    }
    let deployments: Vec<String> = (0..http.upstreams)
        .map(|number| {
            format!(
                "  - {{ id: {}, model: m, upstream: 'http://{}/v1', order: {}, wait: {}, edge: {}, tokenizer: bytes, {provider},\n      \
                 timeouts: {{ connect: 1s, first_byte: {}, idle: {} }},\n      \
                 limits: [{{ unit: tokens, amount: {amount}, {window} }}] }}\n",
                deployment(number),
                upstream(number),
                1 + number,
                ms(plan.wait),
                ms(plan.edge),
                ms(http.first_byte),
                ms(http.idle),
            )
        })
        .collect();
    format!(
        "{preset}proxy: {{ linger: {}, drain: {} }}\ndeployments:\n{}",
        ms(http.linger),
        ms(http.drain),
        deployments.concat()
    )
}

/// Returns a config without its state directory. A budget requires one, but real files would make a run nondeterministic.
fn without_files(config: &Config) -> Config {
    let mut config = config.clone();
    config.state_dir = None;
    config
}
