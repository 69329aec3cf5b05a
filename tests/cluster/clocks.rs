//! Wall clocks that step, or are wrong from the start, while the uptime stays true. Tokio's time is paused.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use quotum::cluster::{Cluster, Seeds};
use quotum::{Claim, Clock, Limiter, Quota, Timestamp};
use tokio::time::Instant;

use crate::gossip::{TestNet, bind_socket, config, next_poll, until};
use crate::size::cases;

const HOUR: i64 = 3_600_000;
const LIMIT: u64 = 90;

#[derive(Clone)]
struct Machine {
    booted: Instant,
    offset_ms: Arc<AtomicI64>,
}

impl Machine {
    fn set(&self, offset_ms: i64) {
        self.offset_ms.store(offset_ms, Ordering::Relaxed);
    }

    fn true_ms(&self) -> i64 {
        500_000 * HOUR + 1_000 + self.booted.elapsed().as_millis() as i64
    }
}

impl Clock for Machine {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms((self.true_ms() + self.offset_ms.load(Ordering::Relaxed)) as u64)
    }

    fn uptime(&self) -> Option<Duration> {
        Some(self.booted.elapsed())
    }
}

struct Pod {
    machine: Machine,
    limiter: Limiter,
    _cluster: Option<Cluster>,
}

impl Pod {
    fn alone(booted: Instant, offset_ms: i64) -> Self {
        let machine = Machine { booted, offset_ms: Arc::new(offset_ms.into()) };
        let quota = Quota::tokens(LIMIT).per(Duration::from_secs(3_600)).at_once();
        let limiter = Limiter::builder().deployment("model", [quota]).clock(machine.clone()).build().unwrap();
        Self { machine, limiter, _cluster: None }
    }

    fn error_ms(&self) -> i64 {
        self.limiter.now().unix_ms() as i64 - self.machine.true_ms()
    }

    fn drain(&self) -> u64 {
        let handle = self.limiter.handle("model").unwrap();
        std::iter::from_fn(|| handle.try_acquire(Claim::tokens(1)).ok().map(|it| it.settle(1))).count() as u64
    }

    fn reports(&self, text: &str) -> bool {
        self.limiter.status().blocked.iter().any(|it| it.why.contains(text))
    }
}

async fn fleet(offsets_ms: &[i64]) -> Vec<Pod> {
    let sockets = Vec::from_iter(offsets_ms.iter().map(|_| bind_socket(Ipv4Addr::LOCALHOST)));
    let seeds = Seeds::Static(sockets.iter().map(|(_, addr)| *addr).collect());
    let (booted, mut pods) = (Instant::now(), Vec::new());
    for (node, (socket, addr)) in sockets.into_iter().enumerate() {
        let pod = Pod::alone(booted, offsets_ms[node]);
        let joined = Cluster::join(&pod.limiter, config(seeds.clone(), addr, node), TestNet::new(socket, Vec::new()));
        let cluster = joined.await.unwrap();
        pods.push(Pod { _cluster: Some(cluster), ..pod });
    }
    pass(5).await;
    pods
}

async fn pass(seconds: u64) {
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        next_poll().await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_clock_that_steps_changes_no_result_and_is_named_by_every_pod() {
    for (size, offset_ms) in [(3, HOUR), (2, -HOUR), (2, 8_000)] {
        let pods = fleet(&vec![0; size]).await;
        pods[0].machine.set(offset_ms);
        pass(70).await;
        assert!(pods.iter().all(|it| it.error_ms() == 0 && it.limiter.status().ready));
        assert!(pods.iter().all(|it| it.limiter.status().stuck().is_none()));
        assert!(pods[0].reports("clock of this pod has jumped") && pods[1].reports("clock of pod-0 has jumped"));
        assert_eq!(pods.iter().map(Pod::drain).sum::<u64>(), LIMIT);
        pods[0].machine.set(0);
        until("nothing is reported", || pods.iter().all(|it| !it.reports("clock"))).await;
        assert!(pods.iter().all(|it| it.drain() == 0 && it.limiter.status().stuck().is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_of_all_clocks_is_followed_after_a_minute_or_ends_in_a_restart() {
    for (offset_ms, followed_ms) in cases([(HOUR, HOUR), (-20_000, -20_000), (-HOUR, 0)]) {
        let pods = fleet(&[0; 3]).await;
        pods.iter().for_each(|it| it.machine.set(offset_ms));
        pass(50).await;
        assert!(pods.iter().all(|it| it.error_ms() == 0 && it.limiter.status().stuck().is_none()));
        pass(40).await;
        for pod in &pods {
            let status = pod.limiter.status();
            assert_eq!(pod.error_ms(), followed_ms);
            assert!(status.ready && status.has_share, "{status:?}");
            assert_eq!(status.stuck().is_some(), followed_ms != offset_ms);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_starts_on_a_wrong_clock_is_unready_and_joins_only_with_the_right_time() {
    for offset_ms in [HOUR, -HOUR] {
        let pods = fleet(&[offset_ms, 0, 0]).await;
        pass(70).await;
        assert_eq!(Vec::from_iter(pods.iter().map(|it| it.limiter.status().ready)), [false, true, true]);
        assert!(pods.iter().all(|it| it.reports("its clock is 3600 s")));
        pods[0].machine.set(0);
        pass(10).await;
        let status = pods[0].limiter.status();
        let was_ahead = offset_ms > 0;
        assert_eq!([status.stuck().is_some(), status.joined.is_none(), !status.ready], [was_ahead; 3], "{status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_limiter_without_peers_follows_only_a_step_that_lasts() {
    let pod = Pod::alone(Instant::now(), 0);
    assert_eq!(pod.drain(), LIMIT);
    for offset_ms in [HOUR, 0, -HOUR, 0, HOUR] {
        pod.machine.set(offset_ms);
        assert_eq!(pod.drain(), 0);
        pass(40).await;
        assert_eq!(pod.drain(), 0);
    }
    pass(21).await;
    assert_eq!(pod.drain(), LIMIT);
    pod.machine.set(0);
    assert_eq!(pod.drain(), 0);
    pass(61).await;
    assert_eq!(pod.drain(), 0, "the first window is not opened again");
    assert!(pod.limiter.status().stuck().is_some());
}

fn set_all(pods: &[Pod], offset_ms: i64) {
    for pod in pods {
        pod.machine.set(offset_ms);
    }
}

#[tokio::test(start_paused = true)]
async fn clocks_that_are_corrected_again_and_again_are_followed() {
    for (size, step_ms, every) in cases([(3, 3_500, 32), (1, 3_500, 32), (3, -3_500, 32), (2, 3_500, 8)]) {
        let pods = fleet(&vec![0; size]).await;
        for count in 1..=128 / every {
            set_all(&pods, count * step_ms);
            pass(every as u64).await;
        }

        for pod in &pods {
            assert!(pod.error_ms() / step_ms >= 96 / every, "{size} pods, {step_ms} ms: {}", pod.error_ms());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_glitch_at_the_end_of_another_steps_probation_is_not_followed() {
    for glitch_ms in [HOUR, 30_000, -30_000, -HOUR] {
        let pods = fleet(&[0]).await;
        set_all(&pods, 3_500);
        pass(55).await;

        set_all(&pods, glitch_ms);
        pass(10).await;
        assert_eq!(pods[0].error_ms(), 0);
        assert_eq!(pods[0].limiter.status().stuck(), None);

        set_all(&pods, 3_500);
        pass(62).await;
        assert_eq!(pods[0].error_ms(), 3_500);
    }
}
