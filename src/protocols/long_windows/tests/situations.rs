//! Tests of single situations in a fleet.

use std::time::Duration;

use super::fleet::{DAY, Fleet, Life, START, account, id};
use crate::protocols::long_windows::{Outcome, Rejection, Request, View};

#[test]
fn any_pod_can_spend_the_whole_limit() {
    let mut fleet = Fleet::new(5);
    assert_eq!(fleet.spend(&[3], account(1), 103), 103);
    assert_eq!(fleet.acquire(0, account(1), 103, 1), Err(Rejection::Exhausted));
    assert_eq!(fleet.acquire(2, account(2), 103, 103), Ok(()));
    assert_eq!(fleet.spend(&[0, 1, 2, 3, 4], account(3), 2), 2);
    assert_eq!(fleet.spend(&[0, 1], account(1), 120), 17, "a raised limit keeps the usage");
    assert_eq!(fleet.spend(&[0, 1], account(2), 50), 0);
}

#[test]
fn request_that_cannot_wait_uses_the_share_at_once_and_borrows_for_its_retry() {
    let mut fleet = Fleet::new(3);
    let request = |cost| Request { key: account(cost), limit: 90, cost, may_wait: false };
    assert_eq!(fleet.pods[0].replica.reserve(request(30), fleet.now), Outcome::Admitted);
    assert_eq!(fleet.pods[0].replica.reserve(request(80), fleet.now), Outcome::Denied(Rejection::Unavailable));
    fleet.run(3);
    assert_eq!(fleet.pods[0].replica.reserve(request(80), fleet.now), Outcome::Admitted);
    assert_eq!(fleet.pods[0].replica.reserve(request(70), fleet.now), Outcome::Denied(Rejection::Unavailable));
    fleet.run(12);
    assert_eq!(fleet.used(1, account(70)), 0, "a loan that is not used is returned");
}

#[test]
fn pod_that_has_not_asked_its_peers_tells_their_reservations_from_settled_usage() {
    let (mut fleet, key) = (Fleet::new(3), account(1));
    assert_eq!(fleet.acquire(0, key, 90, 88), Ok(()));
    for (is_running, in_flight) in [(true, 88), (false, 0)] {
        fleet.pods[0].replica.track(key, 88, is_running);
        fleet.run(3);
        let figures = fleet.pods[1].replica.figures(&key, 90, fleet.now);
        assert_eq!((figures.used, figures.in_flight), (88, in_flight));
    }
}

#[test]
fn what_a_peer_reserves_or_borrows_just_after_a_rejection_is_not_taken_for_settled_usage() {
    for (pods, cost) in [(2, 5), (2, 55), (3, 5), (3, 55)] {
        let (mut fleet, key) = (Fleet::new(pods), account(1));
        assert_eq!(fleet.acquire(0, key, 90, 30), Ok(()));
        fleet.pods[0].replica.track(key, 30, true);
        assert_eq!(fleet.acquire(1, key, 90, 88), Err(Rejection::Exhausted));

        assert_eq!(fleet.acquire(0, key, 90, cost), Ok(()));
        fleet.pods[0].replica.track(key, cost, true);
        fleet.run(3);
        let figures = fleet.pods[1].replica.figures(&key, 90, fleet.now);
        assert_eq!((figures.used, figures.in_flight), (30 + cost, 30 + cost), "{pods} pods");
    }
}

#[test]
fn borrowed_reservation_is_in_flight_before_its_request_is_woken() {
    let (mut fleet, key) = (Fleet::new(2), account(1));
    let request = Request { key, limit: 90, cost: 60, may_wait: true };
    assert!(matches!(fleet.pods[0].replica.reserve(request, fleet.now), Outcome::Queued(_)));

    // The result stays uncollected, as it does until the request's task runs.
    for from in [0, 1, 0, 1] {
        while let Some((_, message)) = fleet.pods[from].replica.poll_transmit() {
            fleet.pods[1 - from].replica.handle_message(id(from), message, fleet.now);
        }
    }
    let figures = fleet.pods[0].replica.figures(&key, 90, fleet.now);
    assert_eq!((figures.used, figures.in_flight), (60, 60));
}

