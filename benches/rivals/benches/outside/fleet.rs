//! A fleet of real pods, with a stub upstream, a load balancer and clients.
//!
//! Invariants: the balancer knows only what `/readyz` reports. Requests are sent on schedule, without waiting for
//! responses. Every request carries its send time, which the upstream records, and only the upstream's count is
//! checked.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quotum_bench::{Ask, Callers, Failure, Folder, Process, Signal, open_loop};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::net::{HostNetwork, Slot, Wires};

/// The limit, in tokens per window.
pub(crate) const LIMIT: u64 = 24_000;

/// The prompt's bytes of content, its tokens (the same for the proxy and the stub), and `max_tokens`.
const CONTENT: usize = 25;
const PROMPT: u64 = CONTENT as u64 + 4 + 8 + 3;
const MAX_TOKENS: u64 = 80;

/// A response has 20 to 80 tokens, 50 on average.
const MIN_OUTPUT: u64 = 20;
const MEAN: f64 = (PROMPT + 50) as f64;

/// The offered load, as a multiple of the limit.
pub(crate) const OVERLOAD: f64 = 2.0;

/// The stub's time to first byte, and the time it takes to send the body.
const FIRST_BYTE_MS: &str = "20";
const BODY_MS: &str = "150";

/// The `edge` setting: a request this close to a window boundary is charged to both windows. It must cover the time to
/// reach the upstream, so it is generous for busy machines.
pub(crate) const EDGE_MS: u64 = 250;

/// The timeout for every wait, far above the expected durations.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A readiness probe slower than this means that the machine stalled.
pub(crate) const STALLED_MS: u64 = 250;

/// How long a pod keeps serving after SIGTERM.
const LINGER: Duration = Duration::from_secs(1);

/// The timeout for a request, and for a pod that drains. Both may include a queue and a stream of 40 s each.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(100);

/// The interval and timeout of the balancer's readiness probes.
const PROBE_EVERY: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration of a fleet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    /// The initial number of pods, and the number of addresses (slots) at which pods can run.
    pub(crate) pods: usize,
    pub(crate) slots: usize,
    /// How the pods discover one another.
    pub(crate) seeds: Seeds,
    /// If false, the pods have `lost_pods: keep`.
    pub(crate) takes_over: bool,
    /// Whether `gossip.first_window` is `wait`, so that a fleet that restarts all at once cannot spend the current
    /// window again.
    pub(crate) first_window_waits: bool,
    /// The percentage of gossip datagrams lost. If it is not zero, gossip goes through a UDP relay that drops them.
    pub(crate) loss: u32,
    /// A limit on requests in flight, which replaces the token limit.
    pub(crate) parallel: Option<Parallel>,
}

/// A deployment's `max_parallel_requests` and `wait`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parallel {
    pub(crate) limit: u32,
    pub(crate) wait: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seeds {
    Nowhere,
    List,
    Name,
}

/// The environment shared by all fleets.
pub(crate) struct Environment {
    pub(crate) folder: Folder,
    pub(crate) ground: HostNetwork,
    pub(crate) quotum: PathBuf,
    pub(crate) namespaces: bool,
    pub(crate) window: Duration,
}

/// A pod as the balancer sees it.
struct Member {
    proxy: Callers,
    ready: AtomicBool,
    gone: AtomicBool,
    /// The slowest successful `/readyz` probe, in ms.
    slowest_ms: AtomicU64,
    /// Whether the balancer took longer than [`LINGER`] to notice that the pod was no longer ready.
    was_noticed_late: AtomicBool,
}

impl Member {
    /// Records whether the balancer was late. The shutdown can have begun just after the last successful probe was sent.
    fn notice_shutdown(&self, last_ready: Option<Instant>) {
        let is_late = last_ready.is_some_and(|sent| sent.elapsed() > LINGER);
        self.was_noticed_late.fetch_or(is_late, Ordering::Relaxed);
    }
}

/// A pod.
pub(crate) struct Pod {
    process: Process,
    pub(crate) slot: usize,
    admin: Callers,
    member: Arc<Member>,
}

/// The outcomes of the clients' requests.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) served: u64,
    pub(crate) rejected: u64,
    /// Requests that were not sent because no pod was ready.
    pub(crate) no_ready_pod: u64,
    pub(crate) failed: Vec<String>,
}

