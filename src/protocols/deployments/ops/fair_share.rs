//! Weighted fair sharing of this replica's quota between caller classes (docs/internals/algorithm.md section 15).
//!
//! Each class spends from its own wallets (counters of spendable quota), and [`ClassShares`] decides what moves between
//! them. A limit without classes has one wallet per window, and this module does nothing for it.

use std::time::Duration;

use crate::membership::Fleet;
use crate::message::{ClassShare, Message, ReplicaId, Shares, Target};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::protocols::deployments::queue::AdmissionRequest;
use crate::protocols::deployments::tuning::SCARCE_REQUESTS;
use crate::protocols::deployments::windows::class_shares::{ClassShares, ClassUsage, PeerReport, SortKey};
use crate::quota::{ClassId, ClassNo, KeyNo, LimitId, LimitNo, Quota, Timestamp, Unit, Window};

/// Requests that may wait only this long, which is the default, form no backlog. Holding quota back would fail them.
const SHORT_WAIT: Duration = Duration::from_secs(5);

/// The status of one class of a limit, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassStatus {
    /// The class's name.
    pub name: String,
    /// The class's weight.
    pub weight: u32,
    /// The number of the class's requests that are queued on this replica.
    pub waiting: usize,
    /// The number of this class's requests that this replica has rejected.
    pub refused: u64,
    /// For each quota in force, its unit and this class's share and usage of it. Sorted by quota key.
    pub quotas: Vec<(Unit, ClassPart)>,
}

/// A class's part of the current window across all replicas, in units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClassPart {
    /// The class's share: the amount that is set aside for it at the start of a window.
    pub stake: u64,
    /// The percentage of that share that is lent to other classes because the class has not used it as the window
    /// passed.
    pub lent_percent: u64,
    /// The amount that the class has used.
    pub used: u64,
}

impl KeyState {
    /// Returns what a class can spend in window `number` without asking peers for quota. Negative if it has overspent.
    pub(crate) fn balance_of(&self, class: ClassNo, number: u64, now: Timestamp) -> i64 {
        if self.has_guarantees(number) {
            return self.balance(number).min(self.available_to(class, number, now) as i64);
        }
        if self.ring.has_classes() { self.ring.of(class).balance(number) } else { self.balance(number) }
    }

    /// Updates each class's peak demand from its requests in window `number`. The peaks size the classes' shares of
    /// later windows.
    fn record_demand(&mut self, number: u64) {
        let used = self.used_by_class(number);
        let Some(shared) = &mut self.class_windows else { return };
        let Some(class_shares) = shared.shares(number) else { return };

        let asked: Vec<u64> = self.ring.classes().map(|class| class_shares.asked(class, &used)).collect();
        let release_step = class_shares.release_step();
        shared.demand.record(&asked, release_step);
    }

    /// Makes a class's weight count in window `number`, because it has a request.
    pub(crate) fn activate_class(&mut self, class: ClassNo, number: u64, now: Timestamp) {
        let used = self.used_by_class(number);
        if let Some(class_shares) = self.class_shares_mut(number) {
            class_shares.activate(class, &used, now);
        }
    }

    /// Continues the backlogs of the previous window in window `number`.
    fn continue_backlogs(&mut self, number: u64, now: Timestamp) {
        let before = number.saturating_sub(1);
        if !self.class_shares(before).is_some_and(|previous| previous.has_backlog(now)) {
            return;
        }

        let used = self.used_by_class(before);
        if let Some((shares, previous)) = self.class_windows.as_mut().and_then(|all| all.with_previous(number)) {
            shares.continue_backlogs(previous);
            // Only a bucket's quota outlives its slice, so only there does earlier usage affect the order of service.
            if self.slices.lifetime > 1 {
                shares.continue_order(previous, &used);
            }
        }
    }

