//! The `status` and `forget` commands, which call the admin endpoints of a running pod.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Context;
use axum::http::Method;
use quotum::pod::terminal;
use serde_json::{Value, json};

use crate::client::Client;
use crate::{is_read, print, show};

/// Timeout for a request. A healthy pod responds within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fetches a pod's status and formats it as JSON or as human-readable text.
async fn status(admin: &str, as_json: bool) -> anyhow::Result<String> {
    let admin = base(admin);
    let answer = in_time(&admin, Client::new().get(&format!("{admin}/status"))).await?;
    if as_json {
        return Ok(terminal::json(String::from_utf8_lossy(&answer).trim_end()));
    }
    let status = serde_json::from_slice(&answer)
        .with_context(|| format!("{admin} did not return a quotum status. Check that --admin is a pod's admin port"))?;
    Ok(show::show(&status))
}

/// Prints a pod's status. With `watch`, refreshes it every second until interrupted or stdout is closed.
pub(crate) async fn show_status(admin: &str, as_json: bool, watch: bool) -> anyhow::Result<()> {
    if !watch {
        return Ok(print(format_args!("{}", status(admin, as_json).await?))?);
    }
    // Moves the cursor to the top left and clears the screen.
    let clear = if std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
    loop {
        let shown = status(admin, as_json).await.unwrap_or_else(|error| format!("quotum: {error:#}"));
        if !is_read(clear, format_args!("{shown}"))? {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Declares a replica dead. The pod at `admin` must still have it on its roster.
pub(crate) async fn forget(replica: &str, admin: &str) -> anyhow::Result<()> {
    let admin = base(admin);
    let url = format!("{admin}/forget");
    let body = json!({"replica": replica}).to_string();
    let (status, answer) = in_time(&admin, Client::new().ask(Method::POST, &url, body.into())).await?;
    let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
    if !status.is_success() {
        anyhow::bail!("{status}: {}", terminal::line(answer["error"]["message"].as_str().unwrap_or("no reason given")));
    }
    Ok(print(format_args!("{} was declared dead", terminal::line(answer["forgotten"].as_str().unwrap_or(replica))))?)
}

/// Returns the base URL of a pod's admin endpoints. A bare `host:port` gets `http://`.
fn base(admin: &str) -> String {
    let scheme = if admin.contains("://") { "" } else { "http://" };
    format!("{scheme}{}", admin.trim_end_matches('/'))
}

/// Awaits a response with a timeout, and adds advice to timeout and connection errors.
async fn in_time<T>(admin: &str, answer: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let answered = tokio::time::timeout(RESPONSE_TIMEOUT, answer).await;
    let answered = answered.map(|answer| answer.map_err(|error| with_advice(admin, error)));
    answered.unwrap_or_else(|_| {
        Err(anyhow::anyhow!(
            "{admin} did not respond within {RESPONSE_TIMEOUT:?}. The pod may be stopped, overloaded or \
             unreachable from here. Check its state from another pod with --admin, and restart it if it does not \
             recover."
        ))
    })
}

/// Replaces a connection error with a message that includes advice. Other errors are returned unchanged.
fn with_advice(admin: &str, error: anyhow::Error) -> anyhow::Error {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<hyper_util::client::legacy::Error>());
    if !causes.any(hyper_util::client::legacy::Error::is_connect) {
        return error;
    }
    let why = error.root_cause();
    anyhow::anyhow!(
        "cannot connect to a pod at {admin} ({why}). Start a pod, or set --admin to the admin port of a running \
         one."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_to_unresponsive_pod_times_out() {
        // Connections succeed but get no response, as with a stopped process.
        let stopped = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let admin = stopped.local_addr().unwrap().to_string();
        for asked in [show_status(&admin, true, false).await, forget("10.0.0.9:7946", &admin).await] {
            let told = asked.unwrap_err().to_string();
            assert!(told.starts_with(&format!("http://{admin} did not respond within 5s. ")), "{told}");
        }
    }

    #[tokio::test]
    async fn connection_error_includes_advice() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let told = status(&free, false).await.unwrap_err().to_string();
        assert!(told.starts_with(&format!("cannot connect to a pod at http://{free} (Connection refused")), "{told}");
        assert!(told.ends_with("set --admin to the admin port of a running one."), "{told}");
    }

    #[test]
    fn admin_address_defaults_to_http() {
        assert_eq!(base("127.0.0.1:9090"), "http://127.0.0.1:9090");
        assert_eq!(base("http://pod:9090/"), "http://pod:9090");
        assert_eq!(base("https://pod"), "https://pod");
    }
}
