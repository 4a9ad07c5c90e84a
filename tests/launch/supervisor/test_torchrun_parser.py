"""torchrun's options and variables, compared with torch's own parser."""

import os
from pathlib import Path

import pytest
from torch.distributed import run as torchrun
from torch.distributed.argparse_util import check_env, env

from ftrain.comms.errors import UsageError
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.cli import main
from ftrain.launch.common.cluster import devices
from ftrain.launch.common.validation.script import check_program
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
    "signals_to_handle": "SIGTERM,SIGXCPU",
    "log_dir": "/logs",
}
OPTIONS = [
    action
    for action in torchrun.get_args_parser()._actions
    # These two print something about the torchrun command itself, and launch nothing.
    if action.option_strings and action.dest not in ("help", "print_completion")
]


def meaning(*words):
    request = parse_launch([*words, "train.py"])
    fields = ("argv", "module", "no_python", "assign_node_rank", "shown_ranks", "stop_signals")
    return [sorted(request.overrides), *(getattr(request, name) for name in fields)], request.notes


@pytest.mark.slow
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
        binding, "_socket_get_logical_cpus_to_bind_to", lambda device_index: {10 + device_index}
    )
    monkeypatch.setattr(binding, "_raise_if_binding_invalid", lambda **_: None)
    devices.bind_to_numa_node()
    assert bound[os.getpid()] == {11}
