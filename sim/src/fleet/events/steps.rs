//! Ticks, timeouts and datagrams of each replica's ledger.

use quotum::Timestamp;
use quotum::cluster::fragment::{Assembled, Kind};
use quotum::cluster::frame::{MAX_AGE, MAX_DATAGRAM, MAX_PAYLOAD};
use quotum::cluster::inbox::Content;
use quotum::cluster::outbox::Parcel;
use quotum::cluster::wire;
use quotum::ledger::{Contact, Ledger, Message, Note, Proof, RosterNote, Target, Transmit};

use super::{LoopState, describe};
use crate::Micros;
use crate::canary::Canary;
use crate::fleet::checks::RightsRequestId;
use crate::fleet::network::{Bytes, Datagram};
use crate::fleet::queue::Event;
use crate::fleet::replica::{Drive, Process};
use crate::fleet::world::World;

/// The check of a replica's invariants visits every peer's row, which is too slow in larger fleets.
const MOST_CHECKED_PODS: usize = 20;

impl World {
    fn loop_state(&mut self, replica: usize) -> Option<&mut LoopState> {
        match &mut self.replicas[replica].process {
            Some(Process { drive: Drive::Simulated(loop_state), .. }) => Some(loop_state),
            _ => None,
        }
    }

    /// Runs a replica's periodic gossip round, unless a fault has paused it, and schedules the next one.
    pub(in crate::fleet) fn tick(&mut self, replica: usize) {
        if !self.replicas[replica].is_alive() {
            return;
        }

        let interval = self.plan.interval.as_micros() as Micros;
        self.queue.push(self.at + interval, Event::Tick { replica });
        if self.replicas[replica].paused {
            return;
        }

        self.trace.note(&[4, replica as u64]);
        if self.options.canary == Some(Canary::ReclaimByTimeout) {
            self.reclaim_unreachable(replica);
        }
        if self.options.canary == Some(Canary::MinorityStops) {
            self.with(replica, |ledger, now| {
                if 2 * ledger.silent(now).len() > ledger.peers().len() {
                    ledger.leave(now);
                }
            });
        }

        self.refresh_peers(replica);
        self.with(replica, Ledger::handle_tick);
        self.write_usage_log(replica, usize::MAX);
        self.serve_callers(replica);
        self.flush(replica);

        let parcels = match &mut self.replicas[replica].process {
            Some(Process { drive: Drive::Simulated(loop_state), .. }) => loop_state.outbox.tick(),
            _ => return,
        };
        self.send(replica, parcels);
        self.finish_leaving(replica);
    }

    /// Planted bug: declares a peer dead only because it has been unreachable for 2 s.
    fn reclaim_unreachable(&mut self, replica: usize) {
        self.with(replica, |ledger, now| {
            for peer in ledger.status(now).peers {
                if peer.gone.is_none() && peer.staleness.is_none_or(|silent| silent.as_secs() >= 2) {
                    let _ = ledger.forget(&peer.id.to_string(), now);
                }
            }
        });
    }

    /// Fires the timer that a replica set for `at_ms`, unless the replica has since changed that deadline.
    pub(in crate::fleet) fn timeout(&mut self, replica: usize, at_ms: u64) {
        let Some(loop_state) = self.loop_state(replica) else { return };
        if loop_state.timeout_ms != at_ms {
            return;
        }

        loop_state.timeout_ms = u64::MAX;
        self.trace.note(&[5, replica as u64]);
        self.with(replica, Ledger::handle_timeout);
        self.flush(replica);
    }

    /// Passes the decoded messages of one datagram to a replica, and checks any quota transfer that they cause.
    pub(in crate::fleet) fn receive(
        &mut self,
        replica: usize,
        contact: Contact,
        messages: Vec<Message>,
        repeated: bool,
    ) {
        let requests: Vec<RightsRequestId> = messages
            .iter()
            .filter_map(|message| match message {
                Message::Request(request) => Some((request.seq, request.key, request.window)),
                _ => None,
            })
            .collect();
        let messages = self.incoming(replica, contact.from, messages);

        let before = (!requests.is_empty()).then(|| self.transfers_of(replica));
        if repeated && before.is_some() {
            self.reach("replayed request");
        }

        if let Some(loop_state) = self.loop_state(replica) {
            loop_state.outbox.heard(contact.from, contact.sent_at);
        }

        self.with(replica, |ledger, now| {
            ledger.handle_contact(contact, now);
            for message in &messages {
                ledger.handle_message(contact.from, message.clone(), now);
            }
        });

        if let Some(before) = before {
            self.check_granted_once(replica, contact.from, requests, &before);
        }
        self.follow_roster(replica);
        self.flush(replica);
    }

