//! The fleet's pods according to the Kubernetes API: which addresses are listed, and which processes have exited.
//!
//! Invariant: only a container termination reported by the kubelet proves that a process is dead. A pod object that is
//! missing, deleted, on a lost node or marked as failed by a controller proves nothing. A pod past its
//! `deletionTimestamp` is no longer listed, so it is considered dead if it also stays unreachable for `absent_for`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::Deserialize;

use super::spec::Spec;
use crate::cluster::discovery::Answer;
use crate::ledger::{Gone, Timestamp};

/// Maximum number of terminations remembered for deleted pods. A rolling update of the largest fleet produces one per
/// pod.
const MAX_ENDED: usize = 1_024;

/// The termination reason that the kubelet sets when it cannot find a container. The exit was not observed, so it is no
/// proof.
const STATUS_UNKNOWN: &str = "ContainerStatusUnknown";

/// The fields of a Kubernetes Pod object that discovery uses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Pod {
    pub(super) metadata: Metadata,
    spec: Spec,
    pub(super) status: Box<Status>,
}

/// A pod's identity and resource version.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Metadata {
    pub(super) uid: String,
    pub(super) resource_version: String,
    /// The end of its grace period, once it is being deleted.
    deletion_timestamp: Option<String>,
}

/// A pod's status, written by its kubelet or by a controller.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Status {
    phase: String,
    #[serde(rename = "podIP")]
    pub(super) pod_ip: String,
    /// One address for each IP family.
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIp>>,
    pub(super) container_statuses: Option<Vec<Container>>,
    /// The pod's init containers. Native sidecars are among them.
    init_container_statuses: Option<Vec<Container>>,
    /// Containers added by `kubectl debug`.
    ephemeral_container_statuses: Option<Vec<Container>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: String,
}

/// The status of one container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Container {
    name: String,
    state: State,
    last_state: State,
}

impl Container {
    /// Returns when the container exited, if the kubelet observed that.
    fn ended(&self) -> Option<Timestamp> {
        self.state.terminated.as_ref()?.at()
    }
}

/// A container's current or previous state.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct State {
    terminated: Option<Terminated>,
}

/// Details of a container's termination.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Terminated {
    finished_at: Option<String>,
    reason: Option<String>,
}

impl Terminated {
    /// Returns the exit time, if the kubelet observed the exit.
    fn at(&self) -> Option<Timestamp> {
        if self.reason.as_deref() == Some(STATUS_UNKNOWN) {
            return None;
        }
        timestamp(self.finished_at.as_deref()?)
    }
}

fn timestamp(text: &str) -> Option<Timestamp> {
    let at: jiff::Timestamp = text.parse().ok()?;
    u64::try_from(at.as_millisecond()).ok().filter(|ms| *ms > 0).map(Timestamp::from_unix_ms)
}

impl Pod {
    /// Returns the latest time at which the kubelet kills the pod. On a lost node the object outlives this time.
    fn deadline(&self) -> Option<Timestamp> {
        timestamp(self.metadata.deletion_timestamp.as_deref()?)
    }

    /// Returns the pod's address in the IP family of `family`, or else its primary address.
    fn ip(&self, family: Option<IpAddr>) -> Option<IpAddr> {
        let parse = |text: &str| text.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        let mut all = self.status.pod_ips.iter().flatten().filter_map(|entry| parse(&entry.ip));
        let of_family = family.and_then(|own| all.find(|ip| ip.is_ipv4() == own.is_ipv4()));
        of_family.or_else(|| parse(&self.status.pod_ip))
    }

    fn containers(&self) -> &[Container] {
        self.status.container_statuses.as_deref().unwrap_or_default()
    }

    /// Returns the init and ephemeral containers, which can also run a process at the pod's address.
    fn auxiliary_containers(&self) -> impl Iterator<Item = &Container> {
        let Status { init_container_statuses, ephemeral_container_statuses, .. } = &*self.status;
        [init_container_statuses, ephemeral_container_statuses].into_iter().flatten().flatten()
    }

