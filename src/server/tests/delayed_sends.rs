//! Late requests: those that are ready to be sent only after the window of their reservation has ended.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use super::*;

/// The start of a minute.
const MINUTE: u64 = 1_700_000_040_000;

/// SHA-256 of `alice`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";

const TWO_A_MINUTE: &str = "{ unit: requests, amount: 2, window: 60s }";
const PLENTY: &str = "{ unit: requests, amount: 1000, window: 1h, at_once: true }";

/// A clock that the test sets.
#[derive(Clone)]
struct Manual(Arc<AtomicU64>);

impl Clock for Manual {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

/// A proxy whose connections to the upstream open only when the test allows it.
struct SlowNetwork {
    bench: Arc<Bench>,
    clock: Manual,
    gate: Arc<Semaphore>,
    connecting: mpsc::UnboundedReceiver<()>,
}

impl SlowNetwork {
    /// Starts the clock one second before the end of a minute. `more` is YAML for additional deployments.
    async fn new(deployment_limit: &str, caller_limit: &str, more: &str) -> Self {
        let (gate, (started, connecting)) = (Arc::new(Semaphore::new(0)), mpsc::unbounded_channel());
        let open = gate.clone();
        let client = Client::over(tower::service_fn(move |uri: axum::http::Uri| {
            let (open, started) = (open.clone(), started.clone());
            async move {
                let _ = started.send(());
                drop(open.acquire().await);
                TcpStream::connect(uri.authority().unwrap().as_str()).await.map(TokioIo::new)
            }
        }));
        let text = format!(
            "deployments:\n  - {{ id: a, model: m, upstream: 'STUB/v1', wait: 0s, limits: [{deployment_limit}] }}\n{more}"
        );
        let clock = Manual(Arc::new(AtomicU64::new(MINUTE - 1_000)));
        let extra = Extra { has_callers_file: true, client: Some(&client), ..Extra::default() };
        let bench = Bench::with_clock(stub().await, &text, extra, clock.clone());
        let callers = format!("callers: [{{ each: key, limits: [{caller_limit}] }}]\nkeys: [{{ sha256: {ALICE} }}]");
        let callers = crate::config::read_callers(Path::new("callers.yaml"), callers.as_bytes()).unwrap();
        bench.proxy.callers.replace(&callers).unwrap();
        Self { bench: Arc::new(bench), clock, gate, connecting }
    }

    /// Starts requests, and returns once each has reserved and waits for its connection.
    async fn start(&mut self, count: usize) -> Vec<JoinHandle<TestResponse>> {
        let mut requests = Vec::new();
        for _ in 0..count {
            let bench = self.bench.clone();
            requests.push(tokio::spawn(async move { bench.chat(hello(), &[("x-api-key", "alice")]).await }));
            self.connecting.recv().await.unwrap();
        }
        requests
    }

    fn set_clock(&self, unix_ms: u64) {
        self.clock.0.store(unix_ms, Ordering::Relaxed);
    }

    /// Lets the connections open, and returns the responses.
    async fn finish(&self, requests: Vec<JoinHandle<TestResponse>>) -> Vec<TestResponse> {
        self.gate.add_permits(1);
        let mut responses = Vec::new();
        for request in requests {
            responses.push(request.await.unwrap());
        }
        responses
    }

