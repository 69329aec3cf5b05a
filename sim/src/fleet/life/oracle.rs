//! The recovery times of docs/failures.md and docs/internals/simulation.md, and the checks that apply outside them.

use quotum::ledger::LostPods;

use super::{Call, Limit, Loss};
use crate::Micros;
use crate::catalogue::EPOCH_MS;
use crate::fleet::world::World;
use crate::life::{outage_time, takeover_time};
use crate::provider_bucket::{self, Bucket};

/// A death changes the shares of windows that start this long after its confirmation.
const LEAD: Micros = 6_000_000;

const TAKEOVER_TICKS: u64 = 30;
const LOGGED_ROWS: usize = 4_096;

impl World {
    pub(super) fn gossip_interval(&self) -> Micros {
        self.plan.interval.as_micros() as Micros
    }

    pub(super) fn since_epoch(&self, at: Micros) -> Micros {
        EPOCH_MS * 1_000 + self.plan.phase + at
    }

    /// Returns when the next window after `at` has begun on every clock, and its edge has passed.
    pub(super) fn next_window(&self, at: Micros, length: Micros) -> Micros {
        at + length - self.since_epoch(at) % length + 500_000
    }

    fn keeps_lost_shares(&self) -> bool {
        self.plan.losses.lost_pods == LostPods::Keep
    }

    /// Pods that start apart may lack parts of their first windows, as after a loss.
    pub(super) fn expect_cold_start(&mut self) {
        self.expect_loss(false, 0);
    }

    pub(super) fn expect_lost_node(&mut self, listed_for: Micros) {
        let has_majority = self.serving_pods().len() > 1 || self.plan.preset.is_some();
        self.expect_loss(has_majority, listed_for + self.plan.settings.absent_for.as_micros() as Micros);
    }

    pub(super) fn expect_lost_site(&mut self, pods_before: usize, forgotten_after: Micros) {
        let has_majority = 2 * self.serving_pods().len() > pods_before;
        self.expect_loss(has_majority || self.plan.losses.lost_pods == LostPods::Failover, forgotten_after);
    }

    pub(super) fn expect_loss(&mut self, has_majority: bool, mut proven_after: Micros) {
        let interval = self.gossip_interval();
        let takeover = if self.plan.preset.is_some() { outage_time(interval) } else { takeover_time(interval) };

        let takes_over = has_majority && !self.keeps_lost_shares();
        if takes_over && self.plan.losses.lost_pods != LostPods::Failover {
            proven_after = proven_after.min(takeover + self.plan.settings.absent_for.as_micros() as Micros);
        }
        let confirmed = self.at + proven_after + LEAD + TAKEOVER_TICKS * interval;

        // A new pod that has joined through the lost ones takes no share until it gives up on them.
        let patience = if self.has_new_pod(self.at) { self.patience() } else { 0 };
        let noticed = confirmed.min(self.at + takeover.max(patience));
        let taken_over = if takes_over { noticed } else { confirmed };
        self.life.losses.push(Loss { excuses_from: 0, noticed, taken_over, confirmed });
    }

    pub(super) fn last_confirmation(&self) -> Micros {
        self.life.losses.last().map_or(0, |loss| loss.confirmed)
    }

    /// Returns the time from which a loss no longer explains a rejection. Light traffic fits into the survivors' shares,
    /// except under callers' rate limits and slots, of which a survivor may have none.
    fn recovery(&self, loss: &Loss, call: Call) -> Micros {
        let window = call.limit.window(&self.plan);
        match call.limit {
            Limit::CallerDay | Limit::Budget => loss.noticed,
            _ if self.plan.preset.is_some() => loss.taken_over,
            Limit::Fixed | Limit::Sliding | Limit::Bucket | Limit::RequestBucket | Limit::DailyBucket => {
                self.next_window(loss.noticed, window)
            }
            Limit::CallerRate | Limit::TeamRate => self.next_window(loss.taken_over, window),
            Limit::Day if self.keeps_lost_shares() => self.next_window(loss.confirmed, window),
            Limit::CallerSlots if self.plan.losses.lost_pods == LostPods::Failover && call.beside == 0 => {
                loss.noticed + self.gossip_interval()
            }
            Limit::Day | Limit::CallerSlots => loss.confirmed,
            Limit::Slots => loss.noticed,
        }
    }

