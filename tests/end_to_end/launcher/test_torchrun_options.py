"""torchrun's options and variables, compared with torch's own parser and with torchrun itself."""

import argparse
import json
import os
import signal
import sys
from pathlib import Path

import pytest
from forked_script import imported, python
from launching import launched, run_launch, wait_for
from torch.distributed import run as torchrun
from torch.distributed.argparse_util import check_env, env

from ftrain.comms.errors import UsageError
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.cli import main
from ftrain.launch.common import devices
from ftrain.launch.common.script import check_program
from ftrain.launch.supervisor.options import parse_launch

VALUES = {
    "nnodes": "2",
    "nproc_per_node": "3",
    "rdzv_backend": "c10d",
    "rdzv_endpoint": "[::1]",
    "rdzv_conf": "join_timeout=90",
    "master_addr": "::1",
    "start_method": "fork",
    "numa_binding": "node",
    "signals_to_handle": "SIGTERM,SIGUSR2",
    "log_dir": "/logs",
}
OPTIONS = [
    action
    for action in torchrun.get_args_parser()._actions
    if action.option_strings and not isinstance(action, argparse._HelpAction)
]


def meaning(*words):
    request = parse_launch([*words, "train.py"])
    fields = ("argv", "module", "no_python", "assign_node_rank", "shown_ranks", "stop_signals")
    return [sorted(request.overrides), *(getattr(request, name) for name in fields)], request.notes


@pytest.mark.parametrize("action", OPTIONS, ids=lambda action: action.dest)
def test_every_option_and_variable_of_torchrun_has_an_effect_or_a_note(action, monkeypatch):
    value = VALUES.get(action.dest, "1")
    values = [] if action.nargs == 0 else [value]
    nothing, _ = meaning()
    expected, notes = meaning(action.option_strings[0], *values)
    if expected == nothing and action.dest != "standalone":  # which is the default
        assert "has no effect" in notes[0]
    resolve([*expected[0], "launch.spares=1"])
    for spelling in action.option_strings:
        torchrun.parse_args([spelling, *values, "train.py"])
        assert meaning(spelling, *values) == (expected, notes)
    if isinstance(action, env | check_env):
        variable = f"PET_{action.dest.upper()}"
        monkeypatch.setenv(variable, value)
        found, notes = meaning()
        assert found == expected
        assert f"{variable}={value}" in notes[0]


def test_kubeflows_variables_mean_what_they_mean_to_torchrun(monkeypatch):
    pod = {"NNODES": "4", "NPROC_PER_NODE": "cpu", "NODE_RANK": "2", "MASTER_ADDR": "job-0.job"}
    for name, value in {**pod, "MASTER_PORT": "29400", "MODULE": "0", "ROLE": "worker"}.items():
        monkeypatch.setenv(f"PET_{name}", value)
    line = ["--nnode=3", "--duplicate_stdout_filters", "a,,b,${c},it's", "train.py"]
    theirs, _, _ = torchrun.config_from_args(torchrun.parse_args(line))
    ours = resolve(parse_launch(line).overrides).launch
    assert (ours.nnodes, ours.nproc_per_node) == (theirs.max_nodes, theirs.nproc_per_node)
    assert (ours.node_rank, ours.role) == (theirs.rdzv_configs["rank"], theirs.role)
    assert ours.rdzv_endpoint == theirs.rdzv_endpoint
    assert list(ours.duplicate_stdout_filters) == theirs.duplicate_stdout_filters


def test_variables_yield_to_overrides_and_are_read_only_once(monkeypatch):
    monkeypatch.setenv("PET_NNODES", "4")
    monkeypatch.setenv("PET_MASTER_ADDR", "job-0.job")
    monkeypatch.setenv("PET_NPROCS", "2")
    found, notes = meaning("launch.nnodes=2")
    assert found[0] == ["launch.nnodes=2", "launch.rdzv_endpoint=job-0.job:29500"]
    assert "PET_NPROCS has no effect" in notes[-1]
    assert meaning("--standalone")[0][0] == []
    assert meaning("--nnodes=1")[0][0] == ["launch.nnodes=1"]
    assert meaning("fleet.directory=/f")[0][0] == ["fleet.directory=/f"]  # a replica group
    monkeypatch.setenv("PET_NNODES", "4:1")
    with pytest.raises(UsageError, match="PET_NNODES 4:1: write MIN:MAX"):
        meaning()


