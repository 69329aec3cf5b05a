//! CPU time per request of a fleet with a company's settings: keys, team limits, budgets and usage records.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quotum_bench::{Ask, Callers, Failure, Folder, Process, free_addrs, median};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::contender::{Contender, MODEL, OPENAI_MODEL, Programs, folder};
use crate::upstream::{FIXED_REPLY, Scheme, Upstream};
use crate::{Extent, Goal, chat};

pub(crate) const HEADER: &str = "\
| case | fleet's CPU per request, us | nginx, us | ratio | p99, ms | nginx, ms | memory of the first pod, MiB |
|---|---:|---:|---:|---:|---:|---:|";

const WITH_PROVIDER: &str = "gpt-4.1";
const CLAUDE: &str = "claude";

/// Stands for the part of a body that differs in every request.
const NEW: &str = "@@";

#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) name: &'static str,
    /// As a multiple of nginx's CPU time.
    goal: Option<f64>,
    model: &'static str,
    /// `free` has no limits, `limited` has a team's limit and a budget, and the team of `spent` is over its limit.
    key: &'static str,
    /// Each has about 2 kB. Only the last is new, unless `is_all_new`.
    messages: usize,
    is_all_new: bool,
    pods: usize,
    users: usize,
    /// Each team's tokens per minute, and each user's dollars.
    limits: [u64; 2],
    connections: usize,
    /// Whether a spent team sends new conversations at the same time, whose CPU time is included.
    has_flood: bool,
}

const CHAT: Setup = Setup {
    name: "chat",
    goal: None,
    model: OPENAI_MODEL,
    key: "limited",
    messages: 1,
    is_all_new: false,
    pods: 3,
    users: 200,
    limits: [100_000_000_000, 100_000],
    connections: 16,
    has_flood: false,
};
const AGENT: Setup = Setup { name: "agent", messages: 99, ..CHAT };
const FLOOD: Setup = Setup { key: "spent", is_all_new: true, ..AGENT };

pub(crate) const ALL: [Setup; 16] = [
    Setup { name: "chat-key", goal: Some(1.5), model: MODEL, key: "free", ..CHAT },
    Setup { name: "chat-limits", goal: Some(3.0), ..CHAT },
    Setup { name: "agent-key", goal: Some(2.0), model: MODEL, key: "free", ..AGENT },
    Setup { name: "agent-limits", goal: Some(3.0), ..AGENT },
    Setup { name: "agent-openai", goal: Some(3.0), model: WITH_PROVIDER, key: "free", ..AGENT },
    Setup { name: "agent-claude", goal: Some(2.5), model: CLAUDE, ..AGENT },
    Setup { name: "chat-rejected", goal: Some(1.0), key: "spent", ..CHAT },
    Setup { name: "agent-rejected", goal: Some(1.0), key: "spent", ..AGENT },
    Setup { name: "agent-new-text", is_all_new: true, ..AGENT },
    Setup { name: "agent-20k", messages: 9, ..AGENT },
    Setup { name: "chat-2000-users", users: 2_000, ..CHAT },
    Setup { name: "chat-30-pods", pods: 30, ..CHAT },
    Setup { name: "agent-ordinary", limits: [2_000_000, 200], connections: 1, ..AGENT },
    Setup { name: "agent-flooded", limits: [2_000_000, 200], connections: 1, has_flood: true, ..AGENT },
    Setup { name: "chat-ordinary", limits: [2_000_000, 200], connections: 1, ..CHAT },
    Setup { name: "chat-flooded", limits: [2_000_000, 200], connections: 1, has_flood: true, ..CHAT },
];

/// The requests of one setup.
struct Traffic {
    setup: Setup,
    /// Twenty conversations, each split at [`NEW`].
    bodies: Vec<Vec<String>>,
    sent: AtomicUsize,
}

