//! Usage reports and queries between a caller's primary and the replicas that serve its requests.
//!
//! A message that requests or transfers quota comes with the sender's usage. Requests served from a replica's own quota
//! cause no such message, so this module reports their usage, to the primary only (docs/decisions/0061).

use std::time::Duration;

use super::{Accounts, Left};
use crate::membership::roster::{Shared, Snapshot};
use crate::message::ReplicaId;
use crate::message::caller_update::CallerOp;
use crate::message::caller_update::CallerUpdate;
use crate::message::report::{Kind, Usage};
use crate::protocols::short_windows::account::{Account, SentSummary};
use crate::protocols::short_windows::table::AccountKey;
use crate::quota::{CallerId, Key, Timestamp, Unit, WindowId};

/// How long a replica relies on the primary's summary of a caller's usage before it queries again.
const FRESH: Duration = Duration::from_millis(250);

/// A usage query to the primary that gets no reply within this time is considered lost, and requests stop waiting for
/// it.
const REPLY_WITHIN: Duration = Duration::from_millis(50);

/// Sets how often replicas report a caller's usage: together they leave at most 1/32 of its limit unreported.
const RESOLUTION: u64 = 32;

/// The primary resends a usage summary that a peer still relies on once it is off by more than 1/16 of the limit.
const TOLERANCE: u64 = 16;

/// A caller's usage in the current window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figures {
    pub(crate) fleet: Usage,
    /// The part of `fleet.left` that this replica holds.
    pub(crate) here: u64,
    /// Debt: usage that exceeds the quota that the replicas own.
    pub(crate) owed: u64,
}

impl Accounts {
    /// Returns a caller's usage, if it has an account. `was_exhausted` means that the primary has just rejected a
    /// request for lack of rights.
    pub(crate) fn figures(
        &self,
        caller: CallerId,
        was_exhausted: bool,
        fleet: &Snapshot,
        now: Timestamp,
    ) -> Option<Figures> {
        let Left { here, elsewhere, owed } = self.left(caller, now)?;
        let name = self.current_key(caller, now);
        let account = self.accounts.get(name)?;
        let reported = || account.fleet_usage(name.start, shared_limit(name, account), fleet);

        // Fallback for when there are no usage reports: all quota that is not known to be left counts as used. That
        // includes quota transferred to peers, and shares that the primary could not recall. So after a rejection, only
        // the rest that the primary named counts as left elsewhere.
        let left = here.saturating_add(if was_exhausted { account.left } else { elsewhere });
        let by_rights = Usage { used: account.limit.saturating_sub(left), left, in_flight: account.in_flight };

        let by_reports = if self.reports_usage { reported() } else { None };
        Some(Figures { fleet: by_reports.unwrap_or(by_rights), here, owed })
    }

    /// Returns the callers that have an account here in the window that begins at `start`.
    #[cfg(feature = "server")]
    pub(crate) fn callers_in(&self, start: Timestamp) -> Vec<CallerId> {
        self.accounts.callers(start, |_| true)
    }

    /// Returns the unit and the sum of the rights that takeovers have issued since the last call, if there were any.
    pub(crate) fn take_taken_over(&mut self) -> Option<(Unit, u64)> {
        (self.taken_over > 0).then(|| (self.key.quota.unit(), std::mem::take(&mut self.taken_over)))
    }

    /// Enables the exchange of usage reports.
    pub(crate) const fn report_usage(&mut self) {
        self.reports_usage = true;
    }

    /// Sends the caller's primary a report or a query, if either side's view of the usage is stale.
    pub(crate) fn refresh(&mut self, caller: CallerId, limit: u64, fleet: &Snapshot, now: Timestamp) {
        let now = self.advance(now);
        let name = self.current_key(caller, now);
        if self.accounts.get(name).is_some() || self.open(name, limit, fleet) {
            self.report(name, true, fleet);
        }
    }

