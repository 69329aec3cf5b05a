"""One scenario's namespace: kubectl, the pods, and a copy of their logs."""

import collections
import contextlib
import json
import os
import re
import shutil
import threading
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from nodes import Cluster, Node
from shell import run


@dataclass
class Pod:
    name: str
    node: str
    address: str
    container: str
    is_ready: bool


class Namespace:
    """Enforces the Pod Security level `restricted`. `folder` receives the manifests, logs and events."""

    def __init__(self, name: str, cluster: Cluster, folder: Path) -> None:
        self.name, self.cluster, self.folder = name, cluster, folder
        self.nodes = {node.name: node for node in cluster.shared}
        self.own_node: Node | None = None
        shutil.rmtree(folder, ignore_errors=True)
        (folder / "logs").mkdir(parents=True)
        metadata = {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        self.kubectl("create", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))
        self._closed = threading.Event()
        threading.Thread(target=self._keep_logs, daemon=True).start()

    def kubectl(self, *arguments: str | Path, stdin: str = "") -> str:
        return run("kubectl", "--namespace", self.name, *arguments, stdin=stdin)

    def write_secret(self, name: str, entry: str, text: str) -> dict[str, str]:
        """Creates or updates a Secret, and returns the chart's values that name it."""
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {entry: text}}
        self.kubectl("apply", "-f", "-", stdin=json.dumps(secret))
        return {"existingSecret": name}

    def add_node(self) -> None:
        self.own_node = self.cluster.add_node(self.name)
        self.nodes[self.own_node.name] = self.own_node

    def create_volumes(self, claim: str, count: int) -> None:
        """Creates the volumes for a StatefulSet's claims, because the cluster has no provisioner.

        A local volume belongs to root until the kubelet applies the pod's fsGroup.
        """
        nodes = list(self.nodes)
        for number in range(count):
            folder = self.cluster.state / self.name / f"volume-{number}"
            folder.mkdir(parents=True)

            node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [nodes[number % len(nodes)]]}
            spec = {
                "capacity": {"storage": "1Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(folder)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
                "claimRef": {"namespace": self.name, "name": f"{claim}-{number}"},
            }
            metadata = {"name": f"{self.name}-{number}"}
            volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
            self.kubectl("create", "-f", "-", stdin=json.dumps(volume))

    def pods(self) -> list[Pod]:
        """Returns the pods that have a container and are not being deleted, without those of the chart's hook."""
        return [
            Pod(
                name=pod["metadata"]["name"],
                node=pod["spec"]["nodeName"],
                address=pod["status"].get("podIP", ""),
                container=status["containerID"].split("/")[-1],
                is_ready=status["ready"],
            )
            for pod in json.loads(self.kubectl("get", "pods", "--selector=!job-name", "--output=json"))["items"]
            for status in pod["status"].get("containerStatuses", [])
            if "containerID" in status and "deletionTimestamp" not in pod["metadata"]
        ]

    def field(self, resource: str, path: str) -> str:
        return self.kubectl("get", resource, f"--output=jsonpath={{{path}}}")

    def deletion_time(self, pod: Pod) -> float | None:
        text = self.field(f"pod/{pod.name}", ".metadata.deletionTimestamp")
        return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp() if text else None

    def kill(self, pod: Pod, signal_name: str = "KILL") -> None:
        self.nodes[pod.node].kill(pod.container, signal_name)

    def refresh_volumes(self) -> None:
        """Makes the kubelets deliver changed ConfigMaps and Secrets now. Any change of a pod does that."""
        self.kubectl("annotate", "pods", "--all", "--overwrite", f"refreshed={datetime.now().isoformat()}")

    def _keep_logs(self) -> None:
        """The kubelet deletes a log with its pod. A hard link keeps it."""
        while not self._closed.wait(1):
            with contextlib.suppress(FileNotFoundError):
                for log in self.cluster.state.glob(f"n*/log/pods/{self.name}_*/*/*.log"):
                    _, pod, uid = log.parts[-3].split("_")  # A StatefulSet reuses the names of its pods.
                    kept = self.folder / "logs" / f"{pod}.{uid[:8]}.{log.parent.name}.{log.name}"
                    if not kept.exists():
                        os.link(log, kept)

    def log(self, pod: str = "*") -> str:
        return "".join(path.read_text(errors="replace") for path in sorted(self.folder.glob(f"logs/{pod}.*.log")))

    def warnings(self) -> dict[str, int]:
        """Counts warnings by event. The proxy logs JSON, and the Python package logs text."""
        lines = [line for line in self.log().splitlines() if re.search(r'"level":"(warn|error)"| (WARN|ERROR) ', line, re.I)]
        return dict(collections.Counter(re.findall(r'event"?[:=]"(\w+)"', "\n".join(lines))))

    def close(self) -> None:
        self._closed.set()
        (self.folder / "pods.txt").write_text(self.kubectl("get", "pods", "--output=wide"))
        (self.folder / "events.txt").write_text(self.kubectl("get", "events", "--sort-by=.lastTimestamp"))
        self.kubectl("delete", "namespace", self.name, "--wait=false")
        if self.own_node:
            self.own_node.power_off()
            self.kubectl("delete", "node", self.own_node.name, "--ignore-not-found")
