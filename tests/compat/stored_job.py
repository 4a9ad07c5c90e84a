"""The training scripts behind the stored runs in releases/: ``stored_job.py KIND [STOP_STEP]``.

Each uses only the API of the oldest release that stored it. It resumes from the working directory
if it can, and records its tensors there as JSON, right after restoring and when it ends.
The kind "stages" takes its number of stages as a further argument.
"""

import json
import random
import sys
import time
import zlib
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

TO_THE_END = "to-the-end"  # with this file, the stored command does not stop again
STEPS = 40
STEPS_PER_EPOCH = 16
BATCH_SIZE = 2
RANKS = 2
SKIPPED = range(30, 32)  # in the run "kept", which was rolled back with --skip


def values(rows, columns, offset):
    """Numbers that are the same on every CPU, which those of torch.randn are not."""
    index = torch.arange(rows * columns).reshape(rows, columns) + offset
    return (index * index * 37 % 257 - 128) / 128


def build():
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
    for offset, parameter in enumerate(model.parameters()):
        parameter.data.copy_(values(1, parameter.numel(), 20 * offset).view_as(parameter))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, step_size=13, gamma=0.5)


def frozen_table():
    """1 MiB, the least for which snapshots share a frozen block."""
    return values(512, 512, 7)


def loader(rank, ranks=RANKS):
    samples = STEPS_PER_EPOCH * BATCH_SIZE * RANKS
    data = TensorDataset(values(samples, 4, 5), values(samples, 1, 11))
    return DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data, ranks, rank, seed=3))


def global_batches():
    """For each step, the batches of all ranks joined."""
    batches, loaders = [], [loader(rank) for rank in range(RANKS)]
    for epoch in range(STEPS // STEPS_PER_EPOCH + 1):
        for each in loaders:
            each.sampler.set_epoch(epoch)
        batches += zip(*loaders, strict=True)
    return [[torch.cat(column) for column in zip(*parts, strict=True)] for parts in batches[:STEPS]]


def train_step(model, optimizer, scheduler, batch):
    loss = torch.nn.functional.mse_loss(model(batch[0]), batch[1])
    loss.backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    return loss


def describe(model, optimizer, scheduler):
    states = [optimizer.state.get(p, {}) for p in optimizer.param_groups[0]["params"]]
    frozen = [zlib.crc32(p.numpy()) for p in model.parameters() if not p.requires_grad]
    return ({"frozen_crc32": frozen} if frozen else {}) | {
        "step": scheduler.last_epoch,
        "lr": optimizer.param_groups[0]["lr"],
        "weights": [p.tolist() for p in model.parameters() if p.requires_grad],
        "optimizer": [{key: value.tolist() for key, value in one.items()} for one in states],
    }


def record(name, *parts, rank=None, **more):
    if rank is None:
        rank = dist.get_rank() if dist.is_initialized() else 0
    Path(f"{name}-{rank}.json").write_text(json.dumps(describe(*parts) | more) + "\n")


def with_session(stop_step, table=None):
    import ftrain

    dist.init_process_group("gloo")
    model, optimizer, scheduler = build()
    if table is not None:
        model.table = torch.nn.Parameter(table, requires_grad=False)
    model = torch.nn.parallel.DistributedDataParallel(model)
    data = loader(dist.get_rank())
    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, data=data, total_steps=STEPS
    )
    record("restored", model, optimizer, scheduler)
    for step, batch in session.steps():
        session.log(loss=train_step(model, optimizer, scheduler, batch))
        record("final", model, optimizer, scheduler)
        offer_stop(step, stop_step)
    dist.destroy_process_group()


def with_bucket(stop_step):
    with_session(stop_step)


def with_frozen(stop_step):
    # A resumed run starts with zeros, so its table can only come from the checkpoint.
    with_session(stop_step, frozen_table() * (stop_step < STEPS))


