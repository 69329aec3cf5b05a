//! A fleet of `quotum` processes on loopback: pods with a static seed list, and a stub upstream that counts tokens
//! independently.

use std::net::UdpSocket;

use serde_json::Value;

use super::{Folder, PORT_IN_USE, Pod, quotum, until};

/// The token limit per window. The window is long enough to outlast any test.
pub const LIMIT: u64 = 6_000;

/// A stub upstream and pods with a static seed list.
#[derive(Debug)]
pub struct Fleet {
    pub pods: Vec<Pod>,
    pub stub: Pod,
    pub gossip: Vec<String>,
    /// Extra YAML for every pod's config file. `{state}` is replaced by the pod's state directory.
    pub settings: String,
    /// Whether each pod gets a state directory through its environment.
    pub has_state: bool,
    pub folder: Folder,
}

impl Fleet {
    /// Starts one pod for each limit and waits until all have their shares.
    pub fn start(limits: &[u64]) -> Self {
        Self::start_with(limits, "")
    }

    pub fn start_with(limits: &[u64], settings: &str) -> Self {
        let mut fleet = Self::without_pods(settings);
        for (number, limit) in limits.iter().enumerate() {
            fleet.configure(number, *limit);
        }
        fleet.start_pods(limits.len());
        fleet
    }

    /// Starts only the stub upstream.
    pub fn without_pods(settings: &str) -> Self {
        let folder = Folder::new();
        folder.write("key", &"5a".repeat(32));
        let stub = Pod::start_stub(&folder);
        Self { pods: Vec::new(), stub, gossip: Vec::new(), settings: settings.into(), has_state: false, folder }
    }

    /// As [`Fleet::without_pods`], for pods with budgets.
    pub fn for_budgets() -> Self {
        Self { has_state: true, ..Self::without_pods("") }
    }

    /// Replaces the pods with `count` new ones, whose config files exist, and waits until all have their shares.
    pub fn start_pods(&mut self, count: usize) {
        self.pods.clear();
        while self.pods.len() < count {
            // Another process may take one of the free ports first. If so, restart all pods on new ports.
            self.pods.clear();
            self.gossip = free_ports(count);
            for number in 0..count {
                match self.run(number) {
                    Ok(pod) => self.pods.push(pod),
                    Err(PORT_IN_USE) => break,
                    Err(code) => panic!("{code:?}: {}", self.log(number)),
                }
            }
        }
        for pod in &self.pods {
            // `has_share` covers only the deployments. Budgets and long windows can be used once the pod is ready.
            until("every pod is ready and has its share", || {
                let status = pod.status();
                status["ready"] == true && status["has_share"] == true
            });
            self.until_it_reaches(pod, count - 1);
        }
    }

    pub fn configure(&self, number: usize, limit: u64) -> String {
        let stub = self.stub.addr("stub");
        let settings = self.settings.replace("{state}", &self.folder.path(&format!("state-{number}")));
        // A request at an exhausted limit can be queued for all of `wait`, 5 s by default. Transfers get 250 ms.
        let text = format!(
            "{settings}deployments:\n  - id: a\n    model: m\n    upstream: http://{stub}/v1\n    reserve: bound\n    \
             wait: 500ms\n    limits:\n      - {{ unit: tokens, amount: {limit}, window: 100d, at_once: true }}\n"
        );
        self.folder.write(&format!("pod-{number}.yaml"), &text)
    }

    /// Starts pod `number`, with the name, config file and gossip address for that number.
    pub fn run(&self, number: usize) -> Result<Pod, Option<i32>> {
        self.run_as(number, &format!("pod-{number}"))
    }

    /// As [`Fleet::run`], under any name.
    pub fn run_as(&self, number: usize, name: &str) -> Result<Pod, Option<i32>> {
        let (own, seeds) = (&self.gossip[number], self.gossip.join(","));
        let config = self.folder.path(&format!("pod-{number}.yaml"));
        let key = self.folder.path("key");
        let arguments = [
            ["--config", &config],
            ["--gossip-key-file", &key],
            ["--proxy-listen", "127.0.0.1:0"],
            ["--admin-listen", "127.0.0.1:0"],
            ["--gossip-listen", own],
            ["--gossip-advertise", own],
            ["--seeds", &seeds],
            ["--node", name],
        ];
        let state = self.has_state.then(|| ("QUOTUM_STATE_DIR", format!("state-{number}")));
        Pod::try_spawn(&self.folder, name, quotum(&["serve"]).args(arguments.as_flattened()).envs(state))
    }

    pub fn log(&self, number: usize) -> String {
        self.pods.iter().for_each(Pod::await_queued_lines);
        self.folder.read(&format!("pod-{number}.log"))
    }

    pub fn until_it_reaches(&self, pod: &Pod, others: usize) {
        let reached = || {
            let status = pod.status();
            status["peers"].as_array().unwrap().iter().filter(|peer| peer["reachable"] == true).count()
        };
        until("the pod reaches its peers", || reached() == others);
    }

    /// Sends requests to the pods in turn until all of them reject.
    pub fn exhaust(&self) {
        while self.pods.iter().filter(|pod| pod.serves()).count() > 0 {}
    }

    /// Returns the total token usage recorded by the stub upstream.
    pub fn upstream_tokens(&self) -> u64 {
        let records = self.stub.get_json("stub", "/_ledger");
        let tokens = |record: &Value, what: &str| record[what].as_u64().unwrap();
        records
            .as_array()
            .unwrap()
            .iter()
            .map(|record| tokens(record, "prompt_tokens") + tokens(record, "completion_tokens"))
            .sum()
    }
}

/// Returns UDP addresses that are currently free. They are bound simultaneously so that they are distinct.
pub fn free_ports(count: usize) -> Vec<String> {
    let sockets: Vec<_> = (0..count).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
    sockets.iter().map(|socket| socket.local_addr().unwrap().to_string()).collect()
}
