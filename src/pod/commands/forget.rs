//! `quotum forget`: declares one pod dead, or all that are unreachable.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Context, bail};
use http::Method;
use serde_json::{Value, json};

use super::client::request;
use super::output::print;
use crate::ledger::{BlockedKind, ReplicaId};
use crate::pod::terminal;
use crate::telemetry::{Peer, PodStatus, Trouble};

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
    /// The reason why the pod may still be running.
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
        let problems = status.silent.iter().chain(&status.blocked).filter(|problem| problem.who == target);
        let kinds = Vec::from_iter(problems.map(|problem| problem.kind));

        if kinds.contains(&Some(BlockedKind::DroppedGossip)) {
            Some("it is running, and its gossip is dropped. See `quotum status`")
        } else if status.heard_by_peers.iter().any(|id| id == target) {
            Some("another pod still hears it")
        } else if silent_ms < RUNNING_MS {
            Some("it has been silent for less than 5 s")
        } else if kinds.contains(&None) {
            // A problem of an unknown kind may mean that the pod is running.
            Some(
                "the status comes from another release of quotum, so this command cannot tell whether the pod is \
                 running. Read `quotum status`. If the pod is dead, forget it by its id or address",
            )
        } else {
            None
        }
    };

    let peers = status.peers.iter().filter(|peer| !peer.reachable && peer.gone_from_unix_ms.is_none());
    let peers = peers.map(|Peer { replica, node, staleness_ms, started_unix_ms, .. }| Unreachable {
        target: replica,
        name: format!("{node} ({replica})"),
        sign_of_life: sign_of_life(replica, staleness_ms.unwrap_or(age(*started_unix_ms))),
    });

    let unanswered = status.blocked.iter().filter(|problem| may_be_unanswered_address(status, problem));
    let addresses = BTreeSet::from_iter(unanswered.map(|problem| problem.who.as_str()));
    let addresses = addresses.into_iter().map(|address| Unreachable {
        target: address,
        name: address.to_owned(),
        sign_of_life: sign_of_life(address, age(0)),
    });

    // Forgetting a replica can end the wait for its address too, so addresses come first.
    addresses.chain(peers).collect()
}

/// Returns whether a problem may be about an address at which no replica has ever answered.
fn may_be_unanswered_address(status: &PodStatus, problem: &Trouble) -> bool {
    match problem.kind {
        Some(BlockedKind::UnansweredAddress) => true,
        Some(BlockedKind::DroppedGossip) | None => {
            let members = status.peers.iter().filter(|peer| peer.gone_from_unix_ms.is_none());
            let mut known_addresses = members.map(|peer| &peer.addr).chain(&status.addr);
            problem.who.parse::<SocketAddr>().is_ok() && !known_addresses.any(|address| *address == problem.who)
        }
        Some(_) => false,
    }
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
            "silent": [{"who": "lost", "kind": "unreachable_peer"}, {"who": "other key", "kind": "dropped_gossip"}],
            "blocked": [
                {"who": "10.0.0.1:1", "kind": "unanswered_address"},
                {"who": "10.0.0.1:1", "kind": "no_budget_share"},
                {"who": "10.0.0.2:1", "kind": "discovery"},
                {"who": "10.0.0.3:1", "kind": "dropped_gossip"},
            ],
        });
        let status = serde_json::from_value(status).unwrap();
        let forgotten = unreachable(&status).into_iter().filter(|pod| pod.sign_of_life.is_none());
        assert_eq!(Vec::from_iter(forgotten.map(|pod| pod.target)), ["10.0.0.1:1", "lost", "never heard"]);
    }

    #[test]
    fn a_pod_whose_problem_has_no_known_kind_is_listed_and_kept() {
        let status = json!({
            "now_unix_ms": 60_000,
            "addr": "10.0.0.9:1",
            "peers": [
                {"node": "a", "replica": "no kind", "addr": "10.0.0.8:1", "staleness_ms": 9_000},
                {"node": "b", "replica": "unknown kind", "staleness_ms": 9_000},
            ],
            "silent": [{"who": "no kind"}, {"who": "unknown kind", "kind": "of_a_later_release"}],
            "blocked": [
                {"who": "10.0.0.1:1", "why": "no replica has ever answered there"},
                {"who": "10.0.0.1:1", "why": "this pod has no share of budgets"},
                {"who": "10.0.0.8:1", "why": "this pod has no share of budgets"},
                {"who": "10.0.0.9:1", "why": "discovery does not list this replica's own address"},
            ],
        });
        let status = serde_json::from_value(status).unwrap();

        let pods = unreachable(&status);
        assert_eq!(Vec::from_iter(pods.iter().map(|pod| pod.target)), ["10.0.0.1:1", "no kind", "unknown kind"]);
        assert!(pods.iter().all(|pod| pod.sign_of_life.is_some()));
        assert!(named(&status, "a").is_err_and(|error| error.to_string().contains("by its id or address")));
    }
}
