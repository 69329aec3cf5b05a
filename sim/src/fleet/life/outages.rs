//! The operator of the scenarios of the presets.

use quotum::ledger::{Learned, LimitId};
use quotum::{Limiter, Unit};

use super::record::{BrokenLink, FullDisk};
use super::{Limit, SickPod, Step};
use crate::Micros;
use crate::fleet::DEPLOYMENT;
use crate::fleet::world::World;
use crate::life::{Damage, Outage, Outages, Sickness};
use crate::scenario::Plan;

/// For this long, a pod that is cut off can still take its peers for reachable.
const CUT_NOTICED_WITHIN: Micros = 1_000_000;

/// Gives a pod the provider's limit, which is half of the configured one.
pub(in crate::fleet) fn report_provider_limit(limiter: &Limiter, plan: &Plan) {
    if plan.outages().is_some_and(|outages| outages.has_learned_limit) {
        let learned = Learned { limit: Limit::Fixed.amount(plan) / 2, others: 0, seen: None, at: limiter.now() };
        limiter.receive_learned(LimitId::of(DEPLOYMENT), Unit::Tokens, learned);
    }
}

impl World {
    pub(super) fn outages(&self) -> Outages {
        self.plan.outages().expect("only a plan with outages gets here")
    }

    /// Returns whether a pod that starts now runs without the plan's preset.
    pub(in crate::fleet) fn lacks_preset(&self) -> bool {
        self.plan.outages().is_some_and(|outages| outages.adds_preset) && self.life.record.preset_added.is_none()
    }

    /// Returns whether an action has to wait.
    pub(super) fn delays(&self, outage: Outage) -> bool {
        match outage {
            Outage::AwaitExits => self.by_addr.values().any(|it| self.life.stopped.contains(it)),
            Outage::AwaitCalm => self.at < self.calm_from(),
            _ => false,
        }
    }

    pub(super) fn begin_outage(&mut self, outage: Outage) {
        match outage {
            Outage::Start(slot) => self.start_with_latest_limits(slot),
            Outage::Crash(slot) => {
                let replica = self.at_slot(slot);
                self.life.record.crashed.extend(replica);
                self.kill(slot, self.plan.end);
            }
            Outage::Stall { slot, lasts } => {
                let Some(replica) = self.at_slot(slot) else { return };
                let until = self.at + lasts;
                self.record_cut(vec![slot], until);
                self.life.sick = Some(SickPod { replica, sickness: Sickness::Pause, since: self.at, until });
            }
            Outage::Cut { slot } => {
                self.cut_off(vec![slot]);
                self.plant_at_cut(slot);
            }
            Outage::CutGroup { slots } => self.cut_off(Vec::from_iter((0..128).filter(|slot| slots >> slot & 1 == 1))),
            Outage::BreakLink { slots: [one, other] } => {
                self.links.one_way.extend([(one, other), (other, one)]);
                self.life.record.broken_links.push(BrokenLink { slots: [one, other], lasts: self.at..self.plan.end });
                self.reach("one link was broken");
            }
            Outage::Heal => {
                self.life.record.end_cut(self.at);
                self.links.cut_off.clear();
                self.links.one_way.clear();
            }
            Outage::Edit => {
                for slot in 0..self.slots.len() {
                    self.slot_versions.entry(slot).or_insert(0);
                }
                self.versions.push(self.plan.quotas.clone());
                self.sets.push(0);
                self.life.record.edits.push(self.at);
            }
            Outage::Reload(slot) => self.reload(slot),
            Outage::AddPreset => self.life.record.preset_added = Some(self.at),
            Outage::Reboot => self.reboots += 1,
            Outage::FillDisk { slot, full_disk } => {
                self.stores.entry(slot).or_default().set_full(Some(full_disk));
                self.life.record.full_disks.push(FullDisk { slot, lasts: self.at..self.plan.end });
                self.reach("a disk was full");
            }
            Outage::ClearDisks => {
                self.stores.values().for_each(|store| store.set_full(None));
                self.life.record.clear_disks(self.at);
            }
            Outage::DamageFile { slot, damage } => self.damage_file(slot, damage),
            Outage::Take { percent } => self.begin_taking(percent),
            Outage::Overload => self.overload(),
            Outage::TakeSlots => self.take_slots(),
            Outage::End => {
                self.judge_run();
                self.plan.end = self.at;
            }
            Outage::AwaitExits | Outage::AwaitCalm => {}
        }
    }

    fn cut_off(&mut self, slots: Vec<usize>) {
        let pods = slots.iter().filter_map(|slot| self.at_slot(*slot)).count();
        if pods > 1 {
            let is_half = 2 * pods == self.by_addr.len();
            self.reach(if is_half { "a fleet was split in halves" } else { "several pods were cut off" });
        }

        self.links.cut_off.clone_from(&slots);
        self.life_step_after(CUT_NOTICED_WITHIN, Step::NoticeCut(self.life.record.cuts.len()));
        self.record_cut(slots, self.plan.end);
    }

    fn start_with_latest_limits(&mut self, slot: usize) {
        if slot == self.slots.len() {
            self.new_slot();
        }
        if self.by_addr.is_empty() && !self.replicas.is_empty() {
            self.life.record.cold_starts.push(self.versions.len() - 1);
            self.plant_at_cold_start();
            if self.plan.persists_state {
                self.reach("all pods restarted with state");
            }
        }

        self.slot_versions.insert(slot, self.versions.len() - 1);
        self.start(slot);
    }

    fn damage_file(&mut self, slot: usize, damage: Damage) {
        let position = self.life.rng.index(1 << 20);
        self.stores.entry(slot).or_default().damage(damage, position);
        self.reach("a state file was damaged");

        // The records of the usage can be read without the header.
        if damage != Damage::Header {
            self.life.record.damaged.extend(self.replicas.iter().rposition(|replica| replica.slot == slot));
        }
    }

    fn reload(&mut self, slot: usize) {
        self.reconfigure(slot, self.versions.len() - 1);
        self.life.record.actions.push(self.at);
        self.life.record.reloads.insert(self.versions.len() - 1, self.at);

        let process = self.at_slot(slot).and_then(|replica| self.replicas[replica].process.as_mut());
        if let Some(process) = process
            && let Some(load) = &mut process.life_load
        {
            load.apply_edit(&process.limiter, &self.plan);
        }
    }
}
