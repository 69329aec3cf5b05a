//! Observation of silent members, shared between replicas (docs/internals/algorithm.md section 19).
//!
//! A replica asks its peers about the members that it does not hear. So a broken link is not mistaken for a dead pod,
//! and a new replica continues the fleet's wait instead of starting its own.

use std::net::SocketAddr;
use std::time::Duration;

use super::settings::{Directory, FirstWindow, LostPods, OnSilence};
use super::watch::Watch;
use super::{Entry, Roster, safe_floor, unopened_floor};
use crate::message::silence::{MAX_SUBJECTS, Observation, SilenceMessage, Subject};
use crate::message::{ReplicaId, Target};
use crate::quota::{EPSILON, MAX_LEAD, Timestamp};

impl Roster {
    /// Runs one tick's work on silent members. `next_start` returns when the next window of any limit starts.
    pub(crate) fn watch_members(&mut self, interval: Duration, next_start: impl Fn() -> Timestamp, now: Timestamp) {
        self.silence.interval = interval;
        self.silence.ticks += 1;
        // A joining replica that waits any longer would get a floor after the next window's start, and lose that share.
        self.silence.is_window_near =
            !self.has_joined() && next_start() <= safe_floor(now).plus(self.silence.own_wait());
        for (_, watch) in self.watches_mut() {
            watch.unheard += interval;
        }

        self.prove_replaced(now);
        self.reclaim(now);
        self.follow_occupants(now);

        // A written-off address needs no more greetings once it is unlisted, or once a live replica is known there.
        let mut written_off = std::mem::take(&mut self.silence.written_off);
        written_off.retain(|address| self.listed.contains(address) && self.occupant(*address).is_none());
        self.silence.written_off = written_off;
        self.silence.last_tick = now;
    }

    /// Returns this tick's messages about silent members. A replica that is late to join also promises to take no share
    /// of a window before `min_first`, so that its peers need not count it until then.
    pub(crate) fn silence_messages(&mut self, now: Timestamp) -> Vec<(Target, SilenceMessage)> {
        let mut messages: Vec<_> =
            self.reclaim_notices(now).chain(self.query()).chain(self.unlisted_notice()).collect();

        // Peers that count a waiting replica leave its share unused. At a cold start no peer has a share yet, and the
        // promise would only rule out the running window. A replica that holds a share must stay counted.
        let is_waiting = !self.has_joined() && self.held_from.is_none() && !self.retired;
        let is_late = is_waiting && now.since(self.started) >= MAX_LEAD;
        // One that has only just found another site is about to join, and its promise could reach that site too late.
        let is_familiar = |entry: &Entry| self.sites.all.is_empty() || now.since(entry.awaited_since) >= MAX_LEAD;
        // A peer that has taken no share counts us from time zero, so a late `ack` rules out a cold start.
        if is_late && self.members.values().any(|entry| entry.ack > Some(self.started) && is_familiar(entry)) {
            self.min_first = self.min_first.max(unopened_floor(now));
            messages.push((Target::Everyone, SilenceMessage::Waiting(self.min_first)));
        }
        messages
    }

    /// Asks the next peer in turn about the members that this replica does not hear, if the reply could matter.
    fn query(&self) -> Option<(Target, SilenceMessage)> {
        // With `keep` nobody is skipped, and with `closed` the join never gives up, so a reply could change nothing.
        let waits_for_all = !self.has_joined() && self.settings.on_silence == OnSilence::Closed;
        if self.lost_pods() == LostPods::Keep && waits_for_all {
            return None;
        }

        let is_quiet = |watch: &Watch| watch.unheard >= self.silence.ask_after();
        let quiet: Vec<Subject> =
            self.watches().filter(|(_, watch)| is_quiet(watch)).map(|(subject, _)| subject).collect();
        // Each tick takes the next chunk and the next peer. `turn` returns `None` if there is none to choose from.
        let turn = |count: usize| self.silence.ticks.checked_rem(count);
        let subjects = quiet.chunks(MAX_SUBJECTS).nth(turn(quiet.len().div_ceil(MAX_SUBJECTS))?)?;

        let mut peers = self.members.iter().filter(|(_, entry)| entry.gone.is_none() && !is_quiet(&entry.watch));
        let (peer, _) = peers.nth(turn(peers.clone().count())?)?;
        Some((Target::Replica(*peer), SilenceMessage::Query(subjects.to_vec())))
    }

