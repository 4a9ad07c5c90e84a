"""What the launcher says about a run that an earlier launch or trainer has worked on."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from ftrain.comms.protocol.messages import (
    CheckOutcome,
    Formation,
    NodeReport,
    NodeState,
    RestartCheck,
    RestoreLevel,
    RestorePlan,
    Updates,
    VersionId,
)
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.common.output.console import progress_text
from ftrain.launch.common.run_files.events import FormationEvent, RunningEvent
from ftrain.launch.coordinator.features.progress import Progress
from ftrain.launch.coordinator.last_line import last_line
from ftrain.launch.reporting.incidents import ResumeRecord
from ftrain.launch.reporting.local_nodes import NodeStatus, RankStatus
from ftrain.launch.reporting.risk import ProtectionStatus, Risk
from ftrain.launch.reporting.status import PastStatus, RunStatus, SavedStatus, status_text
from ftrain.launch.reporting.summary import RunSummary
from ftrain.launch.reporting.trainers import TrainerStatus
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.runtime.extensions.experiment.records import Identity, Record

JOB = SimpleNamespace(config=FtrainConfig(), run_dir="/run")
DONE = "every rank is done"
NEW_RUN = "no step was trained; to train from step 0, launch with --new"


def report(step, node=0, **updates):
    state = NodeState.RUNNING
    return NodeReport(node, 1, 1, 1, state, 1, "", "", step=step, updates=Updates(**updates))


def launch_of(restored, *reports):
    """A launch whose generations have ``restored`` these steps, after a node's ``reports``."""
    events = [RunningEvent(launch="a", wall_s=1, first_step=restored[0])]
    for restarts, step in enumerate(restored):
        plan = RestorePlan(RestoreLevel.DURABLE, VersionId(1, step))
        formation = Formation(2 + restarts, (), "", 0, plan, restarts=restarts)
        events.append(FormationEvent(formation=formation))
    launch = RunSummary.of(events).latest
    progress = Progress(launch.account)
    for one in reports:
        progress.on_report(one)
        progress.notice([one], 0)
    return launch


def ending(launch, code=0, *, paused=False):
    return last_line(JOB, EndJob(code, DONE), launch, saved=True, paused=paused, unsound="")


@pytest.mark.parametrize(
    ("run", "cause", "command"),
    [
        ("new", "Ctrl-C", "the same command without --new"),
        ("new", "SIGTERM", "the same command"),
        ("auto", "Ctrl-C", "the same command"),
    ],
)
def test_a_stop_names_the_command_that_resumes(run, cause, command):
    job = SimpleNamespace(config=FtrainConfig(launch=LaunchConfig(run=run)))
    end = EndJob(75, f"stopped ({cause}) with step 3 saved")
    line = last_line(job, end, launch_of([0]), saved=True, paused=False, unsound="")
    assert line.endswith(f"saved; {command} resumes from there")


@pytest.mark.parametrize(
    ("error", "local_nodes", "advised"),
    [
        ("Duplicate GPU detected : rank 0 and rank 1 both on CUDA device 1000", 2, True),
        ("Multiple Ranks are using the same GPU/Partition. Set NCCL_MULTI_RANK_GPU", 2, True),
        ("Expected tensor on cuda:0 but found tensor on cuda:1", 2, True),
        ("Expected tensor on cuda:0 but found tensor on cuda:1", 0, False),
        ("found at least two devices, cuda:0 and cpu", 2, False),
        ("cuda:1 and cpu; rank 0 (node 0) raised RuntimeError: cuda:0 and cpu", 2, False),
    ],
)
def test_local_nodes_on_the_wrong_gpus_get_advice(error, local_nodes, advised):
    config = FtrainConfig(launch=LaunchConfig(local_nodes=local_nodes))
    launch = launch_of([0])
    end = EndJob(1, f"rank 1 (node 1) raised RuntimeError: {error}")
    line = last_line(
        SimpleNamespace(config=config), end, launch, saved=False, paused=False, unsound=""
    )
    assert ("torch.cuda.set_device" in line) == advised
    assert ("--share-gpu" in line) == advised


