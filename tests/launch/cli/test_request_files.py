"""``ftrain save`` and ``ftrain stop`` without a job, and which requests a launch obeys."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from launching import wait_for

from ftrain.comms.protocol.waits import Wait
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.cli import main, save_and_stop
from ftrain.launch.common.run_files.user_requests import Inbox, requests_folder
from ftrain.launch.common.run_files.waits import recorded
from ftrain.launch.supervisor.scheduler_job import RunEndedError, SchedulerJob
from ftrain.launch.supervisor.user_commands import rendezvous_check

RENDEZVOUS = Wait("rendezvous", "the coordinator")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["stop", "missing"], "there is no run directory"),
        (["stop", "."], "is not a run directory"),
        (["stop", "ended"], "no job runs in ended"),
        (["save", ""], "RUN_DIR is empty"),
        (["save", "s3://bucket/run"], "one of the job's hosts"),
        (["save", "ended", "--timeout", "soon"], "--timeout needs a time"),
    ],
)
def test_bad_input(tmp_path, monkeypatch, capsys, words, message):
    (tmp_path / "ended/state").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(save_and_stop, "_ABSENT_S", 0.0)
    assert main(words) == 2
    assert message in capsys.readouterr().err


def test_only_a_request_that_is_still_being_rewritten_counts(tmp_path):
    inbox = Inbox(tmp_path)
    inbox.read()
    folder = requests_folder(tmp_path)
    (folder / "garbage.request").write_bytes(b"\xff")
    (folder / "killed.request").write_text('{"action": "stop", "beat": 4}')
    (folder / "live.request").write_text('{"action": "stop", "beat": 4}')
    assert not inbox.read()
    (folder / "live.request").write_text('{"action": "stop", "beat": 5}')
    assert list(inbox.read()) == ["live"]


def test_a_launch_that_does_not_answer_is_a_timeout(tmp_path, capsys):
    with recorded(tmp_path, RENDEZVOUS):
        assert main(["stop", str(tmp_path), "--timeout", "0.5"]) == 1
    assert "has not answered" in capsys.readouterr().err


def test_a_launch_whose_first_file_comes_late_is_found(tmp_path, monkeypatch):
    looks = iter([False, True])
    monkeypatch.setattr(save_and_stop, "_is_running", lambda directory: next(looks))
    assert len(save_and_stop._exchanges("stop", tmp_path)) == 1


@pytest.mark.slow
def test_a_stop_reaches_each_host_that_waits_for_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(save_and_stop, "_EXIT_S", 2.0)
    with ThreadPoolExecutor() as pool, recorded(tmp_path, RENDEZVOUS):
        command = pool.submit(main, ["stop", str(tmp_path), "--timeout", "2m"])
        for _ in range(2):
            scheduled = SchedulerJob(FtrainConfig(), tmp_path, ["train.py"], "")
            with pytest.raises(RunEndedError) as raised:
                wait_for(rendezvous_check(tmp_path, scheduled))
            assert raised.value.end.exit_code == 79
    assert command.result() == 0
    assert not list(requests_folder(tmp_path).iterdir())
