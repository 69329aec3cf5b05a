//! What a day may admit at most, and when its rest must be usable.

use quotum::Permit;
use quotum::ledger::{FirstWindow, LostPods, Note, RosterNote};

use super::{Charge, Day, Pod};
use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::fault::Fault;
use crate::fleet::queue::Event;
use crate::fleet::replica::Flight;
use crate::fleet::world::World;
use crate::workload::{End, Request};

/// The ticks within which a connected fleet must have taken over: 3 s at the default interval.
const TAKEOVER_TICKS: u64 = 30;

/// The ticks within which a new pod must have read its peers' history.
const HISTORY_TICKS: u64 = 10;

/// How long before its start a window can be divided, including clock skew.
const LEAD: Micros = 6_000_000;

/// The longest delay of a network without faults.
const DELAY: Micros = 25_000;

/// The shortest step of a gradual release.
const STEP: Micros = 600_000_000;

impl World {
    fn ticks(&self, count: u64) -> Micros {
        count * self.plan.interval.as_micros() as Micros
    }

    fn unix(&self, at: Micros) -> Micros {
        EPOCH_MS * 1_000 + self.plan.phase + at
    }

    pub(super) fn day_at(&self, at: Micros) -> u64 {
        self.unix(at) / self.plan.window()
    }

    /// Returns 0 for the day in which the run starts.
    pub(super) fn start_of_today(&self) -> Micros {
        self.at.saturating_sub(self.unix(self.at) % self.plan.window())
    }

    pub(super) fn today(&mut self) -> &mut Day {
        self.days.days.entry(self.day_at(self.at)).or_default()
    }

    fn release_steps(&self) -> u64 {
        if self.plan.quotas[0].is_at_once() { 1 } else { (self.plan.window() / STEP).max(1) }
    }

    /// Returns how many release steps of a day have begun at a time.
    fn steps_at(&self, day: u64, at: Micros) -> u64 {
        let elapsed = self.unix(at).checked_sub(day * self.plan.window());
        elapsed.map_or(0, |elapsed| (elapsed * self.release_steps() / self.plan.window() + 1).min(self.release_steps()))
    }

    fn released(&self, amount: u64, steps: u64) -> u64 {
        if steps == 0 { 0 } else { amount * (self.release_steps() + 3 * steps) / (4 * self.release_steps()) }
    }

    pub(super) fn live_pods(&self) -> impl Iterator<Item = usize> {
        (0..self.replicas.len()).filter(|replica| self.replicas[*replica].is_alive())
    }

    /// Returns the amount in a running replica's configuration, or 0 if that lacks the deployment.
    pub(super) fn amount_at(&self, replica: usize) -> u64 {
        self.versions[self.version_of(self.replicas[replica].slot)].first().map_or(0, |quota| quota.amount())
    }

    pub(in crate::fleet) fn ignores_history(&self, replica: usize) -> bool {
        self.plan.days.as_ref().is_some_and(|days| days.without_history.contains(&self.replicas[replica].born))
    }

    fn keeps_shares(&self) -> bool {
        self.plan.losses.lost_pods == LostPods::Keep
    }

    fn is_connected_for(&self, ticks: u64) -> bool {
        self.days.disturbed.is_none_or(|at| at + self.ticks(ticks) <= self.at)
    }

    /// Replaces the numbers in a fault, which count the running pods from the oldest, by their addresses' numbers.
    pub(in crate::fleet) fn aim_at_running_pod(&mut self, fault: usize) {
        let slots: Vec<usize> = self.live_pods().map(|replica| self.replicas[replica].slot).collect();
        let aim = |slot: &mut usize| *slot = slots.iter().cycle().nth(*slot).copied().unwrap_or(0);
        match &mut self.plan.faults[fault].fault {
            Fault::Crash { slot, .. } | Fault::Flap { slot, .. } => aim(slot),
            Fault::OneWay { from, to } => {
                aim(from);
                aim(to);
            }
            _ => {}
        }
    }

    /// Prepares for a process that is about to start. It reads the latest configuration.
    pub(in crate::fleet) fn start_day_pod(&mut self, slot: usize) {
        self.slot_versions.insert(slot, self.versions.len() - 1);
        self.days.pods.push(Pod::default());
    }

    pub(in crate::fleet) fn end_day_pod(&mut self, replica: usize) {
        self.observe_network();
        if !self.replicas[replica].left_gracefully {
            self.days.crashed = Some(self.at);
        } else if self.is_connected_for(TAKEOVER_TICKS) {
            self.days.pods[replica].unheard.clear();
        }

        if self.plan.settings.first_window == FirstWindow::Admit {
            self.forget_unknown_usage(replica);
        }
    }

    /// Forgets the day's earlier usage if this pod is the last that can know it. The others then act as a new fleet.
    fn forget_unknown_usage(&mut self, ending: usize) {
        let has_member = self.live_pods().any(|other| other != ending && self.days.pods[other].joined.is_some());
        if !has_member {
            let today = self.today();
            today.forgotten = today.reserved - today.refunded;
        }
    }

