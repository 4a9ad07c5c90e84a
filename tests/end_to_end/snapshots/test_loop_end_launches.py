"""Jobs whose script leaves its loop lose no step."""

import shutil

import pytest
import test_loop_ends
from forked_script import python
from launching import run_launch
from locations import SCRIPTS
from test_loop_ends import saved

JOB = SCRIPTS / "pytorch/loop_end_job.py"
RARELY = "snapshot.every_steps=20"


plain = test_loop_ends.plain


def check_break_and_exit(folder, layout, device, reference):
    """A break, and a kill in the code after it; then a launch with a higher limit, which exits."""
    options = {"script": shutil.copy(JOB, folder), "checks": "restored"}  # no step is left
    tokens = "--continue", "--nproc-per-node=2", RARELY
    for limit, *words in ((33, "break", "kill"), (55, "exit")):
        arguments = layout, device, words[0], limit, *words[1:]
        launch = run_launch(folder, *tokens, arguments=arguments, **options)
        assert ("has already left its loop" in launch.shown) == ("kill" in words)
        assert saved(folder) == limit
        expected = reference(limit)
        for rank in range(2):
            assert (folder / f"trained{rank}").read_text().split() == [*map(str, range(limit))]
            assert (folder / f"weights{rank}").read_text() == expected


@pytest.mark.end_to_end
@pytest.mark.parametrize("layout", ["ddp", "fsdp2"])
def test_a_break_and_an_exit_lose_no_step(tmp_path, plain, layout):
    def reference(limit):
        (folder := tmp_path / f"plain{limit}").mkdir()
        python(folder, str(JOB), "plain", "cpu", "break", str(limit))
        return (folder / "weights0").read_text()

    check_break_and_exit(tmp_path, layout, "cpu", reference)


@pytest.mark.end_to_end
def test_ranks_that_leave_at_different_steps_keep_their_common_snapshot(tmp_path):
    options = {"script": shutil.copy(JOB, tmp_path), "arguments": ("apart", "cpu", "uneven", 33)}
    launch = run_launch(tmp_path, "--nproc-per-node=2", RARELY, **options, lapses=("final",))
    assert "last snapshots are of different steps, 33 to 34" in launch.shown
    assert saved(tmp_path) == 20
