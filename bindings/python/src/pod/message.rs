//! The protocol between a pod's workers and the owner (the worker that runs its limiter): one JSON object per line.
//!
//! Invariant: the owner's own requests use the same messages as those that arrive over the socket.
//!
//! Both ends have the same version, which `greeting` checks, so a message needs no fallback for another one.

use std::collections::BTreeMap;
use std::time::Duration;

use quotum::layer::parts::{Prompts, Receipt};
use quotum::layer::{Reserve, Tokenizer};
use quotum::{Claim, Unit, Usd};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::report::Report;
use crate::quota::{Amount, Quota, Standing, USD};

/// The revision of the messages, which distinguishes builds with the same package version. Raise it when a message or
/// one of the library's types in it changes.
pub(super) const FORMAT: u32 = 4;

/// The unit of a limit on requests in flight, as rejections report it.
const PARALLEL_REQUESTS: &str = "parallel_requests";

/// A deployment and its limits, as configured in LiteLLM. The callback's JSON omits the fields that are not set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Declared {
    pub(crate) id: String,
    /// Tokens per minute. In this and the following limits, `None` means unlimited.
    pub(crate) tpm: Option<u64>,
    pub(crate) rpm: Option<u64>,
    pub(crate) itpm: Option<u64>,
    pub(crate) otpm: Option<u64>,
    /// Tokens per day.
    pub(crate) tpd: Option<u64>,
    pub(crate) rpd: Option<u64>,
    /// The fleet-wide limit on requests in flight, from whichever setting applies.
    pub(crate) max_parallel_requests: Option<u32>,
    /// When a day begins, in seconds after midnight UTC.
    #[serde(default)]
    pub(crate) day_begins: i32,
    /// The OpenAI model name, or empty if the model is not known to be OpenAI's.
    #[serde(default)]
    pub(crate) model: String,
    /// The name under which clients ask for it.
    #[serde(default)]
    pub(crate) model_name: String,
    /// The deployment's `base_model` and `model` settings in LiteLLM.
    #[serde(default)]
    pub(crate) model_ids: Vec<String>,
    /// The host that gets its requests, or empty if that is not known.
    #[serde(default)]
    pub(crate) host: String,
    /// Whether any deployment that shares this limit also enforces its per-minute quotas as token buckets, as is done
    /// for Azure. If so, all of them must. `declared::parse` sets it.
    #[serde(default)]
    pub(crate) shares_paired_buckets: bool,
    /// The longest `edge` of the deployments that share this limit. A request reserved within `edge` of a window's end
    /// is also charged to the next window. `declared::parse` sets it.
    #[serde(default)]
    pub(crate) longest_edge: Duration,
    /// The tokenizer of its prompts. `declared::parse` sets it.
    #[serde(default)]
    pub(crate) tokenizer: Tokenizer,
    /// The longest time that a request is queued for this deployment. `declared::parse` sets it.
    #[serde(default)]
    pub(crate) burst_wait: Duration,
    /// LiteLLM's `priority_reservation` and `priority_reservation_settings`, under these names.
    #[serde(default)]
    pub(crate) priorities: Value,
    /// The deployment's quotum settings, from `model_info.quotum` in LiteLLM's config.
    #[serde(default)]
    pub(crate) terms: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Mode {
    Strict,
    Observe,
    Elastic { beta: f64 },
}

impl Mode {
    /// Returns the library's mode.
    pub(crate) fn parse(self) -> Result<quotum::Mode, String> {
        Ok(match self {
            Self::Strict => quotum::Mode::Strict,
            Self::Observe => quotum::Mode::Observe,
            Self::Elastic { beta } => {
                quotum::Mode::Elastic { beta: quotum::Portion::new(beta).map_err(|error| error.to_string())? }
            }
        })
    }
}

