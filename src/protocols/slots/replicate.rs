//! A replica's exchange with its peers: sending its own changes, applying theirs, and following the view.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::message::{Change, Holding, Id, Key, Message, Ticket};
use super::peers::{Peer, REMEMBERED_FOR, State, View};
use super::replica::Semaphores;
use crate::quota::Timestamp;

/// The minimum time before changes are sent again. A peer that is busy needs a few milliseconds to reply.
const MIN_RESEND_AFTER: Duration = Duration::from_millis(20);

/// How often a replica asks for the free part of its share as spares.
const REFILL_EVERY: Duration = Duration::from_secs(1);

impl Semaphores {
    /// Makes a standalone replica part of a fleet. Its running requests keep their slots.
    pub(crate) fn attach(&mut self, me: Id) {
        self.end_waiting();
        self.peers.me = me;
        self.is_ready = false;
        self.discovered_at = None;
    }

    /// Returns whether this replica can start requests.
    pub(crate) const fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub(crate) fn is_live(&self, id: Id) -> bool {
        self.peers.all.get(&id).is_some_and(|peer| matches!(peer.state, State::Live | State::Closed))
    }

    /// Returns whether this leaving replica has released its last slot, and its live peers know that.
    pub(crate) fn has_left(&self) -> bool {
        self.is_closed && self.peers.live().all(|peer| peer.stream.is_acknowledged())
    }

    /// Updates the members and their reachability. Call it at every tick, and before any other method after a pause.
    pub(crate) fn set_view(&mut self, view: &View, now: Timestamp) {
        let now = self.advance(now);
        // The digest of the live replicas before this update, so that a change can be announced below.
        let digest = self.peers.digest();
        let mut has_changed = self.peers.has_share != view.has_share || self.peers.fails_over != view.fails_over;

        self.peers.has_share = view.has_share;
        self.peers.fails_over = view.fails_over;
        self.peers.is_retired = view.is_retired;
        self.round_trip = view.round_trip;
        // Keep the time at which discovery first finished, from which a new replica's wait for its peers is measured.
        self.discovered_at = self.discovered_at.or(view.is_discovered.then_some(now));

        let mut missing: BTreeSet<Id> = self.peers.all.keys().copied().collect();
        for member in &view.peers {
            missing.remove(&member.id);
            let peer = self.peers.all.entry(member.id).or_insert_with(|| Peer { reached_at: now, ..Peer::default() });
            peer.is_retired = member.is_retired;
            has_changed |= self.update_peer(member.id, member.has_share, member.is_reachable, view.interval);
        }

        // A peer that has left the view may still run requests, so it is kept for as long as its slots count.
        for id in missing {
            has_changed |= self.update_peer(id, false, false, view.interval);
            if self.peers.all.get(&id).is_some_and(|peer| !peer.state.is_remembered()) {
                self.peers.all.remove(&id);
            }
        }

        if view.is_leaving && !self.is_leaving {
            self.is_leaving = true;
            self.end_waiting();
            has_changed = true;
        }

        if has_changed {
            self.announce_view(digest);
            self.serve_all();
        }
        self.check_readiness();
        self.close_if_done();
    }

