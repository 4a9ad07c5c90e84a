"""The script of ``one_gpu.py``: it pre-trains Transformers' LLaMA with FSDP2, until it is ended.

It runs with an ftrain Session, or saves and resumes by itself with torch's asynchronous DCP. It
reads the loss after each step, so the time that the host spends between two steps is lost in full.

In ``FOLDER`` it records each step, and the end of each part of its start. While the file ``item``
exists there, each layer reads a number from the GPU, as a router of experts does. The file ``save``
asks for one DCP save.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.optim import Optimizer
from transformers import LlamaConfig, LlamaForCausalLM


def append(path: Path, **fields: object) -> None:
    """Add a record with the time and the process."""
    with path.open("a") as file:
        file.write(json.dumps({"t_ns": time.monotonic_ns(), "pid": os.getpid(), **fields}) + "\n")


class Training:
    """The model, its optimizer, and the two halves of a step."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._folder: Path = args.folder
        self._batch: int = args.batch
        self._reads_numbers = False
        self._config = LlamaConfig(**args.model)
        with torch.device("meta"):
            self.model = LlamaForCausalLM(self._config)
        precision = MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.float32)
        for layer in self.model.model.layers:
            if args.compiler:
                layer.compile(backend=args.compiler)
            else:
                layer.register_forward_hook(self._read_a_number)
            fully_shard(layer, mp_policy=precision)
        fully_shard(self.model, mp_policy=precision)
        self.model.to_empty(device="cuda")
        self.model.init_weights()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)

    def _read_a_number(self, layer: nn.Module, inputs: object, output: Tensor) -> None:
        if self._reads_numbers:
            output.detach().flatten()[0].item()

    def backward(self, step: int) -> Tensor:
        """Compute the gradients of a batch of generated tokens; returns the loss."""
        self._reads_numbers = (self._folder / "item").exists()
        shape = self._batch, self._config.max_position_embeddings
        generator = torch.Generator().manual_seed(step)
        tokens = torch.randint(self._config.vocab_size, shape, generator=generator).cuda()
        loss = self.model(input_ids=tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        return loss

    def update(self, step: int, loss: Tensor) -> None:
        """Apply the gradients, and record the step once the GPU has completed it."""
        self.optimizer.step()
        self.optimizer.zero_grad()
        fields = {"step": step, "loss": loss.item(), "item": self._reads_numbers}
        append(self._folder / "steps" / "rank0.jsonl", **fields)


class Checkpoints:
    """Asynchronous DCP as torchtitan uses it.

    Pinned buffers are kept and filled in the background, only the update waits for that, and
    another process writes them. Without room in /dev/shm, a thread does.
    """

    def __init__(self, folder: Path, model: nn.Module, optimizer: Optimizer) -> None:
        self._folder = folder
        self._model = model
        self._optimizer = optimizer
        self._group = dist.new_group(backend="gloo")
        self._stager: Any = None
        self._staging: Any = None

    def _complete(self) -> list[int]:
        return sorted(int(path.parent.name) for path in self._folder.glob("dcp/*/.metadata"))

    def _state(self) -> dict[str, Any]:
        from torch.distributed.checkpoint.state_dict import get_state_dict

        model, optimizer = get_state_dict(self._model, self._optimizer)
        return {"model_state_dict": model, "optim_state_dict": optimizer}

    def load(self) -> int:
        """Restore the newest checkpoint; returns the step to continue with."""
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import set_state_dict

        step = max(self._complete(), default=0)
        if step:
            state = self._state()
            place = self._folder / "dcp" / str(step)
            dcp.load(state, checkpoint_id=place, process_group=self._group)
            set_state_dict(self._model, self._optimizer, **state)
        return step

    def save(self, step: int) -> None:
        """Begin to save the state before ``step``."""
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
        from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

        state_bytes = 3 * sum(parameter.nbytes for parameter in self._model.parameters())
        shared = shutil.disk_usage("/dev/shm").total > state_bytes
        kind = AsyncCheckpointerType.PROCESS if shared else AsyncCheckpointerType.THREAD
        if self._stager is None:
            self._stager = DefaultStager(StagingOptions(use_shared_memory=shared))
            if torch.__version__ < "2.12":  # it drops its buffers after a save, and the next fails
                self._stager._state_dict_stager.close = lambda: None
        response = dcp.async_save(
            self._state(),
            storage_writer=dcp.FileSystemWriter(self._folder / "dcp" / str(step), thread_count=8),
            process_group=self._group,
            async_checkpointer_type=kind,
            async_stager=self._stager,
        )
        self._staging = response.staging_completion

        def saved(upload: Any) -> None:
            error = upload.exception()
            fields = {"step": step, "writer": kind.value, "error": error and repr(error)}
            append(self._folder / "marks.jsonl", mark="saved", **fields)

        response.upload_completion.add_done_callback(saved)

    def wait_for_copy(self) -> None:
        """Return once the state may change."""
        if self._staging is not None:
            self._staging.result()


def train_with_ftrain(training: Training, folder: Path) -> None:
    """The loop with a Session."""
    import ftrain

    session = ftrain.Session(
        model=training.model, optimizer=training.optimizer, total_steps=1_000_000
    )
    append(folder / "marks.jsonl", mark="restore")
    for step, _ in session.steps():
        training.update(step, training.backward(step))


def train_with_dcp(training: Training, folder: Path) -> None:
    """The loop for torchrun."""
    checkpoints = Checkpoints(folder, training.model, training.optimizer)
    first = checkpoints.load()
    torch.cuda.synchronize()
    append(folder / "marks.jsonl", mark="restore")
    for step in itertools.count(first):
        if (folder / "save").exists():
            (folder / "save").unlink()
            checkpoints.save(step)
        loss = training.backward(step)
        checkpoints.wait_for_copy()
        training.update(step, loss)


def main() -> None:
    """Set up and train."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", type=json.loads, required=True, help="LlamaConfig's arguments")
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--compiler", help="a backend of torch.compile, for each layer")
    parser.add_argument("--ftrain", action="store_true")
    args = parser.parse_args()
    marks = args.folder / "marks.jsonl"
    append(marks, mark="imports")

    gpu = torch.device("cuda", 0)
    torch.cuda.set_device(gpu)
    torch.zeros(1, device=gpu).item()
    append(marks, mark="context")
    dist.init_process_group("nccl", device_id=gpu)
    append(marks, mark="NCCL")
    torch.manual_seed(0)
    training = Training(args)
    torch.cuda.synchronize()
    append(marks, mark="model", parameters=training.model.num_parameters())
    train = train_with_ftrain if args.ftrain else train_with_dcp
    train(training, args.folder)


if __name__ == "__main__":
    main()