    /// Like [`Self::refresh`], for a replica that does not know the caller's limit. It names the lowest one, which
    /// raises nobody's. The primary's reply names the highest that a request has had in this window.
    #[cfg(feature = "commands")]
    pub(crate) fn query_limit(&mut self, caller: CallerId, fleet: &Snapshot, now: Timestamp) {
        let now = self.advance(now);
        let name = self.current_key(caller, now);
        let primary = fleet.primary(caller, name.start);
        if !self.open(name, 1, fleet) || primary == fleet.me() {
            return;
        }

        let Some(account) = self.accounts.get_mut(name).filter(|account| account.limit == 1) else { return };
        account.reports().queried_at = Some(now);
        let index = account.index_of(primary);
        self.send_usage(name, index, Kind::Query, fleet);
    }

    /// Returns the highest limit that a request or a peer has named for a caller in the current window.
    pub(crate) fn limit(&self, caller: CallerId, now: Timestamp) -> Option<u64> {
        self.accounts.get(self.current_key(caller, now)).map(|account| account.limit)
    }

    /// Returns whether a usage query to the caller's primary is pending, and recent enough that its reply is worth
    /// waiting for.
    pub(crate) fn awaits_reply(&self, caller: CallerId, now: Timestamp) -> bool {
        let account = self.accounts.get(self.current_key(caller, now));
        let queried_at = account.and_then(|account| account.reports.as_ref()?.queried_at);
        queried_at.is_some_and(|at| now.since(at) < REPLY_WITHIN)
    }

    /// Records that a request with this reservation has started.
    pub(crate) fn begin_request(&mut self, caller: CallerId, start: Timestamp, amount: u64, fleet: &Snapshot) {
        let name = AccountKey { start, caller };
        let Some(account) = self.accounts.get_mut(name) else { return };
        account.in_flight = account.in_flight.saturating_add(amount);
        self.report(name, true, fleet);
    }

    /// Records that the request has been settled.
    pub(crate) fn end_request(&mut self, caller: CallerId, start: Timestamp, amount: u64, fleet: &Snapshot) {
        let name = AccountKey { start, caller };
        let Some(account) = self.accounts.get_mut(name) else { return };
        account.in_flight = account.in_flight.saturating_sub(amount);
        if start == self.current.start() {
            self.report(name, false, fleet);
        }
    }

    /// Tells the primary that an empty account has rights again after an external refund, or it would not recall them.
    pub(super) fn report_refund(&mut self, name: AccountKey, fleet: &Snapshot) {
        let primary = fleet.primary(name.caller, name.start);
        let Some(account) = self.accounts.get_mut(name) else { return };
        if self.reports_usage && primary != fleet.me() && account.spendable(name.start) > 0 {
            let index = account.index_of(primary);
            self.send_usage(name, index, Kind::Update, fleet);
        }
    }

    /// Tells the handoff target what a caller has used here since the handoff, or a takeover would issue that again.
    pub(super) fn report_to_target(&mut self, name: AccountKey, target: ReplicaId, fleet: &Snapshot) {
        let Some(account) = self.accounts.get_mut(name) else { return };
        if self.reports_usage && account.is_handed_over(target) {
            let index = account.index_of(target);
            self.send_usage(name, index, Kind::Attached, fleet);
        }
    }

    /// Sends the peer a usage report just before a message that requests, transfers or returns quota.
    pub(super) fn attach_usage(&mut self, name: AccountKey, index: usize, op: CallerOp, fleet: &Snapshot) {
        if !self.reports_usage {
            return;
        }

        match op {
            CallerOp::Give { .. } => self.send_usage(name, index, Kind::Summary, fleet),
            CallerOp::Ask { .. } | CallerOp::Return { .. } | CallerOp::HandOver => {
                self.send_usage(name, index, Kind::Attached, fleet)
            }
            _ => {}
        }
    }