    /// Returns when the last container exited, if all of them have.
    fn ended(&self) -> Option<Timestamp> {
        // Finished init containers prove nothing while the main containers have not started.
        if self.containers().is_empty() {
            return None;
        }
        let ends = self.containers().iter().chain(self.auxiliary_containers()).map(Container::ended);
        // One container without an observed exit makes the result `None`, because it may still be running.
        ends.collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Returns whether the kubelet has permanently stopped the pod, as in an eviction. Nothing in it runs, but the exit
    /// time may be unknown. When a controller fails a pod on a lost node, container states do not change and this is
    /// false.
    fn is_over(&self) -> bool {
        matches!(&*self.status.phase, "Failed" | "Succeeded")
            && self.containers().iter().all(|container| container.state.terminated.is_some())
    }

    /// Returns a cutoff: any quotum process that started in this pod before it has exited. That is the last exit time
    /// if all containers have exited. Otherwise it is the end of the latest run of quotum's container: the one with this
    /// name, or the sole main container if all others have exited.
    fn ended_by(&self, name: Option<&str>) -> Option<Timestamp> {
        self.ended().or_else(|| {
            let mut all = self.containers().iter().chain(self.auxiliary_containers());
            let named = all.find(|container| Some(&*container.name) == name);
            let container = named.or_else(|| match self.containers() {
                [only] if self.auxiliary_containers().all(|other| other.ended().is_some()) => Some(only),
                _ => None,
            })?;
            container.ended().or_else(|| container.last_state.terminated.as_ref()?.at())
        })
    }
}

/// A change to a pod, as reported by the API server.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// The pod was added or modified.
    Applied(Pod),
    /// The pod object was deleted. Holds its last state.
    Deleted(Pod),
}

/// The known state of the fleet's pods.
#[derive(Debug)]
pub(super) struct Pods {
    port: u16,
    /// An address of the IP family that this replica gossips in.
    pub(super) family: Option<IpAddr>,
    /// The container that runs quotum in pods that do not name one.
    pub(super) container: Option<String>,
    /// Existing pods, by uid.
    by_uid: BTreeMap<String, Pod>,
    /// Address and exit time of exited processes, by pod uid. Included in every result, because we may first learn of a
    /// replica after it has exited.
    ended: BTreeMap<String, (SocketAddr, Timestamp)>,
    /// The current time, for comparison with deletion deadlines.
    now: Timestamp,
}

impl Pods {
    /// Creates an empty set of pods that gossip on `port`.
    pub(super) fn new(port: u16) -> Self {
        Self {
            port,
            family: None,
            container: None,
            by_uid: BTreeMap::new(),
            ended: BTreeMap::new(),
            now: Timestamp::ZERO,
        }
    }

    /// Moves the clock forward.
    pub(super) fn advance(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
    }

    /// Returns how long it is until the next pod passes its `deletionTimestamp`.
    pub(super) fn until_next_deadline(&self) -> Option<Duration> {
        let deadlines = self.by_uid.values().filter_map(Pod::deadline).filter(|at| *at > self.now);
        deadlines.min().map(|at| at.since(self.now))
    }

    /// Replaces all pods with a new list. A pod that is missing from it is not thereby confirmed dead.
    pub(super) fn list(&mut self, pods: Vec<Pod>) {
        self.by_uid.clear();
        for pod in pods {
            self.apply(Event::Applied(pod));
        }
    }

    /// Applies an event. Returns whether the discovery result changed.
    pub(super) fn apply(&mut self, event: Event) -> bool {
        let before = (self.listed(), self.ended.clone());

        let (Event::Applied(pod) | Event::Deleted(pod)) = &event;
        let uid = pod.metadata.uid.clone();
        let container = pod.spec.quotum_container(self.container.as_deref(), self.port);
        if let (Some(ip), Some(by)) = (pod.ip(self.family), pod.ended_by(container)) {
            let (_, ended_by) = self.ended.entry(uid.clone()).or_insert((SocketAddr::new(ip, self.port), by));
            *ended_by = by.max(*ended_by);
        }

        match event {
            Event::Applied(pod) => _ = self.by_uid.insert(uid, pod),
            Event::Deleted(_) => _ = self.by_uid.remove(&uid),
        }

        // Forget deleted pods first, starting with the earliest exit.
        while self.ended.len() > MAX_ENDED {
            let deleted = self.ended.iter().filter(|(uid, _)| !self.by_uid.contains_key(*uid));
            let oldest = deleted.min_by_key(|(_, (_, ended_by))| *ended_by);
            let Some((oldest, _)) = oldest.or_else(|| self.ended.iter().next()) else { break };
            let oldest = oldest.clone();
            self.ended.remove(&oldest);
        }

        before != (self.listed(), self.ended.clone())
    }

