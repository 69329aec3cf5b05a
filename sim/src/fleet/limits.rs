//! Limit changes at run time, rolled out one pod at a time.
//!
//! Invariant: the oracle, which checks usage against the limits, is notified before the first replica is reconfigured,
//! and again after the last one.

use std::time::Duration;

use quotum::ledger::{Endpoint, OnSilence, WindowKind};
use quotum::{Builder, Limiter, Policy, Quota};

use super::DEPLOYMENT;
use super::lifecycle::deployment_name;
use super::queue::Event;
use super::world::World;
use crate::Micros;
use crate::canary::{self, Canary};

impl World {
    /// Returns the version of the limits (an index into `versions`) for a process at address number `slot`.
    pub(super) fn version_of(&self, slot: usize) -> usize {
        let first = if slot < self.plan.slots { 0 } else { self.versions.len() - 1 };
        self.slot_versions.get(&slot).copied().unwrap_or(first)
    }

    /// Returns the limiter configuration for a version of the limits.
    pub(super) fn deployments(&self, version: usize) -> Builder {
        if let Some(builder) = self.pods.as_ref().and_then(|pods| pods.configured()) {
            return builder;
        }

        let guarded = self.options.canary != Some(Canary::NoEdgeGuard);
        let edge = if guarded { self.plan.edge } else { Duration::ZERO };
        let mode = self.plan.sets.get(self.sets[version]).map_or(self.plan.mode, |set| set.mode);
        let mode = canary::mode(self.options.canary, mode);
        // Planted bug: the new limits get a different id, so the shares allocated under the old id are forgotten.
        let forgets = self.options.canary == Some(Canary::DealtForgotten) && version > 0;
        let limit_id = forgets.then(|| format!("limits {version}"));
        let policy = Policy { wait: self.plan.wait, edge, mode, limit_id };
        let quotas = &self.versions[version];

        let mut builder = Limiter::builder();
        if self.options.canary == Some(Canary::NoGuardAtStarts) {
            builder = builder.clock_ahead(Duration::ZERO);
        }
        if let Some(script) = &self.plan.in_flight {
            builder = builder.max_parallel_requests(DEPLOYMENT, script.limit);
        }

        if self.lacks_preset() {
            // A pod of 0.8.0 without a preset stores no usage. Nor does one with this preset, whose gossip the plan replaces.
            builder = builder.preset(quotum::Preset::NeverExceed);
        } else if let Some(preset) = self.plan.preset {
            builder = builder.preset(preset);
        }
        if self.plan.life.is_some() {
            builder = super::life::add_deployments(builder, &self.plan, &policy, version);
        }

        if self.plan.unknown || !self.plan.sets.is_empty() {
            let builder = builder.deployment(deployment_name(false), [Quota::requests(1).per_second()]);
            if quotas.is_empty() {
                return builder;
            }

            // Planted bug: each version has slightly shorter slices, so a second bucket replaces the first.
            let is_replaced = self.options.canary == Some(Canary::BucketReplaced);
            let shorten = |quota: &Quota| quota.bucket(quota.amount() - quota.amount() * version as u64 / 5_000);
            let quotas = quotas.iter().map(|quota| if is_replaced { shorten(quota) } else { *quota });
            let is_enlarged = self.options.canary == Some(Canary::BucketEnlarged) && version > 1;
            let quotas = quotas.map(|quota| if is_enlarged { enlarged(quota) } else { quota });
            return self.with_classes(builder.deployment_with(DEPLOYMENT, quotas, policy));
        }

        let quotas = quotas.iter().map(|quota| canary::quota(self.options.canary, *quota));
        self.with_classes(builder.deployment_with(DEPLOYMENT, quotas, policy))
    }

    fn with_classes(&self, builder: Builder) -> Builder {
        if self.plan.classes.is_empty() {
            return builder;
        }
        builder.classes(DEPLOYMENT, self.plan.classes.iter().copied())
    }

    /// Scales all limits to `percent` of the plan's amounts, reconfiguring one pod after another, `pause` apart.
    pub(super) fn roll_out(&mut self, percent: u64, pause: Micros) {
        let quotas: Vec<Quota> = self.plan.quotas.iter().map(|quota| scaled(*quota, percent)).collect();
        self.oracle.rolls_out(&quotas, self.true_ms());

        self.pin_versions();
        self.versions.push(quotas);
        self.sets.push(0);

        let version = self.versions.len() - 1;
        for slot in 0..self.slots.len() {
            self.queue.push(self.at + 1 + slot as Micros * pause, Event::Reconfigure { slot, version });
        }
    }

    /// Makes `plan.sets[to]` the latest version of the limits, without reconfiguring any pod.
    pub(super) fn add_version(&mut self, to: usize) {
        self.pin_versions();
        self.versions.push(self.plan.sets[to].quotas.clone());
        self.sets.push(to);
    }

    /// Makes existing pod addresses keep their current limits until their turn. Addresses added later start with the
    /// latest ones.
    fn pin_versions(&mut self) {
        for slot in 0..self.slots.len() {
            let version = self.version_of(slot);
            self.slot_versions.insert(slot, version);
        }
    }

