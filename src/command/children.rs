//! Child processes (pods and stub upstreams) for the `demo` and `dev` commands.
//!
//! Invariant: a child exits when its [`Process`] is dropped or when this process exits, even by SIGKILL.

use std::ffi::OsString;
use std::fs;
use std::io::{self, BufRead, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};

/// Timeout for a child to print its listen addresses.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of attempts to start the pods, since another process can take a chosen port first.
pub(crate) const START_ATTEMPTS: u32 = 5;

/// The exit code of `serve` if a port is in use.
const PORT_IN_USE: i32 = 69;

/// Returns UDP ports that are currently free. All are bound before any is closed, so that they are distinct.
pub(crate) fn free_ports(count: u32) -> Result<Vec<u16>> {
    let sockets = (0..count).map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))).collect::<Result<Vec<_>, _>>()?;
    sockets.iter().map(|socket| Ok(socket.local_addr()?.port())).collect()
}

pub(crate) fn url(address: &Value) -> Result<String> {
    Ok(format!("http://{}", address.as_str().context("a child process did not print its listen address")?))
}

/// A running child process.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) child: Child,
    /// The JSON line that it printed at startup, with its listen addresses.
    pub(crate) startup_line: Value,
    /// The child exits when this pipe closes. It is stored separately because `Child::wait` would close it.
    _input: Option<ChildStdin>,
}

impl Process {
    /// Runs this executable with the given arguments and environment, and waits for its startup line. Returns `None` if
    /// a port that it needs is in use. The child logs to a file in `folder`, or to our stderr if there is no folder.
    pub(crate) async fn start(
        folder: Option<&Folder>,
        name: &str,
        arguments: &[&str],
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Option<Self>> {
        let log = folder.map(|folder| folder.path.join(format!("{name}.log")));
        let errors = log.as_ref().map_or(Ok(Stdio::inherit()), |log| fs::File::create(log).map(Stdio::from))?;

        let mut child = Command::new(std::env::current_exe()?)
            .args(arguments)
            // The child's stdin closes whenever this process exits, even by SIGKILL.
            .arg("--end-with-stdin")
            .env_clear()
            .envs(variables)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;

        let out = child.stdout.take().context("no standard output")?;
        let mut out = BufReader::new(out);
        let mut line = String::new();
        let read = tokio::time::timeout(START_TIMEOUT, out.read_line(&mut line)).await;

        match read {
            Ok(Ok(length)) if length > 0 => {
                let line = serde_json::from_str(&line)
                    .with_context(|| format!("the startup line of {name} is not valid JSON"))?;
                forward_lines(out.into_inner().into_owned_fd()?.into())?;
                Ok(Some(Self { _input: child.stdin.take(), child, startup_line: line }))
            }
            Ok(_) => {
                let ended = child.wait().await?;
                if ended.code() == Some(PORT_IN_USE) {
                    return Ok(None);
                }
                bail!("{name} ended with {ended}{}", tail(log.as_deref()))
            }
            Err(_) => bail!("{name} did not start within {START_TIMEOUT:?}{}", tail(log.as_deref())),
        }
    }
}

/// Copies a child's further output, which is its usage records, to our standard output in whole lines.
fn forward_lines(output: fs::File) -> io::Result<()> {
    // A separate descriptor, so that a stalled reader does not hold the lock of `io::stdout`.
    let mut ours = fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut lines = io::BufReader::new(output).lines();
    let copy = move || lines.try_for_each(|line| ours.write_all((line? + "\n").as_bytes()));
    std::thread::Builder::new().spawn(copy).map(drop)
}

/// Returns the last five lines of a log, prefixed with `: ` for appending to an error message.
fn tail(log: Option<&Path>) -> String {
    let Some(log) = log else { return String::new() };
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    format!(": {}", lines[lines.len().saturating_sub(5)..].join("\n"))
}

/// A temporary folder, which is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
}

impl Folder {
    pub(crate) fn new() -> Result<Self> {
        let random = getrandom::u64().context("cannot generate a random name for the temporary directory")?;
        let path = std::env::temp_dir().join(format!("quotum-{}-{random:016x}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self { path })
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // Errors are ignored, because a leftover temporary directory is harmless.
        let _ = fs::remove_dir_all(&self.path);
    }
}