@pytest.mark.parametrize(
    ("ranks", "share_gpu", "advised"), [(2, False, True), (1, False, False), (2, True, False)]
)
def test_more_ranks_than_gpus_get_advice(ranks, share_gpu, advised):
    config = FtrainConfig(launch=LaunchConfig(nproc_per_node=ranks, share_gpu=share_gpu))
    end = EndJob(1, "rank 0 (node 0) raised CUDA error: invalid device ordinal")
    line = last_line(
        SimpleNamespace(config=config), end, launch_of([0]), saved=False, paused=False, unsound=""
    )
    assert line.endswith("for a test, add --share-gpu") == advised


@pytest.mark.parametrize(
    ("share_gpu", "advice"), [(False, "for a test, add --share-gpu"), (True, "its NCCL_HOSTID")]
)
@pytest.mark.parametrize(
    "error", ["Duplicate GPU detected", "Multiple Ranks are using the same GPU"]
)
def test_ranks_of_one_node_on_the_same_gpu_get_advice(error, share_gpu, advice):
    job = SimpleNamespace(config=FtrainConfig(launch=LaunchConfig(share_gpu=share_gpu)))
    end = EndJob(1, f"rank 1 (node 0) raised DistBackendError: {error}")
    assert last_line(job, end, launch_of([0]), saved=False, paused=False, unsound="").endswith(
        advice
    )


@pytest.mark.parametrize(
    ("restored", "last", "said"),
    [
        ([48], report(48, step_offset=0, complete=True), "already complete at step 48, so "),
        ([48, 48], report(48, step_offset=0, complete=True), "already complete at step 48, so "),
        (
            [96],
            report(96, step_offset=56, complete=True),
            "already complete at step 40, so ",
        ),
        ([20], report(20, step_offset=0), f"{DONE}, but "),  # the script has only evaluated
    ],
)
def test_a_launch_without_a_step_says_so(restored, last, said):
    assert ending(launch_of(restored, last)) == f"ftrain: {said}{NEW_RUN}"


@pytest.mark.parametrize(
    ("off", "unchecked"),
    [
        (("fingerprints", "unsaved_values"), "; edits and unsaved values are not checked"),
        (("fingerprints",), "; edits are not checked"),
        (("unsaved_values",), "; unsaved values are not checked"),
        (("spikes",), ""),
    ],
)
def test_a_complete_run_says_what_was_not_checked(off, unchecked):
    job = SimpleNamespace(config=FtrainConfig(launch=LaunchConfig(disabled_features=off)))
    launch = launch_of([48], report(48, step_offset=0, complete=True))
    line = last_line(job, EndJob(0, DONE), launch, saved=True, paused=False, unsound="")
    assert f"already complete at step 48, so no step was trained{unchecked}; to train" in line


@pytest.mark.parametrize(
    ("restored", "last"),
    [
        ([48], report(96, step_offset=48)),  # another experiment
        ([48], report(56, step_offset=48, complete=True)),  # the last of its trainers had finished
        ([20, 48], report(48, step_offset=0, complete=True)),  # restarted after its last step
        ([48, 40], report(48, step_offset=0)),  # it went back to an older checkpoint
        ([48], report(48)),  # the script has created no Session
    ],
)
def test_a_launch_that_may_have_trained_is_not_called_idle(restored, last):
    assert ending(launch_of(restored, last)) == f"ftrain: {DONE}"


def test_a_pause_or_a_stop_before_the_first_step_advises_no_new_run():
    launch = launch_of([20], report(20, step_offset=0))
    assert ending(launch, paused=True).endswith("only paused: the same command continues the run")
    assert ending(launch, 75).endswith("; the same command resumes from there")


