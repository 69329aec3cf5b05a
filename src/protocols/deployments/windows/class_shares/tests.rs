//! Tests of the division of a window's quota between classes.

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

fn stakes(terms: &[(u32, u64)]) -> ClassShares {
    let both = |(weight, asked): &(u32, u64)| [*asked, 0].map(|asked| ClassDemand { weight: *weight, asked });
    let terms: Vec<ClassDemand> = terms.iter().flat_map(both).collect();
    let mut stakes = ClassShares::begin(window(), LIMIT, LIMIT, &terms, &vec![0; terms.len()]);
    stakes.age(&vec![0; terms.len()], at(0));
    stakes
}

/// Expands usage per class to the two entries that each class has: all of it by ordinary callers, and none by heavy
/// hitters.
fn light(used: &[i64]) -> Vec<i64> {
    used.iter().flat_map(|used| [*used, 0]).collect()
}

fn kept(stakes: &ClassShares, used: &[i64]) -> Vec<u64> {
    (0..used.len()).map(|index| stakes.reserved(ClassNo::from_index(index), &light(used))).collect()
}

#[test]
fn shares_follow_weight_and_demand() {
    assert_eq!(kept(&stakes(&[(7, 900), (3, 900)]), &[0, 0]), [700, 300]);
    assert_eq!(kept(&stakes(&[(7, 900), (3, 80)]), &[0, 0]), [700, 100], "125% of its demand");
    assert_eq!(kept(&stakes(&[(7, 900), (3, 0)]), &[0, 0]), [1_000, 0], "the second class has no known demand");
    assert_eq!(kept(&stakes(&[(7, 900), (0, 900)]), &[0, 0]), [1_000, 0]);
}

#[test]
fn unused_share_is_lent_as_time_passes() {
    let mut stakes = stakes(&[(1, 900), (1, 900)]);
    // The first class uses its share at an even pace, and the second uses nothing.
    for second in 1..=30 {
        stakes.age(&light(&[500 * second / 60, 0]), at(second as u64));
    }
    assert_eq!(kept(&stakes, &[250, 0]), [249, 250]);
    assert_eq!(stakes.open_to(ClassNo::from_index(0), 750, &light(&[250, 0]), at(30)), 500);
    // The second class was idle, so part of its share was lent to the first. It does not get that part back when it
    // starts to use quota.
    stakes.age(&light(&[250, 250]), at(31));
    assert_eq!(kept(&stakes, &[250, 250])[1], 0);
}

#[test]
fn only_an_idle_class_lends_its_whole_share_before_the_window_ends() {
    let mut stakes = stakes(&[(1, 900), (1, 900)]);
    stakes.age(&light(&[450, 0]), at(53));
    assert_eq!(kept(&stakes, &[450, 0]), [50, 58]);
    stakes.age(&light(&[450, 0]), at(54));
    assert_eq!(kept(&stakes, &[450, 0]), [50, 0]);
}

#[test]
fn unknown_class_shrinks_other_shares_but_gets_none() {
    let mut stakes = stakes(&[(1, 900), (1, 0)]);
    stakes.record_demand(ClassNo::from_index(1), 50, true, at(10));
    stakes.age(&light(&[167, 0]), at(10));
    assert_eq!(kept(&stakes, &[167, 0]), [500 - 167, 0]);
    // The second class is short of quota and has used less, so it gets the free quota.
    assert_eq!(stakes.neediest(&light(&[167, 0]), at(10)), Some(ClassNo::from_index(1)));
    assert_eq!(stakes.open_to(ClassNo::from_index(0), 833, &light(&[167, 0]), at(10)), 333);
    assert_eq!(stakes.open_to(ClassNo::from_index(1), 833, &light(&[167, 0]), at(10)), 500);
    assert_eq!(
        stakes.open_to(ClassNo::from_index(0), 833, &light(&[167, 0]), at(11)),
        833,
        "the second class is no longer short of quota"
    );
}

#[test]
fn shares_stay_lowered_after_unknown_class_is_refunded() {
    let mut stakes = stakes(&[(1, 900), (1, 0)]);
    stakes.age(&light(&[0, 1]), at(0));
    stakes.age(&light(&[0, 0]), at(0));
    assert_eq!(kept(&stakes, &[0, 0]), [500, 0]);
}

#[test]
fn transfer_for_a_class_adds_to_its_local_share() {
    let mut stakes = stakes(&[(1, 900), (1, 900)]);
    let handed = ClassTransfer { share: 0, taken: BTreeMap::from([(ClassNo::from_index(1), -100)]) };
    stakes.receive(ReplicaIndex(1), PeerReport { version: 1, at: at(0), handed, ..PeerReport::default() });
    assert_eq!(kept(&stakes, &[0, 0]), [500, 600]);
    stakes.give(ReplicaIndex(1), ClassNo::from_index(1), 30);
    assert_eq!(kept(&stakes, &[0, 0]), [500, 570]);
    // After the class has been idle for ten seconds, any class may spend the quota that was transferred for it.
    stakes.age(&light(&[0, 0]), at(10));
    assert!(kept(&stakes, &[0, 0])[1] < 500);
}

