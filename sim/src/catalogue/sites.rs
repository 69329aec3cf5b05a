//! Scenarios with two or three unequal sites, each with its own DNS name, over slow links. A seed has the same faults
//! with `lost_pods: keep`. The fleet is offered six times its limit.

use std::ops::Range;
use std::time::Duration;

use quotum::Quota;
use quotum::ledger::{Directory, FirstWindow, OnSilence, RosterSettings};

use super::{SECOND, base_plan};
use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::lost_pods::{RemoteName, Sites, Usable};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Promise, Scenario};
use crate::workload::Costs;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "sites-keep",
    description: "sites are cut off, lost, restarted and added: each keeps its share",
    default_seeds: 6 * CASES.len() as u64,
    twice_every: 50,
    draw,
    requires: Requires::NOTHING,
}];

const CASES: [fn(&mut Draft); 5] =
    [Draft::long_cut, Draft::lost_site, Draft::rollout_in_cut, Draft::new_site, Draft::unreliable_link];

const WINDOW: Micros = 10 * SECOND;
const ABSENT_FOR: Micros = 20 * SECOND;

/// How soon the promises hold again after a loss, or after a link has returned.
const RECOVERY: Micros = 15 * SECOND;

/// How long a new pod may take to get a share while a site is silent: `patience` and a window.
const JOIN: Micros = 42 * SECOND;

/// The links of a cut fail within this time of each other, and return likewise.
const CUT_SPREAD: Micros = SECOND / 2;

const USABLE: f64 = 0.95;
const NEVER: Micros = Micros::MAX / 2;

/// Requests per window. Every number of pods up to six divides it.
const REQUESTS: u64 = 60;

struct Draft {
    plan: Plan,
    sites: Sites,
    rng: Rng,
    /// When the fault begins: anywhere in a window.
    at: Micros,
}

fn draw(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "sites");
    let sizes = rng.pick::<&[usize]>(&[&[1, 1], &[1, 3], &[3, 1], &[2, 2], &[2, 3], &[3, 2], &[2, 1, 2], &[1, 2, 1]]);
    let of_slot: Vec<usize> = sizes.iter().enumerate().flat_map(|(site, pods)| vec![site; *pods]).collect();
    let mut plan = base_plan(seed, &mut rng, of_slot.len(), WINDOW / SECOND);
    let window = Duration::from_micros(WINDOW);
    plan.quotas = vec![Quota::tokens(REQUESTS * 200).per(window)];
    plan.callers.extend(rng.chance(0.25).then(|| Quota::requests(10).per(window)));
    plan.workload.costs = Costs::Flat { tokens: 200 };
    plan.workload.rate = (6 * REQUESTS * SECOND / WINDOW) as f64;
    plan.workload.hold = (SECOND / 100, SECOND / 2);
    plan.settings = RosterSettings {
        directory: Directory::Name,
        first_window: FirstWindow::Wait,
        absent_for: Duration::from_micros(ABSENT_FOR),
        ..RosterSettings::default()
    };
    let delay = rng.pick(&[10, 75, 150]) * 1_000;
    let remote_name = rng.pick(&[RemoteName::Empty, RemoteName::Empty, RemoteName::Frozen, RemoteName::Current]);
    let sites = Sites { of_slot, delay, remote_name, outage: 0..0 };
    let at = 20 * SECOND + rng.below(WINDOW);
    let mut draft = Draft { plan, sites, rng, at };
    CASES[seed as usize % CASES.len()](&mut draft);
    draft.plan.losses.sites = Some(draft.sites);
    draft.plan
}

impl Draft {
    fn add(&mut self, period: Range<Micros>, fault: Fault) {
        self.plan.faults.push(Scheduled { at: period.start, until: period.end, fault });
    }

    /// Starts a pod at a new address. Calls must be in the order of their times.
    fn join(&mut self, at: Micros, site: usize) {
        self.sites.of_slot.push(site);
        self.add(at..at + 1, Fault::Join);
    }

    /// Drops the datagrams that leave site 0, and with `both_ways` also those that enter it.
    fn cut(&mut self, period: Range<Micros>, both_ways: bool) {
        let pods = self.sites.of_slot.len();
        for (from, to) in (0..pods * pods).map(|link| (link / pods, link % pods)) {
            let [leaves, enters] = [from, to].map(|slot| self.sites.of_slot[slot] == 0);
            if leaves != enters && (leaves || both_ways) {
                let period = period.start + self.rng.below(CUT_SPREAD)..period.end + self.rng.below(CUT_SPREAD);
                self.add(period, Fault::OneWay { from, to });
            }
        }
        self.sites.outage = self.at..period.end;
    }

