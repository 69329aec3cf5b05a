//! The `status` command, and requests to the admin endpoints of a running pod.

use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use axum::body::Bytes;
use axum::http::Method;
use quotum::config::environment;
use quotum::pod::{settings, terminal};
use serde_json::Value;

use crate::client::Client;
use crate::{print, show, try_print};

/// Timeout for a request. A healthy pod responds within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The flag that selects the pod.
#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// URL or host:port of the pod's admin port [default: QUOTUM_ADMIN_LISTEN, or else 127.0.0.1:9090].
    #[arg(long)]
    admin: Option<String>,
}

impl Target {
    /// Returns the flag's value, or else the address of a pod with the same environment, as under `kubectl exec`.
    pub(crate) fn address(&self) -> String {
        self.admin.clone().unwrap_or_else(|| local_address(settings::admin(&environment).ok().flatten()).to_string())
    }
}

/// Returns the address at which this machine reaches an admin port. Loopback is preferred, because it authorizes operators.
fn local_address(listen: Option<SocketAddr>) -> SocketAddr {
    match listen.filter(|listen| listen.port() != 0) {
        Some(listen) if !listen.ip().is_unspecified() => listen,
        listen => (Ipv4Addr::LOCALHOST, listen.map_or(9090, |listen| listen.port())).into(),
    }
}

/// Fetches a pod's status and formats it as JSON or as human-readable text.
async fn status(admin: &str, as_json: bool) -> anyhow::Result<String> {
    let admin = base_url(admin);
    let response = with_timeout(&admin, Client::of_operator()?.get(&format!("{admin}/status"))).await?;
    if as_json {
        return Ok(terminal::json(String::from_utf8_lossy(&response).trim_end()));
    }
    let status = serde_json::from_slice(&response)
        .with_context(|| format!("{admin} did not return a quotum status. Check that --admin is a pod's admin port"))?;
    let text = show::show(&status);
    let is_default = admin == base_url(&Target { admin: None }.address());
    Ok(if is_default { text } else { with_admin_flag(&text, &admin) })
}

/// Adds `--admin` to the `quotum forget` commands that a status suggests, so that they reach the same pod.
fn with_admin_flag(status: &str, admin: &str) -> String {
    let lines = status.lines().map(|line| match line.rsplit_once(' ') {
        Some((start, _)) if start.ends_with("run: quotum forget") => format!("{line} --admin {admin}"),
        _ => line.to_owned(),
    });
    lines.collect::<Vec<_>>().join("\n")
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
        if !try_print(clear, format_args!("{shown}"))? {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Fails unless the pod's liveness probe succeeds.
pub(crate) async fn check(admin: &str) -> anyhow::Result<()> {
    let admin = base_url(admin);
    let url = format!("{admin}/livez");
    let (status, body) = with_timeout(&admin, Client::of_operator()?.fetch(Method::GET, &url, Bytes::new())).await?;
    let text = terminal::line(String::from_utf8_lossy(&body).trim_end());
    anyhow::ensure!(status.is_success(), "{url} returned {status}: {text}");
    Ok(print(format_args!("{text}"))?)
}

/// Sends a request to a pod's admin port and returns the response body. A status other than 2xx is an error.
pub(crate) async fn request(admin: &str, method: Method, path: &str, body: String) -> anyhow::Result<Bytes> {
    let admin = base_url(admin);
    let url = format!("{admin}{path}");
    let (status, response) = with_timeout(&admin, Client::of_operator()?.fetch(method, &url, body.into())).await?;
    if !status.is_success() {
        let response: Value = serde_json::from_slice(&response).unwrap_or_default();
        let fallback = "no reason given. Check that --admin is the admin port of `quotum serve` in this release";
        anyhow::bail!("{status}: {}", terminal::line(response["error"]["message"].as_str().unwrap_or(fallback)));
    }
    Ok(response)
}

/// Returns the base URL of a pod's admin endpoints. A bare `host:port` gets `http://`.
fn base_url(admin: &str) -> String {
    let scheme = if admin.contains("://") { "" } else { "http://" };
    format!("{scheme}{}", admin.trim_end_matches('/'))
}

/// Awaits a response with a timeout, and adds advice to timeout and connection errors.
async fn with_timeout<T>(admin: &str, response: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
    let result = result.map(|response| response.map_err(|error| with_advice(admin, error)));
    result.unwrap_or_else(|_| {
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
        for result in [show_status(&admin, true, false).await, crate::forget::run(Some("10.0.0.9:7946"), &admin).await]
        {
            let message = result.unwrap_err().to_string();
            assert!(message.starts_with(&format!("http://{admin} did not respond within 5s. ")), "{message}");
        }
    }

    #[tokio::test]
    async fn connection_error_includes_advice() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let message = status(&free, false).await.unwrap_err().to_string();
        assert!(
            message.starts_with(&format!("cannot connect to a pod at http://{free} (Connection refused")),
            "{message}"
        );
        assert!(message.ends_with("set --admin to the admin port of a running one."), "{message}");
    }

    #[tokio::test]
    async fn check_follows_the_liveness_probe() {
        for (status, is_alive) in [(200, true), (503, false)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let admin = listener.local_addr().unwrap().to_string();
            let probe = axum::routing::get(async move || axum::http::StatusCode::from_u16(status).unwrap());
            tokio::spawn(axum::serve(listener, axum::Router::new().route("/livez", probe)).into_future());
            assert_eq!(check(&admin).await.is_ok(), is_alive);
        }
    }

    #[test]
    fn default_address_follows_the_listen_address() {
        for (listen, expected) in [
            ("", "127.0.0.1:9090"),
            ("127.0.0.1:0", "127.0.0.1:9090"),
            ("[::]:9191", "127.0.0.1:9191"),
            ("0.0.0.0:9191", "127.0.0.1:9191"),
            ("[::1]:9191", "[::1]:9191"),
        ] {
            assert_eq!(local_address(listen.parse().ok()).to_string(), expected);
        }
    }

    #[test]
    fn admin_address_defaults_to_http() {
        assert_eq!(base_url("127.0.0.1:9090"), "http://127.0.0.1:9090");
        assert_eq!(base_url("http://pod:9090/"), "http://pod:9090");
        assert_eq!(base_url("https://pod"), "https://pod");
    }
}
