//! Requests, settlements and the final drain of the budget clients.

use std::task::{Context, Poll};

use quotum::{CallerPermit, Callers, Claim, Limiter};

use super::oracle::{Attempt, Oracle};
use super::{BudgetLoad, Step};
use crate::Micros;
use crate::budgets::{CALLERS, PROBE, Spend};
use crate::canary::Canary;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::scenario::Promise;

/// The name of the limit.
const NAME: &str = "budget";

/// After this many requests, the final ones double their cost when they are admitted. If early rejections had reduced
/// the cost to 1, spending a large limit would otherwise exhaust the memory.
const MANY_REQUESTS: usize = 20_000;

impl World {
    pub(in crate::fleet) fn schedule_budgets(&mut self) {
        let Some(budgets) = &self.plan.budgets else { return };
        let requests = budgets.requests.iter().map(|spend| (spend.at, Step::Request(*spend)));
        let reload = budgets.change.map(|change| (change.at, Step::Reload { next: 0 }));
        let probe = [(budgets.probe_at, Step::StartProbe), (budgets.probe_at + PROBE, Step::EndProbe)];
        for (at, step) in requests.chain(reload).chain(probe) {
            self.queue.push(at, Event::Budget(Box::new(step)));
        }
    }

    /// Restores the usage log at a new process's address, and defines the limit on its limiter.
    pub(in crate::fleet) fn budget_load(&mut self, slot: usize, limiter: &Limiter) -> BudgetLoad {
        let has_budgets = self.plan.budgets.is_some() || self.plan.outages().is_some_and(|it| it.takes_budgets);
        if self.plan.persists_state && has_budgets {
            limiter.with_ledger(|ledger, now| self.budget.logs.entry(slot).or_default().open(ledger, now));
        }
        BudgetLoad { callers: self.define_budget(limiter), ..BudgetLoad::default() }
    }

    /// Writes the rows that a pod's requests depend on, and up to `max` others, if it has a log.
    pub(in crate::fleet) fn write_usage_log(&mut self, replica: usize, max: usize) {
        let replica = &self.replicas[replica];
        if let Some((log, process)) = self.budget.logs.get_mut(&replica.slot).zip(replica.process.as_ref()) {
            process.limiter.with_ledger(|ledger, _| log.append(ledger, max));
        }
    }

    fn define_budget(&self, limiter: &Limiter) -> Option<Callers> {
        let quota = self.plan.budgets.as_ref()?.quota(self.budget.amount);
        Some(limiter.callers(NAME, [quota]).expect("the plan's budget is valid"))
    }

    pub(in crate::fleet) fn run_budget_step(&mut self, step: Step) {
        match step {
            Step::Request(spend) => self.spend(spend),
            Step::HangUp { replica, number } => {
                self.set_clock(replica);
                if self.load(replica).and_then(|load| load.waiting.remove(&number)).is_some() {
                    self.note_decision(number);
                    self.flush(replica);
                }
            }
            Step::Settle { replica, number } => self.settle_budget(replica, number),
            Step::Reload { next } => self.reload_budget(next),
            Step::StartProbe => self.start_probe(),
            Step::EndProbe => self.end_probe(),
        }
    }

    fn load(&mut self, replica: usize) -> Option<&mut BudgetLoad> {
        self.replicas[replica].process.as_mut().map(|process| &mut process.budget_load)
    }

    fn after(&mut self, delay: Micros, step: Step) {
        self.queue.push(self.at + delay, Event::Budget(Box::new(step)));
    }

