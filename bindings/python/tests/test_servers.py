"""One program under real uvicorn and gunicorn servers: the workers share the limit, and the pod leaves gracefully."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from machine import free_ports, in_a_window_with, until
from quotum import Denied, Limiter, Quota

pytestmark = pytest.mark.proxies

UVICORN = "uvicorn served:asgi --host 127.0.0.1 --port {port} --timeout-worker-healthcheck 45"
GUNICORN = "gunicorn --bind 127.0.0.1:{port} --workers 2"
ASGI = "--worker-class uvicorn.workers.UvicornWorker served:asgi"
# The command, and where the program joins.
SEVERAL = {
    "uvicorn-import": (f"{UVICORN} --workers 2", "import"),
    "uvicorn-lifespan": (f"{UVICORN} --workers 2", "lifespan"),
    "gunicorn": (f"{GUNICORN} served:wsgi", "import"),
    "gunicorn-preload": (f"{GUNICORN} --preload served:wsgi", "import"),
    "gunicorn-asgi": (f"{GUNICORN} {ASGI}", "import"),
    "gunicorn-asgi-preload-lifespan": (f"{GUNICORN} --preload {ASGI}", "lifespan"),
}
SERVERS = {**SEVERAL, "uvicorn-one-import": (UVICORN, "import"), "uvicorn-one-lifespan": (UVICORN, "lifespan")}


def get(port, path):
    """Returns the JSON response, or None if the server does not send one."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
        except (ConnectionError, http.client.HTTPException):
            return None
        assert response.status == 200, response.read()
        return json.load(response)


class Server:
    def __init__(self, command, join, log, environment):
        self.port, self.admin = free_ports(2)
        self.log = log
        self.takes_over = environment.get("QUOTUM_LOST_PODS") != "keep"
        own = {"JOIN": join, "QUOTUM_NODE": uuid.uuid4().hex, "QUOTUM_ADMIN_LISTEN": f"127.0.0.1:{self.admin}"}
        with log.open("w") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *command.format(port=self.port).split()],
                cwd=Path(__file__).parent,
                env={**os.environ, **own, **environment},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def send(self, path, count):
        with ThreadPoolExecutor(4) as pool:
            return [response for response in pool.map(lambda _: get(self.port, path), range(count)) if response]

    def admitted(self, path, count):
        return sum(response["admitted"] for response in self.send(path, count))

    def wait_for_workers(self, count):
        """Returns the process ids of the workers, once that many have admitted a request."""
        seen = set()

        def are_serving():
            seen.update(response["pid"] for response in self.send("/borrow/1", 8) if response["admitted"])
            return len(seen) >= count

        until(are_serving, 120)
        return seen

    def owner(self):
        return until(lambda: get(self.admin, "/status"))["pod"]["owner"]

    def wait_until_usage_is_stored(self):
        """By default, a crash can forget the pod's last second. With `lost_pods: keep`, it forgets nothing."""
        if self.takes_over:
            due = get(self.admin, "/status")["now_unix_ms"] + 1_000
            until(lambda: get(self.admin, "/status")["now_unix_ms"] >= due)

    def terminate(self):
        self.process.terminate()
        self.process.wait(60)

    def kill(self):
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


@pytest.fixture
def serve(tmp_path):
    in_a_window_with(90.0, 600.0)
    servers = []

    def start(command, join, **environment):
        servers.append(Server(command, join, tmp_path / f"{len(servers)}.log", environment))
        return servers[-1]

    yield start
    for server in servers:
        with contextlib.suppress(subprocess.TimeoutExpired):
            server.terminate()
        server.kill()
        print(server.log.read_text())


def gossip(own, *others):
    return {"QUOTUM_SEEDS": ",".join([own, *others]), "QUOTUM_GOSSIP_LISTEN": own}


def addresses(count):
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


@pytest.fixture(params=["no-seeds", "seeds"])
def one_pod(request):
    """The environment of a pod that has no peer to remember what it spent."""
    return gossip(*addresses(1)) if request.param == "seeds" else {}


@pytest.fixture(params=["default", "keep"])
def killed_pod(request, one_pod):
    """The environment of `one_pod`, with and without the takeover."""
    return {**one_pod, "QUOTUM_LOST_PODS": "keep"} if request.param == "keep" else one_pod


@pytest.fixture
def peer():
    """Another pod, and the environment of a server that joins it."""
    own, other = addresses(2)
    with Limiter({"gpt": Quota("tokens", 10_000, window=600.0)}, wait=5.0) as limiter:
        limiter.callers("user", {"rpm": 5})
        limiter.join(seeds=[own, other], listen=own, node=own)
        yield limiter, {**gossip(other, own), "WAIT": "5"}


def can_spend(limiter, tokens):
    try:
        limiter.acquire("gpt", tokens).refund()
    except Denied:
        return False
    return True


@pytest.mark.parametrize("name", SEVERAL)
def test_workers_share_the_limit(serve, one_pod, name):
    server = serve(*SEVERAL[name], **one_pod)
    server.wait_for_workers(2)
    assert server.admitted("/spend/250", 50) == 40
    # Neither worker has anything left.
    refusing = set()

    def both_refuse():
        responses = server.send("/spend/250", 8)
        assert not any(response["admitted"] for response in responses)
        refusing.update(response["pid"] for response in responses)
        return len(refusing) == 2

    until(both_refuse, 60)
    in_a_window_with(5.0)
    assert server.admitted("/user/alice", 20) == 5


