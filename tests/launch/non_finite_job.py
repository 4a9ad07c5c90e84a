"""A small job for the tests of non-finite updates: ``non_finite_job.py ddp|fsdp2|zero [OPTION]``.

Each rank that gets past the loop appends its weights to weights.RANK.jsonl.
"""

import json
import math
import os
import sys

import torch
import torch.distributed as dist

STEPS, LR = 12, 0.05


def make_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 4))


def loss_of(model, step, rank):
    inputs = torch.randn(3, 4, generator=torch.Generator().manual_seed(100 * step + rank))
    return (model(inputs) - inputs).square().mean()


def weights(parameters):
    return torch.cat([one.detach().flatten() for one in parameters]).tolist()


def parallel(kind):
    """The model, its optimizer, and a function that makes an update from a loss."""
    model = make_model()
    if kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), LR, momentum=0.5)
    if kind == "zero":
        import deepspeed

        config = {
            "train_micro_batch_size_per_gpu": 3,
            "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000},
            "zero_allow_untested_optimizer": True,
            "gradient_clipping": 0.0,
        }
        engine, optimizer, _, _ = deepspeed.initialize(
            model=model, optimizer=optimizer, config=config
        )
        return engine, optimizer, lambda loss: (engine.backward(loss), engine.step())
    if kind == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    return model, optimizer, lambda loss: (loss.backward(), optimizer.step(), optimizer.zero_grad())


def main(kind, option=""):
    import ftrain

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model, optimizer, update = parallel(kind)
    config = ["checkpoint.durable_every_steps=2"] if option == "standalone" else None
    session = ftrain.Session(
        model=model, optimizer=optimizer, data=range(STEPS), total_steps=STEPS, config=config
    )
    for step, _ in session.steps():
        loss = loss_of(model, step, rank)
        if option == "guard" and not loss.isfinite():
            raise FloatingPointError("the loss is not finite")
        if option == "break" and not loss.isfinite():
            break
        update(loss)
        damaged = {"last": STEPS - 1, "standalone": 7}.get(option)
        if step == damaged and rank == 1 and not os.path.exists("damaged"):
            open("damaged", "w").close()
            next(model.parameters()).detach().to_local()[0, 0] = math.nan  # no other rank has it
    whole = [one.full_tensor() if kind == "fsdp2" else one for one in model.parameters()]
    with open(f"weights.{rank}.jsonl", "a") as file:
        file.write(json.dumps({"weights": weights(whole)}) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
