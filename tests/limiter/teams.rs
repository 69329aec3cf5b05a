//! A team's token limit in a fleet: the order of its queue, and the repayment of its overruns.

use std::task::Poll;

use quotum::Quota;
use quotum::layer::parts::Overruns::{self, Prevent, Repay};
use quotum::layer::parts::Profile;
use quotum::layer::{Reserve, Tokenizer};
use quotum::ledger::WindowKind;

use crate::fleet::keys::Key;
use crate::fleet::requests::{Request, Rng};
use crate::fleet::responses::{Reply, Response};
use crate::fleet::simulation::{MINUTE, PendingRequest, Simulation};
use crate::size::cases;

const LIMIT: u64 = 100_000;

/// Responses take 20 ms for each token.
fn team(pods: usize, quota: Quota, overruns: Overruns) -> Simulation {
    let mut team = Simulation::new(pods, 1_000_000_000, Tokenizer::Bytes, |request| 20.0 * request.output);
    team.key = Some(Key::new(&team.fleet, quota).with(overruns));
    team
}

fn chat(max_tokens: impl Into<Option<u64>>, output: u64) -> Request {
    Request { bytes: 400.0, max_tokens: max_tokens.into(), prompt: 100.0, output: output as f64 }
}

enum Worker {
    IdleUntil(u64),
    Queued(u64, PendingRequest),
    Served(Box<Response>),
}

/// Workers that send their next request as soon as they have a response.
struct Pool {
    workers: Vec<Worker>,
    request: Request,
    reply: Reply,
    response_ms: f64,
    /// Whether each worker stays at one pod. Otherwise each request goes to a random one.
    is_sticky: bool,
    rng: Rng,
    waits_ms: Vec<u64>,
    rejected: usize,
}

impl Pool {
    fn new(workers: usize, request: Request, response_ms: f64) -> Self {
        let workers = (0..workers).map(|_| Worker::IdleUntil(0)).collect();
        Self {
            workers,
            request,
            reply: Reply::Whole,
            response_ms,
            is_sticky: true,
            rng: Rng(1),
            waits_ms: Vec::new(),
            rejected: 0,
        }
    }

    fn run_until(&mut self, team: &mut Simulation, end_ms: u64) {
        while team.fleet.now_ms < end_ms {
            let now = team.fleet.now_ms;
            for (number, worker) in self.workers.iter_mut().enumerate() {
                let is_free = match worker {
                    Worker::IdleUntil(at) => *at <= now,
                    Worker::Queued(..) => false,
                    Worker::Served(response) => !response.read(now),
                };
                if is_free {
                    let pods = team.fleet.pods.len();
                    let pod = if self.is_sticky { number % pods } else { self.rng.between(0.0, pods as f64) as usize };
                    *worker = Worker::Queued(now, team.begin(pod, self.request, self.reply));
                }
                let Worker::Queued(since, pending) = worker else { continue };
                match team.poll(pending) {
                    Poll::Pending => {}
                    Poll::Ready(Ok(admitted)) => {
                        self.waits_ms.push(now - *since);
                        let ms = (self.response_ms * self.rng.between(0.75, 1.25)) as u64;
                        *worker =
                            Worker::Served(Response::new(admitted.charge, &self.request, self.reply, now, ms).into());
                    }
                    Poll::Ready(Err(retry_after)) => {
                        self.rejected += 1;
                        *worker = Worker::IdleUntil(now + retry_after.unwrap().as_millis() as u64);
                    }
                }
            }
            team.step();
        }
    }
}

#[test]
fn a_worker_does_not_take_back_its_own_refund() {
    // There is no order between pods, so 21 sticky workers can overload one of three (docs/decisions/0094).
    for (pods, workers, is_sticky) in cases([(1, 12, true), (3, 12, true), (3, 21, false)]) {
        let mut team = team(pods, Quota::tokens(LIMIT).per_minute(), Prevent);
        let mut pool = Pool { is_sticky, ..Pool::new(workers, chat(16_384, 200), 4_000.0) };
        pool.run_until(&mut team, MINUTE + 180_000);
        let longest = pool.waits_ms.iter().max().unwrap();
        assert!(
            pool.rejected == 0 && *longest < 30_000,
            "{pods} pods, {workers}: {} fail, {longest} ms",
            pool.rejected
        );
    }
}

