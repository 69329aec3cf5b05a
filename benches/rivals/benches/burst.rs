//! Benchmark of how much of a limit a burst can use, at three freshly started `quotum serve` pods and for several
//! models.
//!
//! `cargo build --release && cargo bench -p quotum-bench --bench burst` takes up to four minutes and needs 11,000 file
//! descriptors. It offers twice the limit, without retries. Prompts have 50 tokens, and responses have 50 to 250 tokens
//! and take 2 to 6 s. Exits with 1 if a burst uses less than 70% of its limit.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use quotum_bench::{Ask, Callers, Failure, Folder, Process, free_addrs, quotum};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

const MIN_UTILIZATION: f64 = 0.7;

/// A deployment, and the `max_tokens` of its requests.
#[derive(Clone, Copy, Debug)]
struct Case {
    model: &'static str,
    limit: u64,
    max_tokens: Option<u64>,
}

impl Case {
    fn name(self) -> String {
        format!("{}-{}-{}", self.model, self.limit, self.max_tokens.unwrap_or(0))
    }
}

/// Returns the cases to run in each minute. Cases with the largest limit run alone, because they need all connections.
fn minutes() -> [Vec<Case>; 3] {
    let both = |model, limit| [Some(300), None].map(|cap| Case { model, limit, max_tokens: cap });
    let names = |limit| ["gpt-4o", "claude-sonnet-4", "my-llama"].map(|model| both(model, limit)).concat();
    let [capped, uncapped] = both("my-llama", 1_000_000);
    [[10_000, 100_000].map(names).concat(), vec![capped], vec![uncapped]]
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let (folder, command) = (Folder::new("burst")?, quotum()?);
    let stub = Process::start(&folder, "stub", &command, &["stub", "--listen", "127.0.0.1:0"])?;
    let upstream = format!("http://{}/v1", stub.addr("stub")?);
    let deployment = |case: &Case| {
        let limits = json!([{ "unit": "tokens", "amount": case.limit, "window": "60s" }]);
        json!({ "id": case.name(), "model": case.name(), "upstream_model": case.model, "upstream": upstream, "limits": limits })
    };
    let (seeds, mut pods, mut callers) = (free_addrs(3)?, Vec::new(), Vec::new());
    for (number, gossip) in seeds.iter().enumerate() {
        let name = format!("pod-{number}");
        let config = json!({
            "node": { "name": name },
            "proxy": { "listen": "127.0.0.1:0" },
            "admin": { "listen": "127.0.0.1:0" },
            "gossip": { "listen": gossip, "seeds": seeds, "insecure": true },
            "deployments": minutes().iter().flatten().map(deployment).collect::<Vec<_>>(),
        });
        let file = folder.write(&format!("{name}.yaml"), &config.to_string())?;
        let pod = Process::start(&folder, &name, &command, &["serve", "--config", &file])?;
        callers.push(Arc::new(Callers::new(pod.addr("proxy")?)));
        pods.push(pod);
    }
    let mut least = f64::MAX;
    println!("| model | limit | max_tokens | used |\n|---|---:|---:|---:|");
    for cases in minutes() {
        // Wait for the next minute that starts late enough for the pods to have shares of it.
        sleep(Duration::from_secs(72 - (SystemTime::UNIX_EPOCH.elapsed()?.as_secs() + 10) % 60)).await;
        let mut bursts = Vec::new();
        for case in cases {
            bursts.push((case, burst(case, &callers).await));
        }
        for (Case { model, limit, max_tokens: cap }, responses) in bursts {
            let used = responses.join_all().await.into_iter().sum::<Result<u64, _>>()? as f64 / limit as f64;
            println!("| {model} | {limit} | {} | {used:.2} |", cap.map_or("none".into(), |cap| cap.to_string()));
            least = least.min(used);
        }
        callers.iter().for_each(|callers| callers.close());
    }
    if least >= MIN_UTILIZATION { Ok(()) } else { Err(format!("a burst used only {least:.2} of its limit").into()) }
}

/// Sends twice the limit to the pods round-robin, at about 3,000 requests a second. Each task returns the tokens that
/// its request used.
async fn burst(case: Case, pods: &[Arc<Callers>]) -> JoinSet<Result<u64, Failure>> {
    let messages = json!([{ "role": "user", "content": "word ".repeat(40) }]);
    let body = json!({ "model": case.name(), "messages": messages, "max_tokens": case.max_tokens }).to_string();
    let mut responses = JoinSet::new();
    for (number, pod) in (0..case.limit / 100).zip(pods.iter().cloned().cycle()) {
        let output = 50 + number * 89 % 201;
        let headers = [
            ("x-stub-prompt-tokens", 50),
            ("x-stub-completion-tokens", output),
            ("x-stub-first-byte-ms", 1_000 + 20 * output),
        ];
        let headers = headers.map(|(name, value)| (name, value.to_string())).into();
        let ask = Ask { path: "/v1/chat/completions", headers, body: body.clone().into() };
        responses.spawn(async move {
            match pod.ask(&ask).await?.status() {
                StatusCode::OK => Ok(50 + output),
                StatusCode::TOO_MANY_REQUESTS => Ok(0),
                status => Err(format!("{case:?}: {status}").into()),
            }
        });
        if number % 30 == 29 {
            sleep(Duration::from_millis(9)).await;
        }
    }
    responses
}
