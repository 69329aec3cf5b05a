//! The configured classes of callers that share one limit, and their per-window state.
//!
//! A class keeps its number as long as a handle or a permit may refer to it. A class that was removed from the
//! configuration gets no part of the limit, and its number is reused once nothing refers to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::protocols::deployments::windows::class_shares::{ClassDemand, ClassShares};
use crate::quota::{Class, ClassId, ClassNo, DEFAULT_CLASS, Guarantee, Window};
use crate::wallet::HeavyHitters;

/// Maximum number of classes that one limit tracks, including those removed from the configuration.
const MAX_TRACKED_CLASSES: usize = 32;

/// Minimum time for which a class's peak demand is remembered, in milliseconds.
const BLOCK_MS: u64 = 300_000;

/// The classes of callers that share a limit, in the order of their class numbers. Empty if the limit has no classes.
#[derive(Debug, Default)]
pub(crate) struct Classes(Vec<ClassEntry>);

#[derive(Debug)]
struct ClassEntry {
    name: Arc<str>,
    id: ClassId,
    /// The class's weight, which sets its part of the limit relative to other classes. `None` if the class was removed
    /// from the configuration.
    weight: Option<u32>,
    /// Its guaranteed fraction of the limit, in millionths.
    guaranteed: u32,
    rejected: u64,
    heavy_hitters: Arc<HeavyHitters>,
}

impl Classes {
    /// Replaces the configured classes. `is_used` returns whether a handle or permit still refers to a class number.
    pub(crate) fn configure(&mut self, classes: &[Class], is_used: impl Fn(ClassNo) -> bool) {
        // No weight marks a class as removed. Those that are still configured get theirs back below.
        for known in &mut self.0 {
            known.weight = None;
        }

        // A limit with classes always has the default class, at index 0. That index is never reused.
        if self.0.is_empty() && !classes.is_empty() {
            self.0.push(ClassEntry::new(&Class { name: DEFAULT_CLASS.into(), weight: 1 }));
        }
        if !classes.is_empty()
            && let Some(default) = self.0.first_mut()
        {
            default.weight = Some(1); // Overwritten below if the default class is configured explicitly.
        }

        for class in classes {
            // A class keeps its number. A new one takes that of a removed class that nothing refers to, or else a new
            // number. If the table is full, it replaces the last entry.
            let index = self.0.iter().position(|known| known.name == class.name);
            let index = index.or_else(|| {
                (1..self.0.len()).find(|index| {
                    let class = ClassNo::from_index(*index);
                    self.0[*index].weight.is_none() && !is_used(class) && !is_used(class.heavy())
                })
            });
            let index = index.or_else(|| (self.0.len() >= MAX_TRACKED_CLASSES).then_some(MAX_TRACKED_CLASSES - 1));

            match index {
                Some(index) if self.0[index].name == class.name => self.0[index].weight = Some(class.weight),
                Some(index) => self.0[index] = ClassEntry::new(class),
                None => self.0.push(ClassEntry::new(class)),
            }
        }
    }

    /// Returns the count of class numbers in use. Each class has two: one for its heavy hitters (callers that request
    /// far more than the rest) and one for its other callers.
    pub(crate) const fn len(&self) -> usize {
        self.0.len() * 2
    }

    /// Returns a class's detector of heavy hitters, the callers that request far more than the rest.
    pub(crate) fn heavy_hitters(&self, class: ClassNo) -> Option<&Arc<HeavyHitters>> {
        self.0.get(class.index()).map(|known| &known.heavy_hitters)
    }

    /// Returns the number, name and weight of each configured class of callers.
    pub(crate) fn configured(&self) -> impl Iterator<Item = (ClassNo, &Arc<str>, u32)> {
        let all = self.0.iter().enumerate();
        all.filter_map(|(index, known)| Some((ClassNo::from_index(index), &known.name, known.weight?)))
    }

    /// Returns the local number of the class with this wire id.
    pub(crate) fn number_of(&self, id: ClassId) -> Option<ClassNo> {
        self.named(id).or_else(|| self.named(id.heavy()).map(ClassNo::heavy))
    }