def test_a_finished_state_is_restored_and_not_resumed():
    assert ResumeRecord(48, 2, complete=True).line == "step 48: restored."
    assert ResumeRecord(20, 2).line == "step 20: resumed."
    check = RestartCheck(2, CheckOutcome.UNCHECKED, "no step was left to repeat")
    event = ResumeRecord(48, 2, check, complete=True).event("a")
    assert (event.text, event.check_reason) == ("step 48: restored.", check.reason)
    assert "Check: unchecked" in ResumeRecord(48, 2, check).line
    check = RestartCheck(2, CheckOutcome.RESTORED, "the state is the same")
    assert ResumeRecord(48, 2, check, complete=True).line == "step 48: restored."


@pytest.mark.parametrize(
    ("restored", "offset", "steps"),
    [
        (48, 48, "48 (48 in this launch)"),
        (60, 48, "48 (36 in this launch)"),
        (0, 64, "32 of the last trainer (96 in this launch)"),
    ],
)
def test_the_summary_counts_the_trainers_own_steps(restored, offset, steps):
    restarting = report(96)  # it knows no offset yet
    rows = launch_of([restored], report(90, step_offset=offset), restarting).account.rows(9, 0)
    assert (rows["steps"], rows["stored step"]) == (steps, "96, as checkpoints are numbered")


def test_the_first_trainers_summary_has_one_count():
    rows = launch_of([20], report(48, step_offset=0)).account.rows(9, 0)
    assert rows["steps"] == "48 (28 in this launch)"
    assert "stored step" not in rows


def test_the_progress_line_takes_step_and_offset_from_the_same_node():
    progress = Progress(launch_of([0]).account)
    progress.total_steps = 96
    notice = progress.notice([report(96, 0, step_offset=96), report(95, 1, step_offset=48)], 0)
    assert progress_text(notice.text, notice.data) == "step 47/48"
    assert (notice.data["step"], notice.data["total_steps"]) == (95, 96)


def test_status_counts_the_trainers_own_steps():
    trainers = (
        TrainerStatus(1, "trainer 1", "", 0, 48, True, 48),
        TrainerStatus(2, "trainer 2", "", 48, -1, False, -1, step_offset=48),
    )
    rank = RankStatus(0, 7, "step", 0.0, 58, 96, None, 0.0, 57, step_offset=48)
    nodes = (NodeStatus(0, 1, 1, 5, 6, 8, (rank,)),)
    live = RunStatus("a", "train.py", 1, True, nodes, saved=SavedStatus(55), trainers=trainers)
    live = replace(live, protection=ProtectionStatus(rank_loss=Risk(1, 0, "memory", 57)))
    _, saved, _, row, risk, *_ = status_text(live, single_job=True).splitlines()
    assert saved.startswith("checkpoint: step 7 of trainer 2,")
    assert risk.endswith("back to the snapshot of step 9 of trainer 2")
    assert row.split()[-2:] == ["10/48", "9"]
    for step, own, whose in ((58, 10, "trainer 2"), (48, 48, "trainer 1")):
        over = replace(live, running=False, past=PastStatus(75, step, step, ""))
        text = status_text(over, single_job=True)
        assert (
            f"{own} steps completed by {whose}; newest checkpoint at step {own} of {whose};" in text
        )


@pytest.mark.parametrize(
    ("output", "from_run", "shown"),
    [
        ("/project/out", "../../out", "out"),
        (
            "/project/multirun/1/checkpoints",
            "../../multirun/1/checkpoints",
            "multirun/1/checkpoints",
        ),
        ("/home/project", "../..", "project"),
        ("/data/out", "../../../data/out", "/data/out"),
        ("s3://bucket/1/out", "s3://bucket/1/out", "s3://bucket/1/out"),
    ],
)
def test_a_trainer_is_named_by_the_distinct_part_of_its_output_path(output, from_run, shown):
    identity = Identity(trainer="Trainer", output=output, output_from_run=from_run)
    assert Record(identity=identity).name == f"run 1 (output {shown})"
