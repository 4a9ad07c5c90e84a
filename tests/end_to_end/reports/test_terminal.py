"""Progress bars and pdb on a pseudo-terminal, and scripts that fail before they train."""

from __future__ import annotations

import fcntl
import io
import os
import re
import select
import termios
import time

import pytest
from launching import launched, wait_for
from tqdm import tqdm

from ftrain.comms.protocol.messages import Notice
from ftrain.launch.agent.lines import TerminalLines
from ftrain.launch.common.output.console import Console

DEBUGGED = """
import torch, torch.distributed as dist
from tqdm import tqdm
import ftrain

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=12)
print("before\\n\\nafter")
for step, _ in tqdm(session.steps(), total=12, mininterval=0, miniters=1):
    if step == 8 and dist.get_rank() == 1:
        breakpoint()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
dist.barrier()
dist.breakpoint(0)
"""
ARGUMENTS = """
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
parser.parse_args()
"""


def screen(text):
    """The rows of a terminal without a bottom that was sent ``text``."""
    lines, row, column = [""], 0, 0
    for token in re.findall(r"\x1b\[[?\d;]*[a-zA-Z]|.", text, re.DOTALL):
        if token in "\r\n":
            row, column = row + (token == "\n"), 0
            lines += [""] * (row + 1 - len(lines))
        elif len(token) == 1:
            lines[row] = lines[row][:column].ljust(column) + token + lines[row][column + 1 :]
            column += 1
        elif token[-1] == "A":
            row -= int(token[2:-1] or 1)
        elif token[-1] in "JK":
            lines[row] = lines[row][:column]
            lines = lines[: row + 1] if token[-1] == "J" else lines
    return "\n".join(line.rstrip() for line in lines).rstrip().splitlines()


def test_nested_bars_are_redrawn_below_the_finished_lines(tmp_path):
    with open(tmp_path / "shown", "a", newline="") as shown:
        console = Console(progress_piped_every_s=1.0, stream=shown, in_place=True)
        lines = TerminalLines(b"[0] ", b"stderr")

        class Rank(io.StringIO):
            def write(self, text):
                data = lines.take(text.encode()) if text else b""
                for piece in filter(None, (data[:5], data[5:])):  # a read may end inside a record
                    console.output(piece, shown.fileno())

        def now():
            return screen((tmp_path / "shown").read_bytes().decode())

        console.notice(Notice("progress", "", {"step": 1}))
        options = {"file": Rank(), "mininterval": 0, "bar_format": "{desc}{n}/{total}"}
        with tqdm(total=2, desc="train ", **options) as outer:
            outer.update()
            with tqdm(total=3, desc="eval ", leave=False, **options) as inner:
                inner.update(2)
                console.line("an incident")
                assert now() == ["an incident", "[0] train 1/2", "[0] eval 2/3", "step 1"]
            outer.update()
            assert now() == ["an incident", "[0] train 2/2", "step 1"]
        console.output(lines.flush(), shown.fileno())
        console.close()
        assert now() == ["an incident", "[0] train 2/2"]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_bars_redraw_and_a_breakpoint_is_no_hang(tmp_path):
    keyboard, terminal = os.openpty()
    popen = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    popen |= {"start_new_session": True, "preexec_fn": lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)}
    env = {"PYTHONBREAKPOINT": "", "TERM": "dumb"}
    launch = launched(
        tmp_path, DEBUGGED, "--local-nodes=2", "detection.hang_s=3", env=env, popen=popen
    )
    data = bytearray()

    def shown():
        while select.select([keyboard], [], [], 0)[0]:
            data.extend(os.read(keyboard, 65536))
        return screen(data.decode(errors="replace"))

    def at_prompt(rank):
        return any(f"[rank{rank}] (Pdb)" in line for line in shown())

    try:
        wait_for(lambda: at_prompt(1), 120)
        time.sleep(5)  # rank 0, on the other node, waits for longer than detection.hang_s
        os.write(keyboard, b"p step * 111\n")
        wait_for(lambda: any(line.endswith("888") for line in shown()))
        os.write(keyboard, b"continue\n")
        wait_for(lambda: at_prompt(0), 120)
        os.write(keyboard, b"p 700 + 77\n")
        wait_for(lambda: any(line.endswith("777") for line in shown()))
        os.write(keyboard, b"quit\n")
        wait_for(lambda: shown() and launch.popen.poll() is not None, 120)
        lines = shown()
        assert launch.wait() == 2
        assert any("the debugger was quit" in line for line in lines)
    except BaseException as error:
        error.add_note("\n".join(shown()))
        raise
    finally:
        launch.popen.kill()
        launch.popen.wait()
        os.close(keyboard)
        os.close(terminal)
    assert len(list(tmp_path.glob("run/logs/*/attempt_*"))) == 1
    for prefix in ("[node0 rank0]", "[node1 rank1]"):
        own = [line.removeprefix(prefix).strip() for line in lines if line.startswith(prefix)]
        assert own[own.index("before") :][:3] == ["before", "", "after"]
        (bar,) = (line for line in own if "%|" in line)
        assert "12/12" in bar


@pytest.mark.end_to_end
def test_wrong_arguments_are_tried_and_shown_once(tmp_path):
    with launched(tmp_path, ARGUMENTS, "--nproc-per-node", "2", arguments=["--lr", "fast"]) as job:
        assert job.wait() == 1
        assert job.shown.count("usage: train.py") == 1
        assert "invalid float value: 'fast'; a restart does not" in job.shown.splitlines()[-1]
        assert "trying again" not in job.shown
    assert len(list(tmp_path.glob("run/logs/*/attempt_*"))) == 1


@pytest.mark.end_to_end
def test_help_is_shown_once_and_without_a_summary(tmp_path):
    with launched(tmp_path, ARGUMENTS, "--nproc-per-node", "2", arguments=["--help"]) as job:
        assert job.wait() == 0
        assert job.shown.count("usage: train.py") == 1
        assert "Session" not in job.shown
        assert "summary:" not in job.shown


@pytest.mark.end_to_end
def test_a_missing_module_is_tried_twice(tmp_path):
    with launched(tmp_path, "import not_installed") as job:
        assert job.wait() == 1
        assert job.shown.count("Traceback") == 1
        assert "'not_installed'; a restart does not fix" in job.shown.splitlines()[-1]
    assert len(list(tmp_path.glob("run/logs/*/attempt_*"))) == 2


@pytest.mark.end_to_end
def test_a_passing_import_error_is_survived_and_a_breakpoint_needs_a_terminal(
    tmp_path, monkeypatch
):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    source = """import os
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    import not_there_yet
breakpoint()
print("not reached")
"""
    with launched(tmp_path, source) as job:
        assert job.wait() == 2
        assert re.search(r"no terminal .* PYTHONBREAKPOINT=0 \(\S*train.py, line 4\)", job.shown)
    assert len(list(tmp_path.glob("run/logs/*/attempt_*"))) == 2