    fn named(&self, id: ClassId) -> Option<ClassNo> {
        self.0.iter().position(|known| known.id == id).map(ClassNo::from_index)
    }

    /// Returns the id that identifies a class in messages to peers.
    pub(crate) fn id_of(&self, class: ClassNo) -> Option<ClassId> {
        let id = self.0.get(class.index())?.id;
        Some(if class.is_heavy() { id.heavy() } else { id })
    }

    /// Returns the weights by which the classes share the limit, indexed by class number. A removed class has weight 0.
    pub(crate) fn weights(&self) -> impl Iterator<Item = u32> {
        self.0.iter().flat_map(|known| [known.weight.unwrap_or(0); 2])
    }

    /// Sets the minimum fraction of the limit that is guaranteed to each class. A class that is not listed gets none.
    pub(crate) fn guarantee(&mut self, guarantees: &[Guarantee]) {
        for known in &mut self.0 {
            let own = guarantees.iter().find(|guarantee| guarantee.class == known.name);
            known.guaranteed = own.map_or(0, |guarantee| guarantee.millionths);
        }
    }

    pub(crate) fn has_guarantees(&self) -> bool {
        self.0.iter().any(|known| known.guaranteed > 0)
    }

    /// Returns the guaranteed fractions in millionths, indexed by class number.
    pub(crate) fn guarantees(&self) -> Vec<u64> {
        self.0.iter().flat_map(|known| [u64::from(known.guaranteed); 2]).collect()
    }

    /// Returns the guarantee of the class with this name, in millionths.
    pub(crate) fn guarantee_of(&self, class: &str) -> u32 {
        self.0.iter().find(|known| *known.name == *class).map_or(0, |known| known.guaranteed)
    }

    /// Counts a rejected request.
    pub(crate) fn count_rejection(&mut self, class: ClassNo) {
        if let Some(known) = self.0.get_mut(class.index()) {
            known.rejected += 1;
        }
    }

    /// Returns how many requests of a class were rejected.
    pub(crate) fn rejected(&self, class: ClassNo) -> u64 {
        self.0.get(class.index()).map_or(0, |known| known.rejected)
    }
}

impl ClassEntry {
    fn new(class: &Class) -> Self {
        let heavy_hitters = Arc::new(HeavyHitters::new());
        Self {
            name: Arc::clone(&class.name),
            id: ClassId::of(&class.name),
            weight: Some(class.weight),
            guaranteed: 0,
            rejected: 0,
            heavy_hitters,
        }
    }
}

/// How each open window of one quota is divided among classes of callers, and the classes' recent demand.
#[derive(Debug, Default)]
pub(crate) struct ClassWindows {
    pub(crate) demand: PeakDemand,
    open: BTreeMap<u64, ClassWindow>,
}

#[derive(Debug, Default)]
struct ClassWindow {
    /// This replica's share of the window's quota. If the window releases its quota in several steps, as long ones do,
    /// this is its share of the latest step only.
    share: Option<u64>,
    shares: Option<ClassShares>,
    /// In a window whose quota is released in steps, how the previous step was divided among the classes. It is kept
    /// until the next step is divided, so that each class keeps the unused part of its guaranteed minimum.
    previous: Option<ClassShares>,
    /// Quota allocated to this replica since the classes' guaranteed minimums were last computed. The next computation
    /// adds each class's guaranteed fraction of it.
    uncovered: Option<u64>,
}

impl ClassWindows {
    /// Records that this replica was allocated a new share in window `number`. The current division among the classes
    /// is based on the old share, so it moves to `previous` and a new one will be computed.
    pub(crate) fn allocate(&mut self, number: u64, share: u64) {
        self.restore(number, share);
        let window = self.open.entry(number).or_default();
        window.share = Some(share);
        window.previous = window.shares.take().or(window.previous.take());
    }

    /// Records that this replica has gained `share` more quota in window `number`. Each class gets its guaranteed
    /// fraction of that amount when the window is next divided among the classes.
    pub(crate) fn restore(&mut self, number: u64, share: u64) {
        *self.open.entry(number).or_default().uncovered.get_or_insert(0) += share;
    }

