//! Kubernetes discovery tests against a mock API server. The mock implements consistent lists, watches from a resource
//! version, bookmarks, expired versions, permission errors and broken connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quotum::cluster::discovery::kube::{Kube, KubeConfig};
use quotum::cluster::discovery::{Answer, Discovery};
use quotum::cluster::{Cluster, ClusterConfig, KeyRing, Net, Seeds, UdpDatagrams, UdpNet};
use quotum::ledger::{Gone, Timestamp};
use quotum::{Limiter, Quota};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::gossip::{until, within};

/// The API server's initial resource version.
const FIRST_VERSION: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Behavior {
    #[default]
    Healthy,
    /// The service account may neither list nor watch pods.
    ForbidAll,
    /// The service account may list pods, but not watch them.
    ForbidWatch,
    /// Every request gets a 503, as from a load balancer with no API server behind it.
    Unavailable,
}

/// The mock API server's state, including the requests it has received.
#[derive(Debug, Default)]
struct ServerState {
    version: u64,
    pods: BTreeMap<String, Value>,
    /// Every watch event, with its resource version.
    events: Vec<(u64, &'static str, Value)>,
    /// Events up to this resource version have been compacted away.
    compacted: u64,
    behavior: Behavior,
    /// Incrementing this disconnects all open watches.
    generation: u64,
    /// Whether an expired resource version is reported as HTTP 410 instead of as an `ERROR` event.
    gone_by_status: bool,
    requests: Vec<String>,
}

/// A mock API server for the pods of one namespace.
#[derive(Clone)]
struct ApiServer {
    state: Arc<Mutex<ServerState>>,
    changed: watch::Sender<()>,
    addr: SocketAddr,
}

impl ApiServer {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let state = Arc::new(Mutex::new(ServerState { version: FIRST_VERSION, ..ServerState::default() }));
        let this = Self { state, changed: watch::Sender::new(()), addr };
        let server = this.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = server.clone();
                // Ignore errors, which only mean that the client disconnected.
                tokio::spawn(async move { server.serve(stream).await.ok() });
            }
        });
        this
    }

    fn change<T>(&self, change: impl FnOnce(&mut ServerState) -> T) -> T {
        let result = change(&mut self.state.lock().unwrap());
        self.changed.send_replace(());
        result
    }

    fn event(&self, what: &'static str, uid: &str, status: Value) {
        self.change(|state| {
            state.version += 1;
            let version = state.version.to_string();
            let object = json!({
                "kind": "Pod", "apiVersion": "v1",
                "metadata": {"name": uid, "uid": uid, "namespace": "ns", "resourceVersion": version},
                "spec": {"containers": [{"name": "quotum", "image": "quotum"}]},
                "status": status,
            });
            match what {
                "DELETED" => _ = state.pods.remove(uid),
                _ => _ = state.pods.insert(uid.to_owned(), object.clone()),
            }
            state.events.push((state.version, what, object));
        });
    }

    fn requests(&self, containing: &str) -> usize {
        self.state.lock().unwrap().requests.iter().filter(|request| request.contains(containing)).count()
    }

    /// Serves one request and closes the connection.
    async fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        let head = String::from_utf8(head).unwrap();
        let line = head.lines().next().unwrap().to_owned();
        let (path, query) = line.split(' ').nth(1).unwrap().split_once('?').unwrap();
        let query: BTreeMap<&str, &str> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        assert_eq!(path, "/api/v1/namespaces/ns/pods");
        assert_eq!(query["labelSelector"], "app%3Dquotum");
        let behavior = self.change(|state| {
            state.requests.push(head.clone());
            state.behavior
        });
        match behavior {
            Behavior::ForbidAll | Behavior::ForbidWatch
                if behavior == Behavior::ForbidAll || query.get("watch") == Some(&"1") =>
            {
                return response(&mut stream, "403 Forbidden", &json!({"kind": "Status", "code": 403})).await;
            }
            Behavior::Unavailable => {
                return response(&mut stream, "503 Service Unavailable", &json!("no endpoints")).await;
            }
            Behavior::Healthy | Behavior::ForbidAll | Behavior::ForbidWatch => {}
        }
        if query.get("watch") != Some(&"1") {
            assert!(
                !query.contains_key("resourceVersion"),
                "a list with a resourceVersion may be served from a stale cache"
            );
            let list = self.change(|state| {
                json!({
                    "kind": "PodList", "apiVersion": "v1",
                    "metadata": {"resourceVersion": state.version.to_string()},
                    "items": state.pods.values().collect::<Vec<_>>(),
                })
            });
            return response(&mut stream, "200 OK", &list).await;
        }
        assert_eq!(query["allowWatchBookmarks"], "true");
        assert!(
            query["timeoutSeconds"].parse::<u64>().unwrap() <= 30,
            "a longer watch would allow results more than 30 s old"
        );
        self.watch(stream, query["resourceVersion"].parse().unwrap()).await
    }

    async fn watch(&self, mut stream: TcpStream, mut version: u64) -> io::Result<()> {
        let mut changed = self.changed.subscribe();
        let (generation, compacted, by_status) =
            self.change(|state| (state.generation, state.compacted, state.gone_by_status));
        let gone = json!({"kind": "Status", "status": "Failure", "reason": "Expired", "code": 410});
        if version < compacted && by_status {
            return response(&mut stream, "410 Gone", &gone).await;
        }
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
        stream.write_all(head.as_bytes()).await?;
        if version < compacted {
            chunk(&mut stream, &json!({"type": "ERROR", "object": gone})).await?;
            return stream.write_all(b"0\r\n\r\n").await;
        }
        loop {
            let (events, now, current) = {
                let state = self.state.lock().unwrap();
                let events: Vec<_> = state.events.iter().filter(|(at, ..)| *at > version).cloned().collect();
                (events, state.version, state.generation)
            };
            if current != generation {
                return Ok(()); // Disconnect in the middle of the chunked response.
            }
            for (at, what, object) in events {
                chunk(&mut stream, &json!({"type": what, "object": object})).await?;
                version = at;
            }
            if now > version {
                // The version advanced because of pods that the selector does not match.
                let object = json!({"kind": "Pod", "metadata": {"resourceVersion": now.to_string()}});
                chunk(&mut stream, &json!({"type": "BOOKMARK", "object": object})).await?;
                version = now;
            }
            changed.changed().await.map_err(io::Error::other)?;
        }
    }
}

