//! The ledger as an operator sees it.
//!
//! All of it is read at one instant, under the ledger's lock, and nothing is changed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::ledger::Ledger;
use crate::ledger::limits::{Counters, Switch};
use crate::ledger::message::ReplicaId;
use crate::ledger::note::Ignored;
use crate::ledger::roster::{Blocked, Directory};
use crate::quota::{EPSILON, Key, KeyNo, LimitId, LimitNo, Mode, Quota, Shape, Standing, Timestamp, Unit};

/// The cluster as one replica sees it.
#[derive(Clone, Debug)]
pub struct Status {
    /// This replica.
    pub replica: ReplicaId,
    /// Its node name.
    pub node: String,
    /// Its advertised address; `None` if it is alone.
    pub addr: Option<SocketAddr>,
    /// Whether it may take traffic.
    pub ready: bool,
    /// From which window start on it takes shares; `None` until it has joined.
    pub joined: Option<Timestamp>,
    /// Whether it owns a share of every window that runs now.
    pub has_share: bool,
    /// Whether it is leaving.
    pub leaving: bool,
    /// Who keeps it from its share, or costs it a part, and what resolves it.
    pub blocked: Vec<Blocked>,
    /// Peers that do not answer and that nothing proves gone: what that costs, and what resolves
    /// it.
    pub silent: Vec<Blocked>,
    /// Whether the fleet was told that this replica is dead: it takes no further share.
    pub declared_gone: bool,
    /// How far its clock is behind the latest instant that it ever showed: for so long this
    /// replica stays in the windows of that instant.
    pub clock_behind: Duration,
    /// Every other replica it remembers.
    pub peers: Vec<PeerStatus>,
    /// Every limit it holds.
    pub limits: Vec<LimitStatus>,
    /// How many quotas this replica's configuration does not know and holds for its peers.
    pub held: usize,
    /// Messages that changed nothing, by reason.
    pub ignored: Ignored,
}

impl Status {
    /// Says why a restart is better than to wait, if it is: the fleet takes this process for
    /// dead, or its clock once showed an instant more than a minute from now. A new process has
    /// its share of the next window but one.
    pub fn stuck(&self) -> Option<String> {
        if self.declared_gone {
            return Some("the fleet was told that this process is dead, and it takes no further share".into());
        }
        let behind = self.clock_behind;
        (behind > STUCK).then(|| {
            format!(
                "the clock once showed an instant that is {} s from now, and this process cannot go back behind it",
                behind.as_secs()
            )
        })
    }
}

/// What is further away than this is not waited for. To stop and start again takes a pod some
/// ten seconds, and a share after that at most the rest of a window.
const STUCK: Duration = Duration::from_secs(60);

/// A peer as one replica sees it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// Which.
    pub id: ReplicaId,
    /// Its node name.
    pub node: String,
    /// Where it listens.
    pub addr: SocketAddr,
    /// Whether both hear one another.
    pub reachable: bool,
    /// How long ago it was last heard directly; `None` if never.
    pub staleness: Option<Duration>,
    /// Its clock minus ours, in milliseconds.
    pub skew_ms: Option<i64>,
    /// From which window start on it takes no share.
    pub gone: Option<Timestamp>,
}

/// A limit as one replica sees it.
#[derive(Clone, Debug)]
pub struct LimitStatus {
    /// The deployment's id or the `limit_id`.
    pub name: String,
    /// What it promises.
    pub mode: Mode,
    /// Each quota's standing in the running window, its counters, and how much of a window
    /// can be over; `None` in [`Mode::Observe`], which promises nothing.
    pub quotas: Vec<(Standing, Counters, Option<Overshoot>)>,
    /// What changes at a later window start.
    pub switches: Vec<Switch>,
    /// Requests parked now.
    pub parked: usize,
    /// Refused requests by reason.
    pub refused: BTreeMap<&'static str, u64>,
    /// Requests that `observe` let through.
    pub observed: u64,
    /// Peers that enforce another quota for this limit.
    pub mismatches: Vec<Mismatch>,
}

