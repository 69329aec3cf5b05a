//! Status reports for operators.
//!
//! Each report is a read-only snapshot, taken under the ledger's lock.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::Ledger;
use crate::membership::liveness::UNREACHABLE_AFTER;
use crate::membership::note::Ignored;
use crate::membership::roster::{Blocked, Directory};
use crate::message::ReplicaId;
use crate::protocols::deployments::limits::{Counters, Switch};
use crate::protocols::deployments::ops::mismatch::Mismatch;
#[cfg(feature = "pod")]
use crate::protocols::deployments::ops::samples::UsageSample;
use crate::quota::{EPSILON, Key, KeyNo, LimitId, LimitNo, Mode, Quota, Shape, Standing, Timestamp, Unit};

/// One replica's view of the cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// This replica's id.
    pub replica: ReplicaId,
    /// Its node name.
    pub node: String,
    /// Its advertised address, or `None` if it is standalone.
    pub addr: Option<SocketAddr>,
    /// Whether this replica is ready for traffic.
    pub ready: bool,
    /// The start of the first window in which this replica takes a share, or `None` until it has joined the fleet.
    pub joined: Option<Timestamp>,
    /// Whether this replica owns a share of the current window of every quota.
    pub has_share: bool,
    /// Whether this replica is leaving the fleet.
    pub leaving: bool,
    /// Problems that block or reduce this replica's share of the limits, each with a fix.
    pub blocked: Vec<Blocked>,
    /// Peers that are unreachable but not confirmed dead, each with the impact and a fix.
    pub silent: Vec<Blocked>,
    /// Whether this replica has been declared dead. If so, it takes no more shares.
    pub declared_gone: bool,
    /// How far this replica's clock has stepped back from the latest time that it showed. No new window starts on this
    /// replica until the clock catches up.
    pub clock_behind: Duration,
    /// The status of every other replica on this replica's member list.
    pub peers: Vec<PeerStatus>,
    /// The status of each limit that this replica enforces.
    pub limits: Vec<LimitStatus>,
    /// The number of quotas that peers have configured and this replica has not, but still tracks.
    pub held: usize,
    /// Counts of ignored messages, by reason.
    #[doc(hidden)]
    pub ignored: Ignored,
}

impl Status {
    /// Returns the reason if this process should be restarted: it has been declared dead, or its clock has stepped back
    /// by more than a minute. A restarted process has a share again by the window after next.
    pub fn stuck(&self) -> Option<String> {
        if self.declared_gone {
            return Some("this process has been declared dead and gets no more quota. Restart it".into());
        }
        let behind = self.clock_behind;
        (behind > MAX_CLOCK_CATCH_UP).then(|| {
            format!(
                "the clock stepped back, and this process cannot start new windows until it catches up in {} s. \
                 Restart the process",
                behind.as_secs()
            )
        })
    }
}

/// If the system clock has stepped back by more than this, the status advises a restart, because no new window can
/// start until the clock catches up. A restart is faster: about ten seconds, plus the wait for a share.
const MAX_CLOCK_CATCH_UP: Duration = Duration::from_secs(60);

/// One replica's view of a peer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The peer's id.
    pub id: ReplicaId,
    /// Its node name.
    pub node: String,
    /// Its gossip address.
    pub addr: SocketAddr,
    /// Whether messages get through in both directions.
    pub reachable: bool,
    /// The time since the last message received directly from this peer, or `None` if there has been none.
    pub staleness: Option<Duration>,
    /// Its clock minus ours, in milliseconds.
    pub skew_ms: Option<i64>,
    /// If the peer has left or is confirmed dead, it takes no share of windows that start at or after this time.
    pub gone: Option<Timestamp>,
}

impl PeerStatus {
    /// Returns the status of a peer from which nothing has been received.
    #[doc(hidden)]
    pub const fn new(id: ReplicaId, node: String, addr: SocketAddr) -> Self {
        Self { id, node, addr, reachable: false, staleness: None, skew_ms: None, gone: None }
    }
}

