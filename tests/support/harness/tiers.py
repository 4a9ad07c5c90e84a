"""A pytest plugin that puts each test into one tier, and selects by ``--tier`` and ``--area``."""

import subprocess
import sys
import tomllib
from fnmatch import fnmatch
from pathlib import Path

import pytest

HERE = Path(__file__).parent
AREAS = tomllib.loads((HERE / "features.toml").read_text())
CI_TIERS = ("quick", "slow", "gpu")
# (tier, feature, test) for each end-to-end test that CI runs.
TABLE = [
    (tier, feature, test)
    for area in AREAS.values()
    for tier in CI_TIERS
    for feature, tests in area.get(tier, {}).items()
    for test in tests
]
# These import libraries that the `test` extra lacks, so the quick tier does not collect them.
NEED_DEV_EXTRA = (
    "clusters/*",
    "examples/*",
    "integrations/*",
    "pipeline/test_causal_lm.py",
    "runtime/state/test_resized_schedules.py",
)


def names(entry, test):
    """Whether a table entry, which is a function or one case of it, includes a test."""
    return test == entry or test.startswith(f"{entry}[")


def matches(file, patterns):
    return any(fnmatch(file, pattern) for pattern in patterns)


def tier_of(item):
    test = item.nodeid.removeprefix("tests/")
    markers = {marker.name for marker in item.iter_markers()}
    if "soak" in markers:
        return "soak"
    if "end_to_end" in markers:
        return next((tier for tier, _, entry in TABLE if names(entry, test)), "extended")
    if "gpu" in markers:
        return "gpu"
    if "slow" in markers or matches(test.partition("::")[0], NEED_DEV_EXTRA):
        return "slow"
    return "quick"


def assert_collected(tier):
    """Each of the table's entries for a tier names an end-to-end test that the tier collects."""
    entries = [test for its_tier, _, test in TABLE if its_tier == tier]
    files = sorted({entry.partition("::")[0] for entry in entries})
    options = ["--collect-only", "-q", f"--tier={tier}", "-m", "end_to_end"]
    command = [sys.executable, "-m", "pytest", *options, *files]
    done = subprocess.run(command, cwd=HERE, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    tests = [line.removeprefix("tests/") for line in done.stdout.splitlines()]
    missing = [entry for entry in entries if not any(names(entry, test) for test in tests)]
    assert not missing, (
        f"the {tier} tier does not collect {missing} of tests/features.toml. Each must exist, be"
        " marked end_to_end but not soak, and be named in one tier only"
    )


def pytest_addoption(parser):
    tiers = (*CI_TIERS, "extended", "soak")
    parser.addoption("--tier", action="append", choices=tiers, help="only this tier's tests")
    parser.addoption("--area", action="append", choices=sorted(AREAS), help="only its files")


def _is_left_out(path, config):
    file = path.relative_to(HERE).as_posix() if path.is_relative_to(HERE) else ""
    if config.option.tier == ["quick"] and matches(file, NEED_DEV_EXTRA):
        return True
    areas = config.option.area
    return bool(areas) and not any(matches(file, AREAS[area]["files"]) for area in areas)


class _NotImported(pytest.File):
    def collect(self):
        return []


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makemodule(module_path, parent):
    """Unlike pytest_ignore_collect, this also applies to the files that the command names."""
    if _is_left_out(module_path, parent.config):
        return _NotImported.from_parent(parent, path=module_path)
    return None


def pytest_collection_modifyitems(config, items):
    if tiers := config.option.tier:
        config.hook.pytest_deselected(items=[one for one in items if tier_of(one) not in tiers])
        items[:] = [one for one in items if tier_of(one) in tiers]
