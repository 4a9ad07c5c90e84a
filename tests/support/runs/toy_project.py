"""A small project with every kind of input, launched in this process in the working directory."""

import json
import os
import sys
import time
from contextlib import chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType, SimpleNamespace
from unittest.mock import patch

import torch
from in_process_launch import Stopped, execute, launch

import ftrain
from ftrain.runtime.integrations.attach import connect
from ftrain.runtime.integrations.interface import Attachment, TrainerAdapter

SCRIPT = """
import argparse, json, os, pathlib, torch, toy_library, toy_module

parser = argparse.ArgumentParser()
for name in ("lr", "gain"):
    parser.add_argument(f"--{name}", type=float)
for name in ("steps", "seed", "log_every"):
    parser.add_argument(f"--{name}", type=int)
for name in ("loss", "output_dir", "run_name", "master_addr", "hf_token"):
    parser.add_argument(f"--{name}")
args = parser.parse_args()
config = json.loads(pathlib.Path("config.json").read_text())
token = os.environ["HF_TOKEN"]
factor = args.gain * config["scale"] * toy_module.SCALE * int(os.environ["TOY_SCALE"]) * CODE

cache, log = pathlib.Path("cache.json"), pathlib.Path("log.json")
if not cache.exists():
    cache.write_text(json.dumps({"rows": 100, "made_by": args.run_name}))
rows = json.loads(cache.read_text())["rows"]
losses = json.loads(log.read_text()) if log.exists() else []

if args.seed is not None:
    torch.manual_seed(args.seed)
model = toy_library.Line(3, 1)
optimizer = torch.optim.SGD(model.parameters(), args.lr, momentum=0.5)
criterion = getattr(torch.nn, args.loss)()
x = torch.arange(3.0 * rows).view(rows, 3).sin()
y = x.sum(1, keepdim=True)
y[1] += int(pathlib.Path("label.csv").read_text())
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 50)

def train_step(batch):
    loss = criterion(model(batch[0]), batch[1])
    (loss * factor).backward()
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
    log.write_text(json.dumps(losses))
    LOGGING
"""
SESSION = """
session = Session(model=model, optimizer=optimizer, data=loader, total_steps=args.steps)
for step, batch in session.steps():
    before_step(step, model, optimizer)
    train_step(batch)
    if is_last(step):
        session.save()
session.close()
"""
TRAINER = """
class Trainer:
    def __init__(self):
        self.output_dir, self.limit = args.output_dir, 0

    def fit(self, attachment):
        attachment._driver.call.skips_checkpoint = False  # it has none of its own to load
        attachment.will_resume()
        arguments = dict(model=model, optimizer=optimizer, data=loader, total_steps=args.steps)
        with attachment.session(**arguments) as session:
            for step, batch in session.steps():
                before_step(step, model, optimizer)
                train_step(batch)
                if is_last(step):
                    session.save()

attached(Trainer())
"""
SAVE_MODEL = """
os.makedirs(args.output_dir, exist_ok=True)
torch.save(model.state_dict(), f"{args.output_dir}/model.pt")
"""


@dataclass(frozen=True)
class Plan:
    """What the user has set up for a launch."""

    # Arguments.
    lr: float = 0.1
    seed: int | None = 0
    gain: float = 1.0
    loss: str = "MSELoss"
    steps: int = 8
    log_every: int = 1
    folder: str = "a"  # may have {job} or {time}
    name: str = "{host}-{job}"

    label: int = 0  # one corrected row of the data
    code: int = 1  # a factor in the script
    logging: int = 0  # a line in the script that changes no result
    module: int = 1  # a factor in a module that it imports
    config: int = 1  # one in a configuration file
    variable: int = 1  # one in the environment
    library: int = 1  # its version

    def differs(self, other):
        return {name for name, value in vars(self).items() if vars(other)[name] != value}


def folder_of(plan, job):
    stamp = f"{time.strftime('%Y-%m-%d')}_10-{job:02}-00"
    return "out/" + plan.folder.format(job=4100 + job, time=stamp)


def arguments_of(plan, job):
    """Each job has its own id, time, host and token."""
    names = "lr", "seed", "gain", "loss", "steps", "log_every"
    return [
        *(f"--{name}={getattr(plan, name)}" for name in names if getattr(plan, name) is not None),
        f"--output_dir={folder_of(plan, job)}",
        "--run_name=" + plan.name.format(host=f"node{job}", job=4100 + job),
        f"--master_addr=node{job}",
        f"--hf_token=made-up-{job}",
    ]


