"""Test fixtures: quotum pods that run as Envoy's rate limit service, real Envoys that call them, and an upstream.

Invariant: all traffic stays on loopback, and no process outlives its fixture.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import socket
import subprocess
import threading
from collections import Counter
from pathlib import Path
from typing import Any

import yaml

import guide_steps
from mock_upstream import MockUpstream, Request, Response

RULES = """
domain: DOMAIN
descriptors:
  - { key: tenant, rate_limit: { unit: minute, requests_per_unit: 100 } }
  - { key: budget, rate_limit: { unit: minute, requests_per_unit: 1000 } }
  - { key: hourly, rate_limit: { unit: hour, requests_per_unit: 100 } }
"""


def free_port(kind: socket.SocketKind) -> int:
    """Returns a port that is currently unused."""
    with socket.socket(socket.AF_INET, kind) as one:
        one.bind(("127.0.0.1", 0))
        return int(one.getsockname()[1])


class Pod:
    """One `quotum serve` process with its HTTP proxy disabled."""

    def __init__(self, folder: Path, number: int, gossip: list[int]) -> None:
        self.folder = folder
        self.number = number
        self.gossip = gossip
        # The addresses stay the same after a restart, because Envoy's configuration lists them.
        self.ports = [free_port(socket.SOCK_STREAM) for _ in range(2)]
        self.start()

    def start(self) -> None:
        guide = yaml.safe_load(guide_steps.blocks("envoy", "yaml")[-1])
        del guide["gossip"]["key_file"]  # Pods on loopback need no key.
        addresses = [f"127.0.0.1:{port}" for port in self.gossip]
        config = guide | {
            "node": {"name": f"pod-{self.number}"},
            "gossip": guide["gossip"] | {"listen": addresses[self.number], "seeds": addresses},
            "admin": {"listen": "127.0.0.1:0"},
            "rls": {
                "listen": f"127.0.0.1:{self.ports[0]}",
                "http": f"127.0.0.1:{self.ports[1]}",
                "rules": str(self.folder / "rules"),
                "domains": {"estimates": {"charge": "reserve"}},
            },
            "proxy": {"linger": "0s"},
        }
        file = self.folder / f"pod-{self.number}.yaml"
        file.write_text(json.dumps(config))
        command = [os.environ["QUOTUM"], "serve", "--config", str(file)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL)
        assert self.process.stdout
        said: dict[str, Any] = json.loads(self.process.stdout.readline())
        self.grpc, self.http, self.admin = said["rls"]["grpc"], said["rls"]["http"], said["admin"]

    def get(self, port: str, path: str) -> tuple[int, str]:
        host = http.client.HTTPConnection(port, timeout=10)
        host.request("GET", path)
        response = host.getresponse()
        result = response.status, response.read().decode()
        host.close()
        return result

    def admits(self, key: str, value: str, hits: int) -> bool:
        """Calls the JSON endpoint, as a gateway without gRPC does. Returns whether the request is admitted."""
        request_body = {"domain": "llm", "descriptors": [{"entries": [{"key": key, "value": value}], "hitsAddend": hits}]}
        host = http.client.HTTPConnection(self.http, timeout=10)
        host.request("POST", "/json", json.dumps(request_body))
        response = host.getresponse()
        response.read()
        host.close()
        return response.status == 200

    def charge_count(self, domain: str, hits: int) -> int:
        """Returns how many charges of `hits` the pod has received. A charge over the limit is counted as a rejection."""
        kinds = json.loads(self.get(self.admin, "/status")[1])["callers"]
        return sum(kind["requests"] // hits + kind["refused"] for kind in kinds if kind["each"] == domain)

    def replace(self) -> None:
        """Shuts the pod down gracefully and starts a replacement."""
        self.process.terminate()
        self.process.wait(60)
        if self.process.stdout:
            self.process.stdout.close()
        self.start()

    def is_healthy(self) -> bool:
        return self.get(self.http, "/healthcheck")[0] == 200

    def set_paused(self, paused: bool) -> None:
        self.process.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        if self.process.stdout:
            self.process.stdout.close()


class Upstream(MockUpstream):
    """Counts the requests that it receives, and reports the usage that each request specifies."""

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self.lock = threading.Lock()
        super().__init__(self.respond, keep_alive=True)

    def respond(self, request: Request) -> Response:
        with self.lock:
            self.seen[request.headers["x-tenant"]] += 1
        return Response(headers={name: value for name in ("x-unused", "x-used") if (value := request.headers[name])})


class Envoy:
    """A real Envoy that calls the pods round-robin."""

    def __init__(self, folder: Path, name: str, pods: list[Pod], upstream: int) -> None:
        self.port = free_port(socket.SOCK_STREAM)
        file = folder / f"{name}.json"
        file.write_text(json.dumps(self.config(pods, upstream)))
        import envoy

        binary = Path(next(iter(envoy.__path__))) / "_bin" / "envoy"
        options = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "error", "-c", str(file)]
        self.process = subprocess.Popen([binary, *options], stdin=subprocess.DEVNULL)

    def config(self, pods: list[Pod], upstream: int) -> dict[str, Any]:
        def route(path: str, domain: str, *limits: dict[str, Any]) -> dict[str, Any]:
            kind = "type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute"
            per_route = {"@type": kind, "domain": domain, "rate_limits": list(limits)}
            return {
                "match": {"prefix": path},
                "route": {"cluster": "upstream"},
                "typed_per_filter_config": {"envoy.filters.http.ratelimit": per_route},
            }

        def limit(key: str, hits: str | int | None = None, at_end: bool = False, back: bool = False) -> dict[str, Any]:
            header = {"request_headers": {"header_name": "x-tenant", "descriptor_key": key}}
            found: dict[str, Any] = {"actions": [header], "apply_on_stream_done": at_end}
            if hits is not None:
                amount = {"number": hits} if isinstance(hits, int) else {"format": hits}
                found["hits_addend"] = {**amount, "is_negative_hits": back}
            return found

        limiter = {
            "@type": "type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit",
            "domain": "llm",
            "failure_mode_deny": True,
            "timeout": "1s",
            "rate_limit_service": {
                "grpc_service": {"envoy_grpc": {"cluster_name": "rls"}},
                "transport_api_version": "V3",
            },
        }
        routes = [
            route(
                "/estimated",
                "estimates",
                limit("budget", "%REQ(x-estimate)%"),
                limit("budget", "%RESP(x-unused)%", at_end=True, back=True),
            ),
            route("/told", "llm", limit("budget", 0), limit("budget", "%RESP(x-used)%", at_end=True)),
            route("/hourly", "llm", limit("hourly")),
            route("/", "llm", limit("tenant")),
        ]
        manager = {
            "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
            "stat_prefix": "in",
            "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
            "http_filters": [
                {"name": "envoy.filters.http.ratelimit", "typed_config": limiter},
                {
                    "name": "envoy.filters.http.router",
                    "typed_config": {"@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"},
                },
            ],
        }

        def address(port: int) -> dict[str, Any]:
            return {"socket_address": {"address": "127.0.0.1", "port_value": port}}

        def cluster(name: str, ports: list[int], **more: object) -> dict[str, Any]:
            hosts = [{"endpoint": {"address": address(port)}} for port in ports]
            assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": hosts}]}
            return {"name": name, "type": "STATIC", "connect_timeout": "1s", "load_assignment": assignment, **more}

        (options,) = (text for text in guide_steps.blocks("envoy", "text") if "connection_keepalive" in text)
        http2 = yaml.safe_load(options)["typed_extension_protocol_options"]
        check = {
            "timeout": "0.5s",
            "interval": "0.5s",
            "no_traffic_interval": "0.5s",
            "unhealthy_threshold": 1,
            "healthy_threshold": 1,
            "grpc_health_check": {"service_name": "ratelimit"},
        }
        grpc_ports = [int(pod.grpc.rsplit(":", 1)[1]) for pod in pods]
        return {
            "static_resources": {
                "listeners": [
                    {
                        "address": address(self.port),
                        "filter_chains": [
                            {
                                "filters": [
                                    {
                                        "name": "envoy.filters.network.http_connection_manager",
                                        "typed_config": manager,
                                    }
                                ]
                            }
                        ],
                    }
                ],
                "clusters": [
                    cluster("upstream", [upstream]),
                    cluster("rls", grpc_ports, typed_extension_protocol_options=http2, health_checks=[check]),
                ],
            }
        }

    def end(self) -> None:
        self.process.terminate()
        self.process.wait(30)


class Client:
    """One connection to an Envoy."""

    def __init__(self, envoy: Envoy) -> None:
        self.connection = http.client.HTTPConnection("127.0.0.1", envoy.port, timeout=30)

    def ask(self, path: str, tenant: str, **headers: int) -> int:
        named = {f"x-{name}": str(value) for name, value in headers.items()}
        self.connection.request("GET", path, headers={"x-tenant": tenant, **named})
        response = self.connection.getresponse()
        response.read()
        return response.status

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.connection.close()
