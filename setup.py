"""The build is configured in pyproject.toml. This only prepares the checkout for it."""

import shutil
from pathlib import Path

from setuptools import setup

# Unpacking a zip archive turns each link in ftrain/ into a text file that holds its target.
for path in (Path(__file__).parent / "ftrain").iterdir():
    target = f"../{path.name}"
    if path.is_file() and path.read_bytes() == target.encode():
        path.unlink()
        path.symlink_to(target)

# setuptools would install an earlier build's files too, which would hide modules that have moved.
shutil.rmtree(Path(__file__).parent / "build/lib/ftrain", ignore_errors=True)

setup()
