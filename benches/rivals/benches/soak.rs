//! Soak test of the proxy under faults. It checks that no request is lost and no resource leaks.
//!
//! `cargo build --release && cargo bench -p quotum-bench --bench soak` takes about 160 s. `-- --quick` shortens the
//! load to 6 s. Two real pods share all limits, in front of a stub that injects every kind of fault. One pod gets 200
//! concurrent streams and 500 requests/s, and some clients hang up. The test then checks on that pod:
//!
//! - Every client that did not hang up got the response expected for its fault.
//! - No request is queued and every reservation is settled. The usage in `/status` matches the stub's records, with
//!   faults charged as in docs/internals/algorithm.md section 4.
//! - Memory has not grown since the first third of the load, and file descriptors are back at their initial number.
//!
//! Exits with 1 if a check fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use quotum_bench::{Ask, Callers, Failure, Folder, Process, free_addrs, open_loop, quotum};
use serde_json::{Value, json};

/// The duration of the load. The pod's connections, and its memory with them, grow for about 45 s, which must be within
/// the first third.
const FULL: Duration = Duration::from_secs(150);
const QUICK: Duration = Duration::from_secs(6);

/// The number of concurrent streams, and the duration of each.
const STREAMS: usize = 200;
const STREAM_MS: u64 = 1_000;

/// The rate of non-streaming requests.
const PER_SECOND: f64 = 500.0;

/// The timeout for every wait, far above the expected durations.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Allowed memory growth after the first third of the load. It covers under 100 bytes per request, plus memory that the
/// allocator retains after a peak.
const MAX_MEMORY_GROWTH: u64 = 4 << 20;

/// The prompt's bytes of content, and its tokens. They are the same for the proxy and the stub, because the prompt is
/// above the proxy's smallest bound of 256 tokens.
const CONTENT: usize = 300;
const PROMPT: u64 = CONTENT as u64 + 4 + 8 + 3;

/// The `max_tokens` of a request, and the tokens actually generated.
const MAX_TOKENS: u64 = 200;
const COMPLETION: u64 = 20;

/// The maximum bytes of text per stub token, and the extra bytes counted for a stream's role.
const TOKEN_BYTES: u64 = 5;
const ROLE_BYTES: u64 = 16;

/// A kind of request: its fault, and the expected response and charge.
struct Kind {
    name: &'static str,
    /// The deployment. Usage is checked separately for each one.
    model: &'static str,
    stream: bool,
    fault: &'static str,
    first_byte_ms: u64,
    /// When the caller hangs up.
    hang_up: Option<Duration>,
    statuses: &'static [u16],
    /// Returns the minimum and maximum expected charge, given the tokens that the stub has sent.
    charge: fn(u64) -> (u64, u64),
}

/// The charge for a response that reports its usage.
const fn reported_charge(completion: u64) -> (u64, u64) {
    (PROMPT + completion, PROMPT + completion)
}

/// The charge for an interrupted response: the prompt, plus at most the bytes that the stub has sent.
fn interrupted_charge(completion: u64) -> (u64, u64) {
    (PROMPT, PROMPT + (completion * TOKEN_BYTES + ROLE_BYTES).min(MAX_TOKENS))
}

const fn full_charge(_: u64) -> (u64, u64) {
    (PROMPT + MAX_TOKENS, PROMPT + MAX_TOKENS)
}

const PLAIN: Kind = Kind {
    name: "plain",
    model: "exact",
    stream: false,
    fault: "",
    first_byte_ms: 0,
    hang_up: None,
    statuses: &[200],
    charge: reported_charge,
};

/// The kinds of non-streaming request, used round-robin.
const NON_STREAMING: [Kind; 10] = [
    PLAIN,
    Kind { name: "error", fault: "500", statuses: &[500], ..PLAIN },
    Kind { name: "rejected", fault: "400", statuses: &[400], charge: |_| (0, 0), ..PLAIN },
    Kind { name: "silent", fault: "hang", statuses: &[504], ..PLAIN },
    Kind { name: "slow", first_byte_ms: 300, ..PLAIN },
    Kind { name: "garbage", fault: "garbage", charge: full_charge, ..PLAIN },
    Kind { name: "untold", fault: "no-usage", charge: full_charge, ..PLAIN },
    Kind { name: "paused", model: "pausing", fault: "429", statuses: &[429], charge: |_| (0, 0), ..PLAIN },
    Kind { name: "crowded", model: "tight", statuses: &[200, 429], ..PLAIN },
    Kind {
        name: "gone",
        model: "broken",
        first_byte_ms: 300,
        hang_up: Some(Duration::from_millis(50)),
        statuses: &[],
        charge: |_| (PROMPT, PROMPT + MAX_TOKENS),
        ..PLAIN
    },
];