    /// Returns the addresses of all pods that may have a running process.
    fn listed(&self) -> Vec<SocketAddr> {
        let running = self.by_uid.values().filter(|pod| pod.ended().is_none() && !pod.is_over());
        let running = running.filter(|pod| pod.deadline().is_none_or(|at| at > self.now));
        running.filter_map(|pod| Some(SocketAddr::new(pod.ip(self.family)?, self.port))).collect()
    }

    /// Returns the discovery result: the addresses of pods that may be running, and of processes known to have exited.
    pub(super) fn answer(&self) -> Answer {
        let gone = self.ended.values().map(|(addr, by)| Gone::Address { addr: *addr, started_by: *by });
        Answer { listed: Some(self.listed()), gone: gone.collect() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(uid: &str, ip: &str, containers: Value) -> Pod {
        let object = json!({
            "metadata": {"uid": uid, "resourceVersion": "7", "name": "quotum-x", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "quotum"}]},
            "status": {"phase": "Running", "podIP": ip, "containerStatuses": containers},
        });
        serde_json::from_value(object).unwrap()
    }

    fn running() -> Value {
        json!([{"name": "quotum", "state": {"running": {"startedAt": "2026-11-22T20:00:00Z"}}, "lastState": {}}])
    }

    fn terminated(at: &str, reason: &str) -> Value {
        json!([{"name": "quotum", "state": {"terminated": {"exitCode": 0, "reason": reason, "finishedAt": at}}}])
    }

    fn addr(ip: &str) -> SocketAddr {
        SocketAddr::new(ip.parse().unwrap(), 7946)
    }

    const AT: &str = "2026-11-22T20:00:10Z";

    fn at() -> Timestamp {
        Timestamp::from_unix_ms(1_795_377_610_000)
    }

    #[test]
    fn pods_with_an_address_are_listed_ready_or_not() {
        let mut pods = Pods::new(7946);
        pods.list(vec![pod("a", "10.0.0.1", running()), pod("b", "", Value::Null), pod("c", "fd00::3", Value::Null)]);
        assert_eq!(pods.answer(), Answer::listing([addr("10.0.0.1"), addr("fd00::3")]));
        assert!(pods.apply(Event::Applied(pod("b", "10.0.0.2", Value::Null))), "the pod got an address");
        assert!(!pods.apply(Event::Applied(pod("b", "10.0.0.2", running()))), "no relevant change");
        assert_eq!(pods.answer().listed.unwrap().len(), 3);
    }

    #[test]
    fn observed_exit_is_a_lasting_proof_of_death() {
        let mut pods = Pods::new(7946);
        pods.list(vec![pod("a", "10.0.0.1", running()), pod("b", "10.0.0.2", running())]);
        assert!(pods.apply(Event::Applied(pod("a", "10.0.0.1", terminated(AT, "Completed")))));
        let proof = Gone::Address { addr: addr("10.0.0.1"), started_by: at() };
        let expected = Answer { listed: Some(vec![addr("10.0.0.2")]), gone: vec![proof] };
        assert_eq!(pods.answer(), expected);
        pods.apply(Event::Deleted(pod("a", "10.0.0.1", terminated(AT, "Completed"))));
        assert_eq!(pods.answer(), expected, "the proof must remain for replicas that become known later");
        pods.list(vec![pod("b", "10.0.0.2", running())]);
        assert_eq!(pods.answer(), expected);
    }

    #[test]
    fn deleted_pod_object_is_no_proof_of_death() {
        let mut pods = Pods::new(7946);
        pods.list(vec![pod("a", "10.0.0.1", running()), pod("b", "10.0.0.2", running())]);
        // Force-deleted: the process may keep running for as long as its node is partitioned.
        assert!(pods.apply(Event::Deleted(pod("a", "10.0.0.1", running()))));
        assert_eq!(pods.answer(), Answer::listing([addr("10.0.0.2")]));
        // Missing in a new list, after the watch broke.
        pods.list(vec![]);
        assert_eq!(pods.answer(), Answer::listing([]));
    }

