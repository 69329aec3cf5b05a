//! Borrowing for requests that do not fit in this pod's share, and lending to peers.
//!
//! A loan is ordinary usage of the lender: it charges its own row, within its own share. The borrower spends the loan
//! without charging its row, and refunds there what it does not need. So borrowing also works in a partition.

use super::{LongWindowState, Urgency};
use crate::protocols::long_windows::key::{AccountKey, PodId};
use crate::protocols::long_windows::loans::Lent;
use crate::protocols::long_windows::message::{Message, Reply};
use crate::protocols::long_windows::open::{Open, Purpose, Rejection, Round, Survey, Temporary, Totals, Waiter};
use crate::protocols::long_windows::rule::clamp;
use crate::quota::EPSILON;

impl LongWindowState {
    /// Rejects everything that is waiting, because no more replies can arrive.
    pub(crate) fn end_waiting(&mut self) {
        // Every account with a waiter has a timer.
        for (_, key) in self.timers.clone() {
            self.reject_waiters(key);
        }
        let barriers = std::mem::take(&mut self.barriers).into_iter();
        self.decisions.extend(barriers.map(|barrier| (barrier.ticket, Err(Rejection::Unavailable))));
    }

    pub(super) fn reject_waiters(&mut self, key: AccountKey) {
        let Some(open) = self.open.get_mut(&key) else { return };
        open.round = None;
        for waiter in std::mem::take(&mut open.waiters) {
            self.give_up(key, waiter, Rejection::Unavailable);
        }
    }

    /// Asks again for the loans that no peer could give. The backoff could otherwise outlast the requests that wait.
    pub(super) fn retry_loans(&mut self) {
        for (_, key) in self.timers.clone() {
            let round = self.open.get_mut(&key).and_then(|open| open.round.as_mut());
            // A round that still awaits replies is left to finish.
            if let Some(round) = round.filter(|round| round.awaited.is_empty()) {
                round.retry_at = self.now;
                round.backoff /= 2; // The next round doubles it.
                self.service(key);
            }
        }
    }

    /// Serves the waiters that fit, rejects those that cannot be served, and asks peers for the others.
    pub(super) fn serve_waiters(&mut self, key: AccountKey) {
        let Some(open) = self.open.get_mut(&key).filter(|open| open.round.is_some() || !open.waiters.is_empty()) else {
            return;
        };

        let mut waiters = std::mem::take(&mut open.waiters);
        let mut round = open.round.take();
        waiters.retain(|waiter| !self.try_serve(key, *waiter));

        // A round is one set of requests for loans. Start rounds until one must be waited for, or no waiter is left.
        while !waiters.is_empty() {
            if let Some(round) = &mut round {
                round.awaited.retain(|id| self.members.peers.get(id).is_some_and(|peer| peer.is_reachable));
                let is_over = round.awaited.is_empty();
                // A shortage is proven only if all reachable peers were asked, and none may have more to lend in a
                // moment.
                if is_over && round.is_full && !round.is_busy {
                    self.conclude(key, round, &mut waiters);
                }
                // Asking again at once is pointless if everybody was asked for a loan, and nobody gave one.
                let can_do_more =
                    !round.is_full || round.has_loan || (round.want == 0 && self.want(&key, &waiters) > 0);
                if waiters.is_empty() || (self.now < round.retry_at && !(is_over && can_do_more)) {
                    break;
                }
            }
            round = Some(self.ask(key, &waiters, round));
        }

        let open = self.open.entry(key).or_default();
        open.round = if waiters.is_empty() { None } else { round };
        open.waiters = waiters;
    }

    /// Serves a waiter, or rejects it if its time is up. Returns whether it is finished.
    fn try_serve(&mut self, key: AccountKey, waiter: Waiter) -> bool {
        let Waiter { limit, cost, .. } = waiter;
        match waiter.purpose {
            Purpose::Reserve(ticket) if self.spend(key, limit, cost) => {
                // A peer may ask before the request has been woken, and must not take the amount for settled usage.
                let open = self.open.entry(key).or_default();
                open.in_flight = open.in_flight.saturating_add(cost);
                self.decisions.push_back((ticket, Ok(())));
            }
            Purpose::Prefetch if self.spend(key, limit, cost) => {
                // No request uses the amount yet, so it becomes credit that is kept for the retry.
                let open = self.open.entry(key).or_default();
                open.own.credit += cost;
                open.kept.set(cost, self.now);
            }
            // A refund waits until this pod knows of at least that much usage, so that the total does not go negative.
            Purpose::Refund if i128::from(cost) <= self.used(&key) => self.refund_unmatched(key, waiter),
            Purpose::Settle if i128::from(cost) <= self.used(&key) => self.refund_unused(key, limit, cost),
            _ if self.now >= waiter.until => self.give_up(key, waiter, Rejection::Unavailable),
            _ => return false,
        }
        true
    }

