//! Anti-entropy with the chitchat gossip crate.
//!
//! It is a second, slower path for *rosters* (a replica's list of members), *rows* (a replica's usage and transfer
//! totals for one quota and window) and pauses. It is the only path for learned limits, absences, summaries of the
//! config and clock steps.
//!
//! This is the only module that uses chitchat directly. It returns bytes to send, accepts bytes from authenticated
//! frames, and decodes the values that peers publish.
//!
//! Invariant: chitchat never decides who is a member or what a replica may spend. Its values are merged like any other
//! message, nothing reads its failure detector, and if its task dies it is restarted while everything else keeps running.
//!
//! Every chitchat key is fixed, ASCII and never deleted. A key that starts with a non-ASCII character panics every
//! peer, and tombstone collection wipes a peer's map (docs/decisions/0001-chitchat-0.11.md).

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable, FailureDetectorConfig,
    Serializable, spawn_chitchat,
};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::limits_value::{decode_limits, limits_value};
use super::pace::Pace;
use super::shards::{self, Shards};
use super::text;
use super::values::{LearnedLimit, absences, absences_value, learned, learned_value, pauses, pauses_value};
use super::wire;
use crate::ledger::{Absence, Configuration, LimitId, Message, ReplicaId, RosterMessage, Row, Timestamp};
use crate::message::Endpoint;

/// The gossip interval of the chitchat library, as a multiple of ours. Usage updates and quota requests go to peers
/// directly and chitchat only repairs losses, so it can run slower, at a quarter of the cost.
pub(crate) const INTERVALS: u32 = 5;

/// Maximum number of replicas, alive or dead, that chitchat may track. Its digest takes 71 bytes per replica over IPv6
/// and is never truncated. Above 65,507 bytes its arithmetic underflows and it panics.
pub(crate) const MAX_MEMBERS: usize = 900;

/// Maximum size in bytes of a member list published through chitchat: about 230 members. Larger lists are only sent to
/// peers directly.
const MAX_ROSTER_VALUE: usize = 16_384;

/// How long chitchat remembers dead replicas. This exceeds two one-minute windows plus requests in flight, so that a
/// new replica still learns their usage.
pub(super) const DEAD_NODE_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// Capacity of each queue between the gossip loop and chitchat. chitchat replies in microseconds, and initiates at most
/// 15 messages per interval.
const QUEUE_CAPACITY: usize = 256;

/// Delay before chitchat is restarted after it stops.
const RESTART_AFTER: Duration = Duration::from_secs(1);

/// How this replica identifies itself to peers through the chitchat gossip library.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster: String,
    pub(crate) me: ReplicaId,
    pub(crate) slot: Endpoint,
}

/// An instance of the chitchat gossip library, which repairs lost updates. It is restarted if it stops.
pub(crate) struct AntiEntropy {
    identity: Identity,
    interval: Duration,
    outgoing: mpsc::Sender<(SocketAddr, Vec<u8>)>,
    sent: mpsc::Receiver<(SocketAddr, Vec<u8>)>,
    state: State,
    /// For each node, the highest version of its values that has been read.
    read: BTreeMap<ChitchatId, u64>,
    published: Published,
    /// A summary of this replica's configured quotas, published so that peers can detect differences.
    configured: Configuration,
    /// Limits that providers reported to this replica.
    learned: Vec<LearnedLimit>,
    /// For each replica that is unreachable and missing from discovery, how long this replica has observed that.
    absences: Vec<Absence>,
    /// Round-robin counter that selects the next peer for chitchat to contact.
    next_peer: usize,
    /// Number of times chitchat has been started. It is part of our node id, because a peer that remembers the higher
    /// versions and heartbeats of an earlier instance would ignore the new one.
    starts: u8,
    pace: Arc<Pace>,
    /// The sum of all nodes' versions at the last exchange. Any new value changes it.
    version_sum: u64,
    has_too_many_members: bool,
}

/// What this replica has already published through the chitchat gossip library, kept to skip unchanged values and to
/// limit bandwidth.
#[derive(Debug, Default)]
struct Published {
    /// The revision of the member list that was last published.
    roster: Option<u64>,
    /// Rate-limits publishing of the member list. This is the size in bytes of the last one, reduced by the byte
    /// allowance in every interval. The next list is published only when it reaches zero.
    roster_debt: usize,
    shards: Shards,
}