    pub(super) fn patience(&self) -> Micros {
        self.plan.settings.patience.as_micros() as Micros
    }

    fn has_new_pod(&self, at: Micros) -> bool {
        self.replicas.iter().any(|pod| (pod.born..pod.born + self.patience()).contains(&at))
    }

    /// Returns whether a pod that was new when the window began may lack its share.
    fn lacks_new_share(&self, call: Call) -> bool {
        let passed = self.since_epoch(call.at) % call.limit.window(&self.plan);
        self.has_new_pod(call.at.saturating_sub(passed))
            && match call.limit {
                // It may have been waiting for a lost pod's address. The first loss stands for the fleet's start.
                Limit::Day => self.keeps_lost_shares() && self.life.losses.len() > 1,
                // A lease covers only 2 s, and is renewed once per interval.
                Limit::CallerRate => passed + 2_000_000 < 2 * self.gossip_interval(),
                _ => false,
            }
    }

    /// Returns whether a new pod may lack its share because it still waits for a lost sponsor. Its lease ends
    /// `patience` after the last reply of any sponsor, and one that was stopping at the loss replies until it exits.
    fn awaits_lost_sponsor(&self, call: Call) -> bool {
        if self.plan.preset.is_some() || !call.limit.is_rate() {
            return false;
        }

        let linger = self.plan.life.as_ref().map_or(0, |life| life.linger);
        let last_reply_after = |lost_at: Micros| {
            let stopping = self.replicas.iter().filter(|pod| pod.leaving.is_some_and(|at| at <= lost_at + linger));
            stopping.map(|pod| pod.died.unwrap_or(self.at)).filter(|exit| *exit > lost_at).max()
        };

        let losses = self.replicas.iter().filter(|pod| pod.leaving.is_none()).filter_map(|pod| pod.died);
        let last_replies = losses.filter(|at| self.has_new_pod(*at)).filter_map(last_reply_after);
        let mut lease_ends = last_replies.map(|at| self.last_confirmation().min(at + self.patience()));
        lease_ends.any(|end| call.at < self.next_window(end, call.limit.window(&self.plan)))
    }

    fn is_recovering(&self, call: Call) -> bool {
        // With the preset, a new fleet's buckets are full. The first loss stands for its start.
        let starts_full = self.plan.preset.is_some() && call.limit.is_bucket();
        let mut losses = self.life.losses.iter().skip(usize::from(starts_full));

        self.lacks_new_share(call)
            || self.awaits_lost_sponsor(call)
            || self.sickness_explains(call)
            || losses.any(|loss| (loss.excuses_from..self.recovery(loss, call)).contains(&call.at))
    }

    fn account_of(&self, call: Call) -> (Limit, u8, u64) {
        (call.limit, call.caller, self.since_epoch(call.at) / call.limit.window(&self.plan))
    }

    /// Returns how much of a limit light traffic has left for one burst.
    pub(super) fn rest_of(&self, call: Call) -> u64 {
        match call.limit {
            Limit::Slots | Limit::CallerSlots => call.limit.amount(&self.plan),
            Limit::Sliding | Limit::Bucket | Limit::RequestBucket => call.limit.quota(&self.plan).largest_claim(),
            limit => limit.amount(&self.plan).saturating_sub(*self.life.used.get(&self.account_of(call)).unwrap_or(&0)),
        }
    }

    pub(super) fn count_admission(&mut self, call: Call) {
        self.oracle.figures.admitted += 1;
        *self.life.used.entry(self.account_of(call)).or_default() += call.cost;
        self.oracle.figures.windows = self.life.used.len() as u64;
    }

