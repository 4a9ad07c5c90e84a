"""The precision-aware optimizer, CPU offload and FP8 parameters, under ``pretrain()``."""

import shlex
import shutil

import pytest
from megatron_runs import (
    GPT,
    PRETRAIN,
    as_own,
    attached,
    exported,
    finish,
    kill_in,
    listed,
    metrics,
    own,
    rank_logs,
    restores,
    stop_in,
    torchrun,
)
from resume_runs import TIMEOUT_S

from ftrain.launch.cli.commands import main

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.gpus(2),
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]

AWARE = "--use-precision-aware-optimizer"
OVERLAP = "--overlap-grad-reduce --overlap-param-gather"
FP8 = "--fp8-format e4m3 --fp8-param-gather --fp8-recipe"
SETTINGS = {
    "remainders": f"{AWARE} --exp-avg-dtype bf16 --exp-avg-sq-dtype bf16 {OVERLAP}",
    "scaled": f"{AWARE} --main-params-dtype fp16 --exp-avg-dtype fp8 --exp-avg-sq-dtype fp16",
    "offload": f"{AWARE} --optimizer-cpu-offload",
    "half": f"{AWARE} --optimizer-cpu-offload --optimizer-offload-fraction 0.5 {OVERLAP}"
    " --overlap-cpu-optimizer-d2h-h2d",
    "fp8": f"{FP8} tensorwise",
    "mxfp8": f"{FP8} mxfp8 {AWARE} --exp-avg-dtype bf16 --exp-avg-sq-dtype bf16 {OVERLAP}",
}
# With a list of layers, Megatron's checkpoint has a key for each, as an export does.
SHORT = shlex.split("""--train-iters 8 --global-batch-size 2 --num-experts 2 --moe-layer-freq [0,1]
    --disable-bias-linear --moe-router-topk 1 --moe-router-pre-softmax""")
# Megatron's own resume has other random numbers after a change of the size.
NO_DROPOUT = ["--hidden-dropout", "0", "--attention-dropout", "0"]


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    """A restart loads nothing from it, so weights that a restore leaves out are other ones."""
    folder = tmp_path_factory.mktemp("pretrained")
    torchrun(folder, 2, PRETRAIN, *GPT, *SHORT, "--train-iters", "3", "--seed", "1")
    return ["--pretrained-checkpoint", str(folder / "own")]


@pytest.mark.parametrize("setting", SETTINGS)
def test_kills_a_lost_node_and_a_stop_end_as_under_torchrun(pretrained, tmp_path, setting):
    arguments = [*SHORT, *pretrained, *SETTINGS[setting].split()]
    printed = torchrun(tmp_path / "plain", 2, PRETRAIN, *GPT, *arguments)
    for step in (0, 1, 6):
        (tmp_path / f"wait-{step}").touch()
    nodes = "--local-nodes=2", "--share-gpu", "--nproc-per-node=1", "snapshot.every_steps=1"
    kill = "faults.schedule=[{kind:sigkill,at_step:4,rank:0}]"
    with attached(tmp_path, arguments, *nodes, kill, "launch.stop_grace_s=120") as first:
        for step, victim in ((0, "rank"), (1, "agent")):
            kill_in(first, step, victim, ranks=2, saved_step=step)
            (tmp_path / f"wait-{step}").unlink()
        stop_in(first, 6)
    with attached(tmp_path, arguments, *nodes) as second:
        finish(second)
    at_start, after_one_update, (source, step, check) = restores(first)
    assert at_start[:2] == ("memory", 0)  # no step was there to repeat
    assert after_one_update == ("parity", 1, "restored")
    # The kill races with the snapshot of step 4, from which no step is repeated.
    assert (source, check) == ("memory", "restored" if step == 4 else "exact")
    assert [one["check"] for one in second.events("resume")] == ["restored"]
    assert metrics(rank_logs(second)) == metrics(printed)
    expected = own(tmp_path / "plain", 8)
    assert own(tmp_path, 8) == expected
    check_export(tmp_path, setting, expected)


def check_export(folder, setting, expected):
    if setting == "scaled":
        assert listed(exported(folder)).items() <= expected.items()
        assert (
            main(["checkpoints", "export", "--all", "--to=torch", f"{folder}/run", f"{folder}/x"])
            == 2
        )
        return
    state = exported(folder, "--all")
    if "fp8" in setting:  # Megatron's checkpoint has what is left of them in FP8
        for name, weight in state["model"].items():
            assert weight.equal(state["optimizer"]["state"][name]["master"].bfloat16())
        state["model"] = {name: one for name, one in state["model"].items() if "linear" not in name}
        expected = {k: one for k, one in expected.items() if "optimizer" in k or "linear" not in k}
    for values in state["optimizer"]["state"].values():
        assert values.pop("step", 8) == 8  # of the parameters on the CPU
    assert as_own(state, "master_remainder" if setting == "remainders" else "master") == expected


@pytest.mark.parametrize("setting", ["remainders", "half", "mxfp8"])
def test_another_data_parallel_size_continues_as_from_megatrons_checkpoint(tmp_path, setting):
    """With half of the state offloaded, some of it moves between the CPU and the GPU."""
    arguments = [*SHORT, *NO_DROPOUT, *SETTINGS[setting].split()]
    # Megatron can't load remainders from its fully reshardable format. The last checkpoints are in
    # that format, because the other has padding that nothing initializes.
    base = [one for one in GPT if "fully-reshardable" not in one]
    pausing = [*arguments, "--exit-interval", "3"]
    with attached(tmp_path, pausing, "--nproc-per-node=2", base=base) as launch:
        finish(launch)
    (tmp_path / "plain").mkdir()
    shutil.move(tmp_path / "own", tmp_path / "plain" / "own")
    torchrun(tmp_path / "plain", 1, PRETRAIN, *GPT, *arguments)
    with attached(tmp_path, arguments, "--nproc-per-node=1") as launch:
        assert launch.wait(TIMEOUT_S) == 0
    assert "resumes at step 3" in launch.shown
    assert own(tmp_path, 8) == own(tmp_path / "plain", 8)
