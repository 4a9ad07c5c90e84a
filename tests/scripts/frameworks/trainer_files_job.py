"""Trains with and without ftrain, in one process, and compares the trainer's own checkpoints.

ftrain saves every 7 steps and the trainer every 2.  The attempt that fails gets better scores
after step 7, so it replaces files that the repeated steps do not write again.  Further cases
give each attempt another folder, as a time stamp does, or delete the folder between the attempts.
"""

import contextlib
import io
import itertools
import json
import os
import shutil
import signal
import sys
from pathlib import Path

import fsspec
import lightning
import pytest
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint

import ftrain
from ftrain.runtime.extensions.experiment.program import PROGRAM

SCORES = {2: 5.0, 4: 1.0, 6: 2.0, 8: 4.0, 10: 1.5, 12: 6.0, 14: 7.0, 16: 8.0}
numbers = itertools.count()
fails = stops = False


class Failure(Exception):
    pass


def score(step):
    return 1 / step if fails and step > 7 else SCORES.get(step, 9.0)


def at(step):
    if fails and step == 12:
        raise Failure
    if stops and step == 9:
        signal.raise_signal(signal.SIGTERM)


class Scale:
    """State that only ``recovery.keep`` saves."""

    def __init__(self):
        self.value = 1.0

    def __call__(self, loss):
        self.value *= 0.9
        return loss * self.value


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.scale = torch.nn.Linear(4, 1), Scale()

    def forward(self, x):
        return {"loss": self.scale(self.layer(x).square().mean())}

    def training_step(self, batch):
        at(self.global_step)
        self.log("score", score(self.global_step + 1))
        return self(batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(folder, attach, url=None, **saving):
    best = ModelCheckpoint(url or folder, **{"every_n_train_steps": 2} | saving)
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(accelerator="cpu", max_steps=16, callbacks=[best], **quiet)
    attach(trainer).fit(Net(), torch.utils.data.DataLoader(torch.ones(40, 4), 2))
    found = {"best": os.path.relpath(best.best_model_path or folder, folder)}
    for path in folder.iterdir():
        saved = torch.load(path, weights_only=True) if path.stat().st_size else None
        content = saved and (saved["global_step"], saved["state_dict"]["layer.bias"].item())
        found[path.name] = content, path.is_symlink() and os.readlink(path)
    return found


class Scored(transformers.Trainer):
    """It keeps a link and two counters in the ways of ms-swift and axolotl."""

    counted_for, batches = None, 0
    checks_link = True

    def _save_checkpoint(self, *arguments):
        super()._save_checkpoint(*arguments)
        self.state.saves = getattr(self.state, "saves", 0) + 1
        (link := Path(self.args.output_dir, "last-checkpoint")).unlink(missing_ok=True)
        link.symlink_to(f"checkpoint-{self.state.global_step}")
        self.state.linked = link.exists()  # rotation may prefer the best checkpoint

    def evaluate(self, *_, **__):
        self.control.should_evaluate = False
        return {"eval_loss": score(self.state.global_step)}

    def _save_rng_state(self, output_dir):
        at(self.state.global_step)  # the checkpoint is half written
        super()._save_rng_state(output_dir)

    def training_step(self, *arguments):
        at(self.state.global_step)
        if self.counted_for is not self.state:
            self.counted_for, self.batches = self.state, 0
        self.batches += 1
        if self.checks_link and getattr(self.state, "linked", False):
            assert Path(self.args.output_dir, "last-checkpoint").exists()
        return super().training_step(*arguments)


def train(folder, attach, **saving):
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True}
    steps = {"max_steps": 16, "eval_strategy": "steps", "eval_steps": 2, "save_steps": 2}
    arguments = transformers.TrainingArguments(
        folder, metric_for_best_model="loss", **quiet, **steps, **saving
    )
    rows = [{"x": torch.ones(4)}] * 200
    trainer = attach(Scored(Net(), arguments, train_dataset=rows, eval_dataset=rows))
    trainer.train()
    best = os.path.relpath(trainer.state.best_model_checkpoint or folder, folder)
    found = {"best": best, "model": trainer.model.layer.bias.item()}
    found["counters"] = trainer.batches, trainer.state.saves
    for path in filter(Path.is_dir, folder.iterdir()):
        state = json.loads((path / "trainer_state.json").read_text())
        found[path.name] = state["global_step"], sorted(os.listdir(path))
    return found


def fit_to_url(folder, attach, **saving):
    found, files = fit(folder, attach, f"memory://{folder}", **saving), fsspec.filesystem("memory")
    paths = files.find(f"/{folder}", maxdepth=1)
    return found | {"best": None, "names": sorted(map(os.path.basename, paths))}


def compare(run, *others, stop=False, **saving):
    """``others``: empty files of another run."""
    global fails, stops
    plain, resumed, run_dir = (Path(f"{name}{next(numbers)}") for name in ("plain", "out", "run"))
    for folder in (plain, resumed):
        folder.mkdir()
        for name in others:
            (folder / name).touch()
    config = [f"launch.run_dir={run_dir}", "checkpoint.every_steps=7"]

    def attach(trainer):
        return ftrain.attach(trainer, config=[*config, "recovery.keep=[Scale.value]"])

    expected = run(plain, lambda trainer: trainer, **saving)
    fails = True
    with pytest.raises(Failure):
        run(resumed, attach, **saving)
    fails, stops = False, stop
    if stop:
        with pytest.raises(SystemExit):
            run(resumed, attach, **saving)
    stops = False
    found = run(resumed, attach, **saving)
    assert found == expected, (saving, found, expected)
    kept = os.listdir(run_dir / "checkpoints/trainer_files")
    assert [name for name in kept if not name.endswith(".undone")] == ["journal.json"]
    return found