def offer_stop(step, stop_step):
    if step >= stop_step:
        Path("stop-me").touch()
    if stop_step < STEPS:
        time.sleep(0.3)  # leaves time for the injected kill and for the stop signal


class Counter:
    def __init__(self, value):
        self.value = value


class Counters:
    """Its state has a plain object, with a DTensor in it."""

    def __init__(self):
        from torch.distributed.tensor import Shard, init_device_mesh, zeros

        mesh = init_device_mesh("cpu", (RANKS,))
        self.all = [Counter(zeros(4, device_mesh=mesh, placements=[Shard(0)]))]

    def state_dict(self):
        return {"all": self.all}

    def load_state_dict(self, state):
        self.all = state["all"]


def with_kept(stop_step):
    """Kept and nested values, per-rank optimizer state, the update count and the run's seed."""
    import ftrain

    unseeded = random.random()
    dist.init_process_group("gloo")
    model, optimizer, scheduler = parts = build()
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer.state_is_replicated = False
    samples, steps, counters = 0, Counter([]), Counters()
    ftrain.keep(lambda: samples)
    ftrain.keep(steps, "value")
    session = ftrain.Session(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        counters=counters,
        data=loader(dist.get_rank()),
        total_steps=STEPS,
    )

    def others():
        shard = counters.all[0].value.to_local().tolist()
        return [unseeded, samples, steps.value, shard, session.updates]

    record("restored", *parts, others=others())
    for step, batch in session.steps():
        session.log(loss=train_step(model, optimizer, scheduler, batch))
        samples += len(batch[0])
        steps.value.append(step)
        counters.all[0].value.to_local().add_(1 + dist.get_rank())
        record("final", *parts, others=others())
        offer_stop(step, stop_step)
    dist.destroy_process_group()


def with_unsaved(stop_step):
    """A resume loses ``decay``, which only the checkpoint's inventory can show."""
    import ftrain

    model, optimizer, scheduler = parts = build()
    offsets = values(1, 4, 3)
    decay = 1.0
    growth = 1.0
    ftrain.keep(lambda: growth)
    session = ftrain.Session(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        data=loader(0, ranks=1),
        total_steps=STEPS,
    )
    record("restored", *parts)
    for step, (x, y) in session.steps():
        session.log(loss=train_step(*parts, (x * decay + offsets, y * growth)))
        decay *= 0.99
        growth *= 1.01
        record("final", *parts)
        offer_stop(step, stop_step)


