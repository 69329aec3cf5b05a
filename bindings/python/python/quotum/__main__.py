"""`python -m quotum`: the commands for images that have the wheel but not the `quotum` binary."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from . import _check_config
from ._quotum import budget_command, forget_command, status_command

_INTERRUPTED = 130


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m quotum", description="Talk to a running pod, or check LiteLLM's config.")
    commands = parser.add_subparsers(dest="command", required=True)

    status = commands.add_parser("status", help="Show limits, usage, peers and problems, as seen by one pod.")
    status.add_argument("--json", action="store_true", help="Print the pod's /status response as JSON.")
    status.add_argument("--watch", action="store_true", help="Refresh every second.")
    status.add_argument("--check", action="store_true", help="Only check that the pod is alive, as /livez does.")

    budget = commands.add_parser("budget", help="Show or correct the usage of teams, users and keys.")
    _add_budget_arguments(budget)

    forget = commands.add_parser("forget", help="Declare a replica permanently dead, so that its shares can be used.")
    target = forget.add_mutually_exclusive_group(required=True)
    target.add_argument("replica", nargs="?", help="The name of an unreachable pod, a replica's id, or a listed address.")
    target.add_argument(
        "--unreachable", action="store_true", help="Forget every unreachable pod. Never use it on both sides of a partition."
    )

    check = commands.add_parser("check-config", help="Check the limits in LiteLLM's config, as the callback reads them.")
    check.add_argument("file", type=Path, help="LiteLLM's config file. Run this with the variables of LiteLLM's pods.")
    check.add_argument("--offline", action="store_true", help="Do not read or check the variables that the file refers to.")

    for command in (status, budget, forget):
        default = "QUOTUM_ADMIN_LISTEN, or else 127.0.0.1:9090"
        command.add_argument("--admin", help=f"URL or host:port of the pod's admin port [default: {default}].")
    return parser


def _add_budget_arguments(budget: argparse.ArgumentParser) -> None:
    caller = "The caller, such as `team=search`, `team=search model=gpt-4o` or `key=ALIAS`. A label alone lists its callers."
    budget.add_argument("caller", nargs="*", metavar="LABEL=VALUE", help=caller)
    budget.add_argument("--deployment", metavar="ID", help="Select a deployment's budget in `quotum serve`.")
    budget.add_argument("--domain", help="Select a descriptor in this domain of Envoy's rate limit service.")

    change = budget.add_mutually_exclusive_group()
    change.add_argument("--add", metavar="AMOUNT", help="Add this amount to the usage, which leaves less.")
    change.add_argument("--subtract", metavar="AMOUNT", help="Subtract this amount from the usage, which stops at zero.")
    change.add_argument("--set", metavar="AMOUNT", help="Set the usage to this amount.")
    change.add_argument("--reset", action="store_true", help="Set the usage to zero, and clear any debt.")

    budget.add_argument("--unit", help="Unit of the limit to change, such as `tokens`. Needed if there are several limits.")
    budget.add_argument("--window", help="Window of the limit to change, such as `1m`. Needed if several limits have the unit.")
    budget.add_argument("--json", action="store_true", help="Print the pod's /budgets response as JSON.")


def _budget_conflict(options: argparse.Namespace) -> str | None:
    """Returns why the arguments of `budget` cannot be combined, if they cannot."""
    has_change = options.reset or any(amount is not None for amount in (options.add, options.subtract, options.set))
    if options.caller and options.deployment is not None:
        return "a caller cannot be combined with --deployment"
    if options.domain is not None and not options.caller:
        return "--domain needs the descriptor's entries, as in remote_address=10.0.0.7"
    if has_change and not options.caller and options.deployment is None:
        return "a change needs a caller, as in team=search, or --deployment"
    if not has_change and (options.unit is not None or options.window is not None):
        return "--unit and --window need one of --add, --subtract, --set and --reset"
    return None


def _check(path: Path, is_offline: bool) -> int:
    try:
        findings = _check_config.check(path, is_offline)
    except ModuleNotFoundError as error:
        raise RuntimeError(f"check-config needs LiteLLM, but the module {error.name} is not installed") from None
    except ValueError as error:
        raise RuntimeError(error) from None

    for problem in findings.problems:
        print(f"quotum: {path}: {problem}", file=sys.stderr)
    if not findings.problems:
        print(f"{path} is valid. Deployments with limits: {len(findings.table)}.", *findings.table, sep="\n")
    for warning in findings.warnings:
        print(f"warning: {warning}")
    return 1 if findings.problems else 0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.command == "status" and options.check and (options.json or options.watch):
        parser.error("--check cannot be combined with --json or --watch")
    if options.command == "budget" and (conflict := _budget_conflict(options)):
        parser.error(conflict)

    try:
        if options.command == "check-config":
            return _check(options.file, options.offline)
        if options.command == "status":
            status_command(options.admin, options.json, options.watch, options.check)
        elif options.command == "budget":
            budget_command(options.admin, json.dumps(vars(options)))
        else:
            forget_command(options.admin, options.replica)
    except RuntimeError as error:
        print(f"quotum: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return _INTERRUPTED
    return 0


if __name__ == "__main__":
    sys.exit(main())
