"""The Helm chart with a monthly budget for each user, and the operations on its pods."""

import hashlib
import json
import secrets
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone

from budget_traffic import INPUT_PRICE, OUTPUT_PRICE
from images import CHECKOUT
from namespace import Namespace, Pod
from shell import run, wait_for

PODS = 6

# Every user has BUDGET dollars a month, except the one whose load runs through all steps.
BUDGET, STEADY, STEADY_BUDGET = 1, "steady", 20


def time_zone(now: datetime) -> str:
    """Returns a zone in which the month lasts for at least five more hours. Honolulu is ten hours behind UTC."""
    return "UTC" if (now + timedelta(hours=5)).month == now.month else "Pacific/Honolulu"


def callers(key: str) -> dict:
    month = {"unit": "usd", "kind": "month", "time_zone": time_zone(datetime.now(timezone.utc))}
    return {
        "callers": [
            {"each": "user", "limits": [month | {"amount": BUDGET}]},
            {"each": "user", "only": [STEADY], "limits": [month | {"amount": STEADY_BUDGET}]},
        ],
        "keys": [{"sha256": hashlib.sha256(key.encode()).hexdigest(), "gateway": {"user": "x-user-id"}}],
    }


def config(upstream: str) -> dict:
    """The deployment has no limit, so every 429 comes from a budget."""
    price = {"input": INPUT_PRICE, "output": OUTPUT_PRICE}
    return {
        "gossip": {"absent_for": "60s"},
        "proxy": {"callers_file": "/etc/quotum/callers/callers.yaml"},
        "deployments": [{"model": "gpt-4o", "upstream": upstream, "unlimited": True, "price": price}],
    }


class BudgetFleet:
    """Each operation returns when all pods that remain are ready, and the others have ended."""

    workload = "statefulset/quotum"

    def __init__(self, namespace: Namespace) -> None:
        self.namespace, self.kubectl = namespace, namespace.kubectl
        self.replicas, self.service = PODS, ""

    def install(self, upstream: str, key: str) -> None:
        for node in self.namespace.nodes.values():
            node.load("quotum")
        self.namespace.create_volumes("state-quotum", PODS)
        values = {
            "image": {"tag": "local"},
            "replicas": self.replicas,
            "persistence": {"enabled": True},
            "config": json.dumps(config(upstream)),
            "callers": self.namespace.write_secret("quotum-callers", "callers.yaml", json.dumps(callers(key))),
            "gossip": self.namespace.write_secret("quotum-gossip", "gossip.key", secrets.token_hex(32)),
            "drainSeconds": 15,
            "resources": {"requests": {"cpu": "50m"}},
        }
        chart = CHECKOUT / "deploy/chart"
        run("helm", "install", "quotum", chart, "--namespace", self.namespace.name, "--values", "-", stdin=json.dumps(values))
        self.service = self.namespace.field("service/quotum", ".spec.clusterIP")
        self._wait()

    def _wait(self, ended: list[Pod] | None = None) -> None:
        old = {pod.container for pod in ended or []}

        def is_done() -> bool:
            ready = [pod for pod in self.namespace.pods() if pod.is_ready and pod.container not in old]
            return len(ready) == self.replicas == len(self.kubectl("get", "pods", "--output=name").split())

        wait_for(f"{self.replicas} ready pods", is_done, 600, 2)

    def roll(self, pods: list[Pod]) -> None:
        self.kubectl("rollout", "restart", self.workload)
        self.kubectl("rollout", "status", self.workload, "--timeout=800s")
        self._wait(pods)

    def scale(self, replicas: int) -> None:
        self.replicas = replicas
        self.kubectl("scale", self.workload, f"--replicas={replicas}")
        self._wait()

    def kill(self, pods: list[Pod]) -> None:
        with ThreadPoolExecutor(len(pods)) as pool:
            list(pool.map(self.namespace.kill, pods))
        self._wait(pods)

    def delete_all(self, pods: list[Pod]) -> None:
        self.kubectl("delete", "pod", "--all", "--wait=false")
        self._wait(pods)
