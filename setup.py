"""The build is configured in pyproject.toml. This only repairs a checkout without links."""

from pathlib import Path

from setuptools import setup

# Unpacking a zip archive turns each link in ftrain/ into a text file that holds its target.
for path in (Path(__file__).parent / "ftrain").iterdir():
    target = f"../{path.name}"
    if path.is_file() and path.read_bytes() == target.encode():
        path.unlink()
        path.symlink_to(target)

setup()
