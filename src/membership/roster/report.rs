//! Roster messages for operators: membership events, problems with their fixes, and `quotum forget` errors.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::settings::{Directory, LostPods, MAX_MEMBERS};
use crate::message::{Endpoint, ReplicaId};
use crate::quota::Timestamp;

/// A membership event to report to the operator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RosterNote {
    /// This replica has joined the fleet.
    Joined {
        /// This replica takes shares of windows that start at or after this time.
        first: Timestamp,
    },
    /// This replica stopped waiting for unreachable peers and joined without their acknowledgement. Its shares are
    /// rounded down until they reply or are gone.
    GaveUp {
        /// The ids and addresses of the peers that had not replied when this replica stopped waiting and joined.
        silent: Vec<String>,
    },
    /// A replica has left or is confirmed dead.
    Gone {
        /// The replica that is gone.
        replica: ReplicaId,
        /// The evidence that it is gone.
        proof: Proof,
    },
    /// The fleet has declared this replica dead, so it takes no further share.
    DeclaredGone,
    /// This replica's clock differs from the median of its peers by more than the 2 s tolerance, so it takes no further
    /// share.
    ClockOff {
        /// This replica's clock minus the median of its peers' clocks, in milliseconds.
        off_ms: i64,
    },
    /// This replica's clock agrees with its peers again.
    ClockRight,
    /// Two live replicas use the same node name.
    DuplicateNode {
        /// The node name that two live replicas both use.
        node: Arc<str>,
        /// The other live replica that has the same node name.
        replica: ReplicaId,
    },
    /// A discovery response does not contain this replica's own address.
    NotListed,
    /// The member list has reached its maximum size, so a new replica was ignored and cannot join.
    Full,
    /// This replica has begun to leave a silent pod out when it divides a window (`lost_pods: reclaim`).
    #[non_exhaustive]
    Reclaimed {
        /// The pod's node name and address, or only its address if it has never replied.
        pod: String,
    },
    /// This replica counts that pod again, because it has returned or because the majority is lost.
    #[non_exhaustive]
    Restored {
        /// The pod's node name and address, or only its address if it has never replied.
        pod: String,
    },
    /// This replica hears a pod again, after each of them had taken over the other's quota.
    #[non_exhaustive]
    MutualTakeover {
        /// The pod's node name and address.
        pod: String,
    },
}

impl fmt::Display for RosterNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joined { first } => {
                write!(f, "joined the fleet; taking a share of windows that start at {first:?} or later")
            }
            Self::GaveUp { silent } => {
                write!(
                    f,
                    "gave up waiting for a reply from {}; joined the fleet with the smallest share",
                    silent.join(", ")
                )
            }
            Self::Gone { replica, proof } => write!(f, "replica {replica} is gone ({proof})"),
            Self::DeclaredGone => f.write_str(
                "the fleet has declared this pod dead, so it takes no further share of any limit. Restart it",
            ),
            Self::ClockOff { off_ms } => {
                write!(
                    f,
                    "this pod's clock is {off_ms} ms off the median of its peers' clocks, so it takes no further \
                     share of any limit. Synchronize the clock with NTP"
                )
            }
            Self::ClockRight => f.write_str("this pod's clock agrees with its peers' clocks again"),
            Self::DuplicateNode { node, replica } => {
                write!(f, "replica {replica} has the same node name as this pod, {node}. Give each pod a unique name")
            }
            Self::NotListed => {
                f.write_str("discovery does not list this pod's own address. Check gossip.seeds and gossip.advertise")
            }
            Self::Reclaimed { pod } => write!(
                f,
                "{pod} is silent, so the other pods take over its share. If it is still serving requests, \
                 the limits can be exceeded by that share"
            ),
            Self::Restored { pod } => write!(f, "{pod} has its share again from the next window on"),
            Self::MutualTakeover { pod } => write!(
                f,
                "this pod and {pod} were cut off from each other, and each side used the whole of the rate limits and \
                 slots. Those can have been exceeded. Check the network between the pods"
            ),
            Self::Full => write!(f, "the roster is full ({MAX_MEMBERS} replicas), so a new pod cannot join"),
        }
    }
}

