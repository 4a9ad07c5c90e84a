"""The parts of names and commands that differ in each launch: time stamps and job ids."""

from __future__ import annotations

import hashlib
import re
import tempfile
from collections.abc import Collection, Sequence

from ftrain.comms.environment import variable
from ftrain.runtime.script.guesses import Rules

MASK = "*"
# An array's task index is left out on purpose: it tells experiments apart.
_JOB_ID_VARIABLES = (
    *("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_ARRAY_JOB_ID"),
    *("PBS_JOBID", "LSB_JOBID", "JOB_ID", "AWS_BATCH_JOB_ID"),
)


def job_ids() -> tuple[str, ...]:
    """The scheduler's ids of this job, longest first.  PBS's also count without their server."""
    whole = set(filter(None, map(variable, _JOB_ID_VARIABLES)))
    numbers = {one.partition(".")[0] for one in whole if re.match(r"\d+\.", one)}
    return tuple(sorted(whole | numbers, key=lambda one: (-len(one), one)))


def without_times(text: str) -> str:
    """``text`` with a mask for time stamps, UUIDs and the names of temporary folders."""
    temporary = re.escape(tempfile.gettempdir())
    return Rules.TIME_STAMP.sub(MASK, re.sub(rf"({temporary}/tmp)\w{{8}}\b", rf"\1{MASK}", text))


def without_job_ids(text: str, ids: Collection[str], mask: str = MASK) -> str:
    """``text`` with ``mask`` for each of the ``ids`` that is not a part of a longer number."""
    if not ids:
        return text
    any_id = "|".join(map(re.escape, ids))
    return re.sub(rf"(?<!\d)(?<!\d\.)({any_id})(?!\.?\d)", mask, text)


def differs_by_job_id(before: str, now: str, ids: Collection[str]) -> bool:
    """Whether ``before`` is ``now`` with another job's id in the places of this job's ``ids``."""
    pieces = without_job_ids(now, ids, "\0").split("\0")
    # Another id has the form of this one: a number, or else any name.
    other_id = r"\d+" if all(one.isdigit() for one in ids) else r"[\w.\[\]-]+"
    pattern = other_id.join(map(re.escape, pieces))
    return before != now and re.fullmatch(pattern, before) is not None


def command_digests(arguments: Sequence[str]) -> tuple[str, str]:
    """Digests of a script's arguments, of which at least one is equal in a requeued job.

    The first has no job ids.  The second keeps them, since a setting may happen to equal one.
    """
    text = _lasting_text(arguments)
    return _digest(without_job_ids(text, job_ids())), _digest(text)


def is_same_command(first: Collection[str], second: Collection[str]) -> bool:
    """Whether two results of :func:`command_digests` are of the same arguments."""
    return not set(first).isdisjoint(second)


def is_same_text(before: Sequence[str], now: Sequence[str]) -> bool:
    """:func:`is_same_command` for the arguments of an earlier job, whose ids are not known."""
    # differs_by_job_id() marks the ids with the character that separates the arguments.
    old, new = (_lasting_text(one).replace("\0", "\n") for one in (before, now))
    return old == new or differs_by_job_id(old, new, job_ids())


def _lasting_text(arguments: Sequence[str]) -> str:
    return without_times(Rules.ADDRESS_OPTION.sub(r"\1", "\0".join(arguments)))


def _digest(text: str) -> str:
    """32 bits, too few to confirm a guessed secret for certain."""
    return hashlib.sha256(ascii(text).encode()).hexdigest()[:8]