const STREAM: Kind = Kind { name: "stream", stream: true, ..PLAIN };

/// The kinds of stream, used round-robin.
const STREAMED: [Kind; 4] = [
    STREAM,
    Kind { name: "cut", model: "broken", fault: "cut", charge: interrupted_charge, ..STREAM },
    Kind { name: "gives-up", model: "broken", fault: "error-event", charge: interrupted_charge, ..STREAM },
    Kind {
        name: "left",
        model: "broken",
        hang_up: Some(Duration::from_millis(STREAM_MS / 2)),
        statuses: &[],
        charge: interrupted_charge,
        ..STREAM
    },
];

fn main() -> ExitCode {
    let quick = std::env::args().any(|argument| argument == "--quick");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let done =
        runtime.map_err(Failure::from).and_then(|runtime| runtime.block_on(soak(if quick { QUICK } else { FULL })));
    match done {
        Ok(wrong) if wrong.is_empty() => {
            println!("passed: no request was lost and nothing leaked");
            ExitCode::SUCCESS
        }
        Ok(wrong) => {
            wrong.iter().for_each(|wrong| eprintln!("soak: {wrong}"));
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("soak: {error}");
            ExitCode::from(2)
        }
    }
}

/// Two pods in front of one stub.
struct Fleet {
    folder: Folder,
    pods: Vec<Process>,
    stub: Process,
}

impl Fleet {
    fn start() -> Result<Self, Failure> {
        let (folder, quotum) = (Folder::new("soak")?, quotum()?);
        let stub = Process::start(&folder, "stub", &quotum, &["stub", "--listen", "127.0.0.1:0"])?;
        let (upstream, gossip) = (stub.addr("stub")?, free_addrs(2)?);
        let mut pods = Vec::new();
        for (number, own) in gossip.iter().enumerate() {
            let config = folder.write(&format!("pod-{number}.yaml"), &config(upstream, &gossip, *own))?;
            pods.push(Process::start(&folder, &format!("pod-{number}"), &quotum, &["serve", "--config", &config])?);
        }
        Ok(Self { folder, pods, stub })
    }
}

fn config(upstream: SocketAddr, gossip: &[SocketAddr], own: SocketAddr) -> String {
    let deployment = |id: &str, amount: u64, window: &str| {
        format!(
            "  - id: {id}\n    model: {id}\n    upstream: http://{upstream}/v1\n    reserve: bound\n    \
             timeouts: {{ first_byte: 1s }}\n    limits:\n      \
             - {{ unit: tokens, amount: {amount}, window: {window}, at_once: true }}\n      \
             - {{ unit: requests, amount: 1000000000, window: 100d, at_once: true }}\n"
        )
    };
    let ample = 1_000_000_000_000;
    let deployments: String = ["exact", "broken", "pausing"].iter().map(|id| deployment(id, ample, "100d")).collect();
    // Requests wait out the last deployment's pauses of 1 s. Their queue must level off within a third of a quick run.
    let deployments = deployments + "    wait: 1200ms\n";
    let seeds = gossip.iter().map(|addr| format!("'{addr}'")).collect::<Vec<_>>().join(", ");
    format!(
        "gossip: {{ cluster: soak, listen: '{own}', advertise: '{own}', seeds: [{seeds}] }}\n\
         proxy: {{ listen: '127.0.0.1:0' }}\nadmin: {{ listen: '127.0.0.1:0' }}\n\
         deployments:\n{deployments}{}",
        // The load per second exceeds this limit, and the peer holds half of it, so requests must wait for transfers.
        deployment("tight", 4_000, "1s")
    )
}

/// The outcomes of the clients' requests.
#[derive(Default)]
struct Outcomes {
    /// How many requests were sent of each kind.
    sent: BTreeMap<&'static str, u64>,
    /// The number of requests that were queued.
    parked: u64,
    /// Descriptions of unexpected outcomes.
    wrong: Vec<String>,
}

