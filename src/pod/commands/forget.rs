//! `quotum forget`: declares one pod dead, or all that are unreachable.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use http::Method;
use serde_json::{Value, json};

use super::client::request;
use super::output::print;
use crate::ledger::ReplicaId;
use crate::pod::terminal;
use crate::telemetry::{Peer, PodStatus};

/// A pod that was heard or started within this time is taken to be running.
const RUNNING_MS: u64 = 5_000;

/// Forgets `target`, or without one every unreachable pod.
pub async fn run(target: Option<&str>, admin: &str) -> anyhow::Result<()> {
    // An id or an address is forgotten without any check here. Other targets are first checked for signs of life.
    if let Some(target) = target
        && (ReplicaId::parse(target).is_some() || target.parse::<SocketAddr>().is_ok())
    {
        let forgotten = forget(target, admin).await?;
        return Ok(print(format_args!("{} was declared dead", terminal::line(&forgotten)))?);
    }

    let status: PodStatus = serde_json::from_slice(&request(admin, Method::GET, "/status", String::new()).await?)
        .with_context(|| format!("{admin} did not return a quotum status. Check that --admin is a pod's admin port"))?;
    anyhow::ensure!(!status.declared_gone, "this pod has been declared dead itself. Restart it");
    let pods = match target {
        Some(name) => vec![named(&status, name)?],
        None => unreachable(&status),
    };

    if pods.is_empty() {
        print(format_args!("No pod is unreachable."))?;
    }
    for Unreachable { target, name, sign_of_life } in pods {
        let outcome = match sign_of_life {
            Some(sign) => format!("was kept, because {sign}"),
            None => forget(target, admin).await.map(|_| "was declared dead".to_owned())?,
        };
        print(format_args!("{} {outcome}", terminal::line(&name)))?;
    }
    Ok(())
}

/// Returns the id or address that was forgotten.
async fn forget(target: &str, admin: &str) -> anyhow::Result<String> {
    let response = request(admin, Method::POST, "/forget", json!({"replica": target}).to_string()).await?;
    let response: Value = serde_json::from_slice(&response).unwrap_or_default();
    Ok(response["forgotten"].as_str().unwrap_or(target).to_owned())
}

struct Unreachable<'a> {
    /// The replica id, or a listed address that has never answered.
    target: &'a str,
    name: String,
    sign_of_life: Option<&'static str>,
}

/// Returns the only unreachable replica with this node name, unless it may be running.
fn named<'a>(status: &'a PodStatus, name: &str) -> anyhow::Result<Unreachable<'a>> {
    let peers = Vec::from_iter(status.peers.iter().filter(|peer| peer.node == name));
    let mut pods = unreachable(status);
    pods.retain(|pod| peers.iter().any(|peer| peer.replica == pod.target));
    let is_running = status.node == name || peers.iter().any(|peer| peer.reachable && peer.gone_from_unix_ms.is_none());
    let name = terminal::line(name);

    match &pods[..] {
        [Unreachable { sign_of_life: None, .. }] => Ok(pods.remove(0)),
        [Unreachable { sign_of_life: Some(sign), .. }] => bail!("{name} was kept, because {sign}"),
        [] if is_running => bail!("{name} was kept, because it is reachable. If it has just ended, retry in 5 s"),
        [] if peers.is_empty() => bail!("no pod has the name, id or address {name}. `quotum status` lists the pods"),
        [] => bail!("{name} has already left or been declared dead"),
        _ => {
            let ids = Vec::from_iter(pods.iter().map(|pod| pod.target)).join(", ");
            bail!("several unreachable replicas are named {name}. Give one of their ids: {ids}")
        }
    }
}

/// Returns the unreachable members and the listed addresses that have never answered, each with any evidence that it
/// is still running.
fn unreachable(status: &PodStatus) -> Vec<Unreachable<'_>> {
    // A pod that was never heard counts as silent since its own start or this pod's, whichever is later.
    let age = |started: u64| status.now_unix_ms.saturating_sub(started.max(status.started_unix_ms));
    let sign_of_life = |target: &str, silent_ms: u64| {
        let mut problems = status.silent.iter().chain(&status.blocked).filter(|problem| problem.who == target);
        if problems.any(|problem| problem.why.contains("arrives but is dropped")) {
            Some("it is running, and its gossip is dropped. See `quotum status`")
        } else if status.heard_by_peers.iter().any(|id| id == target) {
            Some("another pod still hears it")
        } else {
            (silent_ms < RUNNING_MS).then_some("it has been silent for less than 5 s")
        }
    };

    let peers = status.peers.iter().filter(|peer| !peer.reachable && peer.gone_from_unix_ms.is_none());
    let peers = peers.map(|Peer { replica, node, staleness_ms, started_unix_ms, .. }| Unreachable {
        target: replica,
        name: format!("{node} ({replica})"),
        sign_of_life: sign_of_life(replica, staleness_ms.unwrap_or(age(*started_unix_ms))),
    });

    let addresses = status.blocked.iter().filter(|problem| problem.why.contains("no replica has ever answered"));
    let addresses = addresses.map(|problem| Unreachable {
        target: &problem.who,
        name: problem.who.clone(),
        sign_of_life: sign_of_life(&problem.who, age(0)),
    });

    // Forgetting a replica can end the wait for its address too, so addresses come first.
    addresses.chain(peers).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_must_identify_one_silent_replica() {
        let status = json!({"node": "me", "now_unix_ms": 60_000, "peers": [
            {"node": "replaced", "replica": "1"},
            {"node": "replaced", "replica": "2", "reachable": true},
            {"node": "twice", "replica": "3"},
            {"node": "twice", "replica": "4"},
            {"node": "up", "replica": "5", "reachable": true},
            {"node": "slow", "replica": "6", "staleness_ms": 2_000},
            {"node": "left", "replica": "7", "gone_from_unix_ms": 1},
        ]});
        let status = serde_json::from_value(status).unwrap();
        assert_eq!(named(&status, "replaced").unwrap().target, "1");
        for (name, why) in [
            ("twice", "ids: 3, 4"),
            ("up", "it is reachable"),
            ("me", "it is reachable"),
            ("slow", "less than 5 s"),
            ("left", "already left"),
            ("other", "no pod has the name"),
        ] {
            assert!(named(&status, name).is_err_and(|error| error.to_string().contains(why)), "{name}");
        }
    }

    #[test]
    fn only_pods_without_a_sign_of_life_are_forgotten() {
        let status = json!({
            "now_unix_ms": 60_000,
            "peers": [
                {"replica": "reachable", "reachable": true},
                {"replica": "left", "gone_from_unix_ms": 1},
                {"replica": "lost", "staleness_ms": 9_000},
                {"replica": "never heard"},
                {"replica": "starting", "started_unix_ms": 59_000},
                {"replica": "one way", "staleness_ms": 100},
                {"replica": "other key", "staleness_ms": 9_000},
                {"replica": "behind a broken link", "staleness_ms": 9_000},
            ],
            "heard_by_peers": ["behind a broken link"],
            "silent": [{"who": "other key", "why": "Gossip from that address arrives but is dropped"}],
            "blocked": [{"who": "10.0.0.1:1", "why": "no replica has ever answered there"}, {"who": "10.0.0.2:1"}],
        });
        let status = serde_json::from_value(status).unwrap();
        let forgotten = unreachable(&status).into_iter().filter(|pod| pod.sign_of_life.is_none());
        assert_eq!(Vec::from_iter(forgotten.map(|pod| pod.target)), ["10.0.0.1:1", "lost", "never heard"]);
    }
}
