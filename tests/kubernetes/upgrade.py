"""The changelog's upgrade from the Helm guide of 0.8.0, with budgets and without volumes, under light load."""

import functools
import re
from decimal import Decimal

import helm_guide
from fleets import replace
from guide_shell import GuideShell, blocks_under
from guide_traffic import SERVED
from helm_guide import PODS, Installation
from images import CHECKOUT, RELEASED
from judge import report
from shell import Failure, run, wait_for

SCENARIOS = ("upgrade",)

# Nodes are shared, and other scenarios load this version under the name in the guide.
REGISTRY = "upgrade.example.com"
NEW_TAG = "next"

# At this price, each response of the mock provider costs a cent.
PRICE = "price: { input: 500, output: 500 }"
BUDGET = "{ unit: usd, amount: 1000, kind: month }"


def install_released(fleet: Installation) -> None:
    """Follows the guide of 0.8.0 with its chart and binary, and with a budget for the deployment and for each team."""
    for node in fleet.namespace.nodes.values():
        node.load_as("released", f"{REGISTRY}/quotum:0.8.0")
        node.load_as("quotum", f"{REGISTRY}/quotum:{NEW_TAG}")

    folder = fleet.shell.folder
    fleet.shell.run(f"mkdir released && git -C '{CHECKOUT}' archive {RELEASED} deploy/chart | tar -x -C released")
    guide = run("git", "-C", CHECKOUT, "show", f"{RELEASED}:docs/kubernetes.md")

    [config] = blocks_under("Prepare the image and the config", "yaml", guide)
    (folder / "quotum.yaml").write_text(replace(config, "    limits: [", f"    {PRICE}\n    limits: [{BUDGET}, "))
    (folder / "callers.yaml").write_text(f"callers: [{{ each: team, limits: [{BUDGET}] }}]\nkeys:\n")

    [install] = blocks_under("With Helm", "console", guide)
    fleet.run_install(replace(replace(install, "deploy/chart", "released/deploy/chart"), "registry.example.com", REGISTRY))


def try_shortcuts(fleet: Installation) -> None:
    """Each upgrade that leaves out a step must fail, and name that step."""
    shell = fleet.shell
    upgrade = f"helm upgrade quotum deploy/chart --reuse-values --set image.tag={NEW_TAG}"
    shell.expect_failure(upgrade, "--set callers.file= --set callers.existingSecret=quotum-callers")

    upgrade += " --set callers.file= --set callers.existingSecret=quotum-callers"
    shell.expect_failure(upgrade, "secret quotum-callers helm.sh/resource-policy=keep")

    fleet.kubectl("annotate", "secret/quotum-callers", "helm.sh/resource-policy=keep")
    shell.expect_failure(upgrade, "persistence.enabled=true")
    shell.expect_failure(f"{upgrade} --set persistence.enabled=true", "budget_id")
    fleet.kubectl("annotate", "secret/quotum-callers", "helm.sh/resource-policy-")


def follow_changelog(fleet: Installation) -> None:
    old = fleet.containers()
    message = fleet.shell.expect_failure("quotum check-config --offline quotum.yaml", "budget_id")
    [setting] = set(re.findall(r"budget_id: \S+", message))
    file = fleet.shell.folder / "quotum.yaml"
    file.write_text(f"{file.read_text()}    {setting}\n")

    [commands] = blocks_under("Upgrade the Helm guide's setup", "console", (CHECKOUT / "CHANGELOG.md").read_text())
    fleet.shell.run(replace(commands, "VERSION", NEW_TAG))
    fleet.wait_for_new_pods(old)


def set_image(fleet: Installation, tag: str) -> None:
    old = fleet.containers()
    fleet.shell.run(f"helm upgrade quotum deploy/chart --reuse-values --set image.tag={tag}")
    fleet.wait_for_new_pods(old)


def check_usage(fleet: Installation) -> None:
    """Every pod must report a cent for each request that was served, in both budgets."""
    expected = Decimal(sum(result.outcome == SERVED for result in fleet.clients.results)) / 100

    def usage() -> list[Decimal]:
        tables = [fleet.kubectl("exec", pod.name, "--", "quotum", "budget") for pod in fleet.namespace.pods()]
        return [Decimal(used) for used in re.findall(r"usd +month +\$([\d.]+)", "\n".join(tables))]

    try:
        wait_for("the budgets' usage", lambda: usage() == [expected] * 2 * PODS, 60, 3)
    except Failure:
        raise Failure(f"The clients have spent ${expected}, but the pods report {usage()}.") from None
    report(fleet.namespace.name, f"every pod reports the ${expected} that the clients have spent, in both budgets")


def keep_installed_gossip_key(shell: GuideShell) -> None:
    """With the chart of 0.8.0, an upgrade without a key kept the release's Secret. The printed steps must keep it too."""
    show_key = "kubectl get secret own-gossip --output=jsonpath={.data}"
    shell.run("helm install own released/deploy/chart --set embedded.enabled=true --set gossip.key=$(openssl rand -hex 32)")
    key = shell.run(show_key)

    upgrade = "helm upgrade own deploy/chart --set embedded.enabled=true"
    annotate, flags = re.findall(r"^ +((?:kubectl|--set) .*)", shell.expect_failure(upgrade, "Never roll back"), re.M)
    shell.run(f"{annotate} && {upgrade} {flags}")

    if shell.run(show_key) != key:
        raise Failure("The upgrade changed the gossip key.")
    shell.expect_failure("kubectl get networkpolicy own", "NotFound")


def steps(fleet: Installation) -> None:
    fleet.prepare_cluster()
    with fleet.step("install 0.8.0"):
        install_released(fleet)
    with fleet.step("upgrades that leave out a step"):
        try_shortcuts(fleet)
    with fleet.step("the changelog's upgrade"):
        follow_changelog(fleet)
    with fleet.step("rollback to the image of 0.8.0"):
        set_image(fleet, "0.8.0")
    with fleet.step("return to the new image"):
        set_image(fleet, NEW_TAG)

    fleet.clients.stop()
    fleet.restart_all()
    check_usage(fleet)
    fleet.wait_for_outcome(fleet.api_key, SERVED)

    keep_installed_gossip_key(fleet.shell)


play = functools.partial(helm_guide.play, steps=steps)
