//! Per-caller state on this pod: requests in flight, a history, and one turn for a request that reserves only an estimate.
//!
//! Of the requests that reserve a bound, only the turn's holder can use more than it reserved, so they exceed a caller's
//! limit by at most one upper bound per pod.
//!
//! The ledger blocks a caller in debt until its window ends. Sliding windows and token buckets consist of
//! several short slices, each of which would allow that excess again, so their debts are kept until later slices
//! repay them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::runtime::Handle;

use super::caller_history::{CallerHistory, Forecast, Overruns};
use super::prompt_history::PromptParts;
use crate::layer::backlog::Backlogs;
use crate::layer::poll_queue::PollQueues;
use crate::layer::queued_usage::QueuedUsage;
use crate::limiter::OwnDebts;
use crate::poison::IgnorePoison;
use crate::quota::CallerId;
use crate::{Caller, Claim, Preset, Quota, Standing, Timestamp};

/// The estimates of all callers on one pod. Keep it across reloads.
#[derive(Debug, Default)]
pub struct CallerEstimates {
    table: Mutex<Table>,
    repays_overruns: AtomicBool,
    /// False in the tower layer, which has no such setting.
    has_overruns_setting: AtomicBool,
    pub(in crate::layer) backlogs: Backlogs,
    /// The requests that wait for their caller's quota.
    pub(in crate::layer) poll_queues: PollQueues,
    pub(in crate::layer) queued: Arc<QueuedUsage>,
}

#[derive(Debug, Default)]
struct Table {
    /// Only callers with requests in flight or with a history.
    callers: BTreeMap<CallerId, State>,
    /// The end and the start of each window in which a caller's budget was reported as nearly spent.
    warned: BTreeSet<(Timestamp, Timestamp, CallerId)>,
    last_ticket: u64,
    /// Table size that triggers the next sweep of expired histories.
    sweep_at: usize,
}

#[derive(Debug)]
struct State {
    requests: usize,
    reserved: Claim,
    turn: Option<Turn>,
    /// The choices of the requests under slow start that are in flight or are reserving.
    choices: u64,
    history: Option<Box<CallerHistory>>,
}

#[derive(Clone, Copy, Debug)]
struct Turn {
    /// The number of the ticket that holds the turn.
    holder: u64,
    /// The time after which its request counts in no current window.
    until: Timestamp,
}

/// One request's entry among its caller's requests in flight. Dropping it frees the turn.
#[derive(Debug)]
pub(in crate::layer) struct Ticket {
    estimates: Arc<CallerEstimates>,
    caller: CallerId,
    pub(in crate::layer) debts: OwnDebts,
    /// Runs the repayment of a debt. A request can be settled on any thread.
    pub(in crate::layer) runtime: Option<Handle>,
    number: u64,
    reserved: Claim,
    choices: u64,
}

/// Returns how long usage counts against a sliding window or a token bucket.
pub(in crate::layer) fn span(quota: Quota) -> Duration {
    quota.window().duration().max(quota.lookback())
}

impl CallerEstimates {
    /// Returns estimates for the tower layer, in which only the preset decides about overruns.
    pub(crate) fn for_preset(preset: Preset) -> Self {
        Self { repays_overruns: preset.values().repays_overruns.into(), ..Self::default() }
    }

    /// Sets how new requests reserve. Debts and histories are kept.
    pub fn set_overruns(&self, overruns: Overruns) {
        self.has_overruns_setting.store(true, Ordering::Relaxed);
        self.repays_overruns.store(overruns == Overruns::Repay, Ordering::Relaxed);
    }

    /// Returns how new requests reserve.
    pub fn overruns(&self) -> Overruns {
        if self.repays_overruns.load(Ordering::Relaxed) { Overruns::Repay } else { Overruns::Prevent }
    }

    /// Returns whether an operator could change to [`Overruns::Repay`].
    pub(in crate::layer) fn could_repay(&self) -> bool {
        self.has_overruns_setting.load(Ordering::Relaxed) && self.overruns() == Overruns::Prevent
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().ignore_poison()
    }

    pub(in crate::layer) fn enter(self: &Arc<Self>, caller: &Caller) -> Ticket {
        self.issue(caller.id(), caller.own_debts(), caller.now())
    }

    /// Counts a request among its caller's requests in flight, and removes expired histories.
    fn issue(self: &Arc<Self>, caller: CallerId, debts: OwnDebts, now: Timestamp) -> Ticket {
        let mut table = self.lock();
        if table.callers.len() >= table.sweep_at {
            let is_current = |history: &CallerHistory| !history.has_expired(now);
            table.callers.retain(|_, state| state.requests > 0 || state.history.as_deref().is_some_and(is_current));
            // The table must double before the next sweep, so the cost for each request stays constant on average.
            table.sweep_at = 2 * table.callers.len() + 64;
        }

        let new = || State { requests: 0, reserved: Claim::NOTHING, turn: None, choices: 0, history: None };
        let state = table.callers.entry(caller).or_insert_with(new);
        state.requests += 1;
        // A lasting debt suspends the caller's slow start. The limiter stores that with the debts, so it is copied.
        if let Some(history) = &mut state.history {
            history.suspended_until = debts.suspended_until();
        }
        state.history.take_if(|history| history.has_expired(now));

        table.last_ticket += 1;
        Ticket {
            estimates: Arc::clone(self),
            caller,
            debts,
            runtime: Handle::try_current().ok(),
            number: table.last_ticket,
            reserved: Claim::NOTHING,
            choices: 0,
        }
    }
}

