"""Compares DDP's replicas after a run's first updates, before a snapshot stores them as one.

A script may make them differ: by editing gradients after the all-reduce, by updates under
``no_sync``, or by per-rank hyperparameters.  Each rank then saves its own from that snapshot on.
A difference that begins later is found by diagnosis.

The ranks meet in their process group's store.  A collective would hang, or be matched with one of
the script's, if a rank takes other steps than the rest.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from itertools import product
from typing import Any

import torch.distributed as dist

from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.process_group import current_group
from ftrain.runtime.state.models.ddp import has_unreduced, supported
from ftrain.runtime.state.optimizers.replication import Unequal
from ftrain.runtime.state.tensors.sharding import declared_replicated, key_of
from ftrain.runtime.state.values.digests import start_digest
from ftrain.runtime.step.observers.base import Order, StepObserver, observer

_COMPARISONS = 2  # the first update may have a learning rate of 0, or be the synchronized one
_FIRST_UPDATES = 16  # of a generation: they include those, also if an audit repeats some
_TIMEOUT_S = 10.0  # for the other ranks; then the comparison finds nothing
_POLL_S = 0.002
_BITS = 20  # of each of the three counts in the store's counter
_made: Counter[int] = Counter()  # this process's comparisons by epoch, the same on all ranks
_MESSAGES = {
    Unequal.OPTIMIZER_STATE: "optimizer state differs",
    Unequal.PARAMETERS: "parameters differ",
}


@observer(Order.STATE + 3)
class ReplicaObserver(StepObserver):
    """Switches the snapshots to per-rank state if the replicas differ."""

    _unfrozen: object = None  # the changes of requires_grad that were looked at
    _updates = 0

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """Warn if the script has unfrozen a parameter that DDP leaves out."""
        changed = self._run.training.trainable.changed
        if changed is self._unfrozen:
            return
        self._unfrozen = changed
        if any(changed.values()) and supported() and any(map(has_unreduced, self._run.ddp.modules)):
            self._lifecycle.warn(
                "training has unfrozen parameters that were frozen when DDP wrapped the model. DDP "
                "does not average their gradients, so the ranks drift apart and a restart is not "
                "exact: wrap the model before freezing, with find_unused_parameters=True"
            )

    def before_snapshot(self) -> None:
        """Compare, if this is one of the run's first updates."""
        lifecycle, training = self._lifecycle, self._run.training
        self._updates += lifecycle.stepped
        if self._updates > _FIRST_UPDATES:
            self._mute("before_snapshot")
        if training.comparisons >= _COMPARISONS:
            return
        # Replica groups exchange their state, so all must store it in the same way.
        if lifecycle.strategy.connected or not (lifecycle.stepped and lifecycle.in_lockstep):
            return
        group, shares = self._compared()
        if group is None:
            return
        training.comparisons += 1
        epoch = self._generation.backend.epoch
        _made[epoch] += 1
        prefix = f"ftrain/replicas/{epoch}/{_made[epoch]}"
        with lifecycle.in_phase(Phase.UNTRACKED):
            digests = [start_digest(part) for one in shares for part in training.shared_with(one)]
            for arrived, _ in digests:
                arrived.synchronize()
            store, results = current_group(group).get_group_store(), [get() for _, get in digests]
            found = compare(store, prefix, group.size(), results, shares=shares)
        if found > training.unequal:
            training.set_unequal(found)
            lifecycle.warn(
                f"DDP's {_MESSAGES[found]} between the ranks after step {self._run.own_step - 1}, "
                "so every rank saves its own. If they should be equal, look for changes to "
                "gradients after backward, updates under no_sync() and per-rank hyperparameters"
            )

    def _compared(self) -> tuple[Any, Sequence[str]]:
        """The process group that comes to one verdict, and this rank's sets of replicas in it."""
        if (shares := self._run.training.compared_shares()) is not None:
            return dist.group.WORLD, shares
        for module in self._run.ddp.modules[:1]:
            ranks = dist.get_process_group_ranks(module.process_group)
            if len(ranks) > 1 and declared_replicated(module) is None:
                return module.process_group, [key_of(ranks)]
        return None, ()


def compare(
    store: Any,
    prefix: str,
    ranks: int,
    digests: Sequence[int],
    timeout_s: float = _TIMEOUT_S,
    shares: Sequence[str] = ("",),
) -> Unequal:
    """What differs, given each rank's digests of its parameters and its optimizer state, in turn
    for each of its ``shares``.

    The first verdict in the store counts, so a rank that comes too late gets the same one.
    """
    key = f"{prefix}/verdict"
    try:
        votes = 1
        for (share, number), digest in zip(product(shares, (1, 2)), digests, strict=True):
            first = store.compare_set(f"{prefix}/{share}/digest{number}", "", str(digest))
            votes |= (int(first) != digest) << (number * _BITS)
        total = store.add(f"{prefix}/votes", votes)
        count, parameters, state = ((total >> n * _BITS) % 2**_BITS for n in range(3))
        verdict = Unequal.NOTHING
        if count >= ranks and (parameters or state):
            verdict = Unequal.PARAMETERS if parameters else Unequal.OPTIMIZER_STATE
        deadline_s = time.monotonic() + timeout_s
        while count < ranks and time.monotonic() < deadline_s and not store.check([key]):
            time.sleep(_POLL_S)  # the store's own wait logs an error when it times out
        return Unequal(int(store.compare_set(key, "", str(verdict.value))))
    except RuntimeError:  # the store is gone, which ends the generation
        return Unequal.NOTHING
