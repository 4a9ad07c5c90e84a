"""A restart continues the folders and logs of LLaMA-Factory, ms-swift and axolotl.

These tools can't be installed in CI, so the tests imitate the functions that ftrain wraps.
tests/tools/run.py runs the real ones.
"""

import datetime
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan, VersionId
from ftrain.runtime.base.patching.catalog import TRACKERS
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.trackers import tool_outputs, wrapping
from ftrain.runtime.extensions.trackers.history import History

MODULES = "llamafactory.train.callbacks swift.utils.utils swift.utils.io_utils axolotl.utils.tee"
MODULES += " swift.utils.tb_utils"


class Config(dict):
    __getattr__ = dict.get


def append(path, text):
    with open(path, "a") as file:
        file.write(text)


def imitation(day):
    """One module with the functions of all three tools, as a process imports it on ``day``."""
    module = ModuleType("tools")
    module.TRAINER_LOG = "trainer_log.jsonl"
    module.dt = SimpleNamespace(
        datetime=SimpleNamespace(now=lambda: datetime.datetime(2001, 1, day))
    )

    class LogCallback:
        thread_pool = None

        def on_init_end(self, args):
            if args.overwrite_output_dir:
                Path(args.output_dir, module.TRAINER_LOG).unlink(missing_ok=True)

        def on_log(self, args, step):
            self.thread_pool.submit(append, Path(args.output_dir, module.TRAINER_LOG), f"{step} ")

    class JsonlWriter(SimpleNamespace):
        def _write_buffer(self, text):
            append(self.fpath, text)

    def add_version_to_work_dir(folder):
        return f"{folder}/v{module._get_version(folder)}-{module.dt.datetime.now().isoformat()}"

    def prepare_debug_log(cfg):
        path = Path(cfg.output_dir, "debug.log")
        if not cfg.auto_resume_from_checkpoints:
            path.unlink(missing_ok=True)
        return path

    module.read_tensorboard_file = lambda path: {"loss": Path(path).read_text().split()}
    module._get_version = lambda folder: len(os.listdir(folder))
    for one in (LogCallback, JsonlWriter, add_version_to_work_dir, prepare_debug_log):
        setattr(module, one.__name__, one)
    return module


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    """Yields the tools of a process that trains from ``first`` to ``last``, and its steps."""
    monkeypatch.chdir(tmp_path)
    os.mkdir("out")

    @contextmanager
    def attempt(first, last, run="first"):
        plan = RestorePlan(RestoreLevel.MEMORY, VersionId(1, first) if first else None)
        history, tools = History(tmp_path / run, 0, plan), imitation(day=first + 1)

        def steps():
            history.restored(first, plan)
            for step in range(first, last):
                history.step_began(step)
                yield step + 1
                history.step_ended(step + 1)

        with closing(history), Patches(TRACKERS) as patches:
            for module in (tool_outputs, wrapping):
                monkeypatch.setattr(module, "PATCHES", patches)
            for name in MODULES.split():
                monkeypatch.setitem(sys.modules, name, tools)
            tool_outputs.follow(history)
            yield tools, steps()

    return attempt


def test_llamafactory_keeps_its_log_until_a_new_run(attempt):
    def train(*where):
        args = SimpleNamespace(output_dir="out", overwrite_output_dir=True)
        with attempt(*where) as (tools, steps), ThreadPoolExecutor(1) as pool:
            (callback := tools.LogCallback()).on_init_end(args)
            callback.thread_pool = pool
            for step in steps:
                callback.on_log(args, step)
        assert args.overwrite_output_dir
        return Path("out/trainer_log.jsonl").read_text()

    assert train(0, 2) == "1 2 "
    assert train(0, 5) == "1 2 3 4 5 "  # there was no snapshot yet
    assert train(3, 7) == "1 2 3 4 5 6 7 "
    assert train(0, 1, "second") == "1 "


def test_swift_keeps_its_folder_until_a_new_run(attempt):
    def train(*where, fails_in=None):
        with attempt(*where) as (tools, steps):
            os.makedirs(folder := tools.add_version_to_work_dir("out"), exist_ok=True)
            writer = tools.JsonlWriter(fpath=f"{folder}/logging.jsonl")
            for step in steps:
                writer._write_buffer("summary: end " if step == fails_in else f"loss: {step} ")
            assert tools.dt.datetime.now().year == 2001  # the clock is the module's own again
        logs = Path("out").glob("*/*")
        return {one.parent.name[:2]: " ".join(one.read_text().split()[1::2]) for one in logs}

    train(0, 6, fails_in=6)
    assert train(3, 7) == {"v0": "1 2 3 4 5 end 6 7"}
    assert len(os.listdir("out")) == 1
    assert train(0, 1, "second") == {"v0": "1 2 3 4 5 end 6 7", "v1": "1"}


def test_axolotl_keeps_its_copy_of_the_output_until_a_new_run(attempt):
    def train(first, run="first"):
        with attempt(first, 8, run) as (tools, _):
            append(path := tools.prepare_debug_log(cfg := Config(output_dir="out")), f"{first} ")
        assert cfg == {"output_dir": "out"}  # or axolotl would load a checkpoint of its own
        return path.read_text()

    assert [train(0), train(3), train(0, "second")] == ["0 ", "0 3 ", "0 "]


def test_only_the_first_rank_of_axolotl_deletes_that_copy(attempt, monkeypatch):
    Path("out/debug.log").write_text("of rank 0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", "1")
    with attempt(0, 8) as (tools, _):
        assert tools.prepare_debug_log(Config(output_dir="out")).read_text() == "of rank 0"


def test_swift_plots_the_values_of_all_attempts(attempt):
    for name, values in (("events.out.tfevents.2", "3 4"), ("events.out.tfevents.1", "1 2")):
        Path("out", name).write_text(values)
    with attempt(2, 4) as (tools, _):
        assert tools.read_tensorboard_file("out/events.out.tfevents.2") == {"loss": [*"1234"]}
