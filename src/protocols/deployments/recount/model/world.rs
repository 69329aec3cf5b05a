//! The model's fleet, and what each event does to it.

use std::array::from_fn;

use super::state::{Budget, Counts, Event, Guard, PODS, Pod, Reply, Scenario, Start, each, has};
use crate::message::recount::Tally;
use crate::protocols::deployments::recount::rule;

/// The first step of a replica that some running peer has not acknowledged yet.
const NOT_JOINED: i8 = i8::MAX;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) pods: [Pod; PODS],
    started: u8,
    pub(super) running: u8,
    pub(super) leaving: u8,
    pub(super) is_cut: bool,
    /// The replicas that share each step, and the steps of which a new one gets no share. The roster has its own model.
    seats: [u8; 2],
    frozen: i8,
    pub(super) largest: i8,
    /// The excess that the latest issue of rights was allowed to cause.
    pub(super) price: i8,
    pub(super) budget: Budget,
}

impl World {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let Scenario { founders, start, amount, budget, .. } = *scenario;
        let mut world = Self { started: founders, running: founders, budget, ..Self::default() };
        for me in each(founders) {
            let known = if start == Start::Apart { 1 << me } else { founders };
            let first = i8::from(start != Start::Sharing);
            world.pods[me] = Pod { known, first, due: 1, covers: true, is_informed: true, ..Pod::default() };
        }
        each(founders).for_each(|me| world.configure(scenario, me, amount));
        world
    }

    /// Returns every event that can happen next.
    pub(super) fn events(&self, scenario: &Scenario) -> Vec<Event> {
        let mut events = Vec::new();
        let mut add = |is_possible: bool, event| {
            if is_possible {
                events.push(event);
            }
        };
        let budget = self.budget;
        add(budget.cuts > 0, Event::Cut);
        for me in each(!self.started).filter(|_| budget.joins > 0) {
            for &amount in scenario.amounts {
                add(true, Event::Join(me, amount, None));
                for (dead, pod) in self.pods.iter().enumerate() {
                    add(amount > 0 && pod.saved > 0 && pod.successor == 0, Event::Join(me, amount, Some(dead)));
                }
            }
        }
        for me in each(self.running) {
            let pod = &self.pods[me];
            let is_leaving = has(self.leaving, me);
            let is_settled = self.is_settled(scenario, me);
            let may_poll = |poller| is_settled && (pod.oldest() == poller || !scenario.has(Guard::OnlyOldestPolls));
            let covers = pod.covers || !scenario.has(Guard::CoversWindow);
            add(budget.polls > 0 && may_poll(me) && covers && pod.amount > 0, Event::Poll(me));
            add(budget.spends > 0 && pod.configured > 0 && pod.owned() > 0, Event::Spend(me));
            add(budget.crashes > 0 || is_leaving, Event::Stop(me));
            add(budget.leaves > 0 && !is_leaving, Event::Leave(me));
            add(pod.due < scenario.steps, Event::Release(me));
            for &amount in scenario.amounts {
                add(budget.reloads > 0 && amount != pod.configured, Event::Reload(me, amount));
            }
            for peer in each(self.started & !(1 << me)) {
                let other = &self.pods[peer];
                let is_member = has(pod.members(), peer);
                let is_cut = self.is_cut && (me == 0 || peer == 0);
                add(!has(pod.known, peer), Event::Meet(me, peer));
                add(is_member && (is_cut || has(self.leaving | !self.running, peer)), Event::DeclareGone(me, peer));
                if is_cut || !has(pod.known, peer) {
                    continue;
                }
                add((budget.gives > 0 || is_leaving) && is_member && pod.owned() > 0, Event::Give(me, peer));
                add(pod.received[peer] < other.given[me], Event::Credit(me, peer));
                add(pod.heard[peer] < other.used || pod.amount == 0, Event::Hear(me, peer));
                add(has(self.running, peer), Event::Fetch(me, peer));
                add(pod.is_polling && is_member && pod.in_transit[peer].is_some(), Event::Count(me, peer));
                for number in 1..=other.number {
                    add(may_poll(peer) && pod.amount > 0, Event::Answer(me, peer, number));
                }
            }
        }
        events
    }

    /// Deducts an event from the budget, and applies it.
    pub(super) fn after(mut self, scenario: &Scenario, event: Event) -> Self {
        match event {
            Event::Poll(_) => self.budget.polls -= 1,
            Event::Spend(_) => self.budget.spends -= 1,
            Event::Give(me, _) if !has(self.leaving, me) => self.budget.gives -= 1,
            Event::Stop(me) if !has(self.leaving, me) => self.budget.crashes -= 1,
            Event::Leave(_) => self.budget.leaves -= 1,
            Event::Join(..) => self.budget.joins -= 1,
            Event::Reload(..) => self.budget.reloads -= 1,
            Event::Cut => self.budget.cuts -= 1,
            _ => {}
        }
        self.apply(scenario, event);
        self
    }

    pub(super) fn apply(&mut self, scenario: &Scenario, event: Event) {
        match event {
            Event::Spend(me) => self.pods[me].used += 1,
            Event::Give(me, to) => self.give(me, to, if has(self.leaving, me) { self.pods[me].owned() } else { 1 }),
            Event::Credit(me, from) => {
                self.open(scenario, me, self.pods[from].amount);
                self.pods[me].received[from] += 1;
                self.pods[me].rights += 1;
            }
            Event::Hear(me, from) => {
                self.open(scenario, me, self.pods[from].amount);
                let used = self.pods[from].used.min(self.pods[me].heard[from] + 1);
                self.record(scenario, me, from, used, used);
            }
            Event::Fetch(me, from) => self.fetch(scenario, me, from),
            Event::Poll(me) => {
                self.exclude_arrived_from_price(me);
                self.close_poll(scenario, me);
                let pod = &mut self.pods[me];
                pod.polled[usize::from(pod.number)] = pod.amount;
                pod.number += 1;
                pod.is_polling = true;
                self.conclude(scenario, me);
            }
            Event::Answer(me, to, number) => {
                if self.pods[to].polled[usize::from(number) - 1] == self.pods[me].configured {
                    self.pods[me].amount = self.pods[me].configured;
                }
                let reply = self.tally(scenario, me);
                let poller = &mut self.pods[to];
                // A reply that can only be ignored is dropped at once, which saves states.
                if (poller.is_polling && poller.number == number) || !scenario.has(Guard::SamePollNumber) {
                    poller.in_transit[me] = Some(reply);
                }
            }
            Event::Count(me, from) => {
                self.pods[me].replies[from] = self.pods[me].in_transit[from];
                self.conclude(scenario, me);
            }
            Event::Release(me) => {
                self.pods[me].due += 1;
                self.allocate(scenario, me);
            }
            Event::Reload(me, amount) => self.configure(scenario, me, amount),
            Event::Join(me, amount, file) => self.join(scenario, me, amount, file),
            Event::Meet(me, peer) => {
                self.pods[me].known |= 1 << peer;
                self.follow_roster(scenario, me);
            }
            Event::DeclareGone(me, peer) => {
                self.pods[me].gone |= 1 << peer;
                self.follow_roster(scenario, me);
            }
            Event::Leave(me) => self.leaving |= 1 << me,
            Event::Stop(me) => {
                self.running &= !(1 << me);
                self.leaving &= !(1 << me);
                let saved = if scenario.has_files { self.pods[me].owned().max(0) } else { 0 };
                let Pod { amount, due, first, used, given, polled, number, .. } = self.pods[me];
                self.pods[me] = Pod { amount, due, first, used, given, polled, number, saved, ..Pod::default() };
            }
            Event::Cut => self.is_cut = true,
        }
        if matches!(event, Event::Join(..) | Event::Meet(..) | Event::Stop(_)) {
            self.complete_joins(scenario);
        }
    }

    fn complete_joins(&mut self, scenario: &Scenario) {
        for me in each(self.running) {
            if self.pods[me].first == NOT_JOINED && each(self.running).all(|it| has(self.pods[it].known, me)) {
                self.pods[me].first = self.frozen;
                self.allocate(scenario, me);
            }
        }
    }

    /// Returns the steps that are due by the fastest clock.
    pub(super) fn due(&self) -> i8 {
        self.pods.iter().map(|it| it.due).fold(0, i8::max)
    }

    /// Lets all running replicas learn who runs, and drops all polls and replies.
    pub(super) fn agree_on_members(&mut self, scenario: &Scenario) {
        for me in each(self.running) {
            self.pods[me].known = self.started;
            self.pods[me].gone = self.started & !self.running;
            self.close_poll(scenario, me);
        }
        self.complete_joins(scenario);
        for pod in &mut self.pods {
            pod.number = 0;
            pod.polled.fill(0);
        }
    }

    fn join(&mut self, scenario: &Scenario, me: usize, amount: i8, file: Option<usize>) {
        self.started |= 1 << me;
        self.running |= 1 << me;
        self.pods[me] = Pod { known: self.started, first: NOT_JOINED, due: self.due(), ..Pod::default() };
        if let Some(dead) = file {
            self.pods[dead].successor = 1 << me;
            self.pods[me].rights = self.pods[dead].saved;
        }
        self.configure(scenario, me, amount);
    }

    fn configure(&mut self, scenario: &Scenario, me: usize, amount: i8) {
        self.pods[me].configured = amount;
        self.largest = self.largest.max(amount);
        self.open(scenario, me, amount);
    }

    fn open(&mut self, scenario: &Scenario, me: usize, amount: i8) {
        if self.pods[me].amount == 0 {
            self.pods[me].amount = amount;
            self.allocate(scenario, me);
        }
    }

    fn allocate(&mut self, scenario: &Scenario, me: usize) {
        let Pod { amount, steps, due, first, gone, .. } = self.pods[me];
        if amount == 0 || first == NOT_JOINED {
            return;
        }
        self.pods[me].steps = due;
        for step in steps.max(first)..due {
            let seats = &mut self.seats[step as usize];
            if *seats == 0 {
                *seats = each(self.started & !gone).filter(|it| self.pods[*it].first <= step).map(|it| 1 << it).sum();
            }
            let released = scenario.released(amount, step + 1) - scenario.released(amount, step);
            self.pods[me].rights += share(released, *seats, me);
            self.frozen = self.frozen.max(step + 1);
        }
    }

    fn give(&mut self, me: usize, to: usize, amount: i8) {
        self.pods[me].rights -= amount;
        self.pods[me].given[to] += amount;
    }

    fn record(&mut self, scenario: &Scenario, me: usize, of: usize, heard: i8, stored: i8) {
        let pod = &mut self.pods[me];
        pod.heard[of] = pod.heard[of].max(heard);
        if pod.configured > 0 || scenario.has(Guard::HistoryWithoutQuota) {
            pod.history[of] = pod.history[of].max(stored);
        }
    }

    fn fetch(&mut self, scenario: &Scenario, me: usize, from: usize) {
        let Pod { mut heard, mut history, used, covers, is_informed, .. } = self.pods[from];
        heard[from] = used;
        history[from] = used;
        if !scenario.has(Guard::ReadsHistoryFirst) && !self.pods[me].covers {
            history.fill(0);
        }
        each(!(1 << me)).for_each(|of| self.record(scenario, me, of, heard[of], history[of]));
        self.pods[me].covers |= covers;
        self.pods[me].is_informed |= is_informed;
    }

    fn is_settled(&self, scenario: &Scenario, me: usize) -> bool {
        let pod = &self.pods[me];
        !has(self.leaving, me)
            && pod.first != NOT_JOINED
            && (scenario.founders & !pod.known == 0 || !scenario.has(Guard::KnowsAllAddresses))
            && (self.leaving & pod.gone == 0 || !scenario.has(Guard::WaitsForLeavers))
    }

    fn follow_roster(&mut self, scenario: &Scenario, me: usize) {
        self.exclude_arrived_from_price(me);
        if scenario.has(Guard::UnchangedRoster) {
            self.close_poll(scenario, me);
        }
    }

    /// A transfer is not late if it arrived before the poll, or before the poller's roster changed. This matters only
    /// without the guards that drop earlier replies.
    fn exclude_arrived_from_price(&mut self, me: usize) {
        for peer in each(self.running) {
            let received = self.pods[peer].received;
            let pod = &mut self.pods[me];
            pod.in_transit[peer].iter_mut().chain(&mut pod.replies[peer]).for_each(|it| it.received = received);
        }
    }

    fn close_poll(&mut self, scenario: &Scenario, me: usize) {
        let pod = &mut self.pods[me];
        pod.is_polling = false;
        pod.replies = [None; PODS];
        if scenario.has(Guard::SamePollNumber) {
            pod.in_transit = [None; PODS];
        }
    }

    fn tally(&mut self, scenario: &Scenario, me: usize) -> Reply {
        let pod = &self.pods[me];
        if scenario.has(Guard::FreezesSteps) {
            self.frozen = self.frozen.max(pod.steps);
        }
        let members = pod.members();
        let of_others = |counts: Counts| from_fn(|it| if has(members, it) { 0 } else { counts[it] });
        let lent: i8 = each(members).map(|it| pod.given[it] - pod.received[it]).sum();
        Reply {
            members,
            steps: pod.steps,
            departed: of_others(pod.history),
            amount: pod.amount,
            configured: pod.configured,
            stake: pod.rights + if scenario.has(Guard::StakeCountsTransfers) { lent } else { 0 },
            used: pod.used,
            debt: if scenario.has(Guard::DeductsDebts) { (-pod.owned()).max(0) } else { 0 },
            gone: pod.gone,
            heard: of_others(pod.heard),
            received: if scenario.has(Guard::SameMembers) { of_others(pod.received) } else { pod.received },
        }
    }

    /// Ends the poll if all peers have replied, and corrects the poller's rights if their views are equal.
    fn conclude(&mut self, scenario: &Scenario, me: usize) {
        let mut poller = self.pods[me];
        let peers = poller.members() & !(1 << me);
        let Some(replies) = each(peers).map(|it| poller.replies[it]).collect::<Option<Vec<_>>>() else { return };
        self.close_poll(scenario, me);
        if !self.is_settled(scenario, me) {
            return;
        }
        let own = self.tally(scenario, me);
        let agrees = |it: &Reply| {
            (it.members == own.members || !scenario.has(Guard::SameMembers))
                && (it.steps == own.steps || !scenario.has(Guard::SameSteps))
                && (it.departed == own.departed || !scenario.has(Guard::SameDepartedUsage))
        };
        if !replies.iter().all(agrees) || replies.iter().chain([&own]).all(|it| it.configured == 0) {
            return;
        }
        let tallies: Vec<Tally> = replies.iter().map(tally_of).collect();
        let released = |amount| scenario.released(amount as i8, own.steps) as u64;
        let gap = rule::gap(&tally_of(&own), &tallies, released, own.departed.iter().sum::<i8>() as u64, 0) as i8;
        if let Some(amount) = rule::agreed_amount(&tally_of(&own), &tallies) {
            self.pods[me].amount = amount as i8;
        }
        self.pods[me].rights += gap;
        let spread = gap.min(self.pods[me].owned());
        if spread > 0 {
            poller.replies[me] = Some(own);
            self.price = self.price_of(&poller);
            each(peers).for_each(|to| self.give(me, to, share(spread, own.members, to)));
        }
    }

    /// Returns a replica's usage once it has received and spent all that it can.
    pub(super) fn most_usage(&self, me: usize) -> i8 {
        let pod = &self.pods[me];
        if !has(self.running, me) {
            return pod.used;
        }
        let in_transit: i8 = each(self.started).map(|it| self.pods[it].given[me] - pod.received[it]).sum();
        pod.used.max(pod.rights + in_transit)
    }

    /// Returns what a poll cannot know of the replicas that were declared dead: usage that no member had heard of, and
    /// transfers and state files that no member had received. A poller that missed the window's start has no excuse.
    fn price_of(&self, poller: &Pod) -> i8 {
        let gone = poller.replies.iter().flatten().fold(0, |set, it| set | it.gone);
        let price = |dead: usize| {
            let pod = &self.pods[dead];
            let heard = poller.replies.iter().flatten().map(|it| it.heard[dead]).fold(0, i8::max);
            let received = |to: usize| poller.replies[to].map_or(0, |it| it.received[dead]);
            let late: i8 = each(!gone).map(|to| pod.given[to] - received(to)).sum();
            let saved = if pod.successor & poller.known == 0 { pod.saved } else { 0 };
            self.most_usage(dead) - heard + late + saved
        };
        if poller.is_informed { each(gone & !self.leaving).map(price).sum() } else { 0 }
    }
}

fn share(amount: i8, members: u8, pod: usize) -> i8 {
    let count = members.count_ones() as i8;
    each(members).position(|it| it == pod).map_or(0, |rank| (amount - rank as i8 + count - 1) / count)
}

fn tally_of(reply: &Reply) -> Tally {
    Tally {
        view: 1,
        amount: reply.amount as u64,
        configured: reply.configured as u64,
        stake: reply.stake.into(),
        used: reply.used as u64,
        debt: reply.debt as u64,
    }
}