impl Traffic {
    fn new(setup: Setup) -> Arc<Self> {
        let mut words = chat::TEXT.split_inclusive(' ').cycle();
        let mut message = |number: usize| {
            let mut text = if setup.is_all_new || number + 1 == setup.messages { NEW } else { "" }.to_owned();
            while text.len() < 2_000 {
                text.extend(words.next());
            }
            let content = if setup.model == CLAUDE { json!([{"type": "text", "text": text}]) } else { json!(text) };
            json!({"role": (["user", "assistant"][number % 2]), "content": content})
        };
        let body = |_| {
            let messages: Vec<Value> = (0..setup.messages).map(&mut message).collect();
            let max_tokens = if setup.messages == 1 { 1_000 } else { 16_000 };
            let body = json!({"model": setup.model, "max_tokens": max_tokens, "messages": messages});
            body.to_string().split(NEW).map(str::to_owned).collect()
        };
        Arc::new(Self { setup, bodies: (0..20).map(body).collect(), sent: AtomicUsize::new(0) })
    }

    fn next(&self) -> Ask {
        let (Setup { model, key, users, .. }, number) = (self.setup, self.sent.fetch_add(1, Ordering::Relaxed));
        Ask {
            path: if model == CLAUDE { "/v1/messages" } else { "/v1/chat/completions" },
            headers: vec![("authorization", format!("Bearer {key}-{}", number % users)), (FIXED_REPLY, "1".into())],
            body: self.bodies[number % self.bodies.len()].join(&number.to_string()).into(),
        }
    }

