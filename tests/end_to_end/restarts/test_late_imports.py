"""The fork server preloads what ranks have imported late, unless that could change the result."""

import os
import signal

import pytest
from launching import launched, rows, wait_for
from test_script_imports import write

from ftrain.recovery.injection.coordinator_hold import hold_node
from ftrain.recovery.node_file import node_file_path, read_node_file

LIBRARIES = {
    # With another PYTHONPATH, the launch would start cold.
    "paths.py": "import os, sys; sys.path.append(os.path.abspath('site-packages'))",
    "@slow.py": """
        import os, time
        end_s = time.thread_time() + 0.15
        while time.thread_time() < end_s:
            pass
        del end_s
        importer = {os.getpid()}  # a set's items are not compared
    """,
    "@by_rank.py": "import os; rank = os.environ['RANK']",
}
SCRIPT = """
import json, os, time
import torch, torch.distributed as dist
import ftrain

def main():
    dist.init_process_group("gloo")
    import by_rank
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
    for index, _ in enumerate(session.steps()):
        import slow
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if index == 0:
            row = {"rank": dist.get_rank(), "seen": int(by_rank.rank)}
            with open("rows", "a") as file:
                file.write(json.dumps(row | {"early": os.getpid() not in slow.importer}) + "\\n")
        time.sleep(0.1)

main()
"""


@pytest.mark.end_to_end
def test_restart_and_spare_inherit_an_import_of_the_first_step(tmp_path):
    write(tmp_path, LIBRARIES)
    tokens = "--local-nodes=2", "--spares=1", "launch.preload=[paths]"
    with launched(tmp_path, SCRIPT, *tokens) as job:
        text = "each restart repeats `import by_rank`, because it reads RANK"
        wait_for(lambda: sum(text in event["text"] for event in job.events("info")) == 3, 120)
        wait_for(lambda: text in job.shown)
        assert job.shown.count(text) == 1
        before = len(rows(tmp_path / "rows"))
        hold_node(job.run_dir, 1, 600)  # if it is back before the ranks restart, it keeps its place
        os.kill(read_node_file(node_file_path(job.run_dir, 1)).agent_pid, signal.SIGKILL)
        wait_for(lambda: len(rows(tmp_path / "rows")) >= before + 2)
        assert "the fork server ended" not in job.shown
    found = rows(tmp_path / "rows")
    assert [row["early"] for row in found[:2] + found[-2:]] == [False, False, True, True]
    assert all(row["rank"] == row["seen"] for row in found)


BLOCKS_FIRST_TRIAL = """
        if os.getsid(0) != os.getpid() and not os.path.exists("tried"):  # not in a rank
            open("tried", "w").close()
            time.sleep(600)
"""


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_restart_interrupts_the_trials_which_continue_afterwards(tmp_path):
    write(tmp_path, LIBRARIES | {"@slow.py": LIBRARIES["@slow.py"].rstrip() + BLOCKS_FIRST_TRIAL})

    def restart():
        before = len(rows(tmp_path / "rows"))
        os.kill(read_node_file(node_file_path(job.run_dir, 0)).ranks[0].pid, signal.SIGKILL)
        wait_for(lambda: len(rows(tmp_path / "rows")) > before, 120)

    with launched(tmp_path, SCRIPT, "--nproc-per-node=1", "launch.preload=[paths]") as job:
        wait_for((tmp_path / "tried").exists, 120)
        restart()
        wait_for(lambda: "each restart repeats `import by_rank`" in job.shown, 120)
        restart()
    # A trial that the restart had waited for would have timed out, and refused the import.
    assert rows(tmp_path / "rows")[-1]["early"], job.shown
