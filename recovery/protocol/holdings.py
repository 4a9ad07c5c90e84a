"""Sorts the nodes' inventories by version.

A large job reports over 100,000 records.  Consecutive ones mostly have the same version, so each
run of them is compared once.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from operator import attrgetter

from ftrain.comms.protocol.messages import Held, VersionId

Holdings = dict[int, list[Held]]
"""The records of one version, by the node that holds them."""

_version = attrgetter("version")


def by_version(held: Mapping[int, Iterable[Held]]) -> dict[VersionId, Holdings]:
    """Every version of which some node holds something."""
    found: dict[VersionId, Holdings] = {}
    for node, records in held.items():
        for version, run in groupby(records, _version):
            found.setdefault(version, {}).setdefault(node, []).extend(run)
    return found


def of_version(records: Iterable[Held], version: VersionId) -> list[Held]:
    """The records of one node that belong to ``version``."""
    return [held for found, run in groupby(records, _version) if found == version for held in run]
