"""The fork server preloads a script's libraries without changing what the script computes."""

import os

import pytest
from launching import launched, rows
from test_script_imports import LAZY, write

LIBRARIES = {
    "@lazy/__init__.py": LAZY,
    "@lazy/trainer.py": """
        import os, random
        print("hello from the import")
        class Trainer:
            pid, mode, generator = os.getpid(), os.environ["MODE"], random.Random()
    """,
    "@by_rank.py": "import os; rank = os.environ['RANK']",
    "@crashing.py": """
        import ctypes
        if not ctypes.CDLL(None).getenv(b"RANK"):
            ctypes.CDLL(None).kill(0, 9)
    """,
    "mine.py": "import os; pid = os.getpid()",
}
SCRIPT = """
import json, os, pathlib, time
os.environ["MODE"] = "first"
from lazy import Trainer
import by_rank
import mine
import torch.distributed as dist

dist.init_process_group("gloo")
row = {
    "restarts": int(os.environ["TORCHELASTIC_RESTART_COUNT"]), "rank": os.environ["RANK"],
    "preloaded": Trainer.pid != os.getpid(), "mode": Trainer.mode, "seen_rank": by_rank.rank,
    "own_module_here": mine.pid == os.getpid(), "random": Trainer.generator.random(),
}
with open("rows", "a") as file:
    file.write(json.dumps(row) + "\\n")
dist.barrier()
if row["restarts"] < RESTARTS:
    if row["rank"] == "0":
        if row["restarts"] == 1:
            script = pathlib.Path(__file__)
            script.write_text(script.read_text().replace("first", "second", 1))
        os.kill(os.getpid(), 9)
    time.sleep(100)
"""


def launch(folder, monkeypatch, script, *tokens):
    write(folder, LIBRARIES)
    # A relative path, so that these tests share their warm images.
    for name in {"PYTHONPATH"} | os.environ.keys() & {"WARM_START_PATH"}:
        monkeypatch.setenv(name, "site-packages", prepend=os.pathsep)
    with launched(folder, script, "--nproc-per-node", "2", *tokens) as job:
        assert job.wait() == 0
    found = sorted(rows(folder / "rows"), key=lambda row: (row["restarts"], row["rank"]))
    assert all(row["seen_rank"] == row["rank"] and row["own_module_here"] for row in found)
    assert len({row["random"] for row in found}) == len(found)
    assert job.shown.count("hello from the import") == len(found)
    return [(row["preloaded"], row["mode"]) for row in found], job.shown


@pytest.mark.end_to_end
def test_restarts_inherit_safe_imports_and_repeat_the_others(tmp_path, monkeypatch):
    found, shown = launch(tmp_path, monkeypatch, SCRIPT.replace("RESTARTS", "1"))
    assert found == [(True, "first")] * 4
    assert shown.count("`import by_rank` is not preloaded, because it reads RANK") == 1
    assert "the fork server ended" not in shown


@pytest.mark.end_to_end
def test_edited_script_gets_new_imports(tmp_path, monkeypatch):
    script = SCRIPT.replace("RESTARTS", "2").replace(
        "import by_rank", "time.time()\nimport by_rank"
    )
    found, shown = launch(tmp_path, monkeypatch, script)
    assert found == [(True, "first")] * 4 + [(True, "second")] * 2
    assert shown.count("train.py was edited") == 1


@pytest.mark.end_to_end
def test_import_that_kills_the_server_is_left_to_the_ranks(tmp_path, monkeypatch):
    script = SCRIPT.replace("RESTARTS", "0").replace("import by_rank", "import crashing, by_rank")
    found, shown = launch(tmp_path, monkeypatch, script)
    assert found == [(True, "first")] * 2
    assert "`import crashing` is not preloaded, because it ended the fork server" in shown


@pytest.mark.end_to_end
def test_preloading_can_be_switched_off(tmp_path, monkeypatch):
    script = SCRIPT.replace("RESTARTS", "0")
    found, shown = launch(tmp_path, monkeypatch, script, "launch.preload_imports=false")
    assert found == [(False, "first")] * 2
    assert "preloaded" not in shown
