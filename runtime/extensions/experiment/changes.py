"""Describes what a Session or trainer is about to train, and compares that with a record."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from numbers import Real
from typing import Any

from msgspec.structs import replace

from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.experiment.differences import (
    Circumstances,
    Difference,
    differences,
    listed,
)
from ftrain.runtime.extensions.experiment.place import is_same_output
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, Record
from ftrain.runtime.extensions.experiment.rules import Changes, Situation
from ftrain.runtime.extensions.experiment.weights import Weights
from ftrain.runtime.state.data.dataset_summary import (
    datasets_of,
    describe_sources,
    summarize_datasets,
)
from ftrain.runtime.state.data.dataset_watch import difference
from ftrain.runtime.state.run_state import RunState

SOURCE_CHANGED = "the dataset's"  # begins a data change that the restore does not report itself
_SOURCES = "sources"
_SETTINGS = ("lr", "weight_decay", "momentum", "betas")
_NAMED = ("lr_scheduler_type", "warmup_steps", "loss_type")
_PERIODS = re.compile("steps|epochs|eval|delay|time|interval|every")


def place_of(call: TrainerCall, position: int, environment: RankEnvironment) -> dict[str, Any]:
    """The fields of an :class:`Identity` that are known before the trainer is set up."""
    is_local = call.output and "://" not in call.output
    from_run = os.path.relpath(call.output, environment.run_dir) if is_local else call.output
    return {
        "trainer": call.name,
        "loop": call.loop,
        "position": position,
        "output": call.output,
        "output_from_run": from_run,
        "directory": os.fsencode(os.getcwd()).decode(errors="replace"),
        "limits": call.limits or [],
        "seed": call.seed,
        "batch": call.batch,
        "world_size": environment.world_size,
    }


def identify(
    run: RunState, call: TrainerCall, position: int, environment: RankEnvironment
) -> tuple[Identity, Weights | None]:
    """Describe what is about to train, before any restore.  Incomparable weights are None."""
    datasets = datasets_of(run.data.data) if call.datasets is None else call.datasets
    weights = None if call.from_checkpoint else guarded(FINGERPRINTS)(Weights.of)(run.training)
    fields = place_of(call, position, environment)
    if call.limits is None:
        fields["limits"] = [limit_of(run.total_steps), limit_of(run.total_updates)]
    identity = Identity(
        **fields,
        settings=_settings(run) | _hyperparameters(call.settings),
        data=_data(datasets) or {},
        topology=run.training.topology(),
        weights=weights.rows.tobytes() if weights else b"",
    )
    return identity, weights


def limit_of(value: Any) -> float | None:
    """A trainer's limit as a float; None for the values that turn a limit off."""
    return float(value) if value is not None and 0 <= value < math.inf else None


@guarded(FINGERPRINTS)
def _data(datasets: list[Any]) -> dict[str, Any]:
    return {**summarize_datasets(datasets), _SOURCES: describe_sources(datasets)}


def _settings(run: RunState) -> dict[str, str]:
    """The optimizers' settings, preferring ``initial_lr``: a scheduler may have scaled ``lr``."""
    groups = [g for one in run.training.hookable() for g in getattr(one, "param_groups", ())]
    groups = [{**group, "lr": group.get("initial_lr", group.get("lr"))} for group in groups]
    values = {
        key: {str(g[key]): None for g in groups if isinstance(g.get(key), Real | tuple)}
        for key in _SETTINGS
    }
    return {key: " and ".join(found) for key, found in values.items() if found}


def _hyperparameters(settings: Mapping[str, Any]) -> dict[str, str]:
    """The float and well-known settings.  Others mostly say how to log, evaluate or load data."""
    return {
        name: str(getattr(value, "value", value))
        for name, value in settings.items()
        if name in _NAMED or (type(value) is float and not _PERIODS.search(str(name)))
    }


def changes_of(saved: Identity, now: Identity, situation: Situation | None = None) -> Changes:
    """How ``now`` differs from ``saved``, weights aside.  Settings may follow the world size."""
    same_size, both_trainers = saved.world_size == now.world_size, saved.trainer and now.trainer
    is_other_model = same_size and now.topology and saved.topology != now.topology
    output = (
        "" if is_same_output(saved, now) else _was("the output folder", saved.output, now.output)
    )
    found: list[Difference] = []
    if saved.configuration and now.configuration:
        circumstances = circumstances_of(saved, now, situation or Situation())
        found = differences(saved.configuration, now.configuration, circumstances)
        # The loop's variables are a change of their own, also where a callback reads them.
        of_loop = saved.loop.keys() & now.loop.keys()
        found = [one for one in found if one.name.rpartition(": ")[2] not in of_loop]
        settings = listed(found)
    else:
        settings = _first_change(saved.settings, now.settings) if same_size else ""
    return Changes(
        loop=_first_change(saved.loop, now.loop),
        trainer=_was("the trainer", saved.trainer, now.trainer) if both_trainers else "",
        output=output,
        model="the model's parameters or their shapes" if is_other_model else "",
        data=_data_change(saved, now),
        settings=settings,
        differences=tuple(found),
        seed=_was("the seed", saved.seed, now.seed),
        batch=_was("the batch size", saved.batch, now.batch) if same_size else "",
        limits=_limit_change(saved, now) if same_size else "",
    )


def as_trained(saved: Record, situation: Situation) -> Identity:
    """What a later launch is compared with.  A restart has the edits that were overruled again."""
    if situation.restart or not saved.in_effect:
        return saved.identity
    return replace(saved.identity, configuration=saved.identity.configuration | saved.in_effect)


def circumstances_of(saved: Identity, now: Identity, situation: Situation) -> Circumstances:
    """What may explain other settings.  In a restart, a program may have skipped a trainer."""
    return Circumstances(
        growth=now.world_size / saved.world_size if saved.world_size else 1.0,
        other_limit=saved.limits != now.limits,
        restart=situation.restart and saved.position == now.position,
        seeded=situation.seeded,
        directories=(saved.directory, now.directory),
    )


def _was(what: str, before: str, after: str) -> str:
    return f"{what} is {after}, and was {before}" if before and after and before != after else ""


def _limit_change(saved: Identity, now: Identity) -> str:
    if not now.limits or saved.limits == now.limits:
        return ""
    before, after = (
        " or ".join(f"{limit:.12g}" for limit in one.limits if limit is not None)
        for one in (saved, now)
    )
    return _was("the limit", before, after) or "the limit"


def _first_change(before: Mapping[str, str], after: Mapping[str, str]) -> str:
    return next(
        filter(None, (_was(key, one, after.get(key, "")) for key, one in before.items())), ""
    )


def _data_change(saved: Identity, now: Identity) -> str:
    before, after = saved.data, now.data
    if saved.world_size != now.world_size:
        totals = (one.data.get("samples", 0) * one.world_size for one in (saved, now))
        if abs(next(totals) - next(totals)) < max(saved.world_size, now.world_size):
            return ""  # each rank has a part of the data, or a stream
    if change := difference(before, after):
        return f"the dataset {change}"
    old, new = before.get(_SOURCES, {}), after.get(_SOURCES, {})
    name = next((name for name, digest in old.items() if new.get(name, digest) != digest), "")
    return name and f"{SOURCE_CHANGED} {name} has changed"
