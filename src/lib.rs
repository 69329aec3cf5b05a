//! A token rate limiter that enforces one limit across a fleet of LLM proxy pods, without a central store.
//!
//! LLM proxies usually run as several pods behind a load balancer, while each model deployment has a single limit, such
//! as 100,000 tokens per minute. `quotum` runs inside every pod and admits requests locally. The pods gossip their
//! usage and transfer unused quota to each other. `docs/guarantees.md` states what holds during network partitions,
//! crashes and rolling updates.
//!
//! # Share a limit
//!
//! All running copies of this program together serve 100,000 tokens a minute. `URL` is quotum's git repository.
//!
//! ```toml
//! [dependencies]
//! quotum = { git = "URL", default-features = false, features = ["pod", "tokenizer"] }
//! axum = "0.8"
//! tokio = { version = "1", features = ["full"] }
//! ```
//!
#![cfg_attr(feature = "pod", doc = "```no_run")]
#![cfg_attr(not(feature = "pod"), doc = "```ignore")]
//! use axum::{Router, routing::post};
//! use quotum::{Builder, Pod, Quota, layer::OpenAiChat};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let quotas = [Quota::tokens(100_000).per_minute()];
//!     let limiter = Builder::from_env()?.deployment("gpt-4o", quotas).build()?;
//!     let pod = Pod::from_env(&limiter).await?; // Joins the pods in QUOTUM_SEEDS.
//!     let limit = pod.layer(OpenAiChat, limiter.handle("gpt-4o")?);
//!
//!     // Your handler calls the provider. The layer charges the usage that its response reports.
//!     let response = r#"{"usage": {"prompt_tokens": 10, "completion_tokens": 90, "total_tokens": 100}}"#;
//!     let chat = post(([("content-type", "application/json")], response));
//!     let app = Router::new().route("/v1/chat/completions", chat.layer(limit));
//!
//!     let address = std::env::var("LISTEN").unwrap_or("127.0.0.1:8080".into());
//!     let listener = tokio::net::TcpListener::bind(address).await?;
//!     axum::serve(listener, app).with_graceful_shutdown(pod.drain_on_signal()?).await?;
//!     pod.leave().await; // Hands unused quota to the other pods.
//!     Ok(())
//! }
//! ```
//!
//! This starts three pods on one machine. Each shows the limit and its peers at `QUOTUM_ADMIN_LISTEN`.
//!
//! ```console
//! export QUOTUM_SEEDS=127.0.0.1:7951,127.0.0.1:7952,127.0.0.1:7953
//! for n in 1 2 3; do
//!   QUOTUM_NODE=pod-$n QUOTUM_GOSSIP_LISTEN=127.0.0.1:795$n \
//!     QUOTUM_ADMIN_LISTEN=127.0.0.1:909$n LISTEN=127.0.0.1:808$n cargo run &
//! done
//! ```
//!
//! # Where to start
//!
//! | to | use |
//! |---|---|
//! | Define limits | [`Builder`], with a [`Quota`] for each limit. It builds the [`Limiter`]. |
//! | Share them between pods | `Pod`, with the feature `pod` |
//! | Limit an HTTP service | `Pod::layer`, with `Deployment`, `Provider` and `Route` from the module `layer` |
//! | Limit any other call | [`Handle::acquire`], which takes a [`Claim`] and returns a [`Permit`] |
//! | Limit each user, API key or team | [`Limiter::callers`] |
//! | Limit dollars | [`Limiter::budgets`], with a [`Budget`] |
//! | Limit requests in flight | [`Limiter::slots`] |
//!
//! `docs/embedding.md` has a complete proxy. Most programs need nothing from the module `cluster`.
//!
//! # Without the layer
//!
//! In this example, the model allows 100,000 tokens a minute and eight requests at once, each of which holds a *slot*.
//! Each user gets 20,000 tokens a minute and $200 a month. A budget needs a directory in which its usage outlives the pod.
//!
#![cfg_attr(feature = "pod", doc = "```")]
#![cfg_attr(not(feature = "pod"), doc = "```ignore")]
//! use quotum::{Budget, Builder, Claim, Pod, Quota, Usd, Zone};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let quotas = [Quota::tokens(100_000).per_minute()];
//! #   let folder = std::env::temp_dir().join(format!("quotum-example-{}", std::process::id()));
//! #   std::fs::create_dir(&folder).and_then(|()| std::env::set_current_dir(&folder))?;
//!     let builder = Builder::from_env()?.state_dir("state").deployment("gpt-4o", quotas);
//!     let limiter = builder.max_parallel_requests("gpt-4o", 8).build()?;
//!     let users = limiter.callers("user", [Quota::tokens(20_000).per_minute()])?;
//!     let budgets = limiter.budgets("user", [Budget::usd(200).per_month(Zone::UTC)])?;
//!     let handle = limiter.handle("gpt-4o")?; // Look it up once and keep it.
//!     let pod = Pod::from_env(&limiter).await?;
//!     pod.ready().await;
//!
//!     // The caller's limits come first, and the slot comes before the deployment's quota.
//!     let mut of_user = users.caller(["alice"]).acquire(Claim::tokens(1_200)).await?;
//!     let mut dollars = budgets.caller(["alice"]).acquire(Usd::from_micros(80_000)).await?;
//!     let slot = limiter.slots("gpt-4o")?.acquire().await?;
//!     let mut permit = handle.acquire(Claim::tokens(1_200)).await?;
//!     of_user.start();
//!     dollars.start();
//!     permit.start();
//!     // Send the request and read its response here.
//!     of_user.settle(870);
//!     dollars.settle(Usd::from_micros(30_000));
//!     permit.settle(870);
//!     drop(slot); // Before your caller gets the last byte.
//!
//!     pod.leave().await; // Hands unused quota to the other pods.
//! #   std::fs::remove_dir_all(folder)?;
//!     Ok(())
//! }
//! ```
//!
//! # Features
//!
//! - No features: the limiter for a single process. It needs no async runtime.
//! - `cluster`: peer discovery and quota sharing over UDP.
//! - `tower`: middleware for axum, hyper and other HTTP services.
//! - `pod`: both of those, and `Pod`, which adds settings from the environment, probes, metrics and shutdown.
//! - `tokenizer`: exact prompt counts for OpenAI's models. `kube`: discovery through the Kubernetes API.
//! - `server` (default): the OpenAI-compatible proxy and the `quotum` command. The library modules that it adds are for
//!   the command and the simulator, and are not part of the public API.
//!
//! # Stability
//!
//! This reference shows the whole public API. Items that are marked `#[doc(hidden)]` exist for quotum's own command,
//! Python package and tests, and may change in any release.
//!
//! The settings [`Policy`], `Metering` and `ClusterConfig` may gain fields. Build them from an existing value, as
//! in `Policy { edge, ..Policy::default() }`.
//!
//! # Design
//!
//! A shared store adds a round trip to every request. When the store is slow or down, the pods must either reject
//! everything or each enforce the full limit on their own. Gossiping counters avoids the store, but stale counts admit
//! too much. During a partition, each side can use the whole limit.
//!
//! `quotum` instead splits each window's limit among the replicas (the running processes), as in escrow (O'Neil 1986)
//! and bounded counters (Balegas et al. 2015). The quota that a replica owns is called its *rights*. A replica spends
//! only its own rights, so lost or late messages cannot push the fleet over the limit. The fast path is one
//! compare-and-swap. A replica that has too little for a request asks a peer for more, and queues the request for a few
//! milliseconds. The replicas also take over the rights of one that has gone silent. If that one is only cut off, its
//! rights can be spent twice, which [`Preset::NeverExceed`] prevents.
//!
//! `ARCHITECTURE.md` gives an overview of the code. `docs/guarantees.md` lists each guarantee and the simulation that
//! tests it.
//!
//! # Non-goals
//!
//! - Billing, or a record of usage after its window has ended.
//! - Exactly-once accounting across a crash. A crashed pod's last second of usage may be forgotten.
//! - Enforcing limits against an attacker who has the gossip key.