/// The parts of a request that determine how much to reserve and at which deployment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// Candidate deployments in priority levels. A level is tried only if all earlier levels are out of capacity.
    pub(crate) levels: Vec<Vec<String>>,
    /// The model in the request's body, or empty if that is unknown.
    pub(crate) model: String,
    pub(crate) prompts: Prompts,
    /// Whether the prompt has not been tokenized yet. If its count matters, the reply is [`Reply::NeedsCount`].
    pub(crate) is_uncounted: bool,
    /// The request's `max_tokens` per choice, if set.
    pub(crate) cap: Option<u64>,
    pub(crate) choices: u64,
    /// The caller's class, if known.
    pub(crate) class: Option<String>,
    /// Identifies the caller within its class.
    pub(crate) caller: Option<String>,
    /// Whether to queue for refunds from in-flight requests if no deployment has capacity.
    pub(crate) waits: bool,
    /// How long the request has been queued before. It keeps its deadline and its place.
    pub(crate) waited: Duration,
    /// How long it has also waited for its caller's refunds, which counts only against `burst_wait`.
    pub(crate) waited_for_caller: Duration,
    /// The `wait` and `burst_wait` of those deployments that set one, but have no limits and so are not declared.
    pub(crate) undeclared_waits: BTreeMap<String, Value>,
    /// The `model` and the `terms`, as in [`Declared`], of the deployments without limits. They size a caller's
    /// reservation.
    pub(crate) undeclared: BTreeMap<String, (String, Value)>,
    /// The id of the request's reservation in its caller's limits, which is released while the request is queued.
    pub(crate) paid: Option<u64>,
    /// The ids of all its reservations in its caller's limits. A dry run refunds them if it would reject the request.
    #[serde(default)]
    pub(crate) payments: Vec<u64>,
    /// Whether a lack of capacity is answered with an empty [`Reply::Room`], which does not count as a rejection.
    pub(crate) is_probe: bool,
}

/// A caller to be charged, and its limits (per minute by default).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Payer {
    /// The kind of caller that the limits apply to, such as `key` or `team and model`.
    pub(crate) each: String,
    /// The values that identify the caller, such as a team id and a model name.
    pub(crate) values: Vec<String>,
    /// The name under which operators see this caller.
    pub(crate) shown: String,
    /// The parts of that name, by which operators look the caller up.
    #[serde(default)]
    pub(crate) names: Vec<Name>,
    pub(crate) tpm: Option<u64>,
    pub(crate) rpm: Option<u64>,
    /// The length of the window in seconds, if it is not a minute.
    pub(crate) seconds: Option<u64>,
    /// Whether `tpm` counts input tokens, output tokens or both. It is the same for all callers of one reservation.
    #[serde(default)]
    pub(crate) counts: Counts,
    /// The usual output that the request's key or team declares.
    pub(crate) output: Option<u64>,
}

/// One part of a caller's name, such as its team or its model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Name {
    /// The word before `=` in `quotum budget team=search`.
    pub(crate) label: String,
    /// LiteLLM's id. For a key, it is the SHA-256 hash.
    pub(crate) id: String,
    pub(crate) alias: Option<String>,
    /// The alias and the id as operators see them.
    pub(crate) shown: String,
}

/// Which of a request's tokens count against a caller's limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Counts {
    #[default]
    Total,
    Input,
    Output,
}

/// The outcome of a request, which determines how its reservation is settled.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// The response reported this usage.
    Used { prompt: u64, cached: u64, completion: u64, total: u64 },
    /// The response reported no usage.
    Unreported,
    /// The response reported only these counts. `text_bytes` is `u64::MAX` if it goes on in the background.
    Incomplete { prompt: Option<u64>, cached: u64, output: Option<u64>, text_bytes: u64 },
    /// The upstream rejected the request without processing it.
    Rejected,
    /// The request failed, and the upstream may have processed it.
    Failed,
    /// The request was never sent.
    Unsent,
    /// The client disconnected, and the upstream may still generate the whole output.
    Abandoned,
}

/// The progress of a stream that its client has stopped, or that has broken off.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct StoppedStream {
    pub(crate) text_bytes: u64,
    /// The prompt tokens that the caller's limit counts, if the upstream has reported them.
    pub(crate) prompt: Option<u64>,
}

/// Usage that has already happened, and the limits to charge it to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Unreserved {
    pub(crate) deployment: Option<String>,
    pub(crate) payers: Vec<Payer>,
    /// Prompt, cached, completion and total tokens.
    pub(crate) tokens: [u64; 4],
}

