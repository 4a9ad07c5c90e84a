"""Build the manual as a site: ``python docs/build_site.py [FOLDER]``, by default in build/manual.

The pages link to files outside docs/, which a site generator does not see.  So this copies the
index and all that it leads to, with those files under repository/, and runs Zensical on the copy.
The search has no ranking by page, so the pages for developers are left out of it.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

DOCS = Path(__file__).resolve().parent
LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


def site_path(file: Path) -> Path:
    """Where a file of the repository is among the site's sources."""
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS)
    return "repository" / file.relative_to(DOCS.parent)


def is_for_users(page: Path) -> bool:
    """Whether it is the index, the project's README, or in the guide or the reference."""
    first_pages = DOCS / "README.md", DOCS.parent / "README.md"
    return page in first_pages or page.parent in (DOCS / "guide", DOCS / "reference")


def copy_with_links(file: Path, sources: Path) -> None:
    """Copy a file to ``sources``, and all files that it links to."""

    def follow(link: re.Match[str]) -> str:
        if not (target := (file.parent / link[0]).resolve()).is_file():
            raise SystemExit(f"{file} links to {link[0]}, which is not a file")
        copy_with_links(target, sources)
        return os.path.relpath(site_path(target), site_path(file).parent)

    if not (copy := sources / site_path(file)).exists():
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
        if file.suffix == ".md":
            front_matter = "" if is_for_users(file) else NOT_SEARCHED
            copy.write_text(front_matter + LINK.sub(follow, file.read_text()))


def build(output: Path) -> None:
    """Write the site into ``output``.  Any warning, such as for a missing anchor, is an error."""
    with tempfile.TemporaryDirectory() as folder:
        for name in ("README.md", "site.css"):
            copy_with_links(DOCS / name, Path(folder, "docs"))
        shutil.copy(DOCS / "site.yml", Path(folder, "mkdocs.yml"))
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        if code := subprocess.call(command, cwd=folder):
            raise SystemExit(code)
        shutil.copytree(Path(folder, "site"), output, dirs_exist_ok=True)


if __name__ == "__main__":
    build(Path(sys.argv[1]) if sys.argv[1:] else DOCS.parent / "build/manual")