    pub(in crate::fleet) fn note_for_days(&mut self, replica: usize, note: &Note) {
        let is_cut = self.days.cut.is_some_and(|at| at + self.ticks(5) >= self.at);
        match note {
            Note::Roster(RosterNote::Joined { .. }) => {
                let is_first = self.days.pods.iter().all(|pod| pod.joined.is_none())
                    && self.replicas.iter().all(|replica| replica.serves())
                    && self.plan.settings.first_window == FirstWindow::Admit;
                let since = if is_first { 0 } else { self.at + LEAD + self.ticks(1) };
                self.days.pods[replica].joined = Some(self.at);
                self.days.pods[replica].since = (!self.ignores_history(replica)).then_some(since);
            }
            Note::Roster(RosterNote::GaveUp { .. }) => self.days.gave_up |= is_cut,
            Note::Roster(RosterNote::Gone { replica: dead, .. }) if is_cut => {
                let dead = self.by_id[dead];
                self.days.pods[dead].is_written_off |= self.replicas[dead].serves();
            }
            _ => {}
        }
    }

    /// Runs once in each gossip interval.
    pub(in crate::fleet) fn observe_days(&mut self) {
        self.observe_network();
        self.observe_amounts();

        let running: Vec<usize> = self.live_pods().collect();
        // Membership stays settled until the next change, and asking for the status is slow.
        let may_differ = self.days.unsettled.max(self.last_change) + self.ticks(1) >= self.at;
        if may_differ && running.iter().any(|replica| self.is_unsettled(*replica)) {
            self.days.unsettled = self.at;
        }

        if self.is_connected_for(TAKEOVER_TICKS) {
            self.share_coverage();
            // A pod that has been declared dead needs a restart.
            if let Some(replica) = running.into_iter().find(|replica| self.days.pods[*replica].is_written_off) {
                self.reach("a cut-off pod was declared dead");
                self.replicas[replica].respawns = true;
                self.die(replica);
            }
        }

        self.start_due_burst();
    }

    fn is_unsettled(&self, replica: usize) -> bool {
        let Some(process) = &self.replicas[replica].process else { return false };
        let pod = &self.days.pods[replica];
        pod.joined.is_none()
            || pod.is_written_off
            || process.limiter.with_ledger(|ledger, now| {
                let peers = ledger.status(now).peers;
                peers.iter().any(|peer| peer.gone.is_none() && !self.replicas[self.by_id[&peer.id]].is_alive())
                    || ledger.unresolved().iter().any(|addr| !self.by_addr.contains_key(addr))
            })
    }

    fn share_coverage(&mut self) {
        let has_read = |replica: &usize| {
            let pod = &self.days.pods[*replica];
            let is_member = self.replicas[*replica].serves() && !pod.is_written_off;
            is_member && pod.since.is_some() && pod.joined.is_some_and(|at| at + self.ticks(HISTORY_TICKS) <= self.at)
        };

        let readers: Vec<usize> = self.live_pods().filter(has_read).collect();
        let since = readers.iter().filter_map(|replica| self.days.pods[*replica].since).min();
        for replica in readers {
            self.days.pods[replica].since = since;
        }
    }

    pub(in crate::fleet) fn observe_amounts(&mut self) {
        let largest = self.live_pods().map(|replica| self.amount_at(replica)).max().unwrap_or(0);
        for day in [self.at.saturating_sub(LEAD), self.at + LEAD + self.ticks(1)].map(|at| self.day_at(at)) {
            let day = self.days.days.entry(day).or_default();
            day.largest = day.largest.max(largest);
        }
    }

    /// Notes the network's faults, and drops the charges that have had time to reach all peers.
    fn observe_network(&mut self) {
        let running: Vec<usize> = self.live_pods().collect();
        let is_cut = |from: usize, to: usize| {
            from != to && self.links.is_cut(self.replicas[from].slot, self.replicas[to].slot, self.at)
        };
        let has_cut = running.iter().any(|from| running.iter().any(|to| is_cut(*from, *to)));

        if has_cut {
            self.days.cut = Some(self.at);
            if self.days.gave_up {
                self.allow_next_step_twice();
            }
        }
        self.days.gave_up &= has_cut;

        if has_cut || self.links.loss > 0.0 || self.links.reorder > 0 {
            self.days.disturbed = Some(self.at);
        }

        if self.is_connected_for(TAKEOVER_TICKS) {
            let sent = self.at.saturating_sub(self.ticks(1) + DELAY);
            for replica in running {
                let pod = &mut self.days.pods[replica];
                pod.unheard.retain(|charge| pod.is_written_off || charge.at > sent);
            }
        }
    }

    /// Allows the next release step to be spent twice, if it is about to be divided.
    fn allow_next_step_twice(&mut self) {
        let step_at = |at| (self.day_at(at), self.steps_at(self.day_at(at), at));
        let (day, step) = step_at(self.at + LEAD + self.ticks(5));
        if (day, step) != step_at(self.at) {
            self.days.days.entry(day).or_default().doubled.insert(step);
        }
    }