    fn spend(&mut self, spend: Spend) {
        let serving: Vec<usize> = (0..self.replicas.len()).filter(|number| self.replicas[*number].serves()).collect();
        let other = serving.get(spend.slot % serving.len().max(1)).copied();
        let Some(replica) = self.at_slot(spend.slot).filter(|it| serving.contains(it)).or(other) else { return };
        let clock = self.set_clock(replica);
        let Some(budgets) = &self.plan.budgets else { return };
        let (account, number) = ((spend.caller, budgets.window_at(clock)), self.budget.oracle.attempts.len());
        let (cost, never) = (spend.cost, Micros::MAX);
        let attempt = Attempt {
            account,
            replica,
            cost,
            decided: never,
            changed: never,
            reserved: 0,
            is_copied: false,
            excused: 0,
        };
        self.budget.oracle.attempts.push(attempt);
        self.budget.oracle.accounts.entry(account).or_default();
        self.line(Some(replica), || format!("budget request {number}: {spend:?}"));
        let waits = spend.waits && self.options.canary != Some(Canary::NoSecondCopy);
        let Some(load) = self.load(replica) else { return };
        let Some(caller) = load.callers.as_ref().map(|callers| callers.caller([[spend.caller as u8]])) else { return };
        let claim = Claim::tokens(cost);
        let future = async move { if waits { caller.acquire(claim).await } else { caller.try_acquire(claim) } };
        load.waiting.insert(number, (spend, Box::pin(future)));
        self.poll_request(replica, number);
        if let Some(patience) = spend.patience {
            self.after(patience, Step::HangUp { replica, number });
        }
        self.flush(replica);
    }

    /// Writes the log, and polls the requests whose wakers have fired.
    pub(in crate::fleet) fn serve_budget_requests(&mut self, replica: usize) {
        while self.plan.budgets.is_some() {
            self.write_usage_log(replica, 0);
            let woken = self.load(replica).map(|load| load.woken.take()).unwrap_or_default();
            if woken.is_empty() {
                return;
            }
            woken.into_iter().for_each(|number| self.poll_request(replica, number as usize));
        }
    }

