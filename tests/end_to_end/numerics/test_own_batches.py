"""Skips, rewinds and rollbacks leave out the bad batches of a loop that fetches its own."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, nullcontext
from importlib.util import find_spec

import pytest
from forked_script import DEEPSPEED
from launching import run_launch
from locations import SCRIPTS
from s3_server import free_port

from ftrain.launch.cli import main
from ftrain.launch.coordinator.state_store import StateStore

JOB = SCRIPTS / "pytorch/own_batches_job.py"
SKIP, REWIND = "numerics=skip", "numerics=rewind"
needs_deepspeed = pytest.mark.skipif(find_spec("deepspeed") is None, reason="no deepspeed")

pytestmark = pytest.mark.end_to_end


def prepare(folder, options):
    folder.mkdir(exist_ok=True)
    shutil.copy(JOB, folder / "train.py")
    (folder / "options.json").write_text(json.dumps(options))


def results(folder, ranks=2):
    return [json.loads((folder / f"result{rank}.json").read_text()) for rank in range(ranks)]


def plain(folder, left_out, ranks=2, **options):
    """The ranks' results without ftrain."""
    folder = folder / "plain"
    prepare(folder, options | {"left_out": list(left_out)})
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(ranks)}
    shared |= {"OMP_NUM_THREADS": "1"}
    with ExitStack() as stack:
        started = []
        for rank in map(str, range(ranks)):
            env = os.environ | shared | {"RANK": rank, "LOCAL_RANK": rank}
            process = subprocess.Popen([sys.executable, "train.py", "plain"], cwd=folder, env=env)
            started.append(stack.enter_context(process))
            stack.callback(process.kill)
        assert [process.wait(200) for process in started] == [0] * ranks
    return results(folder, ranks)


def run(folder, *tokens, ranks=2, code=0, tracebacks=False, **options):
    prepare(folder, options)
    tokens = (f"--nproc-per-node={ranks}", "launch.threads_per_rank=1", *tokens)
    steps = options.get("accumulate", 1)
    return run_launch(folder, *tokens, code=code, tracebacks=tracebacks, update_steps=steps)


def decisions(launch):
    return [(e["data"]["action"], e["data"]["step"]) for e in launch.events("numerics")]


def samples_lost(launch):
    return launch.events("summary")[-1]["data"]["rows"].get("samples lost", "0")


def stored_skips(launch):
    return StateStore(launch.run_dir / "state").recovery.skips


@pytest.mark.parametrize(
    ("source", "in_place"), [("rng", False), ("cursor", True)], ids=["rng", "cursor in place"]
)
def test_a_skip_consumes_its_batches_despite_kills(tmp_path, source, in_place):
    options = {"source": source, "accumulate": 2, "nan": [8]}
    launch = run(tmp_path, SKIP, f"recovery.in_place={in_place}", kills=[9, 11], **options)
    assert decisions(launch) == [("replay", 9), ("skip", 9)]
    assert len(list(tmp_path.glob("killed-*"))) == 2
    assert samples_lost(launch) == "4"  # batches of unknown size
    assert results(tmp_path) == plain(tmp_path, [8, 9], **options)


@pytest.mark.parametrize(
    "wrapper",
    ["fsdp2", "power_sgd", *(pytest.param(f"zero{n}", marks=needs_deepspeed) for n in (0, 2, 3))],
)
def test_no_wrapper_keeps_the_bad_gradients(tmp_path, warm_imports, wrapper):
    options = {"source": "rng", "wrapper": wrapper, "accumulate": 2, "nan": [8]}
    with warm_imports(*DEEPSPEED) if "zero" in wrapper else nullcontext():
        assert decisions(run(tmp_path, SKIP, **options))[-1] == ("skip", 9)
        assert results(tmp_path) == plain(tmp_path, [8, 9], **options)


@pytest.mark.parametrize("source", ["rng", "cursor"])
def test_a_rewind_goes_past_the_bad_batches_despite_kills(tmp_path, source):
    options = {"source": source, "steps": 220, "accumulate": 2, "scaler": True}
    options["harmful"] = [100, 101, 104]
    launch = run(tmp_path, REWIND, kills=[111, 143], **options)
    assert decisions(launch) == [("rewind", 100)]
    assert len(list(tmp_path.glob("killed-*"))) == 2
    assert samples_lost(launch) == "120"
    assert results(tmp_path) == plain(tmp_path, range(80, 140), **options)


def test_a_rollback_leaves_out_its_batches_once_the_loop_can_fetch_them(tmp_path):
    options = {"source": "rng", "ranks": 1}
    run(tmp_path, "checkpoint.every_steps=6", "checkpoint.keep_last=9", **options)
    assert main(["checkpoints", "rollback", str(tmp_path / "run"), "--step=6", "--skip=8:11"]) == 0
    launch = run(tmp_path, raises=[9], code=1, **options)
    assert decisions(launch) == [("replay", 9), ("stop", 9)]
    assert "its batch can't be consumed" in launch.events("error")[-1]["text"]
    assert "if session.skipping: continue" in launch.events("error")[-1]["text"]
    run(tmp_path, raises=[9], continues=True, **options)
    assert results(tmp_path, 1) == plain(tmp_path, range(8, 11), **options)


@pytest.mark.parametrize("bad", [{"raises": [7]}, {"nan": [7], "breaks": [7]}], ids=str)
def test_a_body_that_fails_is_passed_over_if_the_step_chooses_the_batch(tmp_path, bad):
    launch = run(tmp_path, SKIP, source="step", ranks=1, tracebacks="breaks" in bad, **bad)
    assert decisions(launch) == [("replay", 7), ("skip", 7), ("replay", 7)]
    assert samples_lost(launch) == "1"
    assert results(tmp_path, 1) == plain(tmp_path, [7], source="step", ranks=1)


def test_a_batch_that_cannot_be_consumed_stops_the_job(tmp_path):
    launch = run(tmp_path, REWIND, source="rng", raises=[7], code=1)
    text = launch.events("error")[-1]["text"]
    assert "the batch of step 7 can't be consumed" in text
    assert (samples_lost(launch), stored_skips(launch)) == ("0", frozenset())
    run(tmp_path, REWIND, source="rng", raises=[7], continues=True)
    assert results(tmp_path) == plain(tmp_path, [7], source="rng")


@pytest.mark.parametrize(
    ("options", "last"),
    [
        ({"nan": [7]}, [("skip", 7), ("stop", 8)]),
        ({"harmful": [50], "steps": 90}, [("rewind", 50), ("stop", 70)]),
    ],
    ids=["skip", "rewind"],
)
def test_a_batch_that_comes_again_stops_the_job(tmp_path, options, last):
    launch = run(tmp_path, REWIND, source="updates", code=1, tracebacks=True, **options)
    assert decisions(launch)[-2:] == last
    assert "the skip has left nothing out" in launch.events("error")[-1]["text"]
    assert (samples_lost(launch), stored_skips(launch)) == ("0", frozenset())


def test_a_spike_after_a_rewind_counts_although_the_run_ends_in_it(tmp_path):
    options = {"source": "cursor", "steps": 90, "harmful": [50, 80], "ranks": 1}
    launch = run(tmp_path, REWIND, "numerics.rewinds_max=1", code=1, **options)
    assert decisions(launch) == [("rewind", 50), ("stop", 80)]
    assert "lasts to the end of the run" in launch.events("error")[-1]["text"]