#[test]
fn parallel_requests_get_exactly_the_limit() {
    for (pods, limit) in [(2, 50), (3, 50), (5, 50), (10, 50), (5, 3), (5, 199)] {
        let mut fleet = Fleet::new(pods);
        (0..200).for_each(|turn| {
            fleet.send(turn % pods, Request { key: account(1), limit: limit * 7, cost: 7, may_wait: true })
        });
        fleet.quiesce();
        for _ in 0..10 {
            fleet.pass(10);
            fleet.quiesce();
        }
        assert_eq!(fleet.reserved[&account(1)], limit * 7, "{pods} pods");
        assert!(fleet.pods.iter().all(|pod| pod.waiting.is_empty()));
    }
}

#[test]
fn request_within_the_share_takes_one_round_trip_to_one_peer() {
    let mut fleet = Fleet::new(10);
    fleet.send(4, Request { key: account(1), limit: 1_000_000, cost: 100, may_wait: true });
    assert_eq!((fleet.network.len(), fleet.pods[4].admitted.len()), (1, 0));
    assert_eq!((fleet.quiesce(), fleet.pods[4].admitted.len()), (2, 1));
    fleet.run(2);
    let before = fleet.bytes;
    fleet.run(20);
    assert_eq!((fleet.used(9, account(1)), fleet.bytes), (100, before), "an idle fleet sends nothing");
}

#[test]
fn each_side_of_a_partition_gets_its_shares_however_much_is_refunded() {
    let mut fleet = Fleet::new(5);
    assert_eq!(fleet.acquire(0, account(1), 150, 50), Ok(()));
    fleet.run(2);
    fleet.isolate(&[0, 1]);
    fleet.run(1);
    for _ in 0..20 {
        assert_eq!(fleet.acquire(2, account(1), 150, 55), Ok(()));
        let request = fleet.pods[2].admitted.pop().unwrap();
        fleet.settle(2, request, 0);
    }
    assert_eq!(fleet.acquire(1, account(1), 150, 41), Err(Rejection::Unavailable));
    assert_eq!((fleet.spend(&[0], account(1), 150), fleet.spend(&[2, 3, 4], account(1), 150)), (40, 60));
    assert_eq!(fleet.spend(&[0, 1], account(2), 150), 60);
    fleet.cut.clear();
    fleet.run(12);
    assert_eq!((fleet.spend(&[4], account(1), 150), fleet.spend(&[4], account(2), 150)), (0, 90));
}

#[test]
fn crash_costs_a_share_until_the_pod_is_confirmed_dead() {
    let mut fleet = Fleet::new(3);
    // So small a part of the limit is sent to only one peer before the next tick.
    assert_eq!(fleet.acquire(0, account(1), 903, 3), Ok(()));
    fleet.pods[0].life = Life::Crashed;
    fleet.run(1);
    assert_eq!(fleet.spend(&[1, 2], account(2), 30), 20);
    fleet.pods[0].life = Life::Dead;
    fleet.run(12);
    assert_eq!((fleet.spend(&[1, 2], account(1), 903), fleet.spend(&[1, 2], account(2), 30)), (900, 10));
}

#[test]
fn reservation_survives_a_later_crash_of_the_pod_that_had_its_copy() {
    for second in [1, 2] {
        let mut fleet = Fleet::new(3);
        assert_eq!(fleet.acquire(0, account(1), 903, 3), Ok(()));
        for pod in [0, second] {
            fleet.pods[pod].life = Life::Crashed;
            fleet.run(2);
        }
        (fleet.pods[0].life, fleet.pods[second].life) = (Life::Dead, Life::Dead);
        fleet.run(2);
        assert_eq!(fleet.used(3 - second, account(1)), 3);
    }
}

