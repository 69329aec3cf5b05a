"""Three pods of each kind, installed from the manifests in deploy/."""

import hashlib
import json
import re
import secrets
import shutil
import socket
import ssl
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import yaml

import guide_steps
from guide_shell import GuideShell, pushed_image, section_blocks
from images import CHECKOUT, HERE
from namespace import Namespace
from shell import Failure, run, wait_for
from traffic import HOST, REQUESTS, TOKENS, Traffic

# The upstream counts a request when it arrives, which on a busy machine is long after it was admitted. quotum covers
# that delay up to `edge`, by charging both windows. The default of 50 ms would make the verdict depend on the machine.
EDGE_SECONDS = 2

# For each folder of deploy/, the file and the lines that set QUOTUM_PODS. Without them, the pods use DNS discovery.
POD_SELECTORS = {
    "embedded": ("kustomization.yaml", "      - QUOTUM_PODS=quotum-fleet=quotum\n"),
    "envoy": ("deployment.yaml", "            - name: QUOTUM_PODS\n              value: app.kubernetes.io/name=ratelimit\n"),
}


@dataclass(frozen=True)
class Options:
    window: int = 60
    discovery: Literal["dns", "kubernetes"] = "dns"
    absent_for: int = 60
    # The number of pods on a node that belongs to this scenario alone.
    own_node: Literal["none", "one", "all"] = "none"
    workers: int = 1
    # `wait` also makes `keep` the default of lost_pods, so that the limit holds in every fault.
    first_window: Literal["", "wait"] = ""
    # The chart's gossip.lostPods.
    lost_pods: str = ""


def replace(text: str, old: str, new: str) -> str:
    if old not in text:
        raise Failure(f"The manifest no longer contains `{old}`. Update tests/kubernetes/fleets.py.")
    return text.replace(old, new)


def variables(values: dict[str, object]) -> list[dict[str, str]]:
    """Returns a container's `env`, without the empty values."""
    return [{"name": name, "value": str(value)} for name, value in values.items() if value]


class Fleet:
    image: str
    deployment: str
    port: int
    # Whether its limit is a token bucket instead of fixed windows.
    has_bucket = False
    # Whether clients connect to an application's own server, which closes idle connections without notice at SIGTERM.
    has_own_server = False

    def __init__(self, namespace: Namespace, traffic: Traffic, options: Options) -> None:
        self.namespace, self.traffic, self.options = namespace, traffic, options
        self.folder, self.kubectl = namespace.folder, namespace.kubectl
        self.gossip_key = secrets.token_hex(32)
        traffic.api_key = f"sk-{secrets.token_hex(24)}"
        traffic.reconnects = self.has_own_server

    def install(self) -> None:
        """Starts the load as soon as the first pod is ready."""
        if self.options.own_node != "none":
            self.namespace.add_node()
        for node in [self.namespace.own_node] if self.options.own_node == "all" else self.namespace.nodes.values():
            node.load(self.image)
        self.apply()
        self.kubectl("wait", f"deployment/{self.deployment}", "--for=jsonpath={.status.readyReplicas}", "--timeout=600s")
        self.traffic.target = self.entrance(self.namespace.field(f"service/{self.deployment}", ".spec.clusterIP"))
        self.wait_for_rollout()

    def apply(self) -> None:
        raise NotImplementedError

    def config_of(self, guide: str) -> str:
        """Returns a guide's config, with the address and the limit of this test's upstream."""
        # The guide's provider is OpenAI, which counts the larger of the prompt and `max_tokens`.
        self.traffic.body = self.traffic.body | {"max_tokens": TOKENS}
        text = replace(guide_steps.blocks(guide, "yaml")[0], "https://api.openai.com/v1", self.traffic.upstream_url)
        return replace(text, "100000", str(REQUESTS * TOKENS))

    def placement(self) -> dict:
        """Returns the scheduling fields, which have the same names in a pod and in the chart's values."""
        fields = {"tolerations": [{"key": "owner", "value": self.namespace.name}]}
        if self.options.own_node == "all":
            fields["nodeSelector"] = {"kubernetes.io/hostname": self.namespace.own_node.name}
        return fields

    def entrance(self, service: str) -> tuple[str, int]:
        """Returns the address to which callers send their requests."""
        return service, self.port

    def wait_for_rollout(self) -> None:
        self.kubectl("rollout", "status", f"deployment/{self.deployment}", "--timeout=600s")

    def wait_for_replacement(self) -> None:
        """Also waits for the old pods to end, which `kubectl rollout status` does not."""
        self.wait_for_rollout()
        wait_for("the end of the old pods", lambda: not self.namespace.field("pods", ".items[*].metadata.deletionTimestamp"))

    def restart(self) -> None:
        self.kubectl("rollout", "restart", f"deployment/{self.deployment}")
        self.wait_for_replacement()

    def close(self) -> None:
        self.traffic.target = None

    def copy_manifests(self, name: str) -> Path:
        """Copies a folder of deploy/ and completes it as its kustomization.yaml describes."""
        folder = shutil.copytree(CHECKOUT / "deploy" / name, self.folder / name)
        (folder / "gossip.key").write_text(self.gossip_key)
        if self.options.discovery == "dns":
            file, lines = POD_SELECTORS[name]
            (folder / file).write_text(replace((folder / file).read_text(), lines, ""))
        return folder

    def kustomize(self, kustomization: dict, container: dict, pod: dict | None = None) -> None:
        """Applies the kustomization, with further fields for the Deployment's container and pod."""
        env = {"QUOTUM_ABSENT_FOR": f"{self.options.absent_for}s", "QUOTUM_FIRST_WINDOW": self.options.first_window}
        container = container | {"name": self.deployment, "image": f"{self.image}:local"}
        container["env"] = container.get("env", []) + variables(env)
        spec = {"template": {"spec": (pod or {}) | self.placement() | {"containers": [container]}}}
        patch = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": self.deployment}, "spec": spec}
        patches = [*kustomization.get("patches", []), {"patch": json.dumps(patch)}]
        (self.folder / "kustomization.yaml").write_text(json.dumps(kustomization | {"patches": patches}))
        self.kubectl("apply", "--kustomize", self.folder)