/// One replica's view of a limit. [`Handle::standings`](crate::Handle::standings) returns the usage of its quotas.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LimitStatus {
    /// The limit's name: its configured `limit_id`, or else the id of its deployment.
    pub name: String,
    /// The enforcement mode.
    pub mode: Mode,
    /// For each quota: its status in the current window, its counters, and how far the fleet may exceed it. The last is
    /// `None` in [`Mode::Observe`], which guarantees nothing.
    #[doc(hidden)]
    pub quotas: Vec<(Standing, Counters, Option<Overshoot>)>,
    /// Quota changes from a config reload that take effect at the start of a later window.
    #[doc(hidden)]
    pub switches: Vec<Switch>,
    /// The number of queued requests.
    pub parked: usize,
    /// Counts of rejected requests, by reason.
    pub refused: BTreeMap<&'static str, u64>,
    /// The number of requests that `observe` mode admitted instead of rejecting.
    pub observed: u64,
    /// Peers that enforce another quota for this limit.
    #[doc(hidden)]
    pub mismatches: Vec<Mismatch>,
}

/// The amount by which the whole fleet may exceed the limit in the current window, in units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Overshoot {
    /// The guaranteed maximum by which the fleet can exceed the limit in this window. Section 11 of
    /// docs/internals/algorithm.md has the formula for each mode.
    pub bound: u64,
    /// This replica's estimate of how far the fleet will exceed the limit in this window. It is not a guarantee.
    pub expected: u64,
}

impl Ledger {
    /// Returns the full status.
    pub fn status(&self, now: Timestamp) -> Status {
        let at = self.fleet.time.now.max(now);
        let mut mismatches = self.deployments.mismatches(&self.fleet, at);
        let limits = self.configured().map(|limit| self.limit_status(limit, &mut mismatches, at)).collect();
        Status { limits, ..self.status_without_limits(now) }
    }

    /// Returns the usage of each window that is running, or that could still change at `since`.
    #[cfg(feature = "pod")]
    pub(crate) fn usage_samples(&self, since: Timestamp, now: Timestamp) -> Vec<UsageSample> {
        self.deployments.usage_samples(since, self.fleet.time.now.max(now))
    }

    /// Returns the status without the limits, of which there may be thousands. Health probes use this.
    pub fn status_without_limits(&self, now: Timestamp) -> Status {
        // Keep the raw reading, because a step back of the clock shows only in its distance from the ledger's time.
        let clock = now;
        let now = self.fleet.time.now.max(now);
        let endpoint = self.fleet.roster.endpoint();
        let attached = self.fleet.roster.directory() != Directory::Alone;

        let peers = self.fleet.roster.everybody().map(|(id, endpoint, gone)| {
            let peer = self.fleet.peers.get(id);
            PeerStatus {
                id,
                node: endpoint.node.to_string(),
                addr: endpoint.addr,
                reachable: gone.is_none() && self.fleet.is_reachable(id, now),
                staleness: peer.map(|peer| now.since(peer.last_seen)),
                skew_ms: peer.map(|peer| self.fleet.clocks.machine_skew_ms(id, endpoint.addr, peer.skew_ms)),
                gone,
            }
        });

        Status {
            replica: self.fleet.roster.me(),
            node: endpoint.node.to_string(),
            addr: attached.then_some(endpoint.addr),
            ready: self.is_ready(now),
            joined: self.fleet.roster.first(),
            has_share: self.has_share(now),
            leaving: self.fleet.roster.is_leaving(),
            blocked: self.blocked(clock),
            silent: self.silent(clock),
            declared_gone: self.fleet.roster.is_declared_gone(),
            clock_behind: self.fleet.clocks.confirmed_step_back().unwrap_or(self.fleet.time.behind(clock)),
            peers: peers.collect(),
            limits: Vec::new(),
            held: self.deployments.limits.held(),
            ignored: Ignored {
                future_answer: self.fleet.roster.future_answers(),
                too_many_keys: self.deployments.limits.not_held(),
                ..self.fleet.notes.ignored
            },
        }
    }

    /// Returns this replica's id.
    pub const fn me(&self) -> ReplicaId {
        self.fleet.roster.me()
    }