    /// Requires fractions of the limits in every window that lies within a period.
    fn require(&mut self, period: Range<Micros>, deployment: f64, callers: f64) {
        self.plan.losses.usable.push(Usable { starts: period.start..period.end - WINDOW, deployment, callers });
    }

    /// A cut outlasts `absent_for`. Some last 20 minutes, with the default of 5.
    fn long_cut(&mut self) {
        let mut end = self.at + self.rng.between(2 * ABSENT_FOR, 3 * ABSENT_FOR);
        if self.rng.chance(0.05) {
            (end, self.plan.settings.absent_for) = (self.at + 1_200 * SECOND, RosterSettings::default().absent_for);
        }
        self.cut(self.at..end, true);
        self.require(self.at + RECOVERY..end, USABLE, 0.0);
        self.heal(end);
    }

    /// The link fails several times, in one direction or both.
    fn unreliable_link(&mut self) {
        let mut end = self.at;
        for _ in 0..3 {
            let (start, both_ways) = (end + self.rng.between(SECOND, 6 * SECOND), self.rng.chance(0.5));
            end = start + self.rng.between(SECOND, 3 * ABSENT_FOR / 2);
            self.cut(start..end, both_ways);
        }
        self.heal(end);
    }

    /// Every site but one dies. Later they return at new addresses.
    fn lost_site(&mut self) {
        let (at, pods) = (self.at, self.sites.of_slot.clone());
        let returns = at + self.rng.between(2 * ABSENT_FOR, 3 * ABSENT_FOR);
        for (slot, site) in pods.iter().enumerate().filter(|(_, site)| **site != 0) {
            self.add(at..at + 1, Fault::Crash { slot, down: None, same_slot: false });
            self.join(returns + slot as Micros * SECOND / 10, *site);
        }
        self.sites.outage = at..returns;
        let survivors = pods.iter().filter(|site| **site == 0).count() as f64;
        self.require(at + RECOVERY..returns, USABLE * survivors / pods.len() as f64, 0.0);
        self.heal(returns + ABSENT_FOR);
    }

    /// The pods of site 0, or of all sites, are replaced one by one during a cut.
    fn rollout_in_cut(&mut self) {
        let (pods, replaces_all) = (self.sites.of_slot.clone(), self.rng.chance(0.5));
        let mut at = self.at + self.rng.below(2 * ABSENT_FOR);
        // The other side counts a surge pod that reached it before the cut, and cannot learn that the old pod has left.
        let is_surge_counted = at < self.at + CUT_SPREAD;
        let usable = 1.0 - if is_surge_counted { 1.0 / (pods.len() + 1) as f64 } else { 0.0 };
        for (slot, site) in pods.iter().enumerate().filter(|(_, site)| replaces_all || **site == 0) {
            self.join(at, *site);
            at += JOIN;
            self.add(at..at + 1, Fault::Leave { slot });
        }
        let end = at + 2 * ABSENT_FOR;
        if self.rng.chance(0.25) {
            self.plan.settings.on_silence = OnSilence::Closed;
        } else {
            // The other side cannot count a surge pod, as in any partition (docs/internals/algorithm.md section 20).
            self.plan.losses.extra_halves = 1;
            let limits = 1.0 / pods.len() as f64;
            self.plan.promise = Promise::Bounded { broken: "a new pod gives up on the other site", limits };
            self.require(at + RECOVERY..end, USABLE * usable, 0.0);
            self.require(self.at + RECOVERY..end, 0.9 * usable, 0.0);
        }
        self.cut(self.at..end, true);
        self.heal(end);
    }

    /// Site 0 starts alone. When the others start, names do not cross between sites for less than `patience`.
    fn new_site(&mut self) {
        self.plan.slots = self.sites.of_slot.iter().filter(|site| **site == 0).count();
        let at = self.at + JOIN;
        for (index, site) in self.sites.of_slot.split_off(self.plan.slots).into_iter().enumerate() {
            self.join(at + index as Micros * SECOND / 10, site);
        }
        (self.sites.remote_name, self.sites.outage) = (RemoteName::Empty, 0..at + self.rng.below(28 * SECOND));
        self.require(JOIN..NEVER, USABLE, 0.0);
        self.heal(self.sites.outage.end);
    }

    /// Requires the whole limit, and no more, in two windows after the last fault. No pod is restarted.
    fn heal(&mut self, at: Micros) {
        self.plan.losses.healed = Some(at + RECOVERY);
        self.require(at + RECOVERY..NEVER, USABLE, USABLE);
        self.plan.end = at + RECOVERY + 3 * WINDOW;
        self.plan.storm = self.plan.end;
    }
}
