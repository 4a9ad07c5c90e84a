"""Keeps a replica group's own work when it adopts a fleet's state that lacks that work.

A joining group always takes the fleet's state.  That state may be older than its own, or unrelated,
if the fleet was started again while this group was absent.  The group then pins its newest
checkpoint, so that retention does not delete it, and tells the user how to return to it.

Step numbers can't show whether two states are related.  So each start of a fleet begins a *branch*,
and a state carries its *history*: the branches that led to it.  ``comms/fleet/protocol/history.py``
has the rules for comparing two histories.
"""

from __future__ import annotations

import shlex
import struct
from collections.abc import Callable, Mapping
from typing import Any

from ftrain.checkpoint.destination import rank_store
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import FtrainError
from ftrain.comms.fleet.protocol.history import (
    UNRECORDED,
    History,
    Position,
    branched,
    is_ordinary_loss,
    loses_steps,
)
from ftrain.comms.protocol.messages import Adoption
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.extensions.replicas.connection import FleetPlace

_BRANCH = struct.Struct("<qq")  # a branch's unique number, and its first step


class GroupHistory:
    """The history of a group's state, which is saved and transferred with that state.

    Each rank's strategy owns one.  While joining, it calls :meth:`load`, and then
    :meth:`begin_branch` or :meth:`adopt` if either applies.  ``note`` shows a message if there is
    no launcher to report it to.
    """

    def __init__(self, place: FleetPlace, note: Callable[[str], None]) -> None:
        self._place = place
        self._note = note
        # The history is kept encoded, because state() is called at every step boundary.
        self._encoded = b""

    def state(self) -> dict[str, Any]:
        """Return the history as an entry for the strategy's ``state()``."""
        return {"history": self._encoded}

    def load(self, saved: Mapping[str, Any], step: int) -> None:
        """Take the history from a strategy's ``saved`` state, which is of ``step``.

        A new run has an empty history, and a trained state without one gets a placeholder.
        """
        self._encoded = saved.get("history") or _encode(UNRECORDED if step else ())

    def begin_branch(self, number: int, step: int) -> None:
        """Record that the fleet starts from this group's state of ``step``, as a new branch."""
        self._encoded = _encode(branched(self._position(step).history, number, step))

    def adopt(
        self, theirs: Mapping[str, Any], step: int, *, own_step: int, shared_step: int
    ) -> None:
        """Take the fleet's history, and on rank 0 pin this group's checkpoint if work is lost.

        Call this after fetching the fleet's state, and before that state can be saved.

        Args:
            theirs: the strategy state of the group that supplied the fleet's state.
            step: the step of the fleet's state.
            own_step: the step of the state that it replaces.
            shared_step: the step up to which that state was averaged with other groups.
        """
        own = self._position(own_step)
        self.load(theirs, step)
        fleet = self._position(step)
        if self._place.rank == 0 and loses_steps(own, shared_step, fleet):
            self._pin_and_report(own, fleet)

    def _position(self, step: int) -> Position:
        """Return the position of ``step`` in the current history."""
        return Position(tuple(_BRANCH.iter_unpack(self._encoded)), step)

    def _pin_and_report(self, own: Position, fleet: Position) -> None:
        """Pin the newest checkpoint and tell the user, unless the fleet's state includes it."""
        directory = self._place.checkpoint_dir
        store = rank_store(rank_environment().context, directory)
        pinned_step = 0
        try:
            # The store lists its checkpoints newest first, and a key is (generation, step).
            key = next((saved.key for saved in store.versions()), None) if directory else None
            saved_step = key[1] if key else 0
            if is_ordinary_loss(own, saved_step, fleet):
                return
            if key is None:
                outcome = "It has no checkpoint, so that is lost"
            else:
                store.pin(key)
                pinned_step = saved_step
                outcome = f"Its checkpoint of step {pinned_step} is pinned. {self._advice(key)}"
        except FtrainError as error:
            outcome = f"Its checkpoint can't be pinned ({error}): copy {store.name} now to keep it"

        common_step = own.common_step(fleet)
        text = (
            f"replica group {self._place.group} takes the fleet's state of step {fleet.step}, "
            f"which lacks its own training from step {common_step} to {own.step}. {outcome}"
        )
        link = launcher()
        if link is None:
            self._note(text)
        else:
            adoption = Adoption(fleet.step, own.step, common_step, pinned_step)
            link.report_adoption(f"ftrain: {text}", adoption)

    def _advice(self, key: VersionKey) -> str:
        """Return the instructions for continuing from the pinned checkpoint ``key``."""
        generation, step = key
        run_dir = shlex.quote(self._place.run_dir)
        return (
            "To continue from it instead, stop all groups, run `ftrain checkpoints rollback "
            f"{run_dir} --step {step} --generation {generation}`, move the other groups' run "
            "directories away, and launch again with fleet.groups_min set to the number of groups"
        )


def _encode(history: History) -> bytes:
    return b"".join(_BRANCH.pack(*branch) for branch in history)
