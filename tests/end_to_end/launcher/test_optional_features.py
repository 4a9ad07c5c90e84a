"""A job needs none of the optional features, and survives an error in each."""

import json
import re
import subprocess
import sys
from collections import Counter

import pytest
from launch_checks import FAILED_FEATURE
from launching import run_launch
from locations import ROOT, SCRIPTS

from ftrain.runtime.base.patching.catalog import OPTIONAL

JOB = SCRIPTS / "pytorch/features_job.py"
PAGE = ROOT / "docs/reference/patches.md"
IN_RANKS = OPTIONAL.keys() - {"warm_spares"}  # test_survivors.py has a refused warm-up
pytestmark = pytest.mark.end_to_end


def result(folder):
    return json.loads((folder / "result.json").read_text())


def names_in(text):
    return {name.rpartition(".")[2] for name in re.findall(r"`([\w.]+)`", text)}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    subprocess.run([*command, JOB, "plain"], cwd=folder, check=True, capture_output=True)
    assert result(folder)["replaced"] == []
    return result(folder)["digest"]


def test_an_error_in_each_feature_turns_it_off_with_one_warning(tmp_path, plain):
    options = {"script": JOB, "arguments": ["broken"], "failed_features": tuple(IN_RANKS)}
    tokens = "--attach", "--local-nodes=1:2"
    launch = run_launch(tmp_path, *tokens, checks="unchecked", **options)
    assert launch.events("incident")[0]["check_reason"] == "the check has failed on rank 0"
    assert result(tmp_path)["digest"] == plain
    warnings = Counter(found[1] for found in FAILED_FEATURE.finditer(launch.shown))
    assert warnings == dict.fromkeys(IN_RANKS, 1) | {"restart_check": 2}  # once in each attempt
    for key in IN_RANKS:
        assert "planted in" in (launch.run_dir / f"state/failed-{key}-1.txt").read_text()
    # The restart has the other features on again, and the manual lists what they have replaced.
    assert {"backward", "wait", "c10d"} < set(result(tmp_path)["replaced"])
    assert set(result(tmp_path)["replaced"]) <= names_in(PAGE.read_text())
    assert result(tmp_path)["finders"] == 1


def test_a_kill_is_recovered_exactly_with_all_of_them_off(tmp_path, plain):
    tokens = "--nproc-per-node=2", "launch.disabled_features=[all]"
    launch = run_launch(tmp_path, *tokens, script=JOB, arguments=["healthy"], checks="unchecked")
    (incident,) = launch.events("incident")
    assert incident["restore"]["level"] == "memory"
    assert incident["restore"]["version"]["step"] > 0
    assert result(tmp_path)["digest"] == plain
    needed = names_in(PAGE.read_text().partition("## Needed")[2]) - {"backward", "c10d"}
    assert set(result(tmp_path)["replaced"]) <= needed
    assert result(tmp_path)["finders"] == 0
