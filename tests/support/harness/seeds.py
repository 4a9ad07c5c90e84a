"""A pytest plugin that keeps chance out of CI, and makes a failure with a fresh seed repeatable.

Each test begins with the same state in the global generators of Python, NumPy and torch. A test
that wants other numbers in every run takes the fixture ``fresh_seed``.
"""

import os
import random
import shlex
import sys

import pytest

VARIABLE = "FTRAIN_TEST_SEED"
# They differ from each other and from the seeds that tests set. Otherwise two models that are
# meant to differ could get the same weights.
SHARED_FIXTURES_SEED = 20_011
TEST_SEED = 30_011

_FRESH = pytest.StashKey()


def _seed_generators(item, seed):
    random.seed(seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(seed + 1)  # all three use the same algorithm
    if torch := sys.modules.get("torch"):
        # Seeding all devices takes milliseconds, which adds up over thousands of tests.
        generators = torch if item.get_closest_marker("gpu") else torch.default_generator
        generators.manual_seed(seed + 2)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """A module's or the session's fixtures are set up before :func:`fixed_seeds`."""
    _seed_generators(item, SHARED_FIXTURES_SEED)


@pytest.fixture(autouse=True)
def fixed_seeds(request):
    """The same numbers, whichever tests and shared fixtures ran before."""
    _seed_generators(request.node, TEST_SEED)


@pytest.fixture
def fresh_seed(request):
    """A seed above the fixed ones that is new in each run, or the one in ``FTRAIN_TEST_SEED``."""
    if not any(map(request.node.get_closest_marker, ("fresh_seed", "soak"))):
        pytest.fail("CI uses fixed seeds only: mark this test fresh_seed or soak", pytrace=False)
    seed = int(os.environ.get(VARIABLE) or random.SystemRandom().randrange(10**6, 10**9))
    request.node.stash[_FRESH] = seed
    return seed


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """End the report of a failure with the command that repeats it."""
    report = yield
    if report.failed and _FRESH in item.stash:
        runner = ".ci/gpu -m gpu" if item.get_closest_marker("gpu") else ".venv/bin/pytest"
        command = f"{VARIABLE}={item.stash[_FRESH]} {runner} {shlex.quote(item.nodeid)}"
        report.sections.append(("To repeat this failure", command))
    return report
