"""A process that starts warm must look to a test as one that starts normally."""

import json
import os
import signal
import subprocess
import sys

import pytest

SCRIPT = """
import sys
warm = "torch" in sys.modules
import json, os, random, signal, threading, time
import numpy
import torch

unflushed = open("unflushed", "w")
unflushed.write("written at exit")

thread = threading.Thread(target=torch.ones(8).sum)
thread.start()
thread.join()
same = {
    "argv": sys.argv, "path": sys.path, "name": __name__, "parent": os.getppid(),
    "folder": os.getcwd(), "value": os.environ["OF_THE_TEST"], "threads": torch.get_num_threads(),
    "descriptors": os.listdir("/proc/self/fd"), "thread": threading.get_native_id() - os.getpid(),
    "executable": sys.executable,
    "sum": torch.randn(999, generator=torch.Generator().manual_seed(0)).sum().item(),
}
own = [random.random(), numpy.random.rand(), torch.rand(1).item(), time.time()]
try:
    print(json.dumps([warm, same, own]), flush=True)
    time.sleep(60)
except KeyboardInterrupt:
    sys.exit(7)
"""


def run(folder):
    command = [sys.executable, "script.py", "an argument"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
        seen = json.loads(process.stdout.readline())
        process.send_signal(signal.SIGINT)
    assert process.returncode == 7
    assert (folder / "unflushed").read_text() == "written at exit"
    return seen


@pytest.mark.skipif("WARM_START_PATH" not in os.environ, reason="warm starts are off")
@pytest.mark.slow
def test_only_the_imports_differ_from_a_normal_start(tmp_path, monkeypatch):
    (tmp_path / "script.py").write_text(SCRIPT)
    monkeypatch.setenv("OF_THE_TEST", "a value")
    starts = [run(tmp_path) for _ in range(3)]
    monkeypatch.delenv("WARM_START_PATH")
    was_warm, expected, _ = run(tmp_path)
    assert not was_warm
    assert any(warm for warm, _, _ in starts)  # now and then the stored addresses are taken
    assert [same for _, same, _ in starts] == [expected] * 3
    assert len({number for _, _, own in starts for number in own}) == 12


LATE_THREAD = """
import threading, time
import torch.distributed

def work():
    with open("/proc/thread-self/comm", "w") as file:
        file.write("pt_gloo_runloop")
    named.set()
    end_s = time.monotonic() + 0.5
    while time.monotonic() < end_s:
        pass
    print("idle", flush=True)

named = threading.Event()
threading.Thread(target=work, daemon=True).start()
named.wait()
"""


@pytest.mark.slow
@pytest.mark.parametrize("start", ["warm", "cold"])
def test_a_rank_waits_for_gloos_threads_at_exit(tmp_path, monkeypatch, start):
    (tmp_path / "script.py").write_text(LATE_THREAD)
    monkeypatch.setenv("LOCAL_RANK", "0")
    if start == "cold":
        monkeypatch.delenv("WARM_START_PATH", raising=False)
    assert subprocess.check_output([sys.executable, "script.py"], cwd=tmp_path) == b"idle\n"


def evaluate(expression):
    """Evaluate it in another process, because pytest's own does not import these modules."""
    program = f"import json, process_image, warm_interpreter; print(json.dumps({expression}))"
    return json.loads(subprocess.check_output([sys.executable, "-c", program]))


def test_the_least_recently_used_images_are_removed_until_the_rest_fit(tmp_path):
    for used_s, name in enumerate(["oldest", "old", "sparse", "newest"]):
        with open(tmp_path / name, "wb") as image:
            image.write(os.urandom(1 << 20))
            if name == "sparse":
                image.truncate(1 << 30)
            os.fsync(image.fileno())
        (tmp_path / f"{name}.lock").touch()
        os.utime(tmp_path / f"{name}.lock", (used_s, used_s))
    (tmp_path / "unbuilt.lock").touch()

    evaluate(f"warm_interpreter.remove_least_recently_used({str(tmp_path)!r}, {5 << 19})")

    assert {path.name for path in tmp_path.iterdir() if not path.suffix} == {"sparse", "newest"}


def test_a_base_image_that_cannot_be_loaded_is_not_remembered_as_a_failure(tmp_path):
    path = tmp_path / "images" / "image"
    path.parent.mkdir()
    evaluate(f"warm_interpreter._build({str(path)!r}, 'removed', [], {{}}, 'json')")
    assert list(path.parent.iterdir()) == []


@pytest.mark.parametrize(("gap", "room"), [(1 << 30, 8 << 20), (1 << 20, 1 << 20)])
def test_the_room_below_the_stack_ends_at_the_previous_region(gap, room):
    stack = 1 << 40
    previous = stack - gap - 4096, 4096
    start, size, *_ = evaluate(f"process_image.room_below_stack({stack}, {previous})")
    assert (start, size) == (stack - room, room)
