"""The terminal shows each error once, and the last line names it."""

from pathlib import Path

import pytest
from launching import launched

from ftrain.comms.protocol.messages import RankFailure
from ftrain.launch.agent.repeated_errors import RepeatFilter, ShownErrors
from ftrain.launch.reporting.incidents import Tracebacks
from ftrain.launch.worker.start_errors import restarts_worth_trying
from ftrain.recovery.protocol.membership.roster import Trouble

STACK = 'Traceback (most recent call last):\n  File "train.py", line 3, in f\n    g()\n'
OWN_FRAME = '  File "/x/ftrain/runtime/integrations/huggingface.py", line 1, in f\n    train()\n'
ERROR = f"{STACK}ValueError: bad\n"
OTHER = ERROR.replace("line 3", "line 4")
NOTE = "(the same traceback as above; stderr.log has it)\n"
BUG = """
import os, sys, traceback
def train():
    raise ValueError("bad shape")
"""
HYDRA = BUG + "import hydra\nhydra.main(version_base=None)(lambda _: train())()"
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


def printed(shown, *chunks, succeeded=False):
    """What the terminal gets of a rank's whole output."""
    repeats = RepeatFilter(shown, lambda: succeeded)
    return (b"".join(repeats.take(chunk.encode()) for chunk in chunks) + repeats.end()).decode()


@pytest.mark.parametrize(
    ("chunks", "expected"),
    [
        (["before\n" + ERROR, "hint\n"], "before\n" + NOTE),
        ([ERROR, "only here\n", "hint\n"], NOTE + "only here\n"),
        ([STACK + "ValueError: worse\n"], NOTE + "ValueError: worse\n"),
        ([STACK + OWN_FRAME + "ValueError: bad\n"], NOTE),
        (["".join(f"[rank1]: {line}\n" for line in ERROR.splitlines())], NOTE),
        ([OTHER, "hint\n"], OTHER + "hint\n"),
        ([ERROR, "During handling\n", OTHER], ERROR + "During handling\n" + OTHER),
        (["hint\n"], "hint\n"),
    ],
)
def test_a_failed_rank_shows_only_what_is_new(chunks, expected):
    shown = ShownErrors()
    assert printed(shown, ERROR, "hint\n") == ERROR + "hint\n"
    assert printed(shown, *chunks) == expected


def test_a_rank_that_succeeds_or_lives_on_shows_everything():
    shown = ShownErrors()
    printed(shown, ERROR)
    assert printed(shown, ERROR, succeeded=True) == ERROR
    lives = RepeatFilter(shown, bool)
    assert lives.take(ERROR.encode()) == b""
    assert lives.due_s < float("inf")
    assert (lives.flush(), lives.end()) == (ERROR.encode(), b"")


def test_only_the_agents_of_one_terminal_share_their_stacks(tmp_path):
    agents = [ShownErrors(f"{tmp_path} {terminal}") for terminal in "aab"]
    try:
        assert [STACK in printed(agent, ERROR) for agent in agents] == [True, False, True]
    finally:
        for agent in agents:
            agent.close()


def test_an_uncaught_error_repeats_no_stack():
    tracebacks = Tracebacks()
    texts = ERROR, STACK + OWN_FRAME + "ValueError: bad\n", STACK + "ValueError: a\nb\n", OTHER
    shown = []
    for epoch, text in enumerate(texts):
        tracebacks.add(epoch, 0, [RankFailure(1, "exception", "ValueError", 1, text)])
        shown += [one.removeprefix("rank 1 (node 0) ") + "\n" for one in tracebacks.take(epoch)]
    same_place = "raised at the same place:\nValueError: a\nb\n"
    assert shown == [f"raised:\n{ERROR}", same_place, f"raised:\n{OTHER}"]


def test_a_data_loaders_error_is_named_in_one_line():
    cause = f"ValueError: Caught ValueError in DataLoader worker process 0.\nOriginal {ERROR}"
    assert Trouble((RankFailure(1, "exception", cause, 1),)).describe(()) == (
        "rank 1 raised ValueError: Caught ValueError in DataLoader worker process 0. [...] "
        "ValueError: bad"
    )


def test_a_caught_error_does_not_change_which_failures_count_as_identical():
    one, other = (Trouble((RankFailure(0, "exit", "exit code 1", 1, error=e),)) for e in "AB")
    assert one.nature() == other.nature()
    assert one.describe(()) == "rank 0 died: exit code 1 after A"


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


def test_clicks_usage_error_gets_no_restart():
    click = pytest.importorskip("click")
    with pytest.raises(SystemExit) as ended:
        click.Command("train").main(["--unknown"])
    assert restarts_worth_trying(ended.value) == 0


@pytest.mark.end_to_end
def test_another_error_of_a_rank_that_is_killed_while_it_exits_is_shown(tmp_path):
    with launched(tmp_path, TWO_BUGS, "--nproc-per-node=2", "--max-restarts=1") as launch:
        assert launch.wait() == 1, launch.shown
        assert launch.shown.count("Traceback") == 2, launch.shown
        assert "KeyError: 'slow to exit'" in launch.shown
    (log,) = tmp_path.glob("run/logs/*/attempt_1/0/stderr.log")
    assert "KeyError: 'slow to exit'" in log.read_text()
