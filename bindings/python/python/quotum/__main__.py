"""`python -m quotum`: the commands `status` and `forget`, for images that have the wheel but not the `quotum` binary."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from ._quotum import forget_command, status_command

_INTERRUPTED = 130


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m quotum", description="Talk to the admin port of a running pod.")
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

    for command in (status, forget):
        default = "QUOTUM_ADMIN_LISTEN, or else 127.0.0.1:9090"
        command.add_argument("--admin", help=f"URL or host:port of the pod's admin port [default: {default}].")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.command == "status" and options.check and (options.json or options.watch):
        parser.error("--check cannot be combined with --json or --watch")

    try:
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
