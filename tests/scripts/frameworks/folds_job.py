"""Three folds with a trainer each.  ``train.py FRAMEWORK [skip] [EVENT...]``.

An event such as ``kill:1:5`` happens once, after step 5 of fold 1; step ``end`` follows the fold's
result file.  ``stop`` signals the launch.  With ``skip``, folds that have a result are left out.
"""

import gc
import hashlib
import json
import os
import signal
import sys
import time
import weakref
from pathlib import Path

import torch

FRAMEWORK, RANK = sys.argv[1], int(os.environ.get("RANK", 0))
TOKENS = torch.randint(50, (96, 8), generator=torch.Generator().manual_seed(0))


def reached(fold, step):
    if RANK == 0:
        with open("steps", "a") as file:
            file.write(f"{fold}:{step}\n")
    for kind in ("kill", "stop"):
        marker = Path(f"{kind}-{fold}-{step}")
        if f"{kind}:{fold}:{step}" in sys.argv and RANK == 0 and not marker.exists():
            marker.touch()
            if kind == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            os.kill(os.getppid(), signal.SIGUSR1)
            time.sleep(1)  # so that the request arrives in this step


def huggingface(fold, tokens):
    import peft
    import transformers

    class Events(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            reached(fold, state.global_step)

    transformers.set_seed(fold)  # each fold has other frozen weights
    config = transformers.GPT2Config(
        vocab_size=50, n_embd=16, n_layer=1, n_head=2, n_positions=8, bos_token_id=0, eos_token_id=0
    )
    lora = peft.LoraConfig(r=2 + fold, target_modules=["c_attn"], fan_in_fan_out=True)
    model = peft.get_peft_model(transformers.GPT2LMHeadModel(config), lora)
    arguments = transformers.TrainingArguments(
        f"out{fold}",
        num_train_epochs=2,
        per_device_train_batch_size=8,
        learning_rate=1e-2,
        use_cpu=True,
        ddp_backend="gloo",
        report_to="none",
        disable_tqdm=True,
        save_steps=4,
        save_total_limit=1,
    )
    rows = [{"input_ids": row, "labels": row} for row in tokens.tolist()]
    trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Events()])
    assert trainer.train().global_step == 8
    return model


def lightning(fold, tokens):
    import lightning as L

    class Net(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))

        def training_step(self, batch):
            return self.layers(batch / 50).square().mean()

        def on_train_batch_end(self, *_):
            reached(fold, self.global_step)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 1e-2)

    if fold == 0 or "skip" in sys.argv:  # else a fold draws what the one before has left
        L.seed_everything(fold)
    model, quiet = Net(), {"logger": False, "enable_progress_bar": False}
    trainer = L.Trainer(accelerator="cpu", strategy="ddp", devices=2, max_epochs=2, **quiet)
    trainer.fit(model, torch.utils.data.DataLoader(tokens, 8, shuffle=True))
    assert trainer.global_step == 8
    return model


def main():
    for fold in range(3):
        result = Path(f"fold{fold}.json")
        if "skip" in sys.argv and result.exists():
            continue
        tokens = torch.cat([TOKENS[: fold * 32], TOKENS[fold * 32 + 32 :]])
        model = globals()[FRAMEWORK](fold, tokens)
        values = b"".join(one.detach().numpy().tobytes() for one in model.parameters())
        parameter = weakref.ref(next(model.parameters()))
        del model
        gc.collect()
        if RANK == 0:
            result.write_text(json.dumps([hashlib.sha256(values).hexdigest(), parameter() is None]))
        torch.distributed.barrier()
        reached(fold, "end")
        torch.distributed.barrier()


main()
