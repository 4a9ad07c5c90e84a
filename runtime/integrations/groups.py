"""What a trainer needs to be a replica group.

A framework fixes the length of its epochs before it trains, and groups come and go.  So the
framework counts through an :class:`Epoch` without samples, while the batches come from the
Session's data, which is sharded over the groups that are present and continues across epochs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import xxhash

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import SessionError, StateError
from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.state.data.loader_position import follows_its_sampler
from ftrain.runtime.state.data.sampling import ResumableSampler
from ftrain.runtime.state.tensors.tensor_parts import parts_of
from ftrain.runtime.step.lifecycle import StepLifecycle

_OWN_DATA = "give each group data of its own, by ftrain.replica_group(), and pass shard_data=False"


class Epoch:
    """Stands in for the training loader.  Slots hide the dataset from the search for data parts."""

    __slots__ = ("_batches", "batch_size", "dataset")

    def __init__(self, batches: int, loader: Any) -> None:
        self._batches = batches
        self.dataset = getattr(loader, "dataset", None)
        self.batch_size = getattr(loader, "batch_size", None)

    def __len__(self) -> int:
        return self._batches

    def __iter__(self) -> Iterator[int]:
        return iter(range(self._batches))


class TrainerGroup:
    """A trainer's part in a fleet.  The adapter calls :meth:`use`, and sets :attr:`stop`."""

    def __init__(
        self, replicas: str, shard_data: bool | None, environment: RankEnvironment
    ) -> None:
        fleet = environment.config.fleet
        self.replicas, self._shard_data = replicas, shard_data
        self._number, self._ranks = fleet.group, environment.world_size
        self.shards_data = shard_data is not False
        diloco = environment.config.diloco
        self.mixed, self.own_pace = diloco.mixed, diloco.own_pace
        self._epoch_groups = max(1, fleet.epoch_groups) if self.shards_data else 1
        self.epoch: Epoch | None = None
        self.batches = 0  # that the framework trains on in an epoch
        self.checkpoint: object = None  # the framework's own, which it was not given
        self.stop: Callable[[], None] = lambda: None  # makes the framework end its training
        self._loader: Any = None
        self._accumulate, self._by_epochs = 1, False
        self._lifecycle: StepLifecycle | None = None
        self._left_to: int | None = None  # the group that was to make the last save

    def use(self, loader: Any, accumulate: int, max_steps: int) -> Epoch:
        """Train on ``loader``; returns what the framework iterates.  ``max_steps`` < 1: not set."""
        if self._loader is not None:
            raise refusal("training on several loaders", "combine their datasets in one")
        try:
            batches = len(loader)
        except TypeError:  # a stream
            batches = max_steps * accumulate
        if self.shards_data:
            self._require_shardable(loader)
            whole, rest = divmod(batches, self._epoch_groups)
            drops = getattr(loader.batch_sampler, "drop_last", False)
            batches = whole + bool(rest and not drops)
        if self.mixed and max_steps > 0:  # epochs would differ with the groups' batch sizes
            batches = batches and max_steps * accumulate
        if batches < 1:
            raise SessionError(
                "an epoch has no batches for this replica group: give the trainer more data, or "
                "max_steps if the data has no length"
            )
        self._loader, self._accumulate, self._by_epochs = loader, accumulate, max_steps < 1
        self.epoch, self.batches = Epoch(batches, loader), batches
        return self.epoch

    def _require_shardable(self, loader: Any) -> None:
        if not follows_its_sampler(loader):
            raise unshardable(getattr(loader, "dataset", loader))
        batched = loader.batch_sampler is not None
        sampler = ResumableSampler(loader.batch_sampler if batched else loader.sampler, batched)
        if sampler.seat is None or sampler.seat[0] > self._ranks:
            raise unshardable(sampler.chain[-1])

    @property
    def layout(self) -> dict[str, int]:
        """What the framework's counters depend on: equal in all groups and for the whole run."""
        return {
            "fleet.epoch_groups": self._epoch_groups,
            "the number of batches in an epoch": self.batches,
            "the number of batches in a step": self._accumulate,
        }

    @property
    def matching_settings(self) -> dict[str, int]:
        """:attr:`layout`, as a group that differs is told of it."""
        hint = " (give max_steps if the groups' batches differ in size)" * self.mixed
        return {name + hint * ("an epoch" in name): value for name, value in self.layout.items()}

    def session_arguments(self) -> dict[str, Any]:
        """The additional arguments for the trainer's Session."""
        if self._loader is None:
            raise refusal("this trainer", "use ftrain.Session in a loop of your own")
        return {"replicas": self.replicas, "data": self._loader, "shard_data": self._shard_data}

    def joined(self, lifecycle: StepLifecycle) -> None:
        """The Session exists, and has the fleet's state."""
        self._lifecycle = lifecycle
        if self.checkpoint and not lifecycle.run.step:
            raise refusal(
                f"starting from the trainer's own checkpoint ({self.checkpoint})",
                "load its weights into the model instead",
            )

    @property
    def writes(self) -> bool:
        """Whether this group writes the trainer's files: the lowest one that trains does."""
        groups = self._lifecycle.strategy.groups if self._lifecycle is not None else ()
        return self._number == min(groups, default=self._number)

    def if_writing(self, call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """For :meth:`Patches.wrap`: only the group that :attr:`writes` makes the call."""
        if self.writes:
            return call(*arguments, **named)
        assert self._lifecycle is not None
        writer = self._left_to = min(self._lifecycle.strategy.groups)
        self._lifecycle.warn(f"replica group {writer} writes the trainer's files, and not this one")
        return None

    def defers_stop(self) -> bool:
        """A callback wants to end training.  True: train on, until all groups end together."""
        lifecycle = self._lifecycle
        if lifecycle is None or not lifecycle.strategy.connected:
            return False
        if lifecycle.run.finished or self._in_last_step:
            return False
        lifecycle.strategy.request_end()
        lifecycle.warn(
            "a callback has asked to stop training: all replica groups stop together, after "
            + ("one more step" if self.replicas == "sync" else "their next exchange")
        )
        return True

    def plan_step(self, done: int) -> bool:
        """Between steps, ``done`` batches into the epoch: whether it has another step."""
        assert self._lifecycle is not None
        lifecycle = self._lifecycle
        if self._left_to is not None and self._left_to not in lifecycle.strategy.groups:
            lifecycle.warn(
                f"replica group {self._left_to}, which wrote the trainer's files, has left: a "
                "checkpoint of the trainer that was due before this was noticed may be missing"
            )
            self._left_to = None
        if lifecycle.run.finished:
            self.stop()
        if lifecycle.run.finished or done >= self.batches:
            return False
        lifecycle.strategy.expect_passes(min(self._accumulate, self.batches - done))
        present = len(lifecycle.strategy.groups)
        if (
            self._by_epochs
            and lifecycle.run.data.sharded_over_groups
            and present > self._epoch_groups
        ):
            lifecycle.warn(
                f"{present} replica groups train, and fleet.epoch_groups is {self._epoch_groups}, "
                "so each of the trainer's epochs makes more than one pass over the data"
            )
        return True

    def before_using_weights(self) -> None:
        """After the last update, evaluations and checkpoints get DiLoCo's final average."""
        lifecycle = self._lifecycle
        if lifecycle is not None and self.replicas == "diloco" and self._in_last_step:
            lifecycle.run.step += 1  # the step is counted only after them
            try:
                lifecycle.strategy.at_boundary()
            finally:
                lifecycle.run.step -= 1

    @property
    def _in_last_step(self) -> bool:
        assert self._lifecycle is not None
        run = self._lifecycle.run
        done = self._lifecycle.updated or self._lifecycle.skipping
        return done and run.total_steps == run.step + 1


def group_for(
    replicas: str | None, shard_data: bool | None, environment: RankEnvironment
) -> TrainerGroup | None:
    """The group for these arguments of :func:`ftrain.attach`; None outside a fleet."""
    if replicas not in (None, "sync", "diloco"):
        raise SessionError(f"ftrain.attach(replicas={replicas!r}): it is 'sync', 'diloco' or None")
    config = environment.config
    if environment.context is None or not config.fleet.coordinator:
        return None
    replicas = replicas or config.fleet.replicas
    if not replicas and config.launch.attach:
        replicas = "sync" if config.diloco == DilocoConfig() else "diloco"
    if not replicas:
        raise SessionError(
            "this run is one of several replica groups (--replica-groups or --join), and the "
            'trainer does not average with them: pass ftrain.attach(replicas="sync"), or "diloco"'
        )
    return TrainerGroup(replicas, shard_data, environment)


def require_same_layout(saved: Mapping[str, int] | None, group: TrainerGroup | None) -> None:
    """Raise StateError unless a saved :attr:`TrainerGroup.layout` is this run's."""
    if (saved is None) != (group is None):
        raise StateError(
            f"the saved run's trainer was {'not ' if saved is None else ''}a replica group, and "
            "counts its data in another way: launch it as before, or load its weights in a new "
            "run directory"
        )
    for name, value in group.layout.items() if group else ():
        if saved and saved[name] != value:
            raise StateError(
                f"{name} is {value} here and {saved[name]} in the saved run, whose schedule "
                "depends on it: use the saved value, or a new run directory"
            )


def frozen_digest(model: torch.nn.Module, *, whole: bool = False) -> str:
    """A hash of the frozen parameters on all ranks, such as the base of a LoRA model.

    ``whole``: one that does not depend on the number of ranks, or on wrappers and sharding.
    """
    # Every trainer imports this module, and only replica groups need these.
    from ftrain.comms.fleet.state_snapshot import Snapshot
    from ftrain.runtime.extensions.replicas.diloco.fragments import WholeShard

    digest = xxhash.xxh3_64()
    frozen = ((name, one) for name, one in model.named_parameters() if not one.requires_grad)
    for name, parameter in frozen:
        named = ("", WholeShard(parameter, name).read()) if whole else (name, parameter)
        for path, part in parts_of(*named):
            digest.update(Snapshot({path: part}, 0).digest)
    if whole:
        return digest.hexdigest()  # only rank 0's is compared
    ranks = Agreement()
    shards = [0] * (1 if ranks.lone else torch.distributed.get_world_size())
    shards[0 if ranks.lone else torch.distributed.get_rank()] = digest.intdigest() >> 1
    return xxhash.xxh3_64_hexdigest(repr(ranks.most(shards)).encode())


def refusal(what: str, remedy: str) -> SessionError:
    """The error for what a trainer can do only outside a fleet."""
    return SessionError(f"{what} is not supported with replica groups: {remedy}")


def unshardable(part: object) -> SessionError:
    """The error for a sampler or dataset whose order ftrain does not know."""
    return SessionError(
        f"ftrain can't shard the samples of a {type(part).__name__} over replica groups: use a "
        f"map-style dataset in random or sequential order, or {_OWN_DATA} to ftrain.attach()"
    )