    #[test]
    fn lost_node_is_no_proof_of_death() {
        let mut pods = Pods::new(7946);
        let mut failed = pod("a", "10.0.0.1", running());
        pods.list(vec![failed.clone()]);
        // The garbage collector of pods on lost nodes sets the phase and a condition.
        let object = json!({
            "metadata": {"uid": "a"},
            "status": {
                "phase": "Failed", "reason": "NodeLost", "podIP": "10.0.0.1",
                "conditions": [{"type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC"}],
                "containerStatuses": running(),
            },
        });
        failed = serde_json::from_value(object).unwrap();
        pods.apply(Event::Applied(failed));
        assert_eq!(pods.answer(), Answer::listing([addr("10.0.0.1")]));
        // The kubelet came back and did not find the container.
        pods.apply(Event::Applied(pod("a", "10.0.0.1", terminated(AT, STATUS_UNKNOWN))));
        pods.apply(Event::Deleted(pod("a", "10.0.0.1", json!([{"state": {"terminated": {"exitCode": 137}}}]))));
        pods.apply(Event::Deleted(pod("a", "10.0.0.1", terminated("a while ago", "Error"))));
        pods.apply(Event::Deleted(pod("a", "10.0.0.1", json!([]))));
        assert_eq!(pods.answer().gone, []);
    }

    #[test]
    fn a_pod_past_its_deletion_timestamp_is_unlisted_but_not_proven_dead() {
        let mut terminating = pod("a", "10.0.0.1", running());
        terminating.metadata = serde_json::from_value(json!({"uid": "a", "deletionTimestamp": AT})).unwrap();
        let mut pods = Pods::new(7946);
        pods.list(vec![terminating, pod("b", "10.0.0.2", running())]);
        pods.advance(at().minus(Duration::from_secs(3)));
        assert_eq!(pods.answer(), Answer::listing([addr("10.0.0.1"), addr("10.0.0.2")]));
        assert_eq!(pods.until_next_deadline(), Some(Duration::from_secs(3)));
        pods.advance(at());
        assert_eq!(pods.answer(), Answer::listing([addr("10.0.0.2")]));
        assert_eq!(pods.until_next_deadline(), None);
    }

    #[test]
    fn evicted_pod_is_unlisted_but_not_confirmed_dead() {
        let mut pods = Pods::new(7946);
        // An evicted pod stays until it is deleted, and its kubelet usually has not observed the container's exit.
        for (phase, containers) in
            [("Failed", terminated(AT, STATUS_UNKNOWN)), ("Failed", Value::Null), ("Succeeded", json!([]))]
        {
            let status = json!({"phase": phase, "podIP": "10.0.0.1", "containerStatuses": containers});
            let over = serde_json::from_value(json!({"metadata": {"uid": "a"}, "status": status})).unwrap();
            pods.list(vec![over, pod("b", "10.0.0.2", running())]);
            assert_eq!(pods.answer(), Answer::listing([addr("10.0.0.2")]), "{phase}");
        }
    }

    #[test]
    fn container_restart_proves_the_previous_run_ended() {
        let mut pods = Pods::new(7946);
        let again = json!([{
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": AT}},
        }]);
        pods.list(vec![pod("a", "10.0.0.1", again.clone())]);
        let proof = Gone::Address { addr: addr("10.0.0.1"), started_by: at() };
        assert_eq!(pods.answer(), Answer { listed: Some(vec![addr("10.0.0.1")]), gone: vec![proof] });
        // With two containers, the one that restarted may not be quotum.
        let beside = json!([again[0], running()[0]]);
        let mut pods = Pods::new(7946);
        pods.list(vec![pod("a", "10.0.0.1", beside)]);
        assert_eq!(pods.answer(), Answer::listing([addr("10.0.0.1")]));
    }

    #[test]
    fn sidecar_and_debug_containers_must_have_exited_too() {
        let last = json!({"terminated": {"exitCode": 1, "reason": "Error", "finishedAt": AT}});
        let again = json!({"state": {"running": {}}, "lastState": last});
        let proves = |main: &Value, others: &str, other: &Value| {
            let mut pods = Pods::new(7946);
            let status = json!({"podIP": "10.0.0.1", "containerStatuses": main, others: other});
            let pod = json!({"metadata": {"uid": "a"}, "status": status});
            pods.list(vec![serde_json::from_value(pod).unwrap()]);
            !pods.answer().gone.is_empty()
        };
        let waits = json!([{"state": {"waiting": {"reason": "PodInitializing"}}, "lastState": last}]);
        // Native sidecars, and containers added by `kubectl debug`.
        for others in ["initContainerStatuses", "ephemeralContainerStatuses"] {
            for main in [json!([again]), terminated(AT, "Error")] {
                assert!(!proves(&main, others, &running()), "{others}: still running");
                assert!(!proves(&main, others, &json!([again])), "{others}: restarted");
                assert!(!proves(&main, others, &waits), "{others}: may have started since");
                assert!(!proves(&main, others, &terminated(AT, STATUS_UNKNOWN)), "{others}: exit not observed");
                assert!(proves(&main, others, &terminated(AT, "Completed")), "{others}: exited");
            }
            assert!(
                !proves(&Value::Null, others, &terminated(AT, "Completed")),
                "{others}: no main container has started"
            );
            assert!(!proves(&running(), others, &json!([again])), "{others}: the main container is still running");
        }
    }