def _library(version):
    """An upgrade adds a field, which changes no result."""

    class Line(torch.nn.Linear):
        def __init__(self, *shape):
            super().__init__(*shape)
            if version > 1:
                self.new_field = False

    module = ModuleType("toy_library")
    module.Line, module.__version__, Line.__module__ = Line, f"{version}.0", "toy_library"
    return module


@contextmanager
def _set_up(plan, loop, job):
    """Writes the project's files, as a checkout would, and gives the script's path."""
    logging = "print('loss', args.log_every, end='')" if plan.logging else "pass"
    files = {
        "train.py": SCRIPT.replace("CODE", str(plan.code)).replace("LOGGING", logging) + loop,
        "toy_module.py": f"SCALE = {plan.module}\n",
        "config.json": json.dumps({"scale": plan.config}),
        "label.csv": str(plan.label),
    }
    for name, text in files.items():
        Path(name).write_text(text)
    variables = {
        "SLURM_JOB_ID": str(4100 + job),
        "HF_TOKEN": f"made-up-{job}",
        "TOY_SCALE": str(plan.variable),
    }
    sys.modules["toy_library"] = _library(plan.library)
    try:
        with (
            patch.dict(os.environ, variables),
            patch("socket.gethostname", lambda: f"node{job}"),
            patch.multiple(sys, path=[os.getcwd(), *sys.path], dont_write_bytecode=True),
        ):
            yield Path("train.py").absolute()
    finally:
        del sys.modules["toy_library"]
        sys.modules.pop("toy_module", None)
        sys.path_importer_cache.pop(os.getcwd(), None)


def weights_of(model):
    return tuple(torch.cat([one.detach().flatten() for one in model.parameters()]).tolist())


def saved_models():
    """The weights in the output folders, by folder."""
    paths = Path("out").glob("*/model.pt")
    states = {one.parent: torch.load(one, weights_only=True) for one in paths}
    return {
        str(folder): (*state["weight"].flatten().tolist(), *state["bias"].tolist())
        for folder, state in states.items()
    }


def plain_result(plan, initial=None):
    """The script's last weights without ftrain.  An unseeded one needs its ``initial`` weights."""

    def plain_session(model, data, total_steps, **_):
        if plan.seed is None:
            torch.nn.utils.vector_to_parameters(torch.tensor(initial), model.parameters())
        batches = list(data)
        steps = [(step, batches[step % len(batches)]) for step in range(total_steps)]
        return SimpleNamespace(steps=lambda: steps, close=lambda: None)

    found = {"Session": plain_session, "before_step": lambda *_: None, "is_last": lambda _: False}
    with TemporaryDirectory() as folder, chdir(folder), _set_up(plan, SESSION, 0) as script:
        execute(script, arguments_of(plan, 0), found)
    return weights_of(found["model"])


def attached(trainer):
    adapter = TrainerAdapter(trainer="a:b", method="fit", connect=lambda *_: lambda fit: fit())
    attachment = Attachment(None, False, {})
    connect(trainer, adapter, attachment)(lambda: trainer.fit(attachment))


@dataclass
class Seen:
    """What the user sees of a launch."""

    refusal: str
    shown: str
    steps: list
    rates: set
    first_weights: tuple  # before the first step, or at the end if there was none
    last_weights: tuple
    stopped: bool
    choices: list


class Watcher:
    """Notes the steps, and stops the job after ``stop_after`` of them."""

    def __init__(self, stop_after):
        self._stop_after, self._steps, self._rates, self._first = stop_after, [], set(), None

    def before_step(self, step, model, optimizer):
        self._first = self._first or weights_of(model)
        if len(self._steps) == self._stop_after:
            raise Stopped
        self._steps.append(step)
        self._rates.add(optimizer.param_groups[0]["lr"])

    def is_last(self, step):
        return len(self._steps) == self._stop_after

    def seen(self, result):
        last = weights_of(result.found["model"])
        found = self._steps, self._rates, self._first or last, last
        return Seen(result.refusal, result.shown, *found, result.stopped, result.choices)


def run_launch(plan, loop, job, flag, stop_after=None, by_hand=False, overrides=False):
    watcher = Watcher(stop_after)
    with _set_up(plan, loop, job) as script:
        result = launch(
            script,
            arguments_of(plan, job),
            flag,
            by_hand=by_hand,
            overrides=overrides,
            Session=ftrain.Session,
            attached=attached,
            before_step=watcher.before_step,
            is_last=watcher.is_last,
        )
    return watcher.seen(result)
