"""Checks the manifests of deploy/ with Helm's engine and the schemas of Kubernetes.

Knows how each is rendered. Must not know what stands in them: that the ports, probes and times are
the binary's is tested in src/command/tests/deploy.rs, against the same files.
"""

import base64
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

import chart_rules
import helm_python
import installations
import kubernetes_validate
import litellm_values
import overlays
import yaml

ROOT = pathlib.Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "chart"

# The oldest and the newest whose schemas there are, and one between.
RELEASES = ["1.25.0", "1.31.0", "1.37.0"]

KEY = "00112233445566778899aabbccddeeff" * 2 + "\n"
GOSSIP = {"existingSecret": "quotum-gossip"}
NEEDED = {
    "gossip": GOSSIP,
    "proxy": {"existingSecret": "quotum-proxy"},
    "upstream": {"env": {"UPSTREAM_API_KEY": "a-key"}},
}

CERTIFICATE = "-----BEGIN CERTIFICATE-----\nexample\n-----END CERTIFICATE-----\n"
CALLERS = {"existingSecret": "quotum-callers"}
CREDENTIALS_FILE = "credentials_file: /etc/quotum/proxy/credentials"
# The example configuration with a callers file instead of credentials, and with TLS.
SECURED = (CHART / "quotum.yaml").read_text().replace(
    CREDENTIALS_FILE,
    "callers_file: /etc/quotum/callers/callers.yaml\n"
    "  tls: { certificate: /etc/quotum/tls/tls.crt, key: /etc/quotum/tls/tls.key }",
)
BUDGETED = (CHART / "quotum.yaml").read_text() + "      - { unit: usd, amount: 100, kind: month }\n"

# What is rendered and committed, so that tests without Helm can look at it, and people, too.
CASES = {
    "default": NEEDED,
    "everything": NEEDED
    | {
        "monitoring": {"enabled": True, "labels": {"release": "prometheus"}, "existingSecret": "our-metrics"},
        "autoscaling": {"enabled": True},
        "usageRecords": {"enabled": True},
        "config": (CHART / "quotum.yaml").read_text().replace("amount: 600", "amount: 900"),
        "podAnnotations": {"example.com/team": "platform"},
        "nodeSelector": {"kubernetes.io/arch": "amd64"},
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"nodeAffinity": {}},
        "priorityClassName": "important",
        "imagePullSecrets": [{"name": "registry"}],
        "env": [{"name": "RUST_LOG", "value": "debug"}],
        "service": {"type": "LoadBalancer", "annotations": {"example.com/internal": "true"}},
        "volumes": [{"name": "tls", "secret": {"secretName": "tls"}}],
        "volumeMounts": [{"name": "tls", "mountPath": "/etc/quotum/tls", "readOnly": True}],
    },
    "secrets-of-your-own": {
        "gossip": {"existingSecret": "our-gossip"},
        "proxy": {"existingSecret": "our-proxy"},
        "upstream": {"existingSecret": "our-upstream"},
        "discovery": "dns",
        "networkPolicy": {"enabled": False},
        "podDisruptionBudget": {"enabled": False},
        "lingerSeconds": 10,
        "drainSeconds": 285,
    },
    "persistent": NEEDED
    | {"persistence": {"enabled": True, "size": "2Gi", "storageClass": "fast"}, "autoscaling": {"enabled": True}},
    "embedded": {"embedded": {"enabled": True}},
    "callers-and-tls": {
        "gossip": GOSSIP,
        "config": SECURED,
        "callers": CALLERS,
        "tls": {"certificate": CERTIFICATE, "key": "example"},
    },
}

WEST = {"seed": "west-headless.default.svc.clusterset.local:7946", "cidrs": ["10.2.0.0/16", "fd00:2::/64"]}


def with_sites(*sites: dict, **gossip: str) -> dict:
    return {"gossip": GOSSIP | {"otherSites": list(sites), **gossip}}


