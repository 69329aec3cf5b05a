//! Proofs that a replica is gone, and what follows from them.
//!
//! Knows what proves a death (docs/algorithm.md section 3) and from which window on the dead takes no
//! share. Must not know shares or amounts. The invariant it keeps: `gone` only falls, and
//! lies after every window that the dead can have frozen. Silence alone proves nothing.

use std::net::SocketAddr;
use std::time::Duration;

use super::report::{Blocked, ForgetError, Gone, Proof, RosterNote};
use super::settings::Directory;
use super::{Entry, Roster, safe_floor};
use crate::ledger::message::{Member, ReplicaId};
use crate::quota::{EPSILON, Timestamp};

/// How long a gone replica is remembered beyond the longest window.
const REMEMBER_GONE: Duration = Duration::from_secs(3_600);

impl Roster {
    /// Declares dead the replica with this id, or the one that is listed at this address and
    /// never answered. Returns what was forgotten.
    ///
    /// # Errors
    /// Says why nothing was changed.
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
        if !self.dismiss(address, now) {
            return Err(ForgetError::Unknown(target.to_owned()));
        }
        Ok(address.to_string())
    }

    /// Takes a proof of the platform. Of itself no replica believes one that does not come
    /// from a peer: it runs.
    pub fn handle_gone(&mut self, gone: &Gone, now: Timestamp) {
        let at = safe_floor(now);
        match gone {
            Gone::Replica(id) => self.declare_gone(*id, at, Proof::Platform),
            Gone::Address { addr, started_by } => {
                // Ids bear their own clock, which may be off by epsilon, as may the platform's.
                let there = self.members.iter().filter(|(_, entry)| entry.slot.addr == *addr).map(|(id, _)| *id);
                let ended: Vec<ReplicaId> = there.filter(|id| id.started().plus(EPSILON * 2) <= *started_by).collect();
                for id in ended {
                    self.declare_gone(id, at, Proof::Platform);
                }
                // While it is listed, a later process may be the one that is waited for.
                if !self.listed.contains(addr) {
                    self.dismiss(*addr, now);
                }
            }
        }
    }

    /// `gone[d] := min(gone[d], at)`.
    pub(super) fn declare_gone(&mut self, id: ReplicaId, at: Timestamp, proof: Proof) {
        let Some(entry) = self.members.get_mut(&id) else { return };
        if entry.gone.is_none_or(|known| at < known) {
            if entry.gone.is_none() {
                self.notes.push(RosterNote::Gone { replica: id, proof });
            }
            entry.gone = Some(at);
            self.latest_gone = self.latest_gone.max(at);
            self.is_news(id);
            self.settle_silence();
        }
    }

    /// Every other process of this replica's exclusive slot has died there: this one runs there
    /// now. Only the process itself concludes so, and tells the others. Ids say nothing about
    /// who came later: the clock of a slot may step back between two processes, and still be
    /// within epsilon of the truth all the time.
    pub(super) fn prove_by_slot(&mut self, now: Timestamp) {
        let at = safe_floor(now);
        // By ids 2 epsilon apart the order is certain: never a successor, should this process
        // have lost its socket and not noticed yet.
        let latest = self.me.started().plus(EPSILON * 2);
        let died: Vec<ReplicaId> = (self.members.iter())
            .filter(|(id, entry)| entry.gone.is_none() && self.slot.excludes(&entry.slot) && id.started() <= latest)
            .map(|(id, _)| *id)
            .collect();
        for id in died {
            self.declare_gone(id, at, Proof::SameSlot);
        }
    }

    /// Nobody will answer at this address any more. A replica that ran there may have frozen
    /// windows up to now, as with a proven death. Returns whether somebody was expected.
    pub(super) fn dismiss(&mut self, address: SocketAddr, now: Timestamp) -> bool {
        let Some(placeholder) = self.placeholders.get_mut(&address).filter(|placeholder| placeholder.gone.is_none())
        else {
            return false;
        };
        placeholder.gone = Some(safe_floor(now));
        self.changed();
        true
    }

    /// Notes that the name or a peer knows of this replica as it was at `at`.
    ///
    /// When nobody has for most of `absent_for`, that is not enough any more: a peer that was
    /// waiting may have proven it gone meanwhile, and hears it all the same.
    pub(super) fn confirm(&mut self, at: Timestamp, now: Timestamp) {
        if !self.may_be_gone(now) {
            self.confirmed = self.confirmed.max(at.min(now));
        }
    }

    fn may_be_gone(&self, now: Timestamp) -> bool {
        // A tenth earlier than others can prove it, as their clocks run differently.
        self.settings.directory == Directory::Name
            && now.since(self.confirmed) >= self.settings.absent_for - self.settings.absent_for / 10
    }

    /// Raises the revision, so that everybody owes an answer that is newer than the question.
    pub(super) fn ask_whether_i_count(&mut self, now: Timestamp) {
        if self.asked.is_none() && self.may_be_gone(now) {
            self.changed();
            self.asked = Some(self.revision);
        }
    }

    /// Takes what a replica that has joined says of this one, if it was asked.
    pub(super) fn hear_whether_i_count(&mut self, mine: &Member, now: Timestamp) {
        if self.asked.is_none_or(|asked| mine.seen < asked) || mine.gone.is_some() {
            return;
        }
        if self.first.is_some_and(|first| mine.counts > first) {
            // It had forgotten this replica, and shares windows that this one takes part in
            // without it. That is as good as a proof of death, and ends like one.
            self.believe_gone(self.unfrozen());
            return;
        }
        self.go_on(now);
    }

    /// Notes that this replica still counts.
    pub(super) fn go_on(&mut self, now: Timestamp) {
        (self.asked, self.confirmed) = (None, now);
    }

    /// Takes for true that others count without this replica from `gone` on. To go on taking
    /// shares would put the sum over the limit.
    pub(super) fn believe_gone(&mut self, gone: Timestamp) {
        if self.gone_me.is_none_or(|known| gone < known) {
            if self.gone_me.is_none() {
                self.notes.push(RosterNote::DeclaredGone);
            }
            self.gone_me = Some(gone);
            self.changed();
        }
    }

    /// Behind a headless name, a replica that neither the name nor any peer has confirmed
    /// for half of `absent_for` must expect to be declared gone (docs/algorithm.md section 1).
    pub(in crate::ledger) fn is_fenced(&self, now: Timestamp) -> bool {
        self.settings.directory == Directory::Name && now.since(self.confirmed) >= self.settings.absent_for / 2
    }

    /// Says whether this replica is gone here and has never said so itself: it may live, and
    /// go on spending.
    pub(in crate::ledger) fn is_unaware(&self, id: ReplicaId) -> bool {
        self.members.get(&id).is_some_and(|entry| entry.gone.is_some() && !entry.aware)
    }

    /// Says that this replica is fenced, if it is.
    pub(in crate::ledger) fn fenced(&self, now: Timestamp) -> Option<Blocked> {
        self.is_fenced(now).then(|| Blocked {
            who: self.me.to_string(),
            why: format!(
                "no answer of the headless name and no peer has confirmed it for {:?}: it takes no further share, \
                 because others may take it for gone",
                self.settings.absent_for / 2
            ),
            resolve: format!(
                "let the name list {} again, or let UDP through between the pods; it goes on by itself",
                self.slot.addr
            ),
        })
    }

    pub(in crate::ledger) fn forget_gone(&mut self, longest: Duration, now: Timestamp) {
        self.placeholders.retain(|_, placeholder| placeholder.gone.is_none_or(|gone| gone.plus(longest) > now));
        let keep = longest + REMEMBER_GONE;
        // A replica that leaves before it ever froze a window is gone from the epoch on. It is remembered all the
        // same, or its next mention would bring it back.
        let expired = |entry: &Entry| entry.gone.is_some_and(|gone| gone.max(entry.heard).plus(keep) <= now);
        if !self.members.values().any(expired) {
            return;
        }
        let forgotten = self.members.iter().filter(|(_, entry)| expired(entry));
        let watermark = forgotten.clone().map(|(id, _)| id.started().next()).max();
        self.forgotten = forgotten.filter_map(|(_, entry)| entry.gone).fold(self.forgotten, Timestamp::max);
        self.members.retain(|_, entry| !expired(entry));
        let members = &self.members;
        self.news.retain(|_, id| members.contains_key(id));
        self.watermark = self.watermark.max(watermark.unwrap_or_default());
        self.changed();
    }
}
