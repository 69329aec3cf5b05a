"""Service account tokens as callers' credentials, with the callers file of docs/jwt.md."""

import json
import re
import secrets
import time
import traceback
import urllib.error
import urllib.request
from pathlib import Path

from fleets import replace
from images import CHECKOUT
from judge import report
from namespace import Namespace
from nodes import Cluster
from shell import Failure, run, wait_for

SCENARIOS = ("service-accounts",)


def callers_file(namespace: Namespace) -> str:
    """Returns the manual's example with this cluster's issuer, as the manual instructs."""
    _, section = (CHECKOUT / "docs/jwt.md").read_text().split("## Kubernetes service accounts")
    issuer = json.loads(namespace.kubectl("get", "--raw", "/.well-known/openid-configuration"))["issuer"]
    example = re.findall(r"```yaml\n(.*?)```", section, re.S)[0]
    return replace(example, "https://kubernetes.default.svc.cluster.local", issuer)


def install(namespace: Namespace) -> str:
    """Installs one pod and returns its address. No request gets as far as the upstream."""
    for node in namespace.nodes.values():
        node.load("quotum")
    limits = [{"unit": "requests", "amount": 600, "window": "60s"}]
    deployment = {"model": "m", "upstream": "http://upstream.invalid/v1", "limits": limits}
    values = {
        "image": {"tag": "local"},
        "replicas": 1,
        "discovery": "dns",  # So that only `automountToken` mounts the token.
        "config": json.dumps({"proxy": {"callers_file": "/etc/quotum/callers/callers.yaml"}, "deployments": [deployment]}),
        "gossip": namespace.write_secret("quotum-gossip", "gossip.key", secrets.token_hex(32)),
        "callers": namespace.write_secret("quotum-callers", "callers.yaml", callers_file(namespace)),
        "serviceAccount": {"automountToken": True},
        "resources": {"requests": {"cpu": "50m"}},
    }
    chart = CHECKOUT / "deploy/chart"
    run("helm", "install", "quotum", chart, "--namespace", namespace.name, "--values", "-", stdin=json.dumps(values))
    namespace.kubectl("rollout", "status", "deployment/quotum", "--timeout=600s")
    return namespace.pods()[0].address


def send(url: str, token: str, body: dict | None = None) -> tuple[int, str]:
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
    request = urllib.request.Request(url, json.dumps(body).encode() if body else None, headers)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def expect(what: str, response: tuple[int, str], status: int, text: str) -> None:
    if response[0] != status or text not in response[1]:
        raise Failure(f"{what}: expected {status} with `{text}`, but got {response}")


def check(namespace: Namespace) -> None:
    proxy = f"http://{install(namespace)}:4000/v1"
    token = namespace.kubectl("create", "token", "default", "--audience", "quotum")
    # The pod's first fetch may have come before its node could route to the API server.
    wait_for("the API server's signing keys", lambda: send(f"{proxy}/models", token)[0] != 503, seconds=60)
    expect("a token for quotum", send(f"{proxy}/models", token), 200, '"m"')
    expect("a token for the API server", send(f"{proxy}/models", namespace.kubectl("create", "token", "default")), 401, "`aud`")
    too_large = {"model": "m", "messages": [{"role": "user", "content": "hello " * 30000}]}
    expect("a request over the team's limit", send(f"{proxy}/chat/completions", token, too_large), 429, "each team")


def play(name: str, cluster: Cluster, out: Path) -> list[str]:
    began, namespace, problems = time.monotonic(), Namespace(name, cluster, out / name), []
    try:
        check(namespace)
    except Exception as error:  # The other scenarios continue.
        problems.append(str(error) if isinstance(error, Failure) else traceback.format_exc())
    report(name, f"{'FAILED' if problems else 'passed'} ({time.monotonic() - began:.0f} s); warnings: {namespace.warnings()}")
    namespace.close()
    return problems
