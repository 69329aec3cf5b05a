//! Stakes: what a replica keeps of its rights in a window for each class of callers (docs/algorithm.md section 15).
//!
//! Only who may spend rights is decided here, and never how many there are. So a mistake is unfair, and never over the
//! limit. What a class has used here is told at every call, because hits change it without a lock.

mod floors;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ledger::peers::index::Actor;
use crate::quota::{ClassNo, Timestamp, Window};

/// One, as fractions are counted here.
const WHOLE: u64 = 1_000_000;

/// How many ticks in a row peers are told what has changed.
const SENDS: u8 = 2;

/// For how long a class counts as short after one of its requests had to wait or was refused.
const SHORT_FOR: Duration = Duration::from_millis(500);

/// What is kept for the classes of one window, or of its running instalment.
#[derive(Debug)]
pub(crate) struct Stakes {
    instalment: Window,
    /// What all replicas together were dealt for it.
    amount: u64,
    /// What this one was dealt, with what leaving replicas handed over to it, and without what it handed over.
    share: i64,
    /// Whether what is left is the same for all replicas, as in `sum`. Then what others use is taken here, too.
    is_common: bool,
    classes: Vec<Stake>,
    said: BTreeMap<Actor, Said>,
    /// What went over to each peer, in all, in this window.
    handed: BTreeMap<Actor, Handed>,
    /// What all peers were told last, and how many more times they are told it, in case it was lost.
    told: Vec<Use>,
    repeat: u8,
    /// How many more times each peer is sent what went over to it. Empty without guarantees.
    unconfirmed: BTreeMap<Actor, u8>,
    /// Whether the floors include what the earlier slices of a bucket left.
    is_refilled: bool,
}

/// By what classes are ordered: the smallest comes first.
pub(crate) type Turn = (bool, u64, bool);

/// What is known of a class before a window begins.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Term {
    pub(crate) weight: u32,
    /// The most that it asked for in a window of the last minutes. Of a class that asked for nothing then, nothing is known.
    pub(crate) asked: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Stake {
    term: Term,
    /// Whether its weight counts. That stays so if all it used is refunded, because the parts of the others must not grow again.
    has_turned_up: bool,
    /// Its part of the limit, and what of that is lent to the others. Both in millionths.
    part: u64,
    lent: u64,
    /// The guaranteed fraction of the limit, in millionths.
    guaranteed: u64,
    /// What earlier instalments or slices add to the floor.
    carried: i64,
    /// What was used here when the instalment began.
    before: i64,
    /// What is not counted as taken any more, because the class asked for nothing for long.
    forgiven: i64,
    /// Used by peers, and used or refused there.
    used_by_peers: u64,
    asked_of_peers: u64,
    /// When a peer said last that it was short there.
    short_at_peers: Option<Timestamp>,
    /// What counts as taken here instead of at peers.
    moved: i64,
    /// Units of its requests that were refused here.
    refused: u64,
    /// What was used here when the stakes aged last, and when the class last asked for something here.
    seen: i64,
    asked_at: Timestamp,
    short_at: Option<Timestamp>,
}

/// What a peer said last of its classes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Said {
    pub(crate) version: u64,
    pub(crate) at: Timestamp,
    pub(crate) uses: BTreeMap<ClassNo, Use>,
    /// What went over from it to this replica, in all, in this window.
    pub(crate) handed: Handed,
}

/// What a replica says of a class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Use {
    /// Used there in the running instalment.
    pub(crate) used: u64,
    /// Used and refused there.
    pub(crate) asked: u64,
    /// What it may take there now.
    pub(crate) can: u64,
    pub(crate) is_short: bool,
}

/// What goes over from one replica to another: a part of a share, and what is taken of it. Rights that were asked for by a
/// class come without a share, so they count as not taken there, and as taken by the class here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Handed {
    pub(crate) share: u64,
    pub(crate) taken: BTreeMap<ClassNo, i64>,
}

