"""Writes, reads and deletes a temporary object in ``checkpoint.remote``, with this host's key."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from ftrain.checkpoint.remote.place import Place
from ftrain.comms.errors import ObjectStoreError
from ftrain.launch.common.object_store.write_check import probe_name
from ftrain.launch.selftest.results import Check

_NAME = "bucket"
_BYTES = 1 << 16


def check_bucket(uri: str, say: Callable[[str], None]) -> Check:
    """This host's result.  A job that owns the prefix does not notice the object."""
    if not uri:
        return Check(_NAME, "skipped", "checkpoint.remote is not set")
    name = probe_name()
    content = secrets.token_bytes(_BYTES)
    with closing(Place(uri, tell=say)) as place:
        action = "write to"
        try:
            place.put(name, content)
            action = "read from"
            is_equal = place.get(name) == content
            action = "delete in"
            place.remove(name)
            is_gone = place.size(name) is None
        except ObjectStoreError as error:
            if action == "read from":
                with suppress(ObjectStoreError):
                    place.remove(name)
            return Check(_NAME, "failed", f"can't {action} the bucket: {error}")
    if not (is_equal and is_gone):
        what = "is still there after its deletion" if is_equal else "was not read back as written"
        advice = "check that no cache or proxy answers for the store"
        return Check(_NAME, "failed", f"{place.where(name)} {what}: {advice}")
    return Check(_NAME, "held", f"wrote, read and deleted an object in {place.name}")


def combine_checks(hosts: Sequence[Check]) -> tuple[Check, ...]:
    """One check for each failure, or else one for all hosts; none without a bucket."""
    nodes: dict[str, list[str]] = {}
    for node, check in enumerate(hosts):
        if check.state == "failed":
            nodes.setdefault(check.detail, []).append(str(node))
    failures = (
        Check(_NAME, "failed", f"node {', '.join(failed)}: {detail}" if len(hosts) > 1 else detail)
        for detail, failed in nodes.items()
    )
    return tuple(failures) or tuple(check for check in hosts if check.state == "held")[:1]
