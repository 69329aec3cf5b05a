//! A lower bound on which pods have a copy of which reservations, derived from what the simulated network did.
//!
//! It never reads a message. It assumes only what quotum promises: over a link that works, a pod's usage arrives within
//! a tick, a new pod fetches all usage, and a leaving pod passes on all that it has.

use std::collections::BTreeMap;

use crate::Micros;

/// How long a link must have worked before it counts. It covers the detection of its recovery and the retries.
const RECOVERY: Micros = 1_500_000;

/// A datagram that takes longer than this counts as lost. No datagram does without a fault.
pub(in crate::fleet) const MAX_DELAY: Micros = 30_000;

/// A link on which nothing has arrived for this long does not work.
const MAX_SILENCE: Micros = 550_000;

/// The horizon of a pod that is gone, once the others have everything that can still be found.
pub(super) const EVERYTHING: Micros = Micros::MAX;

/// For each pod, the time up to which some other pod has its reservations.
type Horizons = BTreeMap<usize, Micros>;

/// The link between two pods, in both directions.
#[derive(Debug, Default)]
struct Link {
    /// When a datagram last arrived at the pod with the lower number, and at the other.
    heard: [Option<Micros>; 2],
    works_from: Micros,
    /// What the two pods had at their first contact, until each has had time to fetch it from the other.
    to_fetch: Option<Horizons>,
}

/// The links between the pods, and the copies that must exist as a result.
#[derive(Debug)]
pub(super) struct Copies {
    /// How long after their first contact two pods know that both replicate usage, and have fetched each other's rows.
    introduction: Micros,
    /// How long a reservation takes to reach all peers.
    lag: Micros,
    links: BTreeMap<(usize, usize), Link>,
    /// When a fault last affected each pod's messages.
    disturbed: BTreeMap<usize, Micros>,
    held: BTreeMap<usize, Horizons>,
}

impl Copies {
    pub(super) fn new(interval: Micros, introduction: Micros) -> Self {
        let lag = interval + MAX_DELAY + 10_000;
        Self { introduction, lag, links: BTreeMap::new(), disturbed: BTreeMap::new(), held: BTreeMap::new() }
    }

    /// Records the arrival of a datagram.
    pub(super) fn arrived(&mut self, from: usize, to: usize, at: Micros) {
        let link = self.links.entry(pair(from, to)).or_default();
        match link.heard[usize::from(to > from)].replace(at) {
            Some(before) if before + MAX_SILENCE >= at => {}
            Some(_) => link.works_from = link.works_from.max(at + RECOVERY),
            None => link.works_from = link.works_from.max(at + self.introduction),
        }

        if link.heard.contains(&None) && link.to_fetch.is_none() {
            let known = link.to_fetch.insert(Horizons::new());
            for held in [from, to].iter().filter_map(|pod| self.held.get(pod)) {
                merge(known, held);
            }
        }
    }

    /// Records that a fault affects the messages between two pods until a time.
    pub(super) fn disturb(&mut self, from: usize, to: usize, until: Micros) {
        let link = self.links.entry(pair(from, to)).or_default();
        link.works_from = link.works_from.max(until + RECOVERY);
        for pod in [from, to] {
            let latest = self.disturbed.entry(pod).or_default();
            *latest = until.max(*latest);
        }
    }

    /// Returns whether a fault has recently affected any of a pod's messages.
    pub(super) fn is_disturbed(&self, pod: usize, at: Micros) -> bool {
        self.disturbed.get(&pod).is_some_and(|until| at < until + RECOVERY)
    }

    pub(super) fn works(&self, one: usize, other: usize, at: Micros) -> bool {
        self.links.get(&pair(one, other)).is_some_and(|link| {
            link.works_from <= at && link.heard.iter().all(|heard| heard.is_some_and(|heard| at <= heard + MAX_SILENCE))
        })
    }

    /// Returns whether the links between all of these pods work.
    pub(super) fn all_work(&self, pods: &[usize], at: Micros) -> bool {
        pods.iter().all(|one| pods.iter().all(|other| one >= other || self.works(*one, *other, at)))
    }

    /// Advances the copies over all links that work.
    pub(super) fn advance(&mut self, running: &[usize], at: Micros) {
        for (&one, &other) in running.iter().flat_map(|one| running.iter().map(move |other| (one, other))) {
            if one < other && self.works(one, other, at) {
                let fetched = self.links.get_mut(&(one, other)).and_then(|link| link.to_fetch.take());
                for (holder, writer) in [(one, other), (other, one)] {
                    if let Some(fetched) = &fetched {
                        merge(self.held.entry(holder).or_default(), fetched);
                    }
                    self.raise(holder, writer, at.saturating_sub(self.lag));
                }
            }
        }
    }

    /// Records that a leaving pod has passed everything to a peer.
    pub(super) fn pass_on(&mut self, from: usize, to: usize) {
        let held = self.held.get(&from).cloned().unwrap_or_default();
        merge(self.held.entry(to).or_default(), &held);
        self.raise(to, from, EVERYTHING);
    }

    pub(super) fn raise(&mut self, holder: usize, writer: usize, horizon: Micros) {
        let known = self.held.entry(holder).or_default().entry(writer).or_default();
        *known = horizon.max(*known);
    }

    /// Returns the time up to which at least one of the `holders` has a pod's reservations.
    pub(super) fn horizon(&self, holders: &[usize], writer: usize) -> Micros {
        holders.iter().filter_map(|holder| self.held.get(holder)?.get(&writer).copied()).max().unwrap_or(0)
    }
}

fn pair(one: usize, other: usize) -> (usize, usize) {
    (one.min(other), one.max(other))
}

fn merge(into: &mut Horizons, from: &Horizons) {
    for (writer, horizon) in from {
        let known = into.entry(*writer).or_default();
        *known = (*horizon).max(*known);
    }
}
