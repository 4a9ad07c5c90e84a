"""Undoes start code that runs a second time, because the restored state has its effect already.

*Start code* runs before an epoch's first step, or is one of a trainer's start hooks.  The small
state is simply copied and loaded again.  The weights and the optimizer state are too large for
that, so only their digests are taken, and the tensors that have changed are read once more from the
snapshot or checkpoint.  Only tensors whose values that source lacks are copied to host memory.

Under ``--continue``, two changes are taken to be on purpose, and stay:

- A write to the weights, if the run's start code has never written to them before.
- An optimizer's setting that follows a number which the user has edited.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.tensors import Changes, StateTensor, tensor_bytes
from ftrain.comms.host.host_memory import available_memory_bytes
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.script.put_back import remember
from ftrain.runtime.state.random_state import random_state, set_random_state
from ftrain.runtime.state.tensors.sharding import reshard
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.values.digests import start_digest
from ftrain.runtime.step.lifecycle import StepLifecycle

_COPY_SHARE_MAX = 0.5  # of the node's available memory, for the copies of all its ranks
_Setting = tuple[str, int, str, float]  # optimizer, group, key and value


class Rewind:
    """The restored state, kept while start code that it already reflects runs a second time.

    ``includes`` says by their names which registered objects are put back.
    """

    def __init__(
        self, lifecycle: StepLifecycle, includes: Callable[[str], bool] = lambda name: True
    ) -> None:
        self._lifecycle, self._run = lifecycle, lifecycle.run
        self._training = training = lifecycle.run.training
        small = training.small(training.layout())
        small["objects"] = {name: one for name, one in small["objects"].items() if includes(name)}
        self._encoded = encode_tree([small, random_state()])
        self._write_back = training.keep_nested()
        self._tensors = _KeptTensors(training, lifecycle.generation.environment.local_world_size)
        self._user_state = ExitStack()  # closing it resets session.state
        remember(lifecycle.run.user, self._user_state)
        self._user_state.callback(lifecycle.run.found.assign)
        KEPT.remember(self._user_state, training.device)

    def undo(self) -> None:
        """Go back to that state.  All ranks call it."""
        training = self._training
        small, random = decode_tree(self._encoded, training.device)
        continues = training.owner.continues()
        keeps_weights = continues and self._keeps_weights()
        settings = self._new_settings(small["groups"]) if continues else []
        for optimizer, group, key, value in settings:
            small["groups"][optimizer][group][key] = value
        nested = self._write_back()
        if keeps_weights:
            self._run.start_code.wrote()
            self._lifecycle.warn(
                "the code at the start of training or of the epoch has changed the weights, as it "
                "never did in the saved run, so --continue keeps that change"
            )
        else:
            training.reset_optimizers(small, nested)
        training.reload_small(small, nested)
        if not keeps_weights:  # last, because loading may write too
            self._undo_writes(tells=continues)
        self._user_state.close()
        set_random_state(random)

    def _undo_writes(self, *, tells: bool) -> None:
        training = self._training
        changed = self._tensors.changed()
        lost = self._tensors.put_back(changed)
        if changed:
            reshard(training.models.values())
        # A framework derives further tensors from the saved ones, with collectives.
        is_framework = type(training).all_ranks_loaded is not TrainingState.all_ranks_loaded
        alone = self._lifecycle.rollback.replacement.alone
        if is_framework and not alone and not Agreement().everyone(not changed):
            training.all_ranks_loaded()
        if lost:
            self._lifecycle.warn(
                f"the code at the start of training or of the epoch has run again and changed "
                f"{lost[0]}, which could not be put back as it was just before, so the resumed "
                "run may differ: skip that code when the run resumes inside an epoch"
            )
        elif changed and tells:
            self._lifecycle.warn(
                f"the code at the start of training or of the epoch has changed {changed[0].name} "
                "again. That is undone, because the saved state has the effect of that code already"
            )

    def _keeps_weights(self) -> bool:
        """Whether the start code has written to the weights on purpose; equal on all ranks."""
        is_new = self._run.start_code.leaves_weights()
        names = self._training.named_parameters()
        has_written = is_new and any(one.name in names for one in self._tensors.changed())
        return Agreement().most([not is_new, has_written]) == [0, 1]

    def _new_settings(self, restored: Mapping[str, Any]) -> list[_Setting]:
        """The optimizers' settings that the start code has changed on purpose."""
        training = self._training
        edits = training.owner.edited_numbers()
        changes = list(_changed_settings(training, restored))
        # Only rank 0 surely knows the edits.
        follow = [any(_follows(old, new[-1], *one) for one in edits) for old, new in changes]
        (all_follow,) = Agreement().share([bool(follow) and all(follow)])
        return [new for _, new in changes] if all_follow else []