    /// Returns the ids and addresses of the live peers, sorted by id.
    ///
    /// A peer that has announced its departure is included while its messages still arrive. It still has to transfer
    /// the quota that its last requests refund, and does so only to replicas that it receives messages from. A peer
    /// that does not know it was declared dead is excluded, and is sent only that fact.
    pub fn peers(&self) -> Vec<(ReplicaId, SocketAddr)> {
        let counted = self.fleet.roster.everybody().filter(|(id, _, gone)| {
            gone.is_none()
                || (!self.fleet.roster.is_unaware(*id) && self.fleet.peers.was_seen_recently(*id, self.fleet.time))
        });
        counted.map(|(id, endpoint, _)| (id, endpoint.addr)).collect()
    }

    /// Returns a counter that increases whenever the member list changes, as when a replica is added, joins or is
    /// confirmed dead.
    pub const fn roster_revision(&self) -> u64 {
        self.fleet.roster.revision()
    }

    /// Returns the address of a replica on the roster, even if it is gone.
    pub fn address_of(&self, id: ReplicaId) -> Option<SocketAddr> {
        self.fleet.roster.address_of(id)
    }

    /// Returns the discovered addresses that have not replied yet.
    pub fn unresolved(&self) -> Vec<SocketAddr> {
        self.fleet.roster.unresolved().collect()
    }

    /// Returns the problems that block or reduce this replica's share, as of the ledger's latest input. `clock` is the
    /// current clock reading, even if it has stepped back.
    pub fn blocked(&self, clock: Timestamp) -> Vec<Blocked> {
        let mut blocked = self.fleet.roster.blocked();
        for block in &mut blocked {
            self.fleet.roster.explain_silence(block, self.fleet.time.now);
        }

        if let Some(problem) = &self.discovery_problem {
            // The roster may already report that there is no discovery result. Replace that problem with the lookup's
            // own error, which is more specific.
            blocked.retain(|other| other.who != problem.who);
            blocked.insert(0, problem.clone());
        }

        blocked.extend(self.fleet.roster.fenced(self.fleet.time.now));
        blocked.extend(self.one_way_failure(clock));
        blocked.extend(self.usage_blocked(self.fleet.time.now));
        let behind = self.fleet.time.behind(clock);
        // Two clocks within the tolerance can differ by twice `EPSILON`, so a smaller step back is not reported.
        blocked.extend((behind > 2 * EPSILON).then(|| Blocked::clock_stepped_back(self.fleet.roster.me(), behind)));

        // `who` is a replica id or an address. If that pod is evidently running, replace the advice about dead pods.
        for block in &mut blocked {
            if ReplicaId::parse(&block.who).is_some_and(|id| self.fleet.is_heard_by_peer(id, self.fleet.time.now)) {
                block.add_heard_by_peer();
            }

            let addr = block.who.parse().ok();
            let addr = addr.or_else(|| self.address_of(ReplicaId::parse(&block.who)?));
            if let Some(why) = addr.and_then(|addr| self.fleet.peers.why_rejected(addr)) {
                block.add_dropped_frames(why);
            } else if let Some(addr) = addr {
                self.fleet.explain_skew(block, addr);
            }
        }

        blocked.extend(self.fleet.clock_problems());
        blocked
    }

    /// Reports a one-way network failure: this replica receives peers' messages, but none of them receives its own.
    fn one_way_failure(&self, clock: Timestamp) -> Option<Blocked> {
        let now = self.fleet.time.now.max(clock);
        let peers = self.fleet.roster.peers().filter_map(|(id, _)| self.fleet.peers.get(id));
        let heard: Vec<_> = peers.filter(|peer| now.since(peer.last_seen) < UNREACHABLE_AFTER).collect();

        // A peer confirms receipt by echoing the send time of our latest frame. That is a raw clock reading, which may
        // step back, so compare it with the raw `clock`.
        let unheard_for = heard.iter().map(|peer| clock.min(now).since(peer.echo)).min()?;
        // Without any echo, `unheard_for` would count from the Unix epoch.
        let has_ever_echoed = heard.iter().any(|peer| peer.echo > Timestamp::ZERO);
        (has_ever_echoed && unheard_for >= UNREACHABLE_AFTER).then(|| {
            Blocked::outgoing_lost(self.fleet.roster.me(), self.fleet.roster.endpoint(), heard.len(), unheard_for)
        })
    }

