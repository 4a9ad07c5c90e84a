"""Which steps the trackers log again after a restart.  test_tracker_launches.py has the jobs."""

import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan, Skip, VersionId
from ftrain.runtime.extensions.trackers import history as history_module
from ftrain.runtime.extensions.trackers.history import FOLDER, History, forget_logged_values
from ftrain.runtime.extensions.trackers.tool_outputs import wrap_lightning_cli
from ftrain.runtime.extensions.trackers.wrapping import PATCHES


@pytest.fixture(autouse=True)
def _local(tmp_path, monkeypatch):
    for name in ("CACHE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"WANDB_{name}_DIR", str(tmp_path / "home"))
    monkeypatch.setenv("WANDB_MODE", "offline")


def attempt(folder, first, last, level=RestoreLevel.MEMORY, **plan):
    """The steps whose value gets through in an attempt that trains from ``first`` to ``last``."""
    plan = RestorePlan(level, VersionId(1, first), **plan)
    history, passed = History(folder / FOLDER / "seed", 0, plan), []
    history.restored(first, plan)
    for step in range(first, last):
        history.step_began(step)
        pending = history.unlogged("W&B", "run", ["loss"])
        passed += [step] * len(pending.keys)
        pending.logged()
        history.step_ended(step + 1)
    history.close()
    return passed


def test_repeated_steps_are_logged_again_only_if_their_values_are_new(tmp_path, capsys):
    assert attempt(tmp_path, 0, 6) == [0, 1, 2, 3, 4, 5]
    assert attempt(tmp_path, 1, 3) == []
    assert attempt(tmp_path, 2, 7) == [6]
    assert "W&B has the values of the repeated steps" in capsys.readouterr().err
    assert attempt(tmp_path, 5, 7, replay_until=6) == [5, 6]
    assert attempt(tmp_path, 5, 8) == [7]
    skips = (Skip(5, 1),)
    assert attempt(tmp_path, 6, 8, skips=skips) == [6, 7]
    forget_logged_values(tmp_path)
    assert attempt(tmp_path, 7, 8, skips=skips) == [7]


def test_steps_that_are_repeated_before_a_failed_or_skipped_one_are_not_logged_again(tmp_path):
    assert len(attempt(tmp_path, 0, 302)) == 302
    assert attempt(tmp_path, 10, 302, replay_from=300, replay_until=301) == [300, 301]
    skips = (Skip(300, 2),)
    assert attempt(tmp_path, 10, 400, replay_until=302, skips=skips) == [*range(300, 400)]
    rewound = (*skips, Skip(370, 30))
    assert attempt(tmp_path, 10, 372, skips=rewound) == [370, 371]
    withdrawn = (Skip(370, 30), Skip(500, 1))
    assert attempt(tmp_path, 10, 303, skips=withdrawn) == [300, 301, 302]


def test_a_replay_from_a_checkpoint_is_logged_again_because_any_step_may_have_failed(tmp_path):
    attempt(tmp_path, 0, 6)
    replay = {"replay_from": 5, "replay_until": 5}
    assert attempt(tmp_path, 2, 6, RestoreLevel.DURABLE, **replay) == [2, 3, 4, 5]


def test_a_record_of_an_earlier_release_has_only_the_number_of_skips(tmp_path):
    attempt(tmp_path, 0, 6)
    (path,) = tmp_path.glob(f"{FOLDER}/seed/*.logged")
    path.write_text('{"newest":{"loss":[11,1]},"skips":1,"replay_until":-1}')
    assert attempt(tmp_path, 3, 6, skips=(Skip(1),)) == []
    assert attempt(tmp_path, 3, 6, skips=(Skip(1), Skip(5))) == [3, 4, 5]


@pytest.mark.slow
def test_lightning_cli_overwrites_only_the_config_of_an_earlier_attempt(tmp_path):
    from lightning.pytorch import cli

    def attempt(run):
        history = History(tmp_path / run, 0, RestorePlan(RestoreLevel.MEMORY, VersionId(1, 1)))
        parser = SimpleNamespace(save=lambda config, path, **_: Path(path).write_text(config))
        strategy = SimpleNamespace(broadcast=lambda value: value)
        folders = {"log_dir": str(tmp_path), "default_root_dir": str(tmp_path)}
        trainer = SimpleNamespace(**folders, is_global_zero=True, strategy=strategy)
        with PATCHES, closing(history):
            wrap_lightning_cli(history, cli)
            try:
                cli.SaveConfigCallback(parser, run).setup(trainer, None, "fit")
            finally:
                history.accept()

    attempt("first")
    attempt("first")
    for _ in range(2):
        with pytest.raises(RuntimeError, match="to NOT exist"):
            attempt("other")
    assert (tmp_path / "config.yaml").read_text() == "first"


def test_a_run_directory_that_can_not_be_written_does_not_stop_logging(tmp_path, capsys):
    (tmp_path / FOLDER).touch()
    assert attempt(tmp_path, 0, 3) == [0, 1, 2]
    assert capsys.readouterr().err.count("can't be written") == 1


def test_a_stalled_run_directory_stalls_no_call_and_gets_the_newest_record(
    tmp_path, capsys, monkeypatch
):
    """Opening a FIFO blocks until its other end is open."""
    plan = RestorePlan(RestoreLevel.MEMORY, VersionId(1, 0))
    with closing(History(tmp_path / FOLDER / "seed", 0, plan)) as history:
        history.remember("folder", "a long name")
        history.remember("folder", "short")
        assert history.recall("folder") == "short"
        (fifo,) = tmp_path.glob(f"{FOLDER}/seed/*.id")
        fifo.unlink()
        os.mkfifo(fifo)
        with monkeypatch.context() as patch:
            patch.setattr(history_module, "_STALL_S", 0.05)
            assert history.recall("folder") == ""
            for step in range(3):
                history.step_began(step)
                pending = history.unlogged("W&B", "run", ["loss"])
                assert list(pending.keys) == ["loss"]
                pending.logged()
        assert not list(tmp_path.glob(f"{FOLDER}/seed/*.logged"))
        fifo.write_bytes(b"")
    assert capsys.readouterr().err.count("does not respond") == 1
    assert attempt(tmp_path, 0, 4) == [3]


@pytest.mark.parametrize("replay", [False, True])
def test_values_in_a_queue_are_passed_again_after_a_rollback_only_for_a_replay(tmp_path, replay):
    plan = RestorePlan(RestoreLevel.MEMORY, VersionId(1, 0))
    again = {"replay_until": 1} if replay else {}
    with closing(History(tmp_path / FOLDER / "seed", 0, plan)) as history:
        history.step_began(0)
        queued = history.unlogged("W&B", "run", ["loss"])
        history.restored(0, RestorePlan(RestoreLevel.MEMORY, VersionId(1, 0), **again))
        history.step_began(0)
        assert bool(history.unlogged("W&B", "run", ["loss"]).keys) == replay
        queued.logged()
    assert attempt(tmp_path, 0, 1, **again) == ([0] if replay else [])
