//! The record of a run with a preset.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::limits::Limit;
use crate::Micros;
use crate::judge::Request;

/// The operator's actions and the clients' results. Only the requests' times are since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// By limit and caller.
    pub(super) requests: BTreeMap<(Limit, u8), Vec<Request>>,
    pub(super) cuts: Vec<Cut>,
    pub(super) broken_links: Vec<BrokenLink>,
    /// When each pod has failed its readiness probe.
    pub(super) unready: BTreeMap<usize, Vec<Range<Micros>>>,
    /// The time of the latest probes.
    pub(super) probed: Micros,
    pub(super) crashed: BTreeSet<usize>,
    pub(super) full_disks: Vec<FullDisk>,
    /// The pods whose state files have lost records after their end.
    pub(super) damaged: BTreeSet<usize>,
    /// The versions of the limits with which a pod has started while no other ran.
    pub(super) cold_starts: Vec<usize>,
    /// When a pod was reloaded or told to stop.
    pub(super) actions: Vec<Micros>,
    /// When each edit began.
    pub(super) edits: Vec<Micros>,
    /// The latest reload to each version of the limits.
    pub(super) reloads: BTreeMap<usize, Micros>,
    pub(super) preset_added: Option<Micros>,
}

#[derive(Debug)]
pub(super) struct Cut {
    pub(super) slots: Vec<usize>,
    pub(super) lasts: Range<Micros>,
    pub(super) held: BTreeMap<Limit, u64>,
    pub(super) held_ahead: BTreeMap<Limit, u64>,
}

#[derive(Debug)]
pub(super) struct BrokenLink {
    pub(super) slots: [usize; 2],
    pub(super) lasts: Range<Micros>,
}

#[derive(Debug)]
pub(super) struct FullDisk {
    pub(super) slot: usize,
    pub(super) lasts: Range<Micros>,
}

impl Record {
    pub(super) fn clear_disks(&mut self, at: Micros) {
        for disk in &mut self.full_disks {
            disk.lasts.end = disk.lasts.end.min(at);
        }
    }

    pub(super) fn end_cut(&mut self, at: Micros) {
        let links = self.broken_links.iter_mut().map(|link| &mut link.lasts);
        for lasts in self.cuts.iter_mut().map(|cut| &mut cut.lasts).chain(links) {
            lasts.end = lasts.end.min(at);
        }
    }

    pub(super) fn usage_of(&self, limit: Limit) -> u64 {
        self.requests.get(&(limit, 0)).into_iter().flatten().filter_map(|request| request.used).sum()
    }
}
