"""Keeps a replica group's own work when it adopts a fleet's state that lacks it."""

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

_BRANCH = struct.Struct("<qq")


class GroupHistory:
    """The history of a group's state, which is saved and sent with it.

    ``note`` shows a message if there is no launcher to report it to.
    """

    def __init__(self, place: FleetPlace, note: Callable[[str], None]) -> None:
        self._place = place
        self._note = note
        # It is described at every step boundary, so it is kept in that form.
        self._encoded = b""

    def state(self) -> dict[str, Any]:
        """For the strategy's state."""
        return {"history": self._encoded}

    def load(self, saved: Mapping[str, Any], step: int) -> None:
        """Take the history from the strategy's ``saved`` state, which is of ``step``."""
        self._encoded = saved.get("history") or _encode(UNRECORDED if step else ())

    def begin_branch(self, number: int, step: int) -> None:
        """The fleet starts from this group's state of ``step``."""
        self._encoded = _encode(branched(self._position(step).history, number, step))

    def adopt(
        self, theirs: Mapping[str, Any], step: int, *, own_step: int, shared_step: int
    ) -> None:
        """The state of ``step`` replaces this group's own; call it before that can be saved.

        ``theirs`` is the donor's strategy state; ``shared_step``: see :func:`loses_steps`.
        """
        own = self._position(own_step)
        self.load(theirs, step)
        fleet = self._position(step)
        if self._place.rank == 0 and loses_steps(own, shared_step, fleet):
            self._keep(own, fleet)

    def _position(self, step: int) -> Position:
        return Position(tuple(_BRANCH.iter_unpack(self._encoded)), step)

    def _keep(self, own: Position, fleet: Position) -> None:
        directory = self._place.checkpoint_dir
        store = rank_store(rank_environment().context, directory)
        pinned = 0
        try:
            key = next((one.key for one in store.versions()), None) if directory else None
            if is_ordinary_loss(own, key[1] if key else 0, fleet):
                return
            if key is None:
                outcome = "It has no checkpoint, so that is lost"
            else:
                store.pin(key)
                pinned = key[1]
                outcome = f"Its checkpoint of step {pinned} is pinned. {self._advice(key)}"
        except FtrainError as error:
            outcome = f"Its checkpoint can't be pinned ({error}): copy {store.name} now to keep it"
        common = own.common_step(fleet)
        text = (
            f"replica group {self._place.group} takes the fleet's state of step {fleet.step}, "
            f"which lacks its own training from step {common} to {own.step}. {outcome}"
        )
        if (link := launcher()) is None:
            self._note(text)
        else:
            link.report_adoption(f"ftrain: {text}", Adoption(fleet.step, own.step, common, pinned))

    def _advice(self, key: VersionKey) -> str:
        fence, step = key
        run_dir = shlex.quote(self._place.run_dir)
        return (
            "To continue from it instead, stop all groups, run `ftrain checkpoints rollback "
            f"{run_dir} --step {step} --generation {fence}`, move the other groups' run "
            "directories away, and launch again with fleet.groups_min set to the number of groups"
        )


def _encode(history: History) -> bytes:
    return b"".join(_BRANCH.pack(*branch) for branch in history)
