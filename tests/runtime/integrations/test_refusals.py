"""What ``ftrain.attach`` refuses before any training, and what it does without a launcher."""

import re
import shutil
import sys
import tomllib
from subprocess import PIPE, CompletedProcess
from types import SimpleNamespace

import pytest
from framework_runs import FRAMEWORKS, start_python
from locations import ROOT
from packaging.requirements import Requirement

import ftrain
from ftrain.runtime.base.patching.catalog import missing
from ftrain.runtime.integrations.versions import require_version, requirement

SCRIPT = """
import os, signal, sys
import pytest, torch, transformers, ftrain
import pytorch_lightning as pl

def refused(text):
    return pytest.raises(ftrain.SessionError, match=text)

class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(4, 1))

    def forward(self, x):
        return {"loss": self.layers(x).square().mean()}

    def training_step(self, batch):
        if self.global_step == stop_at:
            os.kill(os.getpid(), signal.SIGTERM)
        return self(batch)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

def out_of_memory(*_):
    raise torch.OutOfMemoryError("CUDA out of memory.")

def lightning(kind=pl.Trainer, **more):
    quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
    return kind(accelerator="cpu", max_epochs=40, **quiet, **more)

def huggingface(kind=transformers.Trainer, **more):
    arguments = transformers.TrainingArguments("out", use_cpu=True, max_steps=2, **more)
    return kind(Net(), arguments, train_dataset=[{"x": torch.ones(4)}] * 8)

def fit(trainer):
    model = Net()
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(samples, 4), 2, shuffle=True))
    print("WEIGHTS", trainer.global_step, model.layers[1].weight.tolist())

samples = 12 if open("mode").read() == "other data" else 10
stop_at = 7 if open("mode").read() == "stop" else -1
if open("mode").read() == "plain":
    fit(lightning())
elif open("mode").read() != "refusals":
    fit(ftrain.attach(lightning()))
else:
    from ftrain.runtime.base.patching.catalog import Feature, missing
    from ftrain.runtime.integrations.versions import _NEEDED
    for package in _NEEDED.keys() - {"torchtitan"}:  # what an older version is asked for exists
        assert not missing(Feature(package, _NEEDED[package]))
    with refused("ddp_spawn is not supported"):
        ftrain.attach(lightning(strategy="ddp_spawn", devices=2))
    with refused("StochasticWeightAveraging is not supported"):
        ftrain.attach(lightning(callbacks=[pl.callbacks.StochasticWeightAveraging(0.1)]))
    trainer = lightning()
    trainer._accelerator_connector.strategy = object.__new__(pl.strategies.XLAStrategy)
    with refused("XLAStrategy is not supported"):
        ftrain.attach(trainer)
    with refused("auto_find_batch_size is not supported"):
        ftrain.attach(huggingface(auto_find_batch_size=True))
    with refused("optim='adalomo'"):
        ftrain.attach(huggingface(optim="adalomo"))
    with refused("the class Trainer"):
        ftrain.attach(transformers.Trainer)
    with refused("total_steps=…. is not an option"):
        ftrain.attach(huggingface(), total_steps=3)

    constant = {"launch": {"run_dir": "constant", "global_accumulation": 2}}
    split = huggingface(accelerator_config={"split_batches": True})
    with refused("global_accumulation can't be used with split_batches"):
        ftrain.attach(split, config=constant).train()
    scheduled = lightning(callbacks=[pl.callbacks.GradientAccumulationScheduler({0: 2})])
    with refused("global_accumulation can't be used with GradientAccumulationScheduler"):
        fit(ftrain.attach(scheduled, config=constant))

    class OwnLoop(transformers.Trainer):
        def _inner_training_loop(self, **_):
            self.training_step(self.model, {"x": torch.ones(4)})

    with refused("bypassed"):
        ftrain.attach(huggingface(OwnLoop)).train()

    def in_run(name, trainer):
        return ftrain.attach(trainer, config={"launch": {"run_dir": name}})

    def update(model):
        model.train()
        model(torch.ones(4))["loss"].backward()
        torch.optim.SGD(model.parameters(), 0.1).step()

    class Silent(transformers.Trainer):
        def __init__(self, *arguments, **named):
            super().__init__(*arguments, **named)

        def train(self):
            self.model.train()
            update(self.model)

    class LikePPO(Silent):
        def train(self):
            self.callback_handler.on_train_begin(self.args, self.state, self.control)

    class Inner(transformers.Trainer):
        def _inner_training_loop(self, **_):
            update(self.model)

    for kind in (Silent, LikePPO, Inner):
        with refused(f"{kind.__name__}.[a-z_]+.. has a training loop of its own"):
            in_run("own", huggingface(kind)).train()

    class Before(transformers.Trainer):
        def train(self):
            update(self.model)
            return self.inherited()

        @torch.enable_grad()
        def inherited(self):
            return super().train()

    class ByName(transformers.Trainer):
        def train(self):
            update(self.model)
            return transformers.Trainer.train(self)

    class Twice(transformers.Trainer):
        def train(self):
            super().train()
            return super().train()

    class Ordinary(transformers.Trainer):
        def train(self, *arguments, **named):
            return super().train(*arguments, **named)

    class Nothing(transformers.Trainer):
        def train(self):
            pass

    for kind in (Before, ByName, Twice, Ordinary):
        assert in_run(kind.__name__, huggingface(kind)).train().global_step == 2
    in_run("nothing", huggingface(Nothing)).train()
    update(Net())  # no hook is left

    class OwnFit(pl.Trainer):
        def fit(self, model, loader):
            update(model)

    class OrdinaryFit(pl.Trainer):
        def fit(self, model, loader):
            super().fit(model, loader)

    class OwnEpoch(pl.loops._TrainingEpochLoop):
        def run(self, fetcher):
            update(self.trainer.lightning_module)

    with refused("OwnFit.fit.. has a training loop of its own"):
        in_run("own", lightning(OwnFit)).fit(Net(), None)
    trainer = lightning()
    trainer.fit_loop.epoch_loop = OwnEpoch(trainer)
    with refused("OwnEpoch.run.. has a training loop of its own"):
        fit(in_run("own epoch", trainer))
    fit(in_run("fit", lightning(OrdinaryFit)))
    tuner, model = pl.tuner.Tuner(in_run("tuned", lightning())), Net()
    model.lr = 0.1
    with refused("LearningRateFinder is not supported"):
        tuner.lr_find(model, torch.utils.data.DataLoader(torch.ones(8, 4), 2))

    from accelerate.utils import find_executable_batch_size

    @find_executable_batch_size(starting_batch_size=8)
    def search(size, trainer):
        trainer.train()

    trainer = in_run("search", huggingface())
    trainer.model.register_forward_hook(out_of_memory)
    with refused("find_executable_batch_size is not supported"):
        search(trainer)

    trainer = in_run("other", huggingface())
    with refused("called twice"):
        ftrain.attach(trainer)
    with refused("hyperparameter_search"):
        trainer.train(trial={})
    assert trainer.train().global_step == 2
    with refused("a second time"):
        trainer.train()
"""


