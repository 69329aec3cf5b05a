"""Code blocks of the guides, and the edits that give a manifest their preset, for the tests that follow a guide."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MARKED = re.compile(r"^( *)# BEGIN marked block(.*?)# END marked block\n", re.M | re.S)


def page(guide: str) -> str:
    return (ROOT / f"docs/{guide}.md").read_text()


def blocks(guide: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page(guide), re.M | re.S)


def preset(guide: str) -> str:
    """Returns the one preset that the guide's configs and Helm commands set."""
    (name,) = set(re.findall(r"(?:^preset: |--set preset=)(\w+)", page(guide), re.M))
    return name


def edited(guide: str, path: str) -> str:
    """Returns the file at `path` with the guide's preset. The comment of its marked block quotes the new lines."""
    text = (ROOT / path).read_text()
    (block,) = MARKED.finditer(text)
    assert f"docs/{guide}.md" in block[2], f"{path} does not belong to docs/{guide}.md."

    lines = re.findall(r"`([^`]+)`", block[2])
    return text.replace(block[0], "".join(f"{block[1]}{line}\n" for line in lines))


def patched(guide: str, path: str) -> str:
    """Returns the file at `path` with the changes of the guide's diff, which empty lines separate."""
    text = (ROOT / path).read_text()
    (diff,) = blocks(guide, "diff")
    for change in diff.split("\n\n"):
        old, new = ("".join(f"{line[1:]}\n" for line in change.splitlines() if line[0] == sign) for sign in "-+")
        assert text.count(old) == 1, f"{path} does not have these lines of docs/{guide}.md exactly once: {old}"
        text = text.replace(old, new)
    return text
