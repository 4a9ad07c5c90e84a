"""A DDP job that meets a fault 200 steps after a snapshot.

Its argument is the fault: none, kill, or nan for a bad batch.  Long before that batch, some
logged losses are NaN and do no harm.  With `costly` there is no fault, and snapshots are slow.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import ftrain
from ftrain.comms.monitoring.telemetry import Word

GAP = 200


def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    return model, torch.optim.SGD(model.parameters(), 0.001, momentum=0.9)


def loss_of(model, step):
    """Both ranks have the same batch, so one process computes the same bits."""
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(step))
    return (model(x) - x.roll(1, 1)).square().mean()


class SlowState:
    def state_dict(self):
        time.sleep(0.1)
        return {}

    def load_state_dict(self, state):
        assert state == {}


def main(fault):
    dist.init_process_group("gloo")
    layer, optimizer = build()
    model = torch.nn.parallel.DistributedDataParallel(layer)
    state = {"slow": SlowState()} if fault == "costly" else {}
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**7, **state)
    at = Path("fault")
    for step, _ in session.steps():
        page = session._lifecycle.generation.page  # a rollback in place replaces it
        time.sleep(0.25 if fault == "none" else 0.005)
        loss = loss_of(model, step)
        if dist.get_rank() == 1 and fault in ("kill", "nan"):
            if not at.exists() and step - page[Word.KEPT_STEP] == GAP < page[Word.SNAPSHOT_EVERY]:
                at.write_text(str(step))
                if fault == "kill":
                    os.kill(os.getpid(), signal.SIGKILL)
            if fault == "nan" and at.exists() and at.read_text() == str(step):
                loss = loss * float("nan")
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        harmless = fault == "nan" and 10 <= step - page[Word.KEPT_STEP] < 20
        session.log(loss=float("nan") if harmless else loss)


if __name__ == "__main__":
    main(sys.argv[1])