enum State {
    Running {
        handle: ChitchatHandle,
        incoming: mpsc::Sender<(SocketAddr, ChitchatMessage)>,
        ended: Pin<Box<dyn Future<Output = Option<String>> + Send>>,
    },
    Ended {
        restart: Instant,
    },
}

/// The values that peers have published through the chitchat gossip library since they were last read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerValues {
    pub(crate) messages: Vec<(ReplicaId, Message)>,
    /// For each limit, the time until which its provider wants no requests. These bypass the quota accounting, because
    /// they move no quota and are only trusted for minutes.
    pub(crate) pauses: Vec<(LimitId, Timestamp)>,
    /// The limits that providers currently report.
    pub(crate) learned: Vec<LearnedLimit>,
    /// The peers' observations of how long a replica has been unreachable and missing from discovery.
    pub(crate) absences: Vec<Absence>,
    /// Each peer's summary of its configured quotas, used to detect differences from ours.
    pub(crate) configured: Vec<(ReplicaId, Configuration)>,
}

/// Output of the chitchat gossip library that the gossip loop must handle: a message to send, a stop or a restart.
#[derive(Debug)]
pub(crate) enum Event {
    /// Send these bytes to this address.
    Send(SocketAddr, Vec<u8>),
    /// chitchat stopped for this reason, and will be restarted.
    Ended(String),
    /// chitchat was restarted.
    Started,
}

impl AntiEntropy {
    /// Starts chitchat.
    pub(crate) async fn start(identity: Identity, interval: Duration) -> Self {
        let (outgoing, sent) = mpsc::channel(QUEUE_CAPACITY);
        let mut membership = Self {
            identity,
            interval: interval * INTERVALS,
            outgoing,
            sent,
            state: State::Ended { restart: Instant::now() },
            read: BTreeMap::new(),
            published: Published::default(),
            configured: Configuration::default(),
            learned: Vec::new(),
            absences: Vec::new(),
            next_peer: 0,
            starts: 0,
            pace: Arc::default(),
            version_sum: 0,
            has_too_many_members: false,
        };
        membership.restart().await;
        membership
    }

    /// Returns whether chitchat runs.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }

    /// Keeps chitchat from slowing down for a while, although none of its values has changed.
    pub(crate) fn keep_full_pace(&self) {
        self.pace.reset();
    }

    /// Waits for the next event.
    ///
    /// # Cancel safety
    /// If cancelled, no event is lost. A restart in progress starts over.
    pub(crate) async fn next(&mut self) -> Event {
        match &mut self.state {
            State::Running { ended, .. } => {
                let why = tokio::select! {
                    biased;
                    why = ended => why,
                    Some((to, bytes)) = self.sent.recv() => return Event::Send(to, bytes),
                };
                self.stop();
                if std::mem::take(&mut self.has_too_many_members) {
                    Event::Ended(format!("it tracks more than {MAX_MEMBERS} replicas, alive or dead"))
                } else {
                    Event::Ended(why.unwrap_or_else(|| "it was shut down".into()))
                }
            }
            State::Ended { restart } => {
                tokio::time::sleep_until(*restart).await;
                self.restart().await;
                Event::Started
            }
        }
    }

    /// Returns chitchat's next outgoing message, without waiting.
    pub(crate) fn try_next(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.sent.try_recv().ok()
    }

    /// Passes chitchat a message that arrived in an authenticated frame.
    ///
    /// Returns whether the bytes are a valid chitchat message. If the queue is full, the message is dropped like a lost
    /// datagram.
    pub(crate) fn receive(&mut self, from: SocketAddr, bytes: &[u8]) -> bool {
        let Some(message) = decode(bytes) else {
            return false;
        };
        if let State::Running { incoming, .. } = &self.state {
            let _ = incoming.try_send((from, message));
        }
        true
    }

    /// Sets the summary of this replica's configured quotas, which peers compare with their own. The next `exchange`
    /// gossips it.
    pub(crate) fn set_configured(&mut self, configured: Configuration) {
        self.configured = configured;
    }

    /// Sets the rate limits that providers have reported to this replica. The next `exchange` gossips them.
    pub(crate) fn set_learned(&mut self, learned: Vec<LearnedLimit>) {
        self.learned = learned;
    }

