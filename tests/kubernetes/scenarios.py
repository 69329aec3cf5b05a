"""Operations and failures, applied to a fleet that is installed and under load."""

import json
import re
import secrets
import time
from concurrent.futures import ThreadPoolExecutor

import dns
from fleets import Fleet, Proxy, TwoSites
from judge import Judge, Step
from namespace import Pod
from shell import Failure, sleep_until, wait_for

# The limit is used up by this fraction of a window. A fleet that forgot it has enough time left to spend it again.
SPENT = 0.55


def roll_and_kill(fleet: Fleet, judge: Judge) -> None:
    """The rollout starts early in a window and with a fresh DNS cache: the old pods can leave before a new one is listed."""
    judge.wait_for_phase(0.05)
    dns.wait_for_refresh(f"quotum-headless.{fleet.namespace.name}.svc.cluster.local")
    with judge.step(f"rollout at second {time.time() % judge.window:.0f}", floor=90, is_lossless=True):
        fleet.restart()
    pod = fleet.namespace.pods()[0]
    with judge.step(f"kill -9 of one pod at second {judge.wait_for_phase(SPENT)}"):
        fleet.namespace.kill(pod)
        judge.wait_for_windows(time.time(), 1)


def rollouts(fleet: Fleet, judge: Judge) -> None:
    for phase in (0.25, 0.75, 0.05):
        with judge.step(f"rollout at second {judge.wait_for_phase(phase)}", floor=90, is_lossless=True):
            fleet.restart()
    with judge.step("the window after the rollouts", floor=90):
        judge.wait_for_windows(time.time(), 1)


def one_rollout(fleet: Fleet, judge: Judge) -> None:
    with judge.step("rollout, and the window after it", floor=90, is_lossless=True):
        fleet.restart()
        judge.wait_for_windows(time.time(), 1)


def total_loss(fleet: Fleet, judge: Judge) -> None:
    pods = fleet.namespace.pods()
    with judge.step(f"kill -9 of all pods at second {judge.wait_for_phase(SPENT)}"), ThreadPoolExecutor() as pool:
        list(pool.map(fleet.namespace.kill, pods))
        judge.wait_for_windows(time.time(), 1)
    with judge.step(f"delete pod --all at second {judge.wait_for_phase(0.35)}"):
        fleet.kubectl("delete", "pod", "--all")
        fleet.wait_for_rollout()


def steady(_fleet: Fleet, judge: Judge) -> None:
    with judge.step("steady load", floor=90):
        judge.wait_for_windows(time.time(), 2)


# Keys


def rotate(fleet: Proxy, *keys: str) -> None:
    def rotations() -> int:
        return fleet.namespace.log().count('"event":"key_rotated"')

    expected = rotations() + len(fleet.namespace.pods())
    fleet.write_gossip_keys(*keys)
    fleet.namespace.refresh_volumes()
    wait_for("key_rotated in every pod", lambda: rotations() >= expected)


def helm_keys(fleet: Proxy, judge: Judge) -> None:
    old, new = fleet.gossip_key, secrets.token_hex(32)
    with judge.step("gossip key rotation in three steps", floor=90):
        rotate(fleet, old, new)
        rotate(fleet, new, old)
        rotate(fleet, new)
    with judge.step("helm upgrade with another upstream key", floor=90, is_lossless=True):
        fleet.upgrade(upstream={"env": {"UPSTREAM_API_KEY": "second"}})
        fleet.wait_for_replacement()
        wait_for("the new key at the upstream", lambda: fleet.traffic.upstream_key == "second")


def foreign_key(fleet: Proxy, judge: Judge) -> None:
    """The new pod can never decrypt its peers' gossip."""
    with judge.step("rollout to a Secret with another gossip key"):
        old = {pod.name for pod in fleet.namespace.pods()}
        fleet.upgrade(gossip=fleet.namespace.write_secret("foreign", "gossip.key", secrets.token_hex(32)))
        judge.wait_for_windows(time.time() + 90, 1)  # Longer than the DNS cache and `patience` together.
        ready = {pod.name for pod in fleet.namespace.pods() if pod.is_ready}
        if ready != old:
            judge.problems.append(f"the rollout did not stop: {sorted(ready - old)} became ready")


