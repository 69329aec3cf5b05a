//! The recording of a run with a preset, and its translation into the input of the judge.
//!
//! Invariant: the times at which amounts apply follow from the operator's actions and the manual.

use std::collections::BTreeMap;
use std::ops::Range;

use quotum::ledger::Directory;
use quotum::{Preset, Timestamp};

use super::limits::GENEROUS_WINDOW;
use super::record::{BrokenLink, Cut};
use super::{Call, Limit};
use crate::Micros;
use crate::fleet::world::World;
use crate::judge::{self, Fleet, Request, Shape};
use crate::life::{EditKind, outage_time};

const SECOND: Micros = 1_000_000;
const DAY: Micros = 86_400 * SECOND;

impl World {
    /// Returns the largest difference between two clocks.
    fn clock_skew(&self) -> Micros {
        2_000 * self.plan.clock_range_ms
    }

    /// Returns the time from which no event explains a rejection.
    pub(super) fn calm_from(&self) -> Micros {
        self.last_event() + outage_time(self.gossip_interval()) + self.clock_skew()
    }

    pub(super) fn last_event(&self) -> Micros {
        let record = &self.life.record;
        let starts_and_ends = self.replicas.iter().map(|replica| replica.died.unwrap_or(replica.born));
        let periods =
            record.cuts.iter().map(|cut| &cut.lasts).chain(record.broken_links.iter().map(|link| &link.lasts));
        let cuts = periods.flat_map(|lasts| [lasts.start, lasts.end]);
        let events = starts_and_ends.chain(cuts).chain(record.actions.iter().copied());

        events.filter(|at| *at <= self.at).max().unwrap_or(0)
    }

    pub(super) fn record_cut(&mut self, slots: Vec<usize>, until: Micros) {
        let mut held = BTreeMap::new();
        let mut held_ahead = BTreeMap::new();
        for replica in Vec::from_iter(slots.iter().filter_map(|slot| self.at_slot(*slot))) {
            self.set_clock(replica);
            let limits = Limit::of_deployments(&self.plan);
            let Some(load) = self.life_load(replica) else { continue };
            for &limit in limits {
                *held.entry(limit).or_default() += load.spendable(limit);
                *held_ahead.entry(limit).or_default() += load.held_ahead(limit);
            }
        }
        self.life.record.cuts.push(Cut { slots, lasts: self.at..until, held, held_ahead });
    }

    /// Records what the pods of a cut hold when they notice it, if that is more. They may have finished a takeover.
    pub(super) fn record_noticed_cut(&mut self, index: usize) {
        let pods = self.life.record.cuts[index].slots.iter().filter_map(|slot| self.at_slot(*slot));
        let pods = Vec::from_iter(pods.filter(|replica| self.paused_until(*replica).is_none()));

        for &limit in Limit::of_deployments(&self.plan) {
            let mut held = 0;
            for &replica in &pods {
                self.set_clock(replica);
                held += self.life_load(replica).map_or(0, |load| load.spendable(limit));
            }
            let recorded = self.life.record.cuts[index].held.entry(limit).or_default();
            *recorded = held.max(*recorded);
        }
    }

    /// Probes every pod as a load balancer does. A pod counts as unready from its start or its previous probe.
    pub(super) fn record_readiness(&mut self) {
        let probed = std::mem::replace(&mut self.life.record.probed, self.at);
        for replica in self.serving_pods() {
            if self.paused_until(replica).is_some() || self.is_pod_ready(replica) {
                continue;
            }

            let periods = self.life.record.unready.entry(replica).or_default();
            match periods.last_mut() {
                Some(period) if period.end == probed => period.end = self.at,
                _ => periods.push(probed.max(self.replicas[replica].born)..self.at),
            }
        }
    }

    /// Returns whether a limit that a reload has added may still be waiting for the windows that it replaces.
    fn awaits_windows(&self, limit: Limit) -> bool {
        let reloaded = self.life.record.reloads.values().next_back();
        limit.has_generous_quota(&self.plan)
            && reloaded.is_some_and(|at| self.at < at + 2 * limit.window(&self.plan) + 63 * SECOND)
    }

    /// Returns whether a limit is not yet in force at a pod.
    fn lacks_limit(&self, replica: usize, limit: Limit) -> bool {
        limit.amount_of_version(&self.plan, self.replicas[replica].version).is_none() || self.awaits_windows(limit)
    }

    /// Returns whether a limit is not yet in force at some pod. Only light traffic is sent then.
    pub(super) fn is_being_added(&self, limit: Limit) -> bool {
        self.by_addr.values().any(|replica| self.lacks_limit(*replica, limit))
    }

