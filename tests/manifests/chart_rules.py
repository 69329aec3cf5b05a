"""Checks of the chart's hook, its names and labels, and its use as a dependency and on older clusters."""

import base64
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import helm_python
import yaml

from guide_steps import ROOT

CHART = ROOT / "deploy/chart"
CALLERS = "keys: [{ sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90, user: alice }]"
LITELLM = "model_list: [{ model_name: m, litellm_params: { model: openai/gpt-4o, api_key: sk-private, rpm: 6 } }]"


def render(values: dict, chart: Path = CHART, name: str = "quotum") -> list[dict]:
    rendered = helm_python.Chart.load(str(chart)).render(values, name=name, namespace="default")
    manifests = [text for path, text in sorted(rendered.items()) if path.endswith(".yaml")]
    return [document for text in manifests for document in yaml.safe_load_all(text) if document]


def render_changed(values: dict, file: str, text: str) -> list[dict]:
    with tempfile.TemporaryDirectory() as folder:
        chart = shutil.copytree(CHART, Path(folder, "quotum"))
        (chart / file).write_text(text)
        return render(values, chart)


def render_for(version: str, values: dict) -> list[dict]:
    """Renders for a version of Kubernetes, for which Helm's Python binding has no option."""
    file = "templates/deployment.yaml"
    text = (CHART / file).read_text().replace("$.Capabilities.KubeVersion.Version", f'"{version}"')
    return render_changed(values, file, text)


def is_hook(document: dict) -> bool:
    return "helm.sh/hook" in document["metadata"].get("annotations", {})


def one(objects: list[dict], kind: str) -> dict:
    (found,) = (each for each in objects if each["kind"] == kind)
    return found


def selects(selector: dict, pod: dict) -> bool:
    return selector.get("matchLabels", selector).items() <= pod["metadata"]["labels"].items()


def selectors(objects: list[dict]) -> list[dict]:
    return [each["spec"][key] for each in objects for key in ("selector", "podSelector") if key in each.get("spec", {})]


def sources(spec: dict) -> list[dict]:
    """Returns the Secrets that the hook's pod mounts."""
    (volume,) = spec["volumes"]
    return [each["secret"] for each in volume["projected"]["sources"]]


def passes_hook(values: dict, callers: str = CALLERS) -> bool:
    """Runs the Job's commands on the files of the hook's Secret, and on this content of the callers' Secret."""
    hooks = [each for each in render(values) if is_hook(each)]
    spec = one(hooks, "Job")["spec"]["template"]["spec"]
    with tempfile.TemporaryDirectory() as folder:
        for name, text in one(hooks, "Secret")["data"].items():
            Path(folder, name).write_bytes(base64.b64decode(text))
        for source in sources(spec):
            if source["name"] == values.get("callers", {}).get("existingSecret"):
                Path(folder, source["items"][0]["path"]).write_text(callers)

        for container in spec["containers"]:
            (mount,) = container["volumeMounts"]
            arguments = [each.replace(mount["mountPath"], folder) for each in container["args"]]
            done = subprocess.run([os.environ["QUOTUM"], *arguments], env={}, capture_output=True, text=True)
            assert "sk-private" not in done.stdout + done.stderr + str(spec), "The hook shows a key."
            if done.returncode != 0:
                return False
    return True


