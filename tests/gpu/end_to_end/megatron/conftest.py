import os
from unittest import mock

import pytest
from megatron_runs import VARIABLES


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.needs("megatron"))


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with mock.patch.dict(os.environ, VARIABLES), warm_imports("megatron_caches"):
        yield