    /// Handles a peer's message, and returns the reply.
    pub(crate) fn handle_silence(
        &mut self,
        from: ReplicaId,
        message: SilenceMessage,
        now: Timestamp,
    ) -> Option<SilenceMessage> {
        // Messages from replicas that are not on the roster are ignored.
        let sender = self.members.get_mut(&from)?;
        match message {
            SilenceMessage::Query(subjects) => {
                let reports = subjects.into_iter().filter_map(|subject| Some((subject, self.report(subject, now)?)));
                return Some(SilenceMessage::Reply(reports.collect()));
            }
            SilenceMessage::Reply(reports) => {
                for (subject, observation) in reports {
                    self.merge_report(subject, observation, now);
                }
            }
            SilenceMessage::Unlisted(pairs) => self.place_unlisted(&pairs),
            SilenceMessage::Waiting(until) => sender.counted_from = sender.counted_from.max(until),
            SilenceMessage::Reclaimed(period) if period.is_empty() => {}
            SilenceMessage::Reclaimed(period) => {
                self.note_mutual_takeover(from, &period);
                self.silence.reclaimed.add(period);
            }
        }
        None
    }

    /// Returns what to reply about a member, or `None` to leave it out. `Some(None)` reports that this replica does not
    /// count the address, which lets the peer write it off.
    fn report(&self, subject: Subject, now: Timestamp) -> Option<Option<Observation>> {
        let watch = match subject {
            Subject::Replica(id) => &self.members.get(&id).filter(|entry| entry.gone.is_none())?.watch,
            Subject::Address(address) if address == self.endpoint.addr || self.occupant(address).is_some() => {
                // A live replica is known at this address, so the peer must not write it off.
                return None;
            }
            Subject::Address(address) => {
                match self.placeholders.get(&address).filter(|placeholder| placeholder.gone.is_none()) {
                    Some(placeholder) => &placeholder.watch,
                    // A leaving replica may not learn of every newcomer (scenario H1 in docs/internals/algorithm.md).
                    None => return (self.has_joined() && self.own_gone.is_none()).then_some(None),
                }
            }
        };
        // After undecodable frames a process is assumed to run there, so its silence must not be reported.
        (now >= watch.runs_until).then_some(Some(watch.seen))
    }

    /// Merges a peer's observation of a member, unless it is further in the future than clock skew explains. `None`
    /// means that the peer does not count the address, which is then written off if this replica has not heard it
    /// either.
    fn merge_report(&mut self, subject: Subject, theirs: Option<Observation>, now: Timestamp) {
        let own_wait = self.silence.own_wait();
        let Some((_, watch)) = self.watches_mut().find(|(watched, _)| *watched == subject) else { return };
        match (subject, theirs) {
            (_, Some(theirs)) if theirs.heard <= now.plus(EPSILON * 2) => watch.merge(theirs, now),
            (Subject::Address(address), None) if watch.is_unheard_for(own_wait, now) => {
                self.write_off(address, now);
            }
            _ => {}
        }
    }

    /// Returns whether joining need not wait any longer for a member, although this replica's own `patience` remains.
    pub(super) fn is_overdue(&self, watch: &Watch, now: Timestamp) -> bool {
        // A skipped member is not waited for, except at a cold start, where no peer has joined. A fleet whose last pod
        // is merely slow to start can still spend the running window, so it waits while it can.
        let may_be_cold = || {
            self.settings.first_window == FirstWindow::Admit && self.members.values().all(|entry| !entry.has_joined())
        };
        let has_waited =
            watch.is_unheard_for(self.silence.own_wait(), now) && watch.silence(now) >= self.settings.patience;
        (has_waited && self.settings.on_silence == OnSilence::FairShare)
            || (watch.is_skipped() && (self.silence.is_window_near || !may_be_cold()))
    }

    /// Returns whether this replica is about to join. If it were ready before, a rollout could replace every pod that
    /// has a share with one that has none.
    pub(crate) fn awaits_join(&self, now: Timestamp) -> bool {
        // After a wait, a peer that leaves next must have read this replica's first window, to cover those before it.
        let is_unaware =
            |entry: &Entry| entry.gone.is_none() && !self.is_quiet(entry) && entry.acked_revision < self.own_revision;
        (!self.has_joined() || (now < self.min_first && self.members.values().any(is_unaware)))
            && self.settings.on_silence == OnSilence::FairShare
            && now.since(self.started) < self.settings.patience.saturating_add(MAX_LEAD)
    }

    /// Returns the longest time for which a member has not replied to this replica, whoever else hears it.
    pub(crate) fn longest_outage(&self, now: Timestamp) -> Duration {
        // An address has never replied, so its outage counts from when it was first contacted.
        let replied = |subject| match subject {
            Subject::Replica(id) => self.members[&id].echo,
            Subject::Address(_) => Timestamp::ZERO,
        };
        self.watches()
            .map(|(subject, watch)| now.since(replied(subject).max(watch.seen.asked)))
            .max()
            .unwrap_or_default()
    }

