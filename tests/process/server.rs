//! Black-box tests of the `quotum` command, using real processes on loopback.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream, UdpSocket};

use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::harness::{self, Folder, TIMEOUT, http_request, send, until};

const DEPLOYMENT: &str = "deployments:\n  - id: a\n    model: m\n    upstream: STUB/v1\n    api_key: sk-upstream\n    \
    limits:\n      - { unit: tokens, amount: 100000, window: 100d, at_once: true }\n";

fn quotum() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
    command.env_clear().stdin(Stdio::null());
    command
}

/// A process that has printed its listening addresses. It is killed on drop.
struct Running {
    child: Child,
    out: BufReader<ChildStdout>,
    line: Value,
}

impl Running {
    fn start(arguments: &[&str]) -> Self {
        let mut child = quotum().args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        out.read_line(&mut line).unwrap();
        let line = serde_json::from_str(&line).unwrap_or_else(|_| {
            let mut errors = String::new();
            child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
            panic!("expected a JSON line on stdout, got {line:?}; stderr: {errors}");
        });
        Self { child, out, line }
    }

    fn addr(&self, what: &str) -> String {
        self.line[what].as_str().unwrap().to_owned()
    }

    fn signal(&self, name: &str) {
        harness::signal(&self.child, name);
    }

    /// Waits for the process to exit. Returns its exit code, its stdout after the first line, and its log.
    fn wait_for_exit(mut self) -> (Option<i32>, String, String) {
        let (mut printed, mut log) = (String::new(), String::new());
        self.out.read_to_string(&mut printed).unwrap();
        self.child.stderr.take().unwrap().read_to_string(&mut log).unwrap();
        (self.child.wait().unwrap().code(), printed, log)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a stub upstream and a pod in front of it.
fn stub_and_pod(folder: &Folder, config: &str) -> (Running, Running) {
    let stub = Running::start(&["stub", "--listen", "127.0.0.1:0"]);
    let listen = "proxy: { listen: '127.0.0.1:0' }\nadmin: { listen: '127.0.0.1:0' }\n";
    let text = format!("{listen}{config}").replace("STUB", &format!("http://{}", stub.addr("stub")));
    let pod = Running::start(&["serve", "--config", &folder.write("quotum.yaml", &text)]);
    (stub, pod)
}

fn chat(stream: bool) -> String {
    json!({"model": "m", "messages": [{"role": "user", "content": "a secret prompt"}], "max_tokens": 50, "stream": stream})
        .to_string()
}

fn failed(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn pod_prints_its_addresses_serves_and_drains_on_sigterm() {
    let folder = Folder::new();
    let (_stub, pod) = stub_and_pod(&folder, DEPLOYMENT);
    assert!(pod.line["gossip"].is_null());
    assert_eq!(pod.line["replica"].as_str().unwrap().len(), 32);
    let (proxy, admin) = (pod.addr("proxy"), pod.addr("admin"));
    assert!(http_request(&admin, "GET", "/readyz", "", "").starts_with("HTTP/1.1 200"));
    assert!(http_request(&proxy, "POST", "/v1/chat/completions", "", &chat(false)).contains("\"usage\""));

    // Start a slow stream, so that it is still in flight when the signal arrives.
    let slow = "x-stub-body-ms: 700\r\n";
    let mut stream = send(&proxy, "POST", "/v1/chat/completions", slow, &chat(true));
    let mut first = [0; 1];
    stream.read_exact(&mut first).unwrap();
    pod.signal("TERM");
    let mut rest = String::new();
    stream.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("data: [DONE]"), "{rest}");
    let (code, printed, log) = pod.wait_for_exit();
    assert_eq!((code, printed.as_str()), (Some(0), ""), "{log}");
    for secret in ["secret prompt", "sk-upstream"] {
        assert!(!log.contains(secret), "{secret} in {log}");
    }
}

#[test]
#[cfg(target_os = "linux")] // Other systems limit the listen backlog to 128.
fn listen_backlog_holds_a_burst_of_connections() {
    let folder = Folder::new();
    let (stub, pod) = stub_and_pod(&folder, DEPLOYMENT);
    for (running, port) in [(&pod, "proxy"), (&pod, "admin"), (&stub, "stub")] {
        let at = running.addr(port).parse().unwrap();
        running.signal("STOP");
        let connected: Vec<_> = (0..400).map_while(|_| TcpStream::connect_timeout(&at, TIMEOUT).ok()).collect();
        assert_eq!(connected.len(), 400, "{port}");
        running.signal("CONT");
    }
}

#[test]
fn stream_cut_by_the_upstream_ends_with_an_error_event() {
    let folder = Folder::new();
    let (_stub, pod) = stub_and_pod(&folder, DEPLOYMENT);
    let response =
        http_request(&pod.addr("proxy"), "POST", "/v1/chat/completions", "x-stub-fault: cut\r\n", &chat(true));
    assert!(response.contains(r#""code":"upstream_cut""#), "{response}");
    // The final empty chunk is omitted, so that a client that does not parse events also sees the truncation.
    assert!(!response.ends_with("0\r\n\r\n"), "{response}");
}

#[test]
fn second_signal_stops_a_pod_immediately() {
    for (signal, code) in [("TERM", 143), ("INT", 130)] {
        let folder = Folder::new();
        let (_stub, pod) = stub_and_pod(&folder, DEPLOYMENT);
        let slow = "x-stub-body-ms: 600000\r\n";
        let mut stream = send(&pod.addr("proxy"), "POST", "/v1/chat/completions", slow, &chat(true));
        stream.read_exact(&mut [0; 1]).unwrap();
        let admin = pod.addr("admin");
        pod.signal("TERM");
        // Wait until the pod is not ready, which shows that it has handled the first signal.
        while http_request(&admin, "GET", "/readyz", "", "").starts_with("HTTP/1.1 200") {}
        pod.signal(signal);
        assert_eq!(pod.wait_for_exit().0, Some(code));
    }
}

#[test]
fn without_a_config_a_stub_is_served() {
    let pod = Running::start(&["serve", "--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]);
    let body = chat(false).replace("\"m\"", "\"stub\"");
    assert!(http_request(&pod.addr("proxy"), "POST", "/v1/chat/completions", "", &body).starts_with("HTTP/1.1 200"));
}

/// Returns the log lines with this `event`. Asserts that every line has an `event` and a `message`.
fn events(log: &str, event: &str) -> Vec<Value> {
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let named = lines.inspect(|line| assert!(line["event"].is_string() && line["message"].is_string(), "{line}"));
    named.filter(|line| line["event"] == event).collect()
}

#[test]
fn addresses_are_logged_if_stdout_is_unwritable() {
    let listen = ["--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0", "--node", "pod-one"];
    let mut pod = quotum();
    pod.arg("serve").args(listen).env("RUST_LOG", "info,quotum=loud");
    let mut pod = pod.stdout(fs::File::create("/dev/full").unwrap()).stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(pod.stderr.take().unwrap());
    let mut log = String::new();
    while !log.contains("not_announced") {
        assert!(errors.read_line(&mut log).unwrap() > 0, "the pod exited early: {log}");
    }
    let reported = events(&log, "not_announced").remove(0);
    assert!(reported["error"].as_str().unwrap().contains("No space left"), "{reported}");
    let line = reported["message"].as_str().unwrap();
    let line: Value = serde_json::from_str(&line[line.find('{').unwrap()..]).unwrap();
    assert!(http_request(line["admin"].as_str().unwrap(), "GET", "/livez", "", "").starts_with("HTTP/1.1 200"));
    harness::signal(&pod, "TERM");
    errors.read_to_string(&mut log).unwrap();
    assert_eq!(pod.wait().unwrap().code(), Some(0), "{log}");
    assert_eq!(events(&log, "started")[0]["node"], "pod-one");
    assert_eq!(events(&log, "log_filter_refused").len(), 1, "{log}");
    assert_eq!(events(&log, "open_files").len() + events(&log, "open_files_low").len(), 1, "{log}");
}

#[test]
fn low_file_limit_is_logged_once_and_the_pod_keeps_serving() {
    let folder = Folder::new();
    let log = folder.path("log");
    let limited =
        r#"ulimit -Sn 20; ulimit -Hn 60; exec "$0" serve --proxy-listen 127.0.0.1:0 --admin-listen 127.0.0.1:0"#;
    let mut pod = Command::new("sh");
    pod.env_clear().args(["-c", limited, env!("CARGO_BIN_EXE_quotum")]).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut pod = pod.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(pod.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let line: Value = serde_json::from_str(&line).unwrap();
    let proxy = line["proxy"].as_str().unwrap();
    let callers: Vec<_> = (0..80).map(|_| TcpStream::connect(proxy).unwrap()).collect();
    until("an accept failure is logged", || folder.read("log").contains("accept_failed"));
    drop(callers);
    assert!(http_request(proxy, "GET", "/v1/models", "", "").starts_with("HTTP/1.1 200"));
    harness::signal(&pod, "KILL");
    pod.wait().unwrap();
    let log = folder.read("log");
    let low = events(&log, "open_files_low").remove(0);
    assert_eq!((&low["was"], &low["limit"], &low["needed"]), (&json!(20), &json!(60), &json!(10_100)));
    assert_eq!(events(&log, "accept_failed").len(), 1, "{log}");
}

#[test]
fn upstream_failure_and_recovery_are_each_logged_once() {
    let folder = Folder::new();
    let (_stub, pod) = stub_and_pod(&folder, DEPLOYMENT);
    let proxy = pod.addr("proxy");
    for fault in ["500", "503", "", "cut", "500", "500", "500", "503", "500", "500", "", ""] {
        let _ =
            http_request(&proxy, "POST", "/v1/chat/completions", &format!("x-stub-fault: {fault}\r\n"), &chat(true));
    }
    pod.signal("TERM");
    let (_, _, log) = pod.wait_for_exit();
    let failing = events(&log, "upstream_failing");
    assert_eq!(failing.len(), 1, "{log}");
    let logged = [&failing[0]["level"], &failing[0]["deployment"], &failing[0]["outcome"], &failing[0]["status"]];
    assert_eq!(logged, [&json!("WARN"), &json!("a"), &json!("server_error"), &json!(503)]);
    assert_eq!(failing[0]["in_a_row"], 5);
    assert_eq!(events(&log, "upstream_works").len(), 1, "{log}");
}

#[test]
fn no_credential_and_no_prompt_is_logged_at_any_level() {
    let folder = Folder::new();
    let credentials = folder.write("credentials", "sk-caller\n");
    let stub = Running::start(&["stub", "--listen", "127.0.0.1:0"]);
    let text = format!(
        "proxy: {{ listen: '127.0.0.1:0', credentials_file: '{credentials}' }}\nadmin: {{ listen: '127.0.0.1:0' }}\n{DEPLOYMENT}"
    );
    let text = text.replace("STUB", &format!("http://{}", stub.addr("stub")));
    let config = folder.write("quotum.yaml", &text);
    let log = folder.path("log");
    let mut child = quotum();
    child.args(["serve", "--config", &config]).env("RUST_LOG", "trace").stdout(Stdio::piped());
    let mut child = child.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    out.read_line(&mut line).unwrap();
    let proxy = serde_json::from_str::<Value>(&line).unwrap()["proxy"].as_str().unwrap().to_owned();
    for fault in ["none", "500", "400", "cut", "garbage"] {
        for stream in [false, true] {
            let headers = format!("authorization: Bearer sk-caller\r\nx-stub-fault: {fault}\r\n");
            let _ = http_request(&proxy, "POST", "/v1/chat/completions", &headers, &chat(stream));
        }
    }
    let wrong = "authorization: Bearer sk-wrong\r\n";
    assert!(http_request(&proxy, "POST", "/v1/chat/completions", wrong, &chat(false)).starts_with("HTTP/1.1 401"));
    assert!(
        http_request(&proxy, "POST", "/v1/chat/completions", "x-api-key: sk-caller\r\n", "{\"a secret prompt")
            .starts_with("HTTP/1.1 400")
    );
    child.kill().unwrap();
    child.wait().unwrap();
    let log = fs::read_to_string(&log).unwrap();
    for secret in ["secret prompt", "sk-upstream", "sk-caller", "sk-wrong"] {
        let line = log.lines().find(|line| line.contains(secret));
        assert!(line.is_none(), "{secret} in {}", line.unwrap_or_default());
    }
}

#[test]
fn invalid_config_exits_64_with_file_line_and_field() {
    let folder = Folder::new();
    let file = folder.write("bad.yaml", &DEPLOYMENT.replace("STUB", "http://h").replace("100000", "-1"));
    for command in [&["check-config", &file][..], &["serve", "--config", &file]] {
        let (code, reported) = failed(&quotum().args(command).output().unwrap());
        assert_eq!(code, Some(64));
        assert!(
            reported.contains("bad.yaml:7:33: deployments[0].limits[0].amount: -1 would let nothing through"),
            "{reported}"
        );
    }
    let file = folder.write("good.yaml", &DEPLOYMENT.replace("STUB", "http://h"));
    assert!(quotum().args(["check-config", &file]).output().unwrap().status.success());
    assert_eq!(quotum().args(["serve", "--no-such-flag"]).output().unwrap().status.code(), Some(64));
}

#[test]
fn port_in_use_and_unreadable_key_file_exit_69() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    for flags in [
        ["--proxy-listen", &taken, "--admin-listen", "127.0.0.1:0"],
        ["--admin-listen", &taken, "--proxy-listen", "127.0.0.1:0"],
    ] {
        let (code, reported) = failed(&quotum().arg("serve").args(flags).output().unwrap());
        assert_eq!(code, Some(69), "{reported}");
        assert!(reported.contains(&taken), "{reported}");
    }
    let gossip = UdpSocket::bind("127.0.0.1:0").unwrap();
    let gossip = gossip.local_addr().unwrap().to_string();
    let flags = ["--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0", "--seeds", &gossip];
    let gossiping = ["--gossip-listen", &gossip, "--gossip-advertise", &gossip];
    let (code, reported) = failed(&quotum().arg("serve").args(flags).args(gossiping).output().unwrap());
    assert_eq!(code, Some(69), "{reported}");
    let (code, reported) = failed(&quotum().args(["serve", "--gossip-key-file", "/nonexistent/key"]).output().unwrap());
    assert_eq!(code, Some(69));
    assert!(reported.contains("--gossip-key-file: /nonexistent/key cannot be read"), "{reported}");
    let (code, reported) = failed(&quotum().args(["stub", "--listen", &taken]).output().unwrap());
    assert_eq!(code, Some(69), "{reported}");
    assert!(reported.contains(&taken), "{reported}");
}

#[test]
fn status_and_forget_commands_query_a_pod() {
    let folder = Folder::new();
    let (_stub, pod) = stub_and_pod(&folder, &format!("node: {{ name: pod-one }}\n{DEPLOYMENT}"));
    let admin = pod.addr("admin");
    for admin in [&admin, &format!("http://{admin}"), &format!("http://{admin}/")] {
        let status = quotum().args(["status", "--admin", admin]).output().unwrap();
        let text = String::from_utf8_lossy(&status.stdout).into_owned();
        assert!(status.status.success() && text.contains("100000 tokens"), "{text}");
        assert!(text.contains("pod-one (alone) is ready"), "a single pod should also show its name: {text}");
    }
    // A failed write to stdout is an error (except for `--help`), but a closed pipe is not.
    for arguments in [&["status", "--json", "--admin", &admin][..], &["status", "--admin", &admin], &["--help"]] {
        let full = fs::File::create("/dev/full").unwrap();
        let (code, reported) = failed(&quotum().args(arguments).stdout(full).output().unwrap());
        let expected =
            if arguments == ["--help"] { (Some(0), "") } else { (Some(1), "standard output cannot be written") };
        assert!(code == expected.0 && reported.contains(expected.1), "{arguments:?}: {code:?} {reported}");
    }
    let mut unread = quotum();
    unread.args(["status", "--json", "--admin", &admin]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut unread = unread.spawn().unwrap();
    drop(unread.stdout.take());
    let (code, reported) = failed(&unread.wait_with_output().unwrap());
    assert_eq!((code, reported.as_str()), (Some(0), ""));
    let (code, reported) = failed(&quotum().args(["forget", "10.0.0.9:7946", "--admin", &admin]).output().unwrap());
    assert_eq!(code, Some(1));
    assert!(reported.contains("not on this replica's roster"), "{reported}");
}

/// Polls `/status` until `done(status, quota)` is true, and returns the pod's only quota.
fn quota_when(pod: &Running, done: impl Fn(&Value, &Value) -> bool) -> Value {
    // The loop is bounded so that a failing test does not hang.
    for _ in 0..100_000 {
        let response = http_request(&pod.addr("admin"), "GET", "/status", "", "");
        let body = response.split_once("\r\n\r\n").unwrap().1;
        let status: Value = serde_json::from_str(body).unwrap();
        let quota = &status["limits"][0]["quotas"][0];
        if done(&status, quota) {
            return quota.clone();
        }
        std::thread::yield_now();
    }
    panic!("the pod never reached the expected status");
}

#[test]
fn a_pod_that_leaves_hands_its_rights_over() {
    let folder = Folder::new();
    // Bind both ports together so that they differ. Retry if another process takes one before the pod does.
    let pods = loop {
        let sockets = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let gossip = sockets.map(|socket| socket.local_addr().unwrap().to_string());
        let seeds = gossip.join(",");
        let config = folder.write("quotum.yaml", &DEPLOYMENT.replace("STUB", "http://127.0.0.1:9"));
        let free = ["--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"];
        let pods = gossip.map(|own| {
            let own = ["--gossip-listen", &own, "--gossip-advertise", &own, "--seeds", &seeds, "--node", &own];
            let mut child = quotum();
            child.args(["serve", "--config", &config]).args(free).args(own).stdout(Stdio::piped());
            let mut child = child.stderr(Stdio::piped()).spawn().unwrap();
            let mut out = BufReader::new(child.stdout.take().unwrap());
            let mut line = String::new();
            out.read_line(&mut line).unwrap();
            Running { child, out, line: serde_json::from_str(&line).unwrap_or_default() }
        });
        if pods.iter().all(|pod| pod.line.is_object()) {
            break pods;
        }
    };
    for pod in &pods {
        quota_when(pod, |status, _| status["has_share"] == true);
        // A pod takes its share on its first request. The upstream is unreachable, so none of the share is spent.
        let response = http_request(&pod.addr("proxy"), "POST", "/v1/chat/completions", "", &chat(false));
        assert!(response.starts_with("HTTP/1.1 502"), "{response}");
        let quota = quota_when(pod, |_, quota| quota["spendable"] != 0);
        assert!(quota["spendable"].as_u64().unwrap() < 100_000, "{quota}");
    }
    let [first, second] = pods;
    first.signal("TERM");
    let (code, _, log) = first.wait_for_exit();
    assert_eq!(code, Some(0), "{log}");
    quota_when(&second, |_, quota| quota["spendable"] == 100_000);
}

/// Sets a stop flag on drop.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn status_of(pod: &Running) -> Value {
    let response = http_request(&pod.addr("admin"), "GET", "/status", "", "");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[test]
fn sighup_reloads_the_config_without_failing_requests() {
    let folder = Folder::new();
    let config = DEPLOYMENT
        .replace("100000, window: 100d", "100000, window: 1s")
        .replace("\n    limits", "\n    edge: 0ms\n    limits");
    let (stub, pod) = stub_and_pod(&folder, &config);
    let stub_url = format!("http://{}", stub.addr("stub"));
    let listen = "proxy: { listen: '127.0.0.1:0' }\nadmin: { listen: '127.0.0.1:0' }\n";
    let write = |text: &str| folder.write("quotum.yaml", &format!("{listen}{text}").replace("STUB", &stub_url));
    let proxy = pod.addr("proxy");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Stop the load thread even if an assertion below panics.
        let stop_guard = StopOnDrop(&stop);
        let load = scope.spawn(|| {
            let mut responses = 0;
            while !stop.load(Ordering::Relaxed) {
                let response = http_request(&proxy, "POST", "/v1/chat/completions", "", &chat(responses % 2 == 0));
                assert!(response.starts_with("HTTP/1.1 200"), "{response}");
                responses += 1;
            }
            responses
        });
        let limit = |pod: &Running, index: usize| status_of(pod)["limits"][index]["quotas"][0]["limit"].clone();
        // Raise the limit and add a second deployment.
        let second = config.split_once('\n').unwrap().1.replace("id: a", "id: b").replace("model: m", "model: n");
        write(&(config.replace("100000", "200000") + &second));
        pod.signal("HUP");
        until("the limit switches at a window start", || limit(&pod, 0) == 200_000);
        assert_eq!(status_of(&pod)["limits"][1]["limit_id"], "b");
        let response = http_request(&proxy, "POST", "/v1/chat/completions", "", &chat(false).replace("\"m\"", "\"n\""));
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        // An invalid config is reported and changes nothing.
        write(&config.replace("100000", "-31415"));
        pod.signal("HUP");
        until("the error is reported", || !status_of(&pod)["config_refused"].is_null());
        let refused = status_of(&pod)["config_refused"].as_str().unwrap().to_owned();
        assert!(refused.contains("quotum.yaml:10:") && refused.contains("limits[0].amount"), "{refused}");
        assert!(!refused.contains("31415"), "the invalid value should appear only in the log: {refused}");
        assert_eq!(limit(&pod, 0), 200_000);
        // A valid config clears the error. This one has no second deployment.
        write(&config.replace("127.0.0.1:0' }\nadmin", "127.0.0.1:1' }\nadmin"));
        pod.signal("HUP");
        until("the error is cleared", || status_of(&pod)["config_refused"].is_null());
        until("the second deployment is gone", || status_of(&pod)["limits"].as_array().unwrap().len() == 1);
        drop(stop_guard);
        assert!(load.join().unwrap() > 0);
    });
    let response = http_request(&proxy, "POST", "/v1/chat/completions", "", &chat(false).replace("\"m\"", "\"n\""));
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    let metrics = http_request(&pod.addr("admin"), "GET", "/metrics", "", "");
    assert!(metrics.contains("quotum_config_reloads_total{result=\"changed\"} 2"), "{metrics}");
    assert!(metrics.contains("quotum_config_reloads_total{result=\"refused\"} 1"));
    pod.signal("TERM");
    let (code, _, log) = pod.wait_for_exit();
    assert_eq!(code, Some(0), "{log}");
    assert!(log.contains("a changed") && log.contains("b added") && log.contains("b removed"), "{log}");
    assert!(!log.contains("sk-upstream"), "the log should not contain the API key");
}

#[test]
fn sighup_reloads_credentials() {
    let folder = Folder::new();
    let credentials = folder.write("credentials", "sk-before\n");
    let stub = Running::start(&["stub", "--listen", "127.0.0.1:0"]);
    let text = format!(
        "proxy: {{ listen: '127.0.0.1:0', credentials_file: {credentials} }}\nadmin: {{ listen: '127.0.0.1:0' }}\n\
         {DEPLOYMENT}"
    );
    let text = text.replace("STUB", &format!("http://{}", stub.addr("stub")));
    let pod = Running::start(&["serve", "--config", &folder.write("quotum.yaml", &text)]);
    let status_for = |credential: &str| {
        let headers = format!("authorization: Bearer {credential}\r\n");
        let response = http_request(&pod.addr("proxy"), "POST", "/v1/chat/completions", &headers, &chat(false));
        response.split(' ').nth(1).unwrap().to_owned()
    };
    assert_eq!((status_for("sk-before").as_str(), status_for("sk-after").as_str()), ("200", "401"));
    folder.write("credentials", "sk-after\n");
    pod.signal("HUP");
    // A reload reads the credentials before the config, so they are loaded once this counter changes. That is long
    // before the next periodic check of the files.
    let reloads = "quotum_config_reloads_total{result=\"changed\"} 1";
    until("the reload is counted", || http_request(&pod.addr("admin"), "GET", "/metrics", "", "").contains(reloads));
    assert_eq!((status_for("sk-before").as_str(), status_for("sk-after").as_str()), ("401", "200"));
}

#[test]
fn config_swapped_by_symlink_is_reloaded_without_a_signal() {
    let folder = Folder::new();
    let stub = Running::start(&["stub", "--listen", "127.0.0.1:0"]);
    let text = format!("proxy: {{ listen: '127.0.0.1:0' }}\nadmin: {{ listen: '127.0.0.1:0' }}\n{DEPLOYMENT}")
        .replace("STUB", &format!("http://{}", stub.addr("stub")));
    // Mimic a Kubernetes ConfigMap mount: the file is a symlink through `..data`, which links to a versioned folder.
    let publish = |name: &str, text: &str| {
        fs::create_dir(folder.path(name)).unwrap();
        fs::write(folder.path(&format!("{name}/quotum.yaml")), text).unwrap();
        let _ = fs::remove_file(folder.path("..tmp"));
        std::os::unix::fs::symlink(name, folder.path("..tmp")).unwrap();
        fs::rename(folder.path("..tmp"), folder.path("..data")).unwrap();
    };
    publish("..1", &text);
    std::os::unix::fs::symlink("..data/quotum.yaml", folder.path("quotum.yaml")).unwrap();
    let pod = Running::start(&["serve", "--config", &folder.path("quotum.yaml")]);
    publish("..2", &text.replace("100000", "300000"));
    until("the change is seen", || status_of(&pod)["limits"][0]["switches"][0]["to"].is_string());
    assert!(status_of(&pod)["limits"][0]["switches"][0]["to"].as_str().unwrap().starts_with("300000 tokens"));
}

#[test]
fn included_files_are_reloaded_without_a_signal_even_after_an_error() {
    let folder = Folder::new();
    let stub = Running::start(&["stub", "--listen", "127.0.0.1:0"]);
    let models = |rpm: &str| {
        let base = format!("http://{}/v1", stub.addr("stub"));
        format!(
            "model_list: [{{ model_name: m, litellm_params: {{ model: openai/m, api_base: '{base}', rpm: {rpm} }} }}]"
        )
    };
    // Replace files atomically, because a half-written file would be read as a different config.
    let replace_file = |name: &str, text: &str| {
        fs::write(folder.path("new"), text).unwrap();
        fs::rename(folder.path("new"), folder.path(name)).unwrap();
    };
    replace_file("models.yaml", &models("50"));
    replace_file("litellm.yaml", "include: [models.yaml]\n");
    let own = "proxy: { listen: '127.0.0.1:0' }\nadmin: { listen: '127.0.0.1:0' }\n";
    replace_file("quotum.yaml", &format!("{own}litellm_config: {}\n", folder.path("litellm.yaml")));
    let pod = Running::start(&["serve", "--config", &folder.path("quotum.yaml")]);
    let next = || status_of(&pod)["limits"][0]["switches"][0]["to"].as_str().unwrap_or_default().to_owned();
    replace_file("models.yaml", &models("60"));
    until("the changed include is loaded", || next().starts_with("60 requests"));
    // Include a new file that has an error.
    replace_file("more.yaml", &models("many"));
    replace_file("litellm.yaml", "include: [more.yaml]\n");
    until("the error is reported", || status_of(&pod).to_string().contains("more.yaml"));
    replace_file("more.yaml", &models("70"));
    until("the fixed file is loaded", || next().starts_with("70 requests"));
}