# Values that must be refused, and a word of why.
REFUSED = {
    "gossip.existingSecret is required": NEEDED | {"gossip": {}},
    "proxy.existingSecret is required": {"gossip": GOSSIP},
    "callers.existingSecret is required": CASES["callers-and-tls"] | {"callers": {}},
    "--set gossip.key= --set gossip.existingSecret=quotum-gossip": CASES["embedded"] | {"gossip": {"key": KEY}},
    "secret quotum-proxy helm.sh/resource-policy=keep": NEEDED | {"proxy": {"credentials": "a-credential"}},
    "--set callers.file=": CASES["callers-and-tls"] | {"callers": CALLERS | {"file": "keys: []"}},
    "Set persistence.enabled=true": NEEDED | {"config": BUDGETED},
    "replica": NEEDED | {"replica": 3},
    "type": NEEDED | {"service": {"type": "Ingress"}},
    "drainSeconds": NEEDED | {"drainSeconds": "100s"},
    "discovery": NEEDED | {"discovery": "consul"},
    "lostPods": NEEDED | {"gossip": GOSSIP | {"lostPods": "drop"}},
    "preset": NEEDED | {"preset": "whole"},
    "replicas": NEEDED | {"replicas": 0},
    "callers_file: /etc/quotum/callers/callers.yaml": NEEDED | {"callers": CALLERS},
    "certificate: /etc/quotum/tls/tls.crt": NEEDED | {"tls": {"existingSecret": "ours"}},
    "does not use the callers file": CASES["callers-and-tls"] | {"config": SECURED.replace("callers_file", "# callers_file")},
    "--from-file=credentials": CASES["callers-and-tls"] | {"config": SECURED.replace("proxy:", "proxy:\n  " + CREDENTIALS_FILE)},
    "without tls.key": CASES["callers-and-tls"] | {"tls": {"certificate": CERTIFICATE}},
    "certificate": CASES["callers-and-tls"] | {"tls": {"certificate": "tls.crt", "key": "tls.key"}},
    "set together": CASES["callers-and-tls"] | {"tls": {"key": "example", "existingSecret": "ours"}},
    "size": NEEDED | {"persistence": {"enabled": True, "size": "1GB"}},
    "stateSizeLimit": NEEDED | {"stateSizeLimit": "64m"},
    "without persistence.enabled": NEEDED | {"persistence": {"storageClass": "fast"}},
    "written by the proxy": CASES["embedded"] | {"usageRecords": {"enabled": True}},
    "in your own pods": CASES["embedded"] | {"persistence": {"enabled": True}},
    "embedded.enabled": CASES["embedded"] | {"callers": CALLERS},
    "Set discovery=dns": NEEDED | with_sites(WEST) | {"discovery": "kubernetes"},
    "not a DNS name": NEEDED | with_sites(WEST | {"seed": "10.2.0.1:7946"}),
    "with a port": NEEDED | with_sites(WEST | {"seed": "west.example"}),
    "twice": NEEDED | with_sites(WEST, WEST),
    "own Service": NEEDED | with_sites(WEST | {"seed": "quotum-headless.default.svc.clusterset.local:7946"}),
    "the same names": CASES["persistent"] | with_sites(WEST | {"seed": "quotum-headless.default.svc.west.example:7946"}),
    "Set upstream.env.UPSTREAM_API_KEY": NEEDED | {"upstream": {"env": {"OPENAI_API_KEY": "a-key"}}},
    "digest": NEEDED | {"image": {"digest": "latest"}},
    "fullnameOverride": NEEDED | {"fullnameOverride": "Not a name"},
    "condition: quotum.enabled": NEEDED | {"enabled": False},
    "selectors use": NEEDED | {"commonLabels": {"app.kubernetes.io/name": "other"}},
    "adminFrom": NEEDED | {"networkPolicy": {"adminFrom": [{"namespace": "monitoring"}]}},
    "without networkPolicy.enabled": NEEDED | {"networkPolicy": {"enabled": False, "proxyFrom": [{"podSelector": {}}]}},
    "AuthorizationPolicy": NEEDED | {"networkPolicy": {"istioAmbient": True, "adminFrom": [{"podSelector": {}}]}},
    "the proxy's ports": CASES["embedded"] | {"networkPolicy": {"proxyFrom": [{"podSelector": {}}]}},
    "has no cidrs": NEEDED | with_sites({"seed": WEST["seed"]}),
    "cidrs": NEEDED | with_sites(WEST | {"cidrs": ["10.2.0.0"]}),
    "otherSites": NEEDED | with_sites(*(WEST | {"seed": f"site-{n}.example:7946"} for n in range(16))),
}


