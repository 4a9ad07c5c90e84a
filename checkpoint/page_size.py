"""The size of a page, to which snapshots, checkpoint files and direct I/O are aligned."""

from __future__ import annotations

# This is part of the stored formats, so it does not follow the host's page size.
PAGE_BYTES = 4096
