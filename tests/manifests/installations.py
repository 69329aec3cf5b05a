"""Check of the settings with which each guide's installation and each example runs.

The guides' steps are applied to the manifests, and `quotum check-config` resolves the resulting config and variables.
"""

import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import yaml
from overlays import follow, gateway_settings

from guide_steps import ROOT, blocks, page

WHOLE_LIMIT = dict(lost_pods="failover", first_window="admit", on_silence="fair_share", reserve="auto", overruns="repay")
NEVER_EXCEED = dict(lost_pods="keep", first_window="wait", on_silence="closed", reserve="bound", overruns="prevent")
# No discovery confirms a death in these installations, so their hourly and daily rules need `reclaim` to recover.
RECLAIMING = {"envoy: config 2", "envoy: Envoy Gateway"}
VARIABLES = {f"QUOTUM_{name.upper()}" for name in ("preset", *WHOLE_LIMIT)}
LIMITS = [{"unit": "tokens", "amount": 100_000, "window": "60s"}]

Helm = Callable[[dict], list[dict]]


@dataclass
class Installation:
    name: str
    config: str = "{}"
    variables: dict[str, str] = field(default_factory=dict)
    # Text that contains the callers file.
    callers: str = ""


def env_of(container: dict) -> dict[str, str]:
    return {each["name"]: each.get("value", "") for each in container["env"]}


def rendered(name: str, objects: list[dict], config: str = "{}", container: dict | None = None) -> Installation:
    """Returns the installation of these objects. `config` and `container` are those of pods that embed quotum."""
    data = {key: value for each in objects if each["kind"] == "ConfigMap" for key, value in each["data"].items()}
    for each in objects:
        if each["kind"] == "Deployment":
            (container,) = each["spec"]["template"]["spec"]["containers"]
    return Installation(name, data.get("quotum.yaml", config), data | (env_of(container) if container else {}))


def assigned(script: str) -> dict[str, str]:
    return dict(re.findall(r"\b(QUOTUM_\w+)=(\w*)", script))


def load(path: str) -> dict:
    return yaml.safe_load((ROOT / "deploy" / path).read_text())


def with_helm(helm: Helm) -> Iterator[Installation]:
    (command,) = (each for each in blocks("kubernetes", "console") if "helm install" in each)
    values: dict = {"config": blocks("kubernetes", "yaml")[0]}
    for path, value in re.findall(r"--set ([\w.]+)=(\S+)", command):
        *sections, name = path.split(".")
        target = values
        for section in sections:
            target = target.setdefault(section, {})
        target[name] = value
    yield rendered("kubernetes: Helm", helm(values))
    site = yaml.safe_load(blocks("several-clusters", "text")[0])
    site["gossip"] = values["gossip"] | site["gossip"]
    yield rendered("several-clusters: Helm", helm(values | site))


def with_kubectl() -> Iterator[Installation]:
    example, sidecar = (load(f"embedded/{name}.yaml")["spec"]["template"]["spec"] for name in ("example", "sidecar"))
    yield rendered("kubernetes: kubectl", follow("kubernetes", "recommended/proxy"))
    yield rendered("kubernetes: embedded", follow("kubernetes", "embedded"), container=example["containers"][0])
    yield rendered("sidecar: patch", follow("sidecar", "embedded"), blocks("sidecar", "yaml")[0], sidecar["initContainers"][0])
    objects = follow("litellm", "embedded")
    yield rendered("litellm: chart", objects, container={"env": load("litellm/callback.yaml")["gateway"]["extraEnv"]})
    (container,) = load("litellm/sidecar.yaml")["gateway"]["extraInitContainers"]
    yield rendered("sidecar: chart", objects, (ROOT / "deploy/litellm/quotum.yaml").read_text(), container)
    yield rendered("envoy: kubectl", follow("envoy", "recommended/envoy"))
    provider = gateway_settings(follow("envoy", "envoy-gateway.yaml"))["provider"]
    yield Installation("envoy: Envoy Gateway", variables=env_of(provider["kubernetes"]["rateLimitDeployment"]["container"]))


