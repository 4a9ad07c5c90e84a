"""Real launches that report to an HTTP receiver on loopback."""

import os
import signal
from contextlib import ExitStack

import pytest
from launching import Launch, launched, run_launch, wait_for
from own_host import on_host
from s3_server import free_port
from serving import gone
from webhook import TOKEN, receiving

SECRET = "guessable"
# Each rank dumps its environment. The last one fails once, and then all wait for a file.
SCRIPT = """
import os, pathlib, time, torch, ftrain
rank, attempt = os.environ["RANK"], ftrain.attempt()
dump = open("/proc/self/environ").read() + repr(os.environ)
pathlib.Path(f"environment-{rank}").write_text(dump)
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], 0.1)
optimizer.step()
while not os.path.exists("go-on"):
    if os.path.exists("fail") and int(rank) == int(os.environ["WORLD_SIZE"]) - 1:
        os.remove("fail")
        raise ValueError("<!channel> broke")
    optimizer.step()
    time.sleep(0.05)
"""


@pytest.fixture
def hook(monkeypatch):
    with receiving() as server:
        monkeypatch.setenv("FTRAIN_NOTIFY_URL", server.url)
        yield server


def runs(folder):
    events = folder / "run/events.jsonl"
    return events.exists() and '"kind":"running"' in events.read_text()


def sender_of(launch):
    """The process with the launch's command line in a session of its own."""
    found = [pid for pid, line in launch.processes().items() if "ftrain.launch.cli" in line]
    (pid,) = [pid for pid in found if os.getsid(pid) != os.getsid(launch.popen.pid)]
    return pid


@pytest.mark.end_to_end
def test_an_incident_and_the_end_are_sent_and_the_url_is_in_no_file(tmp_path, hook, monkeypatch):
    monkeypatch.delenv("FTRAIN_NOTIFY_URL")
    monkeypatch.setenv("MY_HOOK", hook.url)
    with launched(tmp_path, SCRIPT, f"notify.url={hook.url}") as launch:
        wait_for(lambda: runs(tmp_path))
        (tmp_path / "fail").touch()
        incident = hook.wait_for("incident")
        os.kill(sender := sender_of(launch), signal.SIGKILL)  # the end is sent all the same
        assert gone(sender)  # until then its socket takes messages
        (tmp_path / "go-on").touch()
        assert launch.wait() == 0
    assert hook.kinds == ["incident", "finished"]
    assert "ValueError: <!channel> broke" in incident["text"]
    assert incident["run_dir"] == str(launch.run_dir)
    assert hook.messages[-1]["data"] == {"exit_code": 0}
    assert "'MY_HOOK': '<hidden>'" in (tmp_path / "environment-0").read_text()
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not [path for path in files if TOKEN.encode() in path.read_bytes()]


@pytest.mark.end_to_end
def test_a_launch_that_is_killed_is_reported(tmp_path, hook):
    with launched(tmp_path, "import time; time.sleep(1000)", "snapshot=off") as launch:
        launch.pid_of("ftrain.launch.coordinator")
        launch.popen.kill()
        assert "was killed" in hook.wait_for("failed")["text"]
    assert hook.kinds == ["failed"]


@pytest.mark.end_to_end
def test_a_launch_that_is_refused_says_why(tmp_path, hook):
    run_launch(tmp_path, script="missing.py", code=2)
    assert hook.kinds == ["failed"]
    assert "missing.py" in hook.messages[0]["text"].partition("exit code 2: ")[2]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_receiver_that_never_answers_delays_only_the_exit_and_not_for_long(tmp_path, hook):
    hook.statuses = [None] * 100
    with launched(tmp_path, SCRIPT, "notify.command=sleep 1000") as launch:
        wait_for(lambda: runs(tmp_path))
        (tmp_path / "fail").touch()
        hook.wait_for("incident")
        launch.popen.terminate()
        assert launch.wait(60) == 75  # the command's retries alone would take minutes
        assert launch.gone_after(10)
    assert hook.kinds == ["incident", "stopped"]
    assert hook.messages[-1]["suppressed"] >= 1
    assert "the webhook failed: no answer within 5 s" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.waits
def test_three_hosts_report_once_also_when_the_coordinators_host_dies(tmp_path, hook, monkeypatch):
    monkeypatch.setenv("FTRAIN_SECRET", SECRET)
    (tmp_path / "train.py").write_text(SCRIPT)
    line = ["--nnodes=3", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "snapshot=off"]
    line += ["launch.rejoin_timeout_s=1"]
    with ExitStack() as stack:
        launches = [
            stack.enter_context(
                Launch(tmp_path, *line, f"--node-rank={node}", prefix=on_host(f"gpu{node}"))
            )
            for node in range(3)
        ]
        wait_for(lambda: runs(tmp_path), 120)
        (tmp_path / "fail").touch()
        hook.wait_for("incident")
        os.kill(sender_of(launches[0]), signal.SIGKILL)
        launches[0].popen.kill()
        assert [one.wait() for one in launches[1:]] == [1, 1]
    assert hook.kinds == ["incident", "failed"]
    assert "unreachable" in hook.messages[-1]["text"]
    for rank in range(3):
        dump = (tmp_path / f"environment-{rank}").read_text()
        assert "FTRAIN_CONTEXT" in dump
        assert not [text for text in (SECRET, SECRET.encode().hex(), TOKEN) if text in dump]


GROUPS = """
import os, time, torch, ftrain
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6, replicas="sync")
for step, _ in session.steps():
    if step == 3 and ftrain.replica_group() == 1 and not ftrain.attempt().restarts:
        os._exit(3)
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    time.sleep(0.1)
"""


@pytest.mark.end_to_end
def test_replica_groups_report_an_incident_and_their_end_once(tmp_path, hook):
    line = ("--replica-groups=2", "fleet.silence_s=60", "fleet.idle_timeout_s=60")
    with launched(tmp_path, GROUPS, *line, "detection=off") as launch:
        assert hook.wait_for("incident")["group"] == 1
        launch.popen.terminate()
        assert launch.wait() == 75
    assert hook.kinds == ["incident", "stopped"]
    assert hook.messages[-1]["group"] is None