    /// Sets how long we have seen each unreachable replica missing from discovery. The next `exchange` gossips this.
    pub(crate) fn set_absences(&mut self, absences: Vec<Absence>) {
        self.absences = absences;
    }

    /// Publishes our values and returns those that peers have published since the last call. Also makes chitchat
    /// contact one peer, which it may not know yet.
    ///
    /// Called once every [`INTERVALS`] ticks. If chitchat's lock is taken, nothing is exchanged and the next call
    /// catches up.
    pub(crate) fn exchange(
        &mut self,
        roster: &RosterMessage,
        rows: &[Row],
        pauses: &[(LimitId, Timestamp)],
        peers: &[(ReplicaId, SocketAddr)],
    ) -> PeerValues {
        let State::Running { handle, .. } = &self.state else {
            return PeerValues::default();
        };

        if let Some((_, addr)) = peers.get(self.next_peer % peers.len().max(1)) {
            // chitchat has no seed list of its own. We discover the peers, and introduce one to it per call.
            let _ = handle.gossip(*addr);
            self.next_peer = self.next_peer.wrapping_add(1);
        }

        let chitchat = handle.chitchat();
        let Ok(mut chitchat) = chitchat.try_lock() else {
            return PeerValues::default();
        };

        let allowance = shards::allowance(self.interval, peers.len());
        publish(&mut chitchat, roster, rows, allowance, &mut self.published);
        chitchat.self_node_state().set(PAUSES, pauses_value(pauses));
        chitchat.self_node_state().set(LEARNED, learned_value(&self.learned));
        // The first absence creates the key. Keys are never deleted, so from then on an empty list is written too.
        if !self.absences.is_empty() || chitchat.self_node_state().get(ABSENT).is_some() {
            chitchat.self_node_state().set(ABSENT, absences_value(&self.absences));
        }
        chitchat.self_node_state().set(LIMITS, limits_value(self.identity.me, &self.configured));

        let peer_values = collect(&chitchat, self.identity.me, &mut self.read);

        // chitchat may slow down only while no value changes.
        let version_sum = chitchat.node_states().values().map(|state| state.max_version()).fold(0, u64::wrapping_add);
        self.pace.count_interval();
        let has_changed = self.version_sum != version_sum;
        self.version_sum = version_sum;
        if has_changed {
            self.pace.reset();
        }

        self.has_too_many_members = chitchat.node_states().len() > MAX_MEMBERS;
        drop(chitchat);
        if self.has_too_many_members {
            // A restart clears chitchat's member list, which drops the dead replicas. `next` reports the stop.
            handle.abort();
        }
        peer_values
    }

    /// Publishes the step of the clock that this replica is ignoring, and reads those of its peers.
    pub(crate) fn exchange_clock_steps(&self, own_ms: i64, peers_ms: &mut BTreeMap<ReplicaId, i64>) {
        let State::Running { handle, .. } = &self.state else { return };
        let chitchat = handle.chitchat();
        let Ok(mut chitchat) = chitchat.try_lock() else { return };

        // A missing key means 0, so 0 is written only to replace an earlier step.
        if own_ms != 0 || chitchat.self_node_state().get(CLOCK_STEP).is_some() {
            chitchat.self_node_state().set(CLOCK_STEP, own_ms.to_string());
        }

        let states = chitchat.node_states().iter();
        let steps = states.filter_map(|(id, state)| {
            Some((replica_id(id)?, state.get(CLOCK_STEP).and_then(|step| step.parse().ok()).unwrap_or(0)))
        });
        *peers_ms = steps.collect();
    }

    fn stop(&mut self) {
        if let State::Running { handle, .. } = &self.state {
            handle.abort();
        }
        self.state = State::Ended { restart: Instant::now() + RESTART_AFTER };
    }

    /// Starts a new instance of chitchat. It has no values, so all of them are published and read again.
    async fn restart(&mut self) {
        let (incoming, received) = mpsc::channel(QUEUE_CAPACITY);
        let transport = Channels {
            sent: self.outgoing.clone(),
            received: Mutex::new(Some(received)),
            pace: Arc::clone(&self.pace),
        };

        self.starts = self.starts.wrapping_add(1);
        self.read.clear();
        self.published = Published::default();
        match spawn_chitchat(self.config(), self.metadata(), &transport).await {
            Ok(handle) => {
                let watcher = handle.termination_watcher();
                let ended = Box::pin(async move { watcher.await.err().map(|error| error.to_string()) });
                self.state = State::Running { handle, incoming, ended };
            }
            // Opening our in-process channels cannot fail. If it ever does, retry later.
            Err(_) => self.state = State::Ended { restart: Instant::now() + RESTART_AFTER },
        }
    }

