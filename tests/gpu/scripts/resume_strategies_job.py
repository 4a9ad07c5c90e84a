"""Lightning's Trainer and Fabric with FSDPStrategy and DeepSpeedStrategy.

A case's name lists its settings.
"""

import lightning
import torch
from resume_probe import LAYOUT, OPTIONS, STEPS, WITH_FTRAIN, WORLD_SIZE, Probe, shards_of
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.utils.data import DataLoader

import ftrain

ACCUMULATION = 2
PRECISIONS = {"bf16": "bf16-mixed", "fp16": "16-mixed", "true": "bf16-true"}
SHARDING = {"gradop": "SHARD_GRAD_OP", "hybrid": "HYBRID_SHARD", "unsharded": "NO_SHARD"}
STAGES = {"zero1": 1, "zero2": 2, "zero3": 3}


class Block(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(8, 15), nn.GELU(), nn.Dropout(0.2), nn.Linear(15, 8))
        self.scale = nn.Parameter(torch.ones(8))

    def forward(self, batch):
        return super().forward(batch) * self.scale


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 8), Block())
        self.register_buffer("mean", torch.zeros(8))
        self.validations = []

    def forward(self, batch):
        output = self.net((batch - self.mean).to(self.net[0].weight.dtype))
        if self.training:
            self.mean.lerp_(batch.mean(0).to(self.mean.dtype), 0.1)
        return nn.functional.mse_loss(output.float(), batch.roll(1, 1).float())

    def training_step(self, batch):
        probe.in_step(getattr(self.trainer.model, "global_steps", self.global_step))
        return self(batch)

    def validation_step(self, batch):
        self.validations.append(self(batch).item())

    def on_save_checkpoint(self, checkpoint):
        checkpoint["validations"] = self.validations

    def on_load_checkpoint(self, checkpoint):
        self.validations = checkpoint["validations"]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.trainer.model.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def chosen(options, default=None):
    return next((options[word] for word in words if word in options), default)


def settings(strategies):
    if stage := chosen(STAGES):
        sizes = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size"), 1000)
        strategy = strategies.DeepSpeedStrategy(stage=stage, initial_scale_power=8, **sizes)
    else:
        strategy = strategies.FSDPStrategy(
            auto_wrap_policy={Block},
            activation_checkpointing_policy={Block} if "recompute" in words else None,
            sharding_strategy=chosen(SHARDING, "FULL_SHARD"),
            device_mesh=(WORLD_SIZE // 2, 2) if "hybrid" in words else None,
            cpu_offload="offload" in words,
            use_orig_params="flat" not in words,
            state_dict_type="sharded" if "folders" in words else "full",
        )
    precision = chosen(PRECISIONS, "32-true")
    return {**LAYOUT, "strategy": strategy, "precision": precision}


def with_trainer(model, loader):
    checkpoints = lightning.pytorch.callbacks.ModelCheckpoint(case, every_n_train_steps=7)
    trainer = lightning.Trainer(
        **settings(lightning.pytorch.strategies),
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATION,
        check_val_every_n_epoch=2,
        callbacks=[checkpoints],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    if WITH_FTRAIN:
        ftrain.attach(trainer)
    validation = DataLoader(loader.dataset[:8], 4)
    trainer.fit(model, loader, validation)
    return trainer.model, trainer.optimizers[0]


def with_fabric(model, loader):
    fabric = lightning.Fabric(**settings(lightning.fabric.strategies))
    fabric.launch()
    if chosen(STAGES):
        model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), 0.01))
    else:
        model = fabric.setup_module(model)
        optimizer = fabric.setup_optimizers(torch.optim.AdamW(model.parameters(), 0.01))
    loader = fabric.setup_dataloaders(loader)
    with torch.no_grad():  # FSDP's root keeps these weights gathered, also during a restore
        model(torch.ones(4, 8, device=fabric.device))
    steps = zip(range(STEPS), (batch for _ in range(STEPS) for batch in loader), strict=False)
    if WITH_FTRAIN:
        session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=STEPS)
        steps = session.steps()
    for step, batch in steps:
        if chosen(STAGES):
            fabric.backward(model(batch))
        else:
            with fabric.no_backward_sync(model):
                fabric.backward(model(batch[:2]))
            fabric.backward(model(batch[2:]))
        probe.in_step(step)
        optimizer.step()
        optimizer.zero_grad()
    return model._forward_module, optimizer.optimizer


def partitions_of(engine, optimizer):
    """This rank's part of the weights, and of ZeRO's float32 weights and their optimizer state."""
    tensors = {name: getattr(p, "ds_tensor", p) for name, p in engine.named_parameters()}
    return shards_of(engine, optimizer.optimizer) | tensors


for case in OPTIONS["cases"]:
    words, probe = case.split("_"), Probe(case)
    lightning.seed_everything(0)
    module, data = Model(), DataLoader(torch.randn(56, 8), 4, shuffle=True)  # 7 batches an epoch
    model, optimizer = (with_trainer if words[0] == "lightning" else with_fabric)(module, data)
    if stage := chosen(STAGES):
        assert model.zero_optimization_stage() == stage
    else:
        assert isinstance(model, FullyShardedDataParallel)
    state = (partitions_of if stage else shards_of)(model, optimizer)
    probe.report(state, validations=module.validations)