#[test]
fn leaving_replica_hands_off_its_class_shares() {
    let (mut leaver, mut heir) = (stakes(&[(1, 900), (1, 900)]), stakes(&[(1, 900), (1, 900)]));
    leaver.hand_over(ReplicaIndex(1), 800, 800, &light(&[200, 0]));
    heir.receive(
        ReplicaIndex(2),
        PeerReport { version: 1, at: at(0), handed: leaver.handed_to(ReplicaIndex(1)), ..PeerReport::default() },
    );
    assert_eq!(kept(&leaver, &[200, 0]), [0, 0]);
    assert_eq!(kept(&heir, &[0, 0]), [800, 1_000]);
}

#[test]
fn share_of_a_larger_amount_counts_in_proportion() {
    let mut heir = stakes(&[(1, 900), (1, 900)]);
    let before = heir.share;
    let handed = ClassTransfer { share: 5_000, ..ClassTransfer::default() };
    let mut report = PeerReport { version: 1, at: at(0), handed, ..PeerReport::default() };
    report.set_amounts(LIMIT, 10 * LIMIT);

    heir.receive(ReplicaIndex(2), report);
    assert_eq!(heir.share - before, 500);
}

/// Steps 0 to 4 use quota, give it away, refund it, receive it and advance the clock.
fn assert_reserved_shares_are_covered(terms: &[(u32, u64)], steps: Vec<(u8, usize, u64, u64)>) {
    let mut stakes = stakes(terms);
    let mut used = vec![0_i64; 2 * terms.len()];
    let (mut left, mut now, mut had, mut version) = (LIMIT, at(0), BTreeMap::<ClassNo, i64>::new(), 0);
    for (step, class, amount, ms) in steps {
        let index = class % used.len();
        let class = number(index);
        match step {
            0 | 1 => {
                let taken = amount.min(stakes.open_to(class, left, &used, now));
                left -= taken;
                match step {
                    0 => used[index] += taken as i64,
                    _ => stakes.give(ReplicaIndex(1), class, taken),
                }
            }
            2 => {
                let back = (amount as i64).min(used[index]);
                used[index] -= back;
                left += back as u64;
            }
            3 => {
                *had.entry(class).or_default() -= amount as i64;
                left += amount;
                version += 1;
                let handed = ClassTransfer { share: 0, taken: had.clone() };
                stakes.receive(ReplicaIndex(2), PeerReport { version, at: now, handed, ..PeerReport::default() });
            }
            _ => {
                now = now.plus(Duration::from_millis(ms)).min(window().end());
                stakes.age(&used, now);
            }
        }
        let kept: u64 = (0..used.len()).map(|index| stakes.reserved(number(index), &used)).sum();
        assert!(kept <= left, "{kept} of {left}: {stakes:?}");
    }
}

#[test]
fn reserved_shares_are_covered_after_a_class_is_refunded_all_its_usage() {
    let steps =
        vec![(0, 5, 0, 0), (0, 9, 1, 0), (1, 3, 132, 0), (4, 0, 0, 0), (2, 5, 1, 0), (0, 3, 312, 0), (4, 0, 0, 0)];
    assert_reserved_shares_are_covered(&[(1, 0), (1, 466)], steps);
}

proptest! {
    /// Invariant from docs/internals/algorithm.md section 15: after any usage, transfers and refunds, the remaining
    /// quota covers everything that is set aside for classes.
    #[test]
    fn reserved_shares_never_exceed_remaining_rights(
        terms in prop::collection::vec((0u32..9, 0u64..2_000), 1..5),
        steps in prop::collection::vec((0u8..5, 0usize..10, 0u64..400, 0u64..3_000), 0..60),
    ) {
        assert_reserved_shares_are_covered(&terms, steps);
    }
}

#[test]
fn class_without_earlier_demand_keeps_of_a_large_transfer_only_what_its_demand_suggests() {
    let class = ClassNo::from_index(1);
    let mut stakes = stakes(&[(1, 0), (1, 0)]);
    let handed = ClassTransfer { share: 0, taken: BTreeMap::from([(class, -500)]) };
    stakes.receive(ReplicaIndex(1), PeerReport { version: 1, at: at(10), handed, ..PeerReport::default() });

    stakes.record_demand(class, 80, false, at(10));
    stakes.age(&light(&[0, 0]), at(10));
    assert_eq!(kept(&stakes, &[0, 0]), [0, 500]);

    stakes.age(&light(&[0, 0]), at(11));
    assert_eq!(kept(&stakes, &[0, 0]), [0, 100]);
}

#[test]
fn replica_keeps_no_more_for_a_class_than_it_has_left_in_the_fleet() {
    // This replica has the whole limit as its share, as after a takeover.
    let mut stakes = stakes(&[(3, 900), (1, 900)]);
    let uses = BTreeMap::from([(ClassNo::from_index(0), ClassUsage { used: 600, ..ClassUsage::default() })]);
    stakes.receive(ReplicaIndex(1), PeerReport { version: 1, at: at(0), uses, ..PeerReport::default() });
    stakes.age(&light(&[0, 0]), at(0));

    assert_eq!(kept(&stakes, &[0, 0]), [150, 250]);
    assert_eq!(stakes.open_to(ClassNo::from_index(1), 400, &light(&[0, 0]), at(0)), 250);
}
