"""Under NCCL, a trainer's best checkpoint comes back from the bucket."""

import json
import shutil

import pytest
import torch
from launching import Launch
from locations import SCRIPTS
from resume_runs import DELAYS, TIMEOUT_S, until

JOB = SCRIPTS / "frameworks/best_job.py"
FSDP = {
    "fsdp": "full_shard",
    "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"},
}
CASES = {
    "ddp": {"arguments": {"use_cpu": False}},
    "fsdp2": {"arguments": {"use_cpu": False, **FSDP}},
    "fsdp2_without_loading": {
        "arguments": {"use_cpu": False, "load_best_model_at_end": False, **FSDP}
    },
}


def train(folder, options, *, loses_files):
    folder.mkdir()
    (folder / "options.json").write_text(json.dumps(options | {"gates": [34]}))
    tokens = "--attach", "--nproc-per-node=2", "detection.hang_s=600"
    tokens += (f"checkpoint.remote=file://{folder}/bucket",) * loses_files
    with Launch(folder, *tokens, script=JOB, arguments=[folder], env=DELAYS) as launch:
        until(launch, lambda: len(list(folder.glob("at-34-*"))) == 2)
        if loses_files:
            shutil.rmtree(folder / "out")
        (folder / "pass-34").touch()
        assert launch.wait(TIMEOUT_S) == 0
        assert ("is restored from" in launch.shown) == loses_files
    results = [torch.load(folder / f"result{rank}.pt", "cpu", weights_only=True) for rank in (0, 1)]
    assert [one.pop("best") for one in results] == ["out/checkpoint-20"] * 2
    return results


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("case", CASES)
def test_the_run_ends_as_one_that_has_kept_its_files(tmp_path, warm_frameworks, case):
    with warm_frameworks():
        expected = train(tmp_path / "kept", CASES[case], loses_files=False)
        found = train(tmp_path / "lost", CASES[case], loses_files=True)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
