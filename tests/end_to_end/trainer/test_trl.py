"""TRL's own scripts, unchanged, end after kills as they do under torchrun."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from framework_runs import FRAMEWORKS, cold_frameworks, start_python
from launching import Launch, run_launch, wait_for
from locations import TESTS

from ftrain.launch.agent.rank_environment import server_environment

pytestmark = pytest.mark.end_to_end

STEPS = 12
THREADS = "launch.threads_per_rank=1"
COMMON = f"""--use_cpu --bf16 false --ddp_backend gloo --dtype float32 --output_dir output
    --max_steps {STEPS} --learning_rate 0.01 --per_device_train_batch_size 2
    --per_device_eval_batch_size 2 --logging_steps 4
    --report_to none --disable_tqdm true"""
EVALUATION = "--eval_strategy steps --eval_steps 5"
LORA = "--use_peft --lora_r 2 --lora_dropout 0.1"
SYNC = "--sync_ref_model --ref_model_sync_steps 3"
GENERATION = "--reward_funcs rewards.letters --num_generations 2 --max_completion_length 3"
# GRPO and RLOO train for four steps on each generation, and a restart begins in the third.
OPTIONS = {
    "sft": f"{LORA} {EVALUATION} --packing --max_length 24 --gradient_accumulation_steps 2",
    "dpo": f"{SYNC} {EVALUATION} --gradient_accumulation_steps 2",
    "kto": f"--precompute_ref_log_probs {LORA} {EVALUATION}",
    "grpo": f"""{GENERATION} {SYNC} --beta 0.1 --num_iterations 2 --steps_per_generation 4
        --gradient_accumulation_steps 2 --logging_steps 3 --log_completions""",
    "rloo": f"{GENERATION} {EVALUATION} --beta 0.1 --num_iterations 2 --steps_per_generation 2",
}
REWARDS = """
def letters(completions, **_):
    return [float(sum(text.encode())) for text in completions]
"""
# `python -m` would start cold. The process group is never freed: that can hang on a busy machine.
RUN_MODULE = """
import torch, os, runpy, sys
torch.distributed.destroy_process_group = lambda group=None: None
runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
os._exit(0)
"""
TRL = [f"trl.trainer.{name}_trainer" for name in OPTIONS]
TRL += ["trl.scripts.utils", "transformers.models.byt5.tokenization_byt5", "trl_caches"]


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    # Offline: no telemetry. A process that starts cold has its cache where trl_caches puts it.
    variables = {"HF_HUB_OFFLINE": "1", "XDG_CACHE_HOME": "cache"}
    with mock.patch.dict(os.environ, variables), warm_imports(*FRAMEWORKS), warm_imports(*TRL):
        yield


@pytest.fixture(scope="module")
def inputs(tmp_path_factory, _warm):
    folder = tmp_path_factory.mktemp("trl")
    (folder / "train.py").write_text((TESTS / "support/samples/trl_inputs.py").read_text())
    with start_python(folder) as process:
        assert process.wait() == 0
    return folder


def prepared(folder):
    folder.mkdir()
    (folder / "rewards.py").write_text(REWARDS)
    return folder


def result(folder):
    """The weights, and the log without its timings."""
    (weights,) = (folder / "output").glob("*.safetensors")
    state = json.loads((folder / f"output/checkpoint-{STEPS}/trainer_state.json").read_text())
    log = [
        {key: value for key, value in entry.items() if not key.endswith(("time", "second"))}
        for entry in state["log_history"]
    ]
    return weights.read_bytes(), log


def frozen_rank(launch):
    for pid in launch.processes():
        with suppress(OSError):
            if "(stopped)" in Path(f"/proc/{pid}/status").read_text():
                return pid
    return None


def under_torchrun(folder, command):
    (folder / "run_module.py").write_text(RUN_MODULE)
    torchrun = [sys.executable, "-P", "-m", "torch.distributed.run", "--nproc-per-node=2"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    done = subprocess.run(
        [*torchrun, "--no-python", sys.executable, "-P", "run_module.py", *command],
        cwd=folder,
        env=server_environment(dict(os.environ), 1),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return result(folder)


@pytest.mark.parametrize("name", ["sft", "dpo", "kto", "grpo", "rloo"])
def test_kills_change_neither_weights_nor_logs(tmp_path, inputs, name):
    command = [f"trl.scripts.{name}", *COMMON.split(), *OPTIONS[name].split()]
    command += [f"--model_name_or_path={inputs / 'model'}", f"--dataset_name={inputs / name}"]
    weights, log = under_torchrun(prepared(tmp_path / "plain"), command)
    tokens = [entry["num_tokens"] for entry in log if "num_tokens" in entry]
    assert 0 < tokens[0] < tokens[-1]

    run, stops = prepared(tmp_path / "killed"), name == "sft"
    faults = "{kind:sigkill,at_step:8,rank:1}"
    if stops:  # it stays frozen until the launcher has its signal
        faults += ",{kind:sigstop,at_step:9,rank:1}"
    options, program = (
        ["--attach", "--nproc-per-node=2", THREADS],
        {"script": "-m", "arguments": command},
    )
    with Launch(
        run, *options, f"faults.schedule=[{faults}]", **program, checks=["exact"]
    ) as launch:
        if stops:
            pid = wait_for(lambda: frozen_rank(launch), 280)
            launch.popen.terminate()
            wait_for(lambda: '"phase":"pausing"' in (run / "run/events.jsonl").read_text())
            os.kill(pid, signal.SIGCONT)
        assert launch.wait(280) == (75 if stops else 0)
        assert launch.events("incident")[0]["restore"]["level"] == "memory"
        for complaint in ("no snapshot", "may differ"):
            assert complaint not in launch.shown
    if stops:
        preload = "launch.preload=[trl.trainer.sft_trainer,deepspeed]"
        words = [word for word in command[1:] if word not in ("--ddp_backend", "gloo")]
        own = {"script": "trl", "arguments": ["sft", "--nproc_per_node", "2", *words]}
        with cold_frameworks():
            launch = run_launch(run, "--attach", THREADS, preload, **own, settings=(), checks=[])
        assert "on 2 ranks" in launch.shown  # from TRL's own command, and so from its torchrun
    found_weights, found_log = result(run)
    assert found_log == log
    assert found_weights == weights
    files = [one for one in (launch.run_dir / "checkpoints").rglob("*") if one.is_file()]
    has_reference = any(b"ref_model.transformer" in one.read_bytes() for one in files)
    assert has_reference == (SYNC in OPTIONS[name])  # RLOO's is constant
    if name == "grpo":
        command.append(f"--max_steps={STEPS + 2}")
        launch = run_launch(run, "--continue", "--attach", "--nproc-per-node=1", THREADS, **program)
        assert "GRPOTrainer._buffered_inputs held each rank's batches" in launch.shown