def interrupted(run, *, stop=False, **saving):
    """The folder of an attempt that has ended early, and a function that attaches the next one."""
    global fails, stops
    number = next(numbers)
    first = Path(f"out{number}/2026-01-01_10-00-00")

    def attach(trainer, run_dir=f"run{number}"):
        config = [f"launch.run_dir={run_dir}", "checkpoint.every_steps=7"]
        return ftrain.attach(trainer, config=[*config, "recovery.keep=[Scale.value]"])

    fails, stops = not stop, stop
    with pytest.raises(SystemExit if stop else Failure):
        run(first, attach, **saving)
    fails = stops = False
    return first, attach


def undisturbed(run, **saving):
    return run(Path(f"plain{next(numbers)}"), lambda trainer: trainer, **saving)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def in_new_folder(run, *, stop=False, **saving):
    """The new folder ends as an undisturbed run's, also when the finished run is called again."""
    first, attach = interrupted(run, stop=stop, **saving)
    before, expected = contents(first), undisturbed(run, **saving)
    found = run(first.with_name("2026-01-01_11-00-00"), attach, **saving)
    assert found == expected, (saving, found, expected)
    assert not stop or contents(first) == before  # otherwise the lost steps are undone there
    PROGRAM.forget()  # or it would be the process's second trainer
    third = first.with_name("2026-01-01_12-00-00")
    assert run(third, attach, **saving) == expected
    best = (one / found["best"] for one in (first, third))
    assert len({min(one.glob("*.safetensors"), default=one).stat().st_ino for one in best}) == 1


def in_copied_run(run, **saving):
    """A copy of the run directory leaves the original's folder as it is, with its lost steps."""
    first, attach = interrupted(run, **saving)
    before, copy = contents(first), f"{first.parent}-copied-run"
    shutil.copytree(str(first.parent).replace("out", "run"), copy)
    with contextlib.redirect_stderr(io.StringIO()) as shown:
        run(first.with_name("2026-01-01_11-00-00"), lambda one: attach(one, copy), **saving)
    assert "is missing" in shown.getvalue()  # a lost step has replaced it
    assert contents(first) == before


def without_folder(run, **saving):
    """The run continues on another machine."""
    first, attach = interrupted(run, stop=True, **saving)
    shutil.rmtree(first)
    with contextlib.redirect_stderr(io.StringIO()) as shown:
        found = run(first, attach, **saving)
    assert shown.getvalue().count("is missing") == 1, shown.getvalue()
    return found


def write_in_place(checkpoint, path):
    """As Lightning does if the folder is on another file system than the temporary one."""
    with open(path, "wb") as file:
        torch.save(checkpoint, file)


def check_lightning_folders():
    in_new_folder(fit, monitor="score", save_top_k=2, save_last="link")
    in_new_folder(fit, monitor="score", filename="best")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("lightning.fabric.plugins.io.torch_io._atomic_save", write_in_place)
        in_new_folder(fit, monitor="score", save_top_k=3, save_last=True, stop=True)
    in_copied_run(fit, monitor="score", save_last=True)

    first, attach = interrupted(fit, monitor="score", stop=True)
    assert fit(first, attach, monitor="score", every_n_train_steps=4)["best"].endswith("=4.ckpt")

    first, attach = interrupted(fit, monitor="score", filename="best", stop=True)
    (other := first.with_name("2026-01-01_11-00-00")).mkdir()
    (other / "best.ckpt").touch()  # of another run
    found = fit(other, attach, monitor="score", filename="best")
    assert found == {"best": f"../{first.name}/best.ckpt", "best.ckpt": (None, False)}

    first, attach = interrupted(fit_to_url, stop=True)
    first.mkdir(parents=True)
    (other := first.with_name("2026-01-01_11-00-00")).mkdir()
    assert fit_to_url(other, attach)["names"] == ["epoch=0-step=16.ckpt"]
    assert len(fsspec.filesystem("memory").find(f"/{first}")) == 1

    assert without_folder(fit, monitor="score")["best"] == "epoch=0-step=12.ckpt"
    found = without_folder(fit, monitor="score", every_n_train_steps=9)  # no further one is due
    assert found[found["best"]][0][0] == 16


def check_huggingface_folders():
    best = {"save_total_limit": 1, "load_best_model_at_end": True}
    in_new_folder(train, **best)
    in_new_folder(train, save_total_limit=3, stop=True)
    Scored.checks_link = False
    found = without_folder(train, **best)
    assert (found["best"], found["model"]) == (".", undisturbed(train)["model"])
    assert "checkpoint-16" in found


if sys.argv[1] == "lightning":
    found = compare(fit, "last.ckpt", "epoch=0-step=8.ckpt", save_last=True, save_top_k=-1)
    assert found["last.ckpt"][0] is None
    assert found["last-v1.ckpt"][0][0] == 16
    assert found["epoch=0-step=8-v1.ckpt"][0][0] == 8
    assert compare(fit, monitor="score", save_last="link")["best"] == "epoch=0-step=4.ckpt"
    assert compare(fit, monitor="score", filename="best")["best.ckpt"][0][0] == 4
    compare(fit, "best.ckpt", monitor="score", filename="best", save_top_k=2, save_last=True)
    compare(fit, monitor="score", save_top_k=2, save_last="link", save_on_exception=True, stop=True)
    assert len(compare(fit_to_url, save_last=True, save_top_k=-1)["names"]) == 9
    check_lightning_folders()
else:
    found = compare(train, save_total_limit=1, load_best_model_at_end=True)
    assert set(found) == {"best", "model", "counters", "checkpoint-4"}
    compare(train, save_strategy="best", save_total_limit=2, load_best_model_at_end=True)
    compare(train, save_total_limit=3, stop=True)
    check_huggingface_folders()
