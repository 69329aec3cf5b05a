//! Looking at the directory, waiting for answers, joining, giving up.
//!
//! Knows who is listed and who has answered. Must not know how a death is proven. The
//! invariant it keeps: `first` is set when everybody in the roster has said from which window on
//! it counts this replica, or is gone, or was given up visibly; and it never falls.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::report::{Blocked, RosterNote};
use super::settings::{Directory, FirstWindow, MAX_MEMBERS, OnSilence, RosterSettings};
use super::{Placeholder, Roster, safe_floor};
use crate::ledger::message::ReplicaId;
use crate::quota::{EPSILON, Timestamp};

impl Roster {
    /// Returns who keeps this replica from its share, or costs it a part.
    pub fn blocked(&self) -> Vec<Blocked> {
        let mut blocked = Vec::new();
        if !self.has_looked() {
            blocked.push(Blocked {
                who: self.slot.addr.to_string(),
                why: "the directory has not yet given an answer that lists this replica".into(),
                resolve: "check that the headless name or the seeds contain this replica's advertise address".into(),
            });
        }
        for address in self.unresolved() {
            blocked.push(Blocked {
                who: address.to_string(),
                why: "listed, but no replica has ever answered there".into(),
                resolve: match self.settings.directory {
                    Directory::Name => format!(
                        "the pod may still be starting, or a DNS cache may still list it. If it runs, allow UDP between \
                         the pods and give them the same gossip key. If it cannot start, delete it, or run: quotum \
                         forget {address}"
                    ),
                    _ => format!("start it, remove it from the list, or: quotum forget {address}"),
                },
            });
        }
        for (id, entry) in &self.members {
            let waits = self.first.is_none() || self.silent_ids.contains(id);
            if waits && entry.ack.is_none() && entry.gone.is_none() {
                blocked.push(Blocked {
                    who: id.to_string(),
                    why: if entry.ahead {
                        format!("{} at {} has a clock too far ahead to be believed", entry.slot.node, entry.slot.addr)
                    } else {
                        format!("{} at {} has not answered this replica", entry.slot.node, entry.slot.addr)
                    },
                    resolve: if entry.ahead {
                        format!("set the clock of {} and restart it", entry.slot.node)
                    } else {
                        format!("if it is dead: quotum forget {id}")
                    },
                });
            }
        }
        for address in self.unlisted() {
            blocked.push(Blocked {
                who: address.to_string(),
                why: "a live replica that the static list of seeds does not name".into(),
                resolve: format!("add {address} to gossip.seeds of every replica"),
            });
        }
        if let Some(off_ms) = self.clock_off {
            blocked.push(Blocked {
                who: self.me.to_string(),
                why: format!("this replica's clock is {off_ms} ms off the median of its peers: it takes no share"),
                resolve: "set this machine's clock (NTP)".into(),
            });
        }
        if self.is_declared_gone() {
            blocked.push(Blocked {
                who: self.me.to_string(),
                why: "the fleet has been told that this replica is dead; it takes no further share".into(),
                resolve: "restart this process: it comes back under a new id".into(),
            });
        }
        if self.is_full() {
            blocked.push(Blocked {
                who: self.me.to_string(),
                why: format!("the roster holds {MAX_MEMBERS} replicas: no newcomer is learnt, so none can join"),
                resolve:
                    "if they are alive: split the fleet (gossip.cluster); if not: restart pods less often, the dead \
                    are dropped an hour after their last window"
                        .into(),
            });
        }
        blocked
    }

    /// Takes an answer of the directory: every listed address, this replica's among them.
    pub fn handle_listing(&mut self, addresses: &[SocketAddr], now: Timestamp) {
        self.take_listing(addresses, true, now);
    }

    /// As [`Roster::handle_listing`]. A response postpones self-fencing only if it `confirms` this replica, which means
    /// that it comes from the source by which peers judge absence.
    pub(in crate::ledger) fn take_listing(&mut self, addresses: &[SocketAddr], confirms: bool, now: Timestamp) {
        if self.settings.directory == Directory::Alone {
            return;
        }
        // In order, as a thousand are looked up in it.
        let addresses = &BTreeSet::from_iter(addresses.iter().copied());
        if !addresses.contains(&self.slot.addr) {
            // Not a look *after* the announcement: it may be older than my registration.
            self.note_once(RosterNote::NotListed);
            if self.settings.directory == Directory::Name && !self.has_looked() {
                self.note_stale_listing(addresses, now);
                self.track_absence(addresses, now);
            }
            return;
        }
        if addresses.len() == 1 {
            self.go_on(now); // There is nobody else to ask.
        } else if confirms {
            self.confirm(now, now);
        }
        self.listed = addresses.clone();
        if self.looked.is_none() {
            self.looked = Some(now);
            if self.first.is_none() {
                self.floor = safe_floor(now);
                self.changed();
            }
        }
        if self.first.is_none() || self.wait_again(addresses, now) {
            self.expect_listed(addresses, now);
        }
        if self.settings.directory == Directory::Name {
            self.look_again(addresses, now);
            self.prove_absence(addresses, now);
        }
    }

