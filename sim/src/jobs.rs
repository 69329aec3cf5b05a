//! The script of the scenario `jobs`, in which requests are queued while providers pause, files change and clients
//! leave. Times are in ms since the script began.

use std::ops::Range;

use quotum::Unit;

use crate::overruns::Overruns;
use crate::tenants::Limit;

/// The percentage of each limit that [`Classes::Guaranteed`] keeps for chats.
pub(crate) const GUARANTEED: u64 = 20;

/// The most tokens that a pod adds to a prompt's bytes for the chat template.
pub(crate) const FRAMING: u64 = 32;

/// How many slices of [`Deployment::limit`] a provider's bucket holds. That makes the longest window a minute.
pub(crate) const BUCKET_SLICES: u64 = 3;

#[derive(Clone, Debug)]
pub(crate) struct Script {
    pub(crate) bottleneck: Bottleneck,
    /// With a provider, the deployments' limits are buckets, and the files have the defaults in place of
    /// `overruns` and `reserve`.
    pub(crate) provider: Option<&'static str>,
    pub(crate) overruns: Overruns,
    pub(crate) deployments: Vec<Deployment>,
    pub(crate) reserve: &'static str,
    pub(crate) classes: Classes,
    pub(crate) wait: u64,
    /// How long the deployments need for the bounds of all requests, including the providers' pauses. With
    /// [`Bottleneck::Bounds`], how long the requests that can precede another one need in sequence.
    pub(crate) work: u64,
    pub(crate) teams: Vec<Team>,
    pub(crate) callers: Vec<Caller>,
    pub(crate) requests: Vec<Request>,
    /// All pods reload at these times, which are in order.
    pub(crate) reloads: Vec<(u64, Change)>,
}

/// The reason why requests are queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bottleneck {
    Deployments,
    /// A team's bounds do not all fit its limits. `large` is the `max_tokens` of those that need over half of them.
    Bounds {
        large: u64,
    },
    /// A job fills the only deployment, beside chats with nine times its weight. With `burst`, the limit is a bucket.
    Job {
        burst: Option<u64>,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct Deployment {
    pub(crate) is_fallback: bool,
    pub(crate) order: u64,
    pub(crate) limit: Limit,
    pub(crate) slots: Option<u64>,
    pub(crate) retries: u64,
    /// In these periods the provider responds with 429, and asks for the rest of the period.
    pub(crate) pauses: Vec<Range<u64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Classes {
    None,
    Weighted,
    Guaranteed,
}

/// A team's limits, all in tokens. A token costs a cent.
#[derive(Clone, Debug)]
pub(crate) struct Team {
    pub(crate) limits: Vec<(Allowance, u64)>,
    /// Whether the limits allow all of the team's requests.
    pub(crate) is_allowed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Allowance {
    MonthlyTokens,
    MonthlyBudget,
    TokensPerWindow(u64),
}

/// A program with its own API key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    pub(crate) team: usize,
    pub(crate) class: &'static str,
    /// Its key's `max_parallel_requests`.
    pub(crate) slots: Option<u64>,
    /// How many requests the program keeps open, if it limits that.
    pub(crate) workers: Option<u64>,
    /// The only pod that it reaches. Otherwise each call goes to a random pod.
    pub(crate) pod: Option<usize>,
    pub(crate) max_retries: u32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) caller: usize,
    pub(crate) at: u64,
    /// The prompt's bytes, which are also its tokens.
    pub(crate) prompt: u64,
    pub(crate) max_tokens: u64,
    pub(crate) output: u64,
    pub(crate) takes: u64,
    /// The client leaves for good if a call lasts this long.
    pub(crate) patience: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// This deployment gets a new `api_key`.
    ApiKey(usize),
    /// This deployment gets a new `upstream`.
    Upstream(usize),
    /// This caller's key is removed.
    Revoke(usize),
}

impl Request {
    pub(crate) fn bound(&self) -> u64 {
        self.prompt + FRAMING + self.max_tokens
    }

    pub(crate) fn usage(&self) -> u64 {
        self.prompt + self.output
    }
}

impl Deployment {
    /// Returns the limit at a provider with buckets. It has the same rate.
    pub(crate) fn bucket(&self) -> Limit {
        let (amount, window) = self.limit.slice();
        Limit { amount, window, parts: None, ..self.limit }.stretched(BUCKET_SLICES)
    }

    /// Returns how many requests with this bound fit into a slice, beside the guaranteed share.
    pub(crate) fn room(&self, bound: u64, classes: Classes, pods: u64) -> u64 {
        let (amount, _) = self.limit.slice();
        // Each pod rounds its part of the guaranteed share up.
        let kept = if classes == Classes::Guaranteed { amount * GUARANTEED / 100 + pods } else { 0 };
        let cost = if self.limit.unit == Unit::Requests { 1 } else { bound };
        (amount - kept) / cost
    }
}

impl Script {
    /// Returns how often a change was made before a time.
    pub(crate) fn count(&self, change: Change, before: u64) -> usize {
        self.reloads.iter().filter(|(at, made)| *made == change && *at < before).count()
    }
}

pub(crate) const WAIT_INVARIANT: &str = "a small class does not wait for a job";

/// The invariant that a job uses the limit beside a small class.
pub(crate) const FILL_INVARIANT: &str = "a job fills what a small class leaves";
