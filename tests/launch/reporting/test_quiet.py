"""What a job prints once, what its summary says, and that Git ignores its run directory."""

import subprocess
import sys
import warnings
from collections import Counter
from types import SimpleNamespace

import pytest

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.files.run_files import make_run_directory
from ftrain.comms.protocol.messages import Notice
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.agent.fork_server_client import ForkServerClient
from ftrain.launch.common.run_files.run_directory import open_run_directory
from ftrain.launch.coordinator.repeats import RepeatedNotices
from ftrain.launch.reporting.summary import Account
from ftrain.launch.supervisor.fleet import _lock_directory
from ftrain.launch.supervisor.secret_file import shared_secret
from ftrain.launch.worker.messages import Preloading
from ftrain.runtime.base import notices

SCRIPT = SimpleNamespace(path="/train.py", digest="", stem="train", name="train.py")


@pytest.mark.parametrize(
    ("fields", "now_s", "text"),
    [
        ({}, 7.0, "200 steps in 7.0 s; no incidents"),
        ({"first_step": 150}, 7.0, "50 steps in 7.0 s, up to step 200; no incidents"),
        ({"counted_step": 12}, 7.0, "12 optimizer steps in 7.0 s; no incidents"),
        ({"counted_step": 0}, 5000.0, "ran for 1.4 h; no incidents"),
        ({}, 1000.0, "200 steps in 16.7 min; no incidents; goodput 99.5 %"),
    ],
)
def test_the_summary_of_a_healthy_launch_is_one_line(fields, now_s, text):
    account = Account(began_s=0.0, running_s=5.0, step=200, **fields)
    assert account.brief(now_s, 0, "run") == f"summary: {text}"


def test_the_summary_after_an_incident_has_a_failed_check_and_points_to_the_report():
    account = Account(began_s=0.0, running_s=5.0, step=200, checks=Counter(differs=1))
    account.count(restart_s=0.5, steps_recomputed=6)
    assert account.brief(9.0, 1, "my run").splitlines() == [
        "summary: 200 steps in 9.0 s; 1 incident, 1 restart, 6 steps recomputed; "
        "restart checks: 1 DIFFERS",
        "  details: ftrain report 'my run'",
    ]


def test_a_warning_of_all_nodes_is_shown_once_and_again_when_its_cause_returns():
    repeats = RepeatedNotices()

    def shown(node, now_s, kind="warning", **data):
        return repeats.is_new(Notice(kind, f"node {node}: {kind}", data), node, now_s)

    assert [shown(node, 0) for node in range(3)] == [True, False, False]
    assert [shown(node, 5) for node in (1, 0, 2)] == [True, False, False]
    assert shown(3, 3600)  # another node has the trouble much later
    assert [shown(node, 9000 * node, "info", once=True) for node in (0, 0, 1)] == [
        True,
        False,
        False,
    ]
    assert [shown(node, 0, "repair") for node in range(2)] == [True, True]


def test_an_import_that_is_not_preloaded_is_not_named_again_as_a_late_import():
    said = []
    client = object.__new__(ForkServerClient)
    client._notify = lambda kind, text, once: said.append(text)
    client._importing = Preloading(2, "from library.trainer import Trainer")
    client._import_timer = None
    client._excluded_packages = set()
    client._process = SimpleNamespace(kill=lambda: None)
    client._exclude_import("reads RANK")
    client._report_skipped({"library.trainer": "reads RANK"})
    assert len(said) == 1
    client._report_skipped({"library": "reads RANK", "other": "starts a thread"})
    assert said[1].startswith(
        "each restart repeats `import other`, because it starts a thread. For"
    )


@pytest.fixture
def process(tmp_path, monkeypatch, capfd):
    """Makes this process a new rank of a launch."""
    (tmp_path / "state").mkdir()

    def become(rank, epoch=1, launch="a", **settings):
        context = SimpleNamespace(
            run_dir=tmp_path,
            epoch=epoch,
            formation=SimpleNamespace(launch=launch, warm_up=False),
            config=FtrainConfig(launch=LaunchConfig(**settings)),
        )
        place = RankEnvironment(rank=rank, local_world_size=2, context=context)
        monkeypatch.setattr(notices, "rank_environment", lambda: place)
        monkeypatch.setattr(notices, "_counts", Counter())
        monkeypatch.setattr(sys, "stderr", sys.__stderr__)

    return become


def is_shown(capfd):
    notices.show_once("a warning")
    sys.stderr.flush()
    return capfd.readouterr().err == "ftrain: a warning\n"


def test_a_message_of_the_ranks_is_shown_once_in_a_launch(process, capfd):
    found = []
    for rank, epoch, launch in ((1, 1, "a"), (0, 1, "a"), (0, 2, "a"), (0, 3, "b")):
        process(rank, epoch, launch)
        found.append(is_shown(capfd))
    assert found == [True, False, False, True]
    process(0, 4, "b")
    assert [is_shown(capfd), is_shown(capfd)] == [False, True]  # its cause has returned


@pytest.mark.parametrize(("other", "settings"), [(1, {"tee": "0:3,1:0"}), (2, {})])
def test_a_rank_that_the_user_may_not_see_hides_nothing(process, capfd, other, settings):
    for rank in (other, 0):
        process(rank, **settings)
        assert is_shown(capfd)


def test_a_message_is_shown_if_the_run_directory_is_gone(process, capfd, tmp_path):
    (tmp_path / "state").rmdir()
    for rank in (0, 1):
        process(rank)
        assert is_shown(capfd)


def test_only_ftrains_own_python_warnings_are_shown_once(process):
    shown = []
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *details: shown.append(str(message))
        notices.show_python_warnings_once()
        for rank, action in ((1, "ignore"), (0, "always"), (1, "always")):
            process(rank)
            warnings.simplefilter(action)
            for module in ("ftrain.runtime.session", "script"):
                exec("warnings.warn(__name__)", {"__name__": module, "warnings": warnings})
    assert shown == ["ftrain.runtime.session", "script", "script"]


@pytest.fixture
def untracked(tmp_path):
    """Makes ``tmp_path`` a repository; returns a function that lists what Git would add."""
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    command = "git", "status", "--porcelain", "--untracked-files=all"
    return lambda: subprocess.check_output(command, cwd=tmp_path, text=True).split()[1::2]


@pytest.mark.parametrize(
    "create",
    [
        lambda path: open_run_directory(path, SCRIPT, world_size=1).close(),
        shared_secret,
        lambda path: _lock_directory(path / "fleet"),
    ],
    ids=["job", "several hosts", "replica groups"],
)
def test_git_ignores_a_new_run_directory(tmp_path, untracked, create):
    run = tmp_path / "ftrain-runs" / "train"
    create(run)
    (run / "job.json").write_text("secret")
    (run.parent / "notes.txt").write_text("the user's")
    assert untracked() == ["ftrain-runs/notes.txt"]


def test_a_directory_that_exists_is_left_as_it_is(tmp_path, untracked):
    for name in ("empty", "own"):
        (tmp_path / name).mkdir()
    (tmp_path / "own" / ".gitignore").write_text("*.pt\n")
    for path in (tmp_path, tmp_path / "empty", tmp_path / "own"):
        make_run_directory(path)
    (tmp_path / "empty" / "train.py").touch()
    assert untracked() == ["empty/train.py", "own/.gitignore"]
    assert (tmp_path / "own" / ".gitignore").read_text() == "*.pt\n"
