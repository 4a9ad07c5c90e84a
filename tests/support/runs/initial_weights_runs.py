"""Runs ``initial_weights_job.py`` on two ranks, with kills."""

import json
import re

from launching import launched
from locations import SCRIPTS

SCRIPT = (SCRIPTS / "pytorch/initial_weights_job.py").read_text()
EMBEDDING, REPLICATED, SHARDED = [2**15, 64], [512, 64], [65, 512]
TEACHER, SUMMED = [520, 65], [130, 256]
ALL = [EMBEDDING, REPLICATED, SHARDED, TEACHER, SUMMED]


def fills(folder, case, *, kills=(3,), device="cpu"):
    """The shapes that each rank has filled, attempt after attempt; None if it has not said."""
    faults = ",".join(f"{{kind:sigkill,at_step:{step},rank:1}}" for step in kills)
    tokens = "--nproc-per-node=2", "snapshot.every_steps=1", f"faults.schedule=[{faults}]"
    tokens += "detection.hang_s=120", "detection.node_lease_s=60"  # for a busy machine
    with launched(folder, SCRIPT, *tokens, arguments=(case, device)) as launch:
        assert launch.wait(280) == 0
    logs = [path.read_text() for path in sorted(folder.glob("run/logs/*/*/*/stdout.log"))]
    found = [re.search(r"fills (.*)", log) for log in logs]
    return [one and json.loads(one[1]) for one in found]