async fn response(stream: &mut TcpStream, status: &str, body: &Value) -> io::Result<()> {
    let body = body.to_string();
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}");
    stream.write_all(head.as_bytes()).await
}

/// Writes one watch event, split across two HTTP chunks.
async fn chunk(stream: &mut TcpStream, line: &Value) -> io::Result<()> {
    let line = format!("{line}\n");
    let (one, other) = line.split_at(line.len() / 2);
    for part in [one, other] {
        stream.write_all(format!("{:x}\r\n{part}\r\n", part.len()).as_bytes()).await?;
        stream.flush().await?;
    }
    Ok(())
}

fn running(ip: &str) -> Value {
    json!({"phase": "Running", "podIP": ip, "containerStatuses": [{"state": {"running": {}}, "lastState": {}}]})
}

fn terminated(ip: &str, at: &str) -> Value {
    let end = json!({"exitCode": 137, "reason": "Error", "finishedAt": at});
    json!({"phase": "Failed", "podIP": ip, "containerStatuses": [{"state": {"terminated": end}, "lastState": {}}]})
}

/// Loopback network on which the headless Service resolves to the given addresses.
#[derive(Debug, Default)]
struct TestNet(Vec<IpAddr>, Mutex<Option<UdpSocket>>);

impl Net for TestNet {
    type Socket = UdpDatagrams;

    async fn bind(&self, _: SocketAddr) -> io::Result<UdpDatagrams> {
        let socket = self.1.lock().unwrap().take().ok_or(io::ErrorKind::AddrInUse)?;
        UdpDatagrams::from_std(socket)
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        Ok(self.0.clone())
    }

    async fn local_ip_towards(&self, peer: SocketAddr) -> io::Result<IpAddr> {
        UdpNet.local_ip_towards(peer).await
    }
}

