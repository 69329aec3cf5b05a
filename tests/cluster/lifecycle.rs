//! Fleet lifecycle tests over loopback UDP: joins, crashes, rolling replacements, mismatched limits and a partition.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use quotum::cluster::Seeds;
use quotum::{Claim, Quota};

use crate::loopback::{Fleet, LIMIT, bound};

#[tokio::test(start_paused = true)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn new_pod_serves_with_transferred_rights_and_gets_a_share_of_the_next_window() {
    let (mut fleet, mut followers) = Fleet::with_headless_service(2, 1).await;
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
    // Partitioned from the others, the new pod can spend a third of the limit, and they can spend the rest.
    fleet.cut(&[2]);
    assert_eq!(fleet.spend(&[2]).await, LIMIT / 3);
    assert_eq!(fleet.spend(&[0, 1]).await, LIMIT / 3 * 2);
}

#[tokio::test(start_paused = true)]
async fn dropped_cluster_does_not_announce_its_departure() {
    let mut fleet = Fleet::with_static_seeds(2).await;
    let id = fleet.pods[1].cluster.me();
    fleet.kill(1).await;
    fleet.until("the killed pod is unreachable", || !fleet.pods[0].reaches(id)).await;
    let dead = fleet.pods[0].peers().into_iter().find(|peer| peer.id == id);
    assert_eq!(dead.expect("the killed pod should still be a member").gone, None);
}

#[tokio::test(start_paused = true)]
async fn refunds_during_a_drain_are_handed_over() {
    let mut fleet = Fleet::with_static_seeds(2).await;
    let handle = fleet.pods[0].limiter.handle("model").unwrap();
    let permit = handle.try_acquire(Claim::tokens(200)).unwrap();
    fleet.pods[0].cluster.hand_over().await;
    let left = || fleet.pods[1].limiter.handle("model").unwrap().standings()[0].spendable;
    // A pod sets up its quota for a window on first use. The second pod has had no request yet, so send it one.
    assert!(fleet.pods[1].limiter.handle("model").unwrap().try_acquire(Claim::tokens(1)).is_ok());
    fleet.until("all unreserved rights are handed over", || left() >= LIMIT - 201).await;
    permit.settle(50);
    fleet.until("the refund is handed over", || left() >= LIMIT - 51).await;
    drop(fleet.leave(0).await);
    assert_eq!(fleet.spend(&[0]).await, LIMIT - 50);
}

#[tokio::test(start_paused = true)]
async fn pod_restarted_after_a_kill_serves_immediately_and_only_one_window_loses_quota() {
    let mut fleet = Fleet::with_static_seeds(3).await;
    fleet.serve(2, 100).await;
    fleet.serve(0, 100).await;
    let slot = fleet.kill(2).await;
    // The killed pod's unspent quota, two thirds of its share, is lost. The other pods keep serving.
    for _ in 0..5 {
        fleet.serve(0, 10).await;
        fleet.serve(1, 10).await;
    }
    fleet.start_ready(slot).await;
    fleet.serve(2, 50).await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT - 200, "the killed replica's unspent 200 tokens should be lost");
    for _ in 0..2 {
        fleet.next_window().await;
        fleet.until_all_have_a_share().await;
        fleet.spend_all().await;
        assert_eq!(fleet.used(), LIMIT);
    }
}

#[tokio::test(start_paused = true)]
async fn killing_and_replacing_every_pod_neither_starves_nor_overshoots() {
    let mut fleet = Fleet::with_static_seeds(3).await;
    for original_pods_alive in [2, 1, 0] {
        let slot = fleet.kill(0).await;
        fleet.start_ready(slot).await;
        if original_pods_alive > 0 {
            // The surviving original pods still have quota and transfer some to the new pod.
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

#[tokio::test(start_paused = true)]
async fn unconfirmed_crash_costs_its_share_until_the_pod_is_forgotten() {
    let mut fleet = Fleet::with_static_seeds(3).await;
    let dead = fleet.pods[2].cluster.me();
    let port = fleet.kill(2).await;
    fleet.next_window().await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT / 3 * 2);
    fleet.pods[0].limiter.forget(&dead.to_string()).unwrap();
    fleet.until("the second pod has also forgotten the dead one", || fleet.pods[1].peers().len() == 1).await;
    fleet.next_window().await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);
    drop(port);
}

#[tokio::test(start_paused = true)]
async fn rolling_replacement_at_the_same_addresses_loses_no_quota() {
    let mut fleet = Fleet::with_static_seeds(3).await;
    // Replace all three pods within one window, then one pod per window for three windows.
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

#[tokio::test(start_paused = true)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn rolling_replacement_at_new_addresses_loses_no_quota() {
    let (mut fleet, followers) = Fleet::with_headless_service(3, 3).await;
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

#[tokio::test(start_paused = true)]
async fn limit_mismatch_is_reported_and_the_larger_limit_is_enforced() {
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
            .until("the mismatch is reported", || {
                let mismatches = fleet.pods[pod].limiter.status().limits.remove(0).mismatches;
                mismatches.iter().map(|other| (other.peer, other.theirs)).collect::<BTreeSet<_>>() == expected
            })
            .await;
    }
    // Each pod's share is a third of the limit in its own config: one pod has `LIMIT / 3`, and two have `LIMIT`.
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT / 9 + LIMIT / 3 * 2);
    fleet.next_window().await;
    fleet.spend_all().await;
    assert!(fleet.used() <= LIMIT, "{}", fleet.used());
}

#[tokio::test(start_paused = true)]
async fn partition_causes_no_overshoot_and_heals() {
    let mut fleet = Fleet::with_static_seeds(4).await;
    let all: Vec<_> = fleet.pods.iter().map(|pod| pod.cluster.me()).collect();
    fleet.cut(&[0, 1]);
    fleet
        .until("both sides detect the partition", || !fleet.pods[0].reaches(all[2]) && !fleet.pods[3].reaches(all[1]))
        .await;
    // Each side owns half of the limit, and a single pod can spend its side's whole half.
    assert_eq!(fleet.spend(&[0]).await, LIMIT / 2);
    fleet.serve(2, 100).await;
    fleet.cut(&[]);
    fleet.until_all_reachable().await;
    assert_eq!(fleet.spend(&[1]).await, LIMIT / 2 - 100);

    // This partition spans a window boundary, and pod 3 is idle. Its share is usable once the partition heals.
    fleet.cut(&[0, 1, 2]);
    fleet.next_window().await;
    assert_eq!(fleet.spend(&[0, 1, 2]).await, LIMIT / 4 * 3);
    fleet.cut(&[]);
    fleet.until_all_reachable().await;
    fleet.spend(&[0, 1, 2]).await;
    assert_eq!(fleet.used(), LIMIT);
    fleet.next_window().await;
    fleet.spend_all().await;
    assert_eq!(fleet.used(), LIMIT);
}