    /// Returns the peers that have been unreachable for a while but are not confirmed dead. The quota that they own is
    /// unavailable.
    pub fn silent(&self, clock: Timestamp) -> Vec<Blocked> {
        let now = self.fleet.time.now.max(clock);
        let mut problems = Vec::new();
        for (id, endpoint) in self.fleet.roster.peers().filter(|(id, _)| !self.fleet.is_reachable(*id, now)) {
            let peer = self.fleet.peers.get(id).copied().unwrap_or_default();
            // `unheard` is the time since its last frame, and `unechoed` the age of our latest frame that it has
            // confirmed.
            let unheard = now.since(peer.last_seen);
            let unechoed = clock.min(now).since(peer.echo);
            // Skip a peer that has never sent anything. `Roster::blocked` reports those.
            if peer.contact.is_none() || unheard.max(unechoed) < UNREACHABLE_AFTER {
                continue;
            }

            let mut problem = Blocked::unreachable_peer(id, endpoint, unheard, unechoed, self.fleet.roster.directory());
            self.fleet.roster.explain_silence(&mut problem, now);
            // If the pod is evidently running, replace the advice about dead pods.
            if self.fleet.is_heard_by_peer(id, now) {
                problem.add_heard_by_peer();
            }
            if let Some(why) = self.fleet.peers.why_rejected(endpoint.addr) {
                problem.add_dropped_frames(why);
            } else {
                self.fleet.explain_skew(&mut problem, endpoint.addr);
            }
            problems.push(problem);
        }
        problems
    }

    /// Returns whether this replica is ready for traffic: it has joined or is standalone. One that cannot join within
    /// `patience`, or has `on_silence: closed`, is ready once it has completed a discovery lookup and reached a peer.
    /// It is not ready while it is leaving, declared dead, cut off from all peers since its start, or still learning
    /// where callers' quota is held, nor while most replicas show that its time is wrong.
    pub fn is_ready(&self, now: Timestamp) -> bool {
        let awaits_debts = self.fleet.roster.has_joined() && self.deployments.may_hold_taken_rights(&self.fleet);

        !self.fleet.roster.is_leaving()
            && !self.deployments.awaits_history(&self.fleet, now)
            && !awaits_debts
            && !self.fleet.roster.is_declared_gone()
            && !self.fleet.clocks.is_outvoted
            && !self.fleet.roster.is_isolated(now)
            && !self.fleet.roster.awaits_join(now)
            && !self.awaits_peer_details(now)
            && !self.awaits_usage(now)
            && !self.awaits_slots(now)
            && (self.fleet.roster.has_joined()
                || (self.fleet.roster.has_looked()
                    && self.fleet.roster.peers().any(|(id, _)| self.fleet.is_reachable(id, now))))
    }

    /// Returns whether this replica has its share of the current window of every configured limit.
    pub fn has_share(&self, now: Timestamp) -> bool {
        let own =
            self.deployments.limits.iter().filter(|(_, limit)| limit.configured).flat_map(|(_, limit)| &limit.keys);
        let mut states = own.map(|key| &self.deployments.limits.keys[*key]).filter(|state| state.ring.is_in_force(now));
        // A long window is released in steps, so it is enough to have joined by the start of the latest step.
        self.fleet.roster.first().is_some_and(|first| {
            !self.fleet.roster.is_declared_gone()
                && !self.fleet.roster.is_clock_off()
                && !self.fleet.roster.is_fenced(now)
                && states.all(|state| state.slices.latest_step_period(state.window_at(now), now).start() >= first)
        })
    }

    /// Returns the status of each quota of a limit in the window that contains `now`, in key order.
    pub fn standings(&self, limit: &str, now: Timestamp) -> Vec<Standing> {
        let now = self.fleet.time.now.max(now);
        let Some(limit) = self.deployments.limits.number_of(LimitId::of(limit)) else { return Vec::new() };
        let keys = self.deployments.limits.in_force(limit, now);
        keys.map(|key| self.deployments.reported_status(&self.fleet, key, now)).collect()
    }

    /// Like [`Ledger::standings`], but with a bucket's recent usage instead of its level.
    #[cfg(feature = "tower")]
    pub(crate) fn recent_usage(&self, limit: LimitNo, now: Timestamp) -> Vec<Standing> {
        let now = self.fleet.time.now.max(now);
        let keys = self.deployments.limits.in_force(limit, now);
        keys.map(|key| self.deployments.quota_status(&self.fleet, key, now)).collect()
    }