    /// Returns whether any replica has heard a member just now, and well after this one last did at `own`.
    pub(crate) fn is_heard_after(&self, id: ReplicaId, own: Timestamp, now: Timestamp) -> bool {
        let heard = self.members.get(&id).filter(|entry| entry.gone.is_none()).map(|entry| entry.watch.seen.heard);
        // `heard` may come from a peer's clock, so both comparisons allow for `EPSILON`.
        heard.is_some_and(|heard| heard > own.plus(EPSILON) && now.since(heard) < self.silence.own_wait() + EPSILON)
    }

    /// Returns whether a peer has missed several heartbeats.
    pub(super) fn is_quiet(&self, entry: &Entry) -> bool {
        entry.watch.unheard >= self.silence.ask_after()
    }

    pub(super) fn has_quiet_member(&self) -> bool {
        self.watches().any(|(_, watch)| watch.unheard >= self.silence.ask_after())
    }

    /// Treats a silent address and the replica that is known there as one pod, which stops counting when it is gone.
    fn follow_occupants(&mut self, now: Timestamp) {
        for address in self.unresolved().collect::<Vec<_>>() {
            let watch = self.occupant(address).map(|entry| entry.watch.clone());
            let Some(placeholder) = self.placeholders.get_mut(&address) else { continue };
            let was_occupied = placeholder.is_occupied;
            placeholder.is_occupied = watch.is_some();

            // The *occupant* is the newest replica at the address that is not gone. Before the join, its end does not
            // dismiss the address, because the listed process may be a later one.
            match watch {
                Some(watch) => placeholder.watch = watch,
                None if was_occupied && self.has_joined() => self.write_off(address, now),
                None => {}
            }
        }
    }

    /// On a static list, confirms the death of replicas whose address another one has held for `absent_for`.
    fn prove_replaced(&mut self, now: Timestamp) {
        let is_suspect = |entry: &Entry| entry.gone.is_none() && (self.is_quiet(entry) || entry.absent_since.is_some());
        if self.settings.directory == Directory::Static && self.members.values().any(is_suspect) {
            // A replica that the list omits does not fence itself, so that is no sign of death here.
            self.prove_only_replacement(now);
        }
    }

    /// Dismisses an address, but keeps contacting it while it is listed, because a pod may still be running there.
    pub(super) fn write_off(&mut self, address: SocketAddr, now: Timestamp) {
        if self.dismiss(address, now) {
            self.silence.written_off.insert(address);
        }
    }

    /// Returns the written-off addresses from which no replica is known. They may hold usage that no other pod has.
    pub(crate) fn never_heard(&self) -> impl Iterator<Item = SocketAddr> {
        self.silence.written_off.iter().copied().filter(|address| !self.has_known(*address))
    }

    /// Returns the written-off addresses to contact in this tick, so that two fleets on one list find each other.
    pub(super) fn written_off_due(&self) -> impl Iterator<Item = SocketAddr> {
        let is_due = self.silence.ticks.is_multiple_of(10);
        is_due.then_some(&self.silence.written_off).into_iter().flatten().copied()
    }

    /// Returns whether the roster has a replica at this address, even one that is gone.
    pub(super) fn has_known(&self, address: SocketAddr) -> bool {
        self.members.values().any(|entry| entry.endpoint.addr == address)
    }

    /// Returns the newest replica at an address that is not gone.
    pub(super) fn occupant(&self, address: SocketAddr) -> Option<&Entry> {
        self.members.values().rfind(|entry| entry.endpoint.addr == address && entry.gone.is_none())
    }

    /// Returns every other member that is not gone. A replica and its address appear once.
    pub(super) fn watches(&self) -> impl Iterator<Item = (Subject, &Watch)> {
        let replicas = self.members.iter().filter(|(_, entry)| entry.gone.is_none());
        let addresses =
            self.placeholders.iter().filter(|(_, placeholder)| placeholder.gone.is_none() && !placeholder.is_occupied);
        (replicas.map(|(id, entry)| (Subject::Replica(*id), &entry.watch)))
            .chain(addresses.map(|(address, placeholder)| (Subject::Address(*address), &placeholder.watch)))
    }

    pub(super) fn watches_mut(&mut self) -> impl Iterator<Item = (Subject, &mut Watch)> {
        let replicas = self.members.iter_mut().filter(|(_, entry)| entry.gone.is_none());
        let addresses = self
            .placeholders
            .iter_mut()
            .filter(|(_, placeholder)| placeholder.gone.is_none() && !placeholder.is_occupied);
        (replicas.map(|(id, entry)| (Subject::Replica(*id), &mut entry.watch)))
            .chain(addresses.map(|(address, placeholder)| (Subject::Address(*address), &mut placeholder.watch)))
    }
}
