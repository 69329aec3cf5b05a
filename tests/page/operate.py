"""An operator's use of the admin page, on the pod with 50 deployments that `run` has started.

Usage: operate.py QUOTUM PAGE PROXY PID, with the operator's key in QUOTUM_ADMIN_KEY. The last step ends the pod.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from browser import Browser

PHONE = (320, 700)
DESKTOP = (1280, 900)


@dataclass
class Pod:
    quotum: str
    page: str
    proxy: str
    pid: int

    def budget(self, *arguments: str) -> None:
        subprocess.run([self.quotum, "budget", "--admin", self.page, *arguments], check=True, stdout=subprocess.DEVNULL)

    def chat(self, model: str, team: str) -> int:
        body = {"model": model, "max_tokens": 20, "messages": [{"role": "user", "content": "hello"}]}
        headers = {"content-type": "application/json", "x-api-key": "gateway", "x-team": team}
        request = urllib.request.Request(f"{self.proxy}/v1/chat/completions", json.dumps(body).encode(), headers)

        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            return error.code


def wrong_credential_is_reported_and_the_right_one_completes_a_linked_lookup(browser: Browser, pod: Pod) -> None:
    assert pod.chat("model-1", "research") == 200
    browser.open(f"{pod.page}#team=research")
    browser.wait_for("#fleet-usage", "credentials file")
    assert "loopback" not in browser.texts("#callers-section")[0]

    browser.enter("#credential", "wrong")
    browser.wait_for("#sign-in", "did not accept")

    browser.enter("#credential", os.environ["QUOTUM_ADMIN_KEY"])
    browser.wait_for("#found", "team=research", "22 used")
    browser.wait_for("#fleet-usage", "team=research")
    assert not browser.texts("#sign-in")


def lookup_follows_the_usage_with_exact_figures(browser: Browser, pod: Pod) -> None:
    pod.budget("team=research", "--unit", "usd", "--set", "499.999")
    pod.budget("team=research", "--unit", "tokens", "--set", "1239999")

    browser.wait_for("#found", "$499.999 used, $0.001 left", "1,239,999 used, 760,001 left of 2,000,000")
    browser.wait_for("#fleet-usage [title^='1,239,999 used']", "1.23M used")


def unknown_caller_gets_no_figures_and_a_bare_name_is_found(browser: Browser, pod: Pod) -> None:
    for text in ("team=reserch", "reserch"):
        browser.enter("#caller", text)
        browser.wait_for("#found", "No such caller has been seen")
        assert "left" not in browser.texts("#found")[0]
        assert not browser.evaluate("location.hash")

    browser.enter("#caller", "research")
    browser.wait_for("#found", "team=research", "$499.999 used")
    assert browser.texts("#found h3") == ["team=research"]
    assert browser.evaluate("location.hash") == "#team=research"


def rejected_caller_comes_first(browser: Browser, pod: Pod) -> None:
    assert pod.chat("model-1", "search") == 200
    pod.budget("team=search", "--unit", "tokens", "--set", "2000000")
    assert pod.chat("model-1", "search") == 429

    browser.wait_for(".accounts li:first-child", "team=search", "Used up", "1 request rejected")

    browser.press_enter_on(".accounts a")
    browser.wait_for("#found", "team=search", "Used up", "1 request rejected")


def spent_budget_is_on_the_first_card_until_it_is_reset(browser: Browser, pod: Pod) -> None:
    assert not browser.texts("#problems li")

    for model in ("model-46", "model-47"):
        pod.budget("--deployment", model, "--set", "100")
        assert pod.chat(model, "support") == 429
    browser.wait_for("#limits article:nth-child(1)", "model-46", "used up", "$100.00 used")
    browser.wait_for("#limits article:nth-child(2)", "model-47", "used up", "Budget of shared")

    # The second budget covers three deployments.
    own, shared = sorted(browser.texts("#problems li"))
    assert "budget of model-46 is used up" in own
    assert "budget of shared is used up" in shared
    pictures(browser, "spent")

    browser.enter("#filter", "model-48")
    browser.wait_for("#limits article:only-child", "model-48", "Budget of shared", "Used up")

    pod.budget("--deployment", "shared", "--reset")
    browser.wait_for("#limits article:only-child", "model-48", "$0.00 used")
    (remaining,) = browser.texts("#problems li")
    assert "model-46" in remaining
    browser.enter("#filter", "model")


def one_cause_gives_one_line_and_limits_are_named_by_model(browser: Browser, pod: Pod) -> None:
    for model in ("model-41", "model-42"):
        assert pod.chat(model, "support") >= 500
    browser.wait_for("#problems li:first-child", "model-41", "model-42", "connection refused")

    for _ in range(2):
        assert pod.chat("model-45", "support") == 200
    browser.wait_for("#dry-runs", "by the limit of model-45 on")


def chart_has_a_window_that_ended_between_two_samples(browser: Browser, pod: Pod) -> None:
    assert pod.chat("model-44", "support") == 200
    browser.enter("#filter", "model-44")
    browser.wait_for("#limits .column.is-full")
    browser.enter("#filter", "model")


def phone_page_is_short_and_its_sections_are_linked(browser: Browser, pod: Pod) -> None:
    browser.resize(*PHONE)
    width, height = browser.evaluate("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]")
    assert width <= PHONE[0]
    assert height < 10 * PHONE[1], height

    browser.evaluate("scrollTo(0, 0)")
    browser.press_enter_on("#links [href='#callers-section']")
    assert browser.is_in_view("#callers-title")
    assert browser.texts("#found h3") == ["team=search"]


def show_all_keeps_the_focus(browser: Browser, pod: Pod) -> None:
    for name in ("limits", "traffic"):
        for label in ("Show fewer", "Show all"):
            browser.press_enter_on(f"[data-expand={name}]")
            browser.wait_for(":focus", label)


def durations_are_rounded_as_in_the_commands(browser: Browser, pod: Pod) -> None:
    assert browser.evaluate("[16.4, 16.5].map((hours) => duration(hours * 3600000))") == ["16 h", "17 h"]


def old_list_shows_its_age(browser: Browser, pod: Pod) -> None:
    # The browser holds the requests back, and the page's clock jumps ahead.
    browser.send("Fetch.enable", patterns=[{"urlPattern": "*budgets*"}])
    browser.evaluate("{ const now = Date.now; Date.now = () => now() + 600000 }")
    browser.wait_for("#fleet-usage", "team=search", "loaded 10 min ago")

    browser.send("Fetch.disable")


def lost_pod_is_reported_wherever_the_page_is_scrolled(browser: Browser, pod: Pod) -> None:
    os.kill(pod.pid, signal.SIGKILL)
    browser.evaluate("scrollTo(0, document.documentElement.scrollHeight)")

    browser.wait_for("#stale", "not responding")
    assert browser.is_in_view("#stale")
    browser.wait_for("#pods tbody tr", "this pod", "not responding")
    pictures(browser, "stale")


def pictures(browser: Browser, name: str) -> None:
    if folder := os.environ.get("PICTURES"):
        for device, size in (("phone", PHONE), ("screen", DESKTOP)):
            browser.resize(*size)
            browser.save_picture(Path(folder, f"{name}-{device}.png"))


# Each step starts from the state that the one before it leaves.
STEPS = [
    wrong_credential_is_reported_and_the_right_one_completes_a_linked_lookup,
    lookup_follows_the_usage_with_exact_figures,
    unknown_caller_gets_no_figures_and_a_bare_name_is_found,
    rejected_caller_comes_first,
    spent_budget_is_on_the_first_card_until_it_is_reset,
    one_cause_gives_one_line_and_limits_are_named_by_model,
    chart_has_a_window_that_ended_between_two_samples,
    phone_page_is_short_and_its_sections_are_linked,
    show_all_keeps_the_focus,
    durations_are_rounded_as_in_the_commands,
    old_list_shows_its_age,
    lost_pod_is_reported_wherever_the_page_is_scrolled,
]


def main() -> None:
    quotum, page, proxy, pid = sys.argv[1:]
    pod = Pod(quotum, page, proxy, int(pid))

    with contextlib.closing(Browser()) as browser:
        browser.resize(*DESKTOP)
        for step in STEPS:
            step(browser, pod)
            assert not browser.errors, f"{step.__name__}: {browser.errors}"


if __name__ == "__main__":
    main()