impl Ticket {
    /// Runs `act` on the caller's state, which exists as long as any of its tickets does.
    fn with<T: Default>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        self.estimates.lock().callers.get_mut(&self.caller).map(act).unwrap_or_default()
    }

    pub(in crate::layer) fn is_turn_free(&self, now: Timestamp) -> bool {
        self.with(|state| state.turn.is_none_or(|turn| turn.until <= now))
    }

    /// Takes the turn if no other request has it and no debt of the caller is due here.
    pub(in crate::layer) fn take_turn(&self, now: Timestamp) -> bool {
        self.with(|state| {
            // The turn expires only once `hold` has set the end of its reservation.
            let is_free =
                state.turn.is_none_or(|turn| turn.holder == self.number || turn.until <= now) && !self.debts.is_due();
            if is_free {
                state.turn = Some(Turn { holder: self.number, until: Timestamp::NEVER });
            }
            is_free
        })
    }

    /// Records the reservation. If this ticket holds the turn, the turn expires at `until`, so that a request that is
    /// never settled does not block later windows.
    pub(in crate::layer) fn hold(&mut self, claim: Claim, until: Timestamp) {
        self.resize(claim);
        self.with(|state| {
            if let Some(turn) = &mut state.turn
                && turn.holder == self.number
            {
                turn.until = until;
            }
        });
    }

    /// Replaces this request's part of what its caller has reserved on this pod.
    pub(in crate::layer) fn resize(&mut self, claim: Claim) {
        let before = std::mem::replace(&mut self.reserved, claim);
        self.with(|state| {
            state.reserved = state.reserved.zip_with(before, u64::saturating_sub).zip_with(claim, u64::saturating_add);
        });
    }

    /// Lets the caller's queued requests check for a refund.
    pub(in crate::layer) fn wake_queue(&self) {
        self.estimates.poll_queues.of(self.caller).wake();
    }

    /// Frees the turn of a request that has been settled, and then wakes the queue.
    pub(in crate::layer) fn finish(self) {
        self.with(|state| state.turn.take_if(|turn| turn.holder == self.number));
        self.wake_queue();
    }

    /// Returns what the caller's requests in flight have reserved.
    pub(in crate::layer) fn in_flight(&self) -> Claim {
        self.with(|state| Some(state.reserved)).unwrap_or(Claim::NOTHING)
    }

    /// Counts a request under slow start as in flight, and returns its forecast.
    pub(in crate::layer) fn forecast(&mut self, choices: u64, now: Timestamp) -> Forecast {
        self.choices = choices;
        self.with(|state| {
            state.choices = state.choices.saturating_add(choices);
            // Each choice counts as a request, so the request's own further choices are among the others.
            let others = state.choices.saturating_sub(1);
            state.history.as_ref().map(|history| history.forecast(others, now)).unwrap_or_default()
        })
    }

    /// See [`CallerHistory::may_assume_hit`].
    pub(in crate::layer) fn may_assume_hit(&self, parts: PromptParts, now: Timestamp) -> bool {
        self.with(|state| state.history.as_ref().is_some_and(|history| history.may_assume_hit(parts, now)))
    }

    pub(in crate::layer) fn update_history(&self, update: impl FnOnce(&mut CallerHistory)) {
        self.with(|state| update(state.history.get_or_insert_default()));
    }

    /// Returns another ticket of the same caller.
    pub(in crate::layer) fn sibling(&self, now: Timestamp) -> Self {
        self.estimates.issue(self.caller, self.debts.clone(), now)
    }

    /// Sets whether the caller's budget is nearly spent in a current window. Returns whether it has just become so.
    pub(in crate::layer) fn set_warned(&self, standing: &Standing, is_high: bool) -> bool {
        let warned = &mut self.estimates.lock().warned;
        // Forget the windows that have ended, of all callers. The set is sorted by their ends.
        while warned.first().is_some_and(|(end, ..)| *end <= standing.window_start) {
            warned.pop_first();
        }

        let key = (standing.window_end, standing.window_start, self.caller);
        if is_high {
            warned.insert(key)
        } else {
            warned.remove(&key);
            false
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut table = self.estimates.lock();
        let Some(state) = table.callers.get_mut(&self.caller) else { return };

        state.requests -= 1;
        state.choices = state.choices.saturating_sub(self.choices);
        state.reserved = state.reserved.zip_with(self.reserved, u64::saturating_sub);
        state.turn.take_if(|turn| turn.holder == self.number);

        // A caller with a history stays, until `issue` finds that the history has expired.
        if state.requests == 0 && state.history.is_none() {
            table.callers.remove(&self.caller);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_callers_are_removed() {
        let (estimates, quota) = (Arc::new(CallerEstimates::default()), Quota::tokens(100).per_minute());
        let caller = crate::Limiter::builder().build().unwrap().callers("key", [quota]).unwrap().caller(["a"]);
        drop(estimates.enter(&caller));
        assert!(estimates.lock().callers.is_empty());
        for second in 0..10_000 {
            let now = Timestamp::from_unix_ms(1_000 * second);
            let ticket = estimates.issue(CallerId::from_bits(second.into()), caller.own_debts(), now);
            ticket.update_history(|history| history.suspended_until = now.plus(span(quota)));
        }
        assert!((60..200).contains(&estimates.lock().callers.len()));
    }
}
