"""The parts of an Envoy Gateway installation: the rate limit Deployment, the xDS server and Envoy."""

import json
import secrets
import socket
import subprocess
import urllib.request
from pathlib import Path

import yaml

from images import CHECKOUT, HERE
from namespace import Namespace
from shell import Failure, run, wait_for
from traffic import HOST

DEPLOYMENT = "deployment/envoy-ratelimit"

# Envoy has two listeners, each with a domain of that name. One has Envoy Gateway's defaults (20 ms, fail open), and the
# other has the `timeout` and `failClosed` of deploy/recommended/envoy-gateway.yaml.
LISTENERS = ("default", "shipped")

# Domain, then route, then the descriptor's value (empty: one count per value), the unit and the amount.
Snapshot = dict[str, dict[str, tuple[str, str, int]]]


def unused_port() -> int:
    with socket.create_server((HOST, 0)) as unused:
        return unused.getsockname()[1]


def wait_for_port(what: str, port: int) -> None:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    wait_for(what, is_listening, 60, 0.2)


def make_certificates(folder: Path, namespace: str) -> None:
    """Like Envoy Gateway's: RSA keys in PKCS #1, no extended key usage, and a wildcard name for Envoy and the service."""
    names = {"ca": "", "gateway": "envoy-gateway", "envoy": f"*.{namespace}", "tls": f"*.{namespace}"}
    for file, name in names.items():
        key, certificate = folder / f"{file}.key", folder / f"{file}.crt"
        run("openssl", "genrsa", "-traditional", "-out", key, "2048")
        command: list[str | Path] = ["openssl", "req", "-x509", "-key", key, "-subj", f"/CN={file}", "-out", certificate]
        if name:
            command += ["-CA", folder / "ca.crt", "-CAkey", folder / "ca.key"]
            command += ["-addext", f"subjectAltName=DNS:{name}", "-addext", "basicConstraints=CA:FALSE"]
        run(*command)


def merge_deployment(deployment: dict, settings: dict) -> dict:
    """Applies `rateLimitDeployment` as Envoy Gateway does: entries of a list replace those of the same name."""
    metadata, pod = (deployment["spec"]["template"][key] for key in ("metadata", "spec"))
    metadata["labels"] = settings["pod"].pop("labels", {}) | metadata["labels"]
    top = {key: value for key, value in settings.items() if key not in ("container", "pod", "patch")}
    for target, given, known in (
        (deployment["spec"], top, {"replicas", "strategy"}),
        (pod, settings["pod"], {"volumes", "topologySpreadConstraints"}),
        (pod["containers"][0], settings["container"], {"image", "env", "volumeMounts"}),
    ):
        if unknown := set(given) - known:
            raise Failure(f"gateway.yaml sets {unknown}. Check that Envoy Gateway has it, and add it to gateway_parts.py.")
        for key, value in given.items():
            target[key] = list({each["name"]: each for each in target[key] + value}.values()) if key in target else value
    patch = json.dumps(settings["patch"]["value"])
    return json.loads(run("kubectl", "patch", "--local", "-f-", "-ojson", "--patch", patch, stdin=json.dumps(deployment)))


def install_predecessor(namespace: Namespace) -> None:
    """Creates the Deployment with idle pods. Like the reference service's, they are ready and never reply to gossip."""
    deployment, account, *_ = yaml.safe_load_all((HERE / "workloads/gateway.yaml").read_text())
    pod = deployment["spec"]["template"]["spec"]
    pod["containers"] = [{key: pod["containers"][0][key] for key in ("name", "securityContext")} | {"image": "pause:local"}]
    del pod["volumes"]
    namespace.kubectl("apply", "-f-", stdin=yaml.safe_dump_all([account, deployment]))
    namespace.kubectl("rollout", "status", DEPLOYMENT, "--timeout=300s")


def install(namespace: Namespace, xds_port: int) -> dict:
    """Creates what Envoy Gateway creates from deploy/recommended/envoy-gateway.yaml, and returns that file's `rateLimit`."""
    folder = namespace.folder
    config_map, *shipped = yaml.safe_load_all((CHECKOUT / "deploy/recommended/envoy-gateway.yaml").read_text())
    settings = yaml.safe_load(config_map["data"]["envoy-gateway.yaml"])
    deployment, *generated = yaml.safe_load_all((HERE / "workloads/gateway.yaml").read_text())
    deployment = merge_deployment(deployment, settings["provider"]["kubernetes"]["rateLimitDeployment"])
    container = deployment["spec"]["template"]["spec"]["containers"][0]
    container["image"] = "quotum:local"
    container["env"].append({"name": "REDIS_URL", "value": settings["rateLimit"]["backend"]["redis"]["url"]})
    endpoint = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "envoy-gateway", "labels": {"kubernetes.io/service-name": "envoy-gateway"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": [HOST]}],
        "ports": [{"name": "ratelimit", "port": xds_port}],
    }
    objects = [*shipped, *generated, endpoint, deployment]
    for each in objects:
        each["metadata"]["namespace"] = namespace.name
    (folder / "applied.yaml").write_text(yaml.safe_dump_all(objects))

    files = [f"--from-file={folder / name}" for name in ("tls.crt", "tls.key", "ca.crt")]
    namespace.kubectl("create", "secret", "generic", "envoy-rate-limit", *files)
    namespace.kubectl("create", "secret", "generic", "ratelimit-gossip", f"--from-literal=gossip.key={secrets.token_hex(32)}")
    for node in namespace.nodes.values():
        node.load("quotum")
    namespace.kubectl("apply", "-f", folder / "applied.yaml")
    return settings["rateLimit"]


