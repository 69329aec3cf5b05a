"""Overloads three pods of the Rust example, and checks each window at an upstream that compresses when it may."""

import contextlib
import gzip
import json
import random
import socket
import statistics
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import openai

from mock_upstream import MockUpstream, Request, Response, completion
from pods import free_address, status_of, until

LIMIT, WINDOW_SECONDS, WINDOWS, CLIENTS = 100_000, 5, 5, 30
# Requests set no max_tokens, and responses are four times as long as the largest first estimate.
COMPLETION = completion(300, 2_000)
arrivals: list[int] = []


def window() -> int:
    return int(time.time() // WINDOW_SECONDS)


def respond(request: Request) -> Response:
    arrivals.append(window())
    if "gzip" in request.headers.get("accept-encoding", ""):
        return Response(gzip.compress(json.dumps(COMPLETION).encode()), headers={"content-encoding": "gzip"})
    return Response(COMPLETION)


def overload(clients: list[openai.OpenAI], user: int, last_window: int) -> None:
    request = {"model": "gpt-4o", "messages": [{"role": "user", "content": "word " * 293}]}
    while window() <= last_window:
        with contextlib.suppress(openai.RateLimitError):
            response = random.choice(clients).chat.completions.create(**request, extra_headers={"x-user": str(user)})
            assert response.choices[0].message.content == "ok"


def main(quotum: str, example: str, stack: contextlib.ExitStack) -> None:
    proxies, admins, seeds = (
        [free_address(f"127.59.{net}.{pod}", kind) for pod in (1, 2, 3)]
        for net, kind in enumerate([socket.SOCK_STREAM, socket.SOCK_STREAM, socket.SOCK_DGRAM])
    )
    env = {"TOKENS": str(LIMIT), "WINDOW_SECONDS": str(WINDOW_SECONDS), "QUOTUM_SEEDS": ",".join(seeds)}
    env["UPSTREAM"] = stack.enter_context(MockUpstream(respond)).base
    pods = []
    for proxy, admin, seed in zip(proxies, admins, seeds):
        own = {"LISTEN": proxy, "QUOTUM_ADMIN_LISTEN": admin, "QUOTUM_GOSSIP_LISTEN": seed, "QUOTUM_NODE": f"pod-{len(pods)}"}
        pods.append(subprocess.Popen([example], env=env | own))
        stack.callback(pods[-1].kill)
    until("the pods are ready", lambda: all(status_of(admin, "/readyz") == 200 for admin in admins))

    clients, first = [openai.OpenAI(base_url=f"http://{proxy}/v1", api_key="test") for proxy in proxies], window() + 1
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(lambda user: overload(clients, user, first + WINDOWS - 1), range(CLIENTS)))
    status = subprocess.check_output([quotum, "status", "--admin", admins[0]], text=True)
    print(status)
    assert "gpt-4o" in status and "pod-2" in status
    for pod in pods:
        pod.terminate()
        assert pod.wait(60) == 0

    used = {number: count * COMPLETION["usage"]["total_tokens"] / LIMIT for number, count in Counter(arrivals).items()}
    whole = [used.get(first + number, 0.0) for number in range(WINDOWS)]
    print(f"share of the limit in each whole window: {whole}")
    assert max(used.values()) <= 1.0, used
    assert statistics.median(whole) >= 0.95


if __name__ == "__main__":
    with contextlib.ExitStack() as cleanup:
        main(sys.argv[1], sys.argv[2], cleanup)
