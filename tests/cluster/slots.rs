//! Limits on requests in flight over loopback UDP: parallel requests, a departure and a crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use quotum::cluster::Cluster;
use quotum::{Limiter, Slot, Slots};
use tokio::task::JoinSet;

use crate::gossip::{fleet, until, within};

const LONG: Duration = Duration::from_secs(60);

/// Starts replicas, and adds a deployment with two slots while they run.
async fn llama_on(size: usize) -> Vec<(Limiter, Cluster, Slots)> {
    let with_slots = |(limiter, cluster): (Limiter, Cluster)| {
        let limiter = limiter.reconfigure(Limiter::builder().max_parallel_requests("llama", 2)).unwrap();
        let slots = limiter.slots("llama").unwrap();
        (limiter, cluster, slots)
    };
    fleet(size).await.into_iter().map(with_slots).collect()
}

async fn both(slots: &Slots) -> [Slot; 2] {
    let (first, second) = tokio::join!(slots.acquire().wait(LONG), slots.acquire().wait(LONG));
    [first.unwrap(), second.unwrap()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parallel_requests_all_run_within_the_limit() {
    let (fleet, open) = (llama_on(3).await, Arc::new(AtomicU32::new(0)));
    let request = |turn: usize| {
        let (slots, open) = (fleet[turn % 3].2.clone(), Arc::clone(&open));
        async move {
            let _slot = slots.acquire().wait(LONG).await.unwrap();
            let now_open = open.fetch_add(1, Ordering::SeqCst) + 1;
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
            open.fetch_sub(1, Ordering::SeqCst);
            now_open
        }
    };
    let requests: JoinSet<u32> = (0..300).map(request).collect();
    assert!(within("all have run", requests.join_all()).await.into_iter().all(|open| open <= 2));
    let _held = within("one replica has both slots", both(&fleet[0].2)).await;
    assert!(fleet[1].2.acquire().await.is_err());
    until("peers know of the requests", || fleet[2].0.slot_limits()[0].fleet_in_flight == 2).await;
}

#[tokio::test(start_paused = true)]
async fn leaving_replica_stays_until_its_last_request_has_ended() {
    let mut fleet = llama_on(2).await;
    let (_, leaving, slots) = fleet.pop().unwrap();
    let held = within("one replica has both slots", both(&slots)).await;
    let left = tokio::spawn(async move { leaving.leave().await });
    until("the departure is known", || fleet[0].0.status().peers.iter().all(|peer| peer.gone.is_some())).await;
    assert!(slots.acquire().await.is_err() && fleet[0].2.acquire().await.is_err() && !left.is_finished());
    drop(held);
    within("the replica has left", left).await.unwrap();
    let _held = within("the other has both slots", both(&fleet[0].2)).await;
}

#[tokio::test(start_paused = true)]
async fn slots_of_a_crashed_replica_come_back() {
    let mut fleet = llama_on(2).await;
    let (_, crashed, slots) = fleet.pop().unwrap();
    let _lost = within("one replica has both slots", both(&slots)).await;
    let id = crashed.me();
    drop(crashed);
    fleet[0].0.forget(&id.to_string()).unwrap();
    let _held = within("the other has both slots", both(&fleet[0].2)).await;
}
