"""Fits downloaded records to the checkpoints in the store.

Records are uploaded before a checkpoint, so they may tell of steps that were lost with the
machines.  Failures, skips and logged values stay true then.  That the run has finished does not.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.records.catalog import CHECKPOINTS, OUTPUTS, RECOVERY, TRAINERS
from ftrain.launch.common.records.files import FileCopy
from ftrain.runtime.extensions.experiment.new_runs import RunEnd
from ftrain.runtime.extensions.experiment.outputs import Outputs
from ftrain.runtime.extensions.experiment.records import Record
from ftrain.runtime.extensions.trackers.logged import forgotten


class _Recovery(msgspec.Struct):
    """Two fields of the coordinator's ``recovery.json``."""

    withdrawn: frozenset[VersionId] = frozenset()
    published: VersionKey | None = None


class _End(msgspec.Struct):
    """One field of a supervisor's ``*.ended``."""

    exit_code: int


def withdrawn_in(records: Mapping[str, FileCopy]) -> frozenset[VersionId]:
    """The snapshots whose checkpoints must not be restored."""
    return (_decoded(records.get(RECOVERY), _Recovery) or _Recovery()).withdrawn


def after_rollback(records: Mapping[str, FileCopy]) -> dict[str, FileCopy]:
    """The records once the store's checkpoints were rolled back: trackers get the steps again."""
    return {
        name: one.changed_to(forgotten()) if name.endswith(".logged") else one
        for name, one in records.items()
    }


def resumed_at(records: Mapping[str, FileCopy], newest: VersionKey | None) -> dict[str, FileCopy]:
    """The records without the ends that came after the ``newest`` checkpoint that is left."""
    published = (_decoded(records.get(RECOVERY), _Recovery) or _Recovery()).published
    is_behind = published is not None and (newest is None or newest < published)
    step = newest[1] if newest else 0
    trainers = _decoded(records.get(TRAINERS), list[Record]) or []
    lost = [one for one in trainers if one.last_step > step or (one.last_step < 0 and is_behind)]
    lost = [one for one in lost if one.returned or one.last_step >= 0]
    is_behind = is_behind or bool(lost)
    kept = {name: one for name, one in records.items() if not (is_behind and _is_finish(one))}
    if not lost:
        return kept
    trainers = [reopened(one) if one in lost else one for one in trainers]
    kept[TRAINERS] = records[TRAINERS].changed_to(msgspec.json.encode(trainers))
    for name in {f"{CHECKPOINTS}/{one.token}.new-run" for one in lost} & records.keys():
        if records[name].content() == RunEnd.SCRIPT_ENDED.encode():
            kept[name] = records[name].changed_to(RunEnd.NOT_YET.encode())
    if outputs := _decoded(records.get(OUTPUTS), Outputs):
        outputs.script_ended = False
        for one in lost:
            outputs.trainers.pop(one.number, None)
        kept[OUTPUTS] = records[OUTPUTS].changed_to(msgspec.json.encode(outputs))
    return kept


def reopened(record: Record) -> Record:
    """The record of a run or trainer whose end is in no checkpoint."""
    return replace(record, last_step=-1, ended=False, returned=False, checkpoint=None)


def _is_finish(record: FileCopy) -> bool:
    return record.name.endswith(".ended") and _decoded(record, _End) == _End(0)


def _decoded[T](record: FileCopy | None, kind: type[T]) -> T | None:
    if record is not None:
        with suppress(*BAD_INPUT):
            return msgspec.json.decode(record.content() or b"", type=kind)
    return None