fn config_of(server: &ApiServer) -> KubeConfig {
    KubeConfig {
        api: format!("http://{}", server.addr),
        namespace: "ns".into(),
        selector: "app=quotum".into(),
        token_file: None,
        ca_file: None,
    }
}

fn kube(server: &ApiServer, port: u16, names: &[&str]) -> Arc<Kube<TestNet>> {
    let names = names.iter().map(|name| name.parse().unwrap()).collect();
    Arc::new(Kube::new(Arc::new(TestNet(names, Mutex::default())), "quotum", port, config_of(server)).unwrap())
}

/// Polls discovery until it lists exactly `ips`, and returns that result.
async fn listing(kube: &Kube<TestNet>, ips: &[&str]) -> Answer {
    let mut expected: Vec<SocketAddr> = ips.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 7946)).collect();
    expected.sort();
    within(&format!("{ips:?} are listed"), async {
        loop {
            let response = kube.ask(Timestamp::from_unix_ms(0)).await.unwrap();
            let mut listed = response.listed.clone().unwrap();
            listed.sort();
            if listed == expected {
                return response;
            }
        }
    })
    .await
}

const AT: &str = "2026-11-22T20:00:10Z";

fn confirmed_dead(ip: &str) -> Gone {
    let addr = SocketAddr::new(ip.parse().unwrap(), 7946);
    Gone::Address { addr, started_by: Timestamp::from_unix_ms(1_795_377_610_000) }
}

#[tokio::test]
async fn pods_are_listed_then_watched_and_only_termination_confirms_death() {
    let server = ApiServer::start().await;
    server.event("ADDED", "a", running("10.0.0.1"));
    let kube = kube(&server, 7946, &[]);
    assert_eq!(listing(&kube, &["10.0.0.1"]).await.gone, []);
    server.event("ADDED", "b", json!({"phase": "Pending"}));
    server.event("ADDED", "c", running("10.0.0.3"));
    listing(&kube, &["10.0.0.1", "10.0.0.3"]).await;
    server.event("MODIFIED", "b", running("10.0.0.2"));
    listing(&kube, &["10.0.0.1", "10.0.0.2", "10.0.0.3"]).await;
    // A force-deleted pod may still be running, so it is not confirmed dead.
    server.event("DELETED", "c", running("10.0.0.3"));
    assert_eq!(listing(&kube, &["10.0.0.1", "10.0.0.2"]).await.gone, []);
    server.event("MODIFIED", "b", terminated("10.0.0.2", AT));
    server.event("DELETED", "b", terminated("10.0.0.2", AT));
    assert_eq!(listing(&kube, &["10.0.0.1"]).await.gone, [confirmed_dead("10.0.0.2")]);
    assert_eq!(server.requests("watch=1"), 1);
    assert_eq!(server.requests(""), 2, "one list and one watch");
}

#[tokio::test]
async fn pod_is_not_confirmed_dead_while_a_native_sidecar_runs() {
    let server = ApiServer::start().await;
    let end = json!({"terminated": {"exitCode": 1, "reason": "Error", "finishedAt": AT}});
    let runs = json!({"state": {"running": {}}, "lastState": {}});
    let again = json!({"state": {"running": {}}, "lastState": end});
    let over = json!({"state": end, "lastState": {}});
    // A native sidecar (`restartPolicy: Always`) is listed with the ordinary init containers, which have terminated.
    let pod = |main: &Value, sidecar: &Value| {
        let (main, init) = (json!([main]), json!([over, sidecar]));
        json!({"phase": "Running", "podIP": "10.0.0.1", "containerStatuses": main, "initContainerStatuses": init})
    };
    server.event("ADDED", "a", pod(&runs, &runs));
    let kube = kube(&server, 7946, &[]);
    assert_eq!(listing(&kube, &["10.0.0.1"]).await.gone, []);
    server.event("MODIFIED", "a", pod(&again, &runs));
    server.event("ADDED", "b", running("10.0.0.2"));
    assert_eq!(listing(&kube, &["10.0.0.1", "10.0.0.2"]).await.gone, [], "the main container was restarted");
    server.event("MODIFIED", "a", pod(&over, &runs));
    server.event("ADDED", "c", running("10.0.0.3"));
    let response = listing(&kube, &["10.0.0.1", "10.0.0.2", "10.0.0.3"]).await;
    assert_eq!(response.gone, [], "the sidecar is still running");
    server.event("MODIFIED", "a", pod(&over, &over));
    assert_eq!(listing(&kube, &["10.0.0.2", "10.0.0.3"]).await.gone, [confirmed_dead("10.0.0.1")]);
}