def _changed_settings(
    training: TrainingState, restored: Mapping[str, Any]
) -> Iterator[tuple[float, _Setting]]:
    """Each setting that differs from the ``restored`` groups, after its restored value.

    Those that the restore has edited itself are left out, since they have the new value already.
    """
    for name, optimizer in training.optimizers.items():
        pairs = zip(restored.get(name, ()), optimizer.param_groups, strict=False)
        for number, (before, now) in enumerate(pairs):
            for key, old in before.items():
                is_changed = type(old) is type(now.get(key)) is float and old != now[key]
                if is_changed and (name, number, key) not in training.hyperparameters.edited:
                    yield old, (name, number, key, now[key])


def _follows(old: float, new: float, before: float, after: float) -> bool:
    """Whether a setting has become the edited number ``after``, or was scaled along with it."""
    # A whole number, such as a batch size, may have the ratio of a repeated decay by chance.
    is_scaled = before != int(before) and math.isclose(new * before, old * after, rel_tol=1e-5)
    return is_scaled or math.isclose(new, after, rel_tol=1e-5)


class _KeptTensors:
    """The values that the parameters and the optimizer state have now, without a copy of all."""

    def __init__(self, training: TrainingState, local_ranks: int) -> None:
        self._training = training
        self._source = source = training.source
        layout = training.layout()
        # Optimizer state that is nested stays allocated, and is given back to its optimizer.
        self._nested = [one for one in training.nested_parts() if one.changes is Changes.IN_STEP]
        tensors = self._live()
        self._shapes = {one.name: (one.shape, one.dtype) for one in tensors}
        self._digests = _digests(tensors)
        self._in_source = {one.name for one in tensors if source and source.has(one, layout.live)}
        others = [one for one in tensors if one.name not in self._in_source]
        nbytes = sum(tensor_bytes(one.tensor) for one in others)
        fits = not others or nbytes * local_ranks <= _COPY_SHARE_MAX * available_memory_bytes()
        self._copies = {one.name: one.tensor.to("cpu", copy=True) for one in others if fits}

    def changed(self) -> list[StateTensor]:
        """The live tensors that have other values than then."""
        tensors = [one for one in self._live() if one.name in self._digests]
        now = _digests(tensors)
        return [one for one in tensors if now[one.name] != self._digests[one.name]]

    def put_back(self, tensors: Sequence[StateTensor]) -> list[str]:
        """Give ``tensors`` those values; returns the names of any that have others even so.

        Raises as a restore does if the source can't be read.
        """
        fitting = [one for one in tensors if (one.shape, one.dtype) == self._shapes[one.name]]
        saved = [one for one in fitting if one.name in self._in_source]
        if saved and self._source is not None:
            self._source.fill(saved)
        with torch.no_grad():
            for one in fitting:
                if one.name in self._copies:
                    one.tensor.copy_(self._copies[one.name])
        return [name for name, now in _digests(tensors).items() if now != self._digests[name]]

    def _live(self) -> list[StateTensor]:
        return [*self._training.layout().tensors, *self._nested]


def _digests(tensors: Sequence[StateTensor]) -> dict[str, int]:
    """Each tensor's digest.  All are enqueued before the first wait for a GPU."""
    started = {one.name: start_digest([one.tensor.as_subclass(torch.Tensor)]) for one in tensors}
    for arrived, _ in started.values():
        arrived.synchronize()
    return {name: result() for name, (_, result) in started.items()}