def render(values, name="quotum"):
    """The release's objects. chart_rules checks its hooks."""
    return [each for each in chart_rules.render(values, name=name) if not chart_rules.is_hook(each)]


def identity(document):
    return document["kind"], document["metadata"]["name"]


def plain(document):
    """The document with its secrets decoded: base64 may be folded into lines."""
    if document["kind"] != "Secret":
        return document
    return document | {"data": {name: base64.b64decode(text) for name, text in document["data"].items()}}


def differences(one, other):
    """Names what two sets of manifests do not share."""
    one, other = ({identity(document): plain(document) for document in documents} for documents in (one, other))
    return [
        f"{name}: {one.get(name)} and {other.get(name)}"
        for name in sorted(one.keys() | other.keys())
        if one.get(name) != other.get(name)
    ]


def in_order(documents):
    return sorted(documents, key=identity)


def workload(documents):
    (found,) = (document for document in documents if document["kind"] in ("Deployment", "StatefulSet"))
    return found


def pod(documents):
    return workload(documents)["spec"]["template"]


def volume_problems(documents):
    """Lists the reasons why these pods would not each get their own writable volume back after a full restart."""
    found, spec = workload(documents), pod(documents)["spec"]
    if found["kind"] != "StatefulSet":
        return ["the workload is not a StatefulSet"]
    (container,) = spec["containers"]
    (claim,) = found["spec"]["volumeClaimTemplates"]
    folder = next(variable["value"] for variable in container["env"] if variable["name"] == "QUOTUM_STATE_DIR")
    mount = {"name": claim["metadata"]["name"], "mountPath": folder}
    headless = [each["metadata"]["name"] for each in documents if each.get("spec", {}).get("clusterIP") == "None"]
    targets = [each["spec"]["scaleTargetRef"] for each in documents if each["kind"] == "HorizontalPodAutoscaler"]
    (budget,) = (each["spec"] for each in documents if each["kind"] == "PodDisruptionBudget")
    rules = {
        "the claim is not mounted at the state directory": mount in container["volumeMounts"],
        "a volume has the claim's name": all(volume["name"] != mount["name"] for volume in spec["volumes"]),
        "the pods start in order": found["spec"]["podManagementPolicy"] == "Parallel",
        "serviceName is not the headless Service": [found["spec"]["serviceName"]] == headless,
        "the volume is not writable": spec["securityContext"]["fsGroup"] == spec["securityContext"]["runAsGroup"],
        "the autoscaler has another target": all((each["kind"], each["name"]) == identity(found) for each in targets),
        "the disruption budget selects other pods": budget["selector"] == found["spec"]["selector"],
    }
    for release in RELEASES:
        kubernetes_validate.validate(found, release, strict=True)
    return [problem for problem, holds in rules.items() if not holds]


def notes(values: dict) -> str:
    rendered = helm_python.Chart.load(str(CHART)).render(values, name="quotum", namespace="default")
    return next(text for path, text in rendered.items() if path.endswith("NOTES.txt"))


