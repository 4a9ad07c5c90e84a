"""What each DiLoCo group contributes, from the newest line of a ``rounds.jsonl``."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ftrain.launch.common.output.formatting import count_text, table_text
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Effort

_TAIL_BYTES = 1 << 18  # two lines of the largest fleet
_COLUMNS = ("group", "steps per round", "on average", "samples", "waiting", "missed exchanges")


class _Round(msgspec.Struct):
    wall_s: float
    count: int
    step: int
    inner_steps: int
    plan: dict[int, int]
    totals: tuple[Effort, ...]


@dataclass(frozen=True, slots=True)
class GroupShare:
    """One group, over the whole run."""

    group: int
    steps_per_round: int | None  # now; None: it is not in the fleet
    mean_steps_per_round: float
    sample_share: float
    waited_s: float  # in exchanges
    waiting_share: float  # of its time
    missed: int  # exchanges


@dataclass(frozen=True, slots=True)
class DilocoStatus:
    """DiLoCo's progress as of the exchange that began at ``step``."""

    exchanges: int
    step: int
    inner_steps: int
    groups: tuple[GroupShare, ...]


def read_diloco(run_dirs: Iterable[Path]) -> DilocoStatus | None:
    """Read the status from the group that merged an exchange last; None if none has."""
    rounds = [one for path in run_dirs if (one := _newest(path / "rounds.jsonl"))]
    if (newest := max(rounds, key=lambda one: (one.count, one.wall_s), default=None)) is None:
        return None
    samples = sum(one.samples for one in newest.totals)
    groups = tuple(
        GroupShare(
            one.group,
            newest.plan.get(one.group),
            newest.inner_steps * one.steps / max(1, one.steps + one.skipped),
            one.samples / max(1, samples),
            one.waited_s,
            one.waited_s and one.waited_s / (one.waited_s + one.busy_s),
            one.missed,
        )
        for one in newest.totals
    )
    return DilocoStatus(newest.count, newest.step, newest.inner_steps, groups)


def diloco_text(status: DilocoStatus) -> str:
    """A headline and a table."""
    rows = [
        (
            str(one.group),
            "absent" if one.steps_per_round is None else str(one.steps_per_round),
            f"{one.mean_steps_per_round:.1f}",
            f"{one.sample_share:.0%}",
            f"{one.waited_s:.1f} s ({one.waiting_share:.0%})",
            str(one.missed),
        )
        for one in status.groups
    ]
    exchanges = count_text(status.exchanges, "exchange")
    steps = count_text(status.inner_steps, "optimizer step")
    head = f"DiLoCo: {exchanges} up to step {status.step}, in rounds of {steps}"
    return f"{head}\n{table_text([_COLUMNS, *rows])}"


def _newest(path: Path) -> _Round | None:
    with suppress(OSError), path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - _TAIL_BYTES))
        for line in reversed(file.read().splitlines()):
            with suppress(msgspec.DecodeError):  # a torn line
                return msgspec.json.decode(line, type=_Round)
    return None
