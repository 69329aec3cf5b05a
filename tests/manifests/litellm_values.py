"""Consistency of deploy/litellm with deploy/embedded and the guides. LiteLLM's chart is not needed."""

import re
import runpy
from pathlib import Path

import kubernetes_validate
import yaml
from chart_rules import selects

from guide_steps import patched

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"


def load(path: str) -> dict:
    return yaml.safe_load((DEPLOY / path).read_text())


def pod_rules(values: dict, patch: dict, objects: dict[str, dict]) -> dict[str, bool]:
    gateway, account = values["gateway"], values["serviceAccounts"]["gateway"]
    selector = ",".join(f"{name}={value}" for name, value in gateway["podLabels"].items())
    grace = "terminationGracePeriodSeconds"
    return {
        "a new fleet rejects live traffic": "QUOTUM_FIRST_WINDOW" not in objects["ConfigMap"]["data"],
        "the Service selects other pods": objects["Service"]["spec"]["selector"] == gateway["podLabels"],
        "QUOTUM_PODS selects other pods": objects["ConfigMap"]["data"]["QUOTUM_PODS"] == selector,
        "another component has the fleet's label": "quotum-fleet" not in str(values | {"gateway": None}),
        "the Role is bound to another account": objects["RoleBinding"]["subjects"][0]["name"] == account["name"],
        "the account's token is not mounted": account["automount"],
        "the volumes differ from the patch": gateway["volumes"] == patch["volumes"],
        "the security context differs from the patch": gateway["podSecurityContext"] == patch["securityContext"],
        "the grace period differs from the patch": gateway[grace] == patch[grace],
    }


def rollout_rules(gateway: dict, example: dict) -> dict[str, bool]:
    (spread,) = gateway["topologySpreadConstraints"]
    startup = gateway["startupProbe"]
    return {
        "the preStop hook differs from the example": gateway["lifecycle"] == example["containers"][0]["lifecycle"],
        "the preStop hook needs Kubernetes 1.30": list(gateway["lifecycle"]["preStop"]) == ["exec"],
        "a start of five minutes is interrupted": startup["periodSeconds"] * startup["failureThreshold"] > 300,
        "a stopped rollout removes old pods": gateway["strategy"]["rollingUpdate"]["maxUnavailable"] == 0,
        "other pods are spread": spread["labelSelector"]["matchLabels"] == gateway["podLabels"],
        "a rollout counts the old pods": spread["matchLabelKeys"] == ["pod-template-hash"],
    }


def file_check_rules(gateway: dict, releases: list[str]) -> dict[str, bool]:
    (check,) = gateway["extraInitContainers"]
    sources = [{"configMapRef": {"name": name}} for name in gateway["envConfigMaps"]]
    sources += [{"secretRef": {"name": name}} for name in gateway["envSecrets"]]

    container = {name: gateway[name] for name in ("lifecycle", "startupProbe")} | {"name": "gateway"}
    spec = {"containers": [container], "initContainers": [check | {"imagePullPolicy": "Always"}]}
    spec["topologySpreadConstraints"] = gateway["topologySpreadConstraints"]
    for release in releases:
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "gateway"}, "spec": spec}
        kubernetes_validate.validate(pod, release, strict=True)
    return {
        "the file is checked with other variables": (check["env"], check["envFrom"]) == (gateway["extraEnv"], sources),
        "the file's check lacks a mount": all(each in check["volumeMounts"] for each in gateway["volumeMounts"]),
    }


def scrapes(gateway: dict, monitors: list[dict]) -> int:
    """Returns how many of the PodMonitors' endpoints match a pod with these values."""
    ports = ["http", *(port["name"] for each in gateway["extraInitContainers"] for port in each.get("ports", []))]
    selecting = [each for each in monitors if selects(each["selector"], {"metadata": {"labels": gateway["podLabels"]}})]
    return sum(endpoint.get("port") in (None, *ports) for each in selecting for endpoint in each["podMetricsEndpoints"])


def monitoring_rules(closed: dict, sidecar: dict, monitors: list[dict]) -> dict[str, bool]:
    opened = yaml.safe_load(patched("litellm", "deploy/litellm/callback.yaml"))["gateway"]
    before, after = ({each["name"]: each.get("value") for each in values["extraEnv"]} for values in (closed, opened))
    (mount,) = (each["mountPath"] for each in opened["volumeMounts"] if each["name"] == "quotum-admin")
    (secret,) = (each["secret"] for each in closed["volumes"] if each["name"] == "quotum-admin")
    return {
        "the admin port is open without the step": before["QUOTUM_ADMIN_LISTEN"].startswith("127.0.0.1:"),
        "pods need the admin key without the step": secret["optional"] and "QUOTUM_ADMIN_CREDENTIALS_FILE" not in before,
        "a closed port is scraped": scrapes(closed, monitors) == 0,
        "the step does not open the port": after["QUOTUM_ADMIN_LISTEN"] == ":9090",
        "local requests are an operator's": after.get("QUOTUM_ADMIN_CREDENTIALS_FILE") == f"{mount}/key",
        "the callback is not scraped exactly once": scrapes(opened, monitors) == 1,
        "the sidecar is not scraped exactly once": scrapes(sidecar, monitors) == 1,
    }