    /// Restarts `patience` for an address from which undecodable frames arrive. A process runs there and may hold a
    /// share, so giving up on it would certainly exceed the limit.
    pub(in crate::ledger) fn handle_rejected(&mut self, address: SocketAddr, now: Timestamp) {
        self.placeholders.entry(address).and_modify(|placeholder| placeholder.asked = now);
    }

    /// Returns whether this replica gave up on a headless name's addresses without a reply from any of them. It is
    /// probably cut off or misconfigured, and a rollout should not continue. That holds for `absent_for` only, because
    /// the other pods may all be broken and the rollout may be the fix.
    pub(in crate::ledger) fn is_isolated(&self, now: Timestamp) -> bool {
        self.settings.directory == Directory::Name
            && now.since(self.started) < self.settings.absent_for
            && self.unresolved().next().is_some()
            && self.members.values().all(|entry| entry.ack.is_none())
    }

    /// Takes back having joined, if this answer lists somebody that the first did not and the
    /// first window has not begun. My own address in the first answer says that it is no older
    /// than this process only if no other process had the address before: else it may have been
    /// too old to list replicas that have started since (docs/decisions/0015).
    fn wait_again(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) -> bool {
        let Some(first) = self.first else { return false };
        let has_begun = now >= first || self.max_start >= Some(first);
        if self.settings.directory != Directory::Name || has_begun || self.retired {
            return false;
        }
        let known: BTreeSet<SocketAddr> = self.members.values().map(|entry| entry.slot.addr).collect();
        let is_news = addresses.iter().any(|address| {
            *address != self.slot.addr && !known.contains(address) && !self.placeholders.contains_key(address)
        });
        if !is_news {
            return false;
        }
        self.promised = first;
        self.first = None;
        self.changed();
        true
    }

    /// Before joining, every listed address is expected to answer.
    pub(super) fn expect_listed(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        let answered = self.members.values().filter(|entry| entry.spoke && entry.alive_after_look);
        let answered: BTreeSet<SocketAddr> = answered.map(|entry| entry.slot.addr).collect();
        for address in addresses {
            if *address != self.slot.addr && !answered.contains(address) && self.placeholders.len() < MAX_MEMBERS {
                let asked = self.stale.get(address).copied().unwrap_or(now);
                self.placeholders.entry(*address).or_insert(Placeholder { asked, ..Placeholder::default() });
            }
        }
    }

    /// A newer answer is a look as good as the first, if the floor is read with it. It is
    /// trusted only where two sources agree: the name no longer lists the address, and the
    /// replica known to have run there is gone. So a pod that left while this one started
    /// does not hold it up.
    pub(super) fn look_again(&mut self, addresses: &BTreeSet<SocketAddr>, now: Timestamp) {
        if self.first.is_some() {
            return;
        }
        let left: Vec<SocketAddr> = self
            .unresolved()
            .filter(|address| {
                let mut there = self.members.values().filter(|entry| entry.slot.addr == *address).peekable();
                !addresses.contains(address) && there.peek().is_some() && there.all(|entry| entry.gone.is_some())
            })
            .collect();
        for address in left {
            self.dismiss(address, now);
        }
    }

    /// The id that answers at a listed address takes the placeholder's place. Asked of each replica as soon as it has answered.
    pub(super) fn resolve_placeholder(&mut self, id: ReplicaId) {
        if self.placeholders.is_empty() {
            return;
        }
        let (Some(looked), Some(entry)) = (self.looked, self.members.get(&id)) else { return };
        if entry.spoke && entry.alive_after_look && self.placeholders.remove(&entry.slot.addr).is_some() {
            // If it started after my look, another process may have run there before
            // and frozen windows up to the later one's floor (J3). Its clock may be
            // off by epsilon in either direction.
            if id.started().plus(EPSILON * 2) >= looked {
                self.floor = self.floor.max(entry.floor);
            }
            if let Some(place) = self.silent_addresses.iter().position(|silent| *silent == entry.slot.addr) {
                self.silent_addresses.swap_remove(place);
                self.silent_ids.push(id);
            }
        }
        self.settle_silence();
    }

