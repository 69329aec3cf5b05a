//! What it brings to wait for answers that end, and how many waits are in vain.
//!
//! Windows of a minute under a load that lasts, with the real meter and limiter and a clock of the test. See the
//! figures with
//!
//! ```console
//! cargo test --test waits -- --nocapture
//! ```
//!
//! and those of other loads and waits with `--release`.

#![cfg(feature = "tower")]
#![allow(missing_docs)]

mod fleet;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use fleet::asked::{Asked, Chance, agent, chat, counted, duration_ms, even};
use fleet::{Fleet, ManualClock, WakeCount, address, poll};
use quotum::layer::parts::{Charge, Meter, Prompts};
use quotum::layer::{Metering, Tokenizer};
use quotum::ledger::{Directory, RosterSettings};
use quotum::{Acquire, Claim, Denied, Handle, Limiter, Permit, Policy, Quota};

const WINDOW_MS: u64 = 60_000;

/// The proxy's default.
const WAIT: Duration = Duration::from_secs(5);

type Asks = fn(&mut Chance) -> Asked;
type Takes = fn(&Asked) -> f64;

/// How many times the limit is offered, and for how many seconds requests may wait.
const OFFERED: [(f64, u64); 6] = [(0.8, 5), (1.2, 5), (3.0, 0), (3.0, 3), (3.0, 5), (3.0, 10)];

/// What became of the requests of some windows.
#[derive(Debug, Default)]
struct Outcome {
    /// Tokens in final charges.
    used: u64,
    /// How long requests waited that were served after it.
    served_ms: Vec<u64>,
    /// How many were refused after a wait.
    in_vain: usize,
}

impl Outcome {
    fn waits(&self) -> usize {
        self.served_ms.len() + self.in_vain
    }
}

/// A pod without peers, whose time passes as a test says.
struct Pod<'a> {
    clock: &'a ManualClock,
    limiter: &'a Limiter,
    handle: &'a Handle,
    meter: Arc<Meter>,
    waiting: Vec<(u64, Asked, Acquire<'a>)>,
    /// Requests in flight, by when their answers end.
    ends: BinaryHeap<Reverse<(u64, u64)>>,
    open: BTreeMap<u64, (Charge, Asked)>,
    /// How many milliseconds an answer takes.
    takes: Takes,
    outcome: Outcome,
}

impl<'a> Pod<'a> {
    /// Lets time pass until `to`, with all that happens by then.
    fn pass(&mut self, to: u64) {
        loop {
            let due = self.limiter.with_ledger(|ledger, _| ledger.poll_timeout()).map_or(u64::MAX, |due| due.unix_ms());
            let end = self.ends.peek().map_or(u64::MAX, |Reverse((at, _))| *at);
            let at = due.min(end);
            if at > to {
                return self.clock.set(to);
            }
            self.clock.set(at);
            if end <= at {
                let Some(Reverse((_, number))) = self.ends.pop() else { continue };
                let (mut charge, asked) = self.open.remove(&number).unwrap();
                charge.told(asked.usage().into());
                charge.settle();
            }
            if due <= at {
                self.limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
            }
            self.look(at);
        }
    }

    /// Takes what was decided about requests that wait.
    fn look(&mut self, now: u64) {
        for (since, asked, mut acquire) in std::mem::take(&mut self.waiting) {
            match poll(&mut acquire, &Arc::new(WakeCount::default())) {
                Poll::Pending => self.waiting.push((since, asked, acquire)),
                Poll::Ready(Ok(permit)) => {
                    self.outcome.served_ms.push(now - since);
                    self.begin(now, asked, permit);
                }
                Poll::Ready(Err(_)) => self.outcome.in_vain += 1,
            }
        }
    }

    fn ask(&mut self, now: u64, asked: Asked) -> Result<(), Denied> {
        let call = asked.call();
        let counted = asked.prompt as u64 + 8;
        let mut acquire =
            self.handle.acquire(self.meter.claim(&call, &Prompts::found([call.prompt, counted, counted]))).at_last();
        match poll(&mut acquire, &Arc::new(WakeCount::default())) {
            Poll::Pending => self.waiting.push((now, asked, acquire)),
            Poll::Ready(permit) => self.begin(now, asked, permit?),
        }
        Ok(())
    }

