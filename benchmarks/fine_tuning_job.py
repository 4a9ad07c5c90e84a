"""The training that ``fine_tuning.py`` measures; each rank writes ``<out>/rank<r>.json``."""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM

import ftrain
from ftrain.checkpoint.capture import change_detector
from ftrain.comms.environment import rank_environment
from ftrain.recovery.node_file import node_file_path, read_node_file

WARMUP_STEPS = 4
TOKENS = 64


def capture_thread_s() -> float:
    """CPU time of the thread that copies and hashes; 0 without one."""
    idents = [t.ident for t in threading.enumerate() if t.name == "ftrain-capture" and t.ident]
    return sum(time.clock_gettime(time.pthread_getcpuclockid(ident)) for ident in idents)


def manager_s() -> float:
    """CPU time of the node's snapshot manager."""
    context = rank_environment().context
    assert context is not None
    node = read_node_file(node_file_path(Path(context.run_dir), context.node))
    assert node is not None
    threads = Path(f"/proc/{node.smp_pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def snapshot_bytes() -> int:
    """The memory that the node's snapshot manager holds, as the kernel counts it."""
    context = rank_environment().context
    assert context is not None
    node = read_node_file(node_file_path(Path(context.run_dir), context.node))
    assert node is not None
    files = {}
    for fd in Path(f"/proc/{node.smp_pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "memfd:ftrain-" in os.readlink(fd):
                status = fd.stat()
                files[status.st_ino] = status.st_blocks * 512
    return sum(files.values())


class Meter:
    """Switches single snapshots on and off, and counts what they cost."""

    def __init__(self, session: ftrain.Session) -> None:
        self.session = session
        self.snapshot = True
        self._boundary_s = 0.0
        snapshots = session._lifecycle.snapshots
        capture = snapshots._capture  # no public call skips single snapshots

        def gated(*arguments: Any) -> None:
            began = time.thread_time()
            if self.snapshot:
                capture(*arguments)
            self._boundary_s += time.thread_time() - began

        snapshots._capture = gated  # type: ignore[method-assign]

    def usage(self) -> dict[str, float]:
        """Everything counted so far."""
        statistics = self.session.statistics()
        return {
            "wall_s": time.monotonic(),
            "boundary_s": self._boundary_s,
            "capture_s": capture_thread_s(),
            "manager_s": manager_s(),
            "barrier_s": statistics.barrier_ns / 1e9,
            "bytes_copied": statistics.bytes_copied,
            "skipped": statistics.skipped,
        }


def no_tracker() -> NoReturn:
    """As on a kernel that tracks no writes."""
    raise OSError


def main() -> None:
    """Train on random tokens, and write what each step cost."""
    settings = json.loads(sys.argv[1])
    if settings["no_write_tracking"]:
        change_detector.WriteTracker = no_tracker  # type: ignore[attr-defined,assignment]
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    base = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    lora = LoraConfig(r=4, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = DistributedDataParallel(get_peft_model(base, lora).train())
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-4)
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
    meter, steps = Meter(session), []
    before, deadline_s = meter.usage(), float("inf")
    for step, _ in session.steps():
        tokens = torch.randint(base.config.vocab_size, (settings["batch_size"], TOKENS))
        model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        is_over = torch.tensor(int(time.monotonic() > deadline_s))
        dist.all_reduce(is_over, dist.ReduceOp.MAX)
        # From here to here: a boundary, and the step that its snapshot overlaps.
        after = meter.usage()
        if step > WARMUP_STEPS:
            spent = {name: after[name] - value for name, value in before.items()}
            steps.append({"snapshot": meter.snapshot, **spent})
        elif step == WARMUP_STEPS:
            deadline_s = time.monotonic() + settings["seconds"]
        if is_over and len(steps) >= 4:
            break
        before = after
        meter.snapshot = step < WARMUP_STEPS or len(steps) % 4 in (0, 3)
    result = {
        "model_bytes": sum(p.nbytes for p in model.parameters()),
        "snapshot_bytes": snapshot_bytes(),
        "steps": steps,
    }
    Path(settings["out"], f"rank{dist.get_rank()}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