    /// Ends a waiter's wait. A request is rejected, but a refund is still applied as far as possible.
    fn give_up(&mut self, key: AccountKey, waiter: Waiter, rejection: Rejection) {
        match waiter.purpose {
            Purpose::Reserve(ticket) => self.decisions.push_back((ticket, Err(rejection))),
            Purpose::Prefetch => {}
            Purpose::Refund => self.refund_unmatched(key, waiter),
            // Only the replies of all members prove that the usage is gone.
            Purpose::Settle if rejection == Rejection::Exhausted && self.members.is_healthy => {
                self.refund_unused(key, waiter.limit, waiter.cost.min(clamp(self.used(&key))));
            }
            Purpose::Settle => self.refund_unused(key, waiter.limit, waiter.cost),
        }
    }

    /// Rejects the waiters that cannot be served, now that every reachable peer has replied.
    fn conclude(&mut self, key: AccountKey, round: &mut Round, waiters: &mut Vec<Waiter>) {
        // Keep the peers' totals (the survey) for a moment, so that further requests are rejected without a round.
        if !self.members.peers.is_empty() {
            let survey = self.survey(&key, round.totals);
            self.open.entry(key).or_default().survey.set(survey, self.now);
        }

        // No peer could lend, and the other shares are out of reach, so even a request that fits would wait in vain.
        let is_dry = round.want > 0 && !round.has_loan && self.is_held_back();
        waiters.retain(|waiter| {
            // A refund that still waits has all the rows that it can get, so `give_up` applies it now.
            let fits = !waiter.is_refund() && i128::from(waiter.cost) <= self.left(&key, waiter.limit);
            if !fits || is_dry {
                self.give_up(key, *waiter, if fits { Rejection::Unavailable } else { Rejection::Exhausted });
            }
            fits && !is_dry
        });
    }

    /// Returns the result of a completed round, given the sums of the replies.
    fn survey(&self, key: &AccountKey, peers: Totals) -> Survey {
        let own_in_flight = self.open.get(key).map_or(0, |open| open.in_flight);
        let refundable = [peers.credit, peers.in_flight, own_in_flight, self.loans_in_transit(key, None)];
        let settled = refundable.into_iter().fold(clamp(self.used(key)), u64::saturating_sub);
        Survey { credit: peers.credit, settled }
    }

    /// Returns the sum of this pod's unacknowledged loans from an account, apart from the one with this number.
    fn loans_in_transit(&self, key: &AccountKey, except: Option<u64>) -> u64 {
        let lent = self.members.peers.values().flat_map(|peer| &peer.loans.lent);
        let counted = lent.filter(|(number, lent)| lent.key == *key && Some(**number) != except);
        counted.map(|(_, lent)| lent.amount).fold(0, u64::saturating_add)
    }

    /// Returns how much this pod lacks for the waiters that the fleet can serve.
    fn want(&self, key: &AccountKey, waiters: &[Waiter]) -> u64 {
        let limit = largest_limit(waiters);
        let spent = i128::from(limit) - self.left(key, limit);

        // Add up the waiters in order, and skip those that would exceed their limit, because no loan can serve them.
        let mut needed = 0_u64;
        for waiter in waiters.iter().filter(|waiter| !waiter.is_refund()) {
            let with_waiter = needed.saturating_add(waiter.cost);
            if spent + i128::from(with_waiter) <= waiter.limit.into() {
                needed = with_waiter;
            }
        }

        needed.saturating_sub(self.available(key, limit))
    }