#[tokio::test]
async fn broken_watch_resumes_without_missing_events() {
    let server = ApiServer::start().await;
    server.event("ADDED", "a", running("10.0.0.1"));
    server.event("ADDED", "b", running("10.0.0.2"));
    let kube = kube(&server, 7946, &[]);
    listing(&kube, &["10.0.0.1", "10.0.0.2"]).await;
    server.event("ADDED", "c", running("10.0.0.3"));
    listing(&kube, &["10.0.0.1", "10.0.0.2", "10.0.0.3"]).await;
    // The watch breaks, and a pod terminates and is deleted before the watch resumes.
    server.change(|state| state.generation += 1);
    server.event("MODIFIED", "b", terminated("10.0.0.2", AT));
    server.event("DELETED", "b", terminated("10.0.0.2", AT));
    assert_eq!(listing(&kube, &["10.0.0.1", "10.0.0.3"]).await.gone, [confirmed_dead("10.0.0.2")]);
    let watches = server.requests("watch=1");
    assert_eq!((server.requests("") - watches, watches), (1, 2), "no second list");
}

#[tokio::test]
async fn expired_version_causes_a_relist_and_missed_events_confirm_no_death() {
    for gone_by_status in [true, false] {
        let server = ApiServer::start().await;
        server.event("ADDED", "a", running("10.0.0.1"));
        server.event("ADDED", "b", running("10.0.0.2"));
        let kube = kube(&server, 7946, &[]);
        listing(&kube, &["10.0.0.1", "10.0.0.2"]).await;
        server.event("ADDED", "c", running("10.0.0.3"));
        listing(&kube, &["10.0.0.1", "10.0.0.2", "10.0.0.3"]).await;
        server.change(|state| state.generation += 1);
        server.event("MODIFIED", "b", terminated("10.0.0.2", AT));
        server.event("DELETED", "b", terminated("10.0.0.2", AT));
        server.change(|state| {
            state.gone_by_status = gone_by_status;
            state.compacted = state.version;
            state.generation += 1;
        });
        assert_eq!(
            listing(&kube, &["10.0.0.1", "10.0.0.3"]).await.gone,
            [],
            "the pod's termination was never observed"
        );
        server.event("ADDED", "d", running("10.0.0.4"));
        listing(&kube, &["10.0.0.1", "10.0.0.3", "10.0.0.4"]).await;
    }
}

#[tokio::test]
async fn watch_resumes_from_a_bookmark() {
    let server = ApiServer::start().await;
    server.event("ADDED", "a", running("10.0.0.1"));
    let kube = kube(&server, 7946, &[]);
    listing(&kube, &["10.0.0.1"]).await;
    server.event("ADDED", "b", running("10.0.0.2"));
    listing(&kube, &["10.0.0.1", "10.0.0.2"]).await;
    // Unrelated pods advance the version. Then older events are compacted and the watch breaks.
    let version = server.change(|state| {
        state.version += 500;
        state.version
    });
    listing(&kube, &["10.0.0.1", "10.0.0.2"]).await;
    server.change(|state| {
        state.compacted = version;
        state.generation += 1;
    });
    server.event("ADDED", "c", running("10.0.0.3"));
    listing(&kube, &["10.0.0.1", "10.0.0.2", "10.0.0.3"]).await;
    assert_eq!(server.requests(&format!("resourceVersion={version}")), 1);
}