def hook_rules(values: dict) -> dict[str, bool]:
    objects = render(values)
    secret, job = (each["metadata"] for each in objects if is_hook(each))
    pod = one(objects, "Job")["spec"]["template"]
    mounted = [each["name"] for each in sources(pod["spec"])]
    monitored = one(render(values | {"monitoring": {"existingSecret": "our-metrics"}}), "Job")["spec"]["template"]["spec"]
    weights = [int(each["annotations"]["helm.sh/hook-weight"]) for each in (secret, job)]
    existing = {name: {"existingSecret": "ours"} for name in ("gossip", "proxy", "upstream")}
    variables = {"upstream": {"env": {"OTHER": "sk-private"}}, "env": [{"name": "UPSTREAM_API_KEY", "value": "sk-private"}]}
    return {
        "a key from env fails the hook": passes_hook(values | variables),
        "valid files fail the hook": passes_hook(values),
        "existing Secrets fail the hook": passes_hook(values | existing | {"callers": {"existingSecret": "ours"}}),
        "the example fails the hook": passes_hook(existing),
        "LiteLLM's format fails the hook": passes_hook(existing | {"config": LITELLM}),
        "an invalid config passes": not passes_hook(values | {"config": values["config"].replace("amount", "amout")}),
        "an invalid callers file passes": not passes_hook(values, "keys: [{ sha256: sk-private }]"),
        "the hook's pod is selected": not any(selects(each, pod) for each in selectors(objects)),
        "the hook mounts other Secrets": mounted == [secret["name"], values["callers"]["existingSecret"]],
        "the hook needs the release's account": "serviceAccountName" not in pod["spec"],
        "the hook passes without the metrics key": sources(monitored)[-1]["name"] == "our-metrics",
        "the Job starts before its Secret": weights[0] < weights[1],
        "the hook cannot be switched off": not any(map(is_hook, render(values | {"configCheck": {"enabled": False}}))),
    }


def value_rules(values: dict) -> dict[str, bool]:
    values = values | {"monitoring": {"enabled": True}}
    digest = "sha256:" + "ab" * 32
    clients = [{"podSelector": {"matchLabels": {"app": "client"}}}]
    operators = [{"ipBlock": {"cidr": "10.9.0.0/16"}}]
    added = {
        "fullnameOverride": "limiter",
        "commonLabels": {"team": "a"},
        "image": {"digest": digest},
        "networkPolicy": {"proxyFrom": clients, "adminFrom": operators},
    }

    objects = render(values | added)
    pods = [one(objects, kind)["spec"]["template"] for kind in ("Deployment", "Job")]
    sources = {rule["ports"][0]["port"]: rule.get("from") for rule in one(objects, "NetworkPolicy")["spec"]["ingress"]}
    return {
        "fullnameOverride misses an object": all(each["metadata"]["name"].startswith("limiter") for each in objects),
        "commonLabels miss an object": all(selects({"team": "a"}, each) for each in objects + pods),
        "a selector changes": selectors(objects) == selectors(render(values)),
        "image.digest is not applied": all(each["spec"]["containers"][0]["image"].endswith(f"@{digest}") for each in pods),
        "a port has other clients": sources[4000] == clients and sources[9090] == operators,
        "Kubernetes 1.26 gets matchLabelKeys": "matchLabelKeys" not in str(render_for("v1.26.15-gke.1", values)),
        "Kubernetes 1.27 lacks matchLabelKeys": str(render_for("v1.27.0-eks-1", values)).count("matchLabelKeys") == 2,
    }


def reuse_rules(values: dict) -> dict[str, bool]:
    """`helm upgrade --reuse-values` replaces the chart's defaults with those of the installed version, here 0.6.0."""
    old = yaml.safe_load((CHART / "values.yaml").read_text())
    del old["configCheck"], old["commonLabels"], old["fullnameOverride"], old["image"]["digest"]
    del old["networkPolicy"]["proxyFrom"], old["networkPolicy"]["adminFrom"], old["monitoring"]["existingSecret"]

    values = values | {"monitoring": {"enabled": True}}
    return {"old values render other objects": render_changed(values, "values.yaml", yaml.safe_dump(old)) == render(values)}


def dependency_rules(values: dict) -> dict[str, bool]:
    with tempfile.TemporaryDirectory() as folder:
        parent = Path(folder)
        shutil.copytree(CHART, parent / "charts/quotum")
        (parent / "Chart.yaml").write_text("{ apiVersion: v2, name: parent, version: 1.0.0 }")

        nested = {"quotum": values | {"enabled": True, "fullnameOverride": "limiter"}}
        helm_python.Chart.load(folder).validate_schema(nested)
        return {"a dependency renders other objects": render(nested, parent) == render(nested["quotum"])}


def problems(values: dict) -> Iterator[str]:
    """Yields the broken rules. `values` must have a config and a callers file."""
    for rules in hook_rules, value_rules, reuse_rules, dependency_rules:
        yield from (f"chart: {problem}" for problem, holds in rules(values).items() if not holds)
