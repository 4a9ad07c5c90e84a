"""Step times, hangs and slow GPUs under ``ftrain launch``, while the host runs ahead."""

import json
import subprocess
import sys
from statistics import median

import pytest
import torch
from gpu_controls import EMULATED, NEWEST_NCCL
from launching import Launch, launched, rows
from locations import GPU_SCRIPTS
from s3_server import free_port
from test_sampled_steps import calls_of_each_step, of_collectives, untimed

from ftrain.launch.cli import commands

pytestmark = pytest.mark.gpus(2)

JOB = GPU_SCRIPTS / "diagnosis_job.py"
SOURCE = f"import sys\nsys.path.insert(0, {str(JOB.parent)!r})\n{JOB.read_text()}"
WITH_A_SPARE = "--local-nodes=2", "--spares=1"
IMPATIENT = "detection.hang_s=3", "detection.user_warn_s=4"
LARGE_RECORDER = {"TORCH_FR_BUFFER_SIZE": "1048576"}
# Sequence numbers don't show a collective's kind, nor a call that has yet to reach the backend.
WITH_NAMES = "sampled" if torch.__version__ >= "2.16" else "always"
NEEDS_HOOKS = pytest.mark.skipif(
    not hasattr(torch.distributed.ProcessGroup, "register_pre_hook"),
    reason="the script delays a collective with a process group's hook",
)
TIMEOUT_S = 280
CLOCK = 0.8  # a real GPU's sleep may be this much shorter than asked for


def run(folder, *tokens, **options):
    (folder / "diagnosis.json").write_text(json.dumps(options))
    with launched(folder, SOURCE, *tokens) as launch:
        assert launch.wait(TIMEOUT_S) == 0
    return launch


def results(folder, name):
    return [json.loads((folder / f"result-{rank}.json").read_text())[name] for rank in (0, 1)]


def quarantined(launch):
    return [one["data"]["node"] for one in launch.events("quarantine")]


def step_records(launch, rank=0):
    records = rows(launch.run_dir / "steps" / f"rank{rank}.jsonl")
    return [record for record in records if record["kind"] == "step"]


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("tokens", "options"),
    [(("snapshot=off",), {"fsdp": True}), ((), {"log_from": 0})],
    ids=["nothing holds the host back", "snapshots and log"],
)
def test_steps_longer_than_hang_s_are_no_hang_and_are_timed(tmp_path, tokens, options):
    tokens += "--nproc-per-node=2", "detection.hang_s=2"
    launch = run(tmp_path, *tokens, steps=4, gpu_s=2.2, **options)
    assert launch.events("incident") + launch.events("verdict") == []
    assert "can't follow" not in launch.shown
    for rank in (0, 1):
        records = step_records(launch, rank)
        assert [record["step"] for record in records] == [0, 1, 2, 3]
        durations = [record["step_s"] for record in records]
        assert min(durations) > CLOCK * 2.2
        # No time is counted twice: the records are written when the GPU ends each step.
        assert sum(durations[1:]) < records[-1]["wall_s"] - records[0]["wall_s"] + 3
    reports = rows(launch.run_dir / "telemetry.jsonl")
    medians = {line["message"]["step_s"] for line in reports if line["kind"] == "report"} - {0}
    assert min(medians) > CLOCK * 2.2


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_a_gpu_that_waits_for_a_slow_snapshot_is_not_stuck(tmp_path):
    tokens = "--nproc-per-node=2", "detection.hang_s=2", "snapshot.chunk_bytes=128KiB"
    launch = run(tmp_path, *tokens, "snapshot.every_steps=12", steps=16, slow_copy_at=11)
    assert launch.events("incident") == []
    assert max(record["step_s"] for record in step_records(launch)[12:]) > 2


@pytest.mark.end_to_end
def test_most_steps_of_ddp_and_fsdp2_call_no_ftrain_function_for_a_collective(tmp_path):
    for steps in calls_of_each_step(tmp_path):
        for calls in untimed(steps):  # all that runs is the one mark where backward begins
            assert calls["ftrain.checkpoint.device:timing_event_in"] == 1
            assert calls["ftrain.runtime.extensions.diagnosis.wrapper:call"] == 1
            assert set(of_collectives(calls).values()) == {1}


@pytest.mark.end_to_end
@NEEDS_HOOKS
def test_only_the_first_gather_gets_time_to_connect(tmp_path):
    options = {"steps": 20, "slow_gathers_at": [13, 16], "log_from": 0}
    tokens = "--nproc-per-node=2", "detection.hang_s=3", "detection.hang_steps=1"
    launch = run(tmp_path, *tokens, f"detection.record_collectives={WITH_NAMES}", **options)
    [found] = [one for one in launch.events("verdict") if one["action"] == "restart"]
    assert (found["syndrome"], found["step"]) == ("communication_hang", 16)


