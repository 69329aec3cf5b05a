"""Checks of the objects that the guides' commands apply. A shell function replaces kubectl, so no cluster is contacted."""

import base64
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import kubernetes_validate
import yaml
from chart_rules import one, selects

from guide_steps import ROOT, blocks

REGISTRY = "registry.test"
FUNCTIONS = """
quotum() { "$QUOTUM" "$@"; }
kubectl() {
    case "$1 $2" in
        "apply -k") command kubectl kustomize "$3" > applied.yaml ;;
        "apply -f") cat "$3" > applied.yaml ;;
    esac
}
"""
GATEWAY = """
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: gateway }
spec:
  serviceName: gateway
  selector: { matchLabels: { app: gateway } }
  template:
    metadata: { labels: { app: gateway } }
    spec: { containers: [{ name: gateway, image: gateway }] }
"""


def applied(commands: str, files: dict[str, str]) -> list[dict]:
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(ROOT / "deploy", Path(folder, "deploy"))
        for name, text in files.items():
            Path(folder, name).write_text(text)

        env = {name: os.environ[name] for name in ("PATH", "QUOTUM")} | {"HOME": folder}
        done = subprocess.run(["bash", "-ec", FUNCTIONS + commands], cwd=folder, env=env, capture_output=True, text=True)
        result = Path(folder, "applied.yaml")
        assert done.returncode == 0 and result.exists(), f"{commands}{done.stderr}"
        return list(yaml.safe_load_all(result.read_text()))


def follow(guide: str, word: str, replacement: str | None = None) -> list[dict]:
    """Runs the guide's first block of commands that contains `word`, with another registry and the guide's files."""
    commands = next(text for text in blocks(guide, "console") if word in text)
    commands = commands.replace("registry.example.com", REGISTRY).replace(word, replacement or word)

    files = {text.split()[1]: text for text in reversed(blocks(guide, "yaml")) if text.startswith("# ")}
    return applied(commands, files | {"gateway.yaml": GATEWAY})


def gateway_settings(objects: list[dict]) -> dict:
    return yaml.safe_load(one(objects, "ConfigMap")["data"]["envoy-gateway.yaml"])


def is_scraped(pod: dict, monitors: list[dict]) -> bool:
    containers = pod["spec"]["containers"] + pod["spec"].get("initContainers", [])
    ports = {port["name"]: port["containerPort"] for each in containers for port in each.get("ports", [])}
    matching = [each for each in monitors if selects(each["selector"], pod)]
    return [ports.get(each["podMetricsEndpoints"][0]["port"]) for each in matching] == [9090]


