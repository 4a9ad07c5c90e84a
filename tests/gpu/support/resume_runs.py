"""Runs a job script without ftrain under torchrun, and under ``ftrain launch`` with a SIGKILL."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress

from launch_checks import ANY_CHECKS
from launching import INTERVAL, SHARE_GPU, Launch, wait_for
from locations import GPU_SCRIPTS

from ftrain.launch.reporting.status import read_status

# DDP waits for the GPU in a process's first 10 steps, to time them. The last three come later.
STEPS, FAULT_AT, CHECKPOINT_AT = 20, 8, 5
STEPS_WITHOUT_DDP = 14  # the last three come after the restart check
SNAPSHOTS = range(INTERVAL, FAULT_AT, INTERVAL)  # the last one is two updates before the fault
BAD_BATCH_AT = 5  # as FAULT_AT, more than 10 steps before the last three
TIMEOUT_S = 280
# Emulated streams lag at random under ftrain, and not in the reference.
DELAYS = {"EMULATED_GPU_DELAY_SEED": os.environ.get("EMULATED_GPU_DELAY_SEED", "1")}


def gpu_of(rank):
    """The index of a rank's GPU in this test."""
    return 0 if SHARE_GPU in os.environ else rank


def write_options(folder, **options):
    folder.mkdir(exist_ok=True)
    options = {"steps": STEPS, "bad_batch_at": BAD_BATCH_AT, **options}
    (folder / "options.json").write_text(json.dumps(options))


def results(folder, case, ranks):
    return [json.loads((folder / f"{case}-{rank}.json").read_text()) for rank in range(ranks)]


def torchrun(folder, script, cases, ranks=2, **options):
    """Each case's results without ftrain. One launch runs them all."""
    write_options(folder, ftrain=False, cases=cases, **options)
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    with (
        (folder / "torchrun.log").open("w") as log,
        subprocess.Popen(
            [*command, GPU_SCRIPTS / script], cwd=folder, stdout=log, stderr=log
        ) as process,
    ):
        try:
            assert process.wait(TIMEOUT_S) == 0, (folder / "torchrun.log").read_text()
        finally:
            process.terminate()
    return {case: results(folder, case, ranks) for case in cases}


def launching(folder, script, *tokens, **options):
    return Launch(folder, *tokens, script=GPU_SCRIPTS / script, env=DELAYS, **options)


def kill_all(launch):
    """As a power cut: no process gets to react to the death of another."""
    pids = [*launch.processes(), *([launch.popen.pid] if launch.popen.poll() is None else [])]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
    launch.popen.wait()
    assert launch.gone_after(60)


def until(launch, condition):
    """The first true value of ``condition()``, while the launch runs."""

    def question():
        assert launch.popen.poll() is None, "the launch has ended"
        return condition()

    return wait_for(question, TIMEOUT_S)


def waiting(launch, rank):
    """The pids of a rank and of its agent, once the rank is in the step of the fault."""
    path = launch.folder / f"waiting-{rank}"
    return [int(pid) for pid in until(launch, lambda: path.exists() and path.read_text()).split()]


def finish(launch, level, steps=SNAPSHOTS, *, may_overflow=False):
    """The launch must end well, after one restore of one of these steps from this source."""
    assert launch.wait(TIMEOUT_S) == 0
    plans = [event["formation"]["restore"] for event in launch.events("formation")]
    assert [plan["level"] for plan in plans] == ["fresh"] * (level != "durable") + [level]
    assert plans[-1]["version"]["step"] in steps
    checks = [incident["check"] for incident in launch.events("incident")]
    expected = {"durable": [], "checkfree": ["unchecked"]}.get(level, ["exact"])
    # Only the first update after a snapshot is sampled, and a loss scaler may skip that one.
    assert checks in (expected, *[["restored"]] * may_overflow)
    for complaint in ("could not reproduce", "may differ", "is not saved"):
        assert complaint not in launch.shown


def crash(folder, script, case, steps=STEPS, tokens=()):
    """Train on two ranks to beyond a checkpoint, and kill every process of the launch."""
    write_options(folder, ftrain=True, cases=[case], steps=steps, fault_at=FAULT_AT)
    every = f"checkpoint.every_steps={CHECKPOINT_AT}"
    with launching(folder, script, "--nproc-per-node=2", every, *tokens) as launch:
        for rank in (0, 1):
            waiting(launch, rank)
        until(launch, lambda: launch.events("published"))
        kill_all(launch)


def resume(folder, script, case, ranks=2, steps=STEPS, tokens=()):
    """The results of a launch that continues what :func:`crash` left."""
    write_options(folder, ftrain=True, cases=[case], steps=steps)
    with launching(folder, script, f"--nproc-per-node={ranks}", *tokens) as launch:
        finish(launch, "durable", [CHECKPOINT_AT])
    return results(folder, case, ranks)


def parity_steps(launch):
    """The ranks' newest steps that have parity. On a busy machine, that of step 0 takes seconds."""
    nodes = read_status(launch.run_dir).nodes
    return {rank.parity_step for node in nodes for rank in node.ranks} or {None}


def killed(folder, script, case, source, steps=STEPS, snapshots=SNAPSHOTS):
    """The results of two ranks after a SIGKILL of rank 1 ("memory"), of its node's agent
    ("parity") or of the whole launch ("disk")."""
    if source == "disk":
        crash(folder, script, case, steps)
        return resume(folder, script, case, steps=steps)
    write_options(folder, ftrain=True, cases=[case], steps=steps, fault_at=FAULT_AT)
    layout = "--nproc-per-node=2" if source == "memory" else "--local-nodes=2"
    may_overflow = "fp16" in case
    checks = ANY_CHECKS if may_overflow else None
    with launching(folder, script, layout, checks=checks) as launch:
        waiting(launch, 0)
        rank, agent = waiting(launch, 1)
        if source == "parity":
            until(launch, lambda: parity_steps(launch) <= set(snapshots))
        os.kill(rank if source == "memory" else agent, signal.SIGKILL)
        finish(launch, source, snapshots, may_overflow=may_overflow)
    return results(folder, case, 2)


def with_nans(folder, script, case, steps=STEPS):
    """The results of two nodes after a transient NaN, a faulty node and a bad batch."""
    write_options(folder, ftrain=True, cases=[case], steps=steps)
    faults = (
        "{kind:nan_once,at_step:2,rank:0},{kind:nan_on_node,at_step:3,node:1},"
        f"{{kind:nan_batch,at_step:{BAD_BATCH_AT},rank:1}}"
    )
    tokens = "--local-nodes=2", "--spares=1", "numerics=skip", f"faults.schedule=[{faults}]"
    with launching(folder, script, *tokens) as launch:
        assert launch.wait(TIMEOUT_S) == 0
        decisions = [(e["data"]["action"], e["data"]["step"]) for e in launch.events("numerics")]
        verdicts = [one for one in decisions if one[0] not in ("replay", "spare")]
        assert verdicts == [("transient", 2), ("node", 3), ("skip", BAD_BATCH_AT)]
    return results(folder, case, 2)


def assert_same(found, expected):
    """Equal bits, no more waits for the GPU in the last steps, and no context on another GPU."""
    for rank, (ours, plain) in enumerate(zip(found, expected, strict=True)):
        assert ours["state"] == plain["state"]
        assert ours["contexts"] == [gpu_of(rank)]
        for step in map(str, range(plain["steps"] - 3, plain["steps"])):
            waits = ours["synchronizations"][step], plain["synchronizations"][step]
            assert waits[0] <= waits[1], f"rank {rank}, step {step}: {waits}"