    /// Returns how much of this replica's remaining quota in window `number` a class may spend, including what is set
    /// aside for it.
    pub(crate) fn available_to(&self, class: ClassNo, number: u64, now: Timestamp) -> u64 {
        let left = self.balance(number).max(0) as u64;
        let Some(class_shares) = self.class_shares(number) else { return left };

        let used = self.used_by_class(number);
        let open = class_shares.open_to(class, left, &used, now);
        if !class_shares.has_guarantees() {
            return open;
        }

        let has_rights = self.open.get(&number).is_some_and(|account| account.mode.has_rights());
        // Guarantees must be covered by owned quota, without the allowance of `elastic` mode. In `sum` mode nothing is
        // owned, so the balance stands in.
        let rights = if has_rights { self.owned(number).max(0) as u64 } else { left };
        class_shares.within_floors(class, open, left, rights, &used)
    }

    /// Returns how much a class can expect to get of `amount`, quota that is about to become available. It is split by
    /// weight between this class and those that are short of quota.
    pub(crate) fn part_of_free(&self, class: ClassNo, amount: u64, now: Timestamp) -> u64 {
        let class_shares = self.class_shares(self.window_at(now).number());
        class_shares.map_or(amount, |class_shares| class_shares.part_of_free(class, amount, now))
    }

    /// Returns a class's sort key in the order of service: its fleet-wide usage of the current window, relative to its
    /// weight. The lowest goes first.
    fn turn(&self, class: ClassNo, now: Timestamp) -> SortKey {
        let number = self.window_at(now).number();
        let class_shares = self.class_shares(number);
        class_shares
            .map_or_else(SortKey::default, |class_shares| class_shares.sort_key(class, &self.used_by_class(number)))
    }
}

impl Deployments {
    /// Moves quota into a class's wallet (its spendable balance) until it holds a little more than `wanted`, if the
    /// class is entitled to that much.
    pub(crate) fn fund(
        &mut self,
        fleet: &mut Fleet,
        key: KeyNo,
        number: u64,
        class: ClassNo,
        wanted: u64,
        now: Timestamp,
    ) {
        if !self.limits.keys[key].ring.has_classes() {
            return;
        }

        self.init_class_shares(fleet, key, number);
        self.limits.keys[key].activate_class(class, number, now);

        let state = &self.limits.keys[key];
        // Cover any class's negative balance first, so that the quota for that is not handed out.
        state.ring.pay_debts(number);
        if state.has_guarantees(number) {
            // If any class has a guaranteed share, move quota to this class from any other class without restriction.
            // The guarantees are enforced later, when the request reserves.
            self.sync_wallet(key, number, wanted);
            self.limits.keys[key].ring.gather(number, class, wanted, |_| 0);
            return;
        }

        // `sync_wallet` counts the wallets of all classes together, so ask for `wanted` on top of what the others hold.
        let others = state.ring.classes().filter(|other| *other != class);
        let theirs: i64 = others.map(|other| state.ring.of(other).balance(number).max(0)).sum();
        self.sync_wallet(key, number, wanted.saturating_add(theirs as u64));

        let state = &self.limits.keys[key];
        if state.class_shares(number).is_some_and(|class_shares| class_shares.has_backlog(now)) {
            // A queue would spend refunds and new quota from its wallet before the next tick.
            self.fill_wallets(key, number, now);
        }

        let open = state.available_to(class, number, now);
        if open >= wanted {
            // Give this class more than it needs now, so that its next requests are admitted without the ledger's lock.
            // Leave enough for the other classes to do the same.
            let more = (open - wanted) / (2 * state.ring.classes().count() as u64);
            self.gather(key, number, class, wanted + more);
        }
    }

