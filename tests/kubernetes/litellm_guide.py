"""The values of docs/litellm.md under load: its step for monitoring, and a rollout of an invalid setting."""

import hashlib
import json
import socket
import time

import yaml

import guide_steps
import prometheus
from fleets import EDGE_SECONDS, Fleet, variables
from guide_shell import GuideShell, section_blocks
from images import CHECKOUT
from judge import Judge, report
from namespace import Pod
from shell import Failure, wait_for
from traffic import REQUESTS, TOKENS

VALUES = "deploy/litellm/callback.yaml"
PODS = 3
ADMIN_PORT = 9090

# Values of `model_info.quotum`. That edge is too long for the provider's token bucket.
VALID = {"edge": EDGE_SECONDS}
INVALID = {"provider": "openai", "edge": "2s"}

# Prints the status of a request that needs an operator, sent from loopback as a service mesh may relay it.
LOCAL_REQUEST = f"""
import http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", {ADMIN_PORT})
connection.request("POST", "/forget", "{{}}", dict(authorization="Bearer " + sys.argv[1]) if sys.argv[1:] else dict())
print(connection.getresponse().status)
"""


class ChartValues(Fleet):
    """A Deployment with the fields that LiteLLM's chart takes from the values under `gateway`. It has no database."""

    image, deployment, port = "litellm", "litellm-litellm-gateway", 4000
    has_own_server = True

    def apply(self) -> None:
        self.shell = GuideShell(self.namespace)
        self.shell.run("".join(section_blocks("litellm", "2. Prepare the namespace", "console")))
        self.upgrade((CHECKOUT / VALUES).read_text())

    def upgrade(self, values: str, settings: dict = VALID) -> None:
        gateway = yaml.safe_load(values)["gateway"]
        config = gateway["config"]["proxy_config"] | {"general_settings": {"master_key": self.traffic.api_key}}
        model = config["model_list"][0]
        model["litellm_params"] |= {"api_base": self.traffic.upstream_url, "tpm": REQUESTS * TOKENS}
        model["model_info"]["quotum"] = settings
        text = json.dumps(config)

        labels = {"app.kubernetes.io/component": "gateway"}
        annotations = {"checksum/config": hashlib.sha256(text.encode()).hexdigest()}
        template = {
            "metadata": {"labels": labels | gateway["podLabels"], "annotations": annotations},
            "spec": self.pod(gateway),
        }
        workload = {
            "replicas": PODS,
            "strategy": gateway["strategy"],
            "selector": {"matchLabels": labels},
            "template": template,
        }
        objects = [
            {"apiVersion": "v1", "kind": "ConfigMap", "data": {"config.yaml": text}},
            {"apiVersion": "v1", "kind": "Service", "spec": {"selector": labels, "ports": [{"port": self.port}]}},
            {"apiVersion": "apps/v1", "kind": "Deployment", "spec": workload},
        ]

        file = self.folder / "gateway.yaml"
        file.write_text(yaml.safe_dump_all(each | {"metadata": {"name": self.deployment}} for each in objects))
        self.kubectl("apply", "--filename", file)

    def pod(self, gateway: dict) -> dict:
        image = {"image": f"{self.image}:local", "imagePullPolicy": "IfNotPresent"}
        restricted = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
        fields = {name: gateway[name] for name in ("terminationGracePeriodSeconds", "topologySpreadConstraints")}
        return fields | {
            "serviceAccountName": "quotum",
            "securityContext": gateway["podSecurityContext"] | restricted,
            "initContainers": [each | image for each in gateway["extraInitContainers"]],
            "containers": [self.container(gateway) | image],
            "volumes": [{"name": "gateway-config", "configMap": {"name": self.deployment}}, *gateway["volumes"]],
            **self.placement(),
        }

    def container(self, gateway: dict) -> dict:
        path = "/app/config/config.yaml"
        env = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOG": "ERROR", "DISABLE_ADMIN_UI": "True"}
        sources = [{"configMapRef": {"name": name}} for name in gateway["envConfigMaps"]]
        sources += [{"secretRef": {"name": name}} for name in gateway["envSecrets"]]
        # The timings of both probes are the chart's defaults.
        liveness = {"initialDelaySeconds": 10, "periodSeconds": 15, "failureThreshold": 6}
        readiness = {"initialDelaySeconds": 5, "periodSeconds": 10, "timeoutSeconds": 10}
        return {
            "name": "gateway",
            "args": ["-c", "import litellm; litellm.run_server()", f"--config={path}", f"--port={self.port}"],
            "ports": [{"name": "http", "containerPort": self.port}],
            "env": variables(env) + gateway["extraEnv"],
            "envFrom": sources,
            "volumeMounts": [{"name": "gateway-config", "mountPath": path, "subPath": "config.yaml"}, *gateway["volumeMounts"]],
            "livenessProbe": liveness | gateway["livenessProbe"],
            "readinessProbe": readiness | {"httpGet": {"path": "/health/readiness", "port": "http"}},
            "startupProbe": gateway["startupProbe"],
            "lifecycle": gateway["lifecycle"],
            "resources": {"requests": {"cpu": "50m"}},
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        }

    def ready_pods(self) -> list[Pod]:
        return sorted((pod for pod in self.namespace.pods() if pod.is_ready), key=lambda pod: pod.name)

    def run_in(self, pod: Pod, *command: str) -> str:
        return self.kubectl("exec", pod.name, "--container=gateway", "--", *command)


