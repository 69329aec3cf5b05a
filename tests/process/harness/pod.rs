//! The fixture for a running `quotum` process.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{ChildStdout, Command, Stdio};

use serde_json::{Value, json};

use super::{Folder, Process, Variables, http_request, json_body, output, quotum, until};

/// The exit code of `quotum serve` when a port is in use.
pub const PORT_IN_USE: Option<i32> = Some(69);

/// The variables that put the proxy and the admin port on free loopback ports.
pub const LOOPBACK: [(&str, &str); 2] =
    [("QUOTUM_PROXY_LISTEN", "127.0.0.1:0"), ("QUOTUM_ADMIN_LISTEN", "127.0.0.1:0")];

/// A `quotum` process that has printed its listening addresses. It is killed on drop.
#[derive(Debug)]
pub struct Pod {
    // Fields drop in order, so the processes are killed before their folder is removed.
    process: Process,
    stub: Option<Box<Pod>>,
    log_file: String,
    /// The first line of standard output.
    pub addresses: Value,
    /// The rest of standard output.
    pub stdout: BufReader<ChildStdout>,
    /// The working directory.
    pub folder: Folder,
}

impl Pod {
    /// Writes `config` to `quotum.yaml` and serves it on [`LOOPBACK`]. The log is `pod.log`.
    pub fn start(folder: &Folder, config: &str, variables: Variables<'_>) -> Self {
        Self::try_start(folder, config, variables).unwrap_or_else(|code| panic!("{code:?}: {}", folder.read("pod.log")))
    }

    /// As [`Pod::start`], with the exit code as the error.
    pub fn try_start(folder: &Folder, config: &str, variables: Variables<'_>) -> Result<Self, Option<i32>> {
        folder.write("quotum.yaml", config);
        let mut command = quotum(&["serve", "--config", "quotum.yaml"]);
        Self::try_spawn(folder, "pod", command.envs(LOOPBACK).envs(variables.iter().copied()))
    }

    /// Starts a pod in a new folder, in front of its own stub upstream. `STUB` in any file stands for the stub's URL.
    pub fn with_stub(config: &str, files: &[(&str, &str)]) -> Self {
        Self::with_stub_and_variables(config, files, &[])
    }

    pub fn with_stub_and_variables(config: &str, files: &[(&str, &str)], variables: Variables<'_>) -> Self {
        let folder = Folder::new();
        let stub = Self::start_stub(&folder);
        for (name, text) in files {
            folder.write(name, &stub.expand(text));
        }
        let pod = Self::start(&folder, &stub.expand(config), variables);
        Self { stub: Some(Box::new(stub)), ..pod }
    }

    pub fn start_stub(folder: &Folder) -> Self {
        Self::spawn(folder, "stub", &mut quotum(&["stub", "--listen", "127.0.0.1:0"]))
    }

    /// Runs any command that prints addresses. The log is `NAME.log`.
    pub fn spawn(folder: &Folder, name: &str, command: &mut Command) -> Self {
        Self::try_spawn(folder, name, command)
            .unwrap_or_else(|code| panic!("{code:?}: {}", folder.read(&format!("{name}.log"))))
    }

    /// As [`Pod::spawn`], with the exit code as the error.
    pub fn try_spawn(folder: &Folder, name: &str, command: &mut Command) -> Result<Self, Option<i32>> {
        let log_file = format!("{name}.log");
        command.current_dir(folder.path("")).stderr(File::create(folder.path(&log_file)).unwrap());
        let mut process = Process(command.stdout(Stdio::piped()).spawn().unwrap());
        let (mut stdout, mut line) = (BufReader::new(process.0.stdout.take().unwrap()), String::new());
        if stdout.read_line(&mut line).unwrap() == 0 {
            return Err(process.wait_for_exit());
        }
        let addresses = serde_json::from_str(&line).unwrap_or_else(|_| panic!("expected JSON on stdout: {line}"));
        Ok(Self { process, stub: None, log_file, addresses, stdout, folder: folder.clone() })
    }

    /// Returns the address of a port, such as `admin` or `rls/grpc`.
    pub fn addr(&self, port: &str) -> &str {
        self.addresses.pointer(&format!("/{port}")).and_then(Value::as_str).unwrap()
    }

    pub fn stub(&self) -> &Self {
        self.stub.as_ref().expect("the pod was started with a stub")
    }

    /// Replaces `STUB` by the URL of this stub upstream.
    pub fn expand(&self, text: &str) -> String {
        text.replace("STUB", &format!("http://{}/v1", self.addr("stub")))
    }

    pub fn signal(&self, name: &str) {
        self.process.signal(name);
    }

    pub fn wait_for_exit(&mut self) -> Option<i32> {
        self.process.wait_for_exit()
    }

    /// Replaces a file and sends SIGHUP, without waiting for the result.
    pub fn reload(&self, name: &str, text: &str) {
        self.folder.replace(name, self.stub.as_ref().map_or_else(|| text.to_owned(), |stub| stub.expand(text)));
        self.signal("HUP");
    }

    /// Waits until the log's queued lines are written. On a busy machine, they can be later than a response.
    pub fn await_queued_lines(&self) {
        until("the log is written", || !self.process.is_thread_busy("quotum-log"));
    }

    pub fn log(&self) -> String {
        self.await_queued_lines();
        self.folder.read(&self.log_file)
    }

    /// Returns the number of log lines with this text.
    pub fn logged(&self, text: &str) -> usize {
        self.log().lines().filter(|line| line.contains(text)).count()
    }

    pub fn await_log(&self, text: &str) {
        until(&format!("the log has {text:?}"), || self.log().contains(text));
    }

    /// Returns the raw response.
    pub fn get(&self, port: &str, path: &str) -> String {
        http_request(self.addr(port), "GET", path, "", "")
    }

    pub fn get_json(&self, port: &str, path: &str) -> Value {
        json_body(&self.get(port, path))
    }

    /// Returns the raw response to a chat request with this body.
    pub fn post_chat(&self, headers: &str, body: &str) -> String {
        http_request(self.addr("proxy"), "POST", "/v1/chat/completions", headers, body)
    }

    /// Sends a chat request that reserves at most 50 tokens and uses 30. Returns the raw response.
    pub fn chat(&self, headers: &str) -> String {
        let body = json!({"model": "m", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 20});
        let used = "x-stub-prompt-tokens: 10\r\nx-stub-completion-tokens: 20\r\n";
        self.post_chat(&format!("{used}{headers}"), &body.to_string())
    }

    pub fn serves(&self) -> bool {
        self.chat("").starts_with("HTTP/1.1 200")
    }

    pub fn is_ready(&self) -> bool {
        self.get("admin", "/readyz").starts_with("HTTP/1.1 200")
    }

    pub fn status(&self) -> Value {
        self.get_json("admin", "/status")
    }

    /// Returns the output of `quotum status`.
    pub fn printed_status(&self) -> String {
        let (_, stdout, stderr) = output(&mut quotum(&["status", "--admin", self.addr("admin")]));
        assert_eq!(stderr, "");
        stdout
    }

    pub fn metrics(&self) -> String {
        self.get("admin", "/metrics")
    }

    /// Returns the value of a metric series, or 0 if the series is absent.
    pub fn metric(&self, name_and_labels: &str) -> f64 {
        let metrics = self.metrics();
        let value = metrics.lines().find_map(|line| line.strip_prefix(name_and_labels)?.strip_prefix(' '));
        value.map_or(0.0, |value| value.parse().unwrap())
    }
}
