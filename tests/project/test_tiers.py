"""The table of end-to-end tests, the tiers, and their budgets of launches."""

import ast
import importlib.metadata
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tomllib
from collections import Counter

import numpy as np
import pytest
import seeds
import tier_costs
import torch
from locations import ROOT, TESTS
from module_path import MODULES
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tiers import (
    AREAS,
    FEATURES,
    NEED_DEV_EXTRA,
    TABLE,
    area_of,
    assert_collected,
    is_in_quick_tier,
    names,
)

FILES = {path.name: path for path in MODULES if path.name.startswith("test_")}
BY_MODULE_NAME = {path.stem: path for path in MODULES}


@pytest.mark.slow
@pytest.mark.parametrize("tier", ["quick", "slow"])
def test_the_tables_tests_are_collected(tier):
    assert_collected(tier)


def test_the_table_has_each_feature_that_the_readme_lists():
    section = (ROOT / "README.md").read_text().partition("## Features")[2].partition("\n## ")[0]
    listed = re.split(r", | and ", ", ".join(re.findall(r"\*\*(.+?):?\*\*", section)).lower())
    covered = "\n".join(feature for _, feature, _ in TABLE).lower()
    assert len(listed) >= section.count("\n- ") > 0
    assert not [name for name in listed if name not in covered]


def test_each_end_to_end_test_is_in_an_areas_folder():
    marked = re.compile(r"^(@|pytestmark = .*| +)pytest\.mark\.end_to_end", re.MULTILINE)
    files = [path for path in FILES.values() if marked.search(path.read_text())]
    assert files
    misplaced = [path for path in files if not area_of(path)]
    assert not misplaced, "move these files' launches to a folder in tests/end_to_end/"


def test_the_contributors_page_describes_each_area():
    table = (ROOT / "CONTRIBUTING.md").read_text().partition("| Area |")[2].partition("\n\n")[0]
    first_column = " ".join(re.findall(r"^\|(.*?)\|", table, re.MULTILINE))
    described = sorted(re.findall(r"`(\w+)`", first_column))
    assert described == AREAS, "correct the folder's name, or describe the new area"


def test_no_folder_has_more_than_60_files():
    sizes = Counter(path.parent for path in MODULES)
    assert not [folder for folder, size in sizes.items() if size > 60], "split them by role"


def test_the_table_has_no_mistyped_name():
    assert set(FEATURES) <= set(AREAS), "a heading in tests/features.toml names no area's folder"
    tiers = {key for area in FEATURES.values() for key in area}
    assert tiers == {"quick", "slow", "gpu"}, "a heading in tests/features.toml names no tier"
    assert not [pattern for pattern in NEED_DEV_EXTRA if not any(TESTS.glob(pattern))]
    for tier, feature, test in TABLE:
        file, _, function = test.partition("[")[0].partition("::")
        assert file in FILES, f'{feature}: write ["FILE::FUNCTION"], without the folder'
        is_defined = f"def {function}(" in FILES[file].read_text()
        assert is_defined, f"{feature}: {file} has no function {function!r}"
        needs_gpu = FILES[file].is_relative_to(TESTS / "gpu")
        assert needs_gpu == (tier == "gpu"), f"{test} can't be in the {tier} tier"


def imported_with(file, seen):
    """The packages that importing a file imports, also through the helpers in tests/."""
    for node in ast.parse(file.read_text()).body:
        modules = []
        if isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules = [node.module]
        for package in {module.partition(".")[0] for module in modules} - seen:
            seen.add(package)
            if package in BY_MODULE_NAME:
                imported_with(BY_MODULE_NAME[package], seen)
    return seen


@pytest.mark.slow
def test_the_quick_tier_imports_nothing_of_the_dev_extra():
    """Where that extra is installed, the quick tier itself does not notice such an import."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = map(Requirement, project["optional-dependencies"]["dev"])
    dev = {canonicalize_name(one.name) for one in required} - {"ftrain"}
    packages = {
        package
        for package, distributions in importlib.metadata.packages_distributions().items()
        if all(canonicalize_name(one) in dev for one in distributions)
    }
    assert "transformers" in packages
    files = [path for path in FILES.values() if not path.is_relative_to(TESTS / "gpu")]
    files = filter(is_in_quick_tier, files)
    imports = {file: imported_with(file, set()) & packages for file in files}
    found = {file: needed for file, needed in imports.items() if needed}
    assert not found, "add these files to NEED_DEV_EXTRA in tests/support/harness/tiers.py"


def test_an_entry_names_its_cases_but_no_longer_name():
    assert names("a.py::test_x", "a.py::test_x[1]")
    assert not names("a.py::test_x", "a.py::test_x_too")
    assert not names("a.py::test_x[1]", "a.py::test_x[10]")


@pytest.mark.parametrize(
    ("file", "extras"),
    [("constraints.txt", ["test", "docs", "dev"]), ("constraints-gpu.txt", ["gpu-tests"])],
)
def test_each_dependency_is_pinned_without_an_address(file, extras):
    lines = [one for one in (ROOT / ".ci" / file).read_text().splitlines() if one[0] != "#"]
    assert not [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.]+", line)]
    pins = {canonicalize_name(line.split("==")[0]): line.split("==")[1] for line in lines}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    optional = [one for extra in extras for one in project["optional-dependencies"][extra]]
    for needed in map(Requirement, project["dependencies"] + optional):
        if (name := canonicalize_name(needed.name)) != "ftrain":
            assert name in pins, "install it, and run .ci/pin"
            assert needed.specifier.contains(pins[name], prereleases=True), needed


PLANTED_TABLE = """
[one]
quick.Feature = ["test_planted.py::test_job[1]"]
slow.Feature = ["test_planted.py::test_job[2]"]
"""
PLANTED_JOBS = """
import subprocess, sys
from pytest import mark

