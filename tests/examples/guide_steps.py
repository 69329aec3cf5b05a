"""Code blocks of the guides, for the tests that follow a guide."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def page(guide: str) -> str:
    return (ROOT / f"docs/{guide}.md").read_text()


def blocks(guide: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page(guide), re.M | re.S)


def patched(guide: str, path: str) -> str:
    """Returns the file at `path` with the changes of the guide's diff, which empty lines separate."""
    text = (ROOT / path).read_text()
    (diff,) = blocks(guide, "diff")
    for change in diff.split("\n\n"):
        old, new = ("".join(f"{line[1:]}\n" for line in change.splitlines() if line[0] == sign) for sign in "-+")
        assert text.count(old) == 1, f"{path} does not have these lines of docs/{guide}.md exactly once: {old}"
        text = text.replace(old, new)
    return text