#[test]
fn request_for_all_that_is_left_is_served_if_loans_arrive_one_after_another() {
    const LIMIT: u64 = 1 << 40;
    let mut fleet = Fleet::new(3);
    fleet.send(0, Request { key: account(1), limit: LIMIT, cost: LIMIT, may_wait: true });
    // The first loan is confirmed before the second pod gets the request for one.
    let late = fleet.network.remove(0);
    fleet.quiesce();
    fleet.deliver(late);
    for _ in 0..5 {
        fleet.quiesce();
        fleet.pass(10);
    }
    assert_eq!(fleet.reserved.get(&account(1)), Some(&LIMIT));
}

#[test]
fn leaving_pod_returns_the_loan_that_it_keeps_for_a_retry() {
    let mut fleet = Fleet::new(3);
    fleet.send(0, Request { key: account(1), limit: 90, cost: 50, may_wait: false });
    fleet.run(1);
    fleet.leave(0);
    fleet.run(3);
    assert_eq!((fleet.pods[0].life, fleet.used(1, account(1))), (Life::Dead, 0));
}

#[test]
fn rollouts_keep_the_usage_and_reuse_rows() {
    let mut fleet = Fleet::new(3);
    for _ in 0..10 {
        for pod in fleet.running() {
            let new = fleet.replace(pod);
            assert_eq!(fleet.acquire(new, account(1), 3_000, 10), Ok(()));
        }
    }
    let pods = fleet.running();
    assert!(fleet.log(pods[0]).iter().filter(|record| record.key == account(1)).count() <= 4);
    assert_eq!(fleet.acquire(pods[0], account(1), 3_000, 2_701), Err(Rejection::Exhausted));
    assert_eq!(fleet.acquire(pods[0], account(1), 3_000, 2_700), Ok(()));
}

#[test]
fn refunds_of_a_pod_that_was_declared_dead_do_not_cancel_its_successors_usage() {
    let mut fleet = Fleet::new(2);
    assert_eq!(fleet.acquire(0, account(1), 100, 2), Ok(()));
    fleet.isolate(&[0]);
    fleet.run(1);
    let request = Request { key: account(1), limit: 100, cost: 30, may_wait: true };
    assert_eq!(fleet.acquire(0, request.key, 100, 30), Ok(()));
    fleet.settle(0, request, 0);
    let log = fleet.log(0);
    fleet.pods[0].life = Life::Dead;
    fleet.run(2);
    let new = fleet.start(&[]);
    fleet.run(2);
    assert_eq!(fleet.acquire(new, account(1), 100, 40), Ok(()));
    fleet.start(&log);
    fleet.run(2);
    assert_eq!(fleet.spend(&[1], account(1), 100), 58);
}

#[test]
fn newcomer_has_no_share_while_a_member_is_unreachable_but_can_borrow() {
    let mut fleet = Fleet::new(3);
    fleet.isolate(&[0]);
    fleet.run(1);
    assert_eq!(fleet.spend(&[0], account(1), 120), 40);
    let new = fleet.start(&[]);
    fleet.run(5);
    assert!(!fleet.pods[new].replica.is_active());
    assert_eq!(fleet.spend(&[new], account(1), 120), 80);
    fleet.cut.clear();
    fleet.run(12);
    assert!(fleet.pods[new].replica.is_active());
    assert_eq!(fleet.spend(&[new], account(1), 120), 0);
}

#[test]
fn newcomer_fetches_each_row_about_once() {
    let mut fleet = Fleet::new(1);
    (0..5_000).for_each(|caller| assert_eq!(fleet.acquire(0, account(caller), 10, 1), Ok(())));
    let mut join = || {
        let (before, new) = (fleet.bytes, fleet.start(&[]));
        fleet.run(1);
        assert!(fleet.pods[new].replica.is_active());
        assert_eq!(fleet.log(new), fleet.log(0));
        fleet.bytes - before
    };
    let (first, _, _, fourth) = (join(), join(), join(), join());
    assert!(first < 5_000 * 30 && fourth < first * 3 / 2, "{first} and {fourth} bytes");
}

