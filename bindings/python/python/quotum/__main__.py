"""`python -m quotum`: the commands for images that have the wheel but not the `quotum` binary."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from . import _check_config
from ._quotum import forget_command, status_command

_INTERRUPTED = 130


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m quotum", description="Talk to a running pod, or check LiteLLM's config.")
    commands = parser.add_subparsers(dest="command", required=True)

    status = commands.add_parser("status", help="Show limits, usage, peers and problems, as seen by one pod.")
    status.add_argument("--json", action="store_true", help="Print the pod's /status response as JSON.")
    status.add_argument("--watch", action="store_true", help="Refresh every second.")
    status.add_argument("--check", action="store_true", help="Only check that the pod is alive, as /livez does.")

    forget = commands.add_parser("forget", help="Declare a replica permanently dead, so that its shares can be used.")
    target = forget.add_mutually_exclusive_group(required=True)
    target.add_argument("replica", nargs="?", help="The name of an unreachable pod, a replica's id, or a listed address.")
    target.add_argument(
        "--unreachable", action="store_true", help="Forget every unreachable pod. Never use it on both sides of a partition."
    )

    check = commands.add_parser("check-config", help="Check the limits in LiteLLM's config, as the callback reads them.")
    check.add_argument("file", type=Path, help="LiteLLM's config file. Run this with the variables of LiteLLM's pods.")

    for command in (status, forget):
        default = "QUOTUM_ADMIN_LISTEN, or else 127.0.0.1:9090"
        command.add_argument("--admin", help=f"URL or host:port of the pod's admin port [default: {default}].")
    return parser


def _check(path: Path) -> int:
    try:
        findings = _check_config.check(path)
    except ModuleNotFoundError as error:
        raise RuntimeError(f"check-config needs LiteLLM, but the module {error.name} is not installed") from None
    except ValueError as error:
        raise RuntimeError(error) from None

    for problem in findings.problems:
        print(f"quotum: {path}: {problem}", file=sys.stderr)
    if not findings.problems:
        print(f"{path} is valid. Deployments with limits: {findings.limited}.")
    for warning in findings.warnings:
        print(warning)
    return 1 if findings.problems else 0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.command == "status" and options.check and (options.json or options.watch):
        parser.error("--check cannot be combined with --json or --watch")

    try:
        if options.command == "check-config":
            return _check(options.file)
        if options.command == "status":
            status_command(options.admin, options.json, options.watch, options.check)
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
