"""The list of scenarios, and their concurrent execution on one cluster. `run` starts this beside the control plane."""

import argparse
import functools
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import budget
import gateway
import helm_guide
import kubectl_guides
import litellm_guide
import scenarios
import service_accounts
import upgrade
from fleets import AxumProxy, BareSidecar, Embedded, Envoy, Fleet, LiteLLM, Options, Proxy, SecuredProxy, Sidecar, TwoSites
from images import Images
from judge import Judge, report
from namespace import Namespace
from nodes import Cluster
from shell import Failure
from traffic import Traffic

Case = tuple[type[Fleet], Callable[..., None], Options]

# For scenarios that need the limit to hold without stored usage, or that time a confirmed death, which a takeover hides.
waiting = functools.partial(Options, first_window="wait")

DEFAULT: dict[str, Case] = {
    "proxy": (Proxy, scenarios.roll_and_kill, Options(window=20)),
    # Only a window that is longer than the whole rollout can be spent twice by it.
    "embedded": (Embedded, scenarios.roll_and_kill, Options(window=60)),
    "embedded-wait": (Embedded, scenarios.roll_and_kill, waiting(window=60)),
    "rust": (AxumProxy, scenarios.roll_and_kill, Options(window=60)),
}

# The slowest come first. Names that end in -api use discovery=kubernetes. `run` installs LiteLLM and Envoy by the prefix.
LONG: dict[str, Case] = {
    # On a node of its own, LiteLLM's large image is loaded only once. The guide's pods are spread over three nodes.
    "litellm-rollouts": (LiteLLM, scenarios.rollouts, Options(own_node="all")),
    "litellm-guide": (litellm_guide.ChartValues, litellm_guide.steps, Options(own_node="one")),
    "litellm-sidecar": (Sidecar, scenarios.one_rollout, Options(own_node="all")),
    "envoy-rollouts": (Envoy, scenarios.rollouts, Options()),
    "embedded-rollouts": (Embedded, scenarios.rollouts, Options()),
    "embedded-wait-rollouts": (Embedded, scenarios.rollouts, waiting()),
    "proxy-rollouts": (Proxy, scenarios.rollouts, Options(window=20)),
    "lost-node": (Proxy, scenarios.lost_node, waiting(window=20, own_node="one")),
    "lost-node-api": (Proxy, scenarios.lost_node, waiting(window=20, own_node="one", discovery="kubernetes")),
    "lost-node-reclaim": (Proxy, scenarios.reclaimed_node, Options(window=20, own_node="one", lost_pods="reclaim")),
    "two-sites": (TwoSites, scenarios.lost_site, Options(window=20)),
    "absence-rollout": (Proxy, scenarios.rollout_during_absence, waiting(window=20, absent_for=150)),
    "absence-rollout-api": (
        Proxy,
        scenarios.rollout_during_absence,
        waiting(window=20, absent_for=150, discovery="kubernetes"),
    ),
    "embedded-workers": (Embedded, scenarios.roll_and_kill, Options(workers=2)),
    "proxy-total-loss": (Proxy, scenarios.total_loss, waiting()),
    "embedded-total-loss": (Embedded, scenarios.total_loss, waiting()),
    "envoy-total-loss": (Envoy, scenarios.total_loss, waiting()),
    "envoy-force-delete-api": (Envoy, scenarios.force_delete, waiting(discovery="kubernetes")),
    "reused-address": (Proxy, scenarios.reused_address, waiting(window=20, own_node="all")),
    "reused-address-api": (Proxy, scenarios.reused_address, waiting(window=20, own_node="all", discovery="kubernetes")),
    "crash-loop": (Proxy, scenarios.crash_loop, waiting(window=20)),
    "crash-loop-api": (Proxy, scenarios.crash_loop, waiting(window=20, discovery="kubernetes")),
    "sidecar-crash-loop-api": (BareSidecar, scenarios.sidecar_crash_loop, waiting(window=20, discovery="kubernetes")),
    "force-delete": (Proxy, scenarios.force_delete, waiting(window=20)),
    "force-delete-api": (Proxy, scenarios.force_delete, waiting(window=20, discovery="kubernetes")),
    "embedded-force-delete-api": (Embedded, scenarios.force_delete, waiting(window=20, discovery="kubernetes")),
    "helm-keys": (Proxy, scenarios.helm_keys, Options(window=20)),
    "foreign-key": (Proxy, scenarios.foreign_key, waiting(window=20)),
    "callers-and-tls": (SecuredProxy, scenarios.steady, Options(discovery="kubernetes")),
}