    /// Updates the list of peers that a replica sends to, only if its member list has changed. Doing so for every
    /// datagram would be too slow, because 1,000 replicas receive a million messages a second.
    fn follow_roster(&mut self, replica: usize) {
        let Some(Process { limiter, drive: Drive::Simulated(loop_state), .. }) = &mut self.replicas[replica].process
        else {
            return;
        };

        limiter.with_ledger(|ledger, _| {
            let revision = ledger.roster_revision();
            if loop_state.revision != revision {
                loop_state.revision = revision;
                loop_state.outbox.set_peers(&ledger.peers());
            }
        });
    }

    /// Updates the list of peers that a replica sends to.
    pub(in crate::fleet) fn refresh_peers(&mut self, replica: usize) {
        if let Some(Process { limiter, drive: Drive::Simulated(loop_state), .. }) = &mut self.replicas[replica].process
        {
            loop_state.outbox.set_peers(&limiter.with_ledger(|ledger, _| ledger.peers()));
        }
    }

    /// Sends a replica's pending messages, handles the events that it reports for logging, and schedules its next
    /// timer.
    pub(in crate::fleet) fn drain(&mut self, replica: usize) {
        let checks_invariants = self.plan.slots <= MOST_CHECKED_PODS;
        let Some(process) = &mut self.replicas[replica].process else { return };
        let (transmits, addresses, notes, timeout) = process.limiter.with_ledger(|ledger, _| {
            if checks_invariants {
                ledger.check_invariants();
            }

            let transmits: Vec<Transmit> = std::iter::from_fn(|| ledger.poll_transmit()).collect();
            let addressed = transmits.iter().filter_map(|transmit| match transmit.to {
                Target::Replica(id) => Some((id, ledger.address_of(id)?)),
                _ => None,
            });
            let addresses: Vec<_> = addressed.collect();
            let notes: Vec<Note> = std::iter::from_fn(|| ledger.poll_note()).collect();
            (transmits, addresses, notes, ledger.poll_timeout())
        });

        self.schedule_timeout(replica, timeout);
        if !transmits.is_empty() {
            let transmits = self.outgoing(replica, transmits);
            let Some(loop_state) = self.loop_state(replica) else { return };
            for (id, addr) in addresses {
                loop_state.outbox.set_address(id, || Some(addr));
            }
            let parcels = loop_state.outbox.pack(transmits);
            self.send(replica, parcels);
        }

        for note in notes {
            self.take_note(replica, note);
        }
    }

    fn schedule_timeout(&mut self, replica: usize, timeout: Option<Timestamp>) {
        let local = self.loop_ms(replica);
        let Some(loop_state) = self.loop_state(replica) else { return };

        let at_ms = timeout.map_or(u64::MAX, Timestamp::unix_ms);
        if at_ms == loop_state.timeout_ms {
            return;
        }

        loop_state.timeout_ms = at_ms;
        if at_ms != u64::MAX {
            let at = self.at + (at_ms.saturating_sub(local) * 1_000).max(100);
            self.queue.push(at, Event::Timeout { replica, at_ms });
        }
    }

    fn take_note(&mut self, replica: usize, note: Note) {
        self.line(Some(replica), || format!("reports {note:?}"));
        if self.plan.days.is_some() {
            self.note_for_days(replica, &note);
        }
        match note {
            Note::Roster(RosterNote::Joined { .. }) => {
                self.last_change = self.at;
                self.note_membership_change();
                self.reach("joined");
            }
            Note::Roster(RosterNote::GaveUp { silent }) => {
                self.reach("gave up");
                if !self.plan.may_give_up {
                    self.oracle.violated(self.at, "no pod gives up on a healthy peer", || {
                        format!("replica {replica} gives up on {silent:?}")
                    });
                }
            }
            Note::Roster(RosterNote::Gone { replica: dead, proof, .. }) => {
                if !self.deaths.insert((replica, dead)) {
                    self.oracle.violated(self.at, "a death is reported only once", || {
                        format!("replica {replica} reports the death of {dead} again")
                    });
                }
                self.last_change = self.at;
                self.note_membership_change();
                self.reach(match proof {
                    Proof::Told => "death reported by a peer",
                    Proof::SameSlot => "death confirmed by restart",
                    Proof::Absent | Proof::Lost => "death confirmed by absence",
                    _ => "death confirmed by forget",
                });
            }
            Note::Roster(RosterNote::NotListed) => self.reach("not listed"),
            Note::Roster(RosterNote::DeclaredGone) => self.reach("declared gone"),
            Note::Roster(RosterNote::MutualTakeover { .. }) => self.reach("two pods took over from each other"),
            Note::QuotaTakenOver { .. } => self.reach("quota was taken over"),
            Note::Uncovered { .. } => self.reach("uncovered"),
            _ => {}
        }
    }

