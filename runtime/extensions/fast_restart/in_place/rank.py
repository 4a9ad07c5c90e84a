"""A rank's process groups from its start to its end, across the generations that it takes part in.

::

    first start:  set-up, recorded ─► connected ─► alone (a discarded step) ─► connected ─► …
    new rank:     set-up, alone from the record ─► connected ─► …
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any, NoReturn

import torch
import torch.distributed as dist
import torch.distributed.utils

from ftrain.comms.environment import RankContext, rank_environment
from ftrain.comms.protocol.messages import Formation
from ftrain.runtime.base import agreement, rank_process
from ftrain.runtime.base.patching.catalog import IN_PLACE
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.fast_restart.in_place.groups import Groups, meet, open_store
from ftrain.runtime.extensions.fast_restart.in_place.router import Collective, Router
from ftrain.runtime.extensions.fast_restart.in_place.set_up import Player, Recorder, read_record

_current: InPlaceRank | None = None


def install(
    context: RankContext, launcher: rank_process.Launcher, rerun: ExitStack | None = None
) -> InPlaceRank:
    """Set up in-place recovery before the script.  ``rerun``: see :func:`.entry.before_script`."""
    global _current
    _current = InPlaceRank(context, launcher, rerun)
    return _current


def installed() -> InPlaceRank | None:
    """What :func:`install` made; None without ``recovery.in_place``, and in a rank's forks."""
    return _current if rank_process.launcher() is not None else None


