//! Budgets over loopback UDP: parallel requests, a crash and a departure.

use std::time::Duration;

use quotum::cluster::Cluster;
use quotum::{Budget, BudgetAccount, Limiter, Usd};
use tokio::task::JoinSet;

use crate::gossip::{fleet, next_poll, until, within};

const DOLLAR: Usd = Usd::from_micros(1_000_000);

/// Starts replicas and gives alice 50 dollars. The window is so long that it does not end during a test.
async fn alice_on(size: usize) -> Vec<(Limiter, Cluster, BudgetAccount)> {
    let budget = Budget::usd(50).per(Duration::from_secs(366 * 86_400));
    let with_budget = |(limiter, cluster): (Limiter, Cluster)| {
        let alice = limiter.budgets("user", [budget]).unwrap().caller(["alice"]);
        (limiter, cluster, alice)
    };
    let fleet: Vec<_> = fleet(size).await.into_iter().map(with_budget).collect();
    for (limiter, ..) in &fleet {
        until("every replica has its share", || limiter.long_windows().is_some_and(|long| long.has_share)).await;
    }
    fleet
}

/// Requests a dollar, again and again while it is only unavailable. Returns whether it was admitted.
async fn spend(account: BudgetAccount) -> bool {
    loop {
        match account.acquire(DOLLAR).await {
            Ok(permit) => {
                permit.settle(DOLLAR);
                return true;
            }
            Err(_) if account.standings()[0].remaining() < DOLLAR => return false,
            Err(_) => next_poll().await,
        }
    }
}

async fn spend_all(account: &BudgetAccount) -> usize {
    let mut admitted = 0;
    while within("the request is decided", spend(account.clone())).await {
        admitted += 1;
    }
    admitted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parallel_requests_do_not_overspend() {
    let fleet = alice_on(3).await;
    let requests: JoinSet<bool> = (0..200).map(|turn| spend(fleet[turn % 3].2.clone())).collect();
    let admitted = within("all are decided", requests.join_all()).await.into_iter().filter(|is| *is).count();
    assert!(admitted <= 50, "{admitted}");
    let used = || fleet.iter().map(|(.., alice)| alice.standings()[0].used.micros()).collect::<Vec<_>>();
    until("unused loans are returned", || used() == [admitted as u64 * DOLLAR.micros(); 3]).await;
    assert_eq!(admitted + spend_all(&fleet[0].2).await, 50);
}

#[tokio::test(start_paused = true)]
async fn usage_outlives_a_replica_that_crashes_and_one_that_leaves() {
    let mut fleet = alice_on(3).await;
    for replica in [0, 1, 2, 2, 2] {
        assert!(spend(fleet[replica].2.clone()).await);
    }
    let (_, crashed, _) = fleet.pop().unwrap();
    let id = crashed.me();
    drop(crashed);
    fleet[0].0.forget(&id.to_string()).unwrap();
    let (_, leaving, _) = fleet.pop().unwrap();
    within("the replica has left", leaving.leave()).await;
    assert_eq!(spend_all(&fleet[0].2).await, 45);
}
