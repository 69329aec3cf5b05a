#!/usr/bin/env python3
"""Test of the guides' examples, which compares their output with the pages.

Usage: tests/examples/guides.py QUOTUM [PAGE...]

In the sections that GUIDES lists, a `yaml` block that starts with `# NAME` is saved as that file, a `console` block is run,
and a block without a language is the whole output of the commands since the last such block. Each page gets its own folder,
shell, and network and process namespaces. Needs curl, jq, openssl and iproute2.

A page in SETUPS is run by a function of setups.sh instead. The Rust guide needs the example `axum_proxy` beside QUOTUM. The
pages in SLOW take minutes and run only if they are named. LiteLLM's guide needs `litellm` with quotum's package on PATH.
"""

import difflib
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

GUIDES = {
    "gateway": ["Run it on one machine"],
    "envoy": ["Getting started"],
    "batch-jobs": ["With the proxy"],
    "budgets": [
        "Give each user a monthly budget",
        "See and correct usage",
        "Tiers, premium models and raises",
        "Share a budget between deployments",
    ],
    "caller-limits": [
        "Set up the example",
        "Give one team its own limit",
        "Raise a team's limit temporarily",
        "Create a key",
        "Limit the requests in flight",
    ],
    "coding-agents": ["Set up the proxy"],
    "jwt": ["Try it with your own token"],
    "providers": ["Connect your accounts", "Limit a Gemini model", "Use the pod's identity", "Reach an upstream"],
    "routing": ["Failover"],
    "usage-records": ["Enable records", "Report usage by team", "Choose a limit"],
}

# Each page's function, and the section whose last output block it must print.
SETUPS = {
    "embedding": ("rust_proxy", "Check the result"),
    "litellm": ("litellm_pods", "Quick start"),
    "sidecar": ("fleet_status", "Check the result"),
    "verifying": ("verified_fleet", "Read the result"),
}
SLOW = {"litellm", "verifying"}

# Text that differs between runs: dates, durations, random ids, and the measurements in a row of `quotum verify`.
VARIABLE = [
    r"\d{4}-\d\d-\d\d[T ][\d:.]+",
    r"(?<=It resets in ).+",
    r"(?<= in )[\d.]+ (s|min|h|days)\b",
    r"(?<=RESETS) +",  # The column's width depends on the time until the reset.
    r"(?<=Waiting )\d+",
    # `too long` is allowed, because the proxy spreads a caller's many rejected requests over later windows.
    r" +\d+% +\d+ +\d+ +\d+%  (true    |-       |too long)",
    r"(?<=retry-after: )\d+",
    r'(?<=_ms": )\d+',
    r'(?<=id": ")[0-9a-f]{16}',
    r'(?<="key": ")[0-9a-f]{8}',
    r'(?<=sha256: ")[0-9a-f]{64}',
]

DOCS = Path(__file__).resolve().parents[2] / "docs"
UNSHARE = ["unshare", "--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]
SETUP = "set -e; exec 2>&1; ip link set lo up; mkfifo started; exec 3<>started\n"
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.M | re.S)
END = "(end of block)"


def example(page: Path) -> tuple[str, str]:
    """Returns a page's example as a shell script, and its expected output."""
    sections = dict(section.split("\n", 1) for section in page.read_text().split("\n## "))
    if page.stem in SETUPS:
        function, heading = SETUPS[page.stem]
        outputs = [text for language, text in BLOCK.findall(sections[heading]) if language in ("", "text")]
        return f'{SETUP}PAGE={shlex.quote(str(page.resolve()))}; . "$ROOT/tests/examples/setups.sh"; {function}', outputs[-1]
    script, expected = SETUP, ""
    for heading in GUIDES[page.stem]:
        blocks = BLOCK.findall(sections.get(heading, ""))
        if all(language for language, _ in blocks):
            sys.exit(f"{page} shows no output under '{heading}'. Add it, or update GUIDES.")
        for language, text in blocks:
            if language == "yaml" and text.startswith("# "):
                script += f"printf %s {shlex.quote(text)} >{text.split()[1]}\n"
            elif language == "console":
                # A server prints one line once its ports are bound.
                script += re.sub(r"(?m)^(quotum (stub|serve).*) &$", r"\1 >&3 2>>log & read -t 15 -u 3", text)
            elif not language:
                script += f"echo '{END}'\n"
                expected += f"{text}{END}\n"
    return script, expected


def run(quotum: Path, script: str, timeout: int) -> tuple[str, str]:
    """Returns a script's output and its servers' log. The servers end with the process namespace."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "quotum").symlink_to(quotum)
        log = Path(folder, "log")
        log.touch()
        environment = {"PATH": f"{folder}:{os.environ['PATH']}:/usr/sbin", "HOME": folder}
        environment |= {"ROOT": str(DOCS.parent), "BINARIES": str(quotum.parent)}
        command = [*UNSHARE, "bash", "-c", script]
        shell = subprocess.run(command, cwd=folder, env=environment, input="", capture_output=True, text=True, timeout=timeout)
        status = f"(exit code {shell.returncode})\n" if shell.returncode else ""
        return shell.stdout + shell.stderr + status, log.read_text()


def masked(output: str) -> list[str]:
    return [line.rstrip() for line in re.sub("|".join(VARIABLE), "*", output).splitlines()]


def check(quotum: Path, page: Path) -> bool:
    script, expected = example(page)
    deadline = time.monotonic() + 30
    while True:
        start = time.time()
        output, log = run(quotum, script, 600 if page.stem in SLOW else 120)
        difference = "\n".join(difflib.unified_diff(masked(expected), masked(output), str(page), "output", lineterm=""))
        if not difference:
            return True
        # Limits reset at a full minute, and requests wait for a reset that is up to 5 s away. Only such a run is repeated.
        near_reset = (start - 1) // 60 != (time.time() + 5) // 60
        if not near_reset or time.monotonic() > deadline:
            print(difference, log, sep="\n", file=sys.stderr)
            return False


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    pages = [Path(page) for page in sys.argv[2:]] or [DOCS / f"{name}.md" for name in [*GUIDES, *SETUPS] if name not in SLOW]
    failed = [page.name for page in pages if not check(Path(sys.argv[1]).resolve(), page)]
    if failed:
        sys.exit(f"The output differs from these pages: {', '.join(failed)}")
    print(f"the examples in {len(pages)} guides pass")


if __name__ == "__main__":
    main()
