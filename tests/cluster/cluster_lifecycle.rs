//! The life of a fleet: newcomers, crashes, rolling replacements, a wrong configuration and
//! a partition, with whole replicas over real loopback UDP.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use quotum::cluster::Seeds;
use quotum::{Claim, Quota};

use crate::loopback::{Fleet, LIMIT, bound};

#[tokio::test]
async fn a_newcomer_serves_with_its_peers_rights_and_has_its_share_of_the_next_window() {
    let (mut fleet, mut followers) = Fleet::named(2, 1).await;
    fleet.serve(0, 100).await;
    fleet.serve(1, 50).await;
    let newcomer = followers.pop().unwrap();
    fleet.list(&newcomer);
    fleet.start_ready(newcomer).await;
    fleet.serve(2, 100).await;
    assert!(!fleet.pods[2].has_share());
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);

    fleet.next_window().await;
    fleet.until_all_have_a_share().await;
    // Apart from the others it has a third of the limit, and they have the rest.
    fleet.cut(&[2]);
    assert_eq!(fleet.spend(&[2]).await, LIMIT / 3);
    assert_eq!(fleet.spend(&[0, 1]).await, LIMIT / 3 * 2);
}

#[tokio::test]
async fn a_dropped_cluster_says_no_goodbye() {
    let mut fleet = Fleet::listed(2).await;
    let id = fleet.pods[1].cluster.me();
    fleet.kill(1).await;
    fleet.until("its silence is noticed", || !fleet.pods[0].reaches(id)).await;
    let dead = fleet.pods[0].peers().into_iter().find(|peer| peer.id == id);
    assert_eq!(dead.expect("it still counts").gone, None);
}

#[tokio::test]
async fn what_requests_in_flight_refund_while_a_pod_drains_is_handed_over_too() {
    let mut fleet = Fleet::listed(2).await;
    let handle = fleet.pods[0].limiter.handle("model").unwrap();
    let permit = handle.try_acquire(Claim::tokens(200)).unwrap();
    fleet.pods[0].cluster.hand_over().await;
    let left = || fleet.pods[1].limiter.handle("model").unwrap().standings()[0].spendable;
    // The other one has touched nothing of this window yet.
    assert!(fleet.pods[1].limiter.handle("model").unwrap().try_acquire(Claim::tokens(1)).is_ok());
    fleet.until("all that is not in flight is handed over", || left() >= LIMIT - 201).await;
    permit.settle(50);
    fleet.until("the refund is handed over", || left() >= LIMIT - 51).await;
    drop(fleet.leave(0).await);
    assert_eq!(fleet.spend(&[0]).await, LIMIT - 50);
}

#[tokio::test]
async fn after_kill_9_a_new_process_in_the_slot_serves_at_once_and_the_fleet_loses_one_window() {
    let mut fleet = Fleet::listed(3).await;
    fleet.serve(2, 100).await;
    fleet.serve(0, 100).await;
    let slot = fleet.kill(2).await;
    // Two thirds of its share have died with it. The others do not notice.
    for _ in 0..5 {
        fleet.serve(0, 10).await;
        fleet.serve(1, 10).await;
    }
    fleet.start_ready(slot).await;
    fleet.serve(2, 50).await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT - 200, "the dead run used 100 of its share of 300");
    for _ in 0..2 {
        fleet.next_window().await;
        fleet.until_all_have_a_share().await;
        fleet.spend_all().await;
        assert_eq!(fleet.used(), LIMIT);
    }
}

#[tokio::test]
async fn every_pod_killed_and_replaced_in_one_window_neither_starves_nor_goes_over() {
    let mut fleet = Fleet::listed(3).await;
    for alive_of_the_first in [2, 1, 0] {
        let slot = fleet.kill(0).await;
        fleet.start_ready(slot).await;
        if alive_of_the_first > 0 {
            // They have rights, and the newcomer gets some of them.
            fleet.serve(0, 20).await;
            fleet.serve(2, 20).await;
        }
    }
    fleet.spend_all().await;
    fleet.next_window().await;
    fleet.until_all_have_a_share().await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);
}

#[tokio::test]
async fn a_crash_without_a_proof_costs_its_own_share_until_it_is_forgotten() {
    let mut fleet = Fleet::listed(3).await;
    let dead = fleet.pods[2].cluster.me();
    let port = fleet.kill(2).await;
    fleet.next_window().await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT / 3 * 2);
    fleet.pods[0].limiter.forget(&dead.to_string()).unwrap();
    fleet.until("the other has heard of it", || fleet.pods[1].peers().len() == 1).await;
    fleet.next_window().await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);
    drop(port);
}