    /// Switches the deployment to the limits `plan.sets[to]`, at address number `only`, or else at every pod, `pause`
    /// apart.
    pub(super) fn change(&mut self, to: usize, only: Option<usize>, pause: Micros) {
        self.add_version(to);
        let version = self.versions.len() - 1;

        let slots = only.map_or(0..self.slots.len(), |slot| slot..slot + 1);
        for (index, slot) in slots.enumerate() {
            self.queue.push(self.at + 1 + index as Micros * pause, Event::Reconfigure { slot, version });
        }
    }

    /// Gives the process at address number `slot` this version of the limits, unless it already has it or a later one.
    pub(super) fn reconfigure(&mut self, slot: usize, version: usize) {
        if self.version_of(slot) >= version {
            return;
        }

        self.slot_versions.insert(slot, version);
        self.trace.note(&[13, slot as u64, version as u64]);
        if let Some(replica) = self.at_slot(slot) {
            self.reconfigure_replica(replica, version);
        }

        if (0..self.slots.len()).all(|slot| self.version_of(slot) >= version) {
            self.reach("limits changed everywhere");
            let true_ms = self.true_ms();
            if self.plan.sets.is_empty() && self.plan.life.is_none() {
                self.oracle.rolled_out(version, true_ms);
            }
            self.measure_change(version);
        }
    }

    fn reconfigure_replica(&mut self, replica: usize, version: usize) {
        self.line(Some(replica), || format!("is reconfigured to version {version} of the limits"));
        self.last_reconfigured = Some(self.at);
        self.replicas[replica].version = version;

        if self.plan.days.is_some() {
            self.observe_amounts();
        }
        let true_ms = self.true_ms();
        if let Some(changes) = &mut self.oracle.changes {
            changes.reconfigured(replica, self.sets[version], true_ms);
        }

        self.set_clock(replica);
        match self.options.canary {
            Some(Canary::OldLimitKept) if replica == 0 => return,
            Some(Canary::ShareInTwoVersions | Canary::SwitchInsideAWindow) => {
                return self.reconfigure_wrongly(replica, version);
            }
            _ => {}
        }

        let builder = self.deployments(version);
        let is_removed = self.versions[version].is_empty();
        let Some(process) = &mut self.replicas[replica].process else { return };
        process.limiter = process.limiter.reconfigure(builder).expect("the plan's quotas are valid");

        // A deployment handle obtained before a change of limits must keep working. To test that, every second pod
        // keeps its old handle.
        let is_kept = !replica.is_multiple_of(2) && process.has_deployment && self.plan.days.is_none();
        if is_removed {
            self.reached.insert(if is_kept {
                "a removed deployment's handle is kept"
            } else {
                "a deployment is removed"
            });
            if !is_kept {
                process.handle =
                    process.limiter.handle(deployment_name(false)).expect("this deployment is always configured");
            }
            process.has_deployment = is_kept;
            if !is_kept && let Some(changes) = &mut self.oracle.changes {
                changes.forgets(replica);
            }
            return self.flush(replica);
        }

        if !is_kept {
            process.handle = process.limiter.handle(DEPLOYMENT).expect("it was just configured");
        }
        process.has_deployment = true;
        self.flush(replica);
    }
}

impl World {
    /// Planted bugs in reconfiguration. Either the old limiter keeps running alongside a new one, or a new limiter
    /// replaces it and takes a second share of the current window.
    fn reconfigure_wrongly(&mut self, replica: usize, version: usize) {
        let inside = self.options.canary == Some(Canary::SwitchInsideAWindow);
        let Some(process) = &self.replicas[replica].process else { return };
        let clock = process.clock.clone();
        let id = self.replicas[replica].id;
        let addr = self.replicas[replica].addr;
        let slot = Endpoint { node: format!("node-{}", addr.ip()).into(), addr, exclusive: self.plan.exclusive };

        let mut settings = self.plan.settings;
        if inside {
            settings.on_silence = OnSilence::FairShare;
            settings.patience = Duration::ZERO;
        }

        let now = self.set_clock(replica);
        clock.set(now - if inside { 30_000 } else { 0 });
        let next = self.limiter(&clock, version);
        next.attach(id, slot, settings, self.plan.interval).expect("a new limiter");
        clock.set(now);

        let Some(process) = &mut self.replicas[replica].process else { return };
        let lookup: Vec<_> = self.by_addr.keys().copied().collect();
        next.with_ledger(|ledger, now| ledger.handle_listing(&lookup, now));

        if inside {
            process.handle = next.handle(DEPLOYMENT).expect("it was just built");
            process.limiter = next;
        } else {
            process.twin = Some(next);
        }
    }
}

/// Scales a quota's amount to `percent`. A bucket is returned unchanged.
fn scaled(quota: Quota, percent: u64) -> Quota {
    let amount = (quota.amount() * percent / 100).max(1);
    let other = Quota::new(quota.unit(), amount, quota.window().duration()).expect("the scaled amount is in range");
    let other = if quota.is_at_once() { other.at_once() } else { other };
    match quota.kind() {
        WindowKind::Bucket { .. } => quota,
        kind => other.of_kind(kind).unwrap_or(quota),
    }
}

/// Planted bug: raises a bucket's amount and burst by 1%.
fn enlarged(bucket: Quota) -> Quota {
    let WindowKind::Bucket { burst } = bucket.kind() else { return bucket };
    Quota::tokens(bucket.amount() * 101 / 100).per(bucket.window().duration()).bucket(burst.get() * 101 / 100)
}