@pytest.mark.end_to_end
@pytest.mark.parametrize("recording", sorted({WITH_NAMES, "always"}))
@NEEDS_HOOKS
def test_a_collective_between_hosts_gets_nccls_retry_time(tmp_path, recording):
    """On one host, the second gather ends the ranks.  Only the script names NCCL's setting."""
    options = {"steps": 20, "slow_gathers_at": [13, 16], "log_from": 0}
    (tmp_path / "diagnosis.json").write_text(json.dumps(options))
    (tmp_path / "train.py").write_text(f"import os\nos.environ['NCCL_IB_TIMEOUT'] = '21'\n{SOURCE}")
    tokens = "--nnodes=2", "--run-id=flap", f"--rdzv-endpoint=127.0.0.1:{free_port()}"
    tokens += "detection.hang_s=3", "detection.hang_steps=1"
    tokens += (f"detection.record_collectives={recording}",)

    def host(node):
        return Launch(tmp_path, *tokens, f"--node-rank={node}", f"launch.host=127.0.0.{node + 1}")

    with host(0) as first, host(1) as second:
        assert (first.wait(TIMEOUT_S), second.wait(TIMEOUT_S)) == (0, 0)
    assert first.events("incident") == []
    [found] = [one for one in first.events("verdict") if one["step"] == 16]
    assert (found["syndrome"], found["action"]) == ("communication_hang", "report")
    assert "NCCL retries for 60 s, so ftrain waits until 63 s" in found["text"]
    [ended] = [one for one in first.events("info") if "the stall in gather" in one["text"]]
    assert ended["text"] in first.shown
    assert "NCCL retries for 60 s" in first.shown


@pytest.fixture(scope="module")
def plain_weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    (folder / "diagnosis.json").write_text('{"plain": true, "steps": 18}')
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    subprocess.run([*command, JOB], cwd=folder, check=True, timeout=TIMEOUT_S)
    return results(folder, "weights")


@pytest.mark.end_to_end
def test_a_stuck_gpu_is_named_and_its_node_is_replaced(tmp_path, plain_weights, capsys):
    """The first time, it sticks in a step that is not timed."""
    options = {"steps": 18, "fault_at": 14, "faulty_s": 3600, "log_from": 0}
    launch = run(tmp_path, *WITH_A_SPARE, *IMPATIENT, **options)
    assert results(tmp_path, "weights") == plain_weights
    verdicts = [one for one in launch.events("verdict") if one["action"] == "restart"]
    assert len(verdicts) == 2  # detection.node_failures_max
    assert quarantined(launch) == [1]
    assert commands.main(["diagnose", str(launch.run_dir)]) == 0
    replayed = capsys.readouterr().out
    for verdict in verdicts:
        assert (verdict["syndrome"], verdict["ranks"]) == ("noncommunication_hang", [1])
        assert verdict["text"].startswith("the GPU of rank 1 (node 1) is stuck")
        assert verdict["text"] in replayed
    assert verdicts[0]["text"] in launch.shown


@pytest.mark.end_to_end
def test_a_gpu_that_sticks_inside_backward_is_named_when_it_does_so_again(tmp_path):
    """Without a later snapshot, it sticks again long after the generation's first steps."""
    options = {"steps": 18, "fault_at": 14, "faulty_s": 3600, "log_from": 0, "in_backward": True}
    tokens = "detection.node_failures_max=1", "detection.slow_ratio=1000", "snapshot.every_steps=50"
    launch = run(tmp_path, *WITH_A_SPARE, *IMPATIENT, *tokens, **options)
    first, second = [one for one in launch.events("verdict") if one["action"] == "restart"]
    assert (first["syndrome"], first["location"]) == ("communication_hang", "unknown")
    assert second["text"].startswith("the GPU of rank 1 (node 1) is stuck")
    assert quarantined(launch) == [1]


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    "options",
    [{"backend": NEWEST_NCCL, "fsdp": True, "evaluation_at": 12}, {"item": True}],
    ids=["nccl2", "the host is blocked before the collective"],
)
def test_a_stuck_gpu_is_told_from_an_evaluation_and_a_graph_capture(tmp_path, options):
    options |= {"steps": 20, "graph_at": 2, "evaluation_s": 5}
    tokens = "detection.node_failures_max=1", *IMPATIENT
    launch = run(tmp_path, *WITH_A_SPARE, *tokens, fault_at=16, faulty_s=3600, **options)
    [incident] = launch.events("incident")
    assert incident["cause"].startswith("the GPU of rank 1 (node 1) is stuck")
    assert quarantined(launch) == [1]
    assert "can't follow" not in launch.shown


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    "options",
    [
        {"backend": "cpu:gloo,cuda:nccl", "async_save_at": 16},
        {"variables": {"TORCH_NCCL_BLOCKING_WAIT": "1"}, "item": True},
    ],
    ids=["during async_save", "with blocking waits"],
)
def test_a_stuck_gpu_is_named_where_the_flight_recorder_would_mislead(tmp_path, options):
    tokens = "detection.node_failures_max=1", "detection.slow_ratio=1000", *IMPATIENT
    tokens += ("detection.user_stall_s=30",)
    options |= {"steps": 18, "fault_at": 16, "faulty_s": 3600}
    launch = run(tmp_path, *WITH_A_SPARE, *tokens, **options)
    [incident] = launch.events("incident")
    assert incident["cause"].startswith("the GPU of rank 1 (node 1) is stuck")
    assert quarantined(launch) == [1]
    # The older backend counts by itself, also in a group with gloo.
    records = "variables" in options or torch.__version__ >= "2.15"
    assert launch.shown.count("diagnosis records every collective") == records


