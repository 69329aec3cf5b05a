//! Shared code for tests of real processes: the pod fixture, temporary folders, commands, HTTP requests and polling.

#![allow(unreachable_pub)]

pub mod fleet;
mod pod;
pub mod system;
pub mod timing;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

pub use pod::{LOOPBACK, PORT_IN_USE, Pod};

/// Names and values of environment variables.
pub type Variables<'a> = &'a [(&'a str, &'a str)];

/// Generous timeout that only keeps a failing test from hanging.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The pause in [`until`]. Without one, polling takes the CPU from the pods that it waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A temporary folder for one test. It is removed with its last clone.
#[derive(Clone, Debug)]
pub struct Folder(Arc<PathBuf>);

impl Folder {
    pub fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("quotum-test-{}-{number}", std::process::id()));
        fs::create_dir(&path).unwrap();
        Self(Arc::new(path))
    }

    pub fn write(&self, name: &str, text: &str) -> String {
        let path = self.0.join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Writes a file atomically, so that a pod cannot read half of it. Creates its directory.
    pub fn replace(&self, name: &str, contents: impl AsRef<[u8]>) {
        let (next, path) = (self.0.join("next"), self.0.join(name));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&next, contents).unwrap();
        fs::rename(next, path).unwrap();
    }

    /// Returns a [`quotum`] command that runs in this folder.
    pub fn quotum(&self, arguments: &[&str]) -> Command {
        let mut command = quotum(arguments);
        command.current_dir(self.path(""));
        command
    }

    pub fn path(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.join(name)).unwrap_or_default()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if let Some(path) = Arc::get_mut(&mut self.0) {
            let _ = fs::remove_dir_all(path);
        }
    }
}

/// An upstream in the test's own process, which stops when it is dropped.
#[derive(Debug)]
pub struct Upstream {
    pub url: String,
    _runtime: tokio::runtime::Runtime,
}

impl Upstream {
    pub fn start(router: axum::Router) -> Self {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        runtime.spawn(axum::serve(listener, router.layer(axum::extract::DefaultBodyLimit::disable())).into_future());
        Self { url, _runtime: runtime }
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process(pub Child);

impl Process {
    pub fn signal(&self, name: &str) {
        assert!(Command::new("kill").args(["-s", name, &self.0.id().to_string()]).status().unwrap().success());
    }

    /// Returns whether the thread with this name runs, or waits for a core or the disk. It is false without `/proc`.
    pub fn is_thread_busy(&self, name: &str) -> bool {
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", self.0.id())) else { return false };
        let busy = ["R", "D"].map(|state| format!("({name}) {state} "));

        let mut stats = threads.flatten().filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        stats.any(|stat| busy.iter().any(|state| stat.contains(state)))
    }

    /// Returns the exit code.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        self.0.wait().unwrap().code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a `quotum` command with an empty environment and no input.
pub fn quotum(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
    command.env_clear().args(arguments).stdin(Stdio::null());
    command
}

/// Runs a command, and returns its exit code, standard output and standard error.
pub fn output(command: &mut Command) -> (i32, String, String) {
    let output = command.output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    (output.status.code().unwrap(), stdout, stderr)
}

/// As [`output`], with both streams in one text.
pub fn combined_output(command: &mut Command) -> (i32, String) {
    let (code, stdout, stderr) = output(command);
    (code, stdout + &stderr)
}

/// Polls until `condition` is true, and panics after [`TIMEOUT`]. Polling is needed because a pod's reaction to gossip,
/// a file change or a signal is only visible in its responses.
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Checks all cases at the same time, so that their waits overlap.
pub fn in_parallel<T: Send>(cases: impl IntoIterator<Item = T>, check: impl Fn(T) + Sync) {
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(|| check(case));
        }
    });
}

/// Opens a connection and sends one request with `connection: close`.
pub fn send(addr: &str, method: &str, path: &str, headers: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n");
    stream.write_all(format!("{head}{headers}\r\n{body}").as_bytes()).unwrap();
    stream
}

pub fn http_request(addr: &str, method: &str, path: &str, headers: &str, body: &str) -> String {
    let mut response = String::new();
    send(addr, method, path, headers, body).read_to_string(&mut response).unwrap();
    response
}

pub fn status_code(response: &str) -> u16 {
    response[9..12].parse().unwrap()
}

pub fn json_body(response: &str) -> Value {
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}
