"""Runs a script in an idle spare, and leaves the process able to run it again as another rank."""

from __future__ import annotations

PRIVATE_FILES = "files"  # the folder for what it writes, in its log directory