    fn begin(&mut self, now: u64, asked: Asked, permit: Permit<'a>) {
        let mut charge = Charge::new(permit.into_owned(), Arc::clone(&self.meter), Arc::new(()), &asked.call());
        charge.start();
        self.outcome.used += asked.usage().total;
        let number = self.open.last_key_value().map_or(0, |(last, _)| last + 1);
        self.open.insert(number, (charge, asked));
        self.ends.push(Reverse((now + (self.takes)(&asked) as u64, number)));
    }
}

/// Plays `act` on a pod with this limit, and returns what became of its requests.
fn with_pod(quota: Quota, wait: Duration, act: impl FnOnce(&mut Pod<'_>)) -> Outcome {
    let clock = ManualClock::default();
    clock.set(WINDOW_MS);
    let policy = Policy { wait, ..Policy::default() };
    let limiter = Limiter::builder().clock(clock.clone());
    let limiter = limiter.deployment_with("d", [quota], policy).build().unwrap();
    limiter.with_ledger(|ledger, _| ledger.drive());
    let handle = limiter.handle("d").unwrap();
    let meter = Arc::new(Meter::of(&handle, Metering::default()));
    let mut pod = Pod {
        clock: &clock,
        limiter: &limiter,
        handle: &handle,
        meter,
        waiting: Vec::new(),
        ends: BinaryHeap::new(),
        open: BTreeMap::new(),
        takes: duration_ms,
        outcome: Outcome::default(),
    };
    act(&mut pod);
    std::mem::take(&mut pod.outcome)
}

/// Offers `load` times the limit for so many windows.
fn run(limit: u64, asks: Asks, load: f64, wait: Duration, windows: u64) -> Outcome {
    let mut chance = Chance(1);
    let mean = (0..10_000).map(|_| asks(&mut chance).usage().total).sum::<u64>() as f64 / 10_000.0;
    let between = mean / (load * limit as f64) * WINDOW_MS as f64;
    with_pod(Quota::tokens(limit).per_minute(), wait, |pod| {
        let mut now = WINDOW_MS as f64;
        while now < ((windows + 1) * WINDOW_MS) as f64 {
            now -= between * chance.share().max(f64::MIN_POSITIVE).ln();
            pod.pass(now as u64);
            let asked = asks(&mut chance);
            let _ = pod.ask(now as u64, asked);
        }
    })
}

#[test]
fn at_most_three_in_ten_waits_are_in_vain() {
    let workloads: [(&str, u64, Asks); 4] = [
        ("even answers, counted prompts", 10_000, counted),
        ("even answers", 10_000, even),
        ("chats", 60_000, |chance| chat(chance, 400.0)),
        ("coding agents", 1_000_000, agent),
    ];
    // As many as an unoptimised build plays in a few seconds.
    let (windows, offered) = if cfg!(debug_assertions) { (10, &[(3.0, 5)][..]) } else { (200, &OFFERED[..]) };
    println!("{:30} {:>9}  load  wait   used   waits  in vain  served in", "", "limit");
    for (name, limit, asks) in workloads {
        for (load, wait) in offered {
            let mut outcome = run(limit, asks, *load, Duration::from_secs(*wait), windows);
            outcome.served_ms.sort_unstable();
            let median = outcome.served_ms.get(outcome.served_ms.len() / 2).copied().unwrap_or(0);
            let (used, waits) = (outcome.used as f64 / (limit * windows) as f64, outcome.waits());
            let in_vain = outcome.in_vain as f64 / waits.max(1) as f64;
            println!(
                "{name:30} {limit:>9} {load:>5} {wait:>3} s  {used:>5.2} {waits:>7} {in_vain:>8.2} {median:>7} ms"
            );
            assert!(*wait < 5 || in_vain <= 0.3, "{in_vain} of {waits}");
        }
    }
}

/// Offers a new pod four times its limit within half a second, and returns what became of it.
fn burst(limit: u64, tokenizer: Tokenizer, asks: impl Fn(&mut Chance) -> Asked, takes: Takes) -> Outcome {
    let (begins, requests) = (WINDOW_MS + 20_000, limit / 50);
    with_pod(Quota::tokens(limit).per_minute(), WAIT, |pod| {
        pod.takes = takes;
        pod.meter = Arc::new(Meter::of(pod.handle, Metering { tokenizer, ..Metering::default() }));
        let mut chance = Chance(2);
        for at in (0..requests).map(|number| begins + number * 500 / requests) {
            pod.pass(at);
            let _ = pod.ask(at, asks(&mut chance));
        }
        pod.pass(begins + 20_000);
    })
}

#[test]
fn a_burst_fills_a_limit_with_those_who_wait() {
    let uncapped: Asks = |chance| Asked { cap: None, ..counted(chance) };
    let chats: Asks = |chance| Asked { cap: None, ..chat(chance, 100.0) };
    // How much is used of a limit depends on how much more is reserved than answers take.
    let workloads: [(&str, u64, Asks, f64); 5] = [
        ("even answers, counted prompts", 10_000, counted, 0.7),
        ("the same without a cap", 100_000, uncapped, 0.5),
        ("the same without a cap", 1_000_000, uncapped, 0.5),
        ("chats without a cap", 100_000, chats, 0.45),
        ("chats without a cap", 1_000_000, chats, 0.45),
    ];
    for (name, limit, asks, least) in workloads {
        let outcome = burst(limit, Tokenizer::Bytes, asks, duration_ms);
        let used = outcome.used as f64 / limit as f64;
        println!(
            "{name:30} {limit:>9}: a burst uses {used:.2}; {} waited, {} in vain",
            outcome.waits(),
            outcome.in_vain
        );
        assert!(used >= least, "{name}: {used}");
    }
}

#[test]
fn a_burst_fills_a_limit_however_its_prompts_are_counted() {
    // Slower answers make room once within a wait, and not twice.
    let speeds: [(&str, Takes, f64); 2] = [("2 s", |_| 2_000.0, 0.7), ("2 to 6 s", duration_ms, 0.53)];
    let kinds = [Some(300), None].map(|cap| [Tokenizer::O200k, Tokenizer::Bytes].map(|tokenizer| (tokenizer, cap)));
    for (speed, takes, least) in speeds {
        for (kind, limit) in
            kinds.as_flattened().iter().flat_map(|kind| [4_000, 10_000, 100_000].map(|limit| (kind, limit)))
        {
            let outcome = burst(limit, kind.0, |chance| Asked { cap: kind.1, ..even(chance) }, takes);
            let used = outcome.used as f64 / limit as f64;
            let (waits, in_vain) = (outcome.waits(), outcome.in_vain);
            println!(
                "answers in {speed}, {kind:?}, limit {limit}: a burst uses {used:.2}; {waits} waited, {in_vain} in vain"
            );
            // Under the smallest limit answers are twice as long as the first guess.
            assert!(used >= least && used <= if limit == 4_000 { 1.45 } else { 1.0 });
        }
    }
}

#[test]
fn nobody_waits_for_what_answers_do_not_give_back() {
    let whole = Asked { bytes: 100.0, cap: Some(100), prompt: 100.0, output: 100.0 };
    // No answer gives a request back. That these give no tokens back shows when a wait's length has passed.
    for (quota, later) in [(Quota::requests(50), 0), (Quota::tokens(10_000), 5_001)] {
        with_pod(quota.per_minute(), WAIT, |pod| {
            let begins = WINDOW_MS + 20_000;
            pod.pass(begins);
            (0..50).for_each(|_| pod.ask(begins, whole).unwrap());
            pod.pass(begins + later);
            assert!(pod.waiting.is_empty() && pod.ask(begins + later, whole).is_err(), "{quota:?}");
        });
    }
}

#[test]
fn a_burst_waits_at_a_pod_whose_share_another_has_fetched() {
    let mut fleet = Fleet::new(Quota::tokens(9_000).per_minute(), WINDOW_MS);
    fleet.policy.wait = WAIT;
    for slot in 0..2 {
        fleet.start(slot, Directory::Static, RosterSettings::default());
        fleet.list(slot, &[address(0), address(1)]);
    }
    fleet.run_until(2 * WINDOW_MS + 20_000);
    let [first, second] = [0, 1].map(|pod| fleet.pods[pod].handle.clone());
    let wakes = Arc::new(WakeCount::default());
    let mut all = first.acquire(Claim::tokens(9_000)).at_last();
    assert!(poll(&mut all, &wakes).is_pending());
    fleet.settle();
    fleet.run(10);
    let Poll::Ready(Ok(all)) = poll(&mut all, &wakes) else { panic!("the other share was there") };

    let mut later = second.acquire(Claim::tokens(2_000)).at_last();
    assert!(poll(&mut later, &wakes).is_pending());
    fleet.run(10);
    all.settle(3_000);
    fleet.run(10);
    assert!(matches!(poll(&mut later, &wakes), Poll::Ready(Ok(_))));
}