/// How much of the running window can be over its limit, over all replicas, in units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Overshoot {
    /// What it cannot exceed (docs/guarantees.md has the formula of each mode).
    pub bound: u64,
    /// What is to be expected, as far as this replica knows; no promise.
    pub expected: u64,
}

/// A peer's other idea of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// Who.
    pub peer: ReplicaId,
    /// What it enforces.
    pub theirs: Quota,
}

/// How long a peer that is not proven gone is silent before it is shown as that: a restart, a
/// pause for garbage or a lost burst is over by then.
pub(in crate::ledger) const SILENT: Duration = Duration::from_secs(5);

impl Ledger {
    /// Returns everything there is to see.
    pub fn status(&self, now: Timestamp) -> Status {
        let at = self.time.now.max(now);
        let mut mismatches = self.mismatches(at);
        let limits = self.configured().map(|limit| self.limit_status(limit, &mut mismatches, at)).collect();
        Status { limits, ..self.status_without_limits(now) }
    }

    /// Returns what is used now of each quota that has an open window here: its limit's name, the quota, what is used and
    /// what may be. What is idle costs nothing.
    pub fn in_use(&self, now: Timestamp) -> Vec<(Arc<str>, Quota, u64, u64)> {
        let now = self.time.now.max(now);
        let configured = self.limits.active.iter().filter(|key| self.limits[self.limits.keys[**key].limit].configured);
        let usage = configured.map(|&key| {
            let state = &self.limits.keys[key];
            let window = self.limits.keys[key].window_at(now);
            let quota = state.version_at(window.start()).quota;
            (self.limits[state.limit].name.clone(), quota, self.limits.keys[key].used_in(window), quota.slices().most())
        });
        usage.collect()
    }

    /// Returns the same but for the limits, of which there may be thousands: what probes ask for.
    pub fn status_without_limits(&self, now: Timestamp) -> Status {
        let clock = now;
        let now = self.time.now.max(now);
        let slot = self.roster.slot();
        let attached = self.roster.directory() != Directory::Alone;
        Status {
            replica: self.roster.me(),
            node: slot.node.to_string(),
            addr: attached.then_some(slot.addr),
            ready: self.is_ready(now),
            joined: self.roster.first(),
            has_share: self.has_share(now),
            leaving: self.roster.is_leaving(),
            blocked: self.blocked(clock),
            silent: self.silent(clock),
            declared_gone: self.roster.is_declared_gone(),
            clock_behind: self.time.behind(clock),
            peers: self
                .roster
                .everybody()
                .map(|(id, slot, gone)| {
                    let peer = self.peers.get(id);
                    PeerStatus {
                        id,
                        node: slot.node.to_string(),
                        addr: slot.addr,
                        reachable: gone.is_none() && self.is_reachable(id, now),
                        staleness: peer.map(|peer| now.since(peer.heard)),
                        skew_ms: peer.map(|peer| peer.skew_ms),
                        gone,
                    }
                })
                .collect(),
            limits: Vec::new(),
            held: self.limits.held(),
            ignored: Ignored {
                future_answer: self.roster.future_answers(),
                too_many_keys: self.limits.not_held(),
                ..self.notes.ignored
            },
        }
    }

    /// Returns this replica's id.
    pub const fn me(&self) -> ReplicaId {
        self.roster.me()
    }

    /// Returns the replicas that count as alive, and where to send to them, by id. One that
    /// has said goodbye is among them as long as it is heard: it hands over what its last
    /// requests give back, and only to those it hears. One that does not know that it is gone is
    /// not: it is told that, and nothing else.
    pub fn peers(&self) -> Vec<(ReplicaId, SocketAddr)> {
        let counted = self.roster.everybody().filter(|(id, _, gone)| {
            gone.is_none() || (!self.roster.is_unaware(*id) && self.peers.was_heard_lately(*id, self.time))
        });
        counted.map(|(id, slot, _)| (id, slot.addr)).collect()
    }

    /// Returns a number that grows when a replica is learnt, describes itself or is proven gone.
    pub const fn roster_revision(&self) -> u64 {
        self.roster.revision()
    }

