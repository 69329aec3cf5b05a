//! Two reference buckets: an ideal one that the fleet must not overdraw, and the tokens that the fleet must still have.
//!
//! Times are signed here, because a new fleet's oldest slices begin before the run.

use std::ops::Range;

use quotum::Denied;
use quotum::ledger::FirstWindow;

use super::Charge;
use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::fleet::world::World;
use crate::life::outage_time;

/// A bucket holds the refills of 7 slices, and its window lasts 8.25 slices.
const LIFETIME: i64 = 7;
const SECOND: i64 = 1_000_000;
/// How long before a slice its members and its amount are fixed, at most.
const LEAD: i64 = 2 * SECOND;
/// A new pod has no share of a slice that starts within this time.
const JOIN: i64 = 6 * SECOND;

impl World {
    fn slice_length(&self) -> i64 {
        self.plan.window() as i64 / 1_000 * 4 / 33 * 1_000
    }

    fn slice_start(&self, at: i64) -> i64 {
        at - ((EPOCH_MS * 1_000 + self.plan.phase) as i64 + at) % self.slice_length()
    }

    /// Returns the largest difference between two clocks.
    fn skew(&self) -> i64 {
        2_000 * self.plan.clock_range_ms as i64
    }

    /// Returns the time in which all pods notice an event and report its effect.
    fn spread(&self) -> i64 {
        self.skew() + 5 * self.plan.interval.as_micros() as i64
    }

    fn last_cold_start(&self) -> i64 {
        self.buckets.cold_starts.last().map_or(0, |at| *at as i64)
    }

    /// Returns the amounts that may apply to slices that start at `start` or later.
    fn amounts_since(&self, start: i64) -> impl Iterator<Item = u64> {
        let fixed = start - LEAD - self.spread();
        self.buckets
            .amounts
            .iter()
            .filter(move |amount| amount.until.is_none_or(|at| at as i64 >= fixed))
            .map(|amount| amount.tokens)
    }

    /// Checks every interval that ends now against the burst and the refill.
    pub(super) fn check_ideal_bucket(&mut self) {
        let forgets = self.plan.settings.first_window == FirstWindow::Admit && !self.plan.persists_state;
        let since = if forgets { self.last_cold_start() as u64 } else { 0 };
        let window = self.plan.window();

        let mut used = 0;
        for charge in self.buckets.charges.values().rev().take_while(|charge| charge.at >= since) {
            used += if self.is_unheard(charge) { 0 } else { charge.reserved - charge.refunded };
            let oldest = self.slice_start(charge.at as i64 - self.skew()) - (LIFETIME - 1) * self.slice_length();
            let burst = self.amounts_since(oldest).max().unwrap_or(0);
            let most = burst + burst * (self.at - charge.at + self.skew() as u64) / window;

            if used + burst / 4 > most {
                self.reached.insert("the ideal bucket was nearly empty");
            }
            if used > most {
                self.oracle.violated(self.at, "an ideal bucket is never overdrawn", || {
                    format!("{used} used in {} ms, in which it has {most}", (self.at - charge.at) / 1_000)
                });
            }
        }
    }

    /// Returns whether no tokens are on their way between pods or between slices.
    pub(super) fn is_bucket_settled(&self) -> bool {
        let now = self.at as i64;
        self.slice_start(now - self.spread()) == self.slice_start(now + self.skew())
            && now >= self.last_change as i64 + self.spread()
            && self.by_addr.values().all(|replica| !self.buckets.stopped.contains_key(replica))
    }

    /// Returns the largest request that any pod must serve now.
    ///
    /// Each pod spends its own oldest tokens, which can be the fleet's newest. So a request is deducted from the newest.
    pub(super) fn tokens_due(&self) -> u64 {
        if !self.is_bucket_settled() || self.plan.network.loss > 0.0 {
            return 0;
        }

        let current = self.slice_start(self.at as i64);
        let length = self.slice_length();
        let mut due = 0;
        let mut unpaid = 0_u64;
        for start in (0..LIFETIME).map(|age| current - age * length) {
            let slice = start..start + length;
            let charges =
                self.buckets.charges.values().filter(|charge| slice.contains(&(charge.at as i64 + self.skew())));
            unpaid += charges.map(|charge| charge.reserved).sum::<u64>();

            let refill = self.amounts_since(start).min().unwrap_or(0) * length as u64 / self.plan.window();
            // Each pod's share may be rounded down.
            let kept = ((refill as f64 * self.part_kept(&slice)) as u64).saturating_sub(self.replicas.len() as u64);

            due += kept.saturating_sub(unpaid);
            unpaid = unpaid.saturating_sub(kept);
        }
        due
    }

