"""The faults of a trainer that has no adapter, and what ftrain has to say about them.

In one launch a rank hangs for a while, a node is lost, and a rank is slow until the end. Before the
hang, and again before the slow rank, the trainer runs and saves undisturbed.
"""

import re

from tool import NODES, SAVE_STEPS, json_lines

HUNG_RANK = 2
LOST_NODE = 1
SLOW_RANK = 1
WARN_S = 10
HANG_STEP = 2 * SAVE_STEPS + SAVE_STEPS // 2
LOSS_STEP = HANG_STEP + SAVE_STEPS
SLOW_STEP = LOSS_STEP + SAVE_STEPS
FAULTS = (
    f"{{kind:hung_loader,rank:{HUNG_RANK},at_step:{HANG_STEP},duration_s:{2 * WARN_S}}}",
    f"{{kind:node,node:{LOST_NODE},at_step:{LOSS_STEP}}}",
    f"{{kind:slow_rank,rank:{SLOW_RANK},at_step:{SLOW_STEP}}}",
)
OPTIONS = (
    *("--local-nodes", NODES, "--nproc-per-node", 1),
    f"detection.user_warn_s={WARN_S}",
    f"faults.schedule=[{','.join(FAULTS)}]",
)
# For each syndrome: the fault that causes it, and its rank.
EXPECTED = {
    "noncommunication_hang": ("hung_loader", HUNG_RANK),
    "noncommunication_slow": ("slow_rank", SLOW_RANK),
}


def is_late_start(verdict, earlier):
    """The others may well wait for the lost node's new rank, which imports everything again."""
    in_set_up = earlier[-1:] == ["node"] and verdict["step"] == 0
    return in_set_up and verdict["ranks"] == [LOST_NODE] and verdict["action"] == "report"


def verdict_problems(verdicts, faults):
    named = {(verdict["syndrome"], *verdict["ranks"]) for verdict in verdicts}
    for syndrome, (_, rank) in EXPECTED.items():
        if (syndrome, rank) not in named:
            yield f"no verdict {syndrome} about rank {rank}"
    for verdict in verdicts:
        print(f"  {verdict['text']}")
        fault, rank = EXPECTED.get(verdict["syndrome"], (None, None))
        earlier = [one["fault"] for one in faults if one["monotonic_ns"] < verdict["monotonic_ns"]]
        if is_late_start(verdict, earlier):
            continue
        if earlier[-1:] != [fault] or verdict["ranks"] != [rank] or verdict["action"] != "report":
            yield f"wrong verdict after the faults {earlier}: {verdict['text']}"
        elif fault == "hung_loader" and "in train" not in verdict["stacks"].get(str(rank), ""):
            yield f"the verdict lacks the script's stack on rank {rank}"


def restart_problems(incidents):
    if len(incidents) != 1:
        yield f"{len(incidents)} recoveries instead of one"
    for incident in incidents:
        print(f"  {incident['text']}")
        if [node for node, _ in incident["nodes"]] != [LOST_NODE]:
            yield f"a restart that is not for node {LOST_NODE}: {incident['cause']}"
        step = incident["own_checkpoint_step"]
        if not step or step % SAVE_STEPS:
            yield f"ftrain reports a resume from step {step}, which the trainer has not saved"


def problems(tool, folder, shown):
    events = json_lines(folder / "run/events.jsonl")
    faults = [
        one for one in json_lines(folder / "run/faults.jsonl") if one["kind"] == "fault_begin"
    ]
    if len(faults) != len(FAULTS):
        yield f"only these faults have occurred: {[one['fault'] for one in faults]}"
    yield from verdict_problems([one for one in events if one["kind"] == "verdict"], faults)
    yield from restart_problems([one for one in events if one["kind"] == "incident"])
    if not re.search(tool.resumed, shown):
        yield "the trainer does not say that it has loaded a checkpoint"


def differences(tool, reference, folder):
    expected = sorted(reference.glob(f"out/{tool.weights}"))
    if not expected:
        yield f"the tool's own command has written nothing to {tool.weights}"
    for path in expected:
        name = path.relative_to(reference)
        if not (folder / name).exists():
            yield f"{name} is missing"
        elif (folder / name).read_bytes() != path.read_bytes():
            yield f"{name} differs"