def without_a_cluster() -> Iterator[Installation]:
    """Covers each config and each exported list of seeds on the pages before the reference, and each example."""
    guides = re.findall(r"\(([\w-]+)\.md\)", page("SUMMARY").split("# Reference")[0])
    gateway = yaml.safe_load(blocks("gateway", "yaml")[0])
    for guide in ["../README", *guides]:
        if guide == "kubernetes":  # Its config is checked with its installations.
            continue
        files, variables = blocks(guide, "yaml"), assigned("".join(blocks(guide, "console")))
        configs = [text for text in files if re.search(r"^(deployments|rls):", text, re.M)]
        if "(gateway.md#run-it-on-one-machine)" in page(guide):  # Its steps replace sections of that example's config.
            configs = [yaml.safe_dump(gateway | yaml.safe_load(config)) for config in configs]
        for number, config in enumerate(configs, 1):
            yield Installation(f"{guide}: config {number}", config, variables, "".join(files))
        if "QUOTUM_SEEDS" in variables and not configs:
            yield Installation(f"{guide}: exports", variables=variables)
    variables = load("compose/compose.yaml")["services"]["quotum"]["environment"]
    yield Installation("without-kubernetes: Compose", (ROOT / "deploy/compose/config/quotum.yaml").read_text(), variables)
    for script in sorted(ROOT.glob("examples/*/run")):
        texts = {file.stem: file.read_text() for file in script.parent.glob("*.yaml")}
        variables = assigned((ROOT / "examples/common.sh").read_text() + script.read_text())
        yield Installation(f"examples/{script.parent.name}", texts.get("quotum", "{}"), variables, texts.get("callers", ""))


def settings(installation: Installation) -> dict[str, str]:
    """Returns the five values in effect. Token limits and local files replace the rest, so that all five are reported."""
    config = yaml.safe_load(installation.config)
    gossip = {name: value for name, value in config.get("gossip", {}).items() if name in WHOLE_LIMIT}
    deployment = {"model": "m", "upstream": "http://127.0.0.1:1/v1", "limits": LIMITS}
    for each in config.get("deployments", []):
        if "reserve" in each:
            deployment["reserve"] = each["reserve"]
    callers = {"keys": [{"sha256": "ab" * 32, "team": "a"}], "callers": [{"each": "team", "limits": LIMITS}]}
    callers |= dict(re.findall(r"^(overruns): (\w+)", installation.callers, re.M))
    local = {"gossip": gossip, "proxy": {"callers_file": "callers.yaml"}, "deployments": [deployment]}
    local |= {"preset": config["preset"]} if "preset" in config else {}
    env = {name: value for name, value in installation.variables.items() if name in VARIABLES}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "quotum.yaml").write_text(yaml.safe_dump(local))
        Path(folder, "callers.yaml").write_text(yaml.safe_dump(callers))
        command = [os.environ["QUOTUM"], "check-config", "quotum.yaml"]
        checked = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    assert checked.returncode == 0, f"{installation.name}: {checked.stderr}"
    promises = checked.stdout + checked.stderr
    return dict(re.findall(r"\((lost_pods|first_window|on_silence): (\w+)\)", promises)) | {
        "reserve": deployment.get("reserve", "auto") if "is estimated" in promises else "bound",
        "overruns": "repay" if re.search(r"\(overruns: repay\)|repay has no effect", promises) else "prevent",
    }


def problems(helm: Helm) -> Iterator[str]:
    def compare(installation: Installation, expected: dict[str, str]) -> Iterator[str]:
        if (found := settings(installation)) != expected:
            yield f"{installation.name} runs with {found} instead of {expected}"

    installations = [*with_helm(helm), *with_kubectl(), *without_a_cluster()]
    for each in installations:
        yield from compare(each, WHOLE_LIMIT | ({"lost_pods": "reclaim"} if each.name in RECLAIMING else {}))
        if "whole_limit" in each.config + str(each.variables):
            yield f"{each.name} sets whole_limit, which is the default"
    yield from (f"{name} was not found" for name in RECLAIMING - {each.name for each in installations})
    print(f"checked the settings of {len(installations)} installations in the guides and examples")

    for mode in {"proxy": {"existingSecret": "a"}}, {"embedded": {"enabled": True}}:
        for preset, expected in {"whole_limit": WHOLE_LIMIT, "never_exceed": NEVER_EXCEED, "": WHOLE_LIMIT}.items():
            for lost_pods in "", "reclaim":
                values = mode | {"preset": preset, "gossip": {"existingSecret": "a", "lostPods": lost_pods}}
                exception = {"lost_pods": lost_pods} if lost_pods else {}
                yield from compare(rendered(f"the chart with {values}", helm(values)), expected | exception)
