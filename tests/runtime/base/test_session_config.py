"""``Session(config=...)`` under plain python, and in a script that is a Hydra app itself."""

import pytest
from forked_script import imported, python

from ftrain.checkpoint.storage.durable import DurableStore

HEAD = """
import os, pathlib, torch, ftrain
def train(config, steps=7):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ftrain.Session(model=model, optimizer=optimizer, total_steps=steps, config=config) as s:
        print("from", s.step)
        for _ in s.steps():
            model(torch.ones(4)).sum().backward(); optimizer.step()
"""
SETTINGS = "launch: {run_dir: run}\ncheckpoint: {every_steps: 2, keep_last: 3}\n"


@pytest.fixture(scope="module", autouse=True)
def warm():
    with imported():
        yield


def run(folder, body, *arguments):
    (folder / "job.py").write_text(HEAD + body)
    return python(folder, str(folder / "job.py"), *arguments)


def saved(directory):
    return sorted(version.step for version in DurableStore(directory).survey().versions)


@pytest.mark.slow
def test_settings_take_effect_or_are_named(tmp_path):
    (tmp_path / "a.yml").write_text(SETTINGS + "detection: {hang_s: 1m}\nsnapshot: off")
    body = """
train(pathlib.Path("a.yml"), 3)
train("a.yml")
train("a.yml")
train(["a.yml", "checkpoint.dir=other", "checkpoint.keep_last=1"])
train({"checkpoint": False, "launch": {"run_dir": pathlib.Path("none")}})
train({"checkpoint": {"keep_lats": 1}})
"""
    done = run(tmp_path, body)
    assert done.stdout.split()[1::2] == ["0", "3", "7", "0", "0"], done.stderr
    assert saved(tmp_path / "run/checkpoints") == [4, 6, 7]
    assert saved(tmp_path / "other") == [7]
    assert saved(tmp_path / "none/checkpoints") == []
    assert not (tmp_path / "ftrain-runs").exists()
    assert "sets detection.hang_s: no effect without `ftrain launch`" in done.stderr
    assert done.stderr.count("To train from step 0, add launch.run=new to config=") == 1
    assert "did you mean 'checkpoint.keep_last'" in done.stderr


@pytest.mark.slow
def test_a_hydra_sweep_gives_each_run_its_directory(tmp_path):
    body = """
import hydra
from hydra.core.config_store import ConfigStore
ours = {"launch": {"run_dir": "run${every}"}, "checkpoint": {"every_steps": "${every}"}}
ConfigStore.instance().store("config", {"every": 1, "ftrain": ours})
ConfigStore.instance().store("default", {"path": "the script's own"}, group="checkpoint")
@hydra.main(config_name="config")
def main(cfg):
    train(cfg.ftrain)
    assert hydra.compose("config").every == 1
main()
"""
    done = run(tmp_path, body, "-m", "every=3,5,3")
    assert done.stdout.count("from 0") == 2, done.stderr
    assert [saved(tmp_path / f"run{n}/checkpoints") for n in (3, 5)] == [[6, 7], [5, 7]]
    assert "each run of a sweep" in done.stderr  # the third would resume the first


def test_an_object_with_state_named_config_is_saved(tmp_path):
    body = """
class Settings(dict):
    def state_dict(self): return dict(self)
    def load_state_dict(self, state): self.update(state)
train(Settings(lr=3), 2)
train(restored := Settings(), 4)
print(restored)
"""
    done = run(tmp_path, body)
    assert done.stdout.endswith("from 2\n{'lr': 3}\n"), done.stderr
