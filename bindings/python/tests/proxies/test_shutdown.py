"""A real proxy with two workers logs quotum's warnings, and leaves its fleet on SIGTERM."""

from __future__ import annotations

import json
from contextlib import closing
from urllib.request import urlopen

from fleet import START_WITHIN, Proxy, Stub, config, deployment
from machine import free_ports, starting, until
from quotum import Limiter


def status(port):
    try:
        with urlopen(f"http://127.0.0.1:{port}/status", timeout=5.0) as response:
            return json.load(response)
    except OSError:
        return {}


def test_a_proxy_with_workers_logs_warnings_and_leaves_on_sigterm(monkeypatch):
    own, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    admin, peer_admin = free_ports(2)
    environment = {
        "QUOTUM_SEEDS": f"{own},{other}",
        "QUOTUM_GOSSIP_LISTEN": own,
        "QUOTUM_ADMIN_LISTEN": f"127.0.0.1:{admin}",
        "QUOTUM_PATIENCE": "1s",
    }
    arguments = ["--num_workers", "2", "--timeout_worker_healthcheck", "300"]
    with (
        starting(),
        closing(Stub()) as stub,
        closing(Proxy(config(deployment(stub.base, number="gpt", tpm=5_000)), environment, arguments)) as proxy,
        Limiter({"gpt": {"tpm": 5_000}}) as peer,
    ):
        proxy.wait()
        until(lambda: status(admin).get("pod", {}).get("workers") == 2, START_WITHIN, "the second worker")
        until(lambda: "gave_up" in proxy.log.read_text(), what="the warning about the silent peer")
        monkeypatch.setenv("QUOTUM_ADMIN_LISTEN", f"127.0.0.1:{peer_admin}")
        peer.join(seeds=[own, other], listen=other, node=other)
        until(lambda: status(peer_admin).get("peers"), what="the proxy as a peer")
        proxy.process.terminate()
        proxy.process.wait(120)
        until(lambda: all(one["gone_from_unix_ms"] is not None for one in status(peer_admin)["peers"]), 10.0, "the goodbye")
