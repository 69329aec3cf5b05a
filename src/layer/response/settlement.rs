//! The result of settling a reservation, as usage records and request metrics report it.

use serde::Serialize;

use crate::Usd;

/// How an attempt ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Outcome {
    /// The upstream reported the final usage.
    Reported,
    /// The response was complete, but had no usable usage report.
    Unreported,
    /// The upstream or the client ended the response early.
    Cut,
    /// The upstream returned an error status, or no response.
    Failed,
    /// A limit rejected the request.
    #[default]
    Refused,
    /// The caller's key has expired.
    Expired,
    /// The caller may not use the model.
    Forbidden,
    /// The caller is blocked, or lacks a required label.
    Blocked,
    /// Nothing was sent, because the upstream is paused or known to be down.
    Unavailable,
}

/// The tokens of an attempt: those that the upstream reported, or else those that were charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenCounts {
    /// The whole prompt, including the tokens of the next two fields.
    pub input: u64,
    /// Prompt tokens read from the provider's cache.
    pub cached_input: u64,
    /// Prompt tokens written to the provider's cache.
    pub cache_write: u64,
    /// The output, including reasoning.
    pub output: u64,
}

/// The cost of an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The amount that the provider is taken to bill, which the deployment's budgets are charged.
    pub total: Usd,
    /// The amount charged to the caller's budgets, if it has any.
    pub caller: Option<Usd>,
}

/// The usage and the charges of one attempt. The default describes a rejected request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settlement {
    /// How the attempt ended.
    pub outcome: Outcome,
    /// Whether it was cut because the request was dropped, usually by its client.
    pub is_abandoned: bool,
    /// The tokens that it used.
    pub tokens: TokenCounts,
    /// The tokens reserved in the deployment's limits.
    pub reserved: u64,
    /// The tokens charged to the deployment's limits.
    pub charged: u64,
    /// The tokens charged to the caller's limits, if it has any.
    pub charged_to_caller: Option<u64>,
    /// `None` if no price is known.
    pub cost: Option<Cost>,
}
