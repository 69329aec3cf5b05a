//! One run of clients that loop and retry, either directly at the provider or through pods.

use std::collections::BTreeMap;
use std::mem::take;
use std::task::Poll;
use std::time::Duration;

use http::HeaderMap;
use quotum::Claim;
use quotum::layer::parts::{Ending, Settle};
use quotum::ledger::UsageSnapshot;

use super::setup::{PODS, Routing, Setup};
use super::traffic::{Turn, Work};
use super::upstream::Upstream;
use crate::fleet::requests::Rng;
use crate::fleet::responses::Response;
use crate::fleet::simulation::{Admitted, PendingRequest, STEP_MS, Simulation};

/// When the clients start, in milliseconds. The pods' buckets are full by then.
const START: u64 = 240_000;

/// Fifteen minutes, after five of warm-up.
pub(super) const MEASURED: std::ops::Range<u64> = START + 300_000..START + 1_200_000;

/// SDKs use their own backoff instead of a longer `retry-after`.
const LONGEST_OBEYED_MS: u64 = 120_000;

/// LiteLLM's default.
const COOLDOWN_MS: u64 = 5_000;

/// The indexes of the deployment's account and of the spare one.
const OWN: usize = 0;
const SPARE: usize = 1;

/// What the clients and the provider have seen during the measurement.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) served: Vec<Served>,
    /// How often a client has used up its retries.
    pub(super) failed: usize,
    pub(super) provider_429s: usize,
}

/// A request that the provider has accepted.
pub(super) struct Served {
    pub(super) at: u64,
    /// The time since its first attempt.
    pub(super) wait_ms: u64,
    pub(super) turn: Turn,
}

/// A client's current request.
struct Client {
    /// Draws the client's later turns, so that they are the same with and without pods.
    turns: Rng,
    turn: Turn,
    first_sent: u64,
    retries: u32,
    pod: usize,
}

/// The head of a provider's response, and what its pod knew when it sent the request.
struct Head {
    headers: HeaderMap,
    status: Result<(), Option<u64>>,
    mark: Option<UsageSnapshot>,
    estimate: Claim,
}

struct Running {
    client: Client,
    account: usize,
    sent: u64,
    /// Set until the pod has received it.
    head: Option<Head>,
    body: Option<Response>,
}

pub(super) struct Run {
    setup: Setup,
    accounts: [Upstream; 2],
    /// Until when each pod avoids each account.
    cooldowns: [[u64; 2]; PODS],
    now: u64,
    rng: Rng,
    due: BTreeMap<u64, Vec<Client>>,
    queued: Vec<(Client, PendingRequest)>,
    running: Vec<Running>,
    pods: Option<Simulation>,
    outcome: Outcome,
}

impl Run {
    pub(super) fn outcome(setup: Setup, has_pods: bool, seed: u64) -> Outcome {
        let mut run = Self {
            setup,
            accounts: [setup.account, 100 - setup.account].map(|percent| setup.account_with(percent)),
            cooldowns: Default::default(),
            now: START,
            rng: Rng(seed),
            due: BTreeMap::new(),
            queued: Vec::new(),
            running: Vec::new(),
            pods: has_pods.then(|| setup.pods()),
            outcome: Outcome::default(),
        };
        run.pods.iter_mut().for_each(|pods| pods.fleet.run_until(START));
        run.start_clients();
        while run.now < MEASURED.end {
            if run.now == MEASURED.start {
                run.outcome = Outcome::default();
            }
            run.step();
        }
        run.outcome
    }

    fn start_clients(&mut self) {
        let Self { setup, rng, .. } = self;
        let gap_ms = 60_000.0 * setup.mean_cost() * 100.0 / setup.load as f64;
        let cycle_ms = setup.mean(|turn| (turn.response_ms + turn.pause_ms) as f64);
        let starts: Vec<f64> = if setup.work == Work::Reasoning {
            let arrivals = std::iter::successors(Some(0.0), |at| Some(at - gap_ms * rng.fraction().ln()));
            arrivals.take_while(|at| *at < (MEASURED.end - START) as f64).collect()
        } else {
            let ramp_ms = if setup.work == Work::Eval { 1_000.0 } else { cycle_ms };
            (0..(cycle_ms / gap_ms).round() as u64).map(|_| rng.between(0.0, ramp_ms)).collect()
        };
        for start in starts {
            let turns = Rng(self.rng.fraction().to_bits());
            self.schedule_turn(turns, START + start as u64);
        }
    }

    fn schedule_turn(&mut self, mut turns: Rng, after: u64) {
        let mut turn = self.setup.turn(&mut turns);
        if self.setup.loses_cache && after + turn.pause_ms >= MEASURED.start {
            turn.uncached = turn.request.prompt;
        }
        let first_sent = (after + turn.pause_ms + 1).next_multiple_of(STEP_MS);
        self.due.entry(first_sent).or_default().push(Client { turns, turn, first_sent, retries: 0, pod: 0 });
    }

    fn end_turn(&mut self, client: Client) {
        if self.setup.work != Work::Reasoning {
            self.schedule_turn(client.turns, self.now);
        }
    }