/// A stub upstream and the pods in front of it.
pub(crate) struct Fleet {
    pub(crate) name: &'static str,
    site: Arc<Environment>,
    kind: Kind,
    pub(crate) pods: Vec<Pod>,
    pub(crate) wires: Wires,
    slots: Vec<Slot>,
    _stub: Process,
    stub_at: SocketAddr,
    started: usize,
    members: Arc<Mutex<Vec<Arc<Member>>>>,
}

impl Fleet {
    /// Starts the stub and pods, and waits until every one has its share.
    pub(crate) async fn start(
        site: Arc<Environment>,
        number: u8,
        name: &'static str,
        kind: Kind,
    ) -> Result<Self, Failure> {
        let wires = Wires::new(site.namespaces && kind.loss == 0, number, kind.slots).await?;
        if let Wires::Relay(relay) = &wires {
            relay.loss.store(kind.loss, Ordering::Relaxed);
        }
        let listen = site.ground.upstream(matches!(wires, Wires::Relay(_))).to_string();
        let arguments = ["stub", "--listen", &listen, "--first-byte-ms", FIRST_BYTE_MS, "--body-ms", BODY_MS];
        let stub = start(&site, format!("{name}-stub"), None, &arguments).await?;
        let stub_at = stub.addr("stub")?;
        let slots = (0..kind.slots).map(|slot| wires.slot(slot)).collect::<Result<_, _>>()?;
        let members = Arc::default();
        let (pods, started) = (Vec::new(), 0);
        let mut fleet = Self { name, site, kind, pods, wires, slots, _stub: stub, stub_at, started, members };
        // List all pods before the first lookup, as for a Kubernetes Deployment.
        for slot in 0..kind.pods {
            fleet.list(slot)?;
        }
        for slot in 0..kind.pods {
            fleet.run(slot).await?;
        }
        fleet.until_all_share().await?;
        Ok(fleet)
    }

    /// Adds pod address number `slot` to the fleet's DNS name. Does nothing if the fleet does not use DNS.
    pub(crate) fn list(&self, slot: usize) -> Result<(), Failure> {
        match self.kind.seeds {
            Seeds::Name => self.site.ground.list(&self.host(), self.slots[slot].ip),
            Seeds::Nowhere | Seeds::List => Ok(()),
        }
    }

    /// Removes pod address number `slot` from the fleet's DNS name.
    pub(crate) fn unlist(&self, slot: usize) -> Result<(), Failure> {
        match self.kind.seeds {
            Seeds::Name => self.site.ground.unlist(&self.host(), self.slots[slot].ip, &self.site.folder),
            Seeds::Nowhere | Seeds::List => Ok(()),
        }
    }

    fn host(&self) -> String {
        format!("{}.outside", self.name)
    }

    /// Starts a pod at address number `slot`. It gets requests once it reports ready.
    pub(crate) async fn run(&mut self, slot: usize) -> Result<(), Failure> {
        let name = format!("{}-{slot}-{}", self.name, self.started);
        self.started += 1;
        let config = self.site.folder.write(&format!("{name}.yaml"), &self.config(slot)?)?;
        let namespace = self.slots[slot].namespace.as_deref();
        let process = start(&self.site, name, namespace, &["serve", "--config", &config]).await?;
        let (proxy, admin) = (process.addr("proxy")?, process.addr("admin")?);
        let member = Arc::new(Member {
            proxy: Callers::new(proxy),
            ready: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            slowest_ms: AtomicU64::new(0),
            was_noticed_late: AtomicBool::new(false),
        });
        tokio::spawn(probe_readiness(Arc::clone(&member), admin));
        self.members().push(Arc::clone(&member));
        self.pods.push(Pod { process, slot, admin: Callers::new(admin), member });
        Ok(())
    }

    fn config(&self, slot: usize) -> Result<String, Failure> {
        let (own, ip) = (&self.slots[slot], self.slots[slot].ip);
        let seeds = match self.kind.seeds {
            Seeds::Nowhere => String::new(),
            Seeds::Name => format!("'{}:{}'", self.host(), own.advertise.port()),
            Seeds::List => self.slots.iter().map(|slot| format!("'{}'", slot.advertise)).collect::<Vec<_>>().join(", "),
        };
        let key = self.site.folder.path().join("key");
        let first = if self.kind.first_window_waits { "wait" } else { "admit" };
        let lost_pods = if self.kind.takes_over { "" } else { ", lost_pods: keep" };
        let gossip = format!(
            "gossip: {{ cluster: {}, listen: '{}', advertise: '{}', seeds: [{seeds}], key_file: {}, \
             first_window: {first}{lost_pods} }}\n",
            self.name,
            own.listen,
            own.advertise,
            key.display()
        );
        let limit = match self.kind.parallel {
            Some(Parallel { limit, wait }) => format!("max_parallel_requests: {limit}\n    wait: {}s", wait.as_secs()),
            None => format!("limits: [{{ unit: tokens, amount: {LIMIT}, window: {}ms }}]", self.window_ms()),
        };
        Ok(format!(
            "node: {{ name: {}-{slot} }}\n{}proxy: {{ listen: '{ip}:0', open: true, linger: {}s }}\n\
             admin: {{ listen: '{ip}:0' }}\ndeployments:\n  - id: m\n    model: m\n    upstream: http://{}/v1\n    \
             reserve: bound\n    edge: {EDGE_MS}ms\n    {limit}\n",
            self.name,
            if self.kind.seeds == Seeds::Nowhere { "" } else { &gossip },
            LINGER.as_secs(),
            self.stub_at,
        ))
    }