#[tokio::test]
async fn discovery_falls_back_to_dns_when_the_api_server_fails() {
    let run_fallback = async |behavior| {
        let server = ApiServer::start().await;
        server.change(|state| state.behavior = behavior);
        server.event("ADDED", "a", running("10.0.0.1"));
        let kube = kube(&server, 7946, &["10.0.0.8", "10.0.0.9"]);
        assert_eq!(kube.fallback(), None, "no lookup has been made yet");
        assert_eq!(listing(&kube, &["10.0.0.8", "10.0.0.9"]).await.gone, []);
        assert_eq!(kube.towards().await.unwrap().unwrap().port(), 7946);
        let fallback = kube.fallback().unwrap();
        server.change(|state| state.behavior = Behavior::Healthy);
        watching(&kube, &["10.0.0.1"]).await;
        fallback
    };
    let (forbidden, broken) = tokio::join!(run_fallback(Behavior::ForbidAll), run_fallback(Behavior::Unavailable));
    assert!(forbidden.why.contains("refuses to list pods: 403"), "{forbidden:?}");
    assert!(forbidden.resolve.contains("allow this pod's service account to list and watch pods"), "{forbidden:?}");
    assert!(broken.why.contains("503"), "{broken:?}");
    assert!(broken.resolve.contains("see whether the API server is up"), "{broken:?}");
    assert!(broken.meanwhile.contains("the headless name goes on alone"), "{broken:?}");
}

/// Polls discovery until it is watching the API server again and lists exactly `ips`.
async fn watching(kube: &Kube<TestNet>, ips: &[&str]) {
    within("the API server is watched", async {
        while kube.fallback().is_some() {
            kube.ask(Timestamp::from_unix_ms(0)).await.unwrap();
        }
    })
    .await;
    listing(kube, ips).await;
}

#[tokio::test]
async fn fallback_reports_its_start_time_and_latest_reason() {
    let server = ApiServer::start().await;
    server.event("ADDED", "a", running("10.0.0.1"));
    let kube = kube(&server, 7946, &["10.0.0.8"]);
    listing(&kube, &["10.0.0.1"]).await;
    server.event("ADDED", "b", running("10.0.0.2"));
    listing(&kube, &["10.0.0.1", "10.0.0.2"]).await;
    assert_eq!(kube.fallback(), None);
    let mut lookups = 0;
    let mut fell_back = async |behavior: Behavior, why: &str| {
        server.change(|state| {
            state.behavior = behavior;
            state.generation += 1;
        });
        within(&format!("discovery falls back because of {why}"), async {
            while !kube.fallback().is_some_and(|fallback| fallback.why.contains(why)) {
                lookups += 1;
                kube.ask(Timestamp::from_unix_ms(lookups)).await.unwrap();
            }
        })
        .await;
        (lookups, kube.fallback().unwrap().since)
    };
    let (lookups, since) = fell_back(Behavior::Unavailable, "503").await;
    assert_eq!(since, Timestamp::from_unix_ms(lookups), "the fallback should start at the failed lookup");
    // Being able to list but not watch is no recovery. The same fallback continues, with an updated reason.
    assert_eq!(fell_back(Behavior::ForbidWatch, "refuses to watch pods: 403").await.1, since);
    server.change(|state| state.behavior = Behavior::Healthy);
    watching(&kube, &["10.0.0.1", "10.0.0.2"]).await;
    let (lookups, again) = fell_back(Behavior::Unavailable, "503").await;
    assert_eq!(again, Timestamp::from_unix_ms(lookups), "a new failure should start a new fallback");
}

#[tokio::test]
async fn pods_are_found_by_their_labels_alone() {
    let server = ApiServer::start().await;
    server.event("ADDED", "a", running("10.0.0.1"));
    let kube = Kube::<TestNet>::by_labels(7946, config_of(&server)).unwrap();
    assert_eq!(
        kube.towards().await.unwrap(),
        Some(server.addr),
        "a pod finds its own address from the route to the API server"
    );
    listing(&kube, &["10.0.0.1"]).await;
    server.change(|state| {
        state.behavior = Behavior::Unavailable;
        state.generation += 1;
    });
    let error = within("the lookup fails", async {
        loop {
            if let Err(error) = kube.ask(Timestamp::from_unix_ms(0)).await {
                return error;
            }
        }
    });
    let error = error.await;
    assert!(error.why.contains("503") && error.resolve.contains("API server"), "{error}");
    assert_eq!(kube.fallback(), None);
    server.change(|state| state.behavior = Behavior::Healthy);
    within("the lookup succeeds again", async { while kube.ask(Timestamp::from_unix_ms(0)).await.is_err() {} }).await;
    listing(&kube, &["10.0.0.1"]).await;
}