/// Runs the test and returns its failures.
async fn soak(length: Duration) -> Result<Vec<String>, Failure> {
    let fleet = Fleet::start()?;
    let pod = &fleet.pods[0];
    let admin = Callers::new(pod.addr("admin")?);
    until("the pods have joined", async || {
        let status = get(&admin, "/status").await?;
        Ok((status["has_share"] == true && status["peers"][0]["reachable"] == true).then_some(()))
    })
    .await?;
    let descriptors = pod.descriptors()?;
    let (callers, outcomes) = (Arc::new(Callers::new(pod.addr("proxy")?)), Arc::new(Mutex::new(Outcomes::default())));
    let warm = load(&callers, &outcomes, pod, length).await?;
    callers.close();

    let Outcomes { sent, parked, mut wrong } =
        std::mem::take(&mut *outcomes.lock().unwrap_or_else(PoisonError::into_inner));
    println!("{} requests, {parked} of them queued: {sent:?}", sent.values().sum::<u64>());
    let stub = Callers::new(fleet.stub.addr("stub")?);
    for model in ["exact", "broken", "pausing"] {
        let settled = until("all reservations are settled", async || is_settled(&admin, &stub, model).await).await;
        match settled {
            Ok(line) => println!("{line}"),
            Err(error) => wrong.push(format!("{model}: {error}; {}", counted(&admin, &stub, model).await?.0)),
        }
    }
    let status = get(&admin, "/status").await?;
    for limit in status["limits"].as_array().into_iter().flatten().filter(|limit| limit["parked"] != 0) {
        wrong.push(format!("{}: {} requests are still queued", limit["limit_id"], limit["parked"]));
    }
    // Stop the stub, so that the pod's pooled upstream connections close.
    drop(fleet.stub);
    let closed =
        until("the pod has closed its connections", async || Ok((pod.descriptors()? <= descriptors).then_some(())));
    if let Err(error) = closed.await {
        wrong.push(format!("{error}: {} descriptors are open, up from {descriptors}", pod.descriptors()?));
    }
    let cold = pod.resident()?;
    println!(
        "{descriptors} descriptors; memory: {} kB after a third of the load, {} kB at the end",
        warm >> 10,
        cold >> 10
    );
    if cold > warm + MAX_MEMORY_GROWTH {
        wrong.push(format!("memory grew by {} kB after the first third of the load", (cold - warm) >> 10));
    }
    let log = std::fs::read_to_string(fleet.folder.path().join("pod-0.log"))?;
    wrong.extend(log.lines().filter(|line| line.contains("panicked")).map(str::to_owned));
    Ok(wrong)
}

/// Runs the load. Returns the pod's resident memory after the first third.
async fn load(
    callers: &Arc<Callers>,
    outcomes: &Arc<Mutex<Outcomes>>,
    pod: &Process,
    length: Duration,
) -> Result<u64, Failure> {
    let ends = Instant::now() + length;
    let mut tasks = tokio::task::JoinSet::new();
    for stream in 0..STREAMS {
        let (callers, outcomes) = (callers.clone(), outcomes.clone());
        tasks.spawn(async move {
            for turn in stream.. {
                if Instant::now() >= ends {
                    break;
                }
                request(&callers, &outcomes, &STREAMED[turn % STREAMED.len()]).await;
            }
        });
    }
    let mut warm = 0;
    for part in 0..3 {
        let send = |number: u64| {
            let (callers, outcomes) = (callers.clone(), outcomes.clone());
            let kind = &NON_STREAMING[usize::try_from(number).unwrap_or(0) % NON_STREAMING.len()];
            tasks.spawn(async move { request(&callers, &outcomes, kind).await });
        };
        open_loop(PER_SECOND, length / 3, send).await;
        if part == 0 {
            warm = pod.resident()?;
        }
        while tasks.try_join_next().is_some() {}
    }
    while tasks.join_next().await.is_some() {}
    Ok(warm)
}

/// Sends one request and records whether its response was as expected.
async fn request(callers: &Callers, outcomes: &Mutex<Outcomes>, kind: &'static Kind) {
    let number = {
        let mut outcomes = outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        let sent = outcomes.sent.entry(kind.name).or_default();
        *sent += 1;
        *sent
    };
    let ask = ask(kind, number);
    let exchange = tokio::time::timeout(kind.hang_up.unwrap_or(TIMEOUT), exchange(callers, &ask, kind)).await;
    let (parked, wrong) = match exchange {
        Ok(Ok(parked)) => (parked, None),
        Ok(Err(error)) => (false, Some(error.to_string())),
        Err(_) if kind.hang_up.is_some() => (false, None),
        Err(_) => (false, Some("no response".to_owned())),
    };
    let mut outcomes = outcomes.lock().unwrap_or_else(PoisonError::into_inner);
    outcomes.parked += u64::from(parked);
    if let Some(wrong) = wrong {
        outcomes.wrong.push(format!("{} {number}: {wrong}", kind.name));
    }
}