CASES = DEFAULT | LONG
# These scenarios have their own load and verdicts.
SEPARATE = dict.fromkeys(budget.SCENARIOS, budget.play) | dict.fromkeys(gateway.SCENARIOS, gateway.play)
SEPARATE |= dict.fromkeys(service_accounts.SCENARIOS, service_accounts.play)
SEPARATE |= dict.fromkeys(helm_guide.SCENARIOS, helm_guide.play)
SEPARATE |= dict.fromkeys(kubectl_guides.SCENARIOS, kubectl_guides.play)
SEPARATE |= dict.fromkeys(upgrade.SCENARIOS, upgrade.play)
NAMES = [*CASES, *SEPARATE]
GROUPS = {
    "default": [*helm_guide.SCENARIOS, *DEFAULT, *service_accounts.SCENARIOS],
    "long": [*budget.SCENARIOS, *gateway.SCENARIOS, *upgrade.SCENARIOS, *LONG, *kubectl_guides.SCENARIOS],
}


def play(name: str, cluster: Cluster, out: Path, utilisation: bool) -> list[str]:
    """Runs one scenario and returns its problems."""
    if name in SEPARATE:
        return SEPARATE[name](name, cluster, out)
    kind, scenario, options = CASES[name]
    began = time.monotonic()
    namespace, traffic = Namespace(name, cluster, out / name), Traffic(options.window)
    fleet, judge = kind(namespace, traffic, options), Judge(name, traffic, options.window, utilisation, kind.has_bucket)
    try:
        with judge.step("install"):
            fleet.install()
            judge.wait_for_full_window()
        scenario(fleet, judge)
    except Exception as error:  # The other scenarios continue.
        judge.problems.append(str(error) if isinstance(error, Failure) else traceback.format_exc())
    judge.finish()
    verdict = f"FAILED: {'; '.join(judge.problems)}" if judge.problems else "passed"
    report(name, f"{verdict} ({time.monotonic() - began:.0f} s); warnings in the pods' logs: {namespace.warnings()}")
    (out / name / "arrivals.txt").write_text("".join(f"{instant:.3f}\n" for instant in list(traffic.arrivals)))
    fleet.close()
    namespace.close()
    return judge.problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/kubernetes/run")
    for path in ("quotum", "wheel", "example", "folder", "state"):
        parser.add_argument(path, type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--utilisation", action="store_true", help="also require that the limit is used; needs an idle machine")
    parser.add_argument("--jobs", type=int, default=8, help="scenarios that run at the same time (default: 8)")
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=", ".join([*GROUPS, *NAMES]))
    arguments = parser.parse_intermixed_args()
    names = list(dict.fromkeys(name for given in arguments.names or ["default"] for name in GROUPS.get(given, [given])))
    if unknown := [name for name in names if name not in NAMES]:
        parser.error(f"There is no scenario {', '.join(unknown)}. Choose from {', '.join([*GROUPS, *NAMES])}.")

    out = arguments.folder / "out"
    images = Images(arguments.quotum, arguments.wheel, arguments.example, arguments.folder, arguments.state)
    # Before any traffic starts, because building holds the GIL and would delay the load and the upstream's timestamps.
    for image in {"pause", "quotum", *(CASES[name][0].image for name in names if name in CASES)}:
        images.build(image)
    if set(upgrade.SCENARIOS) & set(names):
        images.build("released")
    cluster = Cluster(arguments.state, images)
    report("cluster", f"ready; logs go to {out}")

    run = partial(play, cluster=cluster, out=out, utilisation=arguments.utilisation)
    light = [name for name in names if not name.startswith("litellm-")]
    with ThreadPoolExecutor(arguments.jobs) as pool:
        problems = dict(zip(light, pool.map(run, light)))
    # Three pods of LiteLLM and their replacements can use two cores, so each of these scenarios runs alone.
    problems.update({name: run(name) for name in names if name not in light})

    for name in names:
        for problem in problems[name]:
            print(f"FAILED {name}: {problem}")
    failed = sum(map(bool, problems.values()))
    print(f"{len(names) - failed} of {len(names)} scenarios passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
