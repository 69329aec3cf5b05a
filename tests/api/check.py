#!/usr/bin/env python3
"""Compatibility check of the visible Rust API and the Cargo features against tests/contract/rust.txt.

Usage: tests/api/check.py. It also prints the number of visible types.
With QUOTUM_CONTRACT=add it records what is new, for a release.
Needs Cargo and Python 3.10. It reuses the build of `cargo test --workspace`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

sys.dont_write_bytecode = True

from surface import Json, Surface, paths_in  # noqa: E402

ROOT = Path(__file__).resolve().parents[2]
CONTRACT = ROOT / "tests/contract/rust.txt"
NO_FEATURE = "-"

# Programs build these with `..`, which survives a new public field, but does not compile with `#[non_exhaustive]`.
EXTENSIBLE_STRUCTS = {"quotum::Policy", "quotum::layer::Metering", "quotum::cluster::ClusterConfig"}

# Stands in for rustdoc and stores the arguments that Cargo passes for quotum's doctests.
RECORDER = """#!/bin/sh
case " $* " in
*" --crate-name quotum "*) printf '%s\\0' "$@" >"$0.arguments" ;;
*" --test "*) ;;
*) exec rustdoc "$@" ;;
esac
"""


def dependency_arguments(folder: Path) -> list[str]:
    """Returns rustdoc's arguments for the dependencies of the test build.

    `cargo doc` would check every dependency again for each feature, and once more because of RUSTC_BOOTSTRAP.
    """
    recorder = folder / "rustdoc"
    recorder.write_text(RECORDER)
    recorder.chmod(0o755)
    command = ["cargo", "test", "--quiet", "--locked", "--workspace", "--doc"]
    subprocess.run(command, cwd=ROOT, env={**os.environ, "RUSTDOC": str(recorder)}, check=True)
    words = recorder.with_suffix(".arguments").read_text().split("\0")
    pairs = [pair for pair in zip(words, words[1:]) if pair[0] in ("--extern", "-L") and not pair[1].startswith("quotum=")]
    return [word for pair in pairs for word in pair]


def document(source: Path, name: str, arguments: list[str]) -> Json:
    """Returns rustdoc's JSON for a library. The format is unstable, so a stable toolchain needs RUSTC_BOOTSTRAP."""
    command = ["rustdoc", str(source), "--crate-name", name, "--crate-type=lib", "--edition=2024", "--cap-lints=allow"]
    command += ["-Zunstable-options", "--output-format=json", "--output=-", "--document-hidden-items", *arguments]
    environment = {**os.environ, "RUSTC_BOOTSTRAP": "1", "CARGO_PKG_VERSION": "0.0.0"}
    return json.loads(subprocess.run(command, cwd=ROOT, env=environment, check=True, stdout=subprocess.PIPE).stdout)


def api(source: Path, name: str, arguments: list[str], recorded: set[str]) -> Surface:
    """Returns a library's visible API. Hidden items may change in any release, so hiding a recorded item is a break."""
    return Surface(document(source, name, arguments), paths_in(recorded))


def breaks(recorded: set[str], current: set[str], extensible_structs: set[str]) -> list[str]:
    """Returns the recorded lines that no longer hold, each with its present form if it has one."""
    found = []
    for line in sorted(recorded - current):
        head, brace, members = line.partition(" {")
        present = next((each for each in current if brace and each.startswith(head + brace)), None)
        if present:
            recorded_members, present_members = names(members), names(present.partition(" {")[2])
            kind, _, path = head.partition(" ")
            # A required trait item may gain a default.
            if kind == "required" and present_members <= recorded_members:
                continue
            if kind == "exhaustive" and path in extensible_structs and present_members >= recorded_members:
                continue

        found.append(line + (f"\n    now: {present}" if present else ""))
    return found


def names(members: str) -> set[str]:
    return set(members.replace(",", " ").split())


def features() -> dict[str, set[str]]:
    """Returns each Cargo feature with all features that it enables, itself included."""
    command = ["cargo", "metadata", "--locked", "--no-deps", "--format-version=1"]
    packages = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)["packages"]
    table = next(package["features"] for package in packages if package["name"] == "quotum")

    def closure(feature: str) -> set[str]:
        return {feature}.union(*(closure(each) for each in table[feature] if each in table))

    return {NO_FEATURE: {NO_FEATURE}} | {feature: closure(feature) | {NO_FEATURE} for feature in table}


def main() -> int:
    # Each line starts with the feature that a program needs for it.
    recorded: dict[str, set[str]] = defaultdict(set)
    for line in CONTRACT.read_text().splitlines():
        feature, _, fact = line.partition(" ")
        recorded[feature].add(fact)
    enables = features()
    with tempfile.TemporaryDirectory() as folder:
        dependencies = dependency_arguments(Path(folder))

    def surface(enabled: set[str]) -> Surface:
        arguments = dependencies + [f'--cfg=feature="{each}"' for each in sorted(enabled)]
        return api(ROOT / "src/lib.rs", "quotum", arguments, set().union(*recorded.values()))

    def current(feature: str) -> set[str]:
        enabled = enables[feature] - {NO_FEATURE}
        implied = {f"feature {each} enables {other}" for each in enabled for other in enables[each] - {NO_FEATURE}}
        return surface(enabled).lines() | implied

    found = [f"the Cargo feature {feature}" for feature in recorded if feature not in enables]
    for feature in sorted(recorded.keys() & enables.keys()):
        promised = set().union(*(recorded.get(each, ()) for each in enables[feature]))
        found += [line for line in breaks(promised, current(feature), EXTENSIBLE_STRUCTS) if line not in found]
    if found:
        print("These parts of the released Rust API are missing or have changed:\n", *found, sep="\n  ", file=sys.stderr)
        print('\nRestore them, or see "A deliberate break" in tests/contract/README.md.', file=sys.stderr)
        return 1

    if os.environ.get("QUOTUM_CONTRACT") == "add":
        for feature in sorted(enables, key=lambda feature: len(enables[feature])):
            inherited = set().union(*(recorded[each] for each in enables[feature]))
            recorded[feature] |= current(feature) - inherited
        CONTRACT.write_text("".join(sorted(f"{feature} {fact}\n" for feature, facts in recorded.items() for fact in facts)))
    elif not recorded:
        print(f"{CONTRACT} is empty. Restore it from git.", file=sys.stderr)
        return 1
    print(f"all {sum(map(len, recorded.values()))} recorded lines of the Rust API hold")
    print(f"the API reference shows {len(surface(enables.keys() - {NO_FEATURE}).types())} types")
    return 0


if __name__ == "__main__":
    sys.exit(main())
