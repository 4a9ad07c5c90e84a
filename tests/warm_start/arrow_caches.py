"""For warm images: Arrow without its own allocator, whose reserved gigabyte is slow to store."""

import os
from unittest import mock

with mock.patch.dict(os.environ, ARROW_DEFAULT_MEMORY_POOL="system"):
    import pyarrow

    pyarrow.default_memory_pool()