#[test]
fn a_large_request_blocks_no_small_ones_and_gets_its_turn() {
    for (reserve, max_tokens) in [(Reserve::Auto, 128_000), (Reserve::Bound, 55_000)] {
        let mut team = team(1, Quota::tokens(LIMIT).per_minute(), Prevent);
        team.reserve = reserve;
        team.send(0, chat(max_tokens, 1_500));
        team.send(0, chat(max_tokens, 1_500));
        let mut pool = Pool::new(30, Request { prompt: 5.0, ..chat(4_096, 5) }, 1_000.0);
        pool.run_until(&mut team, MINUTE + 50_000);
        assert!(matches!(team.served[..], [0, 30_000..32_000]), "{reserve:?}: {:?}", team.served);
        let longest = pool.waits_ms.iter().max().unwrap();
        assert!(pool.rejected == 0 && *longest < 6_000, "{reserve:?}: {} fail, {longest} ms", pool.rejected);
    }
}

#[test]
fn a_large_request_is_not_starved_by_small_ones() {
    let mut team = team(1, Quota::tokens(LIMIT).per_minute(), Prevent);
    team.reserve = Reserve::Bound;
    let mut pool = Pool::new(30, chat(4_096, 5), 2_000.0);
    pool.run_until(&mut team, MINUTE + 10_000);
    team.send(0, chat(70_000, 100));
    pool.run_until(&mut team, MINUTE + 20_000);
    assert_eq!((team.served.len(), pool.rejected), (1, 0));
}

#[test]
fn a_burst_waits_for_its_refunds_at_any_pod() {
    for pod in 0..3 {
        let mut team = team(3, Quota::tokens(LIMIT).per_minute(), Prevent);
        (0..80).for_each(|_| team.send(pod, chat(4_096, 200)));
        team.decide_all();
        assert_eq!(team.served.len(), 80, "pod {pod}");
    }
}

