"""The Helm commands and the config of docs/kubernetes.md, unchanged, under light load of which no request may fail."""

import base64
import collections
import contextlib
import http.client
import math
import re
import time
import traceback
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import guide_steps
from fleets import replace
from guide_shell import GuideShell, pushed_image, section_blocks
from guide_traffic import NO_CONNECTION, SERVED, Clients, Result, provider, send
from judge import report
from namespace import Namespace
from nodes import Cluster
from shell import Failure, wait_for

SCENARIOS = ("helm-guide",)
PODS = 3

# A step continues for this many requests after its operation, which takes about 10 s.
FURTHER_REQUESTS = 80


def commands(heading: str) -> str:
    return "".join(section_blocks("kubernetes", heading, "console"))


class Installation:
    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self.kubectl = namespace.kubectl
        self.shell = GuideShell(namespace)
        self.clients = Clients()
        self.api_key = ""
        self.problems: list[str] = []
        self._judged = 0
        self._outage_start = math.inf
        self._outage_end = math.inf

    def prepare_cluster(self) -> None:
        """Provides what the guide expects of a cluster: a node and a volume for each pod, and the pushed image."""
        self.namespace.add_node()
        tolerations = f'[{{"key": "owner", "value": "{self.namespace.name}"}}]'
        annotation = f"scheduler.alpha.kubernetes.io/defaultTolerations={tolerations}"
        self.kubectl("annotate", "namespace", self.namespace.name, annotation)
        self.namespace.create_volumes("state-quotum", PODS)

        for node in self.namespace.nodes.values():
            node.load_as("quotum", pushed_image())

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Judges every request that has ended since the previous step."""
        yield
        enough = len(self.clients.results) + FURTHER_REQUESTS
        wait_for("further requests", lambda: len(self.clients.results) >= enough)

        results = self.clients.results[self._judged :]
        self._judged += len(results)
        outcomes = collections.Counter(result.outcome for result in results)
        kept = sum(result.is_on_kept_connection for result in results)
        report(self.namespace.name, f"{name}: {dict(outcomes)}, {kept} on kept connections")

        failed = [result for result in results if result.outcome != SERVED and not self._is_in_outage(result)]
        if failed:
            self.problems.append(f"{name}: {len(failed)} of {len(results)} requests failed, the first with {failed[0].outcome}")
        if kept < outcomes[SERVED] / 2:
            self.problems.append(f"{name}: only {kept} of {len(results)} requests used a kept connection")

    def _is_in_outage(self, result: Result) -> bool:
        return result.outcome == NO_CONNECTION and self._outage_start <= result.sent < self._outage_end

    def containers(self) -> set[str]:
        return {pod.container for pod in self.namespace.pods() if pod.is_ready}

    def wait_for_new_pods(self, old: set[str]) -> None:
        """Returns when the new pods are ready and the old ones have ended, and checks their spread."""

        def is_done() -> bool:
            running = self.kubectl("get", "pods", "--field-selector=status.phase=Running", "--output=name").split()
            return len(running) == PODS == len(self.containers() - old)

        wait_for(f"{PODS} new ready pods", is_done, 600, 3)

        nodes = sorted(pod.node for pod in self.namespace.pods() if pod.is_ready)
        if len(set(nodes)) != PODS:
            self.problems.append(f"the pods are not spread: they run on {nodes}")

    def has_everywhere(self, text: str) -> bool:
        """Returns whether `quotum status` prints the text in every pod."""
        pods = [pod.name for pod in self.namespace.pods() if pod.is_ready]
        return len(pods) == PODS and all(text in self.kubectl("exec", pod, "--", "quotum", "status") for pod in pods)

    def install(self) -> None:
        (self.shell.folder / "quotum.yaml").write_text(guide_steps.blocks("kubernetes", "yaml")[0])
        self.run_install(commands("With Helm"))

    def run_install(self, install: str) -> None:
        self.api_key = self.shell.run(install).splitlines()[0]
        self.clients.start(self.namespace.field("service/quotum", ".spec.clusterIP"), self.api_key)

        self.wait_for_new_pods(set())
        if not self.has_everywhere("runs with preset: whole_limit\n"):
            raise Failure("The pods do not run with the default settings.")

    def mounted_versions(self) -> str:
        files = ["configmap/quotum", "secret/quotum-callers"]
        return self.kubectl("get", *files, "--output=jsonpath={.items[*].metadata.resourceVersion}")

    def try_mistake(self, name: str, field: str, mistake: str, change: str) -> None:
        """Runs the guide's command for a change with a misspelt field in this file, and then restores the file."""
        versions = self.mounted_versions()
        file = self.shell.folder / name
        valid = file.read_text()

        file.write_text(replace(valid, f"{field}:", f"{mistake}:"))
        self.shell.expect_failure(change, "unknown field")
        file.write_text(valid)

        if self.mounted_versions() != versions:
            self.problems.append(f"an invalid {name} changed the pods' files")

    def try_mistakes(self) -> None:
        [upgrade] = re.findall(r"^helm upgrade .*", commands("Change a limit"), re.M)
        [show_logs] = re.findall(r"`(kubectl logs [^`]*quotum-check[^`]*)`", guide_steps.page("kubernetes"))

        self.try_mistake("quotum.yaml", "amount", "amout", upgrade)
        if not re.search(r"quotum.yaml:\d+.*unknown field", self.shell.run(show_logs)):
            self.problems.append(f"`{show_logs}` does not show the mistake")

        self.try_mistake("callers.yaml", "sha256", "sha265", commands("Change the callers file"))
        for section in "callers", "monitoring":
            self.shell.expect_failure(f"{upgrade} --set {section}.existingSecret=absent", "Create it first")

        self.namespace.write_secret("two-lines", "key", "a-key\n")
        self.shell.expect_failure(f"{upgrade} --set monitoring.existingSecret=two-lines", "contains a newline")

        self.namespace.write_secret("invalid", "callers.yaml", "keys: [{ sha265: a }]")
        self.shell.expect_failure(f"{upgrade} --set callers.existingSecret=invalid", "unknown field")

    def wait_for_outcome(self, api_key: str, expected: str) -> None:
        """Waits until a request with this key has the same outcome at every pod."""

        def outcome(address: str) -> str:
            with contextlib.closing(http.client.HTTPConnection(address, 4000, timeout=10)) as connection:
                return send(connection, api_key)

        self.namespace.refresh_volumes()
        addresses = [pod.address for pod in self.namespace.pods()]
        wait_for(f"{expected} at every pod", lambda: all(outcome(each).startswith(expected) for each in addresses))

    def revoke_and_roll_back(self) -> None:
        """Rolls back to a revision at whose time a key was valid."""
        file = self.shell.folder / "callers.yaml"
        without_key = file.read_text()
        api_key = self.shell.run("quotum key new --team search --add-to callers.yaml")
        self.shell.run(commands("Change the callers file"))
        self.wait_for_outcome(api_key, SERVED)
        self.shell.run("helm upgrade quotum deploy/chart --reuse-values")

        file.write_text(without_key)
        self.shell.run(commands("Change the callers file"))
        self.shell.run("helm upgrade quotum deploy/chart --reuse-values")
        self.wait_for_outcome(api_key, "401")

        version = self.namespace.field("secret/quotum-callers", ".metadata.resourceVersion")
        self.shell.run("helm rollback quotum")
        if self.namespace.field("secret/quotum-callers", ".metadata.resourceVersion") != version:
            self.problems.append("helm rollback changed the callers file")

    def add_metrics_key(self) -> None:
        def shows_teams(address: str, key: str) -> bool:
            request = urllib.request.Request(f"http://{address}:9090/metrics", headers={"authorization": f"Bearer {key}"})
            with urllib.request.urlopen(request, timeout=10) as response:
                return b'team="search"' in response.read()

        old = self.containers()
        self.shell.run(commands("Monitoring"))
        key = base64.b64decode(self.namespace.field("secret/quotum-metrics", ".data.key")).decode()
        self.namespace.refresh_volumes()

        addresses = [pod.address for pod in self.namespace.pods()]
        wait_for("the metrics of teams at every pod", lambda: all(shows_teams(each, key) for each in addresses), 120)
        if any(shows_teams(each, "another") for each in addresses):
            self.problems.append("another key gets the metrics of teams")
        if self.containers() != old:
            self.problems.append("the metrics key restarted a pod")

    def change_limit(self) -> None:
        old = self.containers()
        self.shell.run(commands("Change a limit"))
        self.namespace.refresh_volumes()
        wait_for("the new limit in every pod", lambda: self.has_everywhere("200,000 tokens a minute"), interval=3)

        if self.containers() != old:
            self.problems.append("the changed limit restarted a pod")

    def roll(self, workload: str) -> None:
        old = self.containers()
        self.kubectl("rollout", "restart", workload)
        self.kubectl("rollout", "status", workload, "--timeout=600s")
        self.wait_for_new_pods(old)

    def add_volumes(self) -> None:
        old = self.containers()
        self.shell.run(commands("Persistent volumes"))
        self.wait_for_new_pods(old)

    def restart_all(self) -> None:
        """Only here may a client get no connection. A request that reaches a pod must still be served."""
        old = self.containers()
        self._outage_start = time.time()
        self.kubectl("scale", "statefulset/quotum", "--replicas=0")
        wait_for("the end of all pods", lambda: not self.kubectl("get", "pods", "--field-selector=status.phase=Running"))

        self.kubectl("scale", "statefulset/quotum", f"--replicas={PODS}")
        self.kubectl("rollout", "status", "statefulset/quotum", "--timeout=600s")
        self.wait_for_new_pods(old)

        # kube-proxy learns of ready pods a little later than kubectl.
        wait_for("the Service's new endpoints", lambda: self.clients.results[-1].outcome != NO_CONNECTION)
        self._outage_end = time.time()


