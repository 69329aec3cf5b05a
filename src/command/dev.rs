//! Several pods on one machine, with one address before them: `quotum dev`.
//!
//! Knows how pods on this machine find one another, and which of them gets a connection. Must not know what callers
//! ask. The invariant it keeps: a connection is refused only if no pod accepts it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use quotum::server::listen::bind_at;
use quotum::telemetry::PodStatus;
use rustix::process::WaitOptions;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::children::{Folder, Process, TRIES, free_ports, url};
use crate::client::Client;
use crate::{NO_PORT, complain, demo, print};

/// How long pods may take until each has its share. That needs a few gossip rounds, which is far less.
const SHARES_WITHIN: Duration = Duration::from_secs(15);

/// Where `quotum status` looks without a flag.
const ADMIN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);

/// What to run.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// How many pods.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=32))]
    pods: u32,
    /// The config file: quotum's own, or LiteLLM's.
    #[arg(long, help = "The config file [default: the built-in stub upstream]")]
    config: Option<PathBuf>,
    /// The address before the pods: each connection goes to the next one.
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

/// Runs the pods until they are told to end.
pub(crate) async fn run(options: Options) -> ExitCode {
    let listener = match bind_at(options.listen).await {
        Ok(listener) => listener,
        Err(error) => {
            complain(format_args!("quotum: cannot listen at {}: {error}; give --listen another port", options.listen));
            return ExitCode::from(NO_PORT);
        }
    };
    // Dropping the pods ends them.
    let mut living = JoinSet::new();
    let ended = tokio::select! {
        biased;
        _ = demo::interrupted() => Ok(()),
        ended = serve(&options, listener, &mut living) => ended,
    };
    living.shutdown().await;
    // Once all of them are gone, the next start finds the port where `quotum status` looks.
    while rustix::process::wait(WaitOptions::empty()).is_ok() {}
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(format_args!("quotum: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn serve(options: &Options, listener: TcpListener, living: &mut JoinSet<()>) -> Result<()> {
    let folder = Folder::new()?;
    let pods = start(options, &folder).await?;
    wait_for_shares(&pods).await?;
    let at = listener.local_addr()?;
    print(format_args!("{}", if options.json { as_json(at, &pods) } else { as_text(at, &pods) }))?;
    let proxies: Vec<SocketAddr> = pods.iter().map(|pod| pod.proxy).collect();
    for pod in pods {
        living.spawn(say_when_ended(pod));
    }
    balance(&listener, &proxies).await
}

/// Starts pods that know one another.
async fn start(options: &Options, folder: &Folder) -> Result<Vec<Pod>> {
    for _ in 0..TRIES {
        if let Some(pods) = start_once(options, folder).await? {
            return Ok(pods);
        }
    }
    bail!("{TRIES} times in a row somebody else took a port that had just been free");
}

/// Starts the pods; `None` if a port was taken.
async fn start_once(options: &Options, folder: &Folder) -> Result<Option<Vec<Pod>>> {
    let gossip: Vec<String> = free_ports(options.pods)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let seeds = gossip.join(",");
    let mut pods = Vec::new();
    for (number, own) in gossip.iter().enumerate() {
        let name = format!("pod-{}", number + 1);
        // The first pod gets the address where `quotum status` looks, unless another process has it.
        let admin =
            if number == 0 && TcpListener::bind(ADMIN).await.is_ok() { "127.0.0.1:9090" } else { "127.0.0.1:0" };
        let mut arguments =
            vec!["serve", "--node", &name, "--gossip-listen", own, "--gossip-advertise", own, "--seeds", &seeds];
        arguments.extend(["--proxy-listen", "127.0.0.1:0", "--admin-listen", admin]);
        if let Some(config) = &options.config {
            arguments.extend(["--config", config.to_str().context("the path of --config is not UTF-8")?]);
        }
        // The pods need the keys of upstreams from the environment, but not the settings of a single pod. Each gets a
        // folder of its own, because two pods cannot share their state.
        let mut variables: Vec<_> =
            std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"QUOTUM_")).collect();
        variables.push(("QUOTUM_STATE_DIR".into(), folder.path.join(&name).into()));
        if std::env::var_os("RUST_LOG").is_none() {
            variables.push(("RUST_LOG".into(), "warn".into()));
        }
        let Some(process) = Process::start(None, &name, &arguments, variables).await? else { return Ok(None) };
        let proxy = process.line["proxy"].as_str().context("it did not say where it listens")?.parse()?;
        let admin = url(&process.line["admin"])?;
        pods.push(Pod { name, proxy, admin, process });
    }
    Ok(Some(pods))
}

/// Waits until every pod has its share of the limits, so that the first request is served like any later one.
async fn wait_for_shares(pods: &[Pod]) -> Result<()> {
    let client = Client::new();
    let began = tokio::time::Instant::now();
    for pod in pods {
        loop {
            let status: PodStatus = client.json(&format!("{}/status", pod.admin)).await?;
            if (status.ready && status.has_share) || began.elapsed() > SHARES_WITHIN {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

fn as_json(at: SocketAddr, pods: &[Pod]) -> String {
    let mut shown = Vec::new();
    for pod in pods {
        let process = pod.process.child.id();
        shown.push(json!({"node": pod.name, "proxy": pod.proxy, "admin": pod.admin, "process": process}));
    }
    json!({"proxy": at, "pods": shown}).to_string()
}

fn as_text(at: SocketAddr, pods: &[Pod]) -> String {
    let count = pods.len();
    let mut lines = vec![format!("{count} pods share the limits behind http://{at}/v1; Ctrl-C ends them")];
    for pod in pods {
        let process = pod.process.child.id().unwrap_or_default();
        lines.push(format!("  {}  http://{}/v1  process {process}  watch it at {}/", pod.name, pod.proxy, pod.admin));
    }
    lines.join("\n")
}

/// Reports when a pod has ended by itself or was killed. The others go on.
async fn say_when_ended(mut pod: Pod) {
    if let Ok(status) = pod.process.child.wait().await {
        complain(format_args!("{} has ended ({status}); the others go on", pod.name));
    }
}

/// Passes each connection to the next pod that accepts it.
async fn balance(listener: &TcpListener, proxies: &[SocketAddr]) -> Result<()> {
    for turn in 0.. {
        let (mut caller, _) = listener.accept().await.context("no more connections can be taken")?;
        let order: Vec<SocketAddr> = (0..proxies.len()).map(|step| proxies[(turn + step) % proxies.len()]).collect();
        tokio::spawn(async move {
            for proxy in order {
                if let Ok(mut pod) = TcpStream::connect(proxy).await {
                    let _ = (caller.set_nodelay(true), pod.set_nodelay(true));
                    // An error is ignored, because connections end when either side closes them.
                    let _ = tokio::io::copy_bidirectional(&mut caller, &mut pod).await;
                    return;
                }
            }
        });
    }
    Ok(())
}
