"""Reading the main thread's stack must not crash the rank."""

import subprocess
import sys

import pytest

# The finalizers of this garbage release the GIL.
SCRIPT = """
import gc, sys, threading, time
from ftrain.runtime.step.monitor.frames import read_stack

class Garbage:
    def __init__(self):
        self.cycle = self
    def __del__(self):
        time.sleep(0.0001)

def names(frame):
    found = []
    Garbage()
    while frame is not None:
        found.append(frame.f_code.co_name)
        frame = frame.f_back
    return found

def sample():
    for _ in range(200):
        outermost.add(read_stack(threading.main_thread().ident, names)[-1])
        time.sleep(0.0001)

def narrow(depth):
    return narrow(depth - 1) if depth else 0

def wide(depth, a=1.5, b=2.5, c=3.5):
    return wide(depth - 1) if depth else 0

outermost = set()
gc.freeze()
gc.set_threshold(5)
sys.setswitchinterval(1e-5)
samplers = [threading.Thread(target=sample) for _ in range(2)]
for sampler in samplers:
    sampler.start()
# No generator here: once it has yielded, its frame has no caller to follow.
while samplers[0].is_alive() or samplers[1].is_alive():
    narrow(50), wide(50)
print(outermost, gc.isenabled())
"""


def test_a_stack_is_read_whole_while_finalizers_release_the_gil():
    result = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (0, "{'<module>'} True\n"), result.stderr


FORKING = """
import gc, os, signal, sys, threading
from ftrain.runtime.step.monitor.frames import read_stack

def read(frame):
    reading.set()
    forked.wait()

if sys.argv[1] == "False":
    gc.disable()
reading, forked, main = threading.Event(), threading.Event(), threading.get_ident()
threading.Thread(target=read_stack, args=(main, read)).start()
reading.wait()
if os.fork() == 0:
    signal.alarm(30)
    print(read_stack(main, bool), gc.isenabled(), flush=True)
    os._exit(0)
forked.set()
os.wait()
"""


@pytest.mark.parametrize("enabled", ["True", "False"])
def test_a_child_forked_during_a_read_has_the_scripts_garbage_collection(enabled):
    command = [sys.executable, "-c", FORKING, enabled]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.stdout == f"True {enabled}\n", result.stderr
