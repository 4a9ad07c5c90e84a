"""``ftrain launch --attach`` in front of a whole command.  Accelerate's files are in tests/gpu/."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from acme_package import install_acme
from launching import Launch, run_launch, wait_for
from s3_server import free_port

KILL = "faults=kill_rank", "faults.at_step=8"
TRAIN = """
import torch
import os, sys, acme_trainer

trainer = acme_trainer.build()
trainer.fit()
weights = [one.tolist() for one in trainer.model.parameters()]
with open(f"result{os.environ['RANK']}", "w") as file:
    file.write(repr([weights, sys.argv[1:], os.environ["SETTING"]]))
torch.distributed.barrier()
"""
WRAPPER = """
import os, subprocess, sys

with open("wrapper.log", "a") as log:
    print("before", file=log, flush=True)
    subprocess.run([sys.executable, "-c", "print('prepared')"], check=True)
    variables = {**os.environ, "SETTING": "a b"}
    subprocess.run([sys.executable, "-u", "train.py", "x"], env=variables, cwd="job", check=True)
    print("after", os.path.exists("job/result1"), file=log)
"""


@pytest.mark.end_to_end
def test_a_trainer_in_a_child_process_ends_as_under_torchrun(tmp_path):
    for folder in (tmp_path / "job", tmp_path / "plain"):
        folder.mkdir()
        install_acme(folder)
        (folder / "train.py").write_text(TRAIN)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    variables = {**os.environ, "SETTING": "a b"}
    subprocess.run([*torchrun, "train.py", "x"], cwd=tmp_path / "plain", env=variables, check=True)
    (tmp_path / "wrapper.py").write_text(WRAPPER)
    options = "--attach", "--nproc-per-node=2", *KILL
    launch = run_launch(tmp_path, *options, script="wrapper.py", checks=["exact"])
    for name in ("result0", "result1"):
        assert (tmp_path / "job" / name).read_text() == (tmp_path / "plain" / name).read_text()
    assert (tmp_path / "wrapper.log").read_text() == "before\nafter True\n"
    assert launch.shown.count("prepared") == 1


@pytest.mark.end_to_end
def test_a_refusal_names_a_command_that_trains(tmp_path):
    install_acme(tmp_path, version="0.9")
    (tmp_path / "train.py").write_text(TRAIN)
    (tmp_path / "train.sh").write_text("SETTING='a b' torchrun --nproc-per-node 2 train.py x")
    launch = run_launch(tmp_path, "--attach", script="train.sh", code=2)
    last = launch.shown.splitlines()[-1]
    assert "acme 0.9 is not supported" in last
    assert "still names slow and hung ranks" in last
    prefix, _, words = last.split("`")[1].partition(" ftrain launch ")
    options = {"prefix": shlex.split(prefix), "script": None, "run_dir": None, "settings": ()}
    run_launch(tmp_path, *shlex.split(words), **options)
    assert all(
        (tmp_path / f"result{rank}").read_text().endswith("['x'], 'a b']") for rank in (0, 1)
    )
    assert '"without_session":true' in (launch.run_dir / "telemetry.jsonl").read_text()


SHELL_SCRIPT = """
export SETTING=$MASTER_PORT
python -m torch.distributed.launch --nproc_per_node 2 --role mine --max_restarts 7 show.py 'a b' |
    tee job.log
touch continued
python -c 'import os; os.environ["RANK"]'
"""
SHOW = """
import json, os, sys, time

with open(f"shown{os.environ['RANK']}", "w") as file:
    json.dump([sys.argv[1:], dict(os.environ)], file)
print("output of a rank")
while os.path.exists("wait"):
    time.sleep(0.05)
