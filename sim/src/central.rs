//! An ideal central counter with zero delay: the baseline for efficiency.
//!
//! It sees the same requests as the fleet. During a partition there is one counter per side (component). Invariant: it
//! charges by the same rules as the replicas, such as charging both windows near a boundary, so any difference is the
//! cost of being distributed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::RangeInclusive;

use quotum::{Quota, Unit};

use crate::Micros;
use crate::promise::{Allowed, Log};
use crate::workload::{End, Request};

/// An ideal central rate limiter to compare the fleet with. During a partition it keeps one counter per side
/// (component).
#[derive(Debug)]
pub(crate) struct Central {
    quotas: Vec<Quota>,
    /// For each quota, the log of all its reservations. It is `None` for fixed windows, which need only a counter per
    /// window.
    logs: Vec<Option<Log>>,
    edge_ms: u64,
    /// The amount that can still be admitted, by (side of the partition, quota index, window number).
    left: BTreeMap<(usize, usize, u64), i64>,
    /// The fraction of the limit with which each side of a partition starts a window.
    parts: Vec<f64>,
    settlements: BinaryHeap<Reverse<Settlement>>,
    order: u64,
    /// Total admitted under the first quota after refunds, by window number.
    pub(crate) admitted: BTreeMap<u64, i64>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Settlement {
    at: Micros,
    order: u64,
    component: usize,
    quota: usize,
    /// The window to refund: its number, or the reservation time in ms if the quota has no fixed windows.
    window: u64,
    /// The refund. A negative value is an additional charge.
    refund: i64,
}

impl Central {
    pub(crate) fn new(quotas: &[Quota], midnights: &[u64], edge_ms: u64) -> Self {
        Self {
            quotas: quotas.to_vec(),
            logs: quotas.iter().map(|quota| Log::of(quota, midnights)).collect(),
            edge_ms,
            left: BTreeMap::new(),
            parts: vec![1.0],
            settlements: BinaryHeap::new(),
            order: 0,
            admitted: BTreeMap::new(),
        }
    }

    /// Splits the counter into one per side of a partition. `rights` is what each side has left of the current windows,
    /// by (side, quota, window). `parts` is each side's fraction of later windows.
    pub(crate) fn divide(&mut self, rights: BTreeMap<(usize, usize, u64), i64>, parts: Vec<f64>) {
        self.settlements.clear();
        self.left = rights;
        self.parts = parts;
        self.admitted.clear();
    }

    /// Returns whether the counter for this side of a partition (`component`) admits the request, and charges it if so.
    /// `now_ms` selects the window.
    pub(crate) fn offer(&mut self, request: &Request, component: usize, at: Micros, now_ms: u64) -> bool {
        self.settle_until(at);

        let mut charges = Vec::with_capacity(4);
        for (index, quota) in self.quotas.iter().enumerate() {
            let amount = amount_of(quota.unit(), request, false);
            if self.logs[index].is_some() {
                charges.push((index, now_ms, amount));
                continue;
            }
            let length = quota.window().ms().get();
            for window in self.charged(now_ms, length) {
                charges.push((index, window, amount));
            }
        }

        let covered = charges.iter().all(|(quota, window, amount)| match &self.logs[*quota] {
            Some(log) => log.over(now_ms, Allowed::of(&self.quotas[*quota])) + amount <= 0,
            None => self.left(component, *quota, *window) >= *amount,
        });
        if !covered {
            return false;
        }

        for (quota, window, amount) in charges {
            match &mut self.logs[quota] {
                Some(log) => log.add(window, amount),
                None => *self.left.entry((component, quota, window)).or_default() -= amount,
            }
            if quota == 0 && self.logs[0].is_none() {
                *self.admitted.entry(window).or_default() += amount;
            }

            let refund = refund_of(self.quotas[quota].unit(), request);
            if refund != 0 {
                self.order += 1;
                let at = at + request.hold;
                self.settlements.push(Reverse(Settlement { at, order: self.order, component, quota, window, refund }));
            }
        }
        true
    }

    /// Schedules the refund of a request that was admitted at `reserved_ms`, before the partition, and is still in
    /// flight.
    pub(crate) fn expect(&mut self, component: usize, request: &Request, reserved_ms: u64, ends: Micros) {
        for quota in 0..self.quotas.len() {
            let length = self.quotas[quota].window().ms().get();
            let refund = refund_of(self.quotas[quota].unit(), request);
            for window in self.charged(reserved_ms, length) {
                self.order += 1;
                self.settlements.push(Reverse(Settlement {
                    at: ends,
                    order: self.order,
                    component,
                    quota,
                    window,
                    refund,
                }));
            }
        }
    }

    /// Returns the numbers of the windows that a reservation at `at_ms` is charged to: two if it is within `edge_ms` of
    /// a window boundary, otherwise one.
    const fn charged(&self, at_ms: u64, length_ms: u64) -> RangeInclusive<u64> {
        (at_ms - self.edge_ms) / length_ms..=(at_ms + self.edge_ms) / length_ms
    }

    /// Changes the limits, on all sides of a partition at once.
    pub(crate) fn change(&mut self, quotas: &[Quota]) {
        self.quotas = quotas.to_vec();
    }

    /// Returns the total charged to the first quota in a time range, or `None` if it has fixed windows, which keep no
    /// log.
    pub(crate) fn logged(&self, from_ms: u64, to_ms: u64) -> Option<i64> {
        self.logs[0].as_ref().map(|log| log.sum(from_ms, to_ms))
    }

    /// Applies the refunds and extra charges of all requests that have ended by `at`.
    pub(crate) fn settle_until(&mut self, at: Micros) {
        while self.settlements.peek().is_some_and(|Reverse(next)| next.at <= at) {
            let Some(Reverse(next)) = self.settlements.pop() else { break };
            if let Some(log) = &mut self.logs[next.quota] {
                log.add(next.window, -next.refund);
                continue;
            }

            *self.left.entry((next.component, next.quota, next.window)).or_default() += next.refund;
            if next.quota == 0 {
                *self.admitted.entry(next.window).or_default() -= next.refund;
            }
        }
    }

    fn left(&mut self, component: usize, quota: usize, window: u64) -> i64 {
        let start = (self.quotas[quota].amount() as f64 * self.parts.get(component).copied().unwrap_or(0.0)) as i64;
        *self.left.entry((component, quota, window)).or_insert(start)
    }
}

/// Returns how much of its reservation a request gives back when it ends. A negative value is an additional charge.
fn refund_of(unit: Unit, request: &Request) -> i64 {
    let reserved = amount_of(unit, request, false);
    match request.end {
        End::Settled => reserved - amount_of(unit, request, true),
        End::Cancelled => reserved,
        End::Unsettled => 0,
    }
}

/// Returns a request's reservation in `unit`, or its actual usage if `actual` is set.
pub(crate) fn amount_of(unit: Unit, request: &Request, actual: bool) -> i64 {
    let output = if actual { request.output } else { request.reserved_output };
    (match unit {
        Unit::Tokens => request.prompt + output,
        Unit::Requests => 1,
        Unit::InputTokens => request.prompt,
        Unit::OutputTokens => output,
    }) as i64
}
