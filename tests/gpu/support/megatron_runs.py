"""Runs of Megatron-LM and Megatron-Bridge on the emulator, and what they leave behind."""

import json
import os
import re
import signal
import subprocess
import sys

import torch
from launching import Launch
from locations import GPU_SCRIPTS
from resume_runs import DELAYS, TIMEOUT_S, until
from torch.distributed.checkpoint import FileSystemReader, TensorStorageMetadata, load

from ftrain.launch.cli.commands import main
from ftrain.launch.reporting.status import read_status

PRETRAIN, SESSION = (GPU_SCRIPTS / f"megatron_{n}_job.py" for n in ("pretrain", "session"))
# The stand-ins of docs/reference/support.md. These make Megatron's fused functions eager.
VARIABLES = {"TORCHDYNAMO_DISABLE": "1", "CUDA_DEVICE_MAX_CONNECTIONS": "1"}
SHORT_DELAYS = DELAYS | {"EMULATED_GPU_DELAY_S": "0.003"}  # a step has thousands of kernels
KERNELS = """--transformer-impl local --no-persist-layer-norm --no-gradient-accumulation-fusion
    --no-masked-softmax-fusion --no-rope-fusion --no-bias-swiglu-fusion"""
GPT = f"""{KERNELS} --num-layers 2 --hidden-size 16 --ffn-hidden-size 16 --num-attention-heads 2
    --seq-length 4 --max-position-embeddings 4 --tokenizer-type NullTokenizer --vocab-size 32
    --make-vocab-size-divisible-by 8 --swiglu --hidden-dropout 0.1 --attention-dropout 0.1 --bf16
    --use-distributed-optimizer --dist-ckpt-optim-fully-reshardable --lr 1e-2 --lr-warmup-iters 2
    --lr-decay-style cosine --min-lr 1e-3 --micro-batch-size 1 --global-batch-size 4
    --num-workers 0 --eval-iters 1 --eval-interval 4 --log-interval 1 --save own --load own
    --save-interval 100""".split()


def torchrun(folder, ranks, script, *arguments):
    """What it printed."""
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    with (
        (folder / "torchrun.log").open("w") as log,
        subprocess.Popen([*command, script, *arguments], cwd=folder, stdout=log, stderr=log) as one,
    ):
        try:
            assert one.wait(TIMEOUT_S) == 0, (folder / "torchrun.log").read_text()
        finally:
            one.terminate()
    return (folder / "torchrun.log").read_text()


def attached(folder, arguments, *tokens, base=GPT, **harness):
    """Diagnosis compares the replicas in every step, and must find no difference."""
    tokens = "--attach", "launch.threads_per_rank=1", "detection.digest_every_steps=1", *tokens
    tokens += ("recovery.keep=[Counting.count]",)
    return Launch(
        folder, *tokens, script=PRETRAIN, arguments=[*base, *arguments], env=SHORT_DELAYS, **harness
    )


def finish(launch, code=0):
    assert launch.wait(TIMEOUT_S) == code
    lines = re.findall(r"ftrain: .*", launch.shown)  # the ranks' too
    for complaint in ("carry over", "may differ", "is not saved", "not registered", "changed"):
        assert not [line for line in lines if complaint in line]


def waiting(launch, step, rank):
    """The pids of the rank and of its agent, once the rank waits in this step."""
    path = launch.folder / f"wait-{step}-{rank}"
    return json.loads(until(launch, lambda: path.exists() and path.read_text()))


def can_restore(launch, step, victim):
    """Whether the ranks' snapshots of this step would outlast the loss of a "rank" or "agent"."""
    ranks = [rank for node in read_status(launch.run_dir).nodes for rank in node.ranks]
    steps = {rank.parity_step if victim == "agent" else rank.committed_step for rank in ranks}
    return steps == {step}


def own(folder, step):
    """The tensors of Megatron's checkpoint: weights, master weights and optimizer state."""
    reader = FileSystemReader(folder / "own" / f"iter_{step:07d}")
    state = {
        key: torch.empty(one.size, dtype=one.properties.dtype)
        for key, one in reader.read_metadata().state_dict_metadata.items()
        if isinstance(one, TensorStorageMetadata)
    }
    load(state, storage_reader=reader, no_dist=True)
    assert any(re.search(r"optimizer\..*exp_avg_sq", key) for key in state)
    return listed(state)


def listed(tensors):
    return {key: one.tolist() for key, one in tensors.items()}


def metrics(*texts):
    """Each step's samples, learning rate, loss and gradient norm, and the validation losses."""
    steps = r"iteration +(\d+)/.*samples: +(\d+).*rate: (\S+).*lm loss: (\S+).*grad norm: (\S+)"
    losses = r"loss at iteration (\d+) ([a-z ]*)\| lm loss value: (\S+)"
    return {one for text in texts for kind in (steps, losses) for one in re.findall(kind, text)}


def rank_logs(launch):
    return "".join(path.read_text() for path in sorted(launch.run_dir.glob("logs/*/*/*/*.log")))


def kill_in(launch, step, victim, *, ranks, saved_step):
    """Kill the last "rank" or "agent" while the ranks wait in this step, until new ones do."""
    pids = [waiting(launch, step, rank) for rank in range(ranks)][-1]
    until(launch, lambda: can_restore(launch, saved_step, victim))
    generations = len(launch.events("formation"))
    (launch.folder / f"wait-{step}-0").unlink()
    os.kill(pids[victim], signal.SIGKILL)
    until(launch, lambda: len(launch.events("formation")) > generations)
    waiting(launch, step, 0)


def restores(launch):
    """Each incident's source, step and result of the restart check."""
    return [
        (one["restore"]["level"], one["restore"]["version"]["step"], one["check"])
        for one in launch.events("incident")
    ]


def stop_in(launch, step):
    """Stop the job while its ranks wait in this step."""
    waiting(launch, step, 0)
    # A stop that comes before all nodes have reported their first step only ends the start.
    until(launch, lambda: launch.events("phase")[-1]["data"]["phase"] == "running")
    launch.popen.terminate()
    until(launch, lambda: "stopping" in launch.shown)
    (launch.folder / f"wait-{step}").unlink()
    finish(launch, 75)


def exported(folder, *options):
    command = (
        "checkpoints",
        "export",
        "--to=torch",
        *options,
        f"{folder}/run",
        f"{folder}/export.pt",
    )
    assert main(command) == 0
    return torch.load(folder / "export.pt", weights_only=True)


def as_own(state, master="master"):
    """An export with ``--all``, under the keys of :func:`own`."""
    found = listed(state["model"])
    for name, values in state["optimizer"]["state"].items():
        values["param"] = values.pop(master)
        found |= listed({f"optimizer.state.{key}.{name}": one for key, one in values.items()})
    return found
