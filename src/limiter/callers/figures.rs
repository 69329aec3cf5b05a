//! Keeps a caller's figures in step with the fleet, for front ends that show them to clients (docs/decisions/0061).

#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "only the servers wait for figures"))]

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use super::permit::{CallerPermit, Starts, UNCHARGED};
use super::registry::Table;
use super::template::{Caller, Callers, Template};
use crate::callers::Accounts;
use crate::ledger::Fleet;
use crate::quota::{CallerId, Claim, Timestamp, Unit};

impl Callers {
    /// Exchanges usage reports with peers, so that standings and rejections have the fleet's figures.
    #[doc(hidden)]
    #[must_use]
    pub fn with_fleet_figures(self) -> Self {
        self.0.limits.iter().for_each(|limited| limited.table.report_usage());
        self
    }
}

impl Caller {
    /// Exchanges figures with the caller's home, if they are out of date.
    fn refresh(&self) {
        for limited in &self.of.limits {
            self.of.inner.on(&limited.table, self.id, |part, fleet, now| {
                part.accounts.refresh((self.id, limited.amount), fleet, now);
            });
        }
    }

    /// Waits for the replies to queries that are under way.
    ///
    /// # Cancel safety
    /// It holds nothing. A lost reply never wakes it, so it needs a timeout.
    async fn replies(&self) {
        for limited in &self.of.limits {
            let mut reader = Reader { table: &limited.table, caller: self.id, number: None };
            poll_fn(|cx| {
                let now = self.of.inner.now_for_callers();
                let mut part = reader.table.part(self.id);
                if !part.accounts.awaits_reply(self.id, now) {
                    return Poll::Ready(());
                }
                let last = part.readers.range((self.id, 0)..=(self.id, u64::MAX)).next_back();
                let number = *reader.number.get_or_insert(last.map_or(0, |((_, number), _)| number + 1));
                part.readers.insert((self.id, number), cx.waker().clone());
                Poll::Pending
            })
            .await;
        }
    }

    /// Brings the standings of these callers up to date. Waits at most `patience`, and only if a query is needed.
    #[cfg(feature = "server")]
    pub(crate) async fn refresh_all(callers: &[&Self], patience: std::time::Duration) {
        for caller in callers {
            caller.refresh();
        }
        let replies = async {
            for caller in callers {
                caller.replies().await;
            }
        };
        // Without a reply the figures of before are shown.
        _ = tokio::time::timeout(patience, replies).await;
    }
}

#[cfg(feature = "server")]
impl super::refusal::CallerDenied {
    /// Brings the standing of a request that is too large up to date. No peer was asked before it was rejected.
    pub(crate) async fn refresh(&mut self, callers: &[&Caller], patience: std::time::Duration) {
        let crate::quota::Denied::TooLarge { standing, .. } = &mut self.denied else { return };
        let Some(caller) = callers.iter().find(|caller| caller.of.name == self.template) else { return };
        Caller::refresh_all(&[caller], patience).await;
        if let Some(fresh) = caller.standings().into_iter().find(|fresh| fresh.quota == standing.quota) {
            **standing = fresh;
        }
    }
}

/// The registration of a task that waits for figures.
struct Reader<'a> {
    table: &'a Table,
    caller: CallerId,
    number: Option<u64>,
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.table.part(self.caller).readers.remove(&(self.caller, number));
        }
    }
}

/// Marks a reservation as that of a request in flight, which may still be refunded. Drop it after its permit is settled.
pub(crate) struct InFlight {
    of: Arc<Template>,
    caller: CallerId,
    claim: Claim,
    starts: Starts,
}

impl CallerPermit {
    /// Reports the reservation to the fleet as that of a request in flight, until the result is dropped.
    pub(crate) fn in_flight(&self) -> Option<InFlight> {
        let of = Arc::clone(self.of.as_ref()?);
        let request = InFlight { of, caller: self.caller, claim: self.claim(), starts: self.starts };
        request.record(Accounts::begin_request);
        Some(request)
    }
}

impl InFlight {
    fn record(&self, step: fn(&mut Accounts, (CallerId, Timestamp), u64, &Fleet)) {
        for (limited, start) in self.of.limits.iter().zip(self.starts).filter(|(_, start)| *start != UNCHARGED) {
            // A request that was sent counts as one, whatever the response.
            let unit = limited.quota.unit();
            let amount = if unit == Unit::Requests { 0 } else { self.claim.amount(unit) };
            self.of.inner.on(&limited.table, self.caller, |part, fleet, _| {
                step(&mut part.accounts, (self.caller, start), amount, fleet);
            });
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.record(Accounts::end_request);
    }
}

impl fmt::Debug for InFlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InFlight").field("claim", &self.claim).finish_non_exhaustive()
    }
}