    pub(super) fn join(&mut self, running: Timestamp, now: Timestamp) {
        if self.first.is_some() || self.retired {
            return;
        }
        let RosterSettings { on_silence, patience, .. } = self.settings;
        let waits = |asked: Timestamp| on_silence != OnSilence::FairShare || now.since(asked) < patience;
        let missing = self.members.iter().filter(|(_, entry)| entry.ack.is_none() && entry.gone.is_none());
        if missing.clone().any(|(_, entry)| waits(entry.asked)) {
            return;
        }
        let sponsored = self.sponsored_from();
        if !self.has_looked() && sponsored.is_none() {
            return;
        }
        let silent = || self.unresolved().filter(|address| sponsored.is_none() || !self.explains(*address));
        let is_list_complete = self.unlisted().is_empty();
        if silent().any(|address| waits(self.placeholders[&address].asked))
            || (!is_list_complete && waits(self.started))
        {
            return;
        }
        let missing: Vec<ReplicaId> = missing.map(|(id, _)| *id).collect();
        let silent: Vec<SocketAddr> = silent().collect();
        let earliest = if missing.is_empty() && silent.is_empty() && is_list_complete {
            if self.is_cold_start() {
                self.floor = running;
            }
            // The floor guards against holders that this replica has never heard of. A sponsor knows them all.
            let by_directory = self.has_looked() && self.unresolved().next().is_none();
            sponsored.into_iter().chain(by_directory.then_some(self.floor)).min().unwrap_or(self.floor)
        } else {
            // The floor is read now, not at the start: a silent replica may have died
            // at any moment since (J2).
            self.floor = self.floor.max(safe_floor(now));
            let names = missing.iter().map(ToString::to_string).chain(silent.iter().map(ToString::to_string));
            self.notes.push(RosterNote::GaveUp { silent: names.collect() });
            (self.silent_ids, self.silent_addresses) = (missing, silent.clone());
            self.floor
        };
        self.placeholders.retain(|address, placeholder| placeholder.gone.is_some() || silent.contains(address));
        let dismissed = self.placeholders.values().filter_map(|placeholder| placeholder.gone);
        let known = self.members.values().flat_map(|entry| [entry.ack, entry.gone]).flatten().chain(dismissed);
        let first = known.fold(earliest.max(self.unfrozen()).max(self.promised), Timestamp::max);
        self.first = Some(first);
        self.begin_lease();
        self.notes.push(RosterNote::Joined { first });
        self.changed();
    }

    /// Returns whether `first_window: admit` applies: every address that was ever listed has replied, and nobody has
    /// ended. Either the fleet is new, or the replies name later windows anyway.
    fn is_cold_start(&self) -> bool {
        self.settings.first_window == FirstWindow::Admit
            && self.has_looked()
            && self.placeholders.is_empty()
            && self.unknown_stale().next().is_none()
            && self.members.values().all(|entry| entry.ack.is_some() && entry.gone.is_none())
    }

    /// A replica that I gave up on and that has answered or is gone since no longer costs me my
    /// place, from the window on in which it counts me.
    pub(super) fn settle_silence(&mut self) {
        let members = &self.members;
        let mut ranked_from = self.ranked_from;
        self.silent_ids.retain(|id| match members.get(id).map(|entry| (entry.ack.or(entry.gone), entry.floor)) {
            Some((None, _)) => true,
            Some((Some(counts_me), floor)) => {
                // Its floor is beyond everything an earlier process at its address froze.
                ranked_from = ranked_from.max(counts_me).max(floor);
                false
            }
            None => false,
        });
        self.ranked_from = ranked_from;
    }

    /// Live replicas that a static list does not name: the list is not complete, so
    /// nobody may conclude anything from it.
    pub(super) fn unlisted(&self) -> Vec<SocketAddr> {
        if self.settings.directory != Directory::Static || self.looked.is_none() {
            return Vec::new();
        }
        self.members
            .values()
            .filter(|entry| entry.spoke && entry.gone.is_none() && !self.listed.contains(&entry.slot.addr))
            .map(|entry| entry.slot.addr)
            .collect()
    }
}