    /// Returns the charges of departed pods that no survivor need have heard of.
    fn lost_charges(&self, day: u64) -> impl Iterator<Item = &Charge> {
        let departed =
            self.days.pods.iter().zip(&self.replicas).filter(|(pod, replica)| pod.is_written_off || !replica.serves());
        departed.flat_map(|(pod, _)| &pod.unheard).filter(move |charge| charge.day == day)
    }

    /// Returns the amount that must be in force today, if the fleet has been healthy for long enough.
    pub(super) fn promised_amount(&self) -> Option<u64> {
        let amount = self.amount_at(self.live_pods().next()?);
        let changes = [self.last_reconfigured, self.days.disturbed, Some(self.days.unsettled), Some(self.last_change)];
        let settled = changes.into_iter().flatten().max()? + self.ticks(TAKEOVER_TICKS);

        let start = self.start_of_today();
        let is_taken_over = !self.keeps_shares()
            && self.live_pods().all(|replica| self.days.pods[replica].since.is_some_and(|since| since <= start));
        let is_due = if is_taken_over { settled <= self.at } else { settled + LEAD <= start };

        let agree =
            self.live_pods().all(|replica| self.replicas[replica].serves() && self.amount_at(replica) == amount);
        (is_due && agree && amount > 0 && start + self.ticks(TAKEOVER_TICKS) <= self.at).then_some(amount)
    }

    /// Returns what must be usable now, if that is at least 2% of the amount.
    pub(super) fn promised_rest(&self) -> Option<u64> {
        // The transfers of a burst can delay a takeover that has already begun.
        let takeover_ends = self.days.delayed + self.ticks(TAKEOVER_TICKS);
        if self.at < takeover_ends {
            return None;
        }

        let amount = self.promised_amount()?;
        let number = self.day_at(self.at);
        let day = self.days.days.get(&number)?;

        let used = day.reserved - day.refunded + self.lost_charges(number).map(|charge| charge.refunded).sum::<u64>();
        let released = self.released(amount, self.steps_at(number, self.at - self.ticks(TAKEOVER_TICKS)));
        released.checked_sub(used).filter(|rest| *rest >= amount / 50)
    }

    fn charge_day(&mut self, replica: usize, permit: &Permit<'_>, reserved: u64, refunded: u64) -> u64 {
        let number = permit.reserved_at().unix_ms() * 1_000 / self.plan.window();
        let day = self.days.days.entry(number).or_default();
        day.reserved += reserved;
        day.refunded += refunded;
        self.days.pods[replica].unheard.push(Charge { at: self.at, day: number, reserved, refunded });
        number
    }

    pub(in crate::fleet) fn admit_in_day(
        &mut self,
        replica: usize,
        ticket: u64,
        request: Request,
        mut permit: Permit<'static>,
    ) {
        self.line(Some(replica), || format!("admits request {} for {}", request.number, request.reserved()));
        self.oracle.figures.admitted += 1;

        self.observe_amounts();
        let day = self.charge_day(replica, &permit, request.reserved(), 0);
        self.check_day(day);

        if request.end != End::Cancelled {
            permit.start();
        }
        let Some(process) = &mut self.replicas[replica].process else { return };
        let ends = self.at + request.hold;
        process.flights.insert(ticket, Flight { permit, request, arrived_ms: 0, ends });
        self.queue.push(ends, Event::End { replica, permit: ticket });
    }

    pub(in crate::fleet) fn settle_in_day(&mut self, replica: usize, request: &Request, permit: &Permit<'_>) {
        let used = if request.end == End::Cancelled { 0 } else { request.actual() };
        self.charge_day(replica, permit, 0, request.reserved() - used);
    }

    fn check_day(&mut self, number: u64) {
        let day = &self.days.days[&number];
        let steps = self.steps_at(number, self.at + (self.plan.clock_range_ms + 1) * 1_000);
        let size_of_step = |step| self.released(day.largest, step) - self.released(day.largest, step - 1);

        let doubled: u64 = day.doubled.iter().map(|step| size_of_step(*step)).sum();
        let unheard =
            if self.keeps_shares() { 0 } else { self.lost_charges(number).map(|charge| charge.reserved).sum() };
        let forgotten = day.forgotten;

        let used = day.reserved - day.refunded;
        let most = self.released(day.largest, steps);
        let agreed = match self.promised_amount() {
            Some(amount) if number == self.day_at(self.at) => self.released(amount, steps),
            _ => most,
        };

        for (invariant, released) in [("a day stays within its limit", most), ("a lowered amount applies", agreed)] {
            if used > released + unheard + doubled + forgotten {
                self.oracle.violated(self.at, invariant, || {
                    format!(
                        "{used} used of {released} released, with allowances of {unheard} for unheard usage, {doubled} \
                         for cuts and {forgotten} for forgotten usage"
                    )
                });
            }
        }

        if used > most {
            self.reach("a day exceeded its limit, as stated");
            self.oracle.figures.overshoot_max = self.oracle.figures.overshoot_max.max((used - most) as i64);
        }
    }

    pub(in crate::fleet) fn count_days(&mut self) {
        self.oracle.figures.windows += self.days.days.values().filter(|day| day.reserved > 0).count() as u64;
    }
}
