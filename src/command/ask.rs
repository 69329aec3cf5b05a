//! What the commands `status` and `forget` ask a running pod.
//!
//! Knows the paths of a pod's admin endpoints, and how long an answer is waited for.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Context;
use axum::http::Method;
use quotum::pod::terminal;
use serde_json::{Value, json};

use crate::client::Client;
use crate::{is_read, print, show};

/// How long a pod may take to answer. One that works does so within milliseconds.
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// Returns the status of a pod, as JSON or for people.
async fn status(admin: &str, as_json: bool) -> anyhow::Result<String> {
    let admin = base(admin);
    let answer = in_time(&admin, Client::new().get(&format!("{admin}/status"))).await?;
    if as_json {
        return Ok(terminal::json(String::from_utf8_lossy(&answer).trim_end()));
    }
    let status = serde_json::from_slice(&answer).with_context(|| format!("{admin} does not answer with a status"))?;
    Ok(show::show(&status))
}

/// Shows a status. With `watch` shows it again every second, until it is interrupted or its output is closed.
pub(crate) async fn show_status(admin: &str, as_json: bool, watch: bool) -> anyhow::Result<()> {
    if !watch {
        return Ok(print(format_args!("{}", status(admin, as_json).await?))?);
    }
    // From the upper left corner, on an empty screen.
    let clear = if std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
    loop {
        let shown = status(admin, as_json).await.unwrap_or_else(|error| format!("quotum: {error:#}"));
        if !is_read(clear, format_args!("{shown}"))? {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Declares a replica dead at a pod that still counts it.
pub(crate) async fn forget(replica: &str, admin: &str) -> anyhow::Result<()> {
    let admin = base(admin);
    let url = format!("{admin}/forget");
    let body = json!({"replica": replica}).to_string();
    let (status, answer) = in_time(&admin, Client::new().ask(Method::POST, &url, body.into())).await?;
    let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
    if !status.is_success() {
        anyhow::bail!("{status}: {}", terminal::line(answer["error"]["message"].as_str().unwrap_or("no reason given")));
    }
    Ok(print(format_args!("forgotten: {}", terminal::line(answer["forgotten"].as_str().unwrap_or(replica))))?)
}

/// Returns where a pod's admin endpoints are: `host:port` is plain HTTP.
fn base(admin: &str) -> String {
    let scheme = if admin.contains("://") { "" } else { "http://" };
    format!("{scheme}{}", admin.trim_end_matches('/'))
}

/// Waits for a pod's answer, and says what to do if there is none in time.
async fn in_time<T>(admin: &str, answer: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let answered = tokio::time::timeout(ANSWERS_WITHIN, answer).await;
    let answered = answered.map(|answer| answer.map_err(|error| with_advice(admin, error)));
    answered.unwrap_or_else(|_| {
        Err(anyhow::anyhow!(
            "{admin} has not answered within {ANSWERS_WITHIN:?}: that pod is stopped or overloaded, or cannot be \
             reached from here; ask another pod what it sees of it (--admin), and restart it if it does not come back"
        ))
    })
}

/// Returns the error, and if there was no connection also what to do.
fn with_advice(admin: &str, error: anyhow::Error) -> anyhow::Error {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<hyper_util::client::legacy::Error>());
    if !causes.any(hyper_util::client::legacy::Error::is_connect) {
        return error;
    }
    let why = error.root_cause();
    anyhow::anyhow!(
        "no pod is reached at {admin} ({why}): start one, or name the admin port of a running one with --admin"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_does_not_answer_is_not_waited_for() {
        // It takes connections, as the operating system does for a process that is stopped.
        let stopped = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let admin = stopped.local_addr().unwrap().to_string();
        for asked in [show_status(&admin, true, false).await, forget("10.0.0.9:7946", &admin).await] {
            let told = asked.unwrap_err().to_string();
            assert!(told.starts_with(&format!("http://{admin} has not answered within 5s: ")), "{told}");
        }
    }

    #[tokio::test]
    async fn who_asks_where_no_pod_is_learns_what_to_do() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let told = status(&free, false).await.unwrap_err().to_string();
        assert!(told.starts_with(&format!("no pod is reached at http://{free} (Connection refused")), "{told}");
        assert!(told.ends_with("name the admin port of a running one with --admin"), "{told}");
    }

    #[test]
    fn an_address_is_enough_to_find_a_pod() {
        assert_eq!(base("127.0.0.1:9090"), "http://127.0.0.1:9090");
        assert_eq!(base("http://pod:9090/"), "http://pod:9090");
        assert_eq!(base("https://pod"), "https://pod");
    }
}
