"""Code blocks of the guides, and the edits that they ask for in deploy/, for the tests that follow a guide."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The chart renders the comments of its quotum.yaml, so that file's block has no marks.
BLOCKS = {
    "marked": re.compile(r"^( *)# BEGIN marked block.*?# END marked block\n", re.M | re.S),
    "`gossip`": re.compile(r"^( *)gossip:\n(?:\1 .*\n)+", re.M),
}


def page(guide: str) -> str:
    return (ROOT / f"docs/{guide}.md").read_text()


def blocks(guide: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page(guide), re.M | re.S)


def preset(guide: str) -> str:
    """Returns the one preset that the guide's configs and Helm commands set."""
    (name,) = set(re.findall(r"(?:^preset: |--set preset=)(\w+)", page(guide), re.M))
    return name


def edited(guide: str, path: str) -> str:
    """Returns the file at `path` after the guide's step "Replace the marked block in `PATH` with `LINE` and `LINE`"."""
    sentence = rf"Replace the (\S+) block in `{re.escape(path)}` with (`[^`]+`(?: and `[^`]+`)*)"
    step = re.search(sentence, " ".join(page(guide).split()))
    assert step, f"docs/{guide}.md replaces no block in {path}."
    lines = re.findall(r"`([^`]+)`", step[2])
    text, count = BLOCKS[step[1]].subn(lambda old: "".join(f"{old[1]}{line}\n" for line in lines), (ROOT / path).read_text())
    assert count == 1, f"{path} has {count} such blocks instead of one."
    return text
