//! What limits for any caller cost: a decision beside that of a deployment and governor's keyed check, and memory.
//!
//! `cargo bench -p quotum-bench --features rivals --bench callers`, about 30 s. Prints the Markdown tables that docs/performance.md quotes,
//! and exits with 1 if a million callers take more memory than they may. Times are CPU time, clock included.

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

/// Turns in which every caller comes several times, so that a contender has the caches to itself.
const LONG: Times = Times { rounds: 21, batch: Duration::from_millis(150) };

/// Callers among whom one is found by its name.
const KNOWN: u32 = 100_000;

/// Callers whose memory is counted, and the most MB for them.
const MANY: u32 = 1_000_000;
const MAX_MB: f64 = 300.0;

const TOKENS: u64 = 4;

fn main() -> ExitCode {
    println!("| one operation | fastest, ns | median, ns | ratio | to |");
    println!("|---|---:|---:|---:|---|");
    print_race(&kept(), SHORT);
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
    let deployments = Limiter::builder().deployment("gpt-4o", [quota]).build().expect("the configuration is right");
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
                    .expect("there is enough")
                    .settle(black_box(TOKENS));
            }
        }),
        Contender::new("a caller's kept handle", Some(DEPLOYMENT), move |_, n| (0..n).for_each(|_| ask(&kept))),
        Contender::new(REFUNDING, None, move |_, n| {
            for _ in 0..n {
                refunding.try_acquire(black_box(Claim::tokens(TOKENS))).expect("there is enough").settle(black_box(1));
            }
        }),
        Contender::new("a caller's kept handle, with a refund", Some(REFUNDING), move |_, n| {
            for _ in 0..n {
                refunded.try_acquire(black_box(Claim::tokens(TOKENS))).expect("there is enough").settle(black_box(1));
            }
        }),
    ]
}

/// Returns quotum and governor with all known callers, of whom so many come.
fn by_name(title: &'static str, come: usize) -> Vec<Contender<'static>> {
    const KEYED: &str = "governor keyed `check_key_n`";
    let (_limiter, callers) = users(KNOWN);
    let keyed = RateLimiter::keyed(governor::Quota::per_second(NonZeroU32::MAX));
    for number in (0..KNOWN).chain(0..KNOWN) {
        ask(&caller(&callers, number));
        drop(keyed.check_key(&name(number)));
    }
    let [ours, theirs] = [0, 0].map(AtomicUsize::new);
    vec![
        Contender::new(title, Some(KEYED), move |_, n| {
            turns(&ours, n, come).for_each(|number| ask(&caller(&callers, number)));
        }),
        Contender::new(KEYED, None, move |_, n| {
            for number in turns(&theirs, n, come) {
                let tokens = NonZeroU32::new(TOKENS as u32).expect("it is not zero");
                keyed.check_key_n(black_box(&name(number)), tokens).expect("it fits").expect("there is enough");
            }
        }),
    ]
}

/// Returns the next `n` callers. A batch goes on where the last one ended, so that all callers come and not only those in the cache.
fn turns(next: &AtomicUsize, n: usize, come: usize) -> impl Iterator<Item = u32> {
    let first = next.fetch_add(n, Ordering::Relaxed);
    (first..first + n).map(move |turn| (turn % come) as u32 * 7_919 % KNOWN)
}

#[inline(always)]
fn ask(caller: &Caller) {
    caller.try_acquire(black_box(Claim::tokens(TOKENS))).expect("there is enough").settle(black_box(TOKENS));
}

fn users(most: u32) -> (Limiter, Callers) {
    let limiter = Limiter::builder().build().expect("the configuration is right");
    let quota = Quota::tokens(Quota::MAX_AMOUNT).per_minute();
    let callers = limiter.callers("user", [quota]).expect("it can be kept").at_most(2 * most as usize);
    (limiter, callers)
}

/// Returns a name of 16 bytes. It is made and not looked up, because a request brings its caller's name along.
fn name(number: u32) -> [u8; 16] {
    (u128::from_be_bytes(*b"the-user-no-0000") + u128::from(number)).to_be_bytes()
}

fn caller(callers: &Callers, number: u32) -> Caller {
    callers.caller([black_box(&name(number)[..])])
}

/// Returns a limiter with so many callers that have reserved something in the running window.
fn spend(callers: u32) -> (Limiter, Callers) {
    let (limiter, users) = users(callers);
    for number in 0..callers {
        ask(&caller(&users, number));
    }
    (limiter, users)
}
