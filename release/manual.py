#!/usr/bin/env python3
"""Renders the manual as a site with search, and checks its links.

Usage: release/manual.py [FOLDER]. FOLDER (default: target/manual) is replaced. Needs mdBook 0.5 on PATH.
The pages link to files outside docs/, so everything that they reach is first copied into one tree.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CONTENTS = ROOT / "docs/SUMMARY.md"
LINK = re.compile(r"\]\(([^:)#\s]+)[#)]")
SETTINGS = """
book = { title = "quotum" }
# The default preprocessors rename README.md, which breaks the links to it.
build = { create-missing = false, use-default-preprocessors = false }

[output.html]
no-section-label = true
smart-punctuation = false
additional-css = ["wide.css"]
print = { enable = false }
fold = { enable = true }
playground = { runnable = false }

[output.html.search]
use-boolean-and = true

# These pages mention nearly every term, and would push the guides down in the results.
[output.html.search.chapter]
"CHANGELOG.md" = { enable = false }
"docs/decisions" = { enable = false }
"docs/internals" = { enable = false }
"""
STYLE = """
:root { --content-max-width: 1080px; }
.nav-wide-wrapper { display: none; }
.nav-wrapper { display: block; }
table { margin: 0; }
table td, table thead th { padding: 4px 10px; text-align: left; }
"""


def linked_files() -> list[Path]:
    """Returns every file that links lead to from the README, the contents and the changelog."""
    found = [ROOT / "README.md", CONTENTS, ROOT / "CHANGELOG.md"]
    for path in found:
        if path.suffix == ".md":
            for target in ((path.parent / link).resolve() for link in LINK.findall(path.read_text())):
                if target.is_file() and target not in found:
                    found.append(target)
    return found


def summary(files: list[Path]) -> str:
    """Returns the manual's contents, followed by the other pages in a folded list."""
    # The book's root is the repository's, and mdBook does not resolve `..` in a chapter's path.
    text = CONTENTS.read_text().replace("](", "](docs/").replace("](docs/../", "](")
    text = text.replace("\n", "\n\n[Overview](README.md)\n", 1)
    text += "- [Architecture and more](ARCHITECTURE.md)\n"
    for page in sorted(files, key=lambda path: ("decisions" in path.parts, path)):
        name = page.relative_to(ROOT)
        if page.suffix == ".md" and f"]({name})" not in text:
            text += f"  - [{page.read_text().splitlines()[0].lstrip('# ')}]({name})\n"
    return text


def broken_links(site: Path) -> list[str]:
    pages = {path: path.read_text() for path in site.rglob("*.html")}
    broken = []
    for path, text in pages.items():
        for link, anchor in re.findall(r'(?:href|src)="([^":#]*)(?:#([^"]*))?"', text.partition("<main>")[2]):
            target = (path.parent / link).resolve() if link else path
            if not target.exists() or (anchor and f'id="{anchor}"' not in pages.get(target, "")):
                broken.append(f"{path.relative_to(site)}: {link}#{anchor}")
    return broken


def main() -> None:
    site = Path(sys.argv[1] if len(sys.argv) > 1 else ROOT / "target/manual").resolve()
    if not shutil.which("mdbook"):
        sys.exit("mdBook is missing. Run: cargo install --locked mdbook")
    if site.exists() and os.listdir(site) and not (site / "toc.html").exists():
        sys.exit(f"{site} is neither empty nor a rendered manual. Name another folder.")
    files = linked_files()
    with tempfile.TemporaryDirectory() as folder:
        book = Path(folder)
        for path in files:
            copy = book / "src" / path.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy)
        (book / "src/SUMMARY.md").write_text(summary(files))
        (book / "book.toml").write_text(SETTINGS)
        (book / "wide.css").write_text(STYLE)
        subprocess.run(["mdbook", "build", "--dest-dir", site, book], check=True)
    unlisted = [page.name for page in CONTENTS.parent.glob("*.md") if f"({page.name})" not in CONTENTS.read_text()]
    problems = [f"docs/SUMMARY.md lacks {name}" for name in unlisted if name != CONTENTS.name] + broken_links(site)
    if problems:
        sys.exit("\n".join(["The manual has broken links:", *problems]))
    print(f"Open {site / 'index.html'}")


if __name__ == "__main__":
    main()