impl Stakes {
    /// Begins an instalment of which this replica was dealt `share`. `used`: what each class has used here by now.
    pub(crate) fn begin(instalment: Window, amount: u64, share: u64, terms: &[Term], used: &[i64]) -> Self {
        let classes = terms.iter().zip(used);
        let classes = classes.map(|(term, before)| Stake { term: *term, before: *before, ..Stake::default() });
        Self {
            instalment,
            amount: amount.max(1),
            share: share as i64,
            is_common: false,
            classes: classes.collect(),
            said: BTreeMap::new(),
            handed: BTreeMap::new(),
            told: Vec::new(),
            repeat: 0,
            unconfirmed: BTreeMap::new(),
            is_refilled: false,
        }
    }

    /// Makes these the stakes of an amount of which each replica may spend all that no other has used.
    pub(crate) fn in_common(self) -> Self {
        Self { is_common: true, ..self }
    }

    /// Says whether peers are to be told this, because it has changed or may have been lost, and takes it as told.
    pub(crate) fn is_due(&mut self, uses: Vec<Use>) -> bool {
        let is_new = self.told != uses;
        self.repeat = if is_new { SENDS } else { self.repeat.saturating_sub(1) };
        self.told = uses;
        self.repeat > 0
    }

    /// Returns the instalment that these stakes are parts of.
    pub(crate) const fn instalment(&self) -> Window {
        self.instalment
    }

    /// Notes that a class asked for something here, and what of it was refused. `is_short`: whether others must leave it what
    /// is free.
    pub(crate) fn note_asked(&mut self, class: ClassNo, refused: u64, is_short: bool, now: Timestamp) {
        if let Some(stake) = self.classes.get_mut(usize::from(class.0)) {
            stake.refused = stake.refused.saturating_add(refused);
            stake.asked_at = now;
            stake.short_at = if is_short { Some(now) } else { stake.short_at };
        }
    }

    /// Takes what a peer says. What it said before is forgotten, unless that was said later.
    pub(crate) fn hear(&mut self, peer: Actor, said: Said) {
        let known = self.said.entry(peer).or_default();
        if said.version <= known.version {
            return;
        }
        let handed = if said.handed == Handed::default() { known.handed.clone() } else { said.handed };
        let before = std::mem::replace(known, Said { handed: handed.clone(), ..said });
        // Sums, because requests that miss ask for them: a fleet may have hundreds of peers.
        self.share += handed.share as i64 - before.handed.share as i64;
        for (place, stake) in self.classes.iter_mut().enumerate() {
            let class = number(place);
            let of = |handed: &Handed| handed.taken.get(&class).copied().unwrap_or(0);
            let [now, then] = [&known.uses, &before.uses].map(|uses| uses.get(&class).copied().unwrap_or_default());
            stake.moved += of(&handed) - of(&before.handed);
            stake.used_by_peers = stake.used_by_peers.saturating_sub(then.used).saturating_add(now.used);
            stake.asked_of_peers = stake.asked_of_peers.saturating_sub(then.asked).saturating_add(now.asked);
            stake.short_at_peers = if now.is_short { Some(known.at) } else { stake.short_at_peers };
        }
    }

    /// Returns what a class may take at a peer, as that one said last; `None` if it said nothing of it.
    pub(crate) fn can_take_at(&self, peer: Actor, class: ClassNo) -> Option<u64> {
        let uses = &self.said.get(&peer)?.uses;
        uses.get(&class).or_else(|| uses.get(&ClassNo::at(class.place()))).map(|said| said.can)
    }

