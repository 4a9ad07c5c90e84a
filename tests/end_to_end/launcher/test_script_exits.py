"""How scripts end under ``ftrain launch``: finalizers, own signal handlers and exit codes."""

import os
import signal
import subprocess
import zipfile

import pytest
from launching import launched, wait_for

from ftrain.launch.cli import main
from ftrain.recovery.node_file import node_file_path, read_node_file

pytestmark = pytest.mark.end_to_end

FINALIZERS = """
import atexit, ctypes, threading, time, torch, ftrain
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
class Model(torch.nn.Linear):
    pass
def main():
    model = Model(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    for _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=3).steps():
        torch.distributed.all_reduce(torch.ones(1))
        optimizer.step()
    model.writer = torch._C.PyTorchFileWriter(f"archive{rank}")  # its destructor completes it
    model.writer.write_record("in", b"e", 1)
main()
def slowly(name):
    time.sleep(3)
    open(name, "w").close()
libc = ctypes.CDLL(None)
if rank == 0:
    threading.Thread(target=slowly, args=["thread"]).start()
    atexit.register(slowly, "atexit")
else:
    libc["__cxa_atexit"](libc.pause if rank == 1 else libc.abort, None, None)
"""


def test_only_native_finalizers_have_a_limit_and_they_fail_no_job(tmp_path):
    options = ("--nproc-per-node=3", "--max-restarts=0", "detection.stop_timeout_s=2")
    with launched(tmp_path, FINALIZERS, *options) as launch:
        assert launch.wait() == 0
    assert (tmp_path / "thread").exists()
    assert (tmp_path / "atexit").exists()
    assert all(zipfile.is_zipfile(tmp_path / f"archive{rank}") for rank in range(3))
    said = "rank {}'s script has ended well, but its native finalizers "
    assert said.format(0) not in launch.shown
    assert said.format(1) + "were killed after 2 s" in launch.shown
    assert said.format(2) + "have crashed (SIGABRT)" in launch.shown
    assert launch.events("incident") == []


SAVES = """
import os, pathlib, signal, sys, time, torch
rank = os.environ["RANK"]
def save(name):
    time.sleep(SAVE_S if rank == "0" else 0)
    pathlib.Path(f"saved{rank}").write_text(name)
    sys.exit(0)
for name in HANDLED:
    signal.signal(signal.Signals[name], lambda number, _: save(signal.Signals(number).name))
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
try:
    for _ in range(STEPS):
        torch.ones(1, requires_grad=True).sum().backward()
        optimizer.step()
    pathlib.Path(f"up{rank}").touch()
    time.sleep(600)
except KeyboardInterrupt:
    save("KeyboardInterrupt")
"""


def saving(folder, handled, *options, steps=0, save_s=0):
    source = f"HANDLED, STEPS, SAVE_S = {handled.split()}, {steps}, {save_s}\n{SAVES}"
    return launched(folder, source, "--local-nodes=2", *options)


def await_ranks(folder):
    wait_for(lambda: (folder / "up0").exists() and (folder / "up1").exists(), 120)


def saved(folder):
    return [path.read_text() for path in sorted(folder.glob("saved?"))]


@pytest.mark.parametrize(
    ("sent", "handled", "received", "steps", "save_s"),
    [
        ("SIGTERM", "SIGTERM", "SIGTERM", 0, 7),
        ("SIGHUP", "SIGHUP SIGTERM", "SIGHUP", 3, 7),
        ("SIGQUIT", "SIGTERM", "SIGTERM", 0, 0),
        ("SIGINT", "", "KeyboardInterrupt", 3, 0),
        ("SIGUSR2", "SIGTERM", "SIGTERM", 3, 0),
    ],
)
def test_a_script_without_a_session_gets_its_signal_and_the_whole_grace_period(
    tmp_path, sent, handled, received, steps, save_s
):
    with saving(tmp_path, handled, "launch.stop_grace_s=12", steps=steps, save_s=save_s) as launch:
        await_ranks(tmp_path)
        launch.popen.send_signal(signal.Signals[sent])
        assert launch.wait() == 75
    assert saved(tmp_path) == [received] * 2
    assert f"stopped ({sent.replace('SIGINT', 'Ctrl-C')}" in launch.shown
    assert "killed" not in launch.shown
    assert launch.events("incident") == []


def test_sigusr2_is_left_to_a_script_that_handles_it(tmp_path):
    with saving(tmp_path, "SIGUSR2 SIGTERM", "--spares=1", save_s=2) as launch:
        await_ranks(tmp_path)
        launch.popen.send_signal(signal.SIGUSR2)
        assert launch.wait() == 0
    assert saved(tmp_path) == ["SIGUSR2"] * 2