    fn poll_request(&mut self, replica: usize, number: usize) {
        let Some(load) = self.load(replica) else { return };
        let waker = load.woken.waker(number as u64).into();
        let Some((spend, future)) = load.waiting.get_mut(&number) else { return };
        let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) else { return };
        let spend = *spend;
        load.waiting.remove(&number);
        self.note_decision(number);
        self.trace.note(&[16, number as u64, u64::from(result.is_ok())]);
        self.line(Some(replica), || format!("budget request {number} of caller {}: {result:?}", spend.caller));
        if self.budget.is_probing {
            // Halve the cost after a rejection. Keep trying the last unit, in case a loan was in transit.
            let factor = if number > MANY_REQUESTS { 2 } else { 1 };
            let cost = if result.is_ok() { spend.cost * factor } else { spend.cost.div_ceil(2) };
            let pause = if result.is_err() && spend.cost == 1 { PROBE / 3 } else { 0 };
            self.after(pause, Step::Request(Spend { cost, used: cost, ..spend }));
        }
        let Ok(mut permit) = result else { return };
        permit.start();
        self.note_window(number, &permit);
        self.check_admission(number, spend.waits);
        if spend.used < spend.cost {
            self.after(spend.hold, Step::Settle { replica, number });
            self.load(replica).map(|load| load.held.insert(number, (spend, permit)));
        }
    }

    fn note_decision(&mut self, number: usize) {
        let attempt = &mut self.budget.oracle.attempts[number];
        (attempt.decided, attempt.changed) = (self.at, self.at);
    }

    /// Checks the window that a permit was charged to. A pod whose clock has stepped back may stay in the later one.
    fn note_window(&mut self, number: usize, permit: &CallerPermit) {
        let Some((budgets, (_, start))) = self.plan.budgets.as_ref().zip(permit.charged().next()) else { return };
        let attempt = &mut self.budget.oracle.attempts[number];
        let (window, latest) = (budgets.window_at(start.unix_ms()), self.replicas[attempt.replica].latest_ms);
        if !(attempt.account.1..=budgets.window_at(latest)).contains(&window) {
            self.oracle.violated(self.at, "a budget follows the calendar", || format!("a window starts at {start:?}"));
        }
        attempt.account.1 = window;
        if self.budget.oracle.accounts.keys().any(|(_, other)| *other < window) {
            self.reach("budget: a window ended");
        }
    }

    fn settle_budget(&mut self, replica: usize, number: usize) {
        self.set_clock(replica);
        let is_repeated = self.options.canary == Some(Canary::RefundRepeated);
        let Some(load) = self.load(replica) else { return };
        let Some((Spend { caller, cost, used, .. }, permit)) = load.held.remove(&number) else { return };
        permit.settle(used);
        if let Some(callers) = load.callers.as_ref().filter(|_| is_repeated) {
            callers.caller([[caller as u8]]).give_back(Claim::tokens(cost - used));
        }
        let Oracle { attempts, accounts, .. } = &mut self.budget.oracle;
        (attempts[number].reserved, attempts[number].changed) = (used, self.at);
        accounts.entry(attempts[number].account).or_default().reserved -= cost - used;
        self.line(Some(replica), || format!("budget request {number} of caller {caller} is settled at {used}"));
        self.flush(replica);
    }

    fn reload_budget(&mut self, next: usize) {
        let Some(change) = self.plan.budgets.as_ref().and_then(|budgets| budgets.change) else { return };
        self.budget.amount = change.amount;
        self.budget.oracle.limit = self.budget.oracle.limit.max(change.amount);
        let is_old = |number: &usize| self.replicas[*number].is_alive() && self.replicas[*number].born <= change.at;
        let Some(replica) = (next..self.replicas.len()).find(is_old) else {
            self.budget.changed_at = Some(self.at);
            return;
        };
        self.set_clock(replica);
        let callers = self.replicas[replica].process.as_ref().and_then(|process| self.define_budget(&process.limiter));
        self.load(replica).into_iter().zip([callers]).for_each(|(load, callers)| load.callers = callers);
        self.line(Some(replica), || format!("loads a budget of {}", change.amount));
        self.after(change.pause, Step::Reload { next: replica + 1 });
    }

    /// Starts the sequential requests of all callers at one pod.
    fn start_probe(&mut self) {
        let members = self.budget_members();
        let Some(&replica) = members.get(self.plan.seed as usize % members.len().max(1)) else { return };
        self.budget.is_probing = true;
        self.budget.has_recovered = self.plan.promise == Promise::Zero
            && self.last_change + PROBE <= self.at
            && !self.is_any_replica_missing()
            && members.iter().all(|member| self.replicas[*member].serves() && !self.is_clock_off(*member));
        let (slot, cost) = (self.replicas[replica].slot, self.budget.amount.div_ceil(8));
        for caller in 0..CALLERS {
            self.after(0, Step::Request(Spend { caller, slot, cost, used: cost, waits: true, ..Spend::default() }));
        }
    }

    fn end_probe(&mut self) {
        self.budget.is_probing = false;
        if !self.reached.iter().any(|what| what.starts_with("budget: allowance")) {
            self.reach("budget: no allowance");
        }
        let Some(budgets) = &self.plan.budgets else { return };
        // Clocks are up to 2 s from the true time.
        let window = budgets.window_at(self.true_ms() + 2_100);
        let is_one_window = window == budgets.window_at(self.true_ms() - PROBE / 1_000 - 2_100);
        if self.budget.has_recovered && self.last_change < budgets.probe_at && is_one_window {
            self.check_nothing_is_lost(self.budget.amount, window);
        }
    }

    /// Records that a datagram has arrived from the pod at an address number.
    pub(in crate::fleet) fn note_arrival(&mut self, from_slot: usize, to: usize) {
        if let Some(from) = self.plan.budgets.as_ref().and_then(|_| self.at_slot(from_slot)) {
            self.budget.oracle.copies.arrived(from, to, self.at);
        }
    }

    /// Records that a datagram between two address numbers is lost, or delayed until a time.
    pub(in crate::fleet) fn disturb_link(&mut self, from_slot: usize, to_slot: usize, until: Micros) {
        let pods = self.plan.budgets.as_ref().and_then(|_| self.at_slot(from_slot).zip(self.at_slot(to_slot)));
        if let Some((from, to)) = pods {
            self.budget.oracle.copies.disturb(from, to, until);
        }
    }

    /// Records that a fault affects all of a pod's links until a time.
    pub(in crate::fleet) fn disturb_pod(&mut self, replica: usize, until: Micros) {
        (0..self.slots.len()).for_each(|slot| self.disturb_link(self.replicas[replica].slot, slot, until));
    }
}