/// The number of a request whose worker wants no reply.
pub(crate) const NO_REPLY: u64 = u64::MAX;

/// A request from a worker process to the one that runs the pod's limiter.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WorkerRequest {
    /// Replaces this worker's deployments.
    Declare(Vec<Declared>),
    Reserve(Request),
    /// Reserves against all of these per-caller limits, or none.
    Pay {
        request: Request,
        payers: Vec<Payer>,
    },
    /// Queries which of the request's deployments have capacity now.
    Room(Request),
    /// Queries what the fleet has left of each of these limits.
    Remaining(Vec<Target>),
    Settle {
        id: u64,
        end: End,
    },
    /// Settles a caller's reservation for a stream that has ended early.
    SettleStopped {
        id: u64,
        stream: StoppedStream,
    },
    /// Charges usage that had no reservation.
    Charge(Unreserved),
    /// Records an event in the metrics.
    Report(Report),
    /// Reports that a request is being sent too late for the window in which it was reserved, so that the reservation
    /// is moved to the current one.
    Late {
        id: u64,
        /// The request's reservations in its caller's limits.
        paid: Vec<u64>,
    },
    /// Reports a response's rate limit headers. `refusal` is the error text if the provider rate-limited the request.
    Told {
        id: u64,
        headers: BTreeMap<String, String>,
        refusal: Option<String>,
        /// Set only for a client from `Limiter.wrap`, which also obeys the response's delay.
        status: Option<u16>,
    },
    /// Acquires a slot by itself. `wait` overrides how long the request may queue.
    AcquireSlot {
        target: SlotTarget,
        wait: Option<Duration>,
    },
    ReleaseSlot {
        id: u64,
    },
    /// Reports a running request whose slot was granted by an earlier owner.
    ReclaimSlot {
        id: u64,
        target: SlotTarget,
    },
    /// Withdraws the request with the same sequence number, if it is still waiting. That request gets the only reply.
    Cancel,
    Metrics,
    Status,
    Ready,
    /// A request from a Python `Limiter`, as opposed to the LiteLLM callback.
    Direct(Call),
}

/// The reply to a [`WorkerRequest`], from the worker that runs the pod's limiter.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    /// Reserved at this deployment. The request must be sent by `until` (Unix seconds). Id 0 means that the deployment
    /// has no limit.
    Granted {
        id: u64,
        deployment: String,
        until: f64,
        /// The id of the request's slot, if the deployment limits requests in flight.
        slot: Option<u64>,
    },
    Slot {
        id: u64,
    },
    /// Reserved against per-caller limits.
    Paid {
        id: u64,
    },
    /// Reserved for a Python `Limiter`, as opposed to the LiteLLM callback.
    Reserved {
        id: u64,
        waited: Duration,
        /// The deadline (Unix seconds) for sending the request. Set only for a client from `Limiter.wrap`.
        until: Option<f64>,
        /// As in `Granted`. Set only for a client from `Limiter.wrap`.
        slot: Option<u64>,
    },
    Standings(Vec<Standing>),
    /// For each limit that was asked for, the least that is left of its quotas in each unit.
    Remaining(Vec<BTreeMap<String, u64>>),
    /// The request must be sent again with its prompt's count.
    NeedsCount,
    Ready(bool),
    Refused(Refusal),
    Room(Vec<String>),
    Text(String),
    Done,
    /// The request failed with this error message.
    Wrong(String),
}

impl Reply {
    /// Returns the request that refunds this reply's reservation, if it has one.
    pub(crate) fn refund_request(&self) -> Option<WorkerRequest> {
        match *self {
            Self::Granted { id, .. } | Self::Paid { id } | Self::Reserved { id, .. } if id != 0 => {
                Some(WorkerRequest::Settle { id, end: End::Refund })
            }
            _ => None,
        }
    }

    /// Returns the request that releases this reply's slot, if it has one.
    pub(crate) fn release_request(&self) -> Option<WorkerRequest> {
        match *self {
            Self::Granted { slot: Some(id), .. } | Self::Reserved { slot: Some(id), .. } | Self::Slot { id } => {
                Some(WorkerRequest::ReleaseSlot { id })
            }
            _ => None,
        }
    }
}