#[tokio::test]
async fn the_token_is_read_again_and_sent_to_the_api_server() {
    let server = ApiServer::start().await;
    server.event("ADDED", "a", running("10.0.0.1"));
    let path = std::env::temp_dir().join(format!("quotum-kube-token-{}", std::process::id()));
    let config = KubeConfig { token_file: Some(path.clone()), ..config_of(&server) };
    assert!(!format!("{config:?}").contains("first"));
    std::fs::write(&path, "first\n").unwrap();
    let kube = Kube::new(Arc::new(TestNet::default()), "quotum", 7946, config.clone()).unwrap();
    listing(&kube, &["10.0.0.1"]).await;
    std::fs::write(&path, "second\n").unwrap();
    server.event("ADDED", "b", running("10.0.0.2"));
    listing(&kube, &["10.0.0.1", "10.0.0.2"]).await;
    std::fs::remove_file(&path).unwrap();
    assert_eq!(
        (server.requests("authorization: Bearer first"), server.requests("authorization: Bearer second")),
        (1, 1)
    );
    let missing = KubeConfig { ca_file: Some("/nothing/there".into()), ..config };
    let error = Kube::new(Arc::new(TestNet::default()), "quotum", 7946, missing).unwrap_err();
    assert!(error.contains("/nothing/there"), "{error}");
}

/// Runs real replicas on different loopback addresses with the same port, like pods.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn pods_join_through_the_api_server_and_a_crashed_pod_is_confirmed_dead() {
    let server = ApiServer::start().await;
    let first = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = first.local_addr().unwrap().port();
    let second = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, 2), port)).unwrap();
    let mut fleet = Vec::new();
    for (name, socket) in [("a", first), ("b", second)] {
        let addr = socket.local_addr().unwrap();
        server.event("ADDED", name, running(&addr.ip().to_string()));
        let limiter = Limiter::builder()
            .deployment("model", [Quota::tokens(900).per(Duration::from_secs(3_600)).at_once()])
            .build()
            .unwrap();
        // DNS returns no addresses, so peers can only be found through the API server.
        let config = ClusterConfig {
            listen: addr,
            advertise: Some(addr),
            node: name.into(),
            interval: Duration::from_millis(20),
            keys: KeyRing::of([7; 32]),
            ..ClusterConfig::new(Seeds::By(kube(&server, port, &[])))
        };
        let net = TestNet(Vec::new(), Mutex::new(Some(socket)));
        fleet.push((limiter.clone(), Cluster::join(&limiter, config, net).await.unwrap(), addr));
        for (limiter, ..) in &fleet {
            until("the replica has joined", || limiter.status().joined.is_some()).await;
            until("all peers are reachable", || {
                limiter.status().peers.iter().filter(|peer| peer.reachable).count() == fleet.len() - 1
            })
            .await;
        }
    }
    let (_, crashed, addr) = fleet.pop().unwrap();
    let (limiter, ..) = &fleet[0];
    let (id, ip) = (crashed.me(), addr.ip().to_string());
    drop(crashed);
    // The termination time must follow the replica's start by more than the allowed clock skew.
    let at = kube_timestamp(id.started().unix_ms() + 3_600_000);
    assert!(limiter.status().peers.iter().all(|peer| peer.gone.is_none()));
    server.event("MODIFIED", "b", terminated(&ip, &at));
    until("the crashed pod is confirmed dead", || {
        limiter.status().peers.iter().any(|peer| peer.id == id && peer.gone.is_some())
    })
    .await;
}

/// Formats Unix milliseconds as a Kubernetes timestamp.
fn kube_timestamp(ms: u64) -> String {
    jiff::Timestamp::from_millisecond(i64::try_from(ms).unwrap()).unwrap().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}
