"""The guides' installations with kubectl, unchanged and without load. Each must give one fleet with the default settings."""

import json
import time
import traceback
from pathlib import Path

import guide_steps
from guide_shell import GuideShell, pushed_image, section_blocks
from judge import report
from namespace import Namespace
from nodes import Cluster
from shell import Failure, wait_for

PODS = 3


def commands(guide: str, heading: str) -> str:
    return "".join(section_blocks(guide, heading, "console"))


def copy_first_file(shell: GuideShell, guide: str) -> None:
    """Saves the guide's first YAML block under the name in its first line."""
    text = guide_steps.blocks(guide, "yaml")[0]
    (shell.folder / text.split()[1]).write_text(text)


def write_gateway(shell: GuideShell, kind: str, **pod: str) -> None:
    """Writes gateway.yaml, with idle pods that stand for the reader's gateway."""
    security = {
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {"name": "litellm", "image": "pause:local", "securityContext": security}
    labels = {"app": "litellm"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container], **pod}}

    spec = {"replicas": PODS, "selector": {"matchLabels": labels}, "template": template}
    workload = {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "litellm"}, "spec": spec}
    (shell.folder / "gateway.yaml").write_text(json.dumps(workload))


def proxy(shell: GuideShell, _: Namespace) -> None:
    copy_first_file(shell, "kubernetes")
    shell.run(commands("kubernetes", "With kubectl"))


def envoy(shell: GuideShell, _: Namespace) -> None:
    copy_first_file(shell, "envoy")
    shell.run(commands("envoy", "Run several pods"))


def sidecar(shell: GuideShell, namespace: Namespace) -> None:
    copy_first_file(shell, "sidecar")
    write_gateway(shell, "Deployment")
    namespace.kubectl("apply", "--filename", shell.folder / "gateway.yaml")
    namespace.kubectl("rollout", "status", "deployment/litellm", "--timeout=600s")

    shell.run(commands("sidecar", "Add the sidecar"))


def sidecar_on_volumes(shell: GuideShell, namespace: Namespace) -> None:
    copy_first_file(shell, "sidecar")
    write_gateway(shell, "StatefulSet", serviceAccountName="quotum")
    namespace.create_volumes("quotum-state-litellm", PODS)

    shell.run("\n".join(commands("sidecar", "Add the sidecar").splitlines()[:4]))
    shell.run(commands("sidecar", "Keep budgets on volumes"))


# The steps of each scenario, and the name of quotum's container.
SCENARIOS = {
    "guide-proxy": (proxy, "quotum"),
    "guide-envoy": (envoy, "ratelimit"),
    "guide-sidecar": (sidecar, "quotum"),
    "guide-sidecar-volumes": (sidecar_on_volumes, "quotum"),
}


def check_fleet(namespace: Namespace, container: str) -> None:
    def ready_pods() -> list[str]:
        return [pod.name for pod in namespace.pods() if pod.is_ready]

    wait_for(f"{PODS} ready pods", lambda: len(ready_pods()) == PODS, 600, 3)
    namespace.kubectl("wait", "--for=condition=Ready", "--timeout=600s", "pods", *ready_pods())

    pods = ready_pods()
    for pod in pods:
        status = namespace.kubectl("exec", pod, "--container", container, "--", "quotum", "status")
        if "runs with preset: whole_limit" not in status.splitlines() or not all(name in status for name in pods):
            raise Failure(f"{pod} lacks a peer, or does not run with the default settings:\n{status}")


def play(name: str, cluster: Cluster, out: Path) -> list[str]:
    began = time.monotonic()
    namespace = Namespace(name, cluster, out / name)
    install, container = SCENARIOS[name]
    problems = []

    try:
        for node in namespace.nodes.values():
            node.load_as("quotum", pushed_image())
        install(GuideShell(namespace), namespace)
        check_fleet(namespace, container)
    except Exception as error:  # The other scenarios continue.
        problems.append(str(error) if isinstance(error, Failure) else traceback.format_exc())

    verdict = f"FAILED: {'; '.join(problems)}" if problems else "passed"
    report(name, f"{verdict} ({time.monotonic() - began:.0f} s); warnings in the pods' logs: {namespace.warnings()}")
    namespace.close()
    return problems
