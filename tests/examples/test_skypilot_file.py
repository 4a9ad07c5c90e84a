"""The file of ``ftrain init --skypilot``: SkyPilot's schema, and its script's command and codes."""

import importlib.util
import os
import subprocess
import sys
from importlib import import_module, metadata
from types import ModuleType
from unittest import mock

import pytest
import yaml

from ftrain.configs.parser.resolve import resolve
from ftrain.launch.cli import main
from ftrain.launch.supervisor.options import parse_launch


@pytest.fixture
def task(tmp_path):
    assert main(["init", str(tmp_path), "--skypilot"]) == 0
    return yaml.safe_load((tmp_path / "skypilot.yaml").read_text())


@pytest.fixture
def problems(monkeypatch):
    """SkyPilot's validator.  Its ``__init__`` never runs, so its client is not loaded."""
    spec = importlib.util.find_spec("sky")
    if spec is None and not os.environ.get("CI"):
        pytest.skip("needs .ci/requirements-no-deps.txt")
    monkeypatch.setenv("SKYPILOT_DISABLE_USAGE_COLLECTION", "1")
    package = ModuleType("sky")
    package.__path__ = spec.submodule_search_locations
    package.__version__ = metadata.version("skypilot")
    sys.modules["sky"] = package
    # These only list values for `autostop` and `config`, which the file does not use.
    for name in ("sky.skylet.autostop_lib", "sky.server"):
        sys.modules[name] = mock.MagicMock()
    try:
        schemas = import_module("sky.utils.schemas")
        # Be as strict as SkyPilot's server.
        monkeypatch.setattr(schemas, "_allow_additional_properties", lambda: False)
        validator = import_module("sky.utils.validator").get_schema_validator()
        yield lambda task: [
            *validator(schemas.get_task_schema()).iter_errors(task),
            *validator(schemas.get_resources_schema()).iter_errors(task["resources"]),
        ]
    finally:
        for name in [name for name in sys.modules if name.partition(".")[0] == "sky"]:
            del sys.modules[name]


@pytest.mark.slow
def test_the_file_fits_skypilots_schema_once_the_region_is_filled_in(task, problems):
    assert {problem.path[-1] for problem in problems(task)} == {"infra"}
    task["resources"]["infra"] = "aws/us-east-2"
    assert problems(task) == []
    # A recovery chooses among the task's resources, so nothing may offer another place.
    assert not task["resources"].keys() & {"any_of", "ordered", "cloud", "region", "zone"}
    assert problems(task | {"nodes": 3})
    task["resources"]["job_recovery"]["recover_on_exit_code"] = 75
    assert problems(task)


def test_init_asks_for_the_region(tmp_path, capsys):
    main(["init", str(tmp_path), "--skypilot"])
    assert "set infra to your bucket's cloud and region" in capsys.readouterr().out


def run_script(task, folder, code):
    """Run the script with stand-ins for ``ftrain`` and ``sleep``; returns its exit code."""
    tools = folder / "ftrain-venv/bin"
    tools.mkdir(parents=True)
    launch = f'printf "%s\\n" "$FTRAIN_JOB_ID" "$@" > words; exit {code}'
    for name, text in {"ftrain": launch, "sleep": "echo $1 > paused"}.items():
        (tools / name).write_text(f"#!/bin/bash\n{text}\n")
        (tools / name).chmod(0o755)
    env = {name: str(value) for name, value in task["envs"].items()} | {
        "PATH": os.defpath,
        "HOME": str(folder),
        "BUCKET": "s3://bucket/run",
        "SKYPILOT_TASK_ID": "task-7",
        "SKYPILOT_NODE_IPS": "127.0.0.5\n127.0.0.6\n127.0.0.7",
        "SKYPILOT_NUM_NODES": "3",
        "SKYPILOT_NODE_RANK": "2",
        "SKYPILOT_NUM_GPUS_PER_NODE": "8",
    }
    return subprocess.call(["bash", "-c", task["run"]], cwd=folder, env=env, timeout=60)


def test_the_script_gives_skypilots_variables_to_the_launch(task, tmp_path, monkeypatch):
    run_script(task, tmp_path, 0)
    job_id, command, *words = (tmp_path / "words").read_text().splitlines()
    assert (job_id, command) == ("task-7", "launch")
    monkeypatch.chdir(tmp_path)
    request = parse_launch(words)
    config = resolve(request.overrides, request.user_config)
    launch = config.launch
    assert (launch.nnodes, launch.node_rank, launch.nproc_per_node) == (3, 2, 8)
    assert launch.rdzv_endpoint == "127.0.0.5:29400"
    assert config.checkpoint.remote == "s3://bucket/run"
    assert config.spot == resolve(["spot=ec2"]).spot


@pytest.mark.parametrize("code", [0, 1, 2, 70, 75, 137])
def test_only_a_failure_that_a_preemption_may_explain_waits_for_it(task, tmp_path, code):
    assert run_script(task, tmp_path, code) == code
    assert (tmp_path / "paused").exists() == (code in (1, 137))
