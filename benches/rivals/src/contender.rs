//! The rate limiters compared in the `admit` benchmark. All use the same token amount, keys and order.
//!
//! Invariant: every request is admitted and every result is checked, so each contender does the full work of an
//! admission.

use std::hint::black_box;
use std::num::NonZeroU32;
use std::time::Duration;

use governor::RateLimiter;
use limitador::limit::{Context, Limit, Namespace};
use quotum::{Claim, Handle, Limiter, Quota};

use crate::measure::Contender;

/// Tokens per request. It is small because governor's highest rate is one token per nanosecond, and every request must
/// be admitted.
const TOKENS: u32 = 4;

/// The number of keys that the keyed contenders cycle through, like the deployments of one pod.
const KEYS: usize = 64;

/// Returns all contenders, in the order of the table.
pub fn contenders() -> Vec<Contender<'static>> {
    const DIRECT: &str = "governor `check_n`";
    const ALONE: &str = "quotum decision alone";
    const KEYED: &str = "governor keyed `check_key_n`";
    let names: Vec<String> = (0..KEYS).map(|key| format!("gpt-4o-region-{key:02}")).collect();
    vec![
        quotum_decision(ALONE, DIRECT, handle()),
        quotum_decision("quotum decision of a class", ALONE, class()),
        quotum_settle("quotum acquire + settle", DIRECT),
        governor_direct(DIRECT),
        governor_one("governor `check`", DIRECT),
        quotum_by_key("quotum by key, acquire + settle", KEYED, names.clone()),
        quotum_owned("quotum by key, `handle()`", KEYED, names.clone()),
        governor_keyed(KEYED, names.clone()),
        limitador("limitador in-memory, by key", KEYED, names),
    ]
}

/// `try_acquire` and `start`, without a settlement. The reservation stays charged.
fn quotum_decision(name: &'static str, rival: &'static str, handle: Handle) -> Contender<'static> {
    Contender::new(name, Some(rival), move |_, n| {
        for _ in 0..n {
            let mut permit = handle.try_acquire(black_box(claim())).expect("the quota is large enough");
            permit.start();
            black_box(&permit); // A real caller would hold the permit.
        }
    })
}

/// `try_acquire`, then a settlement for exactly the reserved amount.
fn quotum_settle(name: &'static str, rival: &'static str) -> Contender<'static> {
    let handle = handle();
    Contender::new(name, Some(rival), move |_, n| {
        for _ in 0..n {
            let permit = handle.try_acquire(black_box(claim())).expect("the quota is large enough");
            permit.settle(black_box(u64::from(TOKENS)));
        }
    })
}

/// Looks up the deployment by its id, then acquires and settles.
fn quotum_by_key(name: &'static str, rival: &'static str, names: Vec<String>) -> Contender<'static> {
    let limiter = limiter(&names);
    Contender::new(name, Some(rival), move |thread, n| {
        for name in turns(&names, thread, n) {
            let handle = limiter.get(black_box(name)).expect("it was configured");
            let permit = handle.try_acquire(black_box(claim())).expect("the quota is large enough");
            permit.settle(black_box(u64::from(TOKENS)));
        }
    })
}

/// Like `quotum_by_key`, but with an owned handle, which updates two reference counts.
fn quotum_owned(name: &'static str, rival: &'static str, names: Vec<String>) -> Contender<'static> {
    let limiter = limiter(&names);
    Contender::new(name, Some(rival), move |thread, n| {
        for name in turns(&names, thread, n) {
            let handle = limiter.handle(black_box(name)).expect("it was configured");
            let permit = handle.try_acquire(black_box(claim())).expect("the quota is large enough");
            permit.settle(black_box(u64::from(TOKENS)));
        }
    })
}

fn governor_direct(name: &'static str) -> Contender<'static> {
    let limiter = RateLimiter::direct(governor_quota());
    Contender::new(name, None, move |_, n| {
        for _ in 0..n {
            limiter.check_n(black_box(tokens())).expect("fits").expect("the quota is large enough");
        }
    })
}

fn governor_one(name: &'static str, rival: &'static str) -> Contender<'static> {
    let limiter = RateLimiter::direct(governor_quota());
    Contender::new(name, Some(rival), move |_, n| {
        for _ in 0..n {
            limiter.check().expect("the quota is large enough");
        }
    })
}

fn governor_keyed(name: &'static str, names: Vec<String>) -> Contender<'static> {
    let limiter = RateLimiter::keyed(governor_quota());
    Contender::new(name, None, move |thread, n| {
        for name in turns(&names, thread, n) {
            let answer = limiter.check_key_n(black_box(name), black_box(tokens()));
            answer.expect("fits").expect("the quota is large enough");
        }
    })
}

/// limitador's cheapest configuration: one limit per namespace, and no conditions.
fn limitador(name: &'static str, rival: &'static str, names: Vec<String>) -> Contender<'static> {
    let limiter = limitador::RateLimiter::new(KEYS as u64 * 2);
    let namespaces: Vec<Namespace> = names.iter().map(|name| Namespace::from(name.as_str())).collect();
    for namespace in &namespaces {
        limiter.add_limit(Limit::new(namespace.clone(), u64::MAX / 2, 86_400, [], []));
    }
    let context = Context::default();
    Contender::new(name, Some(rival), move |thread, n| {
        for namespace in turns(&namespaces, thread, n) {
            let answer = limiter.check_rate_limited_and_update(black_box(namespace), &context, u64::from(TOKENS));
            assert!(!black_box(answer.expect("in-memory storage does not fail")).limited, "the quota is large enough");
        }
    })
}

/// Cycles through the keys. Each thread starts at a different one.
fn turns<T>(keys: &[T], thread: usize, n: usize) -> impl Iterator<Item = &T> {
    keys.iter().cycle().skip(thread * keys.len() / 2 % keys.len()).take(n)
}

fn handle() -> Handle {
    limiter(&["gpt-4o".to_owned()]).handle("gpt-4o").expect("it was configured")
}

/// Returns the handle of one of three classes that share a limit.
fn class() -> Handle {
    let quota = Quota::tokens(Quota::MAX_AMOUNT).per(Duration::from_secs(86_400));
    let builder = Limiter::builder().deployment("gpt-4o", [quota]).classes("gpt-4o", [("prod", 7), ("dev", 3)]);
    let limiter = builder.build().expect("the configuration is valid");
    limiter.handle("gpt-4o").expect("it was configured").class("dev").expect("it was configured")
}

fn limiter(names: &[String]) -> Limiter {
    let quota = Quota::tokens(Quota::MAX_AMOUNT).per(Duration::from_secs(86_400));
    let builder = names.iter().fold(Limiter::builder(), |builder, name| builder.deployment(name, [quota]));
    builder.build().expect("the configuration is valid")
}

fn claim() -> Claim {
    Claim::tokens(u64::from(TOKENS))
}

/// One token per nanosecond, governor's highest rate.
fn governor_quota() -> governor::Quota {
    governor::Quota::per_second(NonZeroU32::MAX)
}

const fn tokens() -> NonZeroU32 {
    NonZeroU32::new(TOKENS).expect("not zero")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_contender_admits_every_request() {
        for contender in contenders() {
            // A rejection panics.
            contender.run(0, 2_000);
            contender.run(1, 2_000);
        }
    }

    #[test]
    fn every_rival_is_a_contender() {
        let all = contenders();
        for rival in all.iter().filter_map(Contender::rival) {
            assert!(all.iter().any(|contender| contender.name() == rival), "{rival}");
        }
    }
}
