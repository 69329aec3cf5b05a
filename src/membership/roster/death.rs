//! Confirming that a replica is dead, and self-fencing: a replica that peers may declare dead stops taking shares
//! (docs/internals/algorithm.md section 3).
//!
//! Invariant: a dead replica has no share of windows that start at or after its `gone` time. That time only moves
//! earlier, but stays after the start of every window of which the replica can have taken a share. Only with
//! `lost_pods: reclaim` is a replica declared dead merely because it is unreachable.

use std::net::SocketAddr;
use std::time::Duration;

use super::report::{Blocked, BlockedKind, ForgetError, Gone, Proof, RosterNote};
use super::settings::{Directory, LostPods};
use super::{Entry, Roster, safe_floor};
use crate::message::{Member, ReplicaId};
use crate::quota::{EPSILON, MAX_LEAD, Timestamp};

/// How long a departed replica stays on the roster, in addition to the length of the longest window.
const REMEMBER_GONE: Duration = Duration::from_secs(3_600);

impl Roster {
    /// Implements `quotum forget`: declares a replica dead. `target` is a replica id, or a listed address that never
    /// replied. Returns the id or address that was forgotten.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the target is malformed, unknown or this replica itself.
    pub fn forget(&mut self, target: &str, now: Timestamp) -> Result<String, ForgetError> {
        if let Some(id) = ReplicaId::parse(target) {
            if id == self.me {
                return Err(ForgetError::Myself);
            }
            if !self.members.contains_key(&id) {
                return Err(ForgetError::Unknown(target.to_owned()));
            }
            self.declare_gone(id, safe_floor(now), Proof::Forgotten);
            return Ok(id.to_string());
        }

        let address: SocketAddr = target.parse().map_err(|_| ForgetError::NotATarget(target.to_owned()))?;
        // The address is either still awaited, or has been written off and is only still contacted.
        if !self.dismiss(address, now) && !self.silence.written_off.remove(&address) {
            return Err(ForgetError::Unknown(target.to_owned()));
        }
        Ok(address.to_string())
    }

    /// Handles the platform's report that a process has ended. A report about this replica is ignored, since it is
    /// evidently running. Only a peer can declare it gone.
    pub fn handle_gone(&mut self, gone: &Gone, now: Timestamp) {
        // A process that has just ended may already have taken shares of the windows before this time.
        let at = safe_floor(now);
        match gone {
            Gone::Replica(id) => self.declare_gone(*id, at, Proof::Platform),
            Gone::Address { addr, started_by } => {
                // The start time in a replica id comes from that replica's clock. It and the platform's clock may each
                // be off by `EPSILON` (2 s), so match only replicas that certainly started before the reported time.
                let there = self.members.iter().filter(|(_, entry)| entry.endpoint.addr == *addr).map(|(id, _)| *id);
                let ended: Vec<ReplicaId> = there.filter(|id| id.started().plus(EPSILON * 2) <= *started_by).collect();
                for id in ended {
                    self.declare_gone(id, at, Proof::Platform);
                }

                // Stop waiting for a reply from this address only if discovery no longer lists it. While it is listed,
                // a newer process may be running there.
                if !self.listed.contains(addr) {
                    self.dismiss(*addr, now);
                }
            }
        }
    }

    /// Records that a replica has left or died, and takes no share of windows that start at or after `at`. If an
    /// earlier such time is already known, that one is kept.
    pub(super) fn declare_gone(&mut self, id: ReplicaId, at: Timestamp, proof: Proof) {
        let Some(entry) = self.members.get_mut(&id) else { return };
        if entry.gone.is_none_or(|known| at < known) {
            if entry.gone.is_none() {
                self.notes.push(RosterNote::Gone { replica: id, proof });
            }
            entry.gone = Some(at);
            // A skipped member stays skipped in its remaining windows, which are those before `at`.
            entry.watch.end(at);
            self.latest_gone = self.latest_gone.max(at);
            self.member_changed(id);
            self.update_given_up();
        }
    }