    /// Returns the time from which, with `whole_limit`, no start, stop or reload explains a rejection.
    pub(super) fn bucket_calm_from(&self) -> Micros {
        let starts_and_ends = self.replicas.iter().map(|replica| replica.died.unwrap_or(replica.born));
        let last_event = starts_and_ends.chain(self.last_reconfigured).max().unwrap_or(0);
        let recovery = outage_time(self.plan.interval.as_micros() as Micros) + self.skew() as Micros;

        // Tokens without a holder are taken over anew in each slice. In a long one, that may take as long as after an event.
        let has_long_slices = self.slice_length() as Micros > recovery;
        let slice_start = self.slice_start(self.at as i64).max(0) as Micros;
        recovery + if has_long_slices { last_event.max(slice_start) } else { last_event }
    }

    /// Returns whether a crash can have kept the peers and the state file from hearing of a request.
    fn is_unheard(&self, charge: &Charge) -> bool {
        let ticks = if self.plan.network.loss > 0.0 { 10 } else { 3 };
        let reported = charge.at + ticks * self.plan.interval.as_micros() as Micros;
        let has_crashed = self.replicas[charge.replica].died.is_some_and(|at| at <= reported);
        self.plan.preset.is_some() && has_crashed && !self.buckets.stopped.contains_key(&charge.replica)
    }

    /// Returns the fraction of a slice's refill that no stated loss can have taken.
    fn part_kept(&self, slice: &Range<i64>) -> f64 {
        // A takeover ignores 1% of the bucket.
        if self.plan.preset.is_some() && self.at >= self.bucket_calm_from() {
            return 0.98;
        }

        let admits = self.plan.settings.first_window == FirstWindow::Admit;
        let recovery = self.plan.buckets.as_ref().map_or(0, |script| script.recovery) as i64;
        let fixed = slice.start - JOIN - self.spread();

        // Without state files, only the pods since the last cold start matter.
        let since = if self.plan.persists_state { 0 } else { self.last_cold_start() };
        let pods = self.replicas.iter().enumerate().filter(|(_, pod)| pod.born as i64 >= since);

        let mut keepers = 0_u32;
        let mut losers = 0_u32;
        for (number, pod) in pods {
            let born = pod.born as i64;
            let died = pod.died.map_or(i64::MAX, |at| at as i64);
            match self.buckets.stopped.get(&number).map(|at| *at as i64) {
                None if pod.is_alive() => keepers += u32::from(born < fixed),
                None if died + recovery < fixed => {}
                None if died < slice.start + self.spread() || self.may_hold_others_tokens(number, slice) => return 0.0,
                None => losers += 1,
                Some(_) if died + LEAD + self.spread() < slice.start => {}
                Some(stopped) if stopped < slice.end + self.skew() => losers += 1,
                Some(_) => keepers += u32::from(born < fixed),
            }
        }

        match keepers {
            0 => f64::from(admits && losers == 0 && fixed - 2 * SECOND < self.last_cold_start()),
            _ => f64::from(keepers) / f64::from(keepers + losers),
        }
    }

    /// Returns whether a crashed pod may have inherited or borrowed tokens of this slice.
    fn may_hold_others_tokens(&self, replica: usize, slice: &Range<i64>) -> bool {
        let died = self.replicas[replica].died.unwrap_or(self.at) as i64;
        let mut exits = self.buckets.stopped.keys().filter_map(|stopped| self.replicas[*stopped].died);
        exits.any(|at| (slice.start - self.spread()..=died).contains(&(at as i64)))
            || self
                .buckets
                .charges
                .values()
                .any(|charge| charge.replica == replica && charge.at as i64 >= slice.start - JOIN)
    }

    pub(super) fn judge_due_request(&mut self, tokens: u64, due: u64, denied: Option<&Denied>) {
        if let Some(denied) = denied {
            self.oracle.figures.wrongful += 1;
            self.oracle.violated(self.at, "a bucket keeps its tokens", || {
                format!("a request for {tokens} is rejected although {due} must be left: {denied}")
            });
        }

        // A request covers an event only if the refills since then cannot pay for it.
        let refill = self.versions[self.versions.len() - 1][0].amount() * 4 / 33;
        let oldest = self.slice_start(self.at as i64) - (tokens / refill) as i64 * self.slice_length();
        let is_covered = |at: &u64| tokens > refill && *at as i64 > oldest;

        let has_ended = |was_stopped: bool| {
            let ends = self.replicas.iter().enumerate().filter(|(_, pod)| pod.died.iter().any(is_covered));
            ends.into_iter().any(|(number, _)| self.buckets.stopped.contains_key(&number) == was_stopped)
        };
        let has_restarted = self.buckets.cold_starts.iter().skip(1).any(is_covered);

        let cases = [
            ("tokens were due in a new fleet", is_covered(&0)),
            ("tokens were due after a reload", self.last_reconfigured.iter().any(is_covered)),
            ("tokens were due after a pod left", has_ended(true)),
            ("tokens were due after a crash", has_ended(false)),
            ("tokens were due from state files", self.plan.persists_state && has_restarted && has_ended(true)),
        ];
        self.reached.extend(cases.into_iter().filter_map(|(case, occurred)| occurred.then_some(case)));
    }
}
