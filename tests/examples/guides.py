#!/usr/bin/env python3
"""Test of the guides' examples, which compares their output with the pages.

Usage: tests/examples/guides.py QUOTUM [PAGE...]

In the sections that GUIDES lists, a `yaml` block that starts with `# NAME` is saved as that file, a `console` block is run,
and a block without a language is the whole output of the commands since the last such block. Each page gets its own folder,
shell, and network and process namespaces. In a section without such a block, the commands only have to succeed. Needs curl,
jq, openssl and iproute2.

A page in CONTINUATIONS runs after the gateway's example, and its snippets replace that example's deployments or rules.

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
}

# The pages that continue the gateway's example.
CONTINUATIONS = {
    "batch-jobs": ["With the proxy"],
    "budgets": ["Give each user a monthly budget", "See and correct usage", "Share a budget between deployments"],
    "caller-limits": ["Give one team its own limit", "Raise a team's limit temporarily", "Create a key"],
    "routing": ["Failover"],
    "usage-records": ["Enable records", "Report usage by team", "Choose a limit"],
}

# For the first line of a snippet: the gateway's file that it edits, and a command that prints the edited file.
EDITS = {
    "deployments:": ("quotum.yaml", "sed '/^deployments:/,$d' quotum.yaml; printf %s {}"),
    "callers:": ("callers.yaml", "printf %s {}; sed -n '/^keys:/,$p' callers.yaml"),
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
]

DOCS = Path(__file__).resolve().parents[2] / "docs"
UNSHARE = ["unshare", "--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]
SETUP = "set -e; exec 2>&1; ip link set lo up; mkfifo started; exec 3<>started\n"
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.M | re.S)
END = "(end of block)"


def read_sections(page: Path) -> dict[str, str]:
    return dict(section.split("\n", 1) for section in page.read_text().split("\n## "))


def steps(page: Path, headings: list[str]) -> tuple[str, str]:
    """Returns the blocks under these headings as shell commands, and their expected output."""
    sections = read_sections(page)
    script, expected = "", ""
    for heading in headings:
        blocks = BLOCK.findall(sections.get(heading, ""))
        if not blocks:
            sys.exit(f"{page} has no example under '{heading}'. Add it, or update this test's lists of sections.")
        commands = ""
        for language, text in blocks:
            if language == "yaml" and text.startswith("# "):
                commands += f"printf %s {shlex.quote(text)} >{text.split()[1]}\n"
            elif language == "yaml" and page.stem in CONTINUATIONS:
                file, edit = EDITS[text.split()[0]]
                commands += f"({edit.format(shlex.quote(text))}) >edited; mv edited {file}\n"
                commands += "quotum check-config quotum.yaml >>log 2>&1\n"
            elif language == "console":
                # A server prints one line once its ports are bound.
                commands += re.sub(r"(?m)^(quotum (stub|serve).*) &$", r"\1 >&3 2>>log & read -t 15 -u 3", text)
            elif not language:
                commands += f"echo '{END}'\n"
                expected += f"{text}{END}\n"
        script += logged(commands) if all(language for language, _ in blocks) else commands
    return script, expected


def logged(commands: str) -> str:
    return f"{{\n{commands}}} >>log 2>&1\n"


def example(page: Path) -> tuple[str, str]:
    """Returns a page's example as a shell script, and its expected output."""
    if page.stem in SETUPS:
        function, heading = SETUPS[page.stem]
        outputs = [text for language, text in BLOCK.findall(read_sections(page)[heading]) if language in ("", "text")]
        return f'{SETUP}PAGE={shlex.quote(str(page.resolve()))}; . "$ROOT/tests/examples/setups.sh"; {function}', outputs[-1]
    setup = SETUP
    if page.stem in CONTINUATIONS:
        gateway, _ = steps(DOCS / "gateway.md", GUIDES["gateway"])
        # The proxy writes records in the background.
        setup += logged(gateway) + "until [ -s records.jsonl ]; do sleep 0.1; done\n"
    script, expected = steps(page, (GUIDES | CONTINUATIONS)[page.stem])
    return setup + script, expected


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
    names = [name for name in [*GUIDES, *CONTINUATIONS, *SETUPS] if name not in SLOW]
    pages = [Path(page) for page in sys.argv[2:]] or [DOCS / f"{name}.md" for name in names]
    failed = [page.name for page in pages if not check(Path(sys.argv[1]).resolve(), page)]
    if failed:
        sys.exit(f"The output differs from these pages: {', '.join(failed)}")
    print(f"the examples in {len(pages)} guides pass")


if __name__ == "__main__":
    main()
