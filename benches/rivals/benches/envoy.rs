//! Benchmark of the Envoy rate limit service, compared with an empty gRPC health check on the same port.
//!
//! `cargo build --release && cargo bench -p quotum-bench --bench envoy` takes about 30 s. One pod shares the machine
//! with the load generator. The two kinds of call alternate, and each result is the median of the per-round
//! comparisons. Then 10,000 tenants send requests, each with its own limit in the descriptor. Prints a Markdown table,
//! and exits with 1 if a target is missed.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quotum_bench::{Failure, Folder, Process, free_addrs, median, quotum};
use tokio::net::TcpStream;

const RATE_LIMIT_PATH: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
const HEALTH_PATH: &str = "/grpc.health.v1.Health/Check";

/// The number of connections, and of concurrent calls on each. This models two busy Envoys.
const CONNECTIONS: usize = 2;
const CALLS: usize = 16;

const ROUNDS: usize = 7;
const TURN: Duration = Duration::from_secs(1);

/// Targets relative to the health check: the minimum ratio of throughput, and the maximum added p99 latency.
const MIN_THROUGHPUT_RATIO: f64 = 0.5;
const MAX_ADDED_P99: Duration = Duration::from_micros(160);

const TENANTS: u32 = 10_000;
const LIMIT: u32 = 5;

/// Maximum memory per tenant with its own limit, in bytes.
const MAX_TENANT_BYTES: u64 = 512;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("envoy: {error}");
            ExitCode::from(2)
        }
    }
}

async fn run() -> Result<bool, Failure> {
    let folder = Folder::new("envoy")?;
    let rules =
        "domain: d\ndescriptors:\n  - { key: tenant, rate_limit: { unit: minute, requests_per_unit: 1000000000 } }\n";
    let (rules, grpc) = (folder.write("rules.yaml", rules)?, free_addrs(1)?[0]);
    let file = folder.write(
        "quotum.yaml",
        &format!(
            "admin: {{ listen: '127.0.0.1:0' }}\nrls: {{ listen: '{grpc}', http: '127.0.0.1:0', rules: '{rules}' }}\n"
        ),
    )?;
    let pod = Process::start(&folder, "pod", &quotum()?, &["serve", "--config", &file])?;
    let (ask, nothing) = (framed(&request("t", None)), framed(&[]));
    let (mut busy, mut alone) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let mut turns = [(RATE_LIMIT_PATH, &ask), (HEALTH_PATH, &nothing)].map(|call| (call, (0.0, Duration::ZERO)));
        if round % 2 == 1 {
            turns.reverse();
        }
        for ((path, body), figures) in &mut turns {
            *figures = (per_second(grpc, path, body).await?, p99(grpc, path, body).await?);
        }
        turns.sort_by_key(|((path, _), _)| *path == HEALTH_PATH);
        let [(_, asked), (_, empty)] = turns;
        busy.push(asked.0 / empty.0);
        alone.push((asked.1.as_secs_f64() - empty.1.as_secs_f64()) * 1e6);
    }
    let (busy, alone) = (median(busy).unwrap_or_default(), median(alone).unwrap_or_default());
    let before = pod.resident()?;
    let (least, most) = tenants(grpc).await?;
    let each = pod.resident()?.saturating_sub(before) / u64::from(TENANTS);
    println!("| | | target |\n|---|---:|---|");
    let rows = [
        (
            "throughput, relative to the health check".to_owned(),
            format!("{busy:.2}"),
            format!("at least {MIN_THROUGHPUT_RATIO}"),
            busy >= MIN_THROUGHPUT_RATIO,
        ),
        (
            "p99 latency added to that of the health check".into(),
            format!("{alone:.0} us"),
            format!("at most {} us", MAX_ADDED_P99.as_micros()),
            alone <= MAX_ADDED_P99.as_micros() as f64,
        ),
        (
            format!(
                "requests admitted for {TENANTS} tenants that send {} each, with a limit of {LIMIT} a minute",
                LIMIT + 2
            ),
            format!("{least} to {most} each"),
            format!("{LIMIT}"),
            (least, most) == (LIMIT, LIMIT),
        ),
        (
            "memory per tenant".into(),
            format!("{each} bytes"),
            format!("at most {MAX_TENANT_BYTES}"),
            each <= MAX_TENANT_BYTES,
        ),
    ];
    let all = rows.iter().all(|(.., met)| *met);
    for (what, figure, target, met) in rows {
        println!("| {what} | {figure} | {target}: {} |", if met { "met" } else { "missed" });
    }
    Ok(all)
}

