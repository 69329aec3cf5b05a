//! Tests of upstream health and rejection counting. Cases common to the proxy and the LiteLLM callback are in
//! `bindings/python/tests/test_admission.py`.

mod callers;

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
            inferred: None,
        };
        let deployment = Deployment::new(limiter.handle(name).unwrap(), settings, None);
        Self { limiter, deployment, availability, on_entry: [Available; 2] }
    }

    fn full(self) -> Self {
        self.deployment.handle.try_acquire(Claim::tokens(1)).unwrap().settle(1);
        self
    }

    fn pause(&self, length: Duration) {
        self.deployment.handle.pause(self.limiter.now().plus(length));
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

    fn availability(&self, _: &Request<'_>, _: &str) -> Availability {
        let handle = &self.deployment.handle;
        handle.paused_until().map_or(self.availability, |until| Paused(until.since(handle.now())))
    }

    fn enter(&self, _: &Request<'_>, _: &str, has_waited: bool) -> Availability {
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

/// Starts this many requests, 10 ms apart. Returns the result of each, with the second in which it was decided.
async fn job(upstreams: &[Upstream], requests: u32) -> Vec<(String, u64)> {
    let begun = Instant::now();
    let one = async |number| {
        tokio::time::sleep(Duration::from_millis(10) * number).await;
        (select(upstreams, 1).await, begun.elapsed().as_secs())
    };
    futures_util::future::join_all((0..requests).map(one)).await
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
async fn a_pause_that_outlasts_the_wait_rejects_the_request() {
    let full = Upstream::with("a", Available, secs(60), secs(40)).full();
    let upstreams = [Upstream { on_entry: [Available, Paused(secs(11))], ..full }];
    assert_eq!(job(&upstreams, 1).await, [("a is Paused(11s)".into(), 30)]);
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
    for (wait, expected, seconds) in [(40, "a", 30), (28, "a is full", 25)] {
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

#[tokio::test(start_paused = true)]
async fn a_queue_waits_out_a_pause_and_keeps_its_order() {
    let upstreams = [Upstream::with("a", Available, secs(10), secs(540)).full()];
    let pauses = async {
        tokio::time::sleep(secs(19)).await;
        upstreams[0].pause(secs(3));
    };
    assert_eq!(tokio::join!(job(&upstreams, 4), pauses).0, [10, 22, 30, 40].map(|at| ("a".into(), at)));
}

#[tokio::test(start_paused = true)]
async fn a_new_request_waits_only_for_a_pause_that_ends_in_time() {
    for (wait, expected) in [(5, ("a", 3)), (2, ("a is Paused(3s)", 0)), (0, ("a is Paused(3s)", 0))] {
        let upstreams = [Upstream::with("a", Available, secs(60), secs(wait))];
        upstreams[0].pause(secs(3));
        assert_eq!(job(&upstreams, 1).await, [(expected.0.into(), expected.1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_is_served_by_every_candidate_and_counts_once() {
    let upstreams = ["a", "b"].map(|name| Upstream::with(name, Available, secs(10), secs(540)).full());
    let queued = async {
        tokio::time::sleep(secs(5)).await;
        upstreams.iter().map(|it| it.limiter.status().limits[0].parked).sum::<usize>()
    };
    let (decided, queued) = tokio::join!(job(&upstreams, 6), queued);
    assert_eq!((decided.iter().map(|(_, at)| *at).collect::<Vec<_>>(), queued), (vec![10, 10, 20, 20, 30, 30], 6));
}

#[tokio::test(start_paused = true)]
async fn a_stopping_pod_sends_each_queued_request_back_at_its_turn() {
    let upstream = Upstream::with("a", Available, secs(10), secs(540)).full();
    let (call, prompts) = (call(), Prompts::default());
    let retry_after = async || {
        let mut selector = Selector::new([[&upstream]].into_iter(), request(&call, &prompts), None).sole_option(true);
        assert!(selector.next().await.is_none());
        let refusal = selector.refusal("m", crate::layer::Family::OpenAi).unwrap();
        refusal.headers["retry-after"].to_str().unwrap().parse::<u64>().unwrap()
    };
    let stops = async { upstream.limiter.with_ledger(|ledger, now| ledger.leave(now)) };
    let queued = futures_util::future::join_all((0..8).map(|_| retry_after()));
    assert_eq!(tokio::join!(biased; queued, stops).0, [10, 20, 30, 40, 50, 60, 60, 60]);
    assert_eq!(retry_after().await, 1, "a new request may try another pod at once");
}

#[tokio::test(start_paused = true)]
async fn time_in_a_burst_counts_only_against_burst_wait() {
    let (call, prompts) = (call(), Prompts::default());
    for (in_burst, otherwise, is_served) in [(9, 0, true), (0, 9, false), (49, 0, false)] {
        let mut upstream = Upstream::with("a", Available, secs(2), secs(5)).full();
        upstream.deployment.burst_wait = secs(50);
        let selector = Selector::new([[&upstream]].into_iter(), request(&call, &prompts), None).sole_option(true);
        let mut selector = selector.after_burst(secs(in_burst)).after(secs(otherwise), true);
        assert_eq!(selector.next().await.is_some(), is_served, "{in_burst}, {otherwise}");
    }
}
