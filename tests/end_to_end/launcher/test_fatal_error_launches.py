"""A failing job shows its error once, and names it in the last line."""

from pathlib import Path

import pytest
from launching import launched

BUG = """
import os, sys, traceback
def train():
    raise ValueError("bad shape")
"""
HYDRA = f"""{BUG}import hydra
hydra.main()(lambda _: train())()"""
CATCH = BUG + "try:\n    train()\nexcept ValueError:\n    "
TYPER = BUG + "import typer\ntyper.run(train)"
TYPER_EXIT = (
    BUG
    + """
import typer
@typer.run
def main():
    try:
        train()
    except ValueError:
        raise typer.Exit(4)
"""
)
CLICK = """
import click
@click.command()
def main():
    raise click.ClickException("no data")
main()
"""
TWO_BUGS = """
import atexit, os, pathlib, time
if os.environ["RANK"] == "0":
    atexit.register(time.sleep, 600)
    atexit.register(pathlib.Path("raised").touch)
    raise KeyError("slow to exit")
while not os.path.exists("raised"):
    time.sleep(0.01)
raise ValueError("bad shape")
"""
CAUGHT = "died: exit code {} after ValueError: bad shape"


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("source", "layout", "named", "tracebacks"),
    [
        (HYDRA, "--nproc-per-node=2", CAUGHT.format(1), 1),
        (HYDRA, "--local-nodes=2", CAUGHT.format(1), 1),
        (CATCH + "raise SystemExit(1)", "--nproc-per-node=2", CAUGHT.format(1), 1),
        (CATCH + "traceback.print_exc(); sys.exit(3)", "--nproc-per-node=2", CAUGHT.format(3), 1),
        (CATCH + "sys.exit('no data')", "--nproc-per-node=2", '1 after the message "no data"', 0),
        (CLICK, "--nproc-per-node=2", "ClickException: no data", 0),
        (TYPER, "--nproc-per-node=2", "raised ValueError: bad shape", 1),
        (TYPER_EXIT, "--nproc-per-node=2", CAUGHT.format(4), 1),
    ],
    ids=["hydra", "nodes", "silent", "printed", "message", "click", "typer", "typer_exit"],
)
def test_a_wrapped_error_is_shown_once_and_named(tmp_path, source, layout, named, tracebacks):
    for wrapper in ("click", "typer"):
        if wrapper in source:
            pytest.importorskip(wrapper)
    with launched(tmp_path, source, layout, "--max-restarts=2") as launch:
        assert launch.wait() == 1, launch.shown
        assert launch.shown.count("Traceback") == tracebacks, launch.shown
        last, _, log = launch.shown.splitlines()[-1].rpartition("'s log: ")
        assert f"{named}: 3 failures in a row" in last, launch.shown
        assert named.rpartition(" ")[2].strip('"') in Path(log).read_text()


@pytest.mark.end_to_end
def test_another_error_of_a_rank_that_is_killed_while_it_exits_is_shown(tmp_path):
    with launched(tmp_path, TWO_BUGS, "--nproc-per-node=2", "--max-restarts=1") as launch:
        assert launch.wait() == 1, launch.shown
        assert launch.shown.count("Traceback") == 2, launch.shown
        assert "KeyError: 'slow to exit'" in launch.shown
    (log,) = tmp_path.glob("run/logs/*/attempt_1/0/stderr.log")
    assert "KeyError: 'slow to exit'" in log.read_text()