def callback_rules(gateway: dict, patch: dict, objects: dict[str, dict]) -> dict[str, bool]:
    (container,) = patch["containers"]
    variables = [each | {"value": "gateway"} if each["name"] == "QUOTUM_CONTAINER" else each for each in container["env"]]
    (admin_port,) = (each["value"].split(":")[1] for each in gateway["extraEnv"] if each["name"] == "QUOTUM_ADMIN_LISTEN")
    probe = gateway["livenessProbe"]["exec"]["command"][-1]
    return {
        "a variable differs from the patch": all(each in gateway["extraEnv"] for each in variables),
        "the mounts differ from the patch": gateway["volumeMounts"] == container["volumeMounts"],
        "the ConfigMap is not used": objects["ConfigMap"]["metadata"]["name"] in gateway["envConfigMaps"],
        "a pod that was declared dead is not restarted": f'({admin_port}, "/livez")' in probe,
        "the callback is absent": "quotum.litellm.handler"
        in gateway["config"]["proxy_config"]["litellm_settings"]["callbacks"],
    }


def sidecar_rules(gateway: dict, patch: dict) -> dict[str, bool]:
    (container,) = gateway["extraInitContainers"]
    models = [entry["litellm_params"] for entry in gateway["config"]["proxy_config"]["model_list"]]
    served = {f"openai/{each['model']}" for each in load("litellm/quotum.yaml")["deployments"]}
    return {
        "the container differs from the patch": [container | {"image": "quotum"}] == patch["initContainers"],
        "a model bypasses the sidecar": {each["api_base"] for each in models} == {f"http://{container['args'][-1]}/v1"},
        "quotum.yaml has other models": {each["model"] for each in models} == served,
    }


def check_rules(gateway: dict) -> dict[str, bool]:
    script = runpy.run_path(str(DEPLOY / "litellm/check.py"))
    model, limit, verdict = script["MODEL"], script["LIMIT"], script["verdict"]
    (entry,) = (each for each in gateway["config"]["proxy_config"]["model_list"] if each["model_name"] == model)
    (deployment,) = (each for each in load("litellm/quotum.yaml")["deployments"] if each["model"] == model)
    admitted, rejected = [200] * limit, [429] * limit
    return {
        "the model has another limit": entry["litellm_params"]["rpm"] == deployment["limits"][0]["amount"] == limit,
        "a shared limit fails": verdict({"a": admitted, "b": rejected})[0],
        "separate limits pass": not verdict({"a": admitted, "b": admitted})[0],
        "a fleet that rejects everything passes": not verdict({"a": rejected, "b": rejected})[0],
    }


def version_rules() -> dict[str, bool]:
    paths = [DEPLOY / "litellm" / name for name in ("Dockerfile", "callback.yaml", "sidecar.yaml")]
    paths += [DEPLOY / "compose/compose.yaml", ROOT / "docs/litellm.md", ROOT / "docs/sidecar.md"]
    text = "".join(path.read_text() for path in paths)
    ours = load("chart/Chart.yaml")["appVersion"]
    return {
        "several releases of LiteLLM are named": len(set(re.findall(r"1\.\d{3}\.\d+", text))) == 1,
        f"quotum's image is not {ours}": set(re.findall(r"quotum:(\d+\.\d+\.\d+)", text)) == {ours},
    }


def problems(kustomized: list[dict], monitoring: list[dict], releases: list[str]) -> list[str]:
    """Returns the broken rules. The objects are the output of `kubectl kustomize` for deploy/litellm and deploy/monitoring."""
    monitors = [each["spec"] for each in monitoring if each["kind"] == "PodMonitor"]
    objects = {each["kind"]: each for each in kustomized}
    callback, sidecar = load("litellm/callback.yaml"), load("litellm/sidecar.yaml")
    example, patch = (load(f"embedded/{name}.yaml")["spec"]["template"]["spec"] for name in ("example", "sidecar"))
    groups = {
        "callback.yaml": pod_rules(callback, example, objects) | callback_rules(callback["gateway"], example, objects),
        "sidecar.yaml": pod_rules(sidecar, patch, objects) | sidecar_rules(sidecar["gateway"], patch),
        "rollouts with callback.yaml": rollout_rules(callback["gateway"], example)
        | file_check_rules(callback["gateway"], releases),
        "rollouts with sidecar.yaml": rollout_rules(sidecar["gateway"], example),
        "monitoring": monitoring_rules(callback["gateway"], sidecar["gateway"], monitors),
        "check.py": check_rules(callback["gateway"]),
        "versions": version_rules(),
    }
    return [f"{name}: {problem}" for name, rules in groups.items() for problem, holds in rules.items() if not holds]
