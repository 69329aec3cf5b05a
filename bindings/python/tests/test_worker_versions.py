"""Tests of the version check between a pod's processes. A plain socket plays the process of the other version."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TextIO

import pytest

from machine import in_a_window_with, until
from quotum import Denied, Limiter, Quota, __version__
from quotum._quotum import Pod

TIMEOUT = 30.0
MASK = 2**64 - 1

# The deployments of `limiter()`, as 0.8.0 writes them into the pod's identity.
LIMITS = (
    '{"gpt":{"quotas":[{"unit":"tokens","amount":1000,"window":{"secs":600,"nanos":0},"kind":"fixed","parts":null,'
    '"burst":null,"zone":null,"at_once":false}],"max_parallel_requests":null,"mode":"strict",'
    '"wait":{"secs":0,"nanos":20000000},"edge":{"secs":0,"nanos":50000000},"classes":{},"guarantees":{}}}'
)
DEPLOYMENTS = json.dumps([{"id": "gpt", "model_name": "chat", "tpm": 10_000, "terms": {"edge": 0.0}}])

# The field that another version adds to its first line, and the name of that version in the error.
other_versions = pytest.mark.parametrize(
    ("field", "other"),
    [
        ({}, "0.8.0 or earlier (message format 1)"),
        ({"version": f"{__version__} (message format 999)"}, f"{__version__} (message format 999)"),
    ],
)


@pytest.fixture(autouse=True)
def fleet(monkeypatch) -> str:
    """Gives the test its own pod, and returns the settings that identify it."""
    node = uuid.uuid4().hex
    monkeypatch.setenv("QUOTUM_NODE", node)
    return "\0".join(["quotum", node, "[::]:7946", "None"])


def socket_name(identity: str) -> str:
    """Returns the name at which every release looks for its pod. It contains the identity's FNV-1a, mixed by SplitMix64."""
    value = 0xCBF29CE484222325
    for byte in identity.encode():
        value = (value ^ byte) * 0x100000001B3 & MASK

    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & MASK
    value = (value ^ value >> 27) * 0x94D049BB133111EB & MASK
    return f"\0quotum-{os.getuid()}-{value ^ value >> 31:016x}"


def socket_of_limiter(fleet: str) -> str:
    return socket_name("\0".join(["limiter", fleet, f"parent {os.getppid()}", LIMITS, "1"]))


def limiter() -> Limiter:
    return Limiter({"gpt": Quota("tokens", 1_000, window=600.0)})


def send(lines: TextIO, message: dict[str, Any]) -> None:
    print(json.dumps(message), file=lines, flush=True)


def answer_one_worker(listener: socket.socket, field: dict[str, str]) -> None:
    connection, _ = listener.accept()
    connection.settimeout(TIMEOUT)
    with connection, connection.makefile("rw") as lines:
        # An owner of 0.8.0 disconnects unless this is one of its requests.
        greeting = json.loads(lines.readline())
        assert greeting["body"] == "ready"

        send(lines, {"number": greeting["number"], "body": {"ready": True}, **field})
        assert lines.read() == "", "the worker sent a request to another version"


@contextmanager
def other_owner(name: str, field: dict[str, str]) -> Iterator[None]:
    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(TIMEOUT)
        listener.bind(name)
        listener.listen()

        answered = threads.submit(answer_one_worker, listener, field)
        yield
        answered.result()


def assert_names_both_versions(message: str, other: str) -> None:
    assert f"process {os.getpid()} runs {__version__} (message format " in message
    assert f"runs {other}. Install the same version for both" in message


async def reserve(pod: Pod) -> None:
    await pod.reserve([["gpt"]], "completions", json.dumps({"model": "gpt", "prompt": "", "max_tokens": 100}))


@other_versions
def test_join_fails_if_the_owner_has_another_version(fleet, field, other):
    with other_owner(socket_of_limiter(fleet), field), pytest.raises(ValueError) as error:
        limiter().join()

    assert_names_both_versions(str(error.value), other)


@other_versions
def test_the_owner_rejects_a_worker_of_another_version_and_logs_it_once(fleet, field, other, capfd):
    declaration = {"direct": {"Declare": {"deployments": json.loads(LIMITS.replace("1000", "5")), "templates": []}}}
    with limiter() as owner:
        owner.join()

        for _ in range(2):
            with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rw") as lines:
                connection.settimeout(TIMEOUT)
                connection.connect(socket_of_limiter(fleet))
                send(lines, {"number": 0, "body": declaration, **field})
                [reply] = map(json.loads, lines)

            # A worker of 0.8.0 raises the text in this reply.
            assert reply["number"] == 0
            assert_names_both_versions(reply["body"]["wrong"], other)

        assert capfd.readouterr().err.count(reply["body"]["wrong"]) == 1
        assert owner.acquire("gpt", 900).tokens == 900


def test_the_callback_rejects_requests_beside_another_version_and_then_succeeds_it(fleet, capfd, monkeypatch):
    monkeypatch.setenv("QUOTUM_LOST_PODS", "keep")
    in_a_window_with(20.0)
    pod = Pod()
    with other_owner(socket_name(fleet), {}):
        pod.declare(DEPLOYMENTS)
        until(lambda: "different versions of quotum" in capfd.readouterr().err)
        with pytest.raises(Denied, match="different versions of quotum"):
            asyncio.run(reserve(pod))

    # The other owner may have spent this minute's quota.
    until(lambda: pod.seat == "owner")
    with pytest.raises(Denied) as denied:
        asyncio.run(reserve(pod))
    assert denied.value.reason == "exhausted"
    pod.leave()


def test_a_worker_of_the_same_version_charges_and_reports_through_the_owner():
    in_a_window_with(10.0)
    owner, guest = Pod(), Pod()
    owner.declare(DEPLOYMENTS)
    until(lambda: owner.seat == "owner")
    guest.declare(DEPLOYMENTS)
    until(lambda: guest.seat == "guest")

    guest.charge("gpt", "[]", (700, 0, 0, 700))
    guest.report(json.dumps({"model": "chat", "deployment": "gpt", "event": "ended", "status": 418}))

    assert json.loads(guest.status())["limits"][0]["quotas"][0]["used"] == 700
    assert '"418"' in guest.metrics()
    guest.leave()
    owner.leave()