    /// Returns whether an exit of the container `crashed` proves a death, in a pod with `app` and a sidecar `quotum`.
    fn crash_is_proof(crashed: &str, spec: Value, default: Option<&str>) -> bool {
        let exit = json!({"terminated": {"reason": "Error", "finishedAt": AT}});
        let [now, earlier] = ["state", "lastState"].map(|state| {
            let of =
                |name: &str| json!([{"name": name, state: if name == crashed { exit.clone() } else { json!({}) }}]);
            let status =
                json!({"podIP": "10.0.0.1", "containerStatuses": of("app"), "initContainerStatuses": of("quotum")});
            let mut pods = Pods { container: default.map(Into::into), ..Pods::new(7946) };
            pods.list(vec![serde_json::from_value(json!({"spec": spec, "status": status})).unwrap()]);
            assert_eq!(pods.listed(), [addr("10.0.0.1")], "the container may start again");
            pods.answer().gone == [Gone::Address { addr: addr("10.0.0.1"), started_by: at() }]
        });
        assert_eq!(now, earlier);
        now
    }

    #[test]
    fn only_the_exit_of_quotums_container_proves_a_death() {
        let named = |name: &str| json!([{"name": name, "env": [{"name": "QUOTUM_CONTAINER", "value": name}]}]);
        let with_port = json!([{"name": "quotum", "ports": [{"containerPort": 7946, "protocol": "UDP"}]}]);
        for (spec, default, expected) in [
            (json!({"initContainers": named("quotum")}), None, Some("quotum")),
            (json!({"containers": named("app")}), None, Some("app")),
            (json!({"initContainers": named("quotum")}), Some("app"), Some("quotum")),
            (json!({"initContainers": with_port}), Some("quotum"), Some("quotum")),
            (json!({"initContainers": with_port}), Some("app"), None),
            (json!({"initContainers": named("quotum"), "containers": named("app")}), Some("app"), None),
            (json!({}), Some("mistyped"), None),
            (json!({}), None, None),
        ] {
            for crashed in ["app", "quotum"] {
                let is_proof = crash_is_proof(crashed, spec.clone(), default);
                assert_eq!(is_proof, expected == Some(crashed), "{crashed} in {spec} with {default:?}");
            }
        }
    }

    #[test]
    fn dual_stack_pod_is_listed_and_confirmed_dead_in_the_advertised_family() {
        for own in ["10.0.0.1", "fd00::1"].map(addr) {
            let mut both = pod("a", "10.0.0.1", json!([{"lastState": terminated(AT, "Error")[0]["state"]}]));
            both.status.pod_ips = serde_json::from_value(json!([{"ip": "10.0.0.1"}, {"ip": "fd00::1"}])).unwrap();
            let mut pods = Pods { family: Some(own.ip()), ..Pods::new(7946) };
            pods.list(vec![both, pod("b", "10.0.0.2", running())]);
            let gone = vec![Gone::Address { addr: own, started_by: at() }];
            assert_eq!(pods.answer(), Answer { listed: Some(vec![own, addr("10.0.0.2")]), gone });
        }
    }

    #[test]
    fn remembered_exits_are_bounded() {
        let mut pods = Pods::new(7946);
        for number in 0..=2 * MAX_ENDED {
            let ip = IpAddr::from(u32::try_from(number).unwrap().to_be_bytes()).to_string();
            pods.apply(Event::Deleted(pod(&format!("{number}"), &ip, terminated(AT, "Error"))));
        }
        assert_eq!(pods.answer().gone.len(), MAX_ENDED);
    }
}