def site_problems(base: dict) -> list[str]:
    """Lists the reasons why a release with these values would not form one fleet with two other sites."""
    north = {"seed": "quotum-headless.default.svc.north.example:7000", "cidrs": ["10.3.0.0/16"]}
    values = base | with_sites(WEST, north, lostPods="failover")
    documents = render(values)
    unprotected = base | with_sites({"seed": WEST["seed"]}) | {"networkPolicy": {"enabled": False}}
    rules = {
        "valid values are rejected": not refused(values) and not refused(unprotected),
        "a seed is missing": f"'quotum-headless:7946,{WEST['seed']},{north['seed']}'" in str(documents),
        "failover is not applied": "'failover'" in str(documents),
        "the notes lack a site": north["seed"] in notes(values),
        "the notes advise Kubernetes discovery": "discovery=kubernetes" not in notes(values | {"discovery": "dns"}),
    }
    policies = [each for each in documents if each["kind"] == "NetworkPolicy"]
    if "embedded" in base:
        rules["embedded pods get a NetworkPolicy, or need cidrs"] = not policies and not refused(base | with_sites({"seed": WEST["seed"]}))
    else:
        (policy,) = policies
        gossip, *others = policy["spec"]["ingress"]
        ranges = [{"ipBlock": {"cidr": cidr}} for cidr in WEST["cidrs"] + north["cidrs"]]
        rules["a site's gossip is dropped"] = gossip["from"] == [{"podSelector": policy["spec"]["podSelector"]}, *ranges]
        rules["the ranges open another port"] = gossip["ports"] == [{"port": 7946, "protocol": "UDP"}] and "cidr" not in str(others)
        for release in RELEASES:
            kubernetes_validate.validate(policy, release, strict=True)
    return [problem for problem, holds in rules.items() if not holds]


def discovery_problems(values: dict) -> list[str]:
    """Lists the ways in which a release with these values would use the wrong kind of discovery."""

    def uses_api(documents: list[dict]) -> set[bool]:
        return {"QUOTUM_PODS" in str(documents), "'Role'" in str(documents)}

    dns = values | {"discovery": "dns"}
    # `helm upgrade --reuse-values` keeps the defaults of the installed chart.
    old = (CHART / "values.yaml").read_text().replace('\ndiscovery: ""', "\ndiscovery: dns")
    rules = {
        "the default is not Kubernetes discovery": uses_api(render(values)) == {True},
        "discovery=kubernetes is not the default": render(values | {"discovery": "kubernetes"}) == render(values),
        "discovery=dns needs the API": uses_api(render(dns)) == {False},
        "gossip.otherSites does not select DNS": uses_api(render(values | with_sites(WEST))) == {False},
        "the values of 0.8.0 lose DNS discovery": chart_rules.render_changed(values, "values.yaml", old) == chart_rules.render(dns),
        "the notes do not advise the API instead of DNS": "discovery=kubernetes" in notes(dns),
        "the notes advise the default": "discovery=kubernetes" not in notes(values),
    }
    return [problem for problem, holds in rules.items() if not holds]


def metrics_key_problems(values: dict) -> list[str]:
    """Lists the ways in which a release with these values would lose metrics, or send the wrong key."""

    def authorization(documents: list[dict]) -> dict | None:
        (spec,) = (each["spec"] for each in documents if each["kind"].endswith("Monitor"))
        (endpoint,) = spec.get("endpoints") or spec["podMetricsEndpoints"]
        return endpoint.get("authorization")

    keyless = values | {"monitoring": {"enabled": True}}
    keyed = values | {"monitoring": {"enabled": True, "existingSecret": "ours"}}
    rules = {
        "the monitor needs a Secret that nobody has named": authorization(render(keyless)) is None,
        "the monitor does not send the key": authorization(render(keyed)) == {"credentials": {"name": "ours", "key": "key"}},
        "the notes do not explain the empty panels": "monitoring.existingSecret=quotum-metrics" in notes(keyless),
        "the notes ask for a second key": "monitoring.existingSecret" not in notes(keyed),
    }
    return [problem for problem, holds in rules.items() if not holds]