class Proxy(Fleet):
    """The Helm chart with its example configuration."""

    image, deployment, port = "quotum", "quotum", 4000

    def config(self) -> str:
        window = self.options.window
        text = (CHECKOUT / "deploy/chart/quotum.yaml").read_text()
        text = replace(text, "https://api.openai.com/v1", f"{self.traffic.upstream_url}\n    edge: {EDGE_SECONDS}s")
        text = replace(text, "100000, window: 60s", f"{REQUESTS * TOKENS}, window: {window}s")
        text = replace(text, "600, window: 60s", f"600, window: {window}s")
        return f"{text}gossip:\n  absent_for: {self.options.absent_for}s\n"

    def initial_values(self) -> dict:
        values = {
            "image": {"tag": "local"},
            "config": self.config(),
            "env": variables({"QUOTUM_FIRST_WINDOW": self.options.first_window}),
            "gossip": self.write_gossip_keys(self.gossip_key),
            "proxy": self.namespace.write_secret("quotum-proxy", "credentials", self.traffic.api_key),
            "upstream": {"env": {"UPSTREAM_API_KEY": "first"}},
            "discovery": self.options.discovery,
            "drainSeconds": 15,
            "resources": {"requests": {"cpu": "50m"}},  # Many fleets share two small nodes.
        }
        return values | self.placement()

    def write_gossip_keys(self, *keys: str) -> dict[str, str]:
        return self.namespace.write_secret("quotum-gossip", "gossip.key", "\n".join(keys))

    def helm(self, verb: str, values: dict, release: str = "quotum") -> None:
        chart = CHECKOUT / "deploy/chart"
        values = values | {"gossip": values["gossip"] | {"lostPods": self.options.lost_pods}}
        run("helm", verb, release, chart, "--namespace", self.namespace.name, "--values", "-", stdin=json.dumps(values))

    def apply(self) -> None:
        self.values = self.initial_values()
        self.helm("install", self.values)

    def upgrade(self, **changes: object) -> None:
        self.helm("upgrade", self.values | changes)
        self.values |= changes


class TwoSites(Proxy):
    """Two releases of the chart as one fleet. `east` has two pods and gets the load. `west` has three on its own node."""

    deployment = "east"

    def install_site(self, name: str, other: str, values: dict) -> None:
        site = {"seed": f"{other}-headless.{self.namespace.name}.svc.cluster.local:7946", "cidrs": ["10.78.0.0/16"]}
        gossip = {"existingSecret": "quotum-gossip", "otherSites": [site]}
        self.helm("install", self.initial_values() | values | {"gossip": gossip}, release=name)

    def apply(self) -> None:
        self.install_site("east", "west", {"replicas": 2, "tolerations": []})

    def add_west(self) -> None:
        self.namespace.add_node()
        self.namespace.own_node.load(self.image)
        self.install_site("west", "east", {"nodeSelector": {"kubernetes.io/hostname": self.namespace.own_node.name}})
        self.kubectl("rollout", "status", "deployment/west", "--timeout=600s")

    def command(self, *arguments: str) -> str:
        """Runs a quotum command in a pod of `east`."""
        return self.kubectl("exec", "deployment/east", "--", "quotum", *arguments)


