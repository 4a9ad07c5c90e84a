import os
from unittest import mock

import pytest
from megatron_runs import VARIABLES


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with mock.patch.dict(os.environ, VARIABLES), warm_imports("megatron_caches"):
        yield
