//! `quotum dev`: several pods on one machine behind a round-robin TCP load balancer.
//!
//! Invariant: a connection fails only if no pod accepts it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use quotum::pod::variables::is_setting;
use quotum::server::listener::bind_at;
use quotum::telemetry::PodStatus;
use rustix::process::WaitOptions;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::children::{Folder, Process, START_ATTEMPTS, free_ports, url};
use crate::client::Client;
use crate::{NO_PORT, demo, print, print_error};

/// Timeout for every pod to get its share of the limits. That normally takes only a few gossip rounds.
const SHARE_TIMEOUT: Duration = Duration::from_secs(15);

const WAITING: &str = "Waiting for the pods' first window to start. With `preset: never_exceed` or `first_window: wait`, \
                       new pods spend nothing of a window that is already running.";

const STILL_WAITING: &str = "Not every pod has its share of the limits yet. Until a limit's next window starts, its \
                             requests can get 429, which says when to retry.";

/// The default admin address of `quotum status`.
const ADMIN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);

/// Options of `quotum dev`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Config file. The same as --config.
    #[arg(conflicts_with = "config")]
    file: Option<PathBuf>,
    /// Number of pods to start.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=32))]
    pods: u32,
    /// The config file, in quotum's or LiteLLM's format.
    #[arg(long, help = "Config file, in quotum's or LiteLLM's format [default: use the built-in stub upstream]")]
    config: Option<PathBuf>,
    /// Address of the load balancer, which distributes connections over the pods in round-robin order.
    #[arg(long, default_value = "127.0.0.1:4000")]
    listen: SocketAddr,
    /// Print the addresses as one JSON object.
    #[arg(long)]
    json: bool,
}

/// One pod and its addresses.
struct Pod {
    name: String,
    proxy: SocketAddr,
    admin: String,
    process: Process,
}

