//! Black-box tests of the `quotum` command, using real processes on loopback.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::harness::fleet::free_ports;
use crate::harness::system::FULL_DISK;
use crate::harness::{Folder, LOOPBACK, PORT_IN_USE, Pod, Process, http_request, output, quotum, send, until};

const DEPLOYMENT: &str = "deployments:\n  - id: a\n    model: m\n    upstream: STUB\n    api_key: sk-upstream\n    \
    limits:\n      - { unit: tokens, amount: 100000, window: 100d, at_once: true }\n";

fn chat(stream: bool) -> String {
    json!({"model": "m", "messages": [{"role": "user", "content": "a secret prompt"}], "max_tokens": 50, "stream": stream})
        .to_string()
}

#[test]
fn pod_prints_its_addresses_serves_and_drains_on_sigterm() {
    let mut pod = Pod::with_stub(DEPLOYMENT, &[]);
    assert!(pod.addresses["gossip"].is_null());
    assert_eq!(pod.addresses["replica"].as_str().unwrap().len(), 32);
    assert!(pod.is_ready());
    assert!(pod.post_chat("", &chat(false)).contains("\"usage\""));

    // Start a slow stream, so that it is still in flight when the signal arrives.
    let slow = "x-stub-body-ms: 700\r\n";
    let mut stream = send(pod.addr("proxy"), "POST", "/v1/chat/completions", slow, &chat(true));
    let mut first = [0; 1];
    stream.read_exact(&mut first).unwrap();
    pod.signal("TERM");
    let mut rest = String::new();
    stream.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("data: [DONE]"), "{rest}");
    let printed = std::io::read_to_string(&mut pod.stdout).unwrap();
    let (code, log) = (pod.wait_for_exit(), pod.log());
    assert_eq!((code, printed.as_str()), (Some(0), ""), "{log}");
    for secret in ["secret prompt", "sk-upstream"] {
        assert!(!log.contains(secret), "{secret} in {log}");
    }
}

#[test]
#[cfg(target_os = "linux")] // Other systems limit the listen backlog to 128.
fn listen_backlog_holds_a_burst_of_connections() {
    let pod = Pod::with_stub(DEPLOYMENT, &[]);
    for (running, port) in [(&pod, "proxy"), (&pod, "admin"), (pod.stub(), "stub")] {
        let at = running.addr(port).parse().unwrap();
        running.signal("STOP");
        let connected: Vec<_> =
            (0..400).map_while(|_| TcpStream::connect_timeout(&at, crate::harness::TIMEOUT).ok()).collect();
        assert_eq!(connected.len(), 400, "{port}");
        running.signal("CONT");
    }
}