SHOWS_ENVIRONMENT = """
import json, os, sys
with open(f"{sys.argv[1]}{os.environ['RANK']}.json", "w") as file:
    json.dump(dict(os.environ), file)
print("loss 1 of", os.environ["RANK"])
print("other of", os.environ["RANK"])
"""
RUNS_TORCHRUN = "import sys; from torch.distributed.run import main; main(sys.argv[1:])"
# Only their presence is compared: each launcher has its own store and log directory.
OWN = {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_ERROR_FILE"}


@pytest.mark.end_to_end
def test_ranks_get_the_environment_and_the_logs_of_torchrun(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(SHOWS_ENVIRONMENT)
    variables = {"CUDA_VISIBLE_DEVICES": "5,3", "OMP_NUM_THREADS": "1", "PET_NPROC_PER_NODE": "2"}
    (tmp_path / "torchrun.py").write_text(
        f"import os, json; os.environ.update({variables})\n"
        f"with open('before.json', 'w') as file: json.dump(dict(os.environ), file)\n{RUNS_TORCHRUN}"
    )
    line = ["--role=trainer", "--rdzv-id=job7", "--max-restarts=2", "--virtual-local-rank"]
    line += ["--master-port=0", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    line += ["--local-addr=127.0.0.1", "--tee=3", "--local-ranks-filter=1"]
    line += ["--duplicate-stdout-filters=loss", "--monitor-interval=0.05"]
    with imported():
        done = python(tmp_path, "torchrun.py", *line, "--log-dir=logs", "train.py", "theirs")
    assert done.returncode == 0, done.stderr
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    launch = run_launch(tmp_path, *line, arguments=["ours"])
    before = json.loads((tmp_path / "before.json").read_text())
    for rank in (0, 1):
        theirs, ours = (
            json.loads((tmp_path / f"{name}{rank}.json").read_text()) for name in ("theirs", "ours")
        )
        set_by_torchrun = {name for name, value in theirs.items() if before.get(name) != value}
        set_by_torchrun.discard("TORCHELASTIC_SIGNALS_TO_HANDLE")  # read by torchrun's own agent
        assert {"RANK", "ROLE_NAME", "CUDA_VISIBLE_DEVICES"} <= set_by_torchrun <= set(ours)
        handling = "TORCH_NCCL_ASYNC_ERROR_HANDLING"  # with 1, a rank trains on after an abort
        assert (theirs[handling], ours[handling]) == ("1", "3")
        compared = (set_by_torchrun - OWN - {handling}) | set(variables)
        assert {name: ours[name] for name in compared} == {name: theirs[name] for name in compared}
    for shown, logs in ((done.stdout, "logs"), (launch.shown, "run/logs")):
        assert "other of 1" in shown
        assert "other of 0" not in shown
        (attempt,) = (tmp_path / logs).glob("*/attempt_*")
        assert "other of 0" in (attempt / "0/stdout.log").read_text()
        filtered = (attempt / "filtered_stdout.log").read_text()
        assert "loss 1 of 1" in filtered
        assert "other" not in filtered


TRAINS = """
import os, time, torch, torch.distributed as dist, ftrain
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6).steps():
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
"""


@pytest.mark.end_to_end
def test_a_python_executable_with_virtual_ranks_recovers_and_stops_on_its_own_signal(tmp_path):
    program = tmp_path / "trainer"
    program.write_text(f"#!{sys.executable}\n{TRAINS}")
    program.chmod(0o755)
    line = ["--no-python", "--virtual-local-rank", "--signals-to-handle=SIGUSR2"]
    line += ["--nproc-per-node=2", "faults=kill_rank", "faults.rank=1", "faults.at_step=5"]
    with launched(tmp_path, "", *line, "./trainer", checks="exact") as launch:
        wait_for(lambda: "Restarted from memory" in launch.shown)
        launch.popen.send_signal(signal.SIGUSR2)
        assert launch.wait() == 75


@pytest.mark.end_to_end
def test_a_shell_script_is_run_and_restarted_as_by_torchrun(tmp_path):
    program = tmp_path / "train.sh"
    program.write_text(
        '#!/bin/sh\necho "$RANK/$WORLD_SIZE [$1] [$FTRAIN_CONTEXT] $TORCHELASTIC_RESTART_COUNT"\n'
        'test "$TORCHELASTIC_RESTART_COUNT" = 1\n'
    )
    program.chmod(0o755)
    with launched(tmp_path, "", "--no-python", "./train.sh", "a b") as launch:
        assert launch.wait() == 0
        assert "0/1 [a b] [] 1" in launch.shown
        assert "gets no snapshots" in launch.shown


def test_programs_that_cannot_run_are_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    Path("train.py").touch()
    for line, message in {
        "--no-python ./train.py": "is not an executable file",
        "--no-python --replica-groups=2 true": "would not find each other",
        "--virtual-local-rank --nproc-per-node=2 train.py": "no GPU for local rank 1",
    }.items():
        assert main(["launch", *line.split()]) == 2
        assert message in capsys.readouterr().err
    assert check_program("true")[0].stem == "true"


@pytest.mark.skipif(os.path.exists("/dev/nvidiactl"), reason="needs a machine without a GPU")
def test_numa_binding_uses_the_cpus_that_torch_chooses(monkeypatch):
    from torch.numa import binding

    from ftrain.comms.environment import RankEnvironment

    config = FtrainConfig(launch=LaunchConfig(numa_binding="socket"))
    place = RankEnvironment(local_rank=1, session_config=config)
    monkeypatch.setattr(devices, "rank_environment", lambda: place)
    monkeypatch.setattr(devices, "launch_context", lambda: place)  # has `config`, as a context does
    with pytest.raises(UsageError, match="--numa-binding socket: no CPUs were found for GPU 1"):
        devices.bind_to_numa_node()
    bound = {}
    monkeypatch.setattr(os, "sched_setaffinity", bound.__setitem__)
    monkeypatch.setattr(
        binding, "_socket_get_logical_cpus_to_bind_to", lambda gpu_index: {10 + gpu_index}
    )
    monkeypatch.setattr(binding, "_raise_if_binding_invalid", lambda **_: None)
    devices.bind_to_numa_node()
    assert bound[os.getpid()] == {11}
