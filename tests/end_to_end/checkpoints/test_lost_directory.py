"""The run directory of a live job is deleted, and perhaps launched in again."""

import json
import re
import shutil

import pytest
from launching import Launch, launched, rows, run_launch, wait_for
from test_last_versions import TWO, saved, script

from ftrain.checkpoint.storage.durable import DurableStore

pytestmark = pytest.mark.end_to_end

ENDLESS = script("int(os.environ.get('END', 10**6))")
OFTEN = ("checkpoint.every_steps=6",)


def move_and_delete(folder):
    """Unlike ``rmtree`` alone, this can't fail on a file that the job has just created."""
    shutil.rmtree(folder.rename(folder.with_name("deleted")))


def rescued(launch):
    """The directories that the launch says it has saved to, with their steps."""
    assert launch.wait() == 1, launch.shown
    found = re.findall(r"stopped, because .*\. Step (\d+) is in (\S+): to continue", launch.shown)
    assert found, launch.shown
    for step, folder in found:
        assert DurableStore(folder).find().step == int(step)
        assert f"step {step} is checkpointed" not in launch.shown
    assert not re.search(r"\bsaved\b|same command", launch.shown), launch.shown
    return {folder: int(step) for step, folder in found}


def test_the_old_job_saves_beside_the_new_run_and_stops(tmp_path):
    with launched(tmp_path, ENDLESS, *TWO, *OFTEN, "--run-id", "same") as old:
        published = wait_for(lambda: old.events("published"))[0]["version"]["step"]
        move_and_delete(old.run_dir)
        with Launch(tmp_path, *TWO, *OFTEN, "--run-id", "same", env={"END": "5"}) as new:
            assert new.wait() == 0, new.shown
        ((folder, step),) = rescued(old).items()
    assert f"the run directory {old.run_dir} was " in old.shown
    assert folder.startswith(f"{old.run_dir}.rescued-")
    assert step >= published
    assert "starts at step 0" in new.shown
    assert saved(new) == [5]
    assert (
        len({one["launch"] for one in rows(new.run_dir / "events.jsonl") if "launch" in one}) == 1
    )
    assert [one["step"] for one in rows(new.run_dir / "steps/rank0.jsonl")] == list(range(5))
    assert json.loads((new.run_dir / "state/recovery.json").read_text())["published"] == [1, 5]


@pytest.mark.parametrize("mode", [(), ("snapshot=off",)], ids=["snapshots", "snapshot=off"])
def test_a_deleted_run_stays_deleted_and_continues_from_the_rescued_checkpoint(tmp_path, mode):
    remote = f"checkpoint.remote=file://{tmp_path}/remote"
    with launched(tmp_path, ENDLESS, "--local-nodes", "2", remote, *mode) as old:
        wait_for(lambda: old.events("running"))
        move_and_delete(old.run_dir)
        ((folder, step),) = rescued(old).items()
    left = {path.parent.name for path in old.run_dir.rglob("*") if path.is_file()}
    assert left <= {"handoff-launch"}  # a cache, which the next launch empties
    assert not list(tmp_path.glob("remote/*/[0-9]*.json"))
    place, end = f"checkpoint.dir={folder}", {"END": str(step + 2)}
    again = run_launch(tmp_path, "--local-nodes", "2", place, *mode, env=end, run_dir="other")
    assert again.events("running")[0]["first_step"] == step


def test_each_replica_group_saves_and_stops(tmp_path):
    source = ENDLESS.replace("torch.nn.parallel.DistributedDataParallel", "")
    source = source.replace("total_steps=", "replicas='sync', total_steps=")
    with launched(tmp_path, source, "--replica-groups", "2") as old:
        wait_for(lambda: all(rows(old.run_dir / f"group-{k}/steps/rank0.jsonl") for k in (0, 1)))
        move_and_delete(old.run_dir)
        assert len(rescued(old)) == 2
    assert "move it to group-1 in a new directory" in old.shown
