"""A pytest plugin that puts each test into one tier, and selects by ``--tier`` and ``--area``."""

import subprocess
import sys
import tomllib
from fnmatch import fnmatch

import pytest
from locations import TESTS

AREA_FOLDERS = sorted(
    folder
    for pattern in ("end_to_end/*", "gpu/end_to_end/*")
    for folder in TESTS.glob(pattern)
    if any(folder.glob("test_*.py"))
)
AREAS = sorted({folder.name for folder in AREA_FOLDERS})
FEATURES = tomllib.loads((TESTS / "features.toml").read_text())
CI_TIERS = ("quick", "slow", "gpu")
# (tier, feature, test) for each end-to-end test that CI runs.
TABLE = [
    (tier, feature, test)
    for area in FEATURES.values()
    for tier in CI_TIERS
    for feature, tests in area.get(tier, {}).items()
    for test in tests
]
# These import libraries that the `test` extra lacks, so the quick tier does not collect them.
NEED_DEV_EXTRA = (
    "examples/*",
    "launch/cli/test_attach_option.py",
    "runtime/extensions/test_trackers.py",
    "runtime/integrations/*",
    "runtime/state/test_data_content.py",
    "runtime/state/test_failed_batches.py",
    "runtime/state/test_kinds_and_placements.py",
    "runtime/state/test_resized_schedules.py",
    "runtime/state/test_split_datasets.py",
)


def names(entry, test):
    """Whether a table entry, which is a function or one case of it, includes a test."""
    return test == entry or test.startswith(f"{entry}[")


def files_of(tier):
    """The names of the files that the table has for a tier."""
    return {test.partition("::")[0] for its_tier, _, test in TABLE if its_tier == tier}


def area_of(path):
    return path.parent.name if path.parent in AREA_FOLDERS else None


def needs_dev_extra(path):
    return any(fnmatch(str(path), f"*/tests/{pattern}") for pattern in NEED_DEV_EXTRA)


def is_in_quick_tier(path):
    """Whether the quick tier imports a file."""
    if area_of(path):
        return path.name in files_of("quick")
    return not needs_dev_extra(path)


def tier_of(item):
    test = f"{item.path.name}::{item.nodeid.partition('::')[2]}"
    markers = {marker.name for marker in item.iter_markers()}
    if "soak" in markers:
        return "soak"
    if "end_to_end" in markers:
        return next((tier for tier, _, entry in TABLE if names(entry, test)), "extended")
    if "fresh_seed" in markers:
        return "extended"
    if "gpu" in markers:
        return "gpu"
    if "slow" in markers or area_of(item.path) or needs_dev_extra(item.path):
        return "slow"
    return "quick"


def assert_collected(tier):
    """Each of the table's entries for a tier names an end-to-end test that the tier collects."""
    entries = [test for its_tier, _, test in TABLE if its_tier == tier]
    files = [path for folder in AREA_FOLDERS for path in folder.iterdir()]
    files = [path for path in files if path.name in files_of(tier)]
    options = ["--collect-only", "-q", f"--tier={tier}", "-m", "end_to_end"]
    command = [sys.executable, "-m", "pytest", *options, *files]
    done = subprocess.run(command, cwd=TESTS, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    tests = [line.partition(".py::") for line in done.stdout.splitlines()]
    tests = [f"{file.rpartition('/')[2]}.py::{name}" for file, _, name in tests]
    missing = [entry for entry in entries if not any(names(entry, test) for test in tests)]
    assert not missing, (
        f"the {tier} tier does not collect {missing} of tests/features.toml. Each must exist, be"
        " marked end_to_end but not soak, and be named in one tier only"
    )


def pytest_addoption(parser):
    tiers = (*CI_TIERS, "extended", "soak")
    parser.addoption("--tier", action="append", choices=tiers, help="only this tier's tests")
    parser.addoption("--area", action="append", choices=AREAS, help="only this area's tests")


def _is_left_out(path, config):
    if config.option.tier == ["quick"] and not is_in_quick_tier(path):
        return True
    areas = config.option.area
    if not areas or area_of(path) in areas:
        return False
    # The simulations' fresh seeds are in the extended tier too, as a part of this area.
    return "faults" not in areas or "mark.fresh_seed" not in path.read_text()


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