    async fn arrived(&self) -> usize {
        ledger(&self.bench.stub).await.as_array().unwrap().len()
    }
}

fn statuses(responses: &[TestResponse]) -> Vec<u16> {
    responses.iter().map(|response| response.status.as_u16()).collect()
}

#[tokio::test]
async fn late_requests_do_not_add_to_a_full_window() {
    for (deployment, caller) in [
        (TWO_A_MINUTE, PLENTY),
        ("{ unit: requests, amount: 10, window: 60s, kind: sliding, parts: 4 }", PLENTY),
        (PLENTY, TWO_A_MINUTE),
    ] {
        let mut network = SlowNetwork::new(deployment, caller, "").await;
        let mut requests = network.start(2).await;
        network.set_clock(MINUTE + 1_000);
        requests.extend(network.start(2).await);
        let responses = network.finish(requests).await;
        assert_eq!(statuses(&responses), [429, 429, 200, 200], "{deployment} {caller}");
        assert!(responses[0].header("retry-after").is_some());
        assert_eq!((network.arrived().await, network.bench.requests()), (2, 2), "{deployment} {caller}");
    }
}

#[tokio::test]
async fn late_request_is_charged_to_the_window_it_is_sent_in() {
    // Just before the boundary, the request may arrive after it by the upstream's clock.
    for leaves_at in [MINUTE - 10, MINUTE + 1_000] {
        let mut network = SlowNetwork::new(TWO_A_MINUTE, PLENTY, "").await;
        let requests = network.start(1).await;
        network.set_clock(leaves_at);
        assert_eq!(statuses(&network.finish(requests).await), [200]);
        network.set_clock(MINUTE + 2_000);
        assert_eq!((network.arrived().await, network.bench.requests()), (1, 1), "{leaves_at}");
        assert!(network.connecting.is_empty(), "the request reuses the connection that it waited for");
        assert!(network.bench.metrics().await.contains("\nquotum_late_requests_total 1\n"));
    }
}

/// The clock of a pod that is so slow that a minute passes between any two readings.
struct Racing(AtomicU64);

impl Clock for Racing {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.fetch_add(60_000, Ordering::Relaxed))
    }
}

#[tokio::test]
async fn a_request_that_is_never_in_time_does_not_blame_the_upstream() {
    let text = format!("deployments: [{{ id: a, model: m, upstream: 'STUB/v1', limits: [{TWO_A_MINUTE}] }}]");
    let clock = Racing(AtomicU64::new(MINUTE + 30_000));
    let bench = Bench::with_clock(stub().await, &text, Extra::default(), clock);

    let response = bench.chat(hello(), &[]).await;

    assert_eq!(response.status, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(response.error()["code"], "upstream_timeout");
    assert!(response.text.contains("could not be sent within the window"), "{}", response.text);
    assert_eq!(ledger(&bench.stub).await, serde_json::json!([]));
}

#[tokio::test]
async fn a_delay_within_the_window_changes_nothing() {
    let mut network = SlowNetwork::new(TWO_A_MINUTE, TWO_A_MINUTE, "").await;
    let requests = network.start(2).await;
    network.set_clock(MINUTE - 100);
    assert_eq!(statuses(&network.finish(requests).await), [200, 200]);
    assert!(network.bench.metrics().await.contains("\nquotum_late_requests_total 0\n"));
}

#[tokio::test]
async fn late_request_without_quota_fails_over() {
    let spare = format!("  - {{ id: b, model: m, upstream: 'STUB/v1', order: 2, limits: [{TWO_A_MINUTE}] }}");
    let mut network = SlowNetwork::new(TWO_A_MINUTE, PLENTY, &spare).await;
    let mut requests = network.start(1).await;
    network.set_clock(MINUTE + 1_000);
    requests.extend(network.start(2).await);
    assert_eq!(statuses(&network.finish(requests).await), [200; 3]);
    assert_eq!((network.bench.requests(), network.bench.requests_of("b")), (2, 1));
}

#[tokio::test]
async fn a_request_that_waits_for_its_credential_reserves_again() {
    // The token command prints what is written to this pipe.
    let pipe = std::env::temp_dir().join(format!("quotum-late-token-{}", std::process::id()));
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let text = format!(
        "deployments: [{{ id: a, model: m, upstream: 'STUB/v1', auth: {{ token_command: [cat, '{}'] }}, limits: [{TWO_A_MINUTE}] }}]",
        pipe.display()
    );
    let clock = Manual(Arc::new(AtomicU64::new(MINUTE - 1_000)));
    let bench = Bench::with_clock(stub().await, &text, Extra::default(), clock.clone());
    let (response, ()) = tokio::join!(bench.chat(hello(), &[]), async {
        while bench.requests() == 0 {
            tokio::task::yield_now().await;
        }
        clock.0.store(MINUTE + 1_000, Ordering::Relaxed);
        tokio::fs::write(&pipe, "token").await.unwrap();
    });
    std::fs::remove_file(pipe).unwrap();
    assert_eq!((response.status, bench.requests()), (StatusCode::OK, 1));
}