/// The evidence that a replica is gone (docs/internals/algorithm.md section 3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Proof {
    /// A peer reported that the replica has left, or that it has confirmed the replica's death.
    Told,
    /// The replica must have ended, because a later process has the same node name and has bound the same address
    /// exclusively.
    SameSlot,
    /// The replica's address was missing from DNS (the headless Service) for the time set by `absent_for`.
    Absent,
    /// The platform, such as Kubernetes, reported that the replica's process ended.
    Platform,
    /// An operator ran `quotum forget`.
    Forgotten,
    /// A majority did not hear the replica for `absent_for`, with `lost_pods: reclaim`.
    Lost,
}

/// A report from the platform, such as Kubernetes, that identifies processes which have ended. It must never identify
/// one that is still running, whose share would then be spent twice.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Gone {
    /// This replica's process has ended.
    Replica(ReplicaId),
    /// Every process that had started at this address by `started_by` has ended. A later one may be running there.
    Address {
        /// The gossip address of the ended processes.
        addr: SocketAddr,
        /// Processes at this address that started by this time, on the fleet's clock, have ended. A later one may be
        /// running.
        started_by: Timestamp,
    },
}

impl fmt::Display for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Told => "it left, or a peer reported it dead",
            Self::SameSlot => "a new process took over its node name and address",
            Self::Absent => "it was missing from discovery for gossip.absent_for",
            Self::Platform => "the platform reported that it ended",
            Self::Lost => "it was silent for gossip.absent_for, and gossip.lost_pods is reclaim",
            Self::Forgotten => "an operator declared it dead",
        })
    }
}

/// A problem that keeps this replica from using its full share, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocked {
    /// The kind of problem. Match on this, because the texts may change in any release.
    pub kind: BlockedKind,
    /// The id of the replica concerned, or the address that has not replied.
    pub who: String,
    /// A description of the problem.
    pub why: String,
    /// The command or change that resolves the problem.
    pub resolve: String,
}

/// The kind of a [`Blocked`] problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "telemetry", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum BlockedKind {
    /// Discovery fails, or its response lacks this pod, another running pod or a whole site.
    Discovery,
    /// Discovery lists an address at which no replica has ever replied.
    UnansweredAddress,
    /// A peer is unreachable, or has not replied to this replica's request to join.
    UnreachablePeer,
    /// A pod is running, but its gossip is dropped, for example because it has another key. Do not forget that pod.
    DroppedGossip,
    /// This replica receives its peers' gossip, but none of them receives its own.
    OneWayGossip,
    /// This replica's clock differs from the median of its peers' clocks.
    ClockOffset,
    /// A clock has jumped, on this pod or on a peer.
    ClockJump,
    /// A peer's replies are ignored, because its clock is too far ahead.
    PeerClock,
    /// The fleet has declared this replica dead.
    DeclaredDead,
    /// The member list has reached its maximum size.
    RosterFull,
    /// This replica has no share of budgets and of callers' long windows, because a pod is unreachable.
    NoBudgetShare,
    /// A limit rejects every request, because its window began before the fleet did.
    #[doc(hidden)]
    ClosedWindow,
    /// A part of a long window's quota cannot be used, or a changed amount has to wait.
    #[doc(hidden)]
    UnusableQuota,
    /// This replica has taken over quota.
    #[doc(hidden)]
    Takeover,
}

const UNAVAILABLE: &str = ", so its share of each limit is unavailable";

/// The advice for a silent pod whose share the other pods use, in case it is only cut off.
const IF_SERVING: &str = "if the pod still serves, the fleet can exceed its limits, so check UDP between the pods";