class SecuredProxy(Proxy):
    """The chart with the config of docs/kubernetes.md, TLS as values.yaml says, and a callers file instead of credentials."""

    has_bucket = True

    def config(self) -> str:
        [tls] = re.findall(r"under proxy: tls: (.+)", (CHECKOUT / "deploy/chart/values.yaml").read_text())
        return replace(self.config_of("kubernetes"), "proxy:\n", f"proxy:\n  tls: {tls}\n")

    def initial_values(self) -> dict:
        certificate, key = self.folder / "tls.crt", self.folder / "tls.key"
        run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=q", "-keyout", key, "-out", certificate)
        self.traffic.tls = ssl.create_default_context(cafile=certificate)
        self.traffic.tls.check_hostname = False
        callers = json.dumps({"keys": [{"sha256": hashlib.sha256(self.traffic.api_key.encode()).hexdigest()}]})
        return super().initial_values() | {
            "proxy": {},
            "callers": self.namespace.write_secret("quotum-callers", "callers.yaml", callers),
            "tls": {"certificate": certificate.read_text(), "key": key.read_text()},
        }


class Embedded(Fleet):
    """A FastAPI application in an ordinary Deployment, with deploy/embedded and its example.yaml."""

    image, deployment, port = "fastapi", "litellm", 8080  # example.yaml names the Deployment.
    has_own_server = True

    def container(self) -> dict:
        server = ["-m", "uvicorn", "app:app", "--host=0.0.0.0", f"--port={self.port}", "--no-access-log"]
        if self.options.workers > 1:
            server += [f"--workers={self.options.workers}", "--timeout-worker-healthcheck=60"]
        env = {"UPSTREAM": self.traffic.upstream_url, "LIMIT": REQUESTS * TOKENS, "WINDOW": self.options.window}
        env |= {"TOKENS": TOKENS, "EDGE": EDGE_SECONDS}
        return {"args": server, "env": variables(env)}

    def apply(self) -> None:
        self.copy_manifests("embedded")
        shutil.copy(HERE / "workloads/app.yaml", self.folder)
        kustomization = {"resources": ["embedded", "app.yaml"], "patches": [{"path": "embedded/example.yaml"}]}
        pod = {"serviceAccountName": "quotum"} if self.options.discovery == "kubernetes" else {}
        self.kustomize(kustomization, self.container(), self.pod() | pod)

    def pod(self) -> dict:
        return {}


class AxumProxy(Embedded):
    """examples/axum_proxy.rs in the same Deployment, with the settings and probes of docs/embedding.md."""

    image = "axum"
    has_bucket = True

    def apply(self) -> None:
        # The example's provider is OpenAI, which counts the larger of the prompt and `max_tokens`.
        self.traffic.body = self.traffic.body | {"max_tokens": TOKENS}
        super().apply()

    def container(self) -> dict:
        env = {"UPSTREAM": self.traffic.upstream_url, "TOKENS": REQUESTS * TOKENS, "WINDOW_SECONDS": self.options.window}
        env |= {"USER_TOKENS": 100 * REQUESTS * TOKENS, "LISTEN": f"0.0.0.0:{self.port}"}
        return {
            "env": variables(env | {"QUOTUM_ADMIN_LISTEN": ":9090", "QUOTUM_LINGER": "5s"}),
            "readinessProbe": {"tcpSocket": None, "httpGet": {"path": "/readyz", "port": 9090}},
            "livenessProbe": {"httpGet": {"path": "/livez", "port": 9090}, "timeoutSeconds": 10},
            "lifecycle": None,
        }


class LiteLLM(Embedded):
    """LiteLLM's proxy with the callback, in the same Deployment. Its window is always a minute."""

    image = "litellm"

    def apply(self) -> None:
        params = {"model": "openai/gpt-4o", "api_base": self.traffic.upstream_url, "api_key": "a", "tpm": REQUESTS * TOKENS}
        info = {"id": "east", "quotum": {"edge": EDGE_SECONDS}}
        config = {
            "model_list": [{"model_name": "gpt-4o", "litellm_params": params, "model_info": info}],
            "litellm_settings": {"callbacks": ["quotum.litellm.handler"], "telemetry": False},
            "general_settings": {"master_key": self.traffic.api_key},
        }
        self.kubectl("create", "configmap", "litellm", f"--from-literal=config.yaml={json.dumps(config)}")
        super().apply()

    def container(self) -> dict:
        env = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOG": "ERROR", "DISABLE_ADMIN_UI": "True"}
        return {
            "args": ["-c", "import litellm; litellm.run_server()", "--config=/etc/litellm/config.yaml", f"--port={self.port}"],
            "env": variables(env),
            "volumeMounts": [{"name": "config", "mountPath": "/etc/litellm"}],
        }

    def pod(self) -> dict:
        return {"volumes": [{"name": "config", "configMap": {"name": "litellm"}}]}


