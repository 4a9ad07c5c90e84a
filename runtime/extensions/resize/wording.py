"""What the user is told about the effect of a resize."""

from __future__ import annotations

from ftrain.recovery.protocol.resize_effect import ResizeEffect
from ftrain.runtime.state.resize.history import Update
from ftrain.runtime.step.accumulation import KEY

_GLOBAL_GENERATORS = {
    "python": "Python's generator",
    "numpy": "NumPy's generator",
    "torch": "torch's CPU generator",
    "cuda": "torch's GPU generator",
}


def effect_line(effect: ResizeEffect, limit: str) -> str:
    """The global batch and the rate, before and after; ``limit`` says where the run now ends."""
    parts = []
    if effect.batch is not None:
        unit = effect.batch_unit
        if effect.batch == 1:
            unit = {"samples": "sample", "batches": "batch"}[unit]
        parts.append(f"the global batch is {effect.batch} {unit}{_was(effect.batch_before)}")
    if effect.lr is not None:
        parts.append(f"the learning rate is {effect.lr:.4g}{_was(effect.lr_before)}")
    sizes = f"from {effect.world_size_before} to {effect.world_size} ranks"
    observed = "; ".join(filter(None, [*parts, limit])) or "no update has followed"
    return f"after the resize {sizes} at step {effect.step}, {observed}"


def jump_warning(line: str, remedy: str, kept: int | None) -> str:
    """The same for a rate that has jumped; ``kept``: the step of the pinned checkpoint."""
    text = f"warning: the learning rate has jumped: {line}. {remedy}. Training continues"
    if kept is None:
        return f"{text}, and no checkpoint from before the resize could be kept"
    return (
        f"{text}, and the checkpoint of step {kept} is pinned for `ftrain checkpoints rollback`. "
        f"If the jump is meant, release it with `ftrain checkpoints prune RUN --unpin {kept}`"
    )


def early_end(unit: str, done: int, end: int) -> str:
    """The warning for a loop that was left at the script's own limit."""
    return (
        f"warning: the loop was left at {unit} {done}, but after the resize the run ends at {unit} "
        f"{end}. If the script tests its limit itself, remove that test and launch again"
    )


def unequal_draws(generator: str, rank: int, other: int) -> str:
    """The warning for two ranks whose ``generator`` was equal before the change."""
    name = _GLOBAL_GENERATORS.get(generator, f"the generator {generator}")
    return (
        f"warning: ranks {rank} and {other} now draw different numbers from {name}, which was "
        "equal on such ranks before the ranks or the layout changed. If they share a batch or a "
        "shuffled order, training is wrong from here: seed them alike just before the loop, and "
        "draw the same amount on each. Then go back with `ftrain checkpoints rollback`"
    )


def missing_samples(epoch: int, share: float) -> str:
    """The warning for ranks that split different orders of the dataset."""
    return (
        f"warning: the ranks' samples don't add up: an epoch such as epoch {epoch} leaves out "
        f"about {share:.0%} of the dataset, and repeats other samples. The ranks split different "
        "orders, and may have done so before this resize too: give the sampler a generator with "
        "the same seed on all ranks, or seed them alike just before training"
    )


def remedy(before: Update, after: Update, *, constant_batch: bool) -> str:
    """The likely cause of a jump, and what helps."""
    if before.steps and after.steps and before.steps != after.steps:
        return (
            f"An update now takes {after.steps} steps instead of {before.steps}, so `step` counts "
            f"something else: compute the rate from session.updates, or set {KEY} and "
            "use session.accumulate"
        )
    edit = "compute the rate from numbers that don't depend on the world size"
    if constant_batch:
        return f"To avoid that, {edit}"
    return f"To avoid that, set {KEY}, which keeps the run's length in steps, or {edit}"


def _was(value: float | None) -> str:
    if value is None:
        return ""
    return f" (was {value})" if isinstance(value, int) else f" (was {value:.4g})"