# Dead pods


def expect_recovery(fleet: Fleet, judge: Judge, step: Step, absent_since: float) -> None:
    """Requires 95% of the windows that start later than `absent_for` plus 15 s, and waits for three of them."""
    cache = dns.TTL if fleet.options.discovery == "dns" else 0
    step.floor, step.floor_after = 95, absent_since + fleet.options.absent_for + 15 + cache
    judge.wait_for_windows(max(step.floor_after, time.time()), 3)


def delete_by_force(fleet: Fleet, pod: Pod) -> float:
    """Returns the pod's deletionTimestamp, which has whole seconds, or an earlier time."""
    deleted = int(time.time())
    fleet.kubectl("delete", "pod", pod.name, "--force", "--grace-period=0")
    return deleted


def force_delete(fleet: Fleet, judge: Judge) -> None:
    with judge.step("delete pod --force") as step:
        expect_recovery(fleet, judge, step, delete_by_force(fleet, fleet.namespace.pods()[0]))


def freeze_and_delete(fleet: Fleet) -> tuple[Pod, float]:
    """Removes a pod that cannot announce its end: its process is frozen until the kubelet kills it."""
    pod = fleet.namespace.pods()[0]
    fleet.namespace.kill(pod, "STOP")
    return pod, delete_by_force(fleet, pod)


def rollout_during_absence(fleet: Fleet, judge: Judge) -> None:
    """If the new pods started the absence timer again, they would miss the deadline by at least 30 s."""
    with judge.step("a pod dies, and a rollout starts 45 s later") as step:
        _, deleted = freeze_and_delete(fleet)
        sleep_until(deleted + 45)
        fleet.restart()
        expect_recovery(fleet, judge, step, deleted)


def reused_address(fleet: Fleet, judge: Judge) -> None:
    with judge.step("a pod dies, and a later pod gets its address") as step:
        dead, deleted = freeze_and_delete(fleet)
        wait_for("the replacement", lambda: sum(bool(pod.address) for pod in fleet.namespace.pods()) == 3)
        fleet.namespace.nodes[dead.node].reuse(dead.address)
        fleet.kubectl("scale", f"deployment/{fleet.deployment}", "--replicas=4")
        wait_for(f"a pod at {dead.address}", lambda: any(pod.address == dead.address for pod in fleet.namespace.pods()))
        expect_recovery(fleet, judge, step, deleted if fleet.options.discovery == "kubernetes" else time.time())


def crash_loop(fleet: Proxy, judge: Judge) -> None:
    """A container is killed while the configuration is invalid, so it cannot start again."""
    namespace = fleet.namespace
    with judge.step("an invalid configuration"):
        fleet.upgrade(config=fleet.config().replace("amount:", "amuont:"), configCheck={"enabled": False})
        namespace.refresh_volumes()
        dead, alive, _ = namespace.pods()
        wait_for("config_refused", lambda: "config_refused" in namespace.log(dead.name))
    with judge.step("CrashLoopBackOff" + ", then quotum forget" * (fleet.options.discovery == "dns")) as step:
        namespace.kill(dead)
        absent_since = time.time()
        message = ".status.containerStatuses[0].lastState.terminated.message"
        wait_for(
            "the mistake in the pod's status", lambda: "amuont" in namespace.field(f"pod/{dead.name}", message), interval=5
        )
        if fleet.options.discovery == "dns":
            # The address stays in DNS, so only the operator can declare the replica dead.
            forget(fleet, alive)
            absent_since = time.time()
        expect_recovery(fleet, judge, step, absent_since)


def sidecar_crash_loop(fleet: Fleet, judge: Judge) -> None:
    """As `crash_loop`, while the pod's other container keeps running."""
    namespace = fleet.namespace
    dead, alive, _ = namespace.pods()
    with judge.step("an invalid configuration"):
        fleet.kubectl("patch", "configmap/quotum", "--patch", '{"data": {"quotum.yaml": "mistake: 1"}}')
        namespace.refresh_volumes()
        wait_for("config_refused", lambda: "config_refused" in namespace.log(dead.name))
    with judge.step("the sidecar is in CrashLoopBackOff", floor=95) as step:
        sidecar = namespace.field(f"pod/{dead.name}", ".status.initContainerStatuses[0].containerID")
        namespace.nodes[dead.node].kill(sidecar.split("/")[-1], "KILL")
        step.floor_after = time.time() + 15
        wait_for("the proof of its death", lambda: "the platform reported that it ended" in namespace.log(alive.name))
        judge.wait_for_windows(step.floor_after, 3)