    /// Redistributes this replica's quota between the classes at each tick. Lends out shares that have gone unused, and
    /// tops up each class to the amount set aside for it. Of the classes that are short of quota, the one with the
    /// lowest usage for its weight gets the rest.
    pub(crate) fn rebalance_classes(&mut self, fleet: &Fleet, key: KeyNo, now: Timestamp) {
        if !self.limits.keys[key].ring.has_classes() {
            return;
        }

        let open = self.limits.keys[key].open.values().filter(|account| account.window.end() > now);
        let numbers: Vec<u64> = open.map(|account| account.window.number()).collect();

        let state = &self.limits.keys[key];
        // Only a queue whose first request may wait for long can be a backlog, so other queues count as empty.
        let may_wait = |class| {
            self.has_long_queue(state.limit, class, now)
                && self.queues.first_of(state.limit, class).is_some_and(|first| first.wait > SHORT_WAIT)
        };
        let queued = state.ring.classes().map(|class| {
            if may_wait(class) {
                self.queues.expected_usage(state.limit, class).amount(state.key.quota.unit())
            } else {
                0
            }
        });
        let queued: Vec<u64> = queued.collect();

        self.renew_shortages(key, now);
        for number in numbers {
            self.init_class_shares(fleet, key, number);
            let state = &mut self.limits.keys[key];
            // Cover any class's negative balance first, so that the quota for that is not handed out.
            state.ring.pay_debts(number);
            state.continue_backlogs(number, now);

            let used = state.used_by_class(number);
            let Some(class_shares) = state.class_windows.as_mut().and_then(|shared| shared.shares_mut(number)) else {
                continue;
            };
            class_shares.set_queued(&queued);
            class_shares.age(&used, now);
            state.record_demand(number);

            self.fill_wallets(key, number, now);
            let window = self.limits.keys[key].open[&number].window;
            self.update_window_bits(fleet, key, window);
        }
    }

    /// Tops up each class to the amount set aside for it, and gives the rest to the neediest.
    fn fill_wallets(&self, key: KeyNo, number: u64, now: Timestamp) {
        let state = &self.limits.keys[key];
        let Some(class_shares) = state.class_shares(number) else { return };
        let used = state.used_by_class(number);
        let neediest = class_shares.neediest(&used, now);

        for class in state.ring.classes() {
            let wanted = if neediest == Some(class) { u64::MAX } else { class_shares.reserved(class, &used) };
            self.gather(key, number, class, wanted);
        }
    }

    /// In a bucket, counts a class as short for as long as it is queued beside a backlog, because its request may need
    /// several slices. One for over half of the bucket does not count: quota could expire while it waits.
    fn renew_shortages(&mut self, key: KeyNo, now: Timestamp) {
        let state = &mut self.limits.keys[key];
        if state.slices.lifetime <= 1 {
            return;
        }

        for (_, first) in self.queues.firsts(state.limit) {
            let claimed = state.claimed(&first.claim);
            let number = state.window_at(now).number();
            if claimed <= state.slices.max_spendable() / 2
                && let Some(class_shares) = state.class_shares_mut(number)
                && class_shares.is_beside_backlog(first.class, now)
            {
                class_shares.record_demand(first.class, 0, true, now);
            }
        }
    }

    /// Rebalances the classes in a standalone limiter, which gets no ticks. Call it before windows open or close.
    pub(crate) fn rebalance_standalone(&mut self, fleet: &Fleet, key: KeyNo, now: Timestamp) {
        let state = &mut self.limits.keys[key];
        if fleet.attached || !state.ring.has_classes() {
            return;
        }
        // If a window has ended since the last call, its demand determines the class shares of the next one.
        let numbers: Vec<u64> = state.open.values().map(|account| account.window.number()).collect();
        for number in numbers {
            state.record_demand(number);
        }
        self.rebalance_classes(fleet, key, now);
    }