    /// No link is cut, so no setting of `lost_pods` allows an excess.
    pub(super) fn check_provider_bucket(&mut self, call: Call) {
        let amount = call.limit.amount(&self.plan);
        let full = Bucket::new(amount, self.plan.window() / 1_000);
        let lack = self.life.provider_buckets.entry(call.limit).or_insert(full).take(self.at / 1_000, call.cost);
        if lack > amount {
            self.oracle.violated(self.at, provider_bucket::INVARIANT, || format!("{call:?}: {lack} of {amount}"));
        }
    }

    pub(super) fn judge_rejection(&mut self, call: Call, why: &str) {
        self.oracle.figures.rejected += 1;
        let fits = (call.beside + 1) * call.cost <= self.rest_of(call);
        self.oracle.figures.wrongful += u64::from(fits);

        // A pod that stops rejects its queued requests.
        if fits && self.replicas[call.replica].serves() && !self.is_recovering(call) {
            self.oracle.violated(self.at, "a request that fits is served", || format!("{call:?}: {why}"));
        }
    }

    /// Checks what a client got that took all it could, and ends the run after the last such client.
    pub(super) fn judge_rest(&mut self, call: Call, taken: u64, why: &str) {
        let rest = self.rest_of(call);
        // This covers a few requests that were open when their pod died. It is 0 for slots and callers' rates.
        let margin = rest / 200;
        let text = || format!("{call:?}: got {taken} of {rest}: {why}");

        if taken + margin < rest && !self.is_recovering(call) {
            self.oracle.violated(self.at, "every limit is wholly usable", text);
        }
        if taken > rest + margin && call.limit != Limit::Sliding && !call.limit.is_bucket() {
            self.oracle.violated(self.at, "no limit has grown", text);
        }

        self.life.exhausting -= 1;
        if self.life.exhausting == 0 && !self.has_actions() {
            self.reach("every limit was used up");
            self.plan.end = self.at;
        }
    }

    /// Returns whether all pods are ready, and checks that none takes too long.
    pub(super) fn check_readiness(&mut self) -> bool {
        let Some(pod) = self.serving_pods().into_iter().find(|pod| !self.is_pod_ready(*pod)) else { return true };

        let allowed = self.patience() + takeover_time(self.gossip_interval());
        // Where faults overlap, a running pod can be unready for a moment after another has started.
        let since = if self.plan.outages().is_some() { self.last_event() } else { self.replicas[pod].born };
        if self.at > since + allowed {
            self.oracle.violated(self.at, "a new pod becomes ready", || format!("replica {pod} is not ready"));
        }
        false
    }

    /// Returns the ledgers as text, so that the checks cover every table in them without naming it.
    fn ledgers(&self) -> String {
        let processes = self.replicas.iter().filter_map(|replica| replica.process.as_ref());
        Vec::from_iter(processes.map(|process| process.limiter.with_ledger(|ledger, _| format!("{ledger:?}")))).concat()
    }

    /// Returns about how many values the ledgers hold.
    pub(super) fn table_size(&self) -> usize {
        let text = self.ledgers();
        // The log of changed rows takes days to reach its fixed capacity. Each entry has three values.
        let logged = text.matches("RowId {").count().min(LOGGED_ROWS * self.by_addr.len());
        text.matches(',').count() - 3 * logged
    }

    pub(super) fn check_tables(&mut self) {
        self.reach("the rosters dropped the dead");
        let before = self.life.table_size;
        let size = self.table_size();
        self.line(None, || format!("the ledgers had {before} values, and now have {size}"));
        if size > before + before / 4 {
            self.oracle.violated(self.at, "tables stay bounded", || format!("{before} values grew to {size}"));
        }

        for process in self.replicas.iter().filter_map(|replica| replica.process.as_ref()) {
            let members = process.limiter.status().peers.len() + 1;
            if members != self.by_addr.len() {
                self.oracle.violated(self.at, "tables stay bounded", || format!("a roster has {members} members"));
            }
        }
    }
}
