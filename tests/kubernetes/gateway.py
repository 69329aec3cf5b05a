"""The scenarios that run quotum as Envoy Gateway does. See README.md."""

import contextlib
import http.client
import json
import time
import traceback
from pathlib import Path

from gateway_judge import WINDOW, GatewayJudge
from gateway_parts import DEPLOYMENT, LISTENERS, ControlPlane, Envoy, Snapshot, install, install_predecessor, make_certificates
from judge import report
from namespace import Namespace, Pod
from nodes import Cluster
from shell import Failure, wait_for

# The liveness probe restarts a container after three failures, 10 s apart.
BEYOND_LIVENESS = 40
INVALID = {"invalid": ("all", "invalid", 1000)}


def fetch(pod: Pod, port: int, path: str, body: str | None = None) -> str:
    """Returns the body of the pod's response, or nothing if there is none."""
    connection = http.client.HTTPConnection(pod.address, port, timeout=5)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("POST" if body else "GET", path, body)
        return connection.getresponse().read().decode()
    return ""


def client_limit(pod: Pod) -> int | None:
    """Returns the per-client limit that the pod applies: 0 without a rule, None if it fails. No other client is charged."""
    entries = [{"key": "client", "value": "client"}, {"key": "rule-0", "value": "probe"}]
    response = fetch(pod, 8080, "/json", json.dumps({"domain": LISTENERS[0], "descriptors": [{"entries": entries}]}))
    if not response.startswith("{"):
        return None
    return json.loads(response)["statuses"][0].get("currentLimit", {}).get("requestsPerUnit", 0)


class Steps:
    def __init__(self, namespace: Namespace, plane: ControlPlane, judge: GatewayJudge) -> None:
        self.namespace, self.plane, self.judge = namespace, plane, judge

    def policy(self, total: int, per_client: int) -> Snapshot:
        """Limits only rise in this scenario, because a lower one applies from the next window on."""
        self.judge.limits = {"global": total, "client": per_client}
        return {name: {"global": ("all", "minute", total), "client": ("", "minute", per_client)} for name in LISTENERS}

    def expect_limit(self, limit: int, seconds: float = 10) -> None:
        def limits() -> list[int | None]:
            return [client_limit(pod) for pod in self.namespace.pods()]

        try:
            wait_for("the rules", lambda: limits() == [limit] * 3, seconds)
        except Failure:
            self.judge.expect(False, f"the pods' per-client limits are {limits()} instead of {limit}")

    def publish(self, snapshot: Snapshot, seconds: float = 10) -> None:
        self.plane.publish(snapshot)
        self.expect_limit(self.judge.limits["client"] if snapshot else 0, seconds)

    def wait_until_ready(self) -> None:
        """The step reports it if the pods do not become ready."""
        with contextlib.suppress(Failure):
            wait_for("three ready pods", lambda: [pod.is_ready for pod in self.namespace.pods()] == [True] * 3, 120)

    def policies(self) -> None:
        step = self.judge.step
        # Envoy Gateway has no snapshot until there is a Gateway, and then an empty one.
        self.wait_until_ready()
        self.plane.publish({})
        time.sleep(2)
        with step("no policy", is_limited=False):
            self.expect_limit(0)
            time.sleep(BEYOND_LIVENESS)
        with step("the first policy", is_limited=False):
            self.publish(self.policy(200, 5))
            time.sleep(WINDOW + 5)
            self.judge.expect(self.plane.count("connected") == 3, "a pod lost its connection to the control plane")
        with step("an invalid rule in another domain, and higher limits"):
            self.publish(self.policy(220, 6) | {"other": INVALID})
            time.sleep(15)
        with step("an invalid rule in the same domain, and higher limits"):
            self.publish({domain: INVALID | routes for domain, routes in self.policy(240, 7).items()})
            time.sleep(15)
        metrics = "".join(fetch(pod, 19001, "/metrics") for pod in self.namespace.pods())
        self.judge.expect("\nratelimit_service_rate_limit_total_hits{" in metrics, "port 19001 does not serve total_hits")
        with step("the last policy deleted", is_limited=False):
            self.publish({})
            time.sleep(BEYOND_LIVENESS)
        with step("the policy created, deleted and created again", is_limited=False):
            for snapshot, seconds in ((self.policy(240, 7), 15), ({}, 1), (self.policy(240, 7), 10)):
                self.publish(snapshot)
                time.sleep(seconds)

    def outage(self) -> None:
        step = self.judge.step
        with step("the control plane is down"):
            self.plane.stop()
            time.sleep(10)
            self.expect_limit(7)
        # A pod without rules fails the calls that reach it, as the reference service does.
        with step("a pod starts while the control plane is down", has_errors=True):
            replaced, *others = self.namespace.pods()
            self.namespace.kubectl("delete", "pod", replaced.name, "--wait=false")
            self.wait_until_ready()
            time.sleep(BEYOND_LIVENESS)
            self.judge.expect([client_limit(pod) for pod in others] == [7, 7], "a running pod lost its rules")
        with step("the control plane returns with higher limits", has_errors=True):
            self.plane.start()
            self.publish(self.policy(260, 8), 45)  # Pods try to connect at least every 30 s.
            time.sleep(2)
        with step("the control plane restarts, and the same version has higher limits"):
            self.plane.stop()
            self.plane.start()
            self.publish(self.policy(280, 9), 45)
            time.sleep(5)

    def rollout(self) -> None:
        with self.judge.step("rollout"):
            self.namespace.kubectl("rollout", "restart", DEPLOYMENT)
            self.namespace.kubectl("rollout", "status", DEPLOYMENT, "--timeout=300s")
            # An old pod must end by itself, although Envoy is connected and the grace period is 300 s.
            wait_for("the old pods to end", lambda: len(self.namespace.kubectl("get", "pods", "-oname").split()) == 3, 60)
            self.expect_limit(9)
            time.sleep(10)


def lifecycle(namespace: Namespace, plane: ControlPlane, problems: list[str]) -> None:
    envoy = Envoy(namespace, install(namespace, plane.port))
    judge = GatewayJudge(namespace, plane, envoy, problems)
    try:
        steps = Steps(namespace, plane, judge)
        steps.policies()
        steps.outage()
        steps.rollout()
    finally:
        envoy.stop()
        judge.finish()


def migration(namespace: Namespace, plane: ControlPlane, _problems: list[str]) -> None:
    """quotum replaces the reference service in its Deployment. The first pod must not wait for the old ones."""
    plane.publish({"default": {"global": ("all", "minute", 100)}})
    install_predecessor(namespace)
    install(namespace, plane.port)
    namespace.kubectl("rollout", "status", DEPLOYMENT, "--timeout=240s")


SCENARIOS = {"envoy-gateway": lifecycle, "envoy-gateway-migration": migration}


def play(name: str, cluster: Cluster, out: Path) -> list[str]:
    """Runs one scenario and returns its problems."""
    began, namespace = time.monotonic(), Namespace(name, cluster, out / name)
    plane = ControlPlane(namespace)
    problems: list[str] = []
    try:
        make_certificates(namespace.folder, name)
        plane.start()
        SCENARIOS[name](namespace, plane, problems)
    except Exception as error:  # The other scenarios continue.
        problems.append(str(error) if isinstance(error, Failure) else traceback.format_exc())
    verdict = "FAILED" if problems else "passed"
    report(name, f"{verdict} ({time.monotonic() - began:.0f} s); warnings in the pods' logs: {namespace.warnings()}")
    plane.stop()
    namespace.close()
    return problems
