"""A constant global batch: the number of batches in a step follows the world size.

Every step has ``launch.global_accumulation`` batches on all ranks together.  An epoch has only
whole steps, so its samples and the schedule do not depend on the world size.
"""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import SessionError
from ftrain.runtime.state.data.wrapped import WrappedPosition, samplers_of
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.status import Stage

KEY = "launch.global_accumulation"


def accumulation_of(environment: RankEnvironment, declared: int = 1) -> int:
    """This rank's batches per optimizer step; 0 if the script decides that."""
    total, ranks = environment.config.launch.global_accumulation, environment.world_size
    if total and declared != 1:
        raise SessionError(
            f"Session(accumulate={declared!r}) and {KEY}={total} both set the accumulation: leave "
            "out the argument, and divide the loss by session.accumulate"
        )
    if total % ranks:
        raise SessionError(f"{KEY}={total} is not a multiple of the world size, {ranks}")
    return total // ranks


def steps_per_epoch(loader: Any, accumulation: int, world_size: int) -> int | None:
    """The global batches that the samples fill; None if the loader does not tell.

    ``len(loader)`` would not do, because its padding depends on the world size.
    """
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return None
    *batchers, sampler = samplers_of(loader)
    size = getattr(batchers[-1], "batch_size", None) if batchers else 1
    shards = [one.num_processes for one in batchers if hasattr(one, "num_processes")]  # Accelerate
    if not isinstance(size, int):
        return None
    if isinstance(sampler, DistributedSampler):
        samples, ranks = len(sampler.dataset), sampler.num_replicas  # type: ignore[arg-type]
    elif (shards or world_size == 1) and hasattr(sampler, "__len__"):
        samples, ranks = len(sampler), shards[0] if shards else 1
    else:
        return None
    batch: int = size * ranks * accumulation
    if samples < batch:
        raise too_few(f"{samples} samples, and the global batch has {batch}")
    return min(samples // batch, len(loader) // accumulation)


def too_few(what: str) -> SessionError:
    """The error for data that does not fill one step."""
    return SessionError(f"an epoch has {what}: lower {KEY} or the batch size")


class StepBatches:
    """The batches of a Session's step, which gets one pass through the script's loop for each.

    They are drawn when the step begins, so that the end of the data never leaves half a step.
    """

    def __init__(self, lifecycle: StepLifecycle, count: int) -> None:
        self._lifecycle, self.count = lifecycle, count
        self.index = 0  # of the current pass
        self.count_was_read = self._suspended = False
        lifecycle.skips.batches_of = lambda _: count
        if isinstance(data := lifecycle.run.data, WrappedPosition):
            data.multiple = count

    @property
    def left(self) -> int:
        """Passes of this step after the current one."""
        return self.count - 1 - self.index

    def draw(self) -> list[Any]:
        """The next step's batches; raises StopIteration if the epoch does not have as many."""
        run, skips = self._lifecycle.run, self._lifecycle.skips
        data, self.index = run.data, 0
        steps = steps_per_epoch(data.data, self.count, run.training.world_size)
        if steps is not None and data.offset + self.count > steps * self.count:
            raise StopIteration
        first, discard = not data.index, skips.due(run.step)
        try:
            return [skips.draw(data.next_in_epoch, discard=discard) for _ in range(self.count)]
        except StopIteration:
            if first and data.index and not data.epoch:
                raise too_few(f"{data.index} batches, and a step needs {self.count}") from None
            raise

    def next_pass(self) -> bool:
        """The loop's body has ended.  Returns whether the step goes on, with its next batch."""
        lifecycle = self._lifecycle
        if lifecycle.stage is not Stage.IN_STEP:
            return False
        if lifecycle.stepped and not lifecycle.graphed and (self.left or not self.count_was_read):
            raise SessionError(
                f"{KEY} makes session.accumulate {self.count} at this world size, and the script "
                "does not follow it: divide the loss by session.accumulate, and call "
                "optimizer.step() only `if not session.accumulating`"
            )
        if not self.left:
            return False
        self.index += 1
        return True

    def suspend(self) -> bool:
        """:meth:`next_pass` for ``end_step()``, which a call of :meth:`resume` has to follow."""
        self._suspended = self.next_pass()
        return self._suspended

    def resume(self) -> bool:
        """Whether ``begin_step()`` continues a step."""
        suspended, self._suspended = self._suspended, False
        return suspended and self._lifecycle.stage is Stage.IN_STEP