    /// Records a rejection, or with the time that its response takes an admission.
    pub(super) fn record_decision(&mut self, call: Call, response_time: Option<Micros>) {
        // A pod without the limit counts nothing against it.
        let used = if self.lacks_limit(call.replica, call.limit) { 0 } else { call.used() };
        let request = Request {
            pod: call.replica,
            sent: self.since_epoch(call.at),
            decided: self.since_epoch(self.at),
            clock: self.replicas[call.replica].local_ms(self.at, self.plan.phase) * 1_000,
            ended: self.since_epoch(self.at + response_time.unwrap_or(0)),
            reserved: call.cost,
            used: response_time.map(|_| used),
            is_repeat: call.is_repeat,
        };
        self.life.record.requests.entry((call.limit, call.caller)).or_default().push(request);
    }

    pub(super) fn judge_run(&mut self) {
        let fleet = self.judged_fleet();
        let mut violations = Vec::new();
        for ((limit, caller), requests) in std::mem::take(&mut self.life.record.requests) {
            let judged = self.judged_limit(&fleet, limit, requests);
            let found = self.oracle.judge(&fleet, &judged);
            violations.extend(found.map(|found| (format!("{limit:?} {caller}"), found)));
        }
        if fleet.whole_limit_from.is_some() {
            violations.extend(fleet.check_readiness().err().map(|found| ("readiness".to_owned(), found)));
        }
        if self.oracle.figures.judged_rejections > 0 {
            self.reach("a limit was used up");
        }

        if let Some((name, found)) = violations.into_iter().min_by_key(|(_, found)| found.at) {
            self.oracle.violated(found.at - self.since_epoch(0), found.rule, || format!("{name}: {}", found.text));
        }
        if fleet.whole_limit_from.is_none() && self.reached.contains("quota was taken over") {
            self.oracle.violated(self.at, "never_exceed takes nothing over", || "a pod has reported a takeover".into());
        }

        // Clients use only ready pods, so an unready one would hide its rejections.
        let unready = self.serving_pods().into_iter().find(|pod| !self.is_pod_ready(*pod));
        if let Some(pod) = unready.filter(|_| fleet.whole_limit_from.is_some()) {
            self.oracle.violated(self.at, "every pod is ready in the end", || format!("replica {pod} is not"));
        }
    }

    fn judged_fleet(&self) -> Fleet {
        let record = &self.life.record;
        let period = |from, until| self.since_epoch(from)..self.since_epoch(until);
        let pods = self.replicas.iter().enumerate().map(|(number, replica)| judge::Pod {
            address: replica.slot,
            site: self.plan.losses.sites.as_ref().map_or(0, |sites| sites.of_slot[replica.slot]),
            runs: period(replica.born, replica.died.unwrap_or(self.at + 1)),
            unready: record.unready.get(&number).into_iter().flatten().map(|it| period(it.start, it.end)).collect(),
            has_crashed: record.crashed.contains(&number),
            file: self.judged_file(number),
        });
        let cut =
            |cut: &Cut| judge::Cut { addresses: cut.slots.clone(), lasts: period(cut.lasts.start, cut.lasts.end) };
        let link = |link: &BrokenLink| judge::BrokenLink {
            addresses: link.slots,
            lasts: period(link.lasts.start, link.lasts.end),
        };

        let without_preset = self.replicas.iter().filter(|replica| Some(replica.born) < record.preset_added);
        let preset_from = without_preset.filter_map(|replica| replica.died).max().map_or(0, |at| self.since_epoch(at));

        Fleet {
            whole_limit_from: (self.plan.preset == Some(Preset::WholeLimit)).then_some(preset_from),
            has_state: self.plan.persists_state,
            has_sites: self.plan.losses.sites.is_some(),
            listed: if self.plan.uses_headless_service() { 0 } else { self.plan.slots },
            listed_for: self.plan.delisted_after,
            skew: self.clock_skew(),
            recovery: outage_time(self.gossip_interval()),
            patience: self.plan.settings.patience.as_micros() as Micros,
            pods: pods.collect(),
            cuts: record.cuts.iter().map(cut).collect(),
            broken_links: record.broken_links.iter().map(link).collect(),
            actions: record.actions.iter().map(|at| self.since_epoch(*at)).collect(),
        }
    }

    /// Returns what a pod has left in its state file. Writes resume within a few ticks once there is room.
    fn judged_file(&self, replica: usize) -> judge::File {
        let record = &self.life.record;
        if record.damaged.contains(&replica) {
            return judge::File::Damaged;
        }

        let pod = &self.replicas[replica];
        let ended = pod.died.unwrap_or(self.at);
        let mut disks = record.full_disks.iter().filter(|disk| disk.slot == pod.slot);
        let full = disks.find(|disk| (disk.lasts.start..disk.lasts.end + 3 * self.gossip_interval()).contains(&ended));
        full.map_or(judge::File::Whole, |disk| judge::File::Outdated { since: self.since_epoch(disk.lasts.start) })
    }