    fn config(&self) -> ChitchatConfig {
        let failure_detector_config = FailureDetectorConfig {
            phi_threshold: 8.0,
            // With the default of 5 s, a new replica that crashed would be considered alive for 20 s.
            initial_interval: self.interval * 2,
            dead_node_grace_period: DEAD_NODE_GRACE_PERIOD,
            ..FailureDetectorConfig::default()
        };
        ChitchatConfig {
            chitchat_id: chitchat_id(self.identity.me, self.starts, self.identity.slot.addr),
            cluster_id: self.identity.cluster.clone(),
            gossip_interval: self.interval,
            listen_addr: self.identity.slot.addr,
            seed_nodes: Vec::new(),
            failure_detector_config,
            marked_for_deletion_grace_period: DEAD_NODE_GRACE_PERIOD,
            catchup_callback: None,
            extra_liveness_predicate: None,
        }
    }

    /// Returns the values that never change: this replica's name and its announcements.
    fn metadata(&self) -> Vec<(String, String)> {
        let node = [("node", &*self.identity.slot.node)];
        node.into_iter().chain(ANNOUNCEMENTS).map(|(key, value)| (key.into(), value.into())).collect()
    }
}

impl Drop for AntiEntropy {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for AntiEntropy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AntiEntropy")
            .field("identity", &self.identity)
            .field("running", &self.is_running())
            .finish_non_exhaustive()
    }
}

/// Publishes this replica's changed usage records (`rows`) and its member list (`roster`). Each of the two may use up
/// to `allowance` bytes per interval.
fn publish(chitchat: &mut Chitchat, roster: &RosterMessage, rows: &[Row], allowance: usize, published: &mut Published) {
    let own = chitchat.self_node_state();
    published.roster_debt = published.roster_debt.saturating_sub(allowance);
    // Publish only a new revision of the member list, not a change in its acknowledgements (`seen`). Otherwise every
    // join would make every replica send its list to all others.
    if published.roster != Some(roster.revision) && published.roster_debt == 0 {
        published.roster = Some(roster.revision);
        let mut bytes = Vec::new();
        let message = Message::Roster(Arc::new(roster.clone()));
        wire::encode(roster.from, [&message], &mut bytes);
        let text = text::encode(&bytes);
        if text.len() <= MAX_ROSTER_VALUE {
            published.roster_debt = text.len();
            own.set(ROSTER, text);
        }
    }

    for (shard, value) in published.shards.publish(roster.from, rows, allowance) {
        own.set(shards::name(shard), value);
    }
}

/// Returns the values that peers have published since the versions in `read`, and updates `read`.
fn collect(chitchat: &Chitchat, me: ReplicaId, read: &mut BTreeMap<ChitchatId, u64>) -> PeerValues {
    let mut peer_values = PeerValues::default();
    let mut latest_versions = BTreeMap::new();
    for (id, state) in chitchat.node_states() {
        let Some(from) = replica_id(id).filter(|from| *from != me) else {
            continue;
        };

        let before = read.get(id).copied().unwrap_or(0);
        latest_versions.insert(id.clone(), state.max_version());
        if state.max_version() == before {
            continue;
        }

        // If chitchat has reset its copy of this node's state, the version can be lower than the one last read. Then
        // read all values again, which is idempotent.
        let since = if state.max_version() < before { 0 } else { before };
        let changed = state.key_values_including_deleted().filter(|(_, value)| value.version > since);
        for (key, value) in changed {
            if key == ROSTER || shards::is_shard(key) {
                let decoded = messages(from, &value.value);
                peer_values.messages.extend(decoded.into_iter().map(|message| (from, message)));
            } else if key == PAUSES {
                peer_values.pauses.extend(pauses(&value.value));
            } else if key == LEARNED {
                peer_values.learned.extend(learned(&value.value));
            } else if key == ABSENT {
                peer_values.absences.extend(absences(&value.value));
            } else if key == LIMITS {
                peer_values.configured.extend(decode_limits(from, &value.value).map(|theirs| (from, theirs)));
            }
        }
    }

    // Drop the nodes that chitchat no longer tracks.
    *read = latest_versions;
    peer_values
}