def with_attach(stop_step):
    """A Trainer subclass with a changing attribute, in a program that knows nothing of ftrain."""
    import transformers

    parts = build()

    class Trainer(transformers.Trainer):
        def get_train_dataloader(self):
            rows = [{"x": x, "y": y} for x, y in global_batches()]
            return self.accelerator.prepare(DataLoader(rows))

        def compute_loss(self, model, inputs, **_):
            self.batches += 1
            return torch.nn.functional.mse_loss(model(inputs["x"][0]), inputs["y"][0])

    class Recorder(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            record("restored", *parts, others=[state.global_step, trainer.batches])

        def on_step_end(self, args, state, control, **_):
            record("final", *parts, others=[state.global_step, trainer.batches])
            offer_stop(state.global_step - 1, stop_step)

    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    args = transformers.TrainingArguments(max_steps=STEPS, max_grad_norm=0, use_cpu=True, **quiet)
    trainer = Trainer(parts[0], args, optimizers=parts[1:], callbacks=[Recorder()])
    trainer.batches = 0
    trainer.train()


def with_diloco(stop_step):
    import ftrain

    model, optimizer, scheduler = parts = build()
    session = ftrain.Session(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        data=loader(0, ranks=1),
        total_steps=STEPS,
        replicas="diloco",
    )
    group = ftrain.replica_group()
    record("restored", *parts, rank=group)
    for step, batch in session.steps():
        session.log(loss=train_step(*parts, batch))
        record("final", *parts, rank=group)
        offer_stop(step, stop_step)
    record("final", *parts, rank=group)  # after the final sync


def whole(tensor):
    if not hasattr(tensor, "full_tensor"):
        return tensor.tolist()
    gathered = tensor.detach().full_tensor()
    return getattr(gathered, "_tensor", gathered).tolist()  # torchao wraps a float8 layer's weight


def record_whole(name, model, optimizer, **more):
    """One record for all ranks, with whole tensors by name, so that it is equal on any layout."""
    named = dict(model.named_parameters())
    weights = {key: whole(p) for key, p in named.items()}
    states = {
        key: {field: whole(value) for field, value in sorted(optimizer.state.get(p, {}).items())}
        for key, p in named.items()
    }
    shared = {"lr": optimizer.param_groups[0]["lr"], **more}
    ranks = [None] * dist.get_world_size()
    dist.all_gather_object(ranks, (weights, states, shared))
    for their_weights, their_states, their_shared in ranks:
        assert their_shared == shared
        weights |= their_weights
        states |= their_states
    if dist.get_rank() == 0:
        content = shared | {"weights": weights, "optimizer": states}
        Path(f"{name}-0.json").write_text(json.dumps(content) + "\n")


def linear(size, offset):
    layer = torch.nn.Linear(size, size)
    layer.weight.data.copy_(values(size, size, offset) / 2)
    layer.bias.data.copy_(values(1, size, offset + 9)[0] / 2)
    return layer


def with_float8(stop_step):
    """torchao's float8 all-gather. A weight gains an inner tensor, its scale, in the first step."""
    from torch.distributed.fsdp import fully_shard
    from torchao import float8

    import ftrain

    class Branches(torch.nn.ModuleList):
        def forward(self, x):
            return self[0](x) - self[1](x.flip(0))

    dist.init_process_group("gloo")
    model = Branches([linear(16, 0), linear(16, 40)])
    config = float8.Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
    float8.convert_to_float8_training(model, config=config)
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(model, mesh=mesh, reshard_after_forward=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    losses = []
    ftrain.keep(lambda: losses)
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS)
    record_whole("restored", model, optimizer, step=session.step, losses=losses)
    for step, _ in session.steps():
        # The loss is linear in the weights, so the gradients don't depend on them. Otherwise
        # quantisation would amplify the rounding differences between CPUs.
        loss = (model(values(16, 16, step)) * values(16, 16, 3 * step + 1)).mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        float8.precompute_float8_dynamic_scale_for_fsdp(model)
        losses.append(loss.item())
        record_whole("final", model, optimizer, step=step + 1, losses=losses)
        offer_stop(step, stop_step)
    dist.destroy_process_group()


def with_packed(stop_step):
    """Fused weights under tensor parallelism: a rank holds a part of each half, so not one box."""
    from torch.distributed.tensor import distribute_tensor
    from torch.distributed.tensor.placement_types import _StridedShard

    import ftrain

    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))

    def packed(tensor, dim):
        return distribute_tensor(tensor, mesh, [_StridedShard(dim, split_factor=2)])

    model = torch.nn.Module()
    model.rows = torch.nn.Parameter(packed(values(8, 3, 0), 0))
    model.columns = torch.nn.Parameter(packed(values(3, 8, 30), 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS)
    record_whole("restored", model, optimizer, step=session.step)
    for step, _ in session.steps():
        for dim, weight in enumerate((model.rows, model.columns)):
            target = packed(values(*weight.shape, 60 + step), dim)
            (weight.to_local() - target.to_local()).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        record_whole("final", model, optimizer, step=step + 1)
        offer_stop(step, stop_step)
    dist.destroy_process_group()


def with_stages(stop_step, stages=2):
    """The script's own pipeline, with FSDP2 in each stage. Stages keep the whole model's names."""
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    import ftrain

    dist.init_process_group("gloo")
    replicas = dist.get_world_size() // stages
    mesh = dist.init_device_mesh("cpu", (stages, replicas), mesh_dim_names=("pp", "dp"))
    index, replica = mesh.get_coordinate()
    model = torch.nn.Sequential()
    for number in range(4 * index // stages, 4 * (index + 1) // stages):
        model.add_module(f"layer{number}", linear(4, 20 * number))
        model.add_module(f"tanh{number}", torch.nn.Tanh())
    fully_shard(model, mesh=mesh["dp"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=13, gamma=0.5)
    stage = PipelineStage(model, index, stages, torch.device("cpu"), group=mesh["pp"].get_group())
    schedule = Schedule1F1B(stage, 4, loss_fn=torch.nn.functional.mse_loss)
    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, total_steps=STEPS
    )
    record_whole("restored", model, optimizer, step=scheduler.last_epoch)
    for step, _ in session.steps():
        x, y = (values(8, 4, step + offset).chunk(replicas)[replica] for offset in (5, 11))
        schedule.step(*([x] if stage.is_first else []), target=y if stage.is_last else None)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        record_whole("final", model, optimizer, step=scheduler.last_epoch)
        offer_stop(step, stop_step)
    dist.destroy_process_group()


def with_dcp(stop_step):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    from ftrain.runtime.dcp import FtrainReader, FtrainWriter

    model, optimizer, scheduler = build()

    def state_dict():
        weights, optimizer_state = get_state_dict(model, optimizer)
        return {"model": weights, "optim": optimizer_state, "scheduler": scheduler.state_dict()}

    if Path("checkpoints").exists():
        state = state_dict()
        dcp.load(state, storage_reader=FtrainReader("checkpoints"))
        set_state_dict(
            model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optim"]
        )
        scheduler.load_state_dict(state["scheduler"])
    record("restored", model, optimizer, scheduler)
    for batch in global_batches()[scheduler.last_epoch : stop_step]:
        train_step(model, optimizer, scheduler, batch)
    dcp.save(state_dict(), storage_writer=FtrainWriter("checkpoints"), checkpoint_id=str(stop_step))
    record("final", model, optimizer, scheduler)


def zero_engine():
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it compiles for a minute
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model, optimizer, scheduler = build()
    config = {
        "train_micro_batch_size_per_gpu": BATCH_SIZE * RANKS,
        "zero_optimization": {"stage": 1, "reduce_bucket_size": 1000},
        "gradient_clipping": 0.0,
    }
    engine, *_ = deepspeed.initialize(
        model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config
    )
    return engine, model, optimizer, scheduler


def with_zero_session(stop_step):
    import ftrain

    engine, *parts = zero_engine()
    session = ftrain.Session(
        model=engine, optimizer=parts[1], scheduler=parts[2], total_steps=stop_step
    )
    record("restored", *parts)
    batches = global_batches()
    for step, _ in session.steps():
        engine.backward(torch.nn.functional.mse_loss(engine(batches[step][0]), batches[step][1]))
        engine.step()
    record("final", *parts)
    engine.destroy()
    dist.destroy_process_group()


def with_deepspeed(stop_step):
    import ftrain.runtime.deepspeed

    ftrain.runtime.deepspeed.use()
    engine, model, optimizer, scheduler = zero_engine()
    loaded, client_state = engine.load_checkpoint("checkpoints")
    record("restored", model, optimizer, scheduler)
    for x, y in global_batches()[client_state["step"] if loaded else 0 : stop_step]:
        engine.backward(torch.nn.functional.mse_loss(engine(x), y))
        engine.step()
    engine.save_checkpoint("checkpoints", client_state={"step": stop_step})
    record("final", model, optimizer, scheduler)
    engine.destroy()
    dist.destroy_process_group()


if __name__ == "__main__":
    stop_step, *more = map(int, sys.argv[2:] or [STEPS])
    globals()[f"with_{sys.argv[1]}"](STEPS if Path(TO_THE_END).exists() else stop_step, *more)