def python(folder, mode):
    (folder / "mode").write_text(mode)  # no argument, so that the command stays the same
    with start_python(folder, stdout=PIPE, stderr=PIPE, text=True) as process:
        output = process.communicate()
    return CompletedProcess(mode, process.returncode, *output)


@pytest.mark.slow
def test_with_the_real_frameworks_under_plain_python(tmp_path, warm_imports):
    (tmp_path / "train.py").write_text(SCRIPT)
    with warm_imports(*FRAMEWORKS):
        refusals, plain, stopped = (python(tmp_path, one) for one in ("refusals", "plain", "stop"))
        shutil.copytree(tmp_path, tmp_path / "copy")
        resumed, changed = python(tmp_path, "resume"), python(tmp_path / "copy", "other data")
    assert refusals.returncode == 0, refusals.stderr
    outside = re.findall(r"(\w+)\.\w+\(\) makes optimizer steps outside", refusals.stderr)
    assert outside == ["Before", "ByName", "Twice"]
    assert re.findall(r"(\w+)\.\w+\(\) has returned without", refusals.stderr) == ["Nothing"]
    assert (stopped.returncode, "WEIGHTS" in stopped.stdout) == (75, False), stopped.stderr
    assert "resumes at step" in resumed.stderr
    assert "the dataset" not in resumed.stderr
    assert "the dataset has changed: it has 12 samples, and had 10" in changed.stderr
    assert "WEIGHTS 200" in plain.stdout
    assert resumed.stdout.splitlines()[-1] == plain.stdout.splitlines()[-1]


def test_another_object_is_refused():
    with pytest.raises(ftrain.SessionError, match="got a dict"):
        ftrain.attach({})
    with pytest.raises(ftrain.SessionError, match=r"function <lambda>, .* launch with --attach"):
        ftrain.attach(lambda: None)


@pytest.mark.parametrize("version", ["4.57.1", "5.2.0", "unknown"])
def test_an_older_version_is_refused_only_if_it_lacks_an_interface(
    monkeypatch, capsys, request, version
):
    trainer = SimpleNamespace(Trainer=type("Trainer", (), {}))
    monkeypatch.setitem(sys.modules, "transformers", SimpleNamespace(__version__=version))
    monkeypatch.setitem(sys.modules, "transformers.trainer", trainer)
    request.addfinalizer(missing.cache_clear)
    with pytest.raises(ftrain.SessionError) as refusal:
        require_version("transformers")
    assert str(refusal.value) == (
        f"transformers {version} is not supported: it has no transformers.trainer.Trainer."
        "_run_epoch, which ftrain needs. pip install 'transformers>=5.3,<6'"
    )
    missing.cache_clear()
    trainer.Trainer._run_epoch = print
    require_version("transformers")
    relation = "not among" if version == "unknown" else "older than"
    assert f"transformers {version} is {relation} the tested versions" in capsys.readouterr().err


@pytest.mark.parametrize(
    "pin", ["deepspeed 0.18.4", "deepspeed 0.19.9", "trl 0.24.0", "trl 0.29.1", "trl 1.14.1"]
)
def test_versions_that_llama_factory_swift_and_axolotl_install_are_accepted(
    monkeypatch, capsys, pin
):
    package, version = pin.split()
    monkeypatch.setitem(sys.modules, package, SimpleNamespace(__version__=version))
    require_version(package)
    assert capsys.readouterr().err == ""
    (wanted,) = (one for one in map(Requirement, extras()[package]) if one.name == package)
    assert version in wanted.specifier


def extras():
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]


def test_the_extras_and_the_manual_state_the_supported_ranges():
    for package in ("transformers", "accelerate", "lightning"):
        assert requirement(package) in extras()[package]
        assert requirement(package) in (ROOT / "docs/reference/support.md").read_text()