@mark.end_to_end
@mark.parametrize("launches", [1, 2, 3])
def test_job(launches):
    for _ in range(launches):
        subprocess.run([sys.executable, "ftrain", "launch"], check=True)

def test_beside_a_job(): pass
"""
PLANTED_RULES = """
import subprocess, sys
from pytest import mark

def test_unmarked():
    subprocess.run(["sh", "-c", '"$0" -u ./torchrun', sys.executable], check=True)

@mark.slow
def test_busy():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass"])

@mark.soak
def test_soak(): pass

@mark.fresh_seed
def test_fresh(): pass
"""


@pytest.fixture
def planted(tmp_path, cold_start):
    """Runs a small suite with the plugins. Its ftrain only starts its torchrun, which is empty."""
    for name in ("tiers", "tier_costs"):
        shutil.copy(BY_MODULE_NAME[name], tmp_path)
    (tmp_path / "locations.py").write_text(
        f"import pathlib\nTESTS = pathlib.Path({str(tmp_path)!r})"
    )
    (tmp_path / "features.toml").write_text(PLANTED_TABLE)
    for area in ("one", "other"):
        (tmp_path / "end_to_end" / area).mkdir(parents=True)
    (tmp_path / "end_to_end/one/test_planted.py").write_text(PLANTED_JOBS)
    (tmp_path / "end_to_end/other/test_other.py").write_text("def test_of_another_area(): pass")
    (tmp_path / "test_rules.py").write_text(PLANTED_RULES)
    (tmp_path / "ftrain").write_text("import os, sys; os.execl(*[sys.executable] * 2, 'torchrun')")
    (tmp_path / "torchrun").touch()

    def run(*options):
        command = [sys.executable, "-m", "pytest", "-p", "tiers", "-p", "tier_costs"]
        command += ["--costs=costs", *options]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        records = map(json.loads, (tmp_path / "costs").read_text().splitlines())
        return done.stdout, {one["test"].partition("::test_")[2]: one for one in records}

    return run


@pytest.mark.slow
def test_each_test_has_one_tier_and_its_costs_are_measured(planted):
    shown, records = planted()
    assert {name: (one["tier"], one["launches"]) for name, one in records.items()} == {
        "job[1]": ("quick", 1),
        "job[2]": ("slow", 2),
        "job[3]": ("extended", 3),
        "beside_a_job": ("slow", 0),
        "of_another_area": ("slow", 0),
        "unmarked": ("quick", 1),
        "busy": ("slow", 0),
        "soak": ("soak", 0),
        "fresh": ("extended", 0),
    }
    assert records["busy"]["cpu_s"] > 0.25
    assert re.findall(r"^ERROR \S+::(\w+)", shown, re.MULTILINE) == ["test_unmarked"]
    assert "this test launches a job" in shown


@pytest.mark.slow
def test_a_tier_runs_only_its_tests(planted):
    assert list(planted("--tier=extended")[1]) == ["job[3]", "fresh"]


@pytest.mark.slow
def test_an_area_runs_only_its_tests(planted):
    assert list(planted("--area=other")[1]) == ["of_another_area"]


@pytest.mark.parametrize(("tier", "budget"), [("quick", 20), ("slow", 230), ("gpu", 50)])
def test_one_launch_over_the_budget_fails_the_tier(tier, budget, tmp_path, capsys):
    def exit_code_with(tier, test, launches, cpu_s):
        record = {"tier": tier, "test": test, "launches": launches, "cpu_s": cpu_s}
        with (tmp_path / "costs").open("a") as file:
            print(json.dumps(record), file=file)
        return tier_costs.main(tmp_path / "costs")

    assert exit_code_with("extended", "a.py::test", 1000, 1) == 0
    assert exit_code_with(tier, "cheap.py::test", budget, 2) == 0
    assert exit_code_with(tier, "costly.py::test", 1, 7) == 1
    shown = capsys.readouterr().out.rpartition(f"== {tier} tier: ")[2]
    assert shown.startswith(f"2 tests, {budget + 1} of {budget} launches, 9 CPU seconds")
    assert re.findall(r"\w+\.py", shown) == ["costly.py", "cheap.py"]


DRAWS_A_SEED = """
import pytest

@pytest.mark.fresh_seed
@pytest.mark.parametrize("case", ["a b"])
def test_marked(fresh_seed, case):
    pytest.fail(f"drew {fresh_seed}.")

def test_unmarked(fresh_seed):
    pass
"""


def test_a_test_begins_with_seeded_generators():
    assert random.random() == random.Random(seeds.TEST_SEED).random()
    assert np.random.rand() == np.random.RandomState(seeds.TEST_SEED + 1).rand()
    assert torch.initial_seed() == seeds.TEST_SEED + 2


def test_a_fresh_seed_needs_a_marker_and_its_failure_can_be_repeated(tmp_path):
    (tmp_path / "test_planted.py").write_text(DRAWS_A_SEED)
    environment = {name: value for name, value in os.environ.items() if name != seeds.VARIABLE}
    environment["PYTHONPATH"] = str(BY_MODULE_NAME["seeds"].parent)
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    def run(command):
        command = command.replace(".venv/bin/pytest", f"{sys.executable} -m pytest -p seeds")
        options = {"cwd": tmp_path, "env": environment, "capture_output": True, "text": True}
        return subprocess.run(command, shell=True, **options).stdout

    first = run(".venv/bin/pytest")
    assert "1 failed" in first
    assert "1 error" in first
    assert "mark this test fresh_seed or soak" in first
    drew = re.search(r"drew \d+\.", first)[0]
    assert drew in run(re.search(r"To repeat this failure -+\n(.*)", first)[1])
