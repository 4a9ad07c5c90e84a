"""The training jobs of numerics.py: ``numerics_job.py clean|cost|fingerprints|spike STEPS``."""

from __future__ import annotations

import functools
import inspect
import json
import math
import sys
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import torch.nn.functional as F
from common import EXAMPLE

import ftrain
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.runtime.extensions.checks.restart.observer import RestartCheckObserver
from ftrain.runtime.extensions.numerics.non_finite import NonFiniteObserver
from ftrain.runtime.extensions.numerics.origin import LocalValues
from ftrain.runtime.extensions.numerics.overflows import OverflowObserver
from ftrain.runtime.extensions.numerics.spikes import SpikeObserver

sys.path.insert(0, str(EXAMPLE.parent))
from train import PRESETS, Llama

CONTEXT, BATCH = 4, 64
COMPRESSED_STEPS = 20
UNTIMED_STEPS = 35  # until the spike detector has its first window
NUMERICS = (NonFiniteObserver, LocalValues, FiniteCheck, SpikeObserver, OverflowObserver)


def as_tokens(data: bytes) -> torch.Tensor:
    """One token for each byte."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def source_code() -> bytes:
    """The top-level modules of Python's standard library."""
    files = sorted(Path(inspect.getfile(inspect)).parent.glob("*.py"))
    return b"".join(path.read_bytes() for path in files)


def windows(text: torch.Tensor, seed: int, count: int = BATCH, length: int = CONTEXT) -> Any:
    """Random windows of the text, each with the byte that follows it."""
    generator = torch.Generator().manual_seed(seed)
    starts = torch.randint(len(text) - length, (count, 1), generator=generator)
    return text[starts + torch.arange(length + 1)].long()


def small_model() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    """Predicts a byte from the four before it."""
    nn = torch.nn
    layers = nn.Flatten(), nn.Linear(CONTEXT * 8, 32), nn.GELU(), nn.Linear(32, 256)
    model = nn.Sequential(nn.Embedding(256, 8), *layers)
    return model, torch.optim.AdamW(model.parameters(), 1e-2, fused=True)


def loss_of(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    """In nats per byte."""
    return F.cross_entropy(model(batch[:, :-1]), batch[:, -1])


def clean(steps: int) -> dict[str, Any]:
    """fp16 with a scaler and no logged loss.  Halfway, the data changes from code to prose."""
    texts = as_tokens(source_code()), as_tokens("".join(topics.values()).encode())
    model, optimizer = small_model()
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer,
        lambda step: min(20 * (step + 1) / steps, (1 + math.cos(math.pi * step / steps)) / 2),
    )
    scaler = torch.amp.GradScaler("cpu", growth_interval=200)
    scales, losses = [], []
    with ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, scaler=scaler, total_steps=steps
    ) as session:
        for step, _ in session.steps():
            with torch.autocast("cpu", torch.float16):
                loss = loss_of(model, windows(texts[2 * step // steps], step))
            scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            optimizer.zero_grad()
            scales.append(scaler.get_scale())
            losses.append(loss.item())
    half = steps // 2
    return {
        "overflows": sum(map(float.__gt__, scales, scales[1:], strict=False)),
        "scale_increases": sum(map(float.__lt__, scales, scales[1:], strict=False)),
        "loss_before_change": sum(losses[half - 10 : half]) / 10,
        "loss_after_change": sum(losses[half : half + 10]) / 10,
    }


def spike(steps: int) -> dict[str, Any]:
    """At two thirds of the run, the corpus has a compressed file."""
    code = source_code()
    text, compressed = as_tokens(code), as_tokens(zlib.compress(code[:500_000]))
    model, optimizer = small_model()
    validation = windows(text, steps, 512)
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=steps) as session:
        for step, _ in session.steps():
            bad = 0 <= step - steps * 2 // 3 < COMPRESSED_STEPS
            loss = loss_of(model, windows(compressed if bad else text, step))
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
            with torch.no_grad():
                session.log(loss=loss, validation=loss_of(model, validation))
    return {}


def time_checks(checks: Sequence[type]) -> Counter[str]:
    """From now on, add up the CPU time of every method of the checks, by thread."""
    spent_ns: Counter[str] = Counter()
    inside = threading.local()

    def timed(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            if getattr(inside, "check", False):
                return method(*args, **kwargs)
            inside.check, began_ns = True, time.thread_time_ns()
            try:
                return method(*args, **kwargs)
            finally:
                training = threading.current_thread() is threading.main_thread()
                spent_ns["training" if training else "capture"] += time.thread_time_ns() - began_ns
                inside.check = False

        return call

    for check in checks:
        for name, method in list(vars(check).items()):
            if inspect.isfunction(method):
                setattr(check, name, timed(method))
    return spent_ns


def cost(steps: int, checks: Sequence[type] = NUMERICS) -> dict[str, Any]:
    """The example's smallest model; the batch is full only in the timed steps."""
    spent_ns, text = time_checks(checks), as_tokens(source_code())
    model = Llama(PRESETS["0.5m"])
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
    total, marks = UNTIMED_STEPS + steps + 1, {}
    data = [windows(text, step, 1 if step < UNTIMED_STEPS else 16, 128) for step in range(total)]
    with ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=total) as session:
        for step, batch in session.steps():
            marks[step] = {**spent_ns, "step": time.thread_time_ns()}
            loss = model(batch)
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            session.log(loss=loss)
    first, last = marks[UNTIMED_STEPS], marks[total - 1]
    return {
        "state_mb": 3 * sum(one.nbytes for one in model.parameters()) / 1e6,
        **{f"{name}_cpu_ms": (last[name] - first[name]) / steps / 1e6 for name in last},
    }


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.manual_seed(0)
    fingerprints = functools.partial(cost, checks=[RestartCheckObserver])
    parts = {"clean": clean, "cost": cost, "fingerprints": fingerprints, "spike": spike}
    result = parts[sys.argv[1]](int(sys.argv[2]))
    Path("result.json").write_text(json.dumps(result))
