"""Describes a script's own Session in the terms of a trainer's call."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.experiment.changes import is_generated_seed
from ftrain.runtime.extensions.experiment.choice import situation_of
from ftrain.runtime.extensions.experiment.place import add_outputs
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.set_up import has_stepped
from ftrain.runtime.state.run_state import RunState


def call_of_session(
    run: RunState, environment: RankEnvironment, arguments: Mapping[str, Any]
) -> TrainerCall:
    """A call without a name.  ``arguments``: those of the Session that reach the training."""
    call = TrainerCall(parts={"Session": arguments}, overrides=run.training.overrides)
    _add_script_values(call, run, environment)
    return call


@guarded(FINGERPRINTS)
def _add_script_values(call: TrainerCall, run: RunState, environment: RankEnvironment) -> None:
    add_outputs(call)
    # A script that has loaded its own checkpoint may have taken the seed from there.
    if has_stepped(run) or (run.start is not None and run.start.step):
        return
    seed = str(torch.initial_seed())
    # Without the launcher, a script that sets no seed has another one in each start.
    if environment.context or not is_generated_seed(seed, situation_of(environment, call)):
        call.seed = seed