/// Sends requests for all tenants within one minute. Returns the minimum and maximum number admitted for a tenant.
async fn tenants(at: SocketAddr) -> Result<(u32, u32), Failure> {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs() % 60;
    if since > 40 {
        tokio::time::sleep(Duration::from_secs(61 - since)).await;
    }
    let mut sender = connect(at).await?;
    let (mut least, mut most) = (u32::MAX, 0);
    for tenant in 0..TENANTS {
        let body = framed(&request(&format!("tenant-{tenant}"), Some(LIMIT)));
        let mut passed = 0;
        for _ in 0..LIMIT + 2 {
            // After the 5-byte gRPC prefix come the tag of the first field and then its value, the response code. OK is
            // 1.
            passed += u32::from(call(&mut sender, RATE_LIMIT_PATH, &body).await?.get(6) == Some(&1));
        }
        (least, most) = (least.min(passed), most.max(passed));
    }
    Ok((least, most))
}

/// Returns the calls completed per second at constant concurrency.
async fn per_second(at: SocketAddr, path: &'static str, body: &Bytes) -> Result<f64, Failure> {
    let begun = Instant::now();
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..CONNECTIONS {
        let sender = connect(at).await?;
        for _ in 0..CALLS {
            let (mut sender, body) = (sender.clone(), body.clone());
            callers.spawn(async move {
                let mut answered = 0_u32;
                while begun.elapsed() < TURN {
                    answered += u32::from(call(&mut sender, path, &body).await.is_ok());
                }
                answered
            });
        }
    }
    let answered: u32 = callers.join_all().await.into_iter().sum();
    Ok(f64::from(answered) / begun.elapsed().as_secs_f64())
}

/// Returns the p99 latency of sequential calls.
async fn p99(at: SocketAddr, path: &'static str, body: &Bytes) -> Result<Duration, Failure> {
    let mut sender = connect(at).await?;
    let mut times = Vec::with_capacity(2_000);
    for _ in 0..2_000 {
        let begun = Instant::now();
        call(&mut sender, path, body).await?;
        times.push(begun.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() * 99 / 100])
}

async fn connect(at: SocketAddr) -> Result<SendRequest<Full<Bytes>>, Failure> {
    let io = TcpStream::connect(at).await?;
    io.set_nodelay(true)?;
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn call(sender: &mut SendRequest<Full<Bytes>>, path: &'static str, body: &Bytes) -> Result<Bytes, Failure> {
    let request = Request::post(format!("http://pod{path}")).header("content-type", "application/grpc");
    sender.ready().await?;
    let response = sender.send_request(request.header("te", "trailers").body(Full::new(body.clone()))?).await?;
    Ok(response.into_body().collect().await?.to_bytes())
}

/// Encodes a `RateLimitRequest` for one tenant, optionally with a limit per minute.
fn request(tenant: &str, limit: Option<u32>) -> Vec<u8> {
    let entry = [field(1, b"tenant"), field(2, tenant.as_bytes())].concat();
    let limit = limit.map(|limit| field(2, &[1 << 3, limit as u8, 2 << 3, 2]));
    [field(1, b"d"), field(2, &[field(1, &entry), limit.unwrap_or_default()].concat())].concat()
}

/// Encodes a length-delimited protobuf field of fewer than 128 bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, bytes.len() as u8], bytes].concat()
}

/// Adds the gRPC length prefix to a message.
fn framed(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
}
