"""The stored form of a data position, and the edits that it gets before its epoch is replayed.

A saved position is a dict.  States of earlier releases lack some of its entries:

- ``epoch``, ``index``, ``seed``: the epoch, its consumed batches, and the position's seed.
- ``at``: the index that the next five entries describe.  It is behind ``index`` if the position
  has moved on without an iterator.
- ``began``: the data's parts and all generators at the start of the epoch.
- ``recorded``: the record of the epoch's iterator; see ``replay.py``.
- ``generators``, ``states``, ``workers``: the parts' own generators and ``state_dict``, and the
  base seed of each loader's workers.
- ``place``, ``seeding``: the rank and world size that saved it, and a digest of that rank's seeds.
- ``previous``, ``ran_out``: see :class:`PreviousEpoch`.
- ``dealt``, ``split``, ``remainder``: see ``resharding.py``.
- ``old_epoch``, ``own``, ``random``: see ``old_epoch.py``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class PreviousEpoch:
    """How the previous epoch ended.

    A resume between two epochs replays that end.  It can't just load the ``state_dict`` of the
    parts, because a cursor in it would then apply to the new epoch.

    Args:
        state: the saved position at that end.  It is None once the next epoch has an iterator.
        ran_out: whether the data ended, as opposed to the loop leaving it with ``break``.
        needs_replay: whether the parts in this process have yet to be brought to that end.
    """

    state: dict[str, Any] | None = None
    ran_out: bool = False
    needs_replay: bool = False


def drop_other_ranks_values(saved: dict[str, Any], seeding: int) -> None:
    """Removes from another rank's position what would make this rank draw the same batches.

    ``seeding`` is the digest of this rank's seeds.  The generators stay if both were seeded alike.
    """
    seeded_alike = saved["seeding"] == seeding
    emptied: dict[str, Any] = {"attributes": {}}
    if not seeded_alike:
        emptied["random"] = {}
        saved["generators"] = {}
        saved["workers"] = {}
    saved["began"] = saved["began"] and saved["began"] | emptied
    saved.pop("attributes", None)
    record = saved["recorded"]
    if record:
        log = record["log"] if seeded_alike else {}
        saved["recorded"] = record | {"start": record["start"] | emptied, "log": log}


def replace_generators(saved: dict[str, Any], reseeded: Mapping[str, Any], seeding: int) -> None:
    """Puts the generators from ``saved_generators.with_seeds`` into a saved position.

    They are this rank's own from now on, so the position also gets this rank's ``seeding``.
    """
    saved["generators"] = reseeded["generators"]
    saved["workers"] = reseeded["workers"]
    saved["seeding"] = seeding
    if saved.get("began") and "began" in reseeded:
        saved["began"] = saved["began"] | {"random": reseeded["began"]}
    record = saved.get("recorded")
    if record and "start" in reseeded:
        start = record["start"] | {"random": reseeded["start"]}
        saved["recorded"] = record | {"start": start, "log": reseeded["log"]}
