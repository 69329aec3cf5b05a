//! Version check between a worker and the owner, in the first line that each of them sends.
//!
//! Invariant: no other message is exchanged unless both have the same version.
//!
//! The greetings must stay the same in every release. Versions up to 0.8.0 have none, so each greeting is also a
//! message in their format. Their owner answers ours without a version, and their worker reports our error.

use std::io;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use super::message::FORMAT;

/// The version of a process that sends none.
const UNKNOWN_VERSION: &str = "0.8.0 or earlier (message format 1)";

/// The result of a version check.
#[derive(Debug)]
pub(super) enum Peer {
    SameVersion,
    OtherVersion(Mismatch),
}

/// A process of another version at the other end of the pod's socket.
#[derive(Debug)]
pub(super) struct Mismatch {
    pub(super) version: String,
    /// The problem and the action, in words that suit both processes.
    pub(super) message: String,
}

#[derive(Deserialize)]
struct Greeting {
    version: Option<String>,
}

/// Sends a worker's greeting, and reads the owner's.
pub(super) async fn greet_owner(stream: &mut UnixStream) -> io::Result<Peer> {
    send(stream, json!("ready")).await?;
    receive(stream).await
}

/// Reads a worker's greeting, and sends the owner's.
pub(super) async fn greet_worker(stream: &mut UnixStream) -> io::Result<Peer> {
    let worker = receive(stream).await?;

    let body = match &worker {
        Peer::SameVersion => json!("done"),
        Peer::OtherVersion(mismatch) => json!({ "wrong": mismatch.message }),
    };
    send(stream, body).await?;
    Ok(worker)
}

fn own_version() -> String {
    format!("{} (message format {FORMAT})", env!("CARGO_PKG_VERSION"))
}

async fn send(stream: &mut UnixStream, body: Value) -> io::Result<()> {
    let greeting = json!({ "number": 0, "body": body, "version": own_version() });
    stream.write_all(format!("{greeting}\n").as_bytes()).await
}

async fn receive(stream: &mut UnixStream) -> io::Result<Peer> {
    // The buffer can be dropped, because nothing follows a greeting until this process has sent its next line.
    let line = BufReader::new(&mut *stream).lines().next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let greeting: Greeting = serde_json::from_str(&line)?;

    let own = own_version();
    let version = greeting.version.unwrap_or_else(|| UNKNOWN_VERSION.to_owned());
    if version == own {
        return Ok(Peer::SameVersion);
    }

    // The id is 0 for a process in another container.
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid != 0);
    let other = pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"));
    let message = format!(
        "different versions of quotum cannot share limits on one machine: process {} runs {own}, and {other} runs \
         {version}. Install the same version for both, and restart them",
        std::process::id()
    );
    Ok(Peer::OtherVersion(Mismatch { version, message }))
}
