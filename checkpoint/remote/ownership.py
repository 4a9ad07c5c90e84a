"""Reads ``owner.json``, and changes it with conditional writes (protocol/ownership.py)."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import replace

import msgspec

from ftrain.checkpoint.remote.place import Place, Tagged
from ftrain.checkpoint.remote.protocol.ownership import Holder, OwnerRecord, OwnerState
from ftrain.checkpoint.remote.trouble import backoff_s
from ftrain.comms.errors import ObjectStoreError, PrefixLostError, PrefixOwnedError
from ftrain.comms.wire import BAD_INPUT

OWNER_NAME = "owner.json"
CLOCK_NAME = "owner.clock"
_ATTEMPTS = 20  # each that fails means that another process has written
_PAUSE_S = 0.005  # after the first failed attempt, doubled for each further one
_PAUSE_S_MAX = 0.5
_DAMAGED = OwnerRecord(holder=Holder(token="", description=f"unknown: {OWNER_NAME} is damaged"))


def update(place: Place, name: str, change: Callable[[Tagged | None], bytes | None]) -> None:
    """Replace a small object by ``change`` of it, atomically; None leaves it as it is.

    ``change`` may be called again with its own result, if the store's answer was lost.
    """
    for attempt in range(1, _ATTEMPTS + 1):
        found = place.get_tagged(name)
        content = change(found)
        if content is None or place.put_if(name, content, found.tag if found else None) is not None:
            return
        # Without a random pause, two writers can fall into step, and the same one loses each time.
        time.sleep(backoff_s(attempt, _PAUSE_S, _PAUSE_S_MAX))
    raise ObjectStoreError(
        f"{place.where(name)} was not written, because the store said {_ATTEMPTS} times that it had"
        " changed: check that no cache or proxy answers for the store"
    )


class PrefixOwnership:
    """The rights of the job with ``token``.  Any of its processes may have one.

    Without a token it stands for a command, which may change a prefix that no live job owns.
    The checks raise PrefixLostError for a replaced job, and PrefixOwnedError for a command.
    """

    def __init__(self, place: Place, token: str) -> None:
        self._place = place
        self._token = token
        self._held: OwnerRecord | None = None  # what the last successful hold() wrote
        self._held_s = 0.0  # when that call began

    def read(self) -> OwnerRecord | None:
        """The record; None if no job has owned the prefix, as with earlier releases."""
        return self._decode(self._place.get_tagged(OWNER_NAME))

    def hold(
        self,
        holder: Holder,
        state: OwnerState,
        before_taking: Callable[[], None],
        dead_revision: int = -1,
    ) -> OwnerRecord | None:
        """Renew the lease or take the prefix; returns None, or the record that is in the way.

        ``before_taking`` may raise.  What it has seen includes all that the previous owner has
        confirmed.  ``dead_revision`` is that of a record whose holder is known to be gone.
        """
        began_s = time.monotonic()
        obstacle = None
        written = None

        def change(found: Tagged | None) -> bytes | None:
            nonlocal obstacle, written
            written = None
            record = self._decode(found) or self._record_within_lease()
            if record and record.is_held_by(self._token):
                written = record.renewed(holder, state)
                return _encode(written)
            self._held = None
            if record and self._token in record.former:
                raise self._refusal(record)
            if state is OwnerState.RELEASED:
                return None
            if found and record:
                is_gone = record.is_relaunch(holder) or record.revision == dead_revision
                if not is_gone and self._left_s(record, found):
                    obstacle = record
                    return None
            before_taking()
            taken = record.taken_by(holder) if record else OwnerRecord(holder=holder)
            written = replace(taken.renewed(holder, state), spaced_writes=self._place.spacing.found)
            return _encode(written)

        update(self._place, OWNER_NAME, change)
        self._held = written
        self._held_s = began_s
        return obstacle

    def require(self, *, adding: bool = False) -> None:
        """Check the right to change anything, or only that of ``adding`` checkpoints."""
        found = self._place.get_tagged(OWNER_NAME)
        record = self._decode(found)
        if self._token:
            self._checked(record, adding=adding)
        elif found and record and (left_s := self._left_s(record, found)):
            raise PrefixOwnedError(
                f"{self._place.name} is in use by a job ({record.holder.description}): stop it"
                f" first, or if it has died, try again in {math.ceil(left_s)} s"
            )

    def confirm(self, *, adding: bool = False) -> None:
        """As :meth:`require`, but by a write, so that a takeover under way has to look again."""
        if not self._token:
            self.require()
            return

        def change(found: Tagged | None) -> bytes:
            return _encode(self._checked(self._decode(found), adding=adding))

        update(self._place, OWNER_NAME, change)

    def release(self) -> None:
        """Let the next job start at once.  A coordinator that is still alive renews again."""

        def change(found: Tagged | None) -> bytes | None:
            record = self._decode(found)
            if record is None or not record.is_held_by(self._token):
                return None
            return _encode(replace(record, state=OwnerState.RELEASED))

        update(self._place, OWNER_NAME, change)

    def reserve(self, generation: int) -> None:
        """Check the right to write under ``generation``, and make later owners begin above it."""
        if not self._token:
            self.require()
            return

        def change(found: Tagged | None) -> bytes | None:
            record = self._checked(self._decode(found), adding=True)
            if generation <= record.reserved:
                return None
            return _encode(self._checked(record, adding=False).reserving(generation))

        update(self._place, OWNER_NAME, change)

    def _record_within_lease(self) -> OwnerRecord | None:
        """What to renew if the record is missing; None once another job may have taken over.

        A user may delete the record, and rclone's server loses it for a moment when two writes
        overlap.  The checks of a takeover would then take this job's direct uploads for another's.
        """
        if self._held is None or not self._held.left_s(time.monotonic() - self._held_s):
            return None
        return replace(self._held, rescuer="")  # a reservation since then may have ended the rescue

    def _checked(self, record: OwnerRecord | None, *, adding: bool) -> OwnerRecord:
        if record is not None:
            allows = record.lets_publish if adding else record.is_held_by
            if allows(self._token):
                return record
        raise self._refusal(record)

    def _refusal(self, record: OwnerRecord | None) -> ObjectStoreError:
        name = self._place.name
        if record is None or self._token not in record.former:
            # If the store denies writes, that is why, and this raises its error.
            self._place.put(CLOCK_NAME, b"%d\n" % time.time_ns())
            return ObjectStoreError(
                f"this job does not own {name} now: check that it may write {OWNER_NAME} there,"
                " and that no other job has the same checkpoint.remote"
            )
        return PrefixLostError(
            f"another job ({record.holder.description}) has taken over {name}, so this one can't"
            " save there any more: give each job its own checkpoint.remote"
        )

    def _left_s(self, record: OwnerRecord, found: Tagged) -> float:
        """The rest of the lease.  The time of a new object tells the store's clock."""
        if record.state is OwnerState.RELEASED:
            return 0.0
        self._place.put(CLOCK_NAME, b"%d\n" % time.time_ns())  # each write gets a new tag
        clock = self._place.get_tagged(CLOCK_NAME)
        return record.left_s(clock.modified_s - found.modified_s if clock else 0.0)

    def _decode(self, found: Tagged | None) -> OwnerRecord | None:
        """The record.  From here on, this process spaces its writes if the record says so."""
        if found is None:
            return None
        try:
            record = msgspec.json.decode(found.content, type=OwnerRecord)
        except BAD_INPUT:
            return _DAMAGED
        self._place.spacing.adopt(found=record.spaced_writes)
        return record


def _encode(record: OwnerRecord) -> bytes:
    content = msgspec.json.encode(replace(record, revision=record.revision + 1))
    return msgspec.json.format(content) + b"\n"