    /// Stores a peer's usage report. If the peer also queried the fleet's usage, replies with a summary.
    pub(super) fn receive_usage(
        &mut self,
        from: ReplicaId,
        name: AccountKey,
        kind: Kind,
        usage: Usage,
        fleet: &Snapshot,
    ) {
        let Some(account) = self.accounts.get_mut(name) else { return };
        // A peer that is new to this account gets this index.
        let known = account.others.len();
        let index = account.index_of(from);
        let other = &mut account.others[index];
        other.sends_usage = true;

        // A summary comes from the primary and sums up all replicas except this one, so it is not the sender's own
        // usage.
        if kind == Kind::Summary {
            let reports = account.reports();
            reports.received = Some(usage);
            reports.expires = self.now.plus(FRESH);
            reports.queried_at = None;
            return;
        }

        other.usage = Some(usage);
        // A peer that reports has opened an account for the caller, and with it may have taken its initial share.
        // Remember that, so that the primary recalls it when needed. An attached report is left out, because the
        // message that follows it says what the peer needs or has left.
        other.may_hold_rights |= kind != Kind::Attached && (index == known || usage.left > 0);

        if kind == Kind::Query {
            self.send_usage(name, index, Kind::Summary, fleet);
        }
        self.correct_summaries(name, fleet);
    }

    /// On the primary, sends a new usage summary to each replica whose cached one has become too inaccurate. A replica
    /// whose summary has expired gets nothing, because it queries before its next response.
    fn correct_summaries(&mut self, name: AccountKey, fleet: &Snapshot) {
        let Some(account) = self.accounts.get(name) else { return };
        let others = account.others.iter().enumerate();
        let mut in_use = others.filter(|(_, other)| self.now < other.summary.expires).peekable();
        if in_use.peek().is_none() {
            return;
        }

        let reports = account.sum_reports(None, shared_limit(name, account), fleet);
        let total = account.own_usage(name.start).plus(reports).used;
        let outdated = in_use.filter(|(_, other)| {
            // A summary leaves out its receiver's own usage, so compare it with the total without that.
            let elsewhere = total.saturating_sub(other.usage.map_or(0, |usage| usage.used));
            elsewhere.saturating_sub(other.summary.used) > account.limit / TOLERANCE && other.sends_usage
        });

        for index in outdated.map(|(index, _)| index).collect::<Vec<_>>() {
            self.send_usage(name, index, Kind::Summary, fleet);
        }
    }

    /// Sends a peer this replica's usage or, in a summary, that of all replicas except the peer. Records what was sent.
    fn send_usage(&mut self, name: AccountKey, index: usize, kind: Kind, fleet: &Snapshot) {
        if kind != Kind::Summary {
            self.repeat_unconfirmed_loans(name, index, fleet);
        }

        let Some(account) = self.accounts.get(name) else { return };
        let to = account.others[index].id;
        let mut own = account.usage_to_report(name.start, fleet);
        // Rights on their way to a third replica are in no other report, and a takeover would issue them again.
        // Neither are those that this replica is about to take over.
        if fleet.allows_takeover && kind != Kind::Summary {
            let in_transit = account.in_transit(index, fleet.round_trip, self.now);
            let missing = account.reports.as_ref().map_or(0, |reports| reports.missing);
            own.left = own.left.saturating_add(in_transit).saturating_add(missing);
        }

        let key = Key { quota: self.key.quota.with_amount(account.limit), ..self.key };
        // A report includes the usage inherited from replicas that handed the caller to this one, as they have left.
        let usage = match kind {
            Kind::Summary => own.plus(account.sum_reports(Some(index), shared_limit(name, account), fleet)),
            // The primary must not take over what may have been used, so all that is not left here counts as used.
            _ if fleet.allows_takeover && account.has_inherited_unknown_usage() => {
                Usage { used: account.limit.saturating_sub(own.left).max(own.used), ..own }
            }
            _ => Usage { used: own.used.saturating_add(account.inherited(Some(index))), ..own },
        };

        match self.accounts.get_mut(name) {
            Some(account) if kind == Kind::Summary => {
                account.others[index].summary = SentSummary { used: usage.used, expires: self.now.plus(FRESH) }
            }
            Some(account) => account.reports().sent = Some(usage),
            None => {}
        }

        self.outbox.push((to, CallerUpdate::report(key, WindowId::starting(name.start), name.caller, kind, usage)));
    }

