"""Three real LiteLLM proxies share 4 slots, under overload, a rolling update and a `kill -9`. Run it with `-s` for figures."""

from __future__ import annotations

import json
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx

from fleet import Fleet, config, deployment
from machine import measuring, starting, until

SLOTS, CLIENTS = 4, 12
MEASURED_SECONDS = 60
BODY = {"model": "gpt", "messages": [{"role": "user", "content": "Hello."}], "stream": True}


def written(base):
    return config(deployment(base, number="gpt", about={"quotum": {"max_parallel_requests": SLOTS, "wait": 120}}))


def call(fleet, number, stop, outcomes):
    """Sends streams of 1 to 40 s, with a median of 3 s, one after another to the pods that are up."""
    lengths = random.Random(number)
    with httpx.Client(trust_env=False, timeout=300.0, limits=httpx.Limits(max_keepalive_connections=0)) as client:
        while not stop.is_set():
            seconds = min(40.0, max(1.0, 3.0 * lengths.lognormvariate(0.0, 1.0)))
            headers = {"authorization": "Bearer sk-test", "x-stub-body-ms": str(int(seconds * 1_000))}
            try:
                url = f"{lengths.choice(fleet.urls())}/v1/chat/completions"
                response = client.post(url, json=BODY, headers=headers)
                if response.status_code == 429 and "shutting down" in response.text and not url.startswith(tuple(fleet.urls())):
                    outcomes.append("shutting down")  # A pod that has left the load balancer rejects its queue.
                    continue
                outcomes.append("complete" if "[DONE]" in response.text else str(response.status_code))
            except httpx.TransportError:
                outcomes.append("lost")


def slot_time(records, start, end):
    """Returns the part of the slots' time between two Unix times in which a request was open at the upstream."""
    used = 0.0
    for record in records:
        arrived = record["arrived_unix_ms"] / 1_000
        ended = end if record["service_us"] is None else arrived + record["service_us"] / 1e6
        used += max(0.0, min(end, ended) - max(start, arrived))
    return used / (SLOTS * (end - start))


def test_three_proxies_share_four_slots():
    stop, outcomes = threading.Event(), []
    with starting():
        fleet = Fleet(3, written)
    with closing(fleet), ThreadPoolExecutor(CLIENTS) as pool:

        def upstream():
            return httpx.get(f"http://{fleet.stub.address}/_open").json()

        with starting():
            fleet.wait().warm_up()
        clients = [pool.submit(call, fleet, number, stop, outcomes) for number in range(CLIENTS)]
        try:
            with measuring():
                until(lambda: upstream()["open"] == SLOTS, what="a full upstream")
                start = time.time()
                stop.wait(MEASURED_SECONDS)
                used = slot_time(fleet.stub.ledger(), start, time.time())
            assert set(outcomes) == {"complete"}
            start = time.time()
            for number in range(3):
                fleet.leave(number)
                fleet.pods[number].process.wait(300)
                fleet.restart(number)
                until(lambda: all(map(fleet.knows_all, fleet.admin)), 120.0, "the fleet")
            used_in_rollout = slot_time(fleet.stub.ledger(), start, time.time())
            after_rollout = Counter(outcomes)

            def running():
                status = httpx.get(f"http://127.0.0.1:{fleet.admin[0]}/status").json()
                return status["limits"][0]["slots"]["in_flight"]

            until(running, 120.0, "a request on the pod that is killed")
            fleet.kill(0)
            fleet.restart(0)
            until(lambda: all(map(fleet.knows_all, fleet.admin)), 120.0, "the fleet")
            until(running, 120.0, "a request on the restarted pod")
            until(lambda: upstream()["open"] == SLOTS, 60.0, "the return of all slots")
        finally:
            stop.set()
        for client in clients:
            client.result()
        peak = upstream()["peak"]
        figures = {"peak": peak, "slot_time": round(used, 3), "slot_time_in_rollout": round(used_in_rollout, 3)}
        print(json.dumps({**figures, "after_rollout": after_rollout, "after_kill": Counter(outcomes)}))
        assert peak == SLOTS
        assert used >= 0.95
        assert after_rollout.keys() <= {"complete", "lost", "shutting down"}
