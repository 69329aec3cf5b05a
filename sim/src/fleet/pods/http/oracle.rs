//! The oracle for the `pods-http*` scenarios. It compares the upstreams' records, the clients' responses and the pods'
//! charges.
//!
//! Invariant: true usage comes only from the upstream's records. A request counts in the window in which its last byte
//! arrived.

use std::collections::{BTreeMap, BTreeSet};

use quotum::Quota;
use quotum::ledger::WindowKind;
use quotum::stub::Record;

use super::callers::ClientOutcome;
use crate::Micros;
use crate::provider_bucket::Bucket;
use crate::workload::Request;

/// The requests and charges of a run, kept to be checked against the upstreams' records.
#[derive(Debug)]
pub(super) struct HttpOracle {
    quota: Quota,
    edge_ms: u64,
    /// Whether responses can be lost between upstream and pod. The upstream counts their tokens, but the pod charges
    /// only the prompt and the output that it received (docs/internals/algorithm.md section 4).
    loses_responses: bool,
    /// Whether the upstream enforces its own limit by a provider's rules. If so, its records are not checked against
    /// the quota.
    is_limited: bool,
    /// Requests that have no response yet.
    pub(super) in_flight: BTreeMap<u64, Sent>,
    /// Requests that completed normally with status 200.
    clean: BTreeSet<u64>,
    /// The tokens that pods had charged to their limits at the last check, by replica, upstream and window.
    charged: BTreeMap<(usize, usize, u64), i64>,
}

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) request: Request,
    pub(super) at: Micros,
    pub(super) replica: usize,
    /// Whether the upstream's response completes and reports its usage, and the client waits for it.
    pub(super) ends_normally: bool,
    pub(super) stream: bool,
}

