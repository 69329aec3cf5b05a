//! Checks of the budget clients' results against the oracle.

use std::net::SocketAddr;

use super::{Account, Attempt, Gone, Oracle};
use crate::Micros;
use crate::fault::Fault;
use crate::fleet::budgets::copies::{EVERYTHING, MAX_DELAY};
use crate::fleet::world::World;
use crate::scenario::Promise;

const MAX_ROUNDS: u64 = 7;

/// How long a request asks for loans, and how often it can do so in that time if it gets no replies.
const MAX_WAIT: Micros = 1_000_000;

/// How long a fleet without faults takes to return unused loans and to confirm all usage.
const SETTLING: Micros = 2_200_000;

/// The time after a crash by which all peers have the rows that only one of them had.
const SECOND_CRASH: Micros = 1_000_000;

impl World {
    /// Returns the running pods that are not gone.
    pub(in crate::fleet) fn budget_members(&self) -> Vec<usize> {
        let is_member = |number: &usize| {
            let replica = &self.replicas[*number];
            replica.is_alive() && !self.budget.oracle.is_gone(*number)
        };
        (0..self.replicas.len()).filter(is_member).collect()
    }

    /// Updates the copies that must exist, and the health of the fleet.
    pub(in crate::fleet) fn observe_budgets(&mut self) {
        if self.plan.budgets.is_none() {
            return;
        }

        let at = self.at;
        let members = self.budget_members();
        for &member in &members {
            if self.replicas[member].paused {
                self.disturb_pod(member, at + 200_000);
            }
        }

        self.budget.oracle.copies.advance(&members, at);
        self.note_spread_rows(&members);
        self.note_health(&members);

        for member in members {
            // Its peers stop waiting for a leaving pod that they cannot hear.
            if self.replicas[member].leaving.is_some() && self.budget.oracle.copies.is_disturbed(member, at) {
                self.note_gone(member);
            }
        }
    }

    /// Records that the peers of a pod that crashed over a second ago have exchanged its last rows.
    fn note_spread_rows(&mut self, members: &[usize]) {
        let Oracle { gone, copies, .. } = &mut self.budget.oracle;
        let is_recent = |gone: &Gone| (gone.at + SECOND_CRASH..gone.at + 3 * SECOND_CRASH).contains(&self.at);
        for (writer, gone) in gone.iter().filter(|(_, gone)| gone.was_connected && is_recent(gone)) {
            let peers: Vec<usize> =
                members.iter().copied().filter(|member| self.replicas[*member].born <= gone.at).collect();
            if copies.all_work(&peers, self.at) {
                for peer in peers {
                    copies.raise(peer, *writer, EVERYTHING);
                }
            }
        }
    }

    fn note_health(&mut self, members: &[usize]) {
        let oracle = &self.budget.oracle;
        let was_healthy = oracle.healthy_since.is_some_and(|since| self.last_change < since);
        let is_healthy = oracle.copies.all_work(members, self.at)
            && members.iter().all(|member| self.replicas[*member].serves())
            && (was_healthy
                || (members.iter().all(|member| self.has_budget_share(*member)) && !self.is_any_replica_missing()));

        let oracle = &mut self.budget.oracle;
        if !is_healthy {
            oracle.healthy_since = None;
        } else if !was_healthy {
            oracle.healthy_since = Some(self.at);
        }

        let Some(since) = oracle.healthy_since.filter(|since| since + SETTLING <= self.at) else { return };
        oracle.settled_until = self.at - SETTLING;
        for writer in oracle.gone.keys() {
            for holder in members {
                oracle.copies.raise(*holder, *writer, EVERYTHING);
            }
        }

        let change = self.plan.budgets.as_ref().and_then(|budgets| budgets.change);
        if let Some(change) = change.filter(|change| change.amount < oracle.limit)
            && self.budget.changed_at.is_some_and(|changed| changed.max(since) + SETTLING <= self.at)
        {
            oracle.limit = change.amount;
            self.reach("budget: a lower amount took effect");
        }
    }

    pub(in crate::fleet) fn has_budget_share(&self, replica: usize) -> bool {
        let process = self.replicas[replica].process.as_ref();
        process.and_then(|process| process.limiter.long_windows()).is_some_and(|windows| windows.has_share)
    }

    /// Records that a process is about to end, or that an operator has declared it gone.
    pub(in crate::fleet) fn end_budget_member(&mut self, replica: usize) {
        self.observe_budgets();
        if self.plan.budgets.is_some() && self.budget_members().contains(&replica) {
            self.note_gone(replica);
        }
    }