    /// Repeats the totals to each silent borrower, in a request for nothing. Its loan is in transit until it replies.
    pub(super) fn repeat_unconfirmed_loans(&mut self, name: AccountKey, except: usize, fleet: &Snapshot) {
        if !self.reports_usage || !fleet.allows_takeover {
            return;
        }

        let Some(account) = self.accounts.get_mut(name) else { return };
        for borrower in account.ask_silent_borrowers(except, fleet, self.now) {
            self.send_totals(name, borrower, CallerOp::Ask { need: 0, want: 0 }, fleet);
        }
    }

    /// Reports this replica's usage to the primary if it has changed enough. With `may_query`, it also asks for a
    /// summary if its copy is stale. The primary itself corrects the summaries that it has sent.
    fn report(&mut self, name: AccountKey, may_query: bool, fleet: &Snapshot) {
        if !self.reports_usage {
            return;
        }

        let primary = fleet.primary(name.caller, name.start);
        if primary == fleet.me() {
            return self.correct_summaries(name, fleet);
        }

        let Some(account) = self.accounts.get_mut(name) else { return };
        let own = account.own_usage(name.start);
        let limit = account.limit;
        let now = self.now;
        // A replica that holds the whole limit knows the exact usage and need not report. Peers learn the usage when
        // they recall its rights.
        let holds_all = own.used.saturating_add(own.left) >= limit;
        let is_in_debt = account.owed() > 0;
        let reports = account.reports();

        // The change that is worth a report. It is divided by the number of replicas, because each may hold back that
        // much.
        let step = (limit / RESOLUTION / fleet.size()).max(1);
        let differs = |sent: Usage| {
            // The step shrinks with what is left, so that the primary learns when the last rights are spent.
            let left_step = step.min(own.left).max(1);
            // In debt, `left` stays at 0, so only `used` can show a change.
            let used_step = if is_in_debt { 1 } else { step };
            sent.left.abs_diff(own.left) >= left_step || sent.used.abs_diff(own.used) >= used_step
        };
        let has_changed = !holds_all && reports.sent.is_none_or(differs);
        // The last report had requests in flight, and all of them have ended since.
        let has_settled = reports.sent.is_some_and(|sent| sent.in_flight > 0) && own.in_flight == 0;

        // A summary that came with a transfer is fresh, so the request that waited for the transfer needs no query.
        // Reading the flag clears it, so that it exempts only that one request.
        let is_current = may_query && std::mem::take(&mut reports.came_with_rights);
        let wants_reply = may_query && !holds_all && (now >= reports.expires || (has_changed && !is_current));
        if wants_reply {
            // Extend the expiry before the reply arrives, so that later requests do not all query for that reason too.
            reports.expires = now.plus(FRESH);
            reports.queried_at.get_or_insert(now);
        } else if !has_changed && !has_settled {
            return;
        }

        let index = account.index_of(primary);
        let first_new = self.outbox.len();
        self.send_usage(name, index, if wants_reply { Kind::Query } else { Kind::Update }, fleet);
        // The only news is that no request is in flight any more, which can wait for the next datagram.
        if !wants_reply && !has_changed {
            self.deferred.extend(self.outbox.drain(first_new..));
        }
    }

    fn current_key(&self, caller: CallerId, now: Timestamp) -> AccountKey {
        AccountKey { start: self.window_at(self.now.max(now)).start(), caller }
    }
}

const fn shared_limit(name: AccountKey, account: &Account) -> Shared {
    Shared { caller: name.caller, start: name.start, amount: account.limit }
}