    /// Applies a peer's message. The peer must be in the view.
    pub(crate) fn handle_message(&mut self, from: Id, message: &Message, now: Timestamp) {
        let now = self.advance(now);
        // The latest of this replica's tickets that all live peers had seen before this message.
        let seen_before = self.peers.seen();
        let Some(peer) = self.peers.all.get_mut(&from) else { return };
        let changes = peer.stream.receive(message, now);
        // The peer's latest ticket before this message. A later one needs a `Seen` in reply.
        let latest_before = peer.latest;

        let mut keys = BTreeSet::new();
        // Until a peer's snapshot is complete, it counts as having seen no ticket, which blocks every semaphore.
        let mut affects_all = !peer.is_complete && !changes.is_empty();
        for change in changes {
            // A rise in held slots shows that the peer's ticket has started, ahead of any older ones that wait here.
            if let Change::Update { key, ticket, holding } = change
                && self.reported_held(from, *key) < holding.held
            {
                self.recheck(*key, 0..=*ticket);
            }
            self.apply(from, *change);
            match change {
                Change::Wait { key, ticket, .. } => {
                    keys.insert(*key);
                    // The peer's ticket is queued ahead of all later ones.
                    self.recheck(*key, *ticket..=Ticket::MAX);
                }
                Change::Update { key, .. } => _ = keys.insert(*key),
                Change::Seen(_) | Change::Synced(_) => {}
                // A reset, a new view or a departure concerns every semaphore.
                _ => affects_all = true,
            }
        }

        let seen = self.peers.seen();
        // Rejections that waited for the peers to reply once more can now be decided.
        while let Some(recheck) = self.rechecks.first_entry().filter(|recheck| *recheck.key() <= seen) {
            keys.insert(recheck.remove());
        }
        if affects_all {
            self.serve_all();
        } else {
            // Besides the changed semaphores, serve those with a ticket that all peers have only now seen.
            let tickets = self.tickets.range(seen_before.saturating_add(1)..);
            let newly_seen = tickets.take_while(|(ticket, _)| **ticket <= seen);
            keys.extend(newly_seen.filter_map(|(_, id)| Some(self.requests.get(id)?.key)));
            for key in keys {
                self.serve(key);
            }
        }

        // After `serve`, so that the peer learns which spares this replica has released before it decides.
        if let Some(peer) = self.peers.all.get_mut(&from)
            && peer.state == State::Live
            && peer.latest > latest_before
        {
            peer.stream.push(Change::Seen(peer.latest));
            peer.stream.flush();
        }
        self.check_readiness();
    }

    /// Runs the periodic work. Call it at every gossip interval, after [`Semaphores::set_view`].
    pub(crate) fn handle_tick(&mut self, now: Timestamp) {
        self.handle_timeout(now);
        self.serve_all();
        self.publish_changed();
        self.refill_spares();

        // A peer that has lost its place in the stream acknowledges nothing. A snapshot lets it start again.
        let stuck = self.peers.all.iter().filter(|(_, peer)| peer.stream.stuck_for(self.now) >= REMEMBERED_FOR);
        for id in stuck.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.send_snapshot(id);
        }

