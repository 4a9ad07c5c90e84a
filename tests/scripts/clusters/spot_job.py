"""FSDP2 in double precision, with a global batch that does not depend on the number of ranks.

``plain_weights`` is the same training in one process, without ftrain.
"""

import os
import time

import torch

BATCH = 12


def network():
    torch.manual_seed(0)
    layers = torch.nn.Linear(32, 96), torch.nn.Tanh(), torch.nn.Linear(96, 12)
    return torch.nn.Sequential(*layers).double()


def update(model, optimizer, step, rank=0, ranks=1):
    generator = torch.Generator().manual_seed(step)
    x = torch.randn(BATCH, 32, generator=generator, dtype=torch.float64)[rank::ranks]
    (model(x) - x[:, :12].sin()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def plain_weights(steps):
    model = network()
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(steps):
        update(model, optimizer, step)
    return model.state_dict()


def main():
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import ftrain

    dist.init_process_group("gloo")
    model = network()
    if os.environ.get("REPLICATED"):
        model = torch.nn.parallel.DistributedDataParallel(model)
    else:
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters())
    tracks = dist.get_rank() == 0 and "MLFLOW_TRACKING_URI" in os.environ
    if tracks:
        import mlflow

        client = mlflow.MlflowClient()
        run_id = client.create_run("0").info.run_id
    total_steps = int(os.environ.get("STEPS", 100_000))
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=total_steps)
    for step, _ in session.steps():
        update(model, optimizer, step, dist.get_rank(), dist.get_world_size())
        if tracks:
            client.log_metric(run_id, "step", step, step=step)
        time.sleep(0.1)


if __name__ == "__main__":
    main()