    /// Lends what the classes did not use in their time, and lowers the parts of all if an unknown class has turned up.
    pub(crate) fn age(&mut self, used: &[i64], now: Timestamp) {
        let mut weights = 0;
        for place in (0..self.classes.len()).step_by(2) {
            let asks = |place: usize| self.classes[place].term.asked > 0 || self.asked(number(place), used) > 0;
            if self.classes[place].has_turned_up || asks(place) || asks(place + 1) {
                self.classes[place].has_turned_up = true;
                weights += u64::from(self.classes[place].term.weight);
            }
        }
        let split = self.split_by_weight(weights);
        let length_ms = self.instalment.length().as_millis().max(1);
        let passed = (now.since(self.instalment.start()).as_millis() * u128::from(WHOLE) / length_ms) as u64;
        for place in 0..self.classes.len() {
            // The part of heavy callers is that of their whole class, and the others are before them in it.
            let all = if number(place).is_heavy() { place - 1..=place } else { place..=place };
            let used_by_all: u128 = all.clone().map(|place| u128::from(self.used(number(place), used))).sum();
            let asked = all.map(|place| self.classes[place].term.asked).sum();
            let part = self.part_for(asked, place, split);
            let taken = self.taken(number(place), used);
            let stake = &mut self.classes[place];
            stake.part = part;
            let whole = u128::from(stake.part) * u128::from(self.amount) / u128::from(WHOLE);
            let in_time = (used_by_all * u128::from(WHOLE)).checked_div(whole).unwrap_or(0);
            stake.lent = stake.lent.max(u128::from(passed).saturating_sub(in_time).min(u128::from(WHOLE)) as u64);
            let used_here = used.get(place).copied().unwrap_or(0);
            stake.asked_at = if used_here > stake.seen { now } else { stake.asked_at };
            stake.seen = used_here;
            if taken < 0 && stake.guaranteed == 0 && now.since(stake.asked_at).as_millis() >= length_ms / 6 {
                stake.forgiven += taken;
            }
        }
    }

    /// Returns the part of the limit for callers of a class who are known to ask for so much: a quarter more than that, and at most
    /// the class' part by weight. The part of a whole class is at least its guarantee.
    fn part_for(&self, asked: u64, place: usize, (rest, weights): (u64, u64)) -> u64 {
        let Stake { term, guaranteed, .. } = self.classes[place];
        let by_weight = (u64::from(term.weight) * rest).checked_div(weights).unwrap_or(0).max(guaranteed);
        let asked = u128::from(asked) * 5 / 4 * u128::from(WHOLE) / u128::from(self.amount);
        let least = if number(place).is_heavy() { guaranteed } else { 0 };
        by_weight.min(asked.min(u128::from(WHOLE)) as u64).max(least)
    }

    /// Returns what is kept here for a class.
    pub(crate) fn kept(&self, class: ClassNo, used: &[i64]) -> u64 {
        let Some(stake) = self.classes.get(usize::from(class.0)) else { return 0 };
        let whole = i128::from(WHOLE);
        let left = i128::from(self.share) * i128::from(stake.part) / whole * i128::from(WHOLE - stake.lent) / whole;
        let is_floored = class.is_heavy() && stake.guaranteed > 0;
        let left = if is_floored { left.max(stake.guaranteed_of(self.share).into()) } else { left };
        let light = ClassNo::at(class.place());
        let before = if class.is_heavy() { self.taken(light, used) + self.kept(light, used) as i64 } else { 0 };
        (left - i128::from(self.taken(class, used)) - i128::from(before)).clamp(0, i128::from(u64::MAX)) as u64
    }

    /// Returns what a class may spend of what is left here, its own part included.
    pub(crate) fn open_to(&self, class: ClassNo, left: u64, used: &[i64], now: Timestamp) -> u64 {
        if self.comes_after_another(class, used, now) {
            return self.kept(class, used).min(left);
        }
        // Nobody need leave anything to the heavy callers of its own class.
        let others = (0..self.classes.len()).map(number).filter(|other| *other != class && *other != class.heavy());
        left.saturating_sub(others.map(|other| self.kept(other, used)).fold(0, u64::saturating_add))
    }

    /// Returns the class that is short and has used the least for its weight.
    pub(crate) fn neediest(&self, used: &[i64], now: Timestamp) -> Option<ClassNo> {
        let short = (0..self.classes.len()).map(number).filter(|class| self.is_short(*class, now));
        short.min_by_key(|class| self.turn(*class, used))
    }

    /// Returns what a class can expect of an amount that becomes free: its part beside those that are short.
    pub(crate) fn part_of_free(&self, class: ClassNo, amount: u64, now: Timestamp) -> u64 {
        let rivals = (0..self.classes.len()).map(number).filter(|other| *other == class || self.is_short(*other, now));
        let weight =
            |class: ClassNo| self.classes.get(usize::from(class.0)).map_or(0, |stake| u64::from(stake.term.weight));
        let by_weight = match rivals.map(weight).sum() {
            0 => amount,
            all => (u128::from(amount) * u128::from(weight(class)) / u128::from(all)) as u64,
        };
        let stake = self.classes.get(usize::from(class.0));
        by_weight.max(stake.map_or(0, |stake| stake.guaranteed_of(amount as i64) as u64))
    }