@pytest.mark.end_to_end
@pytest.mark.parametrize("fsdp", [False, True], ids=["DDP", "FSDP"])
def test_sequence_numbers_tell_a_stuck_gpu_from_a_pause(tmp_path, fsdp):
    tokens = "detection.node_failures_max=1", "detection.slow_ratio=1000", "detection.hang_s=3"
    options = {"steps": 20, "pause_at": 12, "pause_s": 7, "fault_at": 16, "faulty_s": 3600}
    launch = run(tmp_path, *WITH_A_SPARE, *tokens, variables=LARGE_RECORDER, fsdp=fsdp, **options)
    [incident] = launch.events("incident")
    assert incident["cause"].startswith("the GPU of rank 1 (node 1) is stuck")
    assert "before collective " in incident["cause"]
    assert quarantined(launch) == [1]


@pytest.mark.end_to_end
def test_sequence_numbers_show_a_deadlock(tmp_path):
    tokens = "--nproc-per-node=2", "detection.slow_ratio=1000", "detection.hang_s=3"
    launch = run(tmp_path, *tokens, variables=LARGE_RECORDER, steps=18, deadlock_at=14)
    [found] = [one for one in launch.events("verdict") if one["action"] == "restart"]
    assert (found["syndrome"], found["ranks"]) == ("mismatched_collectives", [0, 1])
    assert found["text"].startswith("deadlock")


@pytest.mark.end_to_end
@pytest.mark.emulated_only
def test_with_sequence_numbers_a_mismatch_is_named_when_it_recurs(tmp_path):
    tokens = "--nproc-per-node=2", "detection.slow_ratio=1000", "snapshot.every_steps=50"
    launch = run(tmp_path, *tokens, *IMPATIENT, variables=LARGE_RECORDER, steps=18, mismatch_at=14)
    first, second = [one for one in launch.events("verdict") if one["action"] == "restart"]
    assert (first["syndrome"], first["location"]) == ("communication_hang", "unknown")
    assert "detection.user_warn_s" in first["text"]
    assert "called all_reduce of 4 bytes where rank 1 called broadcast" in second["text"]


@pytest.mark.end_to_end
@pytest.mark.parametrize("first", [False, True], ids=["in an untimed step", "before the Session"])
def test_a_gpu_that_waits_in_a_captured_collective_is_not_stuck(tmp_path, first):
    tokens = "detection.node_failures_max=1", "detection.slow_ratio=1000", *IMPATIENT
    tokens += ("detection.user_stall_s=15",)
    launch = run(tmp_path, *WITH_A_SPARE, *tokens, steps=14, replay_at=11, captures_first=first)
    [incident] = launch.events("incident")
    assert "is stuck" not in incident["cause"]
    assert "detection.user_stall_s" in incident["cause"]
    assert not first or "can't follow collectives in CUDA graphs" in launch.shown


@pytest.mark.end_to_end
@pytest.mark.gpus(2, shared=False)
@pytest.mark.parametrize("fsdp", [False, True], ids=["DDP is swapped", "FSDP is reported"])
def test_a_slow_gpu_is_named(tmp_path, fsdp):
    tokens = ("--local-nodes=2",) if fsdp else (*WITH_A_SPARE, "detection.stragglers=swap")
    options = {"gpu_s": 0.2, "uneven": 0.05, "fault_at": 15, "faulty_s": 0.8, "fsdp": fsdp}
    # After the verdict. A host that logs nothing may be a whole interval ahead at the swap, and
    # steps that no GPU has finished leave the restart check nothing to compare.
    options["log_from"] = 34
    tokens += ("detection.digest_every_steps=1",)
    launch = run(tmp_path, *tokens, steps=33 if fsdp else 60, **options)
    first, *_ = verdicts = launch.events("verdict")
    assert {(one["syndrome"], *one["ranks"]) for one in verdicts} == {("noncommunication_slow", 1)}
    assert (first["evidence"]["section"], first["action"]) == ("compute", "report")
    assert first["step"] >= 13  # a busy machine may have made the steps before it late too
    assert median(record["step_s"] for record in step_records(launch)[16:25]) > CLOCK * 0.8
    assert quarantined(launch) == ([] if fsdp else [1])
    if EMULATED:  # DDP itself synchronizes in its first ten steps
        assert all(counts[-2] == counts[-1] for counts in results(tmp_path, "synchronizations"))
