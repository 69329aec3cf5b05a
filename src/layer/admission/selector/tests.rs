//! Tests of upstream health and rejection counting. Cases common to the proxy and the LiteLLM callback are in
//! `bindings/python/tests/test_admission.py`.

use tokio::time::Instant;

use super::Availability::{Available, Cooldown, Paused, Unreachable};
use super::*;
use crate::layer::admission::deployment::{Deployment, Settings};
use crate::layer::parts::{Counting, Profile, Prompts};
use crate::layer::{Call, Metering};
use crate::{Builder, Claim, Clock, Limiter, Policy, Quota, Timestamp};

/// A clock that follows tokio's paused time, starting 30 s into a minute.
struct Virtual(Instant);

impl Clock for Virtual {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_700_000_010_000).plus(self.0.elapsed())
    }
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A deployment that admits one request per window.
#[derive(Debug)]
struct Upstream {
    limiter: Limiter,
    deployment: Deployment,
    availability: Availability,
    /// The result of `enter`, indexed by whether the request has waited.
    on_entry: [Availability; 2],
}

impl Upstream {
    fn new(name: &str, availability: Availability) -> Self {
        Self::with(name, availability, secs(60), Duration::ZERO)
    }

    fn with(name: &str, availability: Availability, window: Duration, wait: Duration) -> Self {
        Self::build(Limiter::builder(), name, availability, window, wait)
    }

    fn with_slot(name: &str, window: Duration, wait: Duration) -> Self {
        Self::build(Limiter::builder().max_parallel_requests(name, 1), name, Available, window, wait)
    }

    fn build(builder: Builder, name: &str, availability: Availability, window: Duration, wait: Duration) -> Self {
        let quotas = vec![Quota::new(crate::Unit::Requests, 1, window).unwrap()];
        let builder = builder.deployment_with(name, quotas, Policy { wait, ..Policy::default() });
        let limiter = builder.clock(Virtual(Instant::now())).build().unwrap();
        limiter.with_ledger(|ledger, _| ledger.drive());
        tokio::spawn(crate::pod::alone::drive(limiter.clone()));
        let settings = Settings {
            metering: Metering::default(),
            counting: Counting::default(),
            model: "m",
            burst_wait: wait,
            profile: Profile::none(),
        };
        let deployment = Deployment::new(limiter.handle(name).unwrap(), settings, None);
        Self { limiter, deployment, availability, on_entry: [Available; 2] }
    }

    fn full(self) -> Self {
        self.deployment.handle.try_acquire(Claim::tokens(1)).unwrap().settle(1);
        self
    }

    fn used(&self) -> u64 {
        self.deployment.handle.standings()[0].used
    }

    fn rejections(&self) -> u64 {
        self.limiter.status().limits[0].refused.values().sum()
    }
}

impl Candidate for Upstream {
    fn deployment(&self) -> &Deployment {
        &self.deployment
    }

    fn availability(&self, _: &Request<'_>) -> Availability {
        self.availability
    }

    fn enter(&self, _: &Request<'_>, has_waited: bool) -> Availability {
        self.on_entry[usize::from(has_waited)]
    }
}

fn call() -> Call {
    Call { model: "m".into(), prompt: 1, cap: Some(1), choices: 1, body: bytes::Bytes::new(), hide_usage: false }
}

fn request<'a>(call: &'a Call, prompts: &'a Prompts) -> Request<'a> {
    Request { call, prompts, class: None, caller: None, sender: 0, account: 0, gateway_headers: None }
}

