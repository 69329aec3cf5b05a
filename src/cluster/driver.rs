//! The gossip event loop. It connects the socket, discovery, the ledger (which accounts for the fleet's quota) and the
//! chitchat gossip library.
//!
//! Invariants: a tick is delayed by at most one bounded batch of datagrams. However the loop ends, the limiter stops
//! admitting requests before the port is released.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::anti_entropy::{AntiEntropy, Event, INTERVALS};
use super::discovery::{Answer, DiscoveryPoller, Unanswered};
use super::events;
use super::expired::Expired;
use super::fragment::{self, Kind};
use super::frame::{self, Frames, KeyRing, MAX_DATAGRAM, Rejected};
use super::inbox::{Content, Inbox};
use super::log_persistent::{ProblemKind, ProblemLog, log_rejections};
use super::nonces::Nonces;
use super::outbox::{Outbox, Parcel};
use super::socket::{Datagrams, Net};
use super::stats::Shared;
use crate::ledger::{Contact, Directory, Message, Target, Tick};
use crate::limiter::Limiter;
use crate::log_throttle::LogThrottle;

/// Maximum number of datagrams processed between two checks of the clock. At 10 us each, they delay a tick by less than
/// a millisecond.
const BATCH: usize = 64;

/// Maximum number of outgoing messages that are packed into datagrams in one batch. The rest follow in the next batch.
const MAX_PACKED: usize = 1_024;

/// Maximum number of source addresses of rejected frames that are remembered until they are next reported. The bound is
/// needed because an unauthenticated sender can use any number of ports.
const MAX_REJECTED: usize = 1_024;

/// The periodic work of a gossip tick runs in steps. This is the pause between them, during which other threads can
/// take the limiter's lock.
const BETWEEN_PARTS: Duration = Duration::from_millis(1);

/// Number of consecutive ticks with a receive error after which the socket is considered broken.
const LOST_AFTER: u32 = 16;

/// How long after startup stale DNS is considered normal: CoreDNS's default cache time of 30 s, plus one lookup.
const DNS_CACHE: Duration = Duration::from_secs(35);

/// A command from the [`Cluster`](super::Cluster) handle to the loop.
#[derive(Debug)]
pub(crate) enum Command {
    /// Stop taking new shares, but keep admitting requests.
    Retire,
    /// Stop admitting requests, and keep transferring unused quota to peers until `Leave`.
    HandOver,
    /// Leave the fleet, then notify the sender.
    Leave(oneshot::Sender<()>),
}

/// The components that the loop drives.
pub(crate) struct Parts<N: Net> {
    pub(crate) limiter: Limiter,
    pub(crate) interval: Duration,
    pub(crate) outbox: Outbox,
    pub(crate) advertise: SocketAddr,
    pub(crate) socket: N::Socket,
    pub(crate) frames: Frames,
    pub(crate) inbox: Inbox,
    pub(crate) anti_entropy: AntiEntropy,
    pub(crate) poller: DiscoveryPoller,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) keys: watch::Receiver<KeyRing>,
    pub(crate) shared: Arc<Shared>,
}

/// The gossip loop and its state.
pub(crate) struct GossipLoop<N: Net> {
    parts: Parts<N>,
    nonces: Nonces,
    expired: Expired,
    blockers: ProblemLog,
    unreachable_peers: ProblemLog,
    /// Source address and reason of recently rejected frames. They are reported to the ledger every few ticks, because
    /// they show that a seemingly unreachable peer is running but misconfigured.
    rejected: BTreeMap<SocketAddr, &'static str>,
    /// True until this replica first has its share or starts to leave, so that `share_received` is logged at most once.
    /// A later loss of the share has its own log events.
    awaits_share: bool,
    log_throttle: LogThrottle,
    next_tick: Instant,
    ticks: u32,
    /// The steps of the current gossip tick that have not run yet, and when to resume them.
    unfinished: Option<(Tick, Instant)>,
    /// Tasks waiting for this replica to leave. If `Some`, the loop ends as soon as it has left.
    leaving: Option<Vec<oneshot::Sender<()>>>,
    /// Receiving failed during this tick, and is suspended until the next one.
    receive_failed: bool,
    /// Number of consecutive ticks in which receiving failed.
    failed_ticks: u32,
    buffer: Box<[u8]>,
}

