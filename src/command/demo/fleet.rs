//! The processes of one demo run: the pods and the stub upstream that they proxy to.

use std::fs;

use anyhow::{Context, Result, bail};

use super::options::{Mode, Options};
use crate::children::{Folder, Process, START_ATTEMPTS, free_ports, url};

/// A stub and its pods.
#[derive(Debug)]
pub(super) struct Fleet {
    // Fields are dropped in declaration order, so the pods are killed before the folder with their logs is removed.
    pods: Vec<Process>,
    stub_process: Process,
    stub: String,
    proxies: Vec<String>,
    admins: Vec<String>,
    _folder: Folder,
}

impl Fleet {
    /// Starts a stub and the pods. In `Mode::Strict` the pods form a cluster, and in `Mode::Isolated` each runs alone.
    pub(super) async fn start(options: &Options, mode: Mode) -> Result<Self> {
        let folder = Folder::new()?;

        let stub_process = Process::start(
            Some(&folder),
            "stub",
            &["stub", "--listen", "127.0.0.1:0", "--first-byte-ms", "50", "--body-ms", "400", "--bytes-per-token", "1"],
            [],
        );
        let stub_process = stub_process.await?.context("the stub found no free port")?;
        let stub = url(&stub_process.startup_line["stub"])?;

        for _ in 0..START_ATTEMPTS {
            let Some(pods) = start_pods(&folder, options, mode, &stub).await? else { continue };
            let proxies = pods.iter().map(|pod| url(&pod.startup_line["proxy"])).collect::<Result<_>>()?;
            let admins = pods.iter().map(|pod| url(&pod.startup_line["admin"])).collect::<Result<_>>()?;
            return Ok(Self { pods, stub_process, stub, proxies, admins, _folder: folder });
        }

        bail!("other processes took the ports chosen for the pods {START_ATTEMPTS} times in a row. Try again.");
    }

    pub(super) fn stub(&self) -> &str {
        &self.stub
    }

    pub(super) fn proxies(&self) -> &[String] {
        &self.proxies
    }

    pub(super) fn admins(&self) -> &[String] {
        &self.admins
    }

    /// Kills every process and waits for it to exit.
    pub(super) async fn stop(mut self) {
        for process in self.pods.iter_mut().chain([&mut self.stub_process]) {
            // An error means that it has already exited.
            let _ = process.child.kill().await;
        }
    }
}

/// Starts the pods; `None` if a port was taken.
async fn start_pods(folder: &Folder, options: &Options, mode: Mode, stub: &str) -> Result<Option<Vec<Process>>> {
    let gossip = match mode {
        Mode::Isolated => Vec::new(),
        Mode::Strict => free_ports(options.replicas)?,
    };

    let mut pods = Vec::new();
    for number in 0..options.replicas {
        // The names are pod-a to pod-z, then pod-aa, pod-bb and so on.
        let letter = char::from(b'a' + (number % 26) as u8);
        let name = format!("pod-{}", letter.to_string().repeat(1 + number as usize / 26));
        let config = folder.path.join(format!("{name}.yaml"));
        fs::write(&config, config_text(options, stub, &name, &gossip, number as usize))?;

        let config = config.to_str().context("the temporary folder's path is not UTF-8")?;
        match Process::start(Some(folder), &name, &["serve", "--config", config], []).await? {
            Some(pod) => pods.push(pod),
            None => return Ok(None),
        }
    }

    Ok(Some(pods))
}

/// Returns the config file of pod `number`. `gossip` has each pod's port, and is empty if the pods run alone.
fn config_text(options: &Options, stub: &str, name: &str, gossip: &[u16], number: usize) -> String {
    let fleet = match gossip.get(number) {
        None => String::new(),
        Some(own) => {
            let seeds: Vec<String> = gossip.iter().map(|port| format!("'127.0.0.1:{port}'")).collect();
            format!(
                "gossip: {{ cluster: demo, listen: '127.0.0.1:{own}', advertise: '127.0.0.1:{own}', seeds: [{}] }}\n",
                seeds.join(", ")
            )
        }
    };

    // Scale the default waits (5 s, and 50 s in a burst), which suit a one-minute window, down to shorter windows.
    let scale_ms = options.window.as_millis().min(60_000);
    let wait_ms = scale_ms / 12;
    let burst_wait_ms = scale_ms * 5 / 6;

    format!(
        "node: {{ name: {name} }}\n{fleet}proxy: {{ listen: '127.0.0.1:0' }}\nadmin: {{ listen: '127.0.0.1:0' }}\n\
         deployments:\n  - id: demo\n    model: demo\n    upstream: {stub}/v1\n    reserve: bound\n    \
         wait: {wait_ms}ms\n    burst_wait: {burst_wait_ms}ms\n    limits:\n      \
         - {{ unit: tokens, amount: {}, window: {}ms }}\n",
        options.limit,
        options.window.as_millis()
    )
}
