#!/usr/bin/env python3
"""Writes quotum's LICENSE, and a file NOTICES with the licences of the crates that a package links on Linux.

Usage: release/notices.py PACKAGE_FOLDER OUTPUT_FOLDER. maturin adds both files to a wheel if they are in its package's folder.
"""

import json
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.(rs|py|sh)$)", re.IGNORECASE)
TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"]


def linked_crates(package: Path) -> list[dict[str, Any]]:
    def cargo(*arguments: str) -> str:
        return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=package, encoding="utf-8")

    # Unlike `cargo metadata`, the tree leaves out what only the tests and other packages of the workspace enable.
    tree = cargo("tree", "--edges=normal,no-proc-macro", "--prefix=none", *(f"--target={it}" for it in TARGETS))
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    crates = json.loads(cargo("metadata", "--format-version=1", *(f"--filter-platform={it}" for it in TARGETS)))["packages"]
    return [crate for crate in crates if crate["source"] and (crate["name"], f"v{crate['version']}") in linked]


def licence_texts(crate: dict[str, Any]) -> set[str]:
    """Includes the licences of bundled code, such as zstd's C library."""
    folder = Path(crate["manifest_path"]).parent
    files = [it for it in folder.rglob("*") if it.is_file() and any(map(LICENCE_FILE.match, it.relative_to(folder).parts))]
    if files:
        return {file.read_text("utf-8", "replace").strip() for file in files}
    if not crate["license"]:
        sys.exit(f"{crate['name']} states no licence.")
    authors = ", ".join(crate["authors"]) or "the crate's contributors"
    return {f"By {authors}. The crate has no licence file, so the standard text of {crate['license']} applies."}


def notices(package: Path) -> str:
    crates_by_text = defaultdict(list)
    for crate in linked_crates(package):
        for text in sorted(licence_texts(crate)):
            crates_by_text[text].append(f"{crate['name']} {crate['version']} ({crate['license']})\n")
    sections = [f"\n{'=' * 80}\n{''.join(crates)}\n{text}\n" for text, crates in crates_by_text.items()]
    return "quotum contains Rust's standard library (MIT OR Apache-2.0), and these crates.\n" + "".join(sections)


if __name__ == "__main__":
    package, output = map(Path, sys.argv[1:])
    output.mkdir(parents=True, exist_ok=True)
    (output / "NOTICES").write_text(notices(package), "utf-8")
    shutil.copy(Path(__file__).resolve().parents[1] / "LICENSE", output)