"""


def shown(folder, *names):
    """By rank, the arguments and these variables."""
    found = [json.loads((folder / f"shown{rank}").read_text()) for rank in range(2)]
    return [(arguments, [variables.get(n) for n in names]) for arguments, variables in found]


@pytest.mark.end_to_end
def test_a_shell_script_continues_after_its_job_but_not_after_a_stop(tmp_path):
    (tmp_path / "train.sh").write_text(SHELL_SCRIPT)
    (tmp_path / "show.py").write_text(SHOW)
    (tmp_path / "wait").touch()
    options = {"script": "train.sh", "env": {"MASTER_PORT": "1234"}}
    with Launch(tmp_path, "--attach", **options, popen={"start_new_session": True}) as launch:
        wait_for(lambda: (tmp_path / "shown1").exists() or launch.popen.poll() is not None)
        os.killpg(launch.popen.pid, signal.SIGINT)  # as a terminal does
        assert launch.wait() == 75
    assert not (tmp_path / "continued").exists()
    (tmp_path / "wait").unlink()
    launch = run_launch(tmp_path, "--attach", **options, code=1)
    names = "SETTING", "ROLE_NAME", "TORCHELASTIC_MAX_RESTARTS", "OMP_NUM_THREADS", "PYTHONPATH"
    variables = ["1234", "mine", "7", "1", os.environ.get("PYTHONPATH")]
    assert shown(tmp_path, *names) == [([f"--local-rank={n}", "a b"], variables) for n in range(2)]
    assert (tmp_path / "continued").exists()
    assert (tmp_path / "job.log").read_text().count("output of a rank") == 2
    assert "'a b'`, on 2 ranks" in launch.shown
    assert "runs unprotected, because --attach protects only a command's first" in launch.shown
    assert "ended with exit code 1 after its job had finished" in launch.shown
    assert [event["data"] for event in launch.events("error")] == [{"exit_code": 1}]  # for sbatch


@pytest.mark.end_to_end
def test_deepspeed_with_a_hostfile_gives_each_hosts_command(tmp_path, monkeypatch):
    (tmp_path / "show.py").write_text(SHOW)
    (tmp_path / "hosts").write_text("127.0.0.1 slots=4\nlocalhost slots=4\n127.0.0.3 slots=4\n")
    # Each of DeepSpeed's five processes would take a second to import MLflow for its autotuner.
    (tmp_path / "mlflow.py").write_text("raise ImportError")
    shutil.copy(Path(sys.executable).with_name("deepspeed"), tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    port = free_port()
    command = ["deepspeed", "-H", "hosts", "-i", "127.0.0.1:2@localhost:3", f"--master_port={port}"]
    options = {"script": None, "env": {"DS_ACCELERATOR": "cuda", "FTRAIN_SECRET": "0123456789"}}
    launch = run_launch(tmp_path, "--attach", *command, "show.py", "a b", **options, code=2)
    lines = dict(line.strip().split(": ") for line in launch.shown.splitlines()[-2:])
    assert list(lines) == ["127.0.0.1", "localhost"]
    first, second = (shlex.split(line)[2:] for line in lines.values())
    options |= {"run_dir": None, "settings": ()}
    with Launch(tmp_path, *first, **options) as one, Launch(tmp_path, *second, **options) as other:
        assert [one.wait(), other.wait()] == [0, 0]
    names = "CUDA_VISIBLE_DEVICES", "CROSS_RANK", "CROSS_SIZE", "LOCAL_SIZE", "WORLD_SIZE"
    assert shown(tmp_path, *names) == [
        (["--local_rank=0", "a b"], ["2", "0", "2", "1", "2"]),
        (["--local_rank=0", "a b"], ["3", "1", "2", "1", "2"]),
    ]


# It exits with 1, which makes it sleep for a second after the interpreter has been finalized.
LOADS_TORCH = """
import ctypes, importlib.util, sys, time

ctypes.CDLL(importlib.util.find_spec("torch").origin[:-11] + "lib/libtorch_global_deps.so")
time.sleep(int(sys.argv[1]))
ctypes.CDLL(None).on_exit(ctypes.CDLL(None).sleep, None)
sys.exit(1)
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("python loads.py 0; true", 0, "has started no launcher or trainer, so nothing was"),
        ("exit 3", 1, "`bash train.sh` ended with exit code 3 before it started to train"),
        ("PYTHONPATH=. python loads.py 60", 2, "write PYTHONPATH=$PYTHONPATH:DIR"),
        ("exec -a srun sleep 60", 2, "starts srun, whose workers ftrain can't protect"),
        ("python -O rank.py", 2, "training would start with `python -O`"),
        ("LOCAL_RANK=0 python rank.py", 2, "starts its workers itself, with LOCAL_RANK set"),
    ],
    ids=["no job", "failure", "PYTHONPATH", "srun", "option of Python", "own launcher"],
)
def test_a_command_without_a_job_that_ftrain_can_run(tmp_path, line, code, text):
    (tmp_path / "train.sh").write_text(line)
    (tmp_path / "loads.py").write_text(LOADS_TORCH)
    (tmp_path / "rank.py").write_text("import os; os.environ['WORLD_SIZE']")
    launch = run_launch(tmp_path, "--attach", script="train.sh", code=code)
    assert text in launch.shown
    assert not launch.run_dir.exists()


# Like `tune run`.  Its torchrun has an option that ftrain does not know.
CALLS_TORCHRUN = """
from torch.distributed import run

def get_args_parser(original=run.get_args_parser):
    parser = original()
    parser.add_argument("--new-option")
    return parser

run.get_args_parser = get_args_parser
parser = get_args_parser()
parser.add_argument("--recipe")
parser.set_defaults(func=run.run)
options = parser.parse_args()
options.func(options)
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("option", ["--recipe", "--new-option"])
def test_only_torchruns_own_options_are_taken_from_a_command(tmp_path, option):
    (tmp_path / "tune.py").write_text(CALLS_TORCHRUN)
    (tmp_path / "rank.py").write_text("print('worker ran')")
    arguments = f"{option}=a", "--standalone", "rank.py"
    code, text = (0, "worker ran") if option == "--recipe" else (2, f"no option {option}")
    launch = run_launch(tmp_path, "--attach", script="tune.py", arguments=arguments, code=code)
    assert text in launch.shown
