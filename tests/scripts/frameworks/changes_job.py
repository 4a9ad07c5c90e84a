"""Runs a LoRA job twice with one thing changed, and writes what happened to outcomes.json.

Each run is as new to ftrain as another launch, and none needs ``ftrain launch``.  A finished run's
changes are arguments.  An unfinished one's are not, as if a requeued job had found them in a file.
"""

import hashlib
import io
import json
import shutil
import signal
import sys
import time
from contextlib import chdir, redirect_stderr
from functools import partial
from pathlib import Path
from unittest.mock import patch

import peft
import torch
import transformers

import ftrain
from ftrain.runtime.integrations.attach import forget_attached
from ftrain.runtime.session import forget_session

FIRST = {"base": 0, "data": 0, "rate": 0.01, "seed": 0, "out": "a", "batch": 4, "epochs": 2}
CHANGES = {
    "nothing": {},
    "base": {"base": 1},
    "random base": {"base": None},
    "base, unchecked": {"base": 1, "config": ["launch.disabled_features=[fingerprints]"]},
    "data": {"data": 1},
    "rate": {"rate": 0.001},
    "rate, overridden": {"rate": 0.001, "config": ["checkpoint.override_hyperparameters=true"]},
    "clipping": {"clipping": 0.01},
    "alpha": {"alpha": 64},
    "logging": {"logging_steps": 3},
    "seed": {"seed": 1},
    "output": {"out": "b"},
    "output, rate": {"out": "b", "rate": 0.001},
    "batch": {"batch": 8},
    "batch, accumulated": {"batch": 2, "accumulation": 2},
    "smaller batch": {"batch": 2},
    "batch, max_steps": {"batch": 8, "max_steps": 12},
    "epochs": {"epochs": 3},
    "epochs, continued": {"epochs": 3, "config": ["launch.run=continue"]},
    "fewer epochs": {"epochs": 1},
    "rate, epochs": {"rate": 0.001, "epochs": 3},
}
BASES = Path.cwd()
MODEL = {"vocab_size": 50, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 8}


def new_base():
    config = transformers.GPT2Config(**MODEL, bos_token_id=0, eos_token_id=0)
    return transformers.GPT2LMHeadModel(config)


def train(base, data, rate, seed, out, batch, epochs, attach=True, stop_at=0, config=(), **more):
    steps, samples = [], []

    class Trainer(transformers.Trainer):
        def training_step(self, model, inputs, *rest):
            samples.extend(inputs.pop("index").tolist())
            return super().training_step(model, inputs, *rest)

    class Events(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            steps.append(state.global_step)
            if state.global_step == stop_at:
                signal.raise_signal(signal.SIGTERM)

    pretrained = transformers.GPT2LMHeadModel.from_pretrained
    model = new_base() if base is None else pretrained(BASES / f"base{base}")
    transformers.set_seed(seed)
    alpha = more.get("alpha", 8)
    lora = peft.LoraConfig(r=2, lora_alpha=alpha, target_modules=["c_attn"], fan_in_fan_out=True)
    model = peft.get_peft_model(model, lora)
    tokens = torch.randint(50, (32, 8), generator=torch.Generator().manual_seed(data)).tolist()
    arguments = transformers.TrainingArguments(
        out,
        num_train_epochs=epochs,
        max_steps=more.get("max_steps", -1),
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=more.get("accumulation", 1),
        learning_rate=rate,
        lr_scheduler_type="constant",
        max_grad_norm=more.get("clipping", 1.0),
        logging_steps=more.get("logging_steps", 500),
        seed=seed,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        save_strategy="no",
        remove_unused_columns=False,
    )
    rows = [{"input_ids": row, "labels": row, "index": n} for n, row in enumerate(tokens)]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Events()])
    if attach:
        ftrain.attach(trainer, config=[f"launch.run_dir={more.get('run_dir', 'run')}", *config])
    try:
        trainer.train()
    except SystemExit:
        return {"samples": samples}
    except ftrain.StateError as error:
        return {"refused": str(error), "steps": steps}
    values = b"".join(one.detach().numpy().tobytes() for one in model.parameters())
    rate = trainer.optimizer.param_groups[0]["lr"]
    digest = hashlib.sha256(values).hexdigest()
    return {"digest": digest, "steps": steps, "rate": rate, "samples": samples}


def run(folder, typed=False, **settings):
    options = {k: one for k, one in settings.items() if typed and k != "config"}
    sys.argv[1:] = [f"--{name}={value}" for name, value in options.items()]
    forget_session()
    forget_attached()
    folder.mkdir(exist_ok=True)
    with chdir(folder), redirect_stderr(io.StringIO()) as shown:
        return {**train(**FIRST | settings), "shown": shown.getvalue()}


def changed(kind, name):
    shutil.copytree(kind, folder := Path(f"{kind}, {name}"))
    return run(folder, typed=kind == "finished", **CHANGES[name])


def all_changes(kind):
    """No ``for`` loop, whose variable would tell the two runs apart."""
    return dict(zip(CHANGES, map(partial(changed, kind), CHANGES), strict=True))


torch.set_num_threads(1)
for number in (0, 1):
    transformers.set_seed(10 + number)
    new_base().save_pretrained(f"base{number}")
run(Path("finished"))
outcomes = {"stopped": run(Path("unfinished"), stop_at=8), "plain": {}}
outcomes |= {"finished": all_changes("finished"), "unfinished": all_changes("unfinished")}
outcomes["after all"] = run(Path("unfinished, batch"), **CHANGES["batch, max_steps"])
shutil.copytree("unfinished", "typed")
outcomes["typed"] = run(Path("typed"), typed=True, **CHANGES["logging"])
outcomes["back again"] = run(Path("finished, data"))
with (
    patch("socket.gethostname", lambda: "host-2"),
    patch("time.time", lambda t=time.time: t() + 1e5),
):
    outcomes["elsewhere"] = run(Path("finished/elsewhere"), run_dir="../run")
outcomes["rate again"] = run(Path("unfinished, rate"), **CHANGES["rate"], config=["launch.run=new"])
outcomes["first again"] = run(Path("unfinished, output, rate"))
unchecked = CHANGES["base, unchecked"]["config"]
outcomes["alpha, unchecked"] = run(Path("unfinished, alpha"), alpha=64, config=unchecked)
limits = "epochs", "fewer epochs", "rate, epochs", "batch", "batch, accumulated"
for name in ("nothing", "base", "data", "rate", "clipping", "alpha", "seed", "output", *limits):
    outcomes["plain"][name] = run(Path("plain"), attach=False, **CHANGES[name])
Path("outcomes.json").write_text(json.dumps(outcomes))
