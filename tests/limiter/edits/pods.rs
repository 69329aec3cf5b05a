//! A fleet with state directories, whose configuration a test edits.

use std::sync::Arc;
use std::task::Poll;

use quotum::ledger::{Directory, FirstWindow, LostPods, RosterSettings};
use quotum::{Budget, Claim, Quota, Slot, Usd};

use crate::bucket_savings::stop;
use crate::fleet::{Fleet, address, poll};
use crate::state::Folder;

/// 08:00 UTC.
pub(super) const START: u64 = 1_800_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Owner {
    Deployment,
    Caller,
    /// A caller, for whom each token stands for a millionth of a dollar.
    Budget,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Method {
    Reload,
    Rollout,
    Restart,
}

pub(super) struct Pods {
    pub(super) fleet: Fleet,
    _folder: Folder,
    owner: Owner,
    lost_pods: LostPods,
    quotas: Vec<Quota>,
    /// The process that runs at each address.
    pub(super) running: Vec<usize>,
}

impl Pods {
    pub(super) fn new(count: usize, lost_pods: LostPods, owner: Owner, quotas: &[Quota], start_ms: u64) -> Self {
        let (mut fleet, folder) = (Fleet::new(Quota::tokens(1).per_minute(), start_ms), Folder::new());
        fleet.state = Some(folder.0.clone());
        let mut pods =
            Self { fleet, _folder: folder, owner, lost_pods, quotas: quotas.to_vec(), running: vec![0; count] };
        pods.start(0..count);
        pods
    }

    fn start(&mut self, addresses: std::ops::Range<usize>) {
        if self.owner == Owner::Deployment {
            (self.fleet.quota, self.fleet.second_quota) = (self.quotas[0], self.quotas.get(1).copied());
        }
        let settings = RosterSettings { first_window: FirstWindow::Admit, ..RosterSettings::default() };
        self.fleet.pass(1);
        for at in addresses {
            let pod = self.fleet.start(at, Directory::Static, settings);
            self.fleet.pods[pod].limiter.set_lost_pods(self.lost_pods);
            self.running[at] = pod;
            self.define_callers(pod);
            self.fleet.list(pod, &Vec::from_iter((0..self.running.len()).map(address)));
        }
        self.fleet.run(30);
    }

    fn budgets(&self) -> impl Iterator<Item = Budget> {
        self.quotas
            .iter()
            .map(|it| Budget::new(Usd::from_micros(it.amount()), it.window().duration(), it.kind()).unwrap())
    }

    fn define_callers(&self, pod: usize) {
        let limiter = &self.fleet.pods[pod].limiter;
        limiter.caller_slots("team", 1).unwrap();
        match self.owner {
            Owner::Deployment => {}
            Owner::Caller => drop(limiter.callers("team", self.quotas.clone()).unwrap()),
            Owner::Budget => drop(limiter.budgets("team", self.budgets()).unwrap()),
        }
    }

    pub(super) fn apply(&mut self, quotas: &[Quota], method: Method) {
        self.fleet.run(3);
        self.quotas = quotas.to_vec();
        if method == Method::Restart {
            stop(&mut self.fleet, &self.running, 0);
            return self.start(0..self.running.len());
        }
        for (at, pod) in self.running.clone().into_iter().enumerate() {
            match (method, self.owner) {
                (Method::Reload, Owner::Deployment) => self.fleet.reload(pod, quotas.to_vec()),
                (Method::Reload, _) => self.define_callers(pod),
                _ => {
                    stop(&mut self.fleet, &[pod], 0);
                    self.start(at..at + 1);
                }
            }
            self.fleet.run(5);
        }
    }

    fn try_take(&self, pod: usize, tokens: u64) -> bool {
        let pod = &self.fleet.pods[pod];
        match self.owner {
            Owner::Deployment => pod.try_take(tokens),
            Owner::Caller => {
                let team = pod.limiter.callers("team", self.quotas.clone()).unwrap().caller(["a"]);
                team.try_acquire(Claim::tokens(tokens)).map(|permit| permit.settle(tokens)).is_ok()
            }
            Owner::Budget => {
                let (team, cost) =
                    (pod.limiter.budgets("team", self.budgets()).unwrap().caller(["a"]), Usd::from_micros(tokens));
                team.try_acquire(cost).map(|permit| permit.settle(cost)).is_ok()
            }
        }
    }

    /// Sends a request that retries for half a second.
    pub(super) fn send(&mut self, pod: usize, tokens: u64) -> bool {
        (0..5).any(|attempt| {
            self.fleet.run(attempt.min(1));
            self.try_take(pod, tokens)
        })
    }

    /// Spends all that the pods admit in requests of this size.
    pub(super) fn drain(&mut self, size: u64) -> u64 {
        let mut total = 0;
        // A pod that has run out keeps prefetching from the others, so one round is not enough.
        for pod in self.running.repeat(3) {
            total += size * (0..).take_while(|_| self.send(pod, size)).count() as u64;
        }
        total
    }

    /// Returns one of a caller's slots, under this limit.
    pub(super) fn slot(&mut self, pod: usize, limit: u32) -> Option<Slot> {
        let mut request = self.fleet.pods[pod].limiter.caller_slots("team", limit).unwrap().caller(["a"]).acquire();
        loop {
            match poll(&mut request, &Arc::default()) {
                Poll::Ready(slot) => return slot.ok(),
                Poll::Pending => self.fleet.run(1),
            }
        }
    }
}