    /// Returns this replica's counters for each open window of a limit's quotas in `unit`: window start, reserved,
    /// refunded, and the quota that it owns, spent or not. External tests use them to check invariants.
    pub fn open_windows(&self, limit: &str, unit: Unit) -> Vec<(Timestamp, u64, u64, u64)> {
        self.open_windows_if(limit, |key| key.quota.unit() == unit)
    }

    /// Returns this replica's counters for each open window of one quota: window start, reserved, refunded, and the
    /// quota that it owns, spent or not. The amount of `quota` is ignored in the lookup.
    pub fn open_windows_of(&self, limit: &str, quota: Quota) -> Vec<(Timestamp, u64, u64, u64)> {
        self.open_windows_if(limit, |key| Shape::of(key) == Shape::of(&Key { quota, ..*key }))
    }

    /// Returns the window start, reserved, refunded and owned quota of each open window of the `wanted` quotas.
    fn open_windows_if(&self, limit: &str, wanted: impl Fn(&Key) -> bool) -> Vec<(Timestamp, u64, u64, u64)> {
        let Some(limit) = self.deployments.limits.number_of(LimitId::of(limit)) else { return Vec::new() };
        let keys = self.deployments.limits[limit].tracked.iter().map(|key| &self.deployments.limits.keys[*key]);
        keys.filter(|state| wanted(&state.key))
            .flat_map(|state| {
                state.open.values().map(|account| {
                    let usage = account.usage(&state.ring);
                    (account.window.start(), usage.reserved, usage.refunded, account.rights().max(0) as u64)
                })
            })
            .collect()
    }

    /// Returns how far the fleet may exceed a quota in the window that contains `now`, or `None` if the mode has no
    /// bound.
    fn overshoot_of(&self, key: KeyNo, now: Timestamp) -> Option<Overshoot> {
        let state = &self.deployments.limits.keys[key];
        let window = state.window_at(now);
        let mode = state.mode_in(window);
        let quota = state.version_at(window.start()).quota;
        let account = state.open.get(&window.number());
        let bound = mode.overshoot_bound(quota, self.deployments.replicas_in(&self.fleet, account, window))?;

        let expected = match mode {
            Mode::Sum { .. } => self.deployments.expected_sum_overshoot(&self.fleet, key, window, now),
            // In the other modes, expect to exceed the limit by what replicas have overspent and no transfer has
            // covered yet.
            _ => account.map_or(0, |account| account.debts(&state.ring)),
        };
        Some(Overshoot { bound, expected: expected.min(bound) })
    }

    /// Returns the number of tracked quotas: those that are configured, being phased out, or configured only on peers.
    pub fn keys_held(&self) -> usize {
        self.deployments.limits.tracked_quotas()
    }

    fn configured(&self) -> impl Iterator<Item = LimitNo> + '_ {
        self.deployments.limits.numbers().filter(|limit| self.deployments.limits[*limit].configured)
    }

    /// Returns the status of one limit, and moves its entry out of `mismatches`.
    fn limit_status(
        &self,
        number: LimitNo,
        mismatches: &mut BTreeMap<LimitNo, Vec<Mismatch>>,
        now: Timestamp,
    ) -> LimitStatus {
        let limit = &self.deployments.limits[number];
        let quotas = self.deployments.limits.in_force(number, now).map(|key| {
            let state = &self.deployments.limits.keys[key];
            // `closed` has the totals of the windows that have closed, so those that are open are added.
            let mut counters = state.closed;
            for account in state.open.values() {
                let usage = account.usage(&state.ring);
                counters.admitted += usage.reserved;
                counters.refunded += usage.refunded;
            }
            (self.deployments.reported_status(&self.fleet, key, now), counters, self.overshoot_of(key, now))
        });
        LimitStatus {
            name: limit.name.to_string(),
            mode: limit.mode,
            quotas: quotas.collect(),
            switches: self.deployments.limits.switches(number, now),
            parked: self.deployments.queues.len(number),
            refused: limit.rejected.clone(),
            observed: limit.observed,
            mismatches: mismatches.remove(&number).unwrap_or_default(),
        }
    }
}
