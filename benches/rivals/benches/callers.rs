//! Benchmark of per-caller limits: the time of a decision, compared with a deployment's and with the keyed checks
//! of governor and rateguard, and the memory per caller.
//!
//! `cargo bench -p quotum-bench --features rivals --bench callers` takes about 30 s and prints the Markdown tables for
//! docs/internals/measurements.md. Exits with 1 if a million callers exceed the memory target. Times are CPU time and
//! include reading the clock.

use std::hint::black_box;
use std::num::NonZeroU32;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use allocation_counter::measure;
use governor::RateLimiter;
use quotum::{Caller, Callers, Claim, Limiter, Quota};
use quotum_bench::{Contender, Times, race};

const SHORT: Times = Times { rounds: 2_001, batch: Duration::from_micros(200) };

/// Batches long enough to visit every caller several times, so that a contender has the CPU caches to itself.
const LONG: Times = Times { rounds: 21, batch: Duration::from_millis(150) };

/// The number of callers in the lookup benchmarks.
const KNOWN: u32 = 100_000;

/// The number of callers in the memory benchmark, and their memory target.
const MANY: u32 = 1_000_000;
const MAX_MB: f64 = 300.0;

const TOKENS: u64 = 4;

fn main() -> ExitCode {
    println!("| operation | fastest, ns | median, ns | ratio | compared with |");
    println!("|---|---:|---:|---:|---|");
    print_race(&kept(), SHORT);
    print_race(&among_few(), SHORT);
    print_race(&by_name("a caller by its name: 1,000 of 100,000 come", 1_000), LONG);
    print_race(&by_name("a caller by its name: all 100,000 come in turn", KNOWN as usize), LONG);
    print_race(&by_name("the same, while the two push one another out of the cache", KNOWN as usize), SHORT);
    let mut held = None;
    let bytes = measure(|| held = Some(spend(MANY))).bytes_current as f64;
    drop(held);
    let is_met = bytes / 1e6 <= MAX_MB;
    println!(
        "\n{MANY} callers that have used their limit: {:.0} MB, {:.0} bytes each",
        bytes / 1e6,
        bytes / f64::from(MANY)
    );
    if is_met { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_race(contenders: &[Contender<'_>], times: Times) {
    let figures = race(contenders, 1, times);
    for (contender, own) in contenders.iter().zip(&figures) {
        let rival = contender.rival().and_then(|name| contenders.iter().position(|other| other.name() == name));
        let ratio = rival.and_then(|rival| own.ratio_to(&figures[rival]));
        let ratio = ratio.map_or(String::new(), |ratio| format!("{ratio:.2}"));
        let [min, median] = [own.min(), own.median()].map(|ns| ns.unwrap_or(f64::NAN));
        println!("| {} | {min:.0} | {median:.0} | {ratio} | {} |", contender.name(), contender.rival().unwrap_or(""));
    }
}

fn kept() -> Vec<Contender<'static>> {
    const DEPLOYMENT: &str = "a deployment's kept handle";
    const REFUNDING: &str = "a deployment's kept handle, with a refund";
    let quota = Quota::tokens(Quota::MAX_AMOUNT).per_minute();
    let deployments = Limiter::builder().deployment("gpt-4o", [quota]).build().expect("the configuration is valid");
    let handle = deployments.handle("gpt-4o").expect("it was configured");
    let (_limiter, callers) = users(KNOWN);
    let kept = caller(&callers, 1);
    let refunding = handle.clone();
    let refunded = caller(&callers, 2);
    vec![
        Contender::new(DEPLOYMENT, None, move |_, n| {
            for _ in 0..n {
                handle
                    .try_acquire(black_box(Claim::tokens(TOKENS)))
                    .expect("the quota is large enough")
                    .settle(black_box(TOKENS));
            }
        }),
        Contender::new("a caller's kept handle", Some(DEPLOYMENT), move |_, n| (0..n).for_each(|_| admit(&kept))),
        Contender::new(REFUNDING, None, move |_, n| {
            for _ in 0..n {
                refunding
                    .try_acquire(black_box(Claim::tokens(TOKENS)))
                    .expect("the quota is large enough")
                    .settle(black_box(1));
            }
        }),
        Contender::new("a caller's kept handle, with a refund", Some(REFUNDING), move |_, n| {
            for _ in 0..n {
                refunded
                    .try_acquire(black_box(Claim::tokens(TOKENS)))
                    .expect("the quota is large enough")
                    .settle(black_box(1));
            }
        }),
    ]
}

/// Returns quotum and governor as contenders that look up a caller by name for each request. Both track `KNOWN`
/// callers, of which `active` send requests.
fn by_name(title: &'static str, active: usize) -> Vec<Contender<'static>> {
    const KEYED: &str = "governor keyed `check_key_n`";
    let (_limiter, callers) = users(KNOWN);
    let keyed = RateLimiter::keyed(governor::Quota::per_second(NonZeroU32::MAX));
    for number in (0..KNOWN).chain(0..KNOWN) {
        admit(&caller(&callers, number));
        drop(keyed.check_key(&name(number)));
    }
    let [ours, theirs] = [0, 0].map(AtomicUsize::new);
    vec![
        Contender::new(title, Some(KEYED), move |_, n| {
            turns(&ours, n, active).for_each(|number| admit(&caller(&callers, number)));
        }),
        Contender::new(KEYED, None, move |_, n| {
            for number in turns(&theirs, n, active) {
                let tokens = NonZeroU32::new(TOKENS as u32).expect("it is not zero");
                keyed
                    .check_key_n(black_box(&name(number)), tokens)
                    .expect("it fits")
                    .expect("the quota is large enough");
            }
        }),
    ]
}

/// Returns quotum and rateguard as contenders that decide by name among 1,000 keys, on a node without peers.
fn among_few() -> Vec<Contender<'static>> {
    const RATEGUARD: &str = "rateguard `check`";
    const KEYS: usize = 1_000;
    let names = Vec::from_iter((0..KEYS).map(|key| format!("the-user-no-{key:04}")));
    let their_names = names.clone();
    let (_limiter, callers) = users(KEYS as u32);

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime can be built");
    let builder = rateguard::Guard::builder().bind("127.0.0.1:0").limit(1_000_000_000);
    let guard = runtime.block_on(async { builder.spawn() }).expect("the configuration is valid");

    let ours = AtomicUsize::new(0);
    let theirs = AtomicUsize::new(0);
    vec![
        Contender::new("a caller by its name, among 1,000", Some(RATEGUARD), move |_, n| {
            let first = ours.fetch_add(n, Ordering::Relaxed);
            for turn in first..first + n {
                admit(&callers.caller([black_box(&names[turn % KEYS])]));
            }
        }),
        Contender::new(RATEGUARD, None, move |_, n| {
            // The node runs for as long as this closure owns its runtime.
            let _ = &runtime;
            let first = theirs.fetch_add(n, Ordering::Relaxed);
            for turn in first..first + n {
                assert!(guard.check(black_box(&their_names[turn % KEYS])).is_allowed());
            }
        }),
    ]
}

/// Returns the next `n` callers. A batch continues where the last one ended, so that all active callers are visited and
/// not only those in the CPU cache.
fn turns(next: &AtomicUsize, n: usize, active: usize) -> impl Iterator<Item = u32> {
    let first = next.fetch_add(n, Ordering::Relaxed);
    (first..first + n).map(move |turn| (turn % active) as u32 * 7_919 % KNOWN)
}

#[inline(always)]
fn admit(caller: &Caller) {
    caller.try_acquire(black_box(Claim::tokens(TOKENS))).expect("the quota is large enough").settle(black_box(TOKENS));
}

fn users(count: u32) -> (Limiter, Callers) {
    let limiter = Limiter::builder().build().expect("the configuration is valid");
    let quota = Quota::tokens(Quota::MAX_AMOUNT).per_minute();
    let callers = limiter.callers("user", [quota]).expect("the limit is valid").at_most(2 * count as usize);
    (limiter, callers)
}

/// Returns a 16-byte caller name. It is computed instead of looked up, because a real request already carries the name.
fn name(number: u32) -> [u8; 16] {
    (u128::from_be_bytes(*b"the-user-no-0000") + u128::from(number)).to_be_bytes()
}

fn caller(callers: &Callers, number: u32) -> Caller {
    callers.caller([black_box(&name(number)[..])])
}

/// Returns a limiter in which this many callers have a reservation in the current window.
fn spend(callers: u32) -> (Limiter, Callers) {
    let (limiter, users) = users(callers);
    for number in 0..callers {
        admit(&caller(&users, number));
    }
    (limiter, users)
}