    /// Returns this replica's share of window `number`, if one was recorded. If the window's quota is released in steps
    /// over time, this is its share of the latest step.
    pub(crate) fn share(&self, number: u64) -> Option<u64> {
        self.open.get(&number)?.share
    }

    pub(crate) fn shares(&self, number: u64) -> Option<&ClassShares> {
        self.open.get(&number)?.shares.as_ref()
    }

    pub(crate) fn shares_mut(&mut self, number: u64) -> Option<&mut ClassShares> {
        self.open.get_mut(&number)?.shares.as_mut()
    }

    /// Returns the shares of window `number`, and those of the window before it.
    pub(crate) fn with_previous(&mut self, number: u64) -> Option<(&mut ClassShares, &ClassShares)> {
        let mut both = self.open.range_mut(number.checked_sub(1)?..=number);
        let (_, previous) = both.next()?;
        let previous = previous.shares.as_ref()?;
        let (_, current) = both.next()?;
        Some((current.shares.as_mut()?, previous))
    }

    pub(crate) fn all_shares(&mut self) -> impl Iterator<Item = &mut ClassShares> {
        self.open.values_mut().flat_map(|window| window.shares.iter_mut().chain(&mut window.previous))
    }

    /// Sets how the quota of window `number` is divided among the classes of callers. If the quota is released in
    /// steps, `shares` covers the latest step, and guaranteed quota that a class left unused in the previous step
    /// carries over. `used` is each class's local usage so far.
    pub(crate) fn set_shares(&mut self, number: u64, mut shares: ClassShares, used: &[i64]) {
        let window = self.open.entry(number).or_default();
        let previous = window.shares.take().or(window.previous.take());
        if let Some(previous) = &previous {
            shares.continue_backlogs(previous);
        }
        shares.continue_floors(previous.as_ref(), window.uncovered.take(), used);
        window.shares = Some(shares);
    }

    /// Forgets a window that has closed.
    pub(crate) fn close(&mut self, number: u64) {
        self.open.remove(&number);
    }
}

/// Each class's peak demand per window. Peaks are kept for the current and the previous period of at least five minutes
/// (`BLOCK_MS`), so that old ones expire.
#[derive(Debug, Default)]
pub(crate) struct PeakDemand {
    block: u64,
    peaks: Vec<Peak>,
}

/// One class's peak demand in two consecutive periods.
#[derive(Clone, Copy, Debug, Default)]
struct Peak {
    current: u64,
    previous: u64,
}

impl PeakDemand {
    /// Updates each caller class's peak demand. `asked` holds each class's demand so far in `window`. If a long
    /// window's quota is released in steps over time, `window` is the period of one step.
    pub(crate) fn record(&mut self, asked: &[u64], window: Window) {
        let length_ms = window.length().as_millis() as u64;
        // A block is at least one window long, so that a window's peak is still known in the next one.
        let block = window.start().unix_ms() / BLOCK_MS.max(length_ms);
        if block > self.block {
            // If a whole block has passed without a call, both peaks have expired.
            let is_next = block == self.block + 1;
            for peak in &mut self.peaks {
                *peak = Peak { current: 0, previous: if is_next { peak.current } else { 0 } };
            }
            self.block = block;
        }

        if self.peaks.len() < asked.len() {
            self.peaks.resize(asked.len(), Peak::default());
        }
        for (peak, asked) in self.peaks.iter_mut().zip(asked) {
            peak.current = peak.current.max(*asked);
        }
    }

    /// Returns each class's weight and recent peak demand, from which its share of the next window is computed.
    pub(crate) fn terms(&self, weights: impl Iterator<Item = u32>) -> Vec<ClassDemand> {
        let asked = self.peaks.iter().map(|peak| peak.current.max(peak.previous)).chain(std::iter::repeat(0));
        weights.zip(asked).map(|(weight, asked)| ClassDemand { weight, asked }).collect()
    }
}