#[tokio::test]
async fn a_rolling_replacement_in_the_same_slots_spends_every_window_to_the_full() {
    let mut fleet = Fleet::listed(3).await;
    // All three in one window, then one in each of three windows.
    for (windows, pods) in [(1, 3), (3, 1)] {
        for _ in 0..windows {
            for _ in 0..pods {
                for pod in 0..3 {
                    fleet.serve(pod, 20).await;
                }
                let slot = fleet.leave(0).await;
                fleet.serve(0, 20).await;
                fleet.serve(1, 20).await;
                fleet.start_ready(slot).await;
                fleet.serve(2, 20).await;
            }
            fleet.spend_all().await;
            assert_eq!(fleet.used(), LIMIT);
            fleet.next_window().await;
            fleet.until_all_have_a_share().await;
        }
    }
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);
}

#[tokio::test]
async fn a_rolling_replacement_at_new_addresses_spends_every_window_to_the_full() {
    let (mut fleet, followers) = Fleet::named(3, 3).await;
    for follower in followers {
        for pod in 0..3 {
            fleet.serve(pod, 20).await;
        }
        fleet.list(&follower);
        fleet.start_ready(follower).await;
        fleet.serve(3, 20).await;
        drop(fleet.leave(0).await);
        fleet.spend_all().await;
        assert_eq!(fleet.used(), LIMIT);
        fleet.next_window().await;
        fleet.until_all_have_a_share().await;
    }
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);
}

#[tokio::test]
async fn a_peer_with_another_limit_is_named_and_the_sum_stays_at_or_below_the_larger() {
    let sockets: Vec<_> = (0..3).map(|_| bound((Ipv4Addr::LOCALHOST, 0).into()).unwrap()).collect();
    let seeds = Seeds::Static(sockets.iter().map(|socket| socket.local_addr().unwrap()).collect());
    let mut fleet = Fleet::new(seeds);
    let (small, large) = (Quota::tokens(LIMIT / 3).per_minute(), Quota::tokens(LIMIT).per_minute());
    for (socket, quota) in sockets.into_iter().zip([small, large, large]) {
        fleet.start_with(socket, quota).await;
    }
    fleet.until_all_have_a_share().await;
    for pod in 0..3 {
        fleet.serve(pod, 10).await;
    }
    for (pod, others) in [(0, vec![(1, large), (2, large)]), (1, vec![(0, small)]), (2, vec![(0, small)])] {
        let expected = others.iter().map(|(other, quota)| (fleet.pods[*other].cluster.me(), *quota));
        let expected: BTreeSet<_> = expected.collect();
        fleet
            .until("the mismatch is named", || {
                let mismatches = fleet.pods[pod].limiter.status().limits.remove(0).mismatches;
                mismatches.iter().map(|other| (other.peer, other.theirs)).collect::<BTreeSet<_>>() == expected
            })
            .await;
    }
    // Each spends shares of its own version only.
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT / 9 + LIMIT / 3 * 2);
    fleet.next_window().await;
    fleet.spend_all().await;
    assert!(fleet.used() <= LIMIT, "{}", fleet.used());
}

#[tokio::test]
async fn a_partition_costs_no_token_over_and_heals() {
    let mut fleet = Fleet::listed(4).await;
    let all: Vec<_> = fleet.pods.iter().map(|pod| pod.cluster.me()).collect();
    fleet.cut(&[0, 1]);
    fleet.until("both sides notice", || !fleet.pods[0].reaches(all[2]) && !fleet.pods[3].reaches(all[1])).await;
    // Each side has its half, however its pods divide it.
    assert_eq!(fleet.spend(&[0]).await, LIMIT / 2);
    fleet.serve(2, 100).await;
    fleet.cut(&[]);
    fleet.until_all_hear_one_another().await;
    assert_eq!(fleet.spend(&[1]).await, LIMIT / 2 - 100);

    // Through the start of a window, with one side idle before it heals.
    fleet.cut(&[0, 1, 2]);
    fleet.next_window().await;
    assert_eq!(fleet.spend(&[0, 1, 2]).await, LIMIT / 4 * 3);
    fleet.cut(&[]);
    fleet.until_all_hear_one_another().await;
    fleet.spend(&[0, 1, 2]).await;
    assert_eq!(fleet.used(), LIMIT);
    fleet.next_window().await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);
}