    fn note_gone(&mut self, replica: usize) {
        let at = self.at;
        let survivors: Vec<usize> = self.budget_members().into_iter().filter(|other| *other != replica).collect();

        let oracle = &mut self.budget.oracle;
        let mut has_passed_on = false;
        for &peer in survivors.iter().filter(|peer| self.replicas[**peer].leaving.is_none()) {
            if self.replicas[replica].left_gracefully && oracle.copies.works(replica, peer, at) {
                oracle.copies.pass_on(replica, peer);
                has_passed_on = true;
            }
        }

        let was_connected = survivors.iter().all(|peer| oracle.copies.works(replica, *peer, at));
        let is_disturbed = oracle.copies.is_disturbed(replica, at);
        let plan = &self.plan;
        // With a static list, only a restart at the same address confirms a crash.
        let logs_return = plan.persists_state && !plan.uses_headless_service();
        let is_awaited = plan.promise == Promise::Zero && !(is_disturbed && self.replicas[replica].leaving.is_some());
        let has_log = logs_return && is_awaited;
        if has_log && survivors.is_empty() {
            self.reached.insert("budget: all pods stopped, and all logs return");
        }
        oracle.gone.insert(replica, Gone { at, has_passed_on, was_connected, has_log });

        if !self.replicas[replica].left_gracefully || is_disturbed {
            self.allow_losses(replica);
        }
        for writer in self.budget.oracle.gone.keys().copied().collect::<Vec<_>>() {
            self.allow_excess(writer, &survivors);
        }
    }

    /// Allows the loss of the loans and refunds that a pod may have held when it crashed. Its own requests can borrow
    /// their cost from every peer at once, and others from it. They borrow again whenever replies are late.
    fn allow_losses(&mut self, replica: usize) {
        // A pod that is alone can still lose a reservation that is in its log, but was not returned yet.
        let peers = (self.by_addr.len() as u64 - 1).max(self.plan.persists_state.into());
        let Oracle { attempts, accounts, settled_until, copies, .. } = &mut self.budget.oracle;
        for attempt in attempts.iter_mut().filter(|attempt| attempt.changed >= *settled_until) {
            let is_repeated =
                copies.is_disturbed(attempt.replica, attempt.decided.min(self.at).saturating_sub(MAX_WAIT));
            let rounds = if is_repeated { MAX_ROUNDS } else { 1 };
            // A leaving pod may have passed on its loans. Any other gets a loan at once, unless messages are lost.
            let lenders = if attempt.replica == replica || self.replicas[attempt.replica].leaving.is_some() {
                peers
            } else {
                u64::from(is_repeated || attempt.decided >= self.at.saturating_sub(MAX_DELAY))
            };

            accounts.entry(attempt.account).or_default().may_lose += attempt.cost * lenders * rounds;
            if attempt.replica == replica {
                attempt.changed = attempt.changed.min(self.at);
            }
        }
    }

    /// Allows the reservations of a pod that is gone to be made again, as far as no survivor need have them.
    fn allow_excess(&mut self, writer: usize, survivors: &[usize]) {
        let Oracle { attempts, accounts, gone, copies, .. } = &mut self.budget.oracle;
        let horizon = copies.horizon(survivors, writer);
        let end = gone[&writer];
        if horizon == EVERYTHING || end.has_log {
            return;
        }

        let since = horizon.max(self.replicas[writer].born);
        // These pods may have had the only other copy of its rows.
        let is_holder =
            |pod: usize| pod != writer && gone.get(&pod).is_some_and(|end| !end.has_passed_on && end.at >= since);
        let has_lost_copy = survivors.is_empty() || gone.keys().any(|pod| is_holder(*pod));
        let why = if survivors.is_empty() {
            "budget: allowance because all pods are gone"
        } else if !end.was_connected {
            "budget: allowance for a pod that was cut off"
        } else if has_lost_copy {
            "budget: allowance for two crashes"
        } else {
            "budget: allowance for try_acquire before a crash"
        };

        for attempt in attempts.iter_mut().filter(|attempt| attempt.decided >= since) {
            let excused = if attempt.replica == writer && (has_lost_copy || !attempt.is_copied) {
                attempt.reserved
            } else if is_holder(attempt.replica) && self.replicas[attempt.replica].born <= end.at {
                attempt.cost // It may have been a loan, which is charged to the lender's row.
            } else {
                0
            };

            let account = accounts.entry(attempt.account).or_default();
            let more = excused.saturating_sub(attempt.excused).min(account.reserved.saturating_sub(account.may_exceed));
            if more > 0 {
                attempt.excused += more;
                account.may_exceed += more;
                self.reached.insert(why);
            }
        }
    }

