//! Reporting of silent pods whose address a newer pod has taken under another name.
//!
//! That does not prove a death, so the roster keeps such a pod. It is a problem only while it holds quota.

use std::time::Duration;

use crate::ledger::{BlockedKind, PeerStatus};
use crate::{Limiter, Status};

/// A peer that was heard within this time may be running, and advertise an address that is not its own.
const MIN_SILENCE: Duration = Duration::from_secs(1);

pub(super) struct Replaced {
    pub(super) replica: String,
    /// The name of the pod that has its address now.
    pub(super) successor: String,
    /// Whether some quota stays unused until it is confirmed dead.
    pub(super) holds_quota: bool,
}

/// Returns the replaced peers. Removes those that hold no quota from the problems and from `reclaimed`, and corrects
/// the problems of the others, whose advice would be to repair the network.
pub(super) fn explain(limiter: &Limiter, status: &mut Status, reclaimed: &mut Vec<String>) -> Vec<Replaced> {
    let mut all = Vec::new();
    for peer in &status.peers {
        let Some(successor) = successor(limiter, status, peer) else { continue };
        let replica = peer.id.to_string();

        let held = if !reclaimed.contains(&replica) {
            Some("each limit")
        } else if limiter.long_windows().is_some_and(|long| !long.limits.is_empty()) {
            Some("budgets and of callers' long windows")
        } else {
            None
        };

        for problems in [&mut status.blocked, &mut status.silent] {
            problems.retain_mut(|problem| {
                if problem.who != replica || problem.kind != BlockedKind::UnreachablePeer {
                    return true;
                }
                let Some(held) = held else { return false };

                problem.why = format!(
                    "{} at {} has been replaced by {successor}, but is not confirmed dead, so its share of {held} is \
                     unavailable",
                    peer.node, peer.addr
                );
                problem.resolve = format!("if you are sure that it has ended, run: quotum forget {replica}");
                true
            });
        }

        if held.is_none() {
            reclaimed.retain(|other| *other != replica);
        }
        all.push(Replaced { replica, successor, holds_quota: held.is_some() });
    }
    all
}

/// Returns the name of a newer pod that replies at a peer's address, if that peer is silent to every pod.
fn successor(limiter: &Limiter, status: &Status, peer: &PeerStatus) -> Option<String> {
    if peer.reachable || peer.gone.is_some() || peer.staleness.is_some_and(|silence| silence < MIN_SILENCE) {
        return None;
    }

    let own = status.addr.map(|addr| (status.replica, addr, &status.node));
    let reachable =
        status.peers.iter().filter(|other| other.reachable).map(|other| (other.id, other.addr, &other.node));
    let (_, _, name) =
        reachable.chain(own).find(|(id, addr, _)| *addr == peer.addr && id.started() > peer.id.started())?;

    let is_heard = limiter.with_ledger(|ledger, now| ledger.fleet().is_heard_by_peer(peer.id, now));
    (!is_heard).then(|| name.clone())
}
