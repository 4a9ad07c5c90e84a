"""The stored form of a data position, and the edits that it gets before its epoch is replayed.

To *replay* an epoch is to iterate the data again, up to the saved batch.  The data's *parts* are
the loaders, samplers and datasets in it.  A *generator* is a random number generator.

A saved position is a dict.  States of earlier releases lack some of its entries:

- ``epoch``, ``index``, ``seed``: the epoch, its number of consumed batches, and the data's seed.
- ``at``: the batch index at which ``began``, ``recorded``, ``generators``, ``states`` and
  ``workers`` were saved.  It is behind ``index`` if the position has moved on without an iterator.
- ``began``: the state of the parts and of all generators at the start of the epoch.
- ``recorded``: what is needed to rebuild the epoch's iterator; see ``replay.py``.
- ``generators``, ``states``: the states of the parts' own generators, and the parts' state dicts.
- ``workers``: the base seed of each loader's workers.
- ``worker_random``: the generators in each loader's workers; see ``worker_random.py``.  Without
  it the run has *old seeds*, and keeps them to its end: releases up to 0.7.0 seeded a worker for
  each batch, or a persistent one for each epoch, whatever its ``worker_init_fn`` had done.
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
    """How the previous epoch ended, which a resume between two epochs needs to know.

    Such a resume replays the end of the previous epoch.  Loading the parts' state dicts would not
    do: they may say how far the old epoch was read, and the new epoch would then start there.

    Args:
        state: the saved position at that end.  It is None once the next epoch has an iterator.
        ran_out: whether the data ended, as opposed to the loop leaving it with ``break``.
        needs_replay: whether this process has yet to replay that end.
    """

    state: dict[str, Any] | None = None
    ran_out: bool = False
    needs_replay: bool = False


def drop_other_ranks_values(saved: dict[str, Any], seeding: int) -> None:
    """Edits ``saved``, another rank's position, so that this rank won't draw that rank's batches.

    It removes the saved counters and index lists of samplers and iterable datasets.  If the two
    ranks were seeded differently, it also removes the generator states and worker seeds.
    ``seeding`` is a hash of this rank's seeds, which it compares with ``saved["seeding"]``.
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
    """Gives the position ``saved`` new generator states and worker seeds, in place, after a resize.

    Args:
        reseeded: the new states and seeds, from ``saved_generators.with_seeds``.
        seeding: the digest of this rank's seeds.  It is stored in ``saved``, to mark the generator
            states as this rank's own.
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