    fn step(&mut self) {
        self.now += STEP_MS;
        self.pods.iter_mut().for_each(Simulation::step);
        for (index, account) in self.accounts.iter_mut().enumerate() {
            account.step(self.now, self.running.iter().filter(|it| it.account == index).map(|it| &it.client.turn));
        }
        if (MEASURED.start..MEASURED.start + self.setup.drain_ms).contains(&self.now) {
            self.accounts[OWN].drain();
        }
        let mut running = take(&mut self.running);
        for Running { client, account, sent, .. } in running.extract_if(.., |it| self.read(it)).collect::<Vec<_>>() {
            self.accounts[account].finish(&client.turn, sent, self.now);
            self.end_turn(client);
        }
        self.running = running;
        for mut client in self.due.remove(&self.now).unwrap_or_default() {
            client.pod = self.rng.between(0.0, PODS as f64) as usize;
            if self.now < self.cooldowns[client.pod][OWN] {
                self.fail_over(client, Some(COOLDOWN_MS));
                continue;
            }
            let reply = self.setup.reply(&client.turn);
            match self.pods.as_mut().map(|pods| pods.begin(client.pod, client.turn.request, reply)) {
                Some(pending) => self.queued.push((client, pending)),
                None => self.send(client, OWN, None),
            }
        }
        for (client, mut pending) in take(&mut self.queued) {
            match self.pods.as_ref().expect("only pods queue").poll(&mut pending) {
                Poll::Pending => self.queued.push((client, pending)),
                Poll::Ready(Ok(admitted)) => self.send(client, OWN, Some(admitted)),
                Poll::Ready(Err(Some(delay))) => self.fail_over(client, Some(delay.as_millis() as u64)),
                Poll::Ready(Err(None)) => self.fail(client, false),
            }
        }
    }

    /// Reads what has arrived of a response, and returns whether it has ended.
    fn read(&self, Running { client, sent, head, body, .. }: &mut Running) -> bool {
        let age = self.now - *sent;
        if let Some(head) =
            head.take_if(|_| age >= if self.setup.is_streamed { 1_000 } else { client.turn.response_ms })
        {
            self.receive(client.pod, &head);
        }
        if let Some(body) = body {
            body.read(self.now);
        }
        age >= client.turn.response_ms
    }

    /// Lets a pod adapt to the head of a response as the proxy does, and gossips the result.
    fn receive(&self, pod: usize, head: &Head) {
        let Some(Simulation { fleet, .. }) = &self.pods else { return };
        let handle = &fleet.pods[pod].handle;
        let refusal = head.status.is_err().then_some("");
        let asked = if self.setup.ignores_holds { Claim::tokens(1) } else { head.estimate };
        let guessed = self.setup.provider.learn(handle, head.mark, &head.headers, refusal, asked);
        let stated = head.status.err().flatten().map(|ms| handle.now().plus(Duration::from_millis(ms)));
        if let Some(until) = stated.or(guessed) {
            fleet.pods.iter().for_each(|pod| pod.handle.pause(until));
        }
    }

    fn send(&mut self, client: Client, account: usize, admitted: Option<Admitted>) {
        let turn = client.turn;
        let status = self.accounts[account].admit(&turn, self.now);
        let mut running = Running { client, account, sent: self.now, head: None, body: None };
        if let Some((Admitted { mut charge, estimate }, pods)) = admitted.zip(self.pods.as_ref()) {
            let mark = self.setup.provider.mark(&pods.fleet.pods[running.client.pod].handle);
            let head = Head { headers: self.accounts[account].headers(), status, mark, estimate };
            if status.is_ok() {
                let reply = self.setup.reply(&turn);
                running.head = Some(head);
                running.body = Some(Response::new(charge, &turn.request, reply, self.now, turn.response_ms));
            } else {
                self.receive(running.client.pod, &head);
                charge.finish(Ending::Rejected);
            }
        }
        if let Err(retry_after_ms) = status {
            self.outcome.provider_429s += 1;
            if self.setup.routing == Routing::SpareAndCooldown {
                self.cooldowns[running.client.pod][account] = self.now + COOLDOWN_MS;
            }
            let next = if account == OWN { Self::fail_over } else { Self::retry };
            return next(self, running.client, retry_after_ms);
        }
        self.outcome.served.push(Served { at: self.now, wait_ms: self.now - running.client.first_sent, turn });
        self.running.push(running);
    }

    fn fail_over(&mut self, client: Client, retry_after_ms: Option<u64>) {
        match self.setup.routing {
            Routing::Nothing => self.retry(client, retry_after_ms),
            _ if self.now < self.cooldowns[client.pod][SPARE] => self.retry(client, Some(COOLDOWN_MS)),
            _ => self.send(client, SPARE, None),
        }
    }

    fn retry(&mut self, mut client: Client, retry_after_ms: Option<u64>) {
        if client.retries == self.setup.retries {
            return self.fail(client, self.setup.repeats);
        }
        let backoff_ms = f64::from((500 << client.retries).min(32_000)) * self.rng.between(0.75, 1.0);
        let delay_ms = retry_after_ms.filter(|ms| *ms <= LONGEST_OBEYED_MS).unwrap_or(backoff_ms as u64);
        client.retries += 1;
        self.due.entry((self.now + delay_ms.max(1)).next_multiple_of(STEP_MS)).or_default().push(client);
    }

    fn fail(&mut self, client: Client, repeats: bool) {
        self.outcome.failed += 1;
        if !repeats {
            return self.end_turn(client);
        }
        let again = (self.now + client.turn.pause_ms + 1).next_multiple_of(STEP_MS);
        self.due.entry(again).or_default().push(Client { retries: 0, ..client });
    }
}
