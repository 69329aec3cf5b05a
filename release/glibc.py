"""Prints the newest glibc version that a binary requires."""

from __future__ import annotations

import sys

from elftools.elf.elffile import ELFFile
from elftools.elf.gnuversions import GNUVerNeedSection


def newest(path: str) -> str:
    with open(path, "rb") as file:
        sections = [section for section in ELFFile(file).iter_sections() if isinstance(section, GNUVerNeedSection)]
        names = [version.name for section in sections for _, versions in section.iter_versions() for version in versions]
    numbers = [name.removeprefix("GLIBC_").split(".") for name in names if name.startswith("GLIBC_")]
    return ".".join(max(numbers, key=lambda parts: [int(part) for part in parts]))


if __name__ == "__main__":
    print(newest(sys.argv[1]))
