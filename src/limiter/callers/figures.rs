//! Synchronization of per-caller usage across the fleet, for front ends that show it to clients (docs/decisions/0061).

#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "only the servers wait for usage replies"))]

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use super::long;
use super::permit::{CallerPermit, Starts, UNCHARGED};
use super::registry::Table;
use super::template::{Accounts, Caller, CallerLimit, CallerQuota, Callers};
use crate::Limiter;
use crate::quota::{CallerId, Claim, Unit};

impl Limiter {
    /// Like [`Callers::with_fleet_figures`] for every per-caller limit. A pod that learns its limits from requests can
    /// be a caller's primary before it has seen that limit. Without its reports, peers' reservations look spent.
    #[doc(hidden)]
    #[must_use]
    pub fn with_fleet_figures(self) -> Self {
        self.inner.callers.report_usage();
        self
    }
}

impl Callers {
    /// Exchanges usage reports with peers, so that quota status and rejections show fleet-wide usage.
    #[doc(hidden)]
    #[must_use]
    pub fn with_fleet_figures(self) -> Self {
        for table in self.0.limits.iter().filter_map(CallerQuota::table) {
            table.report_usage();
        }
        self
    }
}

impl Caller {
    /// Exchanges usage with the caller's primary replica if the local copy is stale.
    fn refresh(&self) {
        for limited in &self.of.limits {
            // Every pod has the usage of a long window.
            let Some(table) = limited.table() else { continue };
            self.of.inner.with_shard(table, self.id, |part, fleet, now| {
                part.accounts.refresh(self.id, limited.amount, fleet, now);
            });
        }
    }

    /// Waits for the replies to pending usage queries.
    ///
    /// # Cancel safety
    /// The future holds no quota. It is never woken if a reply is lost, so use it with a timeout.
    async fn replies(&self) {
        for table in self.of.limits.iter().filter_map(CallerQuota::table) {
            // `reader` removes this task's waker when the wait ends or is cancelled.
            let mut reader = UsageWaiter { table, caller: self.id, number: None };
            poll_fn(|cx| {
                let now = self.of.inner.now_for_callers();
                let mut part = reader.table.shard(self.id);
                if !part.accounts.awaits_reply(self.id, now) {
                    return Poll::Ready(());
                }

                // Several tasks can wait for one caller. Each takes an unused number once, and keeps it across polls.
                let last = part.usage_waiters.range((self.id, 0)..=(self.id, u64::MAX)).next_back();
                let number = *reader.number.get_or_insert(last.map_or(0, |((_, number), _)| number + 1));
                part.usage_waiters.insert((self.id, number), cx.waker().clone());
                Poll::Pending
            })
            .await;
        }
    }

    /// Refreshes the quota status of these callers. Waits only if a query is needed, and at most for `timeout`.
    #[cfg(feature = "tower")]
    pub(crate) async fn refresh_all(callers: &[&Self], timeout: std::time::Duration) {
        for caller in callers {
            caller.refresh();
        }
        Self::all_replies(callers, timeout).await;
    }

    /// Asks for the amounts that these callers' requests have had in their current short windows, at any replica.
    #[cfg(feature = "commands")]
    pub(crate) async fn query_limits(callers: &[&Self], timeout: std::time::Duration) {
        for caller in callers {
            for table in caller.of.limits.iter().filter_map(CallerQuota::table) {
                caller.of.inner.with_shard(table, caller.id, |part, fleet, now| {
                    part.accounts.query_limit(caller.id, fleet, now);
                });
            }
        }
        Self::all_replies(callers, timeout).await;
    }

    /// Returns the first quota, which must have fixed windows, with the amount that [`Self::query_limits`] has found.
    /// An amount of 1 is not returned, because the query itself names it.
    #[cfg(feature = "commands")]
    pub(crate) fn quota_of_requests(&self) -> Option<crate::Quota> {
        let limited = self.of.limits.first()?;
        let now = self.of.inner.now_for_callers();
        let amount = limited.table()?.shard(self.id).accounts.limit(self.id, now)?;
        (amount > 1).then(|| limited.quota.with_amount(amount))
    }