    /// Sends a replica's outgoing gossip payloads as datagrams, encrypted if the plan says so.
    pub(in crate::fleet) fn send(&mut self, replica: usize, parcels: Vec<Parcel>) {
        let local = self.loop_ms(replica);
        for parcel in parcels {
            assert!(
                parcel.payload.len() <= MAX_PAYLOAD,
                "a payload of {} bytes does not fit in a frame",
                parcel.payload.len()
            );
            self.trace.note_bytes(&parcel.payload);

            let sent_at = Timestamp::from_unix_ms(local);
            let bytes = if self.plan.sealed {
                let Some(frames) = self.loop_state(replica).map(|loop_state| loop_state.frames.clone()) else { return };
                let mut nonce = [0; 24];
                for chunk in nonce.chunks_mut(8) {
                    chunk.copy_from_slice(&self.network_rng.next().to_le_bytes());
                }
                let frame = parcel.seal(&frames, sent_at, nonce);
                assert!(frame.len() <= MAX_DATAGRAM, "a datagram of {} bytes is too large", frame.len());
                Bytes::Sealed(frame)
            } else {
                let contact = Contact { from: self.replicas[replica].id, sent_at, echo: parcel.echo };
                let Parcel { receiver, payload, .. } = parcel;
                Bytes::Open { contact, receiver, payload }
            };

            let from_slot = self.replicas[replica].slot;
            self.send_datagram(Datagram { to: parcel.to, from_slot, bytes, repeated: false, delayed: false });
        }
    }

    /// Decodes a datagram that has reached a replica, and processes its messages.
    pub(in crate::fleet) fn receive_datagram(&mut self, replica: usize, datagram: Datagram) {
        let repeated = datagram.repeated;
        self.set_clock(replica);
        let local = Timestamp::from_unix_ms(self.loop_ms(replica));
        let Some((contact, messages)) = self.open(replica, datagram, local) else { return };

        self.trace.note(&[2, replica as u64, contact.sent_at.unix_ms(), messages.len() as u64]);
        let from = self.by_id.get(&contact.from).copied();
        self.line(Some(replica), || {
            let kinds: Vec<String> = messages.iter().map(describe).collect();
            format!("receives from replica {from:?}: {}", kinds.join("; "))
        });

        self.receive(replica, contact, messages, repeated);
    }

    fn open(&mut self, replica: usize, datagram: Datagram, now: Timestamp) -> Option<(Contact, Vec<Message>)> {
        let me = self.replicas[replica].id;
        let loop_state = self.loop_state(replica)?;

        match datagram.bytes {
            Bytes::Sealed(mut bytes) => {
                let received = loop_state.inbox.receive(&mut bytes, now).ok()?;
                match received.content {
                    Content::Messages(messages) => Some((received.contact, messages)),
                    Content::Nothing | Content::Chitchat(_) => Some((received.contact, Vec::new())),
                }
            }
            Bytes::Open { contact, receiver, payload } => {
                // Unencrypted datagrams bypass `Frames::open`, so repeat its checks here, in the same order.
                if contact.from == me
                    || receiver.is_some_and(|receiver| receiver != me)
                    || now.since(contact.sent_at) > MAX_AGE
                    || contact.sent_at.since(now) > MAX_AGE
                {
                    return None;
                }

                match loop_state.assembler.accept(contact.from, &payload, now).ok()? {
                    Assembled::Empty => Some((contact, Vec::new())),
                    Assembled::Partial => {
                        self.reached.insert("fragments");
                        Some((contact, Vec::new()))
                    }
                    Assembled::Whole(Kind::Messages, bytes) => {
                        let messages = wire::decode(contact.from, &bytes).ok()?;
                        Some((contact, messages))
                    }
                    Assembled::Whole(..) => Some((contact, Vec::new())),
                }
            }
        }
    }
}