#[test]
fn stream_cut_by_the_upstream_ends_with_an_error_event() {
    let pod = Pod::with_stub(DEPLOYMENT, &[]);
    let response = pod.post_chat("x-stub-fault: cut\r\n", &chat(true));
    assert!(response.contains(r#""code":"upstream_cut""#), "{response}");
    // The final empty chunk is omitted, so that a client that does not parse events also sees the truncation.
    assert!(!response.ends_with("0\r\n\r\n"), "{response}");
}

#[test]
fn second_signal_stops_a_pod_immediately() {
    for (signal, code) in [("TERM", 143), ("INT", 130)] {
        let mut pod = Pod::with_stub(DEPLOYMENT, &[]);
        let slow = "x-stub-body-ms: 600000\r\n";
        let mut stream = send(pod.addr("proxy"), "POST", "/v1/chat/completions", slow, &chat(true));
        stream.read_exact(&mut [0; 1]).unwrap();
        pod.signal("TERM");
        until("the pod has handled the first signal", || !pod.is_ready());
        pod.signal(signal);
        assert_eq!(pod.wait_for_exit(), Some(code));
    }
}

#[test]
fn without_a_config_a_stub_is_served() {
    let pod = Pod::spawn(&Folder::new(), "pod", quotum(&["serve"]).envs(LOOPBACK));
    let body = chat(false).replace("\"m\"", "\"stub\"");
    assert!(pod.post_chat("", &body).starts_with("HTTP/1.1 200"));
    pod.await_log("serves only the model `stub`");
}

#[test]
fn an_unused_config_file_is_named() {
    let folder = Folder::new();
    folder.write("quotum.yaml", "");
    Pod::spawn(&folder, "pod", folder.quotum(&["serve"]).envs(LOOPBACK)).await_log("add --config quotum.yaml");
}

/// Returns the log lines with this `event`. Asserts that every line has an `event` and a `message`.
fn events(log: &str, event: &str) -> Vec<Value> {
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let named = lines.inspect(|line| assert!(line["event"].is_string() && line["message"].is_string(), "{line}"));
    named.filter(|line| line["event"] == event).collect()
}

#[test]
fn a_pod_without_seeds_or_state_warns_that_it_ignores_wait() {
    for (first_window, has_state, warnings) in [("wait", false, 1), ("wait", true, 0), ("admit", false, 0)] {
        let folder = Folder::new();
        let limits = "limits: [{ unit: tokens, amount: 100000, window: 60s }]";
        let text = format!("deployments: [{{ model: m, upstream: 'http://127.0.0.1:9/v1', {limits} }}]");
        let file = folder.write("quotum.yaml", &text);
        let command = |name: &str| {
            let mut command = quotum(&[name, &file]);
            command.env_clear().envs(LOOPBACK).env("QUOTUM_FIRST_WINDOW", first_window);
            command.envs(has_state.then(|| ("QUOTUM_STATE_DIR", format!("{file}.state"))));
            command
        };
        let (_, checked, _) = output(&mut command("check-config"));
        assert_eq!(checked.matches("ignores first_window: wait").count(), warnings, "{checked}");
        let mut pod = Process(command("serve").stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(pod.0.stderr.take().unwrap()).lines().map(Result::unwrap);
        let log = Vec::from_iter(lines.take_while(|line| !line.contains("\"started\""))).join("\n");
        assert_eq!(events(&log, "no_seeds").len(), 1, "{log}");
        assert_eq!(events(&log, "first_window_ignored").len(), warnings, "{log}");
    }
}

#[test]
fn a_pod_without_seeds_warns_where_replicas_are_usual() {
    for (variable, level, advice) in [
        ("UNRELATED", "INFO", "set QUOTUM_SEEDS"),
        ("KUBERNETES_SERVICE_HOST", "WARN", "headless Service"),
        ("ECS_CONTAINER_METADATA_URI_V4", "WARN", "set QUOTUM_SEEDS"),
        ("K_SERVICE", "WARN", "through a quotum proxy"),
    ] {
        let mut command = quotum(&["serve"]);
        command.env_clear().envs(LOOPBACK).env(variable, "127.0.0.1").stdout(Stdio::null());
        let mut pod = Process(command.stderr(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(pod.0.stderr.take().unwrap()).lines().map(Result::unwrap);
        let log = Vec::from_iter(lines.take_while(|line| !line.contains("\"started\""))).join("\n");
        let [notice] = &events(&log, "no_seeds")[..] else { panic!("{log}") };
        assert!(notice["level"] == level && notice["message"].as_str().unwrap().contains(advice), "{notice}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn addresses_are_logged_if_stdout_is_unwritable() {
    let mut command = quotum(&["serve", "--node", "pod-one"]);
    command.envs(LOOPBACK).env("RUST_LOG", "info,quotum=loud").stdout(fs::File::create(FULL_DISK).unwrap());
    let mut pod = Process(command.stderr(Stdio::piped()).spawn().unwrap());
    let mut errors = BufReader::new(pod.0.stderr.take().unwrap());
    let mut log = String::new();
    while !log.contains("not_announced") {
        assert!(errors.read_line(&mut log).unwrap() > 0, "the pod exited early: {log}");
    }
    let reported = events(&log, "not_announced").remove(0);
    assert!(reported["error"].as_str().unwrap().contains("No space left"), "{reported}");
    let line = reported["message"].as_str().unwrap();
    let line: Value = serde_json::from_str(&line[line.find('{').unwrap()..]).unwrap();
    assert!(http_request(line["admin"].as_str().unwrap(), "GET", "/livez", "", "").starts_with("HTTP/1.1 200"));
    pod.signal("TERM");
    errors.read_to_string(&mut log).unwrap();
    assert_eq!(pod.wait_for_exit(), Some(0), "{log}");
    assert_eq!(events(&log, "started")[0]["node"], "pod-one");
    assert_eq!(events(&log, "log_filter_refused").len(), 1, "{log}");
    assert_eq!(events(&log, "open_files").len() + events(&log, "open_files_low").len(), 1, "{log}");
}

#[test]
fn low_file_limit_is_logged_once_and_the_pod_keeps_serving() {
    let limited = r#"ulimit -Sn 20; ulimit -Hn 60; exec "$0" serve"#;
    let mut shell = Command::new("sh");
    shell.env_clear().envs(LOOPBACK).args(["-c", limited, env!("CARGO_BIN_EXE_quotum")]).stdin(Stdio::null());
    let mut pod = Pod::spawn(&Folder::new(), "pod", &mut shell);
    let proxy = pod.addr("proxy");
    let callers: Vec<_> = (0..80).map(|_| TcpStream::connect(proxy).unwrap()).collect();
    pod.await_log("accept_failed");
    drop(callers);
    assert!(http_request(proxy, "GET", "/v1/models", "", "").starts_with("HTTP/1.1 200"));
    pod.signal("KILL");
    pod.wait_for_exit();
    let log = pod.log();
    let low = events(&log, "open_files_low").remove(0);
    assert_eq!((&low["was"], &low["limit"], &low["needed"]), (&json!(20), &json!(60), &json!(10_100)));
    assert_eq!(events(&log, "accept_failed").len(), 1, "{log}");
}

#[test]
fn upstream_failure_and_recovery_are_each_logged_once() {
    let mut pod = Pod::with_stub(DEPLOYMENT, &[]);
    for fault in ["500", "503", "", "cut", "500", "500", "500", "503", "500", "500", "", ""] {
        let _ = pod.post_chat(&format!("x-stub-fault: {fault}\r\n"), &chat(true));
    }
    pod.signal("TERM");
    pod.wait_for_exit();
    let log = pod.log();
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
    folder.write("credentials", "sk-caller\n");
    let stub = Pod::start_stub(&folder);
    let config = stub.expand(&format!("proxy: {{ credentials_file: credentials }}\n{DEPLOYMENT}"));
    let pod = Pod::start(&folder, &config, &[("RUST_LOG", "trace")]);
    for fault in ["none", "500", "400", "cut", "garbage"] {
        for stream in [false, true] {
            let headers = format!("authorization: Bearer sk-caller\r\nx-stub-fault: {fault}\r\n");
            let _ = pod.post_chat(&headers, &chat(stream));
        }
    }
    let wrong = "authorization: Bearer sk-wrong\r\n";
    assert!(pod.post_chat(wrong, &chat(false)).starts_with("HTTP/1.1 401"));
    assert!(pod.post_chat("x-api-key: sk-caller\r\n", "{\"a secret prompt").starts_with("HTTP/1.1 400"));
    drop(pod);
    let log = folder.read("pod.log");
    for secret in ["secret prompt", "sk-upstream", "sk-caller", "sk-wrong"] {
        let line = log.lines().find(|line| line.contains(secret));
        assert!(line.is_none(), "{secret} in {}", line.unwrap_or_default());
    }
}

#[test]
fn invalid_config_exits_64_with_file_line_and_field() {
    let folder = Folder::new();
    let file = folder.write("bad.yaml", &DEPLOYMENT.replace("STUB", "http://h/v1").replace("100000", "-1"));
    for command in [&["check-config", &file][..], &["serve", "--config", &file]] {
        let (code, _, reported) = output(&mut quotum(command));
        assert_eq!(code, 64);
        assert!(
            reported.contains("bad.yaml:7:33: deployments[0].limits[0].amount: -1 would let nothing through"),
            "{reported}"
        );
    }
    let file = folder.write("good.yaml", &DEPLOYMENT.replace("STUB", "http://h/v1"));
    assert!(quotum(&["check-config", &file]).output().unwrap().status.success());
    assert_eq!(quotum(&["serve", "--no-such-flag"]).output().unwrap().status.code(), Some(64));
}

#[test]
fn port_in_use_and_unreadable_key_file_exit_69() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    for flags in [
        ["--proxy-listen", &taken, "--admin-listen", "127.0.0.1:0"],
        ["--admin-listen", &taken, "--proxy-listen", "127.0.0.1:0"],
    ] {
        let (code, _, reported) = output(quotum(&["serve"]).args(flags));
        assert_eq!(code, 69, "{reported}");
        assert!(reported.contains(&taken), "{reported}");
    }
    let gossip = UdpSocket::bind("127.0.0.1:0").unwrap();
    let gossip = gossip.local_addr().unwrap().to_string();
    let flags = ["--proxy-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0", "--seeds", &gossip];
    let gossiping = ["--gossip-listen", &gossip, "--gossip-advertise", &gossip];
    let (code, _, reported) = output(quotum(&["serve"]).args(flags).args(gossiping));
    assert_eq!(code, 69, "{reported}");
    let (code, _, reported) = output(&mut quotum(&["serve", "--gossip-key-file", "/nonexistent/key"]));
    assert_eq!(code, 69);
    assert!(reported.contains("--gossip-key-file: /nonexistent/key cannot be read"), "{reported}");
    let (code, _, reported) = output(&mut quotum(&["stub", "--listen", &taken]));
    assert_eq!(code, 69, "{reported}");
    assert!(reported.contains(&taken), "{reported}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn status_and_forget_commands_query_a_pod() {
    let pod = Pod::with_stub(&format!("node: {{ name: pod-one }}\n{DEPLOYMENT}"), &[]);
    let admin = pod.addr("admin");
    for admin in [admin, &format!("http://{admin}"), &format!("http://{admin}/")] {
        let (code, text, _) = output(&mut quotum(&["status", "--admin", admin]));
        assert!(code == 0 && text.contains("100000 tokens"), "{text}");
        assert!(text.contains("pod-one (alone) is ready"), "a single pod should also show its name: {text}");
    }
    // A failed write to stdout is an error (except for `--help`), but a closed pipe is not.
    for arguments in [&["status", "--json", "--admin", admin][..], &["status", "--admin", admin], &["--help"]] {
        let full = fs::File::create(FULL_DISK).unwrap();
        let (code, _, reported) = output(quotum(arguments).stdout(full));
        let expected = if arguments == ["--help"] { (0, "") } else { (1, "standard output cannot be written") };
        assert!(code == expected.0 && reported.contains(expected.1), "{arguments:?}: {code:?} {reported}");
    }
    let mut unread = quotum(&["status", "--json", "--admin", admin]);
    let mut unread = unread.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(unread.stdout.take());
    let ended = unread.wait_with_output().unwrap();
    assert_eq!((ended.status.code(), ended.stderr), (Some(0), Vec::new()));
    let (code, _, reported) = output(&mut quotum(&["forget", "10.0.0.9:7946", "--admin", admin]));
    assert_eq!(code, 1);
    assert!(reported.contains("not on this replica's roster"), "{reported}");
}

/// Polls `/status` until `done(status, quota)` is true, and returns the pod's only quota.
fn quota_when(pod: &Pod, done: impl Fn(&Value, &Value) -> bool) -> Value {
    let mut quota = Value::Null;
    until("the pod has the expected status", || {
        let status = pod.status();
        quota = status["limits"][0]["quotas"][0].clone();
        done(&status, &quota)
    });
    quota
}

#[test]
fn a_pod_that_leaves_hands_its_rights_over() {
    let folder = Folder::new();
    let config = folder.write("quotum.yaml", &DEPLOYMENT.replace("STUB", "http://127.0.0.1:9/v1"));
    // Retry if another process takes a port before the pod does.
    let pods = loop {
        let gossip = free_ports(2);
        let pods = [&gossip[0], &gossip[1]].map(|own| {
            let mut command = quotum(&["serve", "--config", &config, "--seeds", &gossip.join(","), "--node", own]);
            command.args(["--gossip-listen", own, "--gossip-advertise", own]).envs(LOOPBACK);
            Pod::try_spawn(&folder, own, &mut command)
        });
        if !pods.iter().any(|pod| matches!(pod, Err(PORT_IN_USE))) {
            break pods.map(Result::unwrap);
        }
    };
    for pod in &pods {
        quota_when(pod, |status, _| status["has_share"] == true);
        // A pod takes its share on its first request. The upstream is unreachable, so none of the share is spent.
        let response = pod.post_chat("", &chat(false));
        assert!(response.starts_with("HTTP/1.1 502"), "{response}");
        let quota = quota_when(pod, |_, quota| quota["spendable"] != 0);
        assert!(quota["spendable"].as_u64().unwrap() < 100_000, "{quota}");
    }
    let [mut first, second] = pods;
    first.signal("TERM");
    let (code, log) = (first.wait_for_exit(), first.log());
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

#[test]
fn sighup_reloads_the_config_without_failing_requests() {
    let folder = Folder::new();
    let config = DEPLOYMENT
        .replace("100000, window: 100d", "100000, window: 1s")
        .replace("\n    limits", "\n    edge: 0ms\n    limits");
    let stub = Pod::start_stub(&folder);
    let listen = "proxy: { listen: '127.0.0.1:0' }\nadmin: { listen: '127.0.0.1:0' }\n";
    let write = |text: &str| folder.replace("quotum.yaml", stub.expand(&format!("{listen}{text}")));
    write(&config);
    let mut pod = Pod::spawn(&folder, "pod", &mut quotum(&["serve", "--config", "quotum.yaml"]));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Stop the load thread even if an assertion below panics.
        let stop_guard = StopOnDrop(&stop);
        let load = scope.spawn(|| {
            let mut responses = 0;
            while !stop.load(Ordering::Relaxed) {
                let response = pod.post_chat("", &chat(responses % 2 == 0));
                assert!(response.starts_with("HTTP/1.1 200"), "{response}");
                responses += 1;
            }
            responses
        });
        let limit = |pod: &Pod, index: usize| pod.status()["limits"][index]["quotas"][0]["limit"].clone();
        // Raise the limit and add a second deployment.
        let second = config.split_once('\n').unwrap().1.replace("id: a", "id: b").replace("model: m", "model: n");
        write(&(config.replace("100000", "200000") + &second));
        pod.signal("HUP");
        until("the limit switches at a window start", || limit(&pod, 0) == 200_000);
        assert_eq!(pod.status()["limits"][1]["limit_id"], "b");
        let response = pod.post_chat("", &chat(false).replace("\"m\"", "\"n\""));
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        // An invalid config is reported and changes nothing.
        write(&config.replace("100000", "-31415"));
        pod.signal("HUP");
        until("the error is reported", || !pod.status()["config_refused"].is_null());
        let refused = pod.status()["config_refused"].as_str().unwrap().to_owned();
        assert!(refused.contains("quotum.yaml:10:") && refused.contains("limits[0].amount"), "{refused}");
        assert!(!refused.contains("31415"), "the invalid value should appear only in the log: {refused}");
        assert_eq!(limit(&pod, 0), 200_000);
        // A valid config clears the error. This one has no second deployment.
        write(&config.replace("127.0.0.1:0' }\nadmin", "127.0.0.1:1' }\nadmin"));
        pod.signal("HUP");
        until("the error is cleared", || pod.status()["config_refused"].is_null());
        until("the second deployment is gone", || pod.status()["limits"].as_array().unwrap().len() == 1);
        drop(stop_guard);
        assert!(load.join().unwrap() > 0);
    });
    let response = pod.post_chat("", &chat(false).replace("\"m\"", "\"n\""));
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    let metrics = pod.metrics();
    assert!(metrics.contains("quotum_config_reloads_total{result=\"changed\"} 2"), "{metrics}");
    assert!(metrics.contains("quotum_config_reloads_total{result=\"refused\"} 1"));
    pod.signal("TERM");
    let (code, log) = (pod.wait_for_exit(), pod.log());
    assert_eq!(code, Some(0), "{log}");
    assert!(log.contains("a changed") && log.contains("b added") && log.contains("b removed"), "{log}");
    assert!(!log.contains("sk-upstream"), "the log should not contain the API key");
}

#[test]
fn sighup_reloads_credentials() {
    let pod = Pod::with_stub(
        &format!("proxy: {{ credentials_file: credentials }}\n{DEPLOYMENT}"),
        &[("credentials", "sk-before\n")],
    );
    let status_for = |credential: &str| {
        let headers = format!("authorization: Bearer {credential}\r\n");
        let response = pod.post_chat(&headers, &chat(false));
        response.split(' ').nth(1).unwrap().to_owned()
    };
    assert_eq!((status_for("sk-before").as_str(), status_for("sk-after").as_str()), ("200", "401"));
    pod.reload("credentials", "sk-after\n");
    // A reload reads the credentials before the config, so they are loaded once this counter changes. That is long
    // before the next periodic check of the files.
    let reloads = "quotum_config_reloads_total{result=\"changed\"} 1";
    until("the reload is counted", || pod.metrics().contains(reloads));
    assert_eq!((status_for("sk-before").as_str(), status_for("sk-after").as_str()), ("401", "200"));
}

#[test]
fn config_swapped_by_symlink_is_reloaded_without_a_signal() {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let text = stub.expand(DEPLOYMENT);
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
    let pod = Pod::spawn(&folder, "pod", quotum(&["serve", "--config", "quotum.yaml"]).envs(LOOPBACK));
    publish("..2", &text.replace("100000", "300000"));
    until("the change is seen", || pod.status()["limits"][0].to_string().contains("300000"));
}

#[test]
fn included_files_are_reloaded_on_sighup_even_after_an_error() {
    change_included_files(|pod| pod.signal("HUP"));
}

#[test]
#[ignore = "study: waits for three polls of 5 s"]
fn included_files_are_reloaded_without_a_signal_even_after_an_error() {
    change_included_files(|_| {});
}

fn change_included_files(notify: fn(&Pod)) {
    let folder = Folder::new();
    let stub = Pod::start_stub(&folder);
    let models = |rpm: &str| {
        let base = format!("http://{}/v1", stub.addr("stub"));
        format!(
            "model_list: [{{ model_name: m, litellm_params: {{ model: openai/m, api_base: '{base}', rpm: {rpm} }} }}]"
        )
    };
    folder.replace("models.yaml", models("50"));
    folder.replace("litellm.yaml", "include: [models.yaml]\n");
    let pod = Pod::start(&folder, "litellm_config: litellm.yaml", &[]);
    let next = || pod.status()["limits"][0]["switches"][0]["to"].as_str().unwrap_or_default().to_owned();
    folder.replace("models.yaml", models("60"));
    notify(&pod);
    until("the changed include is loaded", || next().starts_with("60 requests"));
    // Include a new file that has an error.
    folder.replace("more.yaml", models("many"));
    folder.replace("litellm.yaml", "include: [more.yaml]\n");
    notify(&pod);
    until("the error is reported", || pod.status().to_string().contains("more.yaml"));
    folder.replace("more.yaml", models("70"));
    notify(&pod);
    until("the fixed file is loaded", || next().starts_with("70 requests"));
}