    /// Returns where a replica of the roster listens, gone or not.
    pub fn address_of(&self, id: ReplicaId) -> Option<SocketAddr> {
        self.roster.address_of(id)
    }

    /// Returns listed addresses at which nobody has answered yet.
    pub fn unresolved(&self) -> Vec<SocketAddr> {
        self.roster.unresolved().collect()
    }

    /// Returns who keeps this replica from its share, or costs it a part, as of what the
    /// ledger was told last. `clock` is what the clock shows, be it earlier than before.
    pub fn blocked(&self, clock: Timestamp) -> Vec<Blocked> {
        let mut blocked = self.roster.blocked();
        if let Some(trouble) = &self.trouble {
            // It says more than that nothing that counts has been read.
            blocked.retain(|other| other.who != trouble.who);
            blocked.insert(0, trouble.clone());
        }
        blocked.extend(self.roster.fenced(self.time.now));
        blocked.extend(self.heard_by_nobody(clock));
        let behind = self.time.behind(clock);
        blocked.extend((behind > 2 * EPSILON).then(|| Blocked::ahead(self.roster.me(), behind)));
        for block in &mut blocked {
            let addr = block.who.parse().ok();
            let addr = addr.or_else(|| self.address_of(ReplicaId::parse(&block.who)?));
            if let Some(why) = addr.and_then(|addr| self.peers.why_rejected(addr)) {
                block.reject(why);
            }
        }
        blocked
    }

    /// Says that nobody hears this replica, if it hears others and none of them does.
    fn heard_by_nobody(&self, clock: Timestamp) -> Option<Blocked> {
        let now = self.time.now.max(clock);
        let peers = self.roster.peers().filter_map(|(id, _)| self.peers.get(id));
        let heard: Vec<_> = peers.filter(|peer| now.since(peer.heard) < SILENT).collect();
        // By the clock: that is what the echoes are of.
        let unheard_for = heard.iter().map(|peer| clock.min(now).since(peer.echo)).min()?;
        let ever = heard.iter().any(|peer| peer.echo > Timestamp::ZERO);
        (ever && unheard_for >= SILENT)
            .then(|| Blocked::unheard(self.roster.me(), self.roster.slot(), heard.len(), unheard_for))
    }

    /// Returns the peers that this replica and they have not heard one another of for long,
    /// and that nothing proves gone: what they hold of any window is out of reach.
    pub fn silent(&self, clock: Timestamp) -> Vec<Blocked> {
        let now = self.time.now.max(clock);
        let peers = self.roster.peers().filter(|(id, _)| !self.is_reachable(*id, now));
        let silent = peers.filter_map(|(id, slot)| {
            let peer = self.peers.get(id).copied().unwrap_or_default();
            // A peer that was never heard is shown among those that are waited for.
            let unheard = now.since(peer.heard);
            let unechoed = clock.min(now).since(peer.echo);
            let heard = peer.contact.is_some();
            let silent = heard && unheard.max(unechoed) >= SILENT;
            silent.then(|| {
                let mut silent = Blocked::silent(id, slot, unheard, unechoed, self.roster.directory());
                if let Some(why) = self.peers.why_rejected(slot.addr) {
                    silent.reject(why);
                }
                silent
            })
        });
        silent.collect()
    }

    /// Says whether this replica has looked at its directory and heard a peer, or is
    /// alone: whether it may take traffic.
    pub fn is_ready(&self, now: Timestamp) -> bool {
        !self.roster.is_leaving()
            && !self.roster.is_declared_gone()
            && !self.roster.is_isolated(now)
            && !self.learns_who_reads_callers(now)
            && (self.roster.first().is_some()
                || (self.roster.has_looked() && self.roster.peers().any(|(id, _)| self.is_reachable(id, now))))
    }

