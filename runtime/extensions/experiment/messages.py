"""What ftrain says when a launch differs from the saved run."""

from __future__ import annotations

from pathlib import Path

from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.extensions.experiment.records import Record
from ftrain.runtime.extensions.experiment.rules import Changes, OtherWeights

_UNCHECKED = f"launch.disabled_features=[{FINGERPRINTS.key}]"


def new_run(environment: RankEnvironment) -> str:
    """How to start a run that has no saved state."""
    config = environment.config.checkpoint
    apart = config.dir and not Path(config.dir).is_relative_to(environment.run_dir)
    if environment.context is None:
        return f"give another {'checkpoint.dir' if apart else 'launch.run_dir'} in config="
    places = ["--run-dir", *["checkpoint.dir"] * bool(apart)]
    return f"give another {' and '.join(places + ['checkpoint.remote'] * bool(config.remote))}"


def refusal(
    environment: RankEnvironment, saved: Record, changes: Changes, *, complete: bool
) -> str:
    """Why the saved state is not used, and the ways to go on."""
    run = f"the run in {environment.run_dir}"
    if saved.identity.trainer:
        run = f"{saved.name} of {run}"
    start = new_run(environment)
    if changes.meaning and not changes.frozen.loaded:
        start += ", or another output folder" * bool(saved.identity.output)
        return (
            f"{run} has trained something else: {changes.meaning}. The saved weights would give "
            f"another model than the one that was trained. To start a new run, {start}. To "
            f"continue this one, undo the edit, or keep it and add {_UNCHECKED} once"
        )
    harm = "The saved weights would replace the script's"
    if complete:
        harm = "Its training is complete, so this launch would only return that result"
    same = "settings" if changes.settings or changes.limits else "weights and data"
    return (
        f"{run} has trained something else: {changes}. {harm}. To start a new run, {start}. To "
        f"continue this one, set up the same {same} as before, or add {_UNCHECKED} each time"
    )


def frozen_replaced(environment: RankEnvironment, frozen: OtherWeights) -> str:
    """The restore overwrites frozen weights that the script may have meant."""
    return (
        f"the saved run's frozen weights replace other ones that the script has set up: {frozen}. "
        f"That is right if it leaves them random on a resume. To train with its own, "
        f"{new_run(environment)}"
    )


def kept_despite(environment: RankEnvironment, changes: Changes) -> str:
    """The launch gets the saved state, with these changes."""
    return (
        f"this launch keeps the saved weights, optimizer state, random state and data position, "
        f"although it differs from the saved run: {changes}. To start from the beginning, "
        f"{new_run(environment)}"
    )