    /// Returns by what classes are ordered: what all replicas used, by weight. Those of weight 0 come last, and heavy callers
    /// after the others of their class.
    pub(crate) fn turn(&self, class: ClassNo, used: &[i64]) -> Turn {
        let weight = self.classes.get(usize::from(class.0)).map_or(0, |stake| u64::from(stake.term.weight));
        let all = [ClassNo::at(class.place()), class.heavy()].map(|class| u128::from(self.used(class, used)));
        let used = all.into_iter().sum::<u128>() * u128::from(WHOLE) / u128::from(self.amount);
        (weight == 0, (used as u64).checked_div(weight).unwrap_or(0), class.is_heavy())
    }

    /// Returns what this replica says of a class. `can`: what it may take here.
    pub(crate) fn own_use(&self, class: ClassNo, can: u64, used: &[i64], now: Timestamp) -> Use {
        let stake = self.classes.get(usize::from(class.0)).copied().unwrap_or_default();
        let used = used_here(&stake, class, used);
        Use { used, asked: used.saturating_add(stake.refused), can, is_short: is_recent(stake.short_at, now) }
    }

    /// Returns what all replicas were asked for a class, as far as it is known here.
    pub(crate) fn asked(&self, class: ClassNo, used: &[i64]) -> u64 {
        let here = self.own_use(class, 0, used, Timestamp::ZERO).asked;
        here.saturating_add(self.classes.get(usize::from(class.0)).map_or(0, |stake| stake.asked_of_peers))
    }

    /// Returns what all replicas have used for a class, as far as it is known here.
    pub(crate) fn used(&self, class: ClassNo, used: &[i64]) -> u64 {
        let Some(stake) = self.classes.get(usize::from(class.0)) else { return 0 };
        used_here(stake, class, used).saturating_add(stake.used_by_peers)
    }

    /// Returns what a class finds of the window, and what of that is lent to the others, in percent.
    pub(crate) fn stake(&self, class: ClassNo) -> (u64, u64) {
        let stake = self.classes.get(usize::from(class.heavy().0)).copied().unwrap_or_default();
        let lendable = WHOLE.saturating_sub((stake.guaranteed * WHOLE).checked_div(stake.part).unwrap_or(0));
        let lent = stake.lent.min(lendable);
        ((u128::from(self.amount) * u128::from(stake.part) / u128::from(WHOLE)) as u64, lent * 100 / WHOLE)
    }

    /// Notes that a peer was given rights that a class there asked for.
    pub(crate) fn give(&mut self, peer: Actor, class: ClassNo, amount: u64) {
        *self.handed.entry(peer).or_default().taken.entry(class).or_default() -= amount as i64;
        if let Some(stake) = self.classes.get_mut(usize::from(class.0)) {
            stake.moved += amount as i64;
        }
        if amount > 0 {
            self.note_transfer(peer);
        }
    }

    /// Notes that a peer was handed `part` of the `whole` that is left here, as this replica leaves: with it go as much of the
    /// share, and of what is taken of it.
    pub(crate) fn hand_over(&mut self, peer: Actor, part: u64, whole: u64, used: &[i64]) {
        let of = |amount: i64| (i128::from(amount) * i128::from(part) / i128::from(whole.max(1))) as i64;
        let share = of(self.share.max(0)) as u64;
        let taken: Vec<i64> = (0..self.classes.len()).map(|place| of(self.taken(number(place), used))).collect();
        let handed = self.handed.entry(peer).or_default();
        handed.share += share;
        self.share -= share as i64;
        for (place, taken) in taken.into_iter().enumerate() {
            *handed.taken.entry(number(place)).or_default() += taken;
            self.classes[place].moved -= taken;
        }
        self.note_transfer(peer);
    }

    /// Returns what went over to a peer by now.
    pub(crate) fn handed_to(&self, peer: Actor) -> Handed {
        self.handed.get(&peer).cloned().unwrap_or_default()
    }