/// The reason why a request was rejected.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) deployment: String,
    pub(crate) message: String,
    pub(crate) reason: String,
    /// In seconds. `None` if the request can never be admitted.
    pub(crate) retry_after: Option<f64>,
    pub(crate) limit: String,
    pub(crate) unit: String,
    pub(crate) remaining: Amount,
}

impl Refusal {
    pub(crate) fn of(deployment: &str, denied: &quotum::Denied) -> Self {
        Self {
            deployment: deployment.to_owned(),
            message: denied.to_string(),
            reason: denied.reason().to_owned(),
            retry_after: denied.retry_after().map(|after| after.as_secs_f64()),
            limit: denied.by().to_string(),
            unit: denied.by().unit().name().to_owned(),
            remaining: Amount::Count(denied.standing().available()),
        }
    }

    /// A rejection by a per-caller limit. It does not identify the caller.
    pub(crate) fn of_caller(refused: &quotum::CallerDenied) -> Self {
        let named = Self::of(&format!("each {}", refused.template), &refused.denied);
        Self { message: refused.to_string(), ..named }
    }

    /// A rejection by a caller's budget, with amounts in dollars.
    pub(crate) fn of_budget(denied: &quotum::BudgetDenied) -> Self {
        let reason = match denied.reason() {
            quotum::BudgetReason::Spent => "exhausted",
            quotum::BudgetReason::TooLarge => "too_large",
            _ => "unreachable",
        };
        Self {
            deployment: format!("each {}", denied.name()),
            message: denied.to_string(),
            reason: reason.to_owned(),
            retry_after: denied.retry_after().map(|after| after.as_secs_f64()),
            limit: denied.standing().budget.to_string(),
            unit: USD.to_owned(),
            remaining: denied.standing().remaining().into(),
        }
    }

    /// A rejection by a limit on requests in flight. It does not identify a caller.
    pub(crate) fn of_slot(target: &SlotTarget, denied: &quotum::SlotDenied) -> Self {
        let (deployment, subject) = match target {
            SlotTarget::Deployment(id) => (id.clone(), format!("deployment {id:?}")),
            SlotTarget::Caller { each, .. } => (format!("each {each}"), format!("each {each}")),
        };
        let reason = match denied.reason {
            quotum::SlotReason::Full => "exhausted",
            quotum::SlotReason::QueueFull => "queue_full",
            _ => "unreachable",
        };
        Self {
            deployment,
            message: format!("{subject}: {denied}"),
            reason: reason.to_owned(),
            retry_after: Some(denied.retry_after().as_secs_f64()),
            limit: format!("{PARALLEL_REQUESTS}={}", denied.limit),
            unit: PARALLEL_REQUESTS.to_owned(),
            remaining: Amount::Count(0),
        }
    }

    /// A rejection because the remaining quota is unknown. The client should retry after `wait`.
    pub(crate) fn blocked(why: &str, wait: Duration) -> Self {
        Self { message: why.to_owned(), retry_after: Some(wait.as_secs_f64()), ..Self::owner_unreachable("") }
    }

    /// A rejection because the worker that runs the pod's limiter is unreachable. The limiter fails closed.
    pub(crate) fn owner_unreachable(why: &str) -> Self {
        Self {
            deployment: String::new(),
            message: format!("this pod cannot check its limits ({why}). Try again in a second"),
            reason: "unreachable".to_owned(),
            retry_after: Some(1.0),
            limit: String::new(),
            unit: String::new(),
            remaining: Amount::Count(0),
        }
    }
}

/// A message with a sequence number. A reply carries the number of its request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Numbered<T> {
    pub(crate) number: u64,
    pub(crate) body: T,
}

impl<T: Serialize> Numbered<T> {
    /// Returns the message as a line.
    pub(crate) fn line(&self) -> String {
        // Serialization fails only for maps with non-string keys, and messages have none.
        let mut line = serde_json::to_string(self).unwrap_or_default();
        line.push('\n');
        line
    }
}