    /// Declares dead every other process with this replica's node name and exclusively bound address, since this
    /// process holds that address.
    ///
    /// Only the process that holds the address draws this conclusion, and it informs its peers. They cannot tell from
    /// the start times in two ids which process is newer, because the clock may step back between the starts and still
    /// be within the 2 s tolerance.
    pub(super) fn prove_by_endpoint(&mut self, now: Timestamp) {
        let at = safe_floor(now);
        // Of the replicas with our node name and address, one that started more than twice the clock tolerance after us
        // is certainly our replacement. Never declare it dead: we may have lost our socket without noticing yet.
        let latest = self.me.started().plus(EPSILON * 2);
        let predecessors = self.members.iter().filter(|(id, entry)| {
            entry.gone.is_none() && self.endpoint.excludes(&entry.endpoint) && id.started() <= latest
        });
        let died: Vec<ReplicaId> = predecessors.map(|(id, _)| *id).collect();

        for id in died {
            self.declare_gone(id, at, Proof::SameSlot);
        }
    }

    /// Stops waiting for a reply from an address, and returns whether one was awaited. An unknown replica there may
    /// already have taken shares, so the address still counts as a member of the windows that this could affect, as a
    /// replica that is confirmed dead does.
    pub(super) fn dismiss(&mut self, address: SocketAddr, now: Timestamp) -> bool {
        let Some(placeholder) = self.placeholders.get_mut(&address).filter(|placeholder| placeholder.gone.is_none())
        else {
            return false;
        };

        placeholder.gone = Some(safe_floor(now));
        placeholder.watch.end(safe_floor(now));
        self.changed();
        true
    }

    /// Records that discovery or a peer knew this replica to be alive at `at`. Without such confirmations it stops
    /// taking shares (self-fencing), because peers may declare it dead.
    ///
    /// This has no effect after most of `absent_for` has passed without confirmation. A peer may have declared this
    /// replica dead by then, and would still acknowledge its gossip frames.
    pub(super) fn confirm(&mut self, at: Timestamp, now: Timestamp) {
        if !self.may_be_gone(now) {
            self.confirmed = self.confirmed.max(at.min(now));
        }
    }

    fn may_be_gone(&self, now: Timestamp) -> bool {
        // Peers can declare us dead once we have been missing from discovery for `absent_for`. Assume that they may
        // have done so after 90% of that time, to allow for clock drift.
        self.settings.directory == Directory::Name
            && now.since(self.confirmed) >= self.settings.absent_for - self.settings.absent_for / 10
    }

    /// Asks all peers whether they still count this replica as a member, if it has been out of contact long enough to
    /// be declared dead. Raising the roster's revision makes each peer send a fresh reply.
    pub(super) fn probe_membership(&mut self, now: Timestamp) {
        if self.probe_revision.is_none() && self.may_be_gone(now) {
            self.changed();
            self.probe_revision = Some(self.revision);
        }
    }

    /// Handles a peer's reply to our query whether it still counts this replica as a member. `mine` is our entry in
    /// that peer's roster.
    pub(super) fn handle_probe_reply(&mut self, mine: &Member, now: Timestamp) {
        // Only a reply that acknowledges the probe's revision is recent enough. One that has this replica as gone is
        // handled by `merge_member`.
        if self.probe_revision.is_none_or(|asked| mine.seen < asked) || mine.gone.is_some() {
            return;
        }
        if self.first.is_some_and(|first| mine.counts > first) {
            // The peer had dropped us from its member list, so it split some windows without counting us, although we
            // take a share of them. Treat that as being declared dead.
            self.accept_own_gone(self.unfrozen());
            return;
        }

        self.confirm_membership(now);
    }

    /// Records that this replica is still a member, so that it resumes taking shares if it had stopped for lack of
    /// contact.
    pub(super) fn confirm_membership(&mut self, now: Timestamp) {
        self.probe_revision = None;
        self.confirmed = now;
    }