#[test]
fn steady_overload_gets_at_most_115_percent_of_ten_windows() {
    let mut wrong = Vec::new();
    for (overruns, max_tokens, reply) in cases([
        (Prevent, None, Reply::Whole),
        (Repay, Some(32_000), Reply::Whole),
        (Prevent, None, Reply::WithoutUsage),
    ]) {
        for (pods, limit, output) in
            cases([(1, 20_000, 3_000), (3, 20_000, 3_000), (3, 100_000, 12_000), (3, 100_000, 5_000)])
        {
            for response_ms in cases([28_000.0, 3_000.0, 80_000.0]) {
                let mut team = team(pods, Quota::tokens(limit).per_minute(), overruns);
                let mut pool = Pool { reply, ..Pool::new(40, chat(max_tokens, output), response_ms) };
                pool.run_until(&mut team, MINUTE + 600_000);
                let percent = 10 * pool.waits_ms.len() as u64 * (100 + output) / limit;
                // Text without usage is charged more than its tokens.
                if percent > 115 || (percent < 85 && reply == Reply::Whole) {
                    wrong.push(format!("{percent}%: {overruns:?} {reply:?} {pods} {limit} {output} {response_ms}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn requests_that_clients_leave_do_not_keep_a_team_above_its_limit() {
    for (reply, pods, prompt) in cases([
        (Reply::LeftConversation, 3, 30_000.0),
        (Reply::LeftConversation, 1, 70_000.0),
        (Reply::Disconnect, 3, 70_000.0),
        (Reply::Disconnect, 1, 10_000.0),
    ]) {
        let mut team = team(pods, Quota::tokens(LIMIT).per_minute(), Repay);
        team.profile = Profile::named("groq").unwrap();
        let request = Request { bytes: 4.0 * prompt, prompt, ..chat(1_000, 10) };
        let mut pool = Pool { reply, ..Pool::new(16, request, 5_000.0) };
        pool.run_until(&mut team, MINUTE + 59_000);
        pool.waits_ms.clear();
        pool.run_until(&mut team, MINUTE + 299_000);
        let used = pool.waits_ms.len() as f64 * prompt / (4 * LIMIT) as f64;
        assert!((0.5..=1.0).contains(&used), "{reply:?}, {pods} pods, {prompt}: {used}");
    }
}

/// A turn of an agent, whose context of 80,000 tokens is cached if the reply says so.
fn turn() -> Request {
    Request { bytes: 320_000.0, prompt: 80_000.0, ..chat(4_000, 100) }
}

/// Sends one such turn, and waits for its end. Returns whether it was admitted.
fn take_turn(team: &mut Simulation, reply: Reply) -> bool {
    let mut pending = team.begin(0, turn(), reply);
    let admitted = loop {
        match team.poll(&mut pending) {
            Poll::Ready(result) => break result,
            Poll::Pending => team.step(),
        }
    };
    let Ok(admitted) = admitted else {
        team.run_until(team.fleet.now_ms + 1_000);
        return false;
    };

    let mut response = Response::new(admitted.charge, &turn(), reply, team.fleet.now_ms, 2_000);
    while response.read(team.fleet.now_ms) {
        team.step();
    }
    true
}

fn team_at_groq() -> Simulation {
    let mut team = team(1, Quota::tokens(LIMIT).per_minute(), Repay);
    team.profile = Profile::named("groq").unwrap();
    team
}

const HIT: Reply = Reply::Cached { uncached: 200 };

#[test]
fn two_interrupted_turns_of_a_cached_agent_do_not_stop_its_team() {
    let mut team = team_at_groq();
    let replies = [HIT, HIT, Reply::LeftConversation, Reply::LeftConversation, HIT, HIT, HIT];
    assert_eq!(replies.map(|reply| take_turn(&mut team, reply)), [true; 7]);
}

#[test]
fn cache_hits_between_interrupted_misses_do_not_keep_a_team_above_its_limit() {
    let mut team = team_at_groq();
    let end_ms = team.fleet.now_ms + 20 * 60_000;
    let mut misses = 0;
    while team.fleet.now_ms < end_ms {
        (0..3).for_each(|_| _ = take_turn(&mut team, HIT));
        misses += u64::from(take_turn(&mut team, Reply::LeftConversation));
    }
    let percent = 100 * misses * turn().prompt as u64 / (20 * LIMIT);
    assert!((30..=110).contains(&percent), "{percent}%");
}

#[test]
fn long_responses_do_not_fail_a_quiet_teams_next_chats() {
    for (overruns, max_tokens, long) in [(Repay, Some(32_000), 1), (Prevent, None, 1), (Repay, Some(32_000), 3)] {
        let mut team = team(1, Quota::tokens(LIMIT).per_minute(), overruns);
        team.latency = |_| 3_000.0;
        (0..long).for_each(|_| team.send(0, chat(max_tokens, 30_000)));
        for number in 0..20 {
            team.run_until(MINUTE + 61_000 + 200 * number);
            team.send(0, chat(max_tokens, 200));
        }
        team.decide_all();
        assert_eq!(team.rejected.len(), 0, "{overruns:?} after {long}");
        assert!(long > 1 || team.served.iter().all(|waited| *waited == 0), "{overruns:?}: {:?}", team.served);
    }
}

#[test]
fn a_sliding_window_repays_a_debt_while_its_clients_wait() {
    for (pods, other) in [(1, 0), (3, 0), (3, 1)] {
        let quota = Quota::tokens(20_000).per_minute().of_kind(WindowKind::Sliding { parts: 4 }).unwrap();
        let mut team = team(pods, quota, Prevent);
        // Each slice of 15 s has 4,000 tokens, so this takes two slices and part of the third.
        team.send(0, Request { bytes: 10_000.0, prompt: 9_000.0, ..chat(10, 10) });
        team.run_until(MINUTE + 8_000);
        team.send(other, chat(10, 10));
        team.decide_all();
        let retry_at = MINUTE + 8_000 + team.rejected[0] + team.retry_afters[0].as_millis() as u64;
        assert_eq!(retry_at, MINUTE + 30_000, "pod {other} of {pods}");
        team.run_until(retry_at);
        team.send(other, chat(10, 10));
        team.decide_all();
        assert_eq!(team.served.len(), 2, "pod {other} of {pods}");
    }
}