def without_own_secrets(documents):
    """The chart's users create these Secrets themselves, whereas kustomize generates them from files."""
    own = [("Secret", f"quotum-{name}") for name in ("gossip", "proxy", "metrics")]
    return [document for document in documents if identity(document) not in own]


def without_checksum(documents):
    """Only Helm can compute the checksum of the upstream keys."""
    assert list(pod(documents)["metadata"].pop("annotations")) == ["checksum/upstream"]
    return documents


def uncommented(folder, persistent=False):
    """The folder's kustomization with its optional lines enabled, and persistent volumes only on request."""
    text = (DEPLOY / folder / "kustomization.yaml").read_text()
    unused = "spread" if persistent else "persistent"
    text = re.sub(rf"^#  - .*{unused}.*\n", "", text, flags=re.MULTILINE)
    return {"kustomization.yaml": re.sub(r"^#(  - |components:)", r"\1", text, flags=re.MULTILINE)}


def same(folder, kustomize, chart):
    wrong = differences(without_own_secrets(kustomize), chart)
    return not wrong, "\n".join([f"{folder} is not what the chart renders:", *wrong])


def refused(values):
    chart = helm_python.Chart.load(str(CHART))
    try:
        chart.validate_schema(values)
        chart.render(values, name="quotum", namespace="default")
    except helm_python.HelmError as error:
        return str(error)
    return None


def kustomized(folder, files):
    """What `kubectl kustomize` makes of a folder with these files beside it; None without kubectl."""
    if not shutil.which("kubectl"):
        return None
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(DEPLOY, copy, dirs_exist_ok=True)
        for name, text in files.items():
            (pathlib.Path(copy) / folder / name).write_text(text)
        built = subprocess.run(
            ["kubectl", "kustomize", pathlib.Path(copy) / folder], capture_output=True, text=True, check=False
        )
    assert built.returncode == 0, built.stderr
    return list(yaml.safe_load_all(built.stdout))