#[cfg(feature = "cluster")]
pub mod cluster;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod config;
#[cfg(feature = "server")]
mod envoy;
#[cfg(feature = "tower")]
pub mod layer;
#[doc(hidden)]
pub mod ledger;
mod limiter;
#[cfg(any(feature = "cluster", feature = "tower"))]
mod log_throttle;
mod membership;
mod message;
mod platform;
#[cfg(feature = "pod")]
#[doc(hidden)]
pub mod pod;
mod poison;
mod protocols;
mod quota;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod record_reader;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod server;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod stub;
#[cfg(feature = "telemetry")]
#[doc(hidden)]
pub mod telemetry;
mod wallet;

#[cfg(feature = "pod")]
#[doc(inline)]
pub use pod::{
    embedded::{Pod, PodError},
    settings::EnvError,
};

#[doc(inline)]
pub use ledger::{Blocked, BlockedKind, LimitStatus, PeerStatus, ReplicaId, Status};
#[doc(inline)]
pub use ledger::{
    Claim, Denied, Margin, Mode, Obstacle, Portion, PortionError, Quota, QuotaAmount, QuotaError, Standing, Timestamp,
    Unit, WindowKind, WindowLength, Zone, ZoneError,
};
#[doc(inline)]
pub use ledger::{FirstWindow, ForgetError, LostPods, OnSilence};
pub use limiter::{
    Acquire, BuildError, Builder, Caller, CallerDenied, CallerPermit, Callers, CallersError, Clock, DEFAULT_CALLERS,
    Handle, Limiter, MAX_PAUSE, Permit, Policy, Preset, UnknownDeployment,
};
pub use limiter::{
    AcquireSlot, CallerSlots, MAX_PARALLEL_REQUESTS, Slot, SlotDenied, SlotReason, SlotStatus, Slots, SlotsError,
};
pub use limiter::{
    Budget, BudgetAccount, BudgetAmount, BudgetDenied, BudgetError, BudgetPermit, BudgetReason, BudgetStanding, Budgets,
};
pub use quota::Usd;

// The types of hidden methods and fields.
#[doc(hidden)]
pub use ledger::{
    ClassPart, ClassStatus, Counters, Ignored, JoinedBefore, Mismatch, Overshoot, ProviderLimit, Switch, UsageEstimate,
    UsageSnapshot,
};
#[doc(hidden)]
pub use limiter::UsageLogStatus;

// For the targets in fuzz/.
#[doc(hidden)]
pub use limiter::journal::fuzz::{usage_log as fuzz_usage_log, usage_message as fuzz_usage_message};
#[doc(hidden)]
pub use message::debt::fuzz as fuzz_debt_message;
#[doc(hidden)]
pub use message::history::fuzz as fuzz_history_message;
#[doc(hidden)]
pub use message::savings::fuzz as fuzz_savings_message;
#[doc(hidden)]
pub use message::silence::fuzz as fuzz_silence_message;
#[doc(hidden)]
pub use protocols::slots::slots_message as fuzz_slots_message;

/// Runs the examples in these pages as doctests.
#[cfg(all(doctest, feature = "server"))]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/embedding.md")]
struct Pages;

/// Returns the size of a slow test: small in `cargo test`, and full in the gates that set `QUOTUM_CI`.
#[cfg(test)]
fn test_size<T>(small: T, full: T) -> T {
    if std::env::var_os("QUOTUM_CI").is_some() { full } else { small }
}
