"""Finds what no trainer says in the script itself: its seed, and a Session's output folder."""

from __future__ import annotations

import torch

from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.experiment.changes import is_generated_seed
from ftrain.runtime.extensions.experiment.choice import situation_of
from ftrain.runtime.extensions.experiment.place import add_outputs
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.settings import has_stepped
from ftrain.runtime.state.run_state import RunState


@guarded(FINGERPRINTS)
def add_script_values(call: TrainerCall, run: RunState, environment: RankEnvironment) -> None:
    """Complete the ``call`` of a trainer, or the nameless one of the script's own Session."""
    if not call.name:
        add_outputs(call)
    # A script that has loaded its own checkpoint may have taken the seed from there.
    if call.seed or has_stepped(run) or (run.start is not None and run.start.step):
        return
    seed = str(torch.initial_seed())
    # Without the launcher, a script that sets no seed has another one in each start.
    if environment.context or not is_generated_seed(seed, situation_of(environment, call)):
        call.torch_seed = seed