def main():
    problems = []

    def check(is_right, what):
        if not is_right:
            problems.append(what)

    for name, values in CASES.items():
        helm_python.Chart.load(str(CHART)).validate_schema(values)
        report = helm_python.lint(str(CHART), values, strict=True)
        worst = [message for message in report["messages"] if message["severity"] >= 2]
        check(not worst and not report["errors"], f"lint {name}: {worst} {report['errors']}")
        text = yaml.safe_dump_all(in_order(render(values)), sort_keys=True, width=1000)
        path = DEPLOY / "rendered" / f"{name}.yaml"
        text = f"# helm template --no-hooks quotum deploy/chart, case `{name}` of tests/manifests/check.py; written by it.\n{text}"
        if "--write" in sys.argv:
            path.write_text(text)
        check(path.exists() and path.read_text() == text, f"{path} is not what Helm renders: run with --write")
        for document in chart_rules.render(values):
            for release in RELEASES:
                if document["apiVersion"].startswith("monitoring.coreos.com/"):
                    continue
                try:
                    kubernetes_validate.validate(document, release, strict=True)
                except kubernetes_validate.ValidationError as error:
                    problems.append(f"{name}: {identity(document)} in {release}: {error.message}")
    for word, values in REFUSED.items():
        why = refused(values)
        check(why and word in why, f"{values} must be refused for {word}: {why}")
    # Another release beside this one shares nothing with it by name.
    own = {identity(document) for document in render(CASES["everything"])}
    other = {identity(document) for document in render(CASES["everything"], name="other")}
    check(not own & other, f"two releases share {own & other}")

    # A changed upstream key replaces the pods. Files that are reloaded do not.
    rekeyed = NEEDED | {"upstream": {"env": {"UPSTREAM_API_KEY": "another-key"}}}
    check(pod(render(rekeyed)) != pod(render(NEEDED)), "a changed upstream key replaces no pod")
    secured = CASES["callers-and-tls"]
    check(pod(render(secured | {"config": SECURED + "# Edited."})) == pod(render(secured)), "a changed config replaces pods")

    # `helm upgrade --reuse-values` keeps the empty defaults of 0.8.0.
    leftovers = {"gossip": GOSSIP | {"key": ""}, "proxy": {"credentials": ""}, "callers": CALLERS | {"file": ""}}
    check(not refused(secured | leftovers), "empty values of 0.8.0 are rejected")
    observed = {"config": BUDGETED + "    mode: observe\n"}
    for allowing in observed, {"persistence": {"enabled": True}}, {"env": [{"name": "QUOTUM_DRY_RUN", "value": "true"}]}:
        check(not refused(NEEDED | {"config": BUDGETED} | allowing), f"a budget is rejected with {allowing}")

    theirs = render(secured | {name: {"existingSecret": f"our-{name}"} for name in ("callers", "tls", "monitoring")})
    mounted = [volume["secret"]["secretName"] for volume in pod(theirs)["spec"]["volumes"] if "secret" in volume]
    check(mounted == ["quotum-gossip", "our-callers", "our-tls", "our-monitoring"], f"existing Secrets are not mounted: {mounted}")
    created = [name for kind, name in map(identity, theirs) if kind == "Secret"]
    check(not created, f"existing Secrets are replaced: {created}")

    platform = {"serviceAccount": {"existing": "ours"}, "platformUser": True, "networkPolicy": {"istioAmbient": True}}
    adapted = render(NEEDED | platform)
    by_kind, spec = {each["kind"]: each for each in adapted}, pod(adapted)["spec"]
    accounts = {spec["serviceAccountName"], by_kind["RoleBinding"]["subjects"][0]["name"]}
    check(accounts == {"ours"} and "ServiceAccount" not in by_kind, "serviceAccount.existing is not used")
    check("65532" not in str(spec), "platformUser leaves a fixed id")
    check("15008" in str(by_kind["NetworkPolicy"]), "Istio's ambient port is not admitted")

    client = {"azure.workload.identity/client-id": "a-client"}
    use = {"azure.workload.identity/use": "true"}
    labels = use | {"app.kubernetes.io/name": "other"}
    with_identity = render(NEEDED | {"serviceAccount": {"annotations": client}, "podLabels": labels})
    (account,) = (each for each in with_identity if each["kind"] == "ServiceAccount")
    check(account["metadata"]["annotations"] == client, "serviceAccount.annotations are not applied")
    usual = pod(render(NEEDED))["metadata"]["labels"]
    check(pod(with_identity)["metadata"]["labels"] == usual | use, "podLabels are not added to the chart's own")

    embedded = {"enabled": True, "serviceAccountName": "ours", "podLabels": {"app": "ours"}}
    by_kind = {each["kind"]: each for each in render(CASES["embedded"] | {"embedded": embedded})}
    check("ServiceAccount" not in by_kind and by_kind["RoleBinding"]["subjects"][0]["name"] == "ours", "serviceAccountName")
    check(by_kind["ConfigMap"]["data"]["QUOTUM_PODS"] == "app=ours,quotum-fleet=quotum", "QUOTUM_PODS is not podLabels")

    for name in ("default", "embedded"):
        check("QUOTUM_LOST_PODS" not in str(render(CASES[name])), f"{name}: an upgrade would override gossip.lost_pods")
        reclaiming = str(render(CASES[name] | {"gossip": GOSSIP | {"lostPods": "reclaim"}}))
        check(re.search("QUOTUM_LOST_PODS'(, 'value')?: 'reclaim'", reclaiming), f"{name}: gossip.lostPods is not applied")
        problems += [f"{name}: {problem}" for problem in discovery_problems(CASES[name])]
        problems += [f"{name}: {problem}" for problem in metrics_key_problems(CASES[name])]
        problems += [f"{name} with gossip.otherSites: {problem}" for problem in site_problems(CASES[name])]
    for path in DEPLOY.rglob("*.yaml"):
        text = path.read_text()
        check("fsGroup:" not in text or "fsGroupChangePolicy: OnRootMismatch" in text, f"{path} lacks fsGroupChangePolicy")
        check("name: QUOTUM_PODS" not in text or "name: QUOTUM_CONTAINER" in text, f"{path} lacks QUOTUM_CONTAINER")

    applied = yaml.safe_load((DEPLOY / "envoy/kustomization.yaml").read_text())["resources"]
    for file in (*applied, "../recommended/envoy-gateway.yaml"):
        for document in yaml.safe_load_all((DEPLOY / "envoy" / file).read_text()):
            for release in RELEASES:
                try:
                    kubernetes_validate.validate(document, release, strict=True)
                except kubernetes_validate.ValidationError as error:
                    problems.append(f"deploy/envoy/{file}: {identity(document)} in {release}: {error.message}")

    problems += [f"persistence.enabled: {problem}" for problem in volume_problems(render(CASES["persistent"]))]
    sized = pod(render(NEEDED | {"stateSizeLimit": "256Mi"}))["spec"]["volumes"][-1]
    check(sized["emptyDir"]["sizeLimit"] == "256Mi", "stateSizeLimit is not applied")

    example = yaml.safe_load((DEPLOY / "hpa.yaml").read_text())
    scaled = [document for document in render(CASES["everything"]) if document["kind"] == example["kind"]]
    check(*same("deploy/hpa.yaml", [example], scaled))

    files = {"gossip.key": KEY, "credentials": "a-credential\n", "upstream.env": "UPSTREAM_API_KEY=a-key\n"}
    compared = "kubectl is not here: kustomize was not run"
    base = kustomized(".", files)
    if base is not None:
        compared = "the base, monitoring and embedded are what the chart renders"
        old_cluster = chart_rules.render_for("v1.26.15", NEEDED | {"configCheck": {"enabled": False}})
        check(*same("deploy/", base, without_checksum(old_cluster)))
        asked = kustomized(".", files | uncommented("."))
        check(*same("deploy/spread", asked, without_checksum(render(NEEDED))))
        monitoring = kustomized("monitoring", {"metrics.env": f"key={KEY}"})
        monitored = {"monitoring": {"enabled": True, "existingSecret": "quotum-metrics"}}
        everything = render(NEEDED | monitored) + render(CASES["embedded"] | monitored)
        for name in ("envoy", "litellm"):
            everything += yaml.safe_load_all((DEPLOY / f"monitoring/{name}.yaml").read_text())
        of_chart = [document for document in everything if identity(document) in map(identity, monitoring)]
        check(*same("deploy/monitoring", monitoring, of_chart))
        check(*same("deploy/embedded", kustomized("embedded", files), render(CASES["embedded"])))
        asked = kustomized("envoy", files | uncommented("envoy"))
        check(("ServiceAccount", pod(asked)["spec"]["serviceAccountName"]) in map(identity, asked), "deploy/envoy lacks its account")
        asked = kustomized(".", files | uncommented(".", persistent=True))
        of_chart = render(NEEDED | {"persistence": {"enabled": True}})
        check(*same("deploy/persistent", asked, without_checksum(of_chart)))
        asked = kustomized("envoy", files | uncommented("envoy", persistent=True))
        problems += [f"deploy/envoy with deploy/persistent: {problem}" for problem in volume_problems(asked)]
        objects = overlays.follow("litellm", "recommended/embedded")
        problems += [f"deploy/litellm: {problem}" for problem in litellm_values.problems(objects, monitoring, RELEASES)]
        problems += installations.problems(render)
        problems += overlays.problems(RELEASES)
    problems += chart_rules.problems(CASES["callers-and-tls"])
    if problems:
        sys.exit("\n".join(problems))
    print(f"helm {helm_python.helm_sdk_version()}: {len(CASES)} cases are as committed and valid in {RELEASES};")
    print(f"{len(REFUSED)} wrong ones are refused; {compared}")


main()
