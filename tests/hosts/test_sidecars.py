"""Real gateways with sidecars, set up as in docs/sidecar.md and judged by the upstream's count."""

import json
import unittest
from concurrent.futures import ThreadPoolExecutor

from hosts import KEY, LIMIT, MODEL, Fleet
from pods import status_of

CHAT = json.dumps({"model": MODEL, "max_tokens": 5, "messages": [{"role": "user", "content": "hello"}]})


def steady(fleet, urls):
    """Returns the verdict under steady overload, and each window's share of the limit."""
    report = fleet.verify(urls, "--workload", "steady")
    assert report["workloads"] and report["workloads"][0]["failed"] == 0, f"{report}\n{fleet.logs()}"
    return report["verdict"], report["workloads"][0]["windows"]


def statuses(address, count, headers):
    headers = {"authorization": f"Bearer {KEY}", "content-type": "application/json"} | headers
    return [status_of(address, "/v1/chat/completions", CHAT, headers) for _ in range(count)]


class Portkey(unittest.TestCase):
    def test_three_replicas_share_the_limit(self):
        with Fleet(window=10) as fleet:
            urls = [fleet.portkey(fleet.proxy()) for _ in range(3)]
            fleet.wait()
            _, windows = steady(fleet, urls)
        print(windows)
        # In so short a window, a slow moment at a boundary costs several percent.
        self.assertTrue(all(0.85 <= used <= 1.0 for used in windows), windows)

    def test_a_forwarded_user_has_its_own_limit(self):
        with Fleet(pods=1) as fleet:
            fleet.stub()
            url = fleet.portkey(fleet.proxy(user_header="x-user"))
            fleet.wait()
            for user in ("first", "second"):
                self.assertEqual(statuses(url, 3, {"x-quotum-key": KEY, "x-user": user}), [200, 200, 429])


class LiteLLM(unittest.TestCase):
    def test_fleets_with_sidecars_share_the_limit(self):
        self.check({"python": ["python"] * 3, "rust": ["rust"] * 3, "mixed": ["python", "rust", "portkey", "callback"]})

    def test_verify_shows_the_effect_of_the_callback(self):
        self.check({"alone": ["alone"] * 3, "callback": ["callback"] * 3})

    def check(self, kinds):
        def replica(fleet, kind):
            if kind == "alone":
                checks = {"optional_pre_call_checks": ["enforce_model_rate_limits"]}
                return fleet.litellm(fleet.upstream, params={"tpm": LIMIT}, router_settings=checks)
            upstream = fleet.upstream if kind == "callback" else fleet.proxy()
            return fleet.portkey(upstream) if kind == "portkey" else fleet.litellm(upstream, kind)

        fleets = [self.enterContext(Fleet(len(replicas))) for replicas in kinds.values()]
        urls = [[replica(fleet, kind) for kind in replicas] for fleet, replicas in zip(fleets, kinds.values())]
        for fleet in fleets:
            fleet.wait()
        with ThreadPoolExecutor(len(fleets)) as pool:
            results = dict(zip(kinds, pool.map(steady, fleets, urls)))
        print(results)
        for name, (verdict, windows) in results.items():
            expected, least, most = ("exceeded", 2.8, 3.4) if name == "alone" else ("pass", 0.95, 1.0)
            self.assertTrue(verdict == expected and all(least <= used <= most for used in windows), name)

    def test_the_user_of_a_key_is_forwarded(self):
        with Fleet(pods=1) as fleet:
            fleet.stub()
            url = fleet.litellm(
                fleet.proxy(user_header="x-litellm-user_api_key_user_id"),
                params={"extra_headers": {"x-quotum-key": KEY}},
                litellm_settings={"add_user_information_to_llm_headers": True},
                general_settings={"forward_client_headers_to_llm_api": True},
            )
            fleet.wait()
            self.assertEqual(statuses(url, 3, {}), [200, 200, 429], fleet.logs())
