"""Formats sizes, ages, tables and progress bars for the terminal."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from ftrain.comms.errors import UsageError

_UNITS = ("B", "kB", "MB", "GB", "TB", "PB")
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([kMGTP]?)(i?)B?")
_ENDS = {
    0: "done",
    1: "failed",
    75: "stopped and saved",
    79: "stopped by the user",
    130: "forced to stop",
}
_AGES = ((86400.0, "d"), (3600.0, "h"), (60.0, "min"))


def own_steps_text(step: int, offset: int, total: int) -> str:
    """``7/48``, or ``7`` without a ``total``: stored steps as their run or trainer counts them."""
    # While the next trainer starts, the total is not yet the one that belongs to the offset.
    has_total = total >= step if offset else total > 0
    return f"{step - offset}/{total - offset}" if has_total else str(step - offset)


def count_text(number: int, noun: str, plural: str = "") -> str:
    """A number with its noun: 1 rank, 2 ranks."""
    return f"{number} {noun if number == 1 else plural or noun + 's'}"


def size_text(nbytes: int) -> str:
    """Bytes with a unit: 1.3 GB."""
    value, unit = float(nbytes), 0
    while value >= 999.5 and unit < len(_UNITS) - 1:
        value, unit = value / 1000, unit + 1
    return f"{value:.3g} {_UNITS[unit]}"


def age_text(seconds: float) -> str:
    """A time span with a unit: 3.2 h."""
    for unit_s, unit in _AGES:
        if seconds >= unit_s:
            return f"{seconds / unit_s:.1f} {unit}"
    return f"{max(0.0, seconds):.0f} s"


def parse_size(option: str, text: str) -> int:
    """Bytes for "5GB", "500 MB" or "2GiB"; ``UsageError``."""
    found = _SIZE.fullmatch(text.strip())
    nbytes = 0
    if found is not None:
        number, prefix, binary = found.groups()
        nbytes = int(float(number) * (1024 if binary else 1000) ** " kMGTP".index(prefix or " "))
    if nbytes < 1:
        raise UsageError(f"{option} is a size such as 5GB or 500MB, not '{text}'")
    return nbytes


def table_text(rows: Sequence[Sequence[str]]) -> str:
    """Plain columns: a table that is fitted to 80 characters would be cut or wrapped."""
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    return "\n".join("  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows)


def print_table(rows: Sequence[Sequence[str]]) -> None:
    """Print the rows as plain columns on standard output."""
    print(table_text(rows))


def end_text(exit_code: int, *, signalled: bool = False) -> str:
    """What a launch's exit code means.  After a signal, a watched job's 1 is no failure."""
    return "stopped by a signal" if signalled else _ENDS.get(exit_code, "ended")


@contextmanager
def progress_bar(title: str, total_bytes: int) -> Iterator[Callable[[int], None]]:
    """A bar on standard error while something long goes on, if that is a terminal; what is yielded
    is told how many bytes more are done."""
    if not sys.stderr.isatty():
        yield lambda nbytes: None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(),
        TransferSpeedColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(title, total=total_bytes)
        yield lambda nbytes: bar.advance(task, nbytes)


def checks_text(outcomes: Mapping[str, int]) -> str:
    """Counts of restart checks by outcome, with the alarming one first and in capitals."""
    names = {"differs": "DIFFERS"} | {
        key: key for key in ("exact", "restored", "close", "changed", "unchecked")
    }
    return ", ".join(f"{outcomes[key]} {name}" for key, name in names.items() if outcomes.get(key))