@pytest.mark.parametrize("name", SERVERS)
def test_sigterm_transfers_the_quota_to_another_pod(serve, peer, name):
    limiter, environment = peer
    server = serve(*SERVERS[name], **environment)
    server.wait_for_workers(2 if name in SEVERAL else 1)
    assert server.admitted("/spend/100", 10) == 10
    # This moves the remaining quota to the server.
    until(lambda: server.admitted("/borrow/9000", 1))
    server.terminate()
    until(lambda: can_spend(limiter, 9_000), 10)
    assert not can_spend(limiter, 9_001)


@pytest.mark.parametrize("name", ["uvicorn-lifespan", "gunicorn"])
def test_another_worker_continues_when_the_owner_is_killed(serve, killed_pod, name):
    server = serve(*SEVERAL[name], **killed_pod)
    server.wait_for_workers(2)
    assert server.admitted("/spend/100", 20) == 20
    server.wait_until_usage_is_stored()
    killed = server.owner()
    os.kill(killed, signal.SIGKILL)
    until(lambda: server.owner() != killed)
    server.wait_for_workers(1)
    # A crash loses at most 12.5% of the remaining quota.
    assert 70 <= server.admitted("/spend/100", 120) <= 80


@pytest.mark.parametrize("name", ["uvicorn-lifespan", "gunicorn"])
def test_the_window_is_not_repeated_when_all_workers_are_killed(serve, killed_pod, name):
    server = serve(*SEVERAL[name], **killed_pod)
    workers = server.wait_for_workers(2)
    assert server.admitted("/spend/100", 20) == 20
    server.wait_until_usage_is_stored()
    # Stopped first, so that neither takes over from the other.
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for worker in workers:
            os.kill(worker, number)
    server.wait_for_workers(1)
    assert 70 <= server.admitted("/spend/100", 120) <= 80


def test_callers_get_their_minute_again_after_a_killed_owner_only_by_default(serve, killed_pod):
    server = serve(*SEVERAL["gunicorn"], **killed_pod)
    server.wait_for_workers(2)
    in_a_window_with(15.0)
    assert server.admitted("/user/alice", 10) == 5
    killed = server.owner()
    os.kill(killed, signal.SIGKILL)
    until(lambda: server.owner() != killed)
    # A caller's minute is not stored.
    assert server.admitted("/user/alice", 10) in (range(1, 6) if server.takes_over else [0])


@pytest.mark.parametrize("preload", ["", "--preload"])
def test_recycled_workers_neither_repeat_nor_lose_the_window(serve, one_pod, preload):
    server = serve(f"{GUNICORN} {preload} --max-requests 20 --max-requests-jitter 10 served:wsgi", "import", **one_pod)
    server.wait_for_workers(2)
    responses = server.send("/spend/100", 200)
    assert len({response["pid"] for response in responses}) > 4
    assert 90 <= sum(response["admitted"] for response in responses) <= 100


def test_a_recycled_owner_keeps_the_fleet_within_the_limit(serve, peer):
    limiter, environment = peer
    server = serve(*SEVERAL["gunicorn"], **environment)
    server.wait_for_workers(2)
    assert server.admitted("/spend/100", 20) == 20
    recycled = server.owner()
    os.kill(recycled, signal.SIGTERM)
    until(lambda: server.owner() != recycled)
    until(lambda: server.admitted("/spend/8000", 1))
    assert not can_spend(limiter, 1)


@pytest.mark.parametrize("name", ["uvicorn-one-lifespan", "gunicorn-preload"])
def test_a_killed_server_continues_from_its_state_directory(serve, killed_pod, name, tmp_path):
    environment = {**killed_pod, "QUOTUM_NODE": uuid.uuid4().hex, "QUOTUM_STATE_DIR": str(tmp_path / "state")}
    server = serve(*SERVERS[name], **environment)
    server.wait_for_workers(1)
    assert server.admitted("/spend/100", 60) == 60
    server.wait_until_usage_is_stored()
    server.kill()
    server = serve(*SERVERS[name], **environment)
    server.wait_for_workers(1)
    assert 35 <= server.admitted("/spend/100", 100) <= 40


def test_without_a_state_directory_a_restart_resets_usage(serve):
    environment = {**gossip(*addresses(1)), "QUOTUM_NODE": uuid.uuid4().hex}
    for _ in range(2):
        server = serve(*SEVERAL["gunicorn"], **environment)
        server.wait_for_workers(1)
        assert server.admitted("/spend/10000", 2) == 1
        server.terminate()


def test_first_window_is_read_from_the_environment(serve):
    server = serve(*SERVERS["uvicorn-one-import"], **gossip(*addresses(1)), QUOTUM_FIRST_WINDOW="wait")
    until(lambda: server.send("/borrow/1", 1) and get(server.admin, "/status")["ready"], 60)
    assert server.admitted("/spend/1", 4) == 0


def test_warnings_are_in_the_log(serve):
    # Nothing listens at the second address.
    server = serve(*SERVERS["uvicorn-one-import"], **gossip(*addresses(2)), QUOTUM_PATIENCE="1s")
    until(lambda: "WARN" in server.log.read_text() and "gave_up" in server.log.read_text(), 25)
