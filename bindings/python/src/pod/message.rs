//! What the workers of a pod tell the one that owns its rights.
//!
//! Knows the messages and how they are written: one JSON object a line. Must not know sockets
//! or limits. The invariant it keeps: what is asked of the owner over the socket and what is
//! asked within its process are the same.

use std::collections::BTreeMap;
use std::time::Duration;

use quotum::layer::Tokenizer;
use quotum::layer::parts::Prompts;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::direct::{Call, End};
use crate::quota::Standing;

/// A deployment and its limits, as LiteLLM has them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Declared {
    pub(crate) id: String,
    /// Per minute; `None` is no limit.
    #[serde(default)]
    pub(crate) tpm: Option<u64>,
    #[serde(default)]
    pub(crate) rpm: Option<u64>,
    #[serde(default)]
    pub(crate) itpm: Option<u64>,
    #[serde(default)]
    pub(crate) otpm: Option<u64>,
    /// Per day.
    #[serde(default)]
    pub(crate) tpd: Option<u64>,
    #[serde(default)]
    pub(crate) rpd: Option<u64>,
    /// When a day begins, in seconds after midnight UTC.
    #[serde(default)]
    pub(crate) day_begins: i32,
    /// OpenAI's name of its model; empty where that is not known to be one.
    #[serde(default)]
    pub(crate) model: String,
    /// Its `base_model` and its `model`, as they are written.
    #[serde(default)]
    pub(crate) model_ids: Vec<String>,
    /// Whether a deployment with the same limit has paired buckets. [`declared`] sets it.
    #[serde(default)]
    pub(crate) shares_paired_buckets: bool,
    /// The longest `edge` of the deployments with the same limit. [`declared`] sets it.
    #[serde(default)]
    pub(crate) longest_edge: Duration,
    /// The tokenizer of its prompts. [`declared`] sets it.
    #[serde(default)]
    pub(crate) tokenizer: Tokenizer,
    /// The longest that a request waits here. [`declared`] sets it.
    #[serde(default)]
    pub(crate) burst_wait: Duration,
    /// LiteLLM's `priority_reservation` and `priority_reservation_settings`, under these names.
    #[serde(default)]
    pub(crate) priorities: Value,
    /// `model_info.quotum`.
    #[serde(default)]
    pub(crate) terms: Value,
}

/// Reads a JSON list of deployments.
///
/// # Errors
/// Says which deployment is not written as one.
pub(crate) fn declared(deployments: &str) -> Result<Vec<Declared>, String> {
    let written: Vec<Value> = serde_json::from_str(deployments).map_err(|error| error.to_string())?;
    let read = |written: Value| {
        let id = written["id"].as_str().unwrap_or_default().to_owned();
        serde_json::from_value(written).map_err(|error| format!("deployment {id:?}: {error}"))
    };
    let mut all = written.into_iter().map(read).collect::<Result<Vec<Declared>, _>>()?;
    let mut limits: BTreeMap<String, (bool, Duration)> = BTreeMap::new();
    let mut names = Vec::new();
    for one in &mut all {
        // The owner reports invalid terms when it adds the deployment.
        let terms = one.read_terms().unwrap_or_default();
        (one.tokenizer, one.burst_wait) =
            (terms.metering(Tokenizer::of_model(&one.model)).tokenizer, terms.burst_wait());
        let name = terms.limit_id().unwrap_or(&one.id).to_owned();
        let (is_paired, edge) = limits.entry(name.clone()).or_default();
        (*is_paired, *edge) = (*is_paired || terms.pairs_buckets(), terms.edge().unwrap_or_default().max(*edge));
        names.push(name);
    }
    for (one, name) in all.iter_mut().zip(names) {
        (one.shares_paired_buckets, one.longest_edge) = limits.get(&name).copied().unwrap_or_default();
    }
    Ok(all)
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

/// One request, as far as it decides what is reserved, and who may take it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// Deployments in the order in which they are asked; a later level is asked once an
    /// earlier one has no room.
    pub(crate) levels: Vec<Vec<String>>,
    pub(crate) prompts: Prompts,
    /// The largest output of one choice, if the request names one.
    pub(crate) cap: Option<u64>,
    pub(crate) choices: u64,
    /// The class of who asks, if that is known.
    #[serde(default)]
    pub(crate) class: Option<String>,
    /// What tells it from the others of its class.
    #[serde(default)]
    pub(crate) caller: Option<String>,
    /// Whether it waits for answers to end if no deployment has room.
    #[serde(default)]
    pub(crate) waits: bool,
}

