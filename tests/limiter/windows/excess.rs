//! Usage above a limit, as each pod's status reports it.

use std::sync::Arc;

use quotum::cluster::Cluster;
use quotum::pod::admin::{self, AdminPod};
use quotum::telemetry::Telemetry;
use quotum::{Claim, Limiter, Permit, Quota};

use super::{MINUTE, START};
use crate::fleet::Fleet;
use crate::size::cases;

struct Admin(Limiter, Telemetry);

impl AdminPod for Admin {
    fn limiter(&self) -> Limiter {
        self.0.clone()
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        None
    }

    fn telemetry(&self) -> &Telemetry {
        &self.1
    }
}

/// Returns the excess that each pod reports, or 0.
fn excess(fleet: &Fleet) -> Vec<u64> {
    let statuses = fleet.pods.iter().map(|pod| admin::status(&Admin(pod.limiter.clone(), Telemetry::new())));
    statuses.map(|status| status.limits[0].excess.as_ref().map_or(0, |excess| excess.amount)).collect()
}

/// Returns a quota of each kind, and the most that one slice may use. For the bucket, that includes 7,272 ms of refill.
fn kinds() -> [(Quota, u64); 3] {
    let minute = Quota::tokens(60_000).per_minute();
    [(minute, 60_000), (minute.sliding(), 60_000), (minute.bucket(60_000), 67_272)]
}

fn rested(quota: Quota) -> Fleet {
    let mut fleet = Fleet::joined(quota, START - MINUTE, 3);
    fleet.run_until(START + 5_000);
    fleet
}

fn reserve(fleet: &Fleet, pod: usize) -> Permit<'static> {
    fleet.pods[pod].handle.try_acquire(Claim::tokens(1_000)).unwrap().into_owned()
}

#[test]
fn every_pod_reports_the_fleets_excess_for_fifteen_minutes() {
    for (quota, most) in cases(kinds()) {
        // After 56 s, the request's window has ended.
        for (over, seconds) in cases([(500, 56), (500, 1), (0, 1)]) {
            let mut fleet = rested(quota);
            let [first, second] = [0, 1].map(|pod| reserve(&fleet, pod));
            fleet.run(10 * seconds);
            first.settle(most / 2);
            second.settle(most / 2 + over);
            fleet.run(5);
            assert_eq!(excess(&fleet), [over; 3], "{quota}, after {seconds} s");
            fleet.run_until(START + 15 * MINUTE);
            assert_eq!(excess(&fleet), [over; 3], "{quota}, after {seconds} s");
            fleet.run_until(START + 16 * MINUTE);
            assert_eq!(excess(&fleet), [0; 3], "{quota}");
        }
    }
}

#[test]
fn a_response_that_outlasts_its_windows_account_counts_on_its_own_pod() {
    let [fixed, sliding, _] = kinds();
    for (quota, most) in cases([fixed, sliding]) {
        let mut fleet = rested(quota);
        let [long, short] = [0, 0].map(|pod| reserve(&fleet, pod));
        reserve(&fleet, 1).settle(2_000);
        fleet.run_until(START + 9 * MINUTE);
        long.settle(most);
        assert_eq!(excess(&fleet), [3_000, 0, 0], "{quota}");
        short.settle(100);
        assert_eq!(excess(&fleet), [2_100, 0, 0], "{quota}");
    }
}

#[test]
fn a_buckets_late_overrun_counts_on_every_pod_when_it_is_reported() {
    let [.., (bucket, most)] = kinds();
    let mut fleet = rested(bucket);
    let long = reserve(&fleet, 0);
    fleet.run_until(START + 9 * MINUTE);
    long.settle(1_000 + most + 500);
    fleet.run(5);
    assert_eq!(excess(&fleet), [500; 3]);
}

#[test]
fn slices_add_up_as_their_kind_of_window_defines() {
    let [fixed, sliding, bucket] = kinds().map(|(quota, _)| quota);
    let cases = [
        (fixed, 45_000, 40_000),
        (fixed, 60_000, 0),
        (sliding, 45_000, 40_000),
        (sliding, 60_000, 0),
        (bucket, 3 * 7_272, 40_000 - 4 * 7_272),
        (bucket, 5 * 7_272, 0),
    ];
    for (quota, apart_ms, expected) in cases {
        let mut fleet = rested(quota);
        let first = reserve(&fleet, 0);
        fleet.run_until(fleet.now_ms + apart_ms);
        reserve(&fleet, 1).settle(50_000);
        first.settle(50_000);
        fleet.run(5);
        assert_eq!(excess(&fleet), [expected; 3], "{quota}, {apart_ms} ms apart");
    }
}

#[test]
fn a_limit_that_is_full_and_then_lowered_has_no_excess() {
    for (quota, _) in cases(kinds()) {
        let mut fleet = rested(quota);
        for step in 0..100 {
            if step == 50 {
                let lower = Quota::tokens(20_000).per_minute().of_kind(quota.kind()).unwrap();
                (0..3).for_each(|pod| fleet.reload(pod, [lower]));
            }
            fleet.drain_all(10);
            fleet.run(50);
            assert_eq!(excess(&fleet), [0; 3], "{quota}, step {step}");
        }
    }
}
