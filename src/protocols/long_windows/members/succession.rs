//! Choosing the one pod that gets a leaving pod's share. `replica/inherit.rs` transfers it.

use super::{Members, Peer};
use crate::protocols::long_windows::key::{PodId, fold};
use crate::protocols::long_windows::message::{Status, Succession};
use crate::protocols::long_windows::share::Share;

impl Members {
    /// Returns whether this pod is leaving, and a peer may still take its share.
    pub(in crate::protocols::long_windows) fn is_handing_over(&self) -> bool {
        // `successor` is 0 while the share is offered to no peer, and then any candidate may still get it.
        let is_awaited = |(id, peer): (&PodId, &Peer)| match self.succession().successor {
            0 => peer.is_candidate && peer.stays(),
            successor => successor == fold(*id) && peer.is_reachable,
        };
        self.view.is_retired && self.share.is_some() && self.peers.iter().any(is_awaited)
    }

    /// Returns whether a peer has named this pod as its successor, and this pod may accept.
    pub(in crate::protocols::long_windows) fn is_offered_by(&self, peer: &Peer) -> bool {
        peer.is_reachable && peer.may_hand_over && peer.succession().successor == fold(self.me)
    }

    /// Returns the share that a process with this pod's log may resume.
    pub(in crate::protocols::long_windows) fn resumable_share(&self) -> Option<&Share> {
        self.share.as_ref().filter(|share| share.epoch != 0 && self.succession().successor == 0)
    }

    /// Returns whether this pod is leaving, and a peer that knows it may divide up its share after it has gone.
    pub(in crate::protocols::long_windows) fn is_survived(&self) -> bool {
        !self.survivors.is_empty()
    }

    /// Adds the share of a pod that is gone to this pod's own.
    pub(in crate::protocols::long_windows) fn inherit(&mut self, from: PodId, share: Share) {
        // Give up a reused writer id that the peers have not confirmed, before this pod becomes active with it.
        self.begin_write();
        self.share = Some(match self.share.take() {
            Some(own) => share.plus(own),
            None => share,
        });
        self.predecessors.insert(from);
        self.peers.entry(from).and_modify(|peer| peer.may_hand_over = false);

        self.update_succession(Succession { predecessor: fold(from), ..self.succession() });
        self.update(Status { is_active: true, is_settled: false, ..self.own });
        self.is_healthy = false;
        // The peers must learn of it, and fetch the predecessor's rows, before anything is proposed.
        self.view_version = self.own.version;
    }

    /// Gives up the right to inherit from the pods that are no longer members, or from all once this pod is retired.
    pub(in crate::protocols::long_windows) fn decline_shares(&mut self) {
        let mut has_declined = false;
        for peer in self.peers.values_mut().filter(|peer| self.view.is_retired || !peer.is_member()) {
            has_declined |= peer.may_hand_over;
            peer.may_hand_over = false;
        }

        if has_declined {
            self.announce();
        }
    }

    /// Offers this retired pod's share to one peer at a time, and drops it once the peers have it in one way or another.
    pub(super) fn review_offer(&mut self) {
        self.decline_shares();

        // Track the survivors: peers that outlive this pod and may divide up its share, so that no restart resumes it.
        for (id, peer) in &self.peers {
            let has_same_epoch = self.share.as_ref().is_some_and(|share| share.epoch == peer.succession().epoch);
            if peer.stays() {
                self.survivors.insert(*id);
            } else if !peer.is_staying() && !peer.is_active() && has_same_epoch {
                self.survivors.remove(id); // It has retired without a new division.
            }
        }

        let Some(epoch) = self.share.as_ref().map(|share| share.epoch) else { return };
        // The hash of the peer to which the share is offered, or 0 for none.
        let mut successor = self.succession().successor;
        // The share is no longer this pod's to offer if it cannot be passed on (epoch 0), if this pod was declared
        // dead, if a peer has taken it, or if a peer has a share from another division.
        let mut is_lost = epoch == 0 || self.view.is_declared_dead;
        for (id, peer) in &mut self.peers {
            let theirs = peer.succession();
            is_lost |= theirs.has_your_share || (peer.is_reachable && peer.is_active() && theirs.epoch != epoch);
            // A peer that has sent no status yet has not refused.
            peer.is_candidate &= peer.status.is_none() || theirs.would_inherit;
            // A refusal is final, so the share can be offered to another peer without being taken twice.
            if successor == fold(*id) && peer.status.is_some() && !theirs.would_inherit {
                successor = 0;
            }
        }

        if successor == 0 && !is_lost {
            let candidates = self.peers.iter().filter(|(_, peer)| peer.is_candidate && peer.stays());
            // A pod without a share is this pod's replacement. The offer waits until the reachable peers know of every
            // pod that this one knows of. If peers stay but none is a candidate, the share is dropped.
            match candidates.min_by_key(|(id, peer)| (peer.is_active(), fold(**id ^ self.me))) {
                Some((id, _)) if self.view.is_roster_acked => successor = fold(*id),
                Some(_) => {}
                None => is_lost = self.others().any(Peer::stays),
            }
        }

        if is_lost {
            self.share = None;
            successor = 0;
        }
        self.update_succession(Succession { successor, ..self.succession() });
    }

    pub(super) fn succession(&self) -> Succession {
        self.own.succession
    }

    pub(super) fn update_succession(&mut self, succession: Succession) {
        self.update(Status { succession, ..self.own });
    }
}
