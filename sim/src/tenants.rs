//! The script of a `tenants` run: configurations, requests and upstream outages.
//!
//! Times are milliseconds since the start of the run. No type of quotum's configuration appears here, so the pods get
//! their settings only as the text of files.

use quotum::Unit;

/// The script of one run.
#[derive(Clone, Debug)]
pub(crate) struct Script {
    /// The configurations in the order of their rollout. Pods start with the first.
    pub(crate) versions: Vec<Version>,
    /// Ordered by time. A request's index is its id.
    pub(crate) requests: Vec<Request>,
    pub(crate) outages: Vec<Outage>,
    /// How many source addresses the requests have. With one, all come through a load balancer.
    pub(crate) addresses: usize,
}

/// One version of the files.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    /// When each pod loads it.
    pub(crate) loaded: Vec<u64>,
    /// The configuration that must be in force afterwards.
    pub(crate) setup: Setup,
    /// Invalid text that replaces the callers file. `setup` is then that of the previous version.
    pub(crate) invalid: Option<&'static str>,
}

/// A configuration. Versions differ in amounts, retries and listed keys, so indices are the same in all of them.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) deployments: Vec<Deployment>,
    pub(crate) rules: Vec<Rule>,
    pub(crate) tenants: Vec<Tenant>,
    /// Whether the gateway's key is listed.
    pub(crate) has_gateway: bool,
    pub(crate) default_max_tokens: u64,
    /// Whether `max_bodies` is so small that a few uploads fill it.
    pub(crate) has_little_memory: bool,
}

/// The model that has an alias and may have a fallback.
pub(crate) const MODEL: &str = "chat";
pub(crate) const ALIAS: &str = "chat-latest";
pub(crate) const SECOND_MODEL: &str = "spare";

/// `max_body` with [`Setup::has_little_memory`].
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

/// An entry of `callers` in the callers file.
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
    /// The parts of a sliding window. `None` is a fixed window.
    pub(crate) parts: Option<u64>,
}

impl Limit {
    /// Returns the amount that can be used at once, and the length of the aligned intervals that it applies to.
    pub(crate) fn slice(self) -> (u64, u64) {
        self.parts.map_or((self.amount, self.window), |parts| (self.amount / (parts + 1), self.window / parts))
    }
}

/// A user with a key of its own, or behind the gateway's key.
#[derive(Clone, Debug)]
pub(crate) struct Tenant {
    pub(crate) team: usize,
    pub(crate) class: &'static str,
    pub(crate) is_behind_gateway: bool,
    /// Whether its own key is in the callers file.
    pub(crate) is_listed: bool,
    /// Limits for this key that replace those of the `each: key` rule.
    pub(crate) own: Vec<Limit>,
    /// Whether it sends only ordinary requests, one at a time.
    pub(crate) behaves: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    Bearer,
    ApiKeyHeader,
    Missing,
    Empty,
    /// The key without its last character.
    Truncated,
    /// The hash that the callers file lists.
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
    /// The tenant that it impersonates through the gateway's headers, without having the gateway's key.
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
    /// How long the upstream generates.
    pub(crate) takes: u64,
    /// The error status that every upstream returns for this request only.
    pub(crate) provokes: Option<u16>,
    /// The pause before the last byte of the body.
    pub(crate) upload_pause: u64,
    /// The pause between the response's headers and reading its body.
    pub(crate) read_pause: u64,
    /// When the client hangs up, counted from `at`.
    pub(crate) patience: u64,
}

impl Request {
    /// Returns an upper bound of the prompt's tokens: its bytes, and an allowance for the chat template and for the
    /// JSON around it, which counts on an unknown path.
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
    /// The status of its responses, where a 429 has `retry-after-ms`. `None` refuses and closes connections.
    pub(crate) status: Option<u16>,
}

impl Script {
    /// Returns the outage of a deployment's upstream at a time.
    pub(crate) fn outage(&self, deployment: usize, at: u64) -> Option<&Outage> {
        self.outages.iter().find(|outage| outage.deployment == deployment && (outage.from..outage.until).contains(&at))
    }
}
