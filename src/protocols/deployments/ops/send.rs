//! Sending of this replica's usage reports (rows) to its peers.
//!
//! A row is sent when it changes, and repeated a few times in case it is lost. Peers merge by maximum, so duplicates
//! cost only bandwidth. A replica sends no row of a bucket whose whole share it still holds (docs/decisions/0108).

use crate::membership::Fleet;
use crate::message::{Message, ReplicaId, Row, Target};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::peers::change_log::RowId;
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::protocols::deployments::windows::account::{Account, Offer};
use crate::quota::{Key, KeyNo, Shape, Timestamp, Window};

/// Number of consecutive ticks in which a changed usage report (row) is sent. At 20% packet loss it reaches a peer 99%
/// of the time. Relaying by peers and the anti-entropy of the `chitchat` gossip library cover the rest.
pub(super) const SENDS: u8 = 3;

/// Maximum number of usage reports (rows) sent per second, counting each recipient's copy. At 55 bytes each (wire
/// version 1) that is 0.75 MB including frame overhead. Beyond it, quotas take turns being reported. Peers then have
/// older information on which replica has spare quota, but a request for quota still gets an immediate reply.
const COPIES_PER_S: u64 = 12_000;

/// This many transfer totals in a usage report take as many bytes as a whole report, so they count as one more report
/// against the cap on reports sent per second.
const TRANSFERS_PER_COPY: usize = 3;

impl KeyState {
    /// Returns whether a row of this slice would tell peers only what they assume without it: that this replica has used
    /// nothing, and holds an even part of a full bucket.
    fn is_assumed(&self, slice: &Account, replicas: u64, now: Timestamp) -> bool {
        let Some(carry) = &self.carry else { return false };
        // Version 0 means that no row of this slice has been published. After one, peers no longer assume anything.
        if slice.version != 0 {
            return false;
        }

        // Peers assume this only of a bucket of up to a minute that is split into shares and has no classes.
        let is_plain = slice.key.quota.has_short_slices() && slice.mode.has_rights() && !self.ring.has_classes();
        if !is_plain || slice.usage(&self.ring).reserved != 0 || slice.given() != 0 || slice.received() != 0 {
            return false;
        }

        // An unused slice that has ended has nothing to report.
        if now >= slice.window.end() {
            return true;
        }
        let Some(current) = self.open.get(&self.window_at(now).number()) else { return true };

        let even = current.key.quota.largest_claim() / replicas;
        let slices = self.slices.lifetime;
        // A slice's refill makes up for this much. In the current slice, only the rounding of each share is ignored.
        let refill = even / slices;
        let tolerance = if now < slice.window.start() { refill } else { refill.min(slices) };
        // Only rows show peers when the savings inherited from a departed replica expire, so those are always sent.
        even > 0
            && current.window.number() > carry.inherited_until
            && current.lendable(&self.ring).abs_diff(even as i64) <= tolerance
    }
}

impl Deployments {
    /// Broadcasts every changed usage report (row), in this tick and the next few, within the tick's send budget. The
    /// next tick resumes at the quota where the budget ran out.
    pub(crate) fn publish_rows(&mut self, fleet: &mut Fleet) {
        let peers = fleet.roster.peers().count().max(1) as u64;
        let copies = COPIES_PER_S * fleet.time.interval.as_millis() as u64 / 1_000;
        // Limit the number of usage reports sent in this tick, unless this replica is leaving and may get no more
        // ticks.
        let mut budget = if fleet.roster.is_leaving() { usize::MAX } else { (copies / peers).max(1) as usize };

        let sharing = fleet.roster.sharing_peers().count() as u64 + 1;
        let reachable = fleet.roster.peers().filter(|(id, _)| fleet.is_reachable(*id, fleet.time.now)).count();
        self.measure_peer_lag(fleet);

        let turn = std::mem::replace(&mut self.cursors.next_published, KeyNo::FIRST);
        let keys: Vec<KeyNo> =
            self.limits.active.range(turn..).chain(self.limits.active.range(..turn)).copied().collect();
        self.cursors.rounds = 1;
        for (index, key) in keys.iter().copied().enumerate() {
            if budget == 0 {
                self.cursors.next_published = key;
                // The budget covered `index` quotas, so all of them take this many ticks.
                self.cursors.rounds = keys.len().div_ceil(index) as u32;
                return;
            }

            if let Some(carry) = &mut self.limits.keys[key].carry {
                carry.reachable_peers = reachable;
            }
            let limit = self.limits.keys[key].limit;
            let is_idle = self.limits[limit].open_permits.are_all_settled() && self.queues.is_empty(limit);

            let numbers: Vec<u64> = self.limits.keys[key].open.keys().collect();
            for number in numbers {
                let window = self.limits.keys[key].open[&number].window;
                let may_transfer = self.limits.may_transfer(key, window, fleet.time.now);
                let offer = self.offer(key, window, fleet.time.now);
                let state = &mut self.limits.keys[key];
                let is_assumed = may_transfer && state.is_assumed(&state.open[&number], sharing, fleet.time.now);
                let account = state.open.get_mut(&number).expect("listed above");
                if is_assumed {
                    continue;
                }

                // With nothing in flight or queued, peers should stop waiting for this replica's refunds.
                if is_idle {
                    account.mark_settled(&state.ring);
                }
                if account.publish(&state.ring, state.demand, offer) {
                    account.repeat = SENDS;
                    account.changed =
                        self.cursors.changes.record(RowId { key, window: number, actor: ReplicaIndex::ME });
                }

                self.repeat_transfers(fleet, key, window);
                if fleet.attached && self.send_class_report(fleet, key, window, None) {
                    // A class report counts as two rows.
                    budget = budget.saturating_sub(2);
                }

                let state = &mut self.limits.keys[key];
                let account = state.open.get_mut(&number).expect("listed above");
                if account.repeat > 0 && fleet.attached {
                    account.repeat -= 1;
                    for row in self.rows_of(fleet, key, window, ReplicaIndex::ME) {
                        budget = budget.saturating_sub(1 + row.given.len() / TRANSFERS_PER_COPY);
                        fleet.send(Target::Everyone, Message::Row(row));
                    }
                }
            }
        }
    }