def check_pods(fleet: ChartValues) -> None:
    pods = fleet.ready_pods()
    if len({pod.node for pod in pods}) != PODS:
        raise Failure(f"The pods are not spread: they run on {[pod.node for pod in pods]}.")

    def is_one_fleet() -> bool:
        statuses = [fleet.run_in(pod, "quotum", "status") for pod in pods]
        return all(pod.name in status for pod in pods for status in statuses)

    wait_for("`quotum status` to name every pod", is_one_fleet, 60, 3)
    probe = yaml.safe_load((CHECKOUT / VALUES).read_text())["gateway"]["livenessProbe"]["exec"]["command"]
    fleet.run_in(pods[0], *probe)


def check_closed(fleet: ChartValues, server: prometheus.Prometheus) -> None:
    for pod in fleet.ready_pods():
        with socket.socket() as probe:
            if probe.connect_ex((pod.address, ADMIN_PORT)) == 0:
                raise Failure(f"The admin port of {pod.name} is open without the step for monitoring.")
    if targets := server.targets():
        raise Failure(f"Prometheus scrapes the closed admin ports of {targets}.")


def check_scrapes(fleet: ChartValues, server: prometheus.Prometheus) -> None:
    names = [pod.name for pod in fleet.ready_pods()]
    wait_for("one target for each pod", lambda: server.targets() == names, 60)
    wait_for("one series of quotum_ready for each pod", lambda: server.series("quotum_ready == 1") == names, 120)
    for counter in ("quotum_requests_total", "quotum_tokens_total", "quotum_upstream_responses_total"):
        query = f"sum by (pod) ({counter}) > 0"
        wait_for(f"{counter} of each pod", lambda query=query: server.series(query) == names, 120)
    report(fleet.namespace.name, f"Prometheus scrapes {', '.join(names)}, each once")


def check_operators(fleet: ChartValues) -> None:
    pod = fleet.ready_pods()[0]
    for client, key in {"A local request": [], "LiteLLM's master key": [fleet.traffic.api_key]}.items():
        if (status := fleet.run_in(pod, "python", "-c", LOCAL_REQUEST, *key)) != "401":
            raise Failure(f"{client} counts as an operator's: it got {status}.")

    # Only an operator's request gets as far as the lookup of the pod.
    output = fleet.run_in(pod, "sh", "-c", "quotum forget 192.0.2.1:7946 2>&1 || true")
    if "404 Not Found" not in output:
        raise Failure(f"The quotum command in the pod is not an operator: {output}")


def roll_out_mistake(fleet: ChartValues, judge: Judge, values: str) -> None:
    old = fleet.ready_pods()
    fleet.upgrade(values, INVALID)

    def messages() -> str:
        return fleet.namespace.field("pods", ".items[*].status.initContainerStatuses[*].lastState.terminated.message")

    wait_for("the check to name the invalid setting", lambda: "edge" in messages(), 180, 3)
    judge.wait_for_windows(time.time(), 2)
    if fleet.ready_pods() != old:
        raise Failure("The rollout of an invalid setting has replaced or restarted a pod.")


def steps(fleet: ChartValues, judge: Judge) -> None:
    monitored = guide_steps.patched("litellm", VALUES)
    with prometheus.running(fleet.namespace) as server:
        check_pods(fleet)
        check_closed(fleet, server)

        with judge.step("rollout of the step for monitoring", floor=90, is_lossless=True):
            fleet.shell.run("".join(section_blocks("litellm", "4. Add monitoring", "console")))
            fleet.upgrade(monitored)
            fleet.wait_for_replacement()
        check_pods(fleet)
        check_scrapes(fleet, server)
        check_operators(fleet)

    with judge.step("rollout of an invalid setting", floor=90, is_lossless=True):
        roll_out_mistake(fleet, judge, monitored)