    /// Accepts that peers exclude this replica from windows that start at or after `gone`. Taking further shares would
    /// exceed the limit.
    pub(super) fn accept_own_gone(&mut self, gone: Timestamp) {
        if self.own_gone.is_none_or(|known| gone < known) {
            if self.own_gone.is_none() {
                self.notes.push(RosterNote::DeclaredGone);
                // A dead replica gets no notice of the windows that it was skipped in, so assume the earliest possible.
                // `reclaim` skips a member for `absent_for` before it declares it dead, and `failover` for any time.
                let skipped_since = match self.lost_pods() {
                    LostPods::Keep => None,
                    LostPods::Reclaim => Some(gone.minus(self.settings.absent_for).minus(MAX_LEAD + EPSILON * 2)),
                    LostPods::Failover => Some(Timestamp::ZERO),
                };
                if let Some(since) = skipped_since {
                    self.silence.reclaimed.add(since..Timestamp::NEVER);
                }
            }

            self.own_gone = Some(gone);
            self.changed();
        }
    }

    /// Returns whether this replica must stop taking shares because peers may soon declare it dead. That is the case
    /// behind a headless Service, when neither discovery nor a peer has confirmed it for half of `absent_for`
    /// (docs/internals/algorithm.md section 1).
    pub(crate) fn is_fenced(&self, now: Timestamp) -> bool {
        self.settings.directory == Directory::Name && now.since(self.confirmed) >= self.settings.absent_for / 2
    }

    /// Returns whether a replica was declared dead but has not announced its departure itself. It may still be running
    /// and spending quota.
    pub(crate) fn is_unaware(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(|entry| entry.gone.is_some() && !entry.announced_gone)
    }

    /// Returns the problem to show to the operator if this replica has stopped taking shares because peers may declare
    /// it dead.
    pub(crate) fn fenced(&self, now: Timestamp) -> Option<Blocked> {
        self.is_fenced(now).then(|| Blocked {
            kind: BlockedKind::Discovery,
            who: self.me.to_string(),
            why: format!(
                "this pod is missing from DNS and cut off from its peers (no answer of the headless name and no peer \
                 has confirmed it for {:?}). The other pods may declare it dead, so it has stopped taking shares",
                self.settings.absent_for / 2
            ),
            resolve: format!(
                "make the headless Service in gossip.seeds list {} again, or allow UDP between the pods. This \
                 pod then resumes automatically",
                self.endpoint.addr
            ),
        })
    }

    /// Removes the departed replicas and dismissed addresses that no window of up to `longest` still needs. Raises the
    /// watermark past the removed replicas, so that a peer's stale roster does not add them again.
    pub(crate) fn forget_gone(&mut self, longest: Duration, now: Timestamp) {
        // A dismissed address counts in the windows that start before its `gone`, so it stays until those have ended.
        self.placeholders.retain(|_, placeholder| placeholder.gone.is_none_or(|gone| gone.plus(longest) > now));
        let keep = longest + REMEMBER_GONE;
        self.silence.reclaimed.forget_before(now.minus(keep));

        // A replica that leaves before taking any share has its departure time (`gone`) at the Unix epoch. Count from
        // its last message instead, or it would be removed at once and the next mention would add it back as alive.
        let expired = |entry: &Entry| entry.gone.is_some_and(|gone| gone.max(entry.last_seen).plus(keep) <= now);
        if !self.members.values().any(expired) {
            return;
        }

        let forgotten = self.members.iter().filter(|(_, entry)| expired(entry));
        let watermark = forgotten.map(|(id, _)| id.started().next()).max();
        self.members.retain(|_, entry| !expired(entry));
        let members = &self.members;
        self.changes.retain(|_, id| members.contains_key(id));

        self.watermark = self.watermark.max(watermark.unwrap_or_default());
        self.changed();
    }
}
