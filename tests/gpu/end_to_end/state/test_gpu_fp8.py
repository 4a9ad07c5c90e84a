"""FP8 state and FusedAdam on a GPU, with stand-ins for Transformer Engine."""

import json

import gpu_controls
import pytest
import te_job
import te_stand_ins as te
import torch
from launching import run_launch

from ftrain.checkpoint.capture.late_tree import LateTree
from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.runtime.state.training_state import TrainingState


@pytest.mark.emulated_only
def test_a_boundary_neither_waits_for_the_gpu_nor_copies_the_moments():
    layer, x = te.Linear(128, 128).cuda(), torch.ones(1, 128, device="cuda")
    optimizer = te_job.adam(layer)
    layer(x).sum().backward()
    optimizer.step()
    state = TrainingState({"model": layer}, {"optimizer": optimizer}, {}, 0)
    history = layer.fp8_meta["scaling_fwd"].amax_history
    expected = history.tolist()
    torch.cuda.reset_peak_memory_stats()
    allocated, waits = torch.cuda.memory_allocated(), gpu_controls.synchronizations()
    small = LateTree.take(state.describe()[1])
    assert gpu_controls.synchronizations() == waits
    assert torch.cuda.max_memory_allocated() - allocated < layer.weight.numel()
    layer(2 * x)
    state.reload_small(decode_tree(bytes(small), state.device))
    assert history.tolist() == expected


@pytest.mark.end_to_end
def test_a_killed_job_ends_as_without_ftrain(tmp_path):
    te_job.session(net := te_job.Net(), plain=True)
    kill = "faults.schedule=[{kind:sigkill,at_step:8,rank:0}]"
    options = {"script": te_job.__file__, "arguments": ["session"], "env": {te.CONSENT: "1"}}
    launch = run_launch(tmp_path, kill, checks="exact", **options)
    found = json.loads((tmp_path / "result.json").read_text())
    assert found["weights"] == [one.tolist() for one in net.parameters()]
    assert "fp8_meta" not in launch.shown