/// Groups the upstreams into levels of `per_level` and runs a selection. Returns the name of the upstream that admits
/// the request, or a description of the rejection.
async fn select(upstreams: &[Upstream], per_level: usize) -> String {
    let (call, prompts) = (call(), Prompts::default());
    let selector = Selector::new(upstreams.chunks(per_level), request(&call, &prompts), None);
    let mut selector = selector.sole_option(upstreams.len() == 1);
    let granted = match selector.next().await {
        None => selector.wait().await,
        granted => granted,
    };
    if let Some(granted) = granted {
        granted.permit.settle(1);
        return granted.handle.deployment().to_owned();
    }
    let (upstream, rejection) = selector.rejection().unwrap();
    assert!(selector.rejection().is_none());
    let name = upstream.deployment.handle.deployment();
    match rejection {
        Rejection::Denied(..) => format!("{name} is full"),
        other => format!("{name} is {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_candidate_in_cooldown_is_the_last_resort() {
    let cooling = |name| Upstream::new(name, Cooldown);
    for per_level in [1, 2] {
        for (upstreams, expected) in [
            ([cooling("a"), Upstream::new("b", Available)], "b"),
            ([cooling("a"), cooling("b")], "a"),
            ([Upstream::new("a", Unreachable(secs(1))), cooling("b")], "b"),
            // A healthy upstream that will have capacity later is preferred to one in cooldown.
            ([cooling("a"), Upstream::new("b", Available).full()], "b is full"),
            ([cooling("a"), Upstream::new("b", Paused(secs(9)))], "b is Paused(9s)"),
            // Limits also apply to the last resort.
            ([cooling("a").full(), Upstream::new("b", Unreachable(secs(99)))], "a is full"),
        ] {
            assert_eq!(select(&upstreams, per_level).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn paused_and_unreachable_candidates_are_skipped_and_not_charged() {
    for per_level in [1, 3] {
        let upstreams = [
            Upstream::new("a", Paused(secs(1))),
            Upstream::new("b", Unreachable(secs(1))),
            Upstream::new("c", Available),
        ];
        assert_eq!(select(&upstreams, per_level).await, "c");
        assert_eq!(upstreams.each_ref().map(Upstream::used), [0, 0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn earliest_ending_rejection_is_reported() {
    // Upstream `c` is full for another 30 s.
    for (paused, unreachable, expected) in
        [(10, 20, "a is Paused(10s)"), (20, 10, "b is Unreachable(10s)"), (40, 50, "c is full")]
    {
        let upstreams = [
            Upstream::new("a", Paused(secs(paused))),
            Upstream::new("b", Unreachable(secs(unreachable))),
            Upstream::new("c", Available).full(),
        ];
        assert_eq!(select(&upstreams, 3).await, expected);
        assert_eq!(upstreams[2].rejections(), u64::from(expected == "c is full"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_is_counted_once_and_only_if_no_candidate_admits() {
    let full = |name, window| Upstream::with(name, Available, secs(window), secs(1)).full();
    for per_level in [1, 2, 3] {
        let upstreams = [full("a", 60), full("b", 10), Upstream::new("c", Available)];
        assert_eq!(select(&upstreams, per_level).await, "c");
        assert_eq!(upstreams.each_ref().map(Upstream::rejections), [0, 0, 0]);
        assert_eq!(select(&upstreams, per_level).await, "b is full");
        assert_eq!(upstreams.each_ref().map(Upstream::rejections), [0, 1, 0]);
    }
    let sole = [full("a", 60)];
    assert_eq!((select(&sole, 1).await.as_str(), sole[0].rejections()), ("a is full", 1));
}

#[tokio::test(start_paused = true)]
async fn a_reservation_is_refunded_if_another_request_has_claimed_the_probe() {
    let upstreams = [
        Upstream { on_entry: [Unreachable(secs(1)); 2], ..Upstream::new("a", Available) },
        Upstream::new("b", Available),
    ];
    assert_eq!(select(&upstreams, 2).await, "b");
    assert_eq!(upstreams.each_ref().map(Upstream::used), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn request_waits_at_candidate_with_earliest_capacity() {
    let full = |name, window| Upstream::with(name, Available, secs(window), secs(40)).full();
    let begun = Instant::now();
    assert_eq!(select(&[full("a", 60), full("b", 10)], 1).await, "b");
    assert_eq!(begun.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_pause_that_begins_during_the_wait_rejects_the_request() {
    let full = Upstream::with("a", Available, secs(60), secs(40)).full();
    let upstreams = [Upstream { on_entry: [Available, Paused(secs(7))], ..full }];
    assert_eq!(select(&upstreams, 1).await, "a is Paused(7s)");
    assert_eq!(upstreams[0].used(), 0);
}

#[tokio::test(start_paused = true)]
async fn after_a_failure_each_candidate_is_offered_once_with_cooldown_last() {
    let upstreams = [Upstream::new("a", Cooldown), Upstream::new("b", Available), Upstream::new("c", Available)];
    let (call, prompts) = (call(), Prompts::default());
    let mut selector = Selector::new(upstreams.chunks(2), request(&call, &prompts), None);
    let mut offered = Vec::new();
    while let Some(granted) = selector.next().await {
        offered.push(granted.handle.deployment());
    }
    assert_eq!(offered, ["b", "c", "a"]);
    assert!(selector.rejection().is_none());
}

#[tokio::test(start_paused = true)]
async fn tied_rejections_keep_their_order_as_time_passes() {
    let upstreams = [Upstream::new("a", Available).full(), Upstream::new("b", Available).full()];
    let (call, prompts) = (call(), Prompts::default());
    let mut selector = Selector::new(upstreams.chunks(1), request(&call, &prompts), None);
    for upstream in &upstreams {
        assert!(selector.again(upstream).await.is_none());
        tokio::time::advance(secs(1)).await;
    }
    assert_eq!(selector.rejection().unwrap().0.deployment.handle.deployment(), "a");
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_quota_without_a_slot_and_then_queues_for_one() {
    let upstreams = [Upstream::with_slot("a", secs(10), secs(40)).full()];
    let (slots, begun) = (upstreams[0].limiter.slots("a").unwrap(), Instant::now());
    let other_request = async {
        tokio::time::sleep(secs(5)).await;
        let slot = slots.try_acquire().expect("the waiting request should not hold the slot");
        tokio::time::sleep(secs(10)).await;
        assert_eq!(upstreams[0].used(), 0, "the queued request should not hold quota");
        drop(slot);
    };
    assert_eq!(tokio::join!(select(&upstreams, 1), other_request).0, "a");
    assert_eq!(begun.elapsed().as_secs(), 15);
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_slot_and_for_quota_share_one_deadline() {
    // The slot is free after 25 s, and the next window starts after 30 s.
    for (wait, expected, seconds) in [(40, "a", 30), (28, "a is full", 28)] {
        let upstreams = [Upstream::with_slot("a", secs(60), secs(wait)).full()];
        let (slot, begun) = (upstreams[0].limiter.slots("a").unwrap().try_acquire().unwrap(), Instant::now());
        let other_request = async {
            tokio::time::sleep(secs(25)).await;
            drop(slot);
        };
        assert_eq!(tokio::join!(select(&upstreams, 1), other_request).0, expected);
        assert_eq!(begun.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn queued_request_moves_to_a_candidate_whose_window_has_ended() {
    let upstreams =
        [Upstream::with_slot("a", secs(60), secs(40)), Upstream::with("b", Available, secs(10), secs(0)).full()];
    let (_slot, begun) = (upstreams[0].limiter.slots("a").unwrap().try_acquire().unwrap(), Instant::now());
    assert_eq!(select(&upstreams, 2).await, "b");
    assert_eq!((begun.elapsed().as_secs(), upstreams[0].limiter.slot_limits()[0].waiting), (10, 0));
}

#[tokio::test(start_paused = true)]
async fn request_queues_for_the_whole_wait_despite_an_unreachable_candidate() {
    let upstreams = [Upstream::new("a", Unreachable(Duration::ZERO)), Upstream::with_slot("b", secs(60), secs(20))];
    let (_slot, begun) = (upstreams[1].limiter.slots("b").unwrap().try_acquire().unwrap(), Instant::now());
    assert!(select(&upstreams, 2).await.starts_with("b is NoSlot"));
    assert_eq!((begun.elapsed().as_secs(), upstreams[1].limiter.slot_limits()[0].rejected), (20, 1));
}

#[tokio::test(start_paused = true)]
async fn request_queues_at_a_last_resort_in_cooldown() {
    let cooling = |upstream| [Upstream { availability: Cooldown, on_entry: [Cooldown; 2], ..upstream }];
    let upstreams = cooling(Upstream::with_slot("a", secs(60), secs(40)));
    let slot = upstreams[0].limiter.slots("a").unwrap().try_acquire().unwrap();
    assert_eq!(tokio::join!(biased; select(&upstreams, 1), async { drop(slot) }).0, "a");
    // Now the window's one request is used up.
    assert_eq!(select(&upstreams, 1).await, "a");
}