/// Why the loop woke up.
enum Wake {
    Command(Option<Command>),
    Keys,
    Work,
    Deadline,
    Directory(Result<Answer, Unanswered>),
    AntiEntropy(Event),
    Datagram(io::Result<(usize, SocketAddr)>),
}

impl<N: Net> GossipLoop<N> {
    pub(crate) fn new(parts: Parts<N>) -> Self {
        let blockers = match parts.poller.discovery().directory() {
            Directory::Name => ProblemLog::of(ProblemKind::Share).expected_until(Instant::now() + DNS_CACHE),
            _ => ProblemLog::of(ProblemKind::Share),
        };
        Self {
            parts,
            nonces: Nonces::new(),
            expired: Expired::default(),
            blockers,
            unreachable_peers: ProblemLog::of(ProblemKind::Peer),
            rejected: BTreeMap::new(),
            awaits_share: true,
            log_throttle: LogThrottle::default(),
            next_tick: Instant::now(),
            ticks: 0,
            unfinished: None,
            leaving: None,
            receive_failed: false,
            failed_ticks: 0,
            // One byte more than the maximum, so that oversized datagrams can be detected.
            buffer: vec![0; MAX_DATAGRAM + 1].into(),
        }
    }

    /// Runs until this pod has left, its socket breaks or the [`Cluster`](super::Cluster) is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            if Instant::now() >= self.next_tick {
                self.tick().await;
                if self.has_left() || self.is_lost() {
                    return;
                }
            }

            match self.wake().await {
                Wake::Command(Some(Command::Retire)) => self.retire(),
                Wake::Command(Some(Command::HandOver)) => self.hand_over(),
                Wake::Command(Some(Command::Leave(done))) => self.leave(done),
                Wake::Command(None) => return,
                Wake::Keys => self.rekey(),
                Wake::Work => {}
                Wake::Deadline => self.parts.limiter.with_ledger(|ledger, now| ledger.handle_timeout(now)),
                Wake::Directory(answer) => self.handle_lookup(answer),
                Wake::AntiEntropy(event) => self.anti_entropy(event).await,
                Wake::Datagram(datagram) => self.receive(Some(datagram)),
            }

            if self.unfinished.as_ref().is_some_and(|(_, at)| Instant::now() >= *at) {
                self.resume_tick();
            }
            // Read pending datagrams after every wake-up, so that no other branch can starve them.
            self.receive(None);
            self.flush().await;
        }
    }

    /// Waits for the next event. Datagrams have the lowest priority, so that a burst of them cannot starve other
    /// events. The other events are too rare to starve datagrams.
    async fn wake(&mut self) -> Wake {
        let deadline = self.deadline();
        let Self { parts, buffer, receive_failed, .. } = self;
        tokio::select! {
            biased;
            command = parts.commands.recv() => Wake::Command(command),
            Ok(()) = parts.keys.changed() => Wake::Keys,
            () = poll_fn(|cx| parts.limiter.poll_work(cx)) => Wake::Work,
            () = tokio::time::sleep_until(deadline) => Wake::Deadline,
            answer = parts.poller.next(|| parts.limiter.now()) => Wake::Directory(answer),
            event = parts.anti_entropy.next() => Wake::AntiEntropy(event),
            datagram = parts.socket.recv_from(buffer), if !*receive_failed => Wake::Datagram(datagram),
        }
    }

    fn deadline(&self) -> Instant {
        let wait = self.parts.limiter.with_ledger(|ledger, now| ledger.poll_timeout().map(|at| at.since(now)));
        let next = self.unfinished.as_ref().map_or(self.next_tick, |(_, at)| self.next_tick.min(*at));
        wait.map_or(next, |wait| next.min(Instant::now() + wait))
    }

    /// Runs the next step of the current gossip tick, and schedules the one after it.
    fn resume_tick(&mut self) {
        let Some((tick, _)) = self.unfinished.take() else { return };
        let left = self.parts.limiter.with_ledger(|ledger, now| ledger.go_on(tick, now));
        self.unfinished = left.map(|left| (left, Instant::now() + BETWEEN_PARTS));
    }

    /// Starts a tick of the ledger, sends its messages and the heartbeats, and updates this replica's health. Every
    /// `INTERVALS` ticks it also exchanges values with chitchat and logs problems.
    async fn tick(&mut self) {
        let now = Instant::now();
        self.next_tick += self.parts.interval;
        if self.next_tick <= now {
            // We fell behind. Skip the missed ticks, because running them back to back would send nothing newer.
            self.next_tick = now + self.parts.interval;
        }

        self.ticks = self.ticks.wrapping_add(1);
        self.failed_ticks = if self.receive_failed { self.failed_ticks + 1 } else { 0 };
        self.receive_failed = false;

        // Ticks must not overlap, so the remaining steps of the previous one run first.
        while self.unfinished.is_some() {
            self.resume_tick();
        }
        self.unfinished = Some((self.parts.limiter.with_ledger(|ledger, now| ledger.begin_tick(now)), now));
        self.resume_tick();
        while self.leaving.is_some() && self.unfinished.is_some() {
            // Finish the tick without pauses: no requests are being served, and `has_left` is checked after a complete
            // tick.
            self.resume_tick();
        }

        if self.ticks.is_multiple_of(INTERVALS) {
            self.exchange();
            self.report_problems(now);
        }

        self.flush().await;
        // Refresh first, so that a peer that appeared during this tick is included in its heartbeats.
        self.refresh_peers();
        let heartbeats = self.parts.outbox.tick();
        self.send(heartbeats).await;
        for _ in 0..BATCH {
            let Some((to, bytes)) = self.parts.anti_entropy.try_next() else { break };
            self.send_chitchat(to, &bytes).await;
        }

        let running = self.parts.anti_entropy.is_running();
        let healthy = running && self.failed_ticks == 0;
        let unsent = self.parts.outbox.unsent();
        self.parts.shared.with(|stats| {
            stats.healthy = healthy;
            stats.messages_unsent = unsent;
        });
    }

    /// Passes the recently rejected frames to the ledger, and logs changes in this replica's share and its peers.
    fn report_problems(&mut self, now: Instant) {
        let awaits_share = self.awaits_share;
        let limiter = &self.parts.limiter;
        let rejected = std::mem::take(&mut self.rejected);
        let (blocked, silent, has_share) = limiter.with_ledger(|ledger, now| {
            ledger.handle_rejected(rejected, now);
            let mut blocked = ledger.blocked(now);
            let reclaimed = ledger.reclaimed();
            // A silent pod whose share has been reclaimed is not logged as holding up ours.
            blocked.retain(|block| !reclaimed.contains(&block.who));
            (blocked, ledger.silent(now), awaits_share && ledger.has_share(now))
        });

        for peer in &limiter.take_unlogged_silent_peers() {
            log_rejections(peer);
        }
        self.blockers.update(blocked, now);
        self.unreachable_peers.update(silent, now);
        if has_share {
            self.awaits_share = false;
            info!(event = "share_received", "this pod has its share of every current window");
        }
    }

    /// Publishes our state through the chitchat gossip library, and applies what peers have published there.
    fn exchange(&mut self) {
        let limiter = &self.parts.limiter;
        let (roster, mut rows, peers, configured, absences) = limiter.with_ledger(|ledger, now| {
            (
                ledger.gossiped_roster(),
                ledger.own_rows(),
                ledger.peers(),
                ledger.configuration(now),
                ledger.absences(now),
            )
        });
        // A short slice can end before its turn in chitchat comes, so only the relay repairs its rows.
        rows.retain(|row| !row.key.quota.has_short_slices());

        let reachable = limiter
            .with_ledger(|ledger, now| peers.iter().filter(|(id, _)| ledger.fleet().is_reachable(*id, now)).count());
        self.parts.shared.with(|stats| stats.peers = reachable);
        if reachable < peers.len() {
            self.parts.anti_entropy.keep_full_pace();
        }

        self.parts.anti_entropy.set_absences(absences);
        self.parts.anti_entropy.set_configured(configured);
        // Publish only the limits that a provider reported to this replica. Peers publish their own.
        let learned = limiter.learned().into_iter().filter(|(.., own)| *own);
        self.parts.anti_entropy.set_learned(learned.map(|(limit, unit, learned, _)| (limit, unit, learned)).collect());
        let incoming = self.parts.anti_entropy.exchange(&roster, &rows, &limiter.own_pauses(), &peers);

        limiter.with_ledger(|ledger, now| {
            self.expired = Expired::of(ledger.fleet(), now);
            let clocks = ledger.clocks_mut();
            self.parts.anti_entropy.exchange_clock_steps(clocks.step_ms, &mut clocks.peer_steps_ms);
        });

        for (limit, until) in incoming.pauses {
            limiter.receive_pause(limit, until);
        }
        for (limit, unit, learned) in incoming.learned {
            limiter.receive_learned(limit, unit, learned);
        }
        if !incoming.messages.is_empty() || !incoming.configured.is_empty() || !incoming.absences.is_empty() {
            limiter.with_ledger(|ledger, now| {
                for (from, theirs) in incoming.configured {
                    ledger.handle_configured(from, theirs);
                }
                for (from, message) in incoming.messages {
                    ledger.handle_message(from, message, now);
                }
                ledger.handle_absences(&incoming.absences, now);
            });
        }
    }

    /// Passes a discovery result to the ledger. Lookups slow down once the result lists this replica and every listed
    /// address has replied.
    fn handle_lookup(&mut self, answer: Result<Answer, Unanswered>) {
        let names = self.parts.poller.discovery().names();
        self.parts.limiter.with_ledger(|ledger, now| ledger.handle_names(names, now));

        let Answer { listed, gone } = match answer {
            Ok(answer) => answer,
            Err(error) => {
                debug!(%error, "discovery lookup failed");
                let Unanswered { why, resolve } = error;
                self.parts.limiter.with_ledger(|ledger, now| ledger.handle_no_listing(why, resolve, now));
                return;
            }
        };

        let advertise = self.parts.advertise;
        let is_fallback = self.parts.poller.discovery().fallback().is_some();
        let settled = self.parts.limiter.with_ledger(|ledger, now| {
            match &listed {
                Some(addrs) if is_fallback => ledger.handle_fallback_listing(addrs, now),
                Some(addrs) => ledger.handle_listing(addrs, now),
                None => {}
            }
            // Apply the address list before the deaths, so that we do not wait for a replica that is both unlisted and
            // dead.
            ledger.handle_gone(&gone, now);
            listed.is_some_and(|addrs| addrs.contains(&advertise)) && ledger.unresolved().is_empty()
        });
        if settled {
            self.parts.poller.settled();
        }
    }

    async fn anti_entropy(&mut self, event: Event) {
        match event {
            Event::Send(to, bytes) => {
                self.send_chitchat(to, &bytes).await;
            }
            Event::Ended(why) => {
                warn!(
                    event = "failure_detector_restarted",
                    %why,
                    "the gossip failure detector stopped unexpectedly and will be restarted"
                );
                self.parts.shared.with(|stats| stats.healthy = false);
            }
            Event::Started => self.parts.shared.with(|stats| stats.membership_restarts += 1),
        }
    }

    /// Processes `first`, if given, and any other pending datagrams, up to `BATCH` in total.
    fn receive(&mut self, first: Option<io::Result<(usize, SocketAddr)>>) {
        let mut incoming: Vec<(Contact, Vec<Message>)> = Vec::new();
        let mut next = first;
        for _ in 0..BATCH {
            if self.receive_failed {
                break;
            }
            let datagram = next.take().unwrap_or_else(|| self.parts.socket.try_recv_from(&mut self.buffer));
            match datagram {
                Ok((length, from)) => incoming.extend(self.open(length, from)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    debug!(%error, "failed to receive a gossip datagram");
                    self.receive_failed = true;
                }
            }
        }
        if incoming.is_empty() {
            return;
        }

        // The ledger ignores a provider's pause, so it goes to the limiter.
        for message in incoming.iter().flat_map(|(_, messages)| messages) {
            if let Message::Pause(limit, until) = message {
                self.parts.limiter.receive_pause(*limit, *until);
            }
        }

        self.parts.limiter.with_ledger(|ledger, now| {
            for (contact, messages) in incoming {
                ledger.handle_contact(contact, now);
                for message in messages {
                    ledger.handle_message(contact.from, message, now);
                }
            }
        });
    }

    /// Decrypts and decodes a datagram, and updates the statistics. A rejected datagram never causes a reply.
    ///
    /// It also records the frame's send time for the echo, and passes a chitchat message on instead of returning it.
    fn open(&mut self, length: usize, from: SocketAddr) -> Option<(Contact, Vec<Message>)> {
        let datagram = &mut self.buffer[..length];
        let received = self.parts.inbox.receive(datagram, self.parts.limiter.now()).and_then(|received| {
            let messages = match received.content {
                Content::Nothing => Vec::new(),
                Content::Messages(messages) => messages,
                Content::Chitchat(bytes) if self.parts.anti_entropy.receive(from, &bytes) => Vec::new(),
                Content::Chitchat(_) => return Err(Rejected::Payload),
            };
            Ok((received.contact, received.kind, messages))
        });

        self.parts.shared.with(|stats| match &received {
            Ok((_, kind, _)) => {
                stats.frames_received += 1;
                stats.bytes_received += length as u64;
                if *kind == Some(Kind::Chitchat) {
                    stats.chitchat_frames_received += 1;
                    stats.chitchat_bytes_received += length as u64;
                }
            }
            Err(rejected) => *stats.frames_rejected.entry(rejected.reason()).or_default() += 1,
        });

        if let Err(rejected) = received {
            self.report_rejection(rejected, length, from);
        }

        let (contact, _, messages) = received.ok()?;
        self.parts.outbox.heard(contact.from, contact.sent_at);
        Some((contact, messages))
    }

    /// Records and logs the rejection of the datagram of `length` bytes in the buffer.
    fn report_rejection(&mut self, rejected: Rejected, length: usize, from: SocketAddr) {
        // An authentic frame with a send time far from ours is evidence that one of the two clocks is wrong.
        if let Some(contact) = frame::untimely(&self.buffer[..length], rejected, self.parts.limiter.now()) {
            self.parts.limiter.with_ledger(|ledger, now| ledger.handle_untimely(from, contact, now));
        }
        if let Some(why) = rejected.misconfiguration()
            && self.rejected.len() < MAX_REJECTED
        {
            self.rejected.insert(from, why);
        }

        // Warn, so that a wrong gossip key is noticed, but throttle, so that a flood cannot fill the log.
        match self.log_throttle.record(rejected.reason(), Instant::now()) {
            Some(times) if !rejected.follows_a_restart(times) => {
                let event = "frame_rejected";
                warn!(
                    event, %from, %rejected, times,
                    "a frame was thrown away: an incoming gossip datagram was invalid. Check that all pods have \
                     the same gossip key and cluster name, and synchronized clocks. Logged at most once a minute \
                     per reason"
                );
            }
            _ => debug!(%from, %rejected, "dropped an invalid gossip datagram"),
        }
    }

    /// Sends the ledger's outgoing messages, and logs the events that it has queued for operators.
    async fn flush(&mut self) {
        loop {
            let outbox = &mut self.parts.outbox;
            let (transmits, notes, now) = self.parts.limiter.with_ledger(|ledger, now| {
                let transmits: Vec<_> = std::iter::from_fn(|| ledger.poll_transmit()).take(MAX_PACKED).collect();
                let notes: Vec<_> = std::iter::from_fn(|| ledger.poll_note()).take(MAX_PACKED).collect();
                if !transmits.is_empty() {
                    outbox.set_peers(&ledger.peers());
                }
                for transmit in &transmits {
                    if let Target::Replica(id) = transmit.to {
                        outbox.set_address(id, || ledger.address_of(id));
                    }
                }
                (transmits, notes, now)
            });

            for note in notes {
                events::log_note(&note, now);
            }
            if transmits.is_empty() {
                return;
            }

            let is_last_batch = transmits.len() < MAX_PACKED;
            let parcels = self.parts.outbox.pack(transmits);
            self.send(parcels).await;
            if is_last_batch {
                return;
            }
        }
    }

    fn refresh_peers(&mut self) {
        let peers = self.parts.limiter.with_ledger(|ledger, _| ledger.peers());
        self.parts.outbox.set_peers(&peers);
    }

    /// Sends a message of the chitchat gossip library, in fragments if it is too large for one datagram.
    async fn send_chitchat(&mut self, to: SocketAddr, bytes: &[u8]) {
        let parcels = self.parts.outbox.pack_chitchat(to, self.expired.strip(bytes).as_deref().unwrap_or(bytes));
        self.send(parcels).await;
    }

    async fn send(&mut self, mut parcels: Vec<Parcel>) {
        // Never send to ourselves. Dead replicas are still sent to for a while, and one may have had our address.
        parcels.retain(|parcel| parcel.to != self.parts.advertise);
        for parcel in parcels {
            let is_chitchat = fragment::kind(&parcel.payload) == Some(Kind::Chitchat);
            let sent = match self.nonces.next() {
                Ok(nonce) => {
                    let frame = parcel.seal(&self.parts.frames, self.parts.limiter.now(), nonce);
                    debug_assert!(frame.len() <= MAX_DATAGRAM, "{} bytes in one datagram", frame.len());
                    self.parts.socket.send_to(&frame, parcel.to).await.map(|()| frame.len())
                }
                Err(error) => Err(error),
            };

            self.parts.shared.with(|stats| match &sent {
                Ok(length) => {
                    stats.frames_sent += 1;
                    stats.bytes_sent += *length as u64;
                    if is_chitchat {
                        stats.chitchat_frames_sent += 1;
                        stats.chitchat_bytes_sent += *length as u64;
                    }
                }
                Err(_) => stats.frames_unsent += 1,
            });
            if let Err(error) = sent {
                debug!(to = %parcel.to, %error, "failed to send a gossip datagram");
            }
        }
    }

    fn rekey(&mut self) {
        let keys = self.parts.keys.borrow_and_update().clone();
        info!(
            event = "key_rotated",
            ?keys,
            "gossip keys reloaded; encrypting with the first key, accepting all of them"
        );
        self.parts.frames.rekey(keys.clone());
        self.parts.inbox.rekey(keys);
    }

    fn retire(&mut self) {
        self.awaits_share = false;
        self.parts.limiter.with_ledger(|ledger, now| ledger.retire(now));
    }

    fn hand_over(&mut self) {
        // A leaving replica takes no share of later windows, so stop waiting to log `share_received`.
        self.awaits_share = false;
        self.parts.limiter.with_ledger(|ledger, now| ledger.leave(now));
    }

    /// Starts to leave, unless that has begun. `done` is notified when the loop ends.
    fn leave(&mut self, done: oneshot::Sender<()>) {
        match &mut self.leaving {
            Some(waiting) => waiting.push(done),
            None => {
                self.hand_over();
                self.leaving = Some(vec![done]);
            }
        }
    }

    fn has_left(&mut self) -> bool {
        // Checked after a tick, so that the departure has been sent to every peer at least once.
        self.leaving.is_some() && self.parts.limiter.with_ledger(|ledger, now| ledger.has_left(now))
    }

    fn is_lost(&self) -> bool {
        let lost = self.failed_ticks >= LOST_AFTER;
        if lost {
            warn!(
                event = "gossip_lost",
                "the gossip socket keeps failing, so this pod has stopped admitting requests. Restart the pod, and \
                 report this as a bug"
            );
        }
        lost
    }
}

impl<N: Net> Drop for GossipLoop<N> {
    /// Stops admitting requests. The socket is a field, so it is closed only after this has run.
    fn drop(&mut self) {
        self.parts.shared.with(|stats| {
            stats.healthy = false;
            stats.peers = 0;
        });

        // The loop may be ending because of a panic, with the ledger's lock poisoned.
        let _ = catch_unwind(AssertUnwindSafe(|| {
            self.parts.limiter.with_ledger(|ledger, now| ledger.leave(now));
            self.parts.limiter.detach();
        }));

        for waiting in self.leaving.take().into_iter().flatten() {
            let _ = waiting.send(());
        }
    }
}