/// Decodes a value published by `from`, keeping only that replica's own usage records and member list.
fn messages(from: ReplicaId, value: &str) -> Vec<Message> {
    let Some(bytes) = text::decode(value) else {
        return Vec::new();
    };

    let mut messages = wire::decode(from, &bytes).unwrap_or_default();
    messages.retain(|message| match message {
        Message::Row(row) => row.replica == from,
        Message::Roster(roster) => roster.from == from,
        _ => false,
    });
    messages
}

/// Builds a chitchat id. The high half of the replica id, which includes the start time, is the generation. The low
/// half and the restart count form the node id. In the member digest that chitchat sends in every round, this takes 18
/// bytes instead of 34.
fn chitchat_id(me: ReplicaId, starts: u8, addr: SocketAddr) -> ChitchatId {
    let high = (me.bits() >> 64) as u64;
    let low = me.bits() as u64;
    ChitchatId::new(format!("{low:016x}{starts:02x}"), high, addr)
}

pub(super) fn replica_id(id: &ChitchatId) -> Option<ReplicaId> {
    let low = u64::from_str_radix(id.node_id.get(..16)?, 16).ok()?;
    Some(ReplicaId::from_bits((u128::from(id.generation_id) << 64) | u128::from(low)))
}

/// Decodes a chitchat message, catching panics: chitchat's codec asserts and underflows in places. Only holders of the
/// gossip key can send these bytes, but a bug on their side must not panic this process.
fn decode(bytes: &[u8]) -> Option<ChitchatMessage> {
    let decoded = catch_unwind(AssertUnwindSafe(|| {
        let mut rest = bytes;
        let message = ChitchatMessage::deserialize(&mut rest).ok()?;
        rest.is_empty().then_some(message)
    }));
    decoded.ok().flatten()
}

/// chitchat's transport: two in-process queues to and from the gossip loop.
struct Channels {
    pace: Arc<Pace>,
    sent: mpsc::Sender<(SocketAddr, Vec<u8>)>,
    received: Mutex<Option<mpsc::Receiver<(SocketAddr, ChitchatMessage)>>>,
}

#[async_trait]
impl Transport for Channels {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let received = self.received.lock().map_or(None, |mut received| received.take());
        let received = received.ok_or_else(|| anyhow::anyhow!("the channels are already open"))?;
        Ok(Box::new(Channel { sent: self.sent.clone(), received, pace: Arc::clone(&self.pace) }))
    }
}

struct Channel {
    pace: Arc<Pace>,
    sent: mpsc::Sender<(SocketAddr, Vec<u8>)>,
    received: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
}

#[async_trait]
impl Socket for Channel {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // A `Syn` starts an exchange, so dropping some slows chitchat down. Replies to peers are always sent.
        if matches!(message, ChitchatMessage::Syn { .. }) && !self.pace.allows_exchange() {
            return Ok(());
        }
        // If the queue is full, drop the message like a lost datagram. chitchat must never block on us.
        let _ = self.sent.try_send((to, message.serialize_to_vec()));
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        self.received.recv().await.ok_or_else(|| anyhow::anyhow!("the gossip loop has stopped"))
    }
}

/// The values from which a pod of 0.8.0 learns that it may send this replica every message, and slow chitchat down.
/// They arrive in this order. With `wire` but no `usage`, that pod would leave this one out of budgets and slots.
const ANNOUNCEMENTS: [(&str, &str); 3] = [("slows_down", "1"), ("usage", "1"), ("wire", "3")];

const ROSTER: &str = "roster";

const PAUSES: &str = "pauses";

const LEARNED: &str = "learned";

const ABSENT: &str = "absent";

/// The machine's clock minus the replica's time, in decimal milliseconds.
const CLOCK_STEP: &str = "clock_step";

const LIMITS: &str = "limits";

/// Reads the id with which an entry of an encoded digest begins.
pub(super) fn read_node_id(bytes: &mut &[u8]) -> Option<ChitchatId> {
    ChitchatId::deserialize(bytes).ok()
}

#[cfg(test)]
mod tests;
