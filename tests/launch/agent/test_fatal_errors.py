"""The terminal shows each error once, and the last line names it."""

from types import SimpleNamespace

import pytest

from ftrain.comms.protocol.messages import RankFailure
from ftrain.launch.agent.ranks import log_failure
from ftrain.launch.agent.repeated_errors import RepeatFilter, ShownErrors
from ftrain.launch.reporting.incidents import Tracebacks
from ftrain.launch.worker.start_errors import restarts_worth_trying
from ftrain.recovery.protocol.membership.roster import Trouble

STACK = 'Traceback (most recent call last):\n  File "train.py", line 3, in f\n    g()\n'
OWN_FRAME = '  File "/x/ftrain/runtime/integrations/huggingface.py", line 1, in f\n    train()\n'
ERROR = f"{STACK}ValueError: bad\n"
OTHER = ERROR.replace("line 3", "line 4")
NOTE = "(the same traceback as above; stderr.log has it)\n"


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


def test_clicks_usage_error_gets_no_restart():
    click = pytest.importorskip("click")
    with pytest.raises(SystemExit) as ended:
        click.Command("train").main(["--unknown"])
    assert restarts_worth_trying(ended.value) == 0


def test_a_failure_without_a_traceback_has_a_line_in_the_log(tmp_path):
    placement = SimpleNamespace(directory=tmp_path)
    log_failure(placement, RankFailure(1, "signal", "SIGKILL", 0))
    log_failure(placement, RankFailure(1, "exception", "KeyError", 0, "Traceback\nKeyError\n"))
    log = (tmp_path / "stderr.log").read_text()
    assert log == "ftrain: rank 1 failed: SIGKILL\nTraceback\nKeyError\n"
