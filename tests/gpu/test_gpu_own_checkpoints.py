"""The step count of a script that loads its own checkpoint onto a GPU."""

import copy
from contextlib import closing

import gpu_controls
import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.messages import ScriptStart
from ftrain.runtime.step.monitor.step_counter import StepCounter


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
def test_the_count_follows_a_load_and_later_steps_do_not_wait(tmp_path, kind):
    def train(steps):
        for _ in range(steps):
            model(torch.ones(4, device="cuda")).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    saved = None
    for expected in ((ScriptStart.STARTED_OVER, 6), (ScriptStart.RESUMED, 12)):
        model = torch.nn.Linear(4, 4, device="cuda")
        optimizer = kind(model.parameters(), 0.01, fused=True)
        with closing(StepCounter(TelemetryPage(-1), tmp_path / "hashes")) as counter:
            if saved:
                get_state_dict(model, optimizer)
                set_state_dict(
                    model, optimizer, model_state_dict=saved[0], optim_state_dict=saved[1]
                )
            train(2)
            before = gpu_controls.EMULATED and gpu_controls.synchronizations()
            with gpu_controls.held():
                train(4)
            assert before == (gpu_controls.EMULATED and gpu_controls.synchronizations())
            counter.flush()
            saved = copy.deepcopy(get_state_dict(model, optimizer))
            assert (counter.start, counter.step) == expected
