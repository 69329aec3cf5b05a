"""Overloads three pods of the Rust example, and judges them by a token bucket that counts as OpenAI does."""

import contextlib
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
# OpenAI counts the larger of the prompt and max_tokens. Responses are shorter, so pods that count usage overdraw the bucket.
MAX_TOKENS, COMPLETION = 2_000, completion(300, 200)
# A busy machine can delay an admitted request by this long.
TRANSIT_SECONDS = 0.5
arrivals: list[float] = []
encodings: set[str] = set()


def window() -> int:
    return int(time.time() // WINDOW_SECONDS)


def respond(request: Request) -> Response:
    arrivals.append(time.time())
    encodings.add(request.headers.get("accept-encoding", ""))
    return Response(COMPLETION)


def highest_level() -> float:
    """Returns the most that the requests drew from a bucket that refills at the limit's rate, as a share of the limit."""
    highest = used = previous = 0.0
    for arrival in sorted(arrivals):
        used = max(0.0, used - (arrival - previous) / WINDOW_SECONDS) + MAX_TOKENS / LIMIT
        highest, previous = max(highest, used), arrival
    return highest


def overload(clients: list[openai.OpenAI], user: int, last_window: int) -> None:
    request = {"model": "gpt-4o", "max_tokens": MAX_TOKENS, "messages": [{"role": "user", "content": "word " * 293}]}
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

    counts = Counter(int(arrival // WINDOW_SECONDS) for arrival in arrivals)
    whole = [counts[first + number] * MAX_TOKENS / LIMIT for number in range(WINDOWS)]
    print(f"share of the limit in each whole window: {whole}, and of the bucket at most: {highest_level():.2f}")
    assert highest_level() <= 1 + TRANSIT_SECONDS / WINDOW_SECONDS
    # The first window can include the initial burst, and the others differ in their number of refills.
    assert statistics.mean(whole[1:]) >= 0.95
    assert not any("gzip" in each for each in encodings), "a compressed response would hide its usage"


if __name__ == "__main__":
    with contextlib.ExitStack() as cleanup:
        main(sys.argv[1], sys.argv[2], cleanup)