/// Runs the pods until SIGINT or SIGTERM.
pub(crate) async fn run(mut options: Options) -> ExitCode {
    options.config = options.config.or(options.file.take());

    for (name, _) in std::env::vars_os().filter(|(_, value)| !value.is_empty()) {
        // The operator's key is for other commands in the same shell.
        if let Some(name) = name.to_str().filter(|name| is_setting(name) && *name != "QUOTUM_ADMIN_KEY") {
            print_error(format_args!("quotum: dev ignores {name}. Its pods take their settings only from --config."));
        }
    }

    let listener = match bind_at(options.listen).await {
        Ok(listener) => listener,
        Err(error) => {
            print_error(format_args!(
                "quotum: cannot listen on {}: {error}. Free the port, or give --listen another port.",
                options.listen
            ));
            return ExitCode::from(NO_PORT);
        }
    };

    // Dropping a pod kills its process.
    let mut pod_tasks = JoinSet::new();
    let ended = tokio::select! {
        biased;
        _ = demo::interrupted() => Ok(()),
        ended = serve(&options, listener, &mut pod_tasks) => ended,
    };

    pod_tasks.shutdown().await;
    // Wait for all pods to exit, so that an immediate restart finds the default admin port free.
    while rustix::process::wait(WaitOptions::empty()).is_ok() {}

    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(format_args!("quotum: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn serve(options: &Options, listener: TcpListener, pod_tasks: &mut JoinSet<()>) -> Result<()> {
    let folder = Folder::new()?;
    let pods = start(options, &folder).await?;
    wait_for_shares(&pods).await?;

    let at = listener.local_addr()?;
    let text = if options.json { as_json(at, &pods) } else { as_text(at, &pods, options.config.is_some()) };
    print(format_args!("{text}"))?;

    let proxies: Vec<SocketAddr> = pods.iter().map(|pod| pod.proxy).collect();
    for pod in pods {
        pod_tasks.spawn(report_exit(pod));
    }
    balance(&listener, &proxies).await
}

/// Starts the pods as one cluster, retrying if a port was taken.
async fn start(options: &Options, folder: &Folder) -> Result<Vec<Pod>> {
    for _ in 0..START_ATTEMPTS {
        if let Some(pods) = start_once(options, folder).await? {
            return Ok(pods);
        }
    }
    bail!(
        "the pods failed to start {START_ATTEMPTS} times in a row, because a port was in use or a file could not be \
         read. Their messages above name it."
    );
}

/// Starts the pods; `None` if a port was taken.
async fn start_once(options: &Options, folder: &Folder) -> Result<Option<Vec<Pod>>> {
    let gossip: Vec<String> = free_ports(options.pods)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let seeds = gossip.join(",");

    let mut pods = Vec::new();
    for (number, own) in gossip.iter().enumerate() {
        let name = format!("pod-{}", number + 1);
        // The first pod gets the default admin address of `quotum status`, unless it is in use.
        let admin =
            if number == 0 && TcpListener::bind(ADMIN).await.is_ok() { "127.0.0.1:9090" } else { "127.0.0.1:0" };
        let mut arguments =
            vec!["serve", "--node", &name, "--gossip-listen", own, "--gossip-advertise", own, "--seeds", &seeds];
        arguments.extend(["--proxy-listen", "127.0.0.1:0", "--admin-listen", admin]);
        if let Some(config) = &options.config {
            arguments.extend(["--config", config.to_str().context("the path of --config is not UTF-8")?]);
        }

        // The pods inherit the environment for its upstream API keys, but not quotum's own settings, which configure
        // a single pod. Each pod needs its own state directory.
        // It is temporary, which a pod with a budget would reject if it knew that it runs on Kubernetes.
        let is_withheld = |name: &str| is_setting(name) || name == "KUBERNETES_SERVICE_HOST";
        let mut variables: Vec<_> =
            std::env::vars_os().filter(|(name, _)| !name.to_str().is_some_and(is_withheld)).collect();
        variables.push(("QUOTUM_STATE_DIR".into(), folder.path.join(&name).into()));
        if std::env::var_os("RUST_LOG").is_none() {
            variables.push(("RUST_LOG".into(), "warn".into()));
        }

        let Some(process) = Process::start(None, &name, &arguments, variables).await? else { return Ok(None) };
        let proxy =
            process.startup_line["proxy"].as_str().context("the pod did not print its proxy address")?.parse()?;
        let admin = url(&process.startup_line["admin"])?;
        pods.push(Pod { name, proxy, admin, process });
    }

    Ok(Some(pods))
}

/// Waits until every pod has its share of the limits, so that the first request is served like any later one.
async fn wait_for_shares(pods: &[Pod]) -> Result<()> {
    let client = Client::new();
    let began = tokio::time::Instant::now();
    let mut is_explained = false;

    for pod in pods {
        loop {
            let status: PodStatus = client.json(&format!("{}/status", pod.admin)).await?;
            if status.first_window == "wait" && pods.len() > 1 && !is_explained {
                print_error(format_args!("{WAITING}"));
                is_explained = true;
            }

            if status.ready && status.has_share {
                break;
            }
            if began.elapsed() > SHARE_TIMEOUT {
                print_error(format_args!("{STILL_WAITING}"));
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    Ok(())
}

fn has_tls(pods: &[Pod]) -> bool {
    pods.iter().any(|pod| pod.process.startup_line["tls"] == true)
}

fn as_json(at: SocketAddr, pods: &[Pod]) -> String {
    let mut shown = Vec::new();
    for pod in pods {
        let process = pod.process.child.id();
        shown.push(json!({"node": pod.name, "proxy": pod.proxy, "admin": pod.admin, "process": process}));
    }
    json!({"proxy": at, "tls": has_tls(pods), "pods": shown}).to_string()
}

fn as_text(at: SocketAddr, pods: &[Pod], has_config: bool) -> String {
    let count = pods.len();
    let scheme = if has_tls(pods) { "https" } else { "http" };

    let mut lines =
        vec![format!("{count} pods share the limits behind {scheme}://{at}/v1. Press Ctrl-C to stop them.")];
    for pod in pods {
        let process = pod.process.child.id().unwrap_or_default();
        lines.push(format!("  {}  {scheme}://{}/v1  pid {process}  admin page {}/", pod.name, pod.proxy, pod.admin));
    }

    if !has_config {
        let body = r#"{"model": "stub", "messages": [{"role": "user", "content": "hello"}]}"#;
        lines.push(
            "Without --config, they serve the model `stub` from a fake provider. In another terminal, try:".into(),
        );
        lines.push(format!("  curl {at}/v1/chat/completions -H 'content-type: application/json' -d '{body}'"));
    }

    lines.join("\n")
}

/// Prints a message when a pod exits or is killed. The other pods keep running.
async fn report_exit(mut pod: Pod) {
    if let Ok(status) = pod.process.child.wait().await {
        print_error(format_args!("{} exited ({status}). The other pods keep running.", pod.name));
    }
}

/// Forwards connections in round-robin order, skipping pods that do not accept them.
async fn balance(listener: &TcpListener, proxies: &[SocketAddr]) -> Result<()> {
    for turn in 0.. {
        let (mut caller, _) = listener.accept().await.context("cannot accept more connections")?;
        let order: Vec<SocketAddr> = (0..proxies.len()).map(|step| proxies[(turn + step) % proxies.len()]).collect();

        tokio::spawn(async move {
            for proxy in order {
                if let Ok(mut pod) = TcpStream::connect(proxy).await {
                    let _ = caller.set_nodelay(true);
                    let _ = pod.set_nodelay(true);
                    // An error only means that one side closed the connection.
                    let _ = tokio::io::copy_bidirectional(&mut caller, &mut pod).await;
                    return;
                }
            }
        });
    }
    Ok(())
}