        for stream in self.peers.live_streams() {
            stream.flush();
        }
    }

    /// Expires requests, and repeats changes that have not been acknowledged.
    pub(crate) fn handle_timeout(&mut self, now: Timestamp) {
        let now = self.advance(now);
        let timeout = self.resend_after();
        self.expire();

        for stream in self.peers.live_streams() {
            if stream.resend_at(timeout).is_some_and(|at| at <= now) {
                stream.resend();
            }
        }
    }

    /// Returns when [`Semaphores::handle_timeout`] must be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Timestamp> {
        let resends = self.peers.live().filter_map(|peer| peer.stream.resend_at(self.resend_after()));
        resends.chain(self.timers.first().map(|(due, _)| *due)).min().map(|due| self.clock.wall_at(due))
    }

    pub(crate) fn has_transmits(&self) -> bool {
        self.peers.all.values().any(|peer| peer.stream.has_transmit())
    }

    /// Returns the next message to send, and its recipient.
    pub(crate) fn poll_transmit(&mut self) -> Option<(Id, Message)> {
        self.peers.all.iter_mut().find_map(|(id, peer)| Some((*id, peer.stream.poll_transmit(self.now)?)))
    }

    /// Queues a change for all live peers.
    pub(super) fn broadcast(&mut self, change: Change, is_urgent: bool) {
        for stream in self.peers.live_streams() {
            stream.push(change);
            if is_urgent {
                stream.flush();
            }
        }
    }

    /// Queues this replica's slots in a semaphore for all live peers, together with the end of `ticket` unless it is 0.
    pub(super) fn publish(&mut self, key: Key, ticket: Ticket, is_urgent: bool) {
        let Some(semaphore) = self.semaphores.get_mut(&key) else { return };
        let holding = semaphore.own;
        semaphore.published = holding;
        self.broadcast(Change::Update { key, ticket, holding }, is_urgent);
    }

    fn publish_changed(&mut self) {
        let changed = self.semaphores.iter().filter(|(_, semaphore)| semaphore.own != semaphore.published);
        for key in changed.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.publish(key, 0, false);
        }
    }

    /// Tells the peers of a leaving replica to stop waiting for it, once its last request has ended.
    pub(super) fn close_if_done(&mut self) {
        if self.is_leaving && !self.is_closed && self.semaphores.values().all(|semaphore| semaphore.own.running == 0) {
            self.is_closed = true;
            self.broadcast(Change::Close, true);
        }
    }

    fn resend_after(&self) -> Duration {
        MIN_RESEND_AFTER.max(2 * self.round_trip)
    }

    /// Returns the slots that a peer last reported to hold in a semaphore.
    fn reported_held(&self, id: Id, key: Key) -> u32 {
        self.peers.all.get(&id).and_then(|peer| peer.holdings.get(&key)).map_or(0, |holding| holding.held)
    }

    /// Updates a peer's state from the view. Returns whether that state or its right to a share has changed.
    fn update_peer(&mut self, id: Id, has_share: bool, is_reachable: bool, interval: Duration) -> bool {
        let Some(peer) = self.peers.all.get_mut(&id) else { return false };
        // Check the silence so far first. After a pause of this process, the peer may have forgotten this replica.
        // The time between two ticks is no pause.
        let silent_until = if is_reachable { self.now.minus(interval) } else { self.now };
        let after_silence = peer.next_state(false, silent_until);
        let current = peer.next_state(is_reachable, self.now);
        let has_changed = peer.has_share != has_share || after_silence != peer.state || current != peer.state;

        // A silent peer that loses its share has been replaced, and its successor may already hold slots.
        if after_silence.is_silent() && peer.has_share && !has_share {
            self.peers.replaced_until = self.now.plus(REMEMBERED_FOR);
        }
        peer.has_share = has_share;
        if is_reachable {
            peer.reached_at = self.now;
        }

        // Pass through the silent state, so that a peer that is live again after it gets a new snapshot.
        self.set_state(id, after_silence);
        self.set_state(id, current);
        has_changed
    }

    /// Changes a peer's state, and discards the changes that it has not acknowledged. Its tickets enter or leave the
    /// queues accordingly, and a peer that becomes live is sent a snapshot.
    pub(super) fn set_state(&mut self, id: Id, state: State) {
        let Some(peer) = self.peers.all.get_mut(&id).filter(|peer| peer.state != state) else { return };
        let was_remembered = peer.state.is_remembered();
        peer.state = state;
        // With 0, the sequence numbers continue after the discarded changes.
        peer.stream.restart(0);

        if was_remembered != state.is_remembered() {
            for (ticket, (key, entry)) in &peer.tickets {
                let semaphore = self.semaphores.entry(*key).or_default();
                if was_remembered {
                    semaphore.dequeue(*ticket, id);
                } else {
                    semaphore.enqueue(*ticket, id, *entry);
                }
            }
        }

        if state == State::Live {
            self.send_snapshot(id);
        }
    }

    /// Restarts the stream to a live peer with this replica's whole state.
    fn send_snapshot(&mut self, id: Id) {
        // The snapshot has `own`, so bring `published` up to date with it first.
        self.publish_changed();
        // This ticket is in no queue. The peer's `Seen` for it shows that the whole snapshot has arrived.
        let snapshot = self.next_ticket();
        let digest = self.peers.digest();
        let me = self.peers.me;
        let Some(peer) = self.peers.all.get_mut(&id) else { return };

        let holdings = self.semaphores.iter().filter(|(_, semaphore)| semaphore.own.held > 0);
        let holdings = holdings.map(|(key, semaphore)| Change::Update { key: *key, ticket: 0, holding: semaphore.own });
        let tickets = self.tickets.iter().filter_map(|(ticket, id)| {
            let key = self.requests.get(id)?.key;
            Some(Change::Wait { key, ticket: *ticket, entry: self.semaphores.get(&key)?.entry(*ticket, me)? })
        });
        let end = [Change::View(digest), Change::Seen(peer.latest), Change::Synced(snapshot)];
        let changes = [Change::Reset].into_iter().chain(holdings).chain(tickets).chain(end);

        // Starting at a ticket keeps the sequence numbers growing, even if the peer has been removed in between.
        peer.stream.restart(snapshot);
        for change in changes {
            peer.stream.push(change);
        }
        if self.is_closed {
            peer.stream.push(Change::Close);
        }
        peer.stream.flush();
        peer.snapshot = snapshot;
    }

    /// Sends the digest of the view to all live peers, if it differs from `before`.
    pub(super) fn announce_view(&mut self, before: u64) {
        let digest = self.peers.digest();
        if digest != before {
            self.broadcast(Change::View(digest), true);
        }
    }

    /// Applies one of a peer's changes to the copy of its state, and to the queues. It starts or rejects no request.
    fn apply(&mut self, from: Id, change: Change) {
        let Some(peer) = self.peers.all.get_mut(&from) else { return };
        // The tickets of a peer that does not count are only stored. `set_state` queues them when it counts again.
        let is_queued = peer.state.is_remembered();
        let mut dequeue = |ticket: Ticket, key: Key| {
            self.semaphores.get_mut(&key).and_then(|semaphore| semaphore.dequeue(ticket, from));
        };

        match change {
            Change::Reset => {
                for (ticket, (key, _)) in std::mem::take(&mut peer.tickets) {
                    dequeue(ticket, key);
                }
                peer.holdings.clear();
                peer.is_complete = false;
                // A further snapshot shows that the peer may have been in a majority without this replica.
                if peer.has_reset {
                    self.peers.returned_until = self.now.plus(REMEMBERED_FOR);
                }
                peer.has_reset = true;
            }
            Change::Wait { key, ticket, entry } => {
                if let Some((key, _)) = peer.tickets.insert(ticket, (key, entry)) {
                    dequeue(ticket, key);
                }
                if is_queued {
                    self.semaphores.entry(key).or_default().enqueue(ticket, from, entry);
                }
                peer.latest = peer.latest.max(ticket);
            }
            Change::Update { key, ticket, holding } => {
                // The ticket is 0, which matches none, if only the slots have changed.
                if let Some((key, _)) = peer.tickets.remove(&ticket) {
                    dequeue(ticket, key);
                }
                if holding == Holding::default() {
                    peer.holdings.remove(&key);
                } else {
                    peer.holdings.insert(key, holding);
                }
            }
            Change::Synced(ticket) => {
                peer.is_complete = true;
                peer.latest = peer.latest.max(ticket);
            }
            Change::Seen(ticket) => peer.seen = peer.seen.max(ticket),
            Change::View(digest) => peer.digest = digest,
            Change::Close => {
                let digest = self.peers.digest();
                self.set_state(from, State::Closed);
                return self.announce_view(digest);
            }
            Change::Unknown => {}
        }

        // This replica's next ticket must be later than every ticket that it has seen, as with a Lamport clock.
        self.latest = self.latest.max(peer.latest);
    }

    /// Asks the peers again before it rejects any of these tickets, which a peer's request has overtaken. Its client
    /// may have just finished a request on a replica that has replied already, and would be counted twice.
    fn recheck(&mut self, key: Key, tickets: RangeInclusive<Ticket>) {
        let Some(semaphore) = self.semaphores.get(&key) else { return };
        if semaphore.expired.range(tickets.clone()).next().is_none() {
            return;
        }

        // The tickets can be rejected only once all peers have seen this new one, which is in no queue.
        let recheck = self.next_ticket();
        for (_, awaited) in self.semaphores.entry(key).or_default().expired.range_mut(tickets) {
            *awaited = recheck;
        }
        self.rechecks.insert(recheck, key);
        self.broadcast(Change::Synced(recheck), true);
    }

    /// Makes a new replica ready once it knows its peers' slots, or has waited long enough for them. The requests that
    /// have waited until then get their tickets.
    fn check_readiness(&mut self) {
        if self.is_ready {
            return;
        }
        let Some(since) = self.discovered_at else { return };

        if self.peers.are_all_known() || self.now.since(since) >= REMEMBERED_FOR {
            self.is_ready = true;
            for id in self.requests_where(|_| true) {
                self.take_ticket(id, 1, false);
            }
            self.serve_all();
            self.refill_at = self.now;
            self.refill_spares();
        }
    }

    /// Asks for the part of this replica's share that is free, in each deployment's semaphore.
    fn refill_spares(&mut self) {
        // Without a live peer, a ticket needs no reply, so spares would save nothing.
        if self.now < self.refill_at || self.peers.live().next().is_none() {
            return;
        }

        self.refill_at = self.now.plus(REFILL_EVERY);

        let keeping = self.semaphores.iter().filter(|(_, semaphore)| semaphore.keeps_share);
        let lacking = keeping.filter_map(|(key, semaphore)| {
            let share = self.peers.idle_share(*key, semaphore.limit).min(self.peers.max_held(semaphore.limit));
            // Ask for nothing while some ticket does not fit, and otherwise only for slots that no ticket needs.
            let free = semaphore.free(self.peers.taken(*key, semaphore.limit).held)?;
            let missing = share.saturating_sub(semaphore.own.held);
            Some((*key, free.min(missing.into()) as u32))
        });
        for (key, count) in lacking.collect::<Vec<_>>() {
            self.request_spares(key, count);
        }
    }
}
