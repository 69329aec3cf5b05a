//! The script of a `tenants` run: configurations, requests and upstream outages.
//!
//! Times are milliseconds since the start of the run. No type of quotum's configuration appears here, so the pods get
//! their settings only as the text of files.

use quotum::Unit;

use crate::overruns::Overruns;

/// The script of one run.
#[derive(Clone, Debug)]
pub(crate) struct Script {
    /// The configurations in the order of their rollout. Pods start with the first.
    pub(crate) versions: Vec<Version>,
    /// All requests, ordered by time. A request's index is its id.
    pub(crate) requests: Vec<Request>,
    pub(crate) outages: Vec<Outage>,
    /// How many source addresses the requests have. With one, all come through a load balancer.
    pub(crate) addresses: usize,
}

/// One version of the configuration file and the callers file (API keys and their limits).
#[derive(Clone, Debug)]
pub(crate) struct Version {
    /// The time at which each pod loads this version, by pod index.
    pub(crate) loaded: Vec<u64>,
    /// The configuration that must be in force once a pod has loaded this version.
    pub(crate) setup: Setup,
    /// If set, this malformed text replaces the callers file. Pods must reject it, so `setup` is that of the previous
    /// version.
    pub(crate) invalid: Option<&'static str>,
}

/// The pods' configuration. Reloads change only amounts, retries and which API keys are valid, so indices are the same
/// in every version.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) deployments: Vec<Deployment>,
    /// Whether the files have the defaults in place of `overruns` and `reserve: auto`. Every deployment then
    /// has a provider with buckets.
    pub(crate) has_preset: bool,
    pub(crate) overruns: Overruns,
    pub(crate) rules: Vec<Rule>,
    pub(crate) tenants: Vec<Tenant>,
    /// Whether the callers file lists the API key of a trusted gateway, which sends requests on behalf of several
    /// tenants.
    pub(crate) has_gateway: bool,
    pub(crate) default_max_tokens: u64,
    /// Whether the proxy's memory for request bodies (`max_bodies`) is so small that a few uploads fill it.
    pub(crate) has_little_memory: bool,
}

/// The model that has an alias and may have a fallback.
pub(crate) const MODEL: &str = "chat";
pub(crate) const ALIAS: &str = "chat-latest";
pub(crate) const SECOND_MODEL: &str = "spare";

/// The maximum size of a request body in bytes, if [`Setup::has_little_memory`] is set.
pub(crate) const SMALL_MAX_BODY: u64 = 16 << 10;

/// A deployment. Each has an upstream of its own.
#[derive(Clone, Debug)]
pub(crate) struct Deployment {
    pub(crate) model: &'static str,
    pub(crate) order: u64,
    pub(crate) provider: &'static str,
    pub(crate) reserve: &'static str,
    /// A limit low enough for the traffic to reach. With `None` the limit is far above all traffic.
    pub(crate) tight: Option<Limit>,
    pub(crate) classes: Option<&'static str>,
    pub(crate) wait: u64,
    pub(crate) retries: u64,
    pub(crate) falls_back: bool,
    pub(crate) allowed_failures: Option<u64>,
    pub(crate) cooldown: Option<u64>,
}

/// A per-caller limit in the callers file. It applies separately to each value of the labels in `each`, such as "team".
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) each: &'static [&'static str],
    pub(crate) limits: Vec<Limit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    pub(crate) unit: Unit,
    pub(crate) amount: u64,
    pub(crate) window: u64,
    /// The number of parts into which a sliding window is divided. `None` means a fixed window.
    pub(crate) parts: Option<u64>,
}

impl Limit {
    /// Returns the same rate in a longer window.
    pub(crate) fn stretched(self, factor: u64) -> Self {
        Self { amount: self.amount * factor, window: self.window * factor, ..self }
    }

    /// Returns the limit as it is enforced, as (amount, interval in ms): the whole of a fixed window, or one part of a
    /// sliding window.
    pub(crate) fn slice(self) -> (u64, u64) {
        self.parts.map_or((self.amount, self.window), |parts| (self.amount / (parts + 1), self.window / parts))
    }
}

/// A user that sends requests with its own API key, or through a trusted gateway with the gateway's key.
#[derive(Clone, Debug)]
pub(crate) struct Tenant {
    pub(crate) team: usize,
    pub(crate) class: &'static str,
    pub(crate) is_behind_gateway: bool,
    /// Whether the tenant's own API key is in the callers file, and therefore valid.
    pub(crate) is_listed: bool,
    /// Limits for this tenant's API key that override the general per-key limit (`each: key`).
    pub(crate) own: Vec<Limit>,
    /// Whether the tenant is well-behaved: it sends only ordinary requests, one at a time.
    pub(crate) behaves: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    Bearer,
    ApiKeyHeader,
    Missing,
    Empty,
    /// An invalid credential: the API key without its last character.
    Truncated,
    /// An invalid credential: the key's hash, as the callers file lists it, instead of the key.
    Hash,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    Chat,
    Messages,
    /// A path that the upstream does not have.
    Mistyped,
}

/// A request, and what the upstream does with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) at: u64,
    pub(crate) pod: usize,
    pub(crate) tenant: usize,
    pub(crate) credential: Credential,
    /// Another tenant that the sender tries to impersonate, by setting a trusted gateway's identity headers without
    /// having the gateway's key.
    pub(crate) poses_as: Option<usize>,
    pub(crate) api: Api,
    pub(crate) model: &'static str,
    pub(crate) prompt_bytes: u64,
    pub(crate) prompt_tokens: u64,
    pub(crate) max_tokens: Option<u64>,
    pub(crate) choices: u64,
    /// The output tokens of each choice.
    pub(crate) output: u64,
    pub(crate) streams: bool,
    /// Whether most of the output is reasoning, which a stream does not show.
    pub(crate) reasons: bool,
    /// How long the upstream takes to generate the response, in ms.
    pub(crate) takes: u64,
    /// The error status that every upstream returns for this request only.
    pub(crate) provokes: Option<u16>,
    /// How long the client pauses before it sends the last byte of the request body, in ms.
    pub(crate) upload_pause: u64,
    /// How long the client pauses between receiving the response's headers and reading its body, in ms.
    pub(crate) read_pause: u64,
    /// How long after sending the request the client disconnects, in ms.
    pub(crate) patience: u64,
}

impl Request {
    /// Returns an upper bound on the prompt tokens that a pod can charge: one per byte, plus an allowance for the chat
    /// template. On a mistyped path the pod counts the surrounding JSON too, so the allowance is larger.
    pub(crate) fn prompt_bound(&self) -> u64 {
        self.prompt_bytes + if self.api == Api::Mistyped { 160 } else { 32 }
    }

    /// Returns the requested model, with the alias resolved.
    pub(crate) fn resolved_model(&self) -> &'static str {
        if self.model == ALIAS { MODEL } else { self.model }
    }
}

/// A period in which one upstream fails all requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    pub(crate) deployment: usize,
    pub(crate) from: u64,
    pub(crate) until: u64,
    /// The HTTP status that the upstream returns during the outage; a 429 carries `retry-after-ms`. With `None`, it
    /// refuses and closes connections.
    pub(crate) status: Option<u16>,
}

impl Script {
    /// Returns the outage of a deployment's upstream at a time.
    pub(crate) fn outage(&self, deployment: usize, at: u64) -> Option<&Outage> {
        self.outages.iter().find(|outage| outage.deployment == deployment && (outage.from..outage.until).contains(&at))
    }
}