def fleet_rules(objects: list[dict]) -> dict[str, bool]:
    spec = one(objects, "Deployment")["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    keys = [each.get("matchLabelKeys") for each in spec["topologySpreadConstraints"]]
    account = {"kind": "ServiceAccount", "name": spec["serviceAccountName"]}

    secrets = [each["secret"] for each in spec["volumes"] if "secret" in each]
    required = {each["secretName"] for each in secrets if not each.get("optional")}
    generated = {each["metadata"]["name"] for each in objects if each["kind"] == "Secret"}
    return {
        "the image is not the user's": container["image"].startswith(f"{REGISTRY}/quotum:"),
        "a rollout counts the old pods": keys == [["pod-template-hash"]] * 2,
        "there is no Kubernetes discovery": "QUOTUM_PODS" in str(container) and spec["automountServiceAccountToken"],
        "the Role is not bound in every namespace": one(objects, "RoleBinding")["subjects"] == [account],
        "a Secret is missing": required <= generated | {"quotum-gossip"},
        "an edit replaces the pods": one(objects, "ConfigMap")["metadata"]["name"] in ("quotum", "ratelimit-rules"),
    }


def sidecar_rules(workload: dict, monitors: list[dict]) -> dict[str, bool]:
    pod = workload["spec"]["template"]
    (claim,) = (each["metadata"]["name"] for each in workload["spec"]["volumeClaimTemplates"])
    (sidecar,) = pod["spec"]["initContainers"]
    volumes = [each["name"] for each in pod["spec"]["volumes"]]
    return {
        "the claim does not hold the state": {"name": claim, "mountPath": "/var/lib/quotum"} in sidecar["volumeMounts"],
        "the volumes differ from the mounts": sorted([claim, *volumes]) == sorted(m["name"] for m in sidecar["volumeMounts"]),
        "the volume is not writable": "fsGroup" in pod["spec"]["securityContext"],
        "pods without a volume get fsGroup": "fsGroup:" not in (ROOT / "deploy/embedded/sidecar.yaml").read_text(),
        "it is not scraped": is_scraped(pod, monitors),
    }


def gateway_rules(monitors: list[dict]) -> dict[str, bool]:
    old_cluster = gateway_settings(follow("envoy", "sed -e", "sed -e /matchLabelKeys/d -e"))
    pod = gateway_settings(follow("envoy", "sed -e"))["provider"]["kubernetes"]["rateLimitDeployment"]["pod"]
    return {
        "Kubernetes 1.26 gets matchLabelKeys": "matchLabelKeys" not in str(old_cluster),
        "a rollout counts the old pods": all("matchLabelKeys" in each for each in pod["topologySpreadConstraints"]),
        "no monitor selects it": any(selects(each["selector"], {"metadata": pod}) for each in monitors),
    }


def metrics_key_file(workload: dict) -> tuple[str, str]:
    """Returns the optional Secret and the entry from which the pods read the metrics key."""
    spec = workload["spec"]["template"]["spec"]
    (container,) = spec.get("initContainers") or spec["containers"]
    (path,) = (Path(each["value"]) for each in container["env"] if each["name"] == "QUOTUM_METRICS_CREDENTIALS_FILE")
    (mount,) = (each["name"] for each in container["volumeMounts"] if Path(each["mountPath"]) == path.parent)
    (secret,) = (each["secret"] for each in spec["volumes"] if each["name"] == mount)
    assert secret["optional"], "Pods must start without the metrics key."
    return secret["secretName"], path.name


def metrics_key_rules(monitoring: list[dict], *workloads: dict) -> dict[str, bool]:
    secret = one(monitoring, "Secret")
    (entry,) = secret["data"]
    name = secret["metadata"]["name"]
    example = yaml.safe_load((ROOT / "deploy/embedded/example.yaml").read_text())

    of_envoy = ("quotum-ratelimit", "quotum-envoy-gateway")
    monitors = [each for each in monitoring if each["kind"].endswith("Monitor")]
    specs = [each["spec"] for each in monitors if each["metadata"]["name"] not in of_envoy]
    sent = [each.get("authorization") for spec in specs for each in spec.get("endpoints") or spec["podMetricsEndpoints"]]
    return {
        "a monitor does not send the key": sent == [{"credentials": {"name": name, "key": entry}}] * 3,
        "the key ends in a newline": base64.b64decode(secret["data"][entry]) == b"a-key",
        "pods read another key": {metrics_key_file(each) for each in (*workloads, example)} == {(name, entry)},
    }


def problems(releases: list[str]) -> Iterator[str]:
    proxy = follow("kubernetes", "recommended/proxy")
    persistent = follow("kubernetes", "deploy/spread", "deploy/spread, deploy/persistent")
    envoy = follow("envoy", "recommended/envoy")
    sidecar = one(follow("sidecar", "sidecar-volume"), "StatefulSet")
    policy = one(follow("kubernetes", "recommended/embedded", "recommended/embedded-restricted"), "NetworkPolicy")
    for each in *proxy, one(persistent, "StatefulSet"), *envoy, sidecar, policy:
        kubernetes_validate.validate(each, releases[-1], strict=True)

    monitoring = applied("kubectl apply -k deploy/monitoring", {"deploy/monitoring/metrics.env": "key=a-key\n"})
    monitors = [each["spec"] for each in monitoring if each["kind"] == "PodMonitor"]
    embedded = follow("kubernetes", "recommended/embedded")
    groups = {
        "proxy": fleet_rules(proxy),
        "envoy": fleet_rules(envoy) | {"it is not scraped": is_scraped(one(envoy, "Deployment")["spec"]["template"], monitors)},
        "Envoy Gateway": gateway_rules(monitors),
        "sidecar": sidecar_rules(sidecar, monitors),
        "monitoring": metrics_key_rules(monitoring, one(proxy, "Deployment"), sidecar),
        "embedded": {"it has a NetworkPolicy": all(each["kind"] != "NetworkPolicy" for each in embedded)},
        "embedded-restricted": {"it allows TCP, or no gossip": "TCP" not in str(policy) and "7946" in str(policy)},
    }
    for name, rules in groups.items():
        yield from (f"overlay for {name}: {problem}" for problem, holds in rules.items() if not holds)