    /// Returns what a class has taken of its stake here: what it used here and was given from here elsewhere, less what came for it.
    fn taken(&self, class: ClassNo, used: &[i64]) -> i64 {
        let Some(stake) = self.classes.get(usize::from(class.0)) else { return 0 };
        if self.is_common {
            return (self.used(class, used).min(i64::MAX as u64) as i64).saturating_sub(stake.carried);
        }
        used.get(usize::from(class.0)).map_or(0, |used| used - stake.before) + stake.moved
            - stake.forgiven
            - stake.carried
    }

    fn is_short(&self, class: ClassNo, now: Timestamp) -> bool {
        let stake = self.classes.get(usize::from(class.0));
        stake.is_some_and(|stake| is_recent(stake.short_at, now) || is_recent(stake.short_at_peers, now))
    }

    /// Says whether another class is short that has used less for its weight.
    fn comes_after_another(&self, class: ClassNo, used: &[i64], now: Timestamp) -> bool {
        self.neediest(used, now).is_some_and(|first| first != class && self.turn(first, used) < self.turn(class, used))
    }
}

/// Returns the number of the class at this place.
const fn number(place: usize) -> ClassNo {
    ClassNo(place as u8)
}

fn used_here(stake: &Stake, class: ClassNo, used: &[i64]) -> u64 {
    used.get(usize::from(class.0)).map_or(0, |used| (used - stake.before).max(0) as u64)
}