def follow_guide(fleet: Installation) -> None:
    fleet.prepare_cluster()
    with fleet.step("install"):
        fleet.install()
    with fleet.step("invalid files"):
        fleet.try_mistakes()
    with fleet.step("a changed limit"):
        fleet.change_limit()
    with fleet.step("a revoked key and a rollback"):
        fleet.revoke_and_roll_back()
    with fleet.step("the metrics key"):
        fleet.add_metrics_key()
    with fleet.step("rollout"):
        fleet.roll("deployment/quotum")
    with fleet.step("the switch to volumes"):
        fleet.add_volumes()
    with fleet.step("rollout with volumes"):
        fleet.roll("statefulset/quotum")
    with fleet.step("restart of all pods with volumes"):
        fleet.restart_all()


def play(name: str, cluster: Cluster, out: Path, steps: Callable[[Installation], None] = follow_guide) -> list[str]:
    began = time.monotonic()
    namespace = Namespace(name, cluster, out / name)
    fleet = Installation(namespace)

    with provider(cluster.images):
        try:
            steps(fleet)
        except Exception as error:  # The other scenarios continue.
            fleet.problems.append(str(error) if isinstance(error, Failure) else traceback.format_exc())
        fleet.clients.stop()

    verdict = f"FAILED: {'; '.join(fleet.problems)}" if fleet.problems else "passed"
    report(name, f"{verdict} ({time.monotonic() - began:.0f} s); warnings in the pods' logs: {namespace.warnings()}")
    (namespace.folder / "requests.txt").write_text("".join(f"{it.sent:.3f} {it.outcome}\n" for it in fleet.clients.results))
    namespace.close()
    return fleet.problems
