"""A Trainer or a Lightning trainer whose best checkpoint is that of step 20, of 60.

It knows nothing of ftrain. ``options.json``, in the folder that the first argument names, has the
framework and its settings. At the steps in ``gates`` the ranks wait until the test lets them pass.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch

SHARED = Path(sys.argv[1])
OPTIONS = json.loads((SHARED / "options.json").read_text())
RANK = int(os.environ["RANK"])
SCORES = {10: 3.0, 20: 1.0, 30: 2.0, 40: 1.5, 50: 4.0, 60: 5.0}


def at(step):
    if step in OPTIONS.get("gates", ()):
        (SHARED / f"at-{step}-{RANK}").write_text(str(os.getpid()))
        while not (SHARED / f"pass-{step}").exists():
            time.sleep(0.02)


def copied(model):
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def huggingface():
    import transformers

    class Gates(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            at(state.global_step)

    def rows(count):
        return [{"input_ids": x, "labels": x} for x in torch.randint(32, (count, 8))]

    transformers.set_seed(0)
    tokens = {"vocab_size": 32, "bos_token_id": 0, "eos_token_id": 0}
    config = transformers.GPT2Config(n_positions=8, n_embd=8, n_layer=1, n_head=1, **tokens)
    model = transformers.GPT2LMHeadModel(config)
    if OPTIONS.get("lora"):
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(fan_in_fan_out=True))
    settings = {"load_best_model_at_end": True, "save_total_limit": 1, "use_cpu": True}
    if stage := OPTIONS.get("zero"):
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it compiles for minutes
        buckets = {"reduce_bucket_size": 1000, "allgather_bucket_size": 1000}  # the default is 2 GB
        settings["deepspeed"] = {
            "zero_optimization": {"stage": stage, **buckets},
            "train_micro_batch_size_per_gpu": "auto",
        }
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=60,
        learning_rate=1e-2,
        per_device_train_batch_size=2,
        eval_strategy="steps",
        eval_steps=10,
        save_steps=10,
        metric_for_best_model="score",
        greater_is_better=False,
        label_names=["labels"],
        disable_tqdm=True,
        report_to=[],
        **settings | OPTIONS.get("arguments", {}),
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        train_dataset=rows(52),
        eval_dataset=rows(4),
        callbacks=[Gates()],
        compute_metrics=lambda _: {"score": SCORES.get(trainer.state.global_step, 9.0)},
    )
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]
    state = trainer.state
    found = {"loss": loss, "step": state.global_step, "best": state.best_model_checkpoint}
    if not (trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled):
        found["model"] = copied(model)
        found["optimizer"] = trainer.optimizer.state_dict()["state"]
    return found


def fit():
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging

    class Net(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))

        def training_step(self, batch):
            at(self.global_step)
            return self.net(batch).square().mean()

        def validation_step(self, batch):
            self.log("score", SCORES[self.global_step], sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-2)

    lightning.seed_everything(0)
    model = Net()
    loader = torch.utils.data.DataLoader(torch.randn(40, 4), 2)
    best = ModelCheckpoint("out", monitor="score")
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    nodes = int(os.environ["WORLD_SIZE"]) // int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=nodes,
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        max_epochs=6,
        num_sanity_val_steps=0,
        callbacks=[WeightAveraging(), best],
        **quiet,
    )
    trainer.fit(model, loader, loader)
    found = {"model": copied(model), "step": trainer.global_step}
    found["best"] = os.path.basename(best.best_model_path)
    found["optimizer"] = trainer.optimizers[0].state_dict()["state"]
    if trainer.is_global_zero:
        saved = torch.load(best.best_model_path, weights_only=True)
        found["file"] = {key: saved[key] for key in ("state_dict", "global_step")}
        found["file"]["optimizer"] = saved["optimizer_states"][0]["state"]
    return found


result = fit() if OPTIONS.get("lightning") else huggingface()
torch.save(result, SHARED / f"result{RANK}.pt")
