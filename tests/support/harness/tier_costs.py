"""A pytest plugin that measures each test's launches and CPU time, and the budget for launches.

``pytest --costs=FILE`` appends a record for each test, so the runs of one tier can share a file.
``python tier_costs.py FILE`` prints the totals, and fails if a tier is over its budget.
"""

import json
import os
import sys
import tempfile
from collections import defaultdict
from multiprocessing import forkserver
from pathlib import Path

import pytest
from tiers import tier_of

# Never raise these. A launch that does not fit replaces or joins another one.
LAUNCH_BUDGET = {"quick": 20, "slow": 230, "gpu": 50}
# Names a file to which each launch appends one byte: see warm_start/sitecustomize.py.
COUNTER = "PYTEST_LAUNCH_COUNTER"
FILES_SHOWN = 10

_BEFORE = pytest.StashKey()
_COUNTER = pytest.StashKey()


def count_launch():
    """Count a launch that does not count itself."""
    with open(os.environ.get(COUNTER, os.devnull), "ab") as counter:
        counter.write(b".")


def cpu_s():
    """CPU time of pytest, its fork server, and all ended processes that they have waited for."""
    total_s = sum(os.times()[:4])
    stat = Path(f"/proc/{forkserver._forkserver._forkserver_pid}/stat")
    if stat.exists():
        ticks = stat.read_text().rpartition(")")[2].split()[11:15]
        total_s += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
    return total_s


def pytest_addoption(parser):
    parser.addoption("--costs", type=os.path.abspath, help="append each test's costs to this file")


def pytest_configure(config):
    descriptor, os.environ[COUNTER] = tempfile.mkstemp(prefix="launches-")
    os.close(descriptor)
    config.stash[_COUNTER] = Path(os.environ[COUNTER])
    config.add_cleanup(config.stash[_COUNTER].unlink)


def _launches(item):
    return item.config.stash[_COUNTER].stat().st_size


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """A shared fixture's costs go to the test that first uses it."""
    item.stash[_BEFORE], before_s = _launches(item), cpu_s()
    result = yield
    if path := item.config.option.costs:
        record = {"tier": tier_of(item), "test": item.nodeid, "cpu_s": round(cpu_s() - before_s, 2)}
        record["launches"] = _launches(item) - item.stash[_BEFORE]
        with open(path, "a") as file:
            file.write(json.dumps(record) + "\n")
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    yield
    may_launch = any(map(item.get_closest_marker, ("end_to_end", "soak")))
    if _launches(item) > item.stash[_BEFORE] and not may_launch:
        pytest.fail(
            "this test launches a job: mark it @pytest.mark.end_to_end. It is then in the extended"
            " tier, unless tests/features.toml names it",
            pytrace=False,
        )


def _grouped(records, key):
    groups = defaultdict(list)
    for record in records:
        groups[key(record)].append(record)
    return groups


def _totals(records):
    return sum(one["cpu_s"] for one in records), sum(one["launches"] for one in records)


def report(tier, records):
    """Print a tier's costs. Returns whether it is within its budget."""
    total_s, launches = _totals(records)
    budget = LAUNCH_BUDGET.get(tier)
    used = f"{launches} of {budget}" if budget else launches
    print(f"== {tier} tier: {len(records)} tests, {used} launches, {total_s:.0f} CPU seconds")
    by_file = _grouped(records, lambda record: record["test"].partition("::")[0])
    files = sorted(((*_totals(tests), file) for file, tests in by_file.items()), reverse=True)
    is_over = budget is not None and launches > budget
    print("   CPU s  launches")
    for place, (file_s, file_launches, file) in enumerate(files):
        if place < FILES_SHOWN or (is_over and file_launches):
            print(f"{file_s:8.0f}  {file_launches:8}  {file}")
    if is_over:
        print(
            f"== the {tier} tier is {launches - budget} over its budget of {budget} launches: join"
            " two launches, or move a test to the extended tier by taking it out of"
            " tests/features.toml"
        )
    return not is_over


def main(path):
    records = map(json.loads, Path(path).read_text().splitlines())
    by_tier = _grouped(records, lambda record: record["tier"])
    within_budget = [report(tier, tests) for tier, tests in by_tier.items()]
    return 0 if all(within_budget) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
