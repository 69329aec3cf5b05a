#!/usr/bin/env python3
"""Runner for the released commit's Rust black-box tests, unchanged, against today's code.

Usage: tests/released/run.py [BINARY...]. Without arguments it runs every test binary.
The tests come from git history. The build reuses that of `cargo test --workspace`. Needs Cargo and Python 3.11.
exceptions.toml lists the tests that must now fail.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import tomllib

RELEASE = "d34c68e9"
ROOT = Path(__file__).resolve().parents[2]
EXCEPTIONS = Path(__file__).with_name("exceptions.toml")
# Two read the repository's files. `corpus` fuzzes internal parsers, which a later release may remove.
NOT_BLACK_BOX = {"architecture", "corpus", "docs"}
# Keeps the released binaries apart from today's in the target folder.
PREFIX = "released_"
# Bounds a test binary that hangs.
TIMEOUT_SECONDS = 1800


def read_exceptions(text: str, binaries: set[str]) -> dict[str, list[str]]:
    """Returns the excepted tests of each binary."""
    exceptions = defaultdict(list)
    for name, wrong_result in tomllib.loads(text).items():
        binary, _, test = name.partition("::")
        if binary not in binaries or not test:
            raise ValueError(f"the exception {name} names no released test. Write BINARY::TEST.")
        if not isinstance(wrong_result, str) or not wrong_result.strip():
            raise ValueError(f"the exception {name} has no reason. State the wrong result that the test expects.")
        exceptions[binary].append(test)
    return exceptions


def stage(folder: Path) -> dict[str, dict[str, object]]:
    """Fills a folder with links to today's files, and `released/` with the release. Returns the release's test targets."""
    shutil.rmtree(folder, ignore_errors=True)
    released = folder / "released"
    released.mkdir(parents=True)
    for entry in ROOT.iterdir():
        if entry.name not in (".git", "Cargo.toml", "target"):
            (folder / entry.name).symlink_to(entry)
    archive = subprocess.run(["git", "archive", RELEASE], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "-x"], cwd=released, check=True, input=archive)
    # A test reads this page under its former name. It must list every field of today's records, to which a release may add.
    shutil.copy(ROOT / "docs/usage-records.md", released / "docs" / "record-format.md")

    targets = {path.stem: {"path": f"tests/{path.name}"} for path in released.glob("tests/*.rs")}
    targets |= {path.parent.name: {"path": str(path.relative_to(released))} for path in released.glob("tests/*/main.rs")}
    for target in tomllib.loads((released / "Cargo.toml").read_text())["test"]:
        targets.setdefault(target["name"], {}).update(target)
    targets = {name: targets[name] for name in sorted(targets.keys() - NOT_BLACK_BOX)}

    # Today's manifest and lock file select the same dependencies and features, so Cargo does not compile them again.
    manifest = (ROOT / "Cargo.toml").read_text()
    for name, target in targets.items():
        harness = json.dumps(target.get("harness", True))
        manifest += f'\n[[test]]\nname = "{PREFIX}{name}"\npath = "released/{target["path"]}"\nharness = {harness}\n'
    (folder / "Cargo.toml").write_text(manifest)
    return targets


def build(folder: Path, target_folder: Path, names: list[str]) -> dict[str, str]:
    """Returns the executable of each test binary that compiles."""
    # Unlike `cargo test --no-run`, this can continue after a binary that does not compile.
    command = ["cargo", "build", "--locked", "--workspace", "--keep-going", "--message-format=json-render-diagnostics"]
    command += [f"--target-dir={target_folder}", *(f"--test={PREFIX}{name}" for name in names)]
    output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True).stdout
    artifacts = [message for message in map(json.loads, output.splitlines()) if message.get("executable")]
    return {each["target"]["name"].removeprefix(PREFIX): each["executable"] for each in artifacts}


def judge(command: list[str], folder: Path, excepted: list[str]) -> list[str]:
    """Runs one test binary and returns its problems: every test must pass, and every excepted test must exist and fail."""

    def run(*arguments: str, capture: bool = False, **variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*command, *arguments],
            cwd=folder,
            env={**os.environ, "CARGO_MANIFEST_DIR": str(folder), **variables},
            stdin=subprocess.DEVNULL,
            capture_output=capture,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )

    problems = []
    known = re.findall(r"^(.+): test$", run("--list", capture=True).stdout, re.MULTILINE) if excepted else []
    for test in excepted:
        if test not in known:
            problems.append(f"the exception {test} names no test. Correct or remove it.")
        # Some tests run all their cases only in a long run, and the wrong result may be in one of those.
        elif run("--exact", test, "--include-ignored", capture=True, QUOTUM_CI="long").returncode == 0:
            problems.append(f"the excepted test {test} passes. Remove its exception.")
    if run("--quiet", "--exact", *(f"--skip={test}" for test in excepted)).returncode != 0:
        problems.append("a test failed (see above). Fix the code, or add an exception if the test expects a wrong result.")
    return problems


def main(names: list[str]) -> int:
    if subprocess.run(["git", "cat-file", "-e", f"{RELEASE}^{{commit}}"], cwd=ROOT).returncode != 0:
        sys.exit(f"This clone has no commit {RELEASE}. Run `git fetch --unshallow`.")
    target_folder = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
    folder = target_folder / "released-tests"
    targets = stage(folder)
    if unknown := sorted(set(names) - targets.keys()):
        sys.exit(f"{RELEASE} has no test binary {', '.join(unknown)}. Choose from: {', '.join(targets)}.")
    try:
        exceptions = read_exceptions(EXCEPTIONS.read_text(), set(targets))
    except ValueError as error:
        sys.exit(f"{EXCEPTIONS}: {error}")

    names = names or list(targets)
    executables = build(folder, target_folder, names)
    problems = []
    for name in names:
        print(f"\n--- {name} of {RELEASE}", flush=True)
        try:
            found = judge([executables[name]], folder, exceptions[name]) if name in executables else ["it does not compile."]
        except subprocess.TimeoutExpired:
            found = [f"it did not end within {TIMEOUT_SECONDS} s."]
        problems += [f"{name}: {problem}" for problem in found]
    if problems:
        print(f"\nThe tests of {RELEASE} do not hold:", *problems, sep="\n  ", file=sys.stderr)
        return 1
    print(f"{len(names)} test binaries of {RELEASE} pass, with {sum(len(exceptions[name]) for name in names)} exceptions")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