    /// Records that a class's request was queued or rejected on this replica.
    pub(crate) fn record_unmet_request(
        &mut self,
        fleet: &Fleet,
        limit: LimitNo,
        request: &AdmissionRequest,
        is_rejected: bool,
        now: Timestamp,
    ) {
        if self.limits[limit].classes.len() == 0 {
            return;
        }

        // A class for which peers have plenty of quota is not short of it, and must not hold up the other classes.
        let lacks_quota = |key: KeyNo| {
            let unit = self.limits.keys[key].key.quota.unit();
            let wanted = self.queues.amount(limit, request.class, unit).saturating_add(request.claim.amount(unit));
            // Plenty means at least `SCARCE_REQUESTS` times what the class's queue and this request need.
            self.obtainable(fleet, key, request.class, now) / SCARCE_REQUESTS < wanted
        };
        let is_short = is_rejected || self.limits.in_force(limit, now).any(lacks_quota);

        for key in self.limits[limit].keys.clone() {
            self.limits.keys[key].record_unmet_request(request.class, &request.claim, is_rejected, is_short, now);
        }
    }

    /// Returns a class's sort key in the order in which queued classes are served, lowest first. It is the class's
    /// usage relative to its weight, in whichever of the limit's quotas that is highest.
    pub(crate) fn turn_of(&self, limit: LimitNo, class: ClassNo, now: Timestamp) -> SortKey {
        self.limits.in_force(limit, now).map(|key| self.limits.keys[key].turn(class, now)).max().unwrap_or_default()
    }

    /// Records a peer's report of each class's usage and demand in a window, so that classes are treated fairly across
    /// the fleet.
    pub(crate) fn receive_class_report(&mut self, fleet: &mut Fleet, from: ReplicaId, shares: &Shares, now: Timestamp) {
        let Some((key, window)) = self.limits.find(&shares.key, shares.window) else { return };
        let Some(actor) = self.actor(fleet, from) else { return };
        self.init_class_shares(fleet, key, window.number());

        let classes = &self.limits[self.limits.keys[key].limit].classes;
        let known = shares.classes.iter().filter_map(|share| Some((classes.number_of(share.class)?, *share)));
        let known: Vec<(ClassNo, ClassShare)> = known.collect();
        let state = &mut self.limits.keys[key];
        let Some(own_amount) = state.open.get(&window.number()).map(|it| it.key.quota.amount()) else { return };
        let Some(class_shares) = state.class_shares_mut(window.number()) else { return };

        let mut report = PeerReport { version: shares.version, at: now, ..PeerReport::default() };
        report.set_amounts(own_amount, shares.key.quota.amount());
        for (class, share) in known {
            // Clamp the peer's values to the largest possible quota, so that sums over all peers cannot overflow.
            let used = share.used.min(Quota::MAX_AMOUNT);
            let asked = share.asked.min(Quota::MAX_AMOUNT);
            let can = share.can.min(Quota::MAX_AMOUNT);
            let ClassShare { is_short, has_queue, .. } = share;
            report.uses.insert(class, ClassUsage { used, asked, can, is_short, has_queue });
            // Only a report that is addressed to this replica has the totals of transfers.
            if shares.share.is_some() {
                let max = Quota::MAX_AMOUNT as i64;
                report.handed.taken.insert(class, share.taken.clamp(-max, max));
            }
        }
        report.handed.share = shares.share.unwrap_or(0).min(Quota::MAX_AMOUNT);

        class_shares.receive(actor, report);
    }