impl Blocked {
    /// Describes a missing share of the long windows. `target` is the silent pod as an argument of `quotum forget`.
    pub(crate) fn no_usage_share(who: String, pod: &str, target: &str) -> Self {
        Self {
            kind: BlockedKind::NoBudgetShare,
            who,
            why: format!(
                "this pod has no share of budgets and of per-caller windows longer than a minute, because {pod} is \
                 unreachable and may have usage that the others lack. It can only borrow from pods that have a share"
            ),
            resolve: format!(
                "restore the network to the unreachable pod. If you are sure that it is dead, run quotum forget {target}"
            ),
        }
    }

    /// Describes the budgets and long per-caller windows whose usage a damaged log has lost.
    pub(crate) fn usage_lost() -> Self {
        Self {
            kind: BlockedKind::NoBudgetShare,
            who: "usage.log".into(),
            why: "the running windows of budgets and of per-caller limits longer than a minute are closed, because a \
                  pod's usage.log was damaged and no other pod has that usage"
                .into(),
            resolve:
                "start a pod with an intact copy of usage.log. Or, to go on with the records that are left, stop one \
                      pod, delete usage.seal from its state directory, and start it again"
                    .into(),
        }
    }

    /// Describes a peer that is unreachable but not confirmed dead.
    pub(crate) fn unreachable_peer(
        id: ReplicaId,
        endpoint: &Endpoint,
        unheard: Duration,
        unechoed: Duration,
        directory: Directory,
    ) -> Self {
        // `unheard` is the time since its last frame, and `unechoed` the age of our latest frame that it has confirmed.
        // Gossip works in one direction only if a frame has arrived within the last second, and the echo is older.
        let what = if unheard >= unechoed.min(Duration::from_secs(1)) {
            format!("has not been heard for {} s", unheard.as_secs())
        } else {
            format!(
                "is heard, and has not heard this replica for {} s (gossip works in one direction only)",
                unechoed.as_secs()
            )
        };
        let if_dead = match directory {
            Directory::Name => {
                "If not, its share is released when it restarts, or after its address has been missing from DNS for \
                 gossip.absent_for. DNS keeps listing a pod on a lost node (run: kubectl delete node) and a pod in \
                 CrashLoopBackOff (run: kubectl delete pod)"
            }
            _ => "If not, restart it at the same address",
        };

        Self {
            kind: BlockedKind::UnreachablePeer,
            who: id.to_string(),
            why: format!("{} at {} {what}{UNAVAILABLE}", endpoint.node, endpoint.addr),
            resolve: format!(
                "if the pod is running, allow UDP between the pods. {if_dead}. If you are sure that it is \
                 dead, run: quotum forget {id}"
            ),
        }
    }

    /// Extends the description of a silent pod, whose share is still unused, by what `lost_pods` does about it.
    pub(crate) fn add_lost_pods(&mut self, lost_pods: LostPods, has_sites: bool) {
        let advice = match lost_pods {
            LostPods::Keep if has_sites => {
                "If you set gossip.lost_pods: failover, a lost site's share is used \
                 automatically, but sites that are only cut off can then each use the whole rate limit"
            }
            LostPods::Failover if has_sites => "If most pods of this site reach each other, they take over its share",
            LostPods::Keep => {
                "If you set gossip.lost_pods: failover, the other pods take over its rate limits and slots (with \
                 reclaim, also its budgets), but a pod that is only cut off can then exceed them"
            }
            LostPods::Reclaim | LostPods::Failover => {
                "If most pods reach each other and none receives its gossip, they take over its share"
            }
        };
        self.resolve = format!("{}. {advice}", self.resolve);
    }

    /// Extends the description of a silent pod whose quota the other pods take over. `dead_in` is the time until
    /// `lost_pods: reclaim` declares it dead.
    pub(crate) fn add_takeover(&mut self, dead_in: Option<Duration>) {
        let release = match dead_in {
            Some(time) => format!("follows in {} s, so no action is needed", time.as_secs()),
            None => format!("stays unused until you run: quotum forget {}", self.who),
        };

        self.why = format!("{}, so the other pods have taken over its share", self.why.trim_end_matches(UNAVAILABLE));
        self.resolve =
            format!("{IF_SERVING}. If it is dead, its share of budgets and of callers' long windows {release}");
    }