def test_a_script_that_outlasts_the_grace_period_is_killed_and_that_is_said(tmp_path):
    with saving(tmp_path, "SIGTERM", "launch.stop_grace_s=3", save_s=600) as launch:
        await_ranks(tmp_path)
        launch.popen.terminate()
        assert launch.wait() == 75
    assert saved(tmp_path) == ["SIGTERM"]
    assert "the script was killed when its time to exit ran out" in launch.shown


def test_an_error_in_the_scripts_own_save_is_shown(tmp_path):
    (tmp_path / "saved0").mkdir()
    with saving(tmp_path, "SIGTERM", steps=3) as launch:
        await_ranks(tmp_path)
        launch.popen.terminate()
        assert launch.wait() == 75
    assert launch.shown.count("while it stopped, so its own save may be missing") == 1
    assert "rank 0 raised IsADirectoryError" in launch.shown
    (log,) = launch.run_dir.glob("logs/*/*/0/stderr.log")
    assert "in save" in log.read_text()


CLEANS_UP = """
import pathlib, time, torch, ftrain
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
try:
    for step, _ in session.steps():
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        time.sleep(0.05)
finally:
    time.sleep(SAVE_S)
    pathlib.Path("saved0").write_text("finally")
"""


@pytest.mark.parametrize(("save_s", "is_killed"), [(18, False), (600, True)])
def test_cleanup_after_a_sessions_loop_has_the_time_that_the_save_leaves(
    tmp_path, save_s, is_killed
):
    source = f"SAVE_S = {save_s}\n{CLEANS_UP}"
    with launched(tmp_path, source, "launch.stop_grace_s=30") as launch:
        wait_for(lambda: launch.steps, 120)
        launch.popen.terminate()
        assert launch.wait() == 75
    assert bool(saved(tmp_path)) != is_killed
    assert ("the script was killed when its time to exit ran out" in launch.shown) == is_killed


def test_a_stop_does_not_wait_for_a_rendezvous_that_a_rank_has_left(tmp_path):
    source = """
import os, time, torch
open("up" + os.environ["RANK"], "w").close()
time.sleep(600) if os.environ["RANK"] == "1" else torch.distributed.init_process_group("gloo")
"""
    with launched(tmp_path, source, "--nproc-per-node=2", "launch.stop_grace_s=600") as launch:
        await_ranks(tmp_path)
        launch.popen.send_signal(signal.SIGINT)
        assert launch.wait(60) == 75


@pytest.mark.parametrize(("thaws", "code"), [(False, 0), (False, 1), (True, 0), (True, 1)])
def test_the_rank_of_a_frozen_agent_is_left_alone_under_watch(tmp_path, thaws, code):
    source = f"""
import os, sys, time
rank = os.environ["RANK"]
open("agent" + rank, "w").write(str(os.getppid()))
open("up" + rank, "w").close()
while not os.path.exists("go" + rank):
    time.sleep(0.05)
open("saved" + rank, "w").write("model")
sys.exit({code} * (rank == "0"))
"""
    timeouts = ("launch.rejoin_timeout_s=4", "detection.node_lease_s=2")
    with launched(tmp_path, source, "preset=watch", "--local-nodes=2", *timeouts) as launch:
        await_ranks(tmp_path)
        agent = int((tmp_path / "agent0").read_text())
        os.kill(agent, signal.SIGSTOP)
        (tmp_path / "go1").touch()
        wait_for(lambda: "waiting for the ranks that still run" in launch.shown, 60)
        if thaws:
            os.kill(agent, signal.SIGCONT)
            with pytest.raises(subprocess.TimeoutExpired):
                launch.popen.wait(2)
        (tmp_path / "go0").touch()
        assert launch.wait() == code
    assert saved(tmp_path) == ["model"] * 2


def test_a_drain_and_ftrain_stop_give_a_starting_script_its_time(tmp_path):
    options = ("--spares=1", "launch.drain=true", "launch.stop_grace_s=120")
    with saving(tmp_path, "SIGTERM", *options, save_s=2) as launch:
        await_ranks(tmp_path)
        for path in tmp_path.glob("up?"):
            path.unlink()
        os.kill(read_node_file(node_file_path(launch.run_dir, 1)).agent_pid, signal.SIGTERM)
        await_ranks(tmp_path)
        assert saved(tmp_path) == ["SIGTERM"] * 2
        for path in tmp_path.glob("saved?"):
            path.unlink()
        assert main(["stop", str(launch.run_dir)]) == 0
        assert launch.wait() == 79
    assert saved(tmp_path) == ["SIGTERM"] * 2
