"""Launches of lapse_job.py."""

import signal

from launching import Launch, rows, run_launch, wait_for
from locations import SCRIPTS

from ftrain.launch.reporting.status import read_status

JOB = SCRIPTS / "pytorch/lapse_job.py"


def endless(folder, device, *tokens, **expected):
    tiers = ("snapshot", "parity", "checkpoint")
    return Launch(folder, *tokens, script=JOB, arguments=(device, 10**6), lapses=tiers, **expected)


def snapshot_lapses(launch):
    """What has happened so far: "none" for a beginning, each repair, and "ended"."""
    found = []
    for lapse in (one["data"] for one in launch.events("lapse")):
        what = "ended" if lapse["ended"] else lapse["repair"]
        is_reminder = what == "none" and found and found[-1] != "ended"
        if lapse["tier"] == "snapshot" and not is_reminder:
            found.append(what)
    return found


def completed(launch):
    return max((one["step"] + 1 for one in rows(launch.run_dir / "steps/rank0.jsonl")), default=0)


def stop_and_resume(launch, device, *tokens, ranks):
    """A stop during a lapse loses no update, and the next launch computes the right weights."""
    risk = read_status(launch.run_dir).protection.node_loss
    assert risk.source != "memory"  # no other node has this node's snapshots
    launch.popen.send_signal(signal.SIGTERM)
    assert launch.wait() == 75
    saved = launch.events("published")[-1]["version"]["step"]
    assert saved == completed(launch) // 2 * 2
    (launch.folder / "broken").unlink()
    again = run_launch(
        launch.folder, "--continue", *tokens, script=JOB, arguments=(device, saved + 6)
    )
    assert again.events("running")[0]["first_step"] == saved
    assert again.shown.count("equal: True") == ranks


def break_snapshots(launch):
    """Returns once the first repair is under way."""
    wait_for(lambda: launch.events("memory") and completed(launch) > 8, 120)
    before = snapshot_lapses(launch).count("reconnect")
    (launch.folder / "broken").touch()
    wait_for(lambda: snapshot_lapses(launch).count("reconnect") > before)
