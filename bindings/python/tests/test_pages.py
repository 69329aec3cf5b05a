"""Runs every Python example in the documentation exactly as written."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("bindings/**/*.md")])
EXAMPLES = [
    pytest.param(example, id=f"{page.relative_to(ROOT)}-{number}")
    for page in PAGES
    for number, example in enumerate(re.findall(r"^```python\n(.*?)^```", page.read_text(), re.M | re.S), 1)
]


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_runs(example: str, tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("QUOTUM_")}
    subprocess.run([sys.executable, "-c", example], check=True, env=environment, cwd=tmp_path)


def test_the_guide_shows_the_output_of_its_last_example() -> None:
    section = (ROOT / "docs/python.md").read_text().split("## Check the result")[1].split("\n## ")[0]
    example, expected = re.findall(r"^```\w*\n(.*?)^```", section, re.M | re.S)
    while True:
        start = time.time()
        output = subprocess.check_output([sys.executable, "-c", example], env={}, text=True)
        # The limit resets at a full minute, so a run near one is repeated.
        if (start - 1) // 60 == (time.time() + 1) // 60:
            break
    assert output.split("Try again in")[0] == expected.split("Try again in")[0]


def test_the_pages_have_examples() -> None:
    assert len(EXAMPLES) >= 2
