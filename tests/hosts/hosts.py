"""Fleets of real gateways and quotum pods, as processes in the network namespace of `run`."""

import contextlib
import hashlib
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

from pods import status_of

QUOTUM, INSTALLED = os.environ["QUOTUM"], Path(os.environ["HOSTS"])
MODEL, LIMIT, KEY = "gpt-4o", 100_000, "sk-0123456789abcdef0123456789abcdef"
STARTUP_SECONDS = 600

# Nothing else listens in this namespace, and these ports are below those of outgoing connections.
_ports = itertools.count(10_000)


def has_share(admin: str) -> bool:
    """A pod that has stopped waiting for a slow peer is ready, but has no share until the next window."""
    with urllib.request.urlopen(f"http://{admin}/status", timeout=60) as response:
        return bool(json.load(response)["has_share"])


def new_address() -> str:
    return f"127.0.0.1:{next(_ports)}"


def get(address: str, path: str) -> Any:
    with urllib.request.urlopen(f"http://{address}{path}", timeout=60) as response:
        return json.load(response)


def kill(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class Fleet(contextlib.ExitStack):
    """Gateways in front of one upstream address. `pods` of them are or contain quotum."""

    def __init__(self, pods: int = 3, window: int = 60, **variables: str) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.window, self.upstream = window, new_address()
        self.seeds = [new_address() for _ in range(pods)]
        self.admins: list[str] = []
        self.model, self.variables = MODEL, variables
        self.processes: list[subprocess.Popen[bytes]] = []
        self.probes: list[tuple[str, str]] = []

    def write(self, content: object) -> str:
        with tempfile.NamedTemporaryFile("w", dir=self.folder, suffix=".yaml", delete=False) as file:
            json.dump(content, file)
        return file.name

    def start(self, *command: str | Path, **env: str) -> None:
        with (self.folder / f"{len(self.processes)}.log").open("w") as log:
            process = subprocess.Popen(
                command, env=os.environ | env, cwd=self.folder, stdout=log, stderr=log, start_new_session=True
            )
        self.processes.append(process)
        self.callback(kill, process)

    def logs(self) -> str:
        return "".join(f"--- {path.name}\n{path.read_text()[-2000:]}" for path in sorted(self.folder.glob("*.log")))

    def wait(self) -> None:
        deadline = time.monotonic() + STARTUP_SECONDS
        # LiteLLM's Rust server has no health check, and returns 501 once it listens.
        while any(status_of(*probe) not in (200, 501) for probe in self.probes) or not all(map(has_share, self.admins)):
            assert time.monotonic() < deadline and all(it.poll() is None for it in self.processes), self.logs()
            time.sleep(0.5)

    def stub(self) -> None:
        self.start(QUOTUM, "stub", "--listen", self.upstream)
        self.probes.append((self.upstream, "/v1/models"))

    def pod_variables(self) -> dict[str, str]:
        number, admin = len(self.admins), new_address()
        self.admins.append(admin)
        self.probes.append((admin, "/readyz"))
        own = {"QUOTUM_NODE": f"pod-{number}", "QUOTUM_GOSSIP_LISTEN": self.seeds[number], "QUOTUM_ADMIN_LISTEN": admin}
        return own | {"QUOTUM_SEEDS": ",".join(self.seeds)} | self.variables

    def proxy(self, deployments: list[dict[str, Any]] | None = None, user_header: str = "", requires_key: bool = False) -> str:
        """Starts `quotum serve`. With `user_header`, it requires KEY and allows each user two requests."""
        limits = [{"unit": "tokens", "amount": LIMIT, "window": f"{self.window}s"}]
        usual = {"id": "one", "model": MODEL, "upstream": f"http://{self.upstream}/v1", "auth": "passthrough", "limits": limits}
        if self.window < 60:
            usual["wait"] = f"{self.window * 1000 // 12}ms"
        proxy = {"listen": new_address()}
        key = {"sha256": hashlib.sha256(KEY.encode()).hexdigest()}
        if user_header:
            rule = {"each": "user", "limits": [{"unit": "requests", "amount": 2, "kind": "year"}]}
            proxy["callers_file"] = self.write({"keys": [key | {"gateway": {"user": user_header}}], "callers": [rule]})
        elif requires_key:
            proxy["callers_file"] = self.write({"keys": [key]})
        config = self.write({"proxy": proxy, "deployments": deployments or [usual]})
        self.start(QUOTUM, "serve", "--config", config, **self.pod_variables())
        return proxy["listen"]

    def limited_proxy(self, provider: str = "none", is_per_key: bool = False) -> str:
        """Starts `quotum serve` with its own key for the upstream, and with the limit on the deployment or on KEY."""
        limited = {"limits": [{"unit": "tokens", "amount": LIMIT, "window": f"{self.window}s"}]}
        key = {"sha256": hashlib.sha256(KEY.encode()).hexdigest()} | (limited if is_per_key else {})
        deployment = {"model": self.model, "upstream": f"http://{self.upstream}/v1", "provider": provider}
        proxy = {"listen": new_address(), "callers_file": self.write({"overruns": "prevent", "keys": [key]})}
        config = {"proxy": proxy, "deployments": [deployment | ({"unlimited": True} if is_per_key else limited)]}
        self.start(QUOTUM, "serve", "--config", self.write(config), **self.pod_variables())
        return proxy["listen"]

    def litellm(self, upstream: str, kind: str = "python", params: dict[str, Any] | None = None, **sections: Any) -> str:
        """Starts LiteLLM's server: `python`, `rust`, or `callback` for the first with quotum's callback.

        The Rust server answers only Anthropic's API itself, so its address is returned with that path.
        """
        model, path = ("anthropic", "") if kind == "rust" else ("openai", "/v1")
        params = {"model": f"{model}/{MODEL}", "api_base": f"http://{upstream}{path}", "api_key": "none"} | (params or {})
        config = {"model_list": [{"model_name": MODEL, "litellm_params": params, "model_info": {"id": "one"}}]} | sections
        config["router_settings"] = {"num_retries": 0, "disable_cooldowns": True} | sections.get("router_settings", {})
        env = {
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
            "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
            "LITELLM_LOG": "CRITICAL",
        }
        env |= {"LITELLM_MASTER_KEY": KEY, "AWS_EC2_METADATA_DISABLED": "true"}
        if kind == "callback":
            params["tpm"], config["litellm_settings"] = LIMIT, {"callbacks": ["quotum.litellm.handler"]}
            env |= self.pod_variables()
        address = new_address()
        host, port = address.split(":")
        programs = Path(sys.executable).parent
        if kind == "rust":
            file = self.write(config | {"general_settings": {"master_key": KEY}})
            self.start(programs / "litellm-gateway", HOST=host, PORT=port, LITELLM_CONFIG=file, RUST_LOG="error", **env)
            self.probes.append((address, "/"))
            return f"{address}/v1/messages"
        self.start(programs / "litellm", "--config", self.write(config), "--host", host, "--port", port, **env)
        self.probes.append((address, "/health/readiness"))
        return address

    def portkey(self, upstream: str) -> str:
        """Starts Portkey. In a pod every sidecar has the same address, so `ingress.mjs` adds this one's to each request."""
        address = new_address()
        config = {
            "provider": "openai",
            "api_key": "none",
            "custom_host": f"http://{upstream}/v1",
            "forward_headers": ["x-quotum-key", "x-user"],
        }
        server = INSTALLED / "portkey/node_modules/@portkey-ai/gateway/build/start-server.js"
        ingress = Path(__file__).with_name("ingress.mjs")
        self.start(
            "node", "--import", ingress, server, "--headless", f"--port={address.split(':')[1]}", CONFIG=json.dumps(config)
        )
        self.probes.append((address, "/"))
        return address

    def verify(self, urls: list[str], *flags: str) -> Any:
        """Returns the report of `quotum verify`."""
        command = [QUOTUM, "verify", "--url", ",".join(urls), "--model", self.model, "--limit", str(LIMIT), "--json", *flags]
        command += ["--window", f"{self.window}s", "--listen", self.upstream, "--header", f"authorization: Bearer {KEY}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=30 * self.window)
        return json.loads(result.stdout) if result.stdout else {"verdict": "none", "message": result.stderr, "workloads": []}