    /// Sends this replica's usage and demand per class in a window to peer `to`. Without `to`, broadcasts them if they
    /// have recently changed. Returns whether anything was sent.
    pub(crate) fn send_class_report(
        &mut self,
        fleet: &mut Fleet,
        key: KeyNo,
        window: Window,
        to: Option<(ReplicaIndex, ReplicaId)>,
    ) -> bool {
        let now = fleet.time.now;
        let state = &self.limits.keys[key];
        let Some(account) = state.open.get(&window.number()) else { return false };
        let Some(class_shares) = state.class_shares(window.number()) else { return false };

        let used = state.used_by_class(window.number());
        let carried = self.lendable_carry(key, window, now);
        let uses = state.ring.classes().map(|class| {
            let mut can = state.available_to(class, window.number(), now);
            if carried > 0 {
                can += carried.min(state.available_to(class, state.window_at(now).number(), now));
            }
            class_shares.own_use(class, can, &used, now)
        });
        let uses: Vec<ClassUsage> = uses.collect();
        let handed = to.map(|(actor, _)| class_shares.handed_to(actor));

        let classes = &self.limits[state.limit].classes;
        // Each class has two entries, and the one at the odd index is for its heavy hitters (its busiest callers). That
        // entry is normally sent only if it has demand. But it also stores the unused part of the class's guaranteed
        // minimum from earlier periods, so also send it if it records an amount handed to this peer.
        let is_handed = |index: usize| {
            let taken = handed.as_ref().and_then(|handed| handed.taken.get(&ClassNo(index as u8)));
            class_shares.has_guarantees() && taken.is_some_and(|taken| *taken != 0)
        };
        let reported =
            uses.iter().enumerate().filter(|(index, own)| index % 2 == 0 || own.asked > 0 || is_handed(*index));
        let shares = reported.filter_map(|(index, own)| {
            let class = ClassNo(index as u8);
            let taken = handed.as_ref().and_then(|handed| handed.taken.get(&class)).copied().unwrap_or(0);
            let ClassUsage { used, asked, can, is_short, has_queue } = *own;
            Some(ClassShare { class: classes.id_of(class)?, used, asked, can, is_short, has_queue, taken })
        });

        let shares = Shares {
            key: account.key,
            window: window.id(),
            version: self.cursors.next_seq(),
            classes: shares.collect(),
            share: handed.map(|handed| handed.share),
        };

        let class_shares = self.limits.keys[key].class_shares_mut(window.number());
        let is_due = to.is_some() || class_shares.is_some_and(|class_shares| class_shares.is_due(uses));
        if is_due {
            fleet.send(to.map_or(Target::Everyone, |(_, id)| Target::Replica(id)), Message::Shares(shares));
        }
        is_due
    }

    /// Maps a class id from a peer to the local class number. Falls back to the default class.
    pub(crate) fn class_of(&self, key: KeyNo, class: Option<ClassId>) -> ClassNo {
        let classes = &self.limits[self.limits.keys[key].limit].classes;
        class.and_then(|class| classes.number_of(class)).unwrap_or(ClassNo::DEFAULT)
    }

    pub(crate) fn classes(&self, fleet: &Fleet, limit: &str, now: Timestamp) -> Vec<ClassStatus> {
        let now = fleet.time.now.max(now);
        let Some(number) = self.limits.number_of(LimitId::of(limit)) else { return Vec::new() };

        let classes = &self.limits[number].classes;
        let status = classes.configured().map(|(class, name, weight)| ClassStatus {
            name: name.to_string(),
            weight,
            waiting: [class, class.heavy()].map(|class| self.queues.count_of(number, class)).iter().sum(),
            refused: classes.rejected(class),
            quotas: self
                .limits
                .in_force(number, now)
                .map(|key| (self.limits.keys[key].key.quota.unit(), self.part_of(key, class, now)))
                .collect(),
        });
        status.collect()
    }

    fn part_of(&self, key: KeyNo, class: ClassNo, now: Timestamp) -> ClassPart {
        let state = &self.limits.keys[key];
        let number = state.window_at(now).number();
        let class_shares = state.class_shares(number);
        class_shares.map_or_else(ClassPart::default, |class_shares| {
            let (stake, lent_percent) = class_shares.stake(class);
            let here = state.used_by_class(number);
            let used = [class, class.heavy()].map(|class| class_shares.used(class, &here)).iter().sum();
            ClassPart { stake, lent_percent, used }
        })
    }

