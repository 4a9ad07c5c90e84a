"""A pipeline that writes down its state at every boundary, in ``states/``."""

import time
from pathlib import Path

import torch
import torch.distributed as dist
from pipeline_model import Model, loader_of, pipeline_of, shard_by_hand

import ftrain
from ftrain.comms.environment import rank_environment


def local(value):
    if isinstance(value, dict):
        return {key: local(one) for key, one in value.items()}
    return value.to_local() if hasattr(value, "to_local") else value


def main(steps, llama=False, shard=False, **options):
    """``llama``: with eager attention until the first restart, then with sdpa.

    ``shard``: True, or "by hand".
    """
    dist.init_process_group("gloo")
    epoch = rank_environment().context.epoch
    blocks = options.get("stages", dist.get_world_size())
    options |= {"schedule": "gpipe", "microbatches": 2, "shard": shard is True}
    if llama:
        from causal_models import causal_lm

        attention = "sdpa" if ftrain.attempt().restarts else "eager"
        model = causal_lm("llama", attention, num_hidden_layers=blocks)
        pipeline = ftrain.Pipeline(model, **options)
    else:
        pipeline = pipeline_of(Model(blocks, noisy=True), **options)
    if shard == "by hand":
        shard_by_hand(pipeline)
    parameters = {
        name.replace("model.layers", "blocks"): parameter
        for name, parameter in pipeline.module.named_parameters()
    }
    optimizer = torch.optim.Adam(pipeline.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.99**step)
    data = loader_of(pipeline.replicas, pipeline.replica)
    session = ftrain.Session(
        model=pipeline, optimizer=optimizer, scheduler=scheduler, data=data, total_steps=steps
    )

    place = pipeline.replica * pipeline.stages + pipeline.stage

    def record(step, rows=None):
        state = {
            "weights": parameters,
            "buffers": dict(pipeline.module.named_buffers()),
            "optimizer": {name: optimizer.state.get(p, {}) for name, p in parameters.items()},
            "gradients": {name: p.grad for name, p in parameters.items()},
            "rows": rows,
        }
        path = Path(f"states/{epoch}-{step}-{place}.part")
        path.parent.mkdir(exist_ok=True)
        torch.save(local(state), path)
        path.rename(path.with_suffix(".pt"))

    record(session.step)
    for step, rows in session.steps():
        time.sleep(0.03)  # lets the injector and the snapshot managers keep up
        batch = (rows, rows) if llama else (rows[:, :-1], rows[:, 1:])
        session.log(loss=pipeline.step(*batch))
        optimizer.step()
        scheduler.step()
        record(step + 1, rows)
        optimizer.zero_grad()
