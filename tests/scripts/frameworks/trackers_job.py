"""Logs to every tracker as its documentation shows, in a Hydra app.  Rank 1 is killed, then rank 0.

Nothing here knows about restarts, except ``kill``.
"""

import os
import signal
from dataclasses import dataclass
from pathlib import Path

import hydra
import mlflow
import torch
import torch.distributed as dist
import wandb
from hydra.core.config_store import ConfigStore
from hydra.core.hydra_config import HydraConfig
from torch.utils.tensorboard import SummaryWriter

import ftrain
from ftrain.runtime.extensions.trackers.hooks import tracker_history


@dataclass
class Config:
    steps: int = 12


ConfigStore.instance().store(name="config", node=Config)


def kill(rank, *writers):
    """Once, at a moment when no call to a tracker is under way."""
    if dist.get_rank() == 0:
        assert wandb.run.step >= 0  # an answer: the service has read all that was logged
        for writer in writers:
            writer.flush()
        tracker_history().close()
    first = not Path(f"killed{rank}").exists()
    dist.barrier()
    if first and dist.get_rank() == rank:
        Path(f"killed{rank}").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()


@hydra.main(config_name="config")
def main(config):
    dist.init_process_group("gloo")
    first = dist.get_rank() == 0
    with Path(HydraConfig.get().runtime.output_dir, "starts").open("a") as starts:
        starts.write(f"{dist.get_rank()}\n")
    writers = []
    if first:
        run = wandb.init(project="demo")
        run.config.update({"pid": os.getpid(), "labels": {0: "no"}})
        own = wandb.init(project="demo", id="mine", reinit="create_new", mode="offline")
        mlflow.set_tracking_uri("sqlite:///mlflow.db")
        mlflow.start_run()
        mlflow.log_params({"pid": os.getpid(), "lr": 0.1, "timers": object()})
        mlflow.log_param("steps", config.steps)
        own.log({"page": wandb.Html("text")})  # needs W&B's temporary directory
        writers = [SummaryWriter(), SummaryWriter("mine")]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=config.steps)
    for step, _ in session.steps():
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if first:
            run.log({"value": step}, step=step)
            own.log({"value": step})
            mlflow.log_metric("value", step, step=step)
            mlflow.log_metrics({"by_epoch": step}, step=step // 5)
            writers[0].add_scalar("value", step, step)
            writers[1].add_scalar("value", step, step // 5)
        if step in (4, 8):
            kill(int(step == 4), *writers)
    if first:
        mlflow.end_run()
        for writer in writers:
            writer.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
