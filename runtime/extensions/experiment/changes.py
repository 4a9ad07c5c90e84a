"""Describes what a Session or trainer is about to train, and compares that with a record."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, repeat
from numbers import Real
from typing import Any

from msgspec.structs import replace

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.files.withheld import withhold_credentials
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.experiment import loads
from ftrain.runtime.extensions.experiment.differences import (
    SEED,
    Circumstances,
    Difference,
    differences,
)
from ftrain.runtime.extensions.experiment.facts import Changes, Folder, Limit, Situation
from ftrain.runtime.extensions.experiment.inputs import OtherInputs
from ftrain.runtime.extensions.experiment.place import folder_change
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, Record, withheld_loop
from ftrain.runtime.extensions.experiment.settings import libraries_of
from ftrain.runtime.extensions.experiment.weights import Weights
from ftrain.runtime.script.guesses import Rules, is_near_now
from ftrain.runtime.state.data.dataset_summary import (
    datasets_of,
    describe_sources,
    summarize_datasets,
)
from ftrain.runtime.state.data.dataset_watch import difference
from ftrain.runtime.state.run_state import RunState

_SOURCES = "sources"
_CONTENT = "the dataset's content has changed"
_UNRECORDED = "the source and configuration files, which an earlier release has not recorded"
_SETTINGS = ("lr", "weight_decay", "momentum", "betas")
_NAMED = ("lr_scheduler_type", "warmup_steps", "loss_type")
# The saved random state and data position replace these.
_REPLACED = (SEED, "Session.seed")
_LIMIT = "the limit"
_TYPED_SEEDS = range(10**6)
_CLOCK_MODULI = (10**4, 2**16, 10**5, 10**6)  # as in int(time.time()) % 10000
_CLOCK_SEED_MIN = 100


def place_of(call: TrainerCall, position: int, environment: RankEnvironment) -> dict[str, Any]:
    """The fields of an :class:`Identity` that are known before the trainer is set up."""
    is_local = call.output and "://" not in call.output
    from_run = os.path.relpath(call.output, environment.run_dir) if is_local else call.output
    return {
        "trainer": call.name,
        "loop": withheld_loop(call.loop),
        "position": position,
        "output": withhold_credentials(call.output),
        "output_from_run": withhold_credentials(from_run),
        "other_outputs": {k: withhold_credentials(one) for k, one in call.other_outputs.items()},
        "directory": os.fsencode(os.getcwd()).decode(errors="replace"),
        "limits": call.limits or [],
        "seed": call.seed,
        "torch_seed": call.torch_seed,
        "batch": call.batch,
        "world_size": environment.world_size,
    }


def identify(
    run: RunState, call: TrainerCall, position: int, environment: RankEnvironment
) -> tuple[Identity, Weights | None]:
    """Describe what is about to train, before any restore.  Incomparable weights are None."""
    weights = None if call.from_checkpoint else guarded(FINGERPRINTS)(Weights.of)(run.training)
    fields = place_of(call, position, environment)
    if call.limits is None:
        fields["limits"] = [limit_of(run.total_steps), limit_of(run.total_updates)]
    identity = Identity(
        **fields,
        settings=settings_of(_live_groups(run)) | _hyperparameters(call.settings),
        total_steps=_total_steps(run, call),
        libraries=guarded(FINGERPRINTS)(libraries_of)(run, call) or {},
        data=_data(training_data(run, call)) or {},
        topology=run.training.topology(),
        weights=weights.rows.tobytes() if weights else b"",
    )
    return identity, weights


def record_of_release(small: Mapping[str, Any], now: Identity, run: RunState) -> Record:
    """A record for state that a version before 0.4.0 has saved, which has only a few settings."""
    state = small["state"]
    recorded = state.get("hyperparameters")
    groups = (decode_tree(recorded)["groups"] if recorded else state.get("groups", {})).values()
    # Without the script's own values, only a scheduler's initial rate shows what it has set.
    known = [g for one in groups for g in one if recorded or "initial_lr" in g]
    settings = settings_of(known if recorded else [{"lr": g["initial_lr"]} for g in known])
    # In ``now``, a trainer's argument stands in place of the optimizer's value of the same name.
    live = settings_of(_live_groups(run))
    settings = {key: one for key, one in settings.items() if one != live.get(key)}
    identity = replace(now, settings=settings, world_size=small["world"][1])
    step = small["step"]
    if 0 < now.total_steps < step:  # so its limit was at least that step
        limits = [step if one == now.total_steps else one for one in now.limits]
        identity = replace(identity, limits=limits, total_steps=step)
    return Record(identity=identity, ended=0 < step == now.total_steps, withholds=True)


def _total_steps(run: RunState, call: TrainerCall) -> float:
    if run.total_steps is not None:
        return limit_of(run.total_steps) or 0
    # Only a trainer whose limit is a number of epochs gives their length.
    return call.epoch_steps * next(filter(None, call.limits or ()), 0)


def training_data(run: RunState, call: TrainerCall) -> list[Any]:
    """The datasets that a Session or trainer has been given."""
    return datasets_of(run.data.data) if call.datasets is None else call.datasets


def limit_of(value: Any) -> float | None:
    """A trainer's limit as a float; None for the values that turn a limit off."""
    return float(value) if value is not None and 0 <= value < math.inf else None