    /// Describes one-way connectivity: this replica receives from its peers, but none of them receives from it.
    pub(crate) fn outgoing_lost(me: ReplicaId, endpoint: &Endpoint, peers: usize, unheard_for: Duration) -> Self {
        Self {
            kind: BlockedKind::OneWayGossip,
            who: me.to_string(),
            why: format!(
                "outgoing gossip is being lost: this pod hears {peers} peers, and none of them has heard it for {} s. \
                 It cannot exchange quota with them",
                unheard_for.as_secs()
            ),
            resolve: format!("allow UDP from {} to the other pods", endpoint.addr),
        }
    }

    /// Extends the description of an unreachable peer to say that its gossip arrives but is dropped, for the reason
    /// `why`. Also replaces the advice to run `quotum forget`, because the peer is running and may spend its share.
    pub(crate) fn add_dropped_frames(&mut self, why: &str) {
        // The other kinds do not describe the pod's silence itself, so they still apply.
        if matches!(self.kind, BlockedKind::UnansweredAddress | BlockedKind::UnreachablePeer | BlockedKind::PeerClock) {
            self.kind = BlockedKind::DroppedGossip;
        }

        self.why = format!("{}. Gossip from that address arrives but is dropped: {why}", self.why);
        self.resolve = "use the same gossip key, cluster name and quotum release on both pods. A pod is running at \
            that address, so do not forget it (`quotum forget` is only for dead pods)"
            .into();
    }

    /// Replaces the advice about an unreachable peer that another pod hears.
    pub(crate) fn add_heard_by_peer(&mut self) {
        self.resolve = "allow UDP between the two pods. It is running, because another pod still hears it".into();
    }

    /// Describes a clock that has stepped backwards.
    pub(crate) fn clock_stepped_back(me: ReplicaId, behind: Duration) -> Self {
        Self {
            kind: BlockedKind::ClockJump,
            who: me.to_string(),
            why: format!(
                "this pod's clock has jumped back and is {} s behind the latest time it showed. The pod starts \
                 no new window until the clock catches up, because reopening earlier windows could spend their \
                 quota twice",
                behind.as_secs()
            ),
            resolve: "if the clock is now correct, restart this process. Otherwise correct the clock, and the pod \
                 resumes automatically"
                .into(),
        }
    }

    /// Describes a discovery response that lacks this replica's own address.
    pub(crate) fn unlisted(own: SocketAddr, listed: &[SocketAddr]) -> Self {
        let shown: Vec<String> = listed.iter().take(4).map(ToString::to_string).collect();
        let more = if listed.len() > shown.len() { ", ..." } else { "" };
        Self {
            kind: BlockedKind::Discovery,
            who: own.to_string(),
            why: format!(
                "discovery does not list this replica's own address; it lists {}: [{}{more}]",
                listed.len(),
                shown.join(", ")
            ),
            resolve: "this is normal while a DNS cache holds an older response, usually for up to 30 s after a pod \
                starts. If it lasts, check that gossip.seeds lists all pods, ready or not (a headless Service with \
                publishNotReadyAddresses: true), and that gossip.advertise is the listed address"
                .into(),
        }
    }
}

/// The reason why `quotum forget` changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ForgetError {
    /// The replica to be forgotten is the one that received the `quotum forget` command.
    #[error("a running pod cannot forget itself. Stop the pod to make it leave the fleet")]
    Myself,
    /// The roster has no replica with that id, and is not waiting for that address.
    #[error("{0} is not on this replica's roster. Run `quotum status` to list the known replicas")]
    Unknown(String),
    /// The text is neither an id nor an address.
    #[error("{0:?} is neither a replica id (32 hex digits) nor an address (ip:port)")]
    NotATarget(String),
}