def forget(fleet: Fleet, pod: Pod) -> None:
    """Runs the command that `quotum status` advises in this pod."""

    def advice() -> list[str]:
        return re.findall(r"quotum forget [\w.:-]*\w", fleet.kubectl("exec", pod.name, "--", "quotum", "status"))

    wait_for("`quotum status` to advise `quotum forget`", advice, interval=5)
    fleet.kubectl("exec", pod.name, "--", *advice()[0].split())


def pod_on_own_node(fleet: Fleet) -> Pod:
    namespace, node = fleet.namespace, fleet.namespace.own_node
    lost = [pod for pod in namespace.pods() if pod.node == node.name]
    if len(lost) != 1:
        raise Failure(f"The scheduler put {len(lost)} pods on {node.name}, and this scenario needs one.")
    return lost[0]


def reclaimed_node(fleet: Fleet, judge: Judge) -> None:
    """No operator acts. Only the window of the loss and the next may stay below 95%, also while the pod is replaced."""
    lost = pod_on_own_node(fleet)
    with judge.step(f"a node is lost at second {judge.wait_for_phase(0.85)}", floor=95) as step:
        fleet.namespace.own_node.power_off()
        step.floor_after = time.time() + 15
        wait_for("share_reclaimed", lambda: "share_reclaimed" in fleet.namespace.log())
        wait_for("the pod's eviction", lambda: fleet.namespace.deletion_time(lost), interval=5)
        judge.wait_for_windows(max(time.time(), step.floor_after + fleet.options.absent_for), 3)


def lost_node(fleet: Fleet, judge: Judge) -> None:
    namespace, node, lost = fleet.namespace, fleet.namespace.own_node, pod_on_own_node(fleet)
    with judge.step("a node is lost" + ", then deleted" * (fleet.options.discovery == "dns")) as step:
        node.power_off()
        wait_for("the pod's eviction", lambda: namespace.deletion_time(lost), interval=5)
        absent_since = namespace.deletion_time(lost)
        if fleet.options.discovery == "dns":
            # The address stays in DNS for as long as the Node object exists.
            fleet.kubectl("delete", "node", node.name)
            fleet.kubectl("wait", "--for=delete", f"pod/{lost.name}", "--timeout=300s")
            absent_since = time.time()
        expect_recovery(fleet, judge, step, absent_since)


# Several sites


def lost_site(fleet: TwoSites, judge: Judge) -> None:
    """The surviving site is a minority, so `reclaim` would leave it at 40% of the limit."""

    def status() -> dict:
        return json.loads(fleet.command("status", "--json"))

    with judge.step("a second site joins", floor=90):
        fleet.add_west()
        wait_for("both sites in /status", lambda: sorted(site["listed"] for site in status()["sites"]) == [2, 3], interval=3)
        judge.wait_for_windows(time.time(), 1)
    judge.wait_for_windows(time.time(), 1)  # The window of the loss must not count towards that step's floor.
    with judge.step(f"the larger site is lost at second {judge.wait_for_phase(0.2)}", floor=95) as step:
        fleet.namespace.own_node.power_off()
        step.floor_after = time.time() + 15
        wait_for("three reclaimed shares", lambda: len(status()["reclaimed"]) >= 3, interval=3)
        judge.wait_for_windows(step.floor_after, 3)
    with judge.step("quotum forget --unreachable", floor=95):
        output = fleet.command("forget", "--unreachable")
        if [line.split("-")[0] for line in output.splitlines() if "was declared dead" in line] != ["west"] * 3:
            raise Failure(f"quotum forget did not name exactly the three pods of the lost site: {output}")
        judge.wait_for_windows(time.time() + 6, 1)