@guarded(FINGERPRINTS)
def _data(datasets: list[Any]) -> dict[str, Any]:
    return {**summarize_datasets(datasets), _SOURCES: describe_sources(datasets)}


def _live_groups(run: RunState) -> list[dict[str, Any]]:
    return [g for one in run.training.hookable() for g in getattr(one, "param_groups", ())]


def settings_of(groups: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """The optimizers' settings, preferring ``initial_lr``: a scheduler may have scaled ``lr``."""
    groups = [{**group, "lr": group.get("initial_lr", group.get("lr"))} for group in groups]
    values = {
        key: {str(g[key]): None for g in groups if isinstance(g.get(key), Real | tuple)}
        for key in _SETTINGS
    }
    return {key: " and ".join(found) for key, found in values.items() if found}


def _hyperparameters(settings: Mapping[str, Any]) -> dict[str, str]:
    """The float and well-known settings, which a sweep may have got from its server."""
    return {
        name: str(getattr(value, "value", value))
        for name, value in settings.items()
        if name in _NAMED or (type(value) is float and not is_near_now(value))
    }


def changes_of(
    saved: Record,
    now: Identity,
    situation: Situation,
    inputs: OtherInputs,
    is_restored: Callable[[str], bool] = lambda name: False,
) -> Changes:
    """How ``now``, which has these other ``inputs``, differs from the ``saved`` run, weights aside.

    Args:
        is_restored: whether a restore replaces the value of this name for good.
    """
    before = saved.identity
    libraries = _first_change(before.libraries, now.libraries)
    found = _differences(saved, now, situation, upgraded=bool(libraries))
    limits = _limits(before, now, situation)
    following = []
    if limits:
        growth = limits[0][1] / limits[0][0] if limits[0][0] and limits[0][1] else 1.0
        following = [one for one in found if one.follows_limit(growth)]
    values = [
        one
        for one in found
        if one not in following or loads.is_of_load(one)
        if not (Rules.SEED_SETTING.search(one.name) and is_generated_seed(one.after, situation))
    ]
    folder, output = folder_change(before, now, situation.job_ids)
    if folder is Folder.SAME and situation.repeats_time:
        folder = Folder.TIME
    is_other_model = before.world_size == now.world_size and before.topology != now.topology
    gone_back, is_set_back = loads.going_back(saved.own_checkpoint, situation)
    return Changes(
        arguments=(*inputs.arguments, *(inputs.own_paths if saved.ended else ())),
        edits=inputs.edits,
        values=tuple(values),
        ignored=tuple(one for one in values if _is_ignored(one, situation, is_restored)),
        loads=loads.instructions(values, situation),
        new_seed=any(one.name == SEED for one in found),
        limit=_limit_change(limits),
        limits=_limit_difference(before, now, situation) if limits else None,
        new_schedule=any(_is_of_schedule(one, now) for one in following),
        loop=_first_change(before.loop, now.loop),
        trainer=_was("the trainer", before.trainer, now.trainer),
        model="the model has other parameters or shapes" * bool(now.topology and is_other_model),
        libraries=libraries,
        folder=folder,
        output=output,
        gone_back=gone_back,
        is_set_back=is_set_back,
        **_data_changes(before, now),
    )


# ---- settings


def _differences(
    saved: Record, now: Identity, situation: Situation, *, upgraded: bool
) -> list[Difference]:
    """The settings that differ from those that the run has trained with."""
    before = saved.identity
    is_described = bool(before.configuration and now.configuration)
    old, new = (
        {
            "optimizer." * (name in _SETTINGS) + name: text
            for name, text in one.settings.items()
            if situation.checks and not (is_described and name in _SETTINGS)
        }
        for one in (before, now)
    )
    circumstances = Circumstances(
        growth=now.world_size / before.world_size if before.world_size else 1.0,
        restart=situation.restart and before.position == now.position,
        directories=(before.directory, now.directory),
    )

    def counts(one: Difference) -> bool:
        # The script may still have an edit that an earlier version has overruled.
        is_same = before.configuration.get(one.name) == one.after
        is_overruled = is_same and one.name in saved.in_effect
        if is_overruled or loads.asks_nothing_new(one, loads_output=situation.loads_output):
            return False
        # A part of a field, such as a RoPE scaling's factor, comes and goes with the field's value.
        is_part = one.changes_meaning and one.name.removeprefix("model.").count(".") > 1
        return one.in_both or (is_part and not upgraded and before.inputs is not None)

    found = differences(old, new, circumstances)
    if is_described:
        trained = before.configuration | saved.in_effect
        found += differences(trained, now.configuration, circumstances)
    found = list(filter(counts, found))
    same_size = before.world_size == now.world_size
    apart = [] if situation.restart else [Difference(SEED, before.seed, now.seed)]
    # A script's own seed may follow the number of ranks.
    if same_size and not situation.restart:
        apart.append(Difference(SEED, before.torch_seed, now.torch_seed))
    if same_size:
        apart.append(Difference("the batch size", before.batch, now.batch))
    return [one for one in apart if one.before and one.after and one.before != one.after] + found


def is_generated_seed(text: str | None, situation: Situation) -> bool:
    """Whether a seed is from the clock, the job or the operating system, and not from the user."""
    if not (text and text.isdigit()):
        return False
    if text in situation.job_ids:
        return True
    seed = int(text)
    if any(text == word.rpartition("=")[2] for word in situation.arguments):
        return abs(seed - situation.set_up_s.stop) < _TYPED_SEEDS.stop  # as from $(date +%s)
    seconds = situation.set_up_s
    is_of_clock = any(
        (seed - seconds.start) % one < len(seconds) for one in _CLOCK_MODULI if seed < one
    )
    return seed not in _TYPED_SEEDS or (seed >= _CLOCK_SEED_MIN and is_of_clock)


def _is_of_optimizer(one: Difference) -> bool:
    return one.name.startswith(("optimizer", "scheduler"))


def _is_ignored(one: Difference, situation: Situation, is_restored: Callable[[str], bool]) -> bool:
    """Whether the saved state would replace this value."""
    if one.name in _REPLACED:
        return True
    if not one.in_both or (situation.overrides and _is_of_optimizer(one)):
        return False
    if one.name.startswith("optimizer") and "." not in one.name:
        # A framework's wrapper, or a fused version, has the optimizer's name with a prefix.
        short, long = sorted((one.before or "", one.after or ""), key=len)
        return not long.endswith(short)
    return is_restored(one.name)


# ---- the limit

_Limits = list[tuple[float | None, float | None]]


def _limits(saved: Identity, now: Identity, situation: Situation) -> _Limits:
    """The limits that differ, before and now, unless they only follow the number of ranks."""
    pairs = [(old, new) for old, new in zip(saved.limits, now.limits, strict=False) if old != new]
    if now.total_steps and any(None in pair for pair in pairs):  # as steps in place of epochs
        trained = now.total_steps - min(0, situation.steps_left or 0)
        # Without the saved limit in steps, only the run's own steps can show that it was higher.
        if saved.total_steps or trained > now.total_steps:
            old = saved.total_steps or trained
            pairs = [(old, now.total_steps)] if old != now.total_steps else pairs
    growth = now.world_size / saved.world_size if saved.world_size else 1.0

    def follows_ranks(old: float | None, new: float | None) -> bool:
        # Each epoch's last batch is rounded.
        return bool(old and new and math.isclose(new, old / growth, rel_tol=0.1, abs_tol=1))

    return [pair for pair in pairs if growth == 1 or not follows_ranks(*pair)]


def _limit_change(limits: _Limits) -> Limit:
    if not limits:
        return Limit.SAME
    if any(new == 0 for _, new in limits):
        return Limit.ZERO
    is_higher = any(old is None or new is None or new > old for old, new in limits)
    return Limit.HIGHER if is_higher else Limit.LOWER


def _limit_difference(saved: Identity, now: Identity, situation: Situation) -> Difference:
    """The limits that differ, under the names that the user knows."""
    names = chain(situation.limit_names, repeat(_LIMIT))
    found = [
        Difference(name, _number_text(old), _number_text(new))
        for name, old, new in zip(names, saved.limits, now.limits, strict=False)
        if old != new
    ]
    if len(found) == 1:
        return found[0]
    # As max_steps in place of num_train_epochs.
    before = " or ".join(f"{one.name}={one.before}" for one in found if one.before)
    after = " or ".join(f"{one.name}={one.after}" for one in found if one.after)
    return Difference(_LIMIT, before or None, after or None)


def _number_text(limit: float | None) -> str | None:
    return None if limit is None else f"{limit:.12g}"


def _is_of_schedule(one: Difference, now: Identity) -> bool:
    """A trainer's other settings only repeat its limit.  A script's code may compute from one."""
    return bool(Rules.SCHEDULE_SETTING.search(one.name)) or not now.trainer


# ---- the rest


def _was(what: str, before: str, after: str) -> str:
    return f"{what} is {after}, and was {before}" if before and after and before != after else ""


def _first_change(before: Mapping[str, str], after: Mapping[str, str]) -> str:
    return next(
        filter(None, (_was(key, one, after.get(key, "")) for key, one in before.items())), ""
    )


def _data_changes(saved: Identity, now: Identity) -> dict[str, Any]:
    """The fields ``data``, ``content`` and ``uncompared`` of :class:`Changes`."""
    before, after = saved.data, now.data
    if saved.world_size != now.world_size:
        totals = (one.data.get("samples", 0) * one.world_size for one in (saved, now))
        if abs(next(totals) - next(totals)) < max(saved.world_size, now.world_size):
            # Each rank has a part of the data, or a stream.
            return {"uncompared": "the data, which another number of ranks divides differently"}
    if change := difference(before, after):
        return {"data": f"the dataset {change}"}
    old, new = before.get(_SOURCES, {}), after.get(_SOURCES, {})
    if name := next((name for name, one in old.items() if new.get(name, one) != one), ""):
        is_table = name.partition(" (")[0].endswith("rows")
        return {"data": _CONTENT if is_table else f"the dataset's {name} has changed"}
    if saved.content and now.content and saved.content != now.content:
        return {"content": _CONTENT}
    lacking = "" if saved.content else "most of the data, of which the run has only a few samples"
    data = now.uncompared or saved.uncompared or lacking
    files = _UNRECORDED * (saved.inputs is None)
    return {"uncompared": ", and ".join(filter(None, (files, data)))}
