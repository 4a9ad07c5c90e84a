"""The loops that step_cost.py measures, with ftrain or without it.

A step sleeps, which leaves the CPU caches cold as a real one does.  It then trains one of the
model's 750 parameters, so that the script's own work is small beside ftrain's.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

PARAMETERS, WIDTH, ROWS = 750, 256, 4
STEP_S = 0.02
ACCUMULATION = 4
COLLECTIVES = 300
ENDLESS = 10**6  # steps; the measurement ends before


class Measured(BaseException):
    """Ends the loop, whoever owns it."""


class Clock:
    """The training thread's mean CPU time for a step, once ftrain has chosen its intervals."""

    def __init__(self, warm_up: int, steps: int, batches_per_step: int) -> None:
        self._first = warm_up * batches_per_step
        self._last = self._first + steps * batches_per_step
        self._steps = steps
        self._batches = 0
        self._began_s = 0.0

    def tick(self) -> None:
        """A batch begins."""
        if self._batches == self._first:
            self._began_s = time.thread_time()
        if self._batches == self._last:
            step_ms = 1e3 * (time.thread_time() - self._began_s) / self._steps
            Path(f"result{dist.get_rank()}").write_text(json.dumps(step_ms))
            dist.barrier()
            raise Measured
        self._batches += 1
        time.sleep(STEP_S * self._steps / (self._last - self._first))  # a share for each batch


class Model(torch.nn.Module):
    """Only the first layer gets gradients, but all have optimizer state."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.clock = clock
        self.layers = torch.nn.ModuleList(
            torch.nn.Linear(WIDTH, 1, bias=False) for _ in range(PARAMETERS)
        )

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        """The loss."""
        self.clock.tick()
        return {"loss": self.layers[0](inputs).square().mean()}

    def make_optimizer(self) -> torch.optim.Optimizer:
        """AdamW with its state."""
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-5)
        for parameter in self.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        optimizer.zero_grad()
        # From now on torch's loops pass over the others, whose noise would hide what is measured.
        optimizer._init_group = partial(_first_only, optimizer._init_group)
        optimizer.zero_grad = self.zero_grad
        return optimizer

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Drop the only gradient."""
        self.layers[0].weight.grad = None

    def train(self, mode: bool = True) -> Model:
        """Trainer calls it for each batch."""
        return self


def _first_only(init_group: Any, group: dict[str, Any], *lists: Any) -> Any:
    return init_group({**group, "params": group["params"][:1]}, *lists)


class Stream(IterableDataset[dict[str, torch.Tensor]]):
    """Samples of unknown number, with a cursor."""

    def __init__(self) -> None:
        self.position = 0

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        while self.position < ENDLESS:
            self.position += 1
            yield {"inputs": torch.full((WIDTH,), self.position % 7 / 7)}

    def state_dict(self) -> dict[str, int]:
        """The cursor."""
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Set the cursor."""
        self.position = state["position"]


class Samples(TensorDataset):
    """Samples of known number."""

    def __getitem__(self, index: int) -> Any:
        return {"inputs": self.tensors[0][index]}


def own_loop(model: Model, data: Any, variant: str, protected: bool) -> None:
    """A loop over ``session.steps()``, or over the loader."""
    optimizer, flag = model.make_optimizer(), torch.ones(1)
    scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)
    loader = DataLoader(data, batch_size=ROWS)
    every = ACCUMULATION if variant == "accumulation" else 1
    collectives = COLLECTIVES if variant == "collectives" else 0
    steps, session = enumerate(loader), None
    if protected:
        import ftrain

        limit = None if variant == "stream" else ENDLESS
        session = ftrain.Session(
            model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_steps=limit
        )
        steps = session.steps()

    def train(step: int, batch: dict[str, torch.Tensor]) -> None:
        loss = model(**batch)["loss"]
        loss.backward()
        for _ in range(collectives):
            dist.all_reduce(flag)
        if (step + 1) % every == 0:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        if session is not None:
            session.log(loss=loss)

    if variant == "early break":
        for step, batch in steps:
            if step < 0:
                break
            train(step, batch)
    else:
        for step, batch in steps:
            train(step, batch)


def trainer_loop(model: Model, data: Any, variant: str, protected: bool) -> None:
    """Hugging Face's Trainer, without DDP."""
    import transformers

    arguments = transformers.TrainingArguments(
        "output",
        max_steps=ENDLESS,
        per_device_train_batch_size=ROWS,
        gradient_accumulation_steps=ACCUMULATION if variant == "accumulation" else 1,
        accelerator_config={"dispatch_batches": False},
        max_grad_norm=0,
        use_cpu=True,
        logging_strategy="no",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    optimizers = model.make_optimizer(), None
    trainer = transformers.Trainer(model, arguments, train_dataset=data, optimizers=optimizers)
    trainer.accelerator.prepare_model = lambda model, **_: model  # DDP would take most of the time
    trainer._get_grad_norm = lambda *_, **__: 0.0
    if protected:
        import ftrain

        ftrain.attach(trainer)
    trainer.train()


def lightning_loop(model: Model, data: Any, variant: str, protected: bool) -> None:
    """Lightning's Trainer, whose DDP has one parameter to average."""
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch: dict[str, torch.Tensor], index: int) -> torch.Tensor:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return optimizer

    module, optimizer = Module(), model.make_optimizer()
    module.model = model
    model.layers[1:].requires_grad_(False)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy=lightning.pytorch.strategies.DDPStrategy(broadcast_buffers=False),
        max_steps=ENDLESS,
        accumulate_grad_batches=ACCUMULATION if variant == "accumulation" else 1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    if protected:
        import ftrain

        ftrain.attach(trainer)
    trainer.fit(module, DataLoader(data, batch_size=ROWS))


LOOPS = {"Session": own_loop, "Trainer": trainer_loop, "Lightning": lightning_loop}


def main() -> None:
    """Run one loop, and write each rank's result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("loop", choices=LOOPS)
    parser.add_argument("variant")
    parser.add_argument("--warm-up", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--protected", action="store_true")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    accumulates = args.loop != "Session" and args.variant == "accumulation"
    model = Model(Clock(args.warm_up, args.steps, ACCUMULATION if accumulates else 1))
    data = Stream() if args.variant == "stream" else Samples(torch.rand(50_000, WIDTH))
    with contextlib.suppress(Measured):
        LOOPS[args.loop](model, data, args.variant, args.protected)


if __name__ == "__main__":
    main()