class ControlPlane:
    """The process of workloads/xds.py. Like Envoy Gateway, it counts versions from 1 after each start."""

    def __init__(self, namespace: Namespace) -> None:
        self.folder, self.port = namespace.folder, unused_port()
        self.python = namespace.cluster.images.installed / "xds/bin/python"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        command = [self.python, "-u", HERE / "workloads/xds.py", f"{HOST}:{self.port}", self.folder]
        with (self.folder / "xds.log").open("a") as log:
            self.process = subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0)
        wait_for_port("the xDS server", self.port)

    def publish(self, snapshot: Snapshot) -> None:
        assert self.process and self.process.stdin
        self.process.stdin.write(f"{json.dumps(snapshot)}\n".encode())

    def count(self, event: str) -> int:
        return sum(line.startswith(f"{event} ") for line in (self.folder / "xds.log").read_text().splitlines())

    def stop(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


def typed(name: str, **fields: object) -> dict:
    return {"name": name, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{name}", **fields}}


def address(host: str, port: int) -> dict:
    return {"address": {"socket_address": {"address": host, "port_value": port}}}


def cluster(name: str, host: str, port: int) -> dict:
    endpoints = [{"lb_endpoints": [{"endpoint": address(host, port)}]}]
    return {"name": name, "connect_timeout": "10s", "load_assignment": {"cluster_name": name, "endpoints": endpoints}}


def listener(port: int, routes: list[dict], *filters: dict) -> dict:
    manager = typed(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="in",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        http_filters=[*filters, typed("filters.http.router.v3.Router")],
    )
    return address(HOST, port) | {"filter_chains": [{"filters": [manager]}]}


def limited_routes(upstream: str) -> list[dict]:
    """`/global` has one count, and `/client` has one for each value of x-client, like a rule of the type Distinct."""
    rules = {
        "global": {"generic_key": {"descriptor_key": "rule-0", "descriptor_value": "all"}},
        "client": {"request_headers": {"descriptor_key": "rule-0", "header_name": "x-client"}},
    }
    routes = []
    for name, rule in rules.items():
        actions = [{"generic_key": {"descriptor_key": name, "descriptor_value": name}}, rule]
        routes.append({"match": {"path": f"/{name}"}, "route": {"cluster": upstream, "rate_limits": [{"actions": actions}]}})
    return routes


class Envoy:
    """Calls the Service over TLS. Each of its four workers has its own connections, so the calls reach several pods."""

    def __init__(self, namespace: Namespace, rate_limit: dict) -> None:
        self.folder = namespace.folder
        self.ports = {name: unused_port() for name in (*LISTENERS, "upstream", "admin")}
        service = namespace.field("service/envoy-ratelimit", ".spec.clusterIP")
        (self.folder / "envoy.json").write_text(json.dumps(self._config(service, rate_limit)))
        program = namespace.cluster.images.installed / "envoy/bin/envoy"
        options = ["--concurrency", "4", "--disable-hot-restart", "--log-level", "warn"]
        with (self.folder / "envoy.log").open("w") as log:
            self.process = subprocess.Popen([program, "-c", self.folder / "envoy.json", *options], stdout=log, stderr=log)
        for name, port in self.ports.items():
            wait_for_port(f"Envoy's listener `{name}`", port)

    def _config(self, service: str, rate_limit: dict) -> dict:
        timeout = int(rate_limit["timeout"].removesuffix("ms")) / 1000
        settings = {"default": {}, "shipped": {"timeout": f"{timeout}s", "failure_mode_deny": rate_limit["failClosed"]}}
        certificate, key, authority = ({"filename": str(self.folder / name)} for name in ("envoy.crt", "envoy.key", "ca.crt"))
        context = {
            "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
            "tls_certificates": [{"certificate_chain": certificate, "private_key": key}],
            "validation_context": {"trusted_ca": authority},
        }
        tls = typed("transport_sockets.tls.v3.UpstreamTlsContext", common_tls_context=context)
        listeners = [listener(self.ports["upstream"], [{"match": {"prefix": "/"}, "direct_response": {"status": 200}}])]
        clusters = []
        for name in LISTENERS:  # Envoy keeps its counters by cluster, so each listener has its own.
            grpc = {"transport_api_version": "V3", "grpc_service": {"envoy_grpc": {"cluster_name": f"{name}-rls"}}}
            fields = {"domain": name, "enable_x_ratelimit_headers": "DRAFT_VERSION_03", "rate_limit_service": grpc}
            limit = typed("filters.http.ratelimit.v3.RateLimit", **fields, **settings[name])
            listeners.append(listener(self.ports[name], limited_routes(name), limit))
            clusters.append(cluster(name, HOST, self.ports["upstream"]))
            clusters.append(cluster(f"{name}-rls", service, 8081) | {"http2_protocol_options": {}, "transport_socket": tls})
        return {"admin": address(HOST, self.ports["admin"]), "static_resources": {"listeners": listeners, "clusters": clusters}}

    def counters(self, name: str) -> dict[str, int]:
        """Returns the outcomes of a listener's rate limit calls so far. `error` includes `timeout`."""
        with urllib.request.urlopen(f"http://{HOST}:{self.ports['admin']}/stats?format=json", timeout=30) as response:
            stats = {each["name"]: each["value"] for each in json.load(response)["stats"] if "name" in each}
        outcomes = ("ok", "over_limit", "error", "failure_mode_allowed")
        counters = {outcome: stats.get(f"cluster.{name}.ratelimit.{outcome}", 0) for outcome in outcomes}
        return counters | {"timeout": stats[f"cluster.{name}-rls.upstream_rq_timeout"]}

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