fn is_recent(at: Option<Timestamp>, now: Timestamp) -> bool {
    at.is_some_and(|at| now.since(at) < SHORT_FOR)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::quota::WindowLength;

    const LIMIT: u64 = 1_000;

    fn window() -> Window {
        WindowLength::MINUTE.window_at(Timestamp::from_unix_ms(60_000))
    }

    fn at(second: u64) -> Timestamp {
        window().start().plus(Duration::from_secs(second))
    }

    fn stakes(terms: &[(u32, u64)]) -> Stakes {
        let both = |(weight, asked): &(u32, u64)| [*asked, 0].map(|asked| Term { weight: *weight, asked });
        let terms: Vec<Term> = terms.iter().flat_map(both).collect();
        let mut stakes = Stakes::begin(window(), LIMIT, LIMIT, &terms, &vec![0; terms.len()]);
        stakes.age(&vec![0; terms.len()], at(0));
        stakes
    }

    /// Returns what each class has used: nothing of it by heavy callers.
    fn light(used: &[i64]) -> Vec<i64> {
        used.iter().flat_map(|used| [*used, 0]).collect()
    }

    fn kept(stakes: &Stakes, used: &[i64]) -> Vec<u64> {
        (0..used.len()).map(|place| stakes.kept(ClassNo::at(place), &light(used))).collect()
    }

    #[test]
    fn parts_are_by_weight_and_by_what_was_asked_for() {
        assert_eq!(kept(&stakes(&[(7, 900), (3, 900)]), &[0, 0]), [700, 300]);
        assert_eq!(kept(&stakes(&[(7, 900), (3, 80)]), &[0, 0]), [700, 100], "a quarter more than it asked for");
        assert_eq!(kept(&stakes(&[(7, 900), (3, 0)]), &[0, 0]), [1_000, 0], "nobody knows the second one");
        assert_eq!(kept(&stakes(&[(7, 900), (0, 900)]), &[0, 0]), [1_000, 0]);
    }

    #[test]
    fn what_a_class_does_not_use_in_its_time_is_lent() {
        let mut stakes = stakes(&[(1, 900), (1, 900)]);
        // The first one keeps its pace, the second one uses nothing.
        for second in 1..=30 {
            stakes.age(&light(&[500 * second / 60, 0]), at(second as u64));
        }
        assert_eq!(kept(&stakes, &[250, 0]), [249, 250]);
        assert_eq!(stakes.open_to(ClassNo::at(0), 750, &light(&[250, 0]), at(30)), 500);
        // What is lent does not come back, also if the class hurries.
        stakes.age(&light(&[250, 250]), at(31));
        assert_eq!(kept(&stakes, &[250, 250])[1], 0);
    }

    #[test]
    fn an_unknown_class_lowers_the_parts_of_the_others_and_has_none() {
        let mut stakes = stakes(&[(1, 900), (1, 0)]);
        stakes.note_asked(ClassNo::at(1), 50, true, at(10));
        stakes.age(&light(&[167, 0]), at(10));
        assert_eq!(kept(&stakes, &[167, 0]), [500 - 167, 0]);
        // It is short and has used less, so what is free is for it.
        assert_eq!(stakes.neediest(&light(&[167, 0]), at(10)), Some(ClassNo::at(1)));
        assert_eq!(stakes.open_to(ClassNo::at(0), 833, &light(&[167, 0]), at(10)), 333);
        assert_eq!(stakes.open_to(ClassNo::at(1), 833, &light(&[167, 0]), at(10)), 500);
        assert_eq!(stakes.open_to(ClassNo::at(0), 833, &light(&[167, 0]), at(11)), 833, "it is not short any more");
    }

    #[test]
    fn parts_stay_lowered_when_an_unknown_class_is_refunded_all_that_it_used() {
        let mut stakes = stakes(&[(1, 900), (1, 0)]);
        stakes.age(&light(&[0, 1]), at(0));
        stakes.age(&light(&[0, 0]), at(0));
        assert_eq!(kept(&stakes, &[0, 0]), [500, 0]);
    }

    #[test]
    fn what_peers_give_a_class_is_on_top_of_what_is_kept_for_it_here() {
        let mut stakes = stakes(&[(1, 900), (1, 900)]);
        let handed = Handed { share: 0, taken: BTreeMap::from([(ClassNo::at(1), -100)]) };
        stakes.hear(Actor(1), Said { version: 1, at: at(0), handed, ..Said::default() });
        assert_eq!(kept(&stakes, &[0, 0]), [500, 600]);
        stakes.give(Actor(1), ClassNo::at(1), 30);
        assert_eq!(kept(&stakes, &[0, 0]), [500, 570]);
        // After ten seconds in which it asked for nothing the gift is for all.
        stakes.age(&light(&[0, 0]), at(10));
        assert!(kept(&stakes, &[0, 0])[1] < 500);
    }

    #[test]
    fn who_leaves_hands_its_stakes_over() {
        let (mut leaver, mut heir) = (stakes(&[(1, 900), (1, 900)]), stakes(&[(1, 900), (1, 900)]));
        leaver.hand_over(Actor(1), 800, 800, &light(&[200, 0]));
        heir.hear(Actor(2), Said { version: 1, at: at(0), handed: leaver.handed_to(Actor(1)), ..Said::default() });
        assert_eq!(kept(&leaver, &[200, 0]), [0, 0]);
        assert_eq!(kept(&heir, &[0, 0]), [800, 1_000]);
    }

    proptest! {
        /// Lemma K of docs/algorithm.md: whatever is used, given and given back, this replica has what it keeps.
        #[test]
        fn what_is_kept_is_there(
            terms in prop::collection::vec((0u32..9, 0u64..2_000), 1..5),
            steps in prop::collection::vec((0u8..5, 0usize..10, 0u64..400, 0u64..3_000), 0..60),
        ) {
            let mut stakes = stakes(&terms);
            let mut used = vec![0_i64; 2 * terms.len()];
            let (mut left, mut now, mut had, mut version) = (LIMIT, at(0), BTreeMap::<ClassNo, i64>::new(), 0);
            for (step, class, amount, ms) in steps {
                let place = class % used.len();
                let class = number(place);
                match step {
                    0 | 1 => {
                        let taken = amount.min(stakes.open_to(class, left, &used, now));
                        left -= taken;
                        match step {
                            0 => used[place] += taken as i64,
                            _ => stakes.give(Actor(1), class, taken),
                        }
                    }
                    2 => {
                        let back = (amount as i64).min(used[place]);
                        used[place] -= back;
                        left += back as u64;
                    }
                    3 => {
                        *had.entry(class).or_default() -= amount as i64;
                        left += amount;
                        version += 1;
                        let handed = Handed { share: 0, taken: had.clone() };
                        stakes.hear(Actor(2), Said { version, at: now, handed, ..Said::default() });
                    }
                    _ => {
                        now = now.plus(Duration::from_millis(ms)).min(window().end());
                        stakes.age(&used, now);
                    }
                }
                let kept: u64 = (0..used.len()).map(|place| stakes.kept(number(place), &used)).sum();
                prop_assert!(kept <= left, "{kept} of {left}: {stakes:?}");
            }
        }
    }
}