    /// Keeps every connection busy for `length`. Returns each response's status and time.
    async fn send(self: Arc<Self>, to: Arc<Callers>, length: Duration) -> Result<Vec<(u16, Duration)>, Failure> {
        let (end, mut connections) = (Instant::now() + length, JoinSet::new());
        for (traffic, to) in std::iter::repeat_n((self.clone(), to), self.setup.connections) {
            connections.spawn(async move {
                let mut responses = Vec::new();
                while responses.is_empty() || Instant::now() < end {
                    let (ask, sent) = (traffic.next(), Instant::now());
                    responses.push((to.ask(&ask).await?.status().as_u16(), sent.elapsed()));
                }
                Ok::<_, Failure>(responses)
            });
        }
        Ok(connections.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
    }
}

fn callers_file(Setup { users, limits: [tokens, dollars], .. }: Setup) -> Value {
    let key = |kind: &str, number: usize| {
        let hash = ring::digest::digest(&ring::digest::SHA256, format!("{kind}-{number}").as_bytes());
        let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        match kind {
            "free" => json!({"sha256": hash}),
            "spent" => json!({"sha256": hash, "user": format!("user-{number}"), "team": kind}),
            _ => {
                json!({"sha256": hash, "user": format!("user-{number}"), "team": format!("team-{}", number % (users / 20))})
            }
        }
    };
    let tokens = json!({"unit": "tokens", "amount": tokens, "window": "60s"});
    json!({
        "callers": [
            {"each": "team", "limits": [tokens]},
            {"each": "user", "limits": [{"unit": "usd", "amount": dollars, "kind": "month"}]},
            {"each": "team", "only": ["spent"], "limits": [tokens, {"unit": "requests", "amount": 2, "window": "60s"}]},
        ],
        "keys": Vec::from_iter((0..users).flat_map(|number| ["free", "limited", "spent"].map(|kind| key(kind, number)))),
    })
}

fn start(programs: &Programs, setup: Setup, folder: &Folder, upstream: &Upstream) -> Result<Vec<Process>, Failure> {
    let (seeds, authority) = (free_addrs(setup.pods)?, folder.write("ca.pem", &upstream.certificate)?);
    let callers = folder.write("callers.yaml", &callers_file(setup).to_string())?;
    let pod = |(number, seed)| {
        let name = format!("pod-{number}");
        let records = folder.write(&format!("{name}.jsonl"), "")?;
        let config = json!({
            "node": {"name": name, "state_dir": folder.path().join(&name)},
            "gossip": {"listen": seed, "seeds": seeds},
            "admin": {"listen": "127.0.0.1:0"},
            "proxy": {"listen": "127.0.0.1:0", "upstream_ca": authority, "callers_file": callers, "usage_log": records},
            "deployments": [{
                "model": setup.model,
                "upstream": format!("https://{}/v1", upstream.https),
                "provider": if setup.model == WITH_PROVIDER { "openai" } else { "none" },
                "price": {"input": 2.5, "output": 10},
                "limits": [{"unit": "tokens", "amount": 10 * setup.limits[0], "window": "60s"}],
            }],
        });
        let config = folder.write(&format!("{name}.yaml"), &config.to_string())?;
        Ok(Process::start(folder, &name, &programs.quotum, &["serve", "--config", &config])?)
    };
    seeds.iter().enumerate().map(pod).collect()
}

/// Sends traffic for one turn. Returns the processes' CPU time per request in microseconds, and the responses.
async fn turn(
    processes: &[Process],
    sending: impl Future<Output = Result<Vec<(u16, Duration)>, Failure>>,
) -> Result<(f64, Vec<(u16, Duration)>), Failure> {
    let times = || processes.iter().map(Process::cpu_times).collect::<Result<Vec<_>, _>>();
    let (before, responses) = (times()?, sending.await?);
    let used: Duration = times()?.iter().zip(&before).map(|(after, before)| after.since(before)).sum();
    Ok((used.as_secs_f64() * 1e6 / responses.len() as f64, responses))
}

pub(crate) async fn compare(programs: &Programs, setup: Setup, extent: &Extent) -> Result<Vec<Goal>, Failure> {
    let setup = Setup { pods: setup.pods.min(extent.max_pods), ..setup };
    let (folder, upstream, traffic) = (folder()?, Upstream::start()?, Traffic::new(setup));
    let pods = start(programs, setup, &folder, &upstream)?;
    let first = Arc::new(Callers::new(pods[0].addr("proxy")?));
    let nginx = programs.nginx.as_ref().map(|nginx| Contender::nginx(nginx, Scheme::Https)).transpose()?;
    // A new fleet may have no share until the next minute.
    let deadline = Instant::now() + Duration::from_secs(90);
    while first.ask(&traffic.next()).await?.status() != 200 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for callers in nginx.iter().map(|nginx| &nginx.callers).chain([&first]) {
        traffic.clone().send(callers.clone(), 2 * extent.turn).await?;
    }

    let (mut own, mut theirs, mut responses, mut their_responses) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let flood = setup.has_flood.then(|| Traffic::new(FLOOD));
    for _ in 0..extent.stream_rounds {
        let beside = nginx.as_ref().map(|it| (it.process.as_slice(), &it.callers, &mut theirs, &mut their_responses));
        for (processes, to, times, responses) in
            [(&pods[..], &first, &mut own, &mut responses)].into_iter().chain(beside)
        {
            let flooding = flood.clone().map(|flood| tokio::spawn(flood.send(to.clone(), extent.turn)));
            let (used, more) = turn(processes, traffic.clone().send(to.clone(), extent.turn)).await?;
            times.push(used);
            responses.extend(more);
            if let Some(flooding) = flooding {
                flooding.await??;
            }
        }
    }
    // The spent team gets two requests in each minute.
    let (expected, allowed) = if setup.key == "spent" { (429, 4) } else { (200, 0) };
    if let Some((status, _)) = responses.iter().filter(|(status, _)| *status != expected).nth(allowed) {
        return Err(format!("a response had the status {status}").into());
    }
    let [p99, their_p99] = [responses, their_responses].map(|mut responses| {
        responses.sort_by_key(|(_, time)| *time);
        responses.get(responses.len() * 99 / 100).map_or(f64::NAN, |(_, time)| time.as_secs_f64() * 1e3)
    });
    let (own, theirs) = (median(own).unwrap_or(f64::NAN), median(theirs));
    let beside = theirs.map_or("|".into(), |theirs| format!("{theirs:.0} | {:.1}", own / theirs));
    println!("| {} | {own:.0} | {beside} | {p99:.1} | {their_p99:.1} | {} |", setup.name, pods[0].resident()? >> 20);
    let goal =
        |(goal, theirs)| Goal { text: format!("at most {goal} times nginx's CPU"), is_met: own / theirs <= goal };
    let flooded =
        flood.and(theirs).map(|_| Goal { text: "at most twice nginx's p99".into(), is_met: p99 <= 2.0 * their_p99 });
    Ok(setup.goal.zip(theirs).map(goal).into_iter().chain(flooded).collect())
}
