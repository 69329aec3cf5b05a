//! The `status` command.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Context;
use http::Method;

use super::client::{Response, base_url, default_address, send};
use super::output::{print, try_print};
use super::show;
use crate::pod::terminal;

/// Fetches a pod's status and formats it as JSON or as human-readable text.
async fn status(admin: &str, as_json: bool) -> anyhow::Result<String> {
    let admin = base_url(admin);
    let Response { status, body: response } = send(&admin, Method::GET, "/status", String::new()).await?;
    anyhow::ensure!(status.is_success(), "{admin}/status returned {status}");

    if as_json {
        return Ok(terminal::json(String::from_utf8_lossy(&response).trim_end()));
    }

    let status = serde_json::from_slice(&response)
        .with_context(|| format!("{admin} did not return a quotum status. Check that --admin is a pod's admin port"))?;
    let text = show::show(&status);
    let is_default = admin == base_url(&default_address());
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
pub async fn show_status(admin: &str, as_json: bool, watch: bool) -> anyhow::Result<()> {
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
pub async fn check(admin: &str) -> anyhow::Result<()> {
    let admin = base_url(admin);
    let url = format!("{admin}/livez");
    let Response { status, body } = send(&admin, Method::GET, "/livez", String::new()).await?;
    let text = terminal::line(String::from_utf8_lossy(&body).trim_end());
    anyhow::ensure!(status.is_success(), "{url} returned {status}: {text}");
    Ok(print(format_args!("{text}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::commands::forget;

    #[tokio::test(start_paused = true)]
    async fn request_to_unresponsive_pod_times_out() {
        // Connections succeed but get no response, as with a stopped process.
        let stopped = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let admin = stopped.local_addr().unwrap().to_string();
        for result in [show_status(&admin, true, false).await, forget::run(Some("10.0.0.9:7946"), &admin).await] {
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
}