#[test]
fn one_log_restores_the_fleet_and_a_late_one_is_added() {
    let mut old = Fleet::new(3);
    (0..3).for_each(|pod| assert_eq!(old.acquire(pod, account(1), 100, 10), Ok(())));
    old.run(1);
    let mut fleet = Fleet::new(0);
    fleet.pass(5_000);
    for _ in 0..3 {
        let pod = fleet.start(&[]);
        fleet.pods[pod].life = Life::Dead;
    }
    let early = [fleet.start(&[]), fleet.start(&[])];
    fleet.run(2);
    assert_eq!(fleet.acquire(early[0], account(1), 100, 5), Ok(()));
    assert!(fleet.pods[early[0]].replica.counted_since() > Some(START));
    fleet.start(&old.log(2));
    fleet.run(2);
    assert_eq!(fleet.spend(&early, account(1), 100), 65);
    assert_eq!(fleet.pods[early[1]].replica.counted_since(), Some(START));
}

#[test]
fn refunds_without_a_permit_never_make_the_usage_negative() {
    let mut fleet = Fleet::new(3);
    let (key, limit, now) = (account(1), 100_000, fleet.now);
    fleet.pods[0].replica.charge(key, limit, 100, now);
    fleet.pods[1].replica.give_back(key, limit, 90, now);
    fleet.drain(1);
    fleet.quiesce();
    assert_eq!(fleet.used(1, key), 10, "the charge had not been sent yet");
    fleet.run(2);
    (0..3).for_each(|pod| fleet.pods[pod].replica.give_back(key, limit, 10, now));
    fleet.run(12);
    assert!(
        fleet.log(0).iter().filter(|it| it.key == key).map(|it| it.charged as i64 - it.refunded as i64).sum::<i64>()
            >= 0
    );
    for _ in 0..2 {
        fleet.pods[0].replica.charge(account(2), 30, u64::MAX, now);
    }
    for _ in 0..3 {
        fleet.pods[0].replica.give_back(account(2), 30, u64::MAX, now);
    }
    fleet.run(12);
    assert_eq!(fleet.spend(&[0, 1, 2], account(2), 30), 30);
}

#[test]
fn settling_after_a_reset_does_not_make_the_usage_negative() {
    let mut fleet = Fleet::new(2);
    let (key, limit) = (account(1), 30);
    assert_eq!(fleet.acquire(0, key, limit, 10), Ok(()));
    fleet.run(2);
    fleet.pods[1].replica.give_back(key, limit, 10, fleet.now);
    fleet.reserved.clear();
    fleet.run(30);
    fleet.pods[0].replica.settle(key, limit, 10, 1, fleet.now);
    fleet.run(2);
    assert_eq!(fleet.spend(&[0, 1], key, limit), limit);
}

#[test]
fn flood_of_charges_over_the_limit_does_not_keep_a_newcomer_waiting() {
    let mut fleet = Fleet::new(3);
    fleet.isolate(&[0]);
    fleet.run(1);
    assert_eq!(fleet.spend(&[0, 1, 2], account(1), 30), 30);
    fleet.cut.clear();
    let new = fleet.start(&[]);
    fleet.running().into_iter().for_each(|pod| fleet.look(pod));
    for _ in 0..40 {
        (0..3).for_each(|pod| fleet.pods[pod].replica.charge(account(1), 30, 5, fleet.now));
        std::mem::take(&mut fleet.network).into_iter().for_each(|message| fleet.deliver(message));
    }
    assert!(fleet.pods[new].replica.is_active());
}

