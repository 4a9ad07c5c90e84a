"""Launches of a trainer without a Session, and what diagnosis has said about it."""

import json

from launching import launched, wait_for
from locations import GPU_SCRIPTS, SCRIPTS

JOB = SCRIPTS / "pytorch/unknown_trainer.py"
SOURCE = f"import sys; sys.path.insert(0, {str(GPU_SCRIPTS)!r})\n{JOB.read_text()}"
EARLY = "detection.hang_s=3", "detection.user_warn_s=3"
NOTIFY = "notify.command=sh -c 'cat >> sent; echo >> sent'"
# Rank 0 keeps the others waiting for longer than the hang timeout and the time for a report.
DUTIES = {15: ("evaluate", 7), 25: ("evaluate", 5), 35: ("export", 5)}


def trainer(folder, *tokens, env=None, **plan):
    (folder / "plan.json").write_text(json.dumps(plan))
    return launched(folder, SOURCE, "--local-nodes=3", *EARLY, *tokens, env=env)


def verdicts(launch, **wanted):
    return [one for one in launch.events("verdict") if wanted.items() <= one.items()]


def next_verdict(launch, **wanted):
    return wait_for(lambda: verdicts(launch, **wanted) or launch.popen.poll() is not None, 200)[0]


def restarts(launch):
    return [(one["syndrome"], one["ranks"]) for one in verdicts(launch, action="restart")]


def notifications(folder):
    lines = (folder / "sent").read_text().splitlines() if (folder / "sent").exists() else []
    return [json.loads(line) for line in lines if line.endswith("}")]


def require_one_report_of_the_duties(launch):
    """A busy machine may add true waits in other steps, and true verdicts of slowness."""
    waits = verdicts(launch, syndrome="noncommunication_hang")
    [wait] = [one for one in waits if one["step"] in DUTIES]
    assert (wait["step"], wait["ranks"], wait["action"]) == (15, [0], "report")
    assert not wait["notified"]
    assert wait["text"] in launch.shown
    return wait
