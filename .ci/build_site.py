"""Builds the manual as a searchable site in build/site, with Zensical. A broken link is an error.

The README is the front page. The menu has the sections and the order of docs/README.md.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[1]
BUILD = ROOT / "build"
PROJECT_PAGES = ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")
PAGE_LINK = re.compile(r"\]\(([\w/-]+\.md)\)")


def page_title(page: str) -> str:
    """Return the first heading of a page."""
    return (ROOT / page).read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def build_menu() -> list[object]:
    """Return a section for each heading of the index, with the pages that it links to."""
    sections: list[object] = [{"Leveret": "README.md"}, {"All pages": "docs/README.md"}]
    for section in (ROOT / "docs/README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        pages = dict.fromkeys(f"docs/{link}" for link in PAGE_LINK.findall(section))
        sections.append({section.partition("\n")[0]: [{page_title(page): page} for page in pages]})
    return [*sections, *({page_title(page): page} for page in PROJECT_PAGES)]


def main() -> int:
    """Copy the pages in the repository's layout, so that their links stay valid, and build."""
    pages = BUILD / "pages"
    shutil.rmtree(pages, ignore_errors=True)
    not_pages = shutil.ignore_patterns("node_modules", "__pycache__", "site.yml")
    shutil.copytree(ROOT / "docs", pages / "docs", ignore=not_pages)
    for name in ("README.md", "LICENSE", *PROJECT_PAGES):
        shutil.copy(ROOT / name, pages)
    settings = yaml.safe_load((ROOT / "docs/site.yml").read_text(encoding="utf-8"))
    settings["nav"] = build_menu()
    (BUILD / "mkdocs.yml").write_text(yaml.safe_dump(settings), encoding="utf-8")
    command = [sys.executable, "-m", "zensical", "build", "--clean", "--strict"]
    path = (
        f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"  # ruff formats signatures
    )
    environment = {**os.environ, "PATH": path}
    return subprocess.run(command, cwd=BUILD, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