    /// Starts a round of requests for loans. `before` is the previous round for these waiters. The first one asks only
    /// as many peers as should have enough together.
    fn ask(&mut self, key: AccountKey, waiters: &[Waiter], before: Option<Round>) -> Round {
        let id = self.next_id();
        let limit = largest_limit(waiters);
        let want = self.want(&key, waiters);

        // Peers that have a share are asked first, in an order that depends on the caller.
        let reachable = self.members.peers.iter().filter(|(_, peer)| peer.is_reachable);
        let mut peers: Vec<_> = reachable.map(|(id, peer)| (!peer.is_active(), key.position_of(*id))).collect();
        peers.sort_unstable();
        // Each member should have an equal part of what is left. A round that wants no loan asks all peers for their
        // rows.
        let share = clamp(self.left(&key, limit)) / (1 + self.members.others().count() as u64);
        let enough = if before.is_none() && want > 0 { want.div_ceil(share.max(1)) } else { u64::MAX };
        let awaited: Vec<PodId> = peers.iter().zip(0..enough).map(|((_, (_, id)), _)| *id).collect();
        let is_full = awaited.len() == peers.len();
        self.outbox.extend(awaited.iter().map(|to| (*to, Message::Ask { id, key, limit, want })));

        if want > 0 && is_full {
            // Confirmed loans shrink this pod's share too. Unless it takes that share now, a request for all that is
            // left would get only a fraction of what it lacks in each round.
            let available = self.available(&key, limit);
            if self.spend(key, limit, available) {
                self.open.entry(key).or_default().own.credit += available;
            }
        }
        if want > 0 {
            let open = self.open.entry(key).or_default();
            open.pause_proposals(self.now);
            // The loans will show in the lenders' rows before they arrive, so the figures no longer prove a shortage.
            open.survey = Temporary::default();
        }

        // The delay doubles only if a round has timed out without a loan. A loan resets it.
        let backoff = match before {
            Some(before) if !before.has_loan && self.now >= before.retry_at => before.backoff * 2,
            Some(before) if !before.has_loan => before.backoff,
            _ => self.retry_delay(),
        };
        let retry_at = self.now.plus(backoff);
        Round {
            id,
            want,
            is_full,
            awaited,
            totals: Totals::default(),
            has_loan: false,
            is_busy: false,
            retry_at,
            backoff,
        }
    }

    /// Replies to a request for a loan. Of two pods that are both borrowing, the one that ranks first gets the quota,
    /// so that they do not each hold a part that is too small.
    pub(super) fn lend(&mut self, to: PodId, ask: u64, key: AccountKey, limit: u64, want: u64) {
        let Some(peer) = self.members.peers.get_mut(&to) else { return };
        // A leaving pod may have exited since it sent a late or replayed request, and would never return the loan. If
        // it is still running, it asks again.
        let is_current = peer.loans.record_ask(ask) && peer.is_reachable;
        if want > 0 && !peer.is_staying() && !is_current {
            return;
        }

        // Whether the peer ranks before this pod, and so gets the quota even while this pod is borrowing.
        let yields = key.position_of(to) < key.position_of(self.members.me);
        // A peer whose clock is ahead must not open a later window. Two correct clocks differ by up to twice `EPSILON`.
        let is_open = key.period.start <= self.clock.wall.plus(2 * EPSILON) && !self.is_expired(&key);
        let may_lend = is_open && (yields || !self.open.get(&key).is_some_and(Open::is_borrowing));
        let amount = if may_lend { want.min(self.available(&key, limit)) } else { 0 };

        let number = self.next_id();
        if amount > 0
            && self.spend(key, limit, amount)
            && let Some(peer) = self.members.peers.get_mut(&to)
        {
            peer.loans.lent.insert(number, Lent { ask, key, amount });
        }

        // A new proposal would shrink the other shares, and the borrower could not collect all that is left.
        if want > 0
            && let Some(open) = self.open.get_mut(&key)
        {
            open.pause_proposals(self.now);
        }
        self.send_reply(to, number, ask, key);
        self.service(key);
    }

    /// Repeats the loans that have not been acknowledged.
    pub(super) fn resend_loans(&mut self) {
        let reachable = self.members.peers.iter().filter(|(_, peer)| peer.is_reachable);
        let lent = reachable.flat_map(|(to, peer)| peer.loans.lent.iter().map(|(number, lent)| (*to, *number, *lent)));
        for (to, number, lent) in lent.collect::<Vec<_>>() {
            self.send_reply(to, number, lent.ask, lent.key);
        }
    }