class InPlaceRank:
    """Lives as long as the process, or as one run of a spare's warm-up."""

    def __init__(
        self, context: RankContext, launcher: rank_process.Launcher, rerun: ExitStack | None = None
    ) -> None:
        formation, rank = context.formation, rank_environment().rank
        self.launcher = launcher
        self.discarding = False  # the current step's values are wrong
        self.during_set_up = rerun or ExitStack()
        self.after_warm_up: Callable[[Any], NoReturn] | None = None  # takes the RunState
        self.beside_warm = False  # a rank has joined this generation from a warm-up
        self._was_warm = rerun is not None
        is_new = formation.regroup
        self._patches = patches = Patches(IN_PLACE)  # freeing it would remove the kernels
        self._set_up: Recorder | Player | None
        if not is_new:
            self._set_up = Recorder(context, rank)
        elif (record := read_record(context, rank)) is None:
            launcher.restart("the record of its first set-up can't be read")
        elif record.problem:
            launcher.restart(record.problem)
        else:
            self._set_up = Player(context, record, launcher.restart)
        self.warms_up = self._set_up.record.warms_up or formation.warm_up
        self._origin = self._set_up.record.epoch
        self._keys: list[str] = []
        self._unconnected = formation if is_new and not formation.standby else None
        self.groups, self.router = Groups(patches, alone=is_new), Router(patches, alone=is_new)
        self.router.set_up = self._set_up_collective
        patches.wrap(torch.distributed.utils, "_sync_params_and_buffers", self._first_broadcast)
        patches.replace(agreement, "stand_in", self)
        self._guard_files(patches, private=formation.warm_up)

    def close(self) -> None:
        """Undo the patches, after a run of a warm-up."""
        self.during_set_up.close()
        self._patches.close()
        self.router.errors = None  # it leads to the model

    def obstacle(self) -> str:
        """Why the process groups can't be replaced; "" if they can."""
        if self.router.unsupported:
            return f"it uses {self.router.unsupported}"
        if self.groups.has_split():
            return "it calls split_group with NCCL"
        if self._set_up is None and self.groups.keys() != self._keys:
            return "it has created or destroyed a process group after its first step"
        return ""

    # ---- ftrain's own decisions, which the router does not see

    @property
    def is_cut_off(self) -> bool:
        """Whether this rank has no connection to the others."""
        return self.router.alone

    def agree(self, numbers: list[int], with_peers: agreement.Decision) -> list[int]:
        """Treat a decision as the router treats a collective.  Alone, it returns ``numbers``."""
        if self._set_up is not None and self.router.set_up is not None:
            return self._set_up.decision(numbers, with_peers)
        try:
            return numbers if self.router.alone else with_peers()
        except RuntimeError as error:
            errors = self.router.errors
            if not (self.discarding or (errors and errors.active and errors.discards(error))):
                raise
        return numbers

    # ---- the set-up

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Don't record the block's collectives, which are ftrain's own and no new rank needs."""
        set_up, self.router.set_up = self.router.set_up, None
        try:
            yield
        finally:
            self.router.set_up = set_up

    def _set_up_collective(self, call: Collective) -> Any:
        assert self._set_up is not None
        if not self.router.unsupported:
            return self._set_up.collective(call)
        if self.router.alone:
            self.launcher.restart(self.obstacle())
        return call.run()

    def _first_broadcast(
        self, broadcast: Callable[..., None], group: Any, tensors: Sequence[Any], *more: Any
    ) -> None:
        if self._set_up is None or self.router.set_up is None:
            return broadcast(group, tensors, *more)
        with self.unrecorded():
            return self._set_up.weights(tensors, lambda: broadcast(group, tensors, *more))

    @property
    def in_set_up(self) -> bool:
        """Whether :meth:`end_set_up` is still to be called."""
        return self._set_up is not None

    def end_set_up(self, obstacle: str, *, warms_up: bool) -> str:
        """Returns why no new rank could take this one's place, if that is known now."""
        set_up, self._set_up, self.router.set_up = self._set_up, None, None
        assert set_up is not None
        self.during_set_up.close()
        record, self._keys = set_up.record, self.groups.keys()
        if isinstance(set_up, Recorder):
            record.groups, record.warms_up = self._keys, warms_up
            record.problem = obstacle or record.problem
            set_up.write()
        elif record.groups != self._keys:
            self.launcher.restart("its set-up creates other process groups than the first one did")
        return record.problem

    # ---- from one generation to the next

    def discard(self) -> None:
        """From now on collectives are answered locally, and the pending ones end."""
        self.discarding = self.router.alone = True
        self.groups.abort()

    def expect(self, formation: Formation) -> None:
        """The parked rank has its next generation."""
        self.beside_warm = False
        if formation.regroup:
            if not self.router.alone:
                self.discard()
            self.discarding, self._unconnected = False, formation

    @property
    def joining(self) -> bool:
        """Whether :meth:`connect` is due."""
        return self._unconnected is not None

    def connect(self) -> None:
        """Wait for all ranks of the generation, and connect to them."""
        formation, self._unconnected = self._unconnected, None
        assert formation is not None
        store = open_store(formation)
        if int(store.compare_set("ftrain/origin", "", str(self._origin))) != self._origin:
            self.launcher.restart("the record of a rank's set-up is out of date")
        if self._was_warm:
            store.set("ftrain/warm", "")
        meet(store, "ftrain/ready", formation.world_size)
        self.beside_warm, self._was_warm = store.check(["ftrain/warm"]), False
        self.groups.connect(store, formation.epoch)
        self.router.alone = False

    # ---- what a discarded step must not do

    def _guard_files(self, patches: Patches, *, private: bool) -> None:
        """Guard a discarded step's saves and received objects; ``private``: warm-up files."""

        def before(what: str) -> Callable[..., Any]:
            def guarded(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
                self._require_true_step(what)
                return call(*args, **kwargs)

            return guarded

        def before_end_of_file(save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            save(*args, **kwargs)  # it may have waited for a GPU until the abort
            self._require_true_step("calls torch.save")

        def guard_safetensors(module: ModuleType) -> None:
            if hasattr(module, "serialize_file"):
                patches.wrap(module, "serialize_file", before("saves a safetensors file"))

        patches.wrap(dist.distributed_c10d, "_tensor_to_object", self._receive_object)
        if not private:
            patches.wrap(torch.serialization, "_open_zipfile_writer", before("calls torch.save"))
            patches.wrap(torch.serialization, "_save", before_end_of_file)
            patches.when_imported("safetensors.torch", guard_safetensors)

    def _receive_object(self, decode: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self.in_set_up:  # which gets recorded ones
            self._require_true_step("exchanges objects")
        return decode(*args, **kwargs)

    def _require_true_step(self, what: str) -> None:
        if self.discarding and rank_process.launcher() is not None:
            self.launcher.restart(f"a step that is discarded {what}")