/// Who asks, and the limits of each like it, per minute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Payer {
    /// Of what each has these limits: `key`, `team and model`.
    pub(crate) each: String,
    /// Which one it is.
    pub(crate) values: Vec<String>,
    /// The name that operators are shown.
    pub(crate) shown: String,
    #[serde(default)]
    pub(crate) tpm: Option<u64>,
    #[serde(default)]
    pub(crate) rpm: Option<u64>,
    /// The length of the window in seconds, if it is not a minute.
    #[serde(default)]
    pub(crate) seconds: Option<u64>,
    /// Which tokens `tpm` limits. All payers of one reservation have the same value.
    #[serde(default)]
    pub(crate) counts: Counts,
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

/// What became of a request.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// It used this.
    Used { prompt: u64, cached: u64, completion: u64, total: u64 },
    /// It was answered, and nobody says with how many tokens.
    Unreported,
    /// The same, for a response with this many bytes of text.
    UnreportedText { bytes: u64 },
    /// The upstream would not work on it.
    Rejected,
    /// It failed when the upstream may have worked on it.
    Failed,
    /// It never left.
    Unsent,
    /// Its client hung up, and the upstream may generate the whole output.
    Abandoned,
}

/// What a worker wants.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ask {
    /// These are the deployments it knows; those of before stay.
    Declare(Vec<Declared>),
    Reserve(Request),
    /// Reserve in the limits of who asks, or in none of them.
    Pay {
        request: Request,
        payers: Vec<Payer>,
    },
    /// Which of these deployments have room now.
    Room(Request),
    Settle {
        id: u64,
        outcome: Outcome,
    },
    /// It leaves only now: later than its reservation covers.
    Late {
        id: u64,
    },
    /// What its answer says of the provider's limits. `refusal`: its text, if it was refused for want of room.
    Told {
        id: u64,
        headers: BTreeMap<String, String>,
        refusal: Option<String>,
    },
    Metrics,
    Status,
    Ready,
    /// A request of a `Limiter`.
    Direct(Call),
}

/// What it is told.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    /// Reserved at this deployment, for a request that leaves until then (Unix time in
    /// seconds). Id 0: it has no limit.
    Granted {
        id: u64,
        deployment: String,
        until: f64,
    },
    /// Reserved in the limits of who asks.
    Paid {
        id: u64,
    },
    /// Reserved for a `Limiter`.
    Reserved {
        id: u64,
        waited: Duration,
        /// For the request of a wrapped client: as in `Granted`.
        until: Option<f64>,
    },
    Standings(Vec<Standing>),
    Ready(bool),
    Refused(Refusal),
    Room(Vec<String>),
    Text(String),
    Done,
    /// What was asked cannot be done, and why.
    Wrong(String),
}

impl Reply {
    /// Returns what gives back what this grants, if it grants anything.
    pub(crate) fn undone(&self) -> Option<Ask> {
        match *self {
            Self::Granted { id, .. } | Self::Paid { id } if id != 0 => {
                Some(Ask::Settle { id, outcome: Outcome::Unsent })
            }
            Self::Reserved { id, .. } => Some(Ask::Direct(Call::End { id, end: End::Refund })),
            _ => None,
        }
    }
}

/// Why nobody takes a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) deployment: String,
    pub(crate) message: String,
    pub(crate) reason: String,
    /// Seconds; `None` is never.
    pub(crate) retry_after: Option<f64>,
    pub(crate) limit: String,
    pub(crate) unit: String,
    pub(crate) remaining: u64,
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
            remaining: denied.standing().remaining(),
        }
    }

    /// A limit of who asks refuses. The caller itself is not named.
    pub(crate) fn of_caller(refused: &quotum::CallerDenied) -> Self {
        let named = Self::of(&format!("each {}", refused.template), &refused.denied);
        Self { message: refused.to_string(), ..named }
    }

    /// Nobody knows what is left, for so long.
    pub(crate) fn barred(why: &str, wait: Duration) -> Self {
        Self { message: why.to_owned(), retry_after: Some(wait.as_secs_f64()), ..Self::unowned("") }
    }

    /// The worker that owns this pod's rights cannot be asked: it fails closed.
    pub(crate) fn unowned(why: &str) -> Self {
        Self {
            deployment: String::new(),
            message: format!("this pod cannot reach its limits now ({why}); try again in a second"),
            reason: "unreachable".to_owned(),
            retry_after: Some(1.0),
            limit: String::new(),
            unit: String::new(),
            remaining: 0,
        }
    }
}

/// A message and the number that its answer carries, too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Numbered<T> {
    pub(crate) number: u64,
    pub(crate) body: T,
}

impl<T: Serialize> Numbered<T> {
    /// Returns the message as a line.
    pub(crate) fn line(&self) -> String {
        // Only maps with keys that are no text cannot be written, and there are none.
        let mut line = serde_json::to_string(self).unwrap_or_default();
        line.push('\n');
        line
    }
}
