"""A real Prometheus beside the control plane. Its scrape jobs are the monitors of deploy/monitoring."""

import base64
import contextlib
import json
import os
import re
import socket
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator

import yaml

from namespace import Namespace
from shell import run, wait_for
from traffic import HOST


def keep(label: str, value: str) -> dict:
    return {"action": "keep", "source_labels": ["__meta_kubernetes_" + re.sub(r"\W", "_", label)], "regex": value}


def in_snake_case(rule: dict) -> dict:
    return {re.sub("([A-Z])", r"_\1", name).lower(): value for name, value in rule.items()}


def job(monitor: dict, namespace: str, secrets: dict[str, dict]) -> dict:
    """Translates a PodMonitor or a ServiceMonitor as the Prometheus operator does."""
    spec = monitor["spec"]
    if monitor["kind"] == "PodMonitor":
        role, selected, port, [endpoint] = "pod", "pod", "pod_container_port_name", spec["podMetricsEndpoints"]
    else:
        role, selected, port, [endpoint] = "endpoints", "service", "endpoint_port_name", spec["endpoints"]

    rules = [keep(f"{selected}_label_{name}", value) for name, value in spec["selector"]["matchLabels"].items()]
    if "port" in endpoint:
        rules.append(keep(port, endpoint["port"]))
    rules.append({"source_labels": ["__meta_kubernetes_namespace"], "target_label": "namespace"})
    rules.append({"source_labels": ["__meta_kubernetes_pod_name"], "target_label": "pod"})
    rules += map(in_snake_case, endpoint.get("relabelings", []))

    authorization = {}
    if reference := endpoint.get("authorization", {}).get("credentials"):
        key = base64.b64decode(secrets[reference["name"]]["data"][reference["key"]]).decode()
        authorization = {"authorization": {"credentials": key}}

    return authorization | {
        "job_name": f"{monitor['kind']}/{monitor['metadata']['name']}",
        "metrics_path": endpoint["path"],
        "scrape_interval": endpoint["interval"],
        "kubernetes_sd_configs": [
            {"role": role, "kubeconfig_file": os.environ["KUBECONFIG"], "namespaces": {"names": [namespace]}}
        ],
        "relabel_configs": rules,
    }


class Prometheus:
    def __init__(self, address: str) -> None:
        self.address = address

    def _get(self, path: str) -> dict:
        with urllib.request.urlopen(f"http://{self.address}/api/v1/{path}", timeout=30) as response:
            return json.load(response)["data"]

    def has_discovered_pods(self) -> bool:
        try:
            return any(self._get("targets").values())
        except OSError:
            return False

    def targets(self) -> list[str]:
        """Returns the pod of each target."""
        return sorted(target["labels"]["pod"] for target in self._get("targets")["activeTargets"])

    def series(self, query: str) -> list[str]:
        """Returns the pod of each series in the query's result."""
        return sorted(each["metric"]["pod"] for each in self._get(f"query?query={urllib.parse.quote(query)}")["result"])


@contextlib.contextmanager
def running(namespace: Namespace) -> Iterator[Prometheus]:
    """Installs deploy/monitoring from the copy in the scenario's folder. Only its Secret goes to the cluster."""
    folder = namespace.folder / "deploy/monitoring"
    [create_key] = re.findall(r"^#   (echo .*)", (folder / "kustomization.yaml").read_text(), re.M)
    run("env", "--chdir", namespace.folder, "bash", "-c", create_key)
    objects = list(yaml.safe_load_all(run("kubectl", "kustomize", folder)))
    secrets = {each["metadata"]["name"]: each for each in objects if each["kind"] == "Secret"}
    namespace.kubectl("apply", "-f", "-", stdin=yaml.safe_dump_all(secrets.values()))

    jobs = [job(each, namespace.name, secrets) for each in objects if each["kind"].endswith("Monitor")]
    config = namespace.folder / "prometheus.yaml"
    config.write_text(yaml.safe_dump({"scrape_configs": jobs}))

    with socket.create_server((HOST, 0)) as unused:
        prometheus = Prometheus(f"{HOST}:{unused.getsockname()[1]}")
    command = [
        namespace.cluster.images.installed / "prometheus/bin/prometheus",
        f"--config.file={config}",
        f"--storage.tsdb.path={namespace.cluster.state / namespace.name}-prometheus",
        f"--web.listen-address={prometheus.address}",
    ]
    with (namespace.folder / "prometheus.log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            wait_for("Prometheus to discover the pods", prometheus.has_discovered_pods, 120)
            yield prometheus
        finally:
            process.kill()
