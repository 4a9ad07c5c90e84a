"""Lets a command that reports on a run show its owner the texts that the records withhold."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Any, TextIO, cast

from ftrain.comms.files.withheld import reveal


class _RevealingStream:
    def __init__(self, stream: TextIO, run_dir: str) -> None:
        self._stream = stream
        self._run_dir = run_dir

    def write(self, text: str) -> int:
        self._stream.write(reveal(text, self._run_dir))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def revealed_output(run_dir: str, *, as_json: bool) -> Iterator[None]:
    """Reveal what the block prints.  JSON is left as it is, because programs store it."""
    stream = sys.stdout if as_json else cast("TextIO", _RevealingStream(sys.stdout, run_dir))
    with redirect_stdout(stream):
        yield