/// The amounts that a request reserves or uses. Worker processes send it to one another.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Cost {
    /// The amount of each unit, in the order of [`Unit::ALL`].
    amounts: [u64; 4],
    /// Millionths of a dollar, if the request has a price.
    micros: Option<u64>,
    /// Whether the request has a token count.
    pub(crate) has_tokens: bool,
}

impl Cost {
    pub(crate) fn new(claim: Claim, has_tokens: bool, usd: Option<Usd>) -> Self {
        Self { amounts: Unit::ALL.map(|unit| claim.amount(unit)), micros: usd.map(Usd::micros), has_tokens }
    }

    pub(crate) fn claim(self) -> Claim {
        Unit::ALL.into_iter().zip(self.amounts).fold(Claim::tokens(0), |claim, (unit, amount)| claim.with(unit, amount))
    }

    pub(crate) fn usd(self) -> Option<Usd> {
        self.micros.map(Usd::from_micros)
    }
}

/// The limits of a `Limiter`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) deployments: BTreeMap<String, Deployment>,
    /// The per-caller limits, one for each kind of caller and set of windows. Their windows must be registered before
    /// the pod joins the fleet.
    pub(crate) templates: Vec<Template>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Deployment {
    pub(crate) quotas: Vec<Quota>,
    pub(crate) max_parallel_requests: Option<u32>,
    pub(crate) mode: Mode,
    pub(crate) wait: Duration,
    pub(crate) edge: Duration,
    /// The weight of each class of callers that shares this deployment's limit.
    pub(crate) classes: BTreeMap<String, u32>,
    /// The guaranteed shares of classes, in percent.
    pub(crate) guarantees: BTreeMap<String, f64>,
    /// Whether the pod takes over. Long windows are then released at once by default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) takes_over: bool,
    /// Left out if it is not set, because this type's JSON is part of a pod's identity, which must not change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) provider: Option<String>,
}

/// A per-caller limit: the `quotas` that apply separately to each caller of the kind `each`, such as "user".
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Template {
    pub(crate) each: String,
    pub(crate) quotas: Vec<Quota>,
    pub(crate) max_parallel_requests: Option<u32>,
    pub(crate) at_most: Option<usize>,
}

/// The limit to reserve from, in a form that can be sent to the worker that runs the limiter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Target {
    /// A deployment id, and the priority class if there is one.
    Deployment(String, Option<String>),
    Caller(Template, Vec<String>),
}

/// The outcome that closes a reservation.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "it is passed once and never stored")]
pub(crate) enum End {
    Settle(Cost),
    /// Settle with the usage that a client from `Limiter.wrap` read from its response.
    Read(Receipt),
    /// Settle by the outcome that LiteLLM reported.
    Outcome(Outcome),
    Refund,
    /// The full reservation stays charged.
    Keep,
}

/// A message from a Python `Limiter` to the worker that runs the pod's limiter.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "it is passed once and never stored")]
pub(crate) enum Call {
    /// Adds these limits. A deployment that was already declared gets the new values.
    Declare(Limits),
    Reserve {
        target: Target,
        cost: Cost,
        waits: bool,
    },
    /// Estimates and reserves the tokens for an HTTP request of a client from `Limiter.wrap`.
    Meter(Estimate),
    Standings(Target),
}

/// A request's token counts and target deployment, as determined by the worker that will send it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Estimate {
    pub(crate) deployment: String,
    pub(crate) reserve: Reserve,
    pub(crate) tokenizer: Tokenizer,
    pub(crate) request: Request,
    pub(crate) provider: Option<String>,
    /// The request's model, on which a provider's weights may depend.
    pub(crate) model: String,
    /// The host that gets the request.
    pub(crate) host: String,
}

/// A limit on requests in flight, in a form that can be sent to the owner.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SlotTarget {
    Deployment(String),
    Caller { each: String, limit: u32, values: Vec<String> },
}

/// The worker number of the process that runs the limiter, used for its own requests.
pub(super) const OWNER_WORKER: u64 = 0;

/// Retry delay when a worker could neither start the pod's limiter nor connect to a worker that runs it.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(25);