#[test]
fn accounts_are_bounded_and_expire() {
    let mut fleet = Fleet::new(2);
    fleet.pods[0].replica.set_max_callers(7, 3);
    (0..3).for_each(|caller| assert_eq!(fleet.acquire(1, account(caller), 10, 1), Ok(())));
    assert_eq!(fleet.acquire(0, account(3), 10, 1), Err(Rejection::TooMany));
    assert_eq!(fleet.acquire(0, account(2), 10, 1), Ok(()));
    let log = fleet.log(0);
    fleet.pass(25 * 3_600_000);
    fleet.run(1);
    let late = fleet.start(&log);
    fleet.run(2);
    assert_eq!([0, 1, late].map(|pod| fleet.pods[pod].replica.accounts()), [0; 3]);
}

#[test]
fn lost_message_is_repeated_after_the_clock_has_stepped_back() {
    let mut fleet = Fleet::new(2);
    fleet.now = fleet.now.minus(Duration::from_secs(600));
    fleet.send(0, Request { key: account(1), limit: 10, cost: 1, may_wait: true });
    fleet.network.clear();
    fleet.pass(10);
    fleet.quiesce();
    assert_eq!(fleet.pods[0].admitted.len(), 1);
}

#[test]
fn pod_that_knows_its_clock_is_wrong_deletes_nothing() {
    let mut fleet = Fleet::new(1);
    assert_eq!(fleet.acquire(0, account(1), 10, 4), Ok(()));
    let (replica, later) = (&mut fleet.pods[0].replica, fleet.now.plus(DAY * 400));
    replica.set_view(View { is_complete: true, is_suspended: true, ..View::default() }, later);
    replica.handle_tick(later);
    fleet.run(1);
    assert_eq!(fleet.spend(&[0], account(1), 10), 6);
}

#[test]
fn request_waits_for_the_log_but_not_for_long() {
    let mut fleet = Fleet::new(1);
    fleet.pods[0].replica.enable_log();
    let request = Request { key: account(1), limit: 10, cost: 1, may_wait: true };
    fleet.send(0, request);
    let (records, batch) = fleet.pods[0].replica.take_records(0);
    fleet.send(0, request);
    assert_eq!((records.len(), records[0].charged, fleet.pods[0].admitted.len()), (1, 1, 0));
    fleet.pods[0].replica.handle_logged(batch);
    fleet.drain(0);
    assert_eq!(fleet.pods[0].admitted.len(), 1);
    fleet.pass(10);
    assert_eq!(fleet.pods[0].admitted.len(), 2);
}

#[test]
fn pod_that_deleted_a_window_while_its_clock_was_ahead_rejects_it() {
    let mut fleet = Fleet::new(1);
    assert_eq!(fleet.spend(&[0], account(1), 10), 10);
    let (log, now) = (fleet.log(0), fleet.now);
    fleet.now = now.plus(DAY * 40);
    fleet.start(&log);
    fleet.run(2);
    fleet.now = now;
    for pod in [0, 1] {
        assert_eq!(fleet.acquire(pod, account(1), 10, 1), Err(Rejection::Unavailable));
    }
}

#[test]
fn nobody_lends_from_a_window_that_has_not_begun() {
    let mut fleet = Fleet::new(2);
    let mut key = account(1);
    (key.period.start, key.period.end) = (START.plus(DAY), START.plus(DAY * 2));
    assert_eq!(fleet.acquire(0, key, 10, 6), Err(Rejection::Unavailable));
}

#[test]
fn unreachable_share_does_not_shrink_as_the_others_spend() {
    let mut fleet = Fleet::new(3);
    fleet.isolate(&[0]);
    fleet.run(1);
    for turn in 0..13 {
        assert_eq!(fleet.acquire(1 + turn % 2, account(1), 210, 10), Ok(()));
        fleet.run(1);
        for pod in [1, 2] {
            assert_eq!(fleet.pods[pod].replica.figures(&account(1), 210, fleet.now).unreachable, 70, "{turn}");
        }
    }
}