/// A violated invariant and a description of the violation.
pub(super) type Failure = (&'static str, String);

impl HttpOracle {
    pub(super) fn new(quota: Quota, edge_ms: u64, loses: bool, is_limited: bool) -> Self {
        Self {
            quota,
            edge_ms,
            loses_responses: loses,
            is_limited,
            in_flight: BTreeMap::new(),
            clean: BTreeSet::new(),
            charged: BTreeMap::new(),
        }
    }

    /// Records a request's outcome. Returns the request if it was still in flight.
    pub(super) fn outcome(&mut self, number: u64, outcome: ClientOutcome) -> Option<Sent> {
        let sent = self.in_flight.remove(&number)?;
        if sent.ends_normally && outcome == ClientOutcome::Complete(200) {
            self.clean.insert(number);
        }
        Some(sent)
    }

    /// Records the amount that a pod has charged in a window.
    pub(super) fn charged(&mut self, replica: usize, upstream: usize, window: u64, amount: i64) {
        self.charged.insert((replica, upstream, window), amount);
    }

    fn window(&self, ms: u64) -> u64 {
        ms / self.quota.window().ms().get()
    }

    /// Returns the number of windows that have records, summed over the upstreams.
    pub(super) fn windows(&self, upstreams: &[Vec<Record>]) -> u64 {
        let of = |records: &Vec<Record>| {
            records.iter().map(|record| self.window(record.arrived_unix_ms)).collect::<BTreeSet<u64>>().len() as u64
        };
        upstreams.iter().map(of).sum()
    }

    /// Checks the upstreams' records so far against the limit and the pods' charges. Returns the first violation.
    pub(super) fn find_violation(&self, upstreams: &[Vec<Record>]) -> Option<Failure> {
        if self.is_limited {
            return self.executed_twice(upstreams);
        }

        for (upstream, records) in upstreams.iter().enumerate() {
            let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
            for record in records {
                *counts.entry(self.window(record.arrived_unix_ms)).or_default() += used(record);
            }

            for (window, count) in counts {
                let limit = self.quota.amount();
                let charged = self.sum(upstream, window);
                let known = if self.loses_responses { count.min(charged.max(0) as u64) } else { count };
                if known > limit {
                    let text = format!("upstream {upstream} counts {count} tokens in window {window}, limit {limit}");
                    return Some(("upstream's count", text));
                }
                if charged < count as i64 && !self.loses_responses {
                    let text =
                        format!("upstream {upstream} counts {count} tokens in window {window}, pods charged {charged}");
                    return Some(("all usage is charged", text));
                }
            }
        }
        self.executed_twice(upstreams)
    }

    /// Returns the most that an upstream has counted in a fixed window, or the most that its bucket has lacked.
    pub(super) fn peak(&self, records: &[Record]) -> u64 {
        let mut records = Vec::from_iter(records);
        records.sort_by_key(|record| record.arrived_unix_ms);

        if self.quota.kind() == WindowKind::Fixed {
            let windows = records.chunk_by(|a, b| self.window(a.arrived_unix_ms) == self.window(b.arrived_unix_ms));
            return windows.map(|window| window.iter().copied().map(used).sum()).max().unwrap_or(0);
        }

        let mut bucket = Bucket::new(self.quota.amount(), self.quota.window().ms().get());
        records.into_iter().map(|record| bucket.take(record.arrived_unix_ms, used(record))).max().unwrap_or(0)
    }

    fn sum(&self, upstream: usize, window: u64) -> i64 {
        let in_window = self.charged.iter().filter(|((_, at, number), _)| *at == upstream && *number == window);
        in_window.map(|(_, charged)| charged).sum()
    }

    /// Checks that a request is never sent again after it may have been executed. All its records but one must be 429s.
    fn executed_twice(&self, upstreams: &[Vec<Record>]) -> Option<Failure> {
        let mut seen: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        for record in upstreams.iter().flatten() {
            let (all, refused) = seen.entry(record.id.as_str()).or_default();
            *all += 1;
            *refused += u64::from(record.status == 429);
        }

        let (id, (all, refused)) = seen.into_iter().find(|(_, (all, refused))| all - refused > 1)?;
        let text = format!("request {id} arrived {all} times and was rejected only {refused} times");
        Some(("nothing is executed twice", text))
    }

    /// Checks the final state, after clients have stopped sending. Every request must have a response, and the charges
    /// in the current window must equal the usage. Returns the number of requests whose charges were compared.
    pub(super) fn settled(&self, upstreams: &[Vec<Record>], now_ms: u64) -> Result<usize, Failure> {
        if let Some((number, sent)) = self.in_flight.first_key_value() {
            let at = sent.at as f64 / 1e6;
            let replica = sent.replica;
            let text = format!(
                "no response to request {number}, sent to replica {replica} at {at:.3} s, and to {} others",
                self.in_flight.len() - 1
            );
            return Err(("every request gets a response", text));
        }
        if self.is_limited {
            return Ok(0);
        }

        let mut seen = 0;
        let window = self.window(now_ms);
        let start = window * self.quota.window().ms().get();
        for (upstream, records) in upstreams.iter().enumerate() {
            let late = |record: &&Record| record.arrived_unix_ms + 2 * self.edge_ms >= start;
            let records: Vec<&Record> = records.iter().filter(late).collect();
            let is_clean = |record: &&Record| record.id.parse().is_ok_and(|number| self.clean.contains(&number));
            if records.iter().any(|record| record.arrived_unix_ms < start) || !records.iter().all(is_clean) {
                // No exact comparison is possible. A request near a window boundary is charged in both windows, and
                // only the pod knows how much of an interrupted response it received.
                continue;
            }

            seen += records.len();
            let count: u64 = records.into_iter().map(used).sum();
            let charged = self.sum(upstream, window);
            if charged != count as i64 {
                let text =
                    format!("{charged} tokens are charged in window {window}, upstream {upstream} counts {count}");
                return Err(("final charges equal usage", text));
            }
        }
        Ok(seen)
    }
}

/// Returns the tokens that a request has used so far, or 0 if it was not executed.
pub(super) fn used(record: &Record) -> u64 {
    if record.status == 200 { record.prompt_tokens + record.completion_tokens.unwrap_or(0) } else { 0 }
}
