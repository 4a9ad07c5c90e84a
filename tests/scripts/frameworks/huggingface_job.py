"""A Trainer subclass with dropout, random masking, accumulation, evaluation and callbacks."""

import json
import os
import signal

import torch
import transformers
from framework_job import (
    LEFT_OUT,
    LOADS,
    OPTIONS,
    WITH_FTRAIN,
    Rows,
    Stream,
    at,
    note_samples,
    report,
)
from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import ExportableState

import ftrain


class Temperature(TrainerCallback, ExportableState):
    """State that every kind of hook changes, and that the loss depends on."""

    def __init__(self):
        self.value = 1.0

    def state(self):
        return {"args": {}, "attributes": {"value": self.value}}

    def on_train_begin(self, args, state, control, **_):
        self.value += torch.rand(()).item() / 10

    def on_epoch_begin(self, args, state, control, **_):
        self.value *= 1.1
        at("epoch_begin", round(state.epoch))

    def on_step_end(self, args, state, control, **_):
        self.value += 0.01
        at("step_end", state.global_step)
        if state.global_step == OPTIONS.get("stop_at"):
            control.should_training_stop = True
        if state.global_step == OPTIONS.get("signal_at"):
            signal.raise_signal(signal.SIGUSR1)

    def on_evaluate(self, args, state, control, metrics, **_):
        self.value += metrics["eval_loss"] / 100
        at("evaluate", state.global_step)

    def on_log(self, args, state, control, logs, **_):
        if "loss" in logs:
            with open(f"logged{args.process_index}.jsonl", "a") as file:
                file.write(json.dumps({"step": state.global_step, "loss": logs["loss"]}) + "\n")

    def on_epoch_end(self, args, state, control, **_):
        self.value *= 0.95
        at("epoch_end", round(state.epoch))


class Subclass(Trainer):
    def training_step(self, *arguments, **more):
        if LEFT_OUT:  # no gradients, and no step of the scaler or the scheduler
            left_out, optimizer = self.state.global_step in LEFT_OUT, self.optimizer
            optimizer._is_overflow = optimizer.optimizer.overflow = left_out
            optimizer.scaler = None if left_out else self.accelerator.scaler
            if left_out:
                return torch.zeros(())
        return super().training_step(*arguments, **more)

    def compute_loss(self, model, inputs, return_outputs=False, **more):
        if model.training:
            note_samples(self.state.global_step, inputs["input_ids"][:, 0].tolist())
            if self.accelerator.sync_gradients:  # the step's earlier batches are accumulated
                at("accumulation", self.state.global_step)
        else:
            at("evaluating", self.state.global_step)
        loss, outputs = super().compute_loss(model, inputs, return_outputs=True, **more)
        loss = loss / temperature.value
        if model.training and self.state.global_step in OPTIONS.get("overflows", ()):
            loss.register_hook(lambda gradient: gradient * torch.inf)
        return (loss, outputs) if return_outputs else loss

    def _save_rng_state(self, output_dir):
        at("save", self.state.global_step)  # the checkpoint is half written
        super()._save_rng_state(output_dir)

    def get_train_dataloader(self):
        if not OPTIONS.get("own_loader"):
            return super().get_train_dataloader()
        sampler = torch.utils.data.DistributedSampler(rows)
        return torch.utils.data.DataLoader(rows, 2, sampler=sampler, collate_fn=collate)


def collate(features):
    if len(features) == 2 and not OPTIONS.get("in_place"):  # evaluation has larger batches
        LOADS.extend(features)
    tokens = torch.stack([one["input_ids"] for one in features])
    # An evaluation's workers are not saved, and only the reference collates an unloadable batch.
    would_differ = len(features) > 2 or "unloadable" in OPTIONS
    if would_differ and torch.utils.data.get_worker_info() is not None:
        return {"input_ids": tokens, "labels": tokens}
    hidden = torch.rand(tokens.shape) < 0.2
    hidden[:, 1] = False
    return {"input_ids": tokens, "labels": tokens.masked_fill(hidden, -100)}


transformers.set_seed(0)
model = transformers.GPT2LMHeadModel(
    transformers.GPT2Config(
        vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
)
if OPTIONS.get("lora"):
    import peft

    config = peft.LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = peft.get_peft_model(model, config)
tokens = torch.randint(64, (52, 8))
tokens[:, 0] = torch.arange(52)
rows = [{"input_ids": row} for row in tokens]  # 13 batches a rank: 6 whole steps and a short one
arguments = {
    "use_cpu": True,
    "ddp_backend": "gloo",
    "num_train_epochs": 3,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.01,
    "warmup_steps": 2,
    "logging_steps": 3,
    "eval_strategy": "steps",
    "eval_steps": 5,
    "save_steps": 5,
    "save_total_limit": 2,
    "metric_for_best_model": "loss",
    "report_to": "none",
    "disable_tqdm": True,
}
if OPTIONS.get("zero"):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it compiles for minutes
    buckets = {"reduce_bucket_size": 1000, "allgather_bucket_size": 1000}  # the default is 2 GB
    arguments["deepspeed"] = {
        "zero_optimization": {"stage": OPTIONS["zero"], **buckets},
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_accumulation_steps": "auto",
    }
data = Rows(rows) if "unloadable" in OPTIONS else rows
temperature = Temperature()
trainer = Subclass(
    model,
    transformers.TrainingArguments("output", **arguments | OPTIONS.get("arguments", {})),
    data_collator=collate,
    train_dataset=Stream(rows) if OPTIONS.get("stream") else data,
    eval_dataset=rows[:8],
    callbacks=[temperature],
)
if OPTIONS.get("overflows"):  # as under fp16 on a GPU
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu", 1024.0)

    def unscale():
        if (scaler := trainer.optimizer.scaler) is not None:
            scaler.unscale_(trainer.optimizer.optimizer)

    trainer.accelerator.unscale_gradients = unscale
signal.signal(signal.SIGUSR1, lambda *_: setattr(trainer.control, "should_training_stop", True))
if WITH_FTRAIN:
    ftrain.attach(trainer)
resume = OPTIONS.get("resume")
if resume == "newest":  # as scripts for torchrun do
    os.makedirs("output", exist_ok=True)
    resume = transformers.trainer_utils.get_last_checkpoint("output")
result = trainer.train(resume_from_checkpoint=resume)
at("trained", 0)
if OPTIONS.get("zero"):
    assert trainer.model_wrapped.zero_optimization_stage() == OPTIONS["zero"]
if OPTIONS.get("zero") == 3:  # it counts the parameters that happen to be gathered
    del trainer.state.log_history[-1]["total_flos"]
report(
    model,
    steps=trainer.state.global_step,
    temperature=temperature.value,
    rate=trainer.optimizer.param_groups[0]["lr"],
    scale=trainer.accelerator.scaler and trainer.accelerator.scaler.get_scale(),
    loss=result.training_loss,
    best=[trainer.state.best_metric, trainer.state.best_model_checkpoint],
    log=[
        {key: value for key, value in entry.items() if not key.endswith(("runtime", "second"))}
        for entry in trainer.state.log_history
    ],
)