    fn judged_limit(&self, fleet: &Fleet, limit: Limit, requests: Vec<Request>) -> judge::Limit {
        let length = limit.window(&self.plan);
        let quota = limit.quota(&self.plan);
        let shape = match limit {
            _ if limit.has_slots() => Shape::InFlight,
            _ if limit.is_bucket() => Shape::bucket(quota),
            // Each quarter of a sliding window admits a fifth of its amount.
            Limit::Sliding => Shape::Window { length: length / 4, steps: 1 },
            Limit::Day if length == DAY && self.outages().is_gradual => Shape::Window { length, steps: 144 },
            _ => Shape::Window { length, steps: 1 },
        };

        // A pod without peers stores each request of a long window.
        let stores_at_once = self.plan.settings.directory == Directory::Alone && limit.is_long();
        let report_ticks = if self.plan.network.loss > 0.0 { 10 } else { 3 };
        let is_callers = Limit::OF_CALLERS.contains(&limit);

        judge::Limit {
            shape,
            is_callers,
            has_classes: !self.plan.classes.is_empty() && !is_callers && !limit.has_slots(),
            other_window: if limit.has_generous_quota(&self.plan) { GENEROUS_WINDOW } else { 0 },
            replacing: self.replacing(limit),
            amounts: self.amounts(fleet, limit),
            report_time: if stores_at_once { 0 } else { report_ticks * self.gossip_interval() },
            held: self.life.record.cuts.iter().map(|cut| cut.held.get(&limit).copied().unwrap_or(0)).collect(),
            held_ahead: self
                .life
                .record
                .cuts
                .iter()
                .map(|cut| cut.held_ahead.get(&limit).copied().unwrap_or(0))
                .collect(),
            requests,
        }
    }

    /// Returns when a reloaded pod may enforce both a rate limit and the window that it replaces.
    fn replacing(&self, limit: Limit) -> Range<Micros> {
        let record = &self.life.record;
        let is_replaced = limit.is_rate() && limit.edit(&self.plan) == Some(EditKind::Replaced);
        let (true, Some(edited), Some(reloaded)) = (is_replaced, record.edits.first(), record.reloads.get(&1)) else {
            return 0..0;
        };
        self.since_epoch(*edited)..self.since_epoch(*reloaded) + 2 * limit.window(&self.plan) + GENEROUS_WINDOW
    }

    /// Returns each amount of a limit, with the time in which it may apply.
    fn amounts(&self, fleet: &Fleet, limit: Limit) -> Vec<(Range<Micros>, f64)> {
        // A learned limit fades a little between two reports.
        if limit == Limit::Fixed && self.outages().has_learned_limit {
            return Vec::from([0.5, 0.51].map(|part| (0..Micros::MAX, limit.amount(&self.plan) as f64 * part)));
        }

        let edits = &self.life.record.edits;
        let part = if limit == Limit::Sliding { 0.2 } else { 1.0 };
        let of_version = |version: usize| {
            let amount = limit.amount_of_version(&self.plan, version)?;
            let from = version.checked_sub(1).map_or(0, |edit| self.since_epoch(edits[edit]));
            let until = if version < edits.len() { self.end_of_amount(fleet, limit, version) } else { Micros::MAX };
            Some((from..until, amount as f64 * part))
        };
        (0..=edits.len()).filter_map(of_version).collect()
    }

    /// Returns until when the amount of a replaced version may apply (docs/guarantees-reference.md#while-limits-change).
    fn end_of_amount(&self, fleet: &Fleet, limit: Limit, version: usize) -> Micros {
        let record = &self.life.record;
        let ended =
            self.replicas.iter().filter(|replica| replica.version == version).filter_map(|replica| replica.died);
        let reloaded = record.reloads.get(&(version + 1)).copied();
        let replaced = ended.chain(reloaded).fold(record.edits[version], Micros::max);
        let known = self.since_epoch(replaced) + fleet.recovery + fleet.skew;

        let length = limit.window(&self.plan);
        let applies_at_once = limit.is_long() && fleet.whole_limit_from.is_some_and(|from| from + length <= known);
        let in_force = if applies_at_once { known } else { known + 2 * length };

        // A bucket keeps the refills of a larger amount. A raise that is taken back within one slice has had none.
        let grid = limit.quota(&self.plan).grid();
        let slice_at = |at: Micros| grid.window_at(Timestamp::from_unix_ms(at / 1_000));
        let began = version.checked_sub(1).map(|edit| self.since_epoch(record.edits[edit]));
        // A fleet that starts without state has a full bucket.
        let starts_full = !self.plan.persists_state && record.cold_starts.contains(&version);
        let has_refills = starts_full || began.is_none_or(|began| slice_at(began) != slice_at(in_force));
        let is_lowered =
            limit.amount_of_version(&self.plan, version) > limit.amount_of_version(&self.plan, version + 1);
        if limit.is_bucket() && is_lowered && has_refills { in_force + length } else { in_force }
    }
}