    /// Replies to the request `ask` with this pod's row, and with the loan `number` if that is outstanding.
    fn send_reply(&mut self, to: PodId, number: u64, ask: u64, key: AccountKey) {
        let loan = self.members.peers.get(&to).and_then(|peer| peer.loans.message(number));
        let open = self.open.get(&key);
        let is_joining = !self.members.is_active() && !self.members.view.is_retired && !self.members.is_held_back();
        let ranks_first = key.position_of(self.members.me) < key.position_of(to);
        // A busy reply says that this pod may be able to lend in a moment, so the borrower must not reject yet.
        let is_busy = is_joining || self.is_passing_share() || (ranks_first && open.is_some_and(Open::is_borrowing));

        let (credit, in_flight) = open.map_or((0, 0), |open| (open.own.credit, open.in_flight));
        // Unacknowledged loans are charged but unspent, so they count as credit. The one in this reply is sent
        // separately.
        let credit = credit.saturating_add(self.loans_in_transit(&key, Some(number)));

        let row = self.table.row(&key, self.members.writer());
        self.outbox.push_back((to, Message::Reply(Reply { ask, key, row, loan, credit, in_flight, is_busy })));
    }

    /// Merges a peer's row, and credits and acknowledges its loan, even if the round that asked for it is over.
    pub(super) fn receive_reply(&mut self, from: PodId, reply: Reply) {
        let Reply { ask, key, row, loan, .. } = reply;
        // With a loan, the row is urgent for the log, because it is the only record of what this pod will spend.
        self.merge_from_writer(from, key, row, loan.is_some());
        let Some(peer) = self.members.peers.get_mut(&from) else { return };
        let lent = loan.map_or(0, |loan| peer.loans.receive(ask, loan));
        if let Some(loan) = loan {
            self.outbox.push_back((from, Message::Received { number: loan.number }));
        }

        if self.is_expired(&key) {
            return;
        }
        let open = self.open.entry(key).or_default();
        open.own.credit = open.own.credit.saturating_add(lent);
        // Only a peer's first reply to the current round counts towards its totals.
        if let Some(round) = open.round.as_mut().filter(|round| round.id == ask && round.awaited.contains(&from)) {
            round.awaited.retain(|id| *id != from);
            round.totals.credit = round.totals.credit.saturating_add(reply.credit);
            round.totals.in_flight = round.totals.in_flight.saturating_add(reply.in_flight);
            round.has_loan |= lent > 0;
            round.is_busy |= reply.is_busy;
        }

        self.service(key);
    }

    /// Returns the peer that gets this pod's credit, if it is leaving during a partition.
    pub(super) fn heir_of_credit(&self) -> Option<PodId> {
        if !self.members.view.is_retired || !self.members.is_stalled() {
            return None;
        }

        // A peer credits a loan only if it names one of the peer's requests. An unsolicited one names the latest pull.
        let has_pulled = |id: &PodId| self.members.peers.get(id).is_some_and(|peer| peer.loans.latest_pull > 0);
        self.backup().filter(has_pulled)
    }

    /// Refunds the credit that nothing waits for. In a partition it is kept, because a refund would be partly lost to
    /// the other side.
    pub(super) fn return_credit(&mut self, key: AccountKey) {
        let is_retired = self.members.view.is_retired;
        let Some(open) = self.open.get(&key).filter(|open| open.waiters.is_empty()) else { return };
        // Credit that was borrowed for a rejected request is kept for its retry, unless this pod is leaving.
        let kept = if is_retired { 0 } else { open.kept.get(self.now).unwrap_or(0) };
        let spare = open.own.credit.saturating_sub(kept);
        if spare == 0 {
            return;
        }

        // A pod that leaves during a partition cannot keep its credit, so it lends it to a peer without being asked.
        if let Some(to) = self.heir_of_credit() {
            let number = self.next_id();
            let Some(loans) = self.members.peers.get_mut(&to).map(|peer| &mut peer.loans) else { return };
            let ask = loans.latest_pull;
            loans.lent.insert(number, Lent { ask, key, amount: spare });
            self.open.entry(key).or_default().own.credit -= spare;
            self.send_reply(to, number, ask, key);
        } else if self.members.is_healthy || is_retired {
            self.write(key, |rows, own, writer| {
                own.credit -= spare;
                own.refund(rows, writer, spare);
            });
            self.hurry(Urgency::Everybody);
        }
    }
}

fn largest_limit(waiters: &[Waiter]) -> u64 {
    waiters.iter().map(|waiter| waiter.limit).max().unwrap_or(0)
}
