//! Tests `provider: azure` against both ways Azure may count usage (fixed minutes or a token bucket), and during a
//! rollout from pods without the bucket.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;

use quotum::config::{Flags, parse};
use quotum::ledger::{Directory, RosterSettings};
use quotum::{Claim, Quota};

use crate::fleet::{self, Fleet};
use crate::size::cases;

const LIMIT: u64 = 60_000;
const MINUTE: u64 = 60_000;
const START: u64 = 1_000 * MINUTE;

/// Times in milliseconds, and the tokens that were admitted at each.
type Traffic = Vec<(u64, u64)>;

/// Returns the quotas of an Azure deployment whose limit has these extra fields.
fn quotas(fields: &str) -> Vec<Quota> {
    let limits = format!("limits: [{{ unit: tokens, amount: {LIMIT}, window: 60s, {fields} }}]");
    let text = format!("deployments: [{{ model: m, upstream: 'http://h/v1', provider: azure, {limits} }}]");
    parse(&text, "azure.yaml", &|_| None, &Flags::default()).unwrap().deployments[0].quotas.clone()
}

/// Starts a pod with these quotas at address number `slot`, and gives it the addresses of all three pods.
fn start(fleet: &mut Fleet, slot: usize, quotas: &[Quota]) {
    (fleet.quota, fleet.second_quota) = (quotas[0], quotas.get(1).copied());
    let pod = fleet.start(slot, Directory::Static, RosterSettings::default());
    fleet.list(pod, &[0, 1, 2].map(fleet::address));
}

fn three_pods(quotas: &[Quota]) -> Fleet {
    let mut fleet = Fleet::new(quotas[0], START + 1_000);
    (0..3).for_each(|slot| start(&mut fleet, slot, quotas));
    fleet.run(3);
    fleet
}

/// In each of these seconds, every pod spends its own quota and whatever its peers transfer to it. Returns what was
/// admitted.
fn saturate(fleet: &mut Fleet, seconds: std::ops::Range<u64>) -> Traffic {
    let mut traffic = Traffic::new();
    for second in seconds {
        fleet.run_until(START + second * 1_000);
        let handles: Vec<_> = fleet.pods.iter().filter(|pod| pod.alive).map(|pod| pod.handle.clone()).collect();
        for handle in handles {
            let (mut waiting, wakes) = (handle.acquire(Claim::tokens(100)), Arc::default());
            let mut result = fleet::poll(&mut waiting, &wakes);
            if result.is_pending() {
                fleet.settle();
                result = fleet::poll(&mut waiting, &wakes);
            }
            if let Poll::Ready(Ok(mut permit)) = result {
                permit.start();
                traffic.push((fleet.now_ms, 100));
            }
        }
        traffic.push((fleet.now_ms, fleet.drain_all(100)));
    }
    traffic
}

fn by_minute(traffic: &Traffic) -> Vec<u64> {
    let mut minutes = BTreeMap::new();
    traffic.iter().for_each(|(at, tokens)| *minutes.entry(at / MINUTE).or_insert(0) += tokens);
    minutes.into_values().collect()
}

/// Returns how many tokens an upstream with fixed minutes rejects.
fn rejected_by_fixed_minutes(traffic: &Traffic) -> u64 {
    by_minute(traffic).into_iter().map(|tokens| tokens.saturating_sub(LIMIT)).sum()
}

/// Returns how many tokens an upstream with a token bucket rejects.
fn rejected_by_bucket(traffic: &Traffic) -> u64 {
    let (mut level, mut last, mut rejected) = (LIMIT, START, 0);
    for (at, tokens) in traffic {
        level = LIMIT.min(level + (at - last) * LIMIT / MINUTE);
        rejected += tokens.saturating_sub(level);
        (level, last) = (level.saturating_sub(*tokens), *at);
    }
    rejected
}

#[test]
fn only_both_kinds_together_are_safe_against_both_upstreams() {
    for (fields, expected) in
        cases([("", [false, false]), ("kind: fixed", [false, true]), ("kind: bucket, burst: 60000", [true, false])])
    {
        // Load that starts late in a minute is the worst case for a bucket, and early in one for fixed minutes.
        let runs = Vec::from_iter(cases([114, 62]).map(|from| saturate(&mut three_pods(&quotas(fields)), from..300)));
        let is_rejected = [rejected_by_fixed_minutes, rejected_by_bucket].map(|by| runs.iter().any(|run| by(run) > 0));
        assert_eq!(is_rejected, expected, "{fields}");
        for run in &runs {
            let last_two: u64 = by_minute(run)[2..].iter().sum();
            assert!(last_two >= 2 * LIMIT * 95 / 100, "{fields}: {:?}", by_minute(run));
        }
    }
}

#[test]
fn pods_with_and_without_the_bucket_share_the_limit_during_a_rollout() {
    let (old, new) = (quotas("kind: fixed"), quotas(""));
    for (from, to) in cases([(&old, &new), (&new, &old)]) {
        let mut fleet = three_pods(from);
        let mut traffic = saturate(&mut fleet, 2..40);
        for (slot, second) in [(0, 40), (1, 130), (2, 220)] {
            fleet.pods[slot].limiter.with_ledger(|ledger, now| ledger.leave(now));
            fleet.run(5);
            fleet.kill(slot);
            start(&mut fleet, slot, to);
            traffic.extend(saturate(&mut fleet, second + 1..second + 90));
        }
        traffic.extend(saturate(&mut fleet, 310..420));
        let minutes = by_minute(&traffic);
        assert!(minutes.iter().all(|tokens| (LIMIT * 80 / 100..=LIMIT).contains(tokens)), "{minutes:?}");
    }
}