    /// Says whether this replica has its share of the windows that run now, in every
    /// limit that is in use.
    pub fn has_share(&self, now: Timestamp) -> bool {
        let own = self.limits.iter().filter(|(_, limit)| limit.configured).flat_map(|(_, limit)| &limit.keys);
        let mut states = own.map(|key| &self.limits.keys[*key]).filter(|state| state.ring.is_in_force(now));
        self.roster.first().is_some_and(|first| {
            !self.roster.is_declared_gone()
                && !self.roster.is_clock_off()
                && !self.roster.is_fenced(now)
                && states.all(|state| state.slices.latest_instalment(state.window_at(now), now).start() >= first)
        })
    }

    /// Returns where each quota of a limit stands in the window of `now`, in key order.
    pub fn standings(&self, limit: &str, now: Timestamp) -> Vec<Standing> {
        let now = self.time.now.max(now);
        let Some(limit) = self.limits.number_of(LimitId::of(limit)) else { return Vec::new() };
        self.limits.in_force(limit, now).map(|key| self.standing_of(key, now)).collect()
    }

    /// Returns the counters of this replica for all quotas of one unit in the open windows:
    /// window start, reserved, refunded, rights. For an oracle outside.
    pub fn open_windows(&self, limit: &str, unit: Unit) -> Vec<(Timestamp, u64, u64, u64)> {
        self.open_windows_if(limit, |key| key.quota.unit() == unit)
    }

    /// As [`Ledger::open_windows`], for the windows of one quota, whatever its amount.
    pub fn open_windows_of(&self, limit: &str, quota: Quota) -> Vec<(Timestamp, u64, u64, u64)> {
        self.open_windows_if(limit, |key| Shape::of(key) == Shape::of(&Key { quota, ..*key }))
    }

    fn open_windows_if(&self, limit: &str, wanted: impl Fn(&Key) -> bool) -> Vec<(Timestamp, u64, u64, u64)> {
        let Some(limit) = self.limits.number_of(LimitId::of(limit)) else { return Vec::new() };
        let keys = self.limits[limit].slots.iter().map(|key| &self.limits.keys[*key]);
        keys.filter(|state| wanted(&state.key))
            .flat_map(|state| {
                state.open.values().map(|account| {
                    let usage = account.usage(&state.ring);
                    (account.window.start(), usage.reserved, usage.refunded, account.rights().max(0) as u64)
                })
            })
            .collect()
    }

    /// Returns how much of the window of `now` can be over, unless nothing is promised.
    fn overshoot_of(&self, key: KeyNo, now: Timestamp) -> Option<Overshoot> {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let mode = state.mode_in(window);
        let quota = state.version_at(window.start()).quota;
        let account = state.open.get(&window.number());
        let bound = mode.overshoot_bound(quota, self.replicas_in(account, window))?;
        let expected = match mode {
            Mode::Sum { .. } => self.unheard_over_margin(key, window, now),
            // Debts that nobody has covered yet.
            _ => account.map_or(0, |account| account.debts(&state.ring)),
        };
        Some(Overshoot { bound, expected: expected.min(bound) })
    }

    /// Returns how many quotas have a place here: configured, running out, or held for peers.
    pub fn keys_held(&self) -> usize {
        self.limits.keys_held()
    }

    fn configured(&self) -> impl Iterator<Item = LimitNo> + '_ {
        self.limits.numbers().filter(|limit| self.limits[*limit].configured)
    }

    fn limit_status(
        &self,
        number: LimitNo,
        mismatches: &mut BTreeMap<LimitNo, Vec<Mismatch>>,
        now: Timestamp,
    ) -> LimitStatus {
        let limit = &self.limits[number];
        let quotas = self.limits.in_force(number, now).map(|key| {
            let state = &self.limits.keys[key];
            let mut counters = state.closed;
            for account in state.open.values() {
                let usage = account.usage(&state.ring);
                counters.admitted += usage.reserved;
                counters.refunded += usage.refunded;
            }
            (self.standing_of(key, now), counters, self.overshoot_of(key, now))
        });
        LimitStatus {
            name: limit.name.to_string(),
            mode: limit.mode,
            quotas: quotas.collect(),
            switches: self.limits.switches(number, now),
            parked: self.waiting.len(number),
            refused: limit.refused.clone(),
            observed: limit.observed,
            mismatches: mismatches.remove(&number).unwrap_or_default(),
        }
    }
}