    /// Computes how a window is split between the limit's classes, if it has any and that is not done yet. If the
    /// window's quota is released in steps, the split covers the latest step.
    pub(crate) fn init_class_shares(&mut self, fleet: &Fleet, key: KeyNo, number: u64) {
        let state = &self.limits.keys[key];
        let classes = &self.limits[state.limit].classes;
        let Some(account) = state.open.get(&number) else { return };
        if classes.len() == 0 {
            return;
        }

        let slices = account.key.quota.slices();
        let latest = account.released_steps().saturating_sub(1);
        let release_step = slices.step_period(account.window, latest);
        let Some(shared) = state.class_windows.as_ref() else { return };
        // Each release step is split once.
        if shared.shares(number).is_some_and(|class_shares| class_shares.release_step() == release_step) {
            return;
        }

        // Finish counting each class's busiest callers (heavy hitters) for the previous window. All quotas of a
        // limit share that count, so do this only for the first quota.
        if self.limits[state.limit].keys.first() == Some(&key)
            && let Some(before) = number.checked_sub(1)
            && let Some(previous) = shared.shares(before)
        {
            let used = state.used_by_class(before);
            for (class, ..) in classes.configured() {
                let served = previous.used(class, &used) + previous.used(class.heavy(), &used);
                let asked = previous.asked(class, &used).saturating_add(previous.asked(class.heavy(), &used));
                if let Some(heavy_hitters) = classes.heavy_hitters(class) {
                    heavy_hitters.end_window(served, asked);
                }
            }
        }

        let terms = shared.demand.terms(classes.weights());
        let amount = slices.step_amount(latest);
        let now = fleet.time.now;
        let amount = self.scale_to_provider(key, account.key.quota, amount, release_step.start(), now);

        // `common` is set only in `sum` mode, where the classes divide what the whole fleet may use.
        let common = self.ceiling(fleet, key, account.window, fleet.time.now);
        let share = match (account.released_steps(), common) {
            (_, Some(ceiling)) => ceiling,
            // This replica joined during the window, so it has only the quota that peers transfer to it.
            (0, None) => 0,
            // For a window resumed after a restart, the original share is unknown, so use the quota that was restored.
            _ => shared.share(number).unwrap_or(account.rights().max(0) as u64),
        };

        let used = state.used_by_class(number);
        let class_shares = ClassShares::begin(release_step, amount, share, &terms, &used);
        let mut class_shares = if common.is_some() { class_shares.in_common() } else { class_shares };
        class_shares.set_guarantees(&classes.guarantees());

        let state = &mut self.limits.keys[key];
        if let Some(shared) = &mut state.class_windows {
            shared.set_shares(number, class_shares, &used);
        }

        state.continue_backlogs(number, now);
        if let Some(class_shares) = state.class_shares_mut(number)
            && class_shares.has_backlog(now)
        {
            // A queue would take everything before the first tick.
            class_shares.age(&used, now);
        }
        // In a bucket, each class also keeps the part of its guarantee that it left unused in earlier slices.
        state.refill_floors(state.window_at(now).number());
    }

    /// Moves quota into a class's wallet until it holds `wanted`, taking only what other classes have beyond the amount
    /// set aside for them.
    fn gather(&self, key: KeyNo, number: u64, class: ClassNo, wanted: u64) {
        self.gather_from(key, number, class, wanted, class);
    }

    /// Prepares a transfer to a peer on behalf of `class`, by moving quota into the default class's balance (wallet),
    /// from which all transfers are paid. The amounts set aside for other classes stay where they are.
    pub(crate) fn release(&self, key: KeyNo, number: u64, class: ClassNo, amount: u64) {
        if self.limits.keys[key].ring.has_classes() {
            self.gather_from(key, number, ClassNo::DEFAULT, amount, class);
        }
    }

    /// Fills the wallet of `to` up to `wanted`. Every class but `on_behalf_of` keeps what is set aside for it.
    fn gather_from(&self, key: KeyNo, number: u64, to: ClassNo, wanted: u64, on_behalf_of: ClassNo) {
        let state = &self.limits.keys[key];
        let class_shares = state.class_shares(number);
        let used = state.used_by_class(number);
        state.ring.gather(number, to, wanted, |other| match class_shares {
            Some(class_shares) if other != on_behalf_of => class_shares.reserved(other, &used),
            _ => 0,
        });
    }
}