    /// Sends this replica's usage report (row) to one peer immediately, which delivers any quota transferred to it.
    /// Transfers to other peers are left out.
    pub(crate) fn reply_with_row(
        &mut self,
        fleet: &mut Fleet,
        key: KeyNo,
        window: Window,
        actor: ReplicaIndex,
        id: ReplicaId,
    ) {
        let me = fleet.roster.me();
        let offer = self.offer(key, window, fleet.time.now);
        let state = &mut self.limits.keys[key];
        let Some(account) = state.open.get_mut(&window.number()) else { return };

        // A changed row must also reach the other peers, in the next ticks and through relaying.
        if account.publish(&state.ring, state.demand, offer) {
            account.repeat = SENDS;
            account.changed =
                self.cursors.changes.record(RowId { key, window: window.number(), actor: ReplicaIndex::ME });
        }

        let total = account.given_to(actor);
        let given = if total > 0 { vec![(id, total)] } else { Vec::new() };
        let row = own_row(me, state, &state.open[&window.number()], given);

        // Send the per-class report first. The peer must know which class the transferred quota is guaranteed to before
        // its queued requests can spend it.
        if state.has_guarantees(window.number()) {
            self.send_class_report(fleet, key, window, Some((actor, id)));
        }
        fleet.send(Target::Replica(id), Message::Row(row));
        // Send the report of each class's usage after the usage report (row), even if it was also sent before it. A
        // peer ignores a class report for a window that it is not tracking yet, and the row may be what makes it start.
        self.send_class_report(fleet, key, window, Some((actor, id)));
    }

    /// Returns how the quota that peers can borrow from a window differs from its balance.
    fn offer(&self, key: KeyNo, window: Window, now: Timestamp) -> Offer {
        let most = if self.limits.may_transfer(key, window, now) { i64::MAX } else { 0 };
        Offer { carried: self.lendable_carry(key, window, now), most }
    }

    /// Returns this replica's published rows of all open windows, the most recently changed first.
    pub(crate) fn own_rows(&self, fleet: &Fleet) -> Vec<Row> {
        let mut rows: Vec<(u64, Row)> = Vec::new();
        for key in self.limits.active.iter().copied() {
            let state = &self.limits.keys[key];
            for account in state.open.values().filter(|account| account.version > 0) {
                let parts = self.rows_of(fleet, key, account.window, ReplicaIndex::ME);
                rows.extend(parts.into_iter().map(|row| (account.changed, row)));
            }
        }

        rows.sort_by_key(|(changed, row)| (std::cmp::Reverse(*changed), row.key, row.window));
        rows.into_iter().map(|(_, row)| row).collect()
    }

    /// Returns the sequence number of the latest change to any row.
    pub(crate) const fn changes(&self) -> u64 {
        self.cursors.changes.latest()
    }

    /// Builds the usage report (row) of one replica, this one or a peer, for a window. It is split into several rows if
    /// its list of transfers does not fit in one.
    pub(crate) fn rows_of(&self, fleet: &Fleet, key: KeyNo, window: Window, actor: ReplicaIndex) -> Vec<Row> {
        let state = &self.limits.keys[key];
        let Some(account) = state.open.get(&window.number()) else { return Vec::new() };

        let given: Vec<_> = account.given_by(actor).map(|(to, total)| (self.actors.id_of(to), total)).collect();

        let row = if actor == ReplicaIndex::ME {
            own_row(fleet.roster.me(), state, account, Vec::new())
        } else {
            let Some(peer) = account.peers.get(&actor) else { return Vec::new() };
            let replica = self.actors.id_of(actor);
            // The peer may have a different quota configured for this limit. Its usage report, which we relay, must
            // state the peer's quota and not ours.
            let other = self.limits[state.limit].mismatches.get(&(replica, account.key.quota.unit()));
            let other = other.and_then(|other| Some(Key { quota: other.quota?, ..account.key }));
            Row {
                replica,
                key: other.filter(|other| Shape::of(other) == Shape::of(&account.key)).unwrap_or(account.key),
                window: window.id(),
                version: peer.version.into(),
                reserved: peer.reserved,
                refunded: peer.refunded,
                given: Vec::new(),
                is_settled: false,
                spendable: peer.spendable,
                part: peer.part(),
                demand: peer.demand.into(),
                typical: peer.typical.into(),
            }
        };

        if given.is_empty() {
            return vec![row];
        }
        given.chunks(Row::MAX_GIVEN).map(|part| Row { given: part.to_vec(), ..row.clone() }).collect()
    }
}

fn own_row(me: ReplicaId, state: &KeyState, account: &Account, given: Vec<(ReplicaId, u64)>) -> Row {
    Row {
        replica: me,
        key: account.key,
        window: account.window.id(),
        version: account.version,
        reserved: account.published.reserved,
        refunded: account.published.refunded,
        given,
        is_settled: account.is_settled,
        spendable: account.published.owned,
        part: account.published_part(),
        demand: state.demand,
        typical: state.typical,
    }
}
