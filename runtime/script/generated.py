"""Masks the parts of names and commands that differ in each launch: time stamps and job ids.

This lets ftrain recognize a job that the cluster's scheduler has requeued as the same command.
"""

from __future__ import annotations

import hashlib
import re
import socket
import tempfile
import time
from collections.abc import Collection, Sequence

from ftrain.comms.environment import variable
from ftrain.runtime.script.arguments import by_option
from ftrain.runtime.script.guesses import Rules, is_credential, is_near_now

MASK = "*"
_RECENT_DAYS = range(-2, 2)  # from today, for any time zone
_UUID_LENGTH = 32
# An array's task index is left out on purpose: it tells experiments apart.
_JOB_ID_VARIABLES = (
    *("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_ARRAY_JOB_ID"),
    *("PBS_JOBID", "LSB_JOBID", "JOB_ID", "AWS_BATCH_JOB_ID"),
)


def job_ids() -> tuple[str, ...]:
    """Return the ids that a scheduler such as Slurm has set in the environment, longest first.

    For a PBS id such as ``123.server``, the number ``123`` is included too.
    """
    whole = set(filter(None, map(variable, _JOB_ID_VARIABLES)))
    numbers = {one.partition(".")[0] for one in whole if re.match(r"\d+\.", one)}
    return tuple(sorted(whole | numbers, key=lambda one: (-len(one), one)))


def without_times(text: str) -> str:
    """Return ``text`` with ``*`` in place of time stamps, UUIDs and temporary folders' names."""
    return Rules.TIME_STAMP.sub(MASK, _without_temporaries(text))


def lasting_text(text: str) -> str:
    """Return ``text`` without what a requeue changes: job ids, this host, credentials, the time.

    Only the time of this launch is masked.  An earlier date may select data or weights.
    """

    def without_recent(found: re.Match[str]) -> str:
        date = Rules.DATE.search(found[0])
        digits = re.sub(r"\D", "", date[0]) if date else ""
        is_unix_time = found[0].replace(".", "").isdigit() and not found[0].startswith("2")
        is_old = not is_near_now(float(found[0][:10])) if is_unix_time else digits not in recent
        is_random = not (date or is_unix_time) or len(found[0]) >= _UUID_LENGTH
        return found[0] if is_old and not is_random else MASK

    days = (time.localtime(time.time() + day * 24 * 3600) for day in _RECENT_DAYS)
    recent = {time.strftime("%Y%m%d", one) for one in days}
    text = Rules.TIME_STAMP.sub(without_recent, _without_temporaries(text))
    text = Rules.SECRET_IN_ERROR.sub(MASK, text)
    if not (host := socket.gethostname()).isalpha() or text == host:  # a word may be a setting
        text = text.replace(host, MASK)
    return without_job_ids(text, [one for one in job_ids() if len(one) >= Rules.JOB_ID_LENGTH_MIN])


def _without_temporaries(text: str) -> str:
    """Mask the names that Python's ``tempfile`` and the shell's ``mktemp`` give."""
    temporary = re.escape(tempfile.gettempdir())
    return re.sub(rf"({temporary}/tmp)(\w{{8}}|\.\w{{10}})\b", rf"\1{MASK}", text)


def without_job_ids(text: str, ids: Collection[str], mask: str = MASK) -> str:
    """Return ``text`` with each of ``ids`` replaced by ``mask``, except inside a longer number."""
    if not ids:
        return text
    any_id = "|".join(map(re.escape, ids))
    return re.sub(rf"(?<!\d)(?<!\d\.)({any_id})(?!\.?\d)", mask, text)


def differs_by_job_id(before: str, now: str, ids: Collection[str]) -> bool:
    """Whether ``before`` and ``now`` are the same text except for a job id.

    ``ids`` are the current job's.  With the id "42", "out/17" and "out/42" give True.  Equal texts
    give False.
    """
    pieces = without_job_ids(now, ids, "\0").split("\0")
    # Another id has the form of this one: a number, or else any name.
    other_id = r"\d+" if all(one.isdigit() for one in ids) else r"[\w.\[\]-]+"
    pattern = other_id.join(map(re.escape, pieces))
    return before != now and re.fullmatch(pattern, before) is not None


def command_digests(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return digests of a script's arguments, to recognize the command after a requeue.

    The first digest ignores this job's ids, which a requeue may change.  The second also ignores
    credentials and this host's name.  The last keeps all of those, in case a setting only happens
    to equal a job id.  All ignore time stamps and the values of options such as hosts and ports.
    Two commands are the same if they share a digest.
    """
    text = _lasting_text(arguments)
    options = by_option(arguments).items()
    public = [word for name, values in options for word in (name, *values[is_credential(name) :])]
    texts = without_job_ids(text, job_ids()), lasting_text(_lasting_text(public)), text
    return tuple(map(_digest, texts))


def is_same_command(first: Collection[str], second: Collection[str]) -> bool:
    """Whether two results of :func:`command_digests` share a digest, and so mean one command."""
    return not set(first).isdisjoint(second)


def is_same_text(before: Sequence[str], now: Sequence[str]) -> bool:
    """Whether two lists of arguments are the same command, except for what a requeue changes.

    ``now`` is this job's list, and ``before`` an earlier job's.  They may differ in time stamps, in
    options such as hosts and ports, and where ``now`` has this job's id.
    """
    # differs_by_job_id() marks the ids with the character that separates the arguments.
    old, new = (_lasting_text(one).replace("\0", "\n") for one in (before, now))
    return old == new or differs_by_job_id(old, new, job_ids())


def _lasting_text(arguments: Sequence[str]) -> str:
    return without_times(Rules.ADDRESS_OPTION.sub(r"\1", "\0".join(arguments)))


def _digest(text: str) -> str:
    """Return a 32-bit hash of ``text`` in hexadecimal.

    It is short on purpose: the text may contain a secret, and so short a hash can't prove that a
    guess of the secret is right.
    """
    return hashlib.sha256(ascii(text).encode()).hexdigest()[:8]