    #[cfg(feature = "tower")]
    async fn all_replies(callers: &[&Self], timeout: std::time::Duration) {
        let replies = async {
            for caller in callers {
                caller.replies().await;
            }
        };
        // On timeout, the previously known usage is shown.
        _ = tokio::time::timeout(timeout, replies).await;
    }
}

#[cfg(feature = "tower")]
impl super::refusal::CallerDenied {
    /// Refreshes the quota status in a `TooLarge` rejection, which is decided without querying any peer.
    pub(crate) async fn refresh(&mut self, callers: &[&Caller], timeout: std::time::Duration) {
        let crate::quota::Denied::TooLarge { standing, .. } = &mut self.denied else { return };
        let Some(caller) = callers.iter().find(|caller| caller.of.name == self.template) else { return };
        Caller::refresh_all(&[caller], timeout).await;
        if let Some(fresh) = caller.standings().into_iter().find(|fresh| fresh.quota == standing.quota) {
            **standing = fresh;
        }
    }
}

/// A task's registration as a waiter for a usage reply. Dropping it removes the waker.
struct UsageWaiter<'a> {
    table: &'a Table,
    caller: CallerId,
    number: Option<u64>,
}

impl Drop for UsageWaiter<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.table.shard(self.caller).usage_waiters.remove(&(self.caller, number));
        }
    }
}

/// A guard that marks a reservation as in flight, so that it may still be refunded. Drop it after settling the permit.
pub(crate) struct InFlight {
    of: Arc<CallerLimit>,
    caller: CallerId,
    claim: Claim,
    starts: Starts,
}

impl CallerPermit {
    /// Reports the reservation to the fleet as in flight until the returned guard is dropped.
    pub(crate) fn in_flight(&self) -> Option<InFlight> {
        let mut guard = None;
        self.mark_in_flight(&mut guard);
        guard
    }

    /// Extends this permit's `guard` to all the quotas that it has reserved so far.
    pub(super) fn mark_in_flight(&self, guard: &mut Option<InFlight>) {
        let Some(of) = &self.of else { return };
        // `starts` has the start of each charged window. A new guard covers no quota yet.
        let guard = guard.get_or_insert_with(|| InFlight {
            of: Arc::clone(of),
            caller: self.caller,
            claim: self.claim(),
            starts: [UNCHARGED; _],
        });

        // Record only the quotas that the guard did not cover yet, so that none is counted twice.
        let marked = std::mem::replace(&mut guard.starts, self.starts);
        let unmarked = std::array::from_fn(|at| if marked[at] == UNCHARGED { self.starts[at] } else { UNCHARGED });
        guard.record(unmarked, true);
    }

    /// Runs a further `step` of the reservation. If that has to wait, the earlier steps are marked as in flight, because
    /// other requests would otherwise take them for settled usage.
    pub(super) fn hold_during<F: Future + Unpin>(
        &self,
        mut step: F,
        guard: &mut Option<InFlight>,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let poll = Pin::new(&mut step).poll(cx);
            if poll.is_pending() {
                self.mark_in_flight(guard);
            }
            poll
        })
    }
}

impl InFlight {
    /// Adds the claim to the amount in flight of each quota that `starts` has a window for, or removes it from there.
    fn record(&self, starts: Starts, has_started: bool) {
        for (limited, start) in self.of.limits.iter().zip(starts).filter(|(_, start)| *start != UNCHARGED) {
            // Request counts are never refunded once the request is sent, so they are not reported as in flight.
            let unit = limited.quota.unit();
            let amount = if unit == Unit::Requests { 0 } else { self.claim.amount(unit) };

            match &limited.accounts {
                Accounts::Short(table) => self.of.inner.with_shard(table, self.caller, |shard, fleet, _| {
                    if has_started {
                        shard.accounts.begin_request(self.caller, start, amount, fleet);
                    } else {
                        shard.accounts.end_request(self.caller, start, amount, fleet);
                    }
                }),
                Accounts::Long(_) if amount == 0 => {}
                Accounts::Long(quota) => self.of.inner.with_core(|core, _| {
                    core.ledger.usage_mut().track(long::account(quota, self.caller, start), amount, has_started);
                }),
            }
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.record(self.starts, false);
    }
}

impl fmt::Debug for InFlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InFlight").field("claim", &self.claim).finish_non_exhaustive()
    }
}
