"""What the job scripts of the resume tests share. Each script runs with or without ftrain.

A script reads ``options.json`` in its working directory, and each rank writes one result file for
each case. Import this module before the first CUDA call.
"""

import hashlib
import json
import os
import signal
import threading
import warnings
from pathlib import Path

import gpu_controls
import torch

OPTIONS = json.loads(Path("options.json").read_text())
WITH_FTRAIN = OPTIONS["ftrain"]
STEPS = OPTIONS["steps"]
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
GPU = torch.device("cuda", RANK % torch.cuda.device_count())  # also with local nodes
# For Lightning: ranks that share a GPU each seem to be alone on a host.
_ON_HOST = int(os.environ["LOCAL_WORLD_SIZE"])
LAYOUT = {"devices": _ON_HOST, "num_nodes": WORLD_SIZE // _ON_HOST}

os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
torch.use_deterministic_algorithms(True)


def batch_of(step, *shape, rank=RANK):
    """Numbers that depend on the step and the rank alone."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randn(shape, generator=generator).pin_memory().to(GPU, non_blocking=True)


def plain_steps(case, forward):
    """The steps that a script without ftrain trains in.  In a skipped one, dropout still draws."""
    skipped = OPTIONS["bad_batch_at"] if case.endswith("_skipping") else None
    for step in range(STEPS):
        if step == skipped:
            forward(step)
        else:
            yield step


def flatten_parameters(model):
    """Make the parameters views of one buffer, none of them at its start."""
    parameters = list(model.parameters())
    flat = torch.zeros(4 + sum(p.numel() for p in parameters), device=parameters[0].device)
    parts = flat[4:].split([p.numel() for p in parameters])
    for parameter, part in zip(parameters, parts, strict=True):
        parameter.data = part.view_as(parameter).copy_(parameter.data)
    return model


def state_of(model, optimizer):
    """The parameters, buffers and optimizer state by name."""
    return dict(model.state_dict()) | _optimizer_state(optimizer)


def shards_of(model, optimizer):
    """As :func:`state_of`, but under FSDP version 1 only what this rank holds."""
    tensors = dict(model.named_parameters()) | dict(model.named_buffers())
    return tensors | _optimizer_state(optimizer)


def _optimizer_state(optimizer):
    tensors = {}
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    for index, parameter in enumerate(parameters):
        state = optimizer.state.get(parameter, {})
        tensors |= {f"optimizer.{index}.{key}": value for key, value in state.items()}
    return tensors


def digest(tensor):
    tensor = torch.as_tensor(tensor.to_local() if hasattr(tensor, "to_local") else tensor)
    values = tensor.detach().cpu().double()
    assert values.isfinite().all(), "the job has diverged, so equal results would prove nothing"
    return hashlib.sha256(values.numpy().tobytes()).hexdigest()[:16]


class Probe:
    """Watches one case on one rank, and holds it in the step of the fault."""

    def __init__(self, case):
        self._case = case
        self._synchronizations = {}  # of the training thread since the step before, by step
        self._counted = self._warned = 0
        if not gpu_controls.EMULATED:  # torch's own count, which misses waits for events
            warnings.filterwarnings("always", "called a synchronizing CUDA operation")
            warnings.showwarning = self._on_warning
            torch.cuda.set_sync_debug_mode("warn")

    def _on_warning(self, text, *_):
        in_training = threading.current_thread() is threading.main_thread()
        self._warned += in_training and "synchronizing CUDA" in str(text)

    def in_step(self, step):
        """Call it at the same point of every step, before the update."""
        count = gpu_controls.synchronizations_in_step() if gpu_controls.EMULATED else self._warned
        self._synchronizations[step], self._counted = count - self._counted, count
        if step != OPTIONS.get("fault_at") or Path(f"waiting-{RANK}").exists():
            return
        torch.cuda.synchronize()
        gpu_controls.wait_for_fingerprints()
        Path(f"waiting-{RANK}").write_text(f"{os.getpid()} {os.getppid()}\n")
        while True:  # until the test kills this rank, or the agent does after a peer's death
            signal.pause()

    def report(self, tensors, **values):
        """Write this rank's result."""
        result = {
            "state": {name: digest(tensor) for name, tensor in tensors.items()} | values,
            "steps": STEPS,
            "synchronizations": self._synchronizations,
            "contexts": gpu_controls.contexts(),
        }
        Path(f"{self._case}-{RANK}.json").write_text(json.dumps(result))