/// Sends a request and checks its response. Returns whether the request was queued.
async fn exchange(callers: &Callers, ask: &Ask, kind: &Kind) -> Result<bool, Failure> {
    if kind.fault == "cut" {
        // The proxy must send an error event and then abort the connection, as the upstream did.
        let mut begun = callers.send(ask).await?;
        let mut text = Vec::new();
        let broke_off = loop {
            match begun.response.body_mut().frame().await {
                None => break false,
                Some(Err(_)) => break true,
                Some(Ok(frame)) => text.extend_from_slice(frame.data_ref().map_or(&[], |data| &data[..])),
            }
        };
        let has_error_event = String::from_utf8_lossy(&text).contains("upstream_cut");
        return if broke_off && has_error_event {
            Ok(false)
        } else {
            Err("a cut stream must end with an error event and an abort".into())
        };
    }
    let response = callers.ask(ask).await?;
    if !kind.statuses.contains(&response.status().as_u16()) && kind.hang_up.is_none() {
        return Err(format!("{}: {}", response.status(), String::from_utf8_lossy(response.body())).into());
    }
    if kind.stream && kind.fault.is_empty() && !response.body().ends_with(b"data: [DONE]\n\n") {
        return Err("the stream is incomplete".into());
    }
    Ok(response.headers().contains_key("x-quotum-wait-ms"))
}

fn ask(kind: &Kind, number: u64) -> Ask {
    let messages = json!([{"role": "user", "content": "x".repeat(CONTENT)}]);
    let body = json!({"model": kind.model, "messages": messages, "max_tokens": MAX_TOKENS, "stream": kind.stream});
    let headers = vec![
        ("x-stub-id", format!("{} {} {number}", kind.model, kind.name)),
        ("x-stub-prompt-tokens", PROMPT.to_string()),
        ("x-stub-completion-tokens", COMPLETION.to_string()),
        ("x-stub-first-byte-ms", kind.first_byte_ms.to_string()),
        ("x-stub-body-ms", if kind.stream { STREAM_MS } else { 0 }.to_string()),
        ("x-stub-fault", kind.fault.to_owned()),
    ];
    Ask { path: "/v1/chat/completions", headers, body: body.to_string().into() }
}

/// Returns a summary of a deployment's usage if it has settled.
async fn is_settled(admin: &Callers, stub: &Callers, model: &str) -> Result<Option<String>, Failure> {
    let (line, settled) = counted(admin, stub, model).await?;
    Ok(settled.then_some(line))
}

/// Compares a deployment's usage in `/status` with the stub's records. Returns a summary and whether they agree.
async fn counted(admin: &Callers, stub: &Callers, model: &str) -> Result<(String, bool), Failure> {
    let status = get(admin, "/status").await?;
    let limits = status["limits"].as_array();
    let limit = limits.and_then(|limits| limits.iter().find(|limit| limit["limit_id"] == model));
    let quotas = limit.and_then(|limit| limit["quotas"].as_array()).ok_or("the limit is missing from /status")?;
    let used = |unit: &str| quotas.iter().find(|quota| quota["unit"] == unit).and_then(|quota| quota["used"].as_u64());
    let (tokens, requests) = (used("tokens").unwrap_or(0), used("requests").unwrap_or(0));
    let records = get(stub, "/_ledger").await?;
    let (mut least, mut most, mut asked, mut open) = (0, 0, 0, 0);
    for record in records.as_array().into_iter().flatten() {
        let mut id = record["id"].as_str().unwrap_or_default().split(' ');
        let (of, name) = (id.next(), id.next());
        let Some(kind) = NON_STREAMING.iter().chain(&STREAMED).find(|kind| Some(kind.name) == name) else { continue };
        if of != Some(model) {
            continue;
        }
        asked += 1;
        open += u64::from(record["completion_tokens"].is_null());
        let (low, high) = (kind.charge)(record["completion_tokens"].as_u64().unwrap_or(0));
        (least, most) = (least + low, most + high);
    }
    // A client may have hung up before its request reached the stub.
    let gone = NON_STREAMING.iter().chain(&STREAMED).any(|kind| kind.model == model && kind.hang_up.is_some());
    let counted = if gone { requests >= asked } else { requests == asked };
    let most = if gone { most + (requests.saturating_sub(asked)) * (PROMPT + MAX_TOKENS) } else { most };
    let settled = open == 0 && counted && (least..=most).contains(&tokens);
    let line = format!(
        "{model}: {tokens} tokens charged (expected {least} to {most}), {requests} requests charged (the stub \
         received {asked}), {open} still open at the stub"
    );
    Ok((line, settled))
}

async fn get(from: &Callers, path: &'static str) -> Result<Value, Failure> {
    let response = from.ask(&Ask { path, headers: Vec::new(), body: Default::default() }).await?;
    Ok(serde_json::from_slice(response.body())?)
}

/// Polls `condition` until it returns a value or times out.
async fn until<T>(what: &str, condition: impl AsyncFn() -> Result<Option<T>, Failure>) -> Result<T, Failure> {
    let begun = Instant::now();
    while begun.elapsed() < TIMEOUT {
        if let Some(found) = condition().await? {
            return Ok(found);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(format!("timed out waiting until {what}").into())
}