    /// Waits until every pod has its share and reaches the others.
    pub(crate) async fn until_all_share(&self) -> Result<(), Failure> {
        let others = if self.kind.seeds == Seeds::Nowhere { 0 } else { self.pods.len() - 1 };
        for pod in &self.pods {
            until("a pod has its share", async || {
                let status = pod.status().await?;
                let peers = status["peers"].as_array().map_or(0, |peers| {
                    peers.iter().filter(|peer| peer["reachable"] == true && peer["gone_from_unix_ms"].is_null()).count()
                });
                Ok((status["has_share"] == true && status["ready"] == true && peers >= others).then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until a pod gets requests.
    pub(crate) async fn until_ready(&self, pod: &Pod) -> Result<(), Failure> {
        until("a pod is ready", async || Ok(pod.member.ready.load(Ordering::Relaxed).then_some(()))).await
    }

    /// Sends SIGTERM to a pod and waits until it has drained and exited.
    pub(crate) async fn terminate(&mut self, index: usize) -> Result<(), Failure> {
        let pod = self.pods.remove(index);
        let slot = pod.slot;
        match pod.terminate().await? {
            Some(0) => self.unlist(slot),
            code => Err(format!("a pod exited with {code:?} after SIGTERM").into()),
        }
    }

    /// Waits for the next start of a window.
    pub(crate) async fn next_window(&self) -> u64 {
        let window = self.window_ms();
        let next = (unix_ms() / window + 1) * window;
        tokio::time::sleep(Duration::from_millis(next.saturating_sub(unix_ms()))).await;
        next
    }

    /// Sleeps for this many windows.
    pub(crate) async fn sleep_windows(&self, windows: f64) {
        tokio::time::sleep(self.site.window.mul_f64(windows)).await;
    }

    pub(crate) fn window_ms(&self) -> u64 {
        self.site.window.as_millis() as u64
    }

    fn members(&self) -> std::sync::MutexGuard<'_, Vec<Arc<Member>>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the slowest successful readiness probe of any pod, in ms.
    pub(crate) fn slowest_ms(&self) -> u64 {
        self.members().iter().map(|member| member.slowest_ms.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// Returns whether the balancer may have used a pod for longer than its `linger`, which excuses failed requests.
    pub(crate) fn balancer_was_late(&self) -> bool {
        self.members().iter().any(|member| member.was_noticed_late.load(Ordering::Relaxed))
    }

    /// Starts the load. It runs until a value is sent on the returned channel.
    pub(crate) fn load(&self) -> (watch::Sender<bool>, JoinHandle<Outcomes>) {
        let (stop, mut stopped) = watch::channel(false);
        let members = Arc::clone(&self.members);
        let per_second = OVERLOAD * LIMIT as f64 / self.site.window.as_secs_f64() / MEAN;
        let loading = tokio::spawn(async move {
            let outcomes = Arc::new(Mutex::new(Outcomes::default()));
            let mut requests = tokio::task::JoinSet::new();
            let send = |number| match pick_pod(&members, number) {
                Some(member) => drop(requests.spawn(request(member, Arc::clone(&outcomes), number))),
                None => outcomes.lock().unwrap_or_else(PoisonError::into_inner).no_ready_pod += 1,
            };
            tokio::select! {
                biased;
                _ = stopped.changed() => {}
                () = open_loop(per_second, Duration::MAX, send) => {}
            }
            while requests.join_next().await.is_some() {}
            std::mem::take(&mut *outcomes.lock().unwrap_or_else(PoisonError::into_inner))
        });
        (stop, loading)
    }

    /// Returns a client that sends one stream after another, with these lengths in ms.
    pub(crate) fn stream_in_turn<L: Iterator<Item = u64>>(
        &self,
        client: u64,
        lengths: L,
        outcomes: Arc<Mutex<Outcomes>>,
    ) -> impl Future<Output = ()> + use<L> {
        let members = Arc::clone(&self.members);
        async move {
            for (number, lasts_ms) in (client << 32..).zip(lengths) {
                let mut ask = ask(true, MIN_OUTPUT);
                ask.headers.push(("x-stub-body-ms", lasts_ms.to_string()));
                let is_served = match pick_pod(&members, number) {
                    Some(member) => exchange(&member, &ask, &outcomes).await,
                    None => false,
                };
                if !is_served {
                    tokio::time::sleep(PROBE_EVERY).await;
                }
            }
        }
    }

    /// Returns the stub's number of open requests, and its peak.
    pub(crate) async fn open_requests(&self) -> Result<Value, Failure> {
        get(&Callers::new(self.stub_at), "/_open").await
    }

    /// Returns the stub's records once all its responses have ended.
    pub(crate) async fn records(&self) -> Result<Vec<Value>, Failure> {
        let stub = Callers::new(self.stub_at);
        until("every response has ended", async || {
            let Value::Array(records) = get(&stub, "/_ledger").await? else { return Err("no ledger".into()) };
            let open = records.iter().any(|record| record["completion_tokens"].is_null());
            Ok((!open).then_some(records))
        })
        .await
    }
}

impl Pod {
    pub(crate) async fn status(&self) -> Result<Value, Failure> {
        get(&self.admin, "/status").await
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Failure> {
        Ok(self.process.signal(signal)?)
    }

    /// Removes the pod from the balancer, regardless of its readiness.
    pub(crate) fn withdraw(&self) {
        self.member.gone.store(true, Ordering::Relaxed);
        self.member.ready.store(false, Ordering::Relaxed);
    }

    /// Sends the pod this many concurrent requests, even if it is not ready. Their outcomes are ignored.
    pub(crate) fn send_burst(&self, requests: u64) {
        for number in 0..requests {
            tokio::spawn(request(Arc::clone(&self.member), Arc::default(), number));
        }
    }

    /// Returns the pod to the balancer, which uses it again once it reports ready.
    pub(crate) fn restore(&self) -> Result<(), Failure> {
        self.member.gone.store(false, Ordering::Relaxed);
        tokio::spawn(probe_readiness(Arc::clone(&self.member), self.process.addr("admin")?));
        Ok(())
    }

    /// Starts a stream that lasts `lasts_ms`, and returns when its headers arrive.
    pub(crate) async fn begin(&self, lasts_ms: u64) -> Result<quotum_bench::Begun, Failure> {
        let mut ask = ask(true, MIN_OUTPUT);
        ask.headers.push(("x-stub-body-ms", lasts_ms.to_string()));
        self.member.proxy.send(&ask).await
    }

    /// Sends SIGTERM and returns the exit code.
    pub(crate) async fn terminate(self) -> Result<Option<i32>, Failure> {
        self.signal(Signal::TERM)?;
        self.end().await
    }

    /// Waits for the pod to exit and returns its exit code.
    pub(crate) async fn end(mut self) -> Result<Option<i32>, Failure> {
        let begun = Instant::now();
        let code = loop {
            match self.process.ended()? {
                Some(code) => break code,
                None if begun.elapsed() > REQUEST_TIMEOUT => return Err("a pod did not exit in time".into()),
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        };
        self.withdraw();
        Ok(code)
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// Picks a ready pod. The load is uneven: half goes to the first pod, and the rest is spread over all of them.
fn pick_pod(members: &Mutex<Vec<Arc<Member>>>, number: u64) -> Option<Arc<Member>> {
    let members = members.lock().unwrap_or_else(PoisonError::into_inner);
    let ready: Vec<_> = members.iter().filter(|member| member.ready.load(Ordering::Relaxed)).collect();
    let lot = mix(!number) as usize;
    let index = if lot & 1 == 0 { 0 } else { (lot >> 1) % ready.len().max(1) };
    ready.get(index).map(|member| Arc::clone(member))
}

/// Starts a process, in a network namespace if one is given. Startup can be slow, so it runs on a blocking thread.
async fn start(
    site: &Arc<Environment>,
    name: String,
    namespace: Option<&str>,
    arguments: &[&str],
) -> Result<Process, Failure> {
    let program = site.quotum.to_str().ok_or("the path of quotum is not UTF-8")?.to_owned();
    let mut line: Vec<String> = Vec::new();
    if let Some(namespace) = namespace {
        line.extend(["nsenter".to_owned(), format!("--net=/run/netns/{namespace}")]);
    }
    line.push(program);
    line.extend(arguments.iter().map(|argument| (*argument).to_owned()));
    let site = Arc::clone(site);
    let started = tokio::task::spawn_blocking(move || {
        let arguments: Vec<&str> = line[1..].iter().map(String::as_str).collect();
        Process::start(&site.folder, &name, line[0].as_ref(), &arguments)
    });
    Ok(started.await??)
}

/// Probes a pod's readiness until it is removed from the balancer.
async fn probe_readiness(member: Arc<Member>, admin: SocketAddr) {
    let admin = Callers::new(admin);
    let ask = Ask { path: "/readyz", headers: Vec::new(), body: Default::default() };
    let mut last_ready = None;
    while !member.gone.load(Ordering::Relaxed) {
        let begun = Instant::now();
        let response = tokio::time::timeout(PROBE_TIMEOUT, admin.ask(&ask)).await;
        let ready = matches!(&response, Ok(Ok(response)) if response.status() == 200);

        if ready {
            member.slowest_ms.fetch_max(begun.elapsed().as_millis() as u64, Ordering::Relaxed);
            last_ready = Some(begun);
        } else {
            member.notice_shutdown(last_ready.take());
        }

        if !member.gone.load(Ordering::Relaxed) {
            member.ready.store(ready, Ordering::Relaxed);
        }
        tokio::time::sleep(PROBE_EVERY).await;
    }
    member.notice_shutdown(last_ready);
}

async fn request(member: Arc<Member>, outcomes: Arc<Mutex<Outcomes>>, number: u64) {
    let lot = mix(number);
    let ask = ask(lot & 1 == 1, MIN_OUTPUT + (lot >> 1) % (MAX_TOKENS - MIN_OUTPUT + 1));
    exchange(&member, &ask, &outcomes).await;
}

/// Sends a request and records its outcome. Returns whether it was served.
async fn exchange(member: &Member, ask: &Ask, outcomes: &Mutex<Outcomes>) -> bool {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, member.proxy.ask(ask)).await;
    let mut outcomes = outcomes.lock().unwrap_or_else(PoisonError::into_inner);
    match response {
        Ok(Ok(response)) if response.status() == 200 => {
            outcomes.served += 1;
            return true;
        }
        Ok(Ok(response)) if response.headers().get("x-quotum-refused-by").is_some_and(|by| by == "quotum") => {
            outcomes.rejected += 1;
        }
        Ok(Ok(response)) => {
            outcomes.failed.push(format!("{}: {}", response.status(), String::from_utf8_lossy(response.body())));
        }
        Ok(Err(error)) => outcomes.failed.push(error.to_string()),
        Err(_) => outcomes.failed.push("no response".into()),
    }
    false
}

fn ask(stream: bool, completion: u64) -> Ask {
    let messages = json!([{"role": "user", "content": "x".repeat(CONTENT)}]);
    let body = json!({"model": "m", "messages": messages, "max_tokens": MAX_TOKENS, "stream": stream});
    let headers = vec![
        ("x-stub-id", unix_ms().to_string()),
        ("x-stub-prompt-tokens", PROMPT.to_string()),
        ("x-stub-completion-tokens", completion.to_string()),
    ];
    Ask { path: "/v1/chat/completions", headers, body: body.to_string().into() }
}

async fn get(from: &Callers, path: &'static str) -> Result<Value, Failure> {
    let response = from.ask(&Ask { path, headers: Vec::new(), body: Default::default() }).await?;
    Ok(serde_json::from_slice(response.body())?)
}

/// Polls `condition` until it returns a value or times out. Errors are retried, because a pod may still be starting.
pub(crate) async fn until<T>(
    what: &str,
    condition: impl AsyncFn() -> Result<Option<T>, Failure>,
) -> Result<T, Failure> {
    let begun = Instant::now();
    loop {
        let found = condition().await;
        match found {
            Ok(Some(found)) => return Ok(found),
            _ if begun.elapsed() < TIMEOUT => tokio::time::sleep(Duration::from_millis(50)).await,
            Ok(None) => return Err(format!("timed out waiting until {what}").into()),
            Err(error) => return Err(format!("timed out waiting until {what}: {error}").into()),
        }
    }
}

pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// SplitMix64 (Steele, Lea, Flood 2014).
pub(crate) const fn mix(number: u64) -> u64 {
    let mut value = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