class Sidecar(LiteLLM):
    """LiteLLM without the callback. The sidecar is added with the file and the commands of docs/sidecar.md."""

    has_bucket = True

    def apply(self) -> None:
        params = {"model": "openai/gpt-4o", "api_base": "http://127.0.0.1:4100/v1", "api_key": "of-the-gateway"}
        config = {
            "model_list": [{"model_name": "gpt-4o", "litellm_params": params}],
            "router_settings": {"num_retries": 0, "disable_cooldowns": True},
            "general_settings": {"master_key": self.traffic.api_key},
        }
        self.kubectl("create", "configmap", "litellm", f"--from-literal=config.yaml={json.dumps(config)}")
        shutil.copy(HERE / "workloads/app.yaml", self.folder)
        self.namespace.own_node.load_as("quotum", pushed_image())
        # The sidecar's patch asks for this hook on the gateway's container.
        example = yaml.safe_load((CHECKOUT / "deploy/embedded/example.yaml").read_text())
        hook = {"lifecycle": example["spec"]["template"]["spec"]["containers"][0]["lifecycle"]}
        self.kustomize({"resources": ["app.yaml"]}, self.container() | hook, self.pod())

        (self.folder / "quotum.yaml").write_text(self.config_of("sidecar"))
        GuideShell(self.namespace).run(section_blocks("sidecar", "Add the sidecar", "console")[0])


class BareSidecar(Fleet):
    """deploy/embedded/sidecar.yaml beside an idle container. The load goes straight to the sidecar."""

    image, deployment, port = "pause", "litellm", 8080

    def apply(self) -> None:
        for node in self.namespace.nodes.values():
            node.load("quotum")
        limit = {"unit": "tokens", "amount": REQUESTS * TOKENS, "window": f"{self.options.window}s"}
        deployment = {"model": "gpt-4o", "upstream": self.traffic.upstream_url, "api_key": "a", "edge": f"{EDGE_SECONDS}s"}
        config: dict = {"proxy": {"open": True}, "deployments": [deployment | {"limits": [limit]}]}
        if self.options.first_window:
            config["gossip"] = {"first_window": self.options.first_window}
        self.kubectl("create", "configmap", "quotum", f"--from-literal=quotum.yaml={json.dumps(config)}")
        self.kubectl("create", "secret", "generic", "quotum-admin", f"--from-literal=key={secrets.token_hex(32)}")
        patch = self.copy_manifests("embedded") / "sidecar.yaml"
        text = replace(patch.read_text(), "image: quotum", "image: quotum:local")
        patch.write_text(replace(text, "127.0.0.1:4100", f"0.0.0.0:{self.port}"))
        shutil.copy(HERE / "workloads/app.yaml", self.folder)
        kustomization = {"resources": ["embedded", "app.yaml"], "patches": [{"path": "embedded/sidecar.yaml"}]}
        self.kustomize(kustomization, {}, {"serviceAccountName": "quotum"})


class Envoy(Fleet):
    """deploy/envoy behind a real Envoy, which runs beside the control plane. Its window is always a minute."""

    image, deployment, port = "quotum", "ratelimit", 8081
    envoy: subprocess.Popen | None = None

    def apply(self) -> None:
        rules = self.copy_manifests("envoy") / "rules.yaml"
        rules.write_text(replace(rules.read_text(), "100000", str(REQUESTS)))
        self.kustomize({"resources": ["envoy"]}, {})

    def entrance(self, service: str) -> tuple[str, int]:
        with socket.create_server((HOST, 0)) as unused:
            address = unused.getsockname()
        values = {"host": HOST, "port": address[1], "upstream": self.traffic.upstream_port, "service": service}
        config = (HERE / "workloads/envoy.yaml").read_text()
        for name, value in values.items():
            config = replace(config, f"${name}", str(value))
        program = self.namespace.cluster.images.installed / "envoy/bin/envoy"
        with (self.folder / "envoy.log").open("w") as log:
            command = [program, "--config-yaml", config, "--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
            self.envoy = subprocess.Popen(command, stdout=log, stderr=log)

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(address) == 0

        wait_for("Envoy's listener", is_listening)
        return address

    def close(self) -> None:
        super().close()
        if self.envoy:
            self.envoy.kill()
            self.envoy.wait()
