"""A small job for the tests of non-finite updates: ``non_finite_job.py KIND [OPTION]``.

KIND is ddp, fsdp2, zero1, zero2 or zero3.  With "deepspeed STEP" it trains each ZeRO stage without
ftrain and without that step.

Each rank that gets past the loop appends its weights to weights.RANK.jsonl.
"""

import gc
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
    if kind.startswith("zero"):
        import deepspeed

        gc.freeze()  # deepspeed.initialize collects garbage many times
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it compiles for minutes
        buckets = {"reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
        config = {
            "train_micro_batch_size_per_gpu": 3,
            "zero_optimization": {"stage": int(kind[-1]), **buckets},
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


def write_weights(kind, model):
    whole = [one.full_tensor() if kind == "fsdp2" else one for one in model.parameters()]
    if kind == "zero3":
        whole = list(map(sys.modules["deepspeed"].utils.safe_get_full_fp32_param, whole))
    with open(f"weights.{dist.get_rank()}.jsonl", "a") as file:
        file.write(json.dumps({"weights": weights(whole)}) + "\n")


def without_ftrain(skipped):
    for kind in ("zero1", "zero2", "zero3"):
        model, _, update = parallel(kind)
        for step in range(STEPS):
            if step != skipped:
                update(loss_of(model, step, dist.get_rank()))
        write_weights(kind, model)


def main(kind, option=""):
    dist.init_process_group("gloo")
    if kind == "deepspeed":
        without_ftrain(int(option))
    else:
        with_ftrain(kind, option)
    dist.destroy_process_group()


def with_ftrain(kind, option):
    import ftrain

    rank = dist.get_rank()
    model, optimizer, update = parallel(kind)
    config = ["checkpoint.every_steps=2"] if option == "standalone" else None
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
    write_weights(kind, model)


if __name__ == "__main__":
    main(*sys.argv[1:])