    /// Records a discovery answer that breaks condition D of docs/internals/algorithm.md: it lists a new pod's reused
    /// address, so it looks current, but leads to none of the older pods that run. A pod that is listed alone must
    /// wait for them, so it counts only if none has reached it after two seconds.
    pub(in crate::fleet) fn note_listing(&mut self, replica: usize, listed: &[SocketAddr]) {
        if self.plan.budgets.is_none() || self.has_budget_share(replica) {
            return;
        }

        let is_listed = |pod: &usize| listed.contains(&self.replicas[*pod].addr);
        let older = self.budget_members().into_iter().filter(|pod| *pod < replica);
        let (seen, hidden): (Vec<usize>, Vec<usize>) = older.partition(is_listed);
        let is_reached = hidden.iter().any(|pod| self.budget.oracle.copies.works(replica, *pod, self.at));
        if listed.len() == 1 && (is_reached || self.at < self.replicas[replica].born + 2_000_000) {
            return;
        }

        let misled = &mut self.budget.oracle.misled;
        if is_listed(&replica) && !hidden.is_empty() && seen.iter().all(|pod| misled.contains(pod)) {
            misled.insert(replica);
        }
    }

    /// Records an admission, and checks it against the limit.
    pub(in crate::fleet) fn check_admission(&mut self, number: usize, has_waited: bool) {
        let at = self.at;
        let Attempt { replica, account: name, cost, .. } = self.budget.oracle.attempts[number];
        let stays = |peer: usize| peer != replica && self.replicas[peer].leaving.is_none();
        let has_peer = self
            .budget_members()
            .into_iter()
            .any(|peer| stays(peer) && self.budget.oracle.copies.works(replica, peer, at));

        // Groups that discovery hides from each other can each use the limit.
        let lies = self.plan.faults.iter().any(|scheduled| scheduled.fault == Fault::LyingDirectory);
        let misled = self.budget.oracle.misled.len() as u64;
        let groups = 1 + u64::from(lies) + misled;

        let oracle = &mut self.budget.oracle;
        let excused = if oracle.is_gone(replica) { cost } else { 0 };
        let attempt = &mut oracle.attempts[number];
        attempt.reserved = cost;
        attempt.is_copied = has_waited && has_peer;
        attempt.excused = excused;

        let account = oracle.accounts.entry(name).or_default();
        account.reserved += cost;
        account.may_exceed += excused;
        let Account { reserved, may_exceed, .. } = *account;
        let limit = oracle.limit;

        self.reached.extend(lies.then_some("budget: allowance for incomplete discovery"));
        self.reached.extend((misled > 0).then_some("budget: allowance for a stale answer that hides the fleet"));
        self.reached.extend((excused > 0).then_some("budget: allowance for a live pod that counts as gone"));
        self.reached.extend((reserved > limit).then_some("budget: over the limit, as allowed"));

        // An excused admission can come on top of usage that was admitted before the limit was lowered.
        if excused == 0 && reserved > limit * groups + may_exceed {
            self.oracle.violated(at, "never more than a budget", || {
                let (caller, window) = name;
                format!("caller {caller} has reserved {reserved} of {limit} in window {window}; faults allow {may_exceed} more")
            });
        }
    }

    /// Checks that all pods have shares, and that the final sequential requests have used all that was left.
    pub(in crate::fleet) fn check_nothing_is_lost(&mut self, amount: u64, window: usize) {
        let at = self.at;
        if let Some(replica) = self.budget_members().into_iter().find(|member| !self.has_budget_share(*member)) {
            self.oracle.violated(at, "every pod gets a share of a budget", || format!("replica {replica} has none"));
        }

        self.reach("budget: all that was left was used");
        let accounts = &self.budget.oracle.accounts;
        if accounts.values().all(|account| account.may_lose == 0) {
            self.reached.insert("budget: no loss allowed");
        }

        for ((caller, number), Account { reserved, may_lose, .. }) in accounts {
            if *number == window && reserved + may_lose < amount {
                self.oracle.violated(at, "no budget is lost", || {
                    format!("caller {caller} could reserve only {reserved} of {amount}; crashes explain {may_lose}")
                });
            }
        }
    }
}
